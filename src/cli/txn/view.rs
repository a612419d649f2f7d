//! Locks and versions as tables and as JSON. Timestamps are whole numbers, as commands take them.
//! In JSON each also appears as text, for readers that would round it.

use std::fmt;

use esker_client::txn::{Change, History, Lock, Resolved};
use esker_model::Timestamp;
use serde::Serialize;

use crate::cli::key::Text;
use crate::cli::output::{Align, table};
use crate::cli::view::duration;

/// Milliseconds from a timestamp until `now`.
fn age_ms(then: Timestamp, now: Timestamp) -> u64 {
    now.physical().saturating_sub(then.physical())
}

/// A timestamp, and how long ago it was.
pub fn ago(then: Timestamp, now: Timestamp) -> String {
    format!("{} ({} ago)", then.0, duration(age_ms(then, now)))
}

fn kind(change: Change) -> &'static str {
    match change {
        Change::Put => "put",
        Change::Delete => "delete",
        Change::Lock => "lock",
        Change::Pessimistic => "pessimistic",
        Change::Rollback => "rollback",
    }
}

#[derive(Debug, Serialize)]
pub struct LockView {
    key: Text,
    /// The end of a locked range that begins at the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<Text>,
    kind: &'static str,
    start_ts: u64,
    start_ts_text: String,
    primary: Text,
    age_ms: u64,
    ttl_ms: u64,
    async_commit: bool,
}

impl LockView {
    pub fn new(lock: Lock, now: Timestamp) -> Self {
        LockView {
            key: Text(lock.key),
            to: lock.range_end.map(Text),
            kind: kind(lock.change),
            start_ts: lock.start_ts.0,
            start_ts_text: lock.start_ts.0.to_string(),
            primary: Text(lock.primary),
            age_ms: age_ms(lock.start_ts, now),
            ttl_ms: u64::try_from(lock.ttl.as_millis()).unwrap_or(u64::MAX),
            async_commit: lock.async_commit,
        }
    }
}

pub fn lock_table(locks: &[LockView]) -> String {
    let headers = [
        ("KEY", Align::Left),
        ("LOCK", Align::Left),
        ("START", Align::Right),
        ("AGE", Align::Right),
        ("TIME TO LIVE", Align::Right),
        ("PRIMARY", Align::Left),
    ];
    let rows = locks.iter().map(|lock| {
        vec![
            lock.key.cell() + &lock.to.as_ref().map_or_default(|to| format!(" .. {}", to.cell())),
            format!("{}{}", lock.kind, if lock.async_commit { " (async)" } else { "" }),
            lock.start_ts.to_string(),
            duration(lock.age_ms),
            duration(lock.ttl_ms),
            lock.primary.cell(),
        ]
    });
    table(&headers, rows)
}

#[derive(Debug, Serialize)]
pub struct HistoryView {
    key: Text,
    lock: Option<LockView>,
    versions: Vec<VersionView>,
}

#[derive(Debug, Serialize)]
struct VersionView {
    kind: &'static str,
    commit_ts: u64,
    commit_ts_text: String,
    start_ts: u64,
    start_ts_text: String,
    age_ms: u64,
    value: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ts: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ts_text: Option<String>,
}

impl HistoryView {
    pub fn new(key: Text, history: History, now: Timestamp) -> Self {
        let versions = history.versions.into_iter().map(|version| VersionView {
            kind: if version.is_range_deletion { "delete-range" } else { kind(version.change) },
            commit_ts: version.commit_ts.0,
            commit_ts_text: version.commit_ts.0.to_string(),
            start_ts: version.start_ts.0,
            start_ts_text: version.start_ts.0.to_string(),
            age_ms: age_ms(version.commit_ts, now),
            value: version.value.map(Text),
            expires_ts: version.expires_ts.map(|at| at.0),
            expires_ts_text: version.expires_ts.map(|at| at.0.to_string()),
        });
        let lock = history.lock.map(|lock| LockView::new(lock, now));
        HistoryView { key, lock, versions: versions.collect() }
    }

    /// The lock, if there is one, above the versions.
    pub fn text(&self) -> String {
        let headers = [
            ("COMMIT", Align::Right),
            ("START", Align::Right),
            ("AGE", Align::Right),
            ("KIND", Align::Left),
            ("VALUE", Align::Left),
        ];
        let rows = self.versions.iter().map(|version| {
            vec![
                version.commit_ts.to_string(),
                version.start_ts.to_string(),
                duration(version.age_ms),
                version.kind.to_owned()
                    + &version.expires_ts.map_or_default(|at| format!(" until {at}")),
                version.value.as_ref().map(Text::cell).unwrap_or_default(),
            ]
        });
        let versions = table(&headers, rows);
        match &self.lock {
            Some(lock) => format!("{}\n\n{versions}", lock_table(std::slice::from_ref(lock))),
            None => versions,
        }
    }
}

/// Numbers of locks.
#[derive(Debug, Serialize)]
pub struct ResolvedView {
    committed: usize,
    rolled_back: usize,
    alive: usize,
}

impl From<Resolved> for ResolvedView {
    fn from(Resolved { committed, rolled_back, alive }: Resolved) -> Self {
        ResolvedView { committed, rolled_back, alive }
    }
}

impl fmt::Display for ResolvedView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "locks: {} committed, {} rolled back", self.committed, self.rolled_back)?;
        match self.alive {
            0 => Ok(()),
            alive => write!(f, ", {alive} left until their time to live is over"),
        }
    }
}
