//! The mutations of a command: the few ways in which locks are written, and become versions or
//! rollbacks.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::Timestamp;
use esker_raftstore::Mutation;

use super::Transactions;
use super::key::Key;
use super::lock_table::Published;
use super::operands::Edit;
use super::ranges::RangeChanges;
use super::reader::{Reader, Version};
use super::recent_writes::Recent;
use super::record::{Lock, LockKind, Write, WriteKind};
use crate::StorageError;

/// The maximum number of consecutive rollbacks that are collapsed. The next one is kept, which
/// bounds the tombstones that a seek passes before it finds a record that tells it where to
/// continue.
const MAX_COLLAPSED_ROLLBACKS: u8 = 8;

/// The changes of one command. The command's view does not show them, so the command must decide
/// each key only once.
#[derive(Default)]
pub(super) struct Changes {
    pub mutations: Vec<Mutation>,
    /// The scheduler appends these to the mutations.
    pub ranges: RangeChanges,
    /// The stored keys whose locks change, each with the transaction that holds it afterwards.
    pub holders: Vec<(Bytes, Option<Timestamp>)>,
    /// The memory locks that readers wait for until the changes are applied.
    pub published: Vec<Published>,
    /// The changes to entries of shared locks, which the scheduler turns into mutations.
    pub edits: Vec<(Key, Edit)>,
    /// Whether all changes are pessimistic locks on unlocked keys, which may stay in memory.
    pub may_stay_in_memory: bool,
}

impl Changes {
    /// Writes one transaction's lock, which is an entry of the key's shared lock if it has operands.
    pub fn lock(&mut self, key: &Key, lock: Lock) {
        if lock.operands.is_empty() {
            self.put_lock(key, lock);
        } else {
            self.edits.push((key.clone(), Edit::Hold(lock)));
        }
    }

    /// Replaces the key's whole lock record.
    pub fn put_lock(&mut self, key: &Key, lock: Lock) {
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

    /// Writes the version of a prewritten lock, which the caller must remove. An entry of a shared lock
    /// is only marked as committed, and must stay.
    pub fn commit(
        &mut self,
        (reader, recent): (Reader<'_>, Recent<'_>),
        key: &Key,
        lock: &Lock,
        commit_ts: Timestamp,
    ) -> Result<(), StorageError> {
        assert!(!lock.is_pessimistic(), "only a prewritten lock becomes a version");
        debug_assert!(
            commit_ts > lock.start_ts && commit_ts >= lock.min_commit_ts,
            "{lock:?} cannot commit at {commit_ts:?}"
        );
        if !lock.operands.is_empty() {
            let entry = Lock { secondaries: Vec::new(), ..lock.clone() };
            self.edits.push((key.clone(), Edit::Commit(entry, commit_ts)));
            return Ok(());
        }
        let kind = match lock.kind {
            LockKind::Put => WriteKind::Put,
            LockKind::Delete => WriteKind::Delete,
            LockKind::Lock | LockKind::Pessimistic => {
                let last = reader.versions(key, commit_ts.previous()).next_change()?;
                WriteKind::Lock { last_change: last.map_or(Timestamp::ZERO, |last| last.ts) }
            }
        };
        // Keep the rollback that this version overwrites. Otherwise the transaction that started at
        // this timestamp could still commit (tikv#8349).
        let has_overlapped_rollback =
            recent.may_have(reader, key, commit_ts) && reader.is_rolled_back(key, commit_ts)?;
        let expires_at = lock.value_expires_at(commit_ts);
        let write =
            Write { has_overlapped_rollback, expires_at, ..Write::new(kind, lock.start_ts) };
        self.put_write(key, commit_ts, write, lock.short_value.as_deref());
        Ok(())
    }

    /// Rolls back a lock's transaction, which the caller knows to be uncommitted. `decides` says
    /// whether the caller will conclude from this key that the whole transaction has failed.
    pub fn roll_back(
        &mut self,
        (reader, shared): (Reader<'_>, &Transactions),
        key: &Key,
        lock: &Lock,
        decides: bool,
    ) -> Result<(), StorageError> {
        let has_operands = !lock.operands.is_empty();
        if has_operands {
            self.edits.push((key.clone(), Edit::Remove(lock.start_ts)));
        } else {
            self.unlock(key);
        }
        if lock.has_long_value() {
            self.remove(Cf::Value, key, lock.start_ts);
        }
        // Protect the rollback of a lock that decides whether its transaction commits, so that the
        // lock can never be written again (tikv#5575). Operands ignore the newer rollback that would
        // replace theirs.
        let is_primary = lock.primary == key.plain;
        self.write_rollback(
            (reader, shared),
            key,
            lock.start_ts,
            decides || is_primary || lock.is_async || has_operands,
        )
    }

    /// Writes a rollback record, which makes late requests of the transaction fail.
    pub fn write_rollback(
        &mut self,
        (reader, shared): (Reader<'_>, &Transactions),
        key: &Key,
        start_ts: Timestamp,
        is_protected: bool,
    ) -> Result<(), StorageError> {
        match reader.write_at(key, start_ts)? {
            Some((mut found, _)) if found.is_rollback() => {
                if let WriteKind::Rollback { is_protected: stays, .. } = &mut found.kind
                    && is_protected
                    && !std::mem::replace(stays, true)
                {
                    self.put_write(key, start_ts, found, None);
                }
            }
            Some((commit, _)) if commit.has_overlapped_rollback => {}
            // Another transaction committed at this timestamp. Rewriting its record cannot undo
            // garbage collection, which takes the key's latch too.
            Some(_) => {
                let record = key.at(start_ts);
                let both =
                    reader.0.get_with(Cf::Write, &record, Write::with_overlapped_rollback)?;
                self.put_record(key, start_ts, both.expect("the view has just shown the record"));
            }
            _ => {
                let mut older = reader.versions(key, start_ts);
                let collapsed = self.collapse(key, older.here()?);
                let mut last_commit = None;
                if seal_below(reader, shared, key, start_ts)? {
                    last_commit =
                        Some(older.next_commit()?.map_or(Timestamp::ZERO, |last| last.ts));
                }
                let kind = WriteKind::Rollback { is_protected, collapsed, last_commit };
                let rollback = Write::new(kind, start_ts);
                self.put_write(key, start_ts, rollback, None);
            }
        }
        Ok(())
    }

    /// Removes the rollback that precedes a new one, so that rollbacks do not pile up on a
    /// contended key (tikv#3290). A protected rollback stays, because a late pessimistic request
    /// ignores the rollbacks of other transactions (tikv#7364). Returns how many rollbacks the new
    /// one replaces.
    fn collapse(&mut self, key: &Key, older: Option<Version>) -> u8 {
        if let Some(older) = older
            && let WriteKind::Rollback { is_protected, collapsed, .. } = older.write.kind
            && !is_protected
            && collapsed < MAX_COLLAPSED_ROLLBACKS
        {
            self.remove(Cf::Write, key, older.ts);
            return collapsed + 1;
        }
        0
    }

    fn put_write(&mut self, key: &Key, ts: Timestamp, write: Write, value: Option<&[u8]>) {
        self.put_record(key, ts, write.encode(value));
    }

    /// Writes an encoded version or rollback.
    pub fn put_record(&mut self, key: &Key, ts: Timestamp, record: Bytes) {
        self.put(Cf::Write, key.at(ts).into(), record);
    }

    fn put(&mut self, cf: Cf, key: Bytes, value: Bytes) {
        self.mutations.push(Mutation::Put { cf, key, value });
    }
}

/// Tries to ensure that the key never gets another version at or below `ts`. Returns whether it
/// succeeded.
///
/// An older transaction's lock may still commit there, and so may a shared lock's entries. A later lock cannot, once placement has
/// issued `ts`, because its commit timestamp is either fresh or above `max_ts`. The next leader
/// raises its own `max_ts` to a fresh timestamp.
fn seal_below(
    reader: Reader<'_>,
    shared: &Transactions,
    key: &Key,
    ts: Timestamp,
) -> Result<bool, StorageError> {
    let is_sealed = ts <= shared.clock.issued()
        && reader.lock(key)?.is_none_or(|lock| lock.start_ts >= ts && lock.shared.is_none());
    if is_sealed {
        shared.lock_table.raise_key(ts, key);
    }
    Ok(is_sealed)
}
