//! Actors that back up and restore, and are killed now and then: see [`crate::backup`].

use std::time::Duration;

use bytes::Bytes;
use esker_backup::{
    CreateOptions, Created, ErrorKind, Location, RestoreOptions, Selection, create, restore,
};
use esker_client::TxnClient;
use esker_client::bulk::{BulkClient, Entry, Family, KeyModes, Space};
use esker_model::KeyRange;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};

use super::{Client, EXPIRING};
use crate::backup::{
    self, Backups, Begun, Pairs, RESTORES, SEQUENCE_PARTS, Taken, clear, contents, sequence_key,
};
use crate::history::Operation;
use crate::plan::BackupTask;

/// Backups of one run. Each is restored in the end.
const MAX_BACKUPS: usize = 8;
/// Rehearsals of one run. The first ones get a region boundary among their keys.
const MAX_REHEARSALS: u32 = 6;
const SPLIT_REHEARSALS: u32 = 2;
/// The keys of each kind that a rehearsal has.
const REHEARSAL_KEYS: usize = 8;
/// A store keeps a value of more than 2 KiB apart from its version.
const LONG_VALUE_BYTES: usize = 2_100;

/// The share of attempts that are killed, and after how long at most.
const KILLED: f64 = 0.3;
const MAX_KILLED_AFTER_MS: u64 = 400;
/// How long a turn may take when the faults are over: twice the time to converge.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const SCAN_PAIRS: u32 = 256;

type Result<T> = esker_backup::Result<T>;

fn options() -> CreateOptions {
    let mut options = CreateOptions::default();
    // Short, so that barriers do expire within a run.
    (options.hold, options.resume_within) = (Some(Duration::from_secs(8)), Duration::from_secs(4));
    options.incremental = true;
    options
}

impl Client<'_> {
    /// One turn. One that the faults have held up must complete when they are over.
    pub(super) async fn back_up(&mut self, task: BackupTask) {
        let mut stopped = self.work.stopped.clone();
        let turn = async {
            match task {
                BackupTask::Create { pause_ms } => self.take_backup(pause_ms).await,
                BackupTask::Sequence => self.write_sequence().await,
                BackupTask::Rehearse => self.rehearse().await,
            }
        };
        let overdue = async {
            let _ = stopped.wait_for(|stop| *stop).await.map(drop);
            sleep(COMPLETION_TIMEOUT).await;
        };
        let is_overdue = tokio::select! {
            biased;
            () = Box::pin(turn) => false,
            () = overdue => true,
        };
        if is_overdue {
            let what = format!("{task:?} not within {COMPLETION_TIMEOUT:?}");
            self.violated("a backup or restore completes after the faults", what);
        }
    }

    fn txn(&self) -> TxnClient {
        TxnClient::new(self.client.clone().with_scan_page(SCAN_PAIRS))
    }

    fn backups<T>(&self, visit: impl FnOnce(&mut Backups) -> T) -> T {
        visit(self.work.env.backups.lock().get_or_insert_default())
    }

    /// The time after which the next attempt is killed.
    fn lifetime(&mut self) -> Duration {
        let killed_after = Duration::from_millis(self.rng.random_range(0..MAX_KILLED_AFTER_MS));
        if self.rng.random_bool(KILLED) { killed_after } else { Duration::from_secs(3_600) }
    }

    /// Runs the command until it has completed a backup.
    async fn create(&mut self, location: &Location, options: &CreateOptions) -> Created {
        let (client, journal) = (self.txn(), self.work.env.journal.clone());
        loop {
            match timeout(self.lifetime(), Box::pin(create(&client, location, options))).await {
                Ok(Ok(created)) => {
                    self.trace(format_args!("has backup {} on {:?}", created.id, created.parent));
                    journal.count(match created.parent {
                        Some(_) => "backups: incremental",
                        None => "backups: full",
                    });
                    // A faulty chain fails no backup: it causes a full one, whose note names the file.
                    let file = format!("{location}/");
                    if let Some(note) = created.notes.iter().find(|note| note.contains(&file)) {
                        self.violated("a backup can be read", note.clone());
                    }
                    if created.is_resumed {
                        journal.count("backups resumed");
                    }
                    return created;
                }
                Ok(Err(error)) if error.kind() == ErrorKind::Corruption => {
                    self.violated("a backup can be read", error.to_string());
                }
                Ok(Err(error)) => self.trace(format_args!("has no backup: {error}")),
                Err(_) => self.trace("kills a backup"),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn take_backup(&mut self, pause_ms: u64) {
        sleep(Duration::from_millis(self.rng.random_range(0..=2 * pause_ms))).await;
        let (location, taken, sequence) =
            self.backups(|it| (it.location.clone(), it.complete.len(), it.sequence));
        if taken >= MAX_BACKUPS {
            return;
        }
        let mut options = options();
        (options.incremental, options.consistent) =
            (self.rng.random_bool(0.85), self.rng.random_bool(0.5));
        let (moment, abandoned) = {
            let mut history = self.work.env.transactions.lock();
            (history.now(), history.abandoned.iter().map(|(key, _)| key.clone()).collect())
        };
        // A read that never ends is no part of a history.
        let (first, end) = (Bytes::new(), Bytes::from_static(EXPIRING));
        let reads = self.history().begin_all(&first, &end, &Operation::Read(None));

        let created = self.create(&location, &options).await;
        // What they found is filled in when the backup is restored.
        for read in &reads {
            self.history().finish(read.clone(), Operation::Read(None));
        }
        if options.consistent {
            self.work.env.journal.count("backups: consistent");
        }
        let begun = Begun { moment, reads, abandoned, sequence, is_consistent: options.consistent };
        self.backups(|it| {
            let follows =
                it.complete.last().is_some_and(|last| created.parent.as_ref() == Some(&last.id));
            it.complete.push(Taken {
                begun,
                id: created.id,
                timestamp: created.timestamp,
                follows,
            });
        });
    }

    /// Puts the next keys of the sequence, each when the one before is acknowledged.
    async fn write_sequence(&mut self) {
        if !self.has_own_region {
            let parts = SEQUENCE_PARTS[1..].iter().map(|part| Bytes::from(*part)).collect();
            let bulk = BulkClient::new(self.txn());
            let split = bulk.split_and_scatter(Space::Raw(Family::Default), parts).await;
            self.has_own_region = split.is_ok();
        }
        for _ in 0..2 * SEQUENCE_PARTS.len() {
            let number = self.backups(|it| it.sequence);
            if self.client.put(sequence_key(number), number.to_string()).await.is_err() {
                return;
            }
            self.backups(|it| it.sequence += 1);
        }
    }

    /// Ingests, backs up, deletes and restores keys of its own, all under the faults.
    async fn rehearse(&mut self) {
        sleep(Duration::from_millis(self.rng.random_range(0..2_000))).await;
        if self.drawn >= MAX_REHEARSALS {
            return;
        }
        // A write that has failed may still happen, so each rehearsal has other keys.
        self.drawn += 1;
        match self.rehearsal(&format!("t~drill/{}/", self.drawn)).await {
            Ok(()) => self.work.env.journal.count("restores under faults"),
            Err(error) if error.kind() == ErrorKind::Corruption => {
                self.violated(RESTORES, error.to_string());
            }
            Err(error) => self.trace(format_args!("gives a rehearsal up: {error}")),
        }
        while backup::end_restores(&self.txn()).await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn rehearsal(&mut self, prefix: &str) -> Result<()> {
        let range = KeyRange::new(prefix.to_owned().into(), Some(format!("{prefix}~").into()))
            .expect("the end extends the start");
        let (client, location) = (self.txn(), backup::location());
        let bulk = BulkClient::new(client.clone());
        if self.drawn <= SPLIT_REHEARSALS {
            let middle = format!("{prefix}txn{}", REHEARSAL_KEYS / 2);
            bulk.split_and_scatter(Space::Txn, vec![middle.into()]).await?;
        }
        let mut options = options();
        options.selection = Selection::range(range.clone());
        let (mut txn, mut raw) = (Pairs::new(), Pairs::new());
        let entries = self.change(&mut raw, &format!("{prefix}raw"));
        bulk.ingest(Space::Raw(Family::Default), entries, KeyModes::Check).await?;
        // What the transactional keys were after each ingest. The first and the last are backed up.
        let (mut states, mut last) = (Vec::new(), None);
        for is_backed_up in [true, false, true] {
            let entries = self.change(&mut txn, &format!("{prefix}txn"));
            bulk.ingest(Space::Txn, entries, KeyModes::Check).await?;
            states.push((client.timestamp().await?, txn.clone()));
            if is_backed_up {
                last = Some(self.create(&location, &options).await);
            }
        }
        let mut options = RestoreOptions::default();
        let (between, before) = states.swap_remove(1);
        let is_whole_chain = last.is_some_and(|last| last.parent.is_some())
            && esker_backup::list(&location).await?.len() == 2;
        if is_whole_chain && self.rng.random_bool(0.5) {
            (options.at, txn) = (Some(between), before);
        }
        clear(&client, &range).await?;
        loop {
            match timeout(self.lifetime(), Box::pin(restore(&client, &location, &options))).await {
                Ok(Ok(_)) => break,
                Ok(Err(error)) if error.kind() == ErrorKind::Unavailable => {
                    sleep(RETRY_PAUSE).await
                }
                Ok(Err(error)) => return Err(error),
                Err(_) => self.trace("kills a restore"),
            }
        }
        let (found, expected) = (contents(&client, &range).await?, (txn, raw));
        if found != expected {
            self.violated(RESTORES, format!("{found:?} at {:?}, for {expected:?}", options.at));
        }
        Ok(())
    }

    /// Writes and deletes some of the keys with a prefix. Returns the entries that do the same.
    fn change(&mut self, pairs: &mut Pairs, prefix: &str) -> Vec<Entry> {
        let mut entries = Vec::new();
        for _ in 0..REHEARSAL_KEYS {
            let key = Bytes::from(format!("{prefix}{}", self.rng.random_range(0..REHEARSAL_KEYS)));
            if self.rng.random_bool(0.25) {
                pairs.remove(&key);
                entries.push(Entry::delete(key));
                continue;
            }
            let width = if self.rng.random_bool(0.2) { LONG_VALUE_BYTES } else { 0 };
            let value = Bytes::from(format!("{:width$}", self.rng.random::<u32>()));
            pairs.insert(key.clone(), value.clone());
            entries.push(Entry::put(key, value));
        }
        entries
    }
}
