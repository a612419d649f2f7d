//! Reads from a cluster that need not be Esker, in API v1 or v2. It sends only requests that TiKV
//! serves, so snapshots are not reported to placement: the caller holds garbage collection back.

use std::sync::Arc;

use bytes::Bytes;
use esker_model::Timestamp;

use super::TxnClient;
use super::gc::holds::Holds;
use crate::kv::{KeyTtl, Keyspace, KvClient, Pair};
use crate::{ClientError, PlacementClient};

/// The source of `esker import --from-tikv`. Keys carry their keyspace's prefix.
#[doc(hidden)]
#[derive(Clone)]
pub struct ForeignReader(TxnClient);

impl ForeignReader {
    /// A reader in API v1, or of one keyspace in API v2.
    pub fn new(placement: PlacementClient, keyspace: Option<u32>) -> Self {
        let mut kv = KvClient::new(placement, []);
        kv.keyspace = keyspace.map(Keyspace::Named);
        ForeignReader(TxnClient { holds: Arc::new(Holds::unreported()), ..TxnClient::new(kv) })
    }

    /// The first transactional pairs of a range. There are none only if the range is empty.
    pub async fn scan_txn(
        &self,
        from: Bytes,
        to: Bytes,
        at: Timestamp,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.0.snapshot(at).scan(from, to, limit).await
    }

    /// The first raw pairs of a range. There are none only if the range is empty.
    pub async fn scan_raw(
        &self,
        from: Bytes,
        to: Bytes,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.0.kv.scan(from, to, limit).await
    }

    /// The remaining time to live of a raw key. Do not call this on a TiKV that has TTL disabled.
    pub async fn ttl(&self, key: Bytes) -> Result<KeyTtl, ClientError> {
        self.0.kv.get_ttl(key).await
    }
}
