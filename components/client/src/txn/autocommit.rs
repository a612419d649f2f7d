//! Writes of one key that are whole transactions.
//!
//! Such a write is first tried optimistically, which takes one request. It has read nothing, so it
//! may follow any other commit. After a conflict it therefore queues for the key's lock, which the
//! store grants to the oldest waiter. If the callers retried instead, each commit would go to a
//! random one of them, and some would starve.

use bytes::Bytes;
use esker_model::Timestamp;

use super::{Transaction, TxnClient, TxnOptions};
use crate::error::ClientError;
use crate::range::owned;

impl TxnClient {
    /// Writes one key in a transaction of its own. Returns and fails as [`Transaction::commit`]
    /// does, but needs only one timestamp.
    ///
    /// Writers of one key take turns, oldest first. The call fails with [`ClientError::Conflict`] only
    /// if one transaction keeps the key for the default [`lock_wait`](TxnOptions::lock_wait).
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Timestamp, ClientError> {
        let (key, value) = (owned(key), owned(value));
        self.kv.operation().named("db.put", &key).run(self.autocommit(key, Some(value))).await
    }

    /// Removes one key in a transaction of its own, as [`put`](Self::put) writes one.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Timestamp, ClientError> {
        let key = owned(key);
        self.kv.operation().named("db.delete", &key).run(self.autocommit(key, None)).await
    }

    async fn autocommit(&self, key: Bytes, value: Option<Bytes>) -> Result<Timestamp, ClientError> {
        let mut txn = self.begin_autocommit(false).await?;
        txn.write(key.clone(), value.clone()).await?;
        match txn.commit().await {
            Err(ClientError::Conflict { other, .. }) => {
                Box::pin(self.write_in_turn(key, value, other)).await
            }
            ended => ended,
        }
    }

    /// Waits in the key's queue for as long as the lock changes hands. Only older transactions are ahead.
    async fn write_in_turn(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        mut holder: Timestamp,
    ) -> Result<Timestamp, ClientError> {
        let mut txn = self.begin_autocommit(true).await?;
        loop {
            match txn.write(key.clone(), value.clone()).await {
                Ok(()) => return txn.commit().await,
                Err(ClientError::LockWaitTimeout { other, .. }) if other != holder => {
                    holder = other
                }
                Err(ClientError::LockWaitTimeout { key, other, .. }) => {
                    return Err(ClientError::Conflict { key, other });
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The transaction begins and commits within one call, so its start is the fresh timestamp that a
    /// commit needs.
    async fn begin_autocommit(&self, pessimistic: bool) -> Result<Transaction, ClientError> {
        self.begin(TxnOptions { pessimistic, causal: true, ..TxnOptions::default() }).await
    }
}
