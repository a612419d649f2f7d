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
    /// When to campaign, unless a message from the leader comes.
    pub deadline: Time,
    /// Reads passed on to the leader.
    pub reads: ForwardedReads,
    /// The leader transfers leadership to this peer, which has changes of members to apply before
    /// it may campaign.
    pub asked_to_campaign: bool,
}

#[derive(Debug)]
pub(super) struct Candidate {
    /// Whether the candidate asks for pre-votes. It is then still in the term
    /// before the one that it wants.
    pub pre: bool,
    /// Each peer's reply. There are few, so this is a list.
    pub votes: Vec<(PeerId, bool)>,
    /// When to try again.
    pub deadline: Time,
}

#[derive(Debug)]
pub(super) struct Leader {
    /// Every member, itself included.
    pub trackers: Vec<(PeerId, Tracker)>,
    /// The index of the leader's first entry. It may count replicas for a
    /// commit only from there on.
    pub term_start: LogIndex,
    /// When a leading witness steps down that has begun no transfer, and has brought no voter with
    /// data further since.
    pub transfer_by: Time,
    /// A change of members may lie at this index or before. No other is
    /// proposed until this index is applied.
    pub pending_change: LogIndex,
    /// Bytes of the leader's own proposals that are not committed.
    pub uncommitted_bytes: usize,
    /// Rounds of ReadIndex begun.
    pub round: u64,
    pub reads: ReadRounds,
    pub heartbeat_due: Time,
    /// A follower's read may wait to hear how far the leader is, so the next heartbeat is not postponed.
    pub is_heartbeat_awaited: bool,
    /// When the quorum's latest replies will be too old, if no more come.
    pub quorum_due: Time,
    pub transfer: Option<Box<Transfer>>,
    /// Whether another peer was sent a TimeoutNow, which overrides every promise. That message may
    /// arrive at any time, so there is no lease for the rest of this term.
    pub lease_void: bool,
    /// The request to quiesce, if nothing was sent to the followers since.
    pub quiesce: Option<Box<QuiesceRound>>,
    /// Whether something may have to be sent to a peer.
    pub replicate: bool,
    /// Followers are told at once of commits up to this index.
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
    /// When the request was first sent. Its repeats name the same time.
    pub at: Time,
    /// The followers that agreed, with the support of their nodes.
    pub supports: Vec<(PeerId, Support)>,
    /// Enough have agreed, so the leader is quiescent.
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

    /// When a quorum was last heard from. The leader, which is `own`, counts as heard `now`.
    pub fn quorum_heard_at(&self, members: &Configuration, own: PeerId, now: Time) -> Time {
        quorum::reached(members, |peer| {
            if peer == own { now } else { self.tracker(peer).map_or(Time(0), Tracker::last_ack) }
        })
    }

    pub fn tracker_mut(&mut self, peer: PeerId) -> Option<&mut Tracker> {
        self.trackers.iter_mut().find(|(other, _)| *other == peer).map(|(_, tracker)| tracker)
    }
}
