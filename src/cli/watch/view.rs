//! The events of a watch as lines: rows whose cells are two spaces apart, or JSON objects.

use std::io::{self, Write};

use bytes::Bytes;
use esker_client::watch::{Change, ChangeKind, Event};
use esker_model::{KeyRange, Timestamp};
use esker_rpc::convert::end_key;
use serde::Serialize;
use serde_json::json;

use crate::cli::key::Text;

/// The width of a row's first cell, which names the event.
const NAME_WIDTH: usize = 12;

fn name(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Existing => "existing",
        ChangeKind::Put => "put",
        ChangeKind::Delete => "delete",
        ChangeKind::Expire => "expire",
        _ => "unknown",
    }
}

/// Writes a key or a value as [`Text::bound`] does. A busy watch prints very many, so long ASCII
/// texts have a fast path.
fn write_cell(out: &mut impl Write, bytes: &Bytes) -> io::Result<()> {
    out.write_all(b"  ")?;
    // With no early exit, the compiler tests many bytes at once.
    let is_text = bytes.iter().fold(true, |is_text, byte| is_text & (b' '..=b'~').contains(byte));
    if !is_text || bytes.len() <= "(top)".len() {
        return out.write_all(Text(bytes.clone()).bound().as_bytes());
    }
    let mut written = 0;
    for at in memchr::memchr2_iter(b' ', b'\\', bytes) {
        let escape: &[u8] = match bytes[at] {
            b'\\' => b"\\\\",
            b' ' if at == 0 || at + 1 == bytes.len() || bytes[at - 1] == b' ' => b"\\x20",
            _ => continue,
        };
        out.write_all(&bytes[written..at])?;
        out.write_all(escape)?;
        written = at + 1;
    }
    out.write_all(&bytes[written..])
}

fn write_change(out: &mut impl Write, change: &Change) -> io::Result<()> {
    let (name, mut cell) = (name(change.kind), [b' '; NAME_WIDTH]);
    cell[..name.len()].copy_from_slice(name.as_bytes());
    out.write_all(&cell)?;
    if let Some(at) = change.commit_ts {
        write!(out, "  {}", at.0)?;
    }
    write_cell(out, &change.key)?;
    if let Some(value) = &change.value {
        write_cell(out, value)?;
    }
    if let Some(previous) = &change.previous {
        write!(out, "  was {}", Text(previous.clone()).bound())?;
    }
    writeln!(out)
}

pub fn write_rows(out: &mut impl Write, event: &Event) -> io::Result<()> {
    let (what, range) = match event {
        Event::Change(change) => return write_change(out, change),
        Event::Transaction(commit) => {
            let (at, start) = (commit.commit_ts.0, commit.start_ts.0);
            writeln!(out, "{:NAME_WIDTH$}  {at}  started at {start}", "transaction")?;
            return commit.changes.iter().try_for_each(|change| write_change(out, change));
        }
        Event::Resolved(at) => return writeln!(out, "{:NAME_WIDTH$}  {}", "resolved", at.0),
        Event::Synced => return writeln!(out, "synced"),
        Event::RangeDeleted(range) => ("delete-range", range),
        Event::Gap(range) => ("gap", range),
        _ => return Ok(()),
    };
    write!(out, "{what:NAME_WIDTH$}")?;
    write_cell(out, range.start())?;
    write_cell(out, &end_key(range))?;
    writeln!(out)
}

/// The timestamps of a transaction, or of a snapshot.
#[derive(Serialize)]
struct TimesView {
    start_ts: Option<u64>,
    start_ts_text: Option<String>,
    commit_ts: u64,
    commit_ts_text: String,
}

impl TimesView {
    fn new(start: Option<Timestamp>, commit: Timestamp) -> Self {
        TimesView {
            start_ts: start.map(|at| at.0),
            start_ts_text: start.map(|at| at.0.to_string()),
            commit_ts: commit.0,
            commit_ts_text: commit.0.to_string(),
        }
    }
}

#[derive(Serialize)]
struct ChangeView {
    event: &'static str,
    key: Text,
    value: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ts: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ts_text: Option<String>,
    #[serde(flatten)]
    times: Option<TimesView>,
}

impl From<&Change> for ChangeView {
    fn from(change: &Change) -> Self {
        ChangeView {
            event: name(change.kind),
            key: Text(change.key.clone()),
            value: change.value.clone().map(Text),
            previous: change.previous.clone().map(Text),
            expires_at: change.expires_at,
            expires_ts: change.expires_ts.map(|at| at.0),
            expires_ts_text: change.expires_ts.map(|at| at.0.to_string()),
            times: change.commit_ts.map(|commit| TimesView::new(change.start_ts, commit)),
        }
    }
}

#[derive(Serialize)]
struct TransactionView {
    event: &'static str,
    #[serde(flatten)]
    times: TimesView,
    changes: Vec<ChangeView>,
}

fn write_object(out: &mut impl Write, object: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, object)?;
    writeln!(out)
}

pub fn write_json(out: &mut impl Write, event: &Event) -> io::Result<()> {
    let of_range = |what: &str, range: &KeyRange| {
        let (from, to) = (Text(range.start().clone()), Text(end_key(range)));
        json!({ "event": what, "from": from, "to": to })
    };
    let object = match event {
        Event::Change(change) => return write_object(out, &ChangeView::from(change)),
        Event::Transaction(commit) => {
            let times = TimesView::new(Some(commit.start_ts), commit.commit_ts);
            let changes = commit.changes.iter().map(ChangeView::from).collect();
            return write_object(out, &TransactionView { event: "transaction", times, changes });
        }
        Event::Resolved(at) => {
            let text = at.0.to_string();
            json!({ "event": "resolved", "resolved_ts": at.0, "resolved_ts_text": text })
        }
        Event::RangeDeleted(range) => of_range("delete-range", range),
        Event::Gap(range) => of_range("gap", range),
        Event::Synced => json!({ "event": "synced" }),
        _ => return Ok(()),
    };
    write_object(out, &object)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_cell_is_what_other_commands_print(text in "[ \\\\\"a(~]{0,12}|[ -~]{0,40}|\\PC{0,8}") {
            let (bytes, mut out) = (Bytes::from(text), Vec::new());
            write_cell(&mut out, &bytes).expect("a vector takes all");
            prop_assert_eq!(out, format!("  {}", Text(bytes).bound()).into_bytes());
        }
    }
}
