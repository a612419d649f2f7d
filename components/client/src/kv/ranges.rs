//! Validation of callers' ranges and keys, so that a call fails instead of succeeding without the
//! intended effect.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_model::limits::KEYS_TOP;
use esker_model::memcomparable::{self, encode, first_key_from, is_encoded};
use esker_rpc::convert::end_key;
use esker_rpc::proto::kvrpcpb::{RawDeleteRangeRequest, ScanRequest};

use super::{At, Form, KvClient, Route};
use crate::error::{ClientError, ErrorKind};
use crate::placement::RegionInfo;
use crate::range::{owned, prefix};

/// The length of the prefix that a key and its encoded form have in common.
const UNENCODED_BYTES: usize = 8;

impl KvClient {
    /// The region that holds a raw key. [`TxnClient::region_by_key`](crate::TxnClient::region_by_key) finds that of
    /// a transactional key.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the keys around this one are transactional, and lie in another region. Also
    /// those of any call of [`PlacementClient`](crate::PlacementClient).
    pub async fn region_by_key(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<RegionInfo>, ClientError> {
        let key = owned(key);
        let found = self
            .placement()
            .calls()
            .region_by_key(self.stored_key(Form::Raw, &key).into_owned())
            .await?;
        if found.as_ref().is_some_and(|it| !it.region.contains(&encode(&key))) {
            self.check_raw_key(&key).await?;
        }
        Ok(found)
    }

    /// Checks a raw key that is used to select a region or a boundary.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if only transactional keys share its prefix. Their encoded form
    /// sorts elsewhere.
    #[doc(hidden)]
    pub async fn check_raw_key(&self, key: &Bytes) -> Result<(), ClientError> {
        // A keyspace keeps its two kinds of keys apart.
        if self.keyspace.is_some() || is_encoded(key) || key[..] >= KEYS_TOP[..] {
            return Ok(());
        }
        let near = prefix(&key[..key.len().min(UNENCODED_BYTES)]);
        let (start, end) = (near.start().clone(), end_key(&near));
        let Some(other) = self.first_txn_key(start.clone(), &end).await? else { return Ok(()) };
        if !self.scan(start, end, 1).await?.is_empty() {
            return Ok(());
        }
        let why = format!(
            "{} is named as a raw key, and the keys around it, such as {}, belong to transactions: \
             name it as a transactional key",
            display_key(key),
            display_key(&other)
        );
        Err(ClientError::labelled(ErrorKind::InvalidInput, why))
    }

    /// Checks the sorted keys of a split. Each store refuses raw keys among transactional ones, but earlier regions
    /// would be split by then. Only the first key is left to its store: the cached regions may be out of date, so
    /// they cannot tell which others go with it.
    pub(super) async fn check_split(&self, keys: &[Bytes]) -> Result<(), ClientError> {
        let mut long = keys[1..].to_vec();
        long.retain(|key| key.len() > UNENCODED_BYTES && memcomparable::length(key).is_none());
        long.dedup_by(|later, kept| later[..UNENCODED_BYTES] == kept[..UNENCODED_BYTES]);
        for key in long {
            match self.check_raw_key(&key).await {
                Err(error) if error.kind() == ErrorKind::InvalidInput => return Err(error),
                // A tenant may not read the keys around its own. The stores check in any case.
                Err(_) => break,
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Checks a range whose raw keys are to be deleted. Each store refuses a part that holds transactional keys, but
    /// earlier parts would be gone by then.
    pub(super) async fn check_deletion(
        &self,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<(), ClientError> {
        if self.keyspace.is_some() {
            return Ok(());
        }
        let route = self.locate::<RawDeleteRangeRequest>(start).await?;
        let holds = |end: &[u8]| route.region.range.contains_below(Some(end));
        if !end.is_empty() && holds(end) && route.contains(&encode(start)) && holds(&encode(end)) {
            return Ok(());
        }
        let Some(key) = self.first_txn_key(start.clone(), end).await? else { return Ok(()) };
        let why = format!(
            "the range holds key {}, which belongs to transactions, so nothing was deleted: delete \
             such keys with `esker txn delete-range` or `Transaction::delete_range`, or name a range \
             without them",
            display_key(&key)
        );
        Err(ClientError::labelled(ErrorKind::Refused, why))
    }

    /// The first transactional key of a range that has a value. Unlike a scan, this takes no timestamp, and starts
    /// none of the stores' background work for transactions.
    async fn first_txn_key(
        &self,
        mut start: Bytes,
        end: &Bytes,
    ) -> Result<Option<Bytes>, ClientError> {
        while end.is_empty() || start < *end {
            // A store that does not support probes treats this as a scan with limit 0.
            let probe = |_: &Route| ScanRequest {
                start_key: start.clone(),
                end_key: end.clone(),
                version: u64::MAX,
                esker_is_probe: true,
                ..Default::default()
            };
            let (route, response) = self.call_region_at(At::Key, &start, probe).await?;
            if let Some(error) = response.error {
                return Err(ClientError::labelled(ErrorKind::Refused, error.abort));
            }
            if let Some(pair) = response.pairs.into_iter().next() {
                return Ok(Some(pair.key));
            }
            match route.region.range.end().filter(|end| end[..] < KEYS_TOP[..]) {
                Some(boundary) => start = first_key_from(boundary),
                None => break,
            }
        }
        Ok(None)
    }
}
