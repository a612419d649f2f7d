//! `esker status`, `esker debug bundle`, the console's views and the guard against web pages. A
//! browser tests the console itself, by `tests/console/run.sh`.

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::cluster::{Cluster, Nodes};
use crate::common::eventually;
use crate::common::http::fetch;
use crate::common::process::{self, Finished, MAX_WAIT, free_address};

async fn run_at(address: &str, words: &[&str]) -> Finished {
    process::run(&[words, &["--placement", address]].concat()).await
}

/// Waits until `esker status --json` ends with this status and has this summary.
async fn status_at(address: &str, code: i32, summary: &str) -> Value {
    eventually(summary, MAX_WAIT, async || {
        let ran = run_at(address, &["status", "--json"]).await;
        let json: Value = serde_json::from_str(&ran.output).unwrap_or_default();
        let is_meant = json["summary"].as_str().is_some_and(|text| text.contains(summary));
        if is_meant && ran.status.code() == Some(code) { Ok(json) } else { Err(format!("{ran:?}")) }
    })
    .await
}

async fn view(address: &str, view: &str) -> Value {
    let response = fetch(address, &format!("/console/api/{view}")).await;
    let (_, body) = response.split_once("\r\n\r\n").expect("a response has a head");
    serde_json::from_str(body).expect(&response)
}

/// Writes a bundle. Returns what the command prints, and the content of all files.
async fn bundle(address: &str) -> (Value, String) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("bundle.tar.gz");
    let path = path.to_str().expect("the path is UTF-8");
    let ran = run_at(address, &["debug", "bundle", "--output", path, "--json"]).await;
    assert!(ran.status.success(), "{ran:?}");
    let unpacked = tokio::process::Command::new("tar").args(["-xzOf", path]).output().await;
    let unpacked = unpacked.expect("tar runs");
    assert!(unpacked.status.success(), "{unpacked:?}");
    let content = String::from_utf8(unpacked.stdout).expect("a bundle is text");
    (serde_json::from_str(&ran.output).expect("it is JSON"), content)
}

#[tokio::test]
async fn every_node_gives_the_verdict_from_health_to_the_loss_of_the_quorum() {
    let mut cluster = Cluster::of(Nodes::new(4, 3)).await;
    let addresses = cluster.nodes.addresses();
    for address in &addresses {
        let status = status_at(address, 0, "The cluster is healthy: 4 stores serve").await;
        assert!(status["cluster_id"].is_string(), "{status}");
    }

    // A dead process shows long before placement misses its heartbeats.
    cluster.nodes[2].kill().await;
    let dead = format!("The cluster is degraded: store {} does not respond.", cluster.stores[2]);
    let status = status_at(&addresses[3], 4, &dead).await;
    let remedy = status["problems"][0]["remedy"].as_str().expect("a problem has a remedy");
    assert!(remedy.contains(&addresses[2]), "{status}");

    cluster.nodes[1].kill().await;
    for address in [&addresses[0], &addresses[3]] {
        let status = status_at(address, 5, "no quorum, because 1 of 3 members responds").await;
        assert!(status["regions"].is_null() && status["stores"][0]["id"].is_u64(), "{status}");
    }
    let (table, other, (written, content)) = tokio::join!(
        run_at(&addresses[0], &["status"]),
        run_at(&addresses[0], &["store", "list"]),
        bundle(&addresses[0]),
    );
    assert!(table.output.contains("esker placement recover --placement"), "{table:?}");
    assert!(
        other.errors.contains("esker status") && !other.errors.contains("playground"),
        "{other:?}"
    );
    assert!(written["missing"][0]["reason"].is_string(), "{written}");
    assert!(content.contains("esker_build_info") && content.contains("no_quorum"));
}

#[tokio::test]
async fn without_a_node_the_status_fails_and_names_the_address() {
    let address = free_address();
    let ran = run_at(&address, &["status"]).await;
    assert_eq!(ran.status.code(), Some(1));
    assert!(ran.output.is_empty() && ran.errors.contains(&address), "{ran:?}");
    assert!(ran.errors.contains("refused"), "{ran:?}");
}

#[tokio::test]
async fn views_are_bounded_count_requests_and_show_no_values() {
    let cluster = Cluster::start(3).await;
    // This node forwards to the member.
    let (member, store) = (&cluster.nodes[0].address, &cluster.nodes[1].address);
    for kind in ["kv", "txn"] {
        let ran = run_at(member, &[kind, "put", kind, "a-secret-value"]).await;
        assert!(ran.status.success(), "{ran:?}");
    }
    let list = view(store, "regions?limit=1000000000").await;
    assert_eq!(list["limit"], 500);
    assert!(list.to_string().len() < 10_000, "the top boundary is spelled out");
    eventually("the longest key is found below the top", MAX_WAIT, async || {
        let found = view(store, &format!("regions?key={}", "%FF".repeat(8_000))).await;
        if found["matches"][0]["end"]["kind"] == "top" { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
    for (query, named) in [("regions?limit=x", "`limit`"), ("regions?limt=1", "`limt`")] {
        let refusal = view(store, query).await;
        assert!(refusal["error"].as_str().is_some_and(|it| it.contains(named)), "{refusal}");
    }
    eventually("the writes are in the history", MAX_WAIT, async || {
        let traffic = view(store, "traffic").await;
        let rates = traffic["writes"].as_array().into_iter().flatten();
        if rates.filter_map(Value::as_f64).sum::<f64>() > 0.0 {
            Ok(())
        } else {
            Err(traffic.to_string())
        }
    })
    .await;

    let (written, content) = bundle(store).await;
    assert_eq!(written["missing"], serde_json::json!([]));
    assert_eq!(content.matches("\"block-cache-mib\"").count(), 3, "each node's settings");
    assert!(content.contains("max-replicas") && !content.contains("a-secret-value"));
    let refused = run_at(member, &["debug", "bundle", "--output", "/no/such/folder/a"]).await;
    assert!(refused.errors.contains("cannot write /no/such/folder/a"), "{refused:?}");
}

#[tokio::test]
async fn a_web_page_neither_changes_a_node_nor_reads_it_under_its_own_name() {
    let mut nodes = Nodes::new(1, 1);
    nodes.start_all();
    nodes[0].ready().await;
    let address = &nodes[0].address;
    let send = async |line: &str, host: &str, origin: &str| {
        let body = r#"{"max-replicas":5}"#;
        let length = body.len();
        let head = format!("Host: {host}\r\n{origin}Connection: close\r\nContent-Length: {length}");
        let mut stream = TcpStream::connect(address).await.expect("the node listens");
        let request = format!("{line} HTTP/1.1\r\n{head}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.expect("the request is sent");
        let mut start = [0; 12];
        let read = tokio::time::timeout(MAX_WAIT, stream.read_exact(&mut start));
        read.await.expect("the node responds").expect("a status line");
        String::from_utf8_lossy(&start[9..]).into_owned()
    };
    let foreign = "Origin: https://site.example\r\n";
    for line in ["POST /pd/api/v1/config", "POST /tikvpb.Tikv/RawPut", "DELETE /pd/api/v1/store/1"]
    {
        assert_eq!(send(line, address, foreign).await, "403", "{line}");
    }
    assert_eq!(send("GET /status", "site.example", "").await, "403");
    assert!(fetch(address, "/pd/api/v1/config/replicate").await.contains(r#""max-replicas":3"#));
    assert_eq!(send("POST /pd/api/v1/config", "localhost", "").await, "200");
    if cfg!(feature = "console") {
        assert!(fetch(address, "/").await.contains("content-security-policy: default-src 'none'"));
    }
}
