//! The cluster's side of backup and restore, through [`BulkClient`]: exports, ingests, cuts of raw keys, and what
//! placement keeps. The cluster simulator runs the same under all faults.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use esker_client::bulk::{
    BulkClient, BulkError, Entry, Family, KeyModes, Metadata, RawCut, Space, Versions,
};
use esker_client::{ClientError, TxnClient};
use esker_model::limits::{MAX_COMMAND_BYTES, MAX_KEY_BYTES};
use esker_model::{KeyRange, Timestamp};
use esker_rpc::proto::kvrpcpb::UnsafeDestroyRangeRequest;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use serde_json::Value;

use crate::common::cluster::{Cluster, Nodes, REPLICAS, words};
use crate::common::eventually;
use crate::common::http::{metric, post};
use crate::common::process::MAX_WAIT;

const RAW: Space = Space::Raw(Family::Default);

fn client_of(cluster: &Cluster) -> BulkClient {
    BulkClient::new(TxnClient::new(cluster.operator.kv().clone()))
}

/// A cluster of one node.
async fn single() -> (Nodes, BulkClient) {
    let mut nodes = Nodes::new(1, 1);
    nodes.start_all();
    nodes[0].ready().await;
    let client = BulkClient::new(TxnClient::new(nodes.connect().await.kv().clone()));
    (nodes, client)
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::new(start.into(), Some(end.into())).unwrap()
}

async fn exported(client: &BulkClient, range: KeyRange, versions: Versions) -> Vec<Entry> {
    let (mut export, mut all) = (client.export_txn(range, versions), Vec::new());
    while let Some(entries) = export.next().await.unwrap() {
        all.extend(entries.into_iter().map(|entry| entry.with_commit_ts(Timestamp::ZERO)));
    }
    all
}

async fn read_cut(cut: &RawCut) -> Result<Vec<(Family, Entry)>, BulkError> {
    let (mut left, mut all) = (Some(KeyRange::all()), Vec::new());
    while let Some(range) = left {
        let mut view = cut.view(range)?;
        while let Some((family, entries)) = view.next().await? {
            all.extend(entries.into_iter().map(|entry| (family, entry)));
        }
        left = view.remainder();
    }
    Ok(all)
}

#[tokio::test]
async fn binary_keys_are_ingested_and_exported_across_boundaries_that_are_no_keys() {
    let cluster = Cluster::start(3).await;
    let client = client_of(&cluster).with_chunk_bytes(2_000);
    let key =
        |n: u32| Bytes::from(n.wrapping_mul(0x9e37_79b9).to_be_bytes().repeat(1 + n as usize % 5));
    let value = |n: u32| Bytes::from(vec![n as u8; if n.is_multiple_of(50) { 3_000 } else { 9 }]);
    let pairs: BTreeMap<Bytes, Bytes> = (0..1_500).map(|n| (key(n), value(n))).collect();
    let entries: Vec<Entry> =
        pairs.into_iter().map(|(key, value)| Entry::put(key, value)).collect();
    client.split_and_scatter(Space::Txn, vec![key(7), key(8)]).await.unwrap();
    client.split_and_scatter(RAW, vec![Bytes::from_static(b"\xc0a raw key")]).await.unwrap();
    assert_eq!(client.first_key(Space::Txn, KeyRange::all()).await.unwrap(), None);

    let overwritten = entries.iter().map(|entry| Entry::put(entry.key.clone(), "overwritten"));
    let twice = overwritten.chain(entries.iter().cloned()).collect();
    client.ingest(Space::Txn, twice, KeyModes::Check).await.unwrap();
    let first = client.txn().timestamp().await.unwrap();
    let deletions: Vec<Entry> =
        entries[..900].iter().map(|it| Entry::delete(it.key.clone())).collect();
    client.ingest(Space::Txn, deletions.clone(), KeyModes::Check).await.unwrap();
    let second = client.txn().timestamp().await.unwrap();

    let mut by_parts = Vec::new();
    for part in client.partition(Space::Txn, KeyRange::all(), 100).await.unwrap() {
        by_parts.extend(exported(&client, part, Versions::At(first)).await);
    }
    assert!(by_parts == entries);
    let between = Versions::Between { after: first, until: second };
    assert!(exported(&client, KeyRange::all(), between).await == deletions);
    assert!(exported(&client, KeyRange::all(), Versions::At(second)).await == entries[900..]);
    let found = client.first_key(Space::Txn, KeyRange::all()).await.unwrap();
    assert_eq!(found.as_ref(), Some(&entries[900].key));

    client.txn().gc(second).await.unwrap();
    eventually("the stores refuse what is collected", MAX_WAIT, async || {
        match client.export_txn(KeyRange::all(), between).next().await {
            Err(BulkError::TooOld { at, .. }) if at == first => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn a_cut_has_no_write_without_those_before_it_also_with_a_store_down() {
    const PARTS: [&str; 4] = ["a", "b", "c", "d"];
    let mut cluster = Cluster::start(3).await;
    let client = client_of(&cluster).with_chunk_bytes(500);
    client
        .split_and_scatter(RAW, PARTS[1..].iter().map(|part| Bytes::from(*part)).collect())
        .await
        .unwrap();
    cluster.operator.whole(REPLICAS, MAX_WAIT).await;
    let expiring = Entry::put("z", "in another family").with_expiry(Some(1 << 40));
    client
        .ingest(Space::Raw(Family::Write), vec![expiring.clone()], KeyModes::Check)
        .await
        .unwrap();
    assert_eq!(client.first_key(RAW, KeyRange::all()).await.unwrap(), None);

    let (written, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let key = |n: usize| Bytes::from(format!("{}{n:06}", PARTS[n % PARTS.len()]));
    let write = async {
        while !is_done.load(SeqCst) {
            if client.txn().kv().put(key(written.load(SeqCst)), "1").await.is_ok() {
                written.fetch_add(1, SeqCst);
            }
        }
    };
    let check = async {
        for round in 0..6 {
            if round == 4 {
                cluster.nodes[2].kill().await;
            }
            let acknowledged = written.load(SeqCst);
            let cut = client.raw_cut(KeyRange::all()).await.unwrap();
            let ended = written.load(SeqCst);
            eventually("writes go on", MAX_WAIT, async || {
                (written.load(SeqCst) > ended + 10).then_some(()).ok_or_else(String::new)
            })
            .await;
            let mut found = read_cut(&cut).await.unwrap();
            assert_eq!(found.pop(), Some((Family::Write, expiring.clone())));
            assert!((acknowledged..=ended + 1).contains(&found.len()), "{}", found.len());
            let mut expected: Vec<_> = (0..found.len()).map(key).collect();
            expected.sort();
            assert!(found.iter().map(|(_, entry)| &entry.key).eq(&expected));
        }
        is_done.store(true, SeqCst);
    };
    tokio::join!(write, check);
}

#[tokio::test]
async fn a_view_is_lost_with_its_store_and_placement_keeps_its_state() {
    let (mut nodes, client) = single().await;
    let (address, client) = (nodes[0].address.clone(), client.with_chunk_bytes(1));
    let pairs = |prefix| ["1", "2"].map(|key| Entry::put(format!("{prefix}{key}"), "v")).to_vec();
    client.ingest(RAW, pairs("raw"), KeyModes::Check).await.unwrap();
    client.ingest(Space::Txn, pairs("txn"), KeyModes::Check).await.unwrap();
    let mut view = client.raw_view(KeyRange::all()).await.unwrap();
    assert_eq!(view.next().await.unwrap(), Some((Family::Default, pairs("raw")[..1].to_vec())));

    let backup = client.txn().timestamp().await.unwrap();
    let destroy =
        UnsafeDestroyRangeRequest { context: None, start_key: "t".into(), end_key: "u".into() };
    let mut store = TikvClient::connect(format!("http://{address}")).await.unwrap();
    assert_eq!(store.unsafe_destroy_range(destroy).await.unwrap().into_inner().error, "");

    assert!(metric(&address, "esker_backup_age_seconds").await.is_none_or(f64::is_nan));
    client.record_backup(backup, "s3://backups/shop").await.unwrap();
    client.begin_restore("first", "/mnt/backups", &[]).await.unwrap();

    nodes[0].kill().await;
    nodes[0].start();
    nodes[0].ready().await;
    let lost = view.next().await;
    assert!(matches!(lost, Err(BulkError::ViewLost { .. })), "{lost:?}");
    let bypasses = client.bypasses(backup).await.unwrap();
    assert_eq!(bypasses.iter().map(|it| &it.range).collect::<Vec<_>>(), [&range("t", "u")]);
    let times = [bypasses[0].newest_lost, backup, bypasses[0].began, bypasses[0].ended];
    assert!(times.is_sorted(), "{times:?}");

    let status = nodes.run(&words("status --json".into())).await;
    let json: Value = serde_json::from_str(&status.output).unwrap();
    assert_eq!(json["last_backup"]["timestamp"], backup.0.to_string(), "{json}");
    assert_eq!(json["unfinished_restores"][0]["source"], "/mnt/backups");
    let status = nodes.run(&words("status".into())).await;
    assert_eq!(status.status.code(), Some(4), "{status:?}");
    for line in ["the restore first from /mnt/backups is unfinished", " ago, to s3://backups/shop"]
    {
        assert!(status.output.contains(line), "{status:?}");
    }
    assert_eq!(metric(&address, "esker_restores_unfinished").await, Some(1.0));

    client.end_restore("first").await.unwrap();
    assert_eq!(client.status().await.unwrap().restores, []);
    let in_two_days = Timestamp::new(backup.physical() + 48 * 3_600_000, 0);
    client.advance_clock(in_two_days).await.unwrap();
    assert!(client.txn().timestamp().await.unwrap() > in_two_days);
    assert!(metric(&address, "esker_backup_age_seconds").await >= Some(48.0 * 3_600.0));
    // The response to the `status` above is served again for half a second.
    eventually("the status has the backup's age", MAX_WAIT, async || {
        let status = nodes.run(&words("status".into())).await;
        let is_shown = status.output.contains("notice: the last backup is 2 days old");
        if is_shown { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

#[tokio::test]
async fn the_largest_values_that_puts_accept_are_exported_and_ingested() {
    let (_nodes, client) = single().await;
    let (zeros, txn) = (Bytes::from(vec![0; MAX_COMMAND_BYTES]), client.txn());
    for (space, key) in [(RAW, "r"), (Space::Txn, "t")] {
        let (mut accepted, mut refused) = (MAX_COMMAND_BYTES - 256, MAX_COMMAND_BYTES);
        while accepted + 1 < refused {
            let size = accepted.midpoint(refused);
            let put = match space {
                Space::Txn => txn.put(key, zeros.slice(..size)).await.map(drop),
                Space::Raw(_) => txn.kv().put(key, zeros.slice(..size)).await,
            };
            match put {
                Ok(()) => accepted = size,
                Err(ClientError::TooLarge { .. }) => refused = size,
                Err(error) => panic!("{error}"),
            }
        }
        let entries = match space {
            Space::Txn => {
                exported(&client, KeyRange::all(), Versions::At(txn.timestamp().await.unwrap()))
                    .await
            }
            Space::Raw(_) => {
                client.raw_view(KeyRange::all()).await.unwrap().next().await.unwrap().unwrap().1
            }
        };
        assert!(entries == [Entry::put(key, zeros.slice(..accepted))]);
        client.ingest(space, entries, KeyModes::Ignore).await.unwrap();
    }
}

#[tokio::test]
async fn full_requests_of_the_longest_and_of_the_shortest_keys_fit_into_log_entries() {
    let (_nodes, client) = single().await;
    // A value of this size is stored under a second copy of its key.
    let value = Bytes::from(vec![7; 2_049]);
    let long = |number: u16| [&b"a"[..], &number.to_be_bytes(), &[0; MAX_KEY_BYTES - 3]].concat();
    let short = |number: u16| [&b"b"[..], &number.to_be_bytes()].concat();
    let entries: Vec<Entry> = (0..800)
        .map(|number| Entry::put(long(number), value.clone()))
        .chain((0..50_000).map(|number| Entry::put(short(number), "v")))
        .collect();
    client.ingest(Space::Txn, entries.clone(), KeyModes::Check).await.unwrap();
    let now = Versions::At(client.txn().timestamp().await.unwrap());
    assert!(exported(&client, KeyRange::all(), now).await == entries);
}

async fn create_keyspace(address: &str, name: &str) {
    let body = format!(r#"{{"name": "{name}", "config": {{"owner": "sales"}}}}"#);
    post(address, "/pd/api/v2/keyspaces", &body).await;
}

#[tokio::test]
async fn metadata_moves_to_a_smaller_cluster_as_far_as_that_can_take_it() {
    let (source, (target, to)) = tokio::join!(Cluster::start(3), single());
    for name in ["skipped", "shop"] {
        create_keyspace(&source.nodes[0].address, name).await;
    }
    for line in [
        "rule set small --from a --to b --voters 1",
        "rule set large --from c --to d --voters 3",
        "config set gc-life-time 90m",
        "config set merge-below-mib 7",
        "config set max-replicas 2",
    ] {
        source.nodes.json(&words(line.into())).await;
    }
    let mut metadata =
        Metadata::decode(client_of(&source).metadata().await.unwrap().encode()).unwrap();
    metadata.retain_keyspaces(|keyspace| keyspace.name != "skipped");
    for _ in 0..2 {
        to.restore_keyspaces(&metadata).await.unwrap();
        let skipped = to.restore_settings(&metadata).await.unwrap();
        assert!(skipped[0].starts_with("rule large: "), "{skipped:?}");
        assert_eq!(skipped[1..], ["setting max-replicas: it was 2, and stays 3"]);
    }
    let shop = to.placement().calls().load_keyspace("shop").await.unwrap().unwrap();
    assert_eq!((shop.id, shop.config["owner"].as_str()), (Some(2), "sales"));
    let rules = to.placement().calls().rules(false).await.unwrap().rules;
    let names: Vec<_> = rules.into_iter().filter_map(|it| Some(it.rule?.name)).collect();
    assert_eq!(names, ["small", "default"]);
    let settings = to.placement().calls().configure_scheduling(None).await.unwrap().settings;
    let value = |name| settings.iter().find(|it| it.name == name).map(|it| it.value);
    assert_eq!((value("gc-life-time"), value("merge-below-mib")), (Some(5_400_000), Some(7)));

    create_keyspace(&target[0].address, "skipped").await;
    let refused = to.restore_keyspaces(&client_of(&source).metadata().await.unwrap()).await;
    let reason = "key space skipped with id 1 cannot be restored: it has id 3 here";
    assert_eq!(refused.unwrap_err().to_string(), reason);
}
