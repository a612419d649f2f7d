//! Region operations by transactional key. Such a key is stored in memcomparable form, unlike a raw
//! key, and region boundaries are compared with that form.

use bytes::Bytes;
use esker_model::Region;
use esker_model::memcomparable::encode;

use super::TxnClient;
use crate::error::ClientError;
use crate::placement::RegionInfo;

impl TxnClient {
    /// Splits regions so that each of these transactional keys begins one. Otherwise as
    /// [`KvClient::split_region`](crate::KvClient::split_region).
    pub async fn split_region(&self, keys: Vec<Bytes>) -> Result<Vec<Region>, ClientError> {
        let keys = keys.iter().filter(|key| !key.is_empty());
        self.kv.split_region(keys.map(|key| encode(key)).collect()).await
    }

    /// The region that holds a transactional key.
    ///
    /// # Errors
    /// Those of any call of [`PlacementClient`](crate::PlacementClient).
    pub async fn region_by_key(
        &self,
        key: impl Into<Bytes>,
    ) -> Result<Option<RegionInfo>, ClientError> {
        self.kv.placement().region_by_key(encode(&key.into())).await
    }
}
