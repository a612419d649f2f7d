//! The backups of a run, and their final check: each must restore the cluster to its state at the
//! time.
//!
//! The [actors](crate::actors) take them under all faults, with the code of `esker backup`, into an object store in
//! memory. When everything else is checked, [`conclude`] empties the cluster and restores each in turn.
//!
//! | keys | what a restore must bring back |
//! |---|---|
//! | of the workloads and programs | a snapshot at its timestamp, which joins the history of transactions as a read |
//! | raw | a value that each key had while the backup ran, which joins the key's history as a read |
//! | abandoned secondaries | their values, although nobody had resolved their locks |
//! | of the sequence | every write acknowledged before the backup; with `--consistent`, no gap below a later one |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_backup::object_store::memory::InMemory;
use esker_backup::{Location, RestoreOptions, restore};
use esker_client::bulk::{BulkClient, Entry, Family, KeyModes, Space};
use esker_client::{KvClient, TxnClient};
use esker_histories::attempt::{Attempt, Found, Op};
use esker_histories::history::{Moment, Outcome, Record, Value};
use esker_histories::{Workload, program};
use esker_model::{KeyRange, Timestamp};

use crate::history::{Operation, Ticket, decode, text};
use crate::network::{CLIENTS, Host};
use crate::operator::connect;
use crate::world::{Environment, World};

/// The host of the client that restores the backups at the end.
const HOST: Host = Host(CLIENTS + 88);

/// The prefixes of the sequence: raw keys that one writer puts in order, rotating through these
/// parts. They begin with `t`, like the other keys that are not in the history.
pub const SEQUENCE_PARTS: [&str; 3] = ["t~seq/a", "t~seq/b", "t~seq/c"];

pub const RESTORES: &str = "a restore brings back what the cluster had";

pub type Pairs = BTreeMap<Bytes, Bytes>;

/// The backups of the whole key space, and the state that their actors share.
pub struct Backups {
    pub location: Location,
    pub complete: Vec<Taken>,
    /// The number of acknowledged writes of the sequence.
    pub sequence: u64,
}

/// The state of the run just before a backup's first attempt.
pub struct Begun {
    pub moment: Moment,
    /// The backup's reads of the raw keys. Their results are known only when it is restored.
    pub reads: Vec<Ticket>,
    pub abandoned: Vec<Bytes>,
    pub sequence: u64,
    pub is_consistent: bool,
}

/// A complete backup.
pub struct Taken {
    pub begun: Begun,
    pub id: String,
    pub timestamp: Timestamp,
    /// Whether it is an increment on the previous backup in the list.
    pub follows: bool,
}

impl Default for Backups {
    fn default() -> Self {
        Backups { location: location(), complete: Vec::new(), sequence: 0 }
    }
}

/// Creates an empty backup location in memory.
pub fn location() -> Location {
    Location::new(Arc::new(InMemory::new()), "memory")
}

pub fn sequence_key(number: u64) -> Bytes {
    format!("{}{number:05}", SEQUENCE_PARTS[number as usize % SEQUENCE_PARTS.len()]).into()
}

/// The pairs of a range.
pub struct Contents {
    pub txn: Pairs,
    pub raw: Pairs,
    /// The timestamp at which the transactional pairs were read.
    read_at: Timestamp,
}

pub async fn contents(client: &TxnClient, range: &KeyRange) -> esker_backup::Result<Contents> {
    let read_at = client.timestamp().await?;
    let txn = client.snapshot(read_at).range(range).to_vec().await?.into_iter().collect();
    let raw = client.kv().range(range).to_vec().await?.into_iter().collect();
    Ok(Contents { txn, raw, read_at })
}

/// Removes the marks of unfinished restores. Their fences would keep backups, watches and the next restore out.
pub async fn end_restores(client: &TxnClient) -> esker_backup::Result<()> {
    let bulk = BulkClient::new(client.clone());
    for restore in bulk.status().await?.restores {
        bulk.end_restore(&restore.id).await?;
    }
    Ok(())
}

/// Deletes all keys of a range, and the marks of unfinished restores.
pub async fn clear(client: &TxnClient, range: &KeyRange) -> esker_backup::Result<()> {
    end_restores(client).await?;
    let Contents { txn, raw, .. } = contents(client, range).await?;
    let bulk = BulkClient::new(client.clone());
    for (space, pairs) in [(Space::Txn, txn), (Space::Raw(Family::Default), raw)] {
        bulk.ingest(space, pairs.into_keys().map(Entry::delete).collect(), KeyModes::Ignore)
            .await?;
    }
    Ok(())
}

/// Restores and checks every backup. This replaces the cluster's data, so it runs after all other
/// checks of the data.
pub async fn conclude(world: &mut World) {
    let env = world.env.clone();
    let Some(Backups { location, complete, .. }) = env.backups.lock().take() else { return };
    let checking = async {
        let kv =
            KvClient::new(connect(&env, HOST).await, []).with_deadline(Duration::from_secs(10));
        let (client, mut previous) = (TxnClient::new(kv), Timestamp::ZERO);
        for taken in complete {
            let mut options = RestoreOptions::default();
            options.id = Some(taken.id.clone());
            let found = restored(&client, &location, &options).await?;
            record_snapshot(&env, &found, taken.begun.moment, taken.timestamp);
            if let Err(what) = check(&env, &taken.begun, &found.txn, &found.raw) {
                env.journal.violated(RESTORES, format!("backup {}: {what}", taken.id));
            }
            env.journal.count("backups restored");
            if let Some(at) = commit_between(&env, previous, &taken) {
                options.at = Some(at);
                record_snapshot(&env, &restored(&client, &location, &options).await?, 0, at);
                env.journal.count("restores between two backups");
            }
            previous = taken.timestamp;
        }
        Ok::<(), esker_backup::Error>(())
    };
    if let Err(error) = world.drive(checking).await {
        env.journal.violated("every backup can be restored", error.to_string());
    }
}

async fn restored(
    client: &TxnClient,
    location: &Location,
    options: &RestoreOptions,
) -> esker_backup::Result<Contents> {
    clear(client, &KeyRange::all()).await?;
    Box::pin(restore(client, location, options)).await?;
    contents(client, &KeyRange::all()).await
}

/// Picks a timestamp to restore to within an incremental backup: that of a commit, or the one just
/// before it.
fn commit_between(env: &Environment, previous: Timestamp, taken: &Taken) -> Option<Timestamp> {
    let history = env.transactions.lock();
    let records = history.records.iter().map(|record| (record.id, record.outcome));
    let attempts = history.attempts.iter().map(|attempt| (attempt.id, attempt.outcome));
    let commits = records.chain(attempts).filter_map(|(id, outcome)| match outcome {
        Outcome::Committed(at) if id.is_multiple_of(2) => Some(at),
        Outcome::Committed(at) => Some(at.previous()),
        _ => None,
    });
    let within: Vec<_> = commits.filter(|at| previous < *at && *at < taken.timestamp).collect();
    within.get(within.len() / 2).copied().filter(|_| taken.follows)
}

/// Adds restored keys to the history of transactions, as a read of all of them at a timestamp.
fn record_snapshot(env: &Environment, contents: &Contents, began: Moment, at: Timestamp) {
    let (mut history, restored) = (env.transactions.lock(), &contents.txn);
    if !history.attempts.is_empty() {
        let range = program::all_keys();
        let rows = restored.clone().into_iter().filter(|(key, _)| range.contains(key)).collect();
        let attempt = Attempt {
            restored_at: Some(contents.read_at),
            ops: vec![Op::Read { range, found: Found::Rows(rows), is_protected: false }],
            outcome: Outcome::Read,
            ..Attempt::new(history.fresh_id(), began, at)
        };
        env.journal.trace("restore", &attempt);
        history.end_attempt(attempt);
    }
    for workload in Workload::ALL {
        let written = history.of(workload).flat_map(|record| record.writes.keys().cloned());
        let mut keys: BTreeSet<String> = written.collect();
        if keys.is_empty() {
            continue;
        }
        keys.extend(workload.keys());
        let mut record = Record::new(history.fresh_id(), workload, began, at);
        record.outcome = Outcome::Read;
        record.reads = keys.into_iter().map(|key| (key, None)).collect();
        let (start, end) = workload.range();
        for (key, bytes) in restored.range(Bytes::from(start)..Bytes::from(end)) {
            match (record.reads.get_mut(&text(key)), Value::decode(bytes)) {
                (Some(read), Some(value)) => *read = Some(value),
                _ => history.nonsense.push(format!("{} is restored as {bytes:?}", text(key))),
            }
        }
        env.journal.trace("restore", &record);
        history.end(record);
    }
}

fn check(env: &Environment, begun: &Begun, txn: &Pairs, raw: &Pairs) -> Result<(), String> {
    for read in &begun.reads {
        let found = raw.get(&read.key).map(|bytes| decode(bytes).ok_or(bytes));
        let value =
            found.transpose().map_err(|bytes| format!("{} is {bytes:?}", text(&read.key)))?;
        env.history.lock().amend(read, Operation::Read(value));
    }
    if let Some(lost) = begun.abandoned.iter().find(|key| !txn.contains_key(*key)) {
        return Err(format!("{} was committed before it, and is missing", text(lost)));
    }
    let is_of_sequence =
        |key: &&Bytes| SEQUENCE_PARTS.iter().any(|it| key.starts_with(it.as_bytes()));
    let count = raw.keys().filter(is_of_sequence).count() as u64;
    let whole = if begun.is_consistent { count.max(begun.sequence) } else { begun.sequence };
    match (0..whole).find(|number| !raw.contains_key(&sequence_key(*number))) {
        Some(number) => {
            Err(format!("it has {count} writes of the sequence, and lacks write {number}"))
        }
        None => Ok(()),
    }
}
