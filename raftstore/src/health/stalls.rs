//! Stall detection: a store's response to a pause of its process or its machine.
//!
//! Its leases have run out by then, and the other stores have elected other leaders. This store
//! follows them like any other, and might be given its regions back at once. Then their clients
//! would wait again with the next stall. So a store that has lost most of what it led sheds its
//! leaders for a while, as with a slow disk ([`crate::health::slow_disk`]).
//!
//! Where all stores were paused together, as those of one process do, each leads about as many
//! regions afterwards as before. Then there is no reason to prefer one to another. Nor is there
//! where nobody has taken its regions over: otherwise all would shed leaders, and hand each region
//! on and on.

use std::time::Duration;

use esker_model::StoreId;
use esker_raft::Time;

use crate::worker::Worker;

/// Within so long after a stall it is decided what follows from it: longer than an election takes.
const STALL_EVALUATION_TIMEOUT: Duration = Duration::from_secs(2);

/// What a worker knows of stalls.
#[derive(Default)]
pub(crate) struct Stalls {
    /// How many regions the store led at the last heartbeat. When it goes on after a stall, they
    /// may be gone before they can be counted.
    led: usize,
    /// How many leaderships had been transferred to the store by then.
    transfers: usize,
    /// A stall of which it is not known yet what it cost.
    last: Option<Stall>,
}

#[derive(Clone, Copy)]
struct Stall {
    ended: Time,
    lasted: Duration,
}

impl Worker {
    /// Notices that the first worker, which has something to do with every heartbeat, had no turn
    /// for so long that others may lead what was led here.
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

    /// Decides what follows from a stall, when each region has a leader again.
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
        // Placement refills a store that has lost its leaders, until it hears of the stall.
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

    /// How many of the regions here a store leads, or how many have no leader.
    fn led_by(&self, store: Option<StoreId>) -> usize {
        self.shared.delegates.led().get(&store).map_or(0, |led| led.regions)
    }
}
