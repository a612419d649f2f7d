//! Tests of quiescence. The cost of idle regions, and their failover
//! when a store is lost: three stores in this process, and a clock.
//!
//! `ESKER_TEST_SCALE` multiplies the regions. Above 1, the test also measures for longer.
#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::{alone, eventually, in_own_process};
use esker::{AdminClient, Bytes, Cluster, ClusterOptions, KvClient, Node, NodeSettings, TxnClient};
use esker_client::RegionInfo;
use esker_client::admin::SplitAt;
use esker_rpc::proto::esker::admin_client::AdminClient as StoreAdmin;
use esker_rpc::proto::esker::{StoreDetailRequest, StoreDetailResponse};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::transport::Channel;

const MAX_WAIT: Duration = Duration::from_secs(900);
/// Regions at scale 1.
const REGIONS: usize = 600;
/// The most keys at which a region is split by one request.
const SPLIT_KEYS: usize = 256;
/// How long it is measured, for a few regions and for many.
const WINDOW: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(30));
/// After so long, placement has heard twice of each region that it is quiescent, and will hear seldom.
const QUIESCENCE_REPORT_TIME: Duration = Duration::from_secs(40);
/// Clock ticks in a second, as Linux counts them for programs.
const TICKS_PER_SECOND: f64 = 100.0;
const KIB: u64 = 1 << 10;

/// Regions that are used all the time, and between two requests for one of them.
const ACTIVE_REGIONS: usize = 16;
const PAUSE: Duration = Duration::from_millis(5);
/// All regions of a store that is lost have other leaders within so long.
const LED_AGAIN_WITHIN: Duration = Duration::from_secs(3);
/// A machine that does more than this test may hold a request up for so long.
const MAX_JITTER: Duration = Duration::from_millis(50);

/// Processor time that this process has used, in seconds.
fn processor() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("Linux");
    // The name may contain spaces, and ends with the last parenthesis.
    let (_, rest) = stat.rsplit_once(')').expect("a name");
    let ticks = |at| rest.split_whitespace().nth(at).and_then(|field| field.parse::<f64>().ok());
    (ticks(11).expect("the program's") + ticks(12).expect("the kernel's")) / TICKS_PER_SECOND
}

/// Memory that this process has, in bytes.
fn memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("it is listed");
    let kib = line.split_whitespace().nth(1).and_then(|field| field.parse::<u64>().ok());
    kib.expect("a number") * KIB
}

/// The share of one core that is in use while nobody asks for anything.
async fn idle(window: Duration) -> f64 {
    let (began, before) = (Instant::now(), processor());
    tokio::time::sleep(window).await;
    (processor() - before) / began.elapsed().as_secs_f64()
}

async fn split_into(client: &KvClient, regions: usize) {
    let admin = AdminClient::new(client.placement().clone());
    let keys: Vec<Bytes> = (1..regions).map(|n| format!("k{n:06}").into()).collect();
    for part in keys.chunks(SPLIT_KEYS) {
        let whole =
            client.placement().calls().region_by_key(part[0].clone()).await.expect("placement");
        let whole = whole.expect("a region").region.id;
        admin.split_region(whole, &SplitAt::Keys(part.to_vec())).await.expect("a split");
    }
    eventually("every store leads its share", MAX_WAIT, async || {
        // One response of placement does not hold many regions: this asks for all, page by page.
        let found = admin.regions().await;
        let mut led = BTreeMap::new();
        for leader in
            found.map_err(|error| error.to_string())?.iter().filter_map(|info| info.leader)
        {
            *led.entry(leader.store).or_insert(0) += 1;
        }
        let fair = |led: &usize| led * 10 >= regions / 3 * 8;
        if led.len() == 3 && led.values().all(fair) { Ok(()) } else { Err(format!("{led:?}")) }
    })
    .await;
}

/// What the stores say of themselves.
struct Stores(Vec<StoreAdmin<Channel>>);

impl Stores {
    async fn of(nodes: &[Node]) -> Self {
        let mut stores = Vec::new();
        for node in nodes {
            let address = format!("http://{}", node.address());
            stores.push(StoreAdmin::connect(address).await.expect("it listens"));
        }
        Stores(stores)
    }

    async fn details(&mut self) -> Vec<StoreDetailResponse> {
        let mut details = Vec::new();
        for store in &mut self.0 {
            let detail = store.store_detail(StoreDetailRequest {}).await;
            details.push(detail.expect("it responds").into_inner());
        }
        details
    }

    async fn all_quiescent(&mut self) {
        eventually("all regions are quiescent", MAX_WAIT, async || {
            let details = self.details().await;
            if details.iter().all(|store| store.resting_count == store.region_count) {
                Ok(())
            } else {
                Err(format!("{details:?}"))
            }
        })
        .await;
    }

    /// Waits until the stores lead so many regions together; how long that took.
    async fn lead(&mut self, regions: u32) -> Duration {
        /// A response visits every region.
        const POLL_INTERVAL: Duration = Duration::from_millis(100);
        let began = Instant::now();
        loop {
            let led: u32 = self.details().await.iter().map(|store| store.leader_count).sum();
            if led >= regions {
                return began.elapsed();
            }
            assert!(began.elapsed() < MAX_WAIT, "{led} of {regions} regions have a leader");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// How long requests took, by their keys.
type Waits = Arc<Mutex<BTreeMap<Bytes, Vec<Duration>>>>;

async fn use_region(client: KvClient, key: Bytes, waits: Waits) {
    loop {
        let began = Instant::now();
        client.put(key.clone(), "used").await.expect("a write");
        let written = began.elapsed();
        client.get(key.clone()).await.expect("a read");
        waits.lock().entry(key.clone()).or_default().extend([written, began.elapsed() - written]);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Of the requests for these keys since the last call, one in a hundred took longer.
fn slow(waits: &Waits, keys: &[Bytes]) -> Duration {
    let mut all = std::mem::take(&mut *waits.lock());
    let mut waits: Vec<Duration> =
        keys.iter().filter_map(|key| all.remove(key)).flatten().collect();
    waits.sort_unstable();
    *waits.get(waits.len() * 99 / 100).expect("there were some")
}

/// Loses a store, and measures what that costs the regions that it led, and all others.
async fn lose_a_store(cluster: &mut Cluster, window: Duration) {
    let client = cluster.client().await.expect("a client");
    // Placement is on the first.
    let lost = cluster.take_node(2);
    let store = lost.store_id().expect("it has a store");
    let mut others = Stores::of(cluster.nodes()).await;

    let is_led_by_others = |info: &RegionInfo| info.leader.is_some_and(|led| led.store != store);
    let found = AdminClient::new(client.placement().clone()).regions().await.expect("placement");
    let used = found.into_iter().filter(is_led_by_others);
    let used = used.map(|info| info.region.range.start().clone());
    let used: Vec<Bytes> = used.filter(|key| key.starts_with(b"k")).take(ACTIVE_REGIONS).collect();
    let (waits, mut clients) = (Waits::default(), JoinSet::new());
    for key in &used {
        clients.spawn(use_region(client.clone(), key.clone(), waits.clone()));
    }
    tokio::time::sleep(window / 10).await;
    waits.lock().clear();
    tokio::time::sleep(window).await;
    // Placement has spread the busy regions meanwhile. Those that it gave to the store are no others any more.
    let mut kept = Vec::new();
    for key in used {
        let info = client.placement().calls().region_by_key(key.clone()).await.expect("placement");
        kept.extend(info.filter(is_led_by_others).map(|_| key));
    }
    let usual = slow(&waits, &kept);

    let before = others.details().await;
    let regions = before[0].region_count;
    let led = regions - before.iter().map(|store| store.leader_count).sum::<u32>();
    // It ends without a word.
    let ending = tokio::task::spawn_blocking(move || drop(lost));
    let took = others.lead(regions).await;
    let meanwhile = slow(&waits, &kept);
    let after = others.details().await;
    let woken = before.iter().zip(&after).map(|(was, is)| is.woken_total - was.woken_total);
    let woken: Vec<u64> = woken.collect();
    println!(
        "a store that led {led} of {regions} regions was lost: all have a leader after {took:?}; of the \
         others' requests 99 % took {usual:?} before and {meanwhile:?} meanwhile; on the other stores \
         {woken:?} replicas woke"
    );
    ending.await.expect("no panic");
    assert!(clients.try_join_next().is_none(), "a request failed");
    assert!(led > 0, "it led its share");
    assert!(took <= LED_AGAIN_WITHIN, "{took:?}");
    assert!(meanwhile <= usual * 2 + MAX_JITTER, "{meanwhile:?}, and usually {usual:?}");
    // Nearer to those that had to than to all.
    let most = u64::from(led + regions) / 2;
    assert!(woken.iter().all(|woken| *woken <= most), "{woken:?} woke where {led} had to");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn regions_that_nobody_uses_cost_next_to_nothing_and_have_leaders_soon_after_a_loss() {
    in_own_process(async {
    let _alone = alone().await;
    let is_long = esker_testing::scale() > 1;
    let regions = esker_testing::scaled(REGIONS);
    let window = if is_long { WINDOW.1 } else { WINDOW.0 };
    let folder = tempfile::tempdir().expect("a folder");
    let data_dir = Some(folder.path().to_owned());
    // A cluster for tests checks its regions more often than others do.
    let schedule_interval_ms = is_long.then_some(500);
    let settings = NodeSettings { schedule_interval_ms, ..NodeSettings::default() };
    let options = ClusterOptions { data_dir, settings, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await.expect("a cluster");
    let client = cluster.local_client().await.expect("a client");
    let mut stores = Stores::of(cluster.nodes()).await;
    client.put("k000000", "v").await.expect("a write");
    stores.all_quiescent().await;
    let (few, before) = (idle(window).await, memory());
    split_into(&client, regions).await;
    stores.all_quiescent().await;
    if is_long {
        tokio::time::sleep(QUIESCENCE_REPORT_TIME).await;
    }
    let many = idle(window).await;
    let each = memory().saturating_sub(before) / (3 * regions as u64);
    println!(
        "1 region: {:.1} % of a core; {regions} regions: {:.1} %, and {each} bytes for each replica",
        few * 100.0,
        many * 100.0,
    );
    // From the first transaction on, each store closes a timestamp for all its regions every second.
    TxnClient::new(client.clone()).put("versioned", "v").await.expect("a transaction");
    stores.all_quiescent().await;
    if is_long {
        tokio::time::sleep(QUIESCENCE_REPORT_TIME).await;
    }
    let closing = idle(window).await;
    println!("while timestamps are closed: {:.1} % of a core", closing * 100.0);
    // The first time the client looks up the regions. They stay quiescent.
    let reads = regions.min(1_000);
    for round in ["first", "second"] {
        let began = Instant::now();
        for number in 0..reads {
            client.get(format!("k{number:06}")).await.expect("a read");
        }
        println!("the {round} read of a region took {:?}", began.elapsed() / reads as u32);
    }
    lose_a_store(&mut cluster, window).await;
    cluster.stop().await;
    let many = many.max(closing);
    assert!(many < few + 0.05, "{regions} idle regions take {:.1} % of a core", many * 100.0);
    })
    .await;
}
