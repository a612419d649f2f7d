//! Tests of snapshots, and of the log while they are in flight.

use std::time::Duration;

use esker_engine::{Cf, LsmShape};
use esker_model::{PeerChange, PeerId, PeerLocation, RegionId, StoreId};
use esker_raftstore::{Admin, StoreConfig};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::cluster::{Cluster, Corruption, config, value};

/// Region 1 on stores 1 and 2, led by the first, with these keys.
fn with_keys(config: StoreConfig, keys: &[&str], value: &str) -> Cluster {
    let mut cluster = Cluster::with(3, config);
    cluster.await_leader(1);
    cluster.add_replica(1, 2);
    cluster.transfer(1, 1);
    for key in keys {
        cluster.put(key, value);
    }
    cluster
}

/// Adds a learner of region 1 on store 3. Returns when the change is applied, without waiting for
/// the learner's data.
fn add_learner(cluster: &mut Cluster) -> PeerLocation {
    let location = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(3) };
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::AddLearner(location)]));
    location
}

fn stick_installer(cluster: &mut Cluster, store: u64, stuck: bool) {
    cluster.machines.get_mut(&StoreId(store)).unwrap().stuck_installer = stuck;
}

fn shape(cluster: &Cluster, store: u64) -> LsmShape {
    cluster.store(store).handle.engine().lsm_shape(Cf::Default).unwrap()
}

#[test]
fn a_region_gets_its_new_replica_by_one_snapshot_however_much_is_written_meanwhile() {
    let mut cluster = with_keys(config(), &["a", "b"], "old");
    cluster.slow_snapshots.insert(RegionId(1));
    add_learner(&mut cluster);
    cluster.run_until("a snapshot is in flight", |cluster| {
        cluster.machines[&StoreId(1)].sent.has_snapshot_of(1)
    });
    // Several times as much as the log keeps for a follower that is away.
    for n in 0..200 {
        cluster.put(&format!("new-{n:03}"), "v");
    }
    cluster.run(Duration::from_secs(5));
    let before = cluster.snapshots_carried;
    cluster.slow_snapshots.clear();
    cluster
        .run_until("store 3 has everything", |cluster| cluster.contents(3) == cluster.contents(1));
    assert_eq!(cluster.snapshots_carried, before + 1, "the log behind the first was gone");
    // From then on the log is truncated as usual.
    let first = cluster.status(1, 1).unwrap().first;
    cluster.run_until("the log is short again", |cluster| {
        cluster.put("later", "v");
        cluster.status(1, 1).unwrap().first.0 > first.0 + 100
    });
}

#[test]
fn a_leader_that_crashed_catches_up_by_the_log_of_a_successor_that_never_heard_from_it() {
    let mut cluster = Cluster::replicated_with(StoreConfig { log_gc_max_lag: 1_000, ..config() });
    let crashed = cluster.await_leader(1);
    let before = cluster.snapshots_carried;
    cluster.crash(crashed);
    // More than is worth a truncation, and less than the log keeps for a follower that is away.
    for n in 0..60 {
        cluster.put(&format!("new-{n:03}"), "v");
    }
    cluster.run(Duration::from_secs(10));
    cluster.start(StoreId(crashed));
    cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(cluster.snapshots_carried, before);
}

#[test]
fn a_new_replicas_files_land_at_the_lowest_level_and_nothing_is_deleted_for_them() {
    let mut cluster = with_keys(config(), &["a", "b", "c"], "value");
    add_learner(&mut cluster);
    cluster
        .run_until("store 3 has everything", |cluster| cluster.contents(3) == cluster.contents(1));
    let shape = shape(&cluster, 3);
    assert_eq!(shape.files.iter().sum::<u64>(), 1, "{shape:?}");
    assert_eq!(shape.files.last(), Some(&1), "{shape:?}");
    assert_eq!(shape.in_memory, 0, "something was deleted where nothing was");
}

#[test]
fn a_snapshot_corrupted_in_flight_is_dropped_and_sent_again() {
    // The values are large enough for a snapshot of two blocks.
    let value = "v".repeat(400 << 10);
    for corruption in [Corruption::Missing, Corruption::OutOfOrder, Corruption::Truncated] {
        let mut cluster = with_keys(config(), &["a", "b", "c", "d"], &value);
        let before = cluster.snapshots_carried;
        cluster.corruption.push_back(corruption);
        add_learner(&mut cluster);
        cluster.run_until("it has come", |cluster| cluster.corruption.is_empty());
        assert_eq!(cluster.region_on(3, 1), None, "{corruption:?}");
        assert!(cluster.contents(3).is_empty(), "{corruption:?}: a part was taken");
        cluster.run_until("the next one is whole", |cluster| {
            cluster.contents(3) == cluster.contents(1)
        });
        assert_eq!(cluster.snapshots_carried, before + 1, "{corruption:?}");
    }
}

#[test]
fn the_other_regions_of_an_apply_worker_go_on_while_a_snapshot_is_put_in_place() {
    let mut cluster = Cluster::replicated_with(StoreConfig { apply_workers: 1, ..config() });
    let parts = cluster.split(1, &["m"]);
    for part in &parts {
        cluster.await_leader(part.id.0);
        cluster.transfer(part.id.0, 1);
    }
    cluster.await_agreement(&[1, 2, 3]);
    cluster.isolate(3);
    for n in 0..200 {
        cluster.put(&format!("x{n:03}"), "v");
    }
    cluster.run_until("the leader has forgotten what store 3 needs", |cluster| {
        let behind = cluster.status(3, 1).unwrap().last;
        cluster.status(1, 1).is_some_and(|leader| leader.first > behind.next())
    });
    stick_installer(&mut cluster, 3, true);
    let before = cluster.snapshots_carried;
    cluster.heal();
    cluster.run_until("a snapshot has come", |cluster| cluster.snapshots_carried > before);
    for key in ["a", "b", "c"] {
        cluster.put(key, "v");
        cluster.run_until("the other region goes on", |cluster| cluster.local(3, key).is_some());
    }
    assert_eq!(cluster.local(3, "x100"), None, "the snapshot was put in place");
    stick_installer(&mut cluster, 3, false);
    cluster.await_agreement(&[1, 2, 3]);
}

/// The split's result would replace the snapshot's claim to its range, which another region could then take.
#[test]
fn a_replica_accepts_no_snapshot_while_it_applies_a_split() {
    let mut cluster = Cluster::led_by(1);
    cluster.await_agreement(&[1, 2, 3]);
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = true;
    cluster.split(1, &["m"]);
    let split = cluster.status(1, 1).unwrap().applied;
    cluster.run_until("store 3 applies the split", |cluster| {
        cluster.status(3, 1).unwrap().commit >= split
    });
    cluster.isolate(3);
    for n in 0..200 {
        cluster.put(&format!("x{n:03}"), "v");
    }
    let behind = cluster.status(3, 1).unwrap().last;
    cluster.run_until("the leader has forgotten what store 3 needs", |cluster| {
        cluster.status(1, 1).is_some_and(|leader| leader.first > behind.next())
    });
    let before = cluster.snapshots_carried;
    cluster.heal();
    cluster.run_until("a snapshot has come", |cluster| cluster.snapshots_carried > before);
    cluster.settle();
    let early = cluster.snapshots_carried;
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = false;
    cluster.await_agreement(&[1, 2, 3]);
    assert!(cluster.snapshots_carried > early, "it has installed the early snapshot");
}

#[test]
fn a_store_that_crashes_before_a_snapshot_is_put_in_place_gets_another() {
    let mut cluster = with_keys(config(), &["a", "b"], "v");
    stick_installer(&mut cluster, 3, true);
    let before = cluster.snapshots_carried;
    add_learner(&mut cluster);
    cluster.run_until("a snapshot has come", |cluster| cluster.snapshots_carried > before);
    cluster.restart(3);
    assert_eq!(cluster.region_on(3, 1), None);
    cluster.put("c", "v");
    cluster
        .run_until("store 3 has everything", |cluster| cluster.contents(3) == cluster.contents(1));
}

#[test]
fn a_replica_that_is_removed_while_its_snapshot_is_put_in_place_goes_when_that_is_done() {
    let mut cluster = with_keys(config(), &["a", "b"], "v");
    stick_installer(&mut cluster, 3, true);
    let before = cluster.snapshots_carried;
    let first = add_learner(&mut cluster);
    cluster.run_until("a snapshot has come", |cluster| cluster.snapshots_carried > before);
    // A new peer replaces it on the same store, and the leader sends messages to that peer.
    let next = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(3) };
    let change = vec![PeerChange::Remove(first), PeerChange::AddLearner(next)];
    cluster.admin(1, &Admin::ChangePeers(change));
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.region_on(3, 1), None);
    stick_installer(&mut cluster, 3, false);
    cluster.run_until("the second has the data", |cluster| {
        let region = cluster.region_on(3, 1);
        region.is_some_and(|region| region.peer(next.peer).is_some())
            && cluster.contents(3) == cluster.contents(1)
    });
}

#[test]
fn a_reader_keeps_its_view_of_a_region_that_leaves_the_store() {
    let mut cluster = with_keys(config(), &["a", "b"], "v");
    let region = cluster.region_on(1, 1).unwrap();
    // Compact, so that the data is in files that lie entirely within the region.
    cluster.store(1).handle.engine().compact(Cf::Default, b"", None).unwrap();
    let mut reading = cluster.start_read(1, &region, Cluster::context(&region));
    cluster.settle();
    let view = reading.try_recv().unwrap().expect("store 1 leads");
    cluster.transfer(1, 2);
    let me = *region.peer_on(StoreId(1)).unwrap();
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::Remove(me.into())]));
    cluster.run_until("store 1 is empty", |cluster| cluster.contents(1).is_empty());
    for key in ["a", "b"] {
        assert_eq!(value(&view, key).as_deref(), Some("v"), "{key} is gone from an open view");
    }
}

#[test]
fn the_data_of_a_region_that_leaves_goes_with_its_files_where_nobody_reads_it() {
    let mut cluster = with_keys(config(), &["a", "b"], "v");
    let region = cluster.region_on(1, 1).unwrap();
    cluster.store(1).handle.engine().compact(Cf::Default, b"", None).unwrap();
    cluster.transfer(1, 2);
    let me = *region.peer_on(StoreId(1)).unwrap();
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::Remove(me.into())]));
    cluster.run_until("store 1 is empty", |cluster| cluster.contents(1).is_empty());
    let shape = shape(&cluster, 1);
    assert_eq!((shape.files.iter().sum::<u64>(), shape.in_memory), (0, 0), "{shape:?}");
}

#[test]
fn a_log_that_was_large_gives_its_space_back() {
    const QUOTA_BYTES: u64 = 16 << 20;
    const VALUE: usize = 1 << 20;
    let mut cluster = with_keys(StoreConfig { log_bytes: QUOTA_BYTES, ..config() }, &[], "");
    // Use random values, because compressible ones would take little space.
    let mut random = ChaCha8Rng::seed_from_u64(7);
    for _ in 0..30 {
        let value: String =
            (0..VALUE).map(|_| char::from(b'0' + random.random::<u8>() % 64)).collect();
        cluster.put("a", &value);
        cluster.run(Duration::from_millis(500));
    }
    cluster.run(Duration::from_secs(10));
    for store in [1, 2] {
        let taken = cluster.store(store).log_disk_bytes().unwrap();
        assert!(taken <= QUOTA_BYTES, "store {store} has {taken} bytes of logs on its disk");
    }
}
