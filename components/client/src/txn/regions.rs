//! Region operations by transactional key. Such a key is stored in memcomparable form, unlike a raw
//! key, and region boundaries are compared with that form.

use esker_model::Region;

use super::TxnClient;
use crate::error::ClientError;
use crate::kv::Form;
use crate::placement::RegionInfo;
use crate::range::owned;

impl TxnClient {
    /// Splits regions so that each of these transactional keys begins one. Otherwise as
    /// [`KvClient::split_region`](crate::KvClient::split_region).
    pub async fn split_region(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Region>, ClientError> {
        let keys = keys.into_iter().map(owned).collect();
        self.kv.operation().run(self.kv.split_by_region(Form::Transactional, keys)).await
    }

    /// The region that holds a transactional key.
    ///
    /// # Errors
    /// Those of any call of [`PlacementClient`](crate::PlacementClient).
    pub async fn region_by_key(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<RegionInfo>, ClientError> {
        let stored = self.kv.stored_key(Form::Transactional, &owned(key)).into_owned();
        self.kv.placement().calls().region_by_key(stored).await
    }
}
