//! Reads from a cluster that need not be Esker, in API v1 or v2. It sends only requests that TiKV
//! serves, so snapshots are not reported to placement: the caller holds garbage collection back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{Timestamp, memcomparable};
use esker_rpc::proto::kvrpcpb::{RawGetKeyTtlRequest, RawGetKeyTtlResponse, RawScanRequest};

use super::TxnClient;
use super::cursor::ScanCursor;
use super::gc::holds::Holds;
use crate::kv::{At, KeyTtl, KvClient, Pair, Route, WriteState};
use crate::{ClientError, PlacementClient};

/// The source of `esker import --from-tikv`. Keys carry their keyspace's prefix.
#[doc(hidden)]
#[derive(Clone)]
pub struct ForeignReader(TxnClient);

impl ForeignReader {
    /// A reader in API v1, or of one keyspace in API v2.
    pub fn new(placement: PlacementClient, keyspace: Option<u32>) -> Self {
        let mut kv = KvClient::new(placement, []);
        kv.keyspace = keyspace;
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
        let kv = &self.0.kv;
        if kv.keyspace.is_none() {
            return kv.scan(from, to, limit).await;
        }
        // In API v2 raw keys are routed as transactional keys are.
        let mut scan = ScanCursor::new(from, to, false);
        loop {
            let request = || RawScanRequest {
                start_key: scan.cursor.clone(),
                end_key: scan.end.clone(),
                limit,
                ..Default::default()
            };
            let Some((route, response)) = scan.next_page(kv, request).await? else {
                return Ok(Vec::new());
            };
            if !response.kvs.is_empty() {
                return Ok(response.kvs.into_iter().map(|pair| (pair.key, pair.value)).collect());
            }
            scan.pass_region(&route);
        }
    }

    /// The remaining time to live of a raw key. Do not call this on a TiKV that has TTL disabled.
    pub async fn ttl(&self, key: Bytes) -> Result<KeyTtl, ClientError> {
        let kv = &self.0.kv;
        if kv.keyspace.is_none() {
            return kv.get_ttl(key).await;
        }
        let (routing_key, mut state) = (memcomparable::encode(&key), WriteState::default());
        let request = |_: &Route| RawGetKeyTtlRequest { key: key.clone(), ..Default::default() };
        let asked = kv.call_region_with_state(At::Key, &routing_key, &key, request, &mut state);
        Ok(match asked.await?.1 {
            RawGetKeyTtlResponse { not_found: true, .. } => KeyTtl::NotFound,
            RawGetKeyTtlResponse { ttl: 0, .. } => KeyTtl::Never,
            RawGetKeyTtlResponse { ttl, .. } => KeyTtl::Left(Duration::from_secs(ttl)),
        })
    }
}
