//! A worker's inbox: client requests for its regions, and messages from other stores. Some messages
//! are for regions that were never here, are not here yet, or have left.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::fence;

use crossbeam_channel::Receiver;
use esker_common::repeat::Repeated;
use esker_model::limits::MAX_EPOCH_JUMP;
use esker_model::{Epoch, Region, RegionId, may_follow};
use esker_mutants::bug;
use esker_raft::{CommitPoint, LogIndex, Message, MessageBody, PeerId, Time};

use super::{Tombstone, Worker};
use crate::config::{MAX_EMPTY_PEERS, MAX_INPUTS_PER_TURN};
use crate::envelope::{Address, Consensus, Content, Envelope};
use crate::error::{RequestError, StoreError};
use crate::merge::is_later;
use crate::message::{Admin, AdminRequest, Event, Input};
use crate::peer::Peer;
use crate::router::validation::{Checked, ValidatedMessage, ValidationError, log_refusal};
use crate::snapshot::ReceivedSnapshot;

/// A worker's input queues.
#[derive(Clone)]
pub(crate) struct Queues {
    /// Client requests.
    pub requests: Receiver<Input>,
    /// Messages from other stores.
    pub raft: Receiver<Input>,
    /// Events from the store's own threads.
    pub events: Receiver<Event>,
}

/// The receiving end of a worker.
pub(super) struct Inbox {
    queues: Queues,
    /// Limits the logging of snapshots that are refused because another region overlaps them. They
    /// may be resent many times.
    range_conflicts: Repeated<Time>,
    /// Buffers for one turn's inputs and events, reused between turns.
    inputs: Vec<Input>,
    taken_events: Vec<Event>,
}

impl Inbox {
    pub fn new(queues: Queues) -> Self {
        Inbox {
            queues,
            range_conflicts: Repeated::new(),
            inputs: Vec::new(),
            taken_events: Vec::new(),
        }
    }

    /// Takes the inputs and events for one turn. The buffers come back through [`Inbox::recycle`].
    pub fn take(&mut self) -> (Vec<Input>, Vec<Event>) {
        let mut inputs = std::mem::take(&mut self.inputs);
        let mut events = std::mem::take(&mut self.taken_events);
        // Each queue has its own limit, so a flood in one does not delay the others.
        let Queues { requests, raft, events: waiting } = &self.queues;
        inputs.extend(raft.try_iter().take(MAX_INPUTS_PER_TURN));
        inputs.extend(requests.try_iter().take(MAX_INPUTS_PER_TURN));
        events.extend(waiting.try_iter().take(MAX_INPUTS_PER_TURN));
        (inputs, events)
    }

    /// Whether anything has been queued since the turn began. Its sender may have seen an outdated
    /// [interest](super::interest), and sent no wake-up.
    pub fn has_missed_input(&self) -> bool {
        fence(SeqCst);
        let Queues { requests, raft, events } = &self.queues;
        !(requests.is_empty() && raft.is_empty() && events.is_empty())
    }

    /// Keeps the drained buffers for the next turn.
    pub fn recycle(&mut self, inputs: Vec<Input>, events: Vec<Event>) {
        (self.inputs, self.taken_events) = (inputs, events);
    }
}

impl Worker {
    pub(crate) fn on_input(&mut self, now: Time, input: Input) -> Result<(), StoreError> {
        let Some(input) = self.pass_on_input(input) else { return Ok(()) };
        match input {
            Input::Write(request) => match self.peers.get_mut(&request.region) {
                Some(peer) => {
                    let (region, bytes) = (request.region, request.bytes);
                    let applier =
                        || &self.appliers[self.shared.routing.applier_of(self.number, region)];
                    if peer.on_write(now, request, &self.shared, applier) {
                        self.rounds.count_write(bytes);
                        self.rounds.gather(region);
                    } else {
                        self.campaigns.prioritize(now, peer);
                        self.touched.insert(region);
                    }
                }
                None => {
                    let _ = request.reply.send(Err(RequestError::RegionNotFound(request.region)));
                }
            },
            Input::Read(request) => match self.peers.get_mut(&request.region) {
                Some(peer) => {
                    self.campaigns.prioritize(now, peer);
                    self.touched.insert(request.region);
                    peer.on_read(request, self.shared.health.space());
                }
                None => {
                    let _ = request.reply.send(Err(RequestError::RegionNotFound(request.region)));
                }
            },
            // Refuse transfers during an election backlog. Each is one more election, and placement
            // is balancing by leader counts that are still changing.
            Input::Admin(AdminRequest { admin: Admin::TransferLeader(_), reply, .. })
                if self.campaigns.has_backlog() =>
            {
                let reason =
                    format!("many regions of store {} wait for an election", self.shared.store);
                let _ = reply.send(Err(RequestError::ServerIsBusy { reason }));
            }
            Input::Admin(request) => match self.peers.get_mut(&request.region) {
                Some(peer) => {
                    self.campaigns.prioritize(now, peer);
                    self.touched.insert(request.region);
                    peer.on_admin(now, request, &self.shared);
                }
                None => {
                    let _ = request.reply.send(Err(RequestError::RegionNotFound(request.region)));
                }
            },
            Input::Raft(message, _) => self.on_raft(now, *message)?,
            Input::Snapshot(message, files) => self.on_snapshot(now, *message, files)?,
            Input::Unreachable(store) => {
                // This input repeats about once a second while the store is unreachable.
                for (region, peer) in self.peers.iter_mut() {
                    // Skip quiescent leaders: they have nothing to send, and there may be
                    // thousands.
                    if peer.is_leader() && peer.unreachable(store) && !peer.is_quiescent() {
                        self.touched.insert(*region);
                    }
                }
            }
            Input::Status { region, reply } => {
                let status = self.peers.get(&region).map(Peer::status);
                let not_found = Err(RequestError::RegionNotFound(region));
                let _ = reply.send(status.unwrap_or(not_found));
            }
            Input::Check { region, reply } => match self.peers.get_mut(&region) {
                Some(peer) => {
                    self.touched.insert(region);
                    peer.on_check(now, reply);
                }
                None => {
                    let _ = reply.send(Err(RequestError::RegionNotFound(region)));
                }
            },
        }
        Ok(())
    }

    /// Schedules a heartbeat for every region led here, because placement's new leader knows none
    /// of them. They are spread over a short time, because sending them all at once would delay the
    /// Raft heartbeats of all regions.
    pub(crate) fn report_all(&mut self, now: Time) {
        self.spread(now, Peer::leads, Peer::report_twice_by);
    }

    pub(crate) fn on_raft(
        &mut self,
        now: Time,
        arrived: ValidatedMessage,
    ) -> Result<(), StoreError> {
        let region = arrived.region();
        let ValidatedMessage { address, content } = arrived;
        if let Err(fault) = self.may_speak(&address) {
            self.refuse(&address, &fault);
            return Ok(());
        }
        match content {
            Checked::Gone => self.on_gone(&address),
            Checked::Question => self.on_membership_question(&address),
            Checked::MergePrepared(index) => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.on_prepared_by(now, address.from.id, index);
                    self.touched.insert(region);
                }
            }
            Checked::Raft(consensus, span) => {
                if !self.ensure_peer(now, &address, &consensus)? {
                    return Ok(());
                }
                if let Some(peer) = self.peers.get_mut(&region) {
                    if !span.lies_in(peer.descriptor()) {
                        log_refusal(self.shared.store, &address, &ValidationError::OutsideOfRegion);
                        return Ok(());
                    }
                    let bytes = consensus.appended_bytes();
                    let has_capacity =
                        self.shared.logs.backlog().has_reserve_for(self.backpressure.appended());
                    if bytes > 0 && (!has_capacity || peer.is_behind_its_log()) {
                        // Drop the append. The leader resends it when it learns that it is missing.
                        // Heartbeats are separate messages, and still get through.
                        metrics::counter!("esker_raft_messages_dropped_total").increment(1);
                        return Ok(());
                    }
                    self.backpressure.count_appended(bytes);
                    peer.step(now, &address, *consensus, &*self.shared.outbox)?;
                    self.touched.insert(region);
                }
            }
            Checked::Checksum(sum) => {
                let receiver = |peer: &&mut Peer| peer.me().id == address.to.id;
                if let Some(peer) = self.peers.get_mut(&region).filter(receiver) {
                    peer.on_checksum_of(now, address.from.id, sum, &mut self.out);
                    self.touched.insert(region);
                }
            }
            // These messages have their own paths, and never arrive here.
            Checked::Snapshot(..) | Checked::Liveness(_) | Checked::Confirm(_) => {}
        }
        Ok(())
    }

    /// Checks the sender of a message. A known member of the region must send from its own store.
    /// Any other peer may be a member that this store has not heard of yet, so only its store must
    /// be known.
    fn may_speak(&self, address: &Address) -> Result<(), ValidationError> {
        let (from, store) = (address.from.id, address.from.store);
        let member = self
            .peers
            .get(&address.region)
            .and_then(|peer| peer.descriptor().peer(from).map(|member| member.store));
        match member {
            Some(said) if said == store => Ok(()),
            Some(said) => Err(ValidationError::OtherSender { said, from: store }),
            None if self.shared.outbox.knows_store(store) => Ok(()),
            None => Err(ValidationError::UnknownStore(store)),
        }
    }

    /// Counts a refused message, and logs why. Nothing is logged for a store that may simply be
    /// new, because its messages will be resent.
    fn refuse(&self, address: &Address, fault: &ValidationError) {
        match fault {
            ValidationError::UnknownStore(store)
                if !self.shared.outbox.is_confirmed_unknown(*store) =>
            {
                metrics::counter!("esker_raft_messages_dropped_total").increment(1);
            }
            _ => log_refusal(self.shared.store, address, fault),
        }
    }

    /// Whether the message's recipient exists here and should get the message. Creates the
    /// recipient first, if the message calls for that.
    fn ensure_peer(
        &mut self,
        now: Time,
        address: &Address,
        consensus: &Consensus,
    ) -> Result<bool, StoreError> {
        let Address { region, from, to, epoch } = *address;
        let message = &consensus.message;
        if let Some(peer) = self.peers.get(&region) {
            if peer.is_destroying() {
                return Ok(false);
            }
            if to.id > peer.me().id {
                // The region was removed from this store and added again under a new peer id, and
                // this peer missed the removal.
                if self.may_have_left(region, epoch.conf_ver) {
                    self.destroy(region, epoch.conf_ver.saturating_sub(1));
                }
                return Ok(false);
            }
            let descriptor = peer.descriptor();
            let is_vote =
                matches!(message.body, MessageBody::Vote { .. } | MessageBody::PreVote { .. });
            let behind = epoch.conf_ver < descriptor.epoch.conf_ver;
            if is_vote && behind && peer.is_initialized() && descriptor.peer(from.id).is_none() {
                // The sender is a removed peer that missed its removal, and is campaigning. Tell it
                // so, and ignore its request. Do that even if the addressed peer has left too,
                // because all the peers that the sender knows may have left.
                self.notify_gone(address, descriptor.epoch);
                return Ok(false);
            }
            if to.id < peer.me().id {
                // The message is for an earlier peer, which this one has replaced.
                return Ok(false);
            }
            let newer = epoch.conf_ver > descriptor.epoch.conf_ver;
            if peer.is_initialized()
                && !newer
                && descriptor.peer(from.id).is_none()
                && message.term >= peer.term()
            {
                // Refuse a sender that is not a member and has no newer membership either. One from
                // an earlier term is let through: it can change nothing, and learns that its term
                // is over.
                log_refusal(self.shared.store, address, &ValidationError::NotAMember(from.id));
                return Ok(false);
            }
            return Ok(true);
        }
        if let Some(last) = self.tombstones.tombstone(region) {
            // One change may have removed the old peer and added a new one on this store. The new
            // peer's epoch then equals the tombstone's.
            let is_new_peer = to.id > last.peer && epoch.conf_ver >= last.epoch.conf_ver;
            if !is_new_peer {
                let is_vote =
                    matches!(message.body, MessageBody::Vote { .. } | MessageBody::PreVote { .. });
                if is_vote && last.is_over() {
                    self.notify_gone(address, last.epoch);
                    return Ok(false);
                }
                // A tombstone without members cannot tell whether the sender stayed in the region.
                if is_vote && epoch.conf_ver < last.epoch.conf_ver && !last.members.is_empty() {
                    if last.members.contains(&from.id) {
                        self.refuse_vote(address, message, last);
                    } else {
                        self.notify_gone(address, last.epoch);
                    }
                }
                return Ok(false);
            }
        } else if self.tombstones.may_have_left(to.id) {
            return Ok(false);
        }
        let may_create = consensus.creates.as_ref().filter(|_| {
            matches!(
                message.body,
                MessageBody::Append { .. }
                    | MessageBody::Heartbeat { .. }
                    | MessageBody::Vote { .. }
                    | MessageBody::PreVote { .. }
            )
        });
        let Some(range) = may_create else {
            return Ok(false);
        };
        if self.tombstones.raft_state_of(region).is_some_and(|left| left.peer > to.id) {
            // The message is for an earlier peer. A later one was here, and a restart dropped it
            // while it was still empty.
            return Ok(false);
        }
        if self.merged_logs.has(region) {
            // The old peer's log still awaits deletion after a merge that took only part of the
            // region. A new peer's log would be deleted with it.
            return Ok(false);
        }
        // Count lazily, because the count visits every peer, and a split that is applied late here
        // causes many messages that create no peer.
        let empty = || self.peers.values().filter(|peer| !peer.is_initialized()).count();
        if !self.shared.ranges.overlaps(range, region) && empty() >= MAX_EMPTY_PEERS {
            log_refusal(self.shared.store, address, &ValidationError::TooManyEmpty);
            return Ok(false);
        }
        let is_admitted = self.shared.ranges.admit(region, to.id, range);
        bug!(AcceptOverlappingRange, is_admitted = true);
        if !is_admitted {
            // Either a split that is not yet applied here, or was applied just now, will create the
            // region, or a stale region still occupies its range.
            self.shared.ranges.keep_early(address, consensus);
            if let Some(region) = self.shared.ranges.overlapping_region(range, region) {
                let owner = self.shared.routing.of(region);
                let _ = self.shared.events[owner].send(Event::RangeConflict { region });
            }
            return Ok(false);
        }
        self.add_empty_peer(now, region, to)?;
        Ok(true)
    }

    /// Whether this store's peer could have been removed, without knowing it, by the membership
    /// change that produced `conf_ver`. A leader cannot: it is the first to learn what it commits,
    /// and one that was deposed without noticing steps down within an election timeout.
    fn may_have_left(&self, region: RegionId, conf_ver: u64) -> bool {
        self.peers.get(&region).is_some_and(|peer| {
            let ours = peer.descriptor().epoch.conf_ver;
            let later = conf_ver > ours && conf_ver - ours <= MAX_EPOCH_JUMP;
            later && !(peer.is_initialized() && peer.is_leader())
        })
    }

    /// Answers a leaderless learner that asks whether it is still a member. A learner does not
    /// campaign, so nothing else would tell it of its removal.
    fn on_membership_question(&self, address: &Address) {
        let Address { region, from, epoch, .. } = *address;
        // For a peer that still exists here, use the tombstone that it would leave.
        let here = self.peers.get(&region).map(Peer::tombstone);
        let Some(known) = here.as_ref().or_else(|| self.tombstones.tombstone(region)) else {
            return;
        };
        let is_over = here.is_none() && known.is_over();
        let was_removed = !known.members.is_empty()
            && epoch.conf_ver < known.epoch.conf_ver
            && !known.members.contains(&from.id);
        if is_over || was_removed {
            self.notify_gone(address, known.epoch);
        }
    }

    /// Refuses a vote on behalf of a removed peer. The candidate still counts on that peer's vote,
    /// because it has not applied the removal. The reply tells it that the removal is committed, so
    /// that it applies it.
    ///
    /// The reply also ends all terms before the tombstone's. Their leaders need not have the
    /// committed entry, and the candidate would mistake their appends for contradictions.
    fn refuse_vote(&self, address: &Address, asked: &Message, left: &Tombstone) {
        let commit = CommitPoint { index: left.applied.index, term: left.applied.term };
        let (term, body) = match asked.body {
            // A pre-vote request carries the term after the candidate's own.
            MessageBody::PreVote { .. } => {
                (asked.term.prev(), MessageBody::PreVoteReply { granted: false, commit })
            }
            _ => (asked.term, MessageBody::VoteReply { granted: false, commit }),
        };
        let term = term.max(left.term);
        let message = Message { group: asked.group, from: asked.to, to: asked.from, term, body };
        let consensus =
            Consensus { message, applied: LogIndex(0), creates: None, short_timeout: None };
        self.shared.outbox.send(Envelope {
            address: address.reversed(address.epoch),
            content: Content::Consensus(Box::new(consensus)),
        });
    }

    /// Tells a peer that it is not a member of the region as of `epoch`.
    fn notify_gone(&self, address: &Address, epoch: Epoch) {
        if bug!(NeverNotifyRemovedPeer) {
            return;
        }
        let address = address.reversed(epoch);
        self.shared.outbox.send(Envelope { address, content: Content::Gone });
    }

    /// Handles another store's notice that this peer was removed. Peer ids are never reused, so a
    /// later membership without the peer means that it is gone permanently.
    fn on_gone(&mut self, address: &Address) {
        let Address { region, to, epoch, .. } = *address;
        let Some(peer) = self.peers.get(&region) else { return };
        let later = self.may_have_left(region, epoch.conf_ver);
        let is_me = to.id == peer.me().id;
        if !is_me || !peer.is_initialized() || peer.is_installing() {
            return;
        }
        // Keep a merge source that its target still needs, even if its members have changed. An
        // unsafe recovery removes members from a region that is waiting to be merged.
        if self.is_needed_by_target(peer) {
            return;
        }
        if later {
            tracing::info!(%region, store = %self.shared.store, "was removed from the region while away");
            // The membership at the notice's `conf_ver` may already have another peer on this
            // store. Use the version before, so that the tombstone does not refuse that peer.
            self.destroy(region, epoch.conf_ver - 1);
        } else if self.was_merged(peer, epoch) {
            tracing::info!(%region, store = %self.shared.store, "was merged into another region while away");
            self.destroy(region, epoch.conf_ver);
        }
    }

    /// Whether a peer is waiting to be merged into a local replica that has not yet applied the
    /// entry that decides the merge.
    fn is_needed_by_target(&self, peer: &Peer) -> bool {
        peer.merge().is_some_and(|merge| {
            let target = self.shared.delegates.get(merge.into);
            target.is_some_and(|here| !is_later(here.descriptor().epoch, merge.epoch))
        })
    }

    /// Whether the peer's region no longer exists, given another store's notice that it was merged
    /// at `epoch`.
    fn was_merged(&self, peer: &Peer, epoch: Epoch) -> bool {
        let Some(merge) = peer.merge() else { return false };
        let has_passed = match self.shared.delegates.get(merge.into) {
            Some(here) => is_later(here.descriptor().epoch, merge.epoch),
            // The target's replica may be in the middle of its removal, and may still absorb this
            // peer before it is gone.
            None => !self.shared.ranges.has(merge.into),
        };
        epoch == peer.descriptor().epoch && has_passed
    }

    fn on_snapshot(
        &mut self,
        now: Time,
        arrived: ValidatedMessage,
        files: ReceivedSnapshot,
    ) -> Result<(), StoreError> {
        let region = arrived.region();
        let ValidatedMessage { address, content: Checked::Snapshot(consensus, descriptor) } =
            arrived
        else {
            files.discard();
            return Ok(());
        };
        let may_follow = match self.peers.get(&region).map(|peer| peer.descriptor()) {
            Some(known) if known.is_initialized() && !may_follow(known, &descriptor) => {
                Err(ValidationError::Contradiction("the region here and in the snapshot"))
            }
            Some(known) if changes_kind(known, &descriptor, address.to.id) => {
                Err(ValidationError::Contradiction("the replica's kind here and in the snapshot"))
            }
            _ => self.may_speak(&address),
        };
        if let Err(fault) = may_follow {
            self.refuse(&address, &fault);
            files.discard();
            return Ok(());
        }
        // A leader's first message may be the snapshot itself, so create the peer if necessary.
        let here = self.peers.contains_key(&region) || {
            let body =
                MessageBody::Heartbeat { commit: Default::default(), stamp: Default::default() };
            let message = Message { body, ..consensus.message.clone() };
            let first = Consensus { message, creates: consensus.creates.clone(), ..*consensus };
            self.ensure_peer(now, &address, &first)?
        };
        let same = |id| self.peers.get(&region).is_some_and(|peer| peer.me().id == id);
        // Refuse during an apply too: the result of a split or merge would overwrite the range
        // claimed below.
        let busy = self.peers.get(&region).is_some_and(|peer| {
            peer.is_installing() || peer.is_destroying() || !peer.is_apply_idle()
        });
        if !here || busy || !same(address.to.id) {
            files.discard();
            return Ok(());
        }
        // Claim the new range now, and keep the old one until its data is deleted. No other region
        // may get any part of either.
        let before = self.peers.get(&region).map(|peer| peer.descriptor().clone());
        let kept = before.as_ref().filter(|before| before.is_initialized()).map(|it| &it.range);
        let claimed = self.shared.ranges.claim_for_snapshot(region, kept, &descriptor.range);
        bug!(AcceptOverlappingRange, claimed = Ok(()));
        if let Err(other) = claimed {
            if let Some(times) = self.inbox.range_conflicts.failed(now) {
                tracing::info!(
                    %region, %other, store = %self.shared.store, times,
                    "snapshot refused: its range is not free"
                );
            }
            files.discard();
            return Ok(());
        }
        if let Some(peer) = self.peers.get_mut(&region) {
            peer.step_snapshot(now, &address, *consensus, files, &*self.shared.outbox)?;
            peer.collect(now, &self.shared, self.number, &mut self.out)?;
            if !peer.is_installing() {
                // The group ignored the snapshot: it already has everything in it, or follows
                // another leader.
                peer.drop_unused_snapshot();
                match before.filter(|before| before.is_initialized()) {
                    Some(before) => {
                        let kept = self.shared.ranges.claim(region, &before.range);
                        assert!(kept.is_ok(), "region {region} lost its range to another region");
                    }
                    None => self.shared.ranges.release(region),
                }
            }
            self.touched.insert(region);
        }
        Ok(())
    }
}

/// Whether a peer is a witness in one of the descriptors, and a replica with data in the other.
fn changes_kind(known: &Region, later: &Region, peer: PeerId) -> bool {
    let kinds = known.peer(peer).zip(later.peer(peer));
    kinds.is_some_and(|(known, later)| known.witness != later.witness)
}
