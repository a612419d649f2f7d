//! The observers of a plan: actors that copy the cluster's data as it changes, and check their copies.
//!
//! They are a switch, and no part of a seed's plan. So a seed without them keeps its plan and its trace.

use super::{Actor, BackupTask, Plan};
use crate::fault::Fault;

impl Plan {
    /// The same plan with watchers and backups, and with transactions for them. A plan in which data is
    /// altered or lost on purpose gets none.
    #[must_use]
    pub fn with_observers(mut self) -> Plan {
        let loses_data = |(_, fault): &(u64, Fault)| matches!(fault, Fault::LoseMajority { .. });
        if self.faults.iter().any(loses_data) {
            return self;
        }
        self.observers = true;
        if self.workloads.is_empty() && !self.is_scenario {
            self.transact_always(self.seed);
            self.faults.sort_by_key(|(at, _)| *at);
        }
        let mut actors = vec![Actor::Watch { is_raw: true }];
        if !self.workloads.is_empty() {
            actors.push(Actor::Watch { is_raw: false });
        }
        // A scenario checks what comes of one thing alone.
        if !self.is_scenario {
            let create = BackupTask::Create { pause_ms: self.length_ms / 32 };
            actors.extend([create, BackupTask::Sequence, BackupTask::Rehearse].map(Actor::BackUp));
        }
        self.actors.extend((self.actors.len()..).zip(actors));
        self
    }
}
