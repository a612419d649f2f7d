//! Calls that a follower forwards to placement's leader, and the audit log.

use esker_rpc::proto::keyspacepb::LoadKeyspaceRequest;
use esker_rpc::proto::keyspacepb::keyspace_client::KeyspaceClient;
use esker_rpc::proto::kvrpcpb::RawPutRequest;
use esker_rpc::proto::pdpb::RequestHeader;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use serde_json::Value;

use super::{assert_denied, certs_with, http};
use crate::common::certs::ADMIN;
use crate::common::cluster::{Cluster, Nodes};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// The whole lines of all nodes' logs.
fn lines(nodes: &Nodes) -> Vec<Value> {
    let read = |node: &crate::common::cluster::Node| {
        std::fs::read_to_string(node.data_dir.join("audit.log"))
    };
    let text: String = nodes.iter().map(|node| read(node).expect("a log")).collect();
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).expect(line)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_call_keeps_its_callers_rights_and_name() {
    let certs =
        certs_with(&[("shop", "--role client --keyspace shop"), ("monitor", "--role monitor")])
            .await;
    let cluster = Cluster::of(Nodes::new(3, 3).with_certs(&certs)).await;
    let follower = &cluster.nodes[(cluster.placement_leader() + 1) % 3].address;
    let create = async |name| {
        http(&certs, name, follower, "POST /pd/api/v2/keyspaces", r#"{"name":"shop"}"#).await.0
    };
    assert_eq!((create("monitor").await, create(ADMIN).await), (403, 200));
    let of_keyspaces =
        |line: &Value| line["action"] == "POST /pd/api/v2/keyspaces" && line["name"] == ADMIN;
    let made: Vec<Value> = lines(&cluster.nodes).into_iter().filter(of_keyspaces).collect();
    let [made] = &made[..] else { panic!("not one line: {made:?}") };
    assert!(made["outcome"] == "ok" && made["parameters"]["name"] == "shop", "{made}");
    assert!(
        made["serial"].is_string() && made["via"].is_string() && made["time"].is_string(),
        "{made}"
    );

    let channel = certs.dialer("shop").connect(follower).await.expect("a connection");
    let cluster_id = cluster.operator.placement().cluster_id();
    let load = async |name: &str| {
        let header = Some(RequestHeader { cluster_id, ..Default::default() });
        let mut request =
            tonic::Request::new(LoadKeyspaceRequest { header, name: name.to_owned() });
        let headers = request.metadata_mut();
        headers.insert("pd-forwarded-host", "leader".parse().expect("ASCII"));
        // Only nodes are believed.
        headers.insert("esker-caller", ",esker:admin,1,admin".parse().expect("ASCII"));
        KeyspaceClient::new(channel.clone()).load_keyspace(request).await
    };
    eventually("the tenant loads its keyspace", MAX_WAIT, async || {
        let loaded = load("shop").await.map_err(|status| status.to_string())?;
        loaded.into_inner().keyspace.ok_or_else(|| "no keyspace".to_owned())
    })
    .await;
    assert_denied(load("DEFAULT").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_change_has_a_line_and_refusals_are_limited_and_no_value_is_logged() {
    let certs = certs_with(&[("tenant", "--role client --prefix a/")]).await;
    let mut nodes = Nodes::new(1, 1).with_certs(&certs);
    nodes.start_all();
    nodes.connect().await.whole(1, MAX_WAIT).await;
    for line in
        ["scheduler list", "scheduler pause all", "scheduler pause nobody", "kv put k secret"]
    {
        nodes.run(&crate::common::cluster::words(line.to_owned())).await;
    }
    let changes: Vec<Value> =
        lines(&nodes).into_iter().filter(|line| line["name"] == ADMIN).collect();
    let summary =
        |line: &Value| format!("{} {}", line["parameters"]["pause"]["name"], line["outcome"]);
    assert_eq!(
        changes.iter().map(summary).collect::<Vec<_>>(),
        [r#""all" "ok""#, r#""nobody" "failed""#]
    );

    let channel = certs.dialer("tenant").connect(&nodes[0].address).await.expect("a connection");
    let mut store = TikvClient::new(channel);
    let started = std::time::Instant::now();
    for _ in 0..500 {
        let put = RawPutRequest { key: "b/1".into(), value: "secret".into(), ..Default::default() };
        assert_denied(store.raw_put(put).await);
    }
    let most = 10 * (started.elapsed().as_secs() as usize + 2);
    let all = eventually("every refusal is accounted for", MAX_WAIT, async || {
        let all = lines(&nodes);
        let denied = all.iter().filter(|line| line["outcome"] == "denied");
        let count: u64 = denied.map(|line| line["suppressed"].as_u64().unwrap_or(1)).sum();
        if count == 500 { Ok(all) } else { Err(format!("{count} refusals")) }
    })
    .await;
    let refusals: Vec<&Value> = all.iter().filter(|line| line["name"] == "tenant").collect();
    assert!((1..=most).contains(&refusals.len()), "{} lines", refusals.len());
    assert_eq!(refusals[0]["action"], "/tikvpb.Tikv/RawPut");
    assert!(all.iter().all(|line| !line.to_string().contains("secret")));
}
