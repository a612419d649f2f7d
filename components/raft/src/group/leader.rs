//! The leader: proposals, replication, the commit rule (Raft §5.3, §5.4.2) and the lease. A leader
//! commits by counting replicas only for entries of its own term.

use bytes::Bytes;
use esker_mutants::bug;
use thiserror::Error;

use super::role::{Leader, Role};
use super::{Group, SnapshotOutcome, StepError};
use crate::config::Config;
use crate::configuration::ConfigError;
use crate::entries::Entries;
use crate::log::{LogReadError, LogReader};
use crate::message::{AppendOutcome, CommitPoint, Message, MessageBody, Stamp};
use crate::progress::{FlowLimits, ProgressState, Tracker};
use crate::quorum;
use crate::read::ReadRounds;
use crate::ready::RoleKind;
use crate::types::{Entry, Identity, LogIndex, Payload, PeerId, Term, Time};

/// Why a proposal was refused. Nothing was appended.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ProposeError {
    /// This peer is not the leader, and only the leader accepts proposals.
    #[error("peer {peer} does not lead; the leader is {leader:?}")]
    NotLeader {
        /// This peer.
        peer: PeerId,
        /// The leader that this peer knows, if any.
        leader: Option<PeerId>,
    },
    /// A leadership transfer is in progress. Further proposals could keep its target from ever
    /// catching up.
    #[error("leadership is being transferred to peer {target}")]
    TransferInProgress {
        /// The target of the transfer.
        target: PeerId,
    },
    /// This peer is a witness, which leads only until it has brought a voter with data up to date.
    #[error("peer {peer} is a witness and leads only to transfer leadership")]
    Witness {
        /// This peer.
        peer: PeerId,
    },
    /// The proposal is larger than [`Config::max_entry_bytes`].
    #[error("a proposal of {bytes} bytes is over the limit of {limit}")]
    TooLarge {
        /// The size of the proposal.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// The limit on uncommitted bytes is reached, because proposals arrive faster than the group
    /// commits them.
    #[error("{bytes} bytes of proposals are not committed yet")]
    UncommittedFull {
        /// The total size of the uncommitted proposals.
        bytes: usize,
    },
    /// An earlier membership change may still be pending, and only one is allowed at a time.
    #[error("a membership change up to entry {index} is not applied yet")]
    ChangePending {
        /// The highest index that may hold an unapplied change.
        index: LogIndex,
    },
    /// The new configuration has witnesses, but no voter with data that can catch up without a
    /// snapshot. After the change, possibly no voter would have the data.
    #[error("after the change no voter with data would be up to date: catch one up first")]
    DataWouldBeLost,
    /// The change is not valid for the current configuration.
    #[error(transparent)]
    InvalidChange(#[from] ConfigError),
}

impl<R: LogReader> Group<R> {
    /// Appends a command if this peer leads. The command is committed when it comes out of a Ready
    /// with the returned index **and** the returned term.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(&mut self, now: Time, command: Bytes) -> Result<(LogIndex, Term), ProposeError> {
        self.advance(now);
        let limit = self.config.max_uncommitted_bytes;
        let payload = Payload::Command(command);
        self.check_size(&payload)?;
        let leader = self.proposer()?;
        let bytes = leader.uncommitted_bytes;
        if bytes > 0 && bytes.saturating_add(payload.bytes()) > limit {
            return Err(ProposeError::UncommittedFull { bytes });
        }
        Ok(self.append_own(payload))
    }

    pub(super) fn check_size(&self, payload: &Payload) -> Result<(), ProposeError> {
        let (bytes, limit) = (payload.bytes(), self.config.max_entry_bytes);
        if bytes > limit {
            return Err(ProposeError::TooLarge { bytes, limit });
        }
        Ok(())
    }

    /// Returns the leader's state if this peer may propose now.
    pub(super) fn proposer(&mut self) -> Result<&mut Leader, ProposeError> {
        let (peer, known, witness) = (self.me.peer, self.leader(), self.is_witness());
        match &mut self.role {
            Role::Leader(leader) => match &leader.transfer {
                Some(transfer) => Err(ProposeError::TransferInProgress { target: transfer.target }),
                None if witness => Err(ProposeError::Witness { peer }),
                None => Ok(leader),
            },
            _ => Err(ProposeError::NotLeader { peer, leader: known }),
        }
    }

    /// Asks the leader to notify its followers as soon as the entry that it proposed at `index` is
    /// committed. This matters only without [`Config::prompt_commits`], and only for commands that
    /// something on a follower waits for. Membership changes, the first entry of a term and
    /// follower reads are announced automatically.
    pub fn announce_commit(&mut self, index: LogIndex) {
        if let Role::Leader(leader) = &mut self.role {
            leader.announced = leader.announced.max(index);
            leader.replicate = true;
        }
    }

    pub(super) fn append_own(&mut self, payload: Payload) -> (LogIndex, Term) {
        self.wake();
        let Role::Leader(leader) = &mut self.role else {
            panic!("only a leader appends entries of its own");
        };
        let entry = Entry { term: self.term, index: self.log.last_index().next(), payload };
        if !matches!(entry.payload, Payload::Command(_)) {
            leader.announced = leader.announced.max(entry.index);
        }
        leader.uncommitted_bytes += entry.bytes();
        leader.replicate = true;
        let at = (entry.index, entry.term);
        self.log.append(entry);
        at
    }

    pub(super) fn become_leader(&mut self) {
        assert_eq!(self.role(), RoleKind::Candidate, "only a candidate becomes leader");
        let (now, last) = (self.now, self.log.last_index());
        let tracker = |peer| (peer, Tracker::new(last.next(), now));
        let mut trackers: Vec<_> = self.configuration.peers().map(tracker).collect();
        trackers.shrink_to_fit();
        // Any entry in the log's tail may be a membership change.
        let pending_change = last;
        bug!(IgnoreConfChangeInTail, pending_change = LogIndex(0));
        let leader = Leader {
            trackers,
            term_start: last.next(),
            transfer_by: now + self.config.election_timeout,
            pending_change,
            uncommitted_bytes: 0,
            round: 0,
            reads: ReadRounds::default(),
            heartbeat_due: now + self.config.heartbeat_interval,
            is_heartbeat_awaited: false,
            quorum_due: now + self.config.election_timeout,
            transfer: None,
            lease_void: false,
            quiesce: None,
            replicate: true,
            announced: if self.config.prompt_commits { LogIndex(u64::MAX) } else { LogIndex(0) },
        };
        assert!(
            self.vote == Some(self.me.peer),
            "peer {} would lead term {} without its own vote",
            self.me.peer,
            self.term
        );
        self.attempts = 0;
        self.end_support_of_older_term();
        self.set_role(Role::Leader(Box::new(leader)));
        // Entries of earlier terms commit only together with an entry of this term (§5.4.2), so the
        // term begins with one.
        self.append_own(Payload::Noop);
        self.count_own_log();
    }

    /// Counts the leader's own log towards the quorum. Like any other log, it counts only as far as
    /// it is durable.
    pub(super) fn count_own_log(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let last = self.log.last_index();
        let durable = self.log.persisted();
        bug!(CountUnsyncedLeaderLog, durable = last);
        if let Some(tracker) = leader.tracker_mut(self.me.peer) {
            tracker.update_own_log(durable, last);
        }
        self.advance_commit();
    }

    /// Whether this leader would commit more if its own log were durable. If not, a driver may
    /// report [`Group::persisted`] late.
    #[must_use]
    pub fn needs_own_log_to_commit(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.log.last_index();
        let matched = |peer| {
            if peer == self.me.peer {
                return last;
            }
            leader.tracker(peer).map_or(LogIndex(0), Tracker::match_index)
        };
        self.log.persisted() < last
            && quorum::reached(&self.configuration, matched) > self.log.commit()
    }

    pub(super) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let index = quorum::reached(&self.configuration, |peer| {
            leader.tracker(peer).map_or(LogIndex(0), Tracker::match_index)
        });
        let before = self.log.commit();
        // All entries from `term_start` on belong to this term. Older entries are never committed
        // by counting replicas (Raft §5.4.2, figure 8).
        let own_term = index >= leader.term_start;
        bug!(CommitOlderTermByCount, own_term = true);
        if own_term && index > before {
            self.log.commit_to(index);
            let freed = self.log.bytes_between(before.max(leader.term_start.prev()), index);
            leader.uncommitted_bytes = leader.uncommitted_bytes.saturating_sub(freed);
            leader.replicate = true;
        }
    }

    pub(super) fn on_append_reply(
        &mut self,
        from: PeerId,
        outcome: AppendOutcome,
        stamp: Stamp,
    ) -> Result<(), StepError> {
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let round = leader.round;
        let Some(tracker) = leader.tracker_mut(from) else { return Ok(()) };
        match outcome {
            AppendOutcome::Accepted { match_index } => {
                let last = self.log.last_index();
                if match_index > last {
                    if bug!(AcceptStaleTermResponse) {
                        return Ok(());
                    }
                    return Err(StepError::ImpossibleAck { from, index: match_index, last });
                }
                tracker.on_reply(self.now, round, stamp);
                let advanced = tracker.accepted(self.now, match_index, self.log.first_index());
                let members = &self.configuration;
                let can_be_transferee = members.is_voter(from) && !members.is_witness(from);
                if advanced
                    && members.is_witness(self.me.peer)
                    && can_be_transferee
                    && leader.transfer.is_none()
                {
                    // A witness remains leader for as long as a possible successor is making
                    // progress.
                    leader.transfer_by = self.now + self.config.election_timeout;
                }
                if advanced && match_index > self.log.commit() {
                    self.advance_commit();
                }
            }
            AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                if let Some(acknowledged) = tracker.lost_entries(prev_index, stamp) {
                    let prev = prev_index;
                    return Err(StepError::PeerLostEntries { from, prev, acknowledged });
                }
                tracker.on_reply(self.now, round, stamp);
                let (agreed, _) = self.log.last_at_most(hint_index, hint_term);
                tracker.rejected(prev_index, agreed.min(hint_index));
            }
        }
        self.schedule_replication();
        self.confirm_reads();
        self.transfer_if_caught_up();
        Ok(())
    }

    pub(super) fn on_heartbeat_reply(&mut self, from: PeerId, stamp: Stamp) {
        let limits = self.flow_limits();
        let Role::Leader(leader) = &mut self.role else { return };
        let round = leader.round;
        let Some(tracker) = leader.tracker_mut(from) else { return };
        tracker.on_reply(self.now, round, stamp);
        tracker.on_heartbeat_reply(self.log.first_index(), self.log.last_index(), limits);
        self.schedule_replication();
        self.confirm_reads();
        // A witness tries again if its TimeoutNow was lost.
        self.transfer_if_caught_up();
    }

    fn schedule_replication(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.replicate = true;
        }
    }

    pub(super) fn flow_limits(&self) -> FlowLimits {
        let Config { max_inflight_messages, max_inflight_bytes, .. } = &*self.config;
        FlowLimits { messages: *max_inflight_messages, bytes: *max_inflight_bytes }
    }

    /// Reports that the driver could not reach a peer, so appends in flight may be lost.
    pub fn unreachable(&mut self, peer: PeerId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(tracker) = leader.tracker_mut(peer)
        {
            tracker.on_unreachable();
        }
    }

    /// Pauses replication to `peers`, and resumes it to all others. The driver pauses a peer whose
    /// node is out of space. A paused peer gets no entries or snapshots, but still gets heartbeats
    /// and empty probes. The driver must leave a quorum unpaused: see [`quorum::tally`]. A new
    /// leader starts with no paused peers.
    pub fn pause_replication(&mut self, peers: &[PeerId]) {
        let Role::Leader(leader) = &mut self.role else { return };
        let mut is_any_resumed = false;
        for (peer, tracker) in &mut leader.trackers {
            let is_paused = peers.contains(peer);
            is_any_resumed |= tracker.is_paused() && !is_paused;
            tracker.set_paused(is_paused);
        }
        leader.replicate |= is_any_resumed;
    }

    /// Reports the outcome of sending a snapshot that [`crate::Ready::snapshots_wanted`] requested.
    /// Appends to `to` resume only after this call, or after a reply from `to`.
    pub fn snapshot_sent(&mut self, to: PeerId, outcome: SnapshotOutcome) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(tracker) = leader.tracker_mut(to) else { return };
        match outcome {
            SnapshotOutcome::Delivered => tracker.snapshot_delivered(),
            SnapshotOutcome::Failed => tracker.snapshot_failed(),
        }
    }

    pub(super) fn send_heartbeats(&mut self) {
        self.shrink_if_idle();
        if self.request_quiesce() {
            return;
        }
        self.wake();
        let Identity { group, peer: from } = self.me;
        let (term, sent) = (self.term, self.now);
        let Role::Leader(leader) = &mut self.role else { return };
        let stamp = Stamp { round: leader.round, sent };
        for (to, tracker) in leader.trackers.iter_mut().filter(|(to, _)| *to != from) {
            // Cap the commit index at the follower's match index, because its log may diverge
            // beyond that.
            let known = tracker.match_index();
            let commit = self.log.commit().min(known);
            bug!(CommitPastMatchIndex, commit = self.log.commit());
            tracker.record_commit_sent(commit);
            let body = MessageBody::Heartbeat { commit, stamp };
            self.outbox.send(Message { group, from, to: *to, term, body });
        }
    }

    /// Sends appends to every follower, as far as its limits allow. Called once per Ready, so that
    /// everything that was proposed and acknowledged since the last Ready is sent together.
    pub(super) fn replicate(&mut self) {
        self.log.seal();
        let limits = self.flow_limits();
        let Role::Leader(leader) = &mut self.role else { return };
        if !std::mem::take(&mut leader.replicate) {
            return;
        }
        let stamp = Stamp { round: leader.round, sent: self.now };
        let own = self.me.peer;
        let announced = leader.announced;
        let has_data = !self.configuration.is_witness(own);
        let mut replication = Replication {
            log: &self.log,
            limits,
            max_bytes: self.config.max_append_bytes,
            me: self.me,
            term: self.term,
            stamp,
            announced,
            outbox: &mut self.outbox,
            has_appended: false,
        };
        let mut replicated = LogIndex(u64::MAX);
        for (to, tracker) in leader.trackers.iter_mut().filter(|(to, _)| *to != own) {
            if self.now - tracker.last_ack() < self.config.election_timeout {
                replicated = replicated.min(tracker.match_index());
            }
            match replication.serve(*to, tracker) {
                Ok(()) => {}
                Err(LogReadError::Compacted { .. }) if tracker.is_paused() => {}
                Err(LogReadError::Compacted { .. }) => {
                    tracker.become_snapshot();
                    if has_data {
                        replication.outbox.want_snapshot(*to);
                    } else {
                        // A witness has no data for a snapshot. Another leader may have data, or a
                        // log that goes back further.
                        tracker.snapshot_failed();
                    }
                }
                // The entries are sent once the driver has read them from disk.
                Err(LogReadError::Pending { .. }) => {}
                Err(failure) => replication.outbox.log_failed(failure),
            }
        }
        let has_appended = replication.has_appended;
        if let Some(tracker) = leader.tracker_mut(own) {
            tracker.update_own_log(self.log.persisted(), self.log.last_index());
        }
        self.log.set_replicated(replicated);
        if has_appended {
            self.wake();
        }
    }

    /// The expiry of the lease, until which this leader may serve reads locally without sending a
    /// message. `None` means that it has no lease.
    ///
    /// A quorum that has replied to messages sent at time T has promised not to elect another
    /// leader for one election timeout from T, measured by clocks that may run faster than ours.
    /// The driver must stop using an earlier result of this function **before** it sends the
    /// messages of the next Ready.
    #[must_use]
    pub fn lease_until(&self) -> Option<Time> {
        Some(self.quorum_acked_at()? + self.config.lease())
    }

    /// The send time of the newest message that a quorum has acknowledged in this term, or `None`
    /// if this peer may not serve reads locally. No other peer had been elected by that time,
    /// regardless of clock behaviour.
    #[must_use]
    pub fn quorum_acked_at(&self) -> Option<Time> {
        let Role::Leader(leader) = &self.role else { return None };
        let void = leader.lease_void;
        bug!(KeepLeaseAfterTransfer, void = false);
        // There is no lease while a membership change is pending. A peer that has already applied
        // the change may consider its promise void, because it made the promise in the old
        // configuration. A peer that becomes the only voter does so.
        let changing = leader.pending_change > self.log.applied();
        bug!(KeepLeaseDuringConfChange, changing = false);
        let unsure = void || changing || leader.transfer.is_some();
        let blocked = unsure || !self.config.check_quorum || self.is_witness();
        // Before its first entry is committed, a leader may not even know what is committed (Raft
        // §8).
        if blocked || self.log.commit() < leader.term_start {
            return None;
        }
        let own = self.me.peer;
        let sent = quorum::reached(&self.configuration, |peer| {
            if peer == own {
                return self.now;
            }
            leader.tracker(peer).map_or(Time(0), |tracker| {
                if bug!(LeaseFromResponseTime) {
                    return tracker.last_ack();
                }
                tracker.acked_sent()
            })
        });
        (sent != Time(0)).then_some(sent)
    }
}

/// The state that replication to all followers shares within one Ready.
struct Replication<'a, R> {
    log: &'a crate::log::Log<R>,
    limits: FlowLimits,
    max_bytes: usize,
    me: Identity,
    term: Term,
    stamp: Stamp,
    /// See [`Leader::announced`].
    announced: LogIndex,
    outbox: &'a mut super::output::Outbox,
    /// Whether anything was sent that wakes a quiescent follower.
    has_appended: bool,
}

impl<R: LogReader> Replication<'_, R> {
    fn serve(&mut self, to: PeerId, tracker: &mut Tracker) -> Result<(), LogReadError> {
        // The loop terminates, because each append either pauses the probe, adds to the bounded
        // pipeline, or moves closer to the end of the log.
        while tracker.may_send(self.limits) {
            let probing = tracker.state() == ProgressState::Probe;
            let has_all = tracker.next_index() > self.log.last_index();
            if !probing && (has_all || tracker.is_paused()) {
                break;
            }
            // A paused peer gets only empty probes, which find where its log matches.
            let max_bytes = if tracker.is_paused() { 0 } else { self.max_bytes };
            self.append_to(to, tracker, max_bytes)?;
        }
        if tracker.take_ping() {
            self.append_to(to, tracker, 0)?;
        }
        let index = self.log.commit();
        if tracker.lacks_commit(index)
            && tracker.lacks_commit(index.min(self.announced))
            && let Some(term) = self.log.term(index)
        {
            tracker.record_commit_sent(index);
            self.send(to, MessageBody::Commit { commit: CommitPoint { index, term } });
        }
        Ok(())
    }

    #[inline(always)]
    fn send(&mut self, to: PeerId, body: MessageBody) {
        let Identity { group, peer: from } = self.me;
        self.outbox.send(Message { group, from, to, term: self.term, body });
    }

    /// Sends one append with at most about `max_bytes` of entries. If `max_bytes` is zero, the
    /// append is empty.
    fn append_to(
        &mut self,
        to: PeerId,
        tracker: &mut Tracker,
        max_bytes: usize,
    ) -> Result<(), LogReadError> {
        let next = tracker.next_index();
        let prev_index = next.prev();
        let Some(prev_term) = self.log.term(prev_index) else {
            return Err(LogReadError::Compacted { index: prev_index });
        };
        let high = if max_bytes == 0 { next } else { self.log.last_index().next() };
        let mut entries = Entries::default();
        self.log.slice(next, high, max_bytes, &mut entries)?;
        let bytes = entries.bytes();
        let commit = self.log.commit();
        tracker.sent(entries.last().map(|entry| entry.index), bytes, commit);
        self.has_appended = true;
        let stamp = self.stamp;
        self.send(to, MessageBody::Append { prev_index, prev_term, entries, commit, stamp });
        Ok(())
    }
}
