//! Key layouts: the mapping between a client's keys and stored keys.
//!
//! Clients of API version 2 ask placement for the memcomparable form of a key, and expect the
//! bounds of regions in that form. But the keys in their requests are plain. So their keys are
//! stored in memcomparable form, and decoded for responses. Clients of version 1 see keys and
//! bounds as they are stored. The keys of transactions are in memcomparable form in both versions.

use std::borrow::Cow;

use bytes::Bytes;
use esker_model::limits::MAX_KEY_BYTES;
use esker_model::{KeyRange, Region, memcomparable};
use esker_raftstore::RequestError;
use esker_rpc::proto::kvrpcpb::{ApiVersion, Context};

/// How the keys of one request are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyLayout {
    Plain,
    Memcomparable,
}

impl KeyLayout {
    pub fn of(context: Option<&Context>) -> Self {
        match context.map(Context::api_version) {
            Some(ApiVersion::V2) => KeyLayout::Memcomparable,
            _ => KeyLayout::Plain,
        }
    }

    /// The key to store for a client's key.
    ///
    /// # Errors
    /// If the client's key is empty or too long.
    pub fn stored(self, key: &Bytes) -> Result<Bytes, RequestError> {
        if key.is_empty() {
            return Err(RequestError::EmptyKey);
        }
        if key.len() > MAX_KEY_BYTES {
            return Err(RequestError::KeyTooLarge { size: key.len(), limit: MAX_KEY_BYTES });
        }
        Ok(self.bound(key))
    }

    /// The stored form of a range bound. An empty key means unbounded.
    pub fn bound(self, key: &Bytes) -> Bytes {
        match self {
            KeyLayout::Memcomparable if !key.is_empty() => memcomparable::encode(key),
            _ => key.clone(),
        }
    }

    /// Clips a client's range to the stored end of its region, if the range does not extend past
    /// the rounded end. No key of this layout lies between those two ends.
    pub fn clip(self, range: KeyRange, region: &Region) -> KeyRange {
        match (self, range.end(), region.range.end()) {
            (KeyLayout::Memcomparable, Some(asked), Some(end))
                if asked > end && *asked <= memcomparable::ceiling(end) =>
            {
                KeyRange::new(range.start().clone(), Some(end.clone())).unwrap_or(range)
            }
            _ => range,
        }
    }

    /// The client's key for a stored key, or `None` if no client key has this stored form.
    pub fn of_client(self, stored: &[u8]) -> Option<Cow<'_, [u8]>> {
        match self {
            KeyLayout::Plain => Some(Cow::Borrowed(stored)),
            KeyLayout::Memcomparable => memcomparable::decode(stored).map(Cow::Owned),
        }
    }
}
