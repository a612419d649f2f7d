//! A WAL that has lost synced writes, or ends in a torn one.

use std::time::Duration;

use super::*;

/// The newest WAL file of a node's `store` or `placement` directory.
fn wal(machines: &Machines, node: usize, part: &str) -> PathBuf {
    let files = fs::read_dir(machines.folder(node).join(part).join("log")).expect("a folder");
    let files = files.map(|entry| entry.expect("an entry").path());
    files.filter(|file| file.extension().is_some_and(|it| it == "log")).max().expect("a WAL")
}

fn rewrite(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut data = fs::read(file).expect("a file");
    change(&mut data);
    fs::write(file, data).expect("a file");
}

async fn logs(machines: &Machines, node: usize, words: &str) {
    eventually(words, PATIENCE, async || {
        let log = machines.running[node].as_ref().map(Process::log).unwrap_or_default();
        log.contains(words).then_some(()).ok_or(log)
    })
    .await;
}

/// Only the first two of three nodes have some writes. The first loses them by `damage`, and returns
/// together with the third, before the second does.
async fn rejoins_without_outvoting_the_last_copy(flush_first: bool, damage: fn(&Path)) {
    let mut machines = Machines::new(3, 3);
    // The log's memtable has 4 MiB then.
    let config = machines.root.path().join("esker.toml");
    fs::write(&config, "log-mib = 64\n").expect("a file");
    let config = ["--config", config.to_str().expect("a plain name")];
    for node in 0..3 {
        machines.running[node] = Some(machines.process(node, &config));
    }
    let operator = Operator::connect(&machines.join).await;
    operator.whole(3, PATIENCE).await;
    let old = operator.store_at(&machines.addresses[0]).await;
    if flush_first {
        let first = wal(&machines, 0, "store");
        eventually("the log is flushed", PATIENCE, async || {
            operator.kv().put("filler", vec![7; 1 << 20]).await.expect("a write");
            (!first.exists()).then_some(()).ok_or_else(|| format!("{first:?} is there"))
        })
        .await;
    }
    machines.kill(2).await;
    let keys = put(&operator, "key", 100).await;
    machines.kill(0).await;
    machines.kill(1).await;
    let file = wal(&machines, 0, "store");
    damage(&file);
    let damaged = fs::read(&file).ok();

    machines.start(0);
    machines.start(2);
    logs(&machines, 0, "has lost synced writes").await;
    // The finding outlives the process.
    machines.kill(0).await;
    machines.start(0);
    logs(&machines, 0, "keeps its data and waits to rejoin").await;
    let operator = Operator::connect(&machines.join).await;
    let impatient = operator.kv().clone().with_deadline(Duration::from_secs(4));
    let read = impatient.get(keys[keys.len() - 1].clone()).await;
    assert!(read.is_err(), "a leader was elected without the writes: {read:?}");
    assert!(fs::read(&file).ok() == damaged, "the log was changed while it may be needed");

    machines.start(1);
    let first = machines.running[0].as_mut().expect("it runs");
    let ready = first.line_after("ready: node at ").await;
    let new = operator.store_at(&machines.addresses[0]).await;
    assert!(new != old && ready.ends_with(&format!("store {new}")), "{ready}");
    eventually("the new store has taken the old one's place", PATIENCE, async || {
        let regions = operator.whole(3, PATIENCE).await;
        let mut peers = regions.iter().flat_map(|info| &info.region.peers);
        peers.all(|peer| peer.store.0 != old).then_some(()).ok_or_else(|| format!("{regions:?}"))
    })
    .await;
    // It votes again: the cluster goes on without the node that had the last copy.
    machines.kill(1).await;
    all_there(&operator, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_half_of_its_wal_does_not_vote_until_it_has_caught_up() {
    let halve = |file: &Path| rewrite(file, |data| data.truncate(data.len() / 2));
    rejoins_without_outvoting_the_last_copy(false, halve).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_without_its_wal_does_not_vote_until_it_has_caught_up() {
    rejoins_without_outvoting_the_last_copy(true, |file| fs::remove_file(file).expect("a file"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_node_refuses_a_corrupt_wal_and_drops_a_torn_tail() {
    let (mut machines, operator) = Machines::all_started(1, 1).await;
    operator.whole(1, PATIENCE).await;
    let keys = put(&operator, "key", 20).await;
    machines.kill(0).await;
    for (part, advice) in [("store", "the only one"), ("placement", "esker placement replace")] {
        let file = wal(&machines, 0, part);
        let whole = fs::read(&file).expect("a file");
        // The length of the third record now reaches beyond the end of the file.
        rewrite(&file, |data| {
            let next =
                |at: usize| at + 7 + usize::from(u16::from_le_bytes([data[at + 4], data[at + 5]]));
            let third = next(next(0));
            data[third + 5] ^= 0x40;
        });
        let line = machines.refusal(0, &[]).await;
        assert!(line.contains("has lost synced writes") && line.contains(advice), "{line}");
        fs::write(&file, whole).expect("a file");
    }
    for part in ["store", "placement"] {
        // The header of a record of 600 bytes, of which 88 were written.
        let torn = [&[0x12, 0x34, 0x56, 0x78, 0x58, 0x02, 1][..], &[1; 88], &[0; 512]].concat();
        rewrite(&wal(&machines, 0, part), |data| data.extend(torn));
    }
    machines.start(0);
    all_there(&Operator::connect(&machines.join).await, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_the_only_replica_of_a_region_keeps_its_data_and_refuses() {
    let mut machines = Machines::new(3, 1);
    machines.running[0] = Some(machines.process(0, &["--roles", "placement"]));
    machines.start(1);
    let operator = Operator::connect(&machines.join).await;
    operator.whole(1, PATIENCE).await;
    let keys = put(&operator, "key", 5).await;
    machines.kill(1).await;
    machines.start(2);
    stores_are(&operator, 2).await;
    let file = wal(&machines, 1, "store");
    let whole = fs::read(&file).expect("a file");
    rewrite(&file, |data| data.truncate(data.len() / 2));
    let line = machines.refusal(1, &[]).await;
    assert!(line.contains("no quorum without") && line.contains("esker region recover"), "{line}");
    fs::write(&file, whole).expect("a file");
    machines.start(1);
    all_there(&operator, &keys).await;
}
