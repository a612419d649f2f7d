//! Tests of process pauses.

use std::time::Duration;

use esker_model::{RegionId, StoreId};
use esker_raftstore::Admin;

use crate::cluster::{Cluster, value};
use crate::slow_disk::{await_that_the_first_leads_none, leaders, led_by_the_first};

const SECOND: Duration = Duration::from_secs(1);

fn freeze(cluster: &mut Cluster, store: u64) {
    cluster.machines.get_mut(&StoreId(store)).unwrap().frozen = true;
}

fn thaw(cluster: &mut Cluster, store: u64) {
    let machine = cluster.machines.get_mut(&StoreId(store)).unwrap();
    machine.frozen = false;
    for message in std::mem::take(&mut machine.unread) {
        machine.store.as_ref().unwrap().handle.raft_message(message.into_wire());
    }
}

#[test]
fn a_paused_store_does_not_get_its_leaders_back_at_once() {
    let (mut cluster, regions) = led_by_the_first();
    cluster.put("a", "1");
    freeze(&mut cluster, 1);
    let waited = await_that_the_first_leads_none(&mut cluster, &regions);
    assert!(waited <= 3 * SECOND, "{waited:?}");
    cluster.put("a", "2");
    cluster.run(SECOND);
    thaw(&mut cluster, 1);
    cluster.settle();
    assert!(cluster.store(1).handle.wants_no_leaders(), "it is to be seen what it has lost");
    cluster.run(3 * SECOND);
    assert!(cluster.store(1).handle.is_shedding_leaders(), "it has lost all");
    cluster.run(5 * SECOND);
    assert!(leaders(&mut cluster, &regions).iter().all(|leader| *leader != Some(1)));

    cluster.run(10 * SECOND);
    assert!(!cluster.store(1).handle.wants_no_leaders(), "it has run for a while");
    cluster.transfer(regions[0], 1);
    cluster.run(5 * SECOND);
    assert_eq!(cluster.leader(regions[0]), Some(1), "it leads like any other");
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn leaders_transferred_to_a_paused_store_do_not_hide_its_loss() {
    let (mut cluster, regions) = led_by_the_first();
    freeze(&mut cluster, 1);
    await_that_the_first_leads_none(&mut cluster, &regions);
    cluster.run(SECOND);
    thaw(&mut cluster, 1);
    // Within one tick, so that the store has not decided yet.
    for region in &regions {
        cluster.settle();
        let leader = cluster.leader(*region).unwrap();
        let descriptor = cluster.region_on(leader, *region).unwrap();
        let transfer = Admin::TransferLeader(descriptor.peer_on(StoreId(1)).map(|peer| peer.id));
        let _ =
            cluster.store(leader).handle.admin(descriptor.id, descriptor.epoch, transfer).start();
    }
    cluster.settle();
    assert_eq!(leaders(&mut cluster, &regions), [Some(1); 3]);
    assert!(!cluster.store(1).handle.is_shedding_leaders());
    cluster.run(3 * SECOND);
    assert!(cluster.store(1).handle.is_shedding_leaders());
    assert!(!leaders(&mut cluster, &regions).contains(&Some(1)));
}

#[test]
fn a_paused_leader_serves_no_stale_reads() {
    for quiescence in [false, true] {
        let (mut cluster, regions) = led_by_the_first();
        cluster.put("a", "1");
        if quiescence {
            cluster.run(5 * SECOND);
        }
        let region = cluster.region_of(b"a");
        freeze(&mut cluster, 1);
        await_that_the_first_leads_none(&mut cluster, &regions);
        cluster.put("a", "2");
        // The threads that serve reads may go on before the others.
        let mut read = cluster.start_read(1, &region, Cluster::context(&region));
        assert!(!matches!(read.try_recv(), Ok(Ok(_))), "its lease is over");
        thaw(&mut cluster, 1);
        cluster.run(SECOND);
        if let Ok(Ok(snapshot)) = read.try_recv() {
            assert_eq!(value(&snapshot, "a").as_deref(), Some("2"));
        }
    }
}

#[test]
fn stores_paused_together_shed_no_leaders_while_their_regions_are_leaderless() {
    let (mut cluster, regions) = led_by_the_first();
    (1..=3).for_each(|store| freeze(&mut cluster, store));
    cluster.run(3 * SECOND);
    // The network recovers later than the stores do.
    (1..=3).for_each(|store| cluster.isolate(store));
    (1..=3).for_each(|store| thaw(&mut cluster, store));
    cluster.run(4 * SECOND);
    for store in 1..=3 {
        assert!(!cluster.store(store).handle.wants_no_leaders(), "store {store} sheds its leaders");
    }
    cluster.heal();
    for region in regions {
        cluster.await_leader(region);
    }
}

#[test]
fn a_store_that_has_lost_nothing_goes_on_as_before() {
    let mut cluster = Cluster::new(1);
    cluster.put("a", "1");
    freeze(&mut cluster, 1);
    cluster.run(3 * SECOND);
    thaw(&mut cluster, 1);
    cluster.run(3 * SECOND);
    assert!(!cluster.store(1).handle.wants_no_leaders());
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

#[test]
fn a_store_with_new_leaders_also_sheds_them_after_a_stall() {
    let (mut cluster, regions) = led_by_the_first();
    let is_on_the_second_worker =
        |region: &&u64| cluster.store(1).handle.worker_of(RegionId(**region)) == 1;
    let region = *regions.iter().find(is_on_the_second_worker).expect("regions are spread");
    for other in &regions {
        cluster.transfer(*other, 2);
    }
    cluster.run(30 * SECOND);
    cluster.transfer(region, 1);
    cluster.run(SECOND);

    freeze(&mut cluster, 1);
    await_that_the_first_leads_none(&mut cluster, &[region]);
    // An early election timeout may end that wait before the pause counts as a stall.
    cluster.run(cluster.config.heartbeat_interval);
    // The region's worker learns that it was deposed before the one that looks for stalls has a turn.
    cluster.machines.get_mut(&StoreId(1)).unwrap().hung_worker = Some(0);
    thaw(&mut cluster, 1);
    cluster.settle();
    cluster.machines.get_mut(&StoreId(1)).unwrap().hung_worker = None;
    cluster.run(3 * SECOND);
    assert!(cluster.store(1).handle.is_shedding_leaders(), "it has lost all that it led");
}

#[test]
fn stores_paused_in_turn_do_not_transfer_leaders_forever() {
    let (mut cluster, regions) = led_by_the_first();
    let pause_store = |cluster: &mut Cluster, store: u64| {
        for region in &regions {
            cluster.transfer(*region, store);
        }
        cluster.run(SECOND / 2);
        freeze(cluster, store);
        cluster.run_until("others lead", |cluster| !leaders(cluster, &regions).contains(&None));
        cluster.run(SECOND / 2);
        thaw(cluster, store);
        cluster.run_until("it sheds its leaders", |cluster| {
            cluster.store(store).handle.is_shedding_leaders()
        });
    };
    // The second time each sheds its leaders for twenty seconds.
    for store in 1..=3 {
        pause_store(&mut cluster, store);
        cluster
            .run_until("it is well", |cluster| !cluster.store(store).handle.is_shedding_leaders());
    }
    (1..=3).for_each(|store| pause_store(&mut cluster, store));
    let terms = |cluster: &mut Cluster| -> Vec<_> {
        regions.iter().map(|region| cluster.status(1, *region).unwrap().term).collect()
    };
    let before = terms(&mut cluster);
    assert!((1..=3).all(|store| cluster.store(store).handle.is_shedding_leaders()));
    cluster.run_until("all are well", |cluster| {
        (1..=3).all(|store| !cluster.store(store).handle.is_shedding_leaders())
    });
    assert_eq!(terms(&mut cluster), before, "leaders have changed");
    cluster.put("a", "1");
}
