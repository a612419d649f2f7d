//! The writing half of every import. Batches of ascending rows flow in, and bulk requests flow out,
//! one batch after another. After a failure it knows up to which key everything was written.

use bytes::Bytes;
use esker_client::bulk::{BulkClient, Entry, KeyModes};
use esker_client::placement::ClusterClock;
use esker_client::{KvClient, TxnClient};
use esker_common::text::Printable;
use esker_rpc::feed::Keys;
use esker_rpc::ownership::Ownership;
use tokio::task::JoinHandle;

use super::import::Imported;
use super::scope::Scope;
use super::{Row, joined, with_outcome};
use crate::{Error, Progress, RateLimit, Result};

/// The size at which a batch is full, with [`ROW_OVERHEAD_BYTES`] for each row.
pub(super) const BATCH_BYTES: u64 = 2 << 20;
pub(super) const ROW_OVERHEAD_BYTES: u64 = 64;

/// The amount of data for which a region is created in advance: two thirds of the default region size.
pub(super) const REGION_BYTES: u64 = 64 << 20;

struct Batch {
    task: JoinHandle<Result<()>>,
    last_key: Bytes,
    pairs: u64,
    bytes: u64,
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) struct Ingester {
    pub bulk: BulkClient,
    scope: Scope,
    clock: ClusterClock,
    rate_limit: RateLimit,
    progress: Progress,
    /// The one batch in flight. There is only one, so that the stores apply the rows in order.
    in_flight: Option<Batch>,
    has_sent: bool,
    /// Every row up to this key is written.
    written_up_to: Option<Bytes>,
    counts: Imported,
}

impl Ingester {
    pub fn new(
        client: &KvClient,
        scope: Scope,
        clock: ClusterClock,
        rate: &RateLimit,
        progress: &Progress,
    ) -> Self {
        let bulk = BulkClient::new(TxnClient::new(client.clone()));
        Ingester {
            bulk: scope.keyspace.into_iter().fold(bulk, BulkClient::in_keyspace),
            scope,
            clock,
            rate_limit: rate.clone(),
            progress: progress.clone(),
            in_flight: None,
            has_sent: false,
            written_up_to: None,
            counts: Imported::default(),
        }
    }

    /// Makes regions that begin at these keys, and spreads them over the stores. That only saves
    /// time: regions also split as they grow.
    pub async fn split_at(&self, keys: Vec<Bytes>) {
        let keys = keys.into_iter().map(|key| self.scope.bulk_key(key)).collect();
        if let Err(error) = self.bulk.split_and_scatter(self.scope.space(), keys).await {
            tracing::warn!(%error, "regions were not split ahead of an import");
        }
    }

    /// Begins to write rows whose keys are above all earlier ones.
    pub async fn push(&mut self, mut rows: Vec<Row>) -> Result<()> {
        let Some(last_key) = rows.last().map(|row| row.key.clone()) else { return Ok(()) };
        let scope = self.scope;
        // A source of release 0.2.0 returns etcd's rows to a copy, so drop them. Even an empty
        // ownership table assigns them to etcd.
        let no_keyspaces = Ownership::default();
        if rows.extract_if(.., |row| scope.other_owner(&no_keyspaces, &row.key).is_some()).count()
            > 0
        {
            self.counts.notes =
                vec!["the keys that are reserved for etcd's API were left out".into()];
        }
        let (now_s, given) = (self.clock.now_s(), rows.len() as u64);
        rows.retain(|row| row.expires_at_s.is_none_or(|expiry| expiry > now_s));
        let (pairs, bytes) = (rows.len() as u64, rows.iter().map(Row::bytes).sum());
        self.counts.expired += given - pairs;
        let bulk = self.bulk.clone();
        let entry = |row: Row| {
            let mut entry = Entry::put(scope.bulk_key(row.key), row.value);
            match scope.space().keys() {
                Keys::Raw => entry.expires_at_s = row.expires_at_s,
                Keys::Transactional => {
                    entry.expires_at_ms = row.expires_at_s.map(|at_s| at_s.saturating_mul(1_000));
                }
            }
            entry
        };
        let entries: Vec<Entry> = rows.into_iter().map(entry).collect();
        self.rate_limit.acquire(bytes).await;
        self.settle().await?;
        let task = tokio::spawn(async move {
            bulk.ingest(scope.space(), entries, KeyModes::Check).await.map_err(Error::from)
        });
        self.has_sent = true;
        self.in_flight = Some(Batch { task, last_key, pairs, bytes });
        Ok(())
    }

    /// Waits for the batch in flight.
    async fn settle(&mut self) -> Result<()> {
        let Some(mut batch) = self.in_flight.take() else { return Ok(()) };
        joined((&mut batch.task).await)?;
        self.counts.pairs += batch.pairs;
        self.counts.bytes += batch.bytes;
        self.progress.add(batch.pairs, batch.bytes);
        self.written_up_to = Some(batch.last_key.clone());
        Ok(())
    }

    /// Waits for the last batch. An error says what was written, and ends with `advice`, which receives
    /// the key up to which everything was written.
    pub async fn finish(
        mut self,
        pushed: Result<()>,
        advice: impl FnOnce(Option<&Bytes>) -> String,
    ) -> Result<Imported> {
        let flushed = self.settle().await;
        let Err(error) = pushed.and(flushed) else { return Ok(self.counts) };
        if !self.has_sent {
            return Err(with_outcome(&error, "nothing was written"));
        }
        let written = match &self.written_up_to {
            None => "some pairs may have been written".to_owned(),
            Some(key) => format!(
                "the {} pairs up to the key `{}` were written, and perhaps some after it",
                self.counts.pairs,
                Printable(key)
            ),
        };
        let advice = advice(self.written_up_to.as_ref());
        Err(with_outcome(&error, format_args!("{written}: {advice}")))
    }
}
