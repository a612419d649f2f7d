//! Tests of the region heartbeats that leaders send to placement.

use std::time::Duration;

use esker_model::{PeerChange, PeerId, PeerLocation, RegionId, StoreId, Traffic};
use esker_raftstore::config::{MAX_INBOX_MESSAGES, REPORT_ALL_WITHIN};
use esker_raftstore::{Admin, RequestContext, StoreConfig};

use crate::cluster::{Cluster, TICK, config, value};

/// The traffic of region 1 in a store's last report, if the store has sent one.
fn reported(cluster: &Cluster, store: u64) -> Option<Traffic> {
    let reports = cluster.machines[&StoreId(store)].sent.reports.lock();
    reports.get(&1).map(|report| Traffic {
        requests_per_second: None,
        interval_ms: None,
        ..report.traffic
    })
}

#[test]
fn a_new_leader_reports_what_was_written_and_read_since_it_leads() {
    let mut cluster = Cluster::led_by(1);
    for n in 0..50 {
        cluster.put(&format!("key-{n:02}"), "value");
    }
    let region = cluster.region_of(b"key-00");
    let context = RequestContext { replica_read: true, ..Cluster::context(&region) };
    let mut response = cluster.start_read(2, &region, context);
    cluster.settle();
    assert!(value(&response.try_recv().unwrap().unwrap(), "key-00").is_some());
    cluster.await_agreement(&[1, 2, 3]);
    assert!(reported(&cluster, 2).is_none(), "store 2 has never led");
    cluster.transfer(1, 2);
    cluster.run_until("store 2 reports", |cluster| reported(cluster, 2).is_some());
    assert_eq!(reported(&cluster, 2), Some(Traffic::default()), "its predecessor's traffic");
    cluster.put("key-50", "value");
    let own = Traffic { bytes_written: 11, keys_written: 1, requests: 1, ..Traffic::default() };
    cluster.run_until("its own is reported", |cluster| reported(cluster, 2) == Some(own));
}

#[test]
fn a_report_has_the_size_that_was_found_after_the_one_before() {
    let mut cluster = Cluster::new(1);
    cluster.await_leader(1);
    cluster.put("a", &"v".repeat(100_000));
    let size = |cluster: &Cluster| {
        let reports = cluster.machines[&StoreId(1)].sent.reports.lock();
        reports.get(&1).map_or(0, |report| report.approximate_size)
    };
    cluster.run_until("the size is reported", |cluster| size(cluster) > 50_000);
}

#[test]
fn a_new_leader_of_placement_learns_of_all_regions_soon_and_not_of_all_at_once() {
    const PARTS: usize = 250;
    let mut cluster = Cluster::new(1);
    for first in [0, PARTS] {
        let keys: Vec<String> = (first..first + PARTS).map(|n| format!("{n:04}")).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        cluster.split(1, &keys);
    }
    let reported = |cluster: &Cluster| cluster.machines[&StoreId(1)].sent.reports.lock().len();
    cluster.run(Duration::from_secs(3));
    assert_eq!(reported(&cluster), 2 * PARTS + 1);
    cluster.machines[&StoreId(1)].sent.reports.lock().clear();
    cluster.store(1).handle.report_all();
    cluster.settle();
    let at_once = reported(&cluster);
    assert!((1..=PARTS).contains(&at_once), "{at_once} reports at once");
    // A change is reported immediately, without waiting for the region's turn.
    let region = cluster.region_of(b"x").id;
    let parts = cluster.split(region.0, &["x"]);
    let reports = cluster.machines[&StoreId(1)].sent.reports.lock().clone();
    assert!(parts.iter().all(|part| reports.contains_key(&part.id.0)), "the split is not reported");
    cluster.run(REPORT_ALL_WITHIN);
    assert_eq!(reported(&cluster), 2 * PARTS + 2);
}

#[test]
fn a_new_leader_of_placement_learns_of_a_region_however_many_messages_wait_in_its_store() {
    // Make the periodic report too rare to affect the test.
    let region_report_interval = Duration::from_secs(1_000);
    let mut cluster = Cluster::with(1, StoreConfig { region_report_interval, ..config() });
    cluster.await_leader(1);
    cluster.run(Duration::from_secs(5));
    cluster.machines[&StoreId(1)].sent.reports.lock().clear();
    let handle = cluster.store(1).handle.clone();
    for _ in 0..=MAX_INBOX_MESSAGES {
        handle.unreachable(StoreId(9));
    }
    handle.report_all();
    cluster.run(REPORT_ALL_WITHIN);
    assert_eq!(cluster.machines[&StoreId(1)].sent.reports.lock().len(), 1);
}

#[test]
fn placement_hears_at_once_that_a_replica_is_filled_also_while_another_one_is_away() {
    // Make the periodic report too rare to affect the test.
    let region_report_interval = Duration::from_secs(1_000);
    let mut cluster = Cluster::with(4, StoreConfig { region_report_interval, ..config() });
    cluster.await_leader(1);
    cluster.add_replica(1, 2);
    let away = cluster.add_replica(1, 3).id;
    cluster.transfer(1, 1);
    cluster.crash(3);
    for n in 0..300 {
        cluster.put(&format!("key-{n:03}"), "value");
    }
    cluster.run(Duration::from_secs(3));
    let new = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(4) };
    cluster.slow_snapshots.insert(RegionId(1));
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::AddLearner(new)]));
    let is_reported = |cluster: &mut Cluster, is_pending: bool| {
        // Keep writing so that the region does not quiesce, which would trigger a report.
        cluster.put("key", "value");
        let reports = cluster.machines[&StoreId(1)].sent.reports.lock();
        let pending = reports.get(&1).map(|report| &report.pending);
        pending.is_some_and(|pending| {
            pending.contains(&away) && pending.contains(&new.peer) == is_pending
        })
    };
    cluster.run_until("both are told to be pending", |cluster| is_reported(cluster, true));
    cluster.slow_snapshots.clear();
    // A few seconds later the leader would report store 3 as down, which would hide a missing
    // report.
    for _ in 0..200 {
        if is_reported(&mut cluster, false) {
            return;
        }
        cluster.run(TICK);
    }
    panic!("placement has not heard of the new replica within 4 s");
}
