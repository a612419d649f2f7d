//! `esker watch`.

use serde_json::{Value, json};

use super::start;
use crate::common::process::{ESKER, Process, run};

#[tokio::test(flavor = "multi_thread")]
async fn it_prints_commits_as_rows_or_as_json() {
    let cluster = start(1).await;
    let client = cluster.txn_client().await.unwrap();
    let since = client.put("k/a", "old").await.unwrap().0.to_string();
    let mut txn = client.begin_optimistic().await.unwrap();
    let start_ts = txn.start_ts().0;
    txn.delete("k/a").await.unwrap();
    txn.put("k/b", &b"\xff"[..]).await.unwrap();
    let at = txn.commit().await.unwrap().0;
    let watch = async |flags: &[&str]| {
        let words = ["watch", "--placement", cluster.placement_address(), "--prefix", "k/"];
        run(&[&words[..], flags].concat()).await
    };
    let is_event = |line: &&str| !line.contains("resolved");

    let rows = watch(&["--since", &since, "--previous", "--limit", "2"]).await;
    let expected =
        [format!("delete        {at}  k/a  was old"), format!("put           {at}  k/b  \\xFF")];
    assert_eq!(rows.output.lines().filter(is_event).collect::<Vec<_>>(), expected, "{rows:?}");

    let objects = watch(&["--since", &since, "--ordered", "--limit", "1", "--json"]).await;
    let line = objects.output.lines().find(is_event).expect("a transaction is printed");
    let with_times = |mut object: Value| {
        for (name, ts) in [("start_ts", start_ts), ("commit_ts", at)] {
            object[name] = json!(ts);
            object[format!("{name}_text")] = json!(ts.to_string());
        }
        object
    };
    let changes = [
        with_times(json!({ "event": "delete", "key": "k/a", "value": null })),
        with_times(json!({ "event": "put", "key": "k/b", "value": "\\xFF" })),
    ];
    let expected = with_times(json!({ "event": "transaction", "changes": changes }));
    assert_eq!(serde_json::from_str::<Value>(line).unwrap(), expected);

    let future = watch(&["--since", &(at + (3_600_000 << 18)).to_string()]).await;
    assert!(
        future.status.code() == Some(1) && future.errors.contains("in the future"),
        "{future:?}"
    );
    assert_eq!(watch(&["--raw", "--since", "-1s"]).await.status.code(), Some(2));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_prints_raw_changes_at_once_and_ends_on_a_signal() {
    let cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    client.put("a", "1").await.unwrap();
    let mut watch =
        Process::spawn(ESKER, &["watch", "--raw", "--placement", cluster.placement_address()]);
    assert_eq!(watch.line_after("existing").await.trim(), "a  1");
    watch.line_after("synced").await;
    client.delete_range("a".."b").await.unwrap();
    assert_eq!(watch.line_after("delete-range").await.trim(), "a  b");
    assert_eq!(watch.end_by("INT").await, Some(0));
    cluster.stop().await;
}
