//! Actions: everything that can happen to a cluster, as data. A run is a list of actions, which can
//! be recorded, replayed, shrunk, and printed as a trace.

use bytes::Bytes;
use esker_raft::{ConfChange, LogIndex, PeerId};

/// The character that pads a command to its size.
pub const PADDING: char = '.';

/// A command of `size` bytes, or as long as its text if that is longer.
pub fn padded(text: &str, size: usize) -> Bytes {
    let mut command = text.as_bytes().to_vec();
    command.resize(size.max(command.len()), PADDING as u8);
    Bytes::from(command)
}

/// One step of a run. An action that no longer applies, because its peer is down or its message is
/// gone, does nothing. Any subset of a run can therefore be run, which shrinking relies on.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// This many nanoseconds pass in the world. Each peer's clock has its own rate.
    Pass(u64),
    /// The peer's core is ticked with the time on its own clock.
    Tick(PeerId),
    /// The message at this position in the queue between two peers arrives.
    Deliver { from: PeerId, to: PeerId, at: usize },
    /// The message at this position is lost.
    Drop { from: PeerId, to: PeerId, at: usize },
    /// The message at this position is duplicated. The copy goes to the end of the queue.
    Again { from: PeerId, to: PeerId, at: usize },
    /// The peer's disk finishes its oldest writes.
    Sync { peer: PeerId, count: usize },
    /// The peer's state machine applies the next entries.
    Apply { peer: PeerId, count: usize },
    /// The peer has installed a snapshot.
    Install(PeerId),
    /// The peer's state machine is synced to its disk.
    Save(PeerId),
    /// The peer drops its log up to this index.
    Compact { peer: PeerId, index: LogIndex },
    /// The peer's driver is busy, so the core's output waits.
    Hold(PeerId),
    /// The peer's driver resumes after a `Hold`.
    Release(PeerId),
    /// A client writes at this peer.
    Propose { peer: PeerId, command: Bytes },
    /// A client reads at this peer, by way of ReadIndex.
    Read { peer: PeerId, id: u64 },
    /// A client reads at this peer, if it holds a lease.
    LeaseRead(PeerId),
    /// The peer is asked for a membership change.
    Change { peer: PeerId, change: ConfChange },
    /// The peer is asked to transfer leadership.
    Transfer { peer: PeerId, to: Option<PeerId> },
    /// The peer is asked to campaign.
    Campaign(PeerId),
    /// The peer loses everything but its disk, which keeps the first `kept` of the writes that were
    /// in flight.
    Crash { peer: PeerId, kept: usize },
    /// The peer starts again.
    Restart(PeerId),
    /// The peer's driver reports that it cannot reach another peer.
    Unreachable { peer: PeerId, other: PeerId },
    /// One step of a liveness heartbeat between two nodes.
    LivenessHeartbeat { from: PeerId, to: PeerId, step: LivenessStep },
}

/// The stages of a liveness heartbeat. For each pair of nodes, only the newest heartbeat is kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LivenessStep {
    /// It was sent.
    Sent,
    /// It has arrived, and a reply was sent.
    Received,
    /// The reply has arrived.
    Acked,
}

impl Action {
    /// The peer that the action happens to, if it happens to one.
    pub fn peer(&self) -> Option<PeerId> {
        match *self {
            Action::Pass(_) => None,
            Action::Deliver { to: peer, .. }
            | Action::Tick(peer)
            | Action::Sync { peer, .. }
            | Action::Apply { peer, .. }
            | Action::Install(peer)
            | Action::Save(peer)
            | Action::Compact { peer, .. }
            | Action::Hold(peer)
            | Action::Release(peer)
            | Action::Propose { peer, .. }
            | Action::Read { peer, .. }
            | Action::LeaseRead(peer)
            | Action::Change { peer, .. }
            | Action::Transfer { peer, .. }
            | Action::Campaign(peer)
            | Action::Crash { peer, .. }
            | Action::Restart(peer)
            | Action::Unreachable { peer, .. }
            | Action::LivenessHeartbeat { to: peer, step: LivenessStep::Received, .. }
            | Action::LivenessHeartbeat { from: peer, .. } => Some(peer),
            Action::Drop { from, .. } | Action::Again { from, .. } => Some(from),
        }
    }

    /// Whether the action involves this peer in any way.
    pub fn concerns(&self, peer: PeerId) -> bool {
        match *self {
            Action::Deliver { from, to, .. }
            | Action::Drop { from, to, .. }
            | Action::Again { from, to, .. }
            | Action::LivenessHeartbeat { from, to, .. } => from == peer || to == peer,
            _ => self.peer() == Some(peer),
        }
    }
}
