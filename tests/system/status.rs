//! `esker status`, `esker debug bundle`, the console's views and the guard against web pages. A
//! browser tests the console itself, by `tests/external/console`.

use std::time::Duration;

use esker_client::AdminClient;
use esker_model::StoreId;
use esker_rpc::proto::esker::Retirement;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::cluster::{Cluster, Nodes, words};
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
async fn a_removal_without_a_spare_store_is_a_warning_until_it_is_cancelled() {
    let mut cluster = Cluster::start(3).await;
    let (address, store) = (cluster.nodes[0].address.clone(), cluster.stores[2]);
    eventually("the stores' one disk is listed once", MAX_WAIT, async || {
        let disks = view(&address, "status").await["disks"].take();
        let count = disks[0]["stores"].as_array().map(Vec::len);
        if count == Some(3) && disks[1].is_null() { Ok(()) } else { Err(disks.to_string()) }
    })
    .await;

    cluster.nodes[2].kill().await;
    let status = status_at(&address, 4, &format!("store {store} does not respond")).await;
    assert!(!status.to_string().contains("store remove"), "it could not finish: {status}");
    // It is accepted once the leaders report the store's replicas as down.
    let admin = AdminClient::new(cluster.operator.placement().clone());
    eventually("the removal begins", MAX_WAIT, async || {
        let begun = admin.decommission_store(StoreId(store), Retirement::Remove, None).await;
        begun.map(drop).map_err(|error| error.to_string())
    })
    .await;
    let status = view(&address, "status").await;
    assert!(status["problems"].to_string().contains("drain_blocked"), "{status}");

    cluster.nodes[2].start();
    let blocked = format!("degraded: store {store} cannot be removed, because no other store");
    let status = status_at(&address, 4, &blocked).await;
    let command = status["problems"][0]["command"].as_str().expect("it has a remedy");
    let cancelled = process::run(&command.split(' ').skip(1).collect::<Vec<_>>()).await;
    assert!(cancelled.status.success(), "{cancelled:?}");
    status_at(&address, 0, "healthy").await;
}

#[tokio::test]
async fn rates_follow_the_load_and_the_heat_map_leads_to_its_region() {
    const READS_PER_S: u64 = 50;
    let mut nodes = Nodes::new(1, 1);
    nodes.start_all();
    let (operator, address) = (nodes.connect().await, &nodes[0].address);
    operator.whole(1, MAX_WAIT).await;
    // The boundaries are longer than what the console shows of a key.
    let key = |last: &str| format!("{}{last}", "k".repeat(120));
    let id_of_region_ending_in = async |kind: &str| {
        eventually("placement knows the region", MAX_WAIT, async || {
            let found = view(address, &format!("regions?key={}", key("b1"))).await;
            let region = &found["matches"][0];
            if region["end"]["kind"] == kind {
                Ok(region["id"].clone())
            } else {
                Err(found.to_string())
            }
        })
        .await
    };
    let keys = ["a", "b", "c"].map(|last| format!("--key {}", key(last))).join(" ");
    let whole = id_of_region_ending_in("top").await;
    nodes.json(&words(format!("region split {whole} {keys}"))).await;
    let id = id_of_region_ending_in("raw").await;
    let has_rate = async |expected: u64| {
        let region = view(address, &format!("region?id={id}")).await["region"].take();
        let rate = region["requests"].as_u64().expect("a region has a rate");
        if rate.abs_diff(expected) <= expected / 10 { Ok(()) } else { Err(region.to_string()) }
    };

    let load = async {
        let mut pace = tokio::time::interval(Duration::from_millis(1_000 / READS_PER_S));
        loop {
            pace.tick().await;
            operator.kv().get(key("b1")).await.expect("the node serves reads");
        }
    };
    let observe = async {
        eventually("the rate is shown", MAX_WAIT, async || has_rate(READS_PER_S).await).await;
        eventually("the heat map has the load", MAX_WAIT, async || {
            let heat = view(address, "heat").await;
            let latest = heat["cells"].as_array().and_then(|columns| columns.last()?.as_array());
            if latest.is_some_and(|cells| cells.len() == 1) {
                Ok(heat)
            } else {
                Err(heat.to_string())
            }
        })
        .await
    };
    let heat =
        tokio::select! { heat = observe => heat, () = load => unreachable!("the load never ends") };
    let cell =
        &heat["cells"].as_array().and_then(|columns| columns.last()).expect("it was seen")[0];
    let first_row = cell[0].as_u64().expect("a cell begins at a row") as usize;
    assert_eq!(heat["regions"][first_row], serde_json::json!([id, cell[1]]), "{heat}");
    assert!(heat["rows"][first_row]["text"].as_str().is_some_and(|text| text.ends_with("kb")));
    eventually("the rate ends", Duration::from_secs(30), async || has_rate(0).await).await;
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
