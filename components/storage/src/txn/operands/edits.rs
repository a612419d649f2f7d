//! The shared locks that a command, or a batch of commands, has edited.
//!
//! Commands only edit entries. The locks are folded and written once, after the last command. So a
//! command in a batch finds all that its predecessors did to a counter in the counter's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_raftstore::Mutation;

use super::shared_lock::{Edit, SharedLock};
use crate::StorageError;
use crate::txn::changes::Changes;
use crate::txn::key::Key;
use crate::txn::reader::Reader;
use crate::txn::recent_writes::Recent;
use crate::txn::record::{Write, WriteKind};

/// Keyed by stored key.
#[derive(Default)]
pub(in crate::txn) struct EditedLocks(BTreeMap<Bytes, (Key, Arc<SharedLock>)>);

impl EditedLocks {
    /// The edited lock of a stored key. It may have no entries left.
    pub fn get(&self, stored: &[u8]) -> Option<&Arc<SharedLock>> {
        self.0.get(stored).map(|(_, shared)| shared)
    }

    /// The bytes that these locks and their versions may take in a log entry.
    pub fn bytes(&self) -> usize {
        self.0.values().map(|(key, shared)| shared.bytes(key)).sum()
    }

    /// Takes over the edits of one command.
    pub fn apply(&mut self, reader: Reader<'_>, changes: &mut Changes) -> Result<(), StorageError> {
        for (key, edit) in changes.edits.drain(..) {
            let mut shared = match (self.0.remove(&key.stored), &edit) {
                (Some((_, shared)), _) => shared,
                (None, Edit::Hold(entry) | Edit::Commit(entry, _)) => {
                    SharedLock::of(reader, &key, entry)?
                }
                (None, Edit::Remove(_)) => reader
                    .shared_lock(&key)?
                    .expect("an entry is removed from the lock in which it was found"),
            };
            Arc::make_mut(&mut shared).edit(edit);
            self.0.insert(key.stored.clone(), (key, shared));
        }
        Ok(())
    }

    /// Adds the locks and their folded versions to `changes`. `reader` must not see the edits.
    pub fn write(
        self,
        (reader, recent): (Reader<'_>, Recent<'_>),
        changes: &mut Changes,
    ) -> Result<(), StorageError> {
        // The only records that a counter gets besides folded versions are rollbacks.
        let record_of = |mutation: &Mutation| match mutation {
            Mutation::Put { cf: Cf::Write, key, .. } => Some(key.clone()),
            _ => None,
        };
        let records: BTreeSet<Bytes> = changes.mutations.iter().filter_map(record_of).collect();
        for (key, mut shared) in self.0.into_values() {
            for folded in Arc::make_mut(&mut shared).fold(&key.plain)? {
                let (commit_ts, value) = (folded.commit_ts, folded.value);
                // Keep a rollback that this version overwrites, as every commit does.
                let has_overlapped_rollback = records.contains(&key.at(commit_ts)[..])
                    || recent.may_have(reader, &key, commit_ts)
                        && reader.is_rolled_back(&key, commit_ts)?;
                let (start_ts, others) =
                    folded.start_timestamps.split_first().expect("a version has a transaction");
                let write = Write {
                    kind: WriteKind::Put,
                    start_ts: *start_ts,
                    has_overlapped_rollback,
                    expires_at: value.expires_at,
                };
                let text = value.integer.expect("an operand leaves a value").to_string();
                changes.put_record(
                    &key,
                    commit_ts,
                    write.encode_for(others, Some(text.as_bytes())),
                );
            }
            match shared.into_lock() {
                Some(lock) => changes.put_lock(&key, lock),
                None if reader.lock(&key)?.is_some() => changes.unlock(&key),
                None => {}
            }
        }
        Ok(())
    }
}
