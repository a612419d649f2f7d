//! Traffic statistics: the read and write rates of each region, and their sums at each store.
//!
//! The input is the reports of region leaders that the map has accepted. The outputs are each
//! region's rates, the sums for each store, and each store's busiest regions. Every report keeps
//! all of these up to date, so that no scheduler has to examine all regions.
//!
//! Leaders report what was read and written since their last report. Schedulers get an exponential
//! moving average of that, because a burst of a few seconds is no reason to move a region. The
//! average lags the load by minutes, so users are shown the exact rates of the last report instead:
//! see [`measured`].
//!
//! A region's leader serves all client requests. Every replica with data applies all writes.

mod measured;

use std::collections::{BTreeMap, HashMap};

use esker_model::{RegionId, RegionReport, StoreId, Time};

pub use self::measured::{MeasuredFlows, Measurement};

/// The time constant of the moving average, in milliseconds.
const AVERAGING_WINDOW_MS: u64 = 30_000;
/// How many of its busiest regions are tracked for each store.
const MAX_BUSIEST: usize = 32;

/// Read and write rates, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    pub requests: u64,
    pub bytes_read: u64,
    pub keys_read: u64,
    pub bytes_written: u64,
    pub keys_written: u64,
}

/// The rates at which a store counts as busy. Below them, no data is moved to balance that load.
pub const BUSY_THRESHOLD: Flow = Flow {
    requests: 5_000,
    bytes_read: 128 << 20,
    keys_read: 50_000,
    bytes_written: 16 << 20,
    keys_written: 5_000,
};

impl Flow {
    fn with(self, other: Flow, change: impl Fn(u64, u64) -> u64) -> Flow {
        Flow {
            requests: change(self.requests, other.requests),
            bytes_read: change(self.bytes_read, other.bytes_read),
            keys_read: change(self.keys_read, other.keys_read),
            bytes_written: change(self.bytes_written, other.bytes_written),
            keys_written: change(self.keys_written, other.keys_written),
        }
    }

    /// The work that this load is for the leader, in thousandths of the busy threshold.
    fn for_leader(self) -> u64 {
        let requests = self.requests.saturating_mul(1_000) / BUSY_THRESHOLD.requests;
        let bytes = self.bytes_read.saturating_mul(1_000) / BUSY_THRESHOLD.bytes_read;
        let keys = self.keys_read.saturating_mul(1_000) / BUSY_THRESHOLD.keys_read;
        requests.max(bytes).max(keys)
    }

    /// The work that this load is for each replica with data, in thousandths of the busy threshold.
    fn for_replica(self) -> u64 {
        let bytes = self.bytes_written.saturating_mul(1_000) / BUSY_THRESHOLD.bytes_written;
        bytes.max(self.keys_written.saturating_mul(1_000) / BUSY_THRESHOLD.keys_written)
    }
}

/// The busiest regions on one store, unordered.
#[derive(Clone, Debug, Default)]
struct Busiest(Vec<(u64, RegionId)>);

impl Busiest {
    /// Updates the work that a region is for the store.
    fn record(&mut self, region: RegionId, work: u64) {
        let known = self.0.iter().position(|(_, known)| *known == region);
        match known {
            Some(at) if work == 0 => {
                self.0.swap_remove(at);
            }
            Some(at) => self.0[at].0 = work,
            None if work == 0 => {}
            None if self.0.len() < MAX_BUSIEST => self.0.push((work, region)),
            None => {
                if let Some(least) = self.0.iter_mut().min()
                    && least.0 < work
                {
                    *least = (work, region);
                }
            }
        }
    }

    /// The regions, busiest first.
    fn in_order(&self) -> Vec<RegionId> {
        let mut regions = self.0.clone();
        regions.sort_unstable_by(|one, other| other.cmp(one));
        regions.into_iter().map(|(_, region)| region).collect()
    }
}

/// The traffic of one store.
#[derive(Clone, Debug, Default)]
struct AtStore {
    /// The total load of the regions that the store leads.
    led: Flow,
    /// The total load of the store's replicas with data. Only its writes are this store's work.
    held: Flow,
    busiest_led: Busiest,
    busiest_held: Busiest,
}

/// The traffic of every store.
#[derive(Debug, Default)]
struct AtStores(HashMap<StoreId, AtStore>);

impl AtStores {
    /// Replaces a region's contribution `before` by `now` in the sums of its stores.
    fn count(&mut self, region: RegionId, known: &Known, before: Flow, now: Flow) {
        let changed =
            |sum: Flow| sum.with(before, u64::saturating_sub).with(now, u64::saturating_add);
        let at = self.0.entry(known.leader).or_default();
        at.led = changed(at.led);
        at.busiest_led.record(region, now.for_leader());
        for store in &known.holders {
            let at = self.0.entry(*store).or_default();
            at.held = changed(at.held);
            at.busiest_held.record(region, now.for_replica());
        }
    }

    fn get(&self, store: StoreId) -> Option<&AtStore> {
        self.0.get(&store)
    }
}

/// The traffic of one region.
#[derive(Clone, Debug)]
struct Known {
    flow: Flow,
    /// Boxed, because the tree's nodes are often half empty.
    measurement: Option<Box<Measurement>>,
    leader: StoreId,
    /// The stores that hold its data.
    holders: Box<[StoreId]>,
    /// When it was last reported by this leader.
    heard: Time,
}

/// The traffic of all regions and stores.
#[derive(Debug, Default)]
pub struct Flows {
    /// A tree, because there may be a million regions, and a hash table would block all readers for
    /// a moment whenever it grew.
    regions: BTreeMap<RegionId, Known>,
    stores: AtStores,
    /// The sums of the measurements, in thousandths.
    measured_stores: AtStores,
}

impl Flows {
    /// Like [`Flows::take`], but a region gets an entry only once it has traffic. `before` is when
    /// the same store last reported it, unless it was quiescent then.
    ///
    /// A new placement leader may hear of a million unused regions, all of which quiesce ten
    /// seconds later. If each were entered and then removed, the allocator would spend the next
    /// rounds sorting all that freed memory.
    pub fn take_if_used(&mut self, report: &RegionReport, before: Option<Time>, now: Time) {
        if !self.regions.contains_key(&report.region.id) {
            let traffic = report.traffic;
            let counts = [
                traffic.requests_per_second.unwrap_or(0),
                traffic.requests,
                traffic.bytes_read,
                traffic.keys_read,
                traffic.bytes_written,
                traffic.keys_written,
            ];
            if counts == [0; 6] {
                return;
            }
            // The region had no traffic until then, so its average starts there.
            if let Some(before) = before {
                self.take(report, before);
            }
        }
        self.take(report, now);
        self.measure(report, before, now);
    }

    /// Applies a report that the map has accepted.
    pub fn take(&mut self, report: &RegionReport, now: Time) {
        let (region, leader) = (report.region.id, report.leader.store);
        if report.rests {
            // The region is idle, and there may be very many such regions.
            self.forget(region);
            return;
        }
        let has_data = report.region.peers.iter().filter(|peer| !peer.witness);
        let holders = has_data.map(|peer| peer.store);
        let known = self.regions.get_mut(&region);
        // The fast path: most reports come from the same leader with the same replicas, and there
        // are very many.
        if let Some(known) = known
            && known.leader == leader
            && holders.clone().eq(known.holders.iter().copied())
        {
            let before = known.flow;
            known.flow = averaged(before, report, now.millis_since(known.heard));
            known.heard = now;
            self.stores.count(region, known, before, known.flow);
            return;
        }
        let mut known = self.remove(region);
        let measurement = known.as_mut().and_then(|known| known.measurement.take());
        let flow = match known {
            Some(known) if known.leader == leader => {
                averaged(known.flow, report, now.millis_since(known.heard))
            }
            // A new leader counts from the start of its leadership, not from the last report, so
            // keep the old average.
            Some(known) => known.flow,
            None => Flow::default(),
        };
        let holders = holders.collect();
        self.insert(region, Known { flow, measurement, leader, holders, heard: now });
    }

    /// Handles the first report of a part of a split region. The parts' loads are unknown, so each
    /// gets half. If they counted as idle until they had reported twice, their store would look
    /// idle too, and be given other stores' load.
    pub fn on_split(&mut self, whole: RegionId, part: &RegionReport, now: Time) {
        let Some(known) = self.remove(whole) else { return };
        let flow = known.flow.with(known.flow, |all, _| all / 2);
        // Half is a guess, which users are not shown.
        let remainder = Known { flow, measurement: None, ..known };
        let new = Known { leader: part.leader.store, heard: now, ..remainder.clone() };
        self.insert(whole, remainder);
        self.insert(part.region.id, new);
    }

    /// Forgets a region that is no longer in the map.
    pub fn forget(&mut self, region: RegionId) {
        self.remove(region);
    }

    fn remove(&mut self, region: RegionId) -> Option<Known> {
        let known = self.regions.remove(&region)?;
        self.stores.count(region, &known, known.flow, Flow::default());
        self.measured_stores.count(region, &known, known.measured(), Flow::default());
        Some(known)
    }

    /// Adds a region that has no entry.
    fn insert(&mut self, region: RegionId, known: Known) {
        self.stores.count(region, &known, Flow::default(), known.flow);
        self.measured_stores.count(region, &known, Flow::default(), known.measured());
        self.regions.insert(region, known);
    }

    /// A region's average rates.
    pub fn of(&self, region: RegionId) -> Flow {
        self.regions.get(&region).map_or_else(Flow::default, |known| known.flow)
    }

    /// The total load of the regions that a store leads.
    pub fn led_by(&self, store: StoreId) -> Flow {
        self.stores.get(store).map_or_else(Flow::default, |at| at.led)
    }

    /// The total load of the regions whose data a store holds. Only the writes are that store's
    /// work.
    pub fn held_by(&self, store: StoreId) -> Flow {
        self.stores.get(store).map_or_else(Flow::default, |at| at.held)
    }

    /// The regions led by a store that have the most client load, busiest first.
    pub fn busiest_led(&self, store: StoreId) -> Vec<RegionId> {
        self.stores.get(store).map_or_else(Vec::new, |at| at.busiest_led.in_order())
    }

    /// The regions held by a store that have the most writes, busiest first.
    pub fn busiest_held(&self, store: StoreId) -> Vec<RegionId> {
        self.stores.get(store).map_or_else(Vec::new, |at| at.busiest_held.in_order())
    }
}

/// The new average after a report that covers the last `millis`.
fn averaged(before: Flow, report: &RegionReport, millis: u64) -> Flow {
    let traffic = report.traffic;
    // The old average is weighted as if it had lasted for the whole averaging window.
    let all = AVERAGING_WINDOW_MS + millis;
    // `since` is the amount since the last report, in thousandths.
    let average = |before: u64, since: u64| {
        let sum = before.saturating_mul(AVERAGING_WINDOW_MS).saturating_add(since);
        // Round towards the new value. Otherwise many regions with few requests each would appear
        // to have none.
        if since > before.saturating_mul(millis) { sum.div_ceil(all) } else { sum / all }
    };
    let counted = |before: u64, since: u64| average(before, since.saturating_mul(1_000));
    // The request rate is already reported as an average.
    let requests = traffic.requests_per_second.unwrap_or(before.requests);
    Flow {
        requests: average(before.requests, requests.saturating_mul(millis)),
        bytes_read: counted(before.bytes_read, traffic.bytes_read),
        keys_read: counted(before.keys_read, traffic.keys_read),
        bytes_written: counted(before.bytes_written, traffic.bytes_written),
        keys_written: counted(before.keys_written, traffic.keys_written),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ReportBuilder, report};

    const SECONDS: u64 = 10;

    /// A region on three stores that reports every ten seconds.
    struct Scene {
        flows: Flows,
        now: Time,
    }

    impl Scene {
        fn new() -> Self {
            Self { flows: Flows::default(), now: Time::from_millis(1_000) }
        }

        /// Sends `times` reports of a region that writes `bytes` per second.
        fn report(&mut self, region: &dyn Fn() -> ReportBuilder, bytes: u64, times: usize) {
            for _ in 0..times {
                self.now = self.now.plus_millis(SECONDS * 1_000);
                let mut report = region().build();
                report.traffic.bytes_written = bytes * SECONDS;
                report.traffic.keys_read = 1_000 * SECONDS;
                self.flows.take(&report, self.now);
            }
        }

        fn written(&self, store: u64) -> (u64, u64) {
            let store = StoreId(store);
            (self.flows.led_by(store).bytes_written, self.flows.held_by(store).bytes_written)
        }
    }

    fn is_about(found: u64, expected: u64) -> bool {
        found.abs_diff(expected) <= expected / 50
    }

    #[test]
    fn writes_count_at_every_replica_and_other_traffic_at_the_leader() {
        let mut scene = Scene::new();
        let region = || report(1, "", "").voters(&[1, 2, 3]).witness(3);
        scene.report(&region, 1_000_000, 30);
        let (led, held) = scene.written(1);
        assert!(is_about(led, 1_000_000) && led == held, "{led} {held}");
        assert_eq!(scene.written(2), (0, held));
        assert_eq!(scene.written(3), (0, 0), "a witness has no data");
        let keys = |store| scene.flows.led_by(StoreId(store)).keys_read;
        assert!(is_about(keys(1), 1_000) && keys(2) == 0, "{}", keys(1));
        let quiescent = RegionReport { rests: true, ..region().build() };
        scene.flows.take(&quiescent, scene.now);
        assert_eq!((scene.written(1), scene.written(2)), ((0, 0), (0, 0)));
        assert!(scene.flows.busiest_held(StoreId(1)).is_empty());
    }

    #[test]
    fn the_traffic_of_a_region_goes_with_its_leader_and_a_burst_counts_for_little() {
        let mut scene = Scene::new();
        let region = || report(1, "", "").voters(&[1, 2, 3]);
        scene.report(&region, 1_000_000, 30);
        // The new leader has counted for only a moment.
        scene.report(&|| region().leader(2), 0, 1);
        assert!(is_about(scene.written(2).0, 1_000_000), "{:?}", scene.written(2));
        assert_eq!(scene.written(1).0, 0);
        let burst = || report(2, "", "").voters(&[1, 2, 3]);
        scene.report(&burst, 1_000, 5);
        scene.report(&burst, 4_000_000, 1);
        let now = scene.flows.of(RegionId(2)).bytes_written;
        assert!((900_000..1_100_000).contains(&now), "{now}");
    }

    #[test]
    fn a_few_requests_count_as_what_they_are() {
        let mut scene = Scene::new();
        let region = || report(1, "", "").voters(&[1, 2, 3]);
        scene.report(&|| region().requests(3), 0, 10);
        assert_eq!(scene.flows.led_by(StoreId(1)).requests, 3);
        scene.report(&|| region().requests(1), 0, 10);
        assert_eq!(scene.flows.led_by(StoreId(1)).requests, 1);
    }

    #[test]
    fn a_store_is_as_busy_as_before_when_a_region_was_split() {
        let mut scene = Scene::new();
        let region = || report(1, "", "").voters(&[1, 2, 3]);
        scene.report(&region, 1_000_000, 30);
        let before = scene.written(1);
        let part = report(2, "", "m").voters(&[1, 2, 3]).version(2).build();
        scene.flows.on_split(RegionId(1), &part, scene.now);
        assert!(is_about(scene.written(1).0, before.0) && is_about(scene.written(2).1, before.1));
        let flow = |region| scene.flows.of(RegionId(region)).bytes_written;
        assert!(is_about(flow(1), 500_000) && flow(1) == flow(2), "{} {}", flow(1), flow(2));
    }

    #[test]
    fn the_busiest_regions_of_a_store_are_known_however_many_it_has() {
        let mut scene = Scene::new();
        let key = |id: u64| format!("{id:04}");
        for round in 0..2 {
            for id in 1..=200 {
                let mut region = report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3]).build();
                // The rates are unrelated to the ids.
                region.traffic.requests_per_second = Some(id * 7_919 % 200 * 100);
                scene.flows.take(&region, scene.now.plus_millis(round * 10_000));
            }
        }
        let busiest = scene.flows.busiest_led(StoreId(1));
        let loads: Vec<u64> = busiest.iter().map(|id| id.0 * 7_919 % 200).collect();
        let expected: Vec<u64> = (0..MAX_BUSIEST as u64).map(|rank| 199 - rank).collect();
        assert_eq!(loads, expected);
    }

    #[test]
    fn a_region_is_entered_only_when_it_is_used_and_its_first_requests_count_all_the_same() {
        let (idle, used) = (report(1, "", "").build(), report(1, "", "").requests(400).build());
        let (first, second) = (Time::from_millis(1_000), Time::from_millis(11_000));
        let mut flows = Flows::default();
        flows.take_if_used(&idle, None, first);
        assert!(flows.regions.is_empty());
        flows.take_if_used(&used, Some(first), second);
        assert_eq!(flows.of(RegionId(1)).requests, 100);
    }
}
