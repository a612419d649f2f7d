//! Tests of quiescence.

use std::collections::VecDeque;
use std::time::Duration;

use esker_model::{Clock, PeerChange, Region, RegionId, StoreId};
use esker_raftstore::envelope::{Address, Content, Envelope};
use esker_raftstore::{Admin, StoreConfig};

use super::cluster::{Cluster, TICK, config};

fn quiescing() -> StoreConfig {
    StoreConfig { quiesce_idle_regions: true, ..config() }
}

/// A period that is much longer than a region needs to quiesce.
const LONG: Duration = Duration::from_secs(20);

/// The number of region messages that the network carries during `LONG`.
fn carried(cluster: &mut Cluster) -> usize {
    cluster.carried = Some(Vec::new());
    cluster.run(LONG);
    let carried = cluster.carried.take().unwrap();
    carried.iter().filter(|message| !matches!(message.content, Content::Liveness(_))).count()
}

/// A region that was written to, and its leader's store.
fn quiescent_cluster() -> (Cluster, u64) {
    let mut cluster = Cluster::replicated_with(quiescing());
    cluster.put("a", "1");
    let leader = cluster.leader(1).unwrap();
    cluster.run(Duration::from_secs(2));
    assert_eq!(carried(&mut cluster), 0, "it is quiescent");
    (cluster, leader)
}

#[test]
fn an_idle_region_sends_nothing_and_its_leader_reads_at_once() {
    let (mut cluster, leader) = quiescent_cluster();
    let region = cluster.region_on(leader, 1).unwrap();
    let mut read = cluster.start_read(leader, &region, Cluster::context(&region));
    assert!(matches!(read.try_recv(), Ok(Ok(_))), "the lease went on");
    assert_eq!(carried(&mut cluster), 0, "a read woke the region");

    // It wakes for a write, and is quiescent again.
    cluster.put("a", "2");
    cluster.run(Duration::from_secs(2));
    assert_eq!(carried(&mut cluster), 0);

    // The loss of a follower's store causes only an occasional probe.
    let follower = (1..=3).find(|store| *store != leader).unwrap();
    cluster.crash(follower);
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.leader(1), Some(leader));
    let asked = carried(&mut cluster);
    assert!(asked <= 10, "{asked} messages for a follower that is away");
    cluster.start(StoreId(follower));
    cluster.run(Duration::from_secs(5));
    assert_eq!(carried(&mut cluster), 0);

    // The others notice that the leader's store is gone.
    cluster.crash(leader);
    cluster.run(Duration::from_secs(3));
    assert_ne!(cluster.await_leader(1), leader);
    assert_eq!(cluster.get("a").as_deref(), Some("2"));
}

#[test]
fn a_region_quiesces_although_replies_take_longer_than_a_heartbeat_interval() {
    // Stores that are slow because too many regions are awake could never recover otherwise.
    for (slow_followers, delay) in [(2, 8), (1, 8), (1, 16)] {
        let (mut cluster, leader) = quiescent_cluster();
        let term = cluster.status(leader, 1).unwrap().term;
        cluster.put("a", "2");
        let slow: Vec<u64> =
            (1..=3).filter(|store| *store != leader).take(slow_followers).collect();
        let is_slow = move |sent: &Envelope| {
            let Address { from, to, .. } = sent.address;
            matches!(sent.content, Content::Consensus(_))
                && [from, to].iter().any(|peer| slow.contains(&peer.store.0))
        };
        cluster.lose(is_slow.clone());
        let mut in_flight = VecDeque::from(vec![Vec::new(); delay]);
        for _ in 0..100 {
            cluster.carried = Some(Vec::new());
            for sent in in_flight.pop_front().unwrap().into_iter().filter(&is_slow) {
                cluster.store(sent.address.to.store.0).handle.raft_message(sent.into_wire());
            }
            cluster.run(TICK);
            in_flight.push_back(cluster.carried.take().unwrap());
        }
        assert_eq!(carried(&mut cluster), 0, "{slow_followers} followers, {delay} ticks each way");
        assert_eq!(cluster.status(leader, 1).unwrap().term, term);
    }
}

#[test]
fn a_follower_that_quiesces_again_keeps_no_election_timer() {
    let (mut cluster, keys) = (Cluster::replicated_with(quiescing()), ["b", "c", "d"]);
    for region in cluster.split(1, &keys) {
        cluster.await_leader(region.id.0);
        cluster.transfer(region.id.0, 1);
    }
    cluster.run(LONG);
    // The first worker has the timer of the store's heartbeats.
    let is_due_soon = |cluster: &Cluster| {
        let soon = cluster.clock.now() + 2 * cluster.config.election_timeout;
        cluster.store(2).workers[1].next_deadline().is_some_and(|due| due < soon)
    };
    for key in keys {
        cluster.put(key, "1");
    }
    assert!(is_due_soon(&cluster), "the writes wake some of its followers");
    cluster.run(2 * cluster.config.heartbeat_interval);
    assert!(!is_due_soon(&cluster));
}

#[test]
fn the_log_of_a_region_that_quiesces_after_each_write_is_truncated() {
    let (mut cluster, leader) = quiescent_cluster();
    let threshold = cluster.config.log_gc_threshold;
    for _ in 0..3 * threshold {
        cluster.put("a", "2");
        cluster.run(2 * cluster.config.heartbeat_interval);
    }
    cluster.run(LONG);
    let status = cluster.status(leader, 1).unwrap();
    assert!(status.last.0 - status.first.0 <= threshold, "{status:?}");
    assert_eq!(carried(&mut cluster), 0);
}

#[test]
fn one_large_write_causes_no_chain_of_truncation_entries_while_the_flush_is_far_off() {
    let config = StoreConfig { log_bytes: 16 << 20, flush_after: 100 * LONG, ..quiescing() };
    let mut cluster = Cluster::replicated_with(config);
    let keys: Vec<String> = (1..100).map(|number| format!("k{number:03}")).collect();
    cluster.split(1, &keys.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.run(LONG);
    let region = cluster.region_of(b"a").id.0;
    let leader = cluster.leader(region).unwrap();
    let before = cluster.status(leader, region).unwrap().last;
    cluster.put("a", &"x".repeat(900 << 10));
    cluster.run(LONG);
    let entries = cluster.status(leader, region).unwrap().last.0 - before.0;
    assert_eq!(entries, 2, "the write, and one truncation");
    cluster.store(leader).handle.engine().persist().unwrap();
    cluster.run(LONG);
    let status = cluster.status(leader, region).unwrap();
    assert_eq!((status.first.0, status.last.0), (before.0 + 2, before.0 + 2), "it drops the write");
}

#[test]
fn a_quiescent_follower_that_is_removed_during_a_short_outage_leaves_within_seconds() {
    let (mut cluster, leader) = quiescent_cluster();
    let follower = (1..=3).find(|store| *store != leader).unwrap();
    let removed = *cluster.region_on(leader, 1).unwrap().peer_on(StoreId(follower)).unwrap();
    cluster.isolate(follower);
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::Remove(removed.into())]));
    cluster.run(cluster.config.election_timeout / 4);
    cluster.heal();
    cluster.run(cluster.config.election_timeout / 4);
    assert_eq!(
        cluster.store(follower).handle.quiesce_counts().quiescent(),
        1,
        "it has noticed nothing"
    );

    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.region_on(follower, 1), None);
    assert!(cluster.contents(follower).is_empty());
    assert_eq!(carried(&mut cluster), 0, "the notices have ended");
}

#[test]
fn a_quiescent_follower_that_is_removed_while_its_clock_is_paused_leaves_within_seconds() {
    let (mut cluster, leader) = quiescent_cluster();
    let follower = (1..=3).find(|store| *store != leader).unwrap();
    let removed = *cluster.region_on(leader, 1).unwrap().peer_on(StoreId(follower)).unwrap();
    cluster.isolate(follower);
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::Remove(removed.into())]));
    cluster.pause_machine(follower, Duration::from_secs(10));
    cluster.heal();

    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.region_on(follower, 1), None);
    assert_eq!(carried(&mut cluster), 0, "the notices have ended");
}

#[test]
fn a_store_with_a_hung_worker_loses_its_quiescent_regions() {
    let (mut cluster, leader) = quiescent_cluster();
    cluster.machines.get_mut(&StoreId(leader)).unwrap().hung_worker = Some(1);
    cluster.run(Duration::from_secs(5));
    let leads =
        |store: &u64| *store != leader && cluster.store(*store).handle.holds_lease(RegionId(1));
    assert!((1..=3).any(|store| leads(&store)), "nobody took over");
}

#[test]
fn regions_that_a_lost_store_only_followed_stay_quiescent() {
    let (mut cluster, leader) = quiescent_cluster();
    let followers: Vec<u64> = (1..=3).filter(|store| *store != leader).collect();
    let counts = |cluster: &Cluster| {
        [leader, followers[1]].map(|store| {
            let quiescence = cluster.store(store).handle.quiesce_counts();
            (quiescence.quiescent(), quiescence.woken())
        })
    };
    let before = counts(&cluster);
    assert_eq!(before.map(|(quiescent, _)| quiescent), [1, 1]);
    cluster.crash(followers[0]);
    cluster.run(LONG);
    assert_eq!(counts(&cluster), before, "nobody woke");
    let reported = cluster.machines[&StoreId(leader)].sent.reports.lock()[&1].clone();
    assert_eq!(reported.down.len(), 1, "placement knows");

    // When the store is back, its replica quiesces too.
    cluster.start(StoreId(followers[0]));
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.store(followers[0]).handle.quiesce_counts().quiescent(), 1);
    assert_eq!(carried(&mut cluster), 0);
    let reported = cluster.machines[&StoreId(leader)].sent.reports.lock()[&1].clone();
    assert_eq!(reported.down.len(), 0, "placement knows that, too");
}

#[test]
fn placement_hears_that_a_replica_is_down_whenever_its_store_was_lost() {
    // The store is lost before, between or after the two reports that the region is idle.
    for waited in [4, 12, 20].map(Duration::from_secs) {
        let mut cluster = Cluster::replicated_with(quiescing());
        cluster.put("a", "1");
        cluster.run(waited);
        let leader = cluster.leader(1).unwrap();
        let follower = (1..=3).find(|store| *store != leader).unwrap();
        cluster.crash(follower);
        cluster.run(Duration::from_secs(25));
        let reported = cluster.machines[&StoreId(leader)].sent.reports.lock()[&1].clone();
        assert_eq!(reported.down.len(), 1, "lost after {waited:?}");
    }
}

#[test]
fn regions_sleep_without_a_store_that_was_lost_before_their_leaders_store_started() {
    let (mut cluster, leader) = quiescent_cluster();
    let followers: Vec<u64> = (1..=3).filter(|store| *store != leader).collect();
    cluster.crash(followers[0]);
    cluster.run(Duration::from_secs(2));
    cluster.crash(followers[1]);
    cluster.start(StoreId(followers[1]));
    cluster.run(Duration::from_secs(5));
    cluster.transfer(1, followers[1]);
    cluster.run(LONG);
    let woken = |cluster: &Cluster| cluster.store(followers[1]).handle.quiesce_counts().woken();
    let before = woken(&cluster);
    cluster.run(LONG);
    assert_eq!(woken(&cluster), before, "there is nobody to wake for");

    // When the store is back, its replica quiesces too.
    cluster.start(StoreId(followers[0]));
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.store(followers[0]).handle.quiesce_counts().quiescent(), 1);
}

#[test]
fn a_quiescent_region_is_reported_twice_to_a_new_placement_leader() {
    let (mut cluster, leader) = quiescent_cluster();
    cluster.run(LONG);
    let sent = cluster.machines[&StoreId(leader)].sent.clone();
    assert!(sent.reports.lock()[&1].rests, "it is reported seldom");
    cluster.store(leader).handle.report_all();
    cluster.run(Duration::from_secs(3));
    // This report may be lost, and the region would be unknown for minutes.
    let first = sent.reports.lock().remove(&1);
    assert!(first.is_some_and(|report| !report.rests));
    cluster.run(LONG);
    assert!(sent.reports.lock().contains_key(&1));
}

/// Many quiescent regions whose leaders' store was lost, at the moment when the first of them
/// notices. Returns the regions and the remaining stores.
fn many_without_their_leader() -> (Cluster, Vec<Region>, Vec<u64>) {
    let (mut cluster, leader) = quiescent_cluster();
    let keys: Vec<String> = (1..600).map(|number| format!("k{number:03}")).collect();
    for part in keys.chunks(100) {
        cluster.split(1, &part.iter().map(String::as_str).collect::<Vec<_>>());
        cluster.run(Duration::from_secs(1));
    }
    cluster.run(Duration::from_secs(5));
    let store = &cluster.store(leader).handle;
    let regions: Vec<Region> =
        store.delegates().descriptors().iter().map(|region| Region::clone(region)).collect();
    assert_eq!((store.leases(), store.quiesce_counts().quiescent()), (600, 600));
    let left: Vec<u64> = (1..=3).filter(|store| *store != leader).collect();
    cluster.crash(leader);
    cluster.run_until("the loss is noticed", |cluster| {
        cluster.store(left[0]).handle.quiesce_counts().quiescent() < regions.len()
    });
    (cluster, regions, left)
}

#[test]
fn the_regions_of_a_lost_store_elect_their_leaders_one_after_another() {
    let (mut cluster, regions, left) = many_without_their_leader();
    let quiescent = cluster.store(left[0]).handle.quiesce_counts().quiescent();
    assert!(quiescent > regions.len() / 2, "only {quiescent} wait for their turn");
    cluster.run(Duration::from_millis(1_500));
    let led: usize = left.iter().map(|store| cluster.store(*store).handle.leases()).sum();
    assert_eq!(led, regions.len());
}

#[test]
fn a_region_of_a_lost_store_that_is_asked_for_does_not_wait_for_its_turn() {
    let (mut cluster, regions, left) = many_without_their_leader();
    for region in &regions {
        drop(cluster.start_read(left[0], region, Cluster::context(region)));
    }
    cluster.settle();
    assert_eq!(cluster.store(left[0]).handle.quiesce_counts().quiescent(), 0);
}
