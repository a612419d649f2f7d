//! A region: its range, its epoch and its peers.

use std::fmt;

use esker_raft::PeerId;

use crate::id::{RegionId, StoreId};
use crate::key::KeyRange;
use crate::limits::MAX_EPOCH_JUMP;

/// A region's change counters. A command carries the epoch that it was made for, so a store notices
/// if the region has changed since. Neither counter ever decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Epoch {
    /// Counts changes of the region's peers.
    pub conf_ver: u64,
    /// Counts changes of the region's range.
    pub version: u64,
}

impl Epoch {
    /// The epoch of a cluster's first region.
    pub const FIRST: Epoch = Epoch { conf_ver: 1, version: 1 };

    /// Whether both epochs describe the same range of a region.
    pub fn is_same_range(self, other: Epoch) -> bool {
        self.version == other.version
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.version, self.conf_ver)
    }
}

/// A peer's role in its Raft group. In a joint configuration an `IncomingVoter` votes only in the
/// new majority, and a `DemotingVoter` only in the old one. So the roles of a region's peers
/// describe its whole Raft configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Role {
    /// Votes, may lead, and counts for the majority that commits an entry.
    #[default]
    Voter,
    /// Gets all entries, and has no vote. A replica begins as a learner until it has caught up.
    Learner,
    /// Becomes a voter when the joint configuration ends.
    IncomingVoter,
    /// Becomes a learner when the joint configuration ends. A witness cannot be a learner, so it
    /// leaves the region instead.
    DemotingVoter,
}

impl Role {
    /// Whether this role exists only in a joint configuration.
    pub fn is_joint(self) -> bool {
        matches!(self, Role::IncomingVoter | Role::DemotingVoter)
    }

    /// The role's standard name, for messages.
    pub fn name(self) -> &'static str {
        match self {
            Role::Voter => "voter",
            Role::Learner => "learner",
            Role::IncomingVoter => "incoming voter",
            Role::DemotingVoter => "demoting voter",
        }
    }
}

/// One replica and the store that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Peer {
    /// Not zero. Never used again after the peer was removed.
    pub id: PeerId,
    /// The store that holds the replica. Not zero.
    pub store: StoreId,
    /// What the peer may do. Only voters lead.
    pub role: Role,
    /// A witness votes and keeps the log, and stores no data.
    pub witness: bool,
}

esker_raft::impl_prefetch!(Peer);

impl Peer {
    /// A peer that votes and stores data.
    pub fn voter(id: PeerId, store: StoreId) -> Peer {
        Peer { id, store, role: Role::Voter, witness: false }
    }

    /// A peer that stores data and has no vote.
    pub fn learner(id: PeerId, store: StoreId) -> Peer {
        Peer { role: Role::Learner, ..Peer::voter(id, store) }
    }

    /// A peer that votes and stores no data.
    pub fn witness(id: PeerId, store: StoreId) -> Peer {
        Peer { witness: true, ..Peer::voter(id, store) }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.id, self.store)
    }
}

/// A region's descriptor: its range and its peers at one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Region {
    /// Never changes. After a split the right-most part keeps it.
    pub id: RegionId,
    /// The keys that the region holds.
    pub range: KeyRange,
    /// Increases with every change of `range` or `peers`, which orders the descriptors of one
    /// region.
    pub epoch: Epoch,
    /// No two peers have the same id or the same store. Empty where the holder of the descriptor
    /// does not know the peers: see [`Region::uninitialized`].
    pub peers: Vec<Peer>,
}

esker_raft::impl_prefetch!(Region: range, peers);

impl Region {
    /// The descriptor of a peer that was created by a message and has received nothing yet, or of a
    /// peer whose data is being deleted.
    pub fn uninitialized(id: RegionId) -> Region {
        Region { id, range: KeyRange::all(), epoch: Epoch::default(), peers: Vec::new() }
    }

    /// Whether range, epoch and peers are known.
    pub fn is_initialized(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Whether `key` lies in the region's range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.range.contains(key)
    }

    /// The peer with this id.
    pub fn peer(&self, id: PeerId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    /// The peer on this store; a store holds at most one.
    pub fn peer_on(&self, store: StoreId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.store == store)
    }

    /// Whether the peer on this store is a witness.
    pub fn has_witness_on(&self, store: StoreId) -> bool {
        self.peer_on(store).is_some_and(|peer| peer.witness)
    }

    /// Whether the group is in a joint configuration.
    pub fn in_joint(&self) -> bool {
        self.peers.iter().any(|peer| peer.role.is_joint())
    }
}

/// Ids for a region that a split creates.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NewRegion {
    /// Never used before.
    pub id: RegionId,
    /// One id for each peer of the split region, in the order of these peers.
    pub peers: Vec<PeerId>,
}

/// Whether `newer` can be a successor of `known`: the same region at a later epoch, or another
/// region that got part of its range by a split, or all of it by a merge.
///
/// A region keeps its range until its version increases. At a later version it may have any range,
/// after splits and merges. It may even have the same range, because preparing a merge and rolling
/// it back each increase the version. Another region that took over some of its keys has a higher
/// version than `known`.
///
/// This checks only what is possible. Where a false descriptor could do harm, callers need more
/// evidence: placement also requires the list of regions that were merged into one that has grown.
pub fn may_follow(known: &Region, newer: &Region) -> bool {
    let advances = |old: u64, new: u64| old <= new && new - old <= MAX_EPOCH_JUMP;
    let (old, new) = (known.epoch, newer.epoch);
    if !advances(old.version, new.version) {
        return false;
    }
    let is_later = new.version > old.version;
    if newer.id == known.id {
        return advances(old.conf_ver, new.conf_ver) && (is_later || known.range == newer.range);
    }
    let (before, after) = (&known.range, &newer.range);
    is_later && (before.contains_range(after) || after.contains_range(before))
}
