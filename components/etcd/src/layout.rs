//! The stored form of etcd's data: transactional keys, here called rows, of one reserved keyspace.
//!
//! | table | row | content |
//! |---|---|---|
//! | `a` | lease, key | nothing: the key is attached to the lease |
//! | `d` | | the spans that were restored: [`Restores`](crate::restores::Restores) |
//! | `e` | lease | a [`LeaseRecord`] |
//! | `h` | key, its `mod_revision` | a version that was overwritten or deleted, and when |
//! | `k` | key | the current version |
//! | `l` | revision, number | the [`LogEntry`]s of one batch, up to that revision |
//! | `m` | | the [`Head`] |
//! | `n` | a commit's number, inverted | a record of the journal: the rows of one batch |
//!
//! The log only refers to versions, so outside the journal each value is stored once. Row contents
//! are protobuf messages, and the head holds the format version.

use std::ops::Range;

use bytes::Bytes;
use esker_common::text::display_key;
use esker_model::memcomparable;
use prost::Message;

use crate::error::{Error, Result};
use crate::proto::mvccpb::KeyValue;
use crate::span::Span;
use crate::storage::Writes;

/// The keyspace that holds etcd's data. Placement neither lists it nor gives out its id.
pub const KEYSPACE_ID: u32 = 0xff_fffd;

/// The maximum size of a key. Its memcomparable form, a revision and the prefix must fit into an
/// Esker key.
pub const MAX_KEY_BYTES: usize = 7 << 10;

/// The format that a claim writes. Format 1 differs only in having no journal.
pub const FORMAT: u32 = 2;

const ATTACHMENTS: u8 = b'a';
const RESTORES: u8 = b'd';
const LEASES: u8 = b'e';
const HISTORY: u8 = b'h';
const PAIRS: u8 = b'k';
const LOG: u8 = b'l';
const HEAD: u8 = b'm';
const JOURNAL: u8 = b'n';

/// The keyspace's four bytes, and the table.
const PREFIX_BYTES: usize = 5;
const NUMBER_BYTES: usize = 8;

/// A row's key and content.
pub type Row = (Bytes, Bytes);

/// The state of the whole store. Every batch writes it, directly or in its record.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Head {
    #[prost(uint32, tag = "1")]
    pub format: u32,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The oldest revision that can be read.
    #[prost(sint64, tag = "3")]
    pub compacted: i64,
    /// The size of the largest row that was ever written. It bounds the size of a read of many rows.
    #[prost(uint64, tag = "4")]
    pub max_row_bytes: u64,
    /// The cluster whose sequencer wrote the head. After a restore by release 0.2.0, it is another
    /// cluster.
    #[prost(fixed64, tag = "5")]
    pub cluster: u64,
    /// The number of batches that were committed.
    #[prost(uint64, tag = "6")]
    pub commits: u64,
    /// The number of sequencers that have claimed the keyspace.
    #[prost(uint64, tag = "7")]
    pub claims: u64,
}

impl Head {
    /// The head of a store that was never written.
    pub const EMPTY: Head = Head {
        format: FORMAT,
        revision: 1,
        compacted: -1,
        max_row_bytes: 0,
        cluster: 0,
        commits: 0,
        claims: 0,
    };

    /// This head, with the fields that a claim sets taken from `other`.
    pub fn with_claim_of(self, other: Head) -> Head {
        Head { format: other.format, cluster: other.cluster, claims: other.claims, ..self }
    }

    pub fn content(&self) -> Option<Bytes> {
        Some(self.encode_to_vec().into())
    }

    pub fn read(row: &Row) -> Result<Head> {
        let head: Head = decode(row)?;
        let is_valid = head.revision > 0 && head.compacted <= head.revision;
        match head.format {
            1..=FORMAT if is_valid && i64::try_from(head.commits).is_ok() => Ok(head),
            0..=FORMAT => Err(unreadable(&row.0)),
            format => Err(Error::Precondition(format!(
                "etcd's keyspace has format {format}, and this release reads {FORMAT}: run a later release"
            ))),
        }
    }
}

/// A version without its key.
#[derive(Message)]
struct Version {
    #[prost(int64, tag = "1")]
    create_revision: i64,
    #[prost(int64, tag = "2")]
    mod_revision: i64,
    #[prost(int64, tag = "3")]
    version: i64,
    #[prost(int64, tag = "4")]
    lease: i64,
    /// The revision that overwrote or deleted it.
    #[prost(int64, optional, tag = "5")]
    superseded: Option<i64>,
    #[prost(bytes = "bytes", tag = "6")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct LeaseRecord {
    /// In seconds.
    #[prost(int64, tag = "1")]
    pub ttl: i64,
    /// The expiry time, in the milliseconds of timestamps. It is `None` while the lease is being
    /// renewed.
    #[prost(uint64, optional, tag = "2")]
    pub deadline_ms: Option<u64>,
    /// The key prefix to which the granting caller was confined.
    #[prost(bytes = "bytes", tag = "3")]
    pub owner: Bytes,
    /// Whether the lease's revocation has begun, but has not deleted all its keys yet.
    #[prost(bool, tag = "4")]
    pub is_revoked: bool,
}

/// One change of one key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LogEntry {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(bool, tag = "3")]
    pub is_delete: bool,
    /// The `mod_revision` of the version that it supersedes.
    #[prost(int64, optional, tag = "4")]
    pub previous: Option<i64>,
    /// The size of its event in memory.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
}

#[derive(Message)]
pub struct LogRecord {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<LogEntry>,
}

#[derive(Message)]
struct JournalRecord {
    #[prost(message, repeated, tag = "1")]
    writes: Vec<JournalWrite>,
}

#[derive(Clone, PartialEq, Message)]
struct JournalWrite {
    /// The row's key, without the keyspace prefix.
    #[prost(bytes = "bytes", tag = "1")]
    row: Bytes,
    /// `None` deletes the row.
    #[prost(bytes = "bytes", optional, tag = "2")]
    content: Option<Bytes>,
}

fn keyspace(id: u32) -> [u8; 4] {
    let [_, high, middle, low] = id.to_be_bytes();
    [b'x', high, middle, low]
}

/// The keyspace's start and end, in the form of region boundaries.
pub fn region_bounds() -> [Bytes; 2] {
    [KEYSPACE_ID, KEYSPACE_ID + 1].map(|id| memcomparable::encode(&keyspace(id)))
}

fn row(table: u8, first: &[u8], second: &[u8]) -> Bytes {
    [&keyspace(KEYSPACE_ID)[..], &[table][..], first, second].concat().into()
}

fn table_end(table: u8) -> Bytes {
    row(table + 1, b"", b"")
}

/// Shortens `bound` to a length that the stores accept. The result separates all stored keys as
/// `bound` does.
pub fn shortened(bound: &[u8]) -> &[u8] {
    &bound[..bound.len().min(MAX_KEY_BYTES + 1)]
}

fn unreadable(row: &[u8]) -> Error {
    Error::Corrupt(format!("the row {} cannot be read", display_key(row)))
}

pub fn decode<M: Message + Default>((key, content): &Row) -> Result<M> {
    M::decode(content.clone()).map_err(|_| unreadable(key))
}

pub fn head_row() -> Bytes {
    row(HEAD, b"", b"")
}

pub fn restores_row() -> Bytes {
    row(RESTORES, b"", b"")
}

pub fn pair_row(key: &[u8]) -> Bytes {
    row(PAIRS, shortened(key), b"")
}

pub fn pair_rows(span: &Span) -> Range<Bytes> {
    pair_row(&span.start)..span.end.as_deref().map_or_else(|| table_end(PAIRS), pair_row)
}

/// The key in a row of current versions.
pub fn pair_key(row: &[u8]) -> &[u8] {
    &row[PREFIX_BYTES..]
}

pub fn version_row(key: &[u8], mod_revision: i64) -> Bytes {
    row(HISTORY, &memcomparable::encode(shortened(key)), &mod_revision.to_be_bytes())
}

pub fn version_rows(span: &Span) -> Range<Bytes> {
    let end = span.end.as_deref().map_or_else(|| table_end(HISTORY), |end| version_row(end, 0));
    version_row(&span.start, 0)..end
}

/// The key in a row of the history.
pub fn version_key(row: &[u8]) -> Result<Vec<u8>> {
    let encoded = row.get(PREFIX_BYTES..row.len().saturating_sub(NUMBER_BYTES));
    encoded.and_then(memcomparable::decode).ok_or_else(|| unreadable(row))
}

pub fn encode_version(pair: &KeyValue, superseded: Option<i64>) -> Bytes {
    let KeyValue { create_revision, mod_revision, version, lease, .. } = *pair;
    let value = pair.value.clone();
    Version { create_revision, mod_revision, version, lease, superseded, value }
        .encode_to_vec()
        .into()
}

/// Decodes a version of `key`, and the revision that superseded it. The bytes are copied, so that a
/// retained pair does not keep a store's whole response in memory.
pub fn decode_version(key: &[u8], row: &Row) -> Result<(KeyValue, Option<i64>)> {
    let Version { create_revision, mod_revision, version, lease, superseded, value } = decode(row)?;
    let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(&value));
    Ok((KeyValue { key, create_revision, mod_revision, version, value, lease }, superseded))
}

pub fn decode_pair(row: &Row) -> Result<KeyValue> {
    Ok(decode_version(pair_key(&row.0), row)?.0)
}

/// The row of a batch's `number`th log record, whose last entry has this revision.
pub fn log_row(last: i64, number: u32) -> Bytes {
    row(LOG, &last.to_be_bytes(), &number.to_be_bytes())
}

/// The log records that have entries from a revision on.
pub fn log_rows(from: i64) -> Range<Bytes> {
    log_row(from.max(0), 0)..table_end(LOG)
}

/// The row of a commit's journal record. The latest record sorts next to the head, so that a split
/// leaves both in one region.
pub fn record_row(commit: u64) -> Bytes {
    row(JOURNAL, &(!commit).to_be_bytes(), b"")
}

/// The records that follow this commit.
pub fn record_rows(commit: u64) -> Range<Bytes> {
    row(JOURNAL, b"", b"")..record_row(commit)
}

/// The head and all records.
pub fn head_and_record_rows() -> Range<Bytes> {
    head_row()..table_end(JOURNAL)
}

/// The commit whose record has this key. `None` for any other transactional key.
pub fn record_commit(key: &[u8]) -> Option<u64> {
    let number = key.strip_prefix(&keyspace(KEYSPACE_ID))?.strip_prefix(&[JOURNAL])?;
    Some(!u64::from_be_bytes(number.try_into().ok()?))
}

pub fn encode_record(writes: &Writes) -> Bytes {
    let writes = writes.iter().map(|(row, content)| JournalWrite {
        row: row.slice(PREFIX_BYTES - 1..),
        content: content.clone(),
    });
    JournalRecord { writes: writes.collect() }.encode_to_vec().into()
}

/// Decodes the head and the rows of a journal record, and checks that it belongs to `commit`.
pub fn decode_record(record: &Row, commit: u64) -> Result<(Head, Writes)> {
    let writes = decode::<JournalRecord>(record)?.writes.into_iter().map(|write| {
        let (table, rest) = write.row.split_first()?;
        Some((row(*table, rest, b""), write.content))
    });
    let writes = writes.collect::<Option<Writes>>().unwrap_or_default();
    let head = match writes.last_key_value() {
        Some((last, Some(head))) if *last == head_row() => Head::read(&(head_row(), head.clone()))?,
        _ => return Err(unreadable(&record.0)),
    };
    if record.0 != record_row(commit) || head.commits != commit {
        return Err(unreadable(&record_row(commit)));
    }
    Ok((head, writes))
}

pub fn lease_row(lease: i64) -> Bytes {
    row(LEASES, &lease.to_be_bytes(), b"")
}

pub fn lease_rows() -> Range<Bytes> {
    row(LEASES, b"", b"")..table_end(LEASES)
}

pub fn lease_id(row: &[u8]) -> Result<i64> {
    row[PREFIX_BYTES..].try_into().map(i64::from_be_bytes).map_err(|_| unreadable(row))
}

pub fn attachment_row(lease: i64, key: &[u8]) -> Bytes {
    row(ATTACHMENTS, &lease.to_be_bytes(), key)
}

pub fn attachment_rows(lease: i64) -> Range<Bytes> {
    let Span { start, end } = Span::prefix(&attachment_row(lease, b""));
    start..end.expect("the keyspace's first byte is not the highest")
}

/// The attachments of a lease to the keys of a span, whose bounds are [`shortened`].
pub fn attachment_rows_within(lease: i64, span: &Span) -> Range<Bytes> {
    let end = span.end.as_deref().map(|end| attachment_row(lease, end));
    attachment_row(lease, &span.start)..end.unwrap_or_else(|| attachment_rows(lease).end)
}

/// The key in a row of [`attachment_rows`].
pub fn attachment_key(row: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&row[PREFIX_BYTES + NUMBER_BYTES..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_and_bound_fits_into_a_key_of_the_stores() {
        let long = vec![0xff; 1 << 20];
        let rows =
            [version_row(&long, 1), pair_row(&long), attachment_row(1, &long[..MAX_KEY_BYTES])];
        assert!(rows.iter().all(|row| row.len() < esker_model::limits::MAX_KEY_BYTES));
    }

    #[test]
    fn a_later_format_is_refused_and_so_is_a_corrupt_head() {
        let read = |content: Vec<u8>| Head::read(&(head_row(), content.into()));
        assert_eq!(read(Head::EMPTY.encode_to_vec()), Ok(Head::EMPTY));
        assert!(read(Head { format: 1, ..Head::EMPTY }.encode_to_vec()).is_ok());
        let later = read(Head { format: FORMAT + 1, ..Head::EMPTY }.encode_to_vec());
        assert!(later.unwrap_err().to_string().contains("run a later release"));
        for corrupt in [vec![], vec![0xff; 9], Head { revision: 0, ..Head::EMPTY }.encode_to_vec()]
        {
            assert!(matches!(read(corrupt), Err(Error::Corrupt(_))));
        }
    }
}
