//! The import of files. All inputs are read and sorted, regions are made for them, and then the last
//! row of each key is written.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use esker_client::KvClient;
use esker_client::placement::ClusterClock;
use esker_model::Timestamp;
use esker_rpc::ownership::Ownership;
use serde::Serialize;
use tokio::sync::mpsc;

use super::ingest::{BATCH_BYTES, Ingester, REGION_BYTES, ROW_OVERHEAD_BYTES};
use super::read::{Input, ReadOptions, Rules};
use super::scope::Scope;
use super::sort::{MAX_BUFFER_BYTES, Sample, Sorted, Sorter};
use super::{Row, blocking, joined, with_outcome};
use crate::{Error, ErrorKind, Progress, RateLimit, Result};

/// What [`import`] reads, and where it writes. The default writes raw keys outside of any keyspace.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ImportOptions {
    /// Whether the keys are transactional.
    pub txn: bool,
    /// The name of the keyspace to write into. It must exist.
    pub keyspace: Option<String>,
    /// How the inputs are read.
    pub read: ReadOptions,
    /// Where the pairs are sorted, in place of the system's temporary directory. It needs space
    /// for all of them.
    pub temp_dir: Option<PathBuf>,
    /// The limit on writing.
    pub rate_limit: RateLimit,
    /// The handle through which the import reports its progress.
    pub progress: Progress,
}

/// What an import did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Imported {
    /// The pairs that were written.
    pub pairs: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
    /// The rows that a later row of the same key replaced.
    pub duplicates: u64,
    /// The pairs that were left out because they had expired.
    pub expired: u64,
    /// The timestamp at which the transactional keys of another cluster were read.
    #[serde(skip)]
    pub source_ts: Option<Timestamp>,
    /// Notes about what was assumed about the inputs, or left out of them.
    pub notes: Vec<String>,
}

/// Writes the pairs of `inputs`, in place of any values that their keys have.
///
/// The writes are not atomic: clients see the pairs arrive.
///
/// # Errors
/// An error about an input names it and its line, and then nothing was written. Any other error
/// says up to which key the pairs were written. The same import may be run again.
pub async fn import(
    client: &KvClient,
    inputs: Vec<Input>,
    options: &ImportOptions,
) -> Result<Imported> {
    let (scope, ownership) = Scope::open(client, options.txn, options.keyspace.as_deref()).await?;
    let clock = client.placement().calls().clock().await?;
    let Staged { sorted, split_keys, rows, bytes, notes } =
        stage(inputs, options, ownership, clock).await?;
    let mut ingester = Ingester::new(client, scope, clock, &options.rate_limit, &options.progress);
    // Hold merges back, or the new regions, which are still empty, could be merged again.
    let mut hold = None;
    if let (Some(first), Some(last)) = (split_keys.first(), split_keys.last()) {
        options.progress.begin("splitting", None);
        let range = scope.bulk_range(first, &[&last[..], &[0]].concat().into())?;
        hold = ingester.bulk.hold_merges(vec![(scope.space(), range)]).await.ok();
        ingester.split_at(split_keys).await;
    }
    options.progress.begin("writing", Some(bytes));
    let (sender, mut batches) = mpsc::channel(1);
    let directory = temp_dir(options);
    let merger = tokio::task::spawn_blocking(move || {
        merge(sorted, |batch| sender.blocking_send(batch).is_ok())
            .map_err(|error| unsorted(&directory, &error))
    });
    let pushed = async {
        while let Some(batch) = batches.recv().await {
            let bytes = batch.iter().map(Row::bytes).sum();
            ingester.push(batch).await?;
            options.progress.advance(bytes);
        }
        joined(merger.await)
    };
    let pushed = pushed.await;
    let written = ingester.finish(pushed, |_| "the import can be repeated".to_owned()).await?;
    drop(hold);
    Ok(Imported { duplicates: rows - written.pairs - written.expired, notes, ..written })
}

/// Reads `inputs` as [`import`] does, and returns what it would write. Needs no cluster.
///
/// # Errors
/// The errors of [`import`] about its inputs.
pub async fn check(inputs: Vec<Input>, options: &ImportOptions) -> Result<Imported> {
    let clock = ClusterClock::local();
    let Staged { sorted, rows, notes, .. } =
        stage(inputs, options, Ownership::default(), clock).await?;
    let (directory, now_s) = (temp_dir(options), clock.now_s());
    blocking(move || {
        let mut counts = Imported { notes, ..Imported::default() };
        let count = |batch: Vec<Row>| {
            for row in batch {
                if row.expires_at_s.is_some_and(|expiry| expiry <= now_s) {
                    counts.expired += 1;
                } else {
                    counts.pairs += 1;
                    counts.bytes += row.bytes();
                }
            }
            true
        };
        merge(sorted, count).map_err(|error| unsorted(&directory, &error))?;
        Ok(Imported { duplicates: rows - counts.pairs - counts.expired, ..counts })
    })
    .await
}

/// The inputs, read and sorted.
struct Staged {
    sorted: Sorted,
    split_keys: Vec<Bytes>,
    rows: u64,
    bytes: u64,
    notes: Vec<String>,
}

async fn stage(
    inputs: Vec<Input>,
    options: &ImportOptions,
    ownership: Ownership,
    clock: ClusterClock,
) -> Result<Staged> {
    let options = options.clone();
    // The thread ends soon after this future is dropped.
    let caller = Arc::new(());
    let is_awaited = Arc::downgrade(&caller);
    let staged = blocking(move || {
        read_and_sort(inputs, &options, &ownership, clock, || is_awaited.strong_count() > 0)
    });
    staged.await.map_err(|error| with_outcome(&error, "nothing was written"))
}

fn read_and_sort(
    inputs: Vec<Input>,
    options: &ImportOptions,
    ownership: &Ownership,
    clock: ClusterClock,
    is_awaited: impl Fn() -> bool,
) -> Result<Staged> {
    let (directory, progress) = (temp_dir(options), &options.progress);
    let sizes = inputs.iter().map(Input::size).collect::<Result<Vec<_>>>()?;
    progress.begin("reading", sizes.into_iter().sum());
    let has_keyspace = options.keyspace.is_some();
    // A time to live counts from the next whole second.
    let rules = Rules { ownership, is_txn: options.txn, has_keyspace, now_s: clock.now_s() + 1 };
    let mut sorter = Sorter::new(directory.clone(), MAX_BUFFER_BYTES);
    let (mut sample, mut notes, mut rows, mut bytes) = (Sample::new(), Vec::new(), 0, 0);
    for input in inputs {
        notes.extend(input.read(&options.read, rules, progress, |row| {
            if !is_awaited() {
                return Err(Error::new(ErrorKind::Closed, "the import was cancelled"));
            }
            rows += 1;
            bytes += row.bytes();
            progress.add(1, row.bytes());
            sample.push(&row);
            sorter.push(&row).map_err(|error| unsorted(&directory, &error))
        })?);
    }
    let sorted = sorter.finish().map_err(|error| unsorted(&directory, &error))?;
    Ok(Staged { sorted, split_keys: sample.split_keys(REGION_BYTES), rows, bytes, notes })
}

/// Passes the rows to `receive` in batches, until it returns `false`.
fn merge(mut sorted: Sorted, mut receive: impl FnMut(Vec<Row>) -> bool) -> io::Result<()> {
    loop {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(row) = sorted.pop()?
        {
            bytes += row.bytes() + ROW_OVERHEAD_BYTES;
            batch.push(row);
        }
        if batch.is_empty() || !receive(batch) {
            return Ok(());
        }
    }
}

fn temp_dir(options: &ImportOptions) -> PathBuf {
    options.temp_dir.clone().unwrap_or_else(std::env::temp_dir)
}

fn unsorted(directory: &Path, error: &io::Error) -> Error {
    let error = Error::io(format_args!("sort the pairs in {}", directory.display()), error);
    with_outcome(&error, "name a directory with space for all of them with --temp-dir")
}
