//! Tests of full disks: such a store takes no more data, and everything else goes on.

use std::time::Duration;

use esker_engine::Cf;
use esker_model::{PeerChange, PeerLocation, RegionId, StoreId};
use esker_raftstore::{Admin, DiskSpace, Mutation, RequestError, StoreConfig, WriteResult};

use crate::cluster::{Cluster, bytes, config};

const SECOND: Duration = Duration::from_secs(1);

/// The size of every store's disk. By default a twentieth of it is reserved.
const TOTAL: u64 = 100 << 30;

/// Sets a store's free space, and waits until all stores have learned of it.
fn leave(cluster: &mut Cluster, store: u64, available: u64) {
    let machine = cluster.machines.get_mut(&StoreId(store)).unwrap();
    machine.space = Some(DiskSpace { total: TOTAL, available, id: 0 });
    cluster.run(SECOND);
}

fn fill(cluster: &mut Cluster, store: u64) {
    leave(cluster, store, TOTAL / 100);
    assert!(cluster.store(store).handle.is_full());
}

/// Makes one attempt to write a pair through the current leader.
fn try_put(cluster: &mut Cluster, key: &str, value: &str) -> Result<WriteResult, RequestError> {
    let region = cluster.region_of(key.as_bytes());
    let leader = cluster.await_leader(region.id.0);
    let put = Mutation::Put { cf: Cf::Default, key: bytes(key), value: bytes(value) };
    let handle = cluster.store(leader).handle.clone();
    let response = handle.write(region.id, Cluster::context(&region), vec![put]).start();
    cluster.run(SECOND);
    response?.try_recv().expect("it is served")
}

fn full(stores: &[u64]) -> RequestError {
    let stores = stores.iter().map(|store| StoreId(*store)).collect();
    RequestError::DiskFull { region: RegionId(1), stores }
}

#[test]
fn a_leader_on_a_full_disk_takes_no_data_and_does_everything_else() {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    cluster.put("b", "1");
    fill(&mut cluster, 1);
    let refused = try_put(&mut cluster, "a", "2").expect_err("it would add data");
    assert_eq!(refused, full(&[1]));
    let told = refused.to_proto().disk_full.expect("clients know this error");
    assert_eq!(told.store_id, [1]);
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    cluster.delete("b");
    assert_eq!(cluster.get("b"), None);
    cluster.split(1, &["m"]);

    // Others can lead, and take data.
    cluster.transfer(1, 2);
    cluster.put("z", "3");
    assert_eq!(cluster.local(1, "z"), None, "it has no capacity for that");
    let region = cluster.region_on(2, 1).unwrap();
    let back = Admin::TransferLeader(Some(region.peer_on(StoreId(1)).unwrap().id));
    let asked = cluster.store(2).handle.admin(region.id, region.epoch, back).start();
    cluster.settle();
    let refused = asked.unwrap().try_recv().unwrap().expect_err("it lacks entries");
    assert!(matches!(refused, RequestError::Transfer { .. }), "{refused}");

    leave(&mut cluster, 1, TOTAL / 2);
    cluster.await_agreement(&[1, 2, 3]);
    cluster.transfer(1, 1);
    try_put(&mut cluster, "z", "4").expect("there is capacity");
}

#[test]
fn a_follower_on_a_full_disk_gets_nothing_while_the_others_decide_and_all_of_it_later() {
    let mut cluster = Cluster::led_by(1);
    fill(&mut cluster, 2);
    let before = cluster.snapshots_carried;
    for n in 0..200 {
        cluster.put(&format!("k{n:03}"), "v");
    }
    // Wait until the log is truncated past the entries that store 2 lacks.
    cluster.run(10 * SECOND);
    assert_eq!(cluster.contents(2).len(), 0);
    assert_eq!(cluster.snapshots_carried, before);
    assert_eq!(cluster.leader(1), Some(1));
    leave(&mut cluster, 2, TOTAL / 2);
    cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(cluster.contents(2).len(), 200);
}

#[test]
fn where_too_many_disks_are_full_nobody_takes_data_and_deletes_are_still_committed() {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    fill(&mut cluster, 2);
    cluster.put("b", "1");
    fill(&mut cluster, 3);
    let refused = try_put(&mut cluster, "c", "1").expect_err("no majority has space");
    assert_eq!(refused, full(&[2, 3]));
    cluster.delete("a");
    assert_eq!((cluster.get("a"), cluster.get("b").as_deref()), (None, Some("1")));
    for store in [3, 2, 1] {
        cluster.transfer(1, store);
        cluster.run(SECOND);
    }
    leave(&mut cluster, 3, TOTAL / 2);
    cluster.run(5 * SECOND);
    try_put(&mut cluster, "c", "1").expect("two of three have space");
    leave(&mut cluster, 2, TOTAL / 2);
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_replica_can_be_removed_from_a_full_store_which_gets_its_space_back() {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    fill(&mut cluster, 2);
    cluster.put("b", "1");
    let region = cluster.region_on(1, 1).unwrap();
    let location = PeerLocation::from(region.peer_on(StoreId(2)).unwrap());
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::Remove(location)]));
    cluster.run_until("store 2 holds nothing", |cluster| {
        cluster.region_on(2, 1).is_none() && cluster.contents(2).is_empty()
    });
}

/// Fills the disk of store 2, and writes more than a full follower would be sent immediately.
fn outrun_full_store(cluster: &mut Cluster) {
    cluster.transfer(1, 1);
    fill(cluster, 2);
    for n in 0..200 {
        cluster.put(&format!("key-{n:03}"), "1");
    }
    assert_eq!(cluster.contents(2).len(), 0);
}

#[test]
fn a_witness_brings_a_full_replica_up_to_date_when_the_other_stays_away() {
    let mut cluster = Cluster::with(3, StoreConfig { log_gc_max_lag: 1_000, ..config() });
    cluster.await_leader(1);
    cluster.add_replica(1, 2);
    cluster.add_witness(1, 3);
    outrun_full_store(&mut cluster);
    cluster.crash(1);
    cluster.run(30 * SECOND);
    assert_eq!(cluster.contents(2).len(), 0, "store 1 may be back soon");
    cluster.run(60 * SECOND);
    assert_eq!(cluster.get("key-199").as_deref(), Some("1"));
}

#[test]
fn a_full_replica_is_brought_up_to_date_when_the_disk_of_another_hangs() {
    let mut cluster = Cluster::replicated_with(StoreConfig { log_gc_max_lag: 1_000, ..config() });
    outrun_full_store(&mut cluster);
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_disk = true;
    let region = cluster.region_on(1, 1).unwrap();
    let delete = Mutation::Delete { cf: Cf::Default, key: bytes("key-000") };
    let handle = cluster.store(1).handle.clone();
    let _response = handle.write(region.id, Cluster::context(&region), vec![delete]).start();
    cluster.run(90 * SECOND);
    assert_eq!(cluster.local(1, "key-000"), None);
    assert_eq!(try_put(&mut cluster, "a", "1").expect_err("it would take the reserve"), full(&[2]));
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_disk = false;
    cluster.run(SECOND);
    try_put(&mut cluster, "a", "1").expect("two of three have space");
}
