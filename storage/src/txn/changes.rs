//! What a command changes: the few ways in which locks come, and become versions or rollbacks.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::Timestamp;
use esker_mutants::broken;
use esker_raftstore::Mutation;

use super::key::Key;
use super::memory::Published;
use super::reader::Reader;
use super::recent::Recent;
use super::record::{Lock, LockKind, Write, WriteKind};
use crate::StorageError;

/// The changes of one command. The view on which it decides does not show them, so it decides once for
/// each key.
#[derive(Default)]
pub(super) struct Changes {
    pub mutations: Vec<Mutation>,
    /// Stored keys, and the transactions that hold their locks afterwards.
    pub holders: Vec<(Bytes, Option<Timestamp>)>,
    /// What readers are to wait for until the changes are applied.
    pub published: Option<Published>,
}

impl Changes {
    pub fn lock(&mut self, key: &Key, lock: Lock) {
        self.holders.push((key.stored.clone(), Some(lock.start_ts)));
        self.put(Cf::Lock, key.stored.clone(), lock.encode());
    }

    pub fn unlock(&mut self, key: &Key) {
        self.holders.push((key.stored.clone(), None));
        self.mutations.push(Mutation::Delete { cf: Cf::Lock, key: key.stored.clone() });
    }

    pub fn put_long_value(&mut self, key: &Key, start_ts: Timestamp, value: Bytes) {
        self.put(Cf::Value, key.at(start_ts).into(), value);
    }

    /// Removes a version, a rollback or a long value.
    pub fn remove(&mut self, cf: Cf, key: &Key, ts: Timestamp) {
        self.mutations.push(Mutation::Delete { cf, key: key.at(ts).into() });
    }

    /// Writes the version that a prewritten lock stands for. The lock is the caller's to remove.
    pub fn commit(
        &mut self,
        (reader, recent): (Reader<'_>, Recent<'_>),
        key: &Key,
        lock: &Lock,
        commit_ts: Timestamp,
    ) -> Result<(), StorageError> {
        let kind = match lock.kind {
            LockKind::Put => WriteKind::Put,
            LockKind::Delete => WriteKind::Delete,
            LockKind::Lock | LockKind::Pessimistic => {
                let last = reader.versions(key, commit_ts.previous()).next_change()?;
                WriteKind::Lock { last_change: last.map_or(Timestamp::ZERO, |last| last.ts) }
            }
        };
        // Or the transaction that started at this timestamp could still commit (tikv#8349).
        let has_overlapped_rollback = recent.may_have(reader, key, commit_ts)
            && reader.is_rolled_back(key, commit_ts)?
            && !broken!(CommitKeepsRollback);
        let write = Write { kind, start_ts: lock.start_ts, has_overlapped_rollback };
        self.put_write(key, commit_ts, write, lock.short_value.as_deref());
        Ok(())
    }

    /// Rolls back the transaction of a lock, which the caller knows not to be committed. `decides` says whether
    /// the caller concludes from this key that the whole transaction has failed.
    pub fn roll_back(
        &mut self,
        reader: Reader<'_>,
        key: &Key,
        lock: &Lock,
        decides: bool,
    ) -> Result<(), StorageError> {
        self.unlock(key);
        if lock.has_long_value() {
            self.remove(Cf::Value, key, lock.start_ts);
        }
        // These locks decide whether their transaction commits, so none may come back (tikv#5575).
        let is_primary = lock.primary == key.plain && !broken!(PrimaryRollbackIsProtected);
        self.note_rollback(reader, key, lock.start_ts, decides || is_primary || lock.is_async)
    }

    /// Leaves a record by which late requests of the transaction fail.
    pub fn note_rollback(
        &mut self,
        reader: Reader<'_>,
        key: &Key,
        start_ts: Timestamp,
        is_protected: bool,
    ) -> Result<(), StorageError> {
        let kind = WriteKind::Rollback { is_protected };
        let rollback = Write { kind, start_ts, has_overlapped_rollback: false };
        match reader.write_at(key, start_ts)? {
            Some((found, _)) if found.is_rollback() || broken!(RollbackKeepsCommit) => {
                if is_protected && found.kind != kind {
                    self.put_write(key, start_ts, rollback, None);
                }
            }
            Some((commit, _)) if commit.has_overlapped_rollback => {}
            // Collection takes the key's latch, too, so this brings back nothing that it has removed.
            Some((commit, value)) => {
                let both = Write { has_overlapped_rollback: true, ..commit };
                self.put_write(key, start_ts, both, value.as_deref());
            }
            None => {
                self.put_write(key, start_ts, rollback, None);
                self.collapse(reader, key, start_ts)?;
            }
        }
        Ok(())
    }

    /// Removes the rollback before a new one, so that a contended key does not gather them (tikv#3290). A
    /// protected one stays: a late pessimistic request passes the rollbacks of others (tikv#7364).
    fn collapse(
        &mut self,
        reader: Reader<'_>,
        key: &Key,
        below: Timestamp,
    ) -> Result<(), StorageError> {
        if let Some(older) = reader.versions(key, below).here()?
            && let WriteKind::Rollback { is_protected } = older.write.kind
            && (!is_protected || broken!(ProtectedRollbackStays))
        {
            self.remove(Cf::Write, key, older.ts);
        }
        Ok(())
    }

    fn put_write(&mut self, key: &Key, ts: Timestamp, write: Write, value: Option<&[u8]>) {
        self.put(Cf::Write, key.at(ts).into(), write.encode(value));
    }

    fn put(&mut self, cf: Cf, key: Bytes, value: Bytes) {
        self.mutations.push(Mutation::Put { cf, key, value });
    }
}
