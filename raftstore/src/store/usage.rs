//! The usage checker: counts the keys of each replica, and compacts replicas whose files hold much
//! dead data.
//!
//! Both need a scan of the replica. A replica is scanned after the store has started, and again
//! when it has changed. All scans together get one part in [`SCAN_TIME_SHARE`] of a thread's time,
//! so a small store is up to date within seconds, and a large one takes hours or days. A scan that
//! frees space is not charged, so after a mass deletion the replicas are compacted back to back.
//! Under load, a compaction with a smaller gain is paced, and the scans wait for it.
//!
//! Only a quiet store may scan ahead of that share. A store under write load keeps to it after
//! every scan, and does not scan during a short burst of writes.

use std::collections::HashMap;
use std::time::Duration;

use esker_engine::{Cf, FamilyUsage};
use esker_model::{Epoch, LogIndex, RegionId};
use esker_raft::Time;

use crate::error::StoreError;
use crate::message::Event;
use crate::read::ReadDelegate;
use crate::router::StoreHandle;
use crate::state::bounds;

/// How often the store looks for replicas that have changed.
pub(crate) const USAGE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Each scan incurs a pause of this many times its duration.
const SCAN_TIME_SHARE: u32 = 100;
/// Under load, a compaction that frees less than half of a replica's files is paced, for up to this
/// long.
const PACING_TIMEOUT: Duration = Duration::from_secs(600);
/// A paced compaction mostly waits, so it is charged as at most this many times the scan before it.
const MAX_SCANS_PER_COMPACTION: u32 = 10;
/// A quiet store keeps scanning until its accumulated pause reaches this.
const MAX_OWED_PAUSE: Duration = Duration::from_secs(200);
/// A store is under load if its engine takes more changes per second than this.
const LOAD_CHANGES_PER_SECOND: u64 = 500;
/// Scans wait until a load has ended, or has lasted this long.
const LOAD_GRACE: Duration = Duration::from_secs(30);
/// Less dead data than this is not worth a flush and a compaction.
const MIN_DEAD_BYTES: u64 = 4 << 20;
/// Dead data is left to RocksDB if the replica receives as many new bytes within this time, because
/// that many writes trigger compactions anyway.
const BUSY_WINDOW: Duration = Duration::from_secs(60);
/// Placement is told early if the number of keys has changed by more than the old number divided by
/// this.
const REPORTED_CHANGE_SHARE: u64 = 20;

/// A replica's last scan.
#[derive(Clone, Copy)]
struct Scan {
    at: Time,
    /// The replica's epoch and applied index at the scan.
    state: (Epoch, LogIndex),
    /// The total bytes that had been written to it.
    written_bytes: u64,
    /// When this scan's pause ends. Before then, the replica is not rescanned for dead data alone.
    paid_at: Time,
    /// Whether the replica should be scanned again even if it is unchanged.
    has_dead_data: bool,
}

/// Scans replicas within a time budget, to count their keys and compact their dead data.
pub struct UsageChecker {
    store: StoreHandle,
    /// The last scan of each of the store's replicas.
    scans: HashMap<RegionId, Scan>,
    /// The replicas that this round has yet to scan.
    round: Vec<RegionId>,
    next_round: Time,
    /// Tracks whether the store is idle, in which case its replicas are not checked.
    idle: Idle,
    load: Load,
    /// When the pauses incurred by all scans end.
    paid_at: Time,
    started_at: Time,
}

impl UsageChecker {
    pub(crate) fn new(store: StoreHandle) -> UsageChecker {
        let now = store.clock.now();
        UsageChecker {
            load: Load { measured_at: now, sequence: store.kv.sequence(), since: None },
            store,
            scans: HashMap::new(),
            round: Vec::new(),
            next_round: now + USAGE_CHECK_INTERVAL,
            idle: Idle::default(),
            paid_at: now,
            started_at: now,
        }
    }

    /// Scans one replica if one is due. Returns whether it did.
    ///
    /// # Errors
    /// If the disk fails. The store must then stop.
    pub fn turn(&mut self) -> Result<bool, StoreError> {
        let now = self.store.clock.now();
        self.load.measure(now, self.store.kv.sequence());
        let must_wait = match self.load.since {
            Some(since) => now < self.paid_at.max(since + LOAD_GRACE),
            None => now + MAX_OWED_PAUSE < self.paid_at,
        };
        if must_wait {
            return Ok(false);
        }
        if self.round.is_empty() && now >= self.next_round {
            self.next_round = now + USAGE_CHECK_INTERVAL;
            self.begin_round(now);
        }
        let Some(region) = self.round.pop() else { return Ok(false) };
        if let Some(replica) = self.store.delegates.get(region) {
            let pause = self.scan(now, &replica)?;
            self.paid_at = self.paid_at.max(now) + pause;
        }
        Ok(true)
    }

    fn begin_round(&mut self, now: Time) {
        let sequence = self.store.kv.sequence();
        if self.idle.sequence == sequence && self.idle.rounds >= 2 {
            return;
        }
        let delegates = &self.store.delegates;
        self.scans.retain(|region, _| delegates.get(*region).is_some());
        let mut has_waiting = false;
        delegates.for_each(|replica| {
            let region = replica.descriptor().id;
            match self.scans.get(&region).filter(|scan| scan.state == state_of(replica)) {
                Some(scan) if !scan.has_dead_data => {}
                Some(scan) if now < scan.paid_at => has_waiting = true,
                _ => self.round.push(region),
            }
        });
        self.round.sort_unstable();
        let is_idle = self.round.is_empty() && !has_waiting && self.idle.sequence == sequence;
        self.idle = Idle { sequence, rounds: if is_idle { self.idle.rounds + 1 } else { 0 } };
    }

    /// Counts the replica's keys, and compacts it if that is worthwhile. Returns the pause before
    /// the next scan.
    fn scan(&mut self, now: Time, replica: &ReadDelegate) -> Result<Duration, StoreError> {
        let (state, descriptor) = (state_of(replica), replica.descriptor());
        let (start, end) = bounds(&descriptor.range);
        let written_bytes = replica.size().total_written();
        let (since, written_before) = match self.scans.get(&descriptor.id) {
            Some(last) => (last.at, last.written_bytes),
            None => (self.started_at, 0),
        };
        let per_second =
            written_bytes.saturating_sub(written_before) / (now - since).as_secs().max(1);
        let busy_bytes = per_second.saturating_mul(BUSY_WINDOW.as_secs());

        let (kv, goes_on) = (&self.store.kv, || !self.store.is_stopped());
        let (mut keys, mut has_freed, mut is_clean) = (0, false, true);
        let (clock, mut waited) = (&self.store.clock, Duration::ZERO);
        for cf in Cf::DATA {
            let began = clock.now();
            let Some(mut usage) = kv.usage(cf, start, end, &goes_on)? else {
                return Ok(Duration::ZERO);
            };
            keys += usage.keys;
            let dead_bytes = usage.dead_bytes();
            if is_wasteful(dead_bytes, &usage) && dead_bytes > busy_bytes {
                if self.load.since.is_some() && dead_bytes < usage.live_bytes {
                    let scanned = clock.now();
                    kv.compact_paced(cf, start, end, PACING_TIMEOUT)?;
                    waited += (clock.now() - scanned)
                        .saturating_sub((scanned - began) * MAX_SCANS_PER_COMPACTION);
                } else {
                    kv.compact(cf, start, end)?;
                }
                let Some(after) = kv.usage(cf, start, end, &goes_on)? else {
                    return Ok(Duration::ZERO);
                };
                tracing::debug!(
                    region = %descriptor.id, %cf, before = usage.file_bytes, after = after.file_bytes,
                    "compacted dead data"
                );
                metrics::counter!("esker_store_dead_data_compactions_total").increment(1);
                // A reader's snapshot may keep the dead data.
                has_freed |= after.dead_bytes() < dead_bytes / 2;
                usage = after;
            }
            // Dead data in a memtable may reach a file without any further write to the replica.
            let all_bytes = usage.file_bytes + usage.memtable_bytes;
            is_clean &= !is_wasteful(all_bytes.saturating_sub(usage.live_bytes), &usage);
        }
        let worked = (clock.now() - now).saturating_sub(waited);
        let pause = if has_freed { Duration::ZERO } else { waited + worked * SCAN_TIME_SHARE };
        let paid_at = now + pause;
        let scan = Scan { at: now, state, written_bytes, paid_at, has_dead_data: !is_clean };
        self.scans.insert(descriptor.id, scan);
        // After a concurrent split or merge, the count would be for a different range.
        if replica.descriptor().epoch.is_same_range(descriptor.epoch) {
            self.publish(replica, keys);
        }
        Ok(pause)
    }

    fn publish(&self, replica: &ReadDelegate, keys: u64) {
        let before = replica.size().keys();
        replica.size().set_counted_keys(keys);
        if replica.leads() && keys.abs_diff(before) > before / REPORTED_CHANGE_SHARE {
            // Trigger a report, because an idle region would be reported only minutes later. The
            // send fails only if the worker has stopped.
            let region = replica.descriptor().id;
            let _ = self.store.events[self.store.routing.of(region)].send(Event::Used { region });
        }
    }
}

/// Counts the consecutive rounds that had nothing to scan while the engine's sequence number was
/// unchanged. One round is not enough, because a replica publishes its applied index a moment after
/// the engine is written.
#[derive(Clone, Copy, Default)]
struct Idle {
    sequence: u64,
    rounds: u8,
}

/// Tracks whether the engine is under write load.
struct Load {
    measured_at: Time,
    /// The engine's sequence number at that time.
    sequence: u64,
    /// When the current load was first seen. `None` if there is none.
    since: Option<Time>,
}

impl Load {
    fn measure(&mut self, now: Time, sequence: u64) {
        let elapsed = now - self.measured_at;
        if elapsed < USAGE_CHECK_INTERVAL / 2 {
            return;
        }
        let is_high = sequence - self.sequence > LOAD_CHANGES_PER_SECOND * elapsed.as_secs();
        let since = is_high.then(|| self.since.unwrap_or(now));
        *self = Load { measured_at: now, sequence, since };
    }
}

fn state_of(replica: &ReadDelegate) -> (Epoch, LogIndex) {
    (replica.descriptor().epoch, replica.position().applied())
}

/// Whether so much dead data is worth rewriting the live data: at most two bytes for each that is freed.
fn is_wasteful(dead_bytes: u64, usage: &FamilyUsage) -> bool {
    dead_bytes >= MIN_DEAD_BYTES.max(usage.live_bytes / 2)
}
