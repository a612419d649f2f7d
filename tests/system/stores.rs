//! Stores that are emptied, removed and replaced, and replicas that are where labels and rules say, on nodes as
//! processes of their own.

mod clients;

use crate::common::cluster::{Cluster, Nodes, REPLICAS, words};
use crate::common::eventually;
use crate::common::load::{self, Load};
use crate::common::process::MAX_WAIT;
use esker_client::RegionInfo;
use esker_model::{Role, StoreId};
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{GetAllStoresRequest, RequestHeader};

const WRITERS: u64 = 4;
/// Writes that clients make before a command, and after.
const SOME_WRITES: u64 = 200;

/// Waits until every region has all its replicas, and none of them on a store.
async fn has_left(cluster: &Cluster, store: u64) -> Vec<RegionInfo> {
    eventually("all replicas are elsewhere", MAX_WAIT, async || {
        let regions = cluster.operator.whole(REPLICAS, MAX_WAIT).await;
        match regions.iter().find(|found| found.region.peer_on(StoreId(store)).is_some()) {
            Some(left) => Err(format!("{left:?}")),
            None => Ok(regions),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_is_emptied_while_clients_write_and_its_address_is_free_afterwards() {
    let mut cluster = Cluster::start(4).await;
    cluster.operator.split(load::split_keys(4), REPLICAS, MAX_WAIT).await;
    let client = cluster.operator.kv().clone();
    let load = Load::start(&client, WRITERS);
    load.acknowledges(SOME_WRITES).await;
    // The first node has the placement member, so its process would stay.
    let (region, leader) = cluster.region_of("load/00").await;
    let has_replica = |node: &usize| region.peer_on(StoreId(cluster.stores[*node])).is_some();
    let others = (1..cluster.stores.len()).filter(has_replica);
    let node = others.max_by_key(|node| cluster.stores[*node] == leader).expect("two have one");
    let id = cluster.stores[node];

    let gone = cluster.nodes.json(&words(format!("store drain {id} --wait"))).await;
    assert_eq!((&gone["state"], &gone["regions"]), (&"tombstone".into(), &0.into()), "{gone}");
    let (status, log) = cluster.nodes[node].take_process().ended().await;
    assert!(status.success(), "{log}");
    assert!(!log.contains("its data is still being read"), "{log}");
    load.acknowledges(SOME_WRITES).await;
    let outcome = load.stop().await;
    assert_eq!(outcome.errors, [""; 0], "an error reached a writer");
    println!("the longest of {} writes took {:?}", outcome.acknowledged, outcome.longest);

    let (status, log) = cluster.nodes[node].spawn(&[]).ended().await;
    let said = format!("store {id} was removed from the cluster; empty the store's directory");
    assert!(!status.success() && log.contains(&said), "{log}");
    let address = cluster.nodes[node].address.clone();
    cluster.nodes.add_at(address.clone()).start();
    cluster.knows(4).await;
    assert_ne!(cluster.operator.store_at(&address).await, id);
    outcome.assert_kept(&client).await;
    let pairs = cluster.operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;
    assert!(pairs >= outcome.kept_keys(), "the replicas hold {pairs} pairs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_disk_is_gone_is_removed_by_force_and_another_one_is_replaced() {
    let mut cluster = Cluster::start(4).await;
    let lost = cluster.stores[3];
    cluster.nodes[3].kill().await;
    let remove = words(format!("store remove {lost} --force"));
    let early = cluster.nodes.run(&remove).await;
    let why = "stop it, and try again when it has been silent for 10 s";
    assert!(!early.status.success() && early.errors.contains(why), "{early:?}");
    eventually("it has been silent for long enough", MAX_WAIT, async || {
        let finished = cluster.nodes.run(&remove).await;
        if finished.status.success() { Ok(()) } else { Err(finished.errors) }
    })
    .await;
    has_left(&cluster, lost).await;

    cluster.nodes.add().start();
    let address = cluster.nodes[4].address.clone();
    cluster.knows(4).await;
    let (old, new) = (cluster.stores[2], cluster.operator.store_at(&address).await);
    let gone = cluster.nodes.json(&words(format!("store replace {old} --by {new}"))).await;
    assert_eq!(gone["state"], "tombstone", "{gone}");
    let (status, log) = cluster.nodes[2].take_process().ended().await;
    assert!(status.success(), "{log}");
    for found in has_left(&cluster, old).await {
        assert!(found.region.peer_on(StoreId(new)).is_some(), "{found:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_of_the_rules_tells_of_regions_on_a_dead_store_and_that_no_other_store_is_free() {
    let mut cluster = Cluster::start(3).await;
    let (lost, doomed) = (cluster.stores[2], cluster.nodes[2].take_process());
    let says = async |what: &str| {
        eventually(what, MAX_WAIT, async || {
            let checked = cluster.nodes.run(&words("rule check".to_owned())).await;
            if checked.output.contains(what) { Ok(checked) } else { Err(checked.output) }
        })
        .await
    };
    says("all rules are met").await;
    doomed.kill().await;
    let checked = says("regions with a replica that does not respond: ").await;
    assert!(!checked.output.contains("all rules are met"), "{checked:?}");
    eventually("it has been silent for long enough", MAX_WAIT, async || {
        let finished = cluster.nodes.run(&words(format!("store remove {lost} --force"))).await;
        if finished.status.success() { Ok(()) } else { Err(finished.errors) }
    })
    .await;
    let checked = says("regions that need a replica for which no store is free: ").await;
    assert!(!checked.output.contains("not yet as the rules want"), "{checked:?}");
    assert_eq!(checked.status.code(), Some(1), "{checked:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_where_rules_and_labels_say_and_what_cannot_be_is_refused() {
    let mut nodes = Nodes::new(3, 1);
    for (node, zone) in nodes.iter_mut().zip(["zone=a", "zone=b", "zone=c"]) {
        node.add_args(&["--labels", zone]);
    }
    let mut cluster = Cluster::of(nodes).await;
    let (id, region) = (cluster.stores[2], cluster.region_of("a").await.0.id);
    for (line, expected) in [
        (
            format!("store drain {id}"),
            format!(
                "store {id} stays as it is: its replica of region {region} fits on no other store: start \
                 another store, or see `esker rule check`"
            ),
        ),
        (
            format!("store replace {id}"),
            format!(
                "store {id} stays as it is: there is no empty store to take its replicas: start a new \
                 one first, or name another with --by"
            ),
        ),
        (
            "store drain 987654".to_owned(),
            "store 987654 stays as it is: there is no such store: `esker store list` shows those that \
             exist"
                .to_owned(),
        ),
        (
            "rule set eu --voters 2:zone=x".to_owned(),
            "the rule `eu` was not set: 2 more stores with zone=x are needed for 2 voters, and there \
             is none: start such stores, or give others these labels with `esker store label`"
                .to_owned(),
        ),
        (
            "rule set eu --voters 1:zone=a,zone!=a".to_owned(),
            "the rule `eu` was not set: no store can have the label `zone` as required, because \
             the conditions contradict each other"
                .to_owned(),
        ),
        (
            "rule remove eu".to_owned(),
            "the rule `eu` was not removed: there is no rule of this name: `esker rule list` shows those \
             that exist"
                .to_owned(),
        ),
    ] {
        let finished = cluster.nodes.run(&words(line.clone())).await;
        assert_eq!(finished.status.code(), Some(1), "{line}: {finished:?}");
        assert_eq!(finished.errors, format!("error: {expected}\n"), "{line}");
    }
    // Three commands about rules were refused.
    let lines = eventually("placement has logged a refusal", MAX_WAIT, async || {
        let log = cluster.nodes[0].process().log();
        match log.matches("declined a request: a rule was not ").count() {
            0 => Err(log),
            lines => Ok(lines),
        }
    });
    assert_eq!(lines.await, 1);

    cluster.nodes.json(&words(format!("store label {id} zone=d"))).await;
    let rule = "rule set eu --from eu/ --to eu0 --voters 1:zone=d";
    cluster.nodes.json(&words(rule.to_owned())).await;
    eventually("the rule is met", MAX_WAIT, async || {
        let found = cluster.operator.placement().calls().region_by_key("eu/1".into()).await;
        let found = found.map_err(|error| error.to_string())?.ok_or("no region")?.region;
        let stores: Vec<_> = found.peers.iter().map(|peer| peer.store.0).collect();
        let is_met = found.range.start() == "eu/" && stores == [id];
        if is_met { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    let checked = cluster.nodes.run(&words("rule check".to_owned())).await;
    assert!(checked.status.success(), "{checked:?}");

    // What was set by command wins over the labels of the next start.
    let client = cluster.operator.kv().clone().with_deadline(MAX_WAIT);
    client.put("eu/1", "v").await.expect("the region's only replica takes it");
    cluster.nodes[2].terminate().await;
    cluster.nodes[2].start();
    assert_eq!(client.get("eu/1").await.expect("it is back").as_deref(), Some(&b"v"[..]));
    let shown = cluster.nodes.json(&words(format!("store show {id}"))).await;
    assert_eq!(shown["labels"], serde_json::json!([{ "key": "zone", "value": "d" }]), "{shown}");
    cluster.nodes.json(&words(format!("store label {id} --reset"))).await;
    let checked = cluster.nodes.run(&words("rule check".to_owned())).await;
    let missing = "the rule `eu` cannot be met: 1 more store with zone=d is needed for 1 voter, and \
                   there is none";
    assert!(checked.output.lines().any(|line| line == missing), "{checked:?}");
    assert_eq!(checked.status.code(), Some(1), "{checked:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_moves_when_a_rule_needs_its_store_for_a_learner() {
    let cluster = Cluster::start(5).await;
    let client = cluster.operator.kv().clone().with_deadline(MAX_WAIT);
    client.put("log/1", "v").await.expect("a write");
    // The only store of zone c has a voter, which leads.
    let (region, only) = cluster.region_of("log/1").await;
    let voters = region.peers.iter().map(|peer| peer.store.0).filter(|store| *store != only);
    let others = voters.chain(cluster.without(&region)).zip(["a", "b", "a", "b"]);
    for (store, zone) in others.chain([(only, "c")]) {
        cluster.nodes.json(&words(format!("store label {store} zone={zone}"))).await;
    }
    cluster
        .nodes
        .json(&words("rule set log --voters 3:disk!=ssd --learners 1:zone=c".to_owned()))
        .await;
    eventually("the rule is met", MAX_WAIT, async || {
        let found = cluster.operator.placement().calls().region_by_key("log/1".into()).await;
        let found = found.map_err(|error| error.to_string())?.ok_or("no region")?.region;
        let voters = found.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        let learns = found.peer_on(StoreId(only)).is_some_and(|peer| peer.role == Role::Learner);
        if voters == 3 && learns { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    let checked = cluster.nodes.json(&words("rule check".to_owned())).await;
    assert_eq!(checked["stranded_regions"], 0, "{checked}");
    assert_eq!(client.get("log/1").await.expect("a read").as_deref(), Some(&b"v"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_another_cluster_is_one_line_in_the_log_of_placement() {
    let mut cluster = Cluster::start(3).await;
    let cluster_id = cluster.operator.placement().cluster_id() ^ 1;
    let channel = esker_rpc::channel::connect(&cluster.nodes[0].address).await.expect("it listens");
    let mut client = PdClient::new(channel);
    for _ in 0..10 {
        let header = Some(RequestHeader { cluster_id, ..Default::default() });
        let response = client.get_all_stores(GetAllStoresRequest { header, ..Default::default() });
        let header = response.await.expect("it responds").into_inner().header;
        assert!(header.is_some_and(|header| header.error.is_some()));
    }
    let (node, said) = (cluster.nodes[0].take_process(), format!("is for cluster {cluster_id}"));
    eventually("it is logged", MAX_WAIT, async || match node.log() {
        log if log.matches(&said).count() == 1 => Ok(()),
        log => Err(log),
    })
    .await;
}
