//! Leader eviction: moves leaders off stores that should not lead.
//!
//! A store is evicted for one of three reasons. A user has asked that it lead nothing, for example
//! before maintenance. Its disk is full, so that the regions it leads would refuse writes. Or it
//! was found to be [slow](super::slow).
//!
//! An evicted store transfers all its leaders, each to the voter whose store leads the fewest
//! regions relative to its share. If no other voter is ready, the transfer is retried in a later
//! round. No scheduler gives the store new leaders, except as a last resort for a leader on a full
//! disk. Witnesses need no eviction: a witness has no data, so it transfers leadership by itself if
//! it is elected.

use esker_model::StoreId;

use super::View;
use super::round::Round;
use crate::map::{Flows, Store};
use crate::operator::{Operator, OperatorKind};

/// Proposes to move leaders off stores whose disks are full, and off stores that a user wants to
/// lead nothing.
pub fn leaders(view: &View<'_>, flows: &Flows) -> Vec<Operator> {
    evict(view, flows, |store| {
        let policy = view.config.tuning.store(store.descriptor.id);
        match (policy.leads_nothing, store.stats.is_full()) {
            (true, _) => Some("must not lead any region"),
            (false, true) => Some("has a full disk"),
            (false, false) => (policy.leader_weight == 0).then_some("has a leader weight of 0"),
        }
    })
}

/// Proposes to move the leaders away from stores that were found to be slow.
pub fn slow_stores(view: &View<'_>, flows: &Flows) -> Vec<Operator> {
    evict(view, flows, |store| {
        let policy = view.config.tuning.store(store.descriptor.id);
        policy.is_slow.then_some("is slow")
    })
}

fn evict(
    view: &View<'_>,
    flows: &Flows,
    why: impl Fn(&Store) -> Option<&'static str>,
) -> Vec<Operator> {
    let meant = view.stores.iter().filter_map(|store| Some((store.descriptor.id, why(store)?)));
    let meant: Vec<(StoreId, &str)> =
        meant.filter(|(store, _)| view.regions.leader_count(*store) > 0).collect();
    if meant.is_empty() {
        return Vec::new();
    }
    let mut round = Round::new(view, flows);
    for (store, why) in meant {
        let Some(at) = round.shares.place(store).filter(|at| round.shares.is_live(*at)) else {
            // The store does not respond, so its regions elect new leaders by themselves.
            continue;
        };
        let Some(load) = round.load(at) else { continue };
        for region in round.some(&load.leaders, view.config.evict_batch) {
            if !round.shares.may_transfer(at) {
                break;
            }
            if let Some(transfer) = round.successor(region) {
                let why = format!("store {store} {why}");
                round.transfer(transfer, OperatorKind::Leader, &why);
            }
        }
    }
    round.proposed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::StoreStats;
    use crate::schedule::tuning::StorePolicy;
    use crate::testing::{ReportBuilder, Scene, report, stores};
    use esker_model::Time;

    const NOW: Time = Time::from_millis(10_000_000);

    /// Describes the transfers proposed for the regions of store 1, given its policy and disk
    /// statistics.
    fn evicted(
        policy: StorePolicy,
        stats: StoreStats,
        regions: impl IntoIterator<Item = ReportBuilder>,
    ) -> Vec<String> {
        evicted_with(&[policy], stats, regions)
    }

    /// Like `evicted`, with one policy each for stores 1, 2 and so on.
    fn evicted_with(
        policies: &[StorePolicy],
        stats: StoreStats,
        regions: impl IntoIterator<Item = ReportBuilder>,
    ) -> Vec<String> {
        let mut scene = Scene::new(stores(3, NOW), regions, NOW);
        scene.stores.heartbeat(StoreId(1), stats, NOW, 0);
        for (store, policy) in (1..).map(StoreId).zip(policies) {
            scene.config.tuning.decide(store, *policy);
        }
        let view = scene.view();
        let flows = Flows::default();
        let found = [leaders(&view, &flows), slow_stores(&view, &flows)].concat();
        let mut found: Vec<_> = found.iter().map(Operator::to_string).collect();
        found.sort();
        found
    }

    #[test]
    fn all_leaders_leave_a_store_that_is_not_to_lead_and_the_reason_is_given() {
        let key = |id: u64| format!("{id:02}");
        let region = |id: u64| report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3]);
        let two = || [region(1), region(2).pending(2)];
        let usual = StorePolicy::default;
        let full = StoreStats { capacity: 1_000, ..StoreStats::default() };
        let moved = |why: &str| {
            [
                format!("region 1: store 1 {why}: move the leader from store 1 to store 2"),
                format!("region 2: store 1 {why}: move the leader from store 1 to store 3"),
            ]
        };
        let nothing: [String; 0] = [];
        assert_eq!(evicted(usual(), StoreStats::default(), two()), nothing);
        assert_eq!(evicted(usual(), full, two()), moved("has a full disk"));
        let asked = StorePolicy { leads_nothing: true, ..usual() };
        assert_eq!(evicted(asked, StoreStats::default(), two()), moved("must not lead any region"));
        let slow = StorePolicy { is_slow: true, ..usual() };
        assert_eq!(evicted(slow, StoreStats::default(), two()), moved("is slow"));
        // No other replica can lead this region.
        let alone = [region(1).witness(2).pending(3)];
        assert_eq!(evicted(slow, StoreStats::default(), alone), nothing);
    }

    #[test]
    fn a_leader_leaves_a_full_disk_although_no_other_store_is_to_lead() {
        let region = || [report(1, "", "").voters(&[1, 2, 3])];
        let usual = StorePolicy::default();
        let asked = StorePolicy { leads_nothing: true, ..usual };
        let standby = StorePolicy { leader_weight: 0, ..usual };
        let full = StoreStats { capacity: 1_000, ..StoreStats::default() };
        assert_eq!(
            evicted_with(&[usual, asked, standby], full, region()),
            ["region 1: store 1 has a full disk: move the leader from store 1 to store 3"]
        );
        assert!(evicted_with(&[asked, asked, standby], StoreStats::default(), region()).is_empty());
    }
}
