//! The roles of a peer, each with the state that only a peer in that role has.

use crate::configuration::Configuration;
use crate::liveness::Support;
use crate::prefetch::Prefetch;
use crate::progress::Tracker;
use crate::quorum;
use crate::read::{ForwardedReads, ReadRounds};
use crate::ready::RoleKind;
use crate::types::{LogIndex, PeerId, Time};

#[derive(Debug)]
pub(super) enum Role {
    Follower(Follower),
    Candidate(Candidate),
    Leader(Box<Leader>),
}

impl Prefetch for Role {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if let Role::Leader(leader) = self {
            leader.prefetch(depth);
        }
    }
}

#[derive(Debug)]
pub(super) struct Follower {
    pub leader: Option<PeerId>,
    /// The time at which this peer campaigns, unless it hears from the leader first.
    pub deadline: Time,
    /// The reads that are forwarded to the leader.
    pub reads: ForwardedReads,
    /// Whether the leader has sent this peer a TimeoutNow. The campaign waits until the peer has
    /// applied all committed membership changes.
    pub asked_to_campaign: bool,
}

#[derive(Debug)]
pub(super) struct Candidate {
    /// Whether this is a pre-vote round. If so, the candidate has not incremented its term yet.
    pub pre: bool,
    /// The reply of each peer. A list is enough, because there are few peers.
    pub votes: Vec<(PeerId, bool)>,
    /// The time at which the campaign is retried.
    pub deadline: Time,
}

#[derive(Debug)]
pub(super) struct Leader {
    /// The progress tracker of every member, including the leader itself.
    pub trackers: Vec<(PeerId, Tracker)>,
    /// The index of the leader's first entry in its term. Only entries from this index on may be
    /// committed by counting replicas.
    pub term_start: LogIndex,
    /// The time at which a witness leader steps down if it has not started a transfer. It is
    /// extended whenever a voter with data makes progress.
    pub transfer_by: Time,
    /// The highest index that may hold a membership change. No other change is proposed until this
    /// index is applied.
    pub pending_change: LogIndex,
    /// The total size of the leader's own uncommitted proposals.
    pub uncommitted_bytes: usize,
    /// The number of ReadIndex rounds that this leader has started.
    pub round: u64,
    pub reads: ReadRounds,
    pub heartbeat_due: Time,
    /// Whether a follower's read may be waiting for the leader's commit index. If so, the next
    /// heartbeat is not postponed.
    pub is_heartbeat_awaited: bool,
    /// The time at which the leader steps down, unless it hears from a quorum again.
    pub quorum_due: Time,
    pub transfer: Option<Box<Transfer>>,
    /// Whether this leader has sent a TimeoutNow, which overrides the followers' promises. The
    /// message may be delivered at any later time, so the leader has no lease for the rest of its
    /// term.
    pub lease_void: bool,
    /// The current request to quiesce. It is cleared when anything else is sent to the followers.
    pub quiesce: Option<Box<QuiesceRound>>,
    /// Whether there may be something to send to a follower in the next Ready.
    pub replicate: bool,
    /// Followers are notified immediately of commits up to this index.
    pub announced: LogIndex,
}

crate::impl_prefetch!(Leader: trackers, quiesce);

/// A leadership transfer in progress.
#[derive(Debug)]
pub(super) struct Transfer {
    pub target: PeerId,
    /// When the leader aborts the transfer and goes on leading.
    pub deadline: Time,
    /// Whether the TimeoutNow was sent to the target.
    pub timeout_now_sent: bool,
}

/// A leader's request to quiesce, and the replies so far.
#[derive(Debug)]
pub(super) struct QuiesceRound {
    /// The time at which the request was first sent. Retransmissions carry this time too.
    pub at: Time,
    /// The followers that agreed, with the support of their nodes.
    pub supports: Vec<(PeerId, Support)>,
    /// Whether enough followers have agreed, so that the leader is quiescent.
    pub is_complete: bool,
}

crate::impl_prefetch!(QuiesceRound: supports);

impl QuiesceRound {
    pub fn support(&self, peer: PeerId) -> Option<Support> {
        self.supports.iter().find(|(other, _)| *other == peer).map(|(_, support)| *support)
    }
}

impl Role {
    pub fn kind(&self) -> RoleKind {
        match self {
            Role::Follower(_) => RoleKind::Follower,
            Role::Candidate(Candidate { pre: true, .. }) => RoleKind::PreCandidate,
            Role::Candidate(_) => RoleKind::Candidate,
            Role::Leader(_) => RoleKind::Leader,
        }
    }
}

impl Follower {
    pub fn new(leader: Option<PeerId>, deadline: Time) -> Self {
        let reads = ForwardedReads::default();
        Follower { leader, deadline, reads, asked_to_campaign: false }
    }
}

impl Leader {
    pub fn tracker(&self, peer: PeerId) -> Option<&Tracker> {
        self.trackers.iter().find(|(other, _)| *other == peer).map(|(_, tracker)| tracker)
    }

    /// Whether this leader is quiescent, and has not merely asked to be.
    pub fn is_quiescent(&self) -> bool {
        self.quiesce.as_ref().is_some_and(|quiesce| quiesce.is_complete)
    }

    /// The last time at which a quorum was heard from. The leader itself, `own`, counts as heard
    /// from at `now`.
    pub fn quorum_heard_at(&self, members: &Configuration, own: PeerId, now: Time) -> Time {
        quorum::reached(members, |peer| {
            if peer == own { now } else { self.tracker(peer).map_or(Time(0), Tracker::last_ack) }
        })
    }

    pub fn tracker_mut(&mut self, peer: PeerId) -> Option<&mut Tracker> {
        self.trackers.iter_mut().find(|(other, _)| *other == peer).map(|(_, tracker)| tracker)
    }
}
