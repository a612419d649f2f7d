//! The gauges that only placement's leader has.
//!
//! A node's `/metrics` samples them from the leader state at each scrape, so neither a former
//! leader nor a removed store leaves a series behind. The recorder of a program that embeds Esker
//! cannot sample on demand. It is sent the six overview gauges after each scheduling round, and
//! zeros when the term ends.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use esker_model::{KeyRange, RegionId, Timestamp};
use metrics::Samples;

use super::LeaderState;
use crate::cluster::Availability;
use crate::map::{Liveness, StoreMap, StoreState};
use crate::server::RegionScan;
use crate::tso::clock_guard::Reading;

/// How long a scrape waits for a write of the durable facts before it omits the safe point.
const FACTS_TIMEOUT: Duration = Duration::from_millis(500);

const STORE_STATES: [&str; 6] = ["up", "draining", "disconnected", "down", "corrupt", "tombstone"];

/// Sets the gauges of the program's recorder, until it is dropped.
pub(super) struct Publisher;

impl Publisher {
    pub fn publish(&self, leader_state: &LeaderState) {
        set(leader_state.overview());
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        set([0.0; 6]);
    }
}

fn set([regions, stores, operators, holes, leaderless, ahead]: [f64; 6]) {
    metrics::gauge!("esker_placement_regions").set(regions);
    metrics::gauge!("esker_placement_stores").set(stores);
    metrics::gauge!("esker_placement_operators").set(operators);
    metrics::gauge!("esker_placement_unknown_ranges").set(holes);
    metrics::gauge!("esker_placement_regions_leaderless").set(leaderless);
    metrics::gauge!("esker_placement_timestamps_ahead_seconds").set(ahead);
}

impl LeaderState {
    /// The values that [`set`] takes, in its order.
    fn overview(&self) -> [f64; 6] {
        let at = Reading::of(&*self.clock);
        let time_ms = self.counters.lock().clock_guard.time(at);
        let cluster = self.cluster.read();
        let faults = cluster.map_faults(self.clock.awake());
        [
            cluster.regions.len() as f64,
            cluster.stores.iter().count() as f64,
            cluster.operators.iter().count() as f64,
            faults.holes.len() as f64,
            faults.leaderless.len() as f64,
            (time_ms as f64 - at.wall_ms as f64) / 1e3,
        ]
    }

    /// Samples all of the leader's gauges. Heartbeats continue while it examines the regions.
    pub(crate) async fn sample(self: &Arc<Self>) -> Samples {
        let mut samples = Samples::default();
        let [regions, stores, operators, holes, leaderless, ahead] = self.overview();
        samples.set("esker_placement_regions", regions);
        samples.set("esker_placement_stores", stores);
        samples.set("esker_placement_operators", operators);
        samples.set("esker_placement_unknown_ranges", holes);
        samples.set("esker_placement_regions_leaderless", leaderless);
        samples.set("esker_placement_timestamps_ahead_seconds", ahead);
        self.sample_stores(&mut samples);
        self.sample_regions(&mut samples).await;
        self.sample_gc(&mut samples).await;
        self.sample_backup(&mut samples).await;
        samples
    }

    fn sample_stores(&self, samples: &mut Samples) {
        let (cluster, now) = (self.cluster.read(), self.clock.awake());
        let mut states = Vec::new();
        for store in cluster.stores.listed() {
            let liveness = StoreMap::liveness(store, &cluster.config.stores, now);
            let state = match (store.descriptor.state, liveness) {
                (StoreState::Tombstone, _) => "tombstone",
                _ if !store.stats.corruption.is_empty() => "corrupt",
                (_, Liveness::Down) => "down",
                (_, Liveness::Disconnected) => "disconnected",
                (StoreState::Offline, Liveness::Alive) => "draining",
                (StoreState::Up, Liveness::Alive) => "up",
            };
            states.push(state);
            if state != "tombstone" {
                let id = store.descriptor.id.0.to_string();
                let labels =
                    [("store", id.as_str()), ("address", store.descriptor.address.as_str())];
                let is_up = matches!(state, "up" | "draining");
                samples.add("esker_cluster_store_up", &labels, f64::from(is_up));
            }
        }
        for state in STORE_STATES {
            let count = states.iter().filter(|found| **found == state).count();
            samples.add("esker_cluster_stores", &[("state", state)], count as f64);
        }
    }

    async fn sample_regions(self: &Arc<Self>, samples: &mut Samples) {
        let faults = self.cluster.read().map_faults(self.clock.awake());
        let leaderless: BTreeSet<RegionId> =
            faults.leaderless.iter().map(|found| found.report.region.id).collect();
        let (mut unavailable, mut under_replicated) = (leaderless.len(), 0_usize);
        let mut scan = RegionScan::new(self, KeyRange::all());
        while let Some(part) = scan.next().await {
            let cluster = self.cluster.read();
            let view = cluster.view(self.clock.awake());
            for report in part.iter().filter(|report| !leaderless.contains(&report.region.id)) {
                match view.availability(report) {
                    Availability::Whole => {}
                    Availability::UnderReplicated => under_replicated += 1,
                    Availability::Unavailable => unavailable += 1,
                }
            }
        }
        samples.set("esker_cluster_regions_unavailable", unavailable as f64);
        samples.set("esker_cluster_regions_under_replicated", under_replicated as f64);
    }

    async fn sample_backup(&self, samples: &mut Samples) {
        let Ok(facts) = tokio::time::timeout(FACTS_TIMEOUT, self.facts.lock()).await else {
            return;
        };
        samples.set("esker_restores_unfinished", facts.backup.restores().len() as f64);
        // A cluster that has never been backed up has no age, and sets off no alert.
        let age_s = facts.backup.last_backup().map_or(f64::NAN, |last| {
            self.time_ms().saturating_sub(Timestamp(last.ts).physical()) as f64 / 1e3
        });
        samples.set("esker_backup_age_seconds", age_s);
    }

    async fn sample_gc(&self, samples: &mut Samples) {
        let Ok(facts) = tokio::time::timeout(FACTS_TIMEOUT, self.facts.lock()).await else {
            return;
        };
        let safe_point = Timestamp(facts.gc_safe_point);
        drop(facts);
        let (life_time_ms, now_ms) = (self.cluster.read().config.gc_life_time_ms, self.time_ms());
        let automatic = self.gc.automatic.lock();
        let kept_from_ms = safe_point.max(automatic.history_start()).physical();
        // Zero means that the history's age is unknown.
        let seconds_until = |ms: u64| {
            if kept_from_ms == 0 { 0.0 } else { ms.saturating_sub(kept_from_ms) as f64 / 1e3 }
        };
        let goal_ms = automatic.goal(life_time_ms).unwrap_or_default().physical();
        samples.set("esker_gc_safe_point_age_seconds", seconds_until(now_ms));
        samples.set("esker_gc_lag_seconds", seconds_until(goal_ms));
    }
}
