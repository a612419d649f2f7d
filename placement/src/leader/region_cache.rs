//! Persistence of the region cache, which one leader term leaves to the next.
//!
//! With a few thousand regions, a new leader hears from all of them within two seconds. With a
//! million it takes much longer, because each report must be processed, and lookups must not wait
//! for that. There are three ways to shorten the wait:
//!
//! - *Followers keep the map too.* Either the stores report to every member, which multiplies their
//!   cost, or the leader forwards the reports. Both burden the leader all the time, for an event
//!   that happens once in months.
//! - *Every report is made durable.* There are a hundred thousand per second, and hardly any of
//!   them changes what clients are served.
//! - *Routing is made durable when it changes.* This module does that. An idle cluster writes
//!   nothing. A change costs one record of a few hundred bytes, and all records of one second share
//!   a log entry. A write holds at most [`MAX_RECORDS`] and [`MAX_RECORD_BYTES`], so that timestamp
//!   windows never wait long behind it. Further changes are written in the next second.
//!
//! So the records may lack the last second, or more after a large change.
//! [`RegionCache`](crate::map::RegionCache) explains why that is harmless.

use std::time::Duration;

use esker_model::RegionReport;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info};

use super::LeaderState;
use crate::state::{Pairs, records};

/// How often the records of changed regions are written.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of records in one write.
const MAX_RECORDS: usize = 2_048;
/// The size at which a write takes no further record.
const MAX_RECORD_BYTES: usize = 512 << 10;
/// The approximate size of a record, without its region's bounds.
const RECORD_BYTES: usize = 96;
/// How many records are loaded under one lock, so that lookups wait for at most a millisecond.
const RESTORE_BATCH_RECORDS: usize = 512;

/// Loads the records that earlier leaders left, and then keeps them up to date. It never returns.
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
    // Zero is never an id.
    while leader_state.may_have_allocated(records::first_on(page).max(1)) {
        // A stale read is enough, because this member has applied everything that was acknowledged
        // before its term began.
        match leader_state.state.scan_stale(records::prefix(page)).await {
            Ok(pairs) => count += restore_page(leader_state, pairs),
            Err(error) => debug!(%error, page, "region records could not be read"),
        }
        page += 1;
        tokio::task::yield_now().await;
    }
    info!(regions = count, "loaded the region records of earlier placement leaders");
}

/// Loads a page of records, and wakes the lookups that wait for one of them.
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
        debug!(%error, regions = unsaved.len(), "region records will be written again");
        let mut cluster = leader_state.cluster.write();
        for (id, _) in unsaved {
            cluster.region_cache.mark_dirty(id);
        }
    }
}
