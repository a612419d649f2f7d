//! A rollback of stores whose logs this release has flushed.

use std::path::Path;

use bytes::Bytes;
use rocksdb::{DB, IteratorMode, Options, ReadOptions};

use super::{command, previous_release};
use crate::common::alone;
use crate::common::cluster::{Cluster, Nodes, REPLICAS};
use crate::common::process::{ESKER, MAX_WAIT};

/// Entries are truncated while the log fills its next memtable of 32 MiB.
const SETTINGS: &str = "log-mib = 512\nwrite-buffer-mib = 4\nlog-gc-interval-ms = 100\n";
const BATCH_PAIRS: u32 = 50;
const ROUND_PAIRS: u32 = 120_000;
const MAX_ROUNDS: u32 = 4;

fn pair(number: u32) -> (Bytes, Bytes) {
    (format!("pair/{number:08}").into(), number.to_be_bytes().repeat(250).into())
}

/// Whether a stopped node's log has a truncated entry that a flush has emptied.
fn has_emptied_entry(data_dir: &Path) -> bool {
    const ENTRY_KIND: u8 = 3;
    let log = DB::open_for_read_only(&Options::default(), data_dir.join("store/log"), false);
    let log = log.expect("the log opens");
    let mut options = ReadOptions::default();
    #[expect(deprecated, reason = "nothing else shows what lies under a range deletion")]
    options.set_ignore_range_deletions(true);
    let mut pairs = log.iterator_opt(IteratorMode::Start, options).map(Result::unwrap);
    pairs.any(|(key, value)| key[0] == ENTRY_KIND && value.is_empty())
}

async fn start(cluster: &mut Cluster, binary: &Path) {
    cluster.nodes.iter_mut().for_each(|node| node.binary = binary.to_owned());
    cluster.nodes.start_all();
    for node in cluster.nodes.iter_mut() {
        node.ready().await;
    }
    cluster.operator.whole(REPLICAS, MAX_WAIT).await;
}

async fn kill(cluster: &mut Cluster) {
    for node in cluster.nodes.iter_mut() {
        node.kill().await;
    }
}

async fn write_round(cluster: &Cluster, written: &mut u32) {
    for first in (*written..*written + ROUND_PAIRS).step_by(BATCH_PAIRS as usize) {
        let pairs = (first..first + BATCH_PAIRS).map(pair);
        cluster.operator.kv().batch_put(pairs).await.expect("a write");
    }
    *written += ROUND_PAIRS;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_previous_release_has_every_write_of_killed_stores_with_flushed_logs() {
    let _alone = alone().await;
    let old = previous_release().await;
    let mut nodes = Nodes::new(3, 3).with_settings(SETTINGS);
    nodes.iter_mut().for_each(|node| node.binary = old.clone());
    let mut cluster = Cluster::of(nodes).await;
    command(&cluster.nodes, "cluster-version hold").await;
    kill(&mut cluster).await;

    let mut written = 0;
    while !cluster.nodes.iter().any(|node| has_emptied_entry(&node.data_dir)) {
        assert!(written < MAX_ROUNDS * ROUND_PAIRS, "no flush has emptied an entry");
        start(&mut cluster, Path::new(ESKER)).await;
        write_round(&cluster, &mut written).await;
        kill(&mut cluster).await;
    }
    assert!(written > 0, "the previous release empties no entry");

    // These writes make it flush its log too.
    start(&mut cluster, &old).await;
    write_round(&cluster, &mut written).await;
    let read = cluster.operator.kv().scan("pair/", "pair0", u32::MAX).await.expect("a scan");
    assert!(read.into_iter().eq((0..written).map(pair)), "the pairs differ from those written");
    assert_eq!(cluster.operator.replicas_are_equal(REPLICAS, MAX_WAIT).await, u64::from(written));
}
