//! Transactions on three nodes that are killed, and whose clocks are set. What their clients saw is
//! checked for snapshot isolation and for strict serializability. The workloads and the checkers are
//! in `tests/sim/histories`.
//!
//! `ESKER_TEST_SCALE` multiplies the rounds of faults.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::clock::{self, Clock};
use crate::common::cluster::{Cluster, Nodes};
use crate::common::process::MAX_WAIT;
use crate::common::{alone, eventually, undisturbed};
use bytes::Bytes;
use esker_client::txn::{Isolation, TxnOptions};
use esker_client::{ClientError, KvClient, PlacementClient, TxnClient};
use esker_histories::check::{self, invariants};
use esker_histories::history::Outcome;
use esker_histories::{History, Role, Session, Workload, program};
use esker_model::memcomparable;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

const NODES: usize = 3;
/// How often the faults come at scale 1.
const ROUNDS: usize = 2;
/// Clients of each workload.
const SESSIONS: usize = 3;
/// Between two transactions of a client. The nodes need a part of the machine.
const PAUSE: Duration = Duration::from_millis(10);
/// How far the safe point is behind.
const COLLECTED_AFTER: Duration = Duration::from_millis(1_500);
/// Shorter than an election. So a node's end leaves outcomes unknown.
const DEADLINE: Duration = Duration::from_millis(900);
/// What each workload commits between two faults.
const COMMITS: usize = 6;
/// Seconds by which clocks are set, in turn: more than a lock lives, and far more.
const STEPS: [i64; 4] = [5, -3_600, 3_600, -5];

/// Starts three nodes, each a store and a placement member with a clock of its own. Regions are split at
/// these keys.
async fn start(keys: Vec<Bytes>) -> (Cluster, Vec<Clock>) {
    let mut nodes = Nodes::new(NODES, NODES);
    let clocks = clock::install(&mut nodes, NODES).await;
    // Locks on this node are lost with it.
    nodes[0].add_args(&["--set", "pessimistic-locks-in-memory=true"]);
    let cluster = Cluster::of(nodes).await;
    let mut bounds: Vec<_> = keys.iter().map(|key| memcomparable::encode(key)).collect();
    bounds.sort();
    cluster.operator.split(bounds, NODES, MAX_WAIT).await;
    (cluster, clocks)
}

/// Every second key of these workloads.
fn split_keys(workloads: &[Workload]) -> Vec<Bytes> {
    let keys = workloads.iter().flat_map(|workload| workload.keys());
    keys.skip(1).step_by(2).map(Bytes::from).collect()
}

/// What one client does.
#[derive(Clone, Copy, Debug)]
enum Task {
    Transact(Workload),
    Play(Role),
    Collect,
}

/// Clients with these tasks, and one that collects garbage.
struct Clients {
    tasks: Vec<Task>,
    history: Arc<Mutex<History>>,
    is_over: Arc<AtomicBool>,
    sessions: JoinSet<()>,
}

impl Clients {
    fn start(placement: &PlacementClient, tasks: Vec<Task>) -> Clients {
        let (history, is_over) = (Arc::<Mutex<History>>::default(), Arc::<AtomicBool>::default());
        let mut sessions = JoinSet::new();
        let program = || KvClient::new(placement.clone(), []).with_deadline(DEADLINE);
        let programs: [TxnClient; SESSIONS] = std::array::from_fn(|_| TxnClient::new(program()));
        for (task, client) in
            tasks.iter().copied().chain([Task::Collect]).zip(programs.iter().cycle())
        {
            let mut session = Session::new(client.clone(), history.clone(), rand::random());
            let is_over = is_over.clone();
            sessions.spawn(async move {
                while !is_over.load(Ordering::SeqCst) {
                    let (_line, pause) = match task {
                        Task::Transact(workload) => (session.act(workload).await, PAUSE),
                        Task::Play(role) => (session.play(role).await, PAUSE),
                        Task::Collect => (session.collect().await, COLLECTED_AFTER),
                    };
                    sleep(pause).await;
                }
            });
        }
        Clients { tasks, history, is_over, sessions }
    }

    /// Waits until every workload has committed some more, or the programs have.
    async fn get_on(&self, what: &str) {
        let (since, began) = (self.history.lock().now(), Instant::now());
        eventually(what, MAX_WAIT, async || {
            let history = self.history.lock();
            let is_idle = |task: &&Task| match task {
                Task::Transact(workload) => {
                    let new = history.of(*workload).filter(|record| record.ended > since);
                    new.filter(|new| matches!(new.outcome, Outcome::Committed(_))).count() < COMMITS
                }
                Task::Play(_) => {
                    let new = history.attempts.iter().filter(|attempt| attempt.began > since);
                    new.filter_map(|new| new.commit_ts()).count() < COMMITS * self.tasks.len()
                }
                Task::Collect => false,
            };
            match self.tasks.iter().find(is_idle) {
                None => Ok(()),
                Some(idle) => Err(format!("{idle:?} does not get on: {:#?}", history.counts)),
            }
        })
        .await;
        println!("{what}: all got on within {:?}", began.elapsed());
    }

    async fn stop(self) -> Arc<Mutex<History>> {
        self.is_over.store(true, Ordering::SeqCst);
        self.sessions.join_all().await;
        self.history
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn snapshot_isolation_holds_while_nodes_are_killed_and_clocks_are_set() {
    let tasks = Workload::ALL.map(|workload| [Task::Transact(workload); SESSIONS]).concat();
    let needed = [
        "snapshots read at followers",
        "snapshots read stale",
        "safe points set",
        "transactions unknown: dropped",
    ];
    check_under_faults(split_keys(&Workload::ALL), tasks, &needed).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn strict_serializability_holds_while_nodes_are_killed_and_clocks_are_set() {
    // Most regions hold several keys, so that some transactions commit in one phase.
    let keys = program::split_keys().into_iter().take(3).chain([program::QUEUE.into()]);
    let roles =
        Role::ALL.into_iter().chain([Role::Skew, Role::Skew, Role::Operands, Role::Producer]);
    let needed = [
        "committed: protected scans",
        "committed: range locks",
        "committed: range deletions",
        "committed: operands",
        "committed: versionstamps",
        "committed: expiring puts",
        "programs settled: failed",
        "runs repeated",
        "snapshot counts",
        "safe points set",
    ];
    check_under_faults(keys.collect(), roles.map(Task::Play).collect(), &needed).await;
}

/// Runs the tasks under faults and checks their history, in which the `needed` events must occur.
async fn check_under_faults(split_keys: Vec<Bytes>, tasks: Vec<Task>, needed: &[&str]) {
    let _alone = alone().await;
    let rounds = esker_testing::scaled(ROUNDS);
    let (mut cluster, clocks) = start(split_keys).await;
    let operator = &cluster.operator;
    let placement = operator.placement();
    let clients = Clients::start(placement, tasks);
    clients.get_on("all are well").await;
    for (round, step) in (0..rounds).zip(STEPS.into_iter().cycle()) {
        placement.tso(1).await.expect("somebody leads");
        let leader = cluster.placement_leader();
        let other = (leader + 1 + round % 2) % NODES;
        clocks[leader].set_ahead(step).await;
        clocks[other].set_ahead(-step).await;
        clients.get_on(&format!("two clocks are {step} s off")).await;
        for (node, what) in [(other, "a store is killed"), (leader, "placement's leader is killed")]
        {
            let store = cluster.stores[node];
            cluster.nodes[node].kill().await;
            clients.get_on(what).await;
            cluster.nodes[node].start();
            operator.opened(store, MAX_WAIT).await;
            clients.get_on("it is back").await;
        }
        for clock in &clocks {
            clock.set_ahead(0).await;
        }
    }
    let history = clients.stop().await;

    // What was acknowledged is on the disks.
    for node in 0..NODES {
        cluster.nodes[node].kill().await;
    }
    cluster.nodes.start_all();
    let mut last = Session::new(TxnClient::new(operator.kv().clone()), history.clone(), 0);
    last.conclude().await.expect("every lock can be resolved, and every key read");

    let history = history.lock();
    history.counts.iter().for_each(|(what, count)| println!("{count:>8} {what}"));
    println!("{:>8} write skews seen", invariants::skews(&history, Workload::WriteSkew).count());
    if let Err(violation) = check::all(&history) {
        panic!("{violation}");
    }
    for what in needed {
        assert!(history.counts.contains_key(*what), "no {what}");
    }
}

/// Two doctors check whether both are on call, and each goes off call. Returns what the second is told.
async fn both_go_off_call(client: &TxnClient, workload: Workload) -> Result<(), ClientError> {
    let keys = workload.keys();
    let mut doctors = Vec::new();
    for (own, other) in [(&keys[0], &keys[1]), (&keys[1], &keys[0])] {
        let mut txn = client
            .begin(TxnOptions { isolation: Isolation::Snapshot, ..Default::default() })
            .await?;
        assert_eq!(txn.batch_get(keys.clone()).await?, []);
        txn.put(own.clone(), "off call").await?;
        if workload == Workload::LockedSkew {
            txn.lock([other.clone()]).await?;
        }
        doctors.push(txn);
    }
    doctors.remove(0).commit().await.expect("the first one meets nobody");
    doctors.remove(0).commit().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_isolation_allows_write_skew_and_a_lock_prevents_it() {
    let _lock = undisturbed().await;
    let (cluster, _clocks) = start(split_keys(&[Workload::WriteSkew, Workload::LockedSkew])).await;
    let client = TxnClient::new(cluster.operator.kv().clone());
    both_go_off_call(&client, Workload::WriteSkew).await.expect("they write different keys");
    let refusal = both_go_off_call(&client, Workload::LockedSkew).await.expect_err("they meet");
    assert!(matches!(refusal, ClientError::Conflict { .. }), "{refusal}");
    let after = client.snapshot(client.timestamp().await.expect("a timestamp"));
    for (workload, off_call) in [(Workload::WriteSkew, 2), (Workload::LockedSkew, 1)] {
        assert_eq!(after.batch_get(workload.keys()).await.expect("a read").len(), off_call);
    }
}
