//! What a worker does while its store gives way to others, because its disk is slower than theirs (see
//! [`crate::health::slow_disk`]), because it stood still ([`super::stalls`]), or because it is about to stop.

use esker_raft::Time;
use esker_rpc::backoff::Backoff;

use crate::config::{DISK_PROBE, GIVE_WAY_AGAIN, HAND_OVER_NEXT, MAX_HANDED_OVER};
use crate::health::slow_disk::Change;
use crate::worker::Worker;

/// What a worker has still to do while its store gives way.
pub(crate) struct GivingWay {
    /// When it looks for regions that it still leads, or leads again because nobody else could.
    hand_over_at: Time,
    /// How long it waits after that.
    again: Backoff,
    /// When it looks what has changed.
    look_at: Time,
    /// The store is about to stop: everything goes at once.
    leaves: bool,
    /// It has been through all regions that it led when the store began to give way.
    has_handed_over: bool,
}

impl GivingWay {
    /// When the worker has something to do for it.
    pub fn deadline(&self) -> Time {
        self.look_at
    }
}

impl Worker {
    /// Follows what is known of the disk: hands over this worker's regions where the disk is slow.
    pub(crate) fn watch_disk(&mut self, now: Time) {
        let seen = std::mem::take(&mut self.out.disk);
        if let Some(change) = self.shared.health.disk().observe(now, seen) {
            self.tell_of_disk(change);
        }
        let (gives_way, leaves) =
            (self.shared.health.disk().gives_way(), self.shared.health.disk().leaves());
        if let Some(giving) = &mut self.giving_way
            && leaves
            && !giving.leaves
        {
            (giving.leaves, giving.hand_over_at, giving.look_at) = (true, now, now);
        }
        match &mut self.giving_way {
            None if !gives_way => return,
            None => {
                let again = GIVE_WAY_AGAIN;
                let look_at = now + DISK_PROBE;
                let (hand_over_at, has_handed_over) = (now, false);
                self.giving_way =
                    Some(GivingWay { hand_over_at, again, look_at, leaves, has_handed_over });
            }
            Some(_) if !gives_way => {
                self.giving_way = None;
                for peer in self.peers.values_mut() {
                    peer.yield_elections(false);
                }
                return;
            }
            Some(giving) if now < giving.look_at => return,
            Some(giving) => giving.look_at = now + DISK_PROBE,
        }
        self.hand_regions_over(now);
        self.probe_disk();
    }

    fn hand_regions_over(&mut self, now: Time) {
        let Some(giving) = &mut self.giving_way else { return };
        if now < giving.hand_over_at {
            return;
        }
        // A store that runs well again keeps what it gets all the same. No better one was there for these
        // regions: the others may have stood still as well, and all would hand each region on and on.
        let keeps = giving.has_handed_over
            && !giving.leaves
            && self.shared.health.disk().has_only_stood_still(now);
        let (mut given, mut led) = (0, None);
        for (region, peer) in self.peers.iter_mut() {
            if keeps || peer.is_handing_over() {
                peer.yield_elections(true);
            } else if given < MAX_HANDED_OVER {
                let led = led.get_or_insert_with(|| self.shared.delegates.led());
                if peer.give_way(now, led) {
                    self.touched.insert(*region);
                    given += 1;
                }
            }
        }
        if given == MAX_HANDED_OVER || giving.leaves {
            giving.hand_over_at = now + HAND_OVER_NEXT;
            giving.look_at = giving.hand_over_at;
        } else {
            giving.has_handed_over = true;
            giving.hand_over_at = now + giving.again.step_exact();
        }
        if given > 0 {
            let store = self.shared.store;
            if self.shared.health.disk().leaves() {
                tracing::info!(%store, regions = given, "regions are handed over before the store stops");
            } else {
                tracing::warn!(
                    %store, regions = given, "regions are handed over, because this store gives way"
                );
            }
            metrics::counter!("esker_store_leaders_given_up_total").increment(given as u64);
        }
    }

    /// Writes what is in the log already, if the log writer has nothing to do: a store that gives way
    /// has perhaps nothing else to write, and how long its disk takes must be seen.
    fn probe_disk(&mut self) {
        let disk = self.shared.health.disk();
        if let Some((region, peer)) = self.peers.iter().next() {
            if disk.is_idle() {
                self.out.log.batch.put_state(region.0, &peer.raft_state().encode());
            }
        } else if self.shared.delegates.count() == 0
            && let Some(change) = disk.leads_nothing()
        {
            self.tell_of_disk(change);
        }
    }

    pub(crate) fn tell_of_disk(&self, change: Change) {
        let store = self.shared.store;
        match change {
            Change::Stalled(since) => tracing::warn!(
                %store,
                "the disk of the log has not answered for {since:?}, and those of other stores have: \
                 this store leads no regions until its disk is well"
            ),
            Change::Slow(takes) => tracing::warn!(
                %store,
                "a write of the log takes {takes:?} here, and less on other stores: this store leads no \
                 regions until its disk is well"
            ),
            Change::StoodStill(lasted) => tracing::warn!(
                %store,
                "this store stood still for {lasted:?}, and others lead its regions: it leads none until it has \
                 run well for a while"
            ),
            Change::Well => tracing::warn!(%store, "the disk of the log is well again"),
        }
    }
}
