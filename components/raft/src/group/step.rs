//! Message dispatch. A message is validated, and its term is compared before anything else (Raft
//! §5.1). A malformed or stale message never causes a panic.

use std::cmp::Ordering;

use esker_mutants::bug;
use thiserror::Error;

use super::Group;
use super::role::Role;
use crate::liveness::Support;
use crate::log::LogReader;
use crate::message::{Message, MessageBody, Stamp};
use crate::types::{GroupId, Identity, LogIndex, PeerId, Term, Time};

/// Why a message was rejected. If the message is one that no correct peer sends, then data or a
/// disk is corrupt somewhere in the group.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum StepError {
    /// The message was delivered to the wrong peer.
    #[error("a message for peer {to} was given to peer {here}")]
    WrongRecipient {
        /// This peer.
        here: PeerId,
        /// The peer that the message was for.
        to: PeerId,
    },
    /// The message was delivered to the wrong group, perhaps to a group of another cluster.
    #[error("a message of group {group} was given to peer {here} of group {ours}")]
    WrongGroup {
        /// This peer.
        here: PeerId,
        /// This peer's group.
        ours: GroupId,
        /// The message's group.
        group: GroupId,
    },
    /// The message names this peer as its sender, but a peer never sends a message to itself.
    #[error("peer {here} was given a message from itself")]
    FromItself {
        /// This peer.
        here: PeerId,
    },
    /// The message is inconsistent. For example, its entries are not consecutive or belong to a
    /// future term.
    #[error("peer {from} sent a malformed {what}")]
    Malformed {
        /// The sender.
        from: PeerId,
        /// The kind of message.
        what: &'static str,
    },
    /// The message has a number that no correct peer can have reached.
    #[error("peer {from} sent the impossible {what} {value}")]
    OutOfRange {
        /// The sender.
        from: PeerId,
        /// The name of the number.
        what: &'static str,
        /// The value of the number.
        value: u64,
    },
    /// This peer's disk has lost entries that the peer acknowledged, and perhaps other state. The
    /// driver must stop the peer. Otherwise it could keep voting, and the next leader would repair
    /// its log without the loss ever being noticed.
    #[error(
        "peer {here} acknowledged entries up to {commit} to leader {from}, but its log ends at \
         {last}: its disk has lost data; remove the peer and add a new one"
    )]
    LostEntries {
        /// This peer.
        here: PeerId,
        /// The leader.
        from: PeerId,
        /// The commit index that the leader sent.
        commit: LogIndex,
        /// The last index of this peer's log.
        last: LogIndex,
    },
    /// Another peer's disk has lost entries that it acknowledged to this leader.
    #[error(
        "peer {from} refuses entries after {prev}, but has acknowledged all up to \
         {acknowledged}: its disk has lost data; remove the peer and add a new one"
    )]
    PeerLostEntries {
        /// The peer that lost entries.
        from: PeerId,
        /// The index after which it refuses entries.
        prev: LogIndex,
        /// The last index that it acknowledged.
        acknowledged: LogIndex,
    },
    /// Two peers claim to lead the same term, which violates election safety.
    #[error("peer {from} claims to lead term {term}, but peer {leader} does")]
    TwoLeaders {
        /// The sender.
        from: PeerId,
        /// The leader that this peer already knew.
        leader: PeerId,
        /// The term that both claim.
        term: Term,
    },
    /// The leader's log conflicts with an entry that this peer has committed, which violates state
    /// machine safety.
    #[error("leader {from} has another entry at {index}, which peer {here} has committed")]
    CommittedConflict {
        /// This peer.
        here: PeerId,
        /// The leader.
        from: PeerId,
        /// The index at which the logs differ.
        index: LogIndex,
    },
    /// A peer acknowledged entries that were never sent.
    #[error("peer {from} acknowledges entry {index}, but the log ends at {last}")]
    ImpossibleAck {
        /// The sender.
        from: PeerId,
        /// The index that it acknowledged.
        index: LogIndex,
        /// The last index of the leader's log.
        last: LogIndex,
    },
}

impl<R: LogReader> Group<R> {
    /// Handles a message from another peer.
    ///
    /// # Errors
    /// See [`StepError`]. A rejected message may have changed the term, the leader that this peer
    /// follows, and the promise to that leader, but nothing else.
    pub fn step(&mut self, now: Time, message: Message) -> Result<(), StepError> {
        self.advance(now);
        let outcome = self.handle(message);
        self.debug_check_invariants();
        outcome
    }

    fn handle(&mut self, message: Message) -> Result<(), StepError> {
        let Identity { group: ours, peer: here } = self.me;
        let Message { group, from, to, .. } = message;
        if group != ours {
            return Err(StepError::WrongGroup { here, ours, group });
        }
        if to != here {
            return Err(StepError::WrongRecipient { here, to });
        }
        if from == here {
            return Err(StepError::FromItself { here });
        }
        if from.0 == 0 {
            return Err(StepError::Malformed { from, what: "sender" });
        }
        if let Some((what, value)) = message.out_of_range((self.term, self.log.last_index())) {
            return Err(StepError::OutOfRange { from, what, value });
        }
        self.end_support_on(&message);
        if !message.body.is_reply() {
            self.wake();
        }
        let sender = message.sender_term();
        let known = message.body.commit_point();
        let should_dispatch = match message.term.cmp(&self.term) {
            Ordering::Less if bug!(AcceptStaleTermResponse) && message.body.is_reply() => true,
            Ordering::Less => {
                self.reply_to_older_term(&message);
                false
            }
            Ordering::Equal => true,
            Ordering::Greater => self.enter_term_of(&message),
        };
        // A committed entry stays committed, so a commit point from any peer is valid. But ignore
        // one from a *later* term: the leader of our term may lack those entries, and its correct
        // appends would then look like conflicts with committed entries.
        let is_of_known_term = sender <= self.term;
        bug!(LearnCommitFromLaterTerm, is_of_known_term = true);
        if let Some(commit) = known
            && is_of_known_term
        {
            self.learn_commit(commit);
        }
        if should_dispatch { self.dispatch(message) } else { Ok(()) }
    }

    /// Handles a message from an older term. It has no effect here, but its sender may need a reply
    /// to learn that it is behind. Otherwise a leader that missed being deposed would keep leading
    /// forever once no follower is left in its term.
    fn reply_to_older_term(&mut self, message: &Message) {
        let body = match message.body {
            MessageBody::Append { .. }
            | MessageBody::Commit { .. }
            | MessageBody::Heartbeat { .. }
            | MessageBody::Quiesce { .. }
            | MessageBody::InstallSnapshot { .. } => {
                MessageBody::HeartbeatReply { stamp: Stamp::default() }
            }
            MessageBody::PreVote { .. } => {
                MessageBody::PreVoteReply { granted: false, commit: self.commit_point() }
            }
            MessageBody::Vote { .. } => {
                MessageBody::VoteReply { granted: false, commit: self.commit_point() }
            }
            _ => return,
        };
        let reply = self.message(message.from, body);
        self.outbox.send(reply);
    }

    /// Moves to the message's newer term if the message proves that this term has begun. Returns
    /// whether the message should be dispatched.
    fn enter_term_of(&mut self, message: &Message) -> bool {
        match message.body {
            // Pre-votes carry a prospective term that may never begin.
            MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true, .. } => true,
            // A peer that merely cannot hear a live leader, or that was removed, must not depose
            // that leader, not even by raising the term (dissertation §4.2.3).
            MessageBody::Vote { transfer: false, .. } if self.is_in_lease() => false,
            MessageBody::Append { .. }
            | MessageBody::Commit { .. }
            | MessageBody::Heartbeat { .. }
            | MessageBody::Quiesce { .. }
            | MessageBody::InstallSnapshot { .. } => {
                self.become_follower(message.term, Some(message.from));
                true
            }
            _ => {
                self.become_follower(message.term, None);
                true
            }
        }
    }

    fn dispatch(&mut self, message: Message) -> Result<(), StepError> {
        let Message { from, term, body, .. } = message;
        match body {
            MessageBody::PreVote { last_index, last_term, .. } => {
                self.on_pre_vote(from, term, (last_term, last_index));
            }
            MessageBody::PreVoteReply { granted, .. } => {
                self.on_pre_vote_reply(from, term, granted);
            }
            MessageBody::Vote { last_index, last_term, transfer, .. } => {
                self.on_vote(from, (last_term, last_index), transfer);
            }
            MessageBody::VoteReply { granted, .. } => {
                self.on_vote_reply(from, granted);
            }
            MessageBody::Append { prev_index, prev_term, entries, commit, stamp } => {
                self.follow_leader(from)?;
                self.on_append(from, (prev_index, prev_term), entries, commit, stamp)?;
            }
            MessageBody::AppendReply { outcome, stamp } => {
                self.on_append_reply(from, outcome, stamp)?;
                self.wake_for(from);
            }
            MessageBody::Commit { commit } => {
                self.follow_leader(from)?;
                self.on_commit(commit);
            }
            MessageBody::Heartbeat { commit, stamp } => {
                self.follow_leader(from)?;
                self.on_heartbeat(from, commit, stamp)?;
            }
            MessageBody::HeartbeatReply { stamp } => {
                self.on_heartbeat_reply(from, stamp);
                self.wake_for(from);
            }
            MessageBody::Quiesce { last, last_term, node, stamp } => {
                self.follow_leader(from)?;
                self.on_quiesce(from, (last, last_term), node, stamp)?;
            }
            MessageBody::QuiesceReply { node, epoch, stamp } => {
                self.on_quiesce_reply(from, Support { node, epoch }, stamp);
            }
            MessageBody::InstallSnapshot { meta, data } => {
                self.follow_leader(from)?;
                self.on_install_snapshot(from, meta, data)?;
            }
            MessageBody::TimeoutNow => self.on_timeout_now(from),
            MessageBody::ReadIndex { batch } => self.on_read_index(from, batch),
            MessageBody::ReadIndexReply { batch, index } => {
                self.on_read_index_reply(from, batch, index);
            }
            MessageBody::TransferRequest { target } => {
                // The result is ignored. The requester learns of success by observing the change of
                // leader.
                if matches!(self.role, Role::Leader(_)) {
                    let _ = self.transfer_leader(self.now, Some(target));
                }
            }
        }
        Ok(())
    }
}
