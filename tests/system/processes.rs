//! Nodes as processes of their own, killed in the middle of their work. Acknowledged writes stay,
//! and the other nodes carry on.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, Node, Nodes};
use crate::common::http::metric;
use crate::common::load::{self, Load, Outcome};
use crate::common::operator::Operator;
use crate::common::process::{ESKER, MAX_WAIT, Process};
use crate::common::{alone, eventually, undisturbed};
use esker_client::{KvClient, RegionInfo};
use futures_util::future::try_join_all;

const NODES: usize = 3;
const REGIONS: u64 = 6;
const WRITERS: u64 = 6;

/// Writes that a load makes before something happens to the cluster, and after.
const SOME_WRITES: u64 = 300;

/// The time after the death of a node within which every region serves again.
const MAX_FAILOVER_LATENCY: Duration = Duration::from_secs(3);

/// A node that is told to stop hands its regions over. Writers wait for less than an election takes,
/// which begins no sooner than a second after the loss of a leader.
const MAX_TRANSFER_LATENCY: Duration = Duration::from_secs(1);

/// Starts three nodes, of which `members` are placement members, and splits their regions.
async fn start(members: usize) -> Cluster {
    let cluster = Cluster::of(Nodes::new(NODES, members)).await;
    cluster.operator.split(load::split_keys(REGIONS), NODES, MAX_WAIT).await;
    cluster
}

/// Moves leaders to a node until it leads its share, because the loss of a node without leaders
/// has little effect.
async fn let_lead(cluster: &Cluster, node: usize) {
    let store = cluster.stores[node];
    eventually("the node leads regions", MAX_WAIT, async || {
        let regions = cluster.operator.regions().await;
        let leads =
            |region: &&RegionInfo| region.leader.is_some_and(|leader| leader.store.0 == store);
        let led = regions.iter().filter(leads).count();
        if led >= regions.len() / NODES {
            return Ok(());
        }
        if let Some(other) = regions.iter().find(|region| !leads(region)) {
            cluster.operator.transfer_leader(other, store).await?;
        }
        Err(format!("it leads {led} of {} regions", regions.len()))
    })
    .await;
}

/// Writes to every region. Returns how long it took until all have accepted the write.
async fn all_regions_write(client: &KvClient) -> Duration {
    let started = Instant::now();
    let probes = load::probe_keys(REGIONS);
    let writes = probes.into_iter().map(|key| client.put(key, "probe"));
    try_join_all(writes).await.expect("the cluster responds");
    started.elapsed()
}

/// Kills a node under load, and starts it again once the others have carried on.
async fn kill_and_start_again(cluster: &mut Cluster, victim: usize) -> Outcome {
    let_lead(cluster, victim).await;
    let client = cluster.operator.kv().clone();
    let load = Load::start(&client, WRITERS);
    load.acknowledges(SOME_WRITES).await;

    cluster.nodes[victim].kill().await;
    let outage = all_regions_write(&client).await;
    assert!(outage <= MAX_FAILOVER_LATENCY, "some region was not writable for {outage:?}");

    load.acknowledges(SOME_WRITES).await;
    cluster.nodes[victim].start();
    load.acknowledges(SOME_WRITES).await;
    let outcome = load.stop().await;
    assert_eq!(outcome.errors, [""; 0], "an error reached a writer");
    assert!(outcome.longest <= MAX_FAILOVER_LATENCY, "a write took {:?}", outcome.longest);
    outcome.assert_kept(&client).await;
    let Outcome { acknowledged, longest, .. } = &outcome;
    println!("{outage:?} until all regions wrote; {acknowledged} writes, one of {longest:?}");
    outcome
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_killed_under_load_is_replaced_within_seconds_and_catches_up_when_it_is_back() {
    let _lock = undisturbed().await;
    let mut cluster = start(1).await;
    // The first node runs the placement driver, so another one is killed.
    let outcome = kill_and_start_again(&mut cluster, NODES - 1).await;
    let pairs = cluster.operator.replicas_are_equal(NODES, MAX_WAIT).await;
    assert!(pairs >= outcome.kept_keys() + REGIONS, "the replicas hold {pairs} pairs");
}

/// Stops the nodes in turn under load, `stops` times in all. Returns the longest write.
async fn longest_write(stops: usize, stop: impl AsyncFn(&mut Node)) -> Duration {
    let mut cluster = start(NODES).await;
    let mut waits = Vec::new();
    for node in (0..NODES).cycle().take(stops) {
        let_lead(&cluster, node).await;
        let client = cluster.operator.kv().clone();
        let load = Load::start(&client, WRITERS);
        load.acknowledges(SOME_WRITES).await;
        stop(&mut cluster.nodes[node]).await;
        load.acknowledges(SOME_WRITES).await;
        let outcome = load.stop().await;
        assert_eq!(outcome.errors, [""; 0], "an error reached a writer");
        waits.push(outcome.longest);
        outcome.assert_kept(&client).await;
        cluster.nodes[node].start();
        // Otherwise two of the three would be away when the next one stops.
        cluster.operator.opened(cluster.stores[node], MAX_WAIT).await;
        cluster.operator.whole(NODES, MAX_WAIT).await;
    }
    waits.sort();
    println!("the longest writes of {stops} stops: median {:?} of {waits:?}", waits[stops / 2]);
    waits[stops - 1]
}

/// `ESKER_TEST_SCALE=10` stops 30 times, for the figures in docs/reference/benchmarks.md.
#[tokio::test(flavor = "multi_thread")]
async fn writers_hardly_wait_when_the_busiest_node_is_told_to_stop() {
    let _alone = alone().await;
    let stops = esker_testing::scaled(NODES);
    let longest = longest_write(stops, async |node| node.terminate().await).await;
    assert!(longest <= MAX_TRANSFER_LATENCY, "a write took {longest:?}");
}

/// `ESKER_TEST_SCALE=10` kills 20 times, for the figures in docs/reference/benchmarks.md.
#[tokio::test(flavor = "multi_thread")]
async fn writers_wait_for_one_election_when_the_busiest_node_is_killed() {
    let _lock = undisturbed().await;
    let longest = longest_write(esker_testing::scaled(2), async |node| node.kill().await).await;
    assert!(longest <= MAX_FAILOVER_LATENCY, "a write took {longest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_three_placement_members_no_node_is_indispensable() {
    let _lock = undisturbed().await;
    let mut cluster = start(NODES).await;
    // The member that leads the placement driver is the hardest to lose.
    let victim = cluster.placement_leader();
    let outcome = kill_and_start_again(&mut cluster, victim).await;
    let pairs = cluster.operator.replicas_are_equal(NODES, MAX_WAIT).await;
    assert!(pairs >= outcome.kept_keys() + REGIONS, "the replicas hold {pairs} pairs");
}

async fn operator_of_playground(data_dir: &Path) -> (Process, Operator) {
    let (process, placement) = Process::playground(ESKER, data_dir).await;
    let operator = Operator::connect(&[placement]).await;
    (process, operator)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_playground_killed_under_load_has_every_acknowledged_write_on_every_replica() {
    let _lock = undisturbed().await;
    let data_dir = tempfile::tempdir().expect("a temporary directory");
    let (process, operator) = operator_of_playground(data_dir.path()).await;
    operator.split(load::split_keys(REGIONS), NODES, MAX_WAIT).await;
    let load = Load::start(operator.kv(), WRITERS);
    load.acknowledges(2 * SOME_WRITES).await;
    process.kill().await;
    let outcome = load.abandon().await;

    let (_process, operator) = operator_of_playground(data_dir.path()).await;
    outcome.assert_kept(operator.kv()).await;
    let pairs = operator.replicas_are_equal(NODES, MAX_WAIT).await;
    assert!(pairs >= outcome.kept_keys(), "the replicas hold {pairs} pairs");
    // The cluster is not only readable.
    let outage = all_regions_write(operator.kv()).await;
    assert!(outage <= MAX_FAILOVER_LATENCY, "some region was not writable for {outage:?}");
}

/// Attempts to reach a store that is away, after which the log must still have one line.
const ATTEMPTS: f64 = 6.0;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_away_is_one_line_in_the_log_and_one_more_when_it_is_back() {
    let _lock = undisturbed().await;
    let mut cluster = start(1).await;
    let victim = NODES - 1;
    let_lead(&cluster, victim).await;
    let store = cluster.stores[victim];
    cluster.nodes[victim].kill().await;
    for other in 0..victim {
        eventually("the node is missed", MAX_WAIT, async || {
            let breaks =
                metric(&cluster.nodes[other].address, "esker_transport_breaks_total").await;
            let breaks = breaks.unwrap_or(0.0);
            if breaks >= ATTEMPTS { Ok(()) } else { Err(format!("{breaks} attempts")) }
        })
        .await;
    }
    cluster.nodes[victim].start();
    let lines = |cluster: &Cluster, node: usize, what: &str| {
        let log = cluster.nodes[node].process().log();
        let about = format!("store={store} ");
        log.lines().filter(|line| line.contains(what) && line.contains(&about)).count()
    };
    for other in 0..victim {
        eventually("the node is back", MAX_WAIT, async || {
            match lines(&cluster, other, "the stream to a store is back") {
                1 => Ok(()),
                count => Err(format!("{count} lines")),
            }
        })
        .await;
        assert_eq!(lines(&cluster, other, "the stream to a store broke"), 1);
    }
}
