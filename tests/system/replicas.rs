//! Replicas that an operator adds, removes, moves and spreads by command, on nodes as processes of their
//! own.

use crate::common::cluster::{Cluster, REPLICAS, words};
use crate::common::eventually;
use crate::common::load::{self, Load};
use crate::common::process::MAX_WAIT;
use esker_model::{Region, Role};
use serde_json::Value;

const WRITERS: u64 = 4;
/// Writes that clients make before a command, and after.
const SOME_WRITES: u64 = 200;

/// The stores of a printed region's replicas with this role.
fn stores(region: &Value, role: &str) -> Vec<u64> {
    let peers = region["peers"].as_array().expect("a list").iter();
    let stores = peers.filter(|peer| peer["role"] == role).map(|peer| &peer["store"]);
    stores.map(|store| store.as_u64().expect("a number")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_come_go_and_move_by_command_while_clients_write_and_nothing_is_lost() {
    let cluster = Cluster::start(5).await;
    cluster.operator.split(load::split_keys(4), REPLICAS, MAX_WAIT).await;
    let client = cluster.operator.kv().clone();
    let load = Load::start(&client, WRITERS);
    load.acknowledges(SOME_WRITES).await;
    let (region, _) = cluster.region_of("load/00").await;
    let id = region.id;
    let free = cluster.without(&region);
    let [one, other] = free[..] else { panic!("two stores are free: {free:?}") };

    // A learner and a voter more, which stay.
    let line = format!("region add-replica {id} --store {one} --role learner");
    assert_eq!(stores(&cluster.nodes.change(&words(line)).await, "learner"), [one]);
    let line = format!("region add-replica {id} --store {other}");
    assert_eq!(stores(&cluster.nodes.change(&words(line)).await, "voter").len(), REPLICAS + 1);
    load.acknowledges(SOME_WRITES).await;

    // The leader's replica goes, and comes back in the place of another that led since.
    let (_, left) = cluster.region_of("load/00").await;
    let line = format!("region remove-replica {id} --store {left}");
    assert!(!stores(&cluster.nodes.change(&words(line)).await, "voter").contains(&left));
    let (_, leader) = cluster.region_of("load/00").await;
    assert_ne!(leader, left);
    let line = format!("region move-replica {id} --from {leader} --to {left}");
    let moved = cluster.nodes.change(&words(line)).await;
    let voters = stores(&moved, "voter");
    assert!(voters.contains(&left) && !voters.contains(&leader), "{moved}");
    assert_eq!((voters.len(), stores(&moved, "learner")), (REPLICAS, vec![one]), "{moved}");
    let shown = cluster.nodes.run(&words(format!("region show {id}"))).await;
    let wanted = "wanted:  3 voters, 1 learner, set manually";
    assert!(shown.output.lines().any(|line| line == wanted), "{shown:?}");

    // Two at once, the leader's among them.
    let line = format!("region remove-replica {id} --store {one}");
    cluster.nodes.change(&words(line)).await;
    let (region, leader) = cluster.region_of("load/00").await;
    let free = cluster.without(&region);
    let [one, other] = free[..] else { panic!("two stores are free: {free:?}") };
    let second = region.peers.iter().find(|peer| peer.store.0 != leader).expect("three").store;
    let line =
        format!("region move-replica {id} --from {leader} --to {one} --from {second} --to {other}");
    let voters = stores(&cluster.nodes.change(&words(line)).await, "voter");
    assert!(voters.contains(&one) && voters.contains(&other), "{voters:?}");
    assert_eq!(voters.len(), REPLICAS);
    load.acknowledges(SOME_WRITES).await;

    // All regions are spread over all stores.
    let regions = cluster.operator.regions().await;
    let ids: Vec<_> = regions.iter().map(|region| region.region.id.to_string()).collect();
    cluster.nodes.change(&words(format!("region scatter {}", ids.join(" ")))).await;
    let spread = cluster.operator.whole(REPLICAS, MAX_WAIT).await;
    for store in &cluster.stores {
        let is_here = |region: &Region| region.peers.iter().any(|peer| peer.store.0 == *store);
        let here = spread.iter().filter(|region| is_here(&region.region)).count();
        assert!(here > 0, "store {store} has nothing: {spread:?}");
    }
    load.acknowledges(SOME_WRITES).await;

    let outcome = load.stop().await;
    assert_eq!(outcome.errors, [""; 0], "an error reached a writer");
    println!("the longest of {} writes took {:?}", outcome.acknowledged, outcome.longest);
    outcome.assert_kept(&client).await;
    let pairs = cluster.operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;
    assert!(pairs >= outcome.kept_keys(), "the replicas hold {pairs} pairs");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_makes_no_sense_is_refused_in_one_line_and_what_hangs_can_be_cancelled() {
    let cluster = Cluster::start(4).await;
    let (region, _) = cluster.region_of("a").await;
    let id = region.id;
    // The region leaves the last store, which has no placement member and is to be frozen.
    let last = *cluster.stores.last().expect("there are four");
    if let Some(free) = cluster.without(&region).into_iter().find(|free| *free != last) {
        let line = format!("region move-replica {id} --from {last} --to {free}");
        cluster.nodes.change(&words(line)).await;
    }
    let (region, leader) = cluster.region_of("a").await;
    assert_eq!(cluster.without(&region), [last]);
    let all: Vec<String> =
        region.peers.iter().map(|peer| format!("--store {}", peer.store)).collect();
    let (all, two) = (all.join(" "), all[..2].join(" "));
    let refused = format!("the replicas of region {id} were not changed:");
    for (line, expected) in [
        (
            format!("region add-replica {id} --store {leader}"),
            format!(
                "{refused} store {leader} has a voter of it already: choose another store, or remove \
                 that first"
            ),
        ),
        (
            format!("region add-replica {id} --store 987654"),
            format!(
                "{refused} there is no store 987654: `esker store list` shows those that exist"
            ),
        ),
        (
            "region add-replica 987654 --store 1".to_owned(),
            "there is no region 987654: `esker region list` shows those that exist".to_owned(),
        ),
        (
            format!("region remove-replica {id} {all}"),
            format!("{refused} no voter with data would be left: move it to another store instead"),
        ),
        (
            format!("region remove-replica {id} {two}"),
            format!(
                "{refused} only 1 of the 3 voters that the rules want would be left: if that is meant, add \
                 --force to `esker region remove-replica`"
            ),
        ),
        (
            format!("region move-replica {id} --from {leader} --to {last} --from {leader}"),
            "--from is given 2 times and --to 1 times: give both for each replica that moves"
                .to_owned(),
        ),
        (
            format!("region move-replica {id} --from {leader} --to {leader}"),
            format!(
                "{refused} store {leader} cannot lose its replica and get one in the same change: \
                 remove the one, and add the other when that is done"
            ),
        ),
        (
            "operator cancel 987654".to_owned(),
            "region 987654 has no operator: `esker operator list` shows those that run".to_owned(),
        ),
    ] {
        let finished = cluster.nodes.run(&words(line.clone())).await;
        assert_eq!(finished.status.code(), Some(1), "{line}: {finished:?}");
        assert_eq!(finished.errors, format!("error: {expected}\n"), "{line}");
    }

    // A store that does not respond gets a replica that nobody can fill.
    let frozen = cluster.nodes[3].process();
    frozen.freeze().await;
    let moving =
        cluster.nodes.begin(words(format!("region move-replica {id} --from {leader} --to {last}")));
    eventually("the new replica is to be filled", MAX_WAIT, async || {
        let listed = cluster.nodes.run(&words("operator list".to_owned())).await;
        if listed.output.contains(&format!("on store {last}")) {
            Ok(())
        } else {
            Err(format!("{listed:?}"))
        }
    })
    .await;
    let busy =
        cluster.nodes.run(&words(format!("region remove-replica {id} --store {leader}"))).await;
    let advice = format!("`esker operator cancel {id}`");
    assert!(!busy.status.success() && busy.errors.contains(&advice), "{busy:?}");
    let cancelled = cluster.nodes.run(&words(format!("operator cancel {id}"))).await;
    assert!(cancelled.status.success(), "{cancelled:?}");
    let moving = moving.await.expect("it does not panic");
    let said = format!("error: {refused} a user cancelled it\n");
    assert_eq!((moving.status.code(), moving.errors), (Some(1), said));
    frozen.thaw().await;
    // What was begun leaves nothing behind.
    let regions = cluster.operator.whole(REPLICAS, MAX_WAIT).await;
    let region = regions.iter().find(|region| region.region.id == id).expect("it is there");
    let voters = region.region.peers.iter().filter(|peer| peer.role == Role::Voter);
    assert!(voters.clone().all(|peer| peer.store.0 != last) && voters.count() == REPLICAS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_was_removed_after_all_that_it_knows_had_left_goes_when_its_store_is_back() {
    let mut cluster = Cluster::start(5).await;
    // A transfer to the store that is killed would hold the region, and the moves would be refused.
    cluster.nodes.json(&words("scheduler pause balance-leader --for 1h".to_owned())).await;
    // The last store, which has no placement member, gets a replica and is killed.
    let last = *cluster.stores.last().expect("there are five");
    let (region, leader) = cluster.region_of("a").await;
    let id = region.id;
    if cluster.without(&region).contains(&last) {
        cluster
            .nodes
            .change(&words(format!("region move-replica {id} --from {leader} --to {last}")))
            .await;
    }
    cluster.operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;
    let (region, _) = cluster.region_of("a").await;
    cluster.nodes[4].kill().await;

    let known = region.peers.iter().map(|peer| peer.store.0).filter(|store| *store != last);
    for (from, to) in known.zip(cluster.without(&region)) {
        cluster
            .nodes
            .change(&words(format!("region move-replica {id} --from {from} --to {to}")))
            .await;
    }
    cluster
        .nodes
        .change(&words(format!("region remove-replica {id} --store {last} --force")))
        .await;

    cluster.nodes[4].start();
    cluster.operator.opened(last, MAX_WAIT).await;
    eventually("the replica goes", MAX_WAIT, async || {
        match cluster.operator.replica(id.0, last, false).await {
            Err(why) if why.contains("region_not_found: Some") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
