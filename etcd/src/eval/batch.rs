//! A batch: commands that are evaluated in order, each on the result of those before, and committed together.
//!
//! Each command that changes keys gets the next revision. One that fails leaves nothing behind.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::layout::{self, Head};
use crate::log::{self, Change};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::mvccpb::KeyValue;
use crate::quotas::Budget;
use crate::state::State;
use crate::state::leases::Lease;
use crate::storage::Writes;
use crate::view::View;

/// The memory of the changes of one revision, which are one transaction of the stores.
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
    /// Changes nothing. Its batch compares the stored head with the sequencer's, as every batch does.
    Sync,
}

#[derive(Debug)]
pub enum Outcome {
    Kv(Response),
    Lease {
        id: i64,
        ttl: i64,
    },
    Done,
    /// A lease has more keys than one revision takes. The command is to be repeated.
    Partial,
}

/// What a batch leaves to be committed, and to be applied in memory afterwards.
pub struct Effects {
    pub head: Head,
    /// Empty if the batch has changed nothing.
    pub writes: Writes,
    pub changes: Vec<Arc<Change>>,
    /// `None` for a lease that has ended.
    pub leases: HashMap<i64, Option<Lease>>,
}

pub struct Batch<'a> {
    pub(super) view: View,
    pub(super) state: &'a Mutex<State>,
    pub(super) leases: HashMap<i64, Option<Lease>>,
    /// The time of the batch, also as timestamps have it.
    pub(super) now: (Instant, u64),
    changes: Vec<Arc<Change>>,
    /// The head before the batch, and before the present command.
    committed: Head,
    before: Head,
    /// What the present command has replaced in the view's writes.
    undo: Vec<(Bytes, Option<Option<Bytes>>)>,
    /// The memory of the changes of the batch, and of those of the present command.
    bytes: usize,
    command_bytes: usize,
}

impl<'a> Batch<'a> {
    pub fn new(view: View, state: &'a Mutex<State>, now: Instant, now_ms: u64) -> Batch<'a> {
        let (committed, before) = (view.head, view.head);
        let (leases, changes, undo, bytes, command_bytes) = Default::default();
        let now = (now, now_ms);
        Batch { view, state, leases, now, changes, committed, before, undo, bytes, command_bytes }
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
        let changes = self.changes.len();
        let outcome = match command {
            Command::Kv(request) => self.kv(request, prefix, budget).await.map(Outcome::Kv),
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

    /// The state, while the view has no writes of its own.
    pub(super) fn committed_state(&self) -> Option<&'a Mutex<State>> {
        self.changes.is_empty().then_some(self.state)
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
            // The pair outlives the request.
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

    /// Deletes the current version of a key.
    pub(super) fn delete(&mut self, pair: KeyValue) -> Result<()> {
        self.change(Change::deletion(pair.key.clone(), self.before.revision + 1, Some(pair)))
    }

    /// Fails if the present command cannot take changes of so many more bytes.
    pub(super) fn check_capacity(&self, bytes: usize) -> Result<()> {
        if self.command_bytes + bytes <= MAX_REVISION_BYTES {
            return Ok(());
        }
        Err(Error::Limit(format!(
            "one request may overwrite or delete {} MiB: delete the range in parts",
            MAX_REVISION_BYTES >> 20
        )))
    }

    fn change(&mut self, change: Change) -> Result<()> {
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
        self.changes.push(Arc::new(change));
        Ok(())
    }

    /// Fills an empty store with pairs that keep their revisions, and goes on from `revision`, which
    /// clients may have seen. Earlier revisions count as compacted.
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

    /// Makes it a claim of the keyspace, which changes the head and does not count as a commit.
    pub fn claim(&mut self, cluster: u64) {
        let head = &mut self.view.head;
        (head.format, head.cluster) = (layout::FORMAT, cluster);
        head.claims = head.claims.wrapping_add(1);
    }

    /// Adds the log and the head.
    pub fn finish(mut self) -> Effects {
        for (row, content) in log::records(&self.changes) {
            self.write(row, Some(content));
        }
        let View { mut head, mut writes, .. } = self.view;
        if !writes.is_empty() || head != self.committed {
            head.commits += u64::from(head.claims == self.committed.claims);
            writes.insert(layout::head_row(), head.content());
        }
        Effects { head, writes, changes: self.changes, leases: self.leases }
    }
}
