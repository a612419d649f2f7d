//! A worker's inbox: requests for its regions, and messages of other stores, some of them for
//! regions that are not here, not here yet, or not here any more.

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

/// What comes to a worker.
#[derive(Clone)]
pub(crate) struct Queues {
    /// Requests.
    pub requests: Receiver<Input>,
    /// Other stores' messages.
    pub raft: Receiver<Input>,
    /// From the store's own parts.
    pub events: Receiver<Event>,
}

/// The receiving end of a worker.
pub(super) struct Inbox {
    queues: Queues,
    /// Snapshots that other regions are in the way of: they may come again and again.
    range_conflicts: Repeated<Time>,
    /// Buffers for what one turn takes, kept from turn to turn.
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

    /// Takes what one turn handles. The buffers come back through [`Inbox::recycle`].
    pub fn take(&mut self) -> (Vec<Input>, Vec<Event>) {
        let mut inputs = std::mem::take(&mut self.inputs);
        let mut events = std::mem::take(&mut self.taken_events);
        // Each queue has a share of its own: a flood of one delays no other.
        let Queues { requests, raft, events: waiting } = &self.queues;
        inputs.extend(raft.try_iter().take(MAX_INPUTS_PER_TURN));
        inputs.extend(requests.try_iter().take(MAX_INPUTS_PER_TURN));
        events.extend(waiting.try_iter().take(MAX_INPUTS_PER_TURN));
        (inputs, events)
    }

    /// Whether something has come since the turn began. Its sender may have seen an earlier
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
            // A transfer is one more election, and placement balances leaders by counts that still change.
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
                // As long as the store is away, this comes every second or so.
                for (region, peer) in self.peers.iter_mut() {
                    // A quiescent leader has nothing to send, and there may be thousands of them.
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

    /// Placement has a new leader, which knows nothing. It learns of all regions soon, and not of all
    /// at once: the reports of many would hold up the heartbeats of all.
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
                        // The leader sends it again when it hears that it is missing. Heartbeats
                        // come by themselves.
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
            // They come by ways of their own.
            Checked::Snapshot(..) | Checked::Liveness(_) | Checked::Confirm(_) => {}
        }
        Ok(())
    }

    /// A member of the region may speak to it, from the store where it is known to be. Of other
    /// peers, which may be members that this store has not heard of, only the stores can be known.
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

    /// Counts a message that is refused, and logs why. Nothing is said of a store that may be new: its messages come
    /// again.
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

    /// Whether the message's addressee is here, after creating it where it should be.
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
                // The region left this store and came back under a new id while
                // this peer did not hear of it.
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
                // A removed peer that was away and campaigns: it is told so, and has no say. So is
                // one that asks a peer which has left, too: all that it knows may have left.
                self.notify_gone(address, descriptor.epoch);
                return Ok(false);
            }
            if to.id < peer.me().id {
                // For a peer that this one has followed here.
                return Ok(false);
            }
            let newer = epoch.conf_ver > descriptor.epoch.conf_ver;
            if peer.is_initialized()
                && !newer
                && descriptor.peer(from.id).is_none()
                && message.term >= peer.term()
            {
                // A peer that is no member, and knows of no later members either, has no say. One
                // of an earlier term has none anyway, and is told that its term is over.
                log_refusal(self.shared.store, address, &ValidationError::NotAMember(from.id));
                return Ok(false);
            }
            return Ok(true);
        }
        if let Some(last) = self.tombstones.tombstone(region) {
            // One change may have removed that peer and added another one here: the new peer's
            // epoch is then the tombstone's own.
            let is_new_peer = to.id > last.peer && epoch.conf_ver >= last.epoch.conf_ver;
            if !is_new_peer {
                let is_vote =
                    matches!(message.body, MessageBody::Vote { .. } | MessageBody::PreVote { .. });
                if is_vote && last.is_over() {
                    self.notify_gone(address, last.epoch);
                    return Ok(false);
                }
                // Without members it does not know who stayed.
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
            // For a peer that a later one has followed here, which a restart emptied.
            return Ok(false);
        }
        if self.merged_logs.has(region) {
            // Only a part of it was merged. The new peer's log would be dropped with the old one's.
            return Ok(false);
        }
        // The count visits every peer. A split that is late here brings many messages that create none.
        let empty = || self.peers.values().filter(|peer| !peer.is_initialized()).count();
        if !self.shared.ranges.overlaps(range, region) && empty() >= MAX_EMPTY_PEERS {
            log_refusal(self.shared.store, address, &ValidationError::TooManyEmpty);
            return Ok(false);
        }
        let is_admitted = self.shared.ranges.admit(region, to.id, range);
        bug!(AcceptOverlappingRange, is_admitted = true);
        if !is_admitted {
            // A split that is not applied here yet, or was applied just now, will create the
            // region; or a region that should have gone is still here.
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

    /// Whether this store's peer can have left the region by the change of members with this
    /// number, without having heard of it. A leader cannot: it learns first of what it commits,
    /// and one that was deposed without noticing steps down within an election timeout.
    fn may_have_left(&self, region: RegionId, conf_ver: u64) -> bool {
        self.peers.get(&region).is_some_and(|peer| {
            let ours = peer.descriptor().epoch.conf_ver;
            let later = conf_ver > ours && conf_ver - ours <= MAX_EPOCH_JUMP;
            later && !(peer.is_initialized() && peer.is_leader())
        })
    }

    /// A learner that hears of no leader asks whether it is still a member: it does
    /// not campaign, so that nobody would tell it otherwise.
    fn on_membership_question(&self, address: &Address) {
        let Address { region, from, epoch, .. } = *address;
        // A peer that is here knows what its tombstone would say.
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

    /// A peer that stayed counts on the vote of one that left, because it has not
    /// applied the removal. Told that the removal is committed, it does.
    ///
    /// The reply also ends the terms before the tombstone's. Their leaders need not have the
    /// committed entry, and the peer would take their appends for contradictions.
    fn refuse_vote(&self, address: &Address, asked: &Message, left: &Tombstone) {
        let commit = CommitPoint { index: left.applied.index, term: left.applied.term };
        let (term, body) = match asked.body {
            // A request for a pre-vote names the term after the candidate's own.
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

    /// Tells a peer that it is no member of the region, which is at this epoch.
    fn notify_gone(&self, address: &Address, epoch: Epoch) {
        if bug!(NeverNotifyRemovedPeer) {
            return;
        }
        let address = address.reversed(epoch);
        self.shared.outbox.send(Envelope { address, content: Content::Gone });
    }

    /// Another store says that this peer was removed. Peer ids are never used twice: a later
    /// membership without the peer means that it is gone permanently.
    fn on_gone(&mut self, address: &Address) {
        let Address { region, to, epoch, .. } = *address;
        let Some(peer) = self.peers.get(&region) else { return };
        let later = self.may_have_left(region, epoch.conf_ver);
        let is_me = to.id == peer.me().id;
        if !is_me || !peer.is_initialized() || peer.is_installing() {
            return;
        }
        // Also if its members have changed: a recovery removes some from a region that waits to be merged.
        if self.is_needed_by_target(peer) {
            return;
        }
        if later {
            tracing::info!(%region, store = %self.shared.store, "was removed from the region while away");
            // In the membership that the response speaks of this store may have another peer
            // already: the tombstone must not refuse that one.
            self.destroy(region, epoch.conf_ver - 1);
        } else if self.was_merged(peer, epoch) {
            tracing::info!(%region, store = %self.shared.store, "was merged into another region while away");
            self.destroy(region, epoch.conf_ver);
        }
    }

    /// Whether a peer waits to be merged into a replica here that has not passed the entry that would take it over.
    fn is_needed_by_target(&self, peer: &Peer) -> bool {
        peer.merge().is_some_and(|merge| {
            let target = self.shared.delegates.get(merge.into);
            target.is_some_and(|here| !is_later(here.descriptor().epoch, merge.epoch))
        })
    }

    /// Whether the region is over, as a store says that has seen it merged at this epoch.
    fn was_merged(&self, peer: &Peer, epoch: Epoch) -> bool {
        let Some(merge) = peer.merge() else { return false };
        let has_passed = match self.shared.delegates.get(merge.into) {
            Some(here) => is_later(here.descriptor().epoch, merge.epoch),
            // The target's replica may be leaving, and take this one over before it has left.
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
        // The first message of a leader may be the snapshot itself.
        let here = self.peers.contains_key(&region) || {
            let body =
                MessageBody::Heartbeat { commit: Default::default(), stamp: Default::default() };
            let message = Message { body, ..consensus.message.clone() };
            let first = Consensus { message, creates: consensus.creates.clone(), ..*consensus };
            self.ensure_peer(now, &address, &first)?
        };
        let same = |id| self.peers.get(&region).is_some_and(|peer| peer.me().id == id);
        // The result of a split or a merge that is being applied would replace the claim below.
        let busy = self.peers.get(&region).is_some_and(|peer| {
            peer.is_installing() || peer.is_destroying() || !peer.is_apply_idle()
        });
        if !here || busy || !same(address.to.id) {
            files.discard();
            return Ok(());
        }
        // The range is taken now, and the old one is kept until its data is gone:
        // another region must get no part of either.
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
                // The group has all that the snapshot holds, or follows another leader.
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
