//! Leader shedding: a worker transfers its leaders away because the store's disk is slower than the
//! others' ([`super::slow_disk`]), because the process was paused ([`super::stalls`]), or because
//! the store is about to stop.

use esker_common::backoff::Backoff;
use esker_raft::Time;

use crate::config::{
    DISK_PROBE_INTERVAL, MAX_TRANSFERS_PER_BATCH, SHED_RETRY_BACKOFF, TRANSFER_BATCH_INTERVAL,
};
use crate::health::slow_disk::Change;
use crate::worker::Worker;

/// What a worker has still to do while its store sheds its leaders.
pub(crate) struct LeaderShedding {
    /// When it looks for regions that it still leads, or leads again because nobody else could.
    transfer_at: Time,
    /// How long it waits after that.
    again: Backoff,
    /// When it checks what has changed.
    check_at: Time,
    /// The store is about to stop: everything goes at once.
    is_stopping: bool,
    /// It has been through all regions that it led when the store began to shed leaders.
    has_transferred_all: bool,
}

impl LeaderShedding {
    /// When the worker has something to do for it.
    pub fn deadline(&self) -> Time {
        self.check_at
    }
}

impl Worker {
    /// Follows what is known of the disk: transfers this worker's leaders where the disk is slow.
    pub(crate) fn watch_disk(&mut self, now: Time) {
        let seen = std::mem::take(&mut self.out.disk);
        if let Some(change) = self.shared.health.disk().observe(now, seen) {
            self.log_disk_change(change);
        }
        let (is_shedding_leaders, is_stopping) = (
            self.shared.health.disk().is_shedding_leaders(),
            self.shared.health.disk().is_stopping(),
        );
        if let Some(shedding) = &mut self.shedding
            && is_stopping
            && !shedding.is_stopping
        {
            (shedding.is_stopping, shedding.transfer_at, shedding.check_at) = (true, now, now);
        }
        match &mut self.shedding {
            None if !is_shedding_leaders => return,
            None => {
                let again = SHED_RETRY_BACKOFF;
                let check_at = now + DISK_PROBE_INTERVAL;
                let (transfer_at, has_transferred_all) = (now, false);
                self.shedding = Some(LeaderShedding {
                    transfer_at,
                    again,
                    check_at,
                    is_stopping,
                    has_transferred_all,
                });
            }
            Some(_) if !is_shedding_leaders => {
                self.shedding = None;
                for peer in self.peers.values_mut() {
                    peer.yield_elections(false);
                }
                return;
            }
            Some(shedding) if now < shedding.check_at => return,
            Some(shedding) => shedding.check_at = now + DISK_PROBE_INTERVAL,
        }
        self.shed_leaders(now);
        self.probe_disk();
    }

    fn shed_leaders(&mut self, now: Time) {
        let Some(shedding) = &mut self.shedding else { return };
        if now < shedding.transfer_at {
            return;
        }
        // A store that runs well again keeps what it gets all the same. No better one was there for
        // these regions: the others may have been paused as well, and all would hand each region on
        // and on.
        let keeps = shedding.has_transferred_all
            && !shedding.is_stopping
            && self.shared.health.disk().was_only_paused(now);
        let (mut given, mut led) = (0, None);
        for (region, peer) in self.peers.iter_mut() {
            if keeps || peer.is_transferring() {
                peer.yield_elections(true);
            } else if given < MAX_TRANSFERS_PER_BATCH {
                let led = led.get_or_insert_with(|| self.shared.delegates.led());
                if peer.shed_leader(now, led) {
                    self.touched.insert(*region);
                    given += 1;
                }
            }
        }
        if given == MAX_TRANSFERS_PER_BATCH || shedding.is_stopping {
            shedding.transfer_at = now + TRANSFER_BATCH_INTERVAL;
            shedding.check_at = shedding.transfer_at;
        } else {
            shedding.has_transferred_all = true;
            shedding.transfer_at = now + shedding.again.step_exact();
        }
        if given > 0 {
            let store = self.shared.store;
            if self.shared.health.disk().is_stopping() {
                tracing::info!(%store, regions = given, "leaders are transferred before the store stops");
            } else {
                tracing::warn!(
                    %store, regions = given, "leaders are transferred, because this store sheds its leaders"
                );
            }
            metrics::counter!("esker_store_leaders_given_up_total").increment(given as u64);
        }
    }

    /// Writes what is in the log already, if the log writer has nothing to do: a store that sheds
    /// its leaders has perhaps nothing else to write, and how long its disk takes must be seen.
    fn probe_disk(&mut self) {
        let disk = self.shared.health.disk();
        if let Some((region, peer)) = self.peers.iter().next() {
            if disk.is_idle() {
                self.out.log.batch.put_state(region.0, &peer.raft_state().encode());
            }
        } else if self.shared.delegates.count() == 0
            && let Some(change) = disk.leads_nothing()
        {
            self.log_disk_change(change);
        }
    }

    pub(crate) fn log_disk_change(&self, change: Change) {
        let store = self.shared.store;
        match change {
            Change::Stalled(since) => tracing::warn!(
                %store,
                "the disk of the log has not responded for {since:.1?}, and those of other stores have: \
                 this store leads no regions until its disk is healthy"
            ),
            Change::Slow(takes) => tracing::warn!(
                %store,
                "a write of the log takes {takes:.1?} here, and less on other stores: this store leads no \
                 regions until its disk is healthy"
            ),
            Change::Paused(lasted) => tracing::warn!(
                %store,
                "this store was paused for {lasted:.1?}, and others lead its regions: it leads none until it has \
                 run well for a while"
            ),
            Change::Healthy => tracing::warn!(%store, "the disk of the log is healthy again"),
        }
    }
}
