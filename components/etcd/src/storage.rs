//! The storage of rows: snapshot reads and optimistic transactions. It is all the I/O of the sequencer.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_client::{Transaction, TxnClient, TxnOptions};
use esker_model::Timestamp;
use tonic::async_trait;

use crate::error::Result;
use crate::layout::{self, Row};

const SECOND_PHASE_TIMEOUT: Duration = Duration::from_millis(5);

/// The size of rows at which a page ends. It is that of the client's pages, so nothing is read ahead.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// Rows to write. A content of `None` deletes the row.
pub type Writes = BTreeMap<Bytes, Option<Bytes>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scan {
    Ascending,
    Descending,
    /// Ascending, without the contents.
    Keys,
}

/// The first rows of a range, in the order of the scan.
pub struct Page {
    pub pairs: Vec<Row>,
    /// Whether the page ended at its limit or its size, so that the range may have more rows.
    pub has_more: bool,
}

#[async_trait]
pub trait Storage: Send + Sync {
    /// Reads rows, and returns those that exist, in order.
    async fn get(&self, at: Timestamp, rows: Vec<Bytes>) -> Result<Vec<Row>>;

    /// Up to `limit` rows of a non-empty range, and at most about 1 MiB.
    async fn scan(&self, at: Timestamp, rows: Range<Bytes>, scan: Scan, limit: u32)
    -> Result<Page>;

    /// A client of the same rows with separate connections, so that its large responses do not
    /// delay this client's commits.
    fn for_lists(&self) -> Arc<dyn Storage>;

    async fn begin(&self) -> Result<Box<dyn Commit>>;

    /// How many of the first rows would commit together in one phase. It is at least one, unless
    /// `writes` is empty.
    async fn one_phase_rows(&self, writes: &Writes) -> Result<usize>;

    /// Gives the keyspace regions of its own.
    async fn reserve(&self) -> Result<()>;
}

/// A transaction that has begun.
#[async_trait]
pub trait Commit: Send {
    fn start(&self) -> Timestamp;

    /// Commits above every timestamp that was issued before this call. Fails if one of the rows was written
    /// after the start.
    async fn commit(self: Box<Self>, writes: Writes) -> Result<Timestamp>;
}

#[async_trait]
impl Storage for TxnClient {
    async fn get(&self, at: Timestamp, rows: Vec<Bytes>) -> Result<Vec<Row>> {
        let snapshot = self.snapshot(at);
        if let [row] = &rows[..] {
            let content = snapshot.get(row.clone()).await?;
            return Ok(content.map(|content| (row.clone(), content)).into_iter().collect());
        }
        Ok(snapshot.batch_get(rows).await?)
    }

    async fn scan(
        &self,
        at: Timestamp,
        rows: Range<Bytes>,
        scan: Scan,
        limit: u32,
    ) -> Result<Page> {
        let rows = self.snapshot(at).range(rows).limit(limit as usize);
        let mut rows = match scan {
            Scan::Ascending => rows,
            Scan::Descending => rows.rev(),
            Scan::Keys => rows.keys_only(),
        };
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_PAGE_BYTES
            && let Some((row, content)) = rows.next().await?
        {
            bytes += row.len() + content.len();
            pairs.push((row, content));
        }
        Ok(Page { has_more: bytes >= MAX_PAGE_BYTES || pairs.len() == limit as usize, pairs })
    }

    fn for_lists(&self) -> Arc<dyn Storage> {
        Arc::new(self.with_own_connections())
    }

    async fn begin(&self) -> Result<Box<dyn Commit>> {
        // The last commit may still have a lock on the head. Waiting for its second phase is cheaper than
        // running into that.
        let _ = tokio::time::timeout(SECOND_PHASE_TIMEOUT, self.flush()).await;
        // The transaction is not causal, so its commit takes a second timestamp. Its start may
        // precede the batch's requests, and a restore to a timestamp between the two must not
        // include their writes.
        Ok(Box::new(TxnClient::begin(self, TxnOptions::default()).await?))
    }

    async fn one_phase_rows(&self, writes: &Writes) -> Result<usize> {
        Ok(self.one_phase_count(writes).await?)
    }

    async fn reserve(&self) -> Result<()> {
        self.kv().split_region(layout::region_bounds()).await?;
        Ok(())
    }
}

#[async_trait]
impl Commit for Transaction {
    fn start(&self) -> Timestamp {
        self.start_ts()
    }

    async fn commit(self: Box<Self>, writes: Writes) -> Result<Timestamp> {
        let mut transaction = *self;
        for (row, content) in writes {
            match content {
                Some(content) => transaction.put(row, content).await?,
                None => transaction.delete(row).await?,
            }
        }
        Ok(Transaction::commit(transaction).await?)
    }
}
