//! Region operations by transactional key. Such a key is stored in memcomparable form, unlike a raw
//! key, and region boundaries are compared with that form.

use esker_model::Region;
use esker_model::memcomparable::encode;

use super::TxnClient;
use crate::error::ClientError;
use crate::placement::RegionInfo;

impl TxnClient {
    /// Splits regions so that each of these transactional keys begins one. Otherwise as
    /// [`KvClient::split_region`](crate::KvClient::split_region).
    pub async fn split_region(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Region>, ClientError> {
        let keys = keys.into_iter().filter(|key| !key.as_ref().is_empty());
        let stored: Vec<_> = keys.map(|key| encode(key.as_ref())).collect();
        self.kv.split_region(stored).await
    }

    /// The region that holds a transactional key.
    ///
    /// # Errors
    /// Those of any call of [`PlacementClient`](crate::PlacementClient).
    pub async fn region_by_key(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<RegionInfo>, ClientError> {
        self.kv.placement().region_by_key(encode(key.as_ref())).await
    }
}
