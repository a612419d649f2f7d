//! The quorum-loss scenario: all stores of a region but one are lost permanently, and an operator
//! runs unsafe recovery.
//!
//! Only the acknowledged writes that no surviving store has may be lost. To find them, the scenario
//! reads the lost stores' logs at the moment of the loss, and compares them with the survivors'
//! logs when the recovery begins. It records the lost writes in each key's
//! [`history`](crate::history). No client deletes in this plan, so each value identifies its write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use esker_client::admin::Recovered;
use esker_client::{AdminClient, ClientError, KvClient};
use esker_engine::{Cf, LogEngine};
use esker_model::{LogIndex, RegionId, StoreId, Term};
use esker_raft::Payload;
use esker_raftstore::command::{Body, Command};
use esker_raftstore::raw_value::RawValue;
use esker_raftstore::state::{decode_entry, raft_state};
use esker_raftstore::{CompareAndSwap, Mutation, StoreError, Swap};
use tokio::time::{Instant, sleep};

use crate::history::{Operation, Value, decode, text};
use crate::machine::Machine;
use crate::network::{CLIENTS, Host};
use crate::operator::connect;
use crate::scenario;
use crate::world::{Environment, World};

/// The hosts of the operator, and of the client that reads the keys afterwards.
const OPERATOR: Host = Host(CLIENTS + 95);
const READER: Host = Host(CLIENTS + 96);
/// How long the survivor is partitioned from the others before the loss: less than an election
/// timeout.
const PARTITION_TIME: Duration = Duration::from_millis(600);
/// How long it takes until placement considers the stores down. By then none of their messages is
/// in flight.
const DOWN_DETECTION_TIME: Duration = Duration::from_secs(11);
/// How long the recovery may take, and the pause between two attempts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a key may take to be served after the recovery.
const SERVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the clients keep writing after that.
const EXTRA_LOAD_TIME: Duration = Duration::from_secs(3);

/// The keys that a log entry writes, with their new values.
type Writes = Vec<(Bytes, Value)>;

/// The log of one region on one store.
struct Log {
    /// The entries up to this index were committed, and have been truncated.
    truncated: LogIndex,
    last: (Term, LogIndex),
    entries: BTreeMap<LogIndex, (Term, Writes)>,
}

/// Loses all but one of the stores of the region at `position`, and checks the recovery.
pub async fn recover(world: &mut World, position: usize, choice: usize) {
    let env = world.env.clone();
    if !scenario::await_healthy(world).await {
        return;
    }
    let Some(region) = world.region_at(position) else { return };
    let left = region.peers[choice % region.peers.len()].store;
    let hosts = env.hosts.lock().clone();
    let Some(survivor) = hosts.get(&left).copied() else { return };
    let stores = region.peers.iter().map(|peer| peer.store).filter(|store| *store != left);
    let lost: BTreeMap<StoreId, Host> =
        stores.filter_map(|store| Some((store, *hosts.get(&store)?))).collect();
    for host in lost.values() {
        env.network.partition(*host, survivor);
        env.network.partition(survivor, *host);
    }
    world.drive(sleep(PARTITION_TIME)).await;

    let begun = env.history.lock().begin_all(&Bytes::new(), &Bytes::new(), &Operation::Lose);
    let gone = logs(world, |host| lost.values().any(|lost| *lost == host));
    for host in lost.values() {
        world.lose(*host);
    }
    env.network.heal();
    env.journal.count("majorities lost");
    world.drive(sleep(DOWN_DETECTION_TIME)).await;
    let missing = gone.and_then(|gone| missing(world, &lost, &gone));
    let missing = match missing {
        Ok(missing) => missing,
        Err(why) => return env.journal.violated("the simulation works", why),
    };
    let count: usize = missing.values().map(BTreeSet::len).sum();
    env.journal.trace("loss", format_args!("{count} writes are lost"));

    let stores: Vec<StoreId> = lost.into_keys().collect();
    let recovered = world.drive(operate(&env, &stores)).await;
    if let Err(why) = recovered {
        let what = format!("{why}\n{}", world.describe().await);
        return env.journal.violated("regions go on without the stores that are lost", what);
    }
    env.journal.count("majorities recovered");
    env.history.lock().lose(begun, missing);
    world.drive(read_all(&env)).await;
    world.drive(sleep(EXTRA_LOAD_TIME)).await;
}

/// Does what `esker region recover` does, and retries until no region is left to recover.
async fn operate(env: &Environment, lost: &[StoreId]) -> Result<(), String> {
    let admin = AdminClient::new(connect(env, OPERATOR).await);
    let until = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let reason = match attempt(&admin, lost).await {
            Ok(Recovered { left, .. }) if left.regions.is_empty() && left.keys.is_empty() => {
                return Ok(());
            }
            Ok(Recovered { left, refusal, .. }) => format!("{left:?}, and {refusal:?}"),
            Err(error) => error.to_string(),
        };
        env.journal.trace("operator", format_args!("not recovered: {reason}"));
        if Instant::now() >= until {
            return Err(reason);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn attempt(admin: &AdminClient, lost: &[StoreId]) -> Result<Recovered, ClientError> {
    let before = admin.plan_unsafe_recovery(lost).await?;
    admin.recover_regions(lost, &before).await
}

/// Reads every key that was ever written, before others write to it again.
async fn read_all(env: &Environment) {
    let placement = connect(env, READER).await;
    let client = KvClient::new(placement, []).with_deadline(SERVE_TIMEOUT);
    let keys = env.history.lock().keys();
    for key in keys {
        let Some(ticket) = env.history.lock().begin_last_read(&key) else { continue };
        match client.get(key.clone()).await {
            Ok(found) => {
                let value = found.as_deref().and_then(decode);
                env.journal.trace("loss", format_args!("{} is {value:?}", text(&key)));
                env.history.lock().finish(ticket, Operation::Read(value));
            }
            Err(error) => {
                let what = format!("{}: {error}", text(&key));
                return env.journal.violated("every key is served again", what);
            }
        }
    }
}

/// Reads the logs of all regions on the selected machines.
fn logs(
    world: &World,
    is_meant: impl Fn(Host) -> bool,
) -> Result<BTreeMap<RegionId, Vec<Log>>, String> {
    let mut logs: BTreeMap<RegionId, Vec<Log>> = BTreeMap::new();
    let machines = world.machines.values();
    for machine in machines.filter(|machine| machine.is_store() && is_meant(machine.host)) {
        let Some(on) = machine.on() else { continue };
        for region in on.store.handle.delegates().descriptors() {
            let read = log(&on.log, region.id).map_err(|error| error.to_string())?;
            logs.entry(region.id).or_default().extend(read);
        }
    }
    Ok(logs)
}

fn log(engine: &LogEngine, region: RegionId) -> Result<Option<Log>, StoreError> {
    let Some(state) = raft_state(engine, region)? else { return Ok(None) };
    let (truncated, mut term) = state.truncated;
    let mut entries = BTreeMap::new();
    let (from, to) = (truncated.next().0, state.last.next().0);
    for (index, stored) in engine.entries(region.0, from, to, usize::MAX)? {
        let entry = decode_entry(region, index, stored)?;
        term = entry.term;
        entries.insert(entry.index, (entry.term, writes(entry.payload)));
    }
    Ok(Some(Log { truncated, last: (term, state.last), entries }))
}

fn writes(payload: Payload) -> Writes {
    let Payload::Command(command) = payload else { return Vec::new() };
    let Ok(Command { body: Body::Write(write), .. }) = Command::decode(command) else {
        return Vec::new();
    };
    let written = write.mutations.into_iter().filter_map(|mutation| match mutation {
        Mutation::Put { key, value, .. } => {
            Some((key, decode(&RawValue::decode(value).ok()?.value)?))
        }
        Mutation::CompareAndSwap(CompareAndSwap { key, then: Swap::Put { value, .. }, .. }) => {
            Some((key, decode(&value)?))
        }
        _ => None,
    });
    written.collect()
}

/// The writes that no store has any more, in regions whose majority was on the `lost` stores. Of a
/// region's surviving logs, the most up-to-date one counts.
fn missing(
    world: &World,
    lost: &BTreeMap<StoreId, Host>,
    gone: &BTreeMap<RegionId, Vec<Log>>,
) -> Result<BTreeMap<Bytes, BTreeSet<Value>>, String> {
    let left = logs(world, |_| true)?;
    let entries = left.values().flatten().flat_map(|log| log.entries.values());
    // A retried write may be in the logs of two regions.
    let known: BTreeSet<Value> =
        entries.flat_map(|(_, writes)| writes.iter().map(|(_, value)| *value)).collect();
    let mut missing: BTreeMap<Bytes, BTreeSet<Value>> = BTreeMap::new();
    for (id, region) in world.regions() {
        let voters = region.peers.iter().filter(|peer| lost.contains_key(&peer.store)).count();
        if voters * 2 <= region.peers.len() {
            continue;
        }
        let best = left.get(&id).and_then(|logs| logs.iter().max_by_key(|log| log.last));
        let Some(best) = best else { return Err(format!("nothing is left of region {id}")) };
        // The lost stores have nothing of a region whose split they had not applied.
        let Some(logs) = gone.get(&id) else { continue };
        if !logs.iter().any(|log| log.truncated <= best.last.1) {
            return Err(format!("nobody knows what the lost stores had of region {id}"));
        }
        for (index, (term, writes)) in logs.iter().flat_map(|log| &log.entries) {
            let is_left = *index <= best.truncated
                || best.entries.get(index).is_some_and(|(other, _)| other == term);
            if is_left {
                continue;
            }
            for (key, value) in writes {
                if !known.contains(value) && !is_stored(world, key, *value) {
                    missing.entry(key.clone()).or_default().insert(*value);
                }
            }
        }
    }
    Ok(missing)
}

/// Whether a store has this value for a key.
fn is_stored(world: &World, key: &Bytes, value: Value) -> bool {
    let stores = world.machines.values().filter(|machine| machine.is_store());
    let mut found = stores.filter_map(Machine::on).filter_map(|on| {
        let stored = on.store.handle.engine().get(Cf::Default, key).ok()??;
        decode(&RawValue::decode(stored.into()).ok()?.value)
    });
    found.any(|found| found == value)
}
