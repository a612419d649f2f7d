//! Tests of the consistency check: a command finds a diverged replica, and placement replaces it.

use std::path::Path;

use crate::common::cluster::Cluster;
use crate::common::eventually;
use crate::common::http::fetch;
use crate::common::process::{Finished, MAX_WAIT, run};
use esker_engine::{Cf, EngineOptions, KvBatch, KvEngine};
use serde_json::Value;

const NODES: usize = 3;
const VALUE: &[u8] = b"kept";

/// Takes one of the pairs from a store that does not run.
fn lose_a_pair(kv: &Path) {
    let kv = KvEngine::open(kv, &EngineOptions::default()).expect("nobody uses it");
    let mut pairs = kv.snapshot().iter(Cf::Default, b"", None);
    pairs.seek_to_first();
    let is_ours = |value: &[u8]| value.windows(VALUE.len()).any(|part| part == VALUE);
    while pairs.valid().expect("it can be read") && !is_ours(pairs.value()) {
        pairs.next();
    }
    let mut batch = KvBatch::new();
    batch.delete(Cf::Default, pairs.key());
    kv.write(&batch).expect("it is written");
    kv.persist().expect("it is durable");
}

/// What was found on each store, in their order.
fn findings(checked: &Finished) -> Vec<(u64, String)> {
    let found: Value = serde_json::from_str(&checked.output).expect("it is JSON");
    let replicas = found["replicas"].as_array().expect("a list").iter();
    let mut found: Vec<_> = replicas
        .map(|replica| {
            let store = replica["store"].as_u64().expect("a store");
            (store, replica["found"].as_str().expect("a finding").to_owned())
        })
        .collect();
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lost_a_pair_is_named_by_the_command_and_replaced() {
    let Cluster { mut nodes, operator, stores } = Cluster::start(NODES).await;
    let first = nodes[0].address.clone();
    let region = operator.whole(NODES, MAX_WAIT).await.remove(0).region;
    for number in 0..20 {
        operator.kv().put(format!("key-{number}"), VALUE).await.expect("a write");
    }
    let id = region.id.to_string();
    let check = async || run(&["region", "check", &id, "--json", "--placement", &first]).await;
    let checked = check().await;
    assert!(checked.status.success(), "{checked:?}");
    assert!(findings(&checked).iter().all(|(_, found)| found == "same"), "{checked:?}");

    // The last node has no placement member, and is stopped so that all of its data is on the disk.
    let victim = stores[NODES - 1];
    let before = region.peers.iter().find(|peer| peer.store.0 == victim).expect("a replica").id;
    nodes[NODES - 1].terminate().await;
    lose_a_pair(&nodes[NODES - 1].data_dir.join("store/kv"));
    nodes[NODES - 1].start();
    // Only the first check can name it. If the leader has not heard of the replica again, that check ends without
    // it, and its checksum has it replaced all the same when it comes. Placement may not know that it was away.
    operator.kv().put("afterwards", "anything").await.expect("a write");
    eventually("the leader hears of all replicas", MAX_WAIT, async || {
        let leader = operator.whole(NODES, MAX_WAIT).await.remove(0).leader.ok_or("no leader")?;
        let known = operator.replica(region.id.0, leader.store.0, false).await?;
        let follow = known.progress.iter().filter(|peer| peer.match_index == known.last_index);
        if follow.count() == NODES { Ok(()) } else { Err(format!("{known:?}")) }
    })
    .await;
    let checked = check().await;
    assert!(checked.errors.contains("is corrupt on"), "{checked:?}");
    assert_eq!(checked.status.code(), Some(1), "{checked:?}");
    assert!(checked.errors.contains(&format!("store {victim}:")), "{checked:?}");
    for (store, found) in findings(&checked) {
        assert_eq!(found, if store == victim { "damaged" } else { "same" }, "{checked:?}");
    }
    let metrics = fetch(&first, "/metrics").await;
    assert!(metrics.contains("esker_region_replicas_damaged_total{"), "{metrics}");

    // There is no other store for the new replica.
    eventually("a new replica is there, and equal", MAX_WAIT, async || {
        let region = operator.whole(NODES, MAX_WAIT).await.remove(0).region;
        let is_new = region.peers.iter().all(|peer| peer.id != before);
        let checked = check().await;
        if is_new && checked.status.success() {
            Ok(())
        } else {
            Err(format!("{region:?}: {checked:?}"))
        }
    })
    .await;
}
