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

/// The state that a store's workers share.
pub(crate) struct Shared {
    pub store: StoreId,
    pub config: StoreConfig,
    /// The settings of all Raft groups.
    pub raft: Arc<esker_raft::Config>,
    pub kv: KvEngine,
    pub log: LogEngine,
    pub outbox: Arc<dyn Outbox>,
    pub delegates: Arc<ReadDelegates>,
    pub ranges: Arc<RangeIndex>,
    pub routing: Arc<WorkerRouting>,
    /// Holds the writes that were refused for a transient reason.
    pub held: Arc<RetryPools>,
    /// The queue of regions whose sizes should be estimated.
    pub size_scans: Sender<Arc<ReadDelegate>>,
    /// The queue of regions whose checksums should be computed.
    pub checksums: Sender<ChecksumTask>,
    pub events: Vec<WorkerSender<Event>>,
    pub journal: Arc<Journal>,
    /// The lock that serialises merge decisions: see [`crate::apply::Applier`].
    pub merges: Arc<Mutex<()>>,
    pub logs: RaftLogs,
    pub apply: ApplyQueues,
    pub snapshots: StoreSnapshots,
    pub health: StoreHealth,
    pub quiescence: Quiescence,
}

impl Shared {
    /// The backlog of the apply worker for a region that `worker` owns.
    pub fn apply_backlog(&self, worker: usize, region: RegionId) -> &Backlog {
        &self.apply.backlogs()[self.routing.applier_of(worker, region)]
    }
}
