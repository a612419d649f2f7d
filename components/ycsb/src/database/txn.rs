//! A cluster of Esker as YCSB's table, with each request in a transaction of its own.

use bytes::Bytes;
use esker_client::{ClientError, Snapshot, TxnClient};

use super::{Database, DatabaseError, failed};

/// The prefix of all transactional records. A key is either raw or transactional, so the two modes
/// need different keys. These sort before the raw records, because raw scans have no end key.
const PREFIX: &[u8] = b"txn/";
const PREFIX_END: &[u8] = b"txn0";

/// The maximum number of attempts of a write that conflicts. Many clients write a popular record at
/// once.
const MAX_RUNS: usize = 1000;

fn stored(key: &[u8]) -> Bytes {
    [PREFIX, key].concat().into()
}

async fn now(client: &TxnClient) -> Result<Snapshot, DatabaseError> {
    Ok(client.snapshot(client.timestamp().await.map_err(failed)?))
}

/// Runs a transaction again after each conflict. That is safe, because these transactions read
/// nothing.
async fn retry_conflicts<T, F>(run: impl Fn() -> F) -> Result<(), DatabaseError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut runs = 1;
    loop {
        match run().await {
            Err(error) if error.is_retryable() && runs < MAX_RUNS => runs += 1,
            ended => return ended.map(|_| ()).map_err(failed),
        }
    }
}

impl Database for TxnClient {
    async fn read(&self, key: Bytes) -> Result<Option<Bytes>, DatabaseError> {
        now(self).await?.get(stored(&key)).await.map_err(failed)
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<(), DatabaseError> {
        let key = stored(&key);
        retry_conflicts(|| Box::pin(self.put(key.clone(), value.clone()))).await
    }

    async fn write_batch(&self, records: Vec<(Bytes, Bytes)>) -> Result<(), DatabaseError> {
        let run = || async {
            let mut txn = self.begin_optimistic().await?;
            for (key, value) in &records {
                txn.put(stored(key), value.clone()).await?;
            }
            txn.commit().await
        };
        retry_conflicts(run).await
    }

    async fn scan(&self, start: Bytes, limit: u32) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
        let found = now(self).await?.scan(stored(&start), PREFIX_END, limit).await;
        let record = |(key, value): (Bytes, Bytes)| (key.slice(PREFIX.len()..), value);
        Ok(found.map_err(failed)?.into_iter().map(record).collect())
    }
}
