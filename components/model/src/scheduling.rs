//! Scheduling commands, which placement sends to a region's leader in response to its heartbeats.
//! A command names the epoch that it was made for, so a stale one changes nothing.

use std::fmt;

use bytes::Bytes;
use esker_raft::PeerId;

use crate::id::{RegionId, StoreId};
use crate::region::{Epoch, Peer, Role};

/// A replica's id and its store: a [`Peer`] without its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerLocation {
    /// The replica. A new replica has an id that was never used before.
    pub peer: PeerId,
    /// The store that holds the replica, or is to hold it.
    pub store: StoreId,
}

impl PeerLocation {
    /// The peer at this location, with a role.
    pub fn with(self, role: Role) -> Peer {
        Peer { id: self.peer, store: self.store, role, witness: false }
    }
}

impl From<&Peer> for PeerLocation {
    fn from(peer: &Peer) -> PeerLocation {
        PeerLocation { peer: peer.id, store: peer.store }
    }
}

impl From<Peer> for PeerLocation {
    fn from(peer: Peer) -> PeerLocation {
        PeerLocation::from(&peer)
    }
}

impl fmt::Display for PeerLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on store {}", self.peer, self.store)
    }
}

/// One change of a region's membership. A new peer's id is allocated after the region's epoch is
/// read, and the change names that epoch. So the id is larger than that of every peer that the
/// region has had. Stores rely on this: they refuse a peer whose id is smaller than that of a peer
/// that they have removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerChange {
    /// Adds a voter, or promotes a learner that is already there.
    AddVoter(PeerLocation),
    /// Adds a learner, or demotes a voter that is already there.
    AddLearner(PeerLocation),
    /// Adds a witness: it votes and keeps the log, and stores no data. Only a new peer becomes one, and
    /// it stays one until it is removed.
    AddWitness(PeerLocation),
    /// Takes a peer out of the region, and deletes its data.
    Remove(PeerLocation),
}

impl PeerChange {
    /// The replica that is changed.
    pub fn location(self) -> PeerLocation {
        match self {
            PeerChange::AddVoter(location)
            | PeerChange::AddLearner(location)
            | PeerChange::AddWitness(location)
            | PeerChange::Remove(location) => location,
        }
    }
}

/// A change that placement asks of a region's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Makes all changes at once, by joint consensus where more than one voter changes. Without
    /// changes, it leaves the joint configuration.
    ChangePeers(Vec<PeerChange>),
    /// Makes another voter the leader.
    TransferLeader(PeerLocation),
    /// Splits the region at keys inside of it.
    Split(Vec<Bytes>),
    /// Splits the region by size, into two parts that are about equal.
    Halve,
    /// Splits the region by load, if some key divides its requests into two reasonably even parts.
    Divide,
    /// Merges the region into this neighbour.
    Merge(RegionId),
}

/// An action for the leader of a region, made for the epoch that the leader reported last. A
/// command is only advice: one that no longer fits the region is dropped, and placement sees the
/// region's state in the next report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchedulingCommand {
    /// The region to change.
    pub region: RegionId,
    /// The epoch that the command is for. A region with another epoch drops the command.
    pub epoch: Epoch,
    /// The peer that led the region in the last report, to which the command goes.
    pub leader: Peer,
    /// What the leader is to do.
    pub action: Action,
}
