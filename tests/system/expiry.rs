//! Raw values with a time to live, on nodes whose wall clocks are wrong.

use esker_client::kv::KeyTtl;
use serde_json::Value;

use crate::common::cluster::{Cluster, Nodes, REPLICAS, words};
use crate::common::process::MAX_WAIT;
use crate::common::{clock, eventually};

const HOUR: u64 = 3_600;

/// Has the store of this node lead all regions.
async fn lead(cluster: &Cluster, node: usize) {
    eventually("the store leads", MAX_WAIT, async || {
        for region in cluster.operator.regions().await {
            cluster.operator.transfer_leader(&region, cluster.stores[node]).await?;
        }
        Ok(())
    })
    .await;
}

/// Waits until a value with the shortest time to live has expired. The store's clock has had its effect by then.
async fn let_a_value_expire(cluster: &Cluster) {
    let kv = cluster.operator.kv();
    kv.put_with_ttl("brief", "1", 1).await.expect("a put");
    eventually("it expires", MAX_WAIT, async || match kv.get("brief").await {
        Ok(None) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

async fn assert_has_an_hour(cluster: &Cluster, key: &'static str) {
    let ttl = cluster.operator.kv().get_ttl(key).await.expect("a response");
    let is_right =
        matches!(ttl, KeyTtl::Left(left) if (HOUR - 300..=HOUR).contains(&left.as_secs()));
    assert!(is_right, "{key}: {ttl:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_clock_of_a_store_or_of_placement_changes_an_expiry_and_status_names_it() {
    // The first node is placement's only member.
    let mut nodes = Nodes::new(REPLICAS, 1);
    let clocks = clock::install(&mut nodes, REPLICAS).await;
    let cluster = Cluster::of(nodes).await;
    cluster.nodes.json(&words("scheduler pause all".to_owned())).await;
    let kv = cluster.operator.kv();
    kv.put_with_ttl("before", "1", HOUR).await.expect("a put");
    for (node, ahead_s) in [(2, 7_200), (0, 7_200), (0, -7_200)] {
        clocks[node].set_ahead(ahead_s).await;
        lead(&cluster, node).await;
        let address = &cluster.nodes[node].address;
        eventually("status names the clock", MAX_WAIT, async || {
            let ran = cluster.nodes.run(&words("status --json".to_owned())).await;
            let status: Value = serde_json::from_str(&ran.output).unwrap_or_default();
            let names_it = |problem: &Value| {
                problem["kind"] == "clock_skew" && problem["message"].to_string().contains(address)
            };
            let mut problems = status["problems"].as_array().into_iter().flatten();
            problems.any(names_it).then_some(()).ok_or(ran.output.clone())
        })
        .await;
        let_a_value_expire(&cluster).await;
        kv.put_with_ttl("meanwhile", "1", HOUR).await.expect("a put");
        assert_has_an_hour(&cluster, "before").await;
        clocks[node].set_ahead(0).await;
        lead(&cluster, 1).await;
        assert_has_an_hour(&cluster, "before").await;
        assert_has_an_hour(&cluster, "meanwhile").await;
    }
}
