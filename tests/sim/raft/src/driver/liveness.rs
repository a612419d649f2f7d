//! Store liveness for quiescent groups. Here each peer is a node of its own.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use esker_raft::{Liveness, PeerId, Support, SupportStatus, SupportTracker, Time};

/// One node's liveness state.
#[derive(Debug)]
pub struct NodeLiveness {
    node: PeerId,
    tracker: Mutex<SupportTracker>,
}

impl NodeLiveness {
    pub fn new(node: PeerId, start: u64, timeout: Duration) -> NodeLiveness {
        NodeLiveness { node, tracker: Mutex::new(SupportTracker::new(start, timeout)) }
    }

    pub fn tracker(&self) -> MutexGuard<'_, SupportTracker> {
        // The lock is poisoned only by a panic of the core, which is reported as a violation.
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Liveness for NodeLiveness {
    fn node(&self) -> u64 {
        self.node.0
    }

    fn support_for(&self, node: u64, now: Time) -> Option<u64> {
        self.tracker().support_for(node, now)
    }

    fn support_status(&self, given: Support, now: Time) -> SupportStatus {
        self.tracker().support_status(given, now)
    }

    fn last_acked(&self, got: Support) -> Option<Time> {
        self.tracker().last_acked(got)
    }
}
