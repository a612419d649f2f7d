//! The outputs of a worker's turn.

use esker_model::RegionId;
use esker_raft::Ready;

use crate::envelope::Envelope;
use crate::health::slow_disk::LagSample;
use crate::message::{AdminRequest, ApplyTask, LogTask};
use crate::worker::rounds::RoundProgress;

/// What all peers of a worker want after one turn, gathered so that it leaves in batches.
#[derive(Debug, Default)]
pub struct Outputs {
    /// The appends of all regions: one task for the log writer.
    pub log: LogTask,
    pub apply: Vec<ApplyTask>,
    /// The region that has waited longest for an apply backlog which had capacity when the turn began. It hands
    /// over some entries even if other regions have filled that since.
    pub first_to_apply: Option<RegionId>,
    /// May leave at once, beside the log write.
    pub messages: Vec<Envelope>,
    /// Where this worker's regions won or lost their leadership.
    pub leadership: Vec<RegionId>,
    /// What regions ask of others on this store.
    pub admin: Vec<AdminRequest>,
    /// What was seen of the disk.
    pub disk: LagSample,
    pub round: RoundProgress,
    /// Memory that the groups fill in turn.
    pub ready: Ready,
}
