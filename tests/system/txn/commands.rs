//! `esker txn`, `esker gc`, and the other commands' ways to name the keys of transactions.

use std::time::Duration;

use esker::ClientError;
use esker_model::Timestamp;
use serde_json::{Value, json};

use super::world::{Delivery, World, options};
use crate::common::process::{Finished, MAX_WAIT, run};

async fn finished(world: &World, line: &str) -> Finished {
    let placement = ["--placement", world.cluster.placement_address()];
    run(&line.split(' ').chain(placement).collect::<Vec<_>>()).await
}

async fn text(world: &World, line: &str) -> String {
    let finished = finished(world, line).await;
    assert!(finished.status.success(), "{line}: {finished:?}");
    println!("$ esker {line}\n{}{}", finished.output, finished.errors);
    finished.output
}

async fn json(world: &World, line: &str) -> Value {
    serde_json::from_str(&text(world, &format!("{line} --json")).await).expect(line)
}

/// The exit status and the message of a command that fails.
pub(super) async fn failure(world: &World, line: &str) -> (i32, String) {
    let finished = finished(world, line).await;
    println!("$ esker {line}\n{}", finished.errors);
    assert_eq!(finished.output, "", "{line}");
    (finished.status.code().expect("no signal"), finished.errors)
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_written_read_and_shown_and_their_old_versions_collected() {
    let world = World::start().await;
    let first = json(&world, "txn put a/k one").await["commit_ts"].clone();
    assert!(text(&world, "txn put a/k two").await.starts_with("committed at "));
    text(&world, "txn put t/k \\x00").await;
    text(&world, "txn put m/k gone").await;
    text(&world, "txn delete m/k").await;
    assert_eq!(text(&world, "txn get a/k").await, "two\n");
    let then = format!("txn get a/k --at {first}");
    assert_eq!(json(&world, &then).await, json!({"key": "a/k", "value": "one"}));
    assert_eq!(failure(&world, "txn get m/k").await.0, 3);
    assert_eq!(failure(&world, "txn show never").await.0, 3);
    assert_eq!(failure(&world, "txn get a/k --at 0").await.0, 2);
    for time in ["1700000000", "1700000000000"] {
        let (status, said) = failure(&world, &format!("txn get a/k --at {time}")).await;
        assert!(status == 2 && said.contains("give 445644800000000000"), "{said}");
    }
    assert_eq!(text(&world, "txn scan").await, "KEY  VALUE\na/k  two\nt/k  \\x00\n");
    for line in ["txn scan --limit 1", "txn scan --limit 1 --json"] {
        assert!(finished(&world, line).await.errors.contains("--from 't/k'"), "{line}");
    }
    let shown = json(&world, "txn show m/k").await;
    let versions = &shown["versions"];
    assert_eq!(
        [&shown["lock"], &versions[0]["kind"], &versions[1]["value"]],
        [&json!(null), &json!("delete"), &json!("gone")]
    );
    text(&world, "kv put raw value").await;
    assert_eq!(failure(&world, "txn put raw value").await.0, 1);
    for (line, advice) in [
        ("txn show raw", "`esker kv get`"),
        ("txn delete raw", "use a raw client"),
        ("kv delete a/k", "use a transaction"),
    ] {
        let (status, said) = failure(&world, line).await;
        assert!(status == 1 && said.contains(advice), "{said}");
    }

    let (status, said) = failure(&world, "gc --keep 0s").await;
    assert!(status == 2 && said.contains("from 1s") && said.contains("rolled back"), "{said}");
    let untouched = "there is no safe point yet: all versions are kept\n\
                     automatic collection is on: gc-life-time is 10m\nthere are no barriers\n";
    assert_eq!(text(&world, "gc --show").await, untouched);
    let (status, said) = failure(&world, "config set gc-life-time 3600").await;
    assert!(status == 1 && said.contains("with its unit"), "{said}");
    text(&world, "config set gc-life-time 1h30m").await;
    assert_eq!(json(&world, "gc --show").await["life_time_ms"], 5_400_000);
    let now = json(&world, "placement tso").await["timestamp"].clone();
    for line in ["gc --keep 1h".to_owned(), format!("gc --safe-point {now}")] {
        let (status, said) = failure(&world, &line).await;
        assert!(status == 2 && said.contains("keeps for 1h30m"), "{said}");
    }
    text(&world, "config set gc-life-time off").await;
    let (status, said) = failure(&world, "gc").await;
    assert!(status == 2 && said.contains("gc-life-time is off"), "{said}");
    assert!(text(&world, "gc --show").await.contains("automatic collection is off"));
    assert_eq!(json(&world, "gc --show").await["safe_point"], 0);
    text(&world, "config set gc-life-time 50m").await;
    assert!(text(&world, "gc").await.contains("(50 min ago)"));
    assert!(text(&world, "gc --keep 10m --force").await.contains("(10 min ago)"));
    text(&world, "config set gc-life-time off").await;
    assert_eq!(text(&world, &then).await, "one\n");
    assert!(text(&world, "gc --keep 2h").await.contains("it does not go back"));
    let now = json(&world, "placement tso").await["timestamp"].clone();
    let moved = json(&world, &format!("gc --safe-point {now}")).await;
    assert_eq!((&moved["safe_point"], &moved["held_by"]), (&now, &json!(null)));
    let (status, said) = failure(&world, &format!("gc --safe-point {}", u64::MAX - 1)).await;
    assert!(status == 1 && said.contains("future"), "{said}");
    let (at, hour) = (Timestamp(now.as_u64().expect("a number") + 1), Duration::from_secs(3_600));
    world.cluster.placement().set_gc_barrier("backup", at, hour).await.expect("it is set");
    let state = json(&world, "gc --show").await;
    assert_eq!([&state["safe_point"], &state["barriers"][0]["timestamp"]], [&now, &json!(at.0)]);
    let shown = text(&world, "gc --show").await;
    assert!(shown.contains(&format!("\nbackup   {} (", at.0)), "{shown}");

    let region = json(&world, "region key --txn t/k").await[0]["id"].clone();
    let (status, said) = failure(&world, &format!("region split {region} --key t/k")).await;
    assert!(status == 1 && said.contains("add --txn"), "{said}");
    let parts = json(&world, &format!("region split {region} --txn --key t/k")).await;
    assert_eq!(parts[1]["start_key"], "t/k\\x00\\x00\\x00\\x00\\x00\\xFA");
    assert!(text(&world, "region list").await.contains("  t/k (txn)  "));
    let shown = text(&world, &format!("region show {region}")).await;
    assert!(shown.contains("[t/k (txn), "), "{shown}");
    assert_eq!(text(&world, "txn get t/k").await, "\\x00\n");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_locks_of_a_client_that_died_are_listed_and_resolved() -> Result<(), ClientError> {
    let world = World::start().await;
    world.write(&["m/dead".into()], "old").await;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let mut dead = client.begin(options(true, true, true)).await?;
    dead.lock(["a/dead", "m/dead"]).await?;
    *tap.rule.lock() = Box::new(|_| Delivery::Vanishes);
    let mut alive = world.client.begin_pessimistic().await?;
    alive.put("t/alive", "new").await?;

    let locks = json(&world, "txn locks --from m").await;
    assert_eq!([&locks[0]["primary"], &locks[1]["key"]], ["a/dead", "t/alive"]);
    assert_eq!(locks[0]["start_ts"], dead.start_ts().0);
    assert!(finished(&world, "txn locks --limit 1 --json").await.errors.contains("'m/dead'"));
    assert_eq!(text(&world, "txn locks").await.lines().count(), 4);
    let shown = text(&world, "txn show m/dead").await;
    assert!(shown.contains("pessimistic") && shown.ends_with("put   old\n"), "{shown}");
    world.locks_expire().await;
    let said = "locks: 0 committed, 2 rolled back, 1 left until their time to live is over\n";
    assert_eq!(text(&world, "txn locks --resolve").await, said);
    alive.commit().await?;
    assert_eq!(json(&world, "txn locks").await, json!([]));
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ycsb_runs_in_transactions_beside_its_raw_records() {
    let world = World::start().await;
    let size = "--records 40 --operations 200 --threads 8";
    for rest in ["e", "a --mode txn --batch 8", "e --mode txn", "f --mode txn", "e"] {
        let phases = json(&world, &format!("ycsb all {size} --workload {rest}")).await;
        assert_eq!([&phases["phases"][1]["operations"], &phases["phases"][1]["errors"]], [200, 0]);
        assert_eq!(phases["mode"], if rest.contains("txn") { "txn" } else { "raw" });
    }
    assert!(text(&world, "txn scan --limit 1").await.contains("txn/user"));
    let (status, said) = failure(&world, "ycsb load --workload a --mode txn --target etcd").await;
    assert!(status == 1 && said.contains("--mode txn"), "{said}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_is_counted_and_deleted_and_earlier_snapshots_keep_it() {
    let world = World::start().await;
    let keys = [super::world::spread("1"), super::world::spread("2")].concat();
    let before = world.write(&keys, "v").await.0;
    text(&world, "kv put m/raw v").await;
    assert_eq!(text(&world, "txn count").await, "6\n");
    assert_eq!(json(&world, "txn count --prefix m/").await, json!({"count": 2}));
    for unsafe_range in ["", " --prefix=", " --from b", " --to z --from --json"] {
        assert_eq!(failure(&world, &format!("txn delete-range{unsafe_range}")).await.0, 2);
    }
    let deleted = json(&world, "txn delete-range --from a/2 --to t/2").await;
    assert!(deleted["commit_ts"].as_u64() > Some(before), "{deleted}");
    assert_eq!(text(&world, "txn scan").await, "KEY  VALUE\na/1  v\nt/2  v\n");
    assert_eq!(text(&world, &format!("txn count --at {before}")).await, "6\n");
    text(&world, "txn delete-range --from b --to b").await;
    assert_eq!(text(&world, "txn count").await, "2\n");
    assert!(text(&world, "txn delete-range --unbounded").await.starts_with("committed at "));
    assert_eq!(text(&world, "txn count").await, "0\n");
    assert_eq!(text(&world, "kv get m/raw").await, "v\n");
    world.stop().await;
}
