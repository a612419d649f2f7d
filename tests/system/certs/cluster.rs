//! A cluster with TLS as its users meet it: the playground, the commands, the console and the probes.

use std::fs;

use esker::{Credentials, KvClient, Node, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::assert_refused;
use super::defaults::status_under;
use crate::common::certs::{ADMIN, Certs};
use crate::common::cluster::{Nodes, words};
use crate::common::eventually;
use crate::common::http::fetch;
use crate::common::process::{ESKER, MAX_WAIT, Process, free_address, run, run_with};

#[tokio::test(flavor = "multi_thread")]
async fn a_secure_playground_prints_commands_that_work_and_keeps_its_certificates() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let data = root.path().to_str().expect("the path is UTF-8");
    let start = ["playground", "--secure", "--stores", "1", "--port", "0", "--data-dir", data];
    let mut playground = Process::spawn(ESKER, &start);
    let placement = playground.line_after("ready: placement at ").await;
    let put = words(format!("kv put {}", playground.line_after("  esker kv put ").await));
    let put = run(&put.iter().map(String::as_str).collect::<Vec<_>>()).await;
    assert!(put.status.success(), "{put:?}");
    assert_refused(&run(&["status", "--placement", &placement]).await, 1, "TLS");
    let certs = format!("{data}/certs");
    let ca = fs::read(format!("{certs}/ca.crt")).expect("the certificates are beside the data");
    playground.terminate().await;

    let mut playground = Process::spawn(ESKER, &start);
    let placement = playground.line_after("ready: placement at ").await;
    let variables = [("ESKER_PLACEMENT", &*placement), ("ESKER_CERTS_DIR", &*certs)];
    let got = run_with(&["kv", "get", "hello"], &variables).await;
    assert_eq!(got.output, "world\n", "{got:?}");
    assert_eq!(fs::read(format!("{certs}/ca.crt")).ok(), Some(ca));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_command_reaches_a_secure_cluster_and_a_bundle_has_no_key() {
    let certs = Certs::new().await;
    let nodes = certs.processes(3).await.nodes;
    let region = nodes.json(&words("region list".into())).await[0]["id"].clone();
    for line in [
        "kv put a 1",
        "txn put b 2",
        "store list",
        &format!("region show {region}"),
        "config set merge-below-mib 0",
        "cluster-version show",
        "gc --show",
        "ycsb all --workload a --records 8 --threads 2 --operations 20",
    ] {
        nodes.json(&words(line.to_owned())).await;
    }
    let members = nodes.json(&words("placement members".into())).await;
    assert_eq!(members[0]["addresses"][0], nodes[0].address);

    // A node without a member passes the views on to the leader, which asks all stores.
    certs.client("watch", &["--role", "monitor"]).await;
    let (store, path) = (&nodes[2].address, nodes.root().join("bundle.tar.gz"));
    eventually("the cluster is healthy", MAX_WAIT, async || {
        let status = certs.command("watch", store, &["status"]).await;
        if status.output.contains("`esker console`") && status.status.success() {
            return Ok(());
        }
        Err(format!("{status:?}"))
    })
    .await;
    let path = path.to_str().expect("the path is UTF-8");
    let bundle = certs.command(ADMIN, store, &["debug", "bundle", "-o", path, "--json"]).await;
    assert!(bundle.output.contains("\"missing\": []"), "{bundle:?}");
    let unpacked = tokio::process::Command::new("tar").args(["-xzOf", path]).output().await;
    let content = String::from_utf8(unpacked.expect("tar runs").stdout).expect("a bundle is text");
    assert!(content.contains("\"tls-mode\":\"require\""), "the bundle has the settings");
    for name in ["ca.key", "node.key", "client.admin.key"] {
        let key = fs::read_to_string(certs.dir().join(name)).expect("it was made");
        assert!(key.lines().all(|line| line.len() < 16 || !content.contains(line)), "{name}");
    }
    let audit = nodes[0].data_dir.join("audit.log");
    eventually("the change is in the audit log", MAX_WAIT, async || {
        let lines = fs::read_to_string(&audit).map_err(|error| error.to_string())?;
        if lines.contains("\"admin\"") { Ok(()) } else { Err(lines) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_is_served_behind_its_token_and_only_reads() {
    let certs = Certs::new().await;
    certs.client("watch", &["--role", "monitor"]).await;
    certs.client("shop", &["--role", "client"]).await;
    let cluster = certs.embedded(1).await;
    let placement = cluster.placement_address();
    assert_refused(&certs.command("shop", placement, &["console"]).await, 1, "refused");

    let flags = ["--certs-dir", certs.arg(), "--user", "watch", "--placement", placement];
    let mut console = Process::spawn(ESKER, &[&["console"], &flags[..]].concat());
    let url = console.line_after("ready: console at http://").await;
    let (address, token) = url.trim_end_matches('/').split_once('/').expect("it has a path");
    assert!(address.starts_with("127.0.0.1:") && token.len() == 32, "{url}");
    for (path, code, content) in [
        (format!("/{token}/"), 200, "content-security-policy"),
        (format!("/{token}"), 307, token),
        (format!("/{token}/console/app.js"), 200, "text/javascript"),
        (format!("/{token}/console/api/status"), 200, "\"verdict\""),
        (format!("/{token}/console/api/regions?limit=1"), 200, "\"limit\":1"),
        (format!("/{token}/pd/api/v1/stores"), 403, "only reads"),
        ("/console/api/status".to_owned(), 403, "token"),
        (format!("/{}/", "0".repeat(32)), 403, "token"),
    ] {
        let response = fetch(address, &path).await;
        let is_right =
            response.starts_with(&format!("HTTP/1.1 {code}")) && response.contains(content);
        assert!(is_right, "{path}: {response}");
    }
    assert_eq!(status_under(address, "site.example", &format!("/{token}/")).await, "403");
    let mut stream = TcpStream::connect(address).await.expect("it listens");
    let post = format!("POST /{token}/ HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(post.as_bytes()).await.expect("it reads");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("it responds");
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");

    cluster.stop().await;
    let response = fetch(address, &format!("/{token}/console/api/status")).await;
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    console.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_probe_port_serves_health_and_metrics_and_nothing_else() {
    let (certs, probe) = (Certs::new().await, free_address());
    let mut nodes = Nodes::new(1, 1).with_certs(&certs);
    nodes[0].start_with(&["--probe-listen", &probe]);
    nodes[0].ready().await;
    eventually("the node is ready", MAX_WAIT, async || {
        let response = fetch(&probe, "/readyz").await;
        if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(response) }
    })
    .await;
    assert!(fetch(&probe, "/healthz").await.starts_with("HTTP/1.1 200"));
    let metrics = fetch(&probe, "/metrics").await;
    assert!(metrics.contains("\nesker_tls_plain_connections 0\n"), "a probe is no plain caller");
    for path in ["/", "/status", "/console/api/status", "/pd/api/v1/stores", "/pdpb.PD/GetMembers"]
    {
        let response = fetch(&probe, path).await;
        assert!(response.starts_with("HTTP/1.1 404"), "{path}: {response}");
    }
    nodes[0].terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_node_takes_its_certificates_as_bytes() {
    let (certs, root) = (Certs::new().await, tempfile::tempdir().expect("a temporary directory"));
    let [ca, certificate, key] = certs.files("node").map(|it| fs::read(it).expect("it was made"));
    let tls = Tls::load(Credentials::pem(ca, certificate, key)).expect("they fit");
    let builder = Node::builder().data_dir(root.path()).tls(tls).audit_log("off");
    let node = builder.start().await.expect("the node starts");
    node.client().await.expect("a client").put("a", "1").await.expect("the node serves");
    let remote = KvClient::new(certs.placement(ADMIN, &[node.address().to_owned()]).await, []);
    assert_eq!(remote.get("a").await.expect("the node serves").as_deref(), Some(&b"1"[..]));
    node.stop().await;
    assert!(!root.path().join("audit.log").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_reads_the_files_that_cert_manager_writes() {
    let certs = Certs::new().await;
    for extension in ["crt", "key"] {
        let [old, new] =
            ["node", "tls"].map(|stem| certs.dir().join(format!("{stem}.{extension}")));
        fs::rename(old, new).expect("it was made");
    }
    let cluster = certs.embedded(2).await;
    cluster.client().await.expect("placement responds").put("a", "1").await.expect("it serves");
    cluster.stop().await;
}
