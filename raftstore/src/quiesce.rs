//! Quiescence: an idle region sends no Raft heartbeats, and store-liveness heartbeats sustain its
//! lease.
//!
//! A replica quiesces and wakes in [`peer`]. [`liveness`] exchanges the heartbeats, and [`worker`]
//! sends them and wakes the regions whose support has changed. The lease's proof is in
//! `docs/design/quiescence.md`.

pub(crate) mod count;
pub(crate) mod elections;
pub(crate) mod liveness;
mod peer;
pub(crate) mod timers;
pub(crate) mod worker;

use std::sync::Arc;

use esker_raft::SharedLiveness;

use self::count::QuiesceCounts;
use self::liveness::StoreLiveness;

/// The state that the quiescent regions of one store share.
pub(crate) struct Quiescence {
    liveness: Arc<StoreLiveness>,
    raft_liveness: SharedLiveness,
    counts: Arc<QuiesceCounts>,
}

impl Quiescence {
    pub fn new(liveness: Arc<StoreLiveness>) -> Self {
        let raft_liveness: SharedLiveness = Arc::new(Box::new(liveness.clone()));
        Quiescence { liveness, raft_liveness, counts: Arc::default() }
    }

    /// The store's liveness tracker.
    pub fn liveness(&self) -> &Arc<StoreLiveness> {
        &self.liveness
    }

    /// The store's liveness tracker, as its Raft groups consult it.
    pub fn raft_liveness(&self) -> &SharedLiveness {
        &self.raft_liveness
    }

    /// How many replicas are quiescent.
    pub fn counts(&self) -> &Arc<QuiesceCounts> {
        &self.counts
    }
}
