//! Configurations: the members of a group, and how they change.
//!
//! A change of at most one voter takes effect in one step, because every majority of the old voters
//! intersects every majority of the new voters. Any other change goes through a *joint*
//! configuration, in which elections and commits need a majority of the old voters **and** a
//! majority of the new voters (Raft §6). Two disjoint sets of peers can therefore never both form a
//! quorum.

use esker_mutants::bug;
use thiserror::Error;

use crate::log::LogReadError;
use crate::peer_set::PeerSet;
use crate::types::{ChangeStep, ConfChange, LeaveJoint, LogIndex, PeerId, Term};

/// The maximum number of peers in a configuration. It is small, because quorums of few peers are
/// counted on the stack and every leader tracks all peers.
pub const MAX_PEERS: usize = 64;

/// The members of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Configuration {
    /// The voters. In a joint configuration these are the new voters.
    pub voters: PeerSet,
    /// The old voters of a joint configuration. The set is empty if the configuration is not joint.
    pub voters_outgoing: PeerSet,
    /// Peers that receive the log and have no vote.
    pub learners: PeerSet,
    /// The old voters that become learners when the joint configuration ends.
    pub learners_next: PeerSet,
    /// The voters, old or new, that are witnesses. A witness votes, but leads only to transfer
    /// leadership to a peer with data.
    pub witnesses: PeerSet,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
}

crate::impl_prefetch!(Configuration: voters);

/// Why a configuration, a setting or the restored state is invalid.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ConfigError {
    /// The change would leave a joint configuration, but the configuration is not joint.
    #[error("there is no joint configuration to leave")]
    NotJoint,
    /// The change has steps, but the configuration is already joint.
    #[error("the configuration is already joint: leave it first")]
    AlreadyJoint,
    /// The change would leave no peer that can lead.
    #[error("the change would leave no voter that can lead")]
    NoVoters,
    /// The change has two steps for one peer, which is ambiguous.
    #[error("the change names peer {0} twice")]
    NamedTwice(PeerId),
    /// A peer has two mutually exclusive roles.
    #[error("peer {0} has two roles that exclude each other")]
    TwoRoles(PeerId),
    /// Peer id 0 is reserved. It stands for "none" in the storage encoding.
    #[error("peer id 0 is not a peer")]
    InvalidPeer,
    /// A witness stores no data, so it cannot be converted to a full replica.
    #[error("peer {0} is a witness and holds no data: remove it and add a new peer")]
    WitnessHasNoData(PeerId),
    /// Witnesses would be a majority. They could then commit an entry that no peer with data has.
    #[error("{witnesses} of {voters} voters would be witnesses: they must not be a majority")]
    WitnessMajority {
        /// The number of witnesses among the old voters or among the new voters.
        witnesses: usize,
        /// The total number of those voters.
        voters: usize,
    },
    /// The configuration has too many members.
    #[error("{0} peers are more than the limit of {MAX_PEERS}")]
    TooManyPeers(usize),
    /// A timeout or a size limit has an unusable value.
    #[error("the setting {name} is out of range: {reason}")]
    Setting {
        /// The name of the field in [`crate::Config`].
        name: &'static str,
        /// The requirement that the value violates.
        reason: &'static str,
    },
    /// The restored log cannot be read.
    #[error(transparent)]
    Log(#[from] LogReadError),
    /// The applied, commit or compacted index is beyond the end of the log.
    #[error("peer {peer} restored {what} {index} but its log ends at {last}")]
    BeyondLog {
        /// The peer that was being restored.
        peer: PeerId,
        /// The name of the index.
        what: &'static str,
        /// The value of the index.
        index: LogIndex,
        /// The last index of the log.
        last: LogIndex,
    },
    /// The log has entries from a later term than the term in the hard state.
    #[error("peer {peer} restored term {term} but its log ends in term {last}")]
    TermBehindLog {
        /// The peer that was being restored.
        peer: PeerId,
        /// The hard state's term.
        term: Term,
        /// The term of the last entry.
        last: Term,
    },
    /// The log was compacted beyond the applied index, so the state machine cannot catch up.
    #[error("peer {peer} restored applied index {applied} but its log begins after {compacted}")]
    AppliedBehindLog {
        /// The peer that was being restored.
        peer: PeerId,
        /// The applied index.
        applied: LogIndex,
        /// The last compacted index.
        compacted: LogIndex,
    },
}

impl Configuration {
    /// Creates a configuration with these voters and no other members.
    pub fn of_voters(voters: impl IntoIterator<Item = PeerId>) -> Self {
        Configuration { voters: voters.into_iter().collect(), ..Configuration::default() }
    }

    /// Whether this is a joint configuration, in which a quorum needs two majorities.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether the configuration has no members. This is the case for a new replica that has not
    /// learned its group's configuration yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// Whether the peer is a member in any capacity.
    #[must_use]
    pub fn contains(&self, peer: PeerId) -> bool {
        self.is_voter(peer) || self.is_learner(peer)
    }

    /// Whether the peer's vote counts in the old or the new configuration.
    #[must_use]
    pub fn is_voter(&self, peer: PeerId) -> bool {
        self.voters.contains(&peer) || self.voters_outgoing.contains(&peer)
    }

    /// Whether the peer is a learner, which receives the log but does not vote.
    #[must_use]
    pub fn is_learner(&self, peer: PeerId) -> bool {
        self.learners.contains(&peer)
    }

    /// Whether the peer votes but stores no data.
    #[must_use]
    pub fn is_witness(&self, peer: PeerId) -> bool {
        self.witnesses.contains(&peer)
    }

    /// Iterates over all members in a fixed order, without duplicates.
    pub fn peers(&self) -> impl Iterator<Item = PeerId> + '_ {
        let outgoing = self.voters_outgoing.iter().filter(|peer| !self.voters.contains(peer));
        self.voters.iter().chain(outgoing).chain(self.learners.iter()).copied()
    }

    /// Returns the configuration that results from applying `change` to this one.
    ///
    /// # Errors
    /// See [`ConfigError`]. `self` is never modified.
    pub fn changed(&self, change: &ConfChange) -> Result<Configuration, ConfigError> {
        if change.steps.is_empty() { self.left() } else { self.entered(change) }
    }

    fn left(&self) -> Result<Configuration, ConfigError> {
        if !self.is_joint() {
            return Err(ConfigError::NotJoint);
        }
        let mut next = self.clone();
        next.voters_outgoing = PeerSet::default();
        let learners = next.learners.iter().chain(&next.learners_next);
        next.learners = learners.copied().collect();
        next.learners_next = PeerSet::default();
        next.auto_leave = false;
        next.witnesses.retain(|peer| self.voters.contains(peer));
        Ok(next)
    }

    fn entered(&self, change: &ConfChange) -> Result<Configuration, ConfigError> {
        if self.is_joint() {
            return Err(ConfigError::AlreadyJoint);
        }
        let mut next = self.clone();
        let mut named = PeerSet::default();
        for &step in &change.steps {
            let (ChangeStep::AddVoter(peer)
            | ChangeStep::AddLearner(peer)
            | ChangeStep::AddWitness(peer)
            | ChangeStep::Remove(peer)) = step;
            if peer.0 == 0 {
                return Err(ConfigError::InvalidPeer);
            }
            if !named.insert(peer) {
                return Err(ConfigError::NamedTwice(peer));
            }
            next.take_step(step)?;
        }
        let added = next.voters.iter().filter(|peer| !self.voters.contains(peer)).count();
        let moved = added + self.voters.len() + added - next.voters.len();
        let jointly = moved > 1;
        bug!(SkipJointConsensus, jointly = false);
        if jointly || change.leave == LeaveJoint::Explicit {
            next.voters_outgoing.clone_from(&self.voters);
            next.auto_leave = change.leave == LeaveJoint::Auto;
            // A voter that is being demoted to a learner keeps its vote in the old configuration
            // until the joint configuration ends.
            let outgoing = &next.voters_outgoing;
            let demoted = next.learners.iter().filter(|peer| outgoing.contains(peer));
            next.learners_next = demoted.copied().collect();
            next.learners.retain(|peer| !outgoing.contains(peer));
        }
        let (voters, outgoing) = (&next.voters, &next.voters_outgoing);
        next.witnesses.retain(|peer| voters.contains(peer) || outgoing.contains(peer));
        next.validate()?;
        Ok(next)
    }

    /// Checks that the configuration is valid. One that was read from disk or received from another
    /// peer may not be.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        let Configuration { voters, voters_outgoing, learners, learners_next, witnesses, .. } =
            self;
        if voters.iter().all(|peer| witnesses.contains(peer)) {
            return Err(ConfigError::NoVoters);
        }
        for half in [voters, voters_outgoing] {
            let count = half.iter().filter(|peer| witnesses.contains(peer)).count();
            if count > half.len() / 2 {
                return Err(ConfigError::WitnessMajority { witnesses: count, voters: half.len() });
            }
        }
        let peers = self.peers().count();
        if peers > MAX_PEERS {
            return Err(ConfigError::TooManyPeers(peers));
        }
        for &peer in
            [voters, voters_outgoing, learners, learners_next, witnesses].into_iter().flatten()
        {
            if peer.0 == 0 {
                return Err(ConfigError::InvalidPeer);
            }
        }
        if let Some(peer) = learners.iter().find(|peer| self.is_voter(**peer)) {
            return Err(ConfigError::TwoRoles(*peer));
        }
        // A peer that is waiting to become a learner must be a voter in the old configuration only.
        let yet = |peer: &&PeerId| !voters_outgoing.contains(peer) || voters.contains(peer);
        if let Some(peer) = learners_next.iter().find(yet) {
            return Err(ConfigError::TwoRoles(*peer));
        }
        match witnesses.iter().find(|peer| !self.is_voter(**peer)) {
            Some(peer) => Err(ConfigError::TwoRoles(*peer)),
            None => Ok(()),
        }
    }

    fn take_step(&mut self, step: ChangeStep) -> Result<(), ConfigError> {
        match step {
            ChangeStep::AddVoter(peer) | ChangeStep::AddLearner(peer) if self.is_witness(peer) => {
                return Err(ConfigError::WitnessHasNoData(peer));
            }
            ChangeStep::AddVoter(peer) => {
                self.learners.remove(&peer);
                self.voters.insert(peer);
            }
            ChangeStep::AddLearner(peer) => {
                self.voters.remove(&peer);
                self.learners.insert(peer);
            }
            ChangeStep::AddWitness(peer) => {
                self.learners.remove(&peer);
                self.voters.insert(peer);
                self.witnesses.insert(peer);
            }
            ChangeStep::Remove(peer) => {
                // A removed witness keeps its flag for as long as it votes in the old
                // configuration.
                self.voters.remove(&peer);
                self.learners.remove(&peer);
            }
        }
        Ok(())
    }
}
