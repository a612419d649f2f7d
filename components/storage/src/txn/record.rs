//! Locks and versions, and their stored forms. Each stored form begins with a format number.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use esker_common::text::display_key;
use esker_model::Timestamp;
use esker_model::operand::Operand;
use esker_model::timestamp::MAX_PHYSICAL;
use esker_rpc::proto::kvrpcpb::{LockInfo, Op};
use prost::Message;

use super::operands::{SharedLock, StoredOperand, StoredSharedLock};
use crate::StorageError;

/// The format number. It differs from those of raw values, which begin with 0 or 1.
const FORMAT: u8 = 0x80;

/// A value up to this size is stored inside its lock and its version. It is then written twice, but
/// read with one lookup instead of two.
pub(super) const MAX_SHORT_VALUE_BYTES: usize = 2 << 10;

/// The maximum secondaries that an error lists. These are the default limits of async commit in
/// client-go and in Esker's client.
const MAX_BRIEF_SECONDARIES: usize = 256;
const MAX_BRIEF_SECONDARY_BYTES: usize = 4 << 10;

/// What a lock is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockKind {
    Put = 1,
    Delete = 2,
    /// Prewritten, but changes no data.
    Lock = 3,
    /// Not prewritten yet.
    Pessimistic = 4,
}

/// The stored kind of a [`SharedLock`]. A release that does not know it refuses the record.
const SHARED_KIND: u32 = 5;

/// The claim of one transaction on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lock {
    pub kind: LockKind,
    /// The key that decides the transaction's outcome, in the client's form.
    pub primary: Bytes,
    pub start_ts: Timestamp,
    /// Milliseconds from the start timestamp until others may roll the transaction back.
    pub ttl_ms: u64,
    /// Zero in an optimistic transaction.
    pub for_update_ts: Timestamp,
    pub txn_size: u64,
    /// The minimum commit timestamp. It is zero if the client would not retry its commit with a
    /// later one.
    pub min_commit_ts: Timestamp,
    /// Whether this is an async commit, which is committed once all its locks are written.
    pub is_async: bool,
    /// The transaction's other keys. Only the primary lock of an async commit has them.
    pub secondaries: Vec<Bytes>,
    pub short_value: Option<Bytes>,
    /// The value expires this many milliseconds after the commit timestamp.
    pub value_ttl_ms: Option<u64>,
    /// A pessimistic lock that was taken although the key has a version after the request's timestamp.
    pub with_conflict: bool,
    /// Whether readers must wait for the transaction, instead of raising `min_commit_ts`.
    pub is_pinned: bool,
    /// Of a put: the operands that it has instead of a value. Such a lock is an entry of a shared lock.
    pub operands: Vec<Operand>,
    /// Whether the operands have replaced a pessimistic lock, and so keep out other operands.
    pub is_exclusive: bool,
    /// The key's shared lock, if this lock stands for it: see [`SharedLock::into_lock`].
    pub shared: Option<Arc<SharedLock>>,
}

/// The stored form of a [`Lock`], after the format number. It evolves only by adding fields.
#[derive(Message)]
pub(super) struct StoredLock {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(bytes = "bytes", tag = "2")]
    primary: Bytes,
    #[prost(fixed64, tag = "3")]
    start_ts: u64,
    #[prost(uint64, tag = "4")]
    ttl_ms: u64,
    #[prost(fixed64, tag = "5")]
    for_update_ts: u64,
    #[prost(uint64, tag = "6")]
    txn_size: u64,
    #[prost(fixed64, tag = "7")]
    min_commit_ts: u64,
    #[prost(bool, tag = "8")]
    is_async: bool,
    #[prost(bytes = "bytes", repeated, tag = "9")]
    secondaries: Vec<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "10")]
    short_value: Option<Bytes>,
    #[prost(bool, tag = "11")]
    with_conflict: bool,
    #[prost(uint64, optional, tag = "15")]
    value_ttl_ms: Option<u64>,
    #[prost(bool, tag = "20")]
    is_pinned: bool,
    #[prost(message, repeated, tag = "21")]
    operands: Vec<StoredOperand>,
    #[prost(bool, tag = "22")]
    is_exclusive: bool,
    /// With [`SHARED_KIND`], the only other field.
    #[prost(message, optional, tag = "23")]
    shared: Option<StoredSharedLock>,
}

impl Lock {
    /// A lock with all optional fields unset.
    pub fn new(kind: LockKind, primary: Bytes, start_ts: Timestamp, ttl_ms: u64) -> Lock {
        Lock {
            kind,
            primary,
            start_ts,
            ttl_ms,
            for_update_ts: Timestamp::ZERO,
            txn_size: 0,
            min_commit_ts: Timestamp::ZERO,
            is_async: false,
            secondaries: Vec::new(),
            short_value: None,
            value_ttl_ms: None,
            with_conflict: false,
            is_pinned: false,
            operands: Vec::new(),
            is_exclusive: false,
            shared: None,
        }
    }

    /// The locks of the undecided transactions: this one, or the entries of the shared lock for which
    /// it stands.
    pub fn holders(&self) -> impl Iterator<Item = &Lock> {
        let entries = self.shared.iter().flat_map(|shared| shared.holders());
        entries.chain(self.shared.is_none().then_some(self))
    }

    /// The lowest timestamp at which the lock can commit.
    pub fn lowest_commit_ts(&self) -> Timestamp {
        self.min_commit_ts.max(self.start_ts.next())
    }

    pub fn is_pessimistic(&self) -> bool {
        self.kind == LockKind::Pessimistic
    }

    /// Whether its commit changes what readers see.
    pub fn changes_data(&self) -> bool {
        matches!(self.kind, LockKind::Put | LockKind::Delete)
    }

    /// When its value expires, if it commits at `commit_ts`.
    pub fn value_expires_at(&self, commit_ts: Timestamp) -> Option<Timestamp> {
        let at_ms = commit_ts.physical().saturating_add(self.value_ttl_ms?);
        Some(Timestamp::new(at_ms.min(MAX_PHYSICAL), 0))
    }

    pub fn has_long_value(&self) -> bool {
        self.kind == LockKind::Put && self.short_value.is_none() && self.operands.is_empty()
    }

    /// Whether the lock has expired, comparing only milliseconds. At [`Timestamp::MAX`], every lock
    /// has.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        now == Timestamp::MAX
            || self.start_ts.physical().saturating_add(self.ttl_ms) < now.physical()
    }

    pub fn op(&self) -> Op {
        match self.kind {
            LockKind::Put => Op::Put,
            LockKind::Delete => Op::Del,
            LockKind::Lock => Op::Lock,
            LockKind::Pessimistic => Op::PessimisticLock,
        }
    }

    /// The lock's wire form, on the client's key `key`.
    pub fn info(&self, key: &Bytes) -> LockInfo {
        self.info_with(key, &self.secondaries)
    }

    /// The lock's wire form for an error. An error has no memory permit, so this omits a long list
    /// of secondaries. A resolver gets them from `CheckTxnStatus`.
    pub fn brief_info(&self, key: &Bytes) -> LockInfo {
        let bytes: usize = self.secondaries.iter().map(Bytes::len).sum();
        let is_short =
            self.secondaries.len() <= MAX_BRIEF_SECONDARIES && bytes <= MAX_BRIEF_SECONDARY_BYTES;
        self.info_with(key, if is_short { &self.secondaries } else { &[] })
    }

    fn info_with(&self, key: &Bytes, secondaries: &[Bytes]) -> LockInfo {
        // Copy the keys, because the fields of a decoded lock share one buffer with its value.
        let own = |part: &Bytes| Bytes::copy_from_slice(part);
        LockInfo {
            primary_lock: own(&self.primary),
            lock_version: self.start_ts.0,
            key: key.clone(),
            lock_ttl: self.ttl_ms,
            txn_size: self.txn_size,
            lock_type: self.op().into(),
            lock_for_update_ts: self.for_update_ts.0,
            use_async_commit: self.is_async,
            min_commit_ts: self.min_commit_ts.0,
            secondaries: secondaries.iter().map(own).collect(),
            ..LockInfo::default()
        }
    }

    pub fn into_stored(self) -> StoredLock {
        if let Some(shared) = self.shared {
            let shared = Some(Arc::unwrap_or_clone(shared).into_stored());
            return StoredLock { kind: SHARED_KIND, shared, ..StoredLock::default() };
        }
        StoredLock {
            kind: self.kind as u32,
            primary: self.primary,
            start_ts: self.start_ts.0,
            ttl_ms: self.ttl_ms,
            for_update_ts: self.for_update_ts.0,
            txn_size: self.txn_size,
            min_commit_ts: self.min_commit_ts.0,
            is_async: self.is_async,
            secondaries: self.secondaries,
            short_value: self.short_value,
            value_ttl_ms: self.value_ttl_ms,
            with_conflict: self.with_conflict,
            is_pinned: self.is_pinned,
            operands: self.operands.into_iter().map(StoredOperand::of).collect(),
            is_exclusive: self.is_exclusive,
            shared: None,
        }
    }

    pub fn encode(self) -> Bytes {
        let stored = self.into_stored();
        let mut out = Vec::with_capacity(1 + stored.encoded_len());
        out.push(FORMAT);
        stored.encode(&mut out).expect("a buffer that grows is never full");
        out.into()
    }

    /// The lock that is stored under `key`.
    pub fn decode(key: &[u8], stored: &[u8]) -> Result<Lock, StorageError> {
        let corrupt = || malformed("lock", key);
        let message = stored.strip_prefix(&[FORMAT]).ok_or_else(corrupt)?;
        let stored = StoredLock::decode(Bytes::copy_from_slice(message)).map_err(|_| corrupt())?;
        Lock::from_stored(stored).ok_or_else(corrupt)
    }

    /// `None` if the stored lock is malformed.
    pub fn from_stored(stored: StoredLock) -> Option<Lock> {
        if stored.kind == SHARED_KIND {
            return Arc::new(SharedLock::from_stored(stored.shared?)?).into_lock();
        }
        let kinds = [LockKind::Put, LockKind::Delete, LockKind::Lock, LockKind::Pessimistic];
        Some(Lock {
            kind: kinds.into_iter().find(|kind| *kind as u32 == stored.kind)?,
            primary: stored.primary,
            start_ts: Timestamp(stored.start_ts),
            ttl_ms: stored.ttl_ms,
            for_update_ts: Timestamp(stored.for_update_ts),
            txn_size: stored.txn_size,
            min_commit_ts: Timestamp(stored.min_commit_ts),
            is_async: stored.is_async,
            secondaries: stored.secondaries,
            short_value: stored.short_value,
            value_ttl_ms: stored.value_ttl_ms,
            with_conflict: stored.with_conflict,
            is_pinned: stored.is_pinned,
            operands: stored.operands.iter().map(StoredOperand::operand).collect::<Option<_>>()?,
            is_exclusive: stored.is_exclusive,
            shared: None,
        })
    }
}

/// A transaction's outcome on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    Put,
    Delete,
    /// A version without data: readers skip it, and writers conflict with it.
    Lock {
        /// The timestamp of the newest earlier put or delete, or zero. It lets a reader skip the
        /// records of a key that is locked repeatedly (tikv#7024).
        last_change: Timestamp,
    },
    /// Stored at the start timestamp, so that a late request of the transaction fails.
    Rollback {
        /// Whether the rollback must stay until it is below the safe point.
        is_protected: bool,
        /// The number of older rollbacks that it has replaced. Each left a tombstone, which readers
        /// must skip.
        collapsed: u8,
        /// The timestamp of the newest earlier version, or zero. It is set only if no version can
        /// ever appear in between. It lets a reader skip the rollbacks of a contended key
        /// (tikv#7989).
        last_commit: Option<Timestamp>,
    },
}

/// A version or a rollback, without its value.
///
/// ```text
/// format: u8 | kind: u8 | flags: u8 | start_ts: u64 | last_change or expires_at: u64 | others | the short value
/// format: u8 | kind: u8 | flags: u8 | start_ts: u64 | collapsed: u8 | last_commit: u64, if known
/// ```
///
/// Only a lock has `last_change`, and only a put that expires has `expires_at`. The second form is a
/// rollback. Its last two fields are optional, and a reader may ignore them.
///
/// Only a put of operands can have `others`: a 16-bit count, and the start timestamps of that many
/// further transactions that committed with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Write {
    pub kind: WriteKind,
    pub start_ts: Timestamp,
    /// Whether this record also represents the rollback of the transaction that started at its
    /// commit timestamp. That can happen because computed commit timestamps are not unique
    /// (tikv#8349).
    pub has_overlapped_rollback: bool,
    /// Of a put: reads at this timestamp or later do not see the value.
    pub expires_at: Option<Timestamp>,
}

const HAS_SHORT_VALUE: u8 = 1;
const HAS_OVERLAPPED_ROLLBACK: u8 = 2;
const IS_PROTECTED: u8 = 4;
const EXPIRES: u8 = 8;
const HAS_OTHERS: u8 = 16;

/// The position of the flags in a stored record.
const FLAGS_AT: usize = 2;

/// A record, the start timestamps of its further transactions, and its short value.
type Parsed<'a> = (Write, &'a [[u8; 8]], Option<&'a [u8]>);

impl Write {
    /// A record with all optional fields unset.
    pub fn new(kind: WriteKind, start_ts: Timestamp) -> Write {
        Write { kind, start_ts, has_overlapped_rollback: false, expires_at: None }
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Whether this is a put that has not expired.
    pub fn has_value_at(&self, now: Timestamp) -> bool {
        self.kind == WriteKind::Put && !self.has_expired(now)
    }

    pub fn changes_data(&self) -> bool {
        matches!(self.kind, WriteKind::Put | WriteKind::Delete)
    }

    pub fn is_rollback(&self) -> bool {
        matches!(self.kind, WriteKind::Rollback { .. })
    }

    /// Whether the transaction that started at the timestamp of this record is rolled back.
    pub fn rolls_back(&self) -> bool {
        self.is_rollback() || self.has_overlapped_rollback
    }

    pub fn op(&self) -> Op {
        match self.kind {
            WriteKind::Put => Op::Put,
            WriteKind::Delete => Op::Del,
            WriteKind::Lock { .. } => Op::Lock,
            WriteKind::Rollback { .. } => Op::Rollback,
        }
    }

    pub fn encode(&self, short_value: Option<&[u8]>) -> Bytes {
        self.encode_for(&[], short_value)
    }

    /// Encodes a put that is also the commit of the transactions that started at `others`.
    pub fn encode_for(&self, others: &[Timestamp], short_value: Option<&[u8]>) -> Bytes {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(short_value.is_some(), HAS_SHORT_VALUE)
            | flag(self.expires_at.is_some(), EXPIRES)
            | flag(!others.is_empty(), HAS_OTHERS)
            | flag(self.has_overlapped_rollback, HAS_OVERLAPPED_ROLLBACK)
            | flag(
                matches!(self.kind, WriteKind::Rollback { is_protected: true, .. }),
                IS_PROTECTED,
            );
        let (kind, collapsed, timestamp) = match self.kind {
            WriteKind::Put => (b'P', None, self.expires_at),
            WriteKind::Delete => (b'D', None, None),
            WriteKind::Lock { last_change } => (b'L', None, Some(last_change)),
            WriteKind::Rollback { collapsed, last_commit, .. } => {
                (b'R', Some(collapsed), last_commit)
            }
        };
        let value = short_value.unwrap_or_default();
        let optional = collapsed.map_or(0, |_| 1) + timestamp.map_or(0, |_| 8);
        let mut out = Vec::with_capacity(11 + optional + value.len());
        out.put_slice(&[FORMAT, kind, flags]);
        out.put_u64(self.start_ts.0);
        out.extend(collapsed);
        timestamp.into_iter().for_each(|ts| out.put_u64(ts.0));
        if !others.is_empty() {
            out.put_u16(u16::try_from(others.len()).expect("a shared lock has few entries"));
            others.iter().for_each(|start_ts| out.put_u64(start_ts.0));
        }
        out.put_slice(value);
        out.into()
    }

    /// The record that is stored under `key`, and its short value.
    pub fn decode<'a>(
        key: &[u8],
        stored: &'a [u8],
    ) -> Result<(Write, Option<&'a [u8]>), StorageError> {
        let (write, _, value) = Write::parse(stored).ok_or_else(|| malformed("version", key))?;
        Ok((write, value))
    }

    /// Whether a stored record belongs to the transaction that started at `start_ts`.
    pub fn is_of(stored: &[u8], start_ts: Timestamp) -> bool {
        Write::parse(stored).is_some_and(|(write, others, _)| {
            write.start_ts == start_ts || others.contains(&start_ts.0.to_be_bytes())
        })
    }

    /// A copy of a stored version, which was decoded before, with `has_overlapped_rollback` set.
    pub fn with_overlapped_rollback(stored: &[u8]) -> Bytes {
        let mut both = stored.to_vec();
        both[FLAGS_AT] |= HAS_OVERLAPPED_ROLLBACK;
        both.into()
    }

    fn parse(stored: &[u8]) -> Option<Parsed<'_>> {
        let [FORMAT, kind, flags, remaining @ ..] = stored else { return None };
        let (start_ts, mut remaining) = remaining.split_first_chunk()?;
        let mut expires_at = None;
        if flags & EXPIRES != 0 {
            let (at, value) = remaining.split_first_chunk()?;
            (expires_at, remaining) = (Some(Timestamp(u64::from_be_bytes(*at))), value);
        }
        let mut others = &[][..];
        if flags & HAS_OTHERS != 0 {
            let (count, list) = remaining.split_first_chunk()?;
            (others, remaining) =
                list.split_at_checked(8 * usize::from(u16::from_be_bytes(*count)))?;
        }
        let kind = match kind {
            b'P' => WriteKind::Put,
            b'D' => WriteKind::Delete,
            b'L' => WriteKind::Lock {
                last_change: Timestamp(u64::from_be_bytes(*remaining.first_chunk()?)),
            },
            b'R' => {
                let (collapsed, remaining) = remaining.split_first().unwrap_or((&0, &[]));
                WriteKind::Rollback {
                    is_protected: flags & IS_PROTECTED != 0,
                    collapsed: *collapsed,
                    last_commit: remaining
                        .first_chunk()
                        .map(|ts| Timestamp(u64::from_be_bytes(*ts))),
                }
            }
            _ => return None,
        };
        let write = Write {
            kind,
            start_ts: Timestamp(u64::from_be_bytes(*start_ts)),
            has_overlapped_rollback: flags & HAS_OVERLAPPED_ROLLBACK != 0,
            expires_at,
        };
        Some((write, others.as_chunks().0, (flags & HAS_SHORT_VALUE != 0).then_some(remaining)))
    }
}

fn malformed(what: &str, key: &[u8]) -> StorageError {
    StorageError::Corrupt(format!("the {what} under {} is malformed", display_key(key)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn records_read_back_as_they_were_written(
            value: Option<Vec<u8>>, keys: Vec<Vec<u8>>, numbers: [u64; 5], flags: [bool; 2],
        ) {
            let [start_ts, other, third, ..] = numbers.map(Timestamp);
            let lock = Lock {
                for_update_ts: other,
                min_commit_ts: third,
                txn_size: numbers[3],
                is_async: flags[0],
                with_conflict: flags[1],
                value_ttl_ms: flags[0].then_some(numbers[3]),
                is_pinned: flags[0] != flags[1],
                is_exclusive: flags[1],
                operands: [Operand::Add, Operand::Min, Operand::Max].map(|it| it(numbers[3].cast_signed())).into(),
                secondaries: keys.into_iter().map(Bytes::from).collect(),
                short_value: value.clone().map(Bytes::from),
                ..Lock::new(LockKind::Put, "p".into(), start_ts, numbers[4])
            };
            prop_assert_eq!(Lock::decode(b"k", &lock.clone().encode()).ok(), Some(lock));
            for (kind, value) in [
                (WriteKind::Put, value.as_deref()),
                (WriteKind::Delete, None),
                (WriteKind::Lock { last_change: other }, None),
                (WriteKind::Rollback { is_protected: flags[0], collapsed: 0, last_commit: None }, None),
                (WriteKind::Rollback { is_protected: flags[0], collapsed: 7, last_commit: Some(other) }, None),
            ] {
                let expires_at = (kind == WriteKind::Put && flags[0]).then_some(third);
                let write = Write { has_overlapped_rollback: flags[1], expires_at, ..Write::new(kind, start_ts) };
                let stored = write.encode(value);
                prop_assert_eq!(Write::decode(b"k", &stored).ok(), Some((write, value)));
            }
            let folded = Write { expires_at: Some(third), ..Write::new(WriteKind::Put, start_ts) };
            let stored = Write::with_overlapped_rollback(&folded.encode_for(&[other], Some(b"7")));
            let both = Write { has_overlapped_rollback: true, ..folded };
            prop_assert_eq!(Write::decode(b"k", &stored).ok(), Some((both, Some(&b"7"[..]))));
            prop_assert!(Write::is_of(&stored, start_ts) && Write::is_of(&stored, other));
            prop_assert_eq!(Write::is_of(&stored, third), third == start_ts || third == other);
        }

        #[test]
        fn whatever_is_stored_makes_no_panic(stored: Vec<u8>) {
            let stored = [&[FORMAT][..], &stored].concat();
            let _ = (Lock::decode(b"k", &stored), Write::parse(&stored));
        }
    }
}
