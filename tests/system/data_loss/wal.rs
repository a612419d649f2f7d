//! A WAL that has lost synced writes, or ends in a torn one.

use std::time::Duration;

use super::*;

/// The newest WAL file of a node's `store` or `placement` directory.
fn wal(nodes: &Nodes, node: usize, part: &str) -> PathBuf {
    let files = fs::read_dir(nodes[node].data_dir.join(part).join("log")).expect("a folder");
    let files = files.map(|entry| entry.expect("an entry").path());
    files.filter(|file| file.extension().is_some_and(|it| it == "log")).max().expect("a WAL")
}

/// Changes the records of a WAL, and drops its padding.
fn rewrite(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut data = fs::read(file).expect("a file");
    let records = esker_engine::wal_bytes(&fs::File::open(file).expect("a file"), 0);
    data.truncate(records.expect("its length") as usize);
    change(&mut data);
    fs::write(file, data).expect("a file");
}

async fn logs(nodes: &Nodes, node: usize, words: &str) {
    eventually(words, MAX_WAIT, async || {
        let log = nodes[node].process().log();
        log.contains(words).then_some(()).ok_or(log)
    })
    .await;
}

/// Only the first two of three nodes have some writes. The first loses them by `corrupt`, and returns
/// together with the third, before the second does.
async fn rejoins_without_outvoting_the_last_copy(flush_first: bool, corrupt: fn(&Path)) {
    let mut nodes = Nodes::new(3, 3);
    // The log's memtable has 4 MiB then.
    let config = nodes.root().join("esker.toml");
    fs::write(&config, "log-mib = 64\n").expect("a file");
    let config = ["--config", config.to_str().expect("a plain name")];
    for node in nodes.iter_mut() {
        node.start_with(&config);
    }
    let operator = nodes.connect().await;
    operator.whole(3, MAX_WAIT).await;
    let old = operator.store_at(&nodes[0].address).await;
    if flush_first {
        let first = wal(&nodes, 0, "store");
        eventually("the log is flushed", MAX_WAIT, async || {
            operator.kv().put("filler", vec![7; 1 << 20]).await.expect("a write");
            (!first.exists()).then_some(()).ok_or_else(|| format!("{first:?} is there"))
        })
        .await;
    }
    nodes[2].kill().await;
    let keys = put(&operator, "key", 100).await;
    nodes[0].kill().await;
    nodes[1].kill().await;
    let file = wal(&nodes, 0, "store");
    corrupt(&file);
    let corrupted = fs::read(&file).ok();

    nodes[0].start();
    nodes[2].start();
    logs(&nodes, 0, "has lost synced writes").await;
    // The finding outlives the process.
    nodes[0].kill().await;
    nodes[0].start();
    logs(&nodes, 0, "keeps its data and waits to rejoin").await;
    let operator = nodes.connect().await;
    let impatient = operator.kv().clone().with_deadline(Duration::from_secs(4));
    let read = impatient.get(keys[keys.len() - 1].clone()).await;
    assert!(read.is_err(), "a leader was elected without the writes: {read:?}");
    assert!(fs::read(&file).ok() == corrupted, "the log was changed while it may be needed");

    nodes[1].start();
    let first = nodes[0].process_mut();
    let ready = first.line_after("ready: node at ").await;
    let new = operator.store_at(&nodes[0].address).await;
    assert!(new != old && ready.ends_with(&format!("store {new}")), "{ready}");
    eventually("the new store has taken the old one's place", MAX_WAIT, async || {
        let regions = operator.whole(3, MAX_WAIT).await;
        let mut peers = regions.iter().flat_map(|info| &info.region.peers);
        peers.all(|peer| peer.store.0 != old).then_some(()).ok_or_else(|| format!("{regions:?}"))
    })
    .await;
    // It votes again: the cluster goes on without the node that had the last copy.
    nodes[1].kill().await;
    all_there(&operator, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_half_of_its_wal_does_not_vote_until_it_has_caught_up() {
    let truncate_half = |file: &Path| rewrite(file, |data| data.truncate(data.len() / 2));
    rejoins_without_outvoting_the_last_copy(false, truncate_half).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_without_its_wal_does_not_vote_until_it_has_caught_up() {
    rejoins_without_outvoting_the_last_copy(true, |file| fs::remove_file(file).expect("a file"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_node_refuses_a_corrupt_wal_and_drops_a_torn_tail() {
    let (mut nodes, operator) = start(1, 1).await;
    operator.whole(1, MAX_WAIT).await;
    let keys = put(&operator, "key", 20).await;
    nodes[0].kill().await;
    for (part, advice) in [("store", "the only one"), ("placement", "esker placement replace")] {
        let file = wal(&nodes, 0, part);
        let whole = fs::read(&file).expect("a file");
        // The length of the third record now reaches beyond the end of the file.
        rewrite(&file, |data| {
            let next =
                |at: usize| at + 11 + usize::from(u16::from_le_bytes([data[at + 4], data[at + 5]]));
            let third = next(next(0));
            data[third + 5] ^= 0x40;
        });
        let line = refusal(&nodes[0], &[]).await;
        assert!(line.contains("has lost synced writes") && line.contains(advice), "{line}");
        fs::write(&file, whole).expect("a file");
    }
    for part in ["store", "placement"] {
        // The header of a record of 600 bytes, of which 88 were written.
        let torn = |number: &[u8]| {
            [&[0x12, 0x34, 0x56, 0x78, 0x58, 0x02, 5], number, &[1; 88], &[0; 512]].concat()
        };
        rewrite(&wal(&nodes, 0, part), |data| data.extend(torn(&data[7..11])));
    }
    nodes[0].start();
    all_there(&nodes.connect().await, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_node_that_is_killed_on_a_recycled_wal_has_every_write() {
    let mut nodes = Nodes::new(1, 1);
    // The log's memtable has 4 MiB then.
    let config = nodes.root().join("esker.toml");
    fs::write(&config, "log-mib = 64\n").expect("a file");
    let mut keys = Vec::new();
    // The first start has a new log, and the second one that can no longer be rolled back.
    for life in ["first", "second"] {
        nodes[0].start_with(&["--config", config.to_str().expect("a plain name")]);
        let operator = nodes.connect().await;
        operator.whole(1, MAX_WAIT).await;
        eventually("a WAL has a stale end", MAX_WAIT, async || {
            operator.kv().put("filler", vec![7; 512 << 10]).await.expect("a write");
            let data = fs::read(wal(&nodes, 0, "store")).map_err(|error| error.to_string())?;
            let is_recyclable = |block: &&[u8]| block.get(6).is_some_and(|kind| *kind >= 5);
            let blocks = data.chunks(32 << 10).filter(is_recyclable);
            let blocks = blocks.filter(|block| block.get(7..11) != data.get(7..11)).count();
            (blocks > 32).then_some(()).ok_or(format!("{blocks} blocks are stale"))
        })
        .await;
        keys.extend(put(&operator, life, 20).await);
        nodes[0].kill().await;
    }
    nodes[0].start();
    all_there(&nodes.connect().await, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_the_only_replica_of_a_region_keeps_its_data_and_refuses() {
    let mut nodes = Nodes::new(3, 1);
    nodes[0].start_with(&["--roles", "placement"]);
    nodes[1].start();
    let operator = nodes.connect().await;
    operator.whole(1, MAX_WAIT).await;
    let keys = put(&operator, "key", 5).await;
    nodes[1].kill().await;
    nodes[2].start();
    stores_are(&operator, 2).await;
    let file = wal(&nodes, 1, "store");
    let whole = fs::read(&file).expect("a file");
    rewrite(&file, |data| data.truncate(data.len() / 2));
    let line = refusal(&nodes[1], &[]).await;
    assert!(line.contains("no quorum without") && line.contains("esker region recover"), "{line}");
    fs::write(&file, whole).expect("a file");
    nodes[1].start();
    all_there(&operator, &keys).await;
}
