//! The stored log of one region: the group's appends and truncations in, a batch for the log writer
//! out. It is truncated only behind data that is durable.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use esker_engine::LogBatch;
use esker_model::RegionId;
use esker_mutants::bug;
use esker_raft::{
    Entries, Group, HardState, LogIndex, PeerId, Progress, ReadyNumber, SnapshotMeta, Term, Time,
};

use super::reader::GroupLog;
use crate::config::{MIN_AGED_ENTRIES, StoreConfig};
use crate::log::flusher::Watermarks;
use crate::log::quota::LogUsage;
use crate::snapshot::targets::SnapshotTargets;
use crate::state::{Applied, RaftState, encode_entry};

/// Applied positions of a region that wait for a flush. Beyond that, they are thinned out evenly.
const MAX_PENDING_POSITIONS: usize = 32;
/// A log of this size is busy while it grows or waits for a flush.
const MIN_BUSY_BYTES: u64 = 4 << 20;
/// So is one of any size that grows by so much in a `log_gc_interval`. Its truncation takes several checks.
const MIN_BUSY_GROWTH_BYTES: u64 = MIN_THRESHOLD_BYTES / 4;
/// A busy log is checked more often: a flush writes only the key of an entry that is truncated before.
const BUSY_CHECKS_PER_INTERVAL: u32 = 12;
/// Fewer entries than `log_gc_threshold` are truncated if they have so many bytes for each entry of that
/// setting. So hundreds of regions each truncate before the log's memtable is flushed.
const THRESHOLD_ENTRY_BYTES: u64 = 64;
/// But they need this size at least. Smaller truncations would fill a memtable with range deletions.
const MIN_THRESHOLD_BYTES: u64 = 256 << 10;
/// With thousands of regions, the quota demands smaller ones. Those delete up to so many entries one by one.
const MAX_SMALL_TRUNCATION_ENTRIES: u64 = 128;

/// What the disk will hold of the group's log, once it has all that was handed to the log writer.
pub struct StoredLog {
    region: RegionId,
    /// The group's record, and where its log ends. `truncated` never lies behind `last`, and changes
    /// in one batch with the entries that go.
    state: RaftState,
    /// The term and vote in the record that was written last, where this peer wrote one since the
    /// store started. The record is written when they change: the commit index and the log's end are
    /// seen from the entries.
    written: Option<(Term, Option<PeerId>)>,
    /// The prefix that the group has agreed to forget, by the last command of that kind which was
    /// applied here. It goes as far as the key-value engine could not lose it any more, and waits
    /// for that.
    may_truncate: Option<(LogIndex, Term)>,
    /// About what the entries behind that prefix take.
    appended_bytes: u64,
    /// How far the key-value engine has the region durably, as far as is known here, and what
    /// will be known when each of these watermarks is durable. They ascend.
    durable: Option<Applied>,
    next_durable: VecDeque<(u64, Applied)>,
    /// The sizes of the appends that the log writer has, in their order.
    in_flight: VecDeque<(ReadyNumber, usize)>,
    in_flight_bytes: usize,
    /// About what the entries take on the disk.
    part: LogUsage,
    /// What the group has of the log in memory.
    cached: LogUsage,
    /// See [`StoreConfig::log_gc_threshold`].
    gc_threshold: u64,
    /// When to check again whether the log may be shortened.
    next_check: Time,
    /// The end of the log at the last check.
    checked_at: LogIndex,
    /// Whether it was busy then: see [`MIN_BUSY_BYTES`] and [`MIN_BUSY_GROWTH_BYTES`].
    is_busy: bool,
    /// The entries up to `old` have been there for long. Those up to `seen` will have been, at `ages_at`.
    old: LogIndex,
    seen: LogIndex,
    ages_at: Time,
}

esker_raft::impl_prefetch!(StoredLog: in_flight);

impl StoredLog {
    pub fn new(
        region: RegionId,
        state: RaftState,
        part: LogUsage,
        cached: LogUsage,
        config: &StoreConfig,
        now: Time,
    ) -> Self {
        let next_check = now + config.log_gc_interval;
        assert!(
            state.truncated.0 <= state.last,
            "the log of region {region} ends before it begins"
        );
        StoredLog {
            region,
            state,
            written: None,
            may_truncate: None,
            appended_bytes: part.bytes(),
            durable: None,
            next_durable: VecDeque::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            part,
            cached,
            gc_threshold: config.log_gc_threshold,
            next_check,
            checked_at: LogIndex(0),
            is_busy: false,
            old: LogIndex(0),
            seen: LogIndex(0),
            ages_at: next_check,
        }
    }

    /// Keeps no more of the log in memory than the other regions leave.
    pub fn trim_cache(&mut self, group: &mut Group<GroupLog>) {
        let mut spare = group.evictable_bytes();
        let allowance = usize::try_from(self.cached.allowance()).unwrap_or(usize::MAX);
        if spare > allowance {
            group.trim_cache(allowance);
            spare = group.evictable_bytes();
        }
        self.cached.set(spare as u64);
    }

    /// Whether so many bytes of committed entries may stay unapplied: they would stay in the cache, and
    /// the log need not shrink.
    pub fn may_retain(&self, bytes: u64) -> bool {
        bytes <= self.cached.allowance() && !self.part.is_too_large()
    }

    pub fn state(&self) -> &RaftState {
        &self.state
    }

    /// About what so many of the log's entries take.
    pub fn bytes_of(&self, entries: u64) -> u64 {
        let all = self.state.last.0 - self.state.truncated.0.0;
        let bytes = u128::from(self.part.bytes()) * u128::from(entries) / u128::from(all.max(1));
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// Whether so many of the log's entries are worth the entry that drops them.
    fn is_worth_truncating(&self, entries: u64) -> bool {
        // By the average alone, the entry that dropped large ones would be worth another.
        let bytes = self.bytes_of(entries).min(self.appended_bytes);
        let enough =
            self.gc_threshold.saturating_mul(THRESHOLD_ENTRY_BYTES).max(MIN_THRESHOLD_BYTES);
        entries > self.gc_threshold || bytes >= enough.min(self.part.space().share())
    }

    /// Whether this region may give more to the log writer, besides so many bytes that it will.
    pub fn has_capacity_for(&self, more: usize, config: &StoreConfig) -> bool {
        self.in_flight_bytes + more < config.region_log_backlog
    }

    /// What was written for this Ready, and for all before it, is durable.
    pub fn written(&mut self, number: ReadyNumber) {
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(of, _)| *of <= number) {
            self.in_flight_bytes -= bytes;
        }
        debug_assert_eq!(
            self.in_flight_bytes,
            self.in_flight.iter().map(|(_, bytes)| bytes).sum::<usize>()
        );
    }

    /// Writes what the group wants to be durable.
    pub fn write(
        &mut self,
        number: ReadyNumber,
        entries: &Entries,
        hard_state: Option<HardState>,
        must_sync: bool,
        batch: &mut LogBatch,
    ) {
        if let Some(hard_state) = hard_state {
            self.state.hard_state = hard_state;
        }
        let group = self.region.0;
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            assert!(
                self.state.truncated.0 < first.index && first.index <= self.state.last.next(),
                "an append to region {} must continue its log, or replace a suffix",
                self.region
            );
            debug_assert!(self.in_flight.back().is_none_or(|(earlier, _)| *earlier < number));
            let bytes = entries.bytes();
            self.in_flight.push_back((number, bytes));
            self.in_flight_bytes += bytes;
            self.appended_bytes += bytes as u64;
            let kept = self.bytes_of(first.index.0 - 1 - self.state.truncated.0.0);
            self.part.set(kept + bytes as u64);
            let commit = self.state.hard_state.commit;
            for entry in entries {
                batch.append_with(group, entry.index.0, |value| encode_entry(entry, commit, value));
            }
            // The entries that are on the disk say where the log ends.
            if first.index <= self.state.last && last.index < self.state.last {
                batch.delete_entries(group, last.index.0 + 1, self.state.last.0 + 1);
            }
            self.state.last = last.index;
        }
        let HardState { term, vote, .. } = self.state.hard_state;
        let is_new = self.written != Some((term, vote));
        bug!(DropVoteWithoutEntries, is_new = is_new && !entries.is_empty());
        if must_sync && is_new {
            self.put_state(batch);
        }
    }

    fn put_state(&mut self, batch: &mut LogBatch) {
        let HardState { term, vote, .. } = self.state.hard_state;
        self.written = Some((term, vote));
        batch.put_state(self.region.0, &self.state.encode());
    }

    /// A snapshot's data is in place: what the log still holds is obsolete.
    pub fn replaced_by(&mut self, meta: &SnapshotMeta, batch: &mut LogBatch) {
        let last = self.state.last;
        self.part.set(0);
        self.state.truncated = (meta.index, meta.term);
        self.state.last = meta.index;
        self.state.hard_state.commit = self.state.hard_state.commit.max(meta.index);
        batch.delete_entries(self.region.0, 0, last.0 + 1);
        self.put_state(batch);
    }

    /// The group has agreed to forget the log up to this entry. A longer truncation that waits for a flush
    /// stands.
    pub fn may_truncate(&mut self, index: LogIndex, term: Term) {
        self.may_truncate = self.may_truncate.max(Some((index, term)));
        // One of the later entries is the command itself.
        let later = self.state.last.0.saturating_sub(index.next().0);
        self.appended_bytes = self.appended_bytes.min(self.bytes_of(later));
    }

    /// The last entry of a truncation that waits for a flush.
    pub fn pending_truncation(&self) -> Option<LogIndex> {
        self.may_truncate.map(|(index, _)| index)
    }

    /// Checks how far the key-value engine has the region durably, which is applied up to
    /// `applied`.
    fn update_durable(&mut self, watermarks: &Watermarks, applied: Applied) {
        while let Some((_, known)) =
            self.next_durable.pop_front_if(|(watermark, _)| watermarks.is_durable(*watermark))
        {
            self.durable = Some(known);
        }
        let is_new = self.next_durable.back().is_none_or(|(_, last)| last.index < applied.index);
        if is_new {
            if self.next_durable.len() >= MAX_PENDING_POSITIONS {
                // A paced flush may take a minute, so old positions are needed as much as new ones.
                let index = |at: usize| self.next_durable[at].1.index.0;
                let inner = 1..MAX_PENDING_POSITIONS - 1;
                if let Some(closest) = inner.min_by_key(|at| index(at + 1) - index(at - 1)) {
                    self.next_durable.remove(closest);
                }
            }
            self.next_durable.push_back((watermarks.next(), applied));
        }
        if bug!(TruncateLogBeforeFlush) {
            self.durable = Some(applied);
        }
    }

    /// Forgets of the log's prefix that the group agreed to forget what the key-value engine could
    /// not lose any more. The region is applied up to `applied`. Returns the last entry that goes,
    /// if there was any.
    pub fn truncate(
        &mut self,
        watermarks: &Watermarks,
        applied: Applied,
        batch: &mut LogBatch,
    ) -> Option<(LogIndex, Term)> {
        // For a large or busy log it is known before anybody agrees to forget a part of it.
        if self.may_truncate.is_some() || self.part.is_large() || self.is_busy {
            self.update_durable(watermarks, applied);
        }
        if self.may_truncate.is_some()
            && self.part.is_too_large()
            && let Some(&(watermark, _)) = self.next_durable.front()
        {
            watermarks.need(watermark);
        }
        let ((wanted, term), durable) = self.may_truncate.zip(self.durable)?;
        let (index, term) =
            if durable.index < wanted { (durable.index, durable.term) } else { (wanted, term) };
        if index == wanted {
            self.may_truncate = None;
        }
        let from = self.state.truncated.0.next();
        if index < from {
            return None;
        }
        assert!(index <= self.state.last, "region {} truncates past its log's end", self.region);
        self.part.set(self.bytes_of(self.state.last.0 - index.0));
        self.state.truncated = (index, term);
        // With the turn's appends, behind those that are in flight: a record written past them
        // would be replaced by an older one.
        self.put_state(batch);
        self.delete_prefix(from.0..index.0 + 1, batch);
        Some((index, term))
    }

    fn delete_prefix(&self, indexes: Range<u64>, batch: &mut LogBatch) {
        if self.part.space().share() < MIN_THRESHOLD_BYTES
            && indexes.end - indexes.start <= MAX_SMALL_TRUNCATION_ENTRIES
        {
            indexes.for_each(|index| batch.delete_entries(self.region.0, index, index + 1));
        } else {
            batch.delete_entries(self.region.0, indexes.start, indexes.end);
        }
    }

    /// Checks the log's length by then at the latest.
    pub fn check_by(&mut self, time: Time) {
        self.next_check = self.next_check.min(time);
    }

    fn checks_per_interval(&self) -> u32 {
        if self.is_busy { BUSY_CHECKS_PER_INTERVAL } else { 1 }
    }

    /// Whether it is time to check the log's length; then the next time is set.
    pub fn take_due(&mut self, now: Time, config: &StoreConfig) -> bool {
        let due = now >= self.next_check;
        if due {
            let is_changing = self.state.last != self.checked_at || self.may_truncate.is_some();
            let appended = self.state.last.0.saturating_sub(self.checked_at.0);
            let grown = self.bytes_of(appended).min(self.part.bytes());
            self.is_busy = (is_changing && self.part.bytes() >= MIN_BUSY_BYTES)
                || grown >= MIN_BUSY_GROWTH_BYTES / u64::from(self.checks_per_interval());
            self.next_check = now + config.log_gc_interval / self.checks_per_interval();
            self.checked_at = self.state.last;
            if now >= self.ages_at {
                self.ages_at = now + config.log_gc_age;
                self.old = std::mem::replace(&mut self.seen, self.state.last);
            }
        }
        due
    }

    /// When to check: a leader does when there are new entries, another peer only for what it may
    /// forget. While the region is awake a leader always does, because its followers may catch up.
    /// Later it checks again for the entries that are old by then.
    ///
    /// A log that is too short to be truncated needs no timer, unless `is_awaited` says that a replica
    /// depends on the check. So a write to a quiescent region does not cost it a further turn.
    pub fn deadline(&self, leads: bool, is_quiescent: bool, is_awaited: bool) -> Option<Time> {
        let entries = self.state.last.0 - self.state.truncated.0.0;
        let checks = leads
            && (!is_quiescent || self.checked_at != self.state.last)
            && (is_awaited || self.is_worth_truncating(entries));
        if checks || self.may_truncate.is_some() || self.part.is_too_large() {
            return Some(self.next_check);
        }
        let ages = leads && entries >= MIN_AGED_ENTRIES;
        ages.then_some(self.next_check.max(self.ages_at))
    }

    /// Whether there is no quota to keep this log for a follower that gets a snapshot. For one that
    /// is silent there is less.
    pub fn exceeds_quota(&self, is_silent: bool) -> bool {
        let space = self.part.space();
        let is_over = if is_silent { space.is_full() } else { space.is_exhausted() };
        is_over && self.part.is_large()
    }

    /// See [`LogUsage::keep`].
    pub fn keep(&mut self, is_kept: bool) {
        self.part.keep(is_kept);
    }

    /// See [`LogUsage::pause`].
    pub fn pause(&self, percent: u64) -> Option<Duration> {
        self.part.pause(percent)
    }

    /// Whether the log holds up the others with committed entries that are yet to be applied here. No more
    /// are taken then: the leader sends them again. What is not committed does not count, because it may take
    /// the leader's next entries to have it committed, or replaced.
    pub fn is_behind(&self, applied: LogIndex, commit: LogIndex) -> bool {
        self.pause(100).is_some()
            && self.bytes_of(commit.0.saturating_sub(applied.0)) >= self.part.space().share()
    }

    /// The leader shortens the logs by the quota that its own store has. Where this one has less,
    /// the peer forgets what it has applied by itself.
    pub fn enforce_quota(&mut self, applied: Applied) {
        if self.part.is_too_large() {
            self.may_truncate(applied.index, applied.term);
        }
    }
}

/// Up to which entry everybody may forget the log, as its leader sees it: what all useful
/// followers hold, and at most up to `limit`. Nothing if that is not worth an entry.
pub fn truncation_point(
    group: &Group<GroupLog>,
    stored: &StoredLog,
    snapshot_targets: &SnapshotTargets,
    applied: LogIndex,
    limit: LogIndex,
    config: &StoreConfig,
) -> Option<(LogIndex, Term)> {
    // What was agreed on may wait until it is durable, and need not be agreed on again.
    let agreed = stored.pending_truncation().map_or(LogIndex(0), LogIndex::next);
    let first = group.first_index().max(agreed);
    let mut behind = applied.min(limit);
    for (peer, progress) in group.progress() {
        // One that has not responded to this leader may have all that came before its term.
        let is_unknown = progress.match_index == LogIndex(0);
        let needed = if is_unknown { progress.next_index } else { progress.match_index.next() };
        if !progress.recently_active && needed < group.first_index() {
            // When it comes back it needs a snapshot anyway.
            continue;
        }
        if let Some(retained) = snapshot_targets.retained_after(peer) {
            // The log goes on where its snapshot ends.
            behind = behind.min(retained.max(progress.match_index));
        } else if is_useful(group, stored, &progress, config) {
            behind = behind.min(progress.match_index);
        }
    }
    let count = behind.next().0.checked_sub(first.0)?;
    let old = stored.old.min(behind).next().0.saturating_sub(first.0);
    if !stored.is_worth_truncating(count) && old < MIN_AGED_ENTRIES {
        return None;
    }
    Some((behind, group.term_at(behind)?))
}

/// Whether the log waits for a follower. Where there is no quota for everybody, only those are
/// waited for that come along.
fn is_useful(
    group: &Group<GroupLog>,
    stored: &StoredLog,
    progress: &Progress,
    config: &StoreConfig,
) -> bool {
    // A new peer has nothing, and is yet to be asked what it needs.
    let has = progress.match_index.max(group.first_index().prev());
    let lag = group.last_index().0.saturating_sub(has.0);
    lag <= config.log_gc_max_lag
        && (!stored.part.space().is_full() || is_close(group, stored, progress))
}

/// Whether a follower comes along, and lacks little.
pub fn is_close(group: &Group<GroupLog>, stored: &StoredLog, progress: &Progress) -> bool {
    let has = progress.match_index.max(group.first_index().prev());
    let lag = group.last_index().0.saturating_sub(has.0);
    progress.recently_active && stored.bytes_of(lag) <= stored.part.space().close_lag()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use esker_engine::{EngineOptions, KvEngine, LogEngine, MemoryEnv};
    use esker_raft::{Entry, Payload};

    use super::*;
    use crate::log::quota::LogQuota;
    use crate::state::raft_state;

    /// A peer that has a change of members in its log must know that the one before is committed, and
    /// no record of its own says so.
    #[test]
    fn the_commit_index_of_the_last_append_survives_a_restart() {
        let region = RegionId(7);
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let log = LogEngine::open(Path::new("/log"), &options).unwrap();
        let part = LogUsage::new(LogQuota::new(1 << 30), 0);
        let mut stored = StoredLog::new(
            region,
            RaftState::initial(PeerId(1)),
            part,
            LogUsage::new(LogQuota::new(1 << 30), 0),
            &StoreConfig::default(),
            Time(0),
        );
        let append = |stored: &mut StoredLog, number, indexes: std::ops::Range<u64>, commit| {
            let hard_state = HardState { term: Term(6), vote: None, commit: LogIndex(commit) };
            let entry =
                |index| Entry { term: Term(6), index: LogIndex(index), payload: Payload::Noop };
            let entries: Entries = indexes.map(entry).collect();
            let mut batch = LogBatch::new();
            stored.write(ReadyNumber(number), &entries, Some(hard_state), true, &mut batch);
            log.write(&batch).unwrap();
        };
        append(&mut stored, 1, 6..9, 6);
        append(&mut stored, 2, 9..11, 8);
        let restored = raft_state(&log, region).unwrap().unwrap();
        assert_eq!((restored.last, restored.hard_state.commit), (LogIndex(10), LogIndex(8)));
        assert_eq!(restored.hard_state, stored.state().hard_state);
    }

    /// A new leader of a region with a witness repeats the last truncation that has taken effect.
    #[test]
    fn a_shorter_truncation_does_not_replace_one_that_waits_for_a_flush() {
        let (config, usage) = (StoreConfig::default(), || LogUsage::new(LogQuota::new(1 << 30), 0));
        let state = RaftState { last: LogIndex(30), ..RaftState::initial(PeerId(1)) };
        let mut stored = StoredLog::new(RegionId(7), state, usage(), usage(), &config, Time(0));
        stored.may_truncate(LogIndex(20), Term(6));
        stored.may_truncate(LogIndex(10), Term(6));
        assert_eq!(stored.pending_truncation(), Some(LogIndex(20)));
    }

    #[test]
    fn a_few_large_entries_are_worth_a_truncation_and_are_checked_often() {
        let (config, usage) = (StoreConfig::default(), || LogUsage::new(LogQuota::new(1 << 30), 0));
        for (entry_bytes, is_large, is_busy) in
            [(1 << 10, false, false), (100 << 10, true, true), (2 << 20, true, true)]
        {
            let state = RaftState::initial(PeerId(1));
            let first = state.last.next().0;
            let mut stored = StoredLog::new(RegionId(7), state, usage(), usage(), &config, Time(0));
            let payload = Payload::Command(vec![0; entry_bytes].into());
            let entry =
                |index| Entry { term: Term(6), index: LogIndex(index), payload: payload.clone() };
            let entries: Entries = (first..first + 3).map(entry).collect();
            stored.write(ReadyNumber(1), &entries, None, true, &mut LogBatch::new());
            assert_eq!(stored.is_worth_truncating(3), is_large);
            let first_check = Time(0) + config.log_gc_interval;
            assert_eq!(stored.deadline(true, true, false), is_large.then_some(first_check));
            assert_eq!(stored.deadline(true, true, true), Some(first_check));
            assert!(stored.take_due(first_check, &config));
            assert_eq!(stored.take_due(first_check + config.log_gc_interval / 4, &config), is_busy);
            assert!(!stored.is_busy, "it has not changed since");
        }
    }

    #[test]
    fn only_the_short_truncations_of_thousands_of_regions_avoid_range_deletions() {
        let config = StoreConfig::default();
        for (regions, entries, deletions) in [(300, 50, 1), (10_000, 50, 50), (10_000, 500, 1)] {
            let (quota, state) = (LogQuota::new(2 << 30), RaftState::initial(PeerId(1)));
            let usage = || LogUsage::new(quota.clone(), 0);
            let _others: Vec<_> = (0..regions).map(|_| usage()).collect();
            let stored = StoredLog::new(RegionId(7), state, usage(), usage(), &config, Time(0));
            let mut batch = LogBatch::new();
            stored.delete_prefix(6..6 + entries, &mut batch);
            assert_eq!(batch.len(), deletions, "{entries} entries of one of {regions} regions");
        }
    }

    /// An idle store flushes no second time.
    #[test]
    fn one_flush_ends_a_truncation_after_any_number_of_checks() {
        let (config, usage) = (StoreConfig::default(), || LogUsage::new(LogQuota::new(1 << 30), 0));
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let kv = KvEngine::open(Path::new("/kv"), &options).unwrap();
        let applied = |index| Applied { index: LogIndex(index), term: Term(6) };
        let (last, before) = (10 * MAX_PENDING_POSITIONS as u64, Watermarks::open(&kv).unwrap());
        let state = RaftState { last: LogIndex(last), ..RaftState::initial(PeerId(1)) };
        let log_bytes = LogUsage::new(LogQuota::new(1 << 30), MIN_BUSY_BYTES);
        let mut stored = StoredLog::new(RegionId(7), state, log_bytes, usage(), &config, Time(0));
        stored.may_truncate(LogIndex(last), Term(6));
        for index in 10..=last {
            assert!(stored.take_due(stored.next_check, &config));
            assert!(stored.is_busy, "a large log waits for a flush");
            assert_eq!(stored.truncate(&before, applied(index), &mut LogBatch::new()), None);
            assert!(stored.next_durable.len() <= MAX_PENDING_POSITIONS);
        }
        kv.set_flush_watermark(before.next()).unwrap();
        kv.persist().unwrap();
        let after = Watermarks::open(&kv).unwrap();
        let truncated = stored.truncate(&after, applied(last), &mut LogBatch::new());
        assert_eq!(truncated, Some((LogIndex(last), Term(6))));
    }

    #[test]
    fn the_positions_that_wait_for_a_long_flush_cover_all_of_its_time() {
        const CHECKS: u64 = 400;
        let (config, usage) = (StoreConfig::default(), || LogUsage::new(LogQuota::new(1 << 30), 0));
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let kv = KvEngine::open(Path::new("/kv"), &options).unwrap();
        let (watermarks, state) = (Watermarks::open(&kv).unwrap(), RaftState::initial(PeerId(1)));
        let mut stored = StoredLog::new(RegionId(7), state, usage(), usage(), &config, Time(0));
        for index in 1..=CHECKS {
            stored.update_durable(&watermarks, Applied { index: LogIndex(index), term: Term(6) });
        }
        let indexes: Vec<u64> = stored.next_durable.iter().map(|(_, at)| at.index.0).collect();
        assert_eq!((indexes[0], indexes[indexes.len() - 1]), (1, CHECKS));
        assert!(indexes.windows(2).all(|pair| pair[1] - pair[0] <= CHECKS / 10), "{indexes:?}");
    }

    #[test]
    fn a_short_log_is_checked_often_only_while_it_grows_fast() {
        let (config, usage) = (StoreConfig::default(), || LogUsage::new(LogQuota::new(1 << 30), 0));
        let state = RaftState::initial(PeerId(1));
        let mut stored = StoredLog::new(RegionId(7), state, usage(), usage(), &config, Time(0));
        let payload = Payload::Command(vec![0; 1 << 10].into());
        let entry =
            |index| Entry { term: Term(6), index: LogIndex(index), payload: payload.clone() };
        let steps = [(20, false), (20, false), (100, true), (10, true), (2, false), (20, false)];
        for (number, (kib, is_busy)) in (1..).zip(steps) {
            let (first, now) = (stored.state.last.next().0, stored.next_check);
            let entries: Entries = (first..first + kib).map(entry).collect();
            stored.write(ReadyNumber(number), &entries, None, true, &mut LogBatch::new());
            assert!(stored.take_due(now, &config));
            assert_eq!(stored.next_check < now + config.log_gc_interval, is_busy, "step {number}");
        }
    }
}
