//! What the commands of `esker backup` print: one view each, as text or as JSON.

use std::time::Duration;

use esker_backup::{
    Backup, Created, Details, KeyKind, Location, Pruned, Restored, Scope, Totals, Verified, time_of,
};
use esker_model::{KeyRange, Timestamp};
use serde::Serialize;

use crate::cli::key::Text;
use crate::cli::output::{Align, table};
use crate::cli::progress::size;
use crate::cli::view::duration;

/// The result of a command.
pub trait View: Serialize {
    fn text(&self) -> String;

    /// Lines for standard error. JSON has them as a field.
    fn notes(&self) -> &[String] {
        &[]
    }
}

#[derive(Debug, Serialize)]
struct Moment {
    timestamp: u64,
    /// The timestamp as text, for programs that would round it to a float.
    timestamp_text: String,
    time: String,
}

impl From<Timestamp> for Moment {
    fn from(at: Timestamp) -> Self {
        Moment { timestamp: at.0, timestamp_text: at.0.to_string(), time: time_of(at) }
    }
}

impl Moment {
    fn text(&self) -> String {
        format!("{} ({})", self.timestamp, self.time)
    }
}

#[derive(Debug, Serialize)]
struct RangeView {
    start_key: Text,
    end_key: Text,
}

impl From<&KeyRange> for RangeView {
    fn from(range: &KeyRange) -> Self {
        let end = range.end().cloned().unwrap_or_default();
        RangeView { start_key: Text(range.start().clone()), end_key: Text(end) }
    }
}

#[derive(Debug, Serialize)]
struct KeysView {
    text: String,
    keyspace: Option<String>,
    txn: Option<RangeView>,
    raw: Option<RangeView>,
    etcd: Option<RangeView>,
}

impl From<&Scope> for KeysView {
    fn from(scope: &Scope) -> Self {
        KeysView {
            text: scope.to_string(),
            keyspace: scope.keyspace().map(str::to_owned),
            txn: scope.range(KeyKind::Txn).map(RangeView::from),
            raw: scope.range(KeyKind::Raw).map(RangeView::from),
            etcd: scope.etcd_range().as_ref().map(RangeView::from),
        }
    }
}

fn kind(parent: Option<&str>) -> &'static str {
    if parent.is_some() { "incremental" } else { "full" }
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn records(totals: &Totals) -> String {
    let raw = count(totals.raw_records, "raw record");
    format!("{} transactional and {raw}, {}", totals.txn_records, size(totals.bytes))
}

fn stored(totals: &Totals) -> String {
    let files = count(totals.files, "file");
    format!("{}, stored as {} in {files}", records(totals), size(totals.stored_bytes))
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Debug, Serialize)]
pub struct BackupView {
    id: String,
    state: String,
    problem: Option<String>,
    kind: Option<&'static str>,
    parent: Option<String>,
    #[serde(flatten)]
    at: Option<Moment>,
    cluster_id: Option<u64>,
    keys: Option<KeysView>,
    raw_consistent: bool,
    totals: Option<Totals>,
}

impl BackupView {
    pub fn new(backup: &Backup) -> Self {
        BackupView {
            id: backup.id().to_owned(),
            state: backup.state().to_string(),
            problem: backup.problem().map(|problem| problem.to_string()),
            kind: backup.timestamp().map(|_| kind(backup.parent())),
            parent: backup.parent().map(str::to_owned),
            at: backup.timestamp().map(Moment::from),
            cluster_id: backup.cluster_id(),
            keys: backup.scope().map(KeysView::from),
            raw_consistent: backup.is_raw_consistent(),
            totals: backup.totals(),
        }
    }

    fn row(&self) -> Vec<String> {
        let cells = [
            Some(self.id.clone()),
            Some(self.state.clone()),
            self.kind.map(str::to_owned),
            self.at.as_ref().map(|at| at.time.clone()),
            self.at.as_ref().map(|at| at.timestamp_text.clone()),
            self.totals.map(|it| it.txn_records.saturating_add(it.raw_records).to_string()),
            self.totals.map(|totals| size(totals.stored_bytes)),
            self.keys.as_ref().map(|keys| keys.text.clone()),
        ];
        cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
    }
}

fn backup_table(backups: &[BackupView]) -> String {
    let headers = [
        ("ID", Align::Left),
        ("STATE", Align::Left),
        ("KIND", Align::Left),
        ("TIME", Align::Left),
        ("TIMESTAMP", Align::Left),
        ("RECORDS", Align::Right),
        ("SIZE", Align::Right),
        ("KEYS", Align::Left),
    ];
    table(&headers, backups.iter().map(BackupView::row))
}

impl View for Vec<BackupView> {
    fn text(&self) -> String {
        if self.is_empty() {
            return "there are no backups".to_owned();
        }
        let mut problems: Vec<&str> = self.iter().filter_map(|it| it.problem.as_deref()).collect();
        problems.dedup();
        format!("{}\n\n{}", backup_table(self), problems.join("\n")).trim_end().to_owned()
    }
}

#[derive(Debug, Serialize)]
pub struct ShowView {
    #[serde(flatten)]
    backup: BackupView,
    release: String,
    chain: Vec<String>,
    earliest: Moment,
    keyspaces: Vec<KeyspaceView>,
    destroyed: Vec<DestroyedView>,
}

#[derive(Debug, Serialize)]
struct KeyspaceView {
    id: u32,
    name: String,
}

#[derive(Debug, Serialize)]
struct DestroyedView {
    #[serde(flatten)]
    range: RangeView,
    began: Moment,
    ended: Moment,
}

impl ShowView {
    pub fn new(details: Details) -> Self {
        let destroyed = details.destroyed.iter().map(|destroyed| DestroyedView {
            range: destroyed.range().into(),
            began: destroyed.began.into(),
            ended: destroyed.ended.into(),
        });
        ShowView {
            backup: BackupView::new(&details.backup),
            destroyed: destroyed.collect(),
            release: details.release,
            chain: details.chain,
            earliest: details.earliest.into(),
            keyspaces: (details.keyspaces.into_iter())
                .map(|(id, name)| KeyspaceView { id, name })
                .collect(),
        }
    }
}

impl View for ShowView {
    fn text(&self) -> String {
        let backup = &self.backup;
        let keyspaces = self.keyspaces.iter().map(|it| format!("{} ({})", it.name, it.id));
        let keyspaces = keyspaces.collect::<Vec<_>>().join(", ");
        let length = self.chain.len();
        let has_raw = backup.keys.as_ref().is_some_and(|keys| keys.raw.is_some());
        let across = if backup.raw_consistent { "across the cluster" } else { "in each region" };
        let mut fields = vec![
            ("backup", Some(format!("{}, {}", backup.id, kind(backup.parent.as_deref())))),
            ("builds on", backup.parent.as_ref().map(|id| format!("{id}, in a chain of {length}"))),
            ("timestamp", backup.at.as_ref().map(Moment::text)),
            ("earliest --at", backup.parent.as_ref().map(|_| self.earliest.text())),
            ("keys", backup.keys.as_ref().map(|keys| keys.text.clone())),
            ("raw keys", has_raw.then(|| format!("consistent {across}"))),
            ("keyspaces", Some(keyspaces).filter(|keyspaces| !keyspaces.is_empty())),
            ("holds", backup.totals.as_ref().map(stored)),
            ("cluster", backup.cluster_id.map(|id| id.to_string())),
            ("written by", Some(format!("esker {}", self.release))),
        ];
        fields.extend(self.destroyed.iter().map(|DestroyedView { range, ended, .. }| {
            let (from, to) = (range.start_key.bound(), range.end_key.bound());
            ("deleted range", Some(format!("{from} to {to}, by {}", ended.text())))
        }));
        let lines = fields.into_iter().filter_map(|(name, it)| Some(format!("{name:<15}{}", it?)));
        lines.collect::<Vec<_>>().join("\n")
    }
}

#[derive(Debug, Serialize)]
pub struct CreateView {
    id: String,
    location: String,
    kind: &'static str,
    parent: Option<String>,
    #[serde(flatten)]
    at: Moment,
    keys: KeysView,
    totals: Totals,
    resumed: bool,
    /// How long versions are kept for the next increment.
    hold_ms: Option<u64>,
    elapsed_ms: u64,
    notes: Vec<String>,
}

impl CreateView {
    pub fn new(created: Created, location: &Location, elapsed: Duration) -> Self {
        CreateView {
            id: created.id,
            location: location.to_string(),
            kind: kind(created.parent.as_deref()),
            parent: created.parent,
            at: created.timestamp.into(),
            keys: (&created.scope).into(),
            totals: created.totals,
            resumed: created.is_resumed,
            hold_ms: created.hold.map(ms),
            elapsed_ms: ms(elapsed),
            notes: created.notes,
        }
    }
}

impl View for CreateView {
    fn text(&self) -> String {
        let (resumed, took) = (if self.resumed { "resumed and " } else { "" }, self.elapsed_ms);
        let mut lines = vec![
            format!("{} backup {} {resumed}completed in {}", self.kind, self.id, duration(took)),
            format!("{} at {}", self.keys.text, self.at.text()),
            stored(&self.totals),
        ];
        let hold = self.hold_ms.map(duration);
        lines.extend(
            hold.map(|hold| format!("versions are kept for the next increment for {hold}")),
        );
        lines.join("\n")
    }

    fn notes(&self) -> &[String] {
        &self.notes
    }
}

#[derive(Debug, Serialize)]
pub struct RestoreView {
    id: String,
    #[serde(flatten)]
    at: Moment,
    keys: KeysView,
    txn_records: u64,
    raw_records: u64,
    bytes: u64,
    #[serde(skip)]
    totals: Totals,
    resumed: bool,
    elapsed_ms: u64,
    notes: Vec<String>,
}

impl RestoreView {
    pub fn new(restored: Restored, elapsed: Duration) -> Self {
        let totals = restored.totals;
        RestoreView {
            id: restored.id,
            at: restored.timestamp.into(),
            keys: (&restored.scope).into(),
            txn_records: totals.txn_records,
            raw_records: totals.raw_records,
            bytes: totals.bytes,
            totals,
            resumed: restored.is_resumed,
            elapsed_ms: ms(elapsed),
            notes: restored.notes,
        }
    }
}

impl View for RestoreView {
    fn text(&self) -> String {
        let resumed = if self.resumed { "resumed, " } else { "" };
        format!(
            "backup {} {resumed}restored and verified in {}\n{} at {}\n{}",
            self.id,
            duration(self.elapsed_ms),
            self.keys.text,
            self.at.text(),
            records(&self.totals)
        )
    }

    fn notes(&self) -> &[String] {
        &self.notes
    }
}

#[derive(Debug, Serialize)]
pub struct AbortView {
    deleted_keys: u64,
}

impl AbortView {
    pub fn new(deleted: Totals) -> Self {
        AbortView { deleted_keys: deleted.txn_records + deleted.raw_records }
    }
}

impl View for AbortView {
    fn text(&self) -> String {
        format!("the restore was aborted, and {} deleted", count(self.deleted_keys, "key"))
    }
}

#[derive(Debug, Serialize)]
pub struct VerifyView {
    backups: Vec<String>,
    incomplete: Vec<String>,
    totals: Totals,
    elapsed_ms: u64,
}

impl VerifyView {
    pub fn new(verified: Verified, elapsed: Duration) -> Self {
        let Verified { backups, incomplete, totals, .. } = verified;
        VerifyView { backups, incomplete, totals, elapsed_ms: ms(elapsed) }
    }
}

impl View for VerifyView {
    fn text(&self) -> String {
        let backups = count(self.backups.len() as u64, "backup");
        let mut lines = vec![format!("{backups} verified: {}", stored(&self.totals))];
        lines.extend(
            self.incomplete.iter().map(|id| format!("{id} is incomplete, and was not read")),
        );
        lines.join("\n")
    }
}

#[derive(Debug, Serialize)]
pub struct PruneView {
    removed: Vec<BackupView>,
    kept: Vec<String>,
    /// Kept only because a later increment builds on them.
    needed: Vec<String>,
    dry_run: bool,
    notes: Vec<String>,
}

impl PruneView {
    pub fn new(pruned: Pruned, dry_run: bool) -> Self {
        let removed = pruned.removed.iter().map(BackupView::new).collect();
        PruneView {
            removed,
            kept: pruned.kept,
            needed: pruned.needed,
            dry_run,
            notes: pruned.notes,
        }
    }
}

impl View for PruneView {
    fn text(&self) -> String {
        let mut text = format!(
            "{} {}, {} kept",
            count(self.removed.len() as u64, "backup"),
            if self.dry_run { "would be removed" } else { "removed" },
            self.kept.len()
        );
        if !self.needed.is_empty() {
            text += &format!(", {} of them for later increments", self.needed.len());
        }
        if self.removed.is_empty() {
            return text;
        }
        format!("{}\n\n{text}", backup_table(&self.removed))
    }

    fn notes(&self) -> &[String] {
        &self.notes
    }
}
