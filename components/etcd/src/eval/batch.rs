//! A batch: commands that are evaluated in order, each on the result of those before, and committed together.
//!
//! Each command that changes keys gets the next revision. A command that fails has no effect.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::deferred::{DeferredRange, MAX_INLINE_READ_BYTES};
use crate::error::{Error, Result};
use crate::layout::{self, Head};
use crate::log::{self, Change};
use crate::proto::etcdrestorepb::{StepRequest, StepResponse};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::mvccpb::KeyValue;
use crate::quotas::Budget;
use crate::restores::Restores;
use crate::state::State;
use crate::state::leases::Lease;
use crate::storage::Writes;
use crate::view::View;

/// The maximum memory of one revision's changes, which must fit into one transaction on the stores.
pub const MAX_REVISION_BYTES: usize = 128 << 20;

#[derive(Clone, Debug)]
pub enum Command {
    Kv(Request),
    Compact(i64),
    Grant {
        id: i64,
        ttl: i64,
    },
    Revoke(i64),
    Renew(i64),
    Restore(StepRequest),
    /// Changes nothing. Like every batch, its batch checks the stored head against the sequencer's.
    Sync,
}

#[derive(Debug)]
pub enum Outcome {
    /// A response, with the deferred ranges that it still lacks.
    Kv(Response, Vec<DeferredRange>),
    Restore(StepResponse),
    Lease {
        id: i64,
        ttl: i64,
    },
    Done,
    /// The lease has more keys than one revision can delete, so the command must be repeated.
    Partial,
}

/// The result of a batch: the rows to commit, and the changes to apply in memory afterwards.
pub struct Effects {
    pub head: Head,
    /// Empty if the batch has changed nothing.
    pub writes: Writes,
    pub changes: Vec<Arc<Change>>,
    /// `None` for a lease that has ended.
    pub leases: HashMap<i64, Option<Lease>>,
    /// Restored pairs. They are not changes, because they keep their revisions.
    pub unlogged: Vec<KeyValue>,
    pub restores: Arc<Restores>,
}

pub struct Batch<'a> {
    pub(super) view: View,
    pub(super) state: &'a Mutex<State>,
    pub(super) leases: HashMap<i64, Option<Lease>>,
    /// The time of the batch: as an instant, and in the milliseconds of timestamps.
    pub(super) now: (Instant, u64),
    /// Whether it runs in the sequencer's task. Otherwise it evaluates one read.
    pub(super) is_writing: bool,
    /// How many bytes the current command's ranges may still read. `deferred` has the ranges that
    /// are left to its caller.
    pub(super) inline_read_bytes: usize,
    pub(super) deferred: Vec<DeferredRange>,
    changes: Vec<Arc<Change>>,
    unlogged: Vec<KeyValue>,
    /// The head before the batch. `before` is the head before the current command.
    committed: Head,
    before: Head,
    /// The entries of the view's writes that the current command has replaced.
    undo: Vec<(Bytes, Option<Option<Bytes>>)>,
    /// The memory of the batch's changes. `command_bytes` is that of the current command's.
    bytes: usize,
    command_bytes: usize,
}

impl<'a> Batch<'a> {
    pub fn new(view: View, state: &'a Mutex<State>, now: Instant, now_ms: u64) -> Batch<'a> {
        Batch {
            committed: view.head,
            before: view.head,
            view,
            state,
            leases: HashMap::new(),
            now: (now, now_ms),
            is_writing: false,
            inline_read_bytes: 0,
            deferred: Vec::new(),
            changes: Vec::new(),
            unlogged: Vec::new(),
            undo: Vec::new(),
            bytes: 0,
            command_bytes: 0,
        }
    }

    pub fn revision(&self) -> i64 {
        self.view.head.revision
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Evaluates a valid command of a caller that is confined to `prefix`.
    pub async fn execute(
        &mut self,
        command: &Command,
        prefix: &Bytes,
        budget: &mut Budget<'_>,
    ) -> Result<Outcome> {
        self.undo.clear();
        (self.before, self.command_bytes) = (self.view.head, 0);
        (self.is_writing, self.inline_read_bytes) = (true, MAX_INLINE_READ_BYTES);
        let changes = self.changes.len();
        let outcome = match command {
            Command::Kv(request) => {
                let response = self.kv(request, prefix, budget).await;
                let deferred = std::mem::take(&mut self.deferred);
                response.map(|response| Outcome::Kv(response, deferred))
            }
            Command::Restore(step) => Box::pin(self.restore(step)).await.map(Outcome::Restore),
            Command::Compact(revision) => self.compact(*revision),
            Command::Grant { id, ttl } => self.grant(*id, *ttl, prefix),
            Command::Revoke(id) => self.revoke(*id, prefix).await,
            Command::Renew(id) => self.renew(*id, prefix),
            Command::Sync => Ok(Outcome::Done),
        };
        if outcome.is_err() {
            for (row, replaced) in self.undo.drain(..).rev() {
                match replaced {
                    Some(content) => self.view.writes.insert(row, content),
                    None => self.view.writes.remove(&row),
                };
            }
            self.changes.truncate(changes);
            self.view.head = self.before;
            self.bytes -= self.command_bytes;
        }
        outcome
    }

    fn compact(&mut self, revision: i64) -> Result<Outcome> {
        let head = &mut self.view.head;
        if revision <= head.compacted {
            return Err(Error::Compacted);
        }
        if revision > head.revision {
            return Err(Error::FutureRevision);
        }
        head.compacted = revision;
        Ok(Outcome::Done)
    }

    /// The shared state, as long as the view has no uncommitted writes.
    pub(super) fn committed_state(&self) -> Option<&'a Mutex<State>> {
        (self.view.head.revision == self.committed.revision && self.unlogged.is_empty())
            .then_some(self.state)
    }

    pub(super) fn write(&mut self, row: Bytes, content: Option<Bytes>) {
        let bytes = row.len() + content.as_ref().map_or(0, Bytes::len);
        self.view.head.max_row_bytes = self.view.head.max_row_bytes.max(bytes as u64);
        let replaced = self.view.writes.insert(row.clone(), content);
        self.undo.push((row, replaced));
    }

    /// Puts a key over `previous`, its current version.
    pub(super) fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        lease: i64,
        previous: Option<KeyValue>,
    ) -> Result<()> {
        let revision = self.before.revision + 1;
        let pair = KeyValue {
            // Copy the bytes, because the pair outlives the request.
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
            create_revision: previous
                .as_ref()
                .map_or(revision, |previous| previous.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(0, |previous| previous.version) + 1,
            lease,
        };
        self.change(Change { pair, previous })
    }

    /// Writes a pair of a fenced key that has no version, without a revision or an event.
    pub(super) fn put_unlogged(&mut self, pair: KeyValue) {
        self.bytes += log::pair_bytes(&pair);
        self.write(layout::pair_row(&pair.key), Some(layout::encode_version(&pair, None)));
        if pair.lease != 0 {
            self.write(layout::attachment_row(pair.lease, &pair.key), Some(Bytes::new()));
        }
        self.unlogged.push(pair);
    }

    /// Deletes the current version of a key.
    pub(super) fn delete(&mut self, pair: KeyValue) -> Result<()> {
        self.change(Change::deletion(pair.key.clone(), self.before.revision + 1, Some(pair)))
    }

    /// Fails if the current command's changes cannot grow by `bytes`.
    pub(super) fn check_capacity(&self, bytes: usize) -> Result<()> {
        if self.command_bytes + bytes <= MAX_REVISION_BYTES {
            return Ok(());
        }
        Err(Error::Limit(format!(
            "one request may overwrite or delete {} MiB: delete the range in parts",
            MAX_REVISION_BYTES >> 20
        )))
    }

    pub(super) fn change(&mut self, change: Change) -> Result<()> {
        self.check_capacity(change.bytes())?;
        self.command_bytes += change.bytes();
        self.bytes += change.bytes();
        let Change { pair, previous } = &change;
        self.view.head.revision = pair.mod_revision;
        let current = (!change.is_delete()).then(|| layout::encode_version(pair, None));
        self.write(layout::pair_row(&pair.key), current);
        if let Some(previous) = previous {
            let content = layout::encode_version(previous, Some(pair.mod_revision));
            self.write(layout::version_row(&pair.key, previous.mod_revision), Some(content));
        }
        let old_lease = previous.as_ref().map_or(0, |previous| previous.lease);
        for (lease, content) in [(old_lease, None), (pair.lease, Some(Bytes::new()))] {
            if lease != 0 && old_lease != pair.lease {
                self.write(layout::attachment_row(lease, &pair.key), content);
            }
        }
        self.deferred.iter_mut().for_each(|range| range.precede(&change));
        self.changes.push(Arc::new(change));
        Ok(())
    }

    /// Fills an empty store with pairs that keep their revisions, and continues from `revision`,
    /// which clients may have seen. Earlier revisions count as compacted.
    pub fn import(&mut self, pairs: Vec<KeyValue>, revision: i64) {
        assert_eq!(self.committed, Head::EMPTY, "only an empty store imports");
        for pair in &pairs {
            self.write(layout::pair_row(&pair.key), Some(layout::encode_version(pair, None)));
        }
        if let Some(pair) = pairs.into_iter().max_by_key(|pair| pair.mod_revision) {
            let revision = revision.max(pair.mod_revision);
            self.view.head.revision = revision;
            self.view.head.compacted = revision;
            if pair.mod_revision == revision {
                self.changes.push(Arc::new(Change { pair, previous: None }));
            }
        }
    }

    /// Makes the batch a claim of the keyspace, which changes the head but does not count as a
    /// commit.
    pub fn claim(&mut self, cluster: u64) {
        let head = &mut self.view.head;
        (head.format, head.cluster) = (layout::FORMAT, cluster);
        head.claims = head.claims.wrapping_add(1);
    }

    /// Finishes the batch, adding the log records and the head to its writes.
    pub fn finish(mut self) -> Effects {
        for (row, content) in log::records(&self.changes) {
            self.write(row, Some(content));
        }
        let View { mut head, mut writes, restores, .. } = self.view;
        if !writes.is_empty() || head != self.committed {
            head.commits += u64::from(head.claims == self.committed.claims);
            writes.insert(layout::head_row(), head.content());
        }
        let (changes, leases, unlogged) = (self.changes, self.leases, self.unlogged);
        Effects { head, writes, changes, leases, unlogged, restores }
    }
}
