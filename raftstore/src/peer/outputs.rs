//! The outputs of a worker's turn.

use esker_model::RegionId;
use esker_raft::Ready;

use crate::envelope::Envelope;
use crate::health::slow_disk::LagSample;
use crate::message::{AdminRequest, ApplyTask, LogTask};
use crate::worker::rounds::RoundProgress;

/// The outputs of all of a worker's peers in one turn, gathered so that they are sent in batches.
#[derive(Debug, Default)]
pub struct Outputs {
    /// The appends of all regions, as one task for the log writer.
    pub log: LogTask,
    pub apply: Vec<ApplyTask>,
    /// The region that has waited longest for an apply backlog that had capacity when the turn
    /// began. It submits some entries even if other regions have filled the backlog since.
    pub first_to_apply: Option<RegionId>,
    /// Messages that may be sent at once, in parallel with the log write.
    pub messages: Vec<Envelope>,
    /// The regions that won or lost their leadership.
    pub leadership: Vec<RegionId>,
    /// Requests from these regions to other regions on this store.
    pub admin: Vec<AdminRequest>,
    /// Observations of how far the local disk lags the followers'.
    pub disk: LagSample,
    pub round: RoundProgress,
    /// A buffer that the groups fill one after another.
    pub ready: Ready,
}
