//! Changes in a cluster under load, as the manual describes them. No write of the load may fail.

use esker::{KvClient, PlacementClient};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::pdpb::GetMembersRequest;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::tls::Certificate;
use serde_json::Value;

use super::{fetch, logs, reports};
use crate::common::certs::{ADMIN, Certs};
use crate::common::cluster::{Cluster, Node, Nodes, REPLICAS, words};
use crate::common::eventually;
use crate::common::load::Load;
use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;

async fn ends_well(load: Load, client: &KvClient) {
    load.acknowledges(20).await;
    let outcome = load.stop().await;
    assert_eq!(outcome.errors, [""; 0]);
    outcome.assert_kept(client).await;
}

/// Restarts one node after the other in this mode.
async fn roll(nodes: &mut Nodes, certs: &Certs, mode: &str, operator: &Operator, load: &Load) {
    for node in nodes.iter_mut() {
        node.terminate().await;
        node.start_with(&["--certs-dir", certs.arg(), "--tls-mode", mode]);
        node.ready().await;
        operator.whole(REPLICAS, MAX_WAIT).await;
        load.acknowledges(20).await;
    }
}

async fn member_urls(dialer: &Dialer, node: &Node) -> Vec<String> {
    let mut client = PdClient::new(dialer.connect(&node.address).await.expect("it is served"));
    let response = client.get_members(GetMembersRequest::default()).await.expect("it is served");
    response.into_inner().members.into_iter().flat_map(|member| member.client_urls).collect()
}

/// Waits until every node serves with the certificate that is in the folder now.
async fn has_reloaded(nodes: &Nodes, certs: &Certs) {
    let pem = std::fs::read(certs.dir().join("node.crt")).expect("it was issued");
    let serial = Certificate::parse_pem(&pem).expect("it is PEM").remove(0).serial;
    for node in nodes.iter() {
        logs(node, &["TLS files are reloaded", &serial]).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_cluster_goes_from_plain_to_tls_under_load_without_a_client_error() {
    let certs = Certs::new().await;
    let Cluster { mut nodes, operator: plain, .. } = Cluster::of(Nodes::new(3, 3)).await;
    let plain_load = Load::start(plain.kv(), 2);
    roll(&mut nodes, &certs, "accept", &plain, &plain_load).await;
    roll(&mut nodes, &certs, "prefer", &plain, &plain_load).await;

    let dialer = certs.dialer(ADMIN);
    for (dialer, scheme) in [(&dialer, "https://"), (&Dialer::default(), "http://")] {
        let urls = member_urls(dialer, &nodes[0]).await;
        assert!(urls.len() == 3 && urls.iter().all(|url| url.starts_with(scheme)), "{urls:?}");
    }
    let _last_plain = Dialer::default().connect(&nodes[0].address).await.expect("it is served");
    reports(&dialer, &nodes[0], "esker_tls_plain_connections", |open| open >= 1.0).await;
    let secure = Operator::connect_with(dialer.clone(), &nodes.addresses()).await;
    ends_well(plain_load, secure.kv()).await;
    let load = Load::start(secure.kv(), 2);
    drop((plain, _last_plain));
    for node in nodes.iter() {
        reports(&dialer, node, "esker_tls_plain_connections", |open| open == 0.0).await;
    }

    roll(&mut nodes, &certs, "require", &secure, &load).await;
    ends_well(load, secure.kv()).await;
    secure.replicas_are_equal(REPLICAS, MAX_WAIT).await;
    for node in nodes.iter() {
        reports(&dialer, node, "esker_tls_refusals_total{reason=\"plain\"}", |it| it == 0.0).await;
    }
    let refused = PlacementClient::connect(nodes.addresses()).await.err().expect("it is plain");
    assert!(refused.to_string().contains("requires TLS"), "{refused}");
}

#[tokio::test]
#[ignore = "long"]
async fn the_ca_and_all_certificates_are_replaced_under_load_without_a_restart() {
    let certs = Certs::new().await;
    let cluster = Cluster::of(Nodes::new(3, 3).with_certs(&certs)).await;
    let (nodes, operator) = (&cluster.nodes, &cluster.operator);
    let dialer = operator.placement().dialer();
    let load = Load::start(operator.kv(), 2);
    certs.client("forgotten", &["--role", "admin"]).await;
    let forgotten = certs.dialer("forgotten");

    certs.run(&["create-ca", "--rotate"]).await;
    has_reloaded(nodes, &certs).await;
    certs.client(ADMIN, &["--role", "admin", "--overwrite"]).await;
    certs.run(&["create-node", "127.0.0.1", "--overwrite", "--lifetime", "30d"]).await;
    has_reloaded(nodes, &certs).await;
    let end = certs.tls("node").certificate().not_after.duration_since(std::time::UNIX_EPOCH);
    let end = end.expect("it is after 1970").as_secs_f64();
    let expiry = "esker_tls_expiry_timestamp_seconds";
    reports(dialer, &nodes[0], &format!("{expiry}{{certificate=\"node\"}}"), |it| it == end).await;
    reports(dialer, &nodes[0], &format!("{expiry}{{certificate=\"ca\"}}"), |it| it > end).await;
    assert!(fetch(&forgotten, &nodes[0], "/version").await.is_ok(), "the old CA is still trusted");

    // Every connection so far has a certificate of the old CA.
    let bundle = std::fs::read_to_string(certs.dir().join("ca.crt")).expect("it is text");
    let new_ca = bundle.split_inclusive("-----END CERTIFICATE-----\n").next().expect("a CA");
    std::fs::write(certs.dir().join("ca.crt"), new_ca).expect("it is writable");
    eventually("the old CA is no longer trusted", MAX_WAIT, async || {
        match fetch(&forgotten, &nodes[0], "/version").await {
            Err(error) if error.contains("unknown CA") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    for node in nodes.iter() {
        logs(node, &["unknown CA"]).await;
    }
    ends_well(load, operator.kv()).await;
    operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;
}

#[tokio::test]
async fn a_node_whose_renewed_certificate_expires_stops_leading_and_the_status_says_why() {
    let (certs, own) = (Certs::new().await, tempfile::tempdir().expect("a temporary directory"));
    let folder = own.path().to_str().expect("the path is UTF-8");
    let issue = ["create-node", "127.0.0.1", "--out", folder, "--overwrite", "--lifetime"];
    certs.run(&[&issue[..], &["2d"]].concat()).await;
    let mut nodes = Nodes::new(3, 1).with_certs(&certs);
    nodes[2].replace_arg(certs.arg(), folder);
    let cluster = Cluster::of(nodes).await;
    let (nodes, address) = (&cluster.nodes, &cluster.nodes[2].address);
    let reports = async |kind: &str, message: &str| {
        eventually(kind, MAX_WAIT, async || {
            let status = nodes.run(&words("status --json".into())).await.output;
            let parsed: Value = serde_json::from_str(&status).map_err(|it| it.to_string())?;
            let is_it = |problem: &Value| {
                let text = problem["message"].as_str().unwrap_or_default();
                problem["kind"] == kind && text.contains(address) && text.contains(message)
            };
            let mut problems = parsed["problems"].as_array().into_iter().flatten();
            if problems.any(is_it) { Ok(()) } else { Err(status) }
        })
        .await;
    };
    reports("certificate_expiring", "expires in 47 hours").await;
    let (region, _) = cluster.region_of("key").await;
    let stores =
        cluster.operator.placement().calls().get_stores(true).await.expect("placement responds");
    let store = stores.iter().find(|store| store.address == *address).expect("it has joined").id;
    nodes.change(&words(format!("region transfer-leader {} --to {store}", region.id))).await;

    certs.run(&[&issue[..], &["10s"]].concat()).await;
    logs(&nodes[2], &["connection was closed", "node.crt expired at"]).await;
    reports("certificate_untrusted", "expired at").await;
    // A new client, which has no connection of the earlier certificate.
    let put = nodes.run(&words("kv put key value".into())).await;
    assert!(put.status.success(), "{put:?}");
}

#[tokio::test]
async fn a_revoked_client_is_cut_off_and_the_others_notice_nothing() {
    let certs = Certs::new().await;
    let cluster = certs.processes(3).await;
    let (nodes, operator) = (&cluster.nodes, &cluster.operator);
    certs.client("leaked", &["--role", "client"]).await;
    // It does not read the folder's revocation list, as a thief would not.
    let [ca, certificate, key] = certs.files("leaked");
    let tls = esker::Tls::load(esker::Credentials::files(ca, certificate, key)).expect("valid");
    let placement = PlacementClient::connect_with(nodes[0].join.clone(), tls.clone()).await;
    let leaked = KvClient::new(placement.expect("it is valid"), []);
    leaked.put("leaked", "before").await.expect("it is valid");
    let mut watch = leaked.watch(esker_client::watch::key("leaked")).await.expect("it is valid");
    let ended = tokio::spawn(async move {
        loop {
            if let Err(error) = watch.next().await {
                return error.to_string();
            }
        }
    });
    let load = Load::start(operator.kv(), 2);

    // A half-replaced pair does not hold up the revocation.
    std::fs::write(certs.dir().join("node.key"), "").expect("it is writable");
    certs.run(&["revoke", "leaked"]).await;
    logs(&nodes[0], &["connection was closed", "CN=leaked", "is revoked"]).await;
    let (dialer, thief) = (operator.placement().dialer(), Dialer::with_tls(tls));
    for node in nodes.iter() {
        reports(dialer, node, "esker_tls_reload_failing", |it| it == 1.0).await;
        let error = fetch(&thief, node, "/version").await.expect_err("it is revoked");
        assert!(error.contains("is revoked"), "{error}");
    }
    let closed = "esker_connections_dropped_total{reason=\"certificate\"}";
    reports(dialer, &nodes[0], closed, |count| count >= 1.0).await;
    let ended = tokio::time::timeout(MAX_WAIT, ended).await.expect("its watch ends").unwrap();
    assert!(ended.contains("is revoked"), "{ended}");
    ends_well(load, operator.kv()).await;
}
