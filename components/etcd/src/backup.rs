//! etcd's keys in backups and restores, for the crate `esker-backup`.
//!
//! A backup copies etcd's rows like any other transactional keys. [`rows_of`] and [`narrow`] select
//! the rows that a range of etcd's keys needs. A restore does not write rows. It reads the backup's
//! rows as [`Pages`] of pairs and leases, and sends them to the sequencer with a [`RestoreClient`].
//! That lets it merge them into a keyspace that is in use.

mod client;
mod pages;

use std::ops::Range;

use bytes::Bytes;
use esker_client::bulk::{Entry, Space, keyspace_range};
use esker_client::{ClientError, ErrorKind};
use esker_model::KeyRange;

pub use self::client::RestoreClient;
pub use self::pages::{Pages, RowSource, is_fenced};
use crate::concurrency::client::failure;
use crate::error::Error;
use crate::layout::{self, KEYSPACE_ID};
use crate::span::Span;

/// All rows, as transactional keys.
pub fn keyspace() -> KeyRange {
    keyspace_range(KEYSPACE_ID, Space::Txn)
}

/// The rows from which a range of etcd's keys can be restored, in ascending order.
pub fn rows_of(keys: &KeyRange) -> Vec<KeyRange> {
    if *keys == KeyRange::all() {
        return vec![keyspace()];
    }
    needed_rows(keys).into_iter().filter_map(key_range).collect()
}

/// Narrows a transactional entry for a backup of a range of etcd's keys. A journal record also
/// holds writes to other etcd keys, and those are removed.
///
/// # Errors
/// If a record cannot be read.
pub fn narrow(keys: &KeyRange, mut entry: Entry) -> Result<Entry, ClientError> {
    if let Some(commit) = layout::record_commit(&entry.key)
        && *keys != KeyRange::all()
        && let Some(content) = entry.value.take()
    {
        let record = layout::decode_record(&(entry.key.clone(), content), commit);
        let (needed, (_, mut writes)) = (needed_rows(keys), record.map_err(unreadable)?);
        writes.retain(|row, _| needed.iter().any(|rows| rows.contains(row)));
        entry.value = Some(layout::encode_record(&writes));
    }
    Ok(entry)
}

/// The leases, the keys' current versions, and the head with the journal.
fn needed_rows(keys: &KeyRange) -> [Range<Bytes>; 3] {
    [layout::lease_rows(), layout::pair_rows(&span_of(keys)), layout::head_and_record_rows()]
}

fn span_of(keys: &KeyRange) -> Span {
    Span { start: keys.start().clone(), end: keys.end().cloned() }
}

fn key_range(rows: Range<Bytes>) -> Option<KeyRange> {
    KeyRange::new(rows.start, Some(rows.end)).ok()
}

fn unreadable(error: Error) -> ClientError {
    match error {
        Error::Corrupt(what) => {
            failure(ErrorKind::Corruption, format!("in etcd's keyspace, {what}"))
        }
        newer_format => failure(ErrorKind::NewerFormat, newer_format.to_string()),
    }
}
