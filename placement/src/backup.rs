//! Placement's state for backup and restore: the last good backup, the marks of unfinished restores, the ranges
//! whose versions were deleted, and the holds on merges.
//!
//! The inputs are the durable state, and reports. The output is the state to persist. There is no
//! I/O, and the time is an argument.
//!
//! A **bypass** records that the versions of a range may have been deleted between two timestamps.
//! Widening its range or its interval keeps it true. So the list is bounded by joining records, and
//! never by dropping one that an incremental backup could still need.

use std::collections::BTreeMap;

use bytes::Bytes;
use esker_model::{KeyRange, Time, Timestamp};
use esker_rpc::proto::bulkpb::{Bypass, LastBackup, Restore, State};
use esker_rpc::proto::esker::KeyBounds;
use esker_rpc::proto::ownershippb::Fence;
use prost::Message as _;
use thiserror::Error;

/// The maximum number of bypass records, and the maximum size of each range bound. All records are
/// written as one value.
const MAX_BYPASSES: usize = 256;
const MAX_BOUND_BYTES: usize = 256;

/// The assumed duration of a deletion whose end its store has not reported.
const OPEN_BYPASS_MS: u64 = 60_000;

/// The maximum number of unfinished restores, and the maximum size of an id or a location.
const MAX_RESTORES: usize = 64;
const MAX_TEXT_BYTES: usize = 2 << 10;

/// The maximum total size of the bounds of one restore's fence. Each may be as long as a key.
const MAX_FENCE_BYTES: usize = 48 << 10;
/// How many finished restores are remembered, so that snapshots from their time are still refused.
/// The oldest is forgotten first.
const MAX_ENDED_RESTORES: usize = 8;

/// How long a hold on merges lasts unless it is renewed.
const MERGE_HOLD_MS: u64 = 60_000;
/// The maximum number of merge holds, and of ranges in each. A hold with more ranges uses one range
/// that spans them.
const MAX_MERGE_HOLDS: usize = 64;
const MAX_HELD_RANGES: usize = 64;

/// Why a report was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BackupError {
    #[error("an id or a location has more than {MAX_TEXT_BYTES} bytes")]
    TooLong,
    #[error("{MAX_RESTORES} restores are unfinished, which is the limit: finish one first")]
    TooManyRestores,
    #[error("the ranges of a restore have more than {MAX_FENCE_BYTES} bytes: give shorter bounds")]
    FenceTooLarge,
    #[error("the restore has lost its fence: another run has finished it, or given it up")]
    NotMarked,
    #[error(
        "{MAX_MERGE_HOLDS} restores are blocking merges, which is the limit: wait for one to finish"
    )]
    TooManyHolds,
    #[error("timestamp {0} is not one that this cluster has issued")]
    NotIssued(u64),
}

/// The durable backup state. A change is made on a clone, which replaces this once it is durable.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BackupState(State);

impl BackupState {
    pub fn resume(stored: State) -> Self {
        BackupState(stored)
    }

    /// The state in its stored form.
    pub fn stored(&self) -> State {
        self.0.clone()
    }

    pub fn last_backup(&self) -> Option<&LastBackup> {
        self.0.last_backup.as_ref()
    }

    /// The restores that have begun and not finished, oldest first.
    pub fn restores(&self) -> &[Restore] {
        &self.0.restores
    }

    /// The deletions that may have happened after a timestamp.
    pub fn bypasses(&self, since: Timestamp) -> impl Iterator<Item = &Bypass> {
        self.0.bypasses.iter().filter(move |bypass| bypass.ended_ts > since.0)
    }

    /// Records a complete backup as the last one, unless a later one is known.
    pub fn record_backup(&mut self, backup: LastBackup, now: Timestamp) -> Result<(), BackupError> {
        check_text(&backup.location)?;
        check_issued(backup.ts, now)?;
        if self.last_backup().is_none_or(|last| last.ts <= backup.ts) {
            self.0.last_backup = Some(backup);
        }
        Ok(())
    }

    /// Marks a restore as unfinished. A resumed restore keeps its existing mark.
    pub fn begin_restore(&mut self, restore: Restore, asked_ts: u64) -> Result<(), BackupError> {
        check_text(&restore.id).and(check_text(&restore.source))?;
        if restore.ranges.iter().map(|range| range.encoded_len()).sum::<usize>() > MAX_FENCE_BYTES {
            return Err(BackupError::FenceTooLarge);
        }
        if let Some(known) = self.0.restores.iter_mut().find(|known| known.id == restore.id) {
            // A mark written by release 0.2.0 has no fence, and gets one now.
            if known.ranges.is_empty() {
                known.ranges = restore.ranges;
            }
            return Ok(());
        }
        // Refuse a delayed request. It would fence the keys again, with no restore left to lift the
        // fence.
        let ended = &self.0.ended_restores;
        if ended.iter().any(|known| known.id == restore.id && known.ended_ts > asked_ts) {
            return Err(BackupError::NotMarked);
        }
        if self.restores().len() >= MAX_RESTORES {
            return Err(BackupError::TooManyRestores);
        }
        self.0.restores.push(restore);
        Ok(())
    }

    /// Records that a restore has fenced its keys and found them empty.
    pub fn confirm_restore(&mut self, id: &str) -> Result<(), BackupError> {
        let known = self.0.restores.iter_mut().find(|known| known.id == id);
        known.ok_or(BackupError::NotMarked)?.is_checking = false;
        Ok(())
    }

    /// Removes the mark of a restore, unless it has begun to write.
    pub fn withdraw_restore(&mut self, id: &str) {
        self.0.restores.retain(|known| known.id != id || !known.is_checking);
    }

    pub fn end_restore(&mut self, id: &str, now: Timestamp) {
        let Some(at) = self.restores().iter().position(|known| known.id == id) else { return };
        let mut ended = Restore { ended_ts: now.0, ..self.0.restores.remove(at) };
        // Keep only fences that matter to snapshots. A restore that wrote nothing cannot be seen
        // half done, and raw keys have no snapshots.
        ended.ranges.retain(|range| !ended.is_checking && !range.is_raw);
        let all = &mut self.0.ended_restores;
        all.push(ended);
        all.drain(..all.len().saturating_sub(MAX_ENDED_RESTORES));
    }

    /// The fences of unfinished restores, and of finished ones whose time is still above the safe
    /// point, and so readable.
    pub fn fences(&self, safe_point: u64) -> Vec<Fence> {
        let ended = self.0.ended_restores.iter().filter(|ended| ended.ended_ts > safe_point);
        let fence = |restore: &Restore| Fence {
            restore: restore.id.clone(),
            ranges: restore.ranges.clone(),
            began_ts: restore.began_ts,
            ended_ts: restore.ended_ts,
        };
        self.restores().iter().chain(ended).map(fence).collect()
    }

    /// Records a store's report that it is about to delete a range, or has done so. Either report
    /// may be duplicated or late.
    pub fn record_bypass(
        &mut self,
        mut bypass: Bypass,
        now: Timestamp,
        safe_point: Timestamp,
    ) -> Result<(), BackupError> {
        check_issued(bypass.began_ts, now)?;
        bypass.range = Some(widened(&bypass.range.unwrap_or_default()));
        let open_for = if bypass.is_open { OPEN_BYPASS_MS } else { 0 };
        bypass.ended_ts = now.0.saturating_add(Timestamp::new(open_for, 0).0);
        let bypasses = &mut self.0.bypasses;
        // No incremental backup can begin below the safe point.
        bypasses.retain(|known| known.ended_ts >= safe_point.0);
        let is_same =
            |known: &Bypass| known.began_ts == bypass.began_ts && known.range == bypass.range;
        match bypasses.iter().position(is_same) {
            Some(at) if bypasses[at].is_open => bypasses[at] = bypass,
            Some(at) if bypass.is_open || bypasses[at].ended_ts >= bypass.ended_ts => {}
            Some(at) => bypasses[at].ended_ts = bypass.ended_ts,
            None => bypasses.push(bypass),
        }
        if bypasses.len() > MAX_BYPASSES {
            join_nearest(bypasses);
        }
        Ok(())
    }
}

fn check_text(text: &str) -> Result<(), BackupError> {
    if text.len() > MAX_TEXT_BYTES { Err(BackupError::TooLong) } else { Ok(()) }
}

fn check_issued(ts: u64, now: Timestamp) -> Result<(), BackupError> {
    if (1..=now.0).contains(&ts) { Ok(()) } else { Err(BackupError::NotIssued(ts)) }
}

/// A range with short bounds that contains `range`. Its bounds are copies, so that they do not pin
/// the message.
fn widened(range: &KeyBounds) -> KeyBounds {
    let prefix = |key: &Bytes| key[..key.len().min(MAX_BOUND_BYTES)].to_vec();
    let mut end = prefix(&range.end_key);
    if end.len() < range.end_key.len() {
        // The smallest key above all keys with this prefix. If there is none, the range is
        // unbounded.
        end.truncate(end.iter().rposition(|byte| *byte != u8::MAX).map_or(0, |at| at + 1));
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
    }
    KeyBounds { start_key: prefix(&range.start_key).into(), end_key: end.into() }
}

/// Joins the two records that began closest in time. They are usually neighbouring regions of one
/// deletion.
fn join_nearest(bypasses: &mut Vec<Bypass>) {
    bypasses.sort_by_key(|bypass| bypass.began_ts);
    let gap = |at: &usize| bypasses[*at].began_ts - bypasses[*at - 1].began_ts;
    let Some(at) = (1..bypasses.len()).min_by_key(gap) else { return };
    let later = bypasses.remove(at);
    let joined = &mut bypasses[at - 1];
    let (one, other) = (joined.range.take().unwrap_or_default(), later.range.unwrap_or_default());
    let has_end = !one.end_key.is_empty() && !other.end_key.is_empty();
    joined.range = Some(KeyBounds {
        start_key: one.start_key.min(other.start_key),
        end_key: if has_end { one.end_key.max(other.end_key) } else { Bytes::new() },
    });
    joined.ended_ts = joined.ended_ts.max(later.ended_ts);
    joined.newest_lost_ts = joined.newest_lost_ts.max(later.newest_lost_ts);
    joined.has_failed &= later.has_failed;
    // Close the record, so that a later report of its end does not shorten it.
    joined.is_open = false;
}

/// The ranges of stored keys in which automatic merges are suspended. They are kept only in the
/// leader's memory, which is enough because their owners renew them, and a new leader merges
/// nothing during its first cooldown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeHolds(BTreeMap<u64, (Vec<KeyRange>, Time)>);

impl MergeHolds {
    /// Begins or renews a hold. An empty list of ranges ends it.
    pub fn set(
        &mut self,
        id: u64,
        mut ranges: Vec<KeyRange>,
        now: Time,
    ) -> Result<(), BackupError> {
        self.0.retain(|known, (_, until)| *known != id && now < *until);
        if ranges.len() > MAX_HELD_RANGES {
            ranges = Vec::from_iter(ranges.into_iter().reduce(|all, next| all.spanning(&next)));
        }
        if ranges.is_empty() {
            return Ok(());
        }
        if self.0.len() >= MAX_MERGE_HOLDS {
            return Err(BackupError::TooManyHolds);
        }
        self.0.insert(id, (ranges, now.plus_millis(MERGE_HOLD_MS)));
        Ok(())
    }

    /// Whether a hold covers any part of this region.
    pub fn holds(&self, region: &KeyRange, now: Time) -> bool {
        let mut current = self.0.values().filter(|(_, until)| now < *until);
        current.any(|(ranges, _)| ranges.iter().any(|range| range.overlaps(region)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deletion(start: &[u8], end: &[u8], began_ts: u64, is_open: bool) -> Bypass {
        let (start_key, end_key) = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        let range = Some(KeyBounds { start_key, end_key });
        Bypass {
            range,
            began_ts,
            ended_ts: 0,
            newest_lost_ts: began_ts - 1,
            is_open,
            ..Bypass::default()
        }
    }

    fn covers(known: &Bypass, key: &[u8], at: u64) -> bool {
        let KeyBounds { start_key, end_key } = known.range.clone().unwrap();
        let holds_key = start_key[..] <= *key && (end_key.is_empty() || *key < end_key[..]);
        holds_key && (known.began_ts..=known.ended_ts).contains(&at)
    }

    #[test]
    fn a_deletion_is_open_until_its_end_is_reported_and_forgotten_below_the_safe_point() {
        let mut state = BackupState::default();
        let mut report = |began, is_open, now, safe_point| {
            let bypass = deletion(b"a", b"b", began, is_open);
            state.record_bypass(bypass, Timestamp(now), Timestamp(safe_point)).unwrap();
            state.bypasses(Timestamp::ZERO).map(|known| known.ended_ts).collect::<Vec<_>>()
        };
        assert_eq!(report(10, true, 11, 0), [Timestamp::new(OPEN_BYPASS_MS, 11).0]);
        assert_eq!(report(10, false, 12, 0), [12]);
        assert_eq!(report(10, true, 13, 0), [12], "a late copy of the first report");
        assert_eq!(report(20, false, 21, 12), [12, 21]);
        assert_eq!(report(30, false, 31, 13), [21, 31]);
        assert_eq!(state.bypasses(Timestamp(21)).count(), 1);
    }

    #[test]
    fn many_deletions_with_long_keys_stay_covered_by_few_short_records() {
        let mut state = BackupState::default();
        let key = |at: u64| [&at.to_be_bytes()[..], &[0xff; 2 * MAX_BOUND_BYTES]].concat();
        let times = || (1..=3 * MAX_BYPASSES as u64).map(|at| (at, at * at));
        for (at, began) in times() {
            for is_open in [true, false] {
                let bypass = deletion(&key(at), &[&key(at)[..], &[0]].concat(), began, is_open);
                state.record_bypass(bypass, Timestamp(began + 1), Timestamp::ZERO).unwrap();
            }
        }
        assert_eq!(state.0.bypasses.len(), MAX_BYPASSES);
        for (at, began) in times() {
            let mut known = state.bypasses(Timestamp(began));
            assert!(known.any(|known| covers(known, &key(at), began + 1)), "{at}");
        }
    }

    #[test]
    fn only_a_restore_that_has_written_nothing_is_withdrawn_and_no_late_request_fences_again() {
        let mut state = BackupState::default();
        let ranges = vec![Default::default()];
        let restore =
            Restore { id: "first".into(), ranges, is_checking: true, ..Default::default() };
        state.begin_restore(restore.clone(), 1).unwrap();
        state.withdraw_restore("first");
        assert_eq!(state.confirm_restore("first"), Err(BackupError::NotMarked));
        state.begin_restore(restore.clone(), 2).unwrap();
        state.confirm_restore("first").unwrap();
        state.withdraw_restore("first");
        assert_eq!(state.restores().len(), 1);
        state.end_restore("first", Timestamp(5));
        assert_eq!(state.begin_restore(restore.clone(), 2), Err(BackupError::NotMarked));
        assert_eq!((state.fences(4)[0].ended_ts, state.fences(5).len()), (5, 0));
        state.begin_restore(restore, 6).unwrap();
    }

    #[test]
    fn the_last_backup_never_goes_back_and_is_not_in_the_future() {
        let mut state = BackupState::default();
        let backup = |ts| LastBackup { ts, location: "s3://bucket".into() };
        state.record_backup(backup(7), Timestamp(9)).unwrap();
        state.record_backup(backup(5), Timestamp(9)).unwrap();
        assert_eq!(state.record_backup(backup(10), Timestamp(9)), Err(BackupError::NotIssued(10)));
        assert_eq!(state.last_backup(), Some(&backup(7)));
    }

    #[test]
    fn a_hold_on_merges_ends_when_it_is_released_or_not_renewed() {
        let range = |start: &'static str, end: &'static str| {
            KeyRange::new(start.into(), Some(end.into())).unwrap()
        };
        let (mut holds, at) = (MergeHolds::default(), Time::from_millis);
        holds.set(1, vec![range("b", "d")], at(0)).unwrap();
        assert!(holds.holds(&range("c", "e"), at(1)) && !holds.holds(&range("d", "e"), at(1)));
        assert!(!holds.holds(&range("c", "e"), at(MERGE_HOLD_MS)));
        holds.set(1, Vec::new(), at(2)).unwrap();
        assert!(!holds.holds(&range("c", "e"), at(3)));
    }
}
