//! The cost of the cluster map: memory for each region, heartbeats a second, and how long a scheduling round holds
//! up look-ups. The memory is checked in every run, with few regions. For a large cluster:
//!
//! ```text
//! ESKER_TEST_SCALE=50 cargo test --release -p esker-placement --test map -- --nocapture
//! ```
//!
//! prints all figures, on one core, and checks them.

use std::time::{Duration, Instant};

use bytes::Bytes;
use esker_model::{
    Epoch, KeyRange, Peer, PeerId, Region, RegionId, RegionReport, StoreId, Term, Time, Traffic,
};
use esker_placement::cluster::Cluster;
use esker_placement::map::{StoreDescriptor, StoreMap, StoreStats};
use esker_placement::operator::OperatorLimits;
use esker_placement::schedule::ScheduleConfig;
use esker_rpc::proto::pdpb::RegionHeartbeatRequest;
use esker_testing::heap;
use prost::Message;

/// Regions at scale 1, and regions for each store.
const REGIONS: u64 = 20_000;
const REGIONS_PER_STORE: u64 = 1_000;
const REPLICAS: u64 = 3;
const REPORTED_EVERY_MS: u64 = 10_000;

/// What a region may take in memory, what one core has to handle, and how long a round may take.
const MAX_BYTES_PER_REGION: usize = 1 << 10;
const MIN_HEARTBEATS_PER_S: f64 = 100_000.0;
const MAX_ROUND_DURATION: Duration = Duration::from_millis(50);

#[global_allocator]
static ALLOCATOR: heap::Counting = &heap::INSTRUMENTED_SYSTEM;

struct Scene {
    cluster: Cluster,
    stores: u64,
    regions: u64,
    now: Time,
}

impl Scene {
    fn new(regions: u64) -> Self {
        let (stores, now) = ((regions / REGIONS_PER_STORE).max(2 * REPLICAS), Time::from_millis(1));
        let mut map = StoreMap::default();
        for id in (1..=stores).map(StoreId) {
            let address = format!("store-{id}:20160");
            map.put(StoreDescriptor { id, address, ..StoreDescriptor::default() }, now);
        }
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        Scene { cluster: Cluster::new(map, config, limits), stores, regions, now }
    }

    /// A region with keys as databases have them, on stores that differ from one region to the next. Every
    /// store leads as many, or, where they are `uneven`, the first half leads all.
    fn report(&self, number: u64, uneven: bool) -> RegionReport {
        let first = 1 + number * (REPLICAS + 1);
        let bound = |number: u64| match number {
            0 => Bytes::new(),
            _ => Bytes::from(format!("t_orders_r_{number:020}")),
        };
        let end = (number + 1 < self.regions).then(|| bound(number + 1));
        let range = KeyRange::new(bound(number), end).expect("keys in their order");
        let (place, row) = (number % self.stores, number / self.stores);
        let others = self.stores - 1;
        let near = 1 + row % others;
        let far = 1 + (near + row * 7 % (others - 1)) % others;
        let store = |distance: u64| StoreId(1 + (place + distance) % self.stores);
        let peers: Vec<Peer> = [0, near, far]
            .into_iter()
            .zip(first + 1..)
            .map(|(distance, id)| Peer::voter(PeerId(id), store(distance)))
            .collect();
        let is_of_first_half = |peer: &&Peer| peer.store.0 <= self.stores / 2;
        let leader = peers.iter().find(is_of_first_half).filter(|_| uneven).unwrap_or(&peers[0]);
        // The figures differ from one report to the next.
        let round = self.now.millis_since(Time(0)) / REPORTED_EVERY_MS;
        RegionReport {
            leader: *leader,
            region: Region { id: RegionId(first), range, epoch: Epoch::FIRST, peers },
            term: Some(Term(6)),
            down: Vec::new(),
            pending: Vec::new(),
            traffic: Traffic {
                keys_written: round,
                requests_per_second: Some(round % 5),
                ..Traffic::default()
            },
            approximate_size: (64 << 20) + round,
            approximate_keys: 0,
            absorbed: Vec::new(),
            rests: false,
        }
    }

    /// Time passes in which all stores live.
    fn pass(&mut self, millis: u64) {
        self.now = self.now.plus_millis(millis);
        for store in (1..=self.stores).map(StoreId) {
            let known = self.cluster.stores.heartbeat(store, StoreStats::default(), self.now, 1);
            assert!(known.is_some(), "store {store} is there");
        }
    }

    /// Every region is reported once. Returns how long placement took for that.
    fn hear_all(&mut self, uneven: bool) -> Duration {
        const BATCH_REGIONS: u64 = 10_000;
        self.pass(REPORTED_EVERY_MS);
        let mut took = Duration::ZERO;
        for first in (0..self.regions).step_by(BATCH_REGIONS as usize) {
            let last = self.regions.min(first + BATCH_REGIONS);
            // As they come from the stores.
            let messages: Vec<Vec<u8>> = (first..last)
                .map(|number| RegionHeartbeatRequest::from(self.report(number, uneven)))
                .map(|message| message.encode_to_vec())
                .collect();
            let messages: Vec<Bytes> = messages.into_iter().map(Bytes::from).collect();
            let begin = Instant::now();
            for message in messages {
                let message = RegionHeartbeatRequest::decode(message).expect("it is a message");
                let report = RegionReport::try_from(message).expect("it makes sense");
                let command = self.cluster.heartbeat(report, self.now, &mut || None);
                assert_eq!(command, Ok(None), "all is as it should be");
            }
            took += begin.elapsed();
        }
        took
    }

    /// The longest of some scheduling rounds, and the commands that came of all.
    fn rounds(&mut self, count: u32) -> (Duration, usize) {
        let (mut longest, mut commands) = (Duration::ZERO, 0);
        for _ in 0..count {
            self.pass(500);
            let begin = Instant::now();
            commands += self.cluster.tick(self.now, &mut || None).len();
            longest = longest.max(begin.elapsed());
        }
        (longest, commands)
    }
}

#[test]
fn a_region_takes_little_memory_and_its_heartbeats_little_time() {
    let mut scene = Scene::new(REGIONS * esker_testing::scale());
    let before = heap::held_bytes();
    let first = scene.hear_all(false);
    assert!(scene.cluster.regions.covers_all_keys());
    let again = scene.hear_all(false);
    let bytes = (heap::held_bytes() - before) / scene.regions as usize;
    let (converged, commands) = scene.rounds(20);
    assert_eq!(commands, 0, "every store leads as many regions");
    scene.hear_all(true);
    let (busy, commands) = scene.rounds(4);
    assert!(commands > 0, "half of the stores lead nothing");

    let a_second = |took: Duration| scene.regions as f64 / took.as_secs_f64();
    println!("{} regions on {} stores", scene.regions, scene.stores);
    println!("{bytes} bytes for each region");
    println!("{:.0} heartbeats a second of regions that are new", a_second(first));
    println!("{:.0} heartbeats a second of regions that are known", a_second(again));
    println!(
        "{converged:?} for the longest round when converged, {busy:?} where leaders are to move"
    );
    assert!(bytes <= MAX_BYTES_PER_REGION, "{bytes} bytes for each region");
    if esker_testing::scale() > 1 {
        assert!(
            a_second(again) >= MIN_HEARTBEATS_PER_S,
            "{:.0} heartbeats a second",
            a_second(again)
        );
        assert!(converged <= MAX_ROUND_DURATION, "a round takes {converged:?}");
    }
}
