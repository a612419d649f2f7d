//! Actors that back up and restore, and whose attempts are sometimes killed. See [`crate::backup`].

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

/// The most backups in one run. Each is restored at the end.
const MAX_BACKUPS: usize = 8;
/// The most rehearsals in one run. The first few split a region among their keys.
const MAX_REHEARSALS: u32 = 6;
const SPLIT_REHEARSALS: u32 = 2;
/// The number of raw keys, and of transactional keys, in a rehearsal.
const REHEARSAL_KEYS: usize = 8;
/// Long enough that a store keeps the value apart from its version record, which it does above 2
/// KiB.
const LONG_VALUE_BYTES: usize = 2_100;

/// The fraction of attempts that are killed, and the longest time until the kill.
const KILLED: f64 = 0.3;
const MAX_KILLED_AFTER_MS: u64 = 400;
/// How long a turn may take after the faults have ended: twice the convergence timeout.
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
    /// Runs one turn of the task. A turn that the faults have delayed must complete after they end.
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

    /// Retries the backup until one attempt completes.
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
                    // A faulty chain does not fail a backup. It causes a full backup, with a note
                    // that names the file.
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
        // The backup counts as a read of every raw key. If it never finishes, the check ignores
        // these reads.
        let (first, end) = (Bytes::new(), Bytes::from_static(EXPIRING));
        let reads = self.history().begin_all(&first, &end, &Operation::Read(None));

        let created = self.create(&location, &options).await;
        // The values that these reads found are filled in when the backup is restored.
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

    /// Puts the next keys of the sequence, each after the previous one is acknowledged.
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

    /// Rehearses a restore under faults: ingests, backs up, deletes and restores a private range of
    /// keys.
    async fn rehearse(&mut self) {
        sleep(Duration::from_millis(self.rng.random_range(0..2_000))).await;
        if self.drawn >= MAX_REHEARSALS {
            return;
        }
        // A failed write may still take effect later, so each rehearsal uses new keys.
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
        // The state of the transactional keys after each ingest. The first and the last state are
        // backed up.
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
        let found = contents(&client, &range).await?;
        let (found, expected) = ((found.txn, found.raw), (txn, raw));
        if found != expected {
            self.violated(RESTORES, format!("{found:?} at {:?}, for {expected:?}", options.at));
        }
        Ok(())
    }

    /// Puts and deletes random keys with this prefix in `pairs`. Returns the same changes as
    /// entries to ingest.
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
