//! Region heartbeats: the reports that a leader sends to placement, and their schedule.

use std::collections::VecDeque;
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_model::{DownPeer, Epoch, Peer as PeerMeta, Region, RegionId, RegionReport, Traffic};
use esker_raft::{Group, LogIndex, PeerId, ProgressState, Time};

use crate::config::{
    DOWN_AFTER, MAX_REPORTED_MERGES, MERGE_REPORT_TTL, QUIESCENT_REPORT_INTERVAL, RegionSizes,
};
use crate::log::reader::GroupLog;
use crate::message::ApplyResult;
use crate::quiesce::timers::{next_second, next_slot, shared_tick};
use crate::split::size::RegionSize;

/// How soon a leader checks again whether its pending peers have caught up.
const PENDING_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The interval of that check while none of the pending peers responds, since they may return. It
/// doubles while the region is quiescent, because the leader's store notices when their store is
/// back.
const SILENT_CHECK_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));
/// How soon a quiescent region that is read again is reported to placement.
const ACTIVITY_REPORT_DELAY: Duration = Duration::from_secs(10);
/// A peer counts as caught up if it lags by at most this many entries, which may be in flight to
/// it.
const MAX_CAUGHT_UP_LAG_ENTRIES: u64 = 256;
/// How soon a leader reports again if the size of its region was not known.
const SIZE_REPORT_DELAY: Duration = Duration::from_secs(1);
/// How soon a leader reports a busy region again if its last report did not show the current rates.
const RATE_REPORT_DELAY: Duration = Duration::from_secs(1);
/// The number of requests in one report at which a region counts as busy for `RATE_REPORT_DELAY`.
const MIN_BUSY_REQUESTS: u64 = 100;
/// Writes of less than the region's target size divided by this barely change its size.
const SMALL_WRITES_SHARE: u64 = 4_096;
/// After such small writes, at most this many consecutive reports reuse the old size, because
/// deletions and compactions change it too.
const MAX_REPORTS_WITH_OLD_SIZE: u8 = 5;

pub struct Reports {
    region: RegionId,
    /// When to report the region next, if it is led here then. A change of the descriptor or of the
    /// leadership sets it to the past. Otherwise it is about one interval after the last report.
    next: Time,
    /// When the next report would be due if the region were in use.
    usual: Time,
    /// When to check whether the peers that were pending at the last check have caught up, because
    /// placement's next step waits for that. `None` if there were none.
    next_check: Option<Time>,
    /// The delay between those checks while none of the pending peers responds.
    backoff: Backoff,
    /// Whether the region was idle at its last report.
    was_idle: bool,
    /// Whether the next report waits for the region's slot in the [`QUIESCENT_REPORT_INTERVAL`].
    is_quiescent: bool,
    /// Whether the last report named a down replica.
    reported_down: bool,
    /// The peers that were pending in the last report.
    reported_pending: Vec<PeerId>,
    /// The bytes and keys that entries have written since the last report, or since this peer
    /// became the leader. Earlier writes were for the previous leader to report.
    written_bytes: u64,
    written_keys: u64,
    /// The start of the interval that the next report covers. `None` until this leader's first report.
    interval_start: Option<IntervalStart>,
    /// The bytes written since the last request for a size check.
    grown_by: u64,
    /// Whether an early report has already been scheduled once because the size was unknown.
    awaited_size: bool,
    /// The number of consecutive reports that skipped the size scan.
    skipped_size_scans: u8,
    /// The regions that were recently merged into this one, and when. At most
    /// [`MAX_REPORTED_MERGES`].
    merged: VecDeque<(Time, RegionId)>,
}

/// The state of a region at the time of a report.
#[derive(Clone, Copy)]
struct IntervalStart {
    at: Time,
    epoch: Epoch,
    requests_served: u64,
    is_quiescent: bool,
}

/// A region as its leader sees it.
pub struct LeaderView<'a> {
    pub group: &'a Group<GroupLog>,
    pub descriptor: &'a Region,
    pub applied: LogIndex,
    pub requests_per_second: Option<u64>,
    /// The total number of requests that this replica has served.
    pub requests_served: u64,
    /// Whether the region is quiescent, and any replica that has not quiesced with it is on an
    /// unresponsive store.
    pub stays_quiescent: bool,
}

impl Reports {
    pub fn new(region: RegionId, now: Time) -> Self {
        Reports {
            region,
            next: now,
            usual: now,
            next_check: None,
            backoff: SILENT_CHECK_BACKOFF,
            was_idle: false,
            is_quiescent: false,
            reported_down: false,
            reported_pending: Vec::new(),
            written_bytes: 0,
            written_keys: 0,
            interval_start: None,
            grown_by: 0,
            awaited_size: false,
            skipped_size_scans: 0,
            merged: VecDeque::new(),
        }
    }

    /// Records that a neighbour was merged into the region.
    pub fn record_merge(&mut self, now: Time, source: RegionId) {
        if self.merged.len() >= MAX_REPORTED_MERGES {
            self.merged.pop_front();
        }
        self.merged.push_back((now, source));
    }

    /// Schedules a report at once, because something has changed.
    pub fn report_soon(&mut self) {
        self.report_twice_by(Time(0));
    }

    /// Schedules a report by `time`. A second one follows before the region returns to the
    /// quiescent interval, because a report may be lost.
    pub fn report_twice_by(&mut self, time: Time) {
        self.report_by(time);
        self.was_idle = false;
    }

    /// Schedules a report after the region has quiesced, if a replica was reported as down and may
    /// be back.
    pub fn on_quiesced(&mut self, now: Time) {
        if self.reported_down {
            self.report_twice_by(next_second(now));
        }
    }

    /// Schedules a report for a region that is in use again. Reports are spread out, because many
    /// regions may become active at the same moment.
    pub fn on_activity(&mut self, now: Time) {
        self.report_by(next_slot(now, self.region, ACTIVITY_REPORT_DELAY));
    }

    /// Schedules a check of the pending peers by `time` at the latest.
    pub fn check_by(&mut self, time: Time) {
        self.next_check = Some(self.next_check.map_or(time, |check| check.min(time)));
        self.backoff.reset();
    }

    /// Schedules a report by `time` at the latest.
    pub fn report_by(&mut self, time: Time) {
        self.next = self.next.min(time);
    }

    /// Resets the counters when this peer becomes the leader.
    pub fn begin_to_lead(&mut self) {
        self.written_bytes = 0;
        self.written_keys = 0;
        self.interval_start = None;
        self.awaited_size = false;
    }

    pub fn count_writes(&mut self, outcome: &ApplyResult) {
        self.report_by(self.usual);
        self.written_bytes += outcome.written_bytes;
        self.written_keys += outcome.written_keys;
        self.grown_by += outcome.written_bytes;
    }

    /// Whether at least `by` bytes have been written since the last size check. If so, resets the
    /// count.
    pub fn take_growth(&mut self, by: u64) -> bool {
        let has_grown = self.grown_by >= by;
        if has_grown {
            self.grown_by = 0;
        }
        has_grown
    }

    /// Whether to scan the region's size for the report that is due. Small writes skip the scan,
    /// because thousands of regions with a few writes each would keep the scanner busy. The first
    /// report without writes always scans.
    pub fn take_size_scan(&mut self, size: &RegionSize, sizes: &RegionSizes) -> bool {
        let skips = self.written_keys > 0
            && self.written_bytes < sizes.target / SMALL_WRITES_SHARE
            && self.skipped_size_scans < MAX_REPORTS_WITH_OLD_SIZE
            && size.estimate().is_some()
            && !size.may_be_too_large(sizes);
        self.skipped_size_scans = if skips { self.skipped_size_scans + 1 } else { 0 };
        !skips
    }

    /// When a leader must next report, or check its pending peers.
    pub fn deadline(&self) -> Time {
        self.next_check.map_or(self.next, |check| check.min(self.next))
    }

    /// Whether a report is due. If so, schedules the next one.
    pub fn take_due(&mut self, now: Time, region: &LeaderView<'_>, interval: Duration) -> bool {
        if self.next_check.is_some_and(|check| now >= check) {
            let pending = self.pending(now, region);
            // Report as soon as any pending peer catches up. Placement may be waiting for it while
            // another stays down for a long time.
            let has_caught_up = |peer: &PeerId| !pending.contains(peer);
            if pending.is_empty() || self.reported_pending.iter().any(has_caught_up) {
                self.report_soon();
            }
        }
        let due = now >= self.next;
        if due {
            let is_idle = self.is_idle(region);
            let was_idle = std::mem::replace(&mut self.was_idle, is_idle);
            self.is_quiescent = is_idle && was_idle;
            self.usual = shared_tick(now, interval);
            self.next = match (is_idle, self.is_quiescent) {
                (false, _) => self.usual,
                (true, false) => next_second(self.usual),
                (true, true) => next_slot(self.usual, self.region, QUIESCENT_REPORT_INTERVAL),
            };
        }
        due
    }

    /// Whether the region is reported only at the long quiescent interval.
    pub fn is_quiescent(&self) -> bool {
        self.is_quiescent
    }

    /// Whether nothing has been written since the last report, almost nothing is read, and no
    /// change is expected.
    fn is_idle(&self, region: &LeaderView<'_>) -> bool {
        self.written_keys == 0
            && region.requests_per_second.is_none_or(|requests| requests == 0)
            && region.stays_quiescent
    }

    /// The peers that are not caught up. Also schedules their next check.
    fn pending(&mut self, now: Time, region: &LeaderView<'_>) -> Vec<PeerId> {
        let (pending, are_coming) = region.pending();
        self.next_check = match (pending.is_empty(), are_coming) {
            (true, _) => None,
            (false, true) => Some(now + PENDING_CHECK_INTERVAL),
            (false, false) => Some(next_second(now + self.backoff.delay())),
        };
        if region.stays_quiescent && !are_coming {
            self.backoff.grow();
        } else {
            self.backoff.reset();
        }
        pending
    }

    /// Ends the interval that a report covers. Returns its number of requests and its length.
    fn end_interval(&mut self, now: Time, region: &LeaderView<'_>) -> (u64, Duration) {
        let (epoch, requests_served) = (region.descriptor.epoch, region.requests_served);
        let next =
            IntervalStart { at: now, epoch, requests_served, is_quiescent: self.is_quiescent };
        let Some(start) = self.interval_start.replace(next) else { return (0, Duration::ZERO) };
        let requests = requests_served.saturating_sub(start.requests_served);
        let is_same_range = start.epoch.is_same_range(epoch);
        // Report again soon, because these counts belong to another range, or are diluted by
        // minutes of quiescence.
        if requests >= MIN_BUSY_REQUESTS && (!is_same_range || start.is_quiescent) {
            self.report_by(now + RATE_REPORT_DELAY);
        }
        (requests, if is_same_range { now - start.at } else { Duration::ZERO })
    }

    /// Builds the report, with the size as far as it is known, and resets the write counters.
    pub fn report(
        &mut self,
        now: Time,
        region: &LeaderView<'_>,
        leader: PeerMeta,
        (bytes_read, keys_read): (u64, u64),
        size: &RegionSize,
    ) -> RegionReport {
        let approximate_size = size.estimate();
        if approximate_size.is_none() && !std::mem::replace(&mut self.awaited_size, true) {
            self.report_by(now + SIZE_REPORT_DELAY);
        }
        let pending = self.pending(now, region);
        let down = region.down(now);
        self.reported_down = !down.is_empty();
        self.reported_pending.clone_from(&pending);
        self.merged.retain(|(at, _)| now - *at < MERGE_REPORT_TTL);
        let (requests, interval) = self.end_interval(now, region);
        RegionReport {
            region: region.descriptor.clone(),
            leader,
            term: Some(region.group.term()),
            down,
            pending,
            traffic: Traffic {
                bytes_written: std::mem::take(&mut self.written_bytes),
                bytes_read,
                keys_written: std::mem::take(&mut self.written_keys),
                keys_read,
                requests_per_second: region.requests_per_second,
                requests,
                interval_ms: Some(interval.as_millis() as u64),
            },
            // Zero means that the size is not known yet.
            approximate_size: approximate_size.unwrap_or(0),
            approximate_keys: size.keys(),
            absorbed: self.merged.iter().map(|(_, source)| *source).collect(),
            rests: self.is_quiescent,
        }
    }
}

impl LeaderView<'_> {
    /// Whether `peer` is in the region's descriptor, and is not the leader.
    fn is_follower(&self, peer: PeerId) -> bool {
        peer != self.group.id() && self.descriptor.peer(peer).is_some()
    }

    /// The peers that are not caught up, and whether any of them responds.
    fn pending(&self) -> (Vec<PeerId>, bool) {
        let first = self.group.first_index();
        let (mut pending, mut coming) = (Vec::new(), false);
        for (peer, progress) in self.group.progress() {
            if !self.is_follower(peer) {
                continue;
            }
            let matched = progress.match_index;
            if progress.state == ProgressState::Snapshot
                || matched.0 == 0
                || matched.next() < first
                || matched.0 + MAX_CAUGHT_UP_LAG_ENTRIES < self.applied.0
            {
                pending.push(peer);
                coming |= progress.recently_active;
            }
        }
        (pending, coming)
    }

    fn down(&self, now: Time) -> Vec<DownPeer> {
        let mut down = Vec::new();
        for (peer, progress) in self.group.progress() {
            let silent = now - progress.last_ack;
            if silent > DOWN_AFTER && self.is_follower(peer) {
                down.push(DownPeer { peer, seconds: silent.as_secs() });
            }
        }
        down
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_few_reports_of_small_writes_keep_a_known_size() {
        let (size, sizes) = (RegionSize::unknown(), RegionSizes::default());
        let mut reports = Reports::new(RegionId(1), Time(0));
        let mut scans = |keys, bytes| {
            (reports.written_keys, reports.written_bytes) = (keys, bytes);
            reports.take_size_scan(&size, &sizes)
        };
        assert!(scans(1, 100), "the size is not known");
        size.set_estimate(1 << 20);
        for _ in 0..2 {
            assert!((0..MAX_REPORTS_WITH_OLD_SIZE).all(|_| !scans(1, 100)));
            assert!(scans(1, 100));
        }
        assert!(scans(1, sizes.target / SMALL_WRITES_SHARE));
        assert!(!scans(1, 100) && scans(0, 0), "an idle region is reported seldom");
        size.set_estimate(sizes.max);
        assert!(scans(1, 100), "the scan asks for its split");
    }
}
