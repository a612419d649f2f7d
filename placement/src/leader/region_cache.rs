//! Persistence of the region cache, which one leader term leaves to the next.
//!
//! A new leader hears of all regions within two seconds where there are some thousands. Where there are a
//! million, it takes many more, because each report has to be taken in. Look-ups must not wait for that. There
//! were three ways to shorten it:
//!
//! - *Members that follow keep the map, too.* Either the stores report to each of them, which costs as much
//!   again for each, or the leader passes the reports on. Both burden the leader all the time for a moment that
//!   comes once in months.
//! - *Each report is made durable.* There are a hundred thousand a second, and hardly one of them says
//!   anything that a client would be served.
//! - *What clients are served is made durable when it changes.* This is done here. An idle cluster writes
//!   nothing. A change costs one record of some hundred bytes, and all records of a second are one entry of
//!   the log. At most [`MAX_RECORDS`] and [`MAX_RECORD_BYTES`] go at once, so that the windows of timestamps
//!   never wait behind them for long. Where more changes, the next second goes on.
//!
//! So the records may lack the last second, or more after a great change. [`RegionCache`](crate::map::RegionCache) says
//! why that does no harm.

use std::time::Duration;

use esker_model::RegionReport;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info};

use super::LeaderState;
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
const RESTORE_BATCH_RECORDS: usize = 512;

/// Reads the records that earlier leaders have left, and then keeps them as they should be. Never ends.
pub(super) async fn keep(leader_state: &LeaderState) {
    restore(leader_state).await;
    let mut interval = tokio::time::interval(SAVE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        if leader_state.is_current() {
            save(leader_state).await;
        }
    }
}

async fn restore(leader_state: &LeaderState) {
    let (mut page, mut count) = (0, 0);
    // Zero is no id.
    while leader_state.may_have_allocated(records::first_on(page).max(1)) {
        // This member has applied whatever was acknowledged before its leader term began.
        match leader_state.state.scan_stale(records::prefix(page)).await {
            Ok(pairs) => count += restore_page(leader_state, pairs),
            Err(error) => debug!(%error, page, "records of regions could not be read"),
        }
        page += 1;
        tokio::task::yield_now().await;
    }
    info!(regions = count, "read what earlier leaders of placement knew");
}

/// Takes in a page of records, and wakes the look-ups that wait for one of them.
fn restore_page(leader_state: &LeaderState, pairs: Pairs) -> usize {
    let now = leader_state.clock.awake();
    let mut records: Vec<RegionReport> = records::read(pairs).collect();
    let count = records.len();
    while !records.is_empty() {
        let mut cluster = leader_state.cluster.write();
        let batch_start = records.len().saturating_sub(RESTORE_BATCH_RECORDS);
        for record in records.drain(batch_start..) {
            cluster.restore(record, now);
        }
    }
    if count > 0 {
        leader_state.map_changed();
    }
    count
}

async fn save(leader_state: &LeaderState) {
    let weight = |report: &RegionReport| {
        let range = &report.region.range;
        RECORD_BYTES + range.start().len() + range.end().map_or(0, |end| end.len())
    };
    let unsaved = leader_state.cluster.write().take_unsaved(MAX_RECORDS, MAX_RECORD_BYTES, weight);
    if unsaved.is_empty() {
        return;
    }
    let write = |(id, known): &crate::cluster::DirtyRegion| match known {
        Some(report) => records::write(report),
        None => records::delete(*id),
    };
    let writes = unsaved.iter().map(write).collect();
    if let Err(error) = leader_state.state.write(writes, leader_state.term).await {
        debug!(%error, regions = unsaved.len(), "records of regions are to be written again");
        let mut cluster = leader_state.cluster.write();
        for (id, _) in unsaved {
            cluster.region_cache.mark_dirty(id);
        }
    }
}
