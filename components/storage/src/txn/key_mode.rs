//! The key-mode check: no key is both raw and transactional.
//!
//! The two kinds share no column family, so neither can corrupt the other. But a client that mixes
//! them up would find nothing, or write a value that its readers never see. So it gets an error.
//!
//! In API version 2, the first byte of a key says which kind it is. In version 1 only the data
//! does, and a store checks the data that it holds itself. The raw and the transactional form of a
//! key usually lie in the same region, where concurrent writes of the two kinds exclude each other:
//! see `raw_writes`.
//!
//! The keys of keyspaces and of etcd's API are exempt. A plain raw key with the same bytes must
//! neither block such a key nor reveal that it exists.
//!
//! If the two forms lie in different regions, a key may end up with a value of each kind. So a
//! delete is refused only if it would remove nothing. Otherwise such a key could never be removed.

use std::time::Duration;

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::{Cf, KvSnapshot};
use esker_model::limits::KEYS_TOP;
use esker_model::timestamp::MAX_PHYSICAL;
use esker_model::{KeyRange, Timestamp, memcomparable};
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_raftstore::raw_value::StoredValue;
use esker_raftstore::state::bounds;
use esker_raftstore::{RequestContext, RequestError};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::key::{self, Key, raw_key_error};
use super::latches;
use super::ranges::Tombstones;
use super::raw_writes::{MAX_KEYS_LOOKED_UP, RawWrite};
use super::reader::{Outcome, Reader};
use super::record::LockKind;
use super::scheduler::Needs;
use crate::keys::KeyLayout;
use crate::target::Target;
use crate::{Storage, StorageError};

/// The first byte of transactional keys in API version 2.
const TRANSACTIONAL_SPACE: u8 = b'x';

/// How often a command checks for the end of a raw write from before the store's first transaction.
const EARLY_WRITE_POLL_INTERVAL: Duration = Duration::from_millis(1);

fn txn_key_error(key: &[u8]) -> StorageError {
    StorageError::Refused(format!(
        "key {} belongs to transactions: use a transaction for it",
        display_key(key)
    ))
}

fn has_raw_value(reader: Reader<'_>, key: &Key, now_s: u64) -> Result<bool, StorageError> {
    let is_live = |stored: &[u8]| StoredValue::read(stored).is_ok_and(|value| value.is_live(now_s));
    Ok(reader.0.get_with(Cf::Default, &key.plain, is_live)? == Some(true))
}

/// A value that expires counts until the second after that, by the store's clock.
fn has_transactional_value(
    reader: Reader<'_>,
    key: &Key,
    now_s: u64,
) -> Result<bool, StorageError> {
    let now = Timestamp::new(now_s.saturating_mul(1_000).min(MAX_PHYSICAL), 0);
    Ok(reader.versions(key, Timestamp::MAX).next_put(now)?.is_some())
}

/// The first key in this stored range that has a committed value, and that no transaction is
/// deleting. The locks of a committed deletion may remain after its commit.
fn first_txn_key(
    view: &KvSnapshot,
    range: &KeyRange,
    now_s: u64,
) -> Result<Option<Bytes>, StorageError> {
    let ((start, end), reader) = (bounds(range), Reader::new(view));
    let mut records = view.iter_uncached(Cf::Write, start, end);
    let mut tombstones = Tombstones::new(reader);
    records.seek_to_first();
    while records.valid()? {
        let key = Key::of_stored(key::parts(records.key())?.0)?;
        if let Some(dead) = tombstones.dead_span(&key.stored, Timestamp::MAX)? {
            let Some(end) = dead.end() else { break };
            records.seek(end);
            continue;
        }
        if has_transactional_value(reader, &key, now_s)?
            && reader.lock(&key)?.is_none_or(|lock| lock.kind != LockKind::Delete)
        {
            return Ok(Some(key.plain));
        }
        records.seek(&key.at(Timestamp::ZERO));
    }
    Ok(None)
}

/// Checks that a key of a transaction has no raw value.
pub(super) fn check_not_raw(reader: Reader<'_>, key: &Key, now_s: u64) -> Result<(), StorageError> {
    if has_raw_value(reader, key, now_s)? { Err(raw_key_error(&key.plain)) } else { Ok(()) }
}

/// Checks that the transaction of `start_ts` does not delete a key that has only a raw value.
pub(super) fn check_delete(
    reader: Reader<'_>,
    key: &Key,
    start_ts: Timestamp,
    now_s: u64,
) -> Result<(), StorageError> {
    if !has_raw_value(reader, key, now_s)? || has_transactional_value(reader, key, now_s)? {
        return Ok(());
    }
    match reader.outcome(key, start_ts)? {
        // An earlier attempt has removed the value. An error would tell the client that the
        // transaction has failed.
        Outcome::Committed(_) => Ok(()),
        _ => Err(raw_key_error(&key.plain)),
    }
}

impl Storage {
    /// Blocks transaction commands on these encoded keys until the result is dropped.
    pub(crate) async fn hold_latches(&self, keys: &[Bytes]) -> Option<oneshot::Sender<()>> {
        if keys.is_empty() {
            return None;
        }
        let hashes = keys.iter().map(|key| latches::hash(key)).collect();
        let ((acquired, is_acquired), (release, released)) =
            (oneshot::channel(), oneshot::channel());
        let transactions = self.shared.transactions.clone();
        // Wait in a separate task, because a wait for latches must run to completion and the caller
        // may be cancelled.
        tokio::spawn(metrics::scoped(async move {
            let _held = transactions.scheduler.latches.acquire(hashes).await;
            let _ = acquired.send(());
            let _ = released.await;
        }));
        is_acquired.await.ok().map(|()| release)
    }

    /// Checks the keys of a raw write as [`check_raw_keys`](Self::check_raw_keys) does, and keeps transactions from
    /// locking them until the result is dropped.
    pub(crate) async fn begin_raw_write(
        &self,
        cf: Cf,
        target: &Target,
        keys: &[Bytes],
    ) -> Result<Option<RawWrite>, StorageError> {
        let txn = self.txn();
        if cf != Cf::Default || target.layout == KeyLayout::Memcomparable {
            return self.check_raw_keys(cf, target.layout, keys.iter()).map(|()| None);
        }
        let keys = &keys[..keys.len().min(MAX_KEYS_LOOKED_UP)];
        if !txn.is_used() {
            let write = txn.raw_writes.register_early(keys.iter());
            // Check again after registering: a store's first command marks the store as used before
            // it looks for raw writes.
            if !txn.is_used() {
                return Ok(Some(write));
            }
        }
        let write = txn.raw_writes.register(keys.iter());
        let is_latched = keys
            .iter()
            .any(|key| txn.scheduler.latches.is_held(latches::hash(&memcomparable::encode(key))));
        let write = if is_latched {
            // The holder of a latch may be waiting for this registration to end.
            drop(write);
            Box::pin(self.register_under_latches(*target, keys)).await?
        } else {
            write
        };
        if !self.store().holds_lease(target.region) {
            // After a linearizable read, the engine has the writes of earlier leaders.
            let context = RequestContext { replica_read: false, tag: None, ..target.context };
            Box::pin(self.view(Target { context, ..*target })).await?;
        }
        self.check_raw_keys(cf, target.layout, keys.iter())?;
        Ok(Some(write))
    }

    /// Registers a raw write once it holds its keys' latches. The wait counts against the memory
    /// quota of commands.
    async fn register_under_latches(
        &self,
        target: Target,
        plain: &[Bytes],
    ) -> Result<RawWrite, RequestError> {
        let key =
            |plain: &Bytes| Key { plain: plain.clone(), stored: memcomparable::encode(plain) };
        let keys: Vec<Key> = plain.iter().map(key).collect();
        let permit = self.reserve_command(target, &keys, Needs::default()).await?;
        let (transactions, (registered, write)) =
            (self.shared.transactions.clone(), oneshot::channel());
        // Use a separate task. The caller may be cancelled, or stop polling while its client does
        // not read, and must not keep the latches then.
        tokio::spawn(metrics::scoped(async move {
            let hashes = keys.iter().map(|key| latches::hash(&key.stored)).collect();
            let Ok(_held) = transactions.scheduler.latch(hashes, permit.bytes()).await else {
                return;
            };
            let write = transactions.raw_writes.register(keys.iter().map(|key| &key.plain));
            let _ = registered.send(write);
            drop(permit);
        }));
        let write = timeout(RETRY_TIMEOUT, write).await.ok().and_then(Result::ok);
        write.ok_or_else(|| RequestError::ServerIsBusy {
            reason: "a command of a transaction on the same key is in flight".into(),
        })
    }

    /// Waits for the raw writes of these keys that are in flight. The caller holds the keys' latches.
    pub(super) async fn await_raw_writes(&self, keys: &[Key]) -> Result<(), RequestError> {
        let raw_writes = &self.txn().raw_writes;
        for key in keys {
            let drained = raw_writes.drained(&key.plain);
            if drained.is_none() && !raw_writes.has_early(&key.plain) {
                continue;
            }
            let ended = async {
                if let Some(drained) = drained {
                    let _ = drained.await;
                }
                while raw_writes.has_early(&key.plain) {
                    sleep(EARLY_WRITE_POLL_INTERVAL).await;
                }
            };
            if Box::pin(timeout(RETRY_TIMEOUT, ended)).await.is_err() {
                let reason = format!("a raw write of key {} is in flight", display_key(&key.plain));
                return Err(RequestError::ServerIsBusy { reason });
            }
        }
        Ok(())
    }

    /// Checks that no transaction has locked these keys of a raw request, or given them a value.
    pub(crate) fn check_raw_keys<'a>(
        &self,
        cf: Cf,
        layout: KeyLayout,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<(), StorageError> {
        self.check_raw_keys_except(cf, layout, keys, |_, _| Ok(false))
    }

    /// Like `check_raw_keys`, for keys that are being deleted. A key with a raw value passes.
    pub(crate) fn check_raw_deletes(
        &self,
        cf: Cf,
        layout: KeyLayout,
        keys: &[Bytes],
    ) -> Result<(), StorageError> {
        let passes = |reader: Reader<'_>, key: &Key| has_raw_value(reader, key, self.now_s());
        self.check_raw_keys_except(cf, layout, keys.iter(), passes)
    }

    /// Checks that no transactional key with a value lies in a range of raw keys that is to be deleted.
    pub(crate) async fn check_raw_range(
        &self,
        cf: Cf,
        target: Target,
        range: &KeyRange,
    ) -> Result<(), StorageError> {
        if cf != Cf::Default || target.layout == KeyLayout::Memcomparable {
            return Ok(());
        }
        let end = range.end().filter(|end| end[..] < KEYS_TOP[..]).cloned().unwrap_or_default();
        let Some(stored) = key::range(range.start(), &end) else { return Ok(()) };
        match self.find_txn_key(target, stored).await? {
            Some(key) => Err(txn_key_error(&key)),
            None => Ok(()),
        }
    }

    /// The first transactional key with a value in this stored range, among the keys that the
    /// caller owns and this store holds. The search is linearizable for the target's region. It
    /// does not start the background work for transactions.
    pub(super) async fn find_txn_key(
        &self,
        target: Target,
        stored: KeyRange,
    ) -> Result<Option<Bytes>, StorageError> {
        let context = RequestContext { replica_read: false, tag: None, ..target.context };
        let view = self.view(Target { context, ..target }).await?.uncounted().clone();
        if !self.detect_transactions() {
            return Ok(None);
        }
        let (parts, now_s) = (self.own_txn_parts(Some(&stored)), self.now_s());
        let find = move || {
            parts.iter().find_map(|part| first_txn_key(&view, part, now_s).transpose()).transpose()
        };
        self.read_long(target.region, find).await
    }

    fn check_raw_keys_except<'a>(
        &self,
        cf: Cf,
        layout: KeyLayout,
        mut keys: impl Iterator<Item = &'a Bytes>,
        passes: impl Fn(Reader<'_>, &Key) -> Result<bool, StorageError>,
    ) -> Result<(), StorageError> {
        // A client that names another column family is not confusing raw and transactional keys.
        if cf != Cf::Default {
            return Ok(());
        }
        if layout == KeyLayout::Memcomparable {
            let other = keys.find(|key| key.first() == Some(&TRANSACTIONAL_SPACE));
            return other.map_or(Ok(()), |key| Err(txn_key_error(key)));
        }
        if !self.txn().is_used() {
            return Ok(());
        }
        let view = self.store().engine().snapshot();
        for plain in keys.take(MAX_KEYS_LOOKED_UP).filter(|key| self.owns_txn_key(key)) {
            let (reader, key) = (
                Reader::new(&view),
                Key { plain: plain.clone(), stored: memcomparable::encode(plain) },
            );
            let is_taken = reader.lock(&key)?.is_some()
                || has_transactional_value(reader, &key, self.now_s())?;
            if is_taken && !passes(reader, &key)? {
                return Err(txn_key_error(plain));
            }
        }
        Ok(())
    }
}
