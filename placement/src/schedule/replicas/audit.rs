//! The rule audit: counts, on request, the regions that violate their rules, by their outlook.
//!
//! Heartbeats are blocked while the map is read. So the regions are examined in batches, each of
//! which is brief however many stores there are.

use bytes::Bytes;
use esker_model::{KeyRange, RegionReport, ReplicaKind};

use super::target::Target;
use super::{Replica, Replicas};
use crate::map::StoreHealth;
use crate::schedule::View;

/// The maximum number of regions in one batch.
const MAX_BATCH_REGIONS: usize = 64;
/// A batch ends early once it has compared this many stores in total.
const MAX_COMPARED_STORES: usize = 2_048;

/// Whether a region has the wanted replicas, and its outlook if it does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It has them, all of them respond, and no existing store would improve their placement.
    AsWanted,
    /// Placement is changing the region, or will when its turn comes.
    Changing,
    /// It needs a new replica, or one on another store, and no store can take it.
    Stranded,
    /// One of its replicas does not respond, and placement is waiting before it replaces that
    /// replica.
    Silent,
}

/// The number of examined regions with each [`Verdict`] other than `AsWanted`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleAudit {
    pub changing: u64,
    pub stranded: u64,
    pub silent: u64,
}

impl RuleAudit {
    /// Examines one batch of regions, starting at `from`. Returns the start of the next batch, if
    /// there is one.
    pub fn audit_batch(&mut self, view: &View<'_>, from: Bytes) -> Option<Bytes> {
        let (stores, mut searches, mut next) = (view.stores.iter().count(), 0, None);
        for report in view.regions.scan(&KeyRange::from(from), MAX_BATCH_REGIONS) {
            match verdict(view, &report, &mut searches) {
                Verdict::AsWanted => {}
                Verdict::Changing => self.changing += 1,
                Verdict::Stranded => self.stranded += 1,
                Verdict::Silent => self.silent += 1,
            }
            next = report.region.range.end().cloned();
            if searches * stores >= MAX_COMPARED_STORES {
                break;
            }
        }
        next
    }
}

/// Judges one region. Increments `searches` for each scan of all stores that this takes.
pub fn verdict(view: &View<'_>, report: &RegionReport, searches: &mut usize) -> Verdict {
    let replicas = Replicas::of(view, report);
    if report.region.in_joint() || replicas.needs_split() {
        return Verdict::Changing;
    }
    let all = || replicas.voters.iter().chain(&replicas.learners);
    if let Some(target) = Target::of(&replicas) {
        *searches += 1;
        let is_catching_up = |one: &Replica| one.health.is_live() && !one.is_caught_up;
        return if target.has_next_step() || all().any(is_catching_up) {
            Verdict::Changing
        } else if all().any(|replica| replica.health == StoreHealth::Silent) {
            Verdict::Silent
        } else {
            Verdict::Stranded
        };
    }
    if let Some((kind, replaced_replica)) = replicas.needed() {
        *searches += 1;
        let gone: Vec<_> = replaced_replica.map(|replica| replica.peer.id).into_iter().collect();
        // An existing learner or a surplus voter may fill the gap, and then no new store is needed.
        let goes_on = !replicas.candidates(kind, &replicas.beside(&gone)).is_empty()
            || replicas.surplus().or_else(|| replicas.learner()).is_some();
        return if goes_on { Verdict::Changing } else { Verdict::Stranded };
    }
    if all().any(|replica| replica.health.must_be_left()) {
        return Verdict::Changing;
    }
    if all().any(|replica| replica.health == StoreHealth::Silent) {
        return Verdict::Silent;
    }
    let has_too_many = replicas.voters.len() > replicas.wanted
        || replicas.learners.len() > replicas.wanted_learners;
    let could_lie_better = |worse: &Replica| {
        *searches += 1;
        !replicas.better_stores(worse).is_empty()
    };
    if has_too_many || replicas.badly_placed().into_iter().any(could_lie_better) {
        Verdict::Changing
    } else if replicas.has_misfit() {
        Verdict::Stranded
    } else {
        Verdict::AsWanted
    }
}

impl Replicas<'_> {
    /// The kind of replica that the region needs next, and the replica that it would replace.
    fn needed(&self) -> Option<(ReplicaKind, Option<&Replica>)> {
        let bad = self.bad_voter();
        if let Some(kind) = self.missing_kind() {
            return Some((kind, bad));
        }
        if let Some(bad) = self.bad(|voter| voter.peer.witness) {
            return Some((ReplicaKind::Witness, Some(bad)));
        }
        self.kind_instead().map(|kind| (kind, None))
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{RegionId, Role, StoreId, Time};

    use super::*;
    use crate::cluster::Cluster;
    use crate::map::{StoreMap, StoreState};
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::testing::{ReportBuilder, labelled, report, stores};

    const NOW: Time = Time::from_millis(10_000_000);

    fn cluster(stores: StoreMap, regions: impl IntoIterator<Item = ReportBuilder>) -> Cluster {
        let mut cluster =
            Cluster::new(stores, ScheduleConfig::default(), OperatorLimits::default());
        for region in regions {
            cluster.regions.report(region.build()).unwrap();
        }
        cluster
    }

    fn whole() -> ReportBuilder {
        report(1, "", "").voters(&[1, 2, 3])
    }

    fn judged(cluster: &Cluster, now: Time) -> Verdict {
        verdict(&cluster.view(now), cluster.regions.get(RegionId(1)).unwrap(), &mut 0)
    }

    #[test]
    fn a_region_with_a_replica_on_a_dead_store_is_counted_while_that_is_waited_for_and_afterwards()
    {
        let mut cluster = cluster(stores(4, NOW), [whole()]);
        let limits = cluster.config.stores.clone();
        for (silent_ms, expected) in [
            (0, Verdict::AsWanted),
            (limits.disconnected_after_ms, Verdict::Silent),
            (limits.down_after_ms, Verdict::Changing),
        ] {
            let now = NOW.plus_millis(silent_ms);
            for store in [1, 2, 4].map(StoreId) {
                cluster.stores.heartbeat(store, Default::default(), now, 0).unwrap();
            }
            assert_eq!(judged(&cluster, now), expected, "after {silent_ms} ms");
        }
    }

    #[test]
    fn a_region_that_needs_a_replica_is_being_changed_only_if_a_store_can_take_that() {
        let two = || report(1, "", "").voters(&[1, 2]);
        for (count, region, removed, expected) in [
            (4, whole(), Some(3), Verdict::Changing),
            (3, whole(), Some(3), Verdict::Stranded),
            (4, whole().with(4, Role::Learner), Some(3), Verdict::Changing),
            (4, two().witness(3), Some(3), Verdict::Changing),
            (3, two().witness(3), Some(3), Verdict::Stranded),
            (3, two(), None, Verdict::Changing),
            (2, two(), None, Verdict::Stranded),
            (4, whole().with(4, Role::Voter), None, Verdict::Changing),
            (4, whole().with(4, Role::Voter), Some(4), Verdict::Changing),
        ] {
            let mut cluster = cluster(stores(count, NOW), [region]);
            if let Some(store) = removed {
                cluster.stores.set_state(StoreId(store), StoreState::Tombstone, NOW);
            }
            let region = cluster.regions.get(RegionId(1));
            assert_eq!(judged(&cluster, NOW), expected, "{count} stores, {removed:?}: {region:?}");
        }
    }

    #[test]
    fn the_more_stores_are_compared_for_each_region_the_fewer_regions_hold_up_heartbeats_at_once() {
        const REGIONS: u64 = 128;
        let key =
            |id: u64| if id == 0 || id == REGIONS { String::new() } else { format!("{id:03}") };
        let parts = |count: usize| {
            // All three replicas are in one zone, and one would be better placed in the other.
            let zones: Vec<_> = (0..count).map(|at| ["zone=a", "zone=b"][at % 2]).collect();
            let region = |id: u64| report(id + 1, &key(id), &key(id + 1)).voters(&[1, 3, 5]);
            let cluster = cluster(labelled(&zones, NOW), (0..REGIONS).map(region));
            let (mut audit, mut from, mut parts) = (RuleAudit::default(), Some(Bytes::new()), 0);
            while let Some(key) = from {
                from = audit.audit_batch(&cluster.view(NOW), key);
                parts += 1;
            }
            assert_eq!(audit, RuleAudit { changing: REGIONS, ..RuleAudit::default() });
            parts
        };
        assert_eq!((parts(6), parts(512)), (2, 32));
    }
}
