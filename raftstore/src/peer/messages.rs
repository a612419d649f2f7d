//! A peer's incoming and outgoing Raft messages.

use std::time::Instant;

use esker_common::repeat::Repeated;
use esker_model::{Peer as PeerMeta, Region, StoreId};
use esker_mutants::bug;
use esker_raft::{
    LogIndex, MAX_INDEX_JUMP, Message, MessageBody, PeerId, Progress, ProgressState,
    SnapshotOutcome, StepError, Time,
};
use parking_lot::Mutex;

use super::{Lifecycle, Outputs, Peer};
use crate::envelope::{Address, Consensus, Content, Envelope};
use crate::error::StoreError;
use crate::router::outbox::Outbox;
use crate::snapshot::incoming;
use crate::snapshot::{ReceivedSnapshot, RegionSnapshotSource};

impl Peer {
    /// Passes a Raft message to the group.
    pub fn step(
        &mut self,
        now: Time,
        address: &Address,
        consensus: Consensus,
        outbox: &dyn Outbox,
    ) -> Result<(), StoreError> {
        self.load.count_input();
        let sender = address.from;
        self.members.heard(now, sender, self.descriptor.peer(sender.id).is_some());
        let Consensus { message, applied, short_timeout, .. } = consensus;
        if let Some(timeout) = short_timeout {
            self.shortest_promise = self.shortest_promise.min(timeout);
        }
        if matches!(message.body, MessageBody::TimeoutNow) && self.group.leader() == Some(sender.id)
        {
            self.health.on_timeout_now();
        }
        let is_vote = matches!(
            message.body,
            MessageBody::PreVote { .. }
                | MessageBody::PreVoteReply { .. }
                | MessageBody::Vote { .. }
                | MessageBody::VoteReply { .. }
        );
        let (end, commit) = (self.group.last_index(), self.group.commit_index());
        let end_term = self.group.term_at(end);
        let stepped = self.group.step(now, message);
        if self.group.term_at(end) != end_term {
            self.group.reader().forget();
        }
        if is_vote && self.group.commit_index() > commit {
            self.commit_from_vote = self.group.commit_index();
        }
        match stepped {
            Ok(()) => {
                // Accept an applied index only from the leader, and only if a log could have
                // reached it.
                let possible = self.group.last_index().0.saturating_add(MAX_INDEX_JUMP);
                if self.group.leader() == Some(sender.id) {
                    self.members.on_leader_contact();
                    self.resend_merge_prepared();
                    if applied.0 <= possible {
                        self.reads.leader_is_at(self.group.term(), applied);
                    }
                }
                Ok(())
            }
            // Continuing would lose data or make replicas diverge.
            Err(
                broken @ (StepError::CommittedConflict { .. }
                | StepError::LostEntries { .. }
                | StepError::TwoLeaders { .. }),
            ) => {
                let what = format!("the log of region {}", self.id);
                let mut why = broken.to_string();
                if matches!(broken, StepError::CommittedConflict { .. }) {
                    if self.group.commit_index() > self.commit_from_vote {
                        outbox.log_diverged(&format!("in region {}, {broken}", self.id));
                    }
                    why += "; some store may run on an older copy of its directory, and this one may \
                            be the only one with the later writes: copy its directory before a restart";
                }
                Err(StoreError::Corrupt { what, why })
            }
            Err(broken @ StepError::PeerLostEntries { .. }) => {
                // Limit the logging, because every message from that peer causes this error again.
                static LOSSES: Mutex<Repeated<Instant>> = Mutex::new(Repeated::new());
                metrics::counter!("esker_raft_peers_lost_entries_total").increment(1);
                if let Some(times) = LOSSES.lock().failed(Instant::now()) {
                    tracing::error!(
                        region = %self.id, store = %self.me.store, times, %broken, "message refused"
                    );
                }
                Ok(())
            }
            Err(refused) => {
                metrics::counter!("esker_raft_messages_refused_total").increment(1);
                tracing::debug!(region = %self.id, store = %self.me.store, %refused, "message refused");
                Ok(())
            }
        }
    }

    /// Passes a snapshot message to the group. Its files are already on this store's disk.
    pub fn step_snapshot(
        &mut self,
        now: Time,
        address: &Address,
        consensus: Consensus,
        files: ReceivedSnapshot,
        outbox: &dyn Outbox,
    ) -> Result<(), StoreError> {
        self.snapshots.received(files);
        self.step(now, address, consensus, outbox)
    }

    /// Deletes the files of a received snapshot that the group ignored.
    pub fn drop_unused_snapshot(&mut self) {
        self.snapshots.drop_unused();
    }

    /// Reports that messages to a store may have been lost. Returns whether the leader stops
    /// streaming entries to the replica there.
    pub fn unreachable(&mut self, store: StoreId) -> bool {
        let Some(peer) = self.descriptor.peer_on(store).map(|peer| peer.id) else { return false };
        let is_streamed = |(other, progress): (PeerId, Progress)| {
            other == peer && progress.state == ProgressState::Replicate
        };
        let changes = self.group.progress().any(is_streamed);
        if changes {
            self.group.unreachable(peer);
        }
        changes
    }

    pub fn snapshot_sent(&mut self, now: Time, to: PeerId, delivered: bool) {
        if !self.snapshot_targets.sent(now, to, delivered) {
            return;
        }

        let outcome = if delivered { SnapshotOutcome::Delivered } else { SnapshotOutcome::Failed };
        self.group.snapshot_sent(to, outcome);
    }

    /// The message that accompanies a snapshot to a follower. `None` if the snapshot can no longer
    /// be sent.
    pub fn snapshot_message(
        &mut self,
        now: Time,
        to: PeerId,
        taken: &mut RegionSnapshotSource,
    ) -> Option<Envelope> {
        // A peer whose data may be corrupt sends no snapshot. Neither does a merge source, because
        // the message cannot express a pending merge.
        let may_give =
            self.leads() && self.lifecycle == Lifecycle::Serving && self.merging.is_none();
        let target = self.meta_of(to).filter(|_| may_give);
        let Some(target) = target else {
            self.snapshot_sent(now, to, false);
            return None;
        };
        if target.witness {
            self.begin_log_of_witness(taken);
        }
        self.snapshot_targets.taken(to, taken.meta.index);
        if let Some(check) = &mut self.check {
            check.snapshot_taken(to, taken.meta.index);
        }
        let consensus = incoming::message(&self.group, to, taken);
        // Use the epoch of the region in the snapshot.
        let address = Address { epoch: taken.descriptor.epoch, ..self.address_of(target) };
        Some(Envelope { address, content: Content::Consensus(Box::new(consensus)) })
    }

    /// The address from this peer to another peer of its region.
    pub(crate) fn address_of(&self, to: PeerMeta) -> Address {
        Address { region: self.id, from: self.me, to, epoch: self.descriptor.epoch }
    }

    /// Wraps one of the group's messages in an envelope. `None` if the recipient's store is
    /// unknown.
    pub(crate) fn address(&self, message: Message) -> Option<Envelope> {
        let to = self.meta_of(message.to)?;
        // Only a message that may create a peer carries the range, which the recipient checks
        // against its existing regions. Other messages omit it, because region boundaries may be
        // long.
        let creates = self.may_create(&message).then(|| self.descriptor.range.clone());
        let applied = if self.leads() { self.applied.index } else { LogIndex(0) };
        let short_timeout = self.short_timeout.filter(|_| message.body.is_reply());
        let consensus = Consensus { message, applied, creates, short_timeout };
        let content = Content::Consensus(Box::new(consensus));
        Some(Envelope { address: self.address_of(to), content })
    }

    /// Whether the recipient may not exist yet, and this message should create it.
    fn may_create(&self, message: &Message) -> bool {
        let may = match &message.body {
            MessageBody::Append { entries, .. } => entries.is_empty(),
            MessageBody::Heartbeat { .. } => true,
            MessageBody::Vote { .. } | MessageBody::PreVote { .. } => true,
            _ => false,
        };
        // A follower that has acknowledged anything has existed. If it is gone now, it is gone
        // permanently.
        let is_known = || {
            let mut followers = self.group.progress();
            followers.any(|(peer, at)| peer == message.to && at.match_index.0 > 0)
        };
        may && self.is_initialized() && !is_known()
    }

    /// Handles another region's claim to part of this one's range, which cannot be granted while
    /// both exist. This peer may have missed its removal while quiescent, so it asks.
    pub fn on_range_conflict(&mut self, now: Time, outbox: &dyn Outbox, out: &mut Outputs) {
        if self.group.is_quiescent() && !self.is_leader() && self.members.must_ask(now, false) {
            self.ask_for_membership(out);
            outbox.replica_may_be_stale(self.id);
        }
    }

    /// If this peer leads, notifies the members that this change removes and that do not have its
    /// entry. They may be quiescent, or paused because their disks are full, and would otherwise
    /// not learn of it for a long time.
    pub fn notify_removed(&self, next: &Region, applied: LogIndex, out: &mut Outputs) {
        if bug!(NeverNotifyRemovedPeer) {
            return;
        }
        for (peer, progress) in self.group.progress() {
            if progress.match_index < applied
                && next.peer(peer).is_none()
                && peer != self.me.id
                && let Some(gone) = self.descriptor.peer(peer)
            {
                let address = Address { epoch: next.epoch, ..self.address_of(*gone) };
                out.messages.push(Envelope { address, content: Content::Gone });
            }
        }
    }

    /// Asks all other members whether this peer is still a member.
    pub(crate) fn ask_for_membership(&self, out: &mut Outputs) {
        self.broadcast(&Content::Question, out);
    }

    /// Asks peers that are not in this peer's descriptor whether it is still a member.
    pub fn ask_peers_for_membership(&self, others: &[PeerMeta], out: &mut Outputs) {
        for to in others.iter().filter(|peer| peer.store != self.me.store) {
            out.messages
                .push(Envelope { address: self.address_of(*to), content: Content::Question });
        }
    }

    /// Sends `content` to all other peers of the region.
    pub(crate) fn broadcast(&self, content: &Content, out: &mut Outputs) {
        for to in self.descriptor.peers.iter().filter(|peer| peer.id != self.me.id) {
            let (address, content) = (self.address_of(*to), content.clone());
            out.messages.push(Envelope { address, content });
        }
    }
}
