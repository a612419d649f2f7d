//! The export of a range. Chunks flow in from the stores in the order of their keys, and the lines
//! of one are written while the next is read.

use std::io::Write;

use bytes::Bytes;
use esker_client::bulk::{BulkClient, BulkError, Entry, Family, Versions};
use esker_client::{KvClient, TxnClient};
use esker_model::{KeyRange, Timestamp};
use esker_rpc::ownership::{Owner, Ownership, id_of_key};
use serde::Serialize;
use tokio::sync::mpsc;

use super::field::Encoding;
use super::milestones::Milestones;
use super::scope::Scope;
use super::write::Style;
use super::{Format, Row, joined};
use crate::{Error, ErrorKind, Progress, RateLimit, Result};

/// The chunks, of about 1 MiB, that wait to be written.
const MAX_QUEUED_CHUNKS: usize = 2;

/// How often in a row a region's view may be lost before it has given a pair.
const MAX_LOST_VIEWS: u32 = 5;

/// What [`export`] reads, and how it writes. The default is all raw keys outside keyspaces, as JSON Lines.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExportOptions {
    /// Whether the keys are transactional.
    pub txn: bool,
    /// The name of the keyspace to read.
    pub keyspace: Option<String>,
    /// The first key.
    pub from: Bytes,
    /// Where the range ends, exclusive. Empty for no end.
    pub to: Bytes,
    /// The timestamp at which transactional keys are read, in place of the present.
    pub at: Option<Timestamp>,
    /// JSON Lines or CSV.
    pub format: Format,
    /// What separates the cells of CSV in place of a comma: `;`, `|` or a tab.
    pub delimiter: Option<u8>,
    /// The encoding of keys. Text is escaped in CSV, and in JSON it is replaced by base64 if it is not
    /// UTF-8.
    pub key_encoding: Encoding,
    /// The encoding of values, which is applied as that of keys is.
    pub value_encoding: Encoding,
    /// The limit on reading.
    pub rate_limit: RateLimit,
    /// The handle through which the export reports its progress.
    pub progress: Progress,
}

/// What an export wrote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Exported {
    /// The pairs.
    pub pairs: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
    /// The raw pairs that were left out because they are not in the default column family.
    pub other_families: u64,
    /// The internal records of etcd's API that were left out.
    pub etcd_records: u64,
    /// The pairs that were left out because they belong to keyspaces, and the export names none.
    pub keyspace_pairs: u64,
    /// The timestamp at which transactional keys were read.
    #[serde(skip)]
    pub at: Option<Timestamp>,
}

/// Writes the pairs of a range to `output` in the order of their keys, on a thread that may block.
///
/// Transactional keys are one snapshot. Of raw keys, each region is read at a different moment. Both
/// keep their expiry.
///
/// # Errors
/// After an error `output` holds only a part of the range.
pub async fn export(
    client: &KvClient,
    output: impl Write + Send + 'static,
    options: &ExportOptions,
) -> Result<Exported> {
    if options.at.is_some() && !options.txn {
        return Err(Error::invalid("raw keys have no versions, and cannot be read at a timestamp"));
    }
    let (scope, ownership) = Scope::open(client, options.txn, options.keyspace.as_deref()).await?;
    let range = scope.bulk_range(&options.from, &options.to)?;
    let bounds = scope.prefixed_bounds(&options.from, &options.to)?;
    let style = Style {
        format: options.format,
        delimiter: options.delimiter.unwrap_or(b','),
        key_encoding: options.key_encoding,
        value_encoding: options.value_encoding,
        has_expiry: !options.txn,
    };
    let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let writer = tokio::task::spawn_blocking(move || write_chunks(output, style, chunks));
    let milestones =
        Milestones::begin("exporting", client.placement(), scope, bounds, &options.progress).await;
    let bulk = BulkClient::new(TxnClient::new(client.clone()));
    let mut reader =
        Reader { bulk, scope, ownership, options, sender, milestones, counts: Exported::default() };
    let read =
        if options.txn { reader.read_txn(range).await } else { reader.read_raw(range).await };
    let Reader { counts, sender, .. } = reader;
    drop(sender);
    // Report the writer's error first, because it is the reason why the reader stopped.
    joined(writer.await).and(read).map(|()| counts)
}

fn write_chunks(
    mut output: impl Write,
    mut style: Style,
    mut chunks: mpsc::Receiver<Vec<Row>>,
) -> Result<()> {
    let failed = |error: std::io::Error| Error::io("write the export", &error);
    // Write the header only with the first rows. A header alone, left by an export that fails at once,
    // would look like an empty range.
    let mut header = Some(style.header()?);
    while let Some(rows) = chunks.blocking_recv() {
        // Most transactional keys never expire, so their table has that column only if it needs it.
        if header.is_some() && rows.iter().any(|row| row.expires_at_s.is_some()) {
            style.has_expiry = true;
            header = Some(style.header()?);
        }
        output.write_all(&header.take().unwrap_or_default()).map_err(failed)?;
        output.write_all(&style.lines(&rows)?).map_err(failed)?;
    }
    output.flush().map_err(failed)
}

struct Reader<'a> {
    bulk: BulkClient,
    scope: Scope,
    ownership: Ownership,
    options: &'a ExportOptions,
    sender: mpsc::Sender<Vec<Row>>,
    milestones: Milestones,
    counts: Exported,
}

impl Reader<'_> {
    async fn read_txn(&mut self, range: KeyRange) -> Result<()> {
        let now = self.bulk.txn().timestamp().await?;
        let at = self.options.at.unwrap_or(now);
        if at > now {
            return Err(Error::invalid(format!("the timestamp {} is in the future", at.0)));
        }
        self.counts.at = Some(at);
        // The snapshot holds garbage collection back, so that the timestamp stays readable.
        let _hold = self.bulk.txn().snapshot(at);
        let mut chunks = self.bulk.export_txn(range, Versions::At(at));
        while let Some(entries) = chunks.next().await? {
            self.send(entries).await?;
        }
        self.send(Vec::new()).await
    }

    async fn read_raw(&mut self, range: KeyRange) -> Result<()> {
        let (mut left, mut lost_views) = (Some(range), 0);
        while let Some(range) = left.take() {
            let mut view = self.bulk.raw_view(range.clone()).await?;
            let mut last_key = None;
            left = loop {
                match view.next().await {
                    Ok(None) => {
                        lost_views = 0;
                        break view.remainder();
                    }
                    Ok(Some((Family::Default, entries))) => {
                        if let Some(last) = entries.last() {
                            (last_key, lost_views) = (Some(last.key.clone()), 0);
                        }
                        self.send(entries).await?;
                    }
                    Ok(Some((_, entries))) => self.counts.other_families += entries.len() as u64,
                    // Lines cannot be taken back, so the next view begins after them.
                    Err(BulkError::ViewLost { .. }) if lost_views < MAX_LOST_VIEWS => {
                        lost_views += 1;
                        let Some(last) = last_key else { break Some(range) };
                        let start = [&last[..], &[0]].concat().into();
                        break KeyRange::new(start, range.end().cloned()).ok();
                    }
                    Err(error) => return Err(error.into()),
                }
            };
        }
        self.send(Vec::new()).await
    }

    /// Leaves out the rows of other owners. Their ids would stand for other keyspaces in another cluster.
    async fn drop_foreign(&mut self, rows: &mut Vec<Row>) -> Result<()> {
        let (scope, keys) = (self.scope, self.scope.space().keys());
        let may_have_new_owner = |row: &Row| {
            id_of_key(keys, &row.key).is_some()
                && scope.other_owner(&self.ownership, &row.key).is_none()
        };
        // A keyspace may have been created and written to since the export began.
        if scope.keyspace.is_none() && rows.iter().any(may_have_new_owner) {
            self.ownership = self.bulk.ownership().await?;
        }
        rows.retain(|row| {
            match scope.other_owner(&self.ownership, &row.key) {
                Some(Owner::Etcd) => self.counts.etcd_records += 1,
                Some(Owner::Keyspace(_)) => self.counts.keyspace_pairs += 1,
                None => return true,
            }
            false
        });
        Ok(())
    }

    async fn send(&mut self, entries: Vec<Entry>) -> Result<()> {
        let scope = self.scope;
        let row = |entry: Entry| {
            let expires_at_s = crate::scan::expiry_s(&entry);
            let key = scope.client_key(entry.key)?;
            Some(Row { key, value: entry.value?, expires_at_s })
        };
        let mut rows: Vec<Row> = entries.into_iter().filter_map(row).collect();
        self.drop_foreign(&mut rows).await?;
        let (pairs, bytes): (u64, u64) = (rows.len() as u64, rows.iter().map(Row::bytes).sum());
        if let Some(last) = rows.last() {
            self.milestones.reach(&last.key);
        }
        self.counts.pairs += pairs;
        self.counts.bytes += bytes;
        self.options.progress.add(pairs, bytes);
        self.options.rate_limit.acquire(bytes).await;
        let sent = self.sender.send(rows).await;
        sent.map_err(|_| Error::new(ErrorKind::Closed, "the export's output is closed"))
    }
}
