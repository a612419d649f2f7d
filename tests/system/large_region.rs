//! A large region that is written to at full speed. While a store is down, no log outgrows its quota. And a
//! store that is empty gets its replica although the writes go on.
#![cfg(target_os = "linux")]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, Node, Nodes};
use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;
use crate::common::{alone, eventually, taken};
use bytes::Bytes;
use esker_client::{KvClient, RegionInfo};
use esker_model::Role;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

const MIB: u64 = 1 << 20;
const NODES: usize = 3;

/// The size of the region at scale 1. A run takes five times the region's size under `TMPDIR`.
const REGION_BYTES: u64 = 128 * MIB;

/// From this size of the region on (`ESKER_TEST_SCALE=8`), the nodes have their default settings.
const DEFAULT_SETTINGS_FROM_BYTES: u64 = 1_024 * MIB;

const WRITERS: u64 = 16;
const VALUE_BYTES: usize = 128 << 10;

/// The time between two checks of what the logs take, and between two requests to another region.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The longest that a request to another region may take.
const MAX_LATENCY: Duration = Duration::from_secs(5);

/// What a log may grow by until its store checks it again.
const LOG_GROWTH_PER_CHECK_BYTES: u64 = 64 * MIB;

/// The region is never split.
const SETTINGS: &str = "region-mib = 1048576\nregion-max-mib = 1048576\n\
                        hot-region-requests = 1000000000\nmerge-below-mib = 0\n";

/// With these, a little is much.
const SMALL_SETTINGS: &str =
    "memory-mib = 512\nlog-mib = 64\nlog-gc-interval-ms = 200\nsnapshot-rate-mib = 32\n";

struct Scale {
    region: u64,
    settings: String,
    /// What a node may take in memory, and its logs on the disk.
    memory: u64,
    log: u64,
}

impl Scale {
    fn chosen() -> Scale {
        let region = REGION_BYTES * esker_testing::scale();
        if region >= DEFAULT_SETTINGS_FROM_BYTES {
            Scale { region, settings: SETTINGS.to_owned(), memory: 2_048 * MIB, log: 2_048 * MIB }
        } else {
            let settings = format!("{SETTINGS}{SMALL_SETTINGS}");
            Scale { region, settings, memory: 512 * MIB, log: 64 * MIB }
        }
    }

    /// How often every key is written while the store is down: enough to fill the log twice.
    fn passes(&self) -> u64 {
        (2 * self.log).div_ceil(self.region)
    }

    /// How long a new replica may take.
    fn max_wait(&self) -> Duration {
        MAX_WAIT + Duration::from_secs(self.region / (20 * MIB))
    }
}

/// Writes its own keys in their order, again and again.
struct Writer {
    kv: KvClient,
    /// Values are parts of this, and do not get smaller when they are compressed.
    noise: Bytes,
    number: u64,
    keys: u64,
    writes: u64,
}

impl Writer {
    fn all(kv: &KvClient, region: u64) -> Vec<Writer> {
        let mut noise = vec![0_u8; 4 * VALUE_BYTES];
        rand::fill(&mut noise[..]);
        let noise = Bytes::from(noise);
        let keys = region / VALUE_BYTES as u64 / WRITERS;
        let writer =
            |number| Writer { kv: kv.clone(), noise: noise.clone(), number, keys, writes: 0 };
        (0..WRITERS).map(writer).collect()
    }

    /// The key and the value of one of its writes.
    fn pair(&self, write: u64) -> (Bytes, Bytes) {
        let key = format!("large/{:02}/{:08}", self.number, write % self.keys);
        let begin = (write * 7_919 + self.number * 104_729) as usize % (3 * VALUE_BYTES);
        (key.into(), self.noise.slice(begin..begin + VALUE_BYTES))
    }

    async fn write_while(mut self, goes_on: impl Fn(&Writer) -> bool) -> Writer {
        while goes_on(&self) {
            let (key, value) = self.pair(self.writes);
            self.kv.put(key, value).await.expect("the region takes writes all the time");
            self.writes += 1;
        }
        self
    }

    /// Every key has the value that was written last.
    async fn finds_all(&self) {
        for write in self.writes - self.keys..self.writes {
            let (key, value) = self.pair(write);
            let found = self.kv.get(key.clone()).await.expect("a read");
            assert!(found == Some(value), "write {write} is lost: {key:?}");
        }
    }
}

/// Samples continuously what the logs take, and how long the requests to another region take.
#[derive(Default)]
struct Watch {
    log: AtomicU64,
    longest: Mutex<Duration>,
}

impl Watch {
    async fn logs(self: Arc<Self>, folders: Vec<PathBuf>) {
        loop {
            let most = folders.iter().map(|folder| taken(folder)).max();
            self.log.fetch_max(most.unwrap_or_default(), Ordering::Relaxed);
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn small_requests(self: Arc<Self>, kv: KvClient) {
        for number in 0_u64.. {
            let began = Instant::now();
            let value = Bytes::from(number.to_string());
            kv.put("small", value.clone()).await.expect("a small write");
            assert_eq!(kv.get("small").await.expect("a small read"), Some(value));
            {
                let mut longest = self.longest.lock();
                *longest = longest.max(began.elapsed());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn say(&self, what: &str, took: Duration, nodes: &[Node]) {
        let memory = nodes.iter().map(|node| node.process().memory().1 / MIB);
        println!(
            "{what} took {took:.1?}. A log took {} MiB at most, a request to another region {:.1?}, and the \
             nodes {:?} MiB of memory",
            self.log.load(Ordering::Relaxed) / MIB,
            *self.longest.lock(),
            memory.collect::<Vec<_>>(),
        );
    }
}

async fn large_region(operator: &Operator) -> Result<RegionInfo, String> {
    let found = operator.placement().calls().region_by_key("large/".into()).await;
    found.map_err(|error| error.to_string())?.ok_or_else(|| "no region".to_owned())
}

/// Waits until the store has a voter that has caught up, and the region no other replicas than it should.
/// Returns about how many bytes the snapshot had of which its leader spoke.
async fn filled(operator: &Operator, store: u64, within: Duration) -> u64 {
    let mut total = 0;
    eventually("the new store has its replica", within, async || {
        let region = large_region(operator).await?;
        let leader = region.leader.ok_or("no leader")?;
        let detail = operator.replica(region.region.id.0, leader.store.0, false).await?;
        let snapshots = detail.progress.iter().map(|peer| peer.snapshot_total);
        total = snapshots.fold(total, u64::max);
        let peers = &region.region.peers;
        let is_there = peers.iter().any(|peer| peer.store.0 == store && peer.role == Role::Voter);
        if is_there && peers.len() == NODES && region.pending.is_empty() {
            Ok(())
        } else {
            Err(format!("{region:?}, {:?}", detail.progress))
        }
    })
    .await;
    total
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_large_region_gets_a_new_replica_under_full_load_and_no_log_outgrows_its_quota() {
    let _alone = alone().await;
    let scale = Scale::chosen();
    let Cluster { mut nodes, operator, .. } =
        Cluster::of(Nodes::new(NODES, 1).with_settings(&scale.settings)).await;
    operator.split(vec!["small".into()], NODES, MAX_WAIT).await;
    let kv = operator.kv().clone();
    let lost = NODES - 1;
    nodes[lost].kill().await;
    for key in ["large/", "small"] {
        kv.put(key, "value").await.expect("another store leads");
    }
    nodes[..lost].iter().for_each(|node| node.process().forget_peak());
    let watch = Arc::new(Watch::default());
    let mut watching = JoinSet::new();
    let logs = nodes.iter().map(|node| node.data_dir.join("store/log")).collect();
    watching.spawn(watch.clone().logs(logs));
    watching.spawn(watch.clone().small_requests(kv.clone()));

    let passes = scale.passes();
    let began = Instant::now();
    let writers = Writer::all(&kv, scale.region).into_iter();
    let writing =
        writers.map(|writer| writer.write_while(|writer| writer.writes < passes * writer.keys));
    let writers = join_all(writing).await;
    let what = format!("writing {} MiB with a store down", passes * scale.region / MIB);
    watch.say(&what, began.elapsed(), &nodes[..lost]);

    std::fs::remove_dir_all(nodes[lost].data_dir.join("store")).expect("a folder");
    nodes[lost].start_with(&["--replace"]);
    nodes[lost].ready().await;
    let store = operator.store_at(&nodes[lost].address).await;
    let began = Instant::now();
    let is_over = AtomicBool::new(false);
    let writers = writers.into_iter();
    let writing = writers.map(|writer| writer.write_while(|_| !is_over.load(Ordering::Relaxed)));
    let filling = async {
        let total = filled(&operator, store, scale.max_wait()).await;
        is_over.store(true, Ordering::Relaxed);
        total
    };
    let (writers, total) = tokio::join!(join_all(writing), filling);
    let written: u64 = writers.iter().map(|writer| writer.writes - passes * writer.keys).sum();
    let mib = written * VALUE_BYTES as u64 / MIB;
    watch.say(&format!("a new replica, while {mib} MiB were written,"), began.elapsed(), &nodes);
    assert!(total > 0, "the leader did not say that it sends a snapshot");
    assert!(written > 0, "nothing was written");

    // The new replica has everything.
    eventually("the new replica leads", MAX_WAIT, async || {
        let region = large_region(&operator).await?;
        if region.leader.is_some_and(|leader| leader.store.0 == store) {
            return Ok(());
        }
        operator.transfer_leader(&region, store).await?;
        Err(format!("{region:?}"))
    })
    .await;
    join_all(writers.iter().map(Writer::finds_all)).await;

    assert!(watching.try_join_next().is_none(), "a request to another region failed");
    let (log, longest) = (watch.log.load(Ordering::Relaxed), *watch.longest.lock());
    // When a log is rewritten, it is there twice for a moment.
    assert!(log <= 2 * scale.log + LOG_GROWTH_PER_CHECK_BYTES, "a log took {} MiB", log / MIB);
    assert!(longest <= MAX_LATENCY, "a request to another region took {longest:?}");
    for node in nodes.iter_mut() {
        let (_, peak) = node.process().memory();
        assert!(peak <= scale.memory / 4 * 5, "{} MiB of memory", peak / MIB);
        node.assert_running();
    }
}
