//! `Export`: a chunk of the values of a range at a timestamp, or of all its versions between two timestamps.
//!
//! It begins like any read at the later timestamp: `max_ts` is raised, and memory locks are
//! awaited. So a version at or below that timestamp can appear after the view only through a lock
//! that the view shows. A chunk ends before the first such lock, which the client resolves.
//! Rollbacks and versions without data are left out. A range deletion appears as a delete of each row
//! that it removed.

use bytes::Bytes;
use esker_engine::{Cf, KvIter, KvSnapshot};
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, Timestamp, memcomparable};
use esker_mutants::bug;
use esker_raftstore::state::bounds;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::bulkpb::{ExportRequest, ExportResponse};
use esker_rpc::proto::kvrpcpb::{Context, LockInfo};
use esker_rpc::service::Caller;

use super::{LockCheck, ReadContext};
use crate::bulk::Chunk;
use crate::target::check_key;
use crate::txn::key::{self, Key};
use crate::txn::lock_table::Span;
use crate::txn::ranges::Tombstones;
use crate::txn::reader::Reader;
use crate::txn::record::{Lock, Write, WriteKind};
use crate::{Storage, StorageError};

/// How many records are skipped one by one. Beyond that, a seek is faster.
const STEPS_BEFORE_SEEK: usize = 8;

/// The maximum number of locks in one response.
const MAX_REPORTED_LOCKS: usize = 256;

/// The position at which an export continues.
struct Position {
    key: Bytes,
    /// The newest version of the key that remains to be read, if newer ones have been read already.
    from: Option<Timestamp>,
}

/// The read of one chunk.
struct Export {
    data: KvSnapshot,
    /// The range in stored keys, clipped to the region. It begins at the request's start key.
    range: KeyRange,
    reading: ReadContext,
    /// Only versions after this timestamp are exported. With `None`, the values at the read's
    /// timestamp are.
    after: Option<Timestamp>,
    /// The `from` of the first key.
    resume: Option<Timestamp>,
}

pub(crate) async fn export(
    storage: &Storage,
    request: ExportRequest,
    caller: Caller,
) -> Result<(ExportResponse, ResponsePermit), StorageError> {
    let ExportRequest {
        context,
        start_key,
        end_key,
        until_ts,
        after_ts,
        resume_ts,
        max_bytes,
        passed,
    } = request;
    // Only a snapshot read at the leader is guaranteed to be complete.
    let context = context.map(|asked| Context {
        stale_read: false,
        replica_read: false,
        isolation_level: Context::default().isolation_level,
        ..asked
    });
    let mut target = storage.target(context.as_ref())?;
    let (until, after) = (Timestamp(until_ts), after_ts.map(Timestamp));
    if until == Timestamp::MAX || after > Some(until) {
        let why = "an export needs timestamps from placement, the earlier one first";
        return Err(StorageError::Refused(why.into()));
    }
    // No key is empty, so an encoded empty start means the first key. The client routes by that
    // form too.
    let start = memcomparable::encode(&start_key);
    let end = (!end_key.is_empty()).then(|| memcomparable::encode(&end_key));
    let Ok(range) = KeyRange::new(start, end) else { return Ok(Default::default()) };
    // Wait only for writers in this region. If the store knows another range for the region, the
    // view below fails anyway.
    let known = storage.store().delegates().get(target.region).map(|known| known.descriptor());
    let part = match known.filter(|known| known.epoch.is_same_range(target.context.epoch)) {
        Some(known) => range.intersection(&known.range),
        None => Some(range.clone()),
    };
    let asked = (context.as_ref(), until_ts, true);
    let mut reading =
        match storage.begin_read(&mut target, asked, Span::Ranges(part.as_slice())).await {
            Err(StorageError::Key(error)) if error.locked.is_some() => {
                let locks = error.locked.into_iter().map(|lock| *lock).collect();
                let next_key = Some(start_key);
                let blocked = ExportResponse { locks, next_key, resume_ts, ..Default::default() };
                return Ok((blocked, ResponsePermit::default()));
            }
            reading => reading?,
        };
    reading.resolved.extend(passed.into_iter().map(|txn| (txn.start_ts, Some(txn.primary))));
    reading.resolved.sort_unstable();
    let view = storage.view(target).await?;
    check_key(view.descriptor(), range.start())?;
    let safe_point = storage.safe_point(target.region).await?;
    if after.unwrap_or(until) < safe_point {
        let refused = ExportResponse { safe_point: safe_point.0, ..Default::default() };
        return Ok((refused, ResponsePermit::default()));
    }
    let region = &view.descriptor().range;
    let beyond = region.end().filter(|end| end[..] < KEYS_TOP[..]);
    let beyond = beyond.map(|end| memcomparable::first_key_from(end));
    let beyond = beyond.filter(|next| end_key.is_empty() || *next < end_key);
    let export = Export {
        data: view.uncounted().clone(),
        range: range.intersection(region).expect("the region holds the start"),
        reading,
        after,
        resume: (resume_ts != 0).then_some(Timestamp(resume_ts)),
    };
    let read = move |chunk: &mut Chunk| export.read(chunk);
    let (entries, (next, locks), permit) =
        storage.read_chunk(target.region, caller, max_bytes, read).await?;
    let resume_ts = next.as_ref().and_then(|next| next.from).map_or(0, |from| from.0);
    let next_key = next.map(|next| next.key).or(beyond);
    Ok((ExportResponse { entries, next_key, resume_ts, locks, ..Default::default() }, permit))
}

impl Export {
    /// Fills the chunk. Returns the position at which the export continues within the region, and
    /// the locks that block it.
    fn read(&self, chunk: &mut Chunk) -> Result<(Option<Position>, Vec<LockInfo>), StorageError> {
        let next = self.read_versions(chunk)?;
        let locks = self.blocking_locks(next.as_ref())?;
        let Some(first) = locks.first().map(|lock| lock.key.clone()) else {
            return Ok((next, locks));
        };
        chunk.entries.truncate(chunk.entries.partition_point(|entry| entry.key < first));
        let from = self.resume.filter(|_| memcomparable::encode(&first) == self.range.start());
        Ok((Some(Position { key: first, from }), locks))
    }

    fn read_versions(&self, chunk: &mut Chunk) -> Result<Option<Position>, StorageError> {
        let ((start, end), until) = (bounds(&self.range), self.reading.ts);
        let mut records = self.data.iter_uncached(Cf::Write, start, end);
        let (mut long_values, mut tombstones) = (None, Tombstones::new(Reader::new(&self.data)));
        // The current key in both forms, and the newest of its versions that remains to be read.
        let (mut stored, mut plain) = (start.to_vec(), Key::of_stored(start)?.plain.to_vec());
        let (mut wanted, mut steps) = (self.resume.map_or(until, |from| from.min(until)), 0);
        records.seek(&key::at(start, wanted));
        while records.valid()? {
            let (here, ts) = key::parts(records.key())?;
            if here != stored {
                if !memcomparable::decode_into(here, &mut plain) {
                    return Err(key::no_key(here));
                }
                if chunk.is_full() {
                    return Ok(Some(Position { key: plain.into(), from: None }));
                }
                here.clone_into(&mut stored);
                (wanted, steps) = (until, 0);
            } else if ts <= wanted && chunk.is_full() {
                return Ok(Some(Position { key: plain.into(), from: Some(wanted) }));
            }
            chunk.pass_record();
            if let Some(dead) = tombstones.dead_span(&stored, self.after.unwrap_or(until))? {
                let Some(end) = dead.end() else { break };
                records.seek(end);
                continue;
            }
            let stack = tombstones.of(&stored)?;
            let deleted =
                stack.first_above(ts).map(|it| it.ts).filter(|deleted| *deleted <= wanted);
            // An old record matters only if a tombstone that is exported may have deleted it.
            let is_old = |ts: Timestamp| self.after.is_some_and(|after| ts <= after);
            if is_old(ts) && deleted.is_none_or(is_old) {
                wanted = Timestamp::ZERO;
            }
            if ts > wanted {
                steps += 1;
                if steps < STEPS_BEFORE_SEEK {
                    records.next();
                } else {
                    records.seek(&key::at(&stored, wanted));
                }
                continue;
            }
            let (write, short) = Write::decode(&stored, records.value())?;
            let mut push_delete = |ts: Timestamp| {
                let entry = chunk.push(&plain, &[]);
                (entry.commit_ts, entry.is_deleted) = (ts.0, true);
            };
            let has_value = match (write.kind, self.after) {
                (WriteKind::Put, None) => deleted.is_none() && !write.has_expired(until),
                (WriteKind::Put, Some(_)) => {
                    deleted.filter(|ts| !write.has_expired(*ts)).into_iter().for_each(push_delete);
                    !is_old(ts)
                }
                (WriteKind::Delete, Some(_)) if !is_old(ts) => {
                    push_delete(ts);
                    false
                }
                _ => false,
            };
            if has_value {
                let value = match short {
                    Some(value) => value,
                    None => self.long_value(&mut long_values, &stored, write.start_ts)?,
                };
                let entry = chunk.push(&plain, value);
                entry.commit_ts = ts.0;
                entry.expires_at_ms = write.expires_at.map_or(0, Timestamp::physical);
            }
            if write.changes_data() {
                wanted = if self.after.is_some() && !is_old(ts) {
                    ts.previous()
                } else {
                    Timestamp::ZERO
                };
            }
            records.next();
        }
        Ok(None)
    }

    /// Reads a long value with an iterator, because a point lookup would fill the block cache.
    fn long_value<'a>(
        &self,
        values: &'a mut Option<KvIter>,
        stored: &[u8],
        start_ts: Timestamp,
    ) -> Result<&'a [u8], StorageError> {
        let ((start, end), wanted) = (bounds(&self.range), key::at(stored, start_ts));
        let is_at = |values: &KvIter| values.valid().map(|valid| valid && values.key() == wanted);
        // It is usually the iterator's next value.
        let is_next = match values {
            Some(values) => {
                values.next();
                is_at(values)?
            }
            None => false,
        };
        let values = values.get_or_insert_with(|| self.data.iter_uncached(Cf::Value, start, end));
        if !is_next {
            values.seek(&wanted);
        }
        if !is_at(values)? {
            // Report the missing value with the same error as every other read.
            Reader::new(&self.data).with_value(stored, start_ts, None, |_| ())?;
            return Err(key::no_key(stored));
        }
        Ok(values.value())
    }

    /// The locks that may still become versions of the keys read so far, up to `next`.
    fn blocking_locks(&self, next: Option<&Position>) -> Result<Vec<LockInfo>, StorageError> {
        let mut blocking = Vec::new();
        if bug!(ExportPastLocks) {
            return Ok(blocking);
        }
        let (start, end) = bounds(&self.range);
        let reached = next.map(|next| {
            let stored = memcomparable::encode(&next.key);
            if next.from.is_some() { key::at(&stored, Timestamp::ZERO) } else { stored.to_vec() }
        });
        let upper = reached.as_deref().or(end).map(Bytes::copy_from_slice);
        if let Ok(read) = KeyRange::new(self.range.start().clone(), upper) {
            for found in
                Reader::new(&self.data).range_locks(&read, usize::MAX, Lock::changes_data)?
            {
                if blocking.len() < MAX_REPORTED_LOCKS / 2
                    && self.reading.check_range_lock(&found.key.plain, &found.lock).is_err()
                {
                    blocking.push(found.info());
                }
            }
        }
        let mut locks = self.data.iter(Cf::Lock, start, reached.as_deref().or(end));
        locks.seek_to_first();
        while blocking.len() < MAX_REPORTED_LOCKS && locks.valid()? {
            let key = Key::of_stored(locks.key())?;
            let mut lock = Lock::decode(locks.key(), locks.value())?;
            if let LockCheck::Blocks(error) = self.reading.check_lock(&key.plain, &mut lock)? {
                // Omit the secondaries: there may be many, and a resolver gets them from the
                // primary.
                blocking
                    .extend(error.locked.map(|lock| LockInfo { secondaries: Vec::new(), ..*lock }));
            }
            locks.next();
        }
        blocking.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(blocking)
    }
}
