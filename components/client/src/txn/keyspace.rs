//! Transactions in a keyspace. [`KvClient`](crate::KvClient) adds and removes its prefix.

use std::sync::Arc;

use super::TxnClient;
use crate::error::ClientError;

impl TxnClient {
    /// Creates a keyspace, unless one of that name exists.
    ///
    /// # Errors
    /// As [`KvClient::create_keyspace`](crate::KvClient::create_keyspace).
    pub async fn create_keyspace(&self, name: &str) -> Result<(), ClientError> {
        self.kv.create_keyspace(name).await
    }

    /// A client that sees only the keys of a keyspace, as if they were all keys. Its [`kv`](Self::kv)
    /// has the keyspace's raw keys. [`flush`](Self::flush) of either client waits for both, and
    /// garbage collection still concerns the whole cluster.
    ///
    /// # Errors
    /// As [`KvClient::keyspace`](crate::KvClient::keyspace).
    pub async fn keyspace(&self, name: &str) -> Result<TxnClient, ClientError> {
        let kv = self.kv.keyspace(name).await?;
        // Gathered commits are sent by any client that shares them, under that client's prefix.
        Ok(TxnClient { kv, gathering: Arc::default(), ..self.clone() })
    }
}
