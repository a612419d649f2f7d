//! The stored log: which keys changed at which revision. Watches read it when they are behind the
//! events in memory, and compaction uses it to find the versions to delete.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use esker_common::text::display_key;
use prost::Message as _;

use crate::error::{Error, Result};
use crate::layout::{self, LogEntry, LogRecord, Row};
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};
use crate::storage::Scan;
use crate::view::{Rows, View};

/// A record is closed when its entries have this size.
const RECORD_BYTES: usize = 32 << 10;

/// The memory of a pair, apart from its key and value.
const PAIR_OVERHEAD_BYTES: usize = 192;

pub fn pair_bytes(pair: &KeyValue) -> usize {
    pair.key.len() + pair.value.len() + PAIR_OVERHEAD_BYTES
}

/// One change of one key, in memory.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The new version. For a deletion, only the key and `mod_revision` are set.
    pub pair: KeyValue,
    pub previous: Option<KeyValue>,
}

impl Change {
    pub fn deletion(key: Bytes, revision: i64, previous: Option<KeyValue>) -> Change {
        Change { pair: KeyValue { key, mod_revision: revision, ..KeyValue::default() }, previous }
    }

    pub fn revision(&self) -> i64 {
        self.pair.mod_revision
    }

    pub fn is_delete(&self) -> bool {
        self.pair.version == 0
    }

    /// The change in the number of keys.
    pub fn growth(&self) -> i64 {
        i64::from(!self.is_delete()) - i64::from(self.previous.is_some())
    }

    pub fn bytes(&self) -> usize {
        pair_bytes(&self.pair) + self.previous.as_ref().map_or(0, pair_bytes)
    }

    pub fn event(&self, with_previous: bool) -> Event {
        let kind = if self.is_delete() { EventType::Delete } else { EventType::Put };
        let prev_kv = self.previous.as_ref().filter(|_| with_previous).cloned();
        Event { r#type: kind.into(), kv: Some(self.pair.clone()), prev_kv }
    }
}

impl LogEntry {
    /// The change in the number of keys, like [`Change::growth`].
    pub fn growth(&self) -> i64 {
        i64::from(!self.is_delete) - i64::from(self.previous.is_some())
    }
}

/// The rows that record the changes of one batch.
pub fn records(changes: &[Arc<Change>]) -> Vec<Row> {
    let (mut rows, mut record, mut bytes) = (Vec::new(), LogRecord::default(), 0);
    for (index, change) in changes.iter().enumerate() {
        let entry = LogEntry {
            revision: change.revision(),
            key: change.pair.key.clone(),
            is_delete: change.is_delete(),
            previous: change.previous.as_ref().map(|previous| previous.mod_revision),
            bytes: change.bytes() as u64,
        };
        bytes += entry.encoded_len();
        record.entries.push(entry);
        if bytes >= RECORD_BYTES || index + 1 == changes.len() {
            let row = layout::log_row(change.revision(), rows.len() as u32);
            rows.push((row, std::mem::take(&mut record).encode_to_vec().into()));
            bytes = 0;
        }
    }
    rows
}

/// A cursor over the entries from one revision on.
pub struct Entries<'a> {
    rows: Rows<'a>,
    from: i64,
    read: VecDeque<LogEntry>,
}

impl<'a> Entries<'a> {
    pub fn new(view: &'a View, from: i64) -> Entries<'a> {
        let rows = view.rows(layout::log_rows(from), Scan::Ascending, 16);
        Entries { rows, from, read: VecDeque::new() }
    }

    pub async fn next(&mut self) -> Result<Option<LogEntry>> {
        while self.read.is_empty() {
            let Some(row) = self.rows.next().await? else { break };
            let record: LogRecord = layout::decode(&row)?;
            let from = self.from;
            self.read.extend(record.entries.into_iter().filter(|entry| entry.revision >= from));
        }
        Ok(self.read.pop_front())
    }
}

/// Loads the changes that `entries` refer to. None of them may be older than the view's compaction.
pub async fn load(view: &View, entries: &[LogEntry]) -> Result<Vec<Arc<Change>>> {
    let version_rows = |entry: &LogEntry| {
        let own = (!entry.is_delete).then_some(entry.revision);
        [own, entry.previous].map(|revision| Some(layout::version_row(&entry.key, revision?)))
    };
    let rows: Vec<Bytes> = entries.iter().flat_map(version_rows).flatten().collect();
    let mut found = view.stored(&rows).await?;
    // A version that is not in the history is still current.
    let is_current = |entry: &&LogEntry| {
        !entry.is_delete && !found.contains_key(&layout::version_row(&entry.key, entry.revision))
    };
    let rows: Vec<Bytes> =
        entries.iter().filter(is_current).map(|entry| layout::pair_row(&entry.key)).collect();
    found.extend(view.stored(&rows).await?);

    let version = |key: &[u8], revision: i64| -> Result<KeyValue> {
        let row = found.get_key_value(&layout::version_row(key, revision));
        let row = row.or_else(|| found.get_key_value(&layout::pair_row(key)));
        let row = row.map(|(row, content)| (row.clone(), content.clone()));
        match row.map(|row| layout::decode_version(key, &row)).transpose()? {
            Some((pair, _)) if pair.mod_revision == revision => Ok(pair),
            _ => Err(Error::Corrupt(format!(
                "revision {revision} of {} is missing",
                display_key(key)
            ))),
        }
    };
    let change = |entry: &LogEntry| -> Result<Arc<Change>> {
        let previous = entry.previous.map(|revision| version(&entry.key, revision)).transpose()?;
        Ok(Arc::new(if entry.is_delete {
            Change::deletion(Bytes::copy_from_slice(&entry.key), entry.revision, previous)
        } else {
            Change { pair: version(&entry.key, entry.revision)?, previous }
        }))
    };
    entries.iter().map(change).collect()
}
