//! The region heartbeat: a leader's report of its region's descriptor, replicas, size and traffic to
//! placement.

use esker_raft::{PeerId, Term};

use crate::id::RegionId;
use crate::region::{Peer, Region};

/// For how many milliseconds placement prefers a quiescent region's last heartbeat to other reports
/// of the same keys. Leaders repeat that heartbeat every five minutes.
pub const QUIESCENT_REPORT_TTL_MS: u64 = 900_000;

/// The reads and writes of a region since its last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes of the keys and values that were written.
    pub bytes_written: u64,
    /// Bytes that were read to serve clients.
    pub bytes_read: u64,
    /// Keys that were written.
    pub keys_written: u64,
    /// Keys that were read to serve clients.
    pub keys_read: u64,
    /// Requests a second, averaged over about the last ten seconds. Each key that is read or
    /// written counts as one, and so does a scan. Large ones count for more. `None` if the rate is
    /// unknown, as for some seconds after a split; the region may then be arbitrarily busy.
    pub requests_per_second: Option<u64>,
    /// The requests that were served, counted once each however large they are.
    pub requests: u64,
    /// The time in which the requests, bytes and keys were counted. Zero if they may belong to another
    /// leader or key range. `None` from a store of release 0.2.0, which does not count `requests`.
    pub interval_ms: Option<u64>,
}

impl Traffic {
    /// Whether the region is known to have fewer requests a second than this.
    pub fn is_below(&self, requests_per_second: u64) -> bool {
        self.requests_per_second.is_some_and(|requests| requests < requests_per_second)
    }
}

/// A replica that its leader has not heard from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DownPeer {
    /// The silent replica.
    pub peer: PeerId,
    /// For how many seconds it has been silent.
    pub seconds: u64,
}

/// A leader's report of its region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionReport {
    /// The descriptor that the leader has applied.
    pub region: Region,
    /// One of the region's peers.
    pub leader: Peer,
    /// The leader's Raft term. `None` where the term is not known. Such a report neither wins over
    /// a report with a term nor loses to it.
    pub term: Option<Term>,
    /// Replicas that the leader has not heard from for more than 10 seconds.
    pub down: Vec<DownPeer>,
    /// Replicas that are not caught up with the leader.
    pub pending: Vec<PeerId>,
    /// The region's traffic since the last report.
    pub traffic: Traffic,
    /// Bytes that the region holds, as the leader estimates them.
    pub approximate_size: u64,
    /// Keys that the region holds, as the leader estimates them. Esker's stores do not count keys,
    /// and report 0.
    pub approximate_keys: u64,
    /// The regions that were recently merged into this one.
    pub absorbed: Vec<RegionId>,
    /// Whether the region is quiescent, so that its leader sends no heartbeat for minutes unless
    /// something changes.
    pub rests: bool,
}

impl RegionReport {
    /// Whether this replica hears from its leader and is caught up with it.
    pub fn is_caught_up(&self, peer: PeerId) -> bool {
        !self.pending.contains(&peer) && !self.down.iter().any(|down| down.peer == peer)
    }
}
