//! Tests of unsafe recovery. Most machines of a cluster are lost permanently, with real processes.
//! What is left goes on with all the writes that it had, and the cluster grows again.

use std::fs;

use crate::common::cluster::{Cluster, Node, Nodes, words};
use crate::common::eventually;
use crate::common::http::{create_keyspace, post};
use crate::common::load::{Load, split_keys};
use crate::common::operator::Operator;
use crate::common::process::{MAX_WAIT, run};
use esker_client::TxnClient;
use esker_model::Timestamp;
use esker_rpc::proto::esker::LogTermRequest;
use esker_rpc::proto::esker::admin_client::AdminClient;
use serde_json::Value;

/// Repeats a command until it succeeds. Returns what it printed.
async fn succeeds(nodes: &Nodes, line: &str) -> String {
    eventually(line, MAX_WAIT, async || {
        let finished = nodes.run(&words(line.to_owned())).await;
        if finished.status.success() { Ok(finished.output) } else { Err(finished.errors) }
    })
    .await
}

async fn refused(nodes: &Nodes, line: &str) -> String {
    let finished = nodes.run(&words(line.to_owned())).await;
    assert_eq!(finished.status.code(), Some(1), "{line}: {finished:?}");
    finished.errors
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_machines_is_left_and_goes_on_with_every_write_that_it_had() {
    let Cluster { mut nodes, operator, stores } = Cluster::of(Nodes::new(3, 3)).await;
    let regions = operator.split(split_keys(4), 3, MAX_WAIT).await.len();
    let load = Load::start(operator.kv(), 4);
    load.acknowledges(300).await;
    let written = load.stop().await;
    operator.replicas_are_equal(3, MAX_WAIT).await;
    let stores = format!("{},{}", stores[1], stores[2]);

    // The power fails, and two of the machines burn.
    for node in nodes.iter_mut() {
        node.kill().await;
    }
    let old = nodes.root().join("old");
    fs::remove_dir_all(&nodes[1].data_dir).expect("a folder");
    fs::rename(&nodes[2].data_dir, &old).expect("a folder");
    nodes[0].start();

    // The placement driver has lost its majority, too.
    let shown = json(&succeeds(&nodes, "placement recover --json").await);
    let lost = shown["lost"].as_array().expect("a list").iter();
    let lost: Vec<&str> = lost.map(|name| name.as_str().expect("a name")).collect();
    assert!(lost.len() == 2 && shown["done"] == false, "{shown}");
    let refusal = refused(&nodes, &format!("placement recover --lost {} --yes", lost[0])).await;
    assert!(refusal.contains(lost[1]), "{refusal}");
    succeeds(&nodes, &format!("placement recover --lost {} --yes", lost.join(","))).await;
    nodes[0].ready().await;

    let refusal = refused(&nodes, "region recover").await;
    assert!(refusal.contains("--lost-stores"), "{refusal}");
    let line = format!("region recover --lost-stores {stores} --json");
    for (line, done) in [(line.clone(), false), (format!("{line} --yes"), true)] {
        let shown = json(&succeeds(&nodes, &line).await);
        let found = shown["regions"].as_array().map(Vec::len);
        assert!(found == Some(regions) && shown["done"] == done, "{shown}");
        assert_eq!(shown["lost_keys"].as_array().map(Vec::len), Some(0), "{shown}");
    }
    let operator = Operator::connect(&nodes.addresses()[..1]).await;
    operator.whole(1, MAX_WAIT).await;
    written.assert_kept(operator.kv()).await;
    operator.kv().put("after", "the fire").await.expect("a write");

    // New machines take the places of the lost ones.
    nodes.start_all();
    for name in &lost {
        succeeds(&nodes, &format!("placement replace {name}")).await;
    }
    operator.whole(3, MAX_WAIT).await;
    operator.replicas_are_equal(3, MAX_WAIT).await;
    written.assert_kept(operator.kv()).await;

    // A disk that was thought lost is found, and put back.
    nodes[2].kill().await;
    fs::remove_dir_all(&nodes[2].data_dir).expect("a folder");
    fs::rename(&old, &nodes[2].data_dir).expect("a folder");
    let (status, log) = nodes[2].spawn(&[]).ended().await;
    assert!(status.code() == Some(1) && log.contains("was declared lost"), "{status}: {log}");
    let found = operator.kv().get("after").await.expect("a read");
    assert_eq!(found.as_deref(), Some(&b"the fire"[..]));

    // It remembers that when nobody can tell it.
    nodes[0].kill().await;
    nodes[1].kill().await;
    let (status, log) = nodes[2].spawn(&[]).ended().await;
    assert!(status.code() == Some(1) && log.contains("was declared lost"), "{status}: {log}");
}

/// Has the member at this address go on alone.
async fn recover_placement(address: &str) {
    let recover = async |flags: &str| {
        let line = words(format!("placement recover --json --placement {address}{flags}"));
        eventually("placement is recovered", MAX_WAIT, async || {
            let finished = run(&line.iter().map(String::as_str).collect::<Vec<_>>()).await;
            if finished.status.success() {
                Ok(json(&finished.output))
            } else {
                Err(finished.errors)
            }
        })
        .await
    };
    let lost: Vec<String> =
        serde_json::from_value(recover("").await["lost"].take()).expect("names");
    recover(&format!(" --lost {} --yes", lost.join(","))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_goes_on_alone_keeps_a_timestamp_bound_that_it_had_not_applied() {
    let mut cluster = Cluster::of(Nodes::new(3, 3)).await;
    let leader = cluster.placement_leader();
    let survivor = (leader + 1) % 3;
    // The survivor is part of every quorum from now on.
    cluster.nodes[(leader + 2) % 3].kill().await;
    let now = cluster.operator.placement().tso(1).await.expect("a timestamp");
    let ahead = Timestamp::new(now.physical() + 3_600_000, 0);
    let body = format!(r#"{{"tso": "{}"}}"#, ahead.0);
    post(&cluster.nodes[leader].address, "/pd/api/v1/admin/reset-ts", &body).await;
    cluster.nodes[leader].kill().await;
    cluster.nodes[survivor].kill().await;
    cluster.nodes[survivor].start();
    let address = cluster.nodes[survivor].address.clone();
    recover_placement(&address).await;
    let next = Operator::connect(&[address]).await.placement().tso(1).await.expect("a timestamp");
    assert!(next > ahead, "timestamps went back from {ahead:?} to {next:?}");
}

/// Describes three members and some stores, `count` nodes in all. Starts the members and the first
/// store, and leaves the third member stopped.
async fn members_and_one_store(count: usize) -> Nodes {
    let mut nodes = Nodes::new(count, 3);
    for (number, node) in nodes.iter_mut().enumerate() {
        node.add_args(&["--roles", if number < 3 { "placement" } else { "store" }]);
    }
    nodes[..3].iter_mut().for_each(Node::start);
    nodes[2].ready().await;
    // The first member is part of every quorum while the first store is added.
    nodes[2].kill().await;
    nodes[3].start();
    nodes[3].ready().await;
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_id_and_a_safe_point_that_the_surviving_member_has_missed_stay_in_force() {
    let mut nodes = members_and_one_store(4).await;
    nodes[2].start();
    nodes[2].ready().await;
    nodes[0].kill().await;
    let members = nodes.addresses()[..3].to_vec();
    let operator = Operator::connect(&members[1..]).await;
    let client = TxnClient::new(operator.kv().clone());
    client.put("key", "old").await.expect("a write");
    client.put("key", "new").await.expect("a write");
    create_keyspace(&members[1], "shop").await;
    let point = client.timestamp().await.expect("a timestamp").0;
    operator.placement().calls().update_gc_safe_point(point).await.expect("a request");
    eventually("the old version is removed", MAX_WAIT, async || {
        let versions = client.history("key").await.map_err(|error| error.to_string())?.versions;
        if versions.len() == 1 { Ok(()) } else { Err(format!("{versions:?}")) }
    })
    .await;
    for node in [1, 2, 3] {
        nodes[node].kill().await;
    }

    nodes[0].start();
    recover_placement(&members[0]).await;
    nodes[3].start();
    nodes[3].ready().await;
    let operator = Operator::connect(&members[..1]).await;
    let placement = operator.placement();
    eventually("the safe point is back", MAX_WAIT, async || {
        let now = placement.calls().gc_safe_point().await.map_err(|error| error.to_string())?;
        if now >= point { Ok(()) } else { Err(format!("{now} is before {point}")) }
    })
    .await;
    create_keyspace(&members[0], "bank").await;
    post(&members[0], "/pd/api/v2/keyspaces", r#"{"name": "shop", "id": 1}"#).await;
    let id = async |name| placement.calls().load_keyspace(name).await.expect("a response")?.id;
    assert_eq!((id("shop").await, id("bank").await), (Some(1), Some(16_385)));
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_that_the_surviving_member_has_missed_register_again_or_are_declared_lost() {
    let mut nodes = members_and_one_store(6).await;
    let members = nodes.addresses()[..3].to_vec();
    let operator = Operator::connect(&members).await;
    nodes[2].start();
    nodes[2].ready().await;
    nodes[0].kill().await;
    nodes[4..].iter_mut().for_each(Node::start);
    operator.whole(3, MAX_WAIT).await;
    operator.kv().put("key", "kept").await.expect("a write");
    let lost = operator.store_at(&nodes[5].address).await;
    for node in [1, 2, 5] {
        nodes[node].kill().await;
    }

    nodes[0].start();
    recover_placement(&members[0]).await;
    eventually("the plan names the store that is missing", MAX_WAIT, async || {
        let errors = nodes.run(&words("region recover".to_owned())).await.errors;
        errors.contains(&format!("store {lost} is not known")).then_some(()).ok_or(errors)
    })
    .await;
    succeeds(&nodes, &format!("region recover --lost-stores {lost} --yes")).await;
    let operator = Operator::connect(&members[..1]).await;
    operator.store_at(&nodes[4].address).await;
    eventually("the region is found", MAX_WAIT, async || {
        let found = operator.kv().get("key").await.map_err(|error| error.to_string())?;
        assert_eq!(found.as_deref(), Some(&b"kept"[..]));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_at_the_address_of_another_does_not_count_as_that_one() {
    let cluster = Cluster::of(Nodes::new(3, 3)).await;
    let placement = cluster.operator.placement();
    let id = placement.alloc_id(1).await.expect("an id").start;
    let address = cluster.nodes[0].address.replace("127.0.0.1", "localhost");
    let store = esker_rpc::proto::metapb::Store { id, address, ..Default::default() };
    placement.calls().put_store(store).await.expect("placement compares addresses as text");
    let errors = cluster.nodes.run(&words("region recover".to_owned())).await.errors;
    assert!(errors.contains("this is store") && errors.contains("--lost-stores"), "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_tells_the_terms_of_the_entries_that_it_has() {
    let Cluster { nodes, operator, stores } = Cluster::of(Nodes::new(3, 3)).await;
    operator.kv().put("a", "1").await.expect("a write");
    operator.replicas_are_equal(3, MAX_WAIT).await;
    let region = operator.regions().await[0].region.id.0;
    let before = operator.replica(region, stores[0], false).await.expect("its state");
    let address = format!("http://{}", nodes[0].address);
    let admin = AdminClient::connect(address).await.expect("a connection");
    let term_at = async |region, index| {
        let request = LogTermRequest { region_id: region, index };
        admin.clone().log_term(request).await.expect("a response").into_inner().term
    };
    let truncated = term_at(region, before.first_index - 1).await;
    let applied = term_at(region, before.applied_index).await;
    assert!(0 < truncated && truncated <= applied, "{truncated} {applied}");
    assert!(applied <= before.term, "{applied} {before:?}");
    eventually("an entry of a later term is applied", MAX_WAIT, async || {
        let now = operator.replica(region, stores[0], false).await?;
        let leader = now.leader.ok_or("it has no leader")?.store_id;
        if now.term == before.term {
            let to = *stores.iter().find(|store| **store != leader).expect("another store");
            operator.transfer_leader(&operator.regions().await[0], to).await?;
        }
        let term = term_at(region, now.applied_index).await;
        (term > before.term && term == now.term).then_some(()).ok_or(format!("{term} {now:?}"))
    })
    .await;
    for (region, index) in [(region, 1), (region, u64::MAX), (u64::MAX, before.applied_index)] {
        assert_eq!(term_at(region, index).await, 0, "entry {index} of region {region}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_without_a_replica_get_empty_regions_and_an_abandoned_store_that_lives_ends() {
    let mut nodes = Nodes::new(5, 1);
    nodes[0].add_args(&["--roles", "placement"]);
    nodes[..4].iter_mut().for_each(Node::start);
    let operator = Operator::connect(&nodes.addresses()[..1]).await;
    let regions = operator.whole(3, MAX_WAIT).await;
    operator.kv().put("before", "1").await.expect("a write");
    let peers = regions[0].region.peers.iter();
    let lost = peers.map(|peer| peer.store.to_string()).collect::<Vec<_>>().join(",");
    let line = format!("region recover --lost-stores {lost} --create-empty --yes");
    let refusal = refused(&nodes, &line).await;
    assert!(refusal.contains("is not lost"), "{refusal}");

    nodes[1].kill().await;
    nodes[2].kill().await;
    let third = nodes[3].take_process();
    // Nobody hears of it any more, but it lives.
    third.freeze().await;
    nodes[4].start();
    nodes[4].ready().await;
    let shown = succeeds(&nodes, &line).await;
    assert!(shown.contains("is new and empty"), "{shown}");
    let operator = Operator::connect(&nodes.addresses()[..1]).await;
    operator.whole(1, MAX_WAIT).await;
    assert_eq!(operator.kv().get("before").await.expect("a read"), None);
    operator.kv().put("before", "2").await.expect("a write");

    third.thaw().await;
    let (status, log) = third.ended().await;
    assert!(!status.success() && log.contains("was removed from the cluster"), "{status}: {log}");
    let found = operator.kv().get("before").await.expect("a read");
    assert_eq!(found.as_deref(), Some(&b"2"[..]));
}
