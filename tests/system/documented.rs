//! Tests of what the README and the manual promise to scripts and programs: exit statuses, JSON fields,
//! and the API for remote clusters.
//!
//! `src/manual.rs` compiles the manual's Rust snippets, `src/cli/tests.rs` parses its command lines, and
//! `manual.rs` checks its reference tables.

use std::collections::BTreeSet;

use esker::{Cluster, ClusterOptions, ErrorKind, PlacementClient, StoreId};
use serde_json::Value;

use crate::common::eventually;
use crate::common::process::{Finished, MAX_WAIT, run_with};
use crate::manual::read;

async fn start(stores: u32) -> Cluster {
    let options = ClusterOptions { stores, ..ClusterOptions::default() };
    Cluster::start(options).await.expect("the cluster starts")
}

async fn run(cluster: &Cluster, line: &str) -> Finished {
    let words: Vec<_> = line.split_whitespace().collect();
    run_with(&words, &[("ESKER_PLACEMENT", cluster.placement_address())]).await
}

async fn json(cluster: &Cluster, line: &str) -> Value {
    let finished = run(cluster, &format!("{line} --json")).await;
    assert!(finished.status.success(), "{line}: {finished:?}");
    serde_json::from_str(&finished.output).expect(line)
}

/// Asserts that an object has each of these fields, and that the page names each.
#[track_caller]
fn assert_fields(page: &str, object: &Value, fields: &str) {
    let text = read(page);
    for field in fields.split_whitespace() {
        assert!(text.contains(&format!("`{field}`")), "{page} does not name `{field}`");
        assert!(object.get(field).is_some(), "`{field}` is missing from {object}");
    }
}

/// Asserts that each number that JavaScript would round also appears as a string. Returns their count.
fn assert_exact_numbers(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(assert_exact_numbers).sum(),
        Value::Object(fields) => {
            let large = fields.iter().filter(|(_, it)| it.as_u64().is_some_and(|it| it > 1 << 53));
            let mut count = 0;
            for (name, number) in large {
                assert_eq!(value[format!("{name}_text")], number.to_string(), "{value}");
                count += 1;
            }
            count + fields.values().map(assert_exact_numbers).sum::<usize>()
        }
        _ => 0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_commands_of_the_readme_succeed() {
    let cluster = start(1).await;
    let (readme, mut output) = (read("README.md"), String::new());
    let commands = readme.lines().filter_map(|line| line.strip_prefix("esker "));
    for line in commands.filter(|line| line.starts_with("kv ") || line.starts_with("region ")) {
        let finished = run(&cluster, line.split('#').next().unwrap_or(line)).await;
        assert!(finished.status.success(), "{line}: {finished:?}");
        output += &finished.output;
    }
    assert!(output.contains("world\n") && output.contains("(top)"), "{output}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_exit_with_the_statuses_of_the_reference() {
    let cluster = start(1).await;
    assert!(run(&cluster, "kv put key value").await.status.success());
    // `status.rs` has the clusters for which `esker status` exits with 4 and 5.
    let mut tested = BTreeSet::from([0, 4, 5]);
    for (line, status) in [
        ("region show 999999", 1),
        ("kv get", 2),
        ("kv get missing", 3),
        ("kv ttl missing", 3),
        ("txn get missing", 3),
        ("txn show missing", 3),
        ("kv cas key new --expect other", 6),
    ] {
        let failed = run(&cluster, line).await;
        assert_eq!(failed.status.code(), Some(status), "{line}: {failed:?}");
        assert!(failed.errors.starts_with("error: "), "{line}: {failed:?}");

        let failed = run(&cluster, &format!("{line} --json")).await;
        let last = failed.errors.lines().last().expect("an error is printed");
        let error: Value = serde_json::from_str(last).expect(last);
        assert!(error["error"].is_string() && error["exit_status"] == status, "{line}: {error}");
        assert_eq!(failed.status.code(), Some(status), "{line}: {failed:?}");
        tested.insert(status);
    }
    let reference = read("docs/reference/cli.md");
    let cells = reference.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    let documented = cells.flat_map(|cell| cell.split(", ")).filter_map(|it| it.parse().ok());
    assert_eq!(documented.collect::<BTreeSet<i32>>(), tested);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn json_output_has_the_fields_of_the_manual() {
    let mut cluster = start(3).await;
    let version = json(&cluster, "cluster-version").await;
    let fields = "version latest held advancing_to waiting_for";
    assert_fields("docs/operations/upgrade.md", &version, fields);

    let benchmark = "ycsb all --workload a --records 10 --operations 10 --threads 1";
    let (page, benchmark) = ("docs/reference/ycsb.md", json(&cluster, benchmark).await);
    let phase = &benchmark["phases"][1];
    assert_fields(page, &benchmark, "mode phases");
    assert_fields(page, phase, "phase workload records threads seconds operations errors");
    assert_fields(page, phase, "throughput first_error cut_short requests");
    assert_fields(page, &phase["requests"][0], "kind count errors throughput mean_us");
    assert_fields(page, &phase["requests"][0], "p50_us p95_us p99_us p999_us max_us");

    for line in ["txn put row value", "txn show row", "placement tso"] {
        assert!(assert_exact_numbers(&json(&cluster, line).await) > 0, "{line} has no timestamp");
    }

    cluster.take_node(2).stop().await;
    let status = eventually("the cluster is degraded", MAX_WAIT, async || {
        let finished = run(&cluster, "status --json").await;
        let status: Value = serde_json::from_str(&finished.output).unwrap_or_default();
        let is_degraded = finished.status.code() == Some(4) && status["verdict"] == "degraded";
        if is_degraded { Ok(status) } else { Err(format!("{finished:?}")) }
    })
    .await;
    let page = "docs/operations/console.md";
    assert_fields(page, &status, "verdict summary problems members stores disks regions");
    assert_fields(page, &status["problems"][0], "severity kind message remedy");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_program_writes_keys_splits_a_region_and_moves_it() {
    let cluster = start(4).await;
    let placement = PlacementClient::connect(vec![cluster.placement_address().into()]).await;
    let placement = placement.expect("placement responds");
    let (client, admin) = (placement.txn_client(), placement.admin_client());
    placement.client().put("cache/7", "raw").await.expect("a raw write");
    let written = client.put("order/5000", "open").await.expect("a commit");
    client.split_region(["order/5000"]).await.expect("a split");

    let stores = admin.stores().await.expect("the stores");
    let addresses: BTreeSet<_> = stores.iter().map(|store| store.address.as_str()).collect();
    assert_eq!(addresses, cluster.nodes().iter().map(|node| node.address()).collect());
    assert!(stores.iter().all(|store| store.is_up), "{stores:?}");

    // The balancer may be moving a replica of the region meanwhile.
    let (moved, from, to) = eventually("a replica moves", MAX_WAIT, async || {
        let found = client.region_by_key("order/5000").await.map_err(|error| error.to_string())?;
        let region = found.ok_or("no region")?.region;
        let spare = stores.iter().find(|store| region.peer_on(store.id).is_none());
        let (from, to) = (region.peers[0].store, spare.ok_or("a replica is moving")?.id);
        let moved = admin.move_replica(region.id, from, to, MAX_WAIT).await;
        Ok((moved.map_err(|error| error.to_string())?.region, from, to))
    })
    .await;
    assert!(moved.peer_on(from).is_none() && moved.peer_on(to).is_some(), "{moved:?}");
    let value = client.snapshot(written).get("order/5000").await.expect("a read");
    assert_eq!(value.as_deref(), Some(&b"open"[..]));

    let refused = admin.move_replica(moved.id, StoreId(999_999), from, MAX_WAIT).await;
    assert_eq!(refused.expect_err("there is no such store").kind(), ErrorKind::NotFound);
    cluster.stop().await;
}
