//! Tests of the consistency check.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use esker_engine::{Cf, KvBatch};
use esker_model::{
    Clock, LogIndex, NewRegion, PeerChange, PeerId, PeerLocation, RegionId, StoreId,
};
use esker_raftstore::Finding::{Corrupt, Differs, Missing, Same};
use esker_raftstore::envelope::Content;
use esker_raftstore::{
    Admin, Finding, RegionCheck, RequestContext, RequestError, ResponseReceiver, StoreConfig,
};

use crate::cluster::{Cluster, TICK, config};

/// Three replicas, led by store 1, with some data and nothing in flight.
fn quiet() -> Cluster {
    let mut cluster = Cluster::led_by(1);
    for n in 0..10 {
        cluster.put(&format!("key-{n:02}"), "kept");
    }
    cluster.await_agreement(&[1, 2, 3]);
    cluster
}

/// Alters a value directly in a store's engine, bypassing Raft.
fn alter(cluster: &Cluster, store: u64, key: &str) {
    let mut batch = KvBatch::new();
    batch.put(Cf::Default, key.as_bytes(), b"altered");
    cluster.store(store).handle.engine().write(&batch).unwrap();
}

/// Runs a consistency check at the region's leader. Returns the finding for each store.
#[track_caller]
pub fn check(cluster: &mut Cluster, region: u64) -> Vec<(u64, Finding)> {
    let leader = cluster.await_leader(region);
    let mut response = cluster.store(leader).handle.check_region(RegionId(region)).start().unwrap();
    let mut found = None;
    cluster.run_until("the check is over", |_| {
        found = response.try_recv().ok();
        found.is_some()
    });
    let found = found.unwrap().unwrap();
    found.replicas.iter().map(|replica| (replica.peer.store.0, replica.finding)).collect()
}

#[test]
fn replicas_are_equal_whichever_way_they_came_by_their_data() {
    let mut cluster = Cluster::with(4, config());
    cluster.await_leader(1);
    cluster.add_replica(1, 2);
    cluster.add_replica(1, 3);
    cluster.transfer(1, 1);
    let region = cluster.region_on(1, 1).unwrap();
    for n in 0..30 {
        let tag = Some(cluster.tag(n, LogIndex(0)));
        let context = RequestContext { tag, ..Cluster::context(&region) };
        let key = format!("key-{n:02}");
        let mut response = cluster.start_put_with(1, &region, context, &key, "tagged").unwrap();
        cluster.run(TICK);
        assert!(response.try_recv().unwrap().is_ok());
    }
    cluster.split(1, &["key-10"]);
    // One replica gets all its data from a snapshot, and another replays part of its log.
    cluster.add_replica(1, 4);
    cluster.restart(2);
    cluster.run(Duration::from_secs(3));
    assert_eq!(check(&mut cluster, 1), [(1, Same), (2, Same), (3, Same), (4, Same)]);
}

#[test]
fn a_replica_whose_data_was_altered_is_named_serves_nobody_and_is_replaced() {
    let mut cluster = quiet();
    alter(&cluster, 3, "key-07");
    let region = cluster.region_on(1, 1).unwrap();
    assert_eq!(check(&mut cluster, 1), [(1, Same), (2, Same), (3, Corrupt)]);
    let context = RequestContext { replica_read: true, ..Cluster::context(&region) };
    let mut read = cluster.start_read(3, &region, context);
    cluster.run(TICK);
    assert!(matches!(read.try_recv(), Ok(Err(_))), "it serves");
    cluster.run_until("it has left", |cluster| cluster.region_on(3, 1).is_none());
    // A restart does not bring the replica back.
    cluster.restart(3);
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.region_on(3, 1), None);
    cluster.add_replica(1, 3);
    cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(check(&mut cluster, 1), [(1, Same), (2, Same), (3, Same)]);
}

#[test]
fn a_split_waits_for_a_check_so_that_no_part_keeps_the_corrupt_replica() {
    let mut cluster = quiet();
    alter(&cluster, 3, "key-01");
    let released = cluster.clock.now() + Duration::from_secs(1);
    let clock = cluster.clock.clone();
    cluster.lose(move |message| {
        matches!(message.content, Content::Checksum(_)) && clock.now() < released
    });
    let _check = cluster.store(1).handle.check_region(RegionId(1)).start().unwrap();
    cluster.settle();
    let peers = (0..3).map(|_| PeerId(cluster.allocate())).collect();
    let new = NewRegion { id: RegionId(cluster.allocate()), peers };
    let split = Admin::Split { keys: vec!["key-05".into()], regions: vec![new] };
    let epoch = cluster.region_on(1, 1).unwrap().epoch;
    let mut response = cluster.store(1).handle.admin(RegionId(1), epoch, split).start().unwrap();
    cluster.settle();
    assert!(matches!(response.try_recv(), Ok(Err(RequestError::ServerIsBusy { .. }))));
    cluster.run_until("the altered value is gone", |cluster| cluster.local(3, "key-01").is_none());
    assert_eq!(cluster.split(1, &["key-05"]).len(), 2);
}

#[test]
fn a_corrupt_leader_transfers_leadership_and_serves_no_read() {
    let mut cluster = quiet();
    alter(&cluster, 1, "key-07");
    let region = cluster.region_on(1, 1).unwrap();
    assert_eq!(check(&mut cluster, 1), [(1, Corrupt), (2, Same), (3, Same)]);
    assert!(!cluster.store(1).handle.holds_lease(RegionId(1)), "it would read what was altered");
    let mut read = cluster.start_read(1, &region, Cluster::context(&region));
    cluster.run(TICK);
    assert!(matches!(read.try_recv(), Ok(Err(_))), "it serves");
    cluster.run_until("another replica leads, and this one has left", |cluster| {
        matches!(cluster.leader(1), Some(2 | 3)) && cluster.region_on(1, 1).is_none()
    });
    assert_eq!(cluster.get("key-07").as_deref(), Some("kept"));
    cluster.put("key-07", "newer");
}

#[test]
fn a_corrupt_leader_that_missed_a_checksum_still_learns_of_it() {
    let mut cluster = quiet();
    alter(&cluster, 1, "key-07");
    // Nothing from store 3 arrives. Store 2 alone does not show which of the two is right.
    cluster.broken_links.insert((StoreId(3), StoreId(1)));
    let mut response = cluster.store(1).handle.check_region(RegionId(1)).start().unwrap();
    cluster.run(Duration::from_millis(500));
    assert!(response.try_recv().is_err() && cluster.leader(1) == Some(1), "it cannot know yet");
    cluster.heal();
    cluster.run_until("another replica leads", |cluster| matches!(cluster.leader(1), Some(2 | 3)));
    assert_eq!(cluster.get("key-07").as_deref(), Some("kept"));
}

/// Makes store 1 begin a check and lose its leadership before store 3 has computed a checksum.
fn check_across_a_transfer(cluster: &mut Cluster) -> ResponseReceiver<RegionCheck> {
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = true;
    let response = cluster.store(1).handle.check_region(RegionId(1)).start().unwrap();
    cluster.run(TICK);
    cluster.transfer(1, 2);
    response
}

#[test]
fn a_leader_transfer_does_not_hide_the_corrupt_replica_that_a_check_removes() {
    let mut cluster = quiet();
    alter(&cluster, 3, "key-07");
    let mut response = check_across_a_transfer(&mut cluster);
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = false;
    cluster.run_until("it has left", |cluster| cluster.region_on(3, 1).is_none());
    let found = response.try_recv().expect("the check is over").unwrap();
    let found: Vec<_> = found.replicas.iter().map(|replica| replica.finding).collect();
    assert_eq!(found, [Same, Same, Corrupt]);
}

#[test]
fn a_former_leader_that_lacks_a_checksum_refers_to_the_next_leader() {
    let mut cluster = quiet();
    let mut response = check_across_a_transfer(&mut cluster);
    cluster.run(Duration::from_secs(3));
    let refused = response.try_recv().expect("the check is over");
    assert!(matches!(refused, Err(RequestError::NotLeader { .. })), "{refused:?}");
}

#[test]
fn a_former_leader_gives_up_its_check_for_that_of_the_next_leader() {
    let mut cluster = quiet();
    let mut response = check_across_a_transfer(&mut cluster);
    let _next = cluster.store(2).handle.check_region(RegionId(1)).start().unwrap();
    cluster.run(Duration::from_millis(500));
    let refused = response.try_recv().expect("the check is over");
    assert!(matches!(refused, Err(RequestError::NotLeader { .. })), "{refused:?}");
}

#[test]
fn a_check_applied_in_a_batch_with_writes_finds_no_corruption() {
    let mut cluster = quiet();
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = true;
    cluster.put("key-07", "newer");
    let mut response = cluster.store(1).handle.check_region(RegionId(1)).start().unwrap();
    cluster.run(Duration::from_secs(1));
    assert!(response.try_recv().is_err(), "store 3 has not applied it");
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = false;
    cluster.run(TICK);
    assert_eq!(response.try_recv().unwrap().unwrap().worst(), Same);
    assert!(cluster.region_on(3, 1).is_some());
}

#[test]
fn where_no_majority_is_equal_both_are_named_and_neither_is_touched() {
    let mut cluster = Cluster::with_replicas(2, 2);
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2]);
    alter(&cluster, 2, "a");
    assert_eq!(check(&mut cluster, 1), [(1, Differs), (2, Differs)]);
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.region_on(1, 1).unwrap().peers.len(), 2);
    assert!(cluster.get("a").is_some());
}

#[test]
fn a_replica_that_is_away_is_missing_and_not_waited_for() {
    let mut cluster = quiet();
    cluster.crash(3);
    let began = cluster.clock.now();
    assert_eq!(check(&mut cluster, 1), [(1, Same), (2, Same), (3, Missing)]);
    let waited = cluster.clock.now() - began;
    assert!(waited < Duration::from_secs(5), "{waited:?}");
}

#[test]
fn a_replica_that_gets_a_snapshot_in_place_of_the_check_is_missing_and_not_waited_for() {
    let mut cluster = Cluster::with_replicas(4, 3);
    cluster.transfer(1, 1);
    let location = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(4) };
    cluster.slow_snapshots.insert(RegionId(1));
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::AddLearner(location)]));
    cluster.run_until("a snapshot is in flight", |cluster| {
        cluster.machines[&StoreId(1)].sent.has_snapshot_of(1)
    });
    let mut response = cluster.store(1).handle.check_region(RegionId(1)).start().unwrap();
    cluster.run(TICK);
    // The snapshot from before the check is lost, and the next one already includes the check's
    // entry.
    cluster.machines[&StoreId(1)].sent.take_snapshots(&BTreeSet::new());
    cluster.store(1).handle.snapshot_sent(RegionId(1), location.peer, false);
    cluster.slow_snapshots.clear();
    cluster.run(Duration::from_secs(5));
    assert!(cluster.region_on(4, 1).is_some_and(|region| region.is_initialized()));
    let found = response.try_recv().expect("the check is over").unwrap();
    let found: Vec<_> = found.replicas.iter().map(|replica| replica.finding).collect();
    assert_eq!(found, [Same, Same, Same, Missing]);
}

#[test]
fn periodic_checks_cover_each_region_once_and_find_corruption() {
    const ROUND: Duration = Duration::from_secs(30);
    let mut cluster = Cluster::replicated_with(StoreConfig {
        check_round: ROUND,
        quiesce_idle_regions: true,
        ..config()
    });
    for n in 0..20 {
        cluster.put(&format!("key-{n:02}"), "kept");
    }
    let parts = cluster.split(1, &["key-05", "key-10", "key-15"]);
    for (part, store) in parts.iter().zip([1, 2, 3, 1]) {
        cluster.transfer(part.id.0, store);
    }
    cluster.carried = Some(Vec::new());
    cluster.run(ROUND * 4);
    let mut checks: BTreeMap<RegionId, BTreeSet<LogIndex>> = BTreeMap::new();
    for message in cluster.carried.take().unwrap() {
        if let Content::Checksum(sum) = message.content {
            checks.entry(message.address.region).or_default().insert(sum.applied);
        }
    }
    // The test sees only part of the first round and of the last.
    let is_right = |of_region: &BTreeSet<LogIndex>| (3..=5).contains(&of_region.len());
    assert!(checks.len() == 4 && checks.values().all(is_right), "{checks:?}");

    alter(&cluster, 3, "key-07");
    cluster.run_until("the corrupt replica has left", |cluster| {
        cluster.region_of(b"key-07").peer_on(StoreId(3)).is_none()
    });
}
