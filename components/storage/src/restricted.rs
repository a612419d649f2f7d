//! The checks of tenants' and read-only clients' requests that depend on the store's state.
//!
//! The keys that a request names are checked earlier, in `esker_rpc::auth`. This module turns the
//! request into ordinary requests that stay within the caller's rights, so those can be relayed
//! without a further check:
//!
//! | caller | request | becomes |
//! |---|---|---|
//! | tenant | a scan with an open end | a scan that ends with the tenant's keys |
//! | tenant | the release of a transaction's locks in a whole region | the release of its locks on the tenant's keys |
//! | tenant | a pessimistic lock | a lock whose deadlock detection ignores other tenants' waits, and reports none of their keys |
//! | read-only | a status check or cleanup | a status check of a primary, by placement's clock, that never rolls back an unlocked primary |
//! | read-only | a read that meets expired locks | the read, after which the store resolves those locks |
//! | read-only | lock resolution | a resolution with the outcomes that the primaries report |

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use esker_model::{RegionId, Timestamp, memcomparable};
use esker_raftstore::RequestError;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::auth::{Access, KeyKind, KeyScope, Tenant};
use esker_rpc::boundaries::{context, refusal};
use esker_rpc::convert::end_key;
use esker_rpc::proto::errorpb;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::{Caller, Reply, Request, ResponseFuture, ScanQuirk, StoreResponse};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;

use crate::Storage;
use crate::keys::KeyLayout;

/// The maximum number of locks that one step finds and releases.
const LOCKS_PER_STEP: u32 = 256;

/// The maximum number of expired transactions that the store resolves for one read of a read-only
/// client. The client's next read meets the others.
const MAX_ENDED_TXNS: usize = 16;

/// How long a read-only client is told to wait before it reads again, in milliseconds.
const REREAD_DELAY_MS: u64 = 10;

/// Why a request ends early.
enum Stop {
    Region(Box<errorpb::Error>),
    Status(Status),
}

impl From<RequestError> for Stop {
    fn from(error: RequestError) -> Stop {
        Stop::Region(Box::new(error.to_proto()))
    }
}

impl From<Status> for Stop {
    fn from(status: Status) -> Stop {
        Stop::Status(status)
    }
}

fn busy(reason: &str) -> Stop {
    RequestError::ServerIsBusy { reason: reason.to_owned() }.into()
}

/// One request's store, caller and rights.
struct Restricted {
    storage: Storage,
    caller: Caller,
    access: Access,
}

pub(crate) fn serve(
    storage: &Storage,
    mut request: Request,
    caller: Caller,
    access: &Access,
) -> ResponseFuture {
    // A key would otherwise end all of the range lock over it, which may reach beyond the tenant's prefix.
    if let Request::ResolveLock(resolve) = &mut request
        && resolve.ranges.is_empty()
        && let Some(own) = access.keys().filter(|own| own.keyspace_id().is_none())
        && let Some(own) = own.range(KeyKind::Txn)
        && !resolve.keys.is_empty()
    {
        resolve.ranges.push(KeyRange { start_key: own.start().clone(), end_key: end_key(own) });
    }
    let is_read_only = !access.may_write();
    let is_special = match &request {
        Request::Scan(_) | Request::ScanLock(_) => true,
        Request::RawScan(_) => access.keys().is_some(),
        Request::Get(_) | Request::BatchGet(_) | Request::Call(_) => is_read_only,
        Request::CheckTxnStatus(_) | Request::Cleanup(_) => is_read_only,
        Request::ResolveLock(resolve) => {
            is_read_only || resolve.keys.is_empty() && resolve.ranges.is_empty()
        }
        Request::PessimisticRollback(rollback) => rollback.keys.is_empty(),
        Request::PessimisticLock(_) => true,
        _ => false,
    };
    if !is_special {
        return storage.serve(request, caller);
    }
    let tenant = match (&request, access.keys().and_then(|own| own.range(KeyKind::Txn))) {
        (Request::PessimisticLock(_), Some(own)) => crc_of(own.start()).max(1),
        _ => 0,
    };
    let caller = Caller { tenant, ..caller };
    let restricted = Restricted { storage: storage.clone(), caller, access: access.clone() };
    Box::pin(async move {
        match restricted.serve(&mut request).await {
            Ok(response) => Ok(response),
            Err(Stop::Status(status)) => Err(status),
            // This client takes a region error for an empty region.
            Err(Stop::Region(error))
                if matches!(request, Request::RawScan(_))
                    && restricted.caller.scans == ScanQuirk::IgnoresRegionErrors =>
            {
                Err(Status::unavailable(error.message))
            }
            Err(Stop::Region(error)) => Ok(refusal(&request, *error).into()),
        }
    })
}

impl Restricted {
    async fn send(&self, request: impl Into<Request>) -> Result<StoreResponse, Stop> {
        let response = self.storage.serve(request.into(), self.caller.clone());
        Ok(response.await?)
    }

    async fn serve(&self, request: &mut Request) -> Result<StoreResponse, Stop> {
        let context = context(request).cloned().unwrap_or_default();
        match request {
            Request::Scan(ScanRequest { start_key, end_key, reverse, .. }) => {
                self.confine(&context, KeyKind::Txn, start_key, end_key, *reverse)?;
            }
            Request::RawScan(RawScanRequest { start_key, end_key, reverse, .. }) => {
                self.confine(&context, KeyKind::raw(Some(&context)), start_key, end_key, *reverse)?;
            }
            Request::ScanLock(ScanLockRequest { start_key, end_key, .. }) => {
                self.confine(&context, KeyKind::Txn, start_key, end_key, false)?;
            }
            Request::CheckTxnStatus(check) => return self.check_status(check.clone()).await,
            Request::Cleanup(cleanup) => return self.clean_up(cleanup).await,
            Request::ResolveLock(resolve) => return self.resolve(context, resolve).await,
            Request::PessimisticRollback(rollback) => return self.unlock(context, rollback).await,
            _ => {}
        }
        let mut response = self.send(request.clone()).await?;
        if let (Reply::PessimisticLock(reply), Some(own)) =
            (&mut response.reply, self.access.keys())
        {
            let deadlocks = reply.errors.iter_mut().filter_map(|error| error.deadlock.as_mut());
            deadlocks.for_each(|deadlock| hide_foreign_keys(deadlock, own));
        }
        if !self.access.may_write() {
            self.end_expired(&locks_of(&response.reply)).await;
        }
        Ok(response)
    }

    /// Resolves the transactions of the expired locks that a read-only client has met. The client
    /// cannot be trusted to name their primaries, because a key that is not locked yet may be the
    /// primary of any live transaction.
    async fn end_expired(&self, locks: &[&LockInfo]) {
        if locks.is_empty() {
            return;
        }
        let Ok(now) = self.now().await else { return };
        let mut keys = BTreeMap::new();
        for lock in locks {
            let expiry_ms = Timestamp(lock.lock_version).physical().saturating_add(lock.lock_ttl);
            if expiry_ms < now.physical() && keys.len() < MAX_ENDED_TXNS {
                keys.insert((lock.lock_version, lock.primary_lock.clone()), lock.key.clone());
            }
        }
        let cluster = &self.storage.shared.cluster;
        let ending: Vec<_> = keys.into_values().map(|key| cluster.resolve_abandoned(key)).collect();
        // Ignore failures: the next read meets any lock that remains.
        let _ = timeout(RETRY_TIMEOUT, join_all(ending)).await;
    }

    /// Confines a tenant's scan from `from` towards `to`. The scan must begin among the tenant's
    /// keys, and either end among them or be open. Clients send an open scan to one region after
    /// another, and some set its end to the region's boundary. So such an end counts as open, and
    /// the regions after the tenant's prefix appear empty.
    fn confine(
        &self,
        context: &Context,
        kind: KeyKind,
        from: &mut Bytes,
        to: &mut Bytes,
        is_reverse: bool,
    ) -> Result<(), Stop> {
        let Some(keys) = self.access.keys() else { return Ok(()) };
        let (lower, upper) =
            if is_reverse { (to.clone(), from.clone()) } else { (from.clone(), to.clone()) };
        let check = || Ok(self.access.check_range(kind, &lower, &upper).map_err(Status::from)?);
        let Some(own) = keys.range(kind).filter(|_| !keys.contains_range(kind, &lower, &upper))
        else {
            return check();
        };
        // This client would stop at the end of its first region.
        if kind != KeyKind::Txn && upper.is_empty() && self.caller.scans == ScanQuirk::StopsOrWraps
        {
            return check();
        }
        let (id, epoch) = (RegionId(context.region_id), context.region_epoch.unwrap_or_default());
        let region = self.storage.store().delegates().get(id).map(|known| known.descriptor());
        let Some(region) = region.filter(|region| region.epoch.version == epoch.version) else {
            return Err(RequestError::RegionNotFound(id).into());
        };
        let layout = if kind == KeyKind::Raw { KeyLayout::Plain } else { KeyLayout::Memcomparable };
        let is_at = |key: &Bytes, boundary: &Bytes| {
            let stored = layout.bound(key);
            !boundary.is_empty()
                && (stored == *boundary || stored == memcomparable::ceiling(boundary))
        };
        let (start, end) = (region.range.start().clone(), end_key(&region.range));
        let (near, far) = if is_reverse { (end, start) } else { (start, end) };
        let (begins_inside, is_past, own_end) = if is_reverse {
            let is_inside = own.contains_below(Some(&from[..]).filter(|from| !from.is_empty()));
            (is_inside, !from.is_empty() && *from <= *own.start(), own.start().clone())
        } else {
            (own.contains(from), !own.is_above(from), end_key(own))
        };
        // Clients of keyspaces end their scans with the keyspace.
        let tenant = self.access.identity().and_then(|identity| identity.grant().tenant());
        let goes_on = is_past && is_at(from, &near) && matches!(tenant, Some(Tenant::Prefix(_)));
        if !(to.is_empty() || is_at(to, &far)) || !(begins_inside || goes_on) {
            return check();
        }
        if goes_on {
            *from = own_end.clone();
        }
        *to = own_end;
        Ok(())
    }

    async fn now(&self) -> Result<Timestamp, Stop> {
        let now = timeout(RETRY_TIMEOUT, self.storage.shared.cluster.timestamp()).await;
        now.ok().and_then(Result::ok).ok_or_else(|| busy("placement does not respond"))
    }

    /// A status check that ends no transaction before it has expired.
    async fn check_status(&self, asked: CheckTxnStatusRequest) -> Result<StoreResponse, Stop> {
        let now = self.now().await?;
        if !asked.resolving_pessimistic_lock
            && let Some(response) = self.spare_live_secondary(&asked, now).await?
        {
            return Ok(Reply::CheckTxnStatus(response).into());
        }
        // When it resolves a pessimistic lock, the store writes no rollback record for a missing
        // primary.
        let bars_primary = asked.rollback_if_not_exist && !asked.resolving_pessimistic_lock;
        let (key, lock_version) = (asked.primary_key.clone(), asked.lock_ts);
        let check = CheckTxnStatusRequest {
            current_ts: now.0,
            rollback_if_not_exist: asked.rollback_if_not_exist && !bars_primary,
            verify_is_primary: true,
            force_sync_commit: false,
            ..asked
        };
        // With this quirk, the store decides an expired async commit itself, in place of the
        // client.
        let caller = Caller { scans: ScanQuirk::StopsOrWraps, ..self.caller.clone() };
        let mut response = self.storage.serve(check.into(), caller).await?;
        if let Reply::CheckTxnStatus(status) = &mut response.reply
            && bars_primary
            && status.error.take_if(|error| error.txn_not_found.is_some()).is_some()
        {
            // client-go would repeat this check until it gives up. Reporting a live lock makes it
            // read again, and the store then resolves the transaction from the lock that the read
            // meets.
            let age_ms = now.physical().saturating_sub(Timestamp(lock_version).physical());
            let (primary_lock, lock_ttl) = (key.clone(), age_ms + REREAD_DELAY_MS);
            let lock = LockInfo { primary_lock, key, lock_version, lock_ttl, ..Default::default() };
            (status.lock_ttl, status.lock_info) = (lock_ttl, Some(Box::new(lock)));
        }
        Ok(response)
    }

    /// An ordinary status check removes a pessimistic lock that names another primary, however
    /// young the lock is. If the key has such a lock and its transaction is alive, this returns the
    /// response to send instead.
    async fn spare_live_secondary(
        &self,
        asked: &CheckTxnStatusRequest,
        now: Timestamp,
    ) -> Result<Option<CheckTxnStatusResponse>, Stop> {
        let probe = CheckTxnStatusRequest {
            context: asked.context.clone(),
            primary_key: asked.primary_key.clone(),
            lock_ts: asked.lock_ts,
            resolving_pessimistic_lock: true,
            verify_is_primary: true,
            ..Default::default()
        };
        let Reply::CheckTxnStatus(found) = self.send(probe).await?.reply else {
            unreachable!("a reply has the name of its request");
        };
        if let Some(error) = found.region_error {
            return Err(Stop::Region(error));
        }
        let lock = found.error.and_then(|error| error.primary_mismatch?.lock_info);
        let Some(lock) = lock.filter(|lock| lock.lock_type() == Op::PessimisticLock) else {
            return Ok(None);
        };
        // Heartbeats extend only the primary's lock.
        let primary = self.primary_status(lock.primary_lock.clone(), asked.lock_ts).await?;
        let lock_ttl = lock.lock_ttl.max(primary.lock_ttl).max(1);
        if Timestamp(asked.lock_ts).physical().saturating_add(lock_ttl) < now.physical() {
            return Ok(None);
        }
        Ok(Some(CheckTxnStatusResponse { lock_ttl, lock_info: Some(lock), ..Default::default() }))
    }

    /// The transaction's status at its primary. The check has no current timestamp, so it changes
    /// nothing.
    async fn primary_status(
        &self,
        primary_key: Bytes,
        lock_ts: u64,
    ) -> Result<CheckTxnStatusResponse, Stop> {
        let check = CheckTxnStatusRequest { primary_key, lock_ts, ..Default::default() };
        let status = timeout(RETRY_TIMEOUT, self.storage.shared.cluster.check_txn_status(check));
        let status = status.await.ok().and_then(Result::ok);
        status.ok_or_else(|| busy("the transaction's primary does not respond"))
    }

    async fn clean_up(&self, cleanup: &CleanupRequest) -> Result<StoreResponse, Stop> {
        let check = CheckTxnStatusRequest {
            context: cleanup.context.clone(),
            primary_key: cleanup.key.clone(),
            lock_ts: cleanup.start_version,
            rollback_if_not_exist: true,
            ..Default::default()
        };
        let StoreResponse { reply, permit } = self.check_status(check).await?;
        let Reply::CheckTxnStatus(status) = reply else {
            unreachable!("a reply has the name of its request");
        };
        let locked = |lock| Box::new(KeyError { locked: Some(lock), ..Default::default() });
        let response = CleanupResponse {
            region_error: status.region_error,
            error: status.error.or(status.lock_info.map(locked)),
            commit_version: status.commit_version,
        };
        Ok(StoreResponse { reply: Reply::Cleanup(response), permit })
    }

    async fn resolve(
        &self,
        context: Context,
        asked: &ResolveLockRequest,
    ) -> Result<StoreResponse, Stop> {
        let txns = asked.txn_infos.iter().map(|info| info.txn).chain([asked.start_version]);
        let mut search = LockSearch::new(context, txns, &asked.keys, &self.access);
        let done = Reply::ResolveLock(ResolveLockResponse::default());
        while let Some(locks) = self.next_locks(&mut search).await? {
            let context = Some(search.context.clone());
            let steps = if self.access.may_write() {
                let part = |lock: &LockInfo| {
                    Some(KeyRange { start_key: lock.key.clone(), end_key: lock.range_end.clone()? })
                };
                let ranges = locks.iter().filter_map(part).collect();
                let keys = locks.into_iter().map(|lock| lock.key).collect();
                vec![ResolveLockRequest { context, keys, ranges, ..asked.clone() }]
            } else {
                self.verified_resolutions(context, locks).await?
            };
            for step in steps {
                let response = self.send(step).await?;
                if response.reply != done {
                    return Ok(response);
                }
            }
        }
        Ok(done.into())
    }

    /// Builds requests that resolve these locks with the outcomes that their primaries report.
    async fn verified_resolutions(
        &self,
        context: Option<Context>,
        locks: Vec<LockInfo>,
    ) -> Result<Vec<ResolveLockRequest>, Stop> {
        let mut transactions = BTreeMap::<_, Vec<Bytes>>::new();
        // No read waits for a pessimistic lock.
        for lock in locks.into_iter().filter(|lock| lock.lock_type() != Op::PessimisticLock) {
            transactions.entry((lock.lock_version, lock.primary_lock)).or_default().push(lock.key);
        }
        let mut requests = Vec::new();
        for ((start_version, primary_key), keys) in transactions {
            let status = self.primary_status(primary_key, start_version).await?;
            if status.error.is_some() || status.lock_ttl != 0 {
                return Err(Status::from(self.access.deny("may not end a live transaction")).into());
            }
            requests.push(ResolveLockRequest {
                context: context.clone(),
                start_version,
                commit_version: status.commit_version,
                keys,
                ..Default::default()
            });
        }
        Ok(requests)
    }

    async fn unlock(
        &self,
        context: Context,
        asked: &PessimisticRollbackRequest,
    ) -> Result<StoreResponse, Stop> {
        let mut search = LockSearch::new(context, [asked.start_version], &[], &self.access);
        let done = Reply::PessimisticRollback(PessimisticRollbackResponse::default());
        while let Some(locks) = self.next_locks(&mut search).await? {
            let keys = locks.into_iter().map(|lock| lock.key).collect();
            let context = Some(search.context.clone());
            let response =
                self.send(PessimisticRollbackRequest { context, keys, ..asked.clone() }).await?;
            if response.reply != done {
                return Ok(response);
            }
        }
        Ok(done.into())
    }

    /// The next batch of a search's locks, which is never empty. Returns `None` at the end.
    async fn next_locks(&self, search: &mut LockSearch) -> Result<Option<Vec<LockInfo>>, Stop> {
        while let Some(start_key) = search.next.take() {
            let scan = ScanLockRequest {
                context: Some(search.context.clone()),
                max_version: search.txns.iter().copied().max().unwrap_or(0),
                start_key,
                end_key: search.end.clone(),
                limit: LOCKS_PER_STEP,
            };
            let Reply::ScanLock(mut found) = self.send(scan).await?.reply else {
                unreachable!("a reply has the name of its request");
            };
            match (found.region_error, found.error) {
                (Some(error), _) => return Err(Stop::Region(error)),
                (_, Some(error)) if error.locked.is_some() => {
                    return Err(busy("a lock is in flight"));
                }
                (_, Some(error)) => return Err(Status::invalid_argument(error.abort).into()),
                (None, None) => {}
            }
            let last = found.locks.last().filter(|_| found.locks.len() == LOCKS_PER_STEP as usize);
            search.next = last.map(|last| successor(&last.key));
            found.locks.retain(|lock| search.txns.contains(&lock.lock_version));
            if !found.locks.is_empty() {
                return Ok(Some(found.locks));
            }
        }
        Ok(None)
    }
}

/// A search for the locks of some transactions in one region.
struct LockSearch {
    context: Context,
    txns: HashSet<u64>,
    /// The key at which the search continues, or `None` at its end.
    next: Option<Bytes>,
    end: Bytes,
}

impl LockSearch {
    /// Searches from the first to the last of `keys`. Without keys, it searches all keys that the
    /// caller may use.
    fn new(
        context: Context,
        txns: impl IntoIterator<Item = u64>,
        keys: &[Bytes],
        access: &Access,
    ) -> LockSearch {
        let (next, end) = match (keys.iter().min().zip(keys.iter().max()), access.keys()) {
            (Some((first, last)), _) => (Some(first.clone()), successor(last)),
            (None, Some(own)) => {
                let own = own.range(KeyKind::Txn);
                (own.map(|own| own.start().clone()), own.map(end_key).unwrap_or_default())
            }
            (None, None) => (Some(Bytes::new()), Bytes::new()),
        };
        let context = Context { write_tag: None, ..context };
        LockSearch { context, txns: txns.into_iter().collect(), next, end }
    }
}

/// The locks that a read has met or listed.
fn locks_of(reply: &Reply) -> Vec<&LockInfo> {
    let (error, pairs) = match reply {
        Reply::ScanLock(listed) => return listed.locks.iter().collect(),
        Reply::Call(run) => {
            return run.errors.iter().filter_map(|it| it.locked.as_deref()).collect();
        }
        Reply::Get(read) => (&read.error, &[][..]),
        Reply::BatchGet(read) => (&read.error, &read.pairs[..]),
        Reply::Scan(read) => (&read.error, &read.pairs[..]),
        _ => return Vec::new(),
    };
    let errors = pairs.iter().filter_map(|pair| pair.error.as_ref()).chain(error);
    errors.filter_map(|error| error.locked.as_deref()).collect()
}

fn crc_of(bytes: &[u8]) -> u64 {
    let mut digest = crc64fast::Digest::new();
    digest.write(bytes);
    digest.sum64()
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Removes other tenants' keys from a deadlock report, because a cycle of waits may include them.
fn hide_foreign_keys(deadlock: &mut Deadlock, own: &KeyScope) {
    let waits = deadlock.wait_chain.iter_mut().map(|wait| (&mut wait.key, &mut wait.key_hash));
    for (key, hash) in waits.chain([(&mut deadlock.deadlock_key, &mut deadlock.deadlock_key_hash)])
    {
        if !own.contains(KeyKind::Txn, key) {
            (*key, *hash) = (Bytes::new(), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_rpc::proto::deadlock::WaitForEntry;

    use super::*;

    #[test]
    fn the_report_of_a_deadlock_names_no_foreign_key() {
        let wait = |key: &'static str, key_hash| WaitForEntry {
            key: key.into(),
            key_hash,
            ..Default::default()
        };
        let mut deadlock = Deadlock {
            wait_chain: vec![wait("b/1", 7), wait("a/1", 8)],
            deadlock_key: "b/1".into(),
            deadlock_key_hash: 7,
            ..Default::default()
        };
        hide_foreign_keys(&mut deadlock, &KeyScope::of_prefix(b"a/"));
        let wait_chain = vec![wait("", 0), wait("a/1", 8)];
        assert_eq!(deadlock, Deadlock { wait_chain, ..Default::default() });
    }
}
