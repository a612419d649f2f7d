//! Tests of scaling. A cluster of processes grows, and shrinks, while the published `tikv-client`
//! reads and writes. No client sees an error, and no write is lost.
//!
//! `ESKER_TEST_SCALE` multiplies the keys of each region. With `--nocapture`, the tests print the
//! operations of each second and what each store has.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, REPLICAS, words};
use crate::common::process::MAX_WAIT;
use crate::common::{alone, eventually};
use futures_util::future::join_all;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tikv_client::RawClient;
use tokio::task::JoinHandle;

const REGIONS: u64 = 60;
/// Keys in each region at scale 1.
const KEYS: u64 = 256;
const VALUE_BYTES: usize = 1 << 10;
const CLIENTS: u64 = 8;
/// Keys that are written, or read, in one request before and after the load.
const BATCH: usize = 256;
/// Seconds for which the load is measured before a change, and after it.
const MEASURED_S: u64 = 3;

/// The keys of a region follow each other.
fn key(number: u64) -> Vec<u8> {
    format!("grow/{number:010}").into_bytes()
}

fn value(number: u64, version: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    // What compresses well would weigh nothing on a disk.
    ChaCha8Rng::seed_from_u64(number << 32 | version).fill(&mut value[..]);
    value
}

/// Clients that read and write in equal parts, each its own keys in all regions.
struct Traffic {
    client: RawClient,
    keys: u64,
    operations: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    /// Each returns the versions of the keys that it has changed, or its first error.
    clients: Vec<JoinHandle<Result<HashMap<u64, u64>, String>>>,
    /// When the last line was printed, and how many operations there had been.
    last: (Instant, u64),
    began: Instant,
}

impl Traffic {
    /// Splits regions, fills each with so many keys, and starts the clients.
    async fn start(cluster: &Cluster, regions: u64, keys_each: u64) -> Self {
        let bounds = (1..regions).map(|region| key(region * keys_each).into()).collect();
        cluster.operator.split(bounds, REPLICAS, MAX_WAIT).await;
        let client =
            RawClient::new(vec![cluster.nodes[0].address.clone()]).await.expect("it connects");
        let keys = regions * keys_each;
        for first in (0..keys).step_by(BATCH) {
            let pairs = (first..keys).take(BATCH).map(|number| (key(number), value(number, 0)));
            client.batch_put(pairs).await.expect("a whole cluster takes data");
        }
        let (operations, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let work = |own| work(client.clone(), own, keys, operations.clone(), stop.clone());
        let clients = (0..CLIENTS).map(|own| tokio::spawn(work(own))).collect();
        let began = Instant::now();
        println!("second  operations/s  leaders/replicas of each store");
        Traffic { client, keys, operations, stop, clients, last: (began, 0), began }
    }

    /// Waits for the end of the next second, and prints a line for it. Returns what the stores have then.
    async fn second(&mut self, cluster: &Cluster) -> Vec<Share> {
        let (then, before) = self.last;
        tokio::time::sleep_until((then + Duration::from_secs(1)).into()).await;
        self.last = (Instant::now(), self.operations.load(Ordering::Relaxed));
        let rate = (self.last.1 - before) as f64 / (self.last.0 - then).as_secs_f64();
        if let Some(ended) = self.clients.iter_mut().find(|client| client.is_finished()) {
            panic!("an error reached a client: {:?}", ended.await);
        }
        let shares = shares(cluster).await;
        let has = shares.iter().map(|share| format!("{:>3}/{:<3}", share.leaders, share.replicas));
        let (second, has) = ((self.last.0 - self.began).as_secs(), has.collect::<Vec<_>>());
        println!("{second:>6}  {rate:>12.0}  {}", has.join(" "));
        shares
    }

    async fn steady(&mut self, cluster: &Cluster) {
        let before = self.operations.load(Ordering::Relaxed);
        for _ in 0..MEASURED_S {
            self.second(cluster).await;
        }
        assert!(self.last.1 > before, "the clients stall");
    }

    /// Stops the clients, and reads all keys. Each must have what was written last.
    async fn assert_kept(self) {
        self.stop.store(true, Ordering::Relaxed);
        let mut versions = HashMap::new();
        for ended in join_all(self.clients).await {
            versions.extend(ended.expect("no client panics").expect("no error reaches a client"));
        }
        for first in (0..self.keys).step_by(BATCH) {
            let numbers = (first..self.keys).take(BATCH);
            let found = self.client.batch_get(numbers.clone().map(key)).await.expect("it responds");
            let found: HashMap<Vec<u8>, Vec<u8>> =
                found.into_iter().map(|pair| (pair.0.into(), pair.1)).collect();
            for number in numbers {
                let version = versions.get(&number).copied().unwrap_or(0);
                let is_kept = found.get(&key(number)) == Some(&value(number, version));
                assert!(is_kept, "key {number} does not have version {version}");
            }
        }
    }
}

async fn work(
    client: RawClient,
    own: u64,
    keys: u64,
    operations: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Result<HashMap<u64, u64>, String> {
    let (mut random, mut versions) = (ChaCha8Rng::seed_from_u64(own), HashMap::new());
    while !stop.load(Ordering::Relaxed) {
        let number = random.random_range(0..keys / CLIENTS) * CLIENTS + own;
        let version: &mut u64 = versions.entry(number).or_default();
        let failed = |error| format!("key {number}: {error:?}");
        if random.random_bool(0.5) {
            *version += 1;
            client.put(key(number), value(number, *version)).await.map_err(failed)?;
        } else if client.get(key(number)).await.map_err(failed)? != Some(value(number, *version)) {
            return Err(format!("key {number} does not have version {version}"));
        }
        operations.fetch_add(1, Ordering::Relaxed);
    }
    Ok(versions)
}

/// What a store has, as `esker store list` shows it.
#[derive(Debug, serde::Deserialize)]
struct Share {
    id: u64,
    leaders: u64,
    #[serde(rename = "regions")]
    replicas: u64,
    bytes: u64,
}

async fn shares(cluster: &Cluster) -> Vec<Share> {
    let listed = cluster.nodes.json(&words("store list".to_owned())).await;
    serde_json::from_value(listed).expect("a list of stores")
}

/// Whether every store has a tenth more or less of something than the mean, at most.
fn is_even(shares: &[Share], of: fn(&Share) -> u64) -> bool {
    let (all, count) = (shares.iter().map(of).sum::<u64>(), shares.len() as u64);
    all > 0 && shares.iter().all(|share| (of(share) * count).abs_diff(all) * 10 <= all)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn three_stores_grow_to_five_under_load_and_end_balanced() {
    let _alone = alone().await;
    let keys = KEYS * esker_testing::scale();
    let mut cluster = Cluster::start(3).await;
    // The usual settings leave alone what differs by twenty regions, and copy none for two minutes whose leader has
    // moved. That is for clusters with hundreds of regions on a store, and with hours of time.
    for setting in ["region-tolerance-percent 1", "region-cooldown-ms 1000"] {
        cluster.nodes.json(&words(format!("config set {setting}"))).await;
    }
    let mut traffic = Traffic::start(&cluster, REGIONS, keys).await;
    traffic.steady(&cluster).await;

    println!("two more stores start");
    for _ in 0..2 {
        cluster.nodes.add().start();
    }
    let is_balanced = |shares: &[Share]| {
        shares.len() == 5
            && is_even(shares, |share| share.leaders)
            && is_even(shares, |share| share.replicas)
    };
    let within = MAX_WAIT * u32::try_from(keys.div_ceil(4 * KEYS)).expect("fewer keys");
    eventually("the five stores are balanced", within, async || {
        let shares = traffic.second(&cluster).await;
        let running = cluster.operator.placement().calls().operators(None, 0).await;
        let running = running.map_err(|error| error.to_string())?.operators;
        if is_balanced(&shares) && running.is_empty() {
            Ok(())
        } else {
            Err(format!("{shares:?}, with {} operators", running.len()))
        }
    })
    .await;
    println!("they are balanced");
    traffic.steady(&cluster).await;

    let shares = shares(&cluster).await;
    for Share { id, leaders, replicas, bytes } in &shares {
        println!("store {id}: {leaders} leaders, {replicas} replicas, {bytes} bytes");
    }
    assert!(is_balanced(&shares), "they stay balanced: {shares:?}");
    assert!(is_even(&shares, |share| share.bytes), "the data went with the replicas: {shares:?}");
    traffic.assert_kept().await;
    let pairs = cluster.operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;
    assert_eq!(pairs, REGIONS * keys);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_store_is_drained_under_a_ycsb_load_and_no_client_sees_an_error() {
    const YCSB: &str = "--workload a --records 4000 --threads 8";
    let _alone = alone().await;
    let mut cluster = Cluster::start(4).await;
    // YCSB's keys are `user` and a number without a pattern.
    let bounds = (1..10).map(|digit| format!("user{digit}").into()).collect();
    cluster.operator.split(bounds, REPLICAS, MAX_WAIT).await;
    cluster.nodes.json(&words(format!("ycsb load {YCSB}"))).await;
    let mut traffic = Traffic::start(&cluster, 8, KEYS).await;
    let run = || cluster.nodes.begin(words(format!("ycsb run {YCSB} --seconds 15 --json")));
    let mut running = run();
    traffic.steady(&cluster).await;

    // The first node has the placement member, so its process would stay.
    let others = shares(&cluster).await.into_iter().filter(|share| share.id != cluster.stores[0]);
    let busiest = others.max_by_key(|share| share.leaders).expect("there are others");
    assert!(busiest.leaders > 0, "{busiest:?}");
    println!("store {} is drained", busiest.id);
    let drain = cluster.nodes.begin(words(format!("store drain {} --wait", busiest.id)));
    // The load goes on for as long as the store is there.
    loop {
        while !running.is_finished() {
            traffic.second(&cluster).await;
        }
        let finished = running.await.expect("the command ends");
        assert!(finished.status.success(), "{finished:?}");
        let report: serde_json::Value = serde_json::from_str(&finished.output).expect("JSON");
        let phase = &report["phases"][0];
        println!("YCSB: {} operations, {} errors", phase["operations"], phase["errors"]);
        assert!(phase["errors"] == 0 && phase["operations"].as_u64() > Some(0), "{phase}");
        if drain.is_finished() {
            break;
        }
        running = run();
    }
    let drained = drain.await.expect("the command ends");
    assert!(drained.status.success(), "{drained:?}");
    let node = cluster.stores.iter().position(|store| *store == busiest.id).expect("one of them");
    let (status, log) = cluster.nodes[node].take_process().ended().await;
    assert!(status.success(), "{log}");
    traffic.assert_kept().await;
    cluster.operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;
}
