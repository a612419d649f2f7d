//! The ranges of a prewrite.
//!
//! | a range has | response |
//! |---|---|
//! | another transaction's range lock, or its lock of any kind on a key | `locked`, and nothing is written |
//! | this transaction's range lock | success; a deletion replaces a weaker lock |
//! | versions after `start_ts` | success: nothing was read, so nothing conflicts |
//! | a key with [`MAX_STACK_DEPTH`] tombstones | `abort` |
//! | many versions, and no known floor yet | `ServerIsBusy` |
//!
//! A late duplicate locks its ranges again. Whoever meets such a lock resolves it, which changes no row.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::limits::MAX_BOUND_BYTES;
use esker_model::{KeyRange, Region, Timestamp, memcomparable};
use esker_raftstore::RequestError;
use esker_rpc::proto::kvrpcpb::{KeyError, Op, RangeMutation};

use super::first_key;
use super::locks::{Held, MAX_REPORTED_LOCKS};
use super::tombstones::Stack;
use crate::target::Target;
use crate::txn::key::{self, Key};
use crate::txn::key_error::{abort, locked, too_old};
use crate::txn::record::{Lock, LockKind};
use crate::txn::scheduler::CommandContext;
use crate::{Storage, StorageError};

/// The most tombstones over one key. Each deletion rewrites them all.
const MAX_STACK_DEPTH: usize = 1 << 15;

/// The ranges that a request deletes or locks, in stored keys.
#[derive(Clone)]
pub(in crate::txn) struct RangeWrites {
    storage: Storage,
    /// Each with the kind `Delete` or `Lock`.
    pub(super) ranges: Vec<(KeyRange, LockKind)>,
    /// No version or tombstone in the deleted ranges is above this, once they are checked.
    pub floor: Timestamp,
    /// Whether a part of the deleted ranges is known to have no rows, once they are checked.
    pub has_dead_part: bool,
}

fn too_many_tombstones() -> StorageError {
    let why = "the range was deleted too often since the last garbage collection: delete keys \
               instead, or shorten the life time of versions";
    abort(why.into()).into()
}

impl RangeWrites {
    /// Validates the ranges of a request, and leaves out the keys of other owners. Returns `None` if it has none.
    pub fn of(
        storage: &Storage,
        target: &Target,
        asked: &[RangeMutation],
    ) -> Result<Option<RangeWrites>, StorageError> {
        let refused = |why: &str| StorageError::from(abort(format!("a range is refused: {why}")));
        let mut ranges = Vec::with_capacity(asked.len());
        for RangeMutation { start_key, end_key, op } in asked {
            let kind = match Op::try_from(*op) {
                Ok(Op::Del) => LockKind::Delete,
                Ok(Op::Lock) => LockKind::Lock,
                _ => return Err(refused("it can only be deleted or locked")),
            };
            let lowest = KeyRange::from(memcomparable::encode(b""));
            let range = key::range(start_key, end_key).and_then(|it| it.intersection(&lowest));
            let range = range.ok_or_else(|| refused("its end is not above its start"))?;
            if range.start().len().max(range.end().map_or(0, Bytes::len)) > MAX_BOUND_BYTES {
                return Err(refused("a bound is longer than the longest key"));
            }
            if let Some(first) = first_key(&range) {
                Key::check(target, &first.plain)?;
            }
            ranges.extend(storage.own_txn_parts(Some(&range)).into_iter().map(|part| (part, kind)));
        }
        let floor = Timestamp::ZERO;
        Ok((!asked.is_empty()).then(|| RangeWrites {
            storage: storage.clone(),
            ranges,
            floor,
            has_dead_part: false,
        }))
    }

    /// The size of the bounds.
    pub fn bytes(&self) -> usize {
        let bytes = |range: &KeyRange| range.start().len() + range.end().map_or(0, Bytes::len);
        self.ranges.iter().map(|(range, _)| bytes(range)).sum()
    }

    /// The ranges whose readers must wait for a one-phase commit.
    pub fn deleted(&self) -> Vec<KeyRange> {
        let deleted = self.ranges.iter().filter(|(_, kind)| *kind == LockKind::Delete);
        deleted.map(|(range, _)| range.clone()).collect()
    }

    /// Checks that the region has all keys of the ranges, and clips them to it. A client cannot name
    /// a boundary that is no key, so its bounds may lie slightly outside.
    pub(super) fn clip(&mut self, region: &Region) -> Result<(), StorageError> {
        let mut clipped = Vec::with_capacity(self.ranges.len());
        for (range, kind) in &self.ranges {
            let below = KeyRange::new(Bytes::new(), Some(region.range.start().clone())).ok();
            let above = region.range.end().cloned().map(KeyRange::from);
            let mut outside =
                below.into_iter().chain(above).filter_map(|it| it.intersection(range));
            if let Some(Key { stored: key, .. }) = outside.find_map(|part| first_key(&part)) {
                let (region, range) = (region.id, region.range.clone());
                return Err(RequestError::KeyNotInRegion { region, key, range }.into());
            }
            let inside = range.intersection(&region.range).filter(|it| first_key(it).is_some());
            clipped.extend(inside.map(|range| (range, *kind)));
        }
        self.ranges = clipped;
        Ok(())
    }

    /// Returns the locks that block the prewrite. If there are none, it has set the floor.
    pub fn check(
        &mut self,
        cx: &CommandContext<'_>,
        start_ts: Timestamp,
    ) -> Result<Vec<KeyError>, StorageError> {
        if start_ts <= cx.safe_point {
            return Err(too_old(start_ts, cx.safe_point).into());
        }
        self.clip(cx.region)?;
        let mut errors = Vec::new();
        for (range, _) in &self.ranges {
            let is_foreign = |lock: &Lock| lock.start_ts != start_ts;
            let ranges = cx.reader.range_locks(range, MAX_REPORTED_LOCKS, is_foreign)?;
            let keys = cx.reader.foreign_key_locks(range, start_ts)?;
            errors.extend(ranges.iter().map(|it| locked(&it.key.plain, &it.lock)));
            errors.extend(keys.iter().map(|(key, lock)| locked(&key.plain, lock)));
            if !errors.is_empty() {
                errors.truncate(MAX_REPORTED_LOCKS);
                return Ok(errors);
            }
        }
        for range in self.deleted() {
            self.floor = self.floor.max(self.storage.floor(cx, &range)?);
            cx.reader.visit_fragments(Cf::RangeTombstone, &range, |fragment| {
                let stack = Stack::of(fragment)?;
                self.floor = self.floor.max(stack.newest());
                self.has_dead_part |= !stack.is_written;
                if stack.depth() < MAX_STACK_DEPTH { Ok(true) } else { Err(too_many_tombstones()) }
            })?;
        }
        Ok(errors)
    }

    /// Locks the checked ranges with a copy of `lock`. With a `commit_ts`, which must be above the
    /// floor, it commits them instead. `issued` is a timestamp that placement has issued.
    pub fn write(
        &self,
        cx: &mut CommandContext<'_>,
        lock: &Lock,
        commit_ts: Option<Timestamp>,
        issued: Timestamp,
    ) -> Result<(), StorageError> {
        let (changes, floor) = (&mut cx.changes.ranges, self.floor);
        for (range, kind) in &self.ranges {
            let Some(commit_ts) = commit_ts else {
                let lock = Lock { kind: *kind, ..lock.clone() };
                changes.lock(cx.reader, range, Held { lock, floor })?;
                continue;
            };
            assert!(commit_ts > floor, "a deletion commits above the versions that it hides");
            let reads = (commit_ts.previous() <= issued).then_some(&*cx.shared.lock_table);
            if *kind == LockKind::Delete
                && changes
                    .delete(cx.reader, range, floor, (lock.start_ts, commit_ts), reads)?
                    .is_some()
            {
                return Err(too_many_tombstones());
            }
            changes.unlock(cx.reader, range, lock.start_ts)?;
        }
        if commit_ts.is_some() {
            cx.shared.waits.released(lock.start_ts);
        }
        Ok(())
    }
}
