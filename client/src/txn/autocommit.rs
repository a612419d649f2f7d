//! Writes of one key that are whole transactions.
//!
//! Such a write is first tried optimistically, which takes one request. It has read nothing, so it
//! may follow any other commit. After a conflict it therefore queues for the key's lock, which the
//! store grants to the oldest waiter. If the callers retried instead, each commit would go to a
//! random one of them, and some would starve.

use bytes::Bytes;
use esker_model::Timestamp;

use super::{TxnClient, TxnOptions};
use crate::error::ClientError;

impl TxnClient {
    /// Writes one key in a transaction of its own. Returns and fails as
    /// [`Transaction::commit`](super::Transaction::commit) does, and needs one timestamp less.
    ///
    /// Writers of one key take turns, oldest first. The call fails with [`ClientError::Conflict`] only
    /// if its turn does not come within the default [`lock_wait`](TxnOptions::lock_wait).
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Timestamp, ClientError> {
        self.kv.operation().run(self.autocommit(key.into(), Some(value.into()))).await
    }

    /// Removes one key in a transaction of its own, as [`put`](Self::put) writes one.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Timestamp, ClientError> {
        self.kv.operation().run(self.autocommit(key.into(), None)).await
    }

    async fn autocommit(&self, key: Bytes, value: Option<Bytes>) -> Result<Timestamp, ClientError> {
        match self.write_once(&key, &value, false).await {
            Err(ClientError::Conflict { .. }) => {
                match Box::pin(self.write_once(&key, &value, true)).await {
                    Err(ClientError::LockWaitTimeout { key, other, .. }) => {
                        Err(ClientError::Conflict { key, other })
                    }
                    ended => ended,
                }
            }
            ended => ended,
        }
    }

    async fn write_once(
        &self,
        key: &Bytes,
        value: &Option<Bytes>,
        pessimistic: bool,
    ) -> Result<Timestamp, ClientError> {
        // The transaction begins within this call, so its start is the fresh timestamp that a commit needs.
        let options = TxnOptions { pessimistic, causal: true, ..TxnOptions::default() };
        let mut txn = self.begin(options).await?;
        txn.write(key.clone(), value.clone()).await?;
        txn.commit().await
    }
}
