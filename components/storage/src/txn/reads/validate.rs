//! `KvValidate`: a read at a transaction's commit timestamp, which fails if what the transaction
//! read earlier is no longer true there. `docs/design/serializability.md` has the argument.
//!
//! | a key that was read, or a key in a range that was read, has | response |
//! |---|---|
//! | a put or a delete after `read_ts`, up to the commit timestamp | `conflict` |
//! | a range deletion in that time, or a value that expires in it | `conflict` |
//! | another transaction's lock that may commit such a change | `locked`, unless there is a conflict too |
//! | operands that have committed in that time, and are no version yet | `conflict` |
//! | a pessimistic lock, a lock or version without data, or a rollback | success |
//! | this transaction's lock | as without it |
//!
//! Like any read, it keeps later commits of these keys above its timestamp. It writes nothing.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::limits::KEYS_TOP;
use esker_model::memcomparable::ceiling;
use esker_model::{KeyRange, Region, Timestamp};
use esker_mutants::bug;
use esker_raftstore::{RegionIter, RegionSnapshot, RequestError};
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::limits::MAX_READ_SET_ENTRIES;
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::{
    Context, IsolationLevel, KeyError, ReadSet, ValidateRequest, ValidateResponse,
};
use esker_rpc::service::Caller;

use super::{LockCheck, ReadContext};
use crate::reads::{Read, TimeSlice};
use crate::target::Target;
use crate::txn::key::{self, Key};
use crate::txn::key_error::{Loser, lock_bytes};
use crate::txn::lock_table::Span;
use crate::txn::ranges::Tombstones;
use crate::txn::reader::{Reader, Version};
use crate::txn::record::{Lock, Write, WriteKind};
use crate::txn::ts_cache::ReadMark;
use crate::{Storage, StorageError};

/// The most locks in one response. The client meets the others after it has resolved these.
const MAX_REPORTED_LOCKS: usize = 64;

/// How many records are skipped one by one. Beyond that, a seek is faster.
const STEPS_BEFORE_SEEK: usize = 8;

/// A read set in stored form.
pub(in crate::txn) struct Reads {
    /// The start timestamp of the transaction that has read them.
    start_ts: Timestamp,
    read_ts: Timestamp,
    keys: Vec<Key>,
    /// Sorted and disjoint, without the keys of other owners.
    ranges: Vec<KeyRange>,
}

impl Reads {
    pub fn of(
        storage: &Storage,
        target: &Target,
        start_ts: u64,
        reads: &ReadSet,
    ) -> Result<Arc<Reads>, StorageError> {
        let entries = reads.keys.len() + reads.ranges.len();
        if entries > MAX_READ_SET_ENTRIES {
            return Err(refused(&format!(
                "it has {entries} keys and ranges, and the limit is {MAX_READ_SET_ENTRIES}: \
                 merge them into ranges"
            )));
        }
        if start_ts == 0 || reads.read_ts == 0 {
            return Err(refused("a timestamp is 0: get one from placement"));
        }
        let mut ranges = Vec::new();
        for range in &reads.ranges {
            if !range.end_key.is_empty() && range.start_key > range.end_key {
                return Err(refused("a range ends before its start"));
            }
            ranges.extend(
                storage.own_txn_parts(key::range(&range.start_key, &range.end_key).as_ref()),
            );
        }
        // Merge overlapping ranges, so that no request reads a key more than twice.
        ranges.sort_unstable_by(|a, b| a.start().cmp(b.start()));
        ranges.dedup_by(|next, merged| {
            let overlaps = merged.overlaps(next);
            if overlaps {
                *merged = merged.spanning(next);
            }
            overlaps
        });
        bug!(ValidateWithoutRanges, ranges = Vec::new());
        let (start_ts, read_ts) = (Timestamp(start_ts), Timestamp(reads.read_ts));
        Ok(Arc::new(Reads { start_ts, read_ts, keys: Key::sorted(target, &reads.keys)?, ranges }))
    }
}

fn refused(why: &str) -> StorageError {
    StorageError::Refused(format!("the read set is refused: {why}"))
}

pub(crate) async fn validate(
    storage: &Storage,
    request: ValidateRequest,
    caller: Caller,
) -> Result<(ValidateResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let reads = request.reads.ok_or_else(|| refused("it is missing"))?;
    let reads = Reads::of(storage, &target, request.start_version, &reads)?;
    let (context, commit_ts) = (request.context.unwrap_or_default(), request.commit_version);
    let (errors, permit) =
        storage.validate_reads((target, context), &reads, Timestamp(commit_ts), &caller).await?;
    Ok((ValidateResponse { errors, region_error: None }, permit))
}

impl Storage {
    /// Validates reads at `commit_ts`, and returns the locks that leave the result open. If there
    /// are none, no other transaction can ever change the reads up to that timestamp. A `start` in
    /// the target says how the view is confirmed.
    ///
    /// # Errors
    /// A conflict if one has changed them, and `KeyNotInRegion` if they reach beyond the region.
    pub(in crate::txn) async fn validate_reads(
        &self,
        (mut target, mut context): (Target, Context),
        reads: &Arc<Reads>,
        commit_ts: Timestamp,
        caller: &Caller,
    ) -> Result<(Vec<KeyError>, ResponsePermit), StorageError> {
        if commit_ts <= reads.start_ts || commit_ts < reads.read_ts || commit_ts == Timestamp::MAX {
            return Err(refused(&format!(
                "a transaction that started at {} and read at {} cannot commit at {}",
                reads.start_ts.0, reads.read_ts.0, commit_ts.0
            )));
        }
        // Only the leader can keep later commits above the timestamp. A lock that is known to be
        // committed still blocks, because it does not say whether that was before `read_ts`.
        (target.context.replica_read, context.stale_read) = (false, false);
        context.set_isolation_level(IsolationLevel::Si);
        context.committed_locks.clear();
        let (asked, start) = ((Some(&context), commit_ts.0, false), target.start);
        let reading = Arc::new(self.begin_read(&mut target, asked, Span::Keys(&[])).await?);
        target.start = start.or(target.start);
        let mark = ReadMark { ts: commit_ts, validator: Some(reads.start_ts) };
        for span in [Span::Keys(&reads.keys), Span::Ranges(&reads.ranges)] {
            self.txn().reservations.yield_to_earlier(commit_ts, span).await;
            self.txn()
                .lock_table
                .before_marked_read(mark, span)
                .await
                .map_err(StorageError::Key)?;
        }
        let begin = |view, _| Validation {
            view,
            reads: reads.clone(),
            reading: reading.clone(),
            step: 0,
            resume_at: None,
            locks: Vec::new(),
        };
        let found = self.read(target, caller.connection.clone(), begin).await?;
        // Garbage collection may have removed a delete that came after the read.
        self.end_read(target.region, reads.read_ts).await?;
        Ok(found)
    }
}

/// A validation in progress.
struct Validation {
    view: RegionSnapshot,
    reads: Arc<Reads>,
    /// The read at the commit timestamp.
    reading: Arc<ReadContext>,
    /// Counts the keys, then the versions of each range, and then the locks of each range.
    step: usize,
    /// The record at which the last time slice has left this step's range.
    resume_at: Option<Vec<u8>>,
    locks: Vec<KeyError>,
}

impl Read for Validation {
    type Output = Vec<KeyError>;

    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Self::Output>, StorageError> {
        let Reads { keys, ranges, .. } = &*self.reads.clone();
        let view = self.view.clone();
        let reader = Reader::of(&view);
        while self.step < keys.len() + 2 * ranges.len() {
            if slice.charge(0) {
                return Ok(None);
            }
            match self.step.checked_sub(keys.len()) {
                None => self.check_key(slice, reader, &keys[self.step])?,
                Some(at) if at < ranges.len() => self.check_versions(slice, reader, &ranges[at])?,
                Some(at) => self.check_locks(slice, reader, &ranges[at - ranges.len()])?,
            }
            if self.resume_at.is_some() {
                return Ok(None);
            }
            self.step += 1;
        }
        Ok(Some(std::mem::take(&mut self.locks)))
    }
}

impl Validation {
    fn check_key(
        &mut self,
        slice: &mut TimeSlice,
        reader: Reader<'_>,
        key: &Key,
    ) -> Result<(), StorageError> {
        key.check_in(self.view.descriptor())?;
        if let Some(lock) = reader.range_lock(&key.stored)? {
            self.check_lock(slice, key, &lock)?;
        }
        if let Some(version) = reader.versions(key, self.reading.ts).next_change()? {
            self.check_version(&key.stored, version)?;
        }
        reader.lock(key)?.map_or(Ok(()), |lock| self.check_lock(slice, key, &lock))
    }

    /// Checks a key's newest put or delete up to the commit timestamp.
    fn check_version(&self, stored: &[u8], version: Version) -> Result<(), StorageError> {
        let (read_ts, write) = (self.reads.read_ts, version.write);
        let expires = write.has_expired(self.reading.ts) && !write.has_expired(read_ts);
        if version.ts <= read_ts && !expires {
            return Ok(());
        }
        let loser = Loser { start_ts: self.reads.start_ts, primary: &Bytes::new() };
        let key = Key::of_stored(stored)?.plain;
        Err(loser.conflict(&key, version.span(), Reason::ReadChanged).into())
    }

    fn check_lock(
        &mut self,
        slice: &mut TimeSlice,
        key: &Key,
        lock: &Lock,
    ) -> Result<(), StorageError> {
        for (entry, ts) in lock.shared.iter().flat_map(|shared| shared.commits()) {
            if ts <= self.reading.ts {
                let write = Write::new(WriteKind::Put, entry.start_ts);
                self.check_version(&key.stored, Version { ts, write })?;
            }
        }
        for holder in lock.holders() {
            if holder.start_ts != self.reads.start_ts
                && self.locks.len() < MAX_REPORTED_LOCKS
                && let LockCheck::Blocks(error) = self.reading.check_holder(&key.plain, holder)?
                && !bug!(ValidatePastLocks)
            {
                slice.add_pair(error.locked.as_deref().map_or(0, lock_bytes), 0)?;
                self.locks.push(*error);
            }
        }
        Ok(())
    }

    /// An iterator over the range's records, at the first one that is not checked yet.
    fn resume(&mut self, cf: Cf, range: &KeyRange, slice: &TimeSlice) -> Option<RegionIter> {
        let mut records = self.view.iter(cf, range, slice.mode())?;
        match self.resume_at.take() {
            Some(record) => records.seek(&record),
            None => records.seek_to_first(),
        }
        Some(records)
    }

    fn check_versions(
        &mut self,
        slice: &mut TimeSlice,
        reader: Reader<'_>,
        range: &KeyRange,
    ) -> Result<(), StorageError> {
        check_range_in(self.view.descriptor(), range)?;
        let read_ts = self.reads.read_ts;
        if self.resume_at.is_none()
            && let Some((key, tombstone)) =
                reader.first_deletion(range, (read_ts, self.reading.ts))?
        {
            self.check_version(&key.stored, tombstone)?;
        }
        let mut tombstones = Tombstones::new(reader);
        let Some(mut records) = self.resume(Cf::Write, range, slice) else { return Ok(()) };
        while records.valid()? {
            let (stored, ts) = key::parts(records.key())?;
            if let Some(dead) = tombstones.dead_span(stored, read_ts)? {
                let Some(end) = dead.end() else { break };
                records.seek(end);
                continue;
            }
            let write = Write::decode(stored, records.value())?.0;
            let next_ts = match write.kind {
                _ if ts > self.reading.ts => self.reading.ts,
                _ if tombstones.hides(stored, ts, read_ts)? => Timestamp::ZERO,
                WriteKind::Put | WriteKind::Delete => {
                    self.check_version(stored, Version { ts, write })?;
                    Timestamp::ZERO
                }
                WriteKind::Lock { last_change: last }
                | WriteKind::Rollback { last_commit: Some(last), .. } => last.min(ts.previous()),
                WriteKind::Rollback { .. } => ts.previous(),
            };
            let next = key::at(stored, next_ts);
            skip_to(&mut records, &next)?;
            if slice.charge(0) {
                self.resume_at = Some(next);
                break;
            }
        }
        Ok(())
    }

    fn check_locks(
        &mut self,
        slice: &mut TimeSlice,
        reader: Reader<'_>,
        range: &KeyRange,
    ) -> Result<(), StorageError> {
        if self.resume_at.is_none() {
            for found in reader.range_locks(range, usize::MAX, Lock::changes_data)? {
                self.check_lock(slice, &found.key, &found.lock)?;
            }
        }
        let Some(mut locks) = self.resume(Cf::Lock, range, slice) else { return Ok(()) };
        while self.locks.len() < MAX_REPORTED_LOCKS && locks.valid()? {
            let lock = Lock::decode(locks.key(), locks.value())?;
            self.check_lock(slice, &Key::of_stored(locks.key())?, &lock)?;
            if slice.charge(locks.value().len()) {
                self.resume_at = Some(key::at(locks.key(), Timestamp::ZERO));
                break;
            }
            locks.next();
        }
        Ok(())
    }
}

/// Moves on to the first record at or after `target`, which is above the current one.
fn skip_to(records: &mut RegionIter, target: &[u8]) -> Result<(), StorageError> {
    for _ in 0..STEPS_BEFORE_SEEK {
        records.next();
        if !records.valid()? || records.key() >= target {
            return Ok(());
        }
    }
    records.seek(target);
    Ok(())
}

/// Checks that the region has every transactional key of a range. A range is never clipped,
/// because its client would take the rest for validated.
fn check_range_in(region: &Region, range: &KeyRange) -> Result<(), StorageError> {
    let end = region.range.end().filter(|end| end[..] < KEYS_TOP[..]);
    let outside = if ceiling(range.start()) < *region.range.start() {
        Some(range.start().clone())
    } else {
        end.map(|end| ceiling(end)).filter(|above| range.is_above(above))
    };
    outside.map_or(Ok(()), |key| {
        Err(RequestError::KeyNotInRegion { region: region.id, key, range: region.range.clone() }
            .into())
    })
}
