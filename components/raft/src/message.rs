//! The messages between peers.
//!
//! Every message carries the sender's term, with one exception: a pre-vote request and a granted
//! pre-vote carry the term that the candidate *would* have.

use bytes::Bytes;

use crate::entries::Entries;
use crate::snapshot::SnapshotMeta;
use crate::types::{GroupId, LogIndex, MAX_INDEX_JUMP, MAX_TERM_JUMP, PeerId, Term, Time};

/// One message between two peers of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The group of both peers.
    pub group: GroupId,
    /// The sender.
    pub from: PeerId,
    /// The receiver.
    pub to: PeerId,
    /// The sender's term. A pre-vote request and a granted pre-vote carry the candidate's
    /// prospective term instead.
    pub term: Term,
    /// The content.
    pub body: MessageBody,
}

crate::impl_prefetch!(Message);

/// The leader's ReadIndex round and clock at the moment that it sent a message. Replies echo the
/// stamp, so the leader needs no table of send times. No other peer interprets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stamp {
    /// The number of ReadIndex rounds that the leader had started.
    pub round: u64,
    /// The send time on the leader's clock. A lease is counted from this time.
    pub sent: Time,
}

/// The last entry that a peer knows to be committed. Any peer whose log has an entry with this
/// index and term may treat that entry and all earlier ones as committed.
///
/// Candidates and voters exchange their commit points, because a leader may have died before its
/// followers learned what it had committed. Without the exchange, peers that hold the removal of a
/// member but do not know that it is committed could wait forever for that member's vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommitPoint {
    /// The commit index.
    pub index: LogIndex,
    /// The term of the entry at `index`.
    pub term: Term,
}

/// The content of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MessageBody {
    /// Asks whether the receiver would vote for the sender. It is sent before the term is raised,
    /// so that a peer that cannot win does not disrupt the others (dissertation §9.6).
    PreVote {
        /// The candidate's last index.
        last_index: LogIndex,
        /// The term of the candidate's last entry.
        last_term: Term,
        /// The candidate's commit point.
        commit: CommitPoint,
    },
    /// The reply to a request for a pre-vote.
    PreVoteReply {
        /// Whether the voter would vote for the candidate.
        granted: bool,
        /// The voter's commit point.
        commit: CommitPoint,
    },
    /// Asks for the receiver's vote in this term (Raft §5.2).
    Vote {
        /// The candidate's last index.
        last_index: LogIndex,
        /// The term of the candidate's last entry.
        last_term: Term,
        /// Whether the leader itself requested this election with [`MessageBody::TimeoutNow`]. If
        /// so, voters may grant their votes despite their promise to that leader.
        transfer: bool,
        /// The candidate's commit point.
        commit: CommitPoint,
    },
    /// The reply to a request for a vote.
    VoteReply {
        /// Whether the vote was granted. A granted vote is durable before it is sent.
        granted: bool,
        /// The voter's commit point.
        commit: CommitPoint,
    },
    /// Entries that follow the one at `prev_index` (Raft §5.3).
    Append {
        /// The index before the first entry.
        prev_index: LogIndex,
        /// The term of the entry at `prev_index`.
        prev_term: Term,
        /// The entries to append. There may be none.
        entries: Entries,
        /// The leader's commit index.
        commit: LogIndex,
        /// Echoed in the reply.
        stamp: Stamp,
    },
    /// The reply to an append or a snapshot.
    AppendReply {
        /// Whether the follower accepted the append, and if not, a hint for the next attempt.
        outcome: AppendOutcome,
        /// The append's stamp.
        stamp: Stamp,
    },
    /// Announces the leader's commit point to a follower that has already been sent the entries. It
    /// gets no reply. If it is lost, the next append or heartbeat carries the commit index.
    Commit {
        /// The commit point. The follower uses it only if its log has this entry.
        commit: CommitPoint,
    },
    /// Tells a follower that the sender is still the leader.
    Heartbeat {
        /// The leader's commit index, but never beyond what the leader knows this follower to hold.
        commit: LogIndex,
        /// Echoed in the reply.
        stamp: Stamp,
    },
    /// Confirms that the sender still follows the leader.
    HeartbeatReply {
        /// The heartbeat's stamp.
        stamp: Stamp,
    },
    /// A heartbeat that also asks the receiver to quiesce. It is sent only to a follower that has
    /// the leader's whole log. See `docs/design/quiescence.md`.
    Quiesce {
        /// The last index of the leader's log, which is committed.
        last: LogIndex,
        /// The term of the entry at `last`.
        last_term: Term,
        /// The leader's node.
        node: u64,
        /// Echoed in the reply.
        stamp: Stamp,
    },
    /// Confirms that the sender still follows the leader and is now quiescent. A follower that does
    /// not quiesce sends an ordinary heartbeat reply instead.
    QuiesceReply {
        /// The follower's node.
        node: u64,
        /// The epoch of the follower's node's support for the leader's node.
        epoch: u64,
        /// The request's stamp.
        stamp: Stamp,
    },
    /// A snapshot for a follower that needs entries which the leader has compacted (Raft §7). The
    /// driver transfers the data itself, and passes this message to the receiver once all of the
    /// data has arrived.
    InstallSnapshot {
        /// The log position and configuration of the snapshot. It is boxed because it is large and
        /// rare.
        meta: Box<SnapshotMeta>,
        /// The driver's own description of the data.
        data: Bytes,
    },
    /// Tells the receiver to campaign at once, because the leader transfers leadership to it
    /// (dissertation §3.10).
    TimeoutNow,
    /// A follower asks for the index that it must have applied before it may read.
    ReadIndex {
        /// The number that identifies the follower's batch of waiting reads.
        batch: u64,
    },
    /// The reply to [`MessageBody::ReadIndex`].
    ReadIndexReply {
        /// The request's batch.
        batch: u64,
        /// Reads are linearizable at and beyond this applied index.
        index: LogIndex,
    },
    /// A leadership transfer request that a follower forwards to the leader.
    TransferRequest {
        /// The peer that should become the leader.
        target: PeerId,
    },
}

impl MessageBody {
    /// The commit point in the message, if it is a request or a reply in an election.
    pub(crate) fn commit_point(&self) -> Option<CommitPoint> {
        match self {
            MessageBody::PreVote { commit, .. }
            | MessageBody::PreVoteReply { commit, .. }
            | MessageBody::Vote { commit, .. }
            | MessageBody::VoteReply { commit, .. } => Some(*commit),
            _ => None,
        }
    }

    /// Whether this is a reply to a message that was sent in the same term.
    #[must_use]
    pub fn is_reply(&self) -> bool {
        matches!(
            self,
            MessageBody::PreVoteReply { .. }
                | MessageBody::VoteReply { .. }
                | MessageBody::AppendReply { .. }
                | MessageBody::HeartbeatReply { .. }
                | MessageBody::QuiesceReply { .. }
                | MessageBody::ReadIndexReply { .. }
        )
    }
}

impl Message {
    /// The highest term that the sender can have been in.
    pub(crate) fn sender_term(&self) -> Term {
        match self.body {
            MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true, .. } => {
                self.term.prev()
            }
            _ => self.term,
        }
    }

    /// Returns the name and value of the first number in the message that is implausibly far ahead
    /// of `known`, which is this peer's term and last index. No correct peer sends such a number.
    /// After this check, adding one to a number cannot overflow.
    #[inline]
    pub(crate) fn out_of_range(&self, known: (Term, LogIndex)) -> Option<(&'static str, u64)> {
        let Message { term, body, .. } = self;
        let none = (LogIndex(0), Term(0));
        let ((index, entry_term), also) = match body {
            MessageBody::PreVote { last_index, last_term, commit }
            | MessageBody::Vote { last_index, last_term, commit, .. } => {
                ((*last_index, *last_term), (commit.index, commit.term))
            }
            MessageBody::PreVoteReply { commit, .. }
            | MessageBody::VoteReply { commit, .. }
            | MessageBody::Commit { commit } => ((commit.index, commit.term), none),
            MessageBody::Append { prev_index, prev_term, entries, commit, .. } => {
                let end = LogIndex(prev_index.0.saturating_add(entries.len() as u64));
                ((end.max(*commit), *prev_term), none)
            }
            MessageBody::AppendReply { outcome, .. } => match outcome {
                AppendOutcome::Accepted { match_index } => ((*match_index, Term(0)), none),
                AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                    ((*prev_index.max(hint_index), *hint_term), none)
                }
            },
            MessageBody::Heartbeat { commit, .. } => ((*commit, Term(0)), none),
            MessageBody::Quiesce { last, last_term, .. } => ((*last, *last_term), none),
            MessageBody::InstallSnapshot { meta, .. } => ((meta.index, meta.term), none),
            MessageBody::ReadIndexReply { index, .. } => ((*index, Term(0)), none),
            MessageBody::HeartbeatReply { .. }
            | MessageBody::QuiesceReply { .. }
            | MessageBody::TimeoutNow
            | MessageBody::ReadIndex { .. }
            | MessageBody::TransferRequest { .. } => (none, none),
        };
        let terms = [*term, entry_term, also.1].into_iter().max().unwrap_or_default();
        let indexes = index.max(also.0);
        // The limits also bound the numbers that this peer would adopt. A peer that adopted the
        // maximum value could never increment it, so no reply to it would be possible.
        let highest_term = Term(known.0.0.saturating_add(MAX_TERM_JUMP)).min(Term::MAX);
        if terms > highest_term {
            return Some(("term", terms.0));
        }
        let highest_index = LogIndex(known.1.0.saturating_add(MAX_INDEX_JUMP)).min(LogIndex::MAX);
        (indexes > highest_index).then_some(("index", indexes.0))
    }
}

/// Whether an append was accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendOutcome {
    /// The follower's log matches the leader's up to `match_index`, and is durable that far.
    Accepted {
        /// The last index that is known to match.
        match_index: LogIndex,
    },
    /// The follower has a different entry at `prev_index`, or none.
    Rejected {
        /// The append's `prev_index`. It lets the leader recognize a stale rejection.
        prev_index: LogIndex,
        /// The last index at which the logs may still agree.
        hint_index: LogIndex,
        /// The term of the follower's entry at `hint_index`. It lets the leader skip a whole term
        /// per round trip.
        hint_term: Term,
    },
}
