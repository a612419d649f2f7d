//! Tests of thousands of elections at once, on stores whose processors are slow.
//!
//! Every message that a store reads or sends takes it some virtual time. What arrives meanwhile waits in
//! its socket, in order, and what a turn sends leaves when the turn is over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use esker_model::{Clock, Region, RegionId, StoreId, Term, Time};
use esker_raft::MessageBody;
use esker_raftstore::envelope::Content;
use esker_raftstore::{Admin, Envelope, RequestError, StoreConfig};

use super::cluster::{Cluster, config};

const STEP: Duration = Duration::from_millis(5);
/// The number of messages that a worker reads from its sockets between two turns.
const MESSAGES_PER_TURN: usize = 1_024;
/// The average number of messages that a store reads and sends for one region, from the pre-vote
/// until the region is quiescent.
const MESSAGES_PER_REGION: u32 = 14;
const SLOW: Duration = Duration::from_micros(500);

struct Processor {
    per_message: Duration,
    busy_until: Time,
    /// The messages of the present turn.
    output: Vec<Envelope>,
}

struct SlowCluster {
    cluster: Cluster,
    regions: usize,
    processors: BTreeMap<StoreId, Processor>,
    /// Each region and term that has had a leader.
    terms: BTreeSet<(RegionId, Term)>,
    /// The terms before the stores became slow.
    old_terms: BTreeMap<RegionId, Term>,
}

impl SlowCluster {
    /// Three stores with `regions` quiescent regions, all led by store 1. `per_message` is the time
    /// that each store takes for a message.
    fn new(regions: usize, per_message: [Duration; 3]) -> Self {
        let mut cluster = Cluster::replicated_with(StoreConfig { workers: 1, ..config() });
        let keys: Vec<String> = (1..regions).map(|number| format!("k{number:05}")).collect();
        for part in keys.chunks(250) {
            let last = cluster.region_of(b"z").id.0;
            cluster.split(last, &part.iter().map(String::as_str).collect::<Vec<_>>());
            cluster.run(Duration::from_millis(500));
        }
        cluster.run(Duration::from_secs(2));
        let first = cluster.store(1).handle.clone();
        assert_eq!(first.leases(), regions);
        let term_of = |region: RegionId| (region, first.lease_term(region).unwrap());
        let old_terms = first.delegates().descriptors().iter().map(|it| term_of(it.id)).collect();
        let mut processors = BTreeMap::new();
        for (machine, per_message) in cluster.machines.values_mut().zip(per_message) {
            machine.store.as_ref().unwrap().handle.engine().persist().unwrap();
            // From now on only `step` gives it turns.
            machine.frozen = true;
            let processor = Processor { per_message, busy_until: Time(0), output: Vec::new() };
            processors.insert(machine.id, processor);
        }
        SlowCluster { cluster, regions, processors, terms: BTreeSet::new(), old_terms }
    }

    fn restart_all(&mut self) {
        (1..=3).for_each(|store| self.cluster.crash(store));
        (1..=3).for_each(|store| self.cluster.start(StoreId(store)));
    }

    fn step(&mut self) {
        let (clock, machines) = (self.cluster.clock.clone(), &mut self.cluster.machines);
        let now = clock.now();
        for (id, processor) in &mut self.processors {
            if now < processor.busy_until {
                continue;
            }
            for message in processor.output.drain(..) {
                let region = message.address.region;
                if let Content::Consensus(consensus) = &message.content
                    && matches!(consensus.message.body, MessageBody::Append { .. })
                    && consensus.message.term > self.old_terms[&region]
                {
                    self.terms.insert((region, consensus.message.term));
                }
                let receiver = machines.get_mut(&message.address.to.store).unwrap();
                if receiver.store.is_some() {
                    receiver.unread.push(message);
                }
            }
            let machine = machines.get_mut(id).unwrap();
            let Some(store) = &mut machine.store else { continue };
            let read = machine.unread.len().min(MESSAGES_PER_TURN);
            store.handle.local_raft_messages(machine.unread.drain(..read).collect());
            store.workers[0].turn_if_due(&*clock).unwrap();
            store.log_writer.turn().unwrap();
            store.fetcher.turn();
            for applier in &mut store.appliers {
                while applier.turn().unwrap() {}
            }
            processor.output.extend(machine.sent.take_messages());
            let messages = u32::try_from(read + processor.output.len()).unwrap();
            processor.busy_until = now + processor.per_message * messages;
        }
        self.cluster.run(STEP);
    }

    fn run(&mut self, time: Duration) {
        let until = self.cluster.clock.now() + time;
        while self.cluster.clock.now() < until {
            self.step();
        }
    }

    /// Runs until every replica is quiescent and every region is led. That may take twice as long as the
    /// slowest store needs for one election of each region, besides the timeouts at the beginning.
    #[track_caller]
    fn await_quiescence(&mut self) {
        let slowest = self.processors.values().map(|it| it.per_message).max().unwrap();
        let work = slowest * MESSAGES_PER_REGION * u32::try_from(self.regions).unwrap();
        let (began, limit) = (self.cluster.clock.now(), 2 * work + Duration::from_secs(5));
        loop {
            self.run(Duration::from_secs(1));
            let stores = || self.cluster.machines.values().filter_map(|it| it.store.as_ref());
            let led: usize = stores().map(|store| store.handle.leases()).sum();
            let awake: usize =
                stores().map(|it| self.regions - it.handle.quiesce_counts().quiescent()).sum();
            let (took, elections) = (self.cluster.clock.now() - began, self.terms.len());
            let state =
                format!("{took:?}: {led} led, {awake} replicas awake, {elections} elections");
            if led == self.regions && awake == 0 {
                return println!("{state}; the work takes {work:?}");
            }
            assert!(took < limit, "{state}");
        }
    }

    /// Two replicas of a region may happen to campaign together, so one region in a hundred may elect again.
    #[track_caller]
    fn assert_one_election_each(&self) {
        let elections = self.terms.len();
        assert!((self.regions..=self.regions * 101 / 100).contains(&elections), "{elections}");
    }

    /// A region that none of the stores leads.
    fn leaderless(&self) -> Region {
        let is_led = |region| (1..=3).any(|it| self.cluster.store(it).handle.holds_lease(region));
        let regions = self.cluster.store(1).handle.delegates().descriptors();
        let leaderless = regions.iter().filter(|region| !is_led(region.id));
        Region::clone(leaderless.max_by_key(|region| region.id).unwrap())
    }
}

fn elects_once_after_a_restart(regions: usize, per_message: [Duration; 3]) {
    let mut slow = SlowCluster::new(regions, per_message);
    slow.restart_all();
    slow.await_quiescence();
    slow.assert_one_election_each();
}

#[test]
fn after_a_restart_of_all_stores_each_region_elects_once_in_linear_time() {
    elects_once_after_a_restart(1_000, [SLOW; 3]);
    elects_once_after_a_restart(3_000, [SLOW; 3]);
}

#[test]
#[ignore = "long"]
fn after_a_restart_of_all_stores_thirty_thousand_regions_elect_once() {
    elects_once_after_a_restart(30_000, [SLOW / 4; 3]);
}

#[test]
fn two_fast_stores_do_not_overload_a_slow_one_with_elections() {
    elects_once_after_a_restart(2_000, [SLOW / 20, SLOW / 20, SLOW]);
}

#[test]
fn a_store_that_starts_before_the_others_does_not_flood_them() {
    let mut slow = SlowCluster::new(2_000, [SLOW; 3]);
    (1..=3).for_each(|store| slow.cluster.crash(store));
    for store in 1..=3 {
        slow.cluster.start(StoreId(store));
        slow.run(Duration::from_secs(5));
    }
    slow.await_quiescence();
    slow.assert_one_election_each();
}

#[test]
fn the_regions_of_a_lost_store_elect_once_and_keep_their_leaders_when_it_returns() {
    let mut slow = SlowCluster::new(3_000, [SLOW; 3]);
    slow.cluster.crash(1);
    slow.await_quiescence();
    slow.assert_one_election_each();
    slow.cluster.start(StoreId(1));
    slow.await_quiescence();
    slow.assert_one_election_each();
}

#[test]
fn a_requested_region_is_served_while_thousands_wait_and_no_leader_is_moved() {
    let mut slow = SlowCluster::new(3_000, [SLOW; 3]);
    slow.restart_all();
    slow.run(Duration::from_secs(4));
    for _ in 0..3 {
        let region = slow.leaderless();
        let key = String::from_utf8(region.range.start().to_vec()).unwrap();
        drop(slow.cluster.start_put(1, &region, &key, "refused"));
        slow.run(slow.cluster.config.election_timeout * 3 / 2);
        let leads = |store: &u64| slow.cluster.store(*store).handle.holds_lease(region.id);
        let leader = (1..=3).find(leads).expect("the region has a leader");

        let mut put = slow.cluster.start_put(leader, &region, &key, "served").unwrap();
        let transfer = Admin::TransferLeader(None);
        let handle = &slow.cluster.store(leader).handle;
        let mut transfer = handle.admin(region.id, region.epoch, transfer).start().unwrap();
        slow.run(slow.cluster.config.election_timeout);
        assert!(matches!(put.try_recv(), Ok(Ok(_))));
        assert!(matches!(transfer.try_recv(), Ok(Err(RequestError::ServerIsBusy { .. }))));
    }
    assert!(slow.terms.len() < slow.regions * 2 / 3, "the others still wait");
}
