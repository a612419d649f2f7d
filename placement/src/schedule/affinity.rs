//! Leader affinity: keeps one region's leader on the store next to that region's only writer.
//!
//! Affinity moves only the leader, never a replica. Balancing leaves both the leader and its
//! replica on that store. Rules, evictions, a weight of zero and the store's health take
//! precedence.

use bytes::Bytes;
use esker_model::{PeerLocation, RegionReport, StoreId};

use super::fit::Fit;
use super::{View, transferee_on};
use crate::map::StoreHealth;
use crate::operator::{Operator, OperatorKind, Step};

/// A preference for `store` to lead the region that contains `key`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderAffinity {
    key: Bytes,
    store: StoreId,
}

impl LeaderAffinity {
    /// `key` must be encoded like a region boundary.
    pub fn new(key: Bytes, store: StoreId) -> Self {
        Self { key, store }
    }
}

/// The region's preferred store, if it has one and that store may lead now.
pub(super) fn store_of(view: &View<'_>, report: &RegionReport) -> Option<StoreId> {
    let LeaderAffinity { key, store } = view.config.leader_affinity.as_ref()?;
    let range = &report.region.range;
    let may_lead = range.contains(key)
        && view.health(*store) == StoreHealth::Good
        && !view.should_shed_leaders(*store)
        && !view.has_no_data_weight(*store)
        && Fit::of(view, range).leads_well(view.stores.get(*store)?);
    may_lead.then_some(*store)
}

/// Proposes to transfer the region's leadership to its preferred store.
pub(crate) fn transfer(view: &View<'_>) -> Option<Operator> {
    let report = view.regions.by_key(&view.config.leader_affinity.as_ref()?.key)?;
    let (region, from) = (report.region.id, report.leader.store);
    let to = transferee_on(report, store_of(view, report)?)?;
    let is_free = view.operators.concerning(region).is_none()
        && !view.is_cooling_down(region, view.config.leader_cooldown_ms)
        && view.operators.headroom(to.store).leaders > 0;
    is_free.then(|| {
        let reason = format!("region {region}: its writer is beside store {}", to.store);
        let steps = vec![Step::TransferLeader { from, to: PeerLocation::from(to) }];
        Operator::plan(report, OperatorKind::Leader, reason, steps, view.now)
    })
}

#[cfg(test)]
mod tests {
    use esker_model::{PeerId, RegionId, Time};

    use super::*;
    use crate::cluster::Cluster;
    use crate::map::Flows;
    use crate::operator::OperatorLimits;
    use crate::schedule::{ScheduleConfig, evict, leaders, regions};
    use crate::testing::{ReportBuilder, report, stores};

    const NOW: Time = Time::from_millis(10_000_000);

    /// A cluster of three stores with these regions. The region of key `m` prefers store 2.
    fn cluster<const N: usize>(regions: [ReportBuilder; N]) -> Cluster {
        let leader_affinity = Some(LeaderAffinity::new("m".into(), StoreId(2)));
        let config = ScheduleConfig { leader_affinity, ..ScheduleConfig::default() };
        let mut cluster = Cluster::new(stores(3, NOW), config, OperatorLimits::default());
        for region in regions {
            cluster.regions.report(region.build()).unwrap();
        }
        cluster
    }

    fn region(id: u64, start: &str, end: &str) -> ReportBuilder {
        report(id, start, end).voters(&[1, 2, 3])
    }

    #[test]
    fn the_leader_of_the_keys_region_moves_to_the_store() {
        let mut cluster = cluster([region(1, "", "k").leader(3), region(2, "k", "").leader(1)]);
        cluster.tick(NOW, &mut || None);
        let moves = cluster.operators.iter().map(|it| (it.region, it.moves_leader_to()));
        assert_eq!(moves.collect::<Vec<_>>(), [(RegionId(2), Some(StoreId(2)))]);
    }

    #[test]
    fn balance_moves_other_leaders_instead() {
        for (start, end) in [("k", "n"), ("", "n"), ("k", "")] {
            let others = if start.is_empty() { ("n", "") } else { ("", "k") };
            let cluster =
                cluster([region(1, start, end).leader(2), region(2, others.0, others.1).leader(2)]);
            let moved = leaders::balance(&cluster.view(NOW), &Flows::default());
            assert_eq!(moved.iter().map(|it| it.region).collect::<Vec<_>>(), [RegionId(2)]);
            assert!(transfer(&cluster.view(NOW)).is_none());
        }
    }

    #[test]
    fn balance_moves_other_replicas_instead() {
        let bounds = ["", "c", "f", "k", "n", "r", "u", ""];
        let on_three = |at: usize| region(at as u64 + 1, bounds[at], bounds[at + 1]).size(1 << 30);
        let mut cluster = cluster::<7>(std::array::from_fn(on_three));
        let mut moved = 0;
        for second in 0..50 {
            let now = NOW.plus_millis(second * 1_000);
            cluster.stores = stores(5, now);
            let proposed = regions::balance(&cluster.view(now), &Flows::default(), &mut || {
                Some(PeerId(7_777))
            });
            for operator in proposed.iter().filter(|it| it.region == RegionId(4)) {
                assert!(!operator.to_string().contains("on store 2"), "{operator}");
            }
            moved += proposed.len();
        }
        assert!(moved > 0);
    }

    #[test]
    fn a_store_that_cannot_lead_gets_and_keeps_no_leader() {
        let all = || region(1, "", "");
        for unable in [all().pending(2), all().witness(2), report(1, "", "").voters(&[1, 3])] {
            assert!(transfer(&cluster([unable]).view(NOW)).is_none());
        }
        for leader in [1, 2] {
            let mut cluster = cluster([all().leader(leader)]);
            let mut policy = cluster.config.tuning.store(StoreId(2));
            policy.leads_nothing = true;
            cluster.config.tuning.decide(StoreId(2), policy);
            let view = cluster.view(NOW);
            assert!(transfer(&view).is_none());
            assert_eq!(evict::leaders(&view, &Flows::default()).len(), usize::from(leader == 2));
        }
    }
}
