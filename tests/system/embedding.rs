//! Nodes and clusters inside this process, on real disks and sockets.

mod failure;
mod faults;
mod restart;

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use crate::common::operator::Operator;
use crate::common::{eventually, in_own_process};
use esker::{Cluster, ClusterOptions, KvClient, Node, NodeSettings, Roles};
use esker_model::KeyRange;
use futures_util::FutureExt;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::task::JoinSet;

const MAX_WAIT: Duration = Duration::from_secs(60);

/// Installs the metrics recorder of this process. It must precede the first node, because the node
/// fetches a recorder only once.
fn record_metrics() -> PrometheusHandle {
    PrometheusBuilder::new().install_recorder().expect("the only recorder")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nodes_own_client_needs_no_socket_and_its_data_outlives_it() {
    in_own_process(async {
        let metrics = record_metrics();
        // Both ends of every batched request that passes a socket count it.
        let counts = || {
            let text = metrics.render();
            let line =
                text.lines().find(|line| line.starts_with("esker_client_batch_requests_count"));
            line.map(str::to_owned)
        };
        let before = counts();
        let folder = tempfile::tempdir().expect("a folder");
        let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
        let client = node.client().await.expect("a client");
        for n in 0..100 {
            client.put(format!("k{n:02}"), format!("v{n}")).await.expect("a write");
        }
        let found = client.scan("k", "l", 1000).await.expect("a scan");
        assert_eq!(found.len(), 100);
        let passed_a_socket = || counts() != before;
        assert!(!passed_a_socket(), "a local request went through a socket");
        let remote = KvClient::new(node.placement().clone(), []);
        assert_eq!(remote.get("k07").await.expect("a read").as_deref(), Some(&b"v7"[..]));
        assert!(passed_a_socket(), "the count counts nothing");
        node.stop().await;

        let node = Node::builder().data_dir(folder.path()).start().await.expect("the node again");
        let client = node.client().await.expect("a client");
        assert_eq!(client.get("k42").await.expect("a read").as_deref(), Some(&b"v42"[..]));
        node.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_missed_more_than_the_log_keeps_comes_back_by_snapshot() {
    let settings = NodeSettings {
        log_gc_threshold: 20,
        log_gc_max_lag: 40,
        log_gc_interval_ms: 100,
        // The log keeps what a crash could take from the data.
        flush_after_ms: 1_000,
        ..NodeSettings::default()
    };
    let folder = tempfile::tempdir().expect("a folder");
    let options = ClusterOptions {
        data_dir: Some(folder.path().to_owned()),
        settings: settings.clone(),
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start(options).await.expect("a cluster");
    let client = cluster.client().await.expect("a client");
    let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
    client.put("kept", "from before").await.expect("a write");
    let away = cluster.take_node(2);
    let (address, store) = (away.address().to_owned(), away.store_id().expect("a store"));
    away.stop().await;

    // Some megabytes, in more entries than a leader keeps for a store that is
    // away.
    let value = vec![b'x'; 64 << 10];
    for n in 0..120 {
        client.put(format!("k{n:03}"), value.clone()).await.expect("a write");
    }
    eventually("the leader has forgotten what the store needs", MAX_WAIT, async || {
        let found = operator.placement().calls().region_by_key("k000".into()).await;
        let region = found.map_err(|error| error.to_string())?.ok_or("no region")?;
        let leader = region.leader.ok_or("no leader")?;
        let detail = operator.replica(region.region.id.0, leader.store.0, false).await?;
        let behind = detail.progress.iter().find(|p| p.peer.is_some_and(|p| p.store_id == store.0));
        match behind {
            Some(progress) if progress.match_index + 1 < detail.first_index => Ok(()),
            other => Err(format!("the log begins at {}, {other:?}", detail.first_index)),
        }
    })
    .await;

    let again = Node::builder()
        .data_dir(folder.path().join("node-3"))
        .listen(address)
        .join([cluster.placement_address()])
        .roles(Roles { placement: false, store: true })
        .settings(settings)
        .start()
        .await
        .expect("the node again");
    assert_eq!(operator.replicas_are_equal(3, MAX_WAIT).await, 121);
    again.stop().await;
    cluster.stop().await;
}

/// The bytes that a directory takes on the disk, preallocated ones included.
fn allocated(path: &std::path::Path) -> u64 {
    const BLOCK: u64 = 512;
    let metadata = std::fs::symlink_metadata(path).expect("it is there");
    let below: u64 = if metadata.is_dir() {
        std::fs::read_dir(path)
            .expect("a directory")
            .map(|entry| allocated(&entry.expect("an entry").path()))
            .sum()
    } else {
        0
    };
    metadata.blocks() * BLOCK + below
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_store_and_an_empty_member_take_a_few_megabytes() {
    const MAX_EMPTY_BYTES: u64 = 8 << 20;
    let folder = tempfile::tempdir().expect("a folder");
    let cluster = Cluster::start(ClusterOptions {
        stores: 1,
        data_dir: Some(folder.path().to_owned()),
        ..ClusterOptions::default()
    })
    .await
    .expect("a cluster");
    let client = cluster.client().await.expect("a client");
    client.put("one", "write").await.expect("a write");
    for part in ["store", "placement"] {
        let bytes = allocated(&folder.path().join("node-1").join(part));
        println!("{part}: {} KiB", bytes >> 10);
        assert!(bytes <= MAX_EMPTY_BYTES, "{part} takes {bytes} bytes");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_in_key_order_ends_with_regions_of_the_right_size_led_by_all_stores() {
    const VALUE: usize = 16 << 10;
    const VALUES: usize = 24 << 6;
    let settings = NodeSettings { region_mib: 1, region_max_mib: 2, ..NodeSettings::default() };
    let options = ClusterOptions { settings, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await.expect("a cluster");
    let client = cluster.client().await.expect("a client");
    let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
    let numbers: Vec<usize> = (0..VALUES).collect();
    for batch in numbers.chunks(16) {
        let pairs = batch.iter().map(|n| (format!("k{n:05}"), vec![b'x'; VALUE]));
        client.batch_put(pairs).await.expect("a write");
    }
    let regions = eventually("the regions are split, and spread", MAX_WAIT, async || {
        let regions = operator.regions_in(&KeyRange::from("k".into())).await;
        let mut leaders: Vec<_> =
            regions.iter().filter_map(|region| Some(region.leader?.store)).collect();
        leaders.sort();
        leaders.dedup();
        match regions.len() {
            12..=32 if leaders.len() == 3 => Ok(regions),
            count => Err(format!("{count} regions, led by {leaders:?}")),
        }
    })
    .await;
    let mut found = 0;
    for region in regions {
        let range = region.region.range;
        let end = range.end().map_or("l".into(), |end| end.clone());
        let start = range.start().clone().max("k".into());
        // The top region lies above all keys, and a scan refuses a backward range.
        if start > end {
            continue;
        }
        let here = client.scan(start, end, VALUES as u32).await.expect("a scan").len();
        assert!(here * VALUE <= 3 << 20, "a region of {here} values");
        found += here;
    }
    assert_eq!(found, VALUES);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_small_region_that_everybody_reads_is_split_and_its_parts_are_led_by_different_stores() {
    in_own_process(async {
        let metrics = record_metrics();
        const KEYS: usize = 1_000;
        const READERS: usize = 16;
        let key = |number: usize| format!("k{number:03}");
        let settings = NodeSettings { hot_region_requests: 500, ..NodeSettings::default() };
        let options = ClusterOptions { settings, ..ClusterOptions::default() };
        let cluster = Cluster::start(options).await.expect("a cluster");
        let client = cluster.client().await.expect("a client");
        let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
        let pairs = (0..KEYS).map(|number| (key(number), "value"));
        client.batch_put(pairs).await.expect("a write");
        let mut readers = JoinSet::new();
        for reader in 0..READERS {
            let client = client.clone();
            readers.spawn(async move {
                for read in 0_usize.. {
                    let number = (reader * KEYS / READERS + read * 7) % KEYS;
                    let found = client.get(key(number)).await.expect("a read");
                    assert_eq!(found.as_deref(), Some(&b"value"[..]));
                }
            });
        }
        let parts = eventually("the region is split, and its parts spread", MAX_WAIT, async || {
            let regions = operator.regions_in(&KeyRange::from("k".into())).await;
            let mut parts = Vec::new();
            for region in regions {
                let holds = |number: &usize| region.region.contains(key(*number).as_bytes());
                let keys = (0..KEYS).filter(holds).count();
                if keys > 0 {
                    parts.push((region.leader.ok_or("no leader")?.store, keys));
                }
            }
            if parts.iter().any(|(store, _)| *store != parts[0].0) {
                Ok(parts)
            } else {
                Err(format!("{parts:?}"))
            }
        })
        .await;
        assert!(parts.iter().all(|(_, keys)| *keys <= KEYS * 3 / 4), "{parts:?}");
        assert!(metrics.render().contains("esker_region_splits_total{reason=\"load\"}"));
        assert!(readers.try_join_next().is_none(), "a reader has failed");
        drop(readers);
        cluster.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nodes_own_client_gets_timestamps_without_a_socket_and_in_order_with_those_of_others() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let own = node.txn_client().await.expect("a client");
    let (mut last, mut at_once) = (own.timestamp().await.expect("a timestamp"), 0);
    for _ in 0..100 {
        let others = node.placement().tso(1).await.expect("a timestamp");
        assert!(others > last);
        last = others;
        // No response from a socket is there at the first poll. Placement may have to move its window, though.
        if let Some(local) = tokio::task::unconstrained(own.timestamp()).now_or_never() {
            last = local.expect("a timestamp");
            assert!(last > others);
            at_once += 1;
        }
    }
    assert!(at_once > 50, "{at_once} of 100");
    node.stop().await;
    assert!(own.timestamp().now_or_never().is_none(), "a member that has stopped gives none");
}
