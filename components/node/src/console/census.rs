//! The census: one pass over all regions, which counts the faulty ones and lists the first few. Its
//! result is reused for a time that grows with its cost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use esker_model::{KeyRange, Peer, QUIESCENT_REPORT_TTL_MS, RegionId, RegionReport, Role, StoreId};
use esker_placement::cluster::{Availability, Cluster};
use esker_placement::leader::LeaderState;
use esker_placement::map::CLAIM_MS;
use esker_placement::schedule::View;
use esker_placement::schedule::replicas::{self, audit};
use serde::Serialize;

use super::hosts::Hosts;
use super::status::RegionCounts;
use super::{Leader, printable};

/// The number of regions that are examined under one lock of the map, while heartbeats wait.
const BATCH_REGIONS: usize = 256;
/// The most regions that are listed for each kind of fault.
const MAX_LISTED_REGIONS: usize = 50;
/// The most times that one census searches all stores for a place that satisfies a region's rule.
const MAX_RULE_SEARCHES: usize = 64;
/// A census is reused for this many times its duration, which bounds its share of a thread.
const REUSE_FACTOR: u32 = 20;
/// The longest time for which a census is reused, however long it took.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The faults of a region, the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Unavailable,
    UnderReplicated,
    /// A replica is not caught up, which is usual for some seconds.
    Lagging,
}

pub struct Census {
    pub counts: RegionCounts,
    /// Some of the faulty regions, the most severe first.
    pub faulty: Vec<RegionId>,
    /// The total number of faulty regions.
    pub faulty_count: usize,
    /// The stores whose replicas of under-replicated regions are reported as down. Leaders report
    /// this before placement misses the store's heartbeats, and also for a store that can reach
    /// only placement.
    pub reported_down: BTreeSet<StoreId>,
    pub misplaced: Misplaced,
    pub suspects: Suspects,
    expires: Instant,
}

/// The regions that have all their replicas, but on the wrong stores.
#[derive(Clone, Debug, Default)]
pub struct Misplaced {
    /// For each host, the number of regions that have a majority of their voters on it.
    pub majorities: BTreeMap<String, usize>,
    pub host_count: usize,
    /// One region that violates its rule, and for which no store would satisfy the rule.
    pub unmet_rule: Option<RegionId>,
    /// How many searches over all stores this census has made.
    searches: usize,
}

impl Misplaced {
    fn examine(&mut self, view: &View<'_>, hosts: &Hosts, report: &RegionReport) {
        if let Some(host) = hosts.with_majority_of(&report.region) {
            *self.majorities.entry(printable(host)).or_default() += 1;
        }
        if self.unmet_rule.is_none()
            && self.searches < MAX_RULE_SEARCHES
            && view.config.rules.of(&report.region.range).is_some()
            && !replicas::meets_rule(view, report)
            && audit::verdict(view, report, &mut self.searches) == audit::Verdict::Stranded
        {
            self.unmet_rule = Some(report.region.id);
        }
    }
}

/// Suspected failures that the regions' reports do not show yet.
pub struct Suspects {
    /// The stores that refuse connections, although placement has not missed their heartbeats yet.
    pub unreachable: BTreeSet<StoreId>,
    /// Whether placement has found any region without a leader. Its own list of them is truncated.
    has_leaderless: bool,
}

/// Calls `visit` for all regions in key order, a batch at a time. A region that is split or merged
/// meanwhile may be visited twice.
pub async fn scan(state: &LeaderState, mut visit: impl FnMut(&Cluster, &[Arc<RegionReport>])) {
    let mut remaining = Some(KeyRange::all());
    while let Some(range) = remaining {
        remaining = {
            let cluster = state.cluster.read();
            let batch = cluster.regions.scan(&range, BATCH_REGIONS);
            visit(&cluster, &batch);
            batch.last().and_then(|last| last.region.range.end().cloned()).map(KeyRange::from)
        };
        tokio::task::yield_now().await;
    }
}

/// Whether the region's next report is overdue, which suggests that it has no leader.
fn is_overdue(view: &View<'_>, report: &RegionReport) -> bool {
    let max_silence_ms = if view.is_silent(report.leader.store) {
        view.config.stores.disconnected_after_ms
    } else if report.rests {
        QUIESCENT_REPORT_TTL_MS
    } else {
        CLAIM_MS
    };
    let history = view.regions.history(report.region.id);
    history.is_some_and(|history| view.now.millis_since(history.heard) >= max_silence_ms)
}

/// A region's fault: placement's own judgement, made more severe by the suspected failures.
pub fn fault(view: &View<'_>, report: &RegionReport, suspects: &Suspects) -> Option<Fault> {
    let Suspects { unreachable, has_leaderless } = suspects;
    let availability = view.availability(report);
    let is_hit = report.region.peers.iter().any(|peer| unreachable.contains(&peer.store));
    let has_majority = || {
        let voters = || report.region.peers.iter().filter(|peer| peer.role != Role::Learner);
        let is_live =
            |peer: &&Peer| !unreachable.contains(&peer.store) && !view.is_silent(peer.store);
        voters().filter(is_live).count() * 2 > voters().count()
    };
    let is_leaderless = *has_leaderless && is_overdue(view, report);
    if availability == Availability::Unavailable || is_leaderless || is_hit && !has_majority() {
        Some(Fault::Unavailable)
    } else if availability == Availability::UnderReplicated || is_hit {
        Some(Fault::UnderReplicated)
    } else {
        (!report.pending.is_empty()).then_some(Fault::Lagging)
    }
}

/// Returns a recent census. `unreachable` is `None` if the caller has not probed the stores' ports,
/// and the last probe's result is then used.
pub async fn get(leader: &Leader, unreachable: Option<&BTreeSet<StoreId>>) -> Arc<Census> {
    let mut last = leader.term.census.lock().await;
    let unreachable = unreachable.or(last.as_ref().map(|last| &last.suspects.unreachable));
    let unreachable = unreachable.cloned().unwrap_or_default();
    if let Some(last) = &*last
        && last.expires > Instant::now()
        && last.suspects.unreachable == unreachable
    {
        return Arc::clone(last);
    }
    let census = Arc::new(take(&leader.state, unreachable).await);
    *last = Some(Arc::clone(&census));
    census
}

async fn take(state: &LeaderState, unreachable: BTreeSet<StoreId>) -> Census {
    let (began, mut counts) = (Instant::now(), RegionCounts::default());
    let mut faults: [(usize, Vec<RegionId>); 3] = Default::default();
    let mut reported_down = BTreeSet::new();
    let map_faults = state.cluster.read().map_faults(state.clock.awake());
    let suspects = Suspects { unreachable, has_leaderless: !map_faults.leaderless.is_empty() };
    let hosts = Hosts::of(&state.cluster.read().stores);
    let mut misplaced = Misplaced { host_count: hosts.count, ..Misplaced::default() };
    scan(state, |cluster, batch| {
        let view = cluster.view(state.clock.awake());
        for report in batch {
            counts.data_bytes = counts.data_bytes.saturating_add(report.approximate_size);
            let fault = fault(&view, report, &suspects);
            if matches!(fault, None | Some(Fault::Lagging)) {
                misplaced.examine(&view, &hosts, report);
            }
            let Some(fault) = fault else { continue };
            if fault == Fault::UnderReplicated {
                let down = report.down.iter().filter_map(|down| report.region.peer(down.peer));
                reported_down.extend(down.map(|peer| peer.store));
            }
            let (count, listed) = &mut faults[fault as usize];
            *count += 1;
            if listed.len() < MAX_LISTED_REGIONS {
                listed.push(report.region.id);
            }
        }
    })
    .await;
    let cluster = state.cluster.read();

    Census {
        counts: RegionCounts {
            total: cluster.regions.len(),
            unavailable: faults[Fault::Unavailable as usize].0,
            under_replicated: faults[Fault::UnderReplicated as usize].0,
            holes: map_faults.holes.len(),
            conflicts: map_faults.conflicts.len(),
            operators: cluster.operators.iter().count(),
            ..counts
        },
        faulty_count: faults.iter().map(|(count, _)| count).sum(),
        faulty: faults
            .into_iter()
            .flat_map(|(_, listed)| listed)
            .take(MAX_LISTED_REGIONS)
            .collect(),
        reported_down,
        misplaced,
        suspects,
        expires: Instant::now() + MAX_AGE.min(began.elapsed() * REUSE_FACTOR),
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{Epoch, PeerId, Region, Time};
    use esker_placement::map::{StoreDescriptor, StoreMap, StoreStats, bare};
    use esker_placement::{OperatorLimits, ScheduleConfig};

    use super::*;

    #[test]
    fn dead_ports_and_missing_reports_make_a_fault_graver() {
        let began = Time::from_millis(1_000_000);
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        let mut cluster = Cluster::new(StoreMap::default(), config, limits);
        let peers = [1, 2, 3].map(|id| Peer::voter(PeerId(10 + id), StoreId(id)));
        let region = Region {
            id: RegionId(7),
            range: KeyRange::all(),
            epoch: Epoch { conf_ver: 3, version: 1 },
            peers: peers.to_vec(),
        };
        let report = bare(region, peers[0]);
        cluster.regions.advance(began);
        cluster.regions.report(report.clone()).expect("the map is empty");
        let late = began.plus_millis(CLAIM_MS);
        for peer in peers {
            cluster.put_store(StoreDescriptor { id: peer.store, ..Default::default() }, began);
            cluster.stores.heartbeat(peer.store, StoreStats::default(), late, 1);
        }
        let judge = |dead: &[u64], has_leaderless| {
            let unreachable = dead.iter().copied().map(StoreId).collect();
            fault(&cluster.view(late), &report, &Suspects { unreachable, has_leaderless })
        };
        assert_eq!(judge(&[], false), None);
        assert_eq!(judge(&[2, 9], false), Some(Fault::UnderReplicated));
        assert_eq!(judge(&[2, 3], false), Some(Fault::Unavailable));
        assert_eq!(judge(&[], true), Some(Fault::Unavailable));
    }
}
