//! One simulation run: it executes a plan, waits for convergence and checks the invariants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_client::KvClient;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::actors::hot_keys::HotKeys;
use crate::actors::{EXPIRING, Issued, Work};
use crate::history::{encode, text};
use crate::journal::{self, Counts, Journal, Violation};
use crate::network::{CLIENTS, Host};
use crate::operator::connect;
use crate::plan::Plan;
use crate::settle;
use crate::world::World;
use crate::{disk, entropy, scenario, transactions};

/// How long the cluster may take to converge, and to serve everywhere, when the faults are over.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between checks for convergence.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long an operation may take after convergence.
const SERVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between checks that removed data has gone.
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The stack of a simulation's thread. Unoptimised builds poll futures with frames that overflow the default 2 MiB.
const STACK_BYTES: usize = 32 << 20;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub violation: Option<Violation>,
    /// The hash of the trace.
    pub hash: u64,
    /// The number of operations on raw keys, and of attempts at programs.
    pub operations: usize,
    /// How often each kind of event happened.
    pub counts: Counts,
    /// The time from the end of the faults until the cluster had converged.
    pub converged_after: Duration,
}

/// Simulates a plan on a new thread. With `prints_trace`, it prints the trace.
///
/// Only the first run in a process is deterministic: see [`crate::runner`].
pub fn run(plan: &Plan, prints_trace: bool) -> Outcome {
    let plan = plan.clone();
    let simulating = std::thread::Builder::new()
        .name(format!("seed {}", plan.seed))
        .stack_size(STACK_BYTES)
        .spawn(move || simulate(&plan, prints_trace));
    match simulating.map(std::thread::JoinHandle::join) {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) => panic!("a simulation ended without an outcome"),
        Err(error) => panic!("no thread for a simulation: {error}"),
    }
}

fn simulate(plan: &Plan, prints_trace: bool) -> Outcome {
    #[cfg(feature = "mutants")]
    esker_mutants::plant(plan.bug);
    entropy::seed_thread(plan.seed);
    disk::count_syncs();
    journal::watch_panics();
    let root = match tempfile::Builder::new().prefix("esker-simulator-").tempdir_in(disks()) {
        Ok(root) => root,
        Err(error) => panic!("no directory for a simulation: {error}"),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap_or_else(|error| panic!("no runtime for a simulation: {error}"));
    let outcome = runtime.block_on(async {
        let journal = Journal::new(Instant::now(), prints_trace);
        let execute = execute(plan, root.path(), &journal);
        let ended = std::panic::AssertUnwindSafe(execute);
        let (operations, converged_after) =
            futures_util::FutureExt::catch_unwind(ended).await.unwrap_or_default();
        if let Some(panic) = journal::panicked() {
            journal.violated("nothing panics", panic);
        }
        let (violation, hash, counts) = (journal.violation(), journal.hash(), journal.counts());
        Outcome { violation, hash, operations, counts, converged_after }
    });
    drop(runtime);
    outcome
}

/// The directory for the machines' files. It is in memory if possible, because on a disk, creating
/// many small files takes longer than the rest of the simulation.
fn disks() -> std::path::PathBuf {
    let memory = std::path::PathBuf::from("/dev/shm");
    if memory.is_dir() { memory } else { std::env::temp_dir() }
}

async fn execute(plan: &Plan, root: &std::path::Path, journal: &Journal) -> (usize, Duration) {
    let mut world = match World::new(plan, root, journal.clone()) {
        Ok(world) => world,
        Err(error) => panic!("the machines cannot be made: {error}"),
    };
    let issued = Arc::new(Mutex::new(Issued::default()));
    let (stop, stopped) = watch::channel(false);
    let mut actors = JoinSet::new();
    let programs: Vec<Arc<OnceCell<KvClient>>> =
        (0..plan.programs).map(|_| Arc::default()).collect();
    for (number, actor) in &plan.actors {
        let program = plan.program(*number);
        let work = Work {
            number: *number as u32,
            actor: *actor,
            host: Host::client(program),
            client: programs[program as usize].clone(),
            skew: plan.skew(),
            expiry_delay: plan.expiry_delay(),
            env: world.env.clone(),
            issued: issued.clone(),
            stopped: stopped.clone(),
            seed: plan.seed,
        };
        actors.spawn(work.run());
    }
    let began = Instant::now();
    let is_broken =
        |journal: &Journal| journal.violation().is_some() || journal::panicked().is_some();
    for (at, fault) in &plan.faults {
        let due = began + Duration::from_millis(*at);
        world.drive(tokio::time::sleep_until(due)).await;
        if is_broken(journal) {
            return (0, Duration::ZERO);
        }
        if *at >= plan.length_ms {
            continue;
        }
        if plan.is_scenario {
            scenario::run_scenario(&mut world, *fault).await
        } else {
            world.inject(*fault)
        }
    }
    let end = began + Duration::from_millis(plan.length_ms);
    world.drive(tokio::time::sleep_until(end)).await;
    let faults_ended = Instant::now();
    world.clear_faults(plan);
    stop.send_replace(true);
    world.drive(async { while actors.join_next().await.is_some() {} }).await;
    if is_broken(journal) {
        return (0, Duration::ZERO);
    }
    let regions = converge(&mut world, journal).await;
    let converged_after = faults_ended.elapsed();
    let history = world.env.history.clone();
    let operations = history.lock().operations() + world.env.transactions.lock().attempts.len();
    if regions.is_some() {
        journal.trace("settle", format_args!("converged after {converged_after:?}"));
        serve(&mut world, journal, SERVE_TIMEOUT).await;
        // This must precede the restart below, which empties the snapshot directories.
        await_snapshot_cleanup(&mut world, journal).await;
        // Every acknowledged write must survive a power loss.
        world.env.journal.trace("settle", "all lose power once more");
        world.black_out(Duration::from_millis(100));
        if converge(&mut world, journal).await.is_some() {
            read_all(&mut world, journal).await;
            transactions::conclude(&mut world).await;
        }
    }
    // Wait until the replicas have applied the last writes, and removed data has been cleaned up.
    let mut regions = None;
    let until = Instant::now() + CONVERGENCE_TIMEOUT;
    while !is_broken(journal) {
        let Some(converged) = converge(&mut world, journal).await else { break };
        if let Err(what) = settle::compare(&world, &converged) {
            journal.violated("replicas are equal", what);
        }
        match settle::is_clean(&world, &converged) {
            Ok(()) => {
                transactions::inspect(&world, &converged);
                crate::boundaries::check(&mut world, &converged).await;
                regions = Some(converged);
                break;
            }
            Err(what) if Instant::now() >= until => {
                journal.violated("nothing is left over", what);
            }
            Err(what) => {
                journal.trace("settle", what);
                world.drive(tokio::time::sleep(CLEANUP_POLL_INTERVAL)).await;
            }
        }
    }
    for region in regions.iter().flatten() {
        if HotKeys::was_split_at(region.range.start()) {
            journal.count("regions split by load");
        }
        let peers = region.peers.iter().map(|peer| peer.id.0);
        if let Some(id) = peers.chain([region.id.0]).find(|id| issued.lock().has(*id)) {
            journal.violated("an id is given once", format!("{id}, in region {}", region.id));
        }
    }
    if !is_broken(journal) {
        crate::backup::conclude(&mut world).await;
    }
    if let Err(what) = history.lock().check() {
        journal.violated("every history is linearizable", what);
    }
    transactions::check(&world.env);
    (operations, converged_after)
}

/// Waits until the cluster has converged, and placement's map matches it.
async fn converge(world: &mut World, journal: &Journal) -> Option<settle::Regions> {
    let env = world.env.clone();
    let host = Host(CLIENTS + 91);
    let until = Instant::now() + CONVERGENCE_TIMEOUT;
    let mut reason = String::from("nothing was checked");
    while Instant::now() < until {
        world.drive(tokio::time::sleep(POLL_INTERVAL)).await;
        if journal.violation().is_some() || journal::panicked().is_some() {
            return None;
        }
        let regions = match settle::converged_regions(world) {
            Ok(regions) => regions,
            Err(why) => {
                journal.trace("settle", &why);
                reason = why;
                continue;
            }
        };
        let asking = async {
            let placement = connect(&env, host).await;
            placement.calls().scan_regions(&esker_model::KeyRange::all(), 1_000).await
        };
        let known = world.drive(tokio::time::timeout(Duration::from_secs(5), asking)).await;
        let agreed = match known {
            Ok(Ok(known)) => settle::agrees(&regions, &known),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("placement does not respond".into()),
        };
        match agreed {
            Ok(()) if settle::converged_regions(world).as_ref() == Ok(&regions) => {
                return Some(regions);
            }
            Ok(()) => reason = "it moves on".into(),
            Err(why) => reason = why,
        }
    }
    let what = format!("{reason}\n{}", world.describe().await);
    journal.violated("the cluster converges", what);
    None
}

/// Waits until the stores have deleted the files of all installed or rejected snapshots.
async fn await_snapshot_cleanup(world: &mut World, journal: &Journal) {
    let until = Instant::now() + CONVERGENCE_TIMEOUT;
    while let Err(what) = settle::has_no_files_of_snapshots(world) {
        if Instant::now() >= until {
            journal.violated("nothing is left over", what);
            return;
        }
        world.drive(tokio::time::sleep(CLEANUP_POLL_INTERVAL)).await;
    }
}

/// Checks that every key can be read and written within `max_wait`.
pub async fn serve(world: &mut World, journal: &Journal, max_wait: Duration) {
    let env = world.env.clone();
    let history = env.history.clone();
    let keys: Vec<_> = {
        let mut history = history.lock();
        (0..history.positions()).map(|position| history.key(position)).collect()
    };
    let serving = async {
        let placement = connect(&env, Host(CLIENTS + 92)).await;
        let client = KvClient::new(placement, []).with_deadline(max_wait);
        for key in keys {
            use crate::history::Operation::{Read, Write};
            let value = history.lock().fresh_value();
            let (write, read) = {
                let mut history = history.lock();
                (history.begin(&key, Write(Some(value))), history.begin(&key, Read(None)))
            };
            let found = async {
                let before = client.get(key.clone()).await?;
                client.put(key.clone(), encode(value)).await?;
                Ok::<_, esker_client::ClientError>(before)
            };
            match found.await {
                Ok(before) => {
                    let before = before.as_deref().and_then(crate::history::decode);
                    let mut history = history.lock();
                    if let Some(read) = read {
                        history.finish(read, Read(before));
                    }
                    if let Some(write) = write {
                        history.finish(write, Write(Some(value)));
                    }
                }
                Err(error) => {
                    let what = format!("{}: {error}", text(&key));
                    journal.violated("every key is served again", what);
                }
            }
        }
    };
    world.drive(serving).await;
}

/// Reads every key that was ever written, including retired ones: first one by one, and then with
/// one scan.
async fn read_all(world: &mut World, journal: &Journal) {
    let env = world.env.clone();
    let history = env.history.clone();
    let reading = async {
        use crate::history::Operation::Read;
        let placement = connect(&env, Host(CLIENTS + 93)).await;
        let client = KvClient::new(placement, []).with_deadline(Duration::from_secs(10));
        let keys = history.lock().keys();
        let mut seen = BTreeMap::new();
        for key in keys {
            let Some(ticket) = history.lock().begin_last_read(&key) else { continue };
            match client.get(key.clone()).await {
                Ok(found) => {
                    let value = found.as_deref().map(crate::history::decode);
                    if value == Some(None) {
                        let what =
                            format!("{} is {:?}", text(&key), found.map(|found| text(&found)));
                        journal.violated("a value is what somebody wrote", what);
                        return;
                    }
                    history.lock().finish(ticket, Read(value.flatten()));
                    seen.extend(found.map(|found| (key.clone(), found)));
                }
                Err(error) => {
                    let what = format!("{}: {error}", text(&key));
                    journal.violated("every key is served again", what);
                    return;
                }
            }
        }
        let limit = u32::try_from(seen.len()).unwrap_or(u32::MAX).saturating_add(1);
        match client.scan(Bytes::new(), Bytes::from_static(EXPIRING), limit).await {
            Ok(pairs) if pairs.iter().map(|(key, value)| (key, value)).eq(seen.iter()) => {}
            Ok(pairs) => {
                let what = format!("{} pairs, and one by one {}", pairs.len(), seen.len());
                journal.violated("a scan of all keys has what they have", what);
            }
            Err(error) => journal.violated("every key is served again", error.to_string()),
        }
    };
    world.drive(reading).await;
}
