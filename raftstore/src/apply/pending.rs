//! A worker's tasks for the apply workers, until they leave.
//!
//! Nobody waits for a follower to apply a plain write. So such entries are deferred, and those of
//! many rounds and regions share one write of the engine, with one applied index for each region.
//! The tasks of one region always leave in their order.

use esker_model::RegionId;
use esker_raft::{Entries, Time};

use crate::config::StoreConfig;
use crate::message::ApplyTask;
use crate::store::id_hash::IdSet;

#[derive(Debug, Default)]
pub struct PendingTasks {
    /// They leave at the end of this turn.
    due: Vec<ApplyTask>,
    /// Each follows all tasks of its region in `due`.
    deferred: Vec<ApplyTask>,
    /// The regions of these, their bytes, and when the first was deferred.
    regions: IdSet<RegionId>,
    bytes: usize,
    since: Option<Time>,
}

impl PendingTasks {
    /// Adds a task that leaves in this turn.
    pub fn push(&mut self, task: ApplyTask) {
        self.release(task.region());
        self.due.push(task);
    }

    /// Adds committed entries for which nobody waits.
    pub fn defer(&mut self, now: Time, region: RegionId, generation: u64, entries: Entries) {
        self.regions.insert(region);
        self.bytes += entries.bytes();
        self.since.get_or_insert(now);
        let proposals = Vec::new();
        self.deferred.push(ApplyTask::Entries { region, generation, entries, proposals });
    }

    /// What was deferred for this region leaves in this turn.
    pub fn release(&mut self, region: RegionId) {
        if self.regions.contains(&region) {
            self.release_all();
        }
    }

    pub fn release_all(&mut self) {
        self.due.append(&mut self.deferred);
        self.regions.clear();
        (self.bytes, self.since) = (0, None);
    }

    /// When the deferred entries have waited long enough.
    pub fn deadline(&self, config: &StoreConfig) -> Option<Time> {
        self.since.map(|since| since + config.deferred_apply_delay)
    }

    /// Takes the tasks that leave now.
    pub fn take_due(&mut self, now: Time, config: &StoreConfig) -> std::vec::Drain<'_, ApplyTask> {
        // They count in the apply backlog, which must not fill with them.
        let limit = config.deferred_apply_bytes.min(config.apply_backlog / 4);
        if self.deadline(config).is_some_and(|deadline| deadline <= now || self.bytes >= limit) {
            self.release_all();
        }
        self.due.drain(..)
    }
}
