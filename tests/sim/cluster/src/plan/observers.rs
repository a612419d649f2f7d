//! The observers of a plan: actors that copy the cluster's data as it changes, and check their copies.
//!
//! Observers are an option, and not part of a seed's plan. So a seed without them keeps its plan
//! and its trace.

use super::{Actor, BackupTask, Plan};
use crate::fault::Fault;

impl Plan {
    /// Adds watchers and backups, and transactions for them to observe. A plan that alters or loses
    /// data on purpose stays unchanged.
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
        // A scenario tests one fault in isolation, and backups would interfere.
        if !self.is_scenario {
            let create = BackupTask::Create { pause_ms: self.length_ms / 32 };
            actors.extend([create, BackupTask::Sequence, BackupTask::Rehearse].map(Actor::BackUp));
        }
        self.actors.extend((self.actors.len()..).zip(actors));
        self
    }
}
