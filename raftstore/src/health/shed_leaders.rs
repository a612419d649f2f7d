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

/// A worker's state while its store sheds leaders.
pub(crate) struct LeaderShedding {
    /// When to look next for regions that the worker still leads, or leads again because no other
    /// replica could.
    transfer_at: Time,
    /// The backoff between those passes.
    again: Backoff,
    /// When to probe the disk and check `transfer_at` next.
    check_at: Time,
    /// Whether the store is about to stop, so that leaders are transferred without backoff.
    is_stopping: bool,
    /// Whether the first pass over all of the worker's leaders is complete.
    has_transferred_all: bool,
}

impl LeaderShedding {
    /// When shedding next needs a turn of the worker.
    pub fn deadline(&self) -> Time {
        self.check_at
    }
}

impl Worker {
    /// Reports this turn's disk observations, and starts, continues or ends leader shedding
    /// accordingly.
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
        // After the first pass, a store that has recovered from a pause keeps any leadership that
        // it receives. Those regions found no better store. The others may have been paused too,
        // and then all would pass each region around endlessly.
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

    /// Rewrites an existing Raft state record if the log writer is idle. A store that has shed its
    /// leaders may have nothing else to write, and its disk's latency must still be measured.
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
