//! Stall detection: a store's response to a pause of its process or its machine.
//!
//! After a pause, the store's leases have expired, and the other stores have elected new leaders.
//! This store follows them, and might be given its regions back at once. Their clients would then
//! wait again at the next stall. So a store that has lost most of its leaderships sheds its leaders
//! for a while, as it does with a slow disk ([`crate::health::slow_disk`]).
//!
//! If all stores were paused together, as the stores of one process are, each leads about as many
//! regions afterwards as before, and there is no reason to prefer one to another. Nor is there if
//! no other store has taken over the regions. In both cases, shedding would make all stores pass
//! each region around endlessly.

use std::time::Duration;

use esker_model::StoreId;
use esker_raft::Time;

use crate::worker::Worker;

/// The longest wait after a stall before its effect is evaluated. It is longer than an election
/// takes.
const STALL_EVALUATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A worker's state for stall detection.
#[derive(Default)]
pub(crate) struct Stalls {
    /// How many regions the store led at the last heartbeat. It is recorded in advance, because
    /// after a stall the leaderships may be lost before they can be counted.
    led: usize,
    /// How many leaderships had been transferred to the store by then.
    transfers: usize,
    /// A stall whose effect has not been evaluated yet.
    last: Option<Stall>,
}

#[derive(Clone, Copy)]
struct Stall {
    ended: Time,
    lasted: Duration,
}

impl Worker {
    /// Detects a stall: the first worker, which sends every liveness heartbeat, has missed one by
    /// so long that other stores may have elected new leaders.
    pub(crate) fn detect_stall(&mut self, now: Time) {
        let Some(due) = self.liveness_timer.next_heartbeat() else { return };
        if now < due + self.shared.config.election_timeout {
            return;
        }
        if self.shared.health.leaders().get() > self.stalls.led {
            self.count_leaders();
        }
        self.stalls.last = Some(Stall { ended: now, lasted: now - due });
        self.shared.health.disk().set_in_doubt(true);
    }

    /// Decides whether a stall calls for shedding leaders, once every region has a leader again.
    pub(crate) fn evaluate_stall(&mut self, now: Time) {
        let Some(Stall { ended, lasted }) = self.stalls.last else {
            self.count_leaders();
            return;
        };
        let has_settled = now > ended && self.led_by(None) == 0;
        if !has_settled && now < ended + STALL_EVALUATION_TIMEOUT {
            return;
        }
        self.stalls.last = None;
        let disk = self.shared.health.disk();
        // Discount leaders that were transferred here since. Placement refills a store that has
        // lost its leaders until it hears of the stall.
        let refilled = self.shared.health.leaders().transfers() - self.stalls.transfers;
        let led = self.led_by(Some(self.shared.store)).saturating_sub(refilled);
        let kept = led + self.led_by(None);
        if kept * 2 < self.stalls.led
            && let Some(change) = disk.on_pause(now, lasted)
        {
            self.log_disk_change(change);
        }
        disk.set_in_doubt(false);
    }

    fn count_leaders(&mut self) {
        let leaders = self.shared.health.leaders();
        (self.stalls.led, self.stalls.transfers) = (leaders.get(), leaders.transfers());
    }

    /// How many of this store's regions are led by `store`. With `None`, how many have no leader.
    fn led_by(&self, store: Option<StoreId>) -> usize {
        self.shared.delegates.led().get(&store).map_or(0, |led| led.regions)
    }
}
