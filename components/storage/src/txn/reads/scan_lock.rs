//! `KvScanLock`: the locks, of every kind, of transactions that started at or before a timestamp,
//! in key order. A range lock is listed under its first key.
//!
//! Garbage collection resolves these locks first, so no lock that the scan misses may commit at or
//! before that timestamp. The scan is therefore a read at the timestamp, on the leader.

use std::sync::Arc;

use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::state::bounds;
use esker_raftstore::{RegionSnapshot, RequestContext, ScanMode};
use esker_rpc::admission::responses::{ConnectionQuota, ResponsePermit};
use esker_rpc::proto::kvrpcpb::{LockInfo, ScanLockRequest, ScanLockResponse};
use esker_rpc::service::Caller;

use crate::reads::{Read, TimeSlice};
use crate::target::Target;
use crate::txn::key::{self, Key};
use crate::txn::key_error::lock_bytes;
use crate::txn::lock_table::Span;
use crate::txn::reader::Reader;
use crate::txn::record::Lock;
use crate::{Storage, StorageError};

/// A search for locks in progress.
struct Locks<F> {
    view: RegionSnapshot,
    /// The unread remainder of the current part.
    remaining: Option<KeyRange>,
    /// The later parts of the range, between the keys of other owners.
    parts: std::vec::IntoIter<KeyRange>,
    limit: usize,
    /// The parts in which range locks are listed too.
    range_parts: Vec<KeyRange>,
    wanted: F,
    found: Vec<(Key, LockInfo)>,
}

impl<F: Fn(&Lock) -> bool + Send + 'static> Read for Locks<F> {
    type Output = Vec<(Key, LockInfo)>;

    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Self::Output>, StorageError> {
        while let Some(range) = self.remaining.take().or_else(|| self.parts.next()) {
            let ((start, end), view) = (bounds(&range), self.view.uncounted());
            let mut locks = match slice.mode() {
                ScanMode::SkipLimited => view.iter_skip_limited(Cf::Lock, start, end),
                ScanMode::Unlimited | ScanMode::Uncached => view.iter(Cf::Lock, start, end),
            };
            locks.seek_to_first();
            while self.found.len() < self.limit && locks.valid()? {
                let (key, lock) =
                    (Key::of_stored(locks.key())?, Lock::decode(locks.key(), locks.value())?);
                let behind = slice.charge(locks.value().len()).then(|| key.at(Timestamp::ZERO));
                for holder in lock.holders().filter(|holder| (self.wanted)(holder)) {
                    let info = holder.info(&key.plain);
                    slice.add_pair(2 * key.stored.len(), lock_bytes(&info))?;
                    self.found.push((key.clone(), info));
                }
                if let Some(behind) = behind {
                    self.remaining =
                        range.intersection(&KeyRange::from(bytes::Bytes::from(behind)));
                    return Ok(None);
                }
                locks.next();
            }
        }
        for part in &self.range_parts {
            for found in Reader::of(&self.view).range_locks(part, self.limit, &self.wanted)? {
                let info = found.info();
                slice.add_pair(2 * found.key.stored.len(), lock_bytes(&info))?;
                let at = self.found.partition_point(|(key, _)| *key <= found.key);
                self.found.insert(at, (found.key, info));
            }
        }
        // A client continues after the last key, so it must get all locks of that key, even beyond
        // the limit. Garbage collection would otherwise miss entries of a shared lock.
        if let Some((last, _)) = self.limit.checked_sub(1).and_then(|at| self.found.get(at)) {
            let kept = self.found.partition_point(|(key, _)| key <= last);
            self.found.truncate(kept);
        }
        Ok(Some(std::mem::take(&mut self.found)))
    }
}

impl Storage {
    /// The first `wanted` locks in the part of `range` that lies in the region and that the request
    /// may use.
    pub(in crate::txn) async fn locks(
        &self,
        target: Target,
        range: KeyRange,
        limit: usize,
        wanted: impl Fn(&Lock) -> bool + Clone + Send + Sync + 'static,
        connection: Option<Arc<ConnectionQuota>>,
    ) -> Result<(Vec<(Key, LockInfo)>, ResponsePermit), StorageError> {
        self.persist_volatile_locks(target).await?;
        let begin = |view: RegionSnapshot, _| {
            let inside = range.intersection(&view.descriptor().range);
            let range_parts = self.own_txn_parts(inside.as_ref());
            let (parts, wanted) = (range_parts.clone().into_iter(), wanted.clone());
            Locks { view, remaining: None, parts, limit, range_parts, wanted, found: Vec::new() }
        };
        let context = RequestContext { replica_read: false, ..target.context };
        self.read(Target { context, ..target }, connection, begin).await
    }
}

pub(crate) async fn scan_lock(
    storage: &Storage,
    request: ScanLockRequest,
    caller: Caller,
) -> Result<(ScanLockResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let up_to: Timestamp = storage.checked_bound(target.region, request.max_version).await?;
    let Some(range) = key::range(&request.start_key, &request.end_key) else {
        return Ok(Default::default());
    };
    let parts = storage.own_txn_parts(Some(&range));
    let span = Span::Ranges(&parts);
    storage.txn().lock_table.before_read(up_to, span).await.map_err(StorageError::Key)?;
    let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
    let wanted = move |lock: &Lock| lock.start_ts <= up_to;
    let (locks, permit) = storage.locks(target, range, limit, wanted, caller.connection).await?;
    let locks = locks.into_iter().map(|(_, info)| info).collect();
    Ok((ScanLockResponse { locks, ..Default::default() }, permit))
}
