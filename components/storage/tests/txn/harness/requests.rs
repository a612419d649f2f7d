//! Requests as clients send them. A test changes the fields that it is about.

use bytes::Bytes;
use esker_rpc::proto::kvrpcpb::prewrite_request::PessimisticAction;
use esker_rpc::proto::kvrpcpb::*;

use super::kind;

/// The time to live of locks, in milliseconds.
pub const TTL: u64 = 3_000;

/// The timestamp that asks for the newest version, and at which every lock has expired.
pub const MAX: u64 = u64::MAX;

/// Stands for the value of a key that has none.
pub const NONE: &str = "(none)";

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}

pub fn keys(keys: &[&str]) -> Vec<Bytes> {
    keys.iter().map(|key| bytes(key)).collect()
}

/// A value that is stored apart from its version.
pub fn long(part: &str) -> String {
    part.repeat(3_000)
}

pub fn op(op: Op, key: &str) -> Mutation {
    Mutation { op: op.into(), key: bytes(key), ..Mutation::default() }
}

pub fn put(key: &str, value: &str) -> Mutation {
    Mutation { value: bytes(value), ..op(Op::Put, key) }
}

pub fn get(key: &str, version: u64) -> GetRequest {
    GetRequest { key: bytes(key), version, ..Default::default() }
}

pub fn batch_get(asked: &[&str], version: u64) -> BatchGetRequest {
    BatchGetRequest { keys: keys(asked), version, ..Default::default() }
}

/// A scan of all keys.
pub fn scan(version: u64) -> ScanRequest {
    ScanRequest { version, limit: u32::MAX, ..Default::default() }
}

pub fn raw_put(key: &str, ttl: u64) -> RawPutRequest {
    RawPutRequest { key: bytes(key), value: bytes("raw"), ttl, ..Default::default() }
}

/// Pairs as `a=1 b:locked`.
pub fn shown(pairs: &[KvPair]) -> String {
    let one = |pair: &KvPair| match &pair.error {
        Some(error) => format!("{}:{}", text(&pair.key), kind(error)),
        None => format!("{}={}", text(&pair.key), text(&pair.value)),
    };
    pairs.iter().map(one).collect::<Vec<_>>().join(" ")
}

/// What a client knows of its transaction.
#[derive(Clone)]
pub struct Txn {
    pub start: u64,
    /// Zero in an optimistic transaction.
    pub for_update: u64,
    pub primary: Bytes,
}

impl Txn {
    /// The transaction in a later statement.
    pub fn at(&self, for_update: u64) -> Txn {
        Txn { for_update, ..self.clone() }
    }

    pub fn with_primary(&self, primary: &str) -> Txn {
        Txn { primary: bytes(primary), ..self.clone() }
    }

    pub fn prewrite(&self, mutations: &[Mutation]) -> PrewriteRequest {
        self.prewrite_by(PessimisticAction::DoPessimisticCheck, mutations)
    }

    pub fn prewrite_by(
        &self,
        action: PessimisticAction,
        mutations: &[Mutation],
    ) -> PrewriteRequest {
        let actions = if self.for_update == 0 { 0 } else { mutations.len() };
        PrewriteRequest {
            mutations: mutations.to_vec(),
            primary_lock: self.primary.clone(),
            start_version: self.start,
            for_update_ts: self.for_update,
            lock_ttl: TTL,
            pessimistic_actions: vec![action.into(); actions],
            ..Default::default()
        }
    }

    pub fn prewrite_async(&self, mutations: &[Mutation], secondaries: &[&str]) -> PrewriteRequest {
        let secondaries = keys(secondaries);
        PrewriteRequest { use_async_commit: true, secondaries, ..self.prewrite(mutations) }
    }

    pub fn one_phase(&self, mutations: &[Mutation]) -> PrewriteRequest {
        PrewriteRequest { try_one_pc: true, ..self.prewrite(mutations) }
    }

    /// A one-phase commit at exactly `exact_commit_ts`.
    pub fn exactly_at(&self, exact_commit_ts: u64, mutations: &[Mutation]) -> PrewriteRequest {
        PrewriteRequest { exact_commit_ts, ..self.one_phase(mutations) }
    }

    /// What the transaction has read at its start: keys, and ranges such as `a..c` or `a..`.
    pub fn reads(&self, read: &[&str]) -> ReadSet {
        let mut reads = ReadSet { read_ts: self.start, ..ReadSet::default() };
        for one in read {
            match one.split_once("..") {
                Some((start, end)) => {
                    reads.ranges.push(KeyRange { start_key: bytes(start), end_key: bytes(end) });
                }
                None => reads.keys.push(bytes(one)),
            }
        }
        reads
    }

    pub fn validate(&self, read: &[&str], commit_version: u64) -> ValidateRequest {
        let (start_version, reads) = (self.start, Some(self.reads(read)));
        ValidateRequest { start_version, commit_version, reads, context: None }
    }

    /// A lock request that does not wait.
    pub fn lock(&self, keys: &[&str]) -> PessimisticLockRequest {
        PessimisticLockRequest {
            mutations: keys.iter().map(|key| op(Op::PessimisticLock, key)).collect(),
            primary_lock: self.primary.clone(),
            start_version: self.start,
            for_update_ts: self.for_update,
            lock_ttl: TTL,
            wait_timeout: -1,
            ..Default::default()
        }
    }

    /// A lock request with the longest wait.
    pub fn wait_for(&self, key: &str) -> PessimisticLockRequest {
        PessimisticLockRequest { wait_timeout: 0, ..self.lock(&[key]) }
    }

    pub fn force(&self, key: &str) -> PessimisticLockRequest {
        let wake_up_mode = PessimisticLockWakeUpMode::WakeUpModeForceLock.into();
        PessimisticLockRequest { wake_up_mode, ..self.wait_for(key) }
    }

    pub fn unlock(&self, locked: &[&str]) -> PessimisticRollbackRequest {
        let (start_version, for_update_ts) = (self.start, self.for_update);
        PessimisticRollbackRequest {
            start_version,
            for_update_ts,
            keys: keys(locked),
            context: None,
        }
    }

    pub fn commit(&self, locked: &[&str], commit_version: u64) -> CommitRequest {
        let (start_version, keys) = (self.start, keys(locked));
        CommitRequest { start_version, keys, commit_version, ..Default::default() }
    }

    pub fn rollback(&self, locked: &[&str]) -> BatchRollbackRequest {
        BatchRollbackRequest { start_version: self.start, keys: keys(locked), context: None }
    }

    pub fn cleanup(&self, key: &str, current_ts: u64) -> CleanupRequest {
        CleanupRequest { start_version: self.start, key: bytes(key), current_ts, context: None }
    }

    pub fn heart_beat(&self, advise_lock_ttl: u64) -> TxnHeartBeatRequest {
        let (primary_lock, start_version) = (self.primary.clone(), self.start);
        TxnHeartBeatRequest { primary_lock, start_version, advise_lock_ttl, ..Default::default() }
    }

    /// A status check by a reader whose timestamp is also the current time.
    pub fn status(&self, now: u64) -> CheckTxnStatusRequest {
        CheckTxnStatusRequest {
            primary_key: self.primary.clone(),
            lock_ts: self.start,
            caller_start_ts: now,
            current_ts: now,
            rollback_if_not_exist: true,
            verify_is_primary: true,
            ..Default::default()
        }
    }

    pub fn secondaries(&self, asked: &[&str]) -> CheckSecondaryLocksRequest {
        CheckSecondaryLocksRequest { start_version: self.start, keys: keys(asked), context: None }
    }

    /// Resolves all of the transaction's locks in a region. A `commit_version` of 0 rolls them
    /// back.
    pub fn resolve(&self, commit_version: u64) -> ResolveLockRequest {
        ResolveLockRequest { start_version: self.start, commit_version, ..Default::default() }
    }
}
