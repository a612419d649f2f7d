//! Tests of a cluster's lifecycle: bootstrap, replication, splits, crashes and restarts.

use std::task::Poll;
use std::time::Duration;

use esker_model::{NewRegion, PeerId, RegionId, StoreId};
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_raftstore::{Admin, ReplicaRole, RequestError};
use futures_util::poll;
use tokio::time::advance;

use crate::cluster::{Cluster, TICK, bytes, config};

#[test]
fn a_cluster_grows_splits_changes_leaders_and_survives_a_crash() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.await_leader(1), 1);
    for n in 0..50 {
        cluster.put(&format!("key-{n:03}"), "before");
    }
    cluster.add_replica(1, 2);
    cluster.add_replica(1, 3);
    cluster.await_agreement(&[1, 2, 3]);

    let parts = cluster.split(1, &["key-010", "key-020", "key-030"]);
    assert_eq!(parts.len(), 4);
    for (n, part) in parts.iter().enumerate() {
        cluster.await_leader(part.id.0);
        cluster.transfer(part.id.0, 1 + (n as u64) % 3);
    }
    for n in 0..50 {
        cluster.put(&format!("key-{n:03}"), "after");
    }
    // The latest writes are only in store 2's memory.
    cluster.crash(2);
    for n in 0..25 {
        cluster.put(&format!("key-{n:03}"), "while store 2 was down");
    }
    cluster.start(StoreId(2));
    for n in 0..50 {
        let expected = if n < 25 { "while store 2 was down" } else { "after" };
        assert_eq!(cluster.get(&format!("key-{n:03}")).as_deref(), Some(expected));
    }
    cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(cluster.contents(2).len(), 50);
}

#[test]
fn a_store_that_crashes_before_its_log_write_has_promised_nothing() {
    let mut cluster = Cluster::seeded();
    // Stores 2 and 3 receive the write, and their disks do not respond.
    for id in [2, 3] {
        cluster.machines.get_mut(&StoreId(id)).unwrap().stuck_disk = true;
    }
    let region = cluster.region_of(b"a");
    let mut response = cluster.start_put(1, &region, "a", "2").unwrap();
    cluster.run(Duration::from_millis(200));
    assert!(response.try_recv().is_err(), "acknowledged with one durable copy of three");
    cluster.crash(2);
    cluster.crash(3);
    cluster.crash(1);
    cluster.start(StoreId(2));
    cluster.start(StoreId(3));
    // The two stores that never held the write form a majority. That write may be lost, but the
    // acknowledged one must not be.
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    cluster.start(StoreId(1));
    cluster.put("b", "3");
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn acknowledged_writes_survive_the_crash_of_every_store_at_once() {
    let mut cluster = Cluster::replicated();
    for n in 0..100 {
        cluster.put(&format!("k{n:03}"), &n.to_string());
    }
    cluster.split(1, &["k040"]);
    for n in 0..100 {
        if n % 3 == 0 {
            cluster.delete(&format!("k{n:03}"));
        }
    }
    for id in [1, 2, 3] {
        cluster.crash(id);
    }
    for id in [1, 2, 3] {
        cluster.start(StoreId(id));
    }
    for n in 0..100 {
        let expected = (n % 3 != 0).then(|| n.to_string());
        assert_eq!(cluster.get(&format!("k{n:03}")), expected);
    }
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_replica_whose_log_was_truncated_while_it_was_away_comes_back_by_snapshot() {
    let mut cluster = Cluster::led_by(1);
    for n in 0..20 {
        cluster.put(&format!("old-{n}"), "x");
    }
    leave_store_3_behind_the_log(&mut cluster);
    for n in 0..20 {
        cluster.delete(&format!("old-{n}"));
    }
    let carried = cluster.snapshots_carried;
    cluster.heal();
    cluster.await_agreement(&[1, 2, 3]);
    assert!(cluster.snapshots_carried > carried, "it came back without a snapshot");
    assert_eq!(cluster.contents(3).len(), 200);
    // The replica then works like any other member.
    cluster.transfer(1, 3);
    cluster.put("last", "z");
    cluster.restart(3);
    cluster.await_agreement(&[1, 2, 3]);
}

/// Isolates store 3 until the leader, store 1, has truncated the entries that store 3 needs.
fn leave_store_3_behind_the_log(cluster: &mut Cluster) {
    cluster.await_agreement(&[1, 2, 3]);
    cluster.isolate(3);
    for n in 0..200 {
        cluster.put(&format!("new-{n}"), "y");
    }
    cluster.run_until("the leader has forgotten what store 3 needs", |cluster| {
        let behind = cluster.status(3, 1).unwrap().last;
        cluster.status(1, 1).is_some_and(|leader| leader.first > behind.next())
    });
}

#[test]
fn a_snapshot_has_the_entries_that_are_applied_in_the_same_turn_as_it_is_taken() {
    let mut cluster = Cluster::led_by(1);
    leave_store_3_behind_the_log(&mut cluster);
    cluster.machines.get_mut(&StoreId(1)).unwrap().stuck_apply = true;
    let region = cluster.region_of(b"a");
    let mut response = cluster.start_put(1, &region, "last", "z").unwrap();
    cluster.run(TICK * 5);
    assert!(response.try_recv().is_err(), "it is committed, and waits to be applied");
    cluster.heal();
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.leader(1), Some(1));
    let carried = cluster.snapshots_carried;
    cluster.machines.get_mut(&StoreId(1)).unwrap().stuck_apply = false;
    cluster.settle();
    assert!(response.try_recv().unwrap().is_ok());
    cluster.await_agreement(&[1, 2, 3]);
    assert!(cluster.snapshots_carried > carried, "it came back without a snapshot");
}

#[test]
fn a_store_that_crashes_when_a_snapshot_is_installed_and_the_log_does_not_know_starts_again() {
    let mut cluster = Cluster::led_by(1);
    leave_store_3_behind_the_log(&mut cluster);
    let expected = cluster.contents(1);
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_disk = true;
    cluster.heal();
    cluster.run_until("store 3 has the data", |cluster| cluster.contents(3) == expected);
    cluster.restart(3);
    cluster.put("last", "z");
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn leadership_is_not_transferred_to_a_silent_store() {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    cluster.crash(3);
    // The region may be quiescent by then.
    cluster.run(Duration::from_secs(5));
    let region = cluster.region_on(1, 1).unwrap();
    let gone = region.peer_on(StoreId(3)).unwrap().id;
    let handle = cluster.store(1).handle.clone();
    let transfer = Admin::TransferLeader(Some(gone));
    let mut response = handle.admin(region.id, region.epoch, transfer).start().unwrap();
    let mut write = cluster.start_put(1, &region, "a", "2").unwrap();
    cluster.settle();
    let refused = response.try_recv().unwrap();
    assert!(matches!(refused, Err(RequestError::Transfer { .. })), "{refused:?}");
    assert!(write.try_recv().unwrap().is_ok(), "the region takes writes all the time");
}

#[test]
fn a_transfer_that_meets_another_one_is_to_be_asked_for_again() {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    let region = cluster.region_on(1, 1).unwrap();
    let [mut first, mut second] = [2, 3].map(|store| {
        let transfer = Admin::TransferLeader(Some(region.peer_on(StoreId(store)).unwrap().id));
        cluster.store(1).handle.admin(region.id, region.epoch, transfer).start().unwrap()
    });
    cluster.settle();
    assert!(first.try_recv().unwrap().is_ok());
    let refused = second.try_recv().unwrap();
    assert!(matches!(refused, Err(RequestError::ServerIsBusy { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn writes_that_meet_a_transfer_are_held_and_sent_again_whole() {
    let mut cluster = Cluster::led_by(1);
    let (region, handle) = (cluster.region_on(1, 1).unwrap(), cluster.store(1).handle.clone());
    // The target does not receive the TimeoutNow.
    cluster.broken_links.insert((StoreId(1), StoreId(2)));
    let transfer = Admin::TransferLeader(Some(region.peer_on(StoreId(2)).unwrap().id));
    let mut begun = handle.admin(region.id, region.epoch, transfer).start().unwrap();
    cluster.settle();
    assert!(begun.try_recv().unwrap().is_ok());
    let mut writes = [["a", "b"], ["c", "d"]].map(|keys| {
        let puts = keys.map(|key| Cluster::put_of(key, key)).into();
        handle.write(region.id, Cluster::context(&region), puts)
    });
    // The writes share an entry, which the group refuses. That repeats on every retry.
    for _ in 0..4 {
        for write in &mut writes {
            assert!(poll!(write).is_pending());
        }
        cluster.settle();
        advance(RETRY_TIMEOUT / 10).await;
    }
    // The transfer is aborted.
    cluster.run(config().election_timeout + TICK);
    assert_eq!(cluster.local(1, "a"), None);
    for mut write in writes {
        assert!(poll!(&mut write).is_pending());
        cluster.settle();
        assert!(matches!(poll!(write), Poll::Ready(Ok(_))));
    }
    for key in ["a", "b", "c", "d"] {
        assert_eq!(cluster.local(1, key).as_deref(), Some(key));
    }
}

#[test]
fn a_write_to_a_region_that_was_split_meanwhile_is_refused_with_the_new_regions() {
    let mut cluster = Cluster::led_by(1);
    let before = cluster.region_of(b"a");
    cluster.split(1, &["m"]);
    let mut response = cluster.start_put(1, &before, "a", "1").unwrap();
    cluster.settle();
    match response.try_recv().unwrap() {
        Err(RequestError::EpochNotMatch { current, .. }) => assert_eq!(current[0].id, RegionId(1)),
        other => panic!("{other:?}"),
    }
    cluster.put("a", "2");
    assert_eq!(cluster.get("a").as_deref(), Some("2"));
}

#[test]
fn a_write_that_is_proposed_before_a_split_and_applied_after_it_is_refused_on_every_replica() {
    let mut cluster = Cluster::led_by(1);
    let region = cluster.region_of(b"a");
    let split = Admin::Split {
        keys: vec![bytes::Bytes::from_static(b"m")],
        regions: vec![esker_model::NewRegion {
            id: RegionId(50),
            peers: [51, 52, 53].map(PeerId).to_vec(),
        }],
    };
    // Both requests wait in one inbox. The split is proposed at once, and the write at the end of
    // the same turn, under the old epoch.
    let handle = cluster.store(1).handle.clone();
    let mut done = handle.admin(RegionId(1), region.epoch, split).start().unwrap();
    let mut response = cluster.start_put(1, &region, "z", "lost").unwrap();
    cluster.run(TICK * 20);
    assert!(done.try_recv().unwrap().is_ok());
    let refused = response.try_recv().unwrap();
    assert!(matches!(refused, Err(RequestError::EpochNotMatch { .. })), "{refused:?}");
    for store in [1, 2, 3] {
        assert_eq!(cluster.local(store, "z"), None);
    }
}

#[test]
fn a_deposed_leaders_write_is_never_acknowledged_and_its_caller_learns_that_it_is_gone() {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    cluster.isolate(1);
    let region = cluster.region_of(b"a");
    let mut response = cluster.start_put(1, &region, "a", "lost").unwrap();
    cluster.run_until("another leader", |cluster| {
        [2, 3]
            .iter()
            .any(|id| cluster.status(*id, 1).is_some_and(|s| s.role == ReplicaRole::Leader))
    });
    cluster.put("a", "2");
    assert!(response.try_recv().is_err());
    cluster.heal();
    cluster.await_agreement(&[1, 2, 3]);
    assert!(matches!(response.try_recv().unwrap(), Err(RequestError::StaleCommand(_))));
    assert_eq!(cluster.get("a").as_deref(), Some("2"));
}

#[test]
fn a_split_at_a_bound_of_the_region_or_outside_of_it_is_refused_with_its_reason() {
    let mut cluster = Cluster::new(1);
    let middle = cluster.split(1, &["g", "p"]).swap_remove(1);
    cluster.await_leader(middle.id.0);
    let handle = cluster.store(1).handle.clone();
    for key in ["", "a", "g", "p", "z"] {
        let id = RegionId(cluster.allocate());
        let regions = vec![NewRegion { id, peers: vec![PeerId(cluster.allocate())] }];
        let split = Admin::Split { keys: vec![bytes(key)], regions };
        let mut response = handle.admin(middle.id, middle.epoch, split).start().unwrap();
        cluster.settle();
        let why = response.try_recv().expect("a response").expect_err(key).to_string();
        assert!(why.contains("is not inside the region"), "{key}: {why}");
    }
    assert_eq!(cluster.region_of(b"h"), middle);
}
