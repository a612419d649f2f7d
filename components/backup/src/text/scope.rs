//! The keys that an import or export covers, and the translation between the keys of their clients and
//! those of bulk requests.

use bytes::Bytes;
use esker_client::bulk::{BulkClient, Family, Space};
use esker_client::{ClientError, KvClient, PlacementClient, TxnClient};
use esker_model::{KeyRange, memcomparable};
use esker_rpc::ownership::{DEFAULT_KEYSPACE_ID, Owner, Ownership};
use esker_rpc::proto::keyspacepb::KeyspaceMeta;
use esker_rpc::proto::ownershippb::keyspace::State;
use esker_rpc::proto::pdpb::ErrorType;

use crate::{Error, ErrorKind, Result};

/// The length of a keyspace's prefix: one byte for raw or transactional, and three for the keyspace's
/// id.
pub(super) const KEYSPACE_PREFIX_BYTES: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(super) struct Scope {
    pub is_txn: bool,
    pub keyspace: Option<u32>,
}

impl Scope {
    /// The scope in an Esker cluster, and the owners of its keys. A keyspace must be one that is
    /// served.
    pub async fn open(
        client: &KvClient,
        is_txn: bool,
        keyspace: Option<&str>,
    ) -> Result<(Self, Ownership)> {
        client.check_outside_keyspace()?;
        let scope = Scope::find(client.placement(), is_txn, keyspace).await?;
        let bulk = BulkClient::new(TxnClient::new(client.clone()));
        if scope.keyspace == Some(DEFAULT_KEYSPACE_ID) {
            bulk.claim_default_keyspace().await?;
        }
        let ownership = bulk.ownership().await?;
        if let Some(keyspace) = scope.keyspace.and_then(|id| ownership.keyspace(id))
            && keyspace.state() == State::Disabled
        {
            let why = format!(
                "the keyspace `{0}` is not enabled: /pd/api/v2/keyspaces/{0} shows its state",
                keyspace.name
            );
            return Err(Error::new(ErrorKind::Refused, why));
        }
        Ok((scope, ownership))
    }

    /// The scope in any cluster that speaks TiKV's protocol.
    pub async fn find(
        placement: &PlacementClient,
        is_txn: bool,
        keyspace: Option<&str>,
    ) -> Result<Self> {
        let keyspace = match keyspace {
            None => None,
            // `DEFAULT` has id 0, also in TiKV releases that cannot look a keyspace up.
            Some("DEFAULT") => Some(0),
            Some(name) => match placement.calls().load_keyspace(name).await {
                Ok(Some(KeyspaceMeta { id: Some(id), .. })) => Some(id),
                Ok(_)
                | Err(ClientError::PlacementRefused { kind: ErrorType::EntryNotFound, .. }) => {
                    let at = placement.leader_address();
                    let why = format!(
                        "the cluster at {at} has no keyspace `{name}`: /pd/api/v2/keyspaces lists \
                         and creates them"
                    );
                    return Err(Error::new(ErrorKind::NotFound, why));
                }
                Err(error) => return Err(error.into()),
            },
        };
        Ok(Scope { is_txn, keyspace })
    }

    pub fn space(self) -> Space {
        if self.is_txn { Space::Txn } else { Space::Raw(Family::Default) }
    }

    /// The owner of a client's key, if that is not this scope.
    pub fn other_owner<'a>(self, ownership: &'a Ownership, key: &[u8]) -> Option<Owner<'a>> {
        ownership.owner_of(self.space().keys(), key).filter(|_| self.keyspace.is_none())
    }

    fn prefix(self) -> Option<u32> {
        let mode = if self.is_txn { b'x' } else { b'r' };
        self.keyspace.map(|id| (u32::from(mode) << 24) + id)
    }

    /// The keyspace whose stored keys have the form of this key of API v1, if any.
    pub fn keyspace_of(self, key: &[u8]) -> Option<u32> {
        let prefix = u32::from_be_bytes(*key.first_chunk()?);
        let id = prefix & 0x00FF_FFFF;
        let scope = Scope { keyspace: Some(id), ..self };
        let fits = scope.prefix() == Some(prefix)
            && (!scope.is_encoded() || memcomparable::decode(key).is_some());
        fits.then_some(id)
    }

    /// A client's key as it is in a request of TiKV's protocol.
    pub fn prefixed(self, key: Bytes) -> Bytes {
        match self.prefix() {
            Some(prefix) => [&prefix.to_be_bytes()[..], &key[..]].concat().into(),
            None => key,
        }
    }

    /// The reverse of [`prefixed`](Self::prefixed).
    pub fn unprefixed(self, key: Bytes) -> Bytes {
        key.slice(self.keyspace.map_or(0, |_| KEYSPACE_PREFIX_BYTES.min(key.len()))..)
    }

    /// The prefixed bounds of a client's range. An empty end is none.
    pub fn prefixed_bounds(self, from: &Bytes, to: &Bytes) -> Result<(Bytes, Bytes)> {
        if !to.is_empty() && from >= to {
            return Err(Error::invalid("the range is empty: it begins with its smaller key"));
        }
        let end = match self.prefix() {
            Some(prefix) if to.is_empty() => Bytes::copy_from_slice(&(prefix + 1).to_be_bytes()),
            _ => self.prefixed(to.clone()),
        };
        Ok((self.prefixed(from.clone()), end))
    }

    fn is_encoded(self) -> bool {
        !self.is_txn && self.keyspace.is_some()
    }

    fn stored(self, prefixed: Bytes) -> Bytes {
        if self.is_encoded() { memcomparable::encode(&prefixed) } else { prefixed }
    }

    /// The form of a prefixed key that is compared with the bounds of regions.
    pub fn routing_key(self, prefixed: Bytes) -> Bytes {
        if self.is_txn { memcomparable::encode(&prefixed) } else { self.stored(prefixed) }
    }

    /// A client's key as it is in a bulk request. The order of keys stays.
    pub fn bulk_key(self, key: Bytes) -> Bytes {
        self.stored(self.prefixed(key))
    }

    /// The reverse of [`bulk_key`](Self::bulk_key). `None` for a key that no client of the keyspace
    /// has written, or can read.
    pub fn client_key(self, key: Bytes) -> Option<Bytes> {
        let key = if self.is_encoded() { memcomparable::decode(&key)?.into() } else { key };
        Some(self.unprefixed(key))
    }

    /// A client's range as it is in a bulk request.
    pub fn bulk_range(self, from: &Bytes, to: &Bytes) -> Result<KeyRange> {
        let (start, end) = self.prefixed_bounds(from, to)?;
        let end = (!end.is_empty()).then(|| self.stored(end));
        KeyRange::new(self.stored(start), end).map_err(|error| Error::invalid(error.to_string()))
    }
}
