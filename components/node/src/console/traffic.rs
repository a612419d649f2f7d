//! Throughput and latency over the last hour.
//!
//! Each node keeps its own request counts and latency buckets in slots of wall-clock time, so the
//! history survives a change of placement's leader. The leader fetches the slots that it lacks,
//! adds up the buckets, and computes quantiles from the sums.

use std::collections::{BTreeMap, HashMap};

use metrics::Distribution;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Console, Leader, peers, status, wall_ms};

/// The length of a slot.
pub const SLOT_MS: u64 = 5_000;
/// The slots of an hour.
const MAX_SLOTS: u64 = 720;
/// How long after a slot's end all stores should have sampled it.
const SETTLE_MS: u64 = 500;

/// The requests that ended in one slot.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
struct Slot {
    /// The latency buckets of reads and of writes.
    buckets: [Vec<u64>; 2],
    errors: u64,
}

impl Slot {
    fn add(&mut self, other: &Slot) {
        for (sums, counts) in self.buckets.iter_mut().zip(&other.buckets) {
            sums.resize(sums.len().max(counts.len()), 0);
            sums.iter_mut().zip(counts).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
        }
        self.errors = self.errors.saturating_add(other.errors);
    }

    fn distribution(&self, kind: usize) -> Distribution {
        let mut distribution = Distribution::default();
        distribution.counts.iter_mut().zip(&self.buckets[kind]).for_each(|(to, it)| *to = *it);
        distribution
    }
}

/// The slots of the last hour that had requests, by their numbers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct History {
    /// The first slot that was observed.
    first: Option<u64>,
    slots: BTreeMap<u64, Slot>,
}

impl History {
    fn keep_hour_before(&mut self, now: u64) {
        self.slots.retain(|slot, _| now.saturating_sub(*slot) <= MAX_SLOTS && *slot <= now);
    }

    /// One point for each slot up to `last`: requests a second, and latencies in seconds.
    fn series(&self, last: u64, scope: &str) -> Value {
        let first = self.first.unwrap_or(last + 1).max(last.saturating_sub(MAX_SLOTS - 1));
        let idle = Slot::default();
        let slots = || (first..=last).map(|number| self.slots.get(&number).unwrap_or(&idle));
        let rate = |count: u64| count as f64 * 1_000.0 / SLOT_MS as f64;
        let rates = |kind| slots().map(|it| rate(it.distribution(kind).count())).collect::<Value>();
        let quantiles = |kind, quantile| {
            let round = |seconds: f64| (seconds * 1e6).round() / 1e6;
            slots().map(|it| it.distribution(kind).quantile(quantile).map(round)).collect::<Value>()
        };
        json!({
            "scope": scope,
            "step_ms": SLOT_MS,
            "end_ms": (last + 1) * SLOT_MS,
            "reads": rates(0),
            "writes": rates(1),
            "errors": slots().map(|slot| rate(slot.errors)).collect::<Value>(),
            "read_p50": quantiles(0, 0.5),
            "read_p99": quantiles(0, 0.99),
            "write_p50": quantiles(1, 0.5),
            "write_p99": quantiles(1, 0.99),
        })
    }
}

/// The history of one node.
#[derive(Default)]
pub struct NodeTraffic {
    history: History,
    totals: ([Distribution; 2], u64),
}

impl NodeTraffic {
    /// Records a slot from the node's running totals at its end.
    pub fn sample(&mut self, now_ms: u64, totals: [Distribution; 2], errors: u64) {
        // A timer may fire a little before the boundary of the wall clock.
        let number = ((now_ms + SLOT_MS / 2) / SLOT_MS).saturating_sub(1);
        let (before, errors_before) = std::mem::replace(&mut self.totals, (totals, errors));
        let buckets = [0, 1].map(|kind| totals[kind].since(&before[kind]).counts.to_vec());
        let slot = Slot { buckets, errors: errors.saturating_sub(errors_before) };
        self.history.first = Some(self.history.first.map_or(number, |first| first.min(number)));
        self.history.keep_hour_before(number);
        if slot.errors > 0 || slot.buckets.iter().flatten().any(|count| *count > 0) {
            self.history.slots.entry(number).or_default().add(&slot);
        }
    }

    /// The view `node-traffic`: the slots whose numbers are greater than `after`.
    pub fn report(&self, after: u64) -> History {
        let slots = self.history.slots.range(after.saturating_add(1)..);
        History {
            first: self.history.first,
            slots: slots.map(|(n, it)| (*n, it.clone())).collect(),
        }
    }
}

/// The sum of the stores' histories.
#[derive(Default)]
pub struct ClusterTraffic {
    history: History,
    /// For each store, the last slot that was added.
    added: HashMap<u64, u64>,
    /// The requests of each store in that slot.
    last_requests: HashMap<u64, u64>,
}

impl ClusterTraffic {
    fn add(&mut self, store: u64, report: &History, now: u64) {
        self.history.first = self.history.first.into_iter().chain(report.first).min();
        let added = self.added.entry(store).or_default();
        // If a store's clock is ahead, its future slots are added later, when their time has come.
        for (number, slot) in report.slots.range(..=now) {
            if *number > *added {
                self.history.slots.entry(*number).or_default().add(slot);
                *added = *number;
                let requests = slot.distribution(0).count() + slot.distribution(1).count();
                self.last_requests.insert(store, requests);
            }
        }
        self.history.keep_hour_before(now);
    }

    /// The requests a second of the stores that had any in the slot `last`, or since.
    fn store_rates(&self, last: u64) -> BTreeMap<u64, u64> {
        let is_recent = |store: &u64| self.added.get(store).is_some_and(|slot| *slot >= last);
        let recent = self.last_requests.iter().filter(|(store, _)| is_recent(store));
        recent.map(|(store, requests)| (*store, requests.div_ceil(SLOT_MS / 1_000))).collect()
    }
}

fn last_complete_slot() -> u64 {
    (wall_ms().saturating_sub(SETTLE_MS) / SLOT_MS).saturating_sub(1)
}

/// Adds what the live stores have counted since they were last asked.
pub(super) async fn collect(leader: &Leader) {
    let stores = status::reported_stores(leader);
    let mut traffic = leader.term.traffic.lock().await;
    traffic.added.retain(|id, _| stores.iter().any(|store| store.id == *id));
    traffic.last_requests.retain(|id, _| stores.iter().any(|store| store.id == *id));
    let requests = stores.iter().filter(|store| store.state.is_live()).map(|store| {
        let after = traffic.added.get(&store.id).copied().unwrap_or(0);
        (store.id, store.address.clone(), format!("node-traffic?after={after}"))
    });
    let requests = requests.collect();
    for (store, report) in peers::views::<u64, History>(&leader.dialer, requests).await {
        traffic.add(store, &report, wall_ms() / SLOT_MS);
    }
}

/// The view `traffic`.
pub(super) async fn of_cluster(leader: &Leader) -> Value {
    let last = last_complete_slot();
    collect(leader).await;
    let traffic = leader.term.traffic.lock().await;
    let mut view = traffic.history.series(last, "cluster");
    view["stores"] = json!(traffic.store_rates(last));
    view
}

/// The view `traffic` for this node alone, used while there is no leader.
pub(super) fn of_node(console: &Console) -> Value {
    console.traffic.lock().history.series(last_complete_slot(), "node")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(bucket: usize, count: u64) -> [Distribution; 2] {
        let mut reads = Distribution::default();
        reads.counts[bucket] = count;
        [reads, Distribution::default()]
    }

    #[test]
    fn buckets_of_stores_add_up_once_and_quantiles_come_from_the_sum() {
        let (mut fast, mut slow) = (NodeTraffic::default(), NodeTraffic::default());
        fast.sample(10 * SLOT_MS, reads(3, 450), 0);
        slow.sample(10 * SLOT_MS - 1, reads(12, 50), 5);
        let mut cluster = ClusterTraffic::default();
        for (store, node) in [(1, &fast), (2, &slow), (1, &fast)] {
            cluster.add(store, &node.report(0), 10);
        }
        assert_eq!(cluster.store_rates(9), BTreeMap::from([(1, 90), (2, 10)]));
        assert!(cluster.store_rates(10).is_empty());
        let series = cluster.history.series(10, "cluster");
        assert_eq!(
            (&series["reads"], &series["errors"]),
            (&json!([100.0, 0.0]), &json!([1.0, 0.0]))
        );
        let seconds = |name: &str| series[name][0].as_f64().expect("there were reads");
        assert!(seconds("read_p50") <= 0.000_1 && seconds("read_p99") > 0.05, "{series}");
        assert_eq!(series["read_p99"][1], Value::Null);
    }

    #[test]
    fn a_node_keeps_an_hour() {
        let mut node = NodeTraffic::default();
        for slot in 1..3 * MAX_SLOTS {
            node.sample(slot * SLOT_MS, reads(0, slot), 0);
        }
        assert_eq!(node.history.slots.len() as u64, MAX_SLOTS + 1);
    }
}
