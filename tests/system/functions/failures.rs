//! A faulty function fails its call, and nothing else.

use std::sync::Arc;
use std::time::Duration;

use esker::{
    Call, ClientError, Cluster, ErrorKind, FunctionFailure, FunctionResult, Node, NodeSettings,
    Results, TxnClient, prefix,
};
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{Notify, RwLock};

use super::{key, now, split, start, write, written};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// Fails as its argument says.
fn faulty(call: &mut Call) -> FunctionResult {
    call.emit("a result of a run that fails");
    match &call.argument()[..] {
        b"error" => Err("no such column".into()),
        b"long error" => Err("é".repeat(1 << 20).into()),
        b"panic" => panic!("row {} is odd", 7),
        b"large result" => {
            call.emit(vec![0; 17 << 20]);
            Ok(())
        }
        b"endless results" => loop {
            call.emit("");
        },
        b"endless reading" => loop {
            call.next_row();
            std::thread::sleep(Duration::from_millis(1));
        },
        _ => Ok(()),
    }
}

async fn failure(mut results: Results) -> FunctionFailure {
    match results.next().await {
        Err(ClientError::Function { failure, .. }) => failure,
        other => panic!("{other:?}"),
    }
}

async fn assert_serves(cluster: &Cluster, db: &TxnClient) {
    write(db, 0..3, "v").await;
    let results = now(db).await.call("rows", .., "").to_vec().await.unwrap();
    assert_eq!(results, written(0..3, "v"));
    assert!(cluster.failed().now_or_never().is_none());
}

#[cfg(target_os = "linux")]
fn function_threads_at_lowest_priority() -> usize {
    /// The position of the nice value among the fields that follow a thread's name.
    const NICE: usize = 16;
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let states =
        threads.filter_map(|it| std::fs::read_to_string(it.ok()?.path().join("stat")).ok());
    let is_lowest = |state: &String| {
        let fields = state.split_once("(esker-function) ");
        fields.is_some_and(|(_, fields)| fields.split(' ').nth(NICE) == Some("19"))
    };
    states.filter(is_lowest).count()
}

async fn await_metric(node: &Node, line: &str) {
    eventually(line, MAX_WAIT, async || {
        let metrics = node.metrics().await;
        let own: Vec<_> = metrics.lines().filter(|it| it.starts_with("esker_function")).collect();
        if own.contains(&line) { Ok(()) } else { Err(format!("{own:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_panics_and_large_results_fail_their_calls_with_their_causes() {
    let (cluster, remote) = start(1, |_, node| node.function("faulty", faulty)).await;
    for db in [remote, cluster.local_txn_client().await.unwrap()] {
        for (argument, expected) in [
            ("error", FunctionFailure::Error("no such column".into())),
            ("long error", FunctionFailure::Error("é".repeat(512))),
            ("panic", FunctionFailure::Panic("row 7 is odd".into())),
            ("large result", FunctionFailure::ResultTooLarge),
            ("endless results", FunctionFailure::ResultTooLarge),
        ] {
            assert_eq!(failure(now(&db).await.call("faulty", .., argument)).await, expected);
            assert_serves(&cluster, &db).await;
        }
    }
    let panics = r#"esker_function_runs_total{function="faulty",outcome="panic"} 2"#;
    await_metric(&cluster.nodes()[0], panics).await;
    await_metric(&cluster.nodes()[0], "esker_function_threads 0").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_follows_the_results_of_earlier_rows_and_is_never_taken_for_the_end() {
    let (cluster, db) = start(1, |_, node| {
        node.function("numbers", |call| {
            while let Some((_, value)) = call.next_row() {
                call.emit([str::from_utf8(&value)?.parse::<u8>()?]);
            }
            Ok(())
        })
    })
    .await;
    write(&db, [0, 2], "7").await;
    write(&db, [1], "seven").await;
    split(&cluster, [1, 2]).await;
    let mut results = now(&db).await.call("numbers", .., "");
    assert_eq!(results.next().await.unwrap().unwrap(), [7][..]);
    for _ in 0..2 {
        let error = results.next().await.unwrap_err();
        assert_eq!((error.kind(), error.key()), (ErrorKind::Refused, Some(&key(1).into())));
    }
    let streamed: Vec<_> = now(&db).await.call("numbers", .., "").collect().await;
    assert!(matches!(streamed[..], [Ok(_), Err(ClientError::Function { .. })]), "{streamed:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_one_node_lacks_fails_where_that_node_leads() {
    let register = |number, node: esker::NodeBuilder| {
        if number == 0 { node.function("faulty", faulty) } else { node }
    };
    let (cluster, db) = start(3, register).await;
    let region = db.region_by_key(key(0)).await.unwrap().unwrap().region.id;
    let call_on = async |number: usize| {
        let store = cluster.nodes()[number].store_id().unwrap();
        cluster.placement().admin_client().transfer_leader(region, store, MAX_WAIT).await.unwrap();
        now(&db).await.call("faulty", prefix("k/"), "").to_vec().await
    };
    let error = call_on(1).await.unwrap_err();
    assert!(matches!(error, ClientError::Function { failure: FunctionFailure::Unknown, .. }));
    assert_eq!(error.kind(), ErrorKind::NotFound);
    // The client asks the former leader first.
    assert_eq!(call_on(0).await.unwrap().len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_refused_with_its_cause() {
    let (cluster, db) = start(1, |_, node| node).await;
    let snapshot = now(&db).await;
    for (error, cause) in [
        (snapshot.call("rows", "b".."a", "").next().await.unwrap_err(), "above its upper bound"),
        (snapshot.count("b".."a").await.unwrap_err(), "above its upper bound"),
        (snapshot.partitions("b".."a").await.unwrap_err(), "above its upper bound"),
        (snapshot.call("rows", .., vec![0; 2 << 20]).next().await.unwrap_err(), "argument"),
        (snapshot.call(&"f".repeat(2000), .., "").next().await.unwrap_err(), "name"),
    ] {
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        assert!(error.to_string().contains(cause), "{error}");
    }
    assert_eq!(failure(snapshot.call("", .., "")).await, FunctionFailure::Unknown);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_reads_for_ever_is_unwound_at_its_time_limit() {
    let (cluster, db) = start(1, |_, node| node.function("faulty", faulty)).await;
    let snapshot = now(&db).await;
    let looping = failure(snapshot.call("faulty", .., "endless reading"));
    let others = async {
        await_metric(&cluster.nodes()[0], "esker_function_threads 1").await;
        assert_serves(&cluster, &db).await;
        assert_eq!(snapshot.call("faulty", .., "").to_vec().await.unwrap().len(), 1);
        // The limit also holds for a call that its client has abandoned.
        let hurried = now(&db.with_deadline(Duration::from_millis(500))).await;
        let error = hurried.call("faulty", .., "endless reading").next().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    };
    assert_eq!(tokio::join!(looping, others).0, FunctionFailure::TimeLimit);
    await_metric(&cluster.nodes()[0], "esker_function_threads 0").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_never_returns_takes_a_bounded_number_of_threads() {
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write().await;
    let (cluster, db) = start(1, |_, node| {
        let gate = Arc::clone(&gate);
        let settings = NodeSettings { read_threads: Some(16), ..NodeSettings::default() };
        node.settings(settings).function("hang", move |_| {
            drop(gate.blocking_read());
            Ok(())
        })
    })
    .await;
    let snapshot = now(&db).await;
    let failures = join_all((0..128).map(|_| failure(snapshot.call("hang", .., "")))).await;
    assert_eq!(failures, vec![FunctionFailure::TimeLimit; 128]);
    assert_eq!(failure(snapshot.call("hang", .., "")).await, FunctionFailure::Stuck);
    #[cfg(target_os = "linux")]
    assert!(function_threads_at_lowest_priority() >= 128);
    assert_serves(&cluster, &db).await;

    drop(closed);
    await_metric(&cluster.nodes()[0], "esker_function_threads 0").await;
    assert_eq!(snapshot.call("hang", .., "").next().await.unwrap(), None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_and_frees_its_directory_while_a_function_hangs_on_a_row() {
    let (folder, gate) = (tempfile::tempdir().unwrap(), Arc::new(RwLock::new(())));
    let (_closed, entered) = (gate.write().await, Arc::new(Notify::new()));
    let (own_gate, own_entered) = (Arc::clone(&gate), Arc::clone(&entered));
    let builder = Node::builder().data_dir(folder.path()).function("hang", move |call| {
        let _row = call.next_row();
        own_entered.notify_one();
        drop(own_gate.blocking_read());
        Ok(())
    });
    let node = builder.start().await.unwrap();
    let db = node.txn_client().await.unwrap();
    write(&db, 0..3, "v").await;
    let call = tokio::spawn(now(&db).await.call("hang", .., "").to_vec());
    entered.notified().await;

    node.stop().await;
    // The engine locks its directory for as long as anything holds one of its views.
    let node = Node::builder().data_dir(folder.path()).start().await.unwrap();
    assert_eq!(now(&node.txn_client().await.unwrap()).await.count(..).await.unwrap(), 3);
    assert!(!call.is_finished(), "the stop waited for the time limit");
    call.abort();
    node.stop().await;
}
