//! Membership changes: proposing, applying and leaving configurations.
//!
//! A configuration takes effect when its entry is **applied**, not when it is appended. This lets
//! the driver veto a change, and means that no configuration ever has to be rolled back. Three
//! rules make it safe:
//!
//! 1. A leader proposes a change only after it has applied the previous change. A new leader
//!    assumes that any entry in its unapplied tail may be a change.
//! 2. So an append that carries change k+1 also carries a commit index that covers change k. A peer
//!    that has k+1 in its log knows that k is committed, because entries and commit index are
//!    written together.
//! 3. A peer does not campaign while it knows of a committed change that it has not applied.
//!
//! A candidate is therefore at most one change behind any possible leader, and majorities of
//! consecutive configurations always share a voter. A peer does not check its own configuration
//! before it votes, so a learner that has not yet heard of its promotion still grants its vote.

use esker_mutants::bug;

use super::Group;
use super::leader::ProposeError;
use super::role::Role;
use crate::configuration::{ConfigError, Configuration};
use crate::log::LogReader;
use crate::message::MessageBody;
use crate::progress::Tracker;
use crate::types::{ConfChange, LogIndex, Payload, Term, Time};

impl<R: LogReader> Group<R> {
    /// Appends a membership change, if this peer is the leader and no other change is pending.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose_change(
        &mut self,
        now: Time,
        change: ConfChange,
    ) -> Result<(LogIndex, Term), ProposeError> {
        self.advance(now);
        let applied = self.log.applied();
        let leader = self.proposer()?;
        let is_pending = leader.pending_change > applied;
        bug!(OverlapConfChanges, is_pending = false);
        if is_pending {
            return Err(ProposeError::ChangePending { index: leader.pending_change });
        }
        let next = self.configuration.changed(&change)?;
        if !self.preserves_data(&next) {
            return Err(ProposeError::DataWouldBeLost);
        }
        let payload = Payload::Change(Box::new(change));
        self.check_size(&payload)?;
        Ok(self.append_change(payload))
    }

    /// Whether at least one non-witness voter of `next` has the data, or can catch up from the log.
    /// Otherwise the only up-to-date voter could be a witness, which cannot send a snapshot to the
    /// others. A joint configuration needs no check, because it ends only once a majority of the
    /// new voters has received the data from the old voters.
    fn preserves_data(&self, next: &Configuration) -> bool {
        let first = self.log.first_index();
        let has = |peer, match_index: LogIndex| {
            next.voters.contains(&peer)
                && !next.is_witness(peer)
                && (peer == self.me.peer || match_index.next() >= first)
        };
        next.witnesses.is_empty()
            || next.is_joint()
            || self.progress().any(|(peer, p)| has(peer, p.match_index))
    }

    fn append_change(&mut self, change: Payload) -> (LogIndex, Term) {
        let at = self.append_own(change);
        if let Role::Leader(leader) = &mut self.role {
            leader.pending_change = at.0;
        }
        at
    }

    /// Whether the log may hold a change that is not applied on this peer.
    #[must_use]
    pub fn has_pending_change(&self) -> bool {
        let end = match &self.role {
            Role::Leader(leader) => leader.pending_change,
            _ => self.log.change_horizon(),
        };
        end > self.log.applied()
    }

    /// Applies a change that the driver has reached in the log. The driver reports the index with
    /// [`Group::applied`] afterwards. Returns the new configuration.
    ///
    /// # Errors
    /// If the change is not valid for the current configuration, which then stays unchanged. The
    /// leader has validated the change before proposing it.
    pub fn apply_change(
        &mut self,
        now: Time,
        change: &ConfChange,
    ) -> Result<Configuration, ConfigError> {
        self.advance(now);
        self.configuration = self.configuration.changed(change)?;
        debug_assert!(
            self.configuration.is_empty() || self.configuration.validate().is_ok(),
            "a change leads to a valid configuration: {:?}",
            self.configuration
        );
        self.update_trackers();
        Ok(self.configuration.clone())
    }

    /// Reports that the driver is skipping a membership change entry, which it must do on every
    /// peer. Returns the unchanged configuration.
    pub fn ignore_change(&mut self) -> Configuration {
        self.configuration.clone()
    }

    /// Updates a leader's progress trackers to match the new configuration.
    fn update_trackers(&mut self) {
        let (now, next) = (self.now, self.log.last_index().next());
        let (own, witness) = (self.me.peer, self.is_witness());
        if witness {
            self.fail_own_reads();
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let members = &self.configuration;
        if witness {
            leader.transfer_by = now + self.config.election_timeout;
        }
        leader.trackers.retain(|(peer, _)| members.contains(*peer) || *peer == own);
        for peer in members.peers() {
            if leader.tracker(peer).is_none() {
                leader.trackers.push((peer, Tracker::new(next, now)));
            }
        }
        leader.trackers.shrink_to_fit();
        leader.replicate = true;
        if let Some(transfer) = &leader.transfer
            && !members.is_voter(transfer.target)
        {
            leader.transfer = None;
        }
        if members.is_voter(own) {
            // A smaller quorum may already hold entries that a larger quorum lacked.
            self.advance_commit();
            self.confirm_reads();
            self.transfer_if_caught_up();
        } else {
            self.resign();
        }
    }

    /// Proposes leaving an applied joint configuration, if it has `auto_leave` set.
    pub(super) fn leave_joint_if_due(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let due = self.configuration.is_joint()
            && self.configuration.auto_leave
            && leader.pending_change <= self.log.applied();
        if due {
            self.append_change(Payload::Change(Box::default()));
        }
    }

    /// Resigns, because this leader is no longer a voter. It sends its commit index to all peers,
    /// transfers leadership to the most up-to-date voter, and steps down (dissertation §4.2.2).
    fn resign(&mut self) {
        self.replicate();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.lease_void = true;
        if let Some(transferee) = self.best_transferee(false) {
            let message = self.message(transferee, MessageBody::TimeoutNow);
            self.outbox.send(message);
        }
        self.become_follower(self.term, None);
    }
}
