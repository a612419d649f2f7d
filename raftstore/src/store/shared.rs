//! The state that a store's workers share: the engines, the indexes of its regions, and one handle for
//! each component.

use std::sync::Arc;

use crossbeam_channel::Sender;
use esker_engine::{KvEngine, LogEngine};
use esker_model::{RegionId, StoreId};
use parking_lot::Mutex;

use crate::apply::ApplyQueues;
use crate::config::StoreConfig;
use crate::consistency::ChecksumTask;
use crate::health::StoreHealth;
use crate::log::RaftLogs;
use crate::message::Event;
use crate::quiesce::Quiescence;
use crate::read::{ReadDelegate, ReadDelegates};
use crate::router::RetryPools;
use crate::router::outbox::Outbox;
use crate::snapshot::StoreSnapshots;
use crate::store::journal::Journal;
use crate::worker::backlog::Backlog;
use crate::worker::range_index::RangeIndex;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

/// What a store's workers have in common.
pub(crate) struct Shared {
    pub store: StoreId,
    pub config: StoreConfig,
    /// The settings of all groups.
    pub raft: Arc<esker_raft::Config>,
    pub kv: KvEngine,
    pub log: LogEngine,
    pub outbox: Arc<dyn Outbox>,
    pub delegates: Arc<ReadDelegates>,
    pub ranges: Arc<RangeIndex>,
    pub routing: Arc<WorkerRouting>,
    /// Where writes wait that were refused for a reason that is over soon.
    pub held: Arc<RetryPools>,
    /// Regions whose sizes are to be found.
    pub size_scans: Sender<Arc<ReadDelegate>>,
    /// Regions whose checksums are to be computed.
    pub checksums: Sender<ChecksumTask>,
    pub events: Vec<WorkerSender<Event>>,
    pub journal: Arc<Journal>,
    /// See [`crate::apply::Applier`].
    pub merges: Arc<Mutex<()>>,
    pub logs: RaftLogs,
    pub apply: ApplyQueues,
    pub snapshots: StoreSnapshots,
    pub health: StoreHealth,
    pub quiescence: Quiescence,
}

impl Shared {
    /// What waits for the apply worker of a region that this worker has.
    pub fn apply_backlog(&self, worker: usize, region: RegionId) -> &Backlog {
        &self.apply.backlogs()[self.routing.applier_of(worker, region)]
    }
}
