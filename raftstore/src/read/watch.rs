//! The leader watch: tracks which regions a store leads under a lease, and their commit indexes, at
//! no cost for a quiescent region.
//!
//! A quiescent leader is checked once. The result stays valid as long as its worker changes
//! nothing, and the support behind its lease lasts. A worker announces each change before any other
//! party can learn of it. And there is only one support epoch per other store, however many regions
//! depend on it.
//!
//! A check follows the order of a lease read: the time, then the support, then the changes. Like
//! such a read, it relies only on what is [confirmed](super::confirm).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::{LogIndex, Region, RegionId, StoreId};
use esker_raft::{QuiescentLease, Support, Time};

use super::confirm::Confirmer;
use super::notifier::Unheard;
use super::{ReadDelegate, ReadDelegates, ReadStart};
use crate::router::StoreHandle;

/// A region, and an index that covers every write acknowledged before a check.
pub type LeaderPosition = (Arc<Region>, LogIndex);

type QuiescentLeader = (QuiescentLease, Arc<ReadDelegate>);

/// Tells which leaders, and which support, are confirmed for one check.
trait Evidence {
    fn confirms(&self, leader: &ReadDelegate) -> bool;
    fn confirms_support(&self, support: Support, leader: &ReadDelegate) -> bool;
}

impl Evidence for (&Confirmer, ReadStart) {
    fn confirms(&self, leader: &ReadDelegate) -> bool {
        self.0.is_confirmed(leader, self.1)
    }

    fn confirms_support(&self, support: Support, leader: &ReadDelegate) -> bool {
        self.0.is_supported_after(support, self.1, self.0.earliest_evidence(leader, self.1))
    }
}

/// Tracks the leaders of one store's regions. Every call must be given that store's delegates.
#[derive(Debug, Default)]
pub struct LeaderWatch {
    /// The regions that have changed since the last call. `None` before the first call.
    unheard: Option<Arc<Unheard>>,
    /// The regions that the next poll checks: those that have changed, and leaders that are not
    /// quiescent.
    awake: BTreeSet<RegionId>,
    quiescent: BTreeMap<RegionId, (Arc<Region>, Vec<Support>)>,
    /// For each store's support, the quiescent regions that depend on it. One of their leases and
    /// its leader are kept too, to check how long the support is valid.
    promises: BTreeMap<Support, (QuiescentLeader, BTreeSet<RegionId>)>,
    leaders: BTreeMap<RegionId, StoreId>,
    /// How many of the regions in `leaders` each store leads.
    led: BTreeMap<StoreId, usize>,
    successions: u64,
}

impl LeaderWatch {
    /// The stores that lead a region which has a replica here.
    pub fn leaders(&mut self, delegates: &ReadDelegates) -> Vec<StoreId> {
        self.hear(delegates);
        self.led.keys().copied().collect()
    }

    /// How many times a region was found to have changed its leader, or to be gone.
    pub fn successions(&self) -> u64 {
        self.successions
    }

    /// The leaders that the next poll will check one by one, for [`StoreHandle::confirm_leaders`].
    pub fn awake_leaders(&mut self, delegates: &ReadDelegates) -> Vec<Arc<ReadDelegate>> {
        self.hear(delegates);
        self.awake.iter().filter_map(|id| delegates.get(*id)).filter(|it| it.leads()).collect()
    }

    /// Returns each region that may have changed since the last check. Its position is included if
    /// it has been led here [since `start`](StoreHandle::leads_since), and contains none of the
    /// sorted keys in `except`. For all other regions, the last result still holds at `start`.
    pub fn poll(
        &mut self,
        store: &StoreHandle,
        start: ReadStart,
        except: &[Bytes],
    ) -> Vec<(RegionId, Option<LeaderPosition>)> {
        self.check(&store.delegates, store.clock.now(), &(&*store.confirmer, start), except)
    }

    fn check(
        &mut self,
        delegates: &ReadDelegates,
        now: Time,
        evidence: &impl Evidence,
        except: &[Bytes],
    ) -> Vec<(RegionId, Option<LeaderPosition>)> {
        assert!(except.is_sorted(), "a region's key would not be found");
        let is_excepted = |region: &Region| {
            let first = except.partition_point(|key| key < region.range.start());
            except.get(first).is_some_and(|key| region.contains(key))
        };
        let mut woken = Vec::new();
        let counts = |support, lease: &QuiescentLease, leader: &ReadDelegate| {
            lease.is_current(support, now) && evidence.confirms_support(support, leader)
        };
        for (promise, ((lease, leader), regions)) in &self.promises {
            if !counts(*promise, lease, leader) {
                woken.extend(regions);
            }
        }
        if !except.is_empty() {
            let quiescent = self.quiescent.values().map(|(region, _)| region);
            woken.extend(quiescent.filter(|region| is_excepted(region)).map(|region| region.id));
        }
        woken.into_iter().for_each(|region| self.wake(region));
        self.hear(delegates);

        let awake = take(&mut self.awake);
        let check = |id: RegionId| {
            let Some(replica) = delegates.get(id).filter(|replica| replica.leads()) else {
                return (id, None);
            };
            let led = evidence.confirms(&replica).then(|| replica.leader_position(now)).flatten();
            let led = led.filter(|(region, _)| !is_excepted(region));
            let quiescent = replica.quiescent_lease.get().and_then(|found| {
                let majority = found.lease().majority(|it| counts(it, found.lease(), &replica))?;
                Some((found, majority))
            });
            match (&led, quiescent) {
                (Some((region, _)), Some((found, majority))) => {
                    self.mark_quiescent(region, (found.lease(), &replica), majority);
                }
                _ => _ = self.awake.insert(id),
            }
            (id, led)
        };
        awake.into_iter().map(check).collect()
    }

    /// Processes the changes that the workers have announced.
    fn hear(&mut self, delegates: &ReadDelegates) {
        let changed = match &self.unheard {
            Some(unheard) => take(&mut *unheard.lock()),
            None => {
                let unheard = self.unheard.insert(Arc::default());
                delegates.watches.add(unheard);
                delegates.descriptors().iter().map(|region| region.id).collect()
            }
        };
        for region in changed {
            let replica = delegates.get(region).inspect(|replica| replica.notifier.reset());
            self.set_leader(region, replica.and_then(|replica| replica.leader()));
            self.wake(region);
        }
    }

    fn set_leader(&mut self, region: RegionId, leader: Option<StoreId>) {
        let before = match leader {
            Some(store) => {
                *self.led.entry(store).or_default() += 1;
                self.leaders.insert(region, store)
            }
            None => self.leaders.remove(&region),
        };
        self.successions += u64::from(before != leader || leader.is_none());
        if let Some(Entry::Occupied(mut led)) = before.map(|store| self.led.entry(store)) {
            *led.get_mut() -= 1;
            if *led.get() == 0 {
                led.remove();
            }
        }
    }

    fn mark_quiescent(
        &mut self,
        region: &Arc<Region>,
        (lease, leader): (&QuiescentLease, &Arc<ReadDelegate>),
        promises: Vec<Support>,
    ) {
        for promise in &promises {
            let first = || ((lease.clone(), leader.clone()), BTreeSet::new());
            self.promises.entry(*promise).or_insert_with(first).1.insert(region.id);
        }
        self.quiescent.insert(region.id, (region.clone(), promises));
    }

    fn wake(&mut self, region: RegionId) {
        self.awake.insert(region);
        for promise in self.quiescent.remove(&region).into_iter().flat_map(|(_, promises)| promises)
        {
            if let Entry::Occupied(mut quiescent) = self.promises.entry(promise) {
                quiescent.get_mut().1.remove(&region);
                if quiescent.get().1.is_empty() {
                    quiescent.remove();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{Epoch, KeyRange, PeerId, Term};

    use super::*;
    use crate::read::lease::tests::Silence;

    const NOW: Time = Time(1_000);

    struct AllConfirmed;

    impl Evidence for AllConfirmed {
        fn confirms(&self, _: &ReadDelegate) -> bool {
            true
        }

        fn confirms_support(&self, _: Support, _: &ReadDelegate) -> bool {
            true
        }
    }

    /// A region that holds only the key `id`, and whose only voter is quiescent.
    fn quiescent(delegates: &ReadDelegates, id: u8) -> Arc<ReadDelegate> {
        let range = KeyRange::new(vec![id].into(), Some(vec![id + 1].into())).unwrap();
        let region = Region { id: RegionId(id.into()), range, epoch: Epoch::FIRST, peers: vec![] };
        let replica = Arc::new(ReadDelegate::new(Arc::new(region), PeerId(1)));
        delegates.insert(RegionId(id.into()), replica.clone());
        replica.set_leads(true);
        replica.set_leader(Some(StoreId(1)));
        replica.set_committed(LogIndex(5));
        replica.publish_lease(Term(5), Time(1));
        replica.set_quiescent_lease(Some(QuiescentLease::sole_voter(Arc::new(Box::new(Silence)))));
        replica
    }

    #[test]
    fn a_quiescent_region_is_polled_only_when_it_has_changed() {
        let (delegates, mut watch) = (ReadDelegates::default(), LeaderWatch::default());
        let replicas: Vec<_> = (0..4).map(|id| quiescent(&delegates, id)).collect();
        let mut check = |except: &[Bytes]| -> Vec<(u64, Option<u64>)> {
            let found = watch.check(&delegates, NOW, &AllConfirmed, except).into_iter();
            found.map(|(region, led)| (region.0, led.map(|(_, index)| index.0))).collect()
        };
        assert_eq!(check(&[]).len(), 4);
        assert_eq!(check(&[]), []);

        replicas[0].set_committed(LogIndex(5));
        replicas[1].set_committed(LogIndex(6));
        quiescent(&delegates, 7);
        assert_eq!(check(&[]), [(1, Some(6)), (7, Some(5))]);
        assert_eq!(check(&[]), []);

        assert_eq!(check(&[vec![2].into()]), [(2, None)]);
        assert_eq!(check(&[]), [(2, Some(5))]);

        // A leader without a lease is checked in every poll, because it may get one at any time.
        replicas[0].withdraw_lease();
        delegates.remove(RegionId(3));
        assert_eq!(check(&[]), [(0, None), (3, None)]);
        assert_eq!(check(&[]), [(0, None)]);
        replicas[0].set_leads(false);
        replicas[0].set_leader(Some(StoreId(2)));
        assert_eq!(check(&[]), [(0, None)]);
        assert_eq!(check(&[]), []);

        assert_eq!(watch.leaders(&delegates), [StoreId(1), StoreId(2)]);
        replicas[0].set_leader(None);
        assert_eq!(watch.leaders(&delegates), [StoreId(1)]);
    }
}
