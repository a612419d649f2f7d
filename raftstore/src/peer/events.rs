//! A peer's handlers for completed work: entries that are durable, fetched or applied, and
//! installed snapshots.

use std::sync::Arc;

use esker_model::Region;
use esker_raft::{ConfChange, Entry, ReadyNumber, SnapshotMeta, Time};

use super::{Outputs, Peer};
use crate::error::StoreError;
use crate::log::reader::Fetch;
use crate::message::{ApplyResult, Effect};
use crate::region::configuration;
use crate::state::Applied;

impl Peer {
    pub fn on_persisted(&mut self, now: Time, number: ReadyNumber) {
        self.log.written(number);
        self.group.persisted(now, number);
    }

    /// Handles the result of a fetch of entries that the group requested.
    pub fn on_fetched(
        &mut self,
        fetch: &Fetch,
        entries: Result<Vec<Entry>, StoreError>,
    ) -> Result<(), StoreError> {
        if self.group.reader().ended(fetch) {
            match entries {
                Ok(entries) => self.group.reader().arrived(fetch.low, entries),
                // The log was truncated meanwhile, and the group knows that these entries are gone.
                Err(_) if fetch.low < self.group.first_index() => {}
                Err(error) => return Err(error),
            }
        }
        self.group.fetched();
        Ok(())
    }

    /// Handles applied entries. The worker must first carry out their effects on the region's
    /// metadata.
    pub fn on_applied(&mut self, outcome: &ApplyResult) {
        assert!(
            self.applied.index <= outcome.applied.index,
            "the applied index of region {} must not fall",
            self.id
        );
        self.applied = outcome.applied;
        self.min_horizon = self.min_horizon.max(outcome.min_horizon);
        self.publish_applied();
        self.reports.count_writes(outcome);
        self.delegate.size().add_written(outcome.written_bytes);
        for effect in &outcome.effects {
            match effect {
                Effect::MayTruncate { index, term } => self.log.may_truncate(*index, *term),
                Effect::Split { index, .. } | Effect::SplitRefused { index } => {
                    self.writes.split_is_over(*index);
                }
                Effect::Changed { .. }
                | Effect::ChangeRefused { .. }
                | Effect::MergePrepared { .. }
                | Effect::MergeCommitted { .. }
                | Effect::MergeRefused { .. } => {}
            }
        }
        self.group.applied(outcome.applied.index);
        if !self.wants_turn() && !self.deferral.is_active() {
            // No cached entries remain to be submitted to the apply worker.
            self.log.trim_cache(&mut self.group);
        }
    }

    /// Handles an applied membership change. Returns whether this peer is still a member.
    pub fn on_changed(
        &mut self,
        now: Time,
        change: &ConfChange,
        descriptor: Region,
    ) -> Result<bool, StoreError> {
        let members = self.group.apply_change(now, change).map_err(|e| StoreError::Corrupt {
            what: format!("a change of members of region {}", self.id),
            why: e.to_string(),
        })?;
        assert_eq!(
            members,
            configuration(&descriptor),
            "the descriptor of region {} and its Raft configuration must say the same",
            self.id
        );
        self.snapshot_targets.retain(|peer| descriptor.peer(peer).is_some());
        self.set_descriptor(descriptor);
        self.count_log();
        match self.descriptor.peer(self.me.id).copied() {
            Some(me) => {
                self.me = me;
                Ok(true)
            }
            None => Ok(false),
        }
    }

    pub fn on_change_refused(&mut self) {
        self.group.ignore_change();
    }

    /// Handles an installed snapshot, which makes the whole log obsolete.
    pub fn on_installed(
        &mut self,
        now: Time,
        descriptor: Region,
        meta: &SnapshotMeta,
        out: &mut Outputs,
    ) {
        self.snapshots.installed();
        if self.is_destroying() {
            // The new state is needed only for the peer's tombstone.
            self.applied = Applied { index: meta.index, term: meta.term };
            self.descriptor = Arc::new(descriptor);
            return;
        }
        self.merging = None;
        self.log.replaced_by(meta, &mut out.log.batch);
        self.group.reader().forget();
        self.applied = Applied { index: meta.index, term: meta.term };
        if let Some(me) = descriptor.peer(self.me.id) {
            self.me = *me;
        }
        self.set_descriptor(descriptor);
        self.publish_applied();
        self.group.snapshot_installed(now, meta.index);
        self.count_log();
    }
}
