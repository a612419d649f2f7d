//! `KvGet` and `KvBatchGet`: the values of keys at a timestamp.
//!
//! A batch omits keys without a value. A locked key becomes a pair with an error, and the other
//! keys are still returned. A memory lock that outlasts the wait fails the whole request, so that
//! no key goes missing (tikv#9069).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_raftstore::RegionSnapshot;
use esker_rpc::admission::responses::{ResponsePermit, SMALL_VALUE_BYTES};
use esker_rpc::page::page_limit;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::Caller;

use super::operands::get_newest;
use super::{LockCheck, ReadContext};
use crate::pairs::Pairs;
use crate::reads::{Read, TimeSlice};
use crate::target::Target;
use crate::txn::key::{self, Key};
use crate::txn::key_mode;
use crate::txn::lock_table::Span;
use crate::txn::reader::Reader;
use crate::txn::record::{Lock, LockKind};
use crate::{Storage, StorageError};

/// Calls `visit` with a key's value, its commit timestamp, and the timestamp at which it expires.
fn find<T>(
    (view, reader): (&RegionSnapshot, Reader<'_>),
    reading: &ReadContext,
    key: &Key,
    visit: impl FnOnce(&[u8], Timestamp, Option<Timestamp>) -> T,
) -> Result<Option<T>, StorageError> {
    key.check_in(view.descriptor())?;
    if let Some(lock) = reader.range_lock(&key.stored)? {
        reading.check_range_lock(&key.plain, &lock)?;
    }
    // Only this lookup counts towards the region's load, as reported to placement.
    let lock =
        view.get_with(esker_engine::Cf::Lock, &key.stored, |lock| Lock::decode(&key.stored, lock))?;
    if let Some(mut lock) = lock.transpose()? {
        let expires_at = lock.shared.as_ref().and_then(|shared| shared.expires_at());
        match reading.check_lock(&key.plain, &mut lock)? {
            LockCheck::Passed => {}
            LockCheck::Blocks(error) => return Err(StorageError::Key(error)),
            LockCheck::Committed if lock.kind == LockKind::Delete => return Ok(None),
            LockCheck::Committed => {
                let expires_at = expires_at.filter(|at| *at > reading.now);
                let visit = |value: &[u8]| Some(visit(value, Timestamp::ZERO, expires_at));
                return reader.with_value(
                    &key.stored,
                    lock.start_ts,
                    lock.short_value.as_deref(),
                    visit,
                );
            }
        }
    }
    let mut versions = reader.versions(key, reading.first_seen());
    let Some(newest) = versions.next_commit()? else { return Ok(None) };
    if let Some(error) = reading.check_newer_version(&key.plain, newest) {
        return Err(error.into());
    }
    let change = if newest.write.changes_data() { Some(newest) } else { versions.next_change()? };
    let Some(put) = change.filter(|it| it.write.has_value_at(reading.now)) else { return Ok(None) };
    reader.with_value(&key.stored, put.write.start_ts, versions.short_value()?, |value| {
        Some(visit(value, put.ts, put.write.expires_at))
    })
}

pub(crate) async fn get(
    storage: &Storage,
    request: &GetRequest,
    caller: Caller,
) -> Result<(GetResponse, ResponsePermit), StorageError> {
    let mut target = storage.target(request.context.as_ref())?;
    let keys = [Key::new(&target, &request.key)?];
    if request.version == Timestamp::MAX.0 && storage.txn().counters.contains(&keys[0]) {
        return get_newest(storage, request, caller).await;
    }
    let asked = (request.context.as_ref(), request.version, request.need_commit_ts);
    let reading = storage.begin_read(&mut target, asked, Span::Keys(&keys)).await?;
    let (view, holder) = storage.unconfirmed_view(target).await?;
    let confirmation = storage.begin_confirmation(&target, holder);
    let mut expiry = None;
    let found = find((&view, Reader::of(&view)), &reading, &keys[0], |value, ts, expires_at| {
        expiry = expires_at;
        (Bytes::copy_from_slice(value), reading.reported_commit_ts(ts))
    });
    let found = found.and_then(|found| {
        if found.is_none() && storage.uses_plain_keys() {
            key_mode::check_not_raw(Reader::new(view.uncounted()), &keys[0], storage.now_s())?;
        }
        Ok(found)
    });
    drop(view);
    confirmation.wait(storage.store()).await?;
    let (mut found, mut permit) = (found?, ResponsePermit::default());
    // A read of the newest version has no timestamp, and the store's latest one may be old.
    if let Some(expires_at) = expiry.filter(|_| reading.ts == Timestamp::MAX)
        && Box::pin(storage.fresh_timestamp(target.region)).await? >= expires_at
    {
        found = None;
    }
    if let Some(size) =
        found.as_ref().map(|(value, _)| value.len()).filter(|size| *size > SMALL_VALUE_BYTES)
    {
        let mut reservation = storage.reserve_response(caller.connection.clone());
        if reservation.try_reserve(size) {
            permit = reservation.finish(size);
        } else {
            // Drop the value while waiting, because no quota covers it yet.
            drop(found.take());
            let mut pairs;
            (pairs, permit) = Box::pin(read_all(
                storage,
                target,
                caller,
                reading.clone(),
                Arc::new(Keys::Encoded(keys.into())),
                usize::MAX,
            ))
            .await?;
            found = match pairs.pop() {
                Some(KvPair { error: Some(error), .. }) => return Err(StorageError::Key(error)),
                pair => pair.map(|pair| (pair.value, pair.commit_ts)),
            };
        }
    }
    storage.end_read(target.region, reading.ts).await?;
    let not_found = found.is_none();
    let (value, commit_ts) = found.unwrap_or_default();
    let expires_at = expiry.filter(|_| !not_found).map_or(0, |at| at.0);
    Ok((GetResponse { value, not_found, commit_ts, expires_at, ..Default::default() }, permit))
}

/// The keys of a batch up to this size are encoded in advance. An encoded key takes four times the
/// memory.
const MAX_ENCODED_KEYS: usize = 1_024;

/// The keys of a batch.
enum Keys {
    Encoded(Vec<Key>),
    /// Keys in the client's form. Each is encoded when it is read.
    Plain(Target, Vec<Bytes>),
}

impl Keys {
    fn get(&self, at: usize) -> Result<Option<Cow<'_, Key>>, StorageError> {
        Ok(match self {
            Keys::Encoded(keys) => keys.get(at).map(Cow::Borrowed),
            Keys::Plain(target, keys) => {
                keys.get(at).map(|key| Key::new(target, key)).transpose()?.map(Cow::Owned)
            }
        })
    }
}

/// A batch get in progress.
struct Gets {
    view: RegionSnapshot,
    reading: Arc<ReadContext>,
    keys: Arc<Keys>,
    /// The index of the next key to read.
    next: usize,
    found: Pairs,
    /// The size at which the [page](esker_rpc::page) ends.
    max_bytes: usize,
}

impl Read for Gets {
    type Output = Vec<KvPair>;

    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Vec<KvPair>>, StorageError> {
        let Gets { view, reading, keys, next, found, max_bytes } = self;
        let (reader, mut bytes) = (Reader::of(view), 0);
        while let Some(key) = keys.get(*next)?.filter(|_| found.bytes() < *max_bytes) {
            if slice.charge(bytes) {
                return Ok(None);
            }
            *next += 1;
            let added = find((view, reader), reading, &key, |value, commit_ts, expires_at| {
                bytes = value.len();
                slice.add_pair(key.plain.len(), value.len())?;
                let pair = found.push(&key.plain, value);
                pair.commit_ts = reading.reported_commit_ts(commit_ts);
                pair.expires_at = expires_at.map_or(0, |at| at.0);
                Ok::<(), StorageError>(())
            });
            match added {
                Err(StorageError::Key(error)) => found.push_error(slice, &key.plain, error)?,
                added => drop(added?.transpose()?),
            }
        }
        Ok(Some(std::mem::take(found).into_vec()))
    }
}

async fn read_all(
    storage: &Storage,
    target: Target,
    caller: Caller,
    reading: ReadContext,
    keys: Arc<Keys>,
    max_bytes: usize,
) -> Result<(Vec<KvPair>, ResponsePermit), StorageError> {
    let reading = Arc::new(reading);
    let begin = |view, _| Gets {
        view,
        reading: reading.clone(),
        keys: keys.clone(),
        next: 0,
        found: Pairs::default(),
        max_bytes,
    };
    storage.read(target, caller.connection, begin).await
}

pub(crate) async fn batch_get(
    storage: &Storage,
    request: BatchGetRequest,
    caller: Caller,
) -> Result<(BatchGetResponse, ResponsePermit), StorageError> {
    let mut target = storage.target(request.context.as_ref())?;
    let asked = (request.context.as_ref(), request.version, request.need_commit_ts);
    let plain = request.keys;
    let (reading, keys) = if plain.len() <= MAX_ENCODED_KEYS {
        let keys = plain.iter().map(|key| Key::new(&target, key)).collect::<Result<Vec<_>, _>>()?;
        let reading = storage.begin_read_of_many(&mut target, asked, Span::Keys(&keys)).await?;
        (reading, Keys::Encoded(keys))
    } else {
        // Like a scan, a large batch waits for the writers of all keys between its first and its
        // last.
        let (first, last) = (plain.iter().min(), plain.iter().max());
        let end = last.map(|last| Bytes::from([last, &[0][..]].concat()));
        let range = first.zip(end).and_then(|(first, end)| key::range(first, &end));
        let reading =
            storage.begin_read_of_many(&mut target, asked, Span::Ranges(range.as_slice())).await?;
        (reading, Keys::Plain(target, plain))
    };
    let keys = Arc::new(keys);
    let ts = reading.ts;
    let max_bytes = page_limit(request.max_bytes);
    let (pairs, permit) = read_all(storage, target, caller, reading, keys, max_bytes).await?;
    storage.end_read(target.region, ts).await?;
    Ok((BatchGetResponse { pairs, ..Default::default() }, permit))
}
