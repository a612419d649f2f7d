//! The transactional workloads of a run: the positions of their keys, and their final checks.
//!
//! The workloads and the checkers come from `esker_histories`. Plans that lose data on purpose have
//! no transactions, because atomicity is not promised when a part of a transaction is lost.

use std::time::Duration;

use bytes::Bytes;
use esker_client::{KvClient, TxnClient};
use esker_engine::Cf;
use esker_histories::check::{self, invariants};
use esker_histories::workload::PREFIX;
use esker_histories::{Session, Workload, program};
use esker_model::{Timestamp, memcomparable};
use esker_storage::Functions;

use crate::clock::EPOCH_MS;
use crate::history::{short, text};
use crate::network::{CLIENTS, Host};
use crate::operator::connect;
use crate::safe_points;
use crate::settle::Regions;
use crate::world::{Environment, World};

/// The host of the client that resolves the last locks.
const HOST: Host = Host(CLIENTS + 99);
/// How long each of its requests may take.
const SERVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The stored keys at which the operator splits and moves regions. Each workload's last key appears
/// a second time with a suffix. That position lies among the key's versions, where no region may
/// end.
pub fn positions(workloads: &[Workload]) -> Vec<Bytes> {
    let mut positions = Vec::new();
    for workload in workloads {
        positions.extend(workload.keys().iter().map(|key| memcomparable::encode(key.as_bytes())));
        let among = positions.last().map(|last| Bytes::from([last, &b"\xf9\xd0"[..]].concat()));
        positions.extend(among);
    }
    positions
}

/// The stored keys at which the operator splits and moves the regions of programs. Some lie among the
/// versionstamps of a run, so that the queue's tail crosses from one region into the next.
pub fn program_positions() -> Vec<Bytes> {
    let stamps = [6_000, 9_000, 12_000].map(|ms| Timestamp::new(EPOCH_MS.unsigned_abs() + ms, 0));
    let keys = program::split_keys().into_iter().chain(stamps.map(program::stamp_prefix));
    keys.map(|key| memcomparable::encode(&key)).collect()
}

/// The functions that every store registers.
pub fn functions() -> Functions {
    let mut functions = Functions::default();
    functions.insert(program::FUNCTION, |call| {
        while let Some((key, value)) = call.next_row() {
            call.emit(program::encode_row(&key, &value));
        }
        Ok(())
    });
    functions
}

/// Resolves all locks, reads every key for the history, and audits the safe points.
pub async fn conclude(world: &mut World) {
    let env = world.env.clone();
    let concluding = async {
        let client = KvClient::new(connect(&env, HOST).await, []).with_deadline(SERVE_TIMEOUT);
        let client = TxnClient::new(client);
        safe_points::audit(&client, &env, false).await?;
        // Only transactional actors set the life time, so without it there were no transactions.
        if env.transactions.lock().gc_life_time.is_none() {
            return Ok(());
        }
        Session::new(client.clone(), env.transactions.clone(), 0).conclude().await?;
        safe_points::audit(&client, &env, true).await
    };
    if let Err(error) = world.drive(concluding).await {
        env.journal.violated("every lock can be resolved", error.to_string());
    }
}

/// Checks a converged cluster after [`conclude`]: no store has a lock, and each key is in one region.
pub fn inspect(world: &World, regions: &Regions) {
    let journal = &world.env.journal;
    for (host, store) in world.running() {
        let view = store.engine().snapshot();
        let mut locks = view.iter(Cf::Lock, b"", None);
        locks.seek_to_first();
        if !matches!(locks.valid(), Ok(false)) {
            let what = format!("{host} has one on {}", short(locks.key()));
            journal.violated("every lock can be resolved", what);
        }
    }
    let starts = regions.iter().map(|region| region.range.start());
    for start in starts.filter(|start| start.starts_with(PREFIX.as_bytes())) {
        journal.count("regions among transactions");
        if memcomparable::length(start).is_some_and(|length| length < start.len()) {
            journal.violated("no region ends among the versions of a key", text(start));
        }
    }
}

/// Checks the history of transactions, and adds its event counts to the journal.
pub fn check(env: &Environment) {
    let (history, journal) = (env.transactions.lock(), &env.journal);
    if let Err(violation) = check::all(&history) {
        journal.violated(violation.invariant, violation.what);
    }
    for (what, count) in &history.counts {
        journal.count_times(what, *count);
    }
    for _ in invariants::skews(&history, Workload::WriteSkew) {
        journal.count("write skews seen");
    }
}
