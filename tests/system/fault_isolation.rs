//! Tests of fault isolation: a fault in one store does not spread. Three real nodes get injected
//! faults: a disk that does not respond or is slow, a process that is paused, a data engine that
//! takes no more writes, scans that never end, a burst of requests. A leader on a bad disk hands
//! its regions over, once; no region of another store changes its leader, and its clients go on.
//!
//! With `ESKER_TEST_SCALE` above 1, the tests also wait until a store that shed its leaders leads
//! again, and scan more deleted keys.

mod disk;
mod leaders;
mod traffic;

use std::fs;
use std::time::{Duration, Instant};

use crate::common::process::MAX_WAIT;
use crate::common::{alone, eventually};
use bytes::Bytes;
use disk::Disk;
use esker_client::KvClient;
use esker_model::StoreId;
use esker_rpc::proto::kvrpcpb::{Context, RawGetRequest, RawScanRequest};
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use futures_util::future::{join_all, try_join_all};
use leaders::{Node, Observed, led_by, prefix};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};
use traffic::Traffic;

/// How long a disk does not respond.
const STALL: Duration = Duration::from_secs(2);

/// Within so long a store on a bad disk has handed its regions over, even on a busy machine. Without
/// one it takes no more than two seconds, which the tests with a clock of their own demand.
const SHED_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a sync takes on a slow disk.
const SLOW_SYNC_TIME: Duration = Duration::from_millis(200);

/// For so long a process is paused, and nobody needs another leader.
const SHORT_FREEZE: Duration = Duration::from_millis(500);
/// For so long that others lead its regions meanwhile.
const FREEZES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(5)];
/// After that its store leads nothing for longer than this.
const LEADS_NOTHING_FOR: Duration = Duration::from_secs(3);
/// Requests that a store finds when it goes on.
const LATE_READS: usize = 50;

/// Requests that come at once, and the clients that they come from.
const BURST: usize = 20_000;
const BURST_CLIENTS: usize = 5;

/// Scans that run at the same time, and for how long.
const SCANS: usize = 16;
const SCAN_TIME: Duration = Duration::from_secs(3);
const SCANNED: usize = 50_000;
const DELETED: usize = 200_000;
/// In one request.
const BATCH: usize = 10_000;

/// Values that fill memtables, and how many at most.
const LARGE_VALUE: usize = 64 << 10;
const LARGE_VALUES: usize = 4_000;
/// At the same time.
const CONCURRENT_WRITES: usize = 16;

const SLOW_STORES: &str = "esker_stores_with_slow_disk";
const LEADERS_SHED: &str = "esker_store_leaders_given_up_total";

/// Whether there is time for more of everything.
fn is_long() -> bool {
    esker_testing::scale() > 1
}

/// Demands that the store of this node, and no other, sheds leaders, and that an operator sees it.
async fn sheds_leaders_alone(cluster: &Observed, node: &Node, why: &str) {
    node.logs(why).await;
    for other in &cluster.nodes {
        let is_slow = other.metric(SLOW_STORES).await > 0.0;
        assert_eq!(is_slow, other.store == node.store, "store {} sheds leaders", other.store);
    }
}

/// Waits until the node's disk has been well for so long that its store leads again.
async fn leads_again(cluster: &Observed, node: &Node) {
    const REBALANCE_TIMEOUT: Duration = Duration::from_secs(40);
    eventually("the store leads again", REBALANCE_TIMEOUT, async || {
        match led_by(&cluster.leader_terms().await, node.store) {
            0 => Err("it leads nothing".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
    node.logs("the disk of the log is healthy again").await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs glibc")]
async fn a_disk_that_stalls_for_two_seconds_moves_the_regions_of_its_store_once_and_no_others() {
    let _alone = alone().await;
    let cluster = Observed::start("").await;
    let traffic = Traffic::start(cluster.operator.kv()).await;
    let before = cluster.leader_terms().await;
    let node = &cluster.nodes[0];
    let led = led_by(&before, node.store);
    assert!(led > 0, "{before:?}");

    // As a leader.
    let began = Instant::now();
    node.disk.stall().await;
    cluster.leads_nothing(node.store).await;
    let moved_after = began.elapsed();
    sleep_until((began + STALL).into()).await;
    node.disk.release();
    traffic.goes_on().await;
    println!("{led} regions moved within {moved_after:?}: {:?}", traffic.take());
    assert!(moved_after <= SHED_TIMEOUT, "{moved_after:?}");
    sheds_leaders_alone(&cluster, node, "the disk of the log has not responded for").await;
    assert!(node.metric(LEADERS_SHED).await >= led as f64);

    // As a follower, which it is everywhere now.
    node.disk.stall().await;
    traffic.take();
    sleep(STALL).await;
    let seen = traffic.take();
    println!("while a follower's disk stalls: {seen:?}");
    for (region, seen) in seen.iter().enumerate() {
        assert!(seen.rounds > 0 && seen.write < STALL, "region {region} waits: {seen:?}");
    }
    node.disk.release();
    traffic.goes_on().await;
    cluster.assert_leaders_moved_once(&before, node.store).await;
    if is_long() {
        leads_again(&cluster, node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs glibc")]
async fn a_disk_whose_every_sync_is_slow_moves_the_regions_of_its_store_once_and_no_others() {
    let _alone = alone().await;
    let cluster = Observed::start("").await;
    let traffic = Traffic::start(cluster.operator.kv()).await;
    let before = cluster.leader_terms().await;
    let node = &cluster.nodes[0];
    let began = Instant::now();
    node.disk.slow_down(SLOW_SYNC_TIME).await;
    cluster.leads_nothing(node.store).await;
    let moved_after = began.elapsed();
    println!("moved within {moved_after:?}: {:?}", traffic.take());
    assert!(moved_after <= SHED_TIMEOUT, "{moved_after:?}");
    sheds_leaders_alone(&cluster, node, "a write of the log takes").await;
    // It stays as it is, and nobody minds.
    sleep(STALL).await;
    println!("while a follower's disk is slow: {:?}", traffic.take());
    cluster.assert_leaders_moved_once(&before, node.store).await;
    node.disk.release();
    traffic.goes_on().await;
    if is_long() {
        leads_again(&cluster, node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_paused_process_loses_its_regions_for_a_while_and_shows_nothing_old() {
    let _alone = alone().await;
    let cluster = Observed::start("").await;
    let client = cluster.operator.kv();
    let traffic = Traffic::start(client).await;
    let before = cluster.leader_terms().await;
    let node = cluster.busiest(&before);
    node.process.freeze().await;
    sleep(SHORT_FREEZE).await;
    node.process.thaw().await;
    traffic.goes_on().await;
    println!("while a process was paused for {SHORT_FREEZE:?}: {:?}", traffic.take());
    cluster.assert_no_leader_moved(&before).await;

    for time in FREEZES {
        let before = cluster.leader_terms().await;
        let node = cluster.busiest(&before);
        let is_led = |region: &usize| before[&cluster.regions[*region]].store == node.store;
        let region = (0..leaders::REGIONS).find(is_led).expect("it leads most");
        let key = Bytes::from(format!("{}mark", prefix(region)));
        client.put(key.clone(), "old").await.expect("it is written");
        let found = client.placement().calls().region_by_key(key.clone()).await;
        let found = found.expect("placement responds").expect("it is there").region;
        let context = Context {
            region_id: found.id.0,
            region_epoch: Some(found.epoch.into()),
            peer: found.peer_on(StoreId(node.store)).map(|peer| (*peer).into()),
            ..Context::default()
        };
        let read = RawGetRequest { context: Some(context), key: key.clone(), ..Default::default() };
        let connected = TikvClient::connect(format!("http://{}", node.address)).await;
        let mut store_client = connected.expect("it listens");
        let response = store_client.raw_get(read.clone()).await.expect("it responds").into_inner();
        assert_eq!((response.region_error, &response.value[..]), (None, &b"old"[..]));

        let began = Instant::now();
        node.process.freeze().await;
        cluster.others_lead(node.store).await;
        let moved_after = began.elapsed();
        client.put(key.clone(), "new").await.expect("another store takes it");
        let mut late = JoinSet::new();
        for _ in 0..LATE_READS {
            let (mut store_client, read) = (store_client.clone(), read.clone());
            late.spawn(async move { store_client.raw_get(read).await });
        }
        sleep_until((began + time).into()).await;
        node.process.thaw().await;
        let thawed = Instant::now();
        for response in late.join_all().await {
            let response = response.expect("it responds in the end").into_inner();
            assert!(response.region_error.is_some() || response.value == "new", "{response:?}");
        }
        traffic.goes_on().await;
        println!("{time:?}: others led after {moved_after:?}: {:?}", traffic.take());
        assert!(moved_after <= SHED_TIMEOUT, "{moved_after:?}");
        node.logs("this store was paused for").await;
        while thawed.elapsed() < LEADS_NOTHING_FOR {
            let leader_terms = cluster.leader_terms().await;
            assert_eq!(led_by(&leader_terms, node.store), 0, "{leader_terms:?}");
            sleep(SHORT_FREEZE).await;
        }
        let value = client.get(key).await.expect("it is read");
        assert_eq!(value.as_deref(), Some(&b"new"[..]));
    }
}

/// Whether the data engine has begun to hold up writes, in this way and for this reason.
fn holds_up_writes(node: &Node, how: &str, why: &str) -> bool {
    let log = fs::read_to_string(node.data_dir.join("store/kv/LOG")).expect("RocksDB has a log");
    log.lines().any(|line| line.contains(how) && line.contains(why))
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs glibc")]
async fn a_data_engine_that_slows_writes_costs_no_leader_its_lease() {
    hold_up_writes(Disk::stall_compactions, "Stalling writes", "level-0 files").await;
}

/// Files in level 0 slow writes so much that they would take many minutes to reach their own limit.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs glibc")]
async fn a_data_engine_that_stops_writes_costs_no_leader_its_lease() {
    hold_up_writes(Disk::stall_flushes, "Stopping writes", "immutable memtables").await;
}

async fn hold_up_writes(stall: fn(&Disk), how: &str, why: &str) {
    let _alone = alone().await;
    let cluster = Observed::start("write-buffer-mib = 1\n").await;
    let traffic = Traffic::start(cluster.operator.kv()).await;
    let before = cluster.leader_terms().await;
    let node = &cluster.nodes[0];
    stall(&node.disk);
    let client = cluster.operator.kv().clone().with_deadline(MAX_WAIT);
    let mut filling = JoinSet::new();
    let mut written = 0;
    while !holds_up_writes(node, how, why) {
        assert!(written < LARGE_VALUES, "the engine takes everything");
        let key = format!("{}large/{written}", prefix(written % leaders::REGIONS));
        let (client, value) = (client.clone(), vec![b'v'; LARGE_VALUE]);
        filling.spawn(async move { client.put(key, value).await });
        written += 1;
        if filling.len() >= CONCURRENT_WRITES {
            filling.join_next().await.expect("there are some").expect("no panic").expect("written");
        }
    }
    traffic.take();
    sleep(STALL).await;
    let seen = traffic.take();
    println!("{how} after {written} large values: {seen:?}");
    cluster.assert_no_leader_moved(&before).await;
    node.disk.release();
    for written in filling.join_all().await {
        written.expect("it is written in the end");
    }
    traffic.goes_on().await;
    cluster.assert_no_leader_moved(&before).await;
}

/// Scans a whole region again and again, in pages as large as there are.
async fn scan(address: String, context: Context, region: usize) -> usize {
    let connected = TikvClient::connect(format!("http://{address}")).await;
    let mut client = connected.expect("it listens").max_decoding_message_size(64 << 20);
    let request = RawScanRequest {
        context: Some(context),
        start_key: prefix(region).into(),
        end_key: prefix(region + 1).into(),
        limit: 100_000,
        ..RawScanRequest::default()
    };
    let (began, mut responses) = (Instant::now(), 0);
    while began.elapsed() < SCAN_TIME {
        let response = client.raw_scan(request.clone()).await.expect("it is served").into_inner();
        let kept = format!("{}kept/", prefix(region));
        let kept = response.kvs.iter().filter(|pair| pair.key.starts_with(kept.as_bytes()));
        let found = (response.region_error, kept.count());
        assert_eq!(found, (None, SCANNED), "the leader shows all that it has");
        responses += 1;
    }
    responses
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn scans_of_a_large_region_and_of_what_was_deleted_there_move_no_leader() {
    let _alone = alone().await;
    let cluster = Observed::start("").await;
    let client = cluster.operator.kv();
    let more = esker_testing::scaled(1);
    let key = |kind: &str, number: usize| Bytes::from(format!("{}{kind}/{number:08}", prefix(0)));
    let began = Instant::now();
    for first in (0..SCANNED).step_by(BATCH) {
        let value = Bytes::from(vec![b'v'; 100]);
        let pairs = (first..first + BATCH).map(|number| (key("kept", number), value.clone()));
        client.batch_put(pairs).await.expect("they are written");
    }
    for first in (0..DELETED * more).step_by(BATCH) {
        let keys = (first..first + BATCH).map(|number| key("gone", number));
        client.batch_delete(keys).await.expect("they are deleted");
    }
    println!("made in {:?}", began.elapsed());

    let traffic = Traffic::start(client).await;
    let before = cluster.leader_terms().await;
    let region = client.placement().calls().region_by_key(key("kept", 0)).await;
    let region = region.expect("placement responds").expect("it is there");
    let leader = region.leader.expect("it has a leader");
    let context = Context {
        region_id: region.region.id.0,
        region_epoch: Some(region.region.epoch.into()),
        peer: Some(leader.into()),
        ..Context::default()
    };
    let node = cluster.nodes.iter().find(|node| node.store == leader.store.0);
    let address = &node.expect("it is one of them").address;
    let scans = join_all((0..SCANS).map(|_| scan(address.clone(), context.clone(), 0))).await;
    println!("{} scans: {:?}", scans.iter().sum::<usize>(), traffic.take());
    cluster.assert_no_leader_moved(&before).await;
    traffic.goes_on().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn twenty_thousand_requests_at_once_move_no_leader_and_all_get_responses() {
    let _alone = alone().await;
    let cluster = Observed::start("").await;
    let traffic = Traffic::start(cluster.operator.kv()).await;
    let before = cluster.leader_terms().await;
    let placement = cluster.operator.placement();
    let clients: Vec<_> = (0..BURST_CLIENTS)
        .map(|_| KvClient::new(placement.clone(), []).with_deadline(MAX_WAIT))
        .collect();
    let began = Instant::now();
    let burst = (0..BURST).map(|number| {
        let client = &clients[number % BURST_CLIENTS];
        let key = format!("{}burst/{number}", prefix(number % leaders::REGIONS));
        async move {
            // Of each region as many writes as reads.
            match number / leaders::REGIONS % 2 {
                0 => client.put(key, "value").await,
                _ => client.get(key).await.map(drop),
            }
        }
    });
    try_join_all(burst).await.expect("all are served");
    println!("{BURST} requests took {:?}: {:?}", began.elapsed(), traffic.take());
    cluster.assert_no_leader_moved(&before).await;
    traffic.goes_on().await;
}
