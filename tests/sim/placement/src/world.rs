//! A cluster without data. Stores, regions and clients are simulated as far as heartbeats show
//! them, and placement is the real code.
//!
//! Leaders execute placement's commands and send heartbeats as real ones do. Copying a replica
//! takes as long as the bandwidth of both stores requires. Elections, membership changes, splits
//! and merges take a short time. No message is lost: other tests cover lost commands.

mod commands;
mod count;
mod regions;
mod steps;
mod table;

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;
use esker_model::{
    DownPeer, Epoch, KeyRange, Peer, PeerId, RegionId, Role, SchedulingCommand, StoreId, Time,
};
use esker_placement::cluster::Cluster;
use esker_placement::map::{RefusedReport, StoreDescriptor, StoreMap, StoreState};
use esker_placement::operator::OperatorLimits;
use esker_placement::schedule::ScheduleConfig;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use self::regions::Regions;
use crate::event_queue::{EventQueue, Millis};
use crate::heartbeats::HeartbeatTimer;
use crate::outcome::{Outcome, Record};
use crate::region::Region;
use crate::scenario::{Scenario, Size};
use crate::store::Store;

const MINUTE: Millis = 60_000;
const REPLICAS: u64 = 3;
/// The reading of placement's clock when the simulation begins.
const BEGIN: Time = Time::from_millis(1_000_000);

/// The intervals of scheduling rounds and of store heartbeats.
const ROUND: Millis = 500;
const STORE_HEARTBEAT_MS: Millis = 5_000;
/// The interval between two samples.
const SAMPLED_EVERY: Millis = 10_000;
/// Above this number of regions a sample is expensive, and this longer interval applies.
const SAMPLED_SELDOM: (usize, Millis) = (100_000, MINUTE);

/// The delays until a command takes effect, a joint configuration ends, a merge completes, and a
/// snapshot starts.
const COMMAND_MS: Millis = 10;
const JOINT_MS: Millis = 20;
const MERGE_MS: Millis = 200;
const SNAPSHOT_START_MS: Millis = 50;
/// An election takes between 1 and 1.5 times this long.
const ELECTION: Millis = 1_000;
/// All regions send their first heartbeat within this time, as after a change of placement's
/// leader.
const FIRST_REPORT_WINDOW_MS: Millis = 2_000;
/// A leader reports a replica as down after this much silence.
const DOWN_AFTER: Millis = 10_000;
/// The delay before an election or a snapshot that waits for a store is tried again.
const RETRY_MS: Millis = 10_000;

/// A store's bandwidth for snapshots in each direction, in bytes a second.
const COPIED_A_SECOND: u64 = 100 << 20;
/// Stores split a region of `REGION_MAX` bytes into parts of `REGION_PART` bytes.
const REGION_MAX: u64 = 144 << 20;
const REGION_PART: u64 = 96 << 20;
/// A store halves a region that has this many requests a second and more than half of the store's
/// requests, once the cooldown after its last split has passed.
const HOT_REQUESTS_PER_SECOND: u64 = 5_000;
const SPLIT_COOLDOWN_MS: Millis = 20_000;
/// The distance between split keys in the last region, which has no end to divide by.
const APPENDED_KEY_STEP: u64 = 1 << 24;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A region's heartbeat may be due.
    Report(RegionId),
    StoreHeartbeat(StoreId),
    Round,
    /// The oldest command reaches its leader.
    SchedulingCommand,
    /// A region leaves its joint configuration.
    Settle(RegionId),
    /// A new replica has received its snapshot.
    Filled(RegionId, PeerId),
    Elect(RegionId),
    /// The first region is merged into the second, its neighbour.
    Merge(RegionId, RegionId),
    Sample,
    /// The load shifts to other regions.
    Shift,
    /// A client asks to scatter its table.
    Scatter,
    /// A step of the scenario.
    Step(usize),
}

/// The key at a position in the key space. `position` is the inverse.
fn key(position: u64) -> Bytes {
    if position == 0 { Bytes::new() } else { Bytes::copy_from_slice(&position.to_be_bytes()) }
}

fn position(key: &[u8]) -> u64 {
    key.try_into().map_or(0, u64::from_be_bytes)
}

/// The keys that split a range into `parts` equal parts.
fn split_keys(range: &KeyRange, parts: u64) -> Vec<Bytes> {
    let start = position(range.start());
    let step = range.end().map_or(APPENDED_KEY_STEP, |end| (position(end) - start) / parts);
    (1..parts).map(|part| key(start.saturating_add(step * part))).collect()
}

pub struct World {
    scenario: Scenario,
    now: Millis,
    cluster: Cluster,
    stores: BTreeMap<StoreId, Store>,
    regions: Regions,
    events: EventQueue<Event>,
    /// The commands in flight to the regions' leaders. All have the same delay, so they arrive in
    /// order.
    commands: VecDeque<SchedulingCommand>,
    /// The last id that was allocated.
    ids: u64,
    /// How often the load has shifted to other regions.
    phase: u64,
    /// The regions that a client has scattered.
    table: Vec<RegionId>,
    random: ChaCha8Rng,
    record: Record,
}

fn next_id(ids: &mut u64) -> u64 {
    *ids += 1;
    *ids
}

impl World {
    pub fn new(scenario: Scenario, size: Size, seed: u64) -> World {
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        let mut world = World {
            now: 0,
            cluster: Cluster::new(StoreMap::default(), config, limits),
            stores: BTreeMap::new(),
            regions: Regions::default(),
            events: EventQueue::default(),
            commands: VecDeque::new(),
            ids: 0,
            phase: 0,
            table: Vec::new(),
            random: ChaCha8Rng::seed_from_u64(seed),
            record: Record::default(),
            scenario,
        };
        for number in 0..size.stores {
            let is_large = number.checked_rem(world.scenario.large_one_in) == Some(1);
            world.add_store(size, if is_large { 2 } else { 1 });
        }
        world.add_regions(size);
        world.tally();
        world.record.least_copied = world.to_copy();
        for event in [Event::Shift, Event::Sample, Event::Round] {
            world.events.add(0, event);
        }
        for (at, (minute, _)) in world.scenario.steps.iter().enumerate() {
            world.events.add(minute * MINUTE, Event::Step(at));
        }
        world
    }

    /// Adds a store with `times` the standard capacity. An even share of the cluster's data fills
    /// two fifths of the standard capacity.
    fn add_store(&mut self, size: Size, times: u64) {
        let id = StoreId(next_id(&mut self.ids));
        let all = self.scenario.region_bytes.max(REGION_PART / 2) * size.regions * REPLICAS;
        self.stores.insert(id, Store::new(all / size.stores * 5 / 2 * times, COPIED_A_SECOND));
        self.register(id, StoreState::Up);
        self.events.add(self.now, Event::StoreHeartbeat(id));
    }

    fn register(&mut self, id: StoreId, state: StoreState) {
        let address = format!("store-{id}:20160");
        let store = StoreDescriptor { id, address, state, ..StoreDescriptor::default() };
        self.cluster.put_store(store, self.time());
    }

    /// Spreads the regions evenly over the stores, and their leaders over the stores that the
    /// scenario names.
    fn add_regions(&mut self, size: Size) {
        let Size { stores, regions } = size;
        let others = stores - 1;
        let leads = |store: StoreId| store.0.is_multiple_of(self.scenario.led_by_one_in);
        let width = u64::MAX / regions;
        let mut found = Vec::new();
        for number in 0..regions {
            let id = RegionId(next_id(&mut self.ids));
            let (first, row) = (number % stores, number / stores);
            let near = 1 + row % others;
            let far = 1 + (near + row * 7 % (others - 1)) % others;
            let mut peers: Vec<Peer> = Vec::new();
            for distance in [0, near, far] {
                let store = StoreId(1 + (first + distance) % stores);
                peers.push(Peer::voter(PeerId(next_id(&mut self.ids)), store));
            }
            peers.sort_by_key(|peer| !leads(peer.store));
            let end = (number + 1 < regions).then(|| key(width * (number + 1)));
            let range = KeyRange::new(key(width * number), end).expect("keys in their order");
            found.push(Region::bootstrap(id, range, peers, self.scenario.region_bytes));
        }
        for mut region in found {
            let id = region.descriptor.id;
            // The first heartbeats are spread out, as after a change of placement's leader.
            let first = self.random.random_range(0..FIRST_REPORT_WINDOW_MS);
            region.heartbeat_timer = HeartbeatTimer::at(first);
            self.events.add(first, Event::Report(id));
            self.regions.insert(region);
        }
    }

    fn time(&self) -> Time {
        BEGIN.plus_millis(self.now)
    }

    /// Runs the scenario to its end.
    pub fn run(mut self) -> Outcome {
        let end = self.scenario.minutes * MINUTE;
        while let Some((at, event)) = self.events.next(end) {
            self.now = at;
            match event {
                Event::Report(region) => self.report(region),
                Event::StoreHeartbeat(store) => self.store_heartbeat(store),
                Event::Round => self.round(),
                Event::SchedulingCommand => self.execute_command(),
                Event::Settle(region) => self.settle(region),
                Event::Filled(region, peer) => self.filled(region, peer),
                Event::Elect(region) => self.elect(region),
                Event::Merge(region, into) => self.merge(region, into),
                Event::Sample => self.sample(),
                Event::Shift => self.shift(),
                Event::Scatter => self.scatter(),
                Event::Step(at) => self.step(at),
            }
        }
        let (stores, regions) = (self.stores.len(), self.regions.count());
        let unhealthy = self.regions.iter().filter(|region| self.is_unhealthy(region)).count();
        let evicted = self.stores.values().filter(|store| store.is_evicted());
        let evicted_store_leaders = evicted.map(|store| store.tally.leaders).sum();
        let slow_stores =
            self.cluster.config.tuning.stores().filter(|(_, policy)| policy.is_slow).count();
        let outcome = self.record.outcome(self.scenario.name, self.scenario.minutes);
        Outcome { stores, regions, unhealthy, evicted_store_leaders, slow_stores, ..outcome }
    }

    fn is_alive(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(Store::is_alive)
    }

    /// Whether a region lacks a leader or a replica. A replica on a dead or draining store does not
    /// count.
    fn is_unhealthy(&self, region: &Region) -> bool {
        let stays = |store: &StoreId| self.stores.get(store).is_some_and(Store::takes_part);
        let is_well = |peer: &&Peer| {
            peer.role == Role::Voter && stays(&peer.store) && !region.filling.contains(&peer.id)
        };
        let well = region.descriptor.peers.iter().filter(is_well).count();
        region.leader.is_none() || (well as u64) < REPLICAS
    }

    /// Schedules a heartbeat of a region that has changed.
    fn report_change(&mut self, id: RegionId, at: Millis) {
        if let Some(region) = self.regions.get_mut(id) {
            region.heartbeat_timer.report_change_by(at);
            self.events.add(at, Event::Report(id));
        }
    }

    fn report(&mut self, id: RegionId) {
        let now = self.now;
        let Some(region) = self.regions.get_mut(id) else { return };
        let Some(leader) = region.leader.filter(|_| region.heartbeat_timer.next() <= now) else {
            return;
        };
        let down = region.descriptor.peers.iter().filter_map(|peer| {
            let since = self.stores.get(&peer.store)?.dead_since?;
            let silent = now - since;
            (silent >= DOWN_AFTER).then_some(DownPeer { peer: peer.id, seconds: silent / 1_000 })
        });
        let down = down.collect();
        let report = region.report(now, leader, down);
        self.events.add(region.heartbeat_timer.next(), Event::Report(id));
        let busy = region.load.requests();
        let is_calm = now - region.split_at_ms >= SPLIT_COOLDOWN_MS || region.split_at_ms == 0;
        let (bytes, range) = (region.bytes, region.descriptor.range.clone());

        let (ids, time) = (&mut self.ids, BEGIN.plus_millis(now));
        let begin = Instant::now();
        let response = self.cluster.heartbeat(report, time, &mut || Some(PeerId(next_id(ids))));
        self.record.heartbeats_took += begin.elapsed();
        self.record.heartbeats += 1;
        match response {
            Ok(command) => self.send(command),
            // The heartbeat was overtaken by a change of its region.
            Err(RefusedReport::Stale(_)) => {}
            Err(RefusedReport::Impossible { .. }) => self.record.rejected_reports += 1,
        }

        let all = self.stores.get(&leader.store).map_or(0, |store| store.tally.requests);
        if bytes >= REGION_MAX {
            let whole = bytes / REGION_PART;
            let remainder = bytes - whole * REGION_PART;
            let mut sizes = vec![REGION_PART; whole as usize];
            sizes.extend((remainder > 0).then_some(remainder));
            self.split(id, &split_keys(&range, sizes.len() as u64), &sizes);
        } else if busy >= HOT_REQUESTS_PER_SECOND && busy > all / 2 && is_calm {
            self.split(id, &split_keys(&range, 2), &[bytes / 2, bytes - bytes / 2]);
        }
    }

    /// Splits a region at `keys` into parts of these sizes. The last part keeps the region's id.
    fn split(&mut self, id: RegionId, keys: &[Bytes], sizes: &[u64]) {
        let now = self.now;
        let Some(region) = self.regions.get_mut(id) else { return };
        let is_busy = !region.filling.is_empty() || region.descriptor.in_joint();
        let Some(leader) = region.leader.filter(|_| !is_busy) else { return };
        let Some(mut ranges) = region.descriptor.range.split_at(keys) else { return };
        let Some(last) = ranges.pop() else { return };
        region.pass(now);
        let epoch = Epoch {
            version: region.descriptor.epoch.version + keys.len() as u64,
            ..region.descriptor.epoch
        };
        let mut parts = Vec::new();
        for (range, bytes) in ranges.into_iter().zip(sizes) {
            let id = RegionId(next_id(&mut self.ids));
            let mut descriptor =
                esker_model::Region { id, range, epoch, ..region.descriptor.clone() };
            for peer in &mut descriptor.peers {
                peer.id = PeerId(next_id(&mut self.ids));
            }
            let load = region.load.of_first(*bytes, region.bytes);
            let leads = descriptor.peer_on(leader.store).copied();
            region.load = region.load.without(load);
            region.bytes = region.bytes.saturating_sub(*bytes);
            parts.push(Region::new(descriptor, leads.unwrap_or(leader), *bytes, load, now));
        }
        region.descriptor.range = last;
        region.descriptor.epoch = epoch;
        region.split_at_ms = now;
        let mut descriptors: Vec<_> = parts.iter().map(|part| part.descriptor.clone()).collect();
        descriptors.push(region.descriptor.clone());
        for part in parts {
            let id = part.descriptor.id;
            self.regions.insert(part);
            self.report_change(id, now);
        }
        self.report_change(id, now);
        self.cluster.split_happened(descriptors, self.time());
    }

    fn elect(&mut self, id: RegionId) {
        let is_alive = |peer: &Peer| self.stores.get(&peer.store).is_some_and(Store::is_alive);
        let Some(region) = self.regions.get(id) else { return };
        if region.leader.is_some() {
            return;
        }
        let voters = region.descriptor.peers.iter().filter(|peer| peer.role != Role::Learner);
        let living = voters.clone().filter(|peer| is_alive(peer));
        let able: Vec<Peer> = living
            .clone()
            .filter(|peer| peer.role == Role::Voter && !peer.witness)
            .filter(|peer| !region.filling.contains(&peer.id))
            .copied()
            .collect();
        if living.count() * 2 <= voters.count() || able.is_empty() {
            return self.events.add(self.now + RETRY_MS, Event::Elect(id));
        }
        let leader = able[self.random.random_range(0..able.len())];
        if let Some(region) = self.regions.get_mut(id) {
            region.lead(leader);
        }
        self.report_change(id, self.now);
    }

    fn store_heartbeat(&mut self, id: StoreId) {
        let Some(store) = self.stores.get(&id) else { return };
        if store.is_alive() {
            let (stats, time) = (store.stats(), self.time());
            self.cluster.stores.heartbeat(id, stats, time, self.now);
        }
        self.events.add(self.now + STORE_HEARTBEAT_MS, Event::StoreHeartbeat(id));
    }

    fn round(&mut self) {
        self.count_operators();
        let (ids, time) = (&mut self.ids, BEGIN.plus_millis(self.now));
        let begin = Instant::now();
        let commands = self.cluster.tick(time, &mut || Some(PeerId(next_id(ids))));
        self.record.rounds.push((begin.elapsed(), self.now));
        self.send(commands);
        self.events.add(self.now + ROUND, Event::Round);
    }
}
