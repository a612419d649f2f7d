//! What one term of office leaves to the next of the regions.
//!
//! A new leader hears of all regions within two seconds where there are some thousands. Where there are a
//! million, it takes many more, because each report has to be taken in. Look-ups must not wait for that. There
//! were three ways to shorten it:
//!
//! - *Members that follow keep the map, too.* Either the stores report to each of them, which costs as much
//!   again for each, or the leader passes the reports on. Both burden the leader all the time for a moment that
//!   comes once in months.
//! - *Each report is made durable.* There are a hundred thousand a second, and hardly one of them says
//!   anything that a client would be told.
//! - *What clients are told is made durable when it changes.* This is done here. A cluster at rest writes
//!   nothing. A change costs one record of some hundred bytes, and all records of a second are one entry of
//!   the log. At most [`MAX_RECORDS`] and [`MAX_RECORD_BYTES`] go at once, so that the windows of timestamps
//!   never wait behind them for long. Where more changes, the next second goes on.
//!
//! So the records may lack the last second, or more after a great change. [`Memory`](crate::map::Memory) says
//! why that does no harm.

use std::time::Duration;

use esker_model::RegionReport;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info};

use super::Lead;
use crate::state::{Pairs, records};

/// How often the records of regions that have changed are written.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Records in one write.
const MAX_RECORDS: usize = 2_048;
/// Bytes after which one write takes no further record.
const MAX_RECORD_BYTES: usize = 512 << 10;
/// About what a record takes besides the bounds of its region.
const RECORD_BYTES: usize = 96;
/// Records that are taken in under one lock, so that look-ups wait for a millisecond at most.
const RECALLED_AT_ONCE: usize = 512;

/// Reads the records that earlier leaders have left, and then keeps them as they should be. Never ends.
pub(super) async fn keep(lead: &Lead) {
    recall(lead).await;
    let mut interval = tokio::time::interval(SAVE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        if lead.is_current() {
            save(lead).await;
        }
    }
}

async fn recall(lead: &Lead) {
    let (mut page, mut count) = (0, 0);
    // Zero is no id.
    while lead.may_have_given(records::first_on(page).max(1)) {
        // This member has applied whatever was acknowledged before its term of office began.
        match lead.state.scan_stale(records::prefix(page)).await {
            Ok(pairs) => count += take_in(lead, pairs),
            Err(error) => debug!(%error, page, "records of regions could not be read"),
        }
        page += 1;
        tokio::task::yield_now().await;
    }
    info!(regions = count, "read what earlier leaders of placement knew");
}

/// Takes in a page of records, and wakes the look-ups that wait for one of them.
fn take_in(lead: &Lead, pairs: Pairs) -> usize {
    let now = lead.clock.awake();
    let mut records: Vec<RegionReport> = records::read(pairs).collect();
    let count = records.len();
    while !records.is_empty() {
        let mut cluster = lead.cluster.write();
        let rest = records.len().saturating_sub(RECALLED_AT_ONCE);
        for record in records.drain(rest..) {
            cluster.recall(record, now);
        }
    }
    if count > 0 {
        lead.map_changed();
    }
    count
}

async fn save(lead: &Lead) {
    let weight = |report: &RegionReport| {
        let range = &report.region.range;
        RECORD_BYTES + range.start().len() + range.end().map_or(0, |end| end.len())
    };
    let unsaved = lead.cluster.write().take_unsaved(MAX_RECORDS, MAX_RECORD_BYTES, weight);
    if unsaved.is_empty() {
        return;
    }
    let write = |(id, known): &crate::cluster::Unsaved| match known {
        Some(report) => records::write(report),
        None => records::delete(*id),
    };
    let writes = unsaved.iter().map(write).collect();
    if let Err(error) = lead.state.write(writes, lead.term).await {
        debug!(%error, regions = unsaved.len(), "records of regions are to be written again");
        let mut cluster = lead.cluster.write();
        for (id, _) in unsaved {
            cluster.memory.note_changed(id);
        }
    }
}
