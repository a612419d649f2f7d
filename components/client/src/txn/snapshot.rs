//! Snapshot reads: gets and scans at one timestamp.
//!
//! A lock older than the timestamp may become a version that the read must see. So the read finds
//! the status of the lock's transaction, passes that to the store in the request's context, and
//! retries.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::proto::kvrpcpb::{
    BatchGetRequest, Context, GetRequest, IsolationLevel, KeyError, LockInfo, ScanRequest,
};
use tonic::async_trait;

use super::gc::holds::Hold;
use super::read_set::FirstExpiry;
use super::resolve::{LockWaiter, Purpose, TxnStatus};
use super::{TxnClient, failure};
use crate::error::ClientError;
use crate::kv::{
    At, Cursor, MAX_PAGE_BYTES, Pair, RegionRequest, Route, is_last_page, scan_bounds, unread_keys,
};
use crate::range::{IntoKeyRange, between, owned};
use crate::scan::{Page, PageRequest, Scan, Source};

/// The most resolved transactions that one read reports to the stores, and the most bytes of their
/// primary keys. At either limit the list starts over.
const MAX_RESOLVED_TXNS: usize = 1024;
const MAX_PRIMARY_BYTES: usize = 1 << 20;

/// A stale read whose timestamp is this old by the local clock assumes that placement has passed
/// it.
const MIN_STALE_AGE: Duration = Duration::from_secs(1);

/// A consistent view of all transactional keys at one timestamp. Cheap to clone.
///
/// Automatic garbage collection does not pass a snapshot while it or a clone exists, so drop it when
/// it is no longer needed. A safe point that is moved explicitly does pass it. Reads then fail with
/// [`ClientError::TxnRefused`].
///
/// Placement learns of a snapshot up to 1.5 s after it is taken.
/// If its timestamp is already about `gc-life-time` old, collection can pass it in that time, so
/// set a barrier first.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) client: TxnClient,
    at: Timestamp,
    stale: bool,
    on_followers: bool,
    isolation: IsolationLevel,
    /// The start and the primary key of a transaction whose locks all reads pass.
    ignored: Option<Arc<(u64, Bytes)>>,
    _hold: Arc<Hold>,
}

impl Snapshot {
    pub(super) fn new(client: TxnClient, at: Timestamp) -> Self {
        let _hold = Arc::new(client.holds.take(at, client.kv.placement()));
        Snapshot {
            client,
            at,
            stale: false,
            on_followers: false,
            isolation: IsolationLevel::Si,
            ignored: None,
            _hold,
        }
    }

    /// The snapshot's timestamp.
    pub fn timestamp(&self) -> Timestamp {
        self.at
    }

    /// Reads from any replica, without asking the leader. This works for timestamps that are some
    /// seconds old. If a replica has not reached the timestamp, the read falls back to the leader,
    /// so the results are the same.
    #[must_use]
    pub fn stale(self) -> Self {
        Snapshot { stale: true, ..self }
    }

    /// Reads from followers, which ask their leader only for the log index that they must have
    /// applied. If a follower fails, the read falls back to the leader.
    #[must_use]
    pub fn on_followers(self) -> Self {
        Snapshot { on_followers: true, ..self }
    }

    /// Makes reads ignore all locks, so that they never wait. They may then see part of a
    /// transaction, and may miss one whose commit has returned but whose second phase is still in
    /// flight.
    #[must_use]
    pub fn read_committed(self) -> Self {
        Snapshot { isolation: IsolationLevel::Rc, ..self }
    }

    /// Makes reads pass the locks of one transaction, which is the caller's own.
    pub(super) fn ignoring(self, start: Timestamp, primary: Bytes) -> Self {
        Snapshot { ignored: Some(Arc::new((start.0, primary))), ..self }
    }

    /// A key's value; `None` if there is none. A value may be empty.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ClientError> {
        let key = owned(key);
        let operation = self.client.kv.operation().named("snapshot.get", &key);
        operation.run(self.read_key(key, &mut FirstExpiry::default())).await
    }

    pub(super) async fn read_key(
        &self,
        key: Bytes,
        expiry: &mut FirstExpiry,
    ) -> Result<Option<Bytes>, ClientError> {
        self.sync_with_oracle().await?;
        let mut read = Read::new(self, GetRequest::CALL);
        loop {
            let request = |_: &Route| GetRequest {
                context: Some(read.context()),
                key: key.clone(),
                version: self.at.0,
                ..Default::default()
            };
            let (_, response) = self.client.kv.call_region_at(At::Key, &key, request).await?;
            let Some(error) = response.error else {
                expiry.note(&key, response.expires_at);
                return Ok((!response.not_found).then_some(response.value));
            };
            read.note_lock(&key, *error)?;
            read.resolve_pending_locks().await?;
        }
    }

    /// The pairs of the keys that exist, in key order and without duplicates.
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Pair>, ClientError> {
        let keys = keys.into_iter().map(owned).collect();
        let operation = self.client.kv.operation().named("snapshot.batch_get", &[]);
        operation.run(self.read_keys(keys, &mut FirstExpiry::default())).await
    }

    pub(super) async fn read_keys(
        &self,
        mut left: Vec<Bytes>,
        expiry: &mut FirstExpiry,
    ) -> Result<Vec<Pair>, ClientError> {
        left.sort_unstable();
        left.dedup();
        let mut pairs = Vec::with_capacity(left.len());
        self.sync_with_oracle().await?;
        let mut read = Read::new(self, BatchGetRequest::CALL);
        while !left.is_empty() {
            let request = |keys| BatchGetRequest {
                context: Some(read.context()),
                keys,
                version: self.at.0,
                max_bytes: MAX_PAGE_BYTES,
                ..Default::default()
            };
            let responses = self.client.for_keys(std::mem::take(&mut left), request).await?;
            let before = pairs.len();
            for (keys, response) in responses {
                // With this error the keys were not read, so they must not be reported as missing
                // (tikv#9069).
                if let Some(error) = response.error {
                    read.note_lock(&keys[0], *error)?;
                    left.extend(keys);
                    continue;
                }
                left.extend_from_slice(unread_keys(&keys, &response.pairs));
                for pair in response.pairs {
                    expiry.note(&pair.key, pair.expires_at);
                    match pair.error {
                        Some(error) => left.push(read.note_lock(&keys[0], *error)?),
                        None => pairs.push((pair.key, pair.value)),
                    }
                }
            }
            if pairs.len() > before {
                read.waiter = None;
            }
            read.resolve_pending_locks().await?;
        }
        pairs.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Ok(pairs)
    }

    /// The pairs of a range, as a stream. It keeps the snapshot alive.
    pub fn range(&self, range: impl IntoKeyRange) -> Scan {
        Scan::new(&self.client.kv, range, self.pages())
    }

    /// Short for `range(from..to).limit(limit).to_vec()`, except that an empty `to` is no bound.
    pub async fn scan(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.range(between(from, to)).limit(limit as usize).to_vec().await
    }

    /// As [`scan`](Self::scan), from below `from` down to `to`.
    pub async fn scan_reverse(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.range(between(to, from)).rev().limit(limit as usize).to_vec().await
    }

    /// The source of one scan's pages.
    pub(crate) fn pages(&self) -> Pages {
        Pages { snapshot: self.clone(), known: KnownTxns::default(), expiries: Vec::new() }
    }

    pub(super) async fn sync_with_oracle(&self) -> Result<(), ClientError> {
        // A closed timestamp was issued by placement, so it needs no check there. A recent
        // timestamp is read at the leader.
        let at = UNIX_EPOCH + Duration::from_millis(self.at.physical());
        if !self.stale || at + MIN_STALE_AGE > SystemTime::now() {
            self.client.sync_with_oracle(self.at).await?;
        }
        Ok(())
    }
}

/// The pages of one scan of a snapshot.
pub(crate) struct Pages {
    snapshot: Snapshot,
    /// Kept between pages, because a large transaction has locks in many of them.
    known: KnownTxns,
    /// The pairs of the last page that expire: the index of each, and its timestamp.
    pub(crate) expiries: Vec<(usize, Timestamp)>,
}

#[async_trait]
impl Source for Pages {
    async fn read(&mut self, request: PageRequest) -> Result<Page, ClientError> {
        let PageRequest { range, reverse, limit, keys_only } = request;
        let (snapshot, kv) = (&self.snapshot, &self.snapshot.client.kv);
        snapshot.sync_with_oracle().await?;
        let mut read = Read::new(snapshot, ScanRequest::CALL);
        read.known = std::mem::take(&mut self.known);
        self.expiries.clear();
        let (mut cursor, mut pairs) = (Cursor::new(range, reverse), Vec::<Pair>::new());
        while pairs.is_empty() {
            let make = |left: &KeyRange, _: &Route| {
                let (start_key, end_key) = scan_bounds(left, reverse);
                ScanRequest {
                    context: Some(read.context()),
                    start_key,
                    end_key,
                    reverse,
                    limit,
                    max_bytes: MAX_PAGE_BYTES,
                    key_only: keys_only,
                    version: snapshot.at.0,
                    ..Default::default()
                }
            };
            let Some((route, response)) = cursor.next_page(kv, make).await? else { break };
            let is_last = is_last_page(&response.pairs, limit);
            if let Some(error) = response.error {
                read.note_lock(cursor.start(), *error)?;
            }
            pairs.reserve(response.pairs.len());
            for pair in response.pairs {
                match pair.error {
                    Some(error) => _ = read.note_lock(cursor.start(), *error)?,
                    // Pairs after a lock are dropped, and read again together with the locked key.
                    None if read.locks.is_empty() => {
                        if pair.expires_at != 0 {
                            self.expiries.push((pairs.len(), Timestamp(pair.expires_at)));
                        }
                        pairs.push((pair.key, pair.value));
                    }
                    None => {}
                }
            }
            if is_last && read.locks.is_empty() {
                cursor.pass_region::<ScanRequest>(kv, &route);
                read.waiter = None;
            } else if let Some((last, _)) = pairs.last() {
                // The caller may stop before a lock, so only the page that begins there waits for it.
                cursor.pass_key(last);
            } else {
                read.resolve_pending_locks().await?;
            }
        }
        self.known = read.known;
        Ok(Page { pairs, rest: cursor.left })
    }
}

/// The transactions that a read may ignore, and those that it must see. Each is identified by its
/// start timestamp and its primary key, because a tenant can copy another's timestamp.
#[derive(Default)]
struct KnownTxns {
    unseen: Vec<(u64, Bytes)>,
    seen: Vec<(u64, Bytes)>,
}

/// One read, and the locks that block it.
pub(super) struct Read<'a> {
    snapshot: &'a Snapshot,
    call: &'static str,
    known: KnownTxns,
    locks: Vec<LockInfo>,
    /// Created when the read meets its first lock.
    pub(super) waiter: Option<LockWaiter>,
}

impl<'a> Read<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, call: &'static str) -> Self {
        let (known, locks) = Default::default();
        Read { snapshot, call, known, locks, waiter: None }
    }

    pub(super) fn context(&self) -> Context {
        let KnownTxns { unseen, seen } = &self.known;
        let unseen = || self.snapshot.ignored.as_deref().into_iter().chain(unseen);
        Context {
            stale_read: self.snapshot.stale,
            replica_read: self.snapshot.on_followers,
            isolation_level: self.snapshot.isolation.into(),
            resolved_locks: unseen().map(|(start_ts, _)| *start_ts).collect(),
            committed_locks: seen.iter().map(|(start_ts, _)| *start_ts).collect(),
            lock_primaries: unseen().chain(seen).map(|it| it.1.clone()).collect(),
            ..Default::default()
        }
    }

    /// Notes a lock and returns its key. Any other error ends the read.
    pub(super) fn note_lock(
        &mut self,
        asked: &[u8],
        mut error: KeyError,
    ) -> Result<Bytes, ClientError> {
        let Some(lock) = error.locked.take() else { return Err(failure(self.call, asked, error)) };
        let key = lock.key.clone();
        self.locks.push(*lock);
        Ok(key)
    }

    /// Waits until it is worth reading the locked keys again.
    pub(super) async fn resolve_pending_locks(&mut self) -> Result<(), ClientError> {
        // Boxed, because this rare and large future would otherwise enlarge that of every read.
        match self.locks.first().cloned() {
            Some(first) => Box::pin(self.resolve_and_wait(first)).await,
            None => Ok(()),
        }
    }

    async fn resolve_and_wait(&mut self, first: LockInfo) -> Result<(), ClientError> {
        let Snapshot { client, at, .. } = self.snapshot;
        let waiter =
            self.waiter.get_or_insert_with(|| LockWaiter::new(&client.kv, client.kv.deadline));
        let KnownTxns { unseen, seen } = &mut self.known;
        let bytes: usize = unseen.iter().chain(&*seen).map(|(_, primary)| primary.len()).sum();
        if unseen.len() + seen.len() >= MAX_RESOLVED_TXNS || bytes >= MAX_PRIMARY_BYTES {
            unseen.clear();
            seen.clear();
        }
        let mut made_progress = true;
        for resolution in
            client.resolve(std::mem::take(&mut self.locks), Purpose::Read(*at)).await?
        {
            let list = match resolution.txn_status {
                TxnStatus::Committed(commit) if commit <= *at => &mut *seen,
                TxnStatus::Committed(_) | TxnStatus::RolledBack | TxnStatus::Later => &mut *unseen,
                TxnStatus::Alive | TxnStatus::Unlocked => {
                    made_progress = false;
                    continue;
                }
            };
            // A lock that is still in a store's memory blocks a read whatever the context says.
            let txn = (resolution.lock.lock_version, resolution.lock.primary_lock);
            if list.contains(&txn) {
                made_progress = false;
            } else {
                list.push(txn);
            }
        }
        if made_progress { waiter.check(&first) } else { waiter.pause(&first).await }
    }
}
