//! The stored log of one region. It turns the group's appends and truncations into a batch for the
//! log writer. Entries are truncated only once their effects are durable in the key-value engine.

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

/// How many applied positions of a region may wait for a flush. Beyond that, they are thinned out
/// evenly.
const MAX_PENDING_POSITIONS: usize = 32;
/// A log of this size counts as busy while it grows or waits for a flush.
const MIN_BUSY_BYTES: u64 = 4 << 20;
/// A log of any size counts as busy if it grows by this much in one `log_gc_interval`, because its
/// truncation takes several checks.
const MIN_BUSY_GROWTH_BYTES: u64 = MIN_THRESHOLD_BYTES / 4;
/// A busy log is checked this many times per interval. If an entry is truncated before the log's
/// memtable is flushed, only its key is written.
const BUSY_CHECKS_PER_INTERVAL: u32 = 12;
/// Fewer than `log_gc_threshold` entries are truncated if their total size reaches that threshold
/// times this. So even with hundreds of regions, each truncates before the log's memtable is
/// flushed.
const THRESHOLD_ENTRY_BYTES: u64 = 64;
/// The minimum size of such an early truncation. Smaller ones would fill a memtable with range
/// deletions.
const MIN_THRESHOLD_BYTES: u64 = 256 << 10;
/// With thousands of regions, the quota forces truncations below that minimum. Those of up to this
/// many entries use point deletions instead of a range deletion.
const MAX_SMALL_TRUNCATION_ENTRIES: u64 = 128;

/// The state of a group's log on disk, as it will be once everything submitted to the log writer is
/// written.
pub struct StoredLog {
    region: RegionId,
    /// The group's Raft state record, and the end of its log. `truncated` never exceeds `last`, and
    /// changes in the same batch that deletes the entries.
    state: RaftState,
    /// The term and vote in the last record that this peer wrote since the store started. The
    /// record is rewritten when they change. The commit index and the end of the log are recovered
    /// from the entries instead.
    written: Option<(Term, Option<PeerId>)>,
    /// The end of the prefix that the group has agreed to truncate, from the last truncation
    /// command applied here. The prefix is deleted only as far as the key-value engine is durable,
    /// and the rest waits for a flush.
    may_truncate: Option<(LogIndex, Term)>,
    /// The approximate size of the entries after that prefix.
    appended_bytes: u64,
    /// The latest applied position known to be durable in the key-value engine. `next_durable`
    /// lists later positions in ascending order, each with the watermark that makes it durable.
    durable: Option<Applied>,
    next_durable: VecDeque<(u64, Applied)>,
    /// The sizes of the appends that the log writer has not finished, oldest first.
    in_flight: VecDeque<(ReadyNumber, usize)>,
    in_flight_bytes: usize,
    /// The approximate size of the entries on disk.
    part: LogUsage,
    /// The size of the entries that the group caches in memory.
    cached: LogUsage,
    /// See [`StoreConfig::log_gc_threshold`].
    gc_threshold: u64,
    /// When to check next whether the log can be truncated.
    next_check: Time,
    /// The end of the log at the last check.
    checked_at: LogIndex,
    /// Whether the log was busy at the last check: see [`MIN_BUSY_BYTES`] and
    /// [`MIN_BUSY_GROWTH_BYTES`].
    is_busy: bool,
    /// The entries up to `old` are at least `log_gc_age` old. Those up to `seen` will be at
    /// `ages_at`.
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

    /// Trims the group's entry cache to its allowance in the store's cache quota.
    pub fn trim_cache(&mut self, group: &mut Group<GroupLog>) {
        let mut spare = group.evictable_bytes();
        let allowance = usize::try_from(self.cached.allowance()).unwrap_or(usize::MAX);
        if spare > allowance {
            group.trim_cache(allowance);
            spare = group.evictable_bytes();
        }
        self.cached.set(spare as u64);
    }

    /// Whether `bytes` of committed entries may stay unapplied. They must fit in the cache, and the
    /// log must not need truncating.
    pub fn may_retain(&self, bytes: u64) -> bool {
        bytes <= self.cached.allowance() && !self.part.is_too_large()
    }

    pub fn state(&self) -> &RaftState {
        &self.state
    }

    /// The approximate size of this many of the log's entries.
    pub fn bytes_of(&self, entries: u64) -> u64 {
        let all = self.state.last.0 - self.state.truncated.0.0;
        let bytes = u128::from(self.part.bytes()) * u128::from(entries) / u128::from(all.max(1));
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// Whether truncating this many entries is worth the entry that the truncation command takes.
    fn is_worth_truncating(&self, entries: u64) -> bool {
        // Cap the estimate by the bytes appended since the last truncation. By average size alone,
        // the command that truncated large entries would itself look worth truncating.
        let bytes = self.bytes_of(entries).min(self.appended_bytes);
        let enough =
            self.gc_threshold.saturating_mul(THRESHOLD_ENTRY_BYTES).max(MIN_THRESHOLD_BYTES);
        entries > self.gc_threshold || bytes >= enough.min(self.part.space().share())
    }

    /// Whether this region may submit further appends to the log writer, on top of `more` bytes
    /// that it is about to submit.
    pub fn has_capacity_for(&self, more: usize, config: &StoreConfig) -> bool {
        self.in_flight_bytes + more < config.region_log_backlog
    }

    /// Records that the writes of this Ready, and of all earlier ones, are durable.
    pub fn written(&mut self, number: ReadyNumber) {
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(of, _)| *of <= number) {
            self.in_flight_bytes -= bytes;
        }
        debug_assert_eq!(
            self.in_flight_bytes,
            self.in_flight.iter().map(|(_, bytes)| bytes).sum::<usize>()
        );
    }

    /// Adds a Ready's entries and hard state to `batch`.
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
            // Delete the rest of a replaced suffix, because recovery takes the last entry on disk
            // as the end of the log.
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

    /// Discards the whole log after a snapshot has been installed.
    pub fn replaced_by(&mut self, meta: &SnapshotMeta, batch: &mut LogBatch) {
        let last = self.state.last;
        self.part.set(0);
        self.state.truncated = (meta.index, meta.term);
        self.state.last = meta.index;
        self.state.hard_state.commit = self.state.hard_state.commit.max(meta.index);
        batch.delete_entries(self.region.0, 0, last.0 + 1);
        self.put_state(batch);
    }

    /// Records that the group has agreed to truncate the log up to this entry. A longer truncation
    /// that is still waiting for a flush takes precedence.
    pub fn may_truncate(&mut self, index: LogIndex, term: Term) {
        self.may_truncate = self.may_truncate.max(Some((index, term)));
        // Do not count the truncation command itself, which is one of the later entries.
        let later = self.state.last.0.saturating_sub(index.next().0);
        self.appended_bytes = self.appended_bytes.min(self.bytes_of(later));
    }

    /// The last entry of a truncation that waits for a flush.
    pub fn pending_truncation(&self) -> Option<LogIndex> {
        self.may_truncate.map(|(index, _)| index)
    }

    /// Updates the position up to which the region is durable in the key-value engine, and queues
    /// `applied` for the next watermark.
    fn update_durable(&mut self, watermarks: &Watermarks, applied: Applied) {
        while let Some((_, known)) =
            self.next_durable.pop_front_if(|(watermark, _)| watermarks.is_durable(*watermark))
        {
            self.durable = Some(known);
        }
        let is_new = self.next_durable.back().is_none_or(|(_, last)| last.index < applied.index);
        if is_new {
            if self.next_durable.len() >= MAX_PENDING_POSITIONS {
                // Thin out evenly: a paced flush may take a minute, so old positions are needed as
                // much as new ones.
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

    /// Deletes as much of the agreed prefix as is durable in the key-value engine. `applied` is the
    /// region's applied position. Returns the last deleted entry, if there is one.
    pub fn truncate(
        &mut self,
        watermarks: &Watermarks,
        applied: Applied,
        batch: &mut LogBatch,
    ) -> Option<(LogIndex, Term)> {
        // For a large or busy log, track durability in advance, so that an agreed truncation can
        // take effect at once.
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
        // Write the record in the turn's batch, so that it follows the appends in flight. If it
        // overtook them, an older record would replace it.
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

    /// Schedules the next check of the log's length for `time` at the latest.
    pub fn check_by(&mut self, time: Time) {
        self.next_check = self.next_check.min(time);
    }

    fn checks_per_interval(&self) -> u32 {
        if self.is_busy { BUSY_CHECKS_PER_INTERVAL } else { 1 }
    }

    /// Whether a check of the log's length is due. If so, schedules the next one.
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

    /// When the log next needs a check. A leader checks when there are new entries, and other peers
    /// only when they have something to truncate. The leader of an awake region always checks,
    /// because its followers may catch up. It checks once more later, for the entries that have
    /// aged by then.
    ///
    /// A log that is too short to be truncated needs no timer, unless `is_awaited` says that a
    /// replica depends on the check. So a write to a quiescent region costs no extra turn.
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

    /// Whether the quota forbids keeping this log for a follower that is receiving a snapshot. The
    /// limit is lower if the follower is silent.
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

    /// Whether this log is over its quota because of committed entries that are not yet applied
    /// here. The peer then accepts no more entries, and the leader resends them later. Uncommitted
    /// entries do not count, because committing or replacing them may require the leader's next
    /// entries.
    pub fn is_behind(&self, applied: LogIndex, commit: LogIndex) -> bool {
        self.pause(100).is_some()
            && self.bytes_of(commit.0.saturating_sub(applied.0)) >= self.part.space().share()
    }

    /// Truncates up to the applied position without the leader's command, if this log is too large.
    /// The leader truncates by its own store's quota, and this store may have less.
    pub fn enforce_quota(&mut self, applied: Applied) {
        if self.part.is_too_large() {
            self.may_truncate(applied.index, applied.term);
        }
    }
}

/// The entry up to which the leader should propose a truncation: the last one that all useful
/// followers hold, and at most `limit`. `None` if that is not worth an entry.
pub fn truncation_point(
    group: &Group<GroupLog>,
    stored: &StoredLog,
    snapshot_targets: &SnapshotTargets,
    applied: LogIndex,
    limit: LogIndex,
    config: &StoreConfig,
) -> Option<(LogIndex, Term)> {
    // A truncation that is agreed but still waiting for a flush need not be proposed again.
    let agreed = stored.pending_truncation().map_or(LogIndex(0), LogIndex::next);
    let first = group.first_index().max(agreed);
    let mut behind = applied.min(limit);
    for (peer, progress) in group.progress() {
        // A follower that has not responded to this leader may have all entries from before its
        // term.
        let is_unknown = progress.match_index == LogIndex(0);
        let needed = if is_unknown { progress.next_index } else { progress.match_index.next() };
        if !progress.recently_active && needed < group.first_index() {
            // This follower will need a snapshot anyway when it returns.
            continue;
        }
        if let Some(retained) = snapshot_targets.retained_after(peer) {
            // Keep the entries that follow its snapshot.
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

/// Whether the log is kept for a follower. When the quota is full, it is kept only for responsive
/// followers that lag little.
fn is_useful(
    group: &Group<GroupLog>,
    stored: &StoredLog,
    progress: &Progress,
    config: &StoreConfig,
) -> bool {
    // A new peer has no entries, and has yet to be probed, so count its lag from the start of the
    // log.
    let has = progress.match_index.max(group.first_index().prev());
    let lag = group.last_index().0.saturating_sub(has.0);
    lag <= config.log_gc_max_lag
        && (!stored.part.space().is_full() || is_close(group, stored, progress))
}

/// Whether a follower is responsive and lags little.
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

    /// A peer with a membership change in its log must know that the previous change is committed,
    /// and the commit index has no record of its own.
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

    /// One flush must be enough, because an idle store does not flush a second time.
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
