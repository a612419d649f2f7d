//! Tests of published clients when a store dies or is removed.

use std::time::Duration;

use esker_rpc::proto::grpc::health::v1::HealthCheckRequest;
use esker_rpc::proto::grpc::health::v1::health_check_response::ServingStatus;
use esker_rpc::proto::grpc::health::v1::health_client::HealthClient;
use tikv_client::RawClient;

use crate::common::cluster::{Cluster, words};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

#[tokio::test(flavor = "multi_thread")]
async fn a_tikv_client_that_starts_just_after_a_leader_died_can_write() {
    let mut cluster = Cluster::start(3).await;
    // The first node has placement, and must stay.
    let victim = cluster.stores[1];
    eventually("the victim leads", MAX_WAIT, async || {
        let found = cluster.operator.placement().calls().region_by_key("key".into()).await;
        let found = found.map_err(|error| error.to_string())?.ok_or("no region")?;
        if found.leader.is_some_and(|leader| leader.store.0 == victim) {
            return Ok(());
        }
        cluster.operator.transfer_leader(&found, victim).await?;
        Err("placement has not heard of it".to_owned())
    })
    .await;
    cluster.nodes[1].kill().await;
    let client = RawClient::new(vec![cluster.nodes[0].address.as_str()]).await.expect("a client");
    // With the dead leader in its cache, this client would never write again.
    eventually("the client writes", Duration::from_secs(15), async || {
        client.put("key".to_owned(), "value".to_owned()).await.map_err(|error| error.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_leader_whose_store_was_removed_is_healthy_for_java_clients() {
    let cluster = Cluster::start(4).await;
    let listed = cluster.nodes.json(&words("store list".to_owned())).await.to_string();
    let own = env!("CARGO_PKG_VERSION");
    assert!(listed.contains(&format!(r#""version":"{own}""#)), "{listed}");
    let stores =
        cluster.operator.placement().calls().get_stores(true).await.expect("placement responds");
    assert!(stores.iter().all(|store| store.version == own), "{stores:?}");

    cluster.nodes.json(&words(format!("store drain {} --wait", cluster.stores[0]))).await;
    let client = HealthClient::connect(format!("http://{}", cluster.nodes[0].address)).await;
    let client = client.expect("the node lives on");
    let status = async |service: &str| {
        let request = HealthCheckRequest { service: service.to_owned() };
        client.clone().check(request).await.expect("a status").into_inner().status()
    };
    eventually("the store has stopped", MAX_WAIT, async || match status("tikvpb.Tikv").await {
        ServingStatus::NotServing => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(status("").await, ServingStatus::Serving);
}
