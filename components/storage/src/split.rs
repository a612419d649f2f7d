//! The request to split a region at given keys, and the rules for where a region may be split.
//!
//! Any byte string can be a boundary, because clients that decode boundaries get them rounded
//! (`esker_rpc::boundaries`). The exception is one that extends an encoded key, since it could separate that key's
//! lock and versions. It is allowed only among raw keys, and only while the encoded key has no record.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_common::text::display_key;
use esker_engine::{Cf, KvSnapshot};
use esker_model::limits::{KEYS_TOP, MAX_SPLIT_KEYS, MAX_SPLIT_REQUEST_KEYS};
use esker_model::{Epoch, KeyRange, NewRegion, Region, RegionId, StoreId, memcomparable};
use esker_raftstore::state::bounds;
use esker_raftstore::{RequestError, StoreHandle};
use esker_rpc::proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::ClusterFuture;
use crate::keys::KeyLayout;
use crate::target::{check_key, context_of};
use crate::txn::holds_records;
use crate::{Storage, StorageError};

/// How long a request with many keys retries each further split, and the backoff between attempts.
const NEXT_SPLIT_TIMEOUT: Duration = Duration::from_secs(10);
const NEXT_SPLIT_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(1), Duration::from_millis(200));

/// The number of key bytes in each group of the memcomparable encoding.
const GROUP_BYTES: usize = 8;

/// The encoded key that is a proper prefix of `key`, as it is for the key of a version.
fn extended_key(key: &Bytes) -> Option<Bytes> {
    let length = memcomparable::length(key).filter(|length| *length < key.len())?;
    Some(key.slice(..length))
}

fn holds_raw_keys(view: &KvSnapshot, range: &KeyRange) -> bool {
    let (start, end) = bounds(range);
    Cf::RAW.into_iter().any(|cf| {
        let mut raw_keys = view.iter_skip_limited(cf, start, end);
        raw_keys.seek_to_first();
        raw_keys.valid().unwrap_or(true)
    })
}

/// Whether raw keys begin with `encoded`, and no transactional record does.
fn is_raw_prefix(view: &KvSnapshot, encoded: &Bytes) -> bool {
    let mut end = encoded.to_vec();
    *end.last_mut().expect("an encoded key ends with a marker below 255") += 1;
    let range =
        KeyRange::new(encoded.clone(), Some(end.into())).expect("the end is above the start");
    holds_raw_keys(view, &range) && !holds_records(view, &range)
}

/// Turns approximate split keys, taken from a region's data, into valid boundaries. A key among the
/// versions of a transactional key moves down to that key.
pub fn split_keys(store: &StoreHandle, region: &Region, keys: Vec<Bytes>) -> Vec<Bytes> {
    let view = store.engine().snapshot();
    let boundary = |key: Bytes| {
        extended_key(&key).filter(|encoded| !is_raw_prefix(&view, encoded)).unwrap_or(key)
    };
    let chosen: BTreeSet<_> = keys.into_iter().map(boundary).collect();
    chosen.into_iter().filter(|key| key != region.range.start() && region.contains(key)).collect()
}

/// Checks that no boundary would separate a transactional key from its versions.
fn check_split_keys(store: &StoreHandle, keys: &[Bytes]) -> Result<(), String> {
    let view = store.engine().snapshot();
    let separates = |key: &&Bytes| extended_key(key).is_some_and(|of| !is_raw_prefix(&view, &of));
    keys.iter().find(separates).map_or(Ok(()), |key| {
        Err(format!("{} lies among the versions of a transaction's key", display_key(key)))
    })
}

/// The first of `keys` that is given as a raw key although only transactional keys share its
/// prefix. A raw key longer than one group sorts apart from the transactional key of the same name,
/// so a split there would not divide those keys as the caller intends.
fn mistaken_key<'a>(view: &KvSnapshot, keys: &'a [Bytes]) -> Option<&'a Bytes> {
    let mut raw =
        keys.iter().filter(|key| key.len() > GROUP_BYTES && memcomparable::length(key).is_none());
    raw.find(|key| {
        let end = [&key[..GROUP_BYTES], &KEYS_TOP[..]].concat();
        let near = KeyRange::new(key.slice(..GROUP_BYTES), Some(end.into()));
        near.is_ok_and(|near| holds_records(view, &near) && !holds_raw_keys(view, &near))
    })
}

/// Checks that an operator has not given raw keys to split a region that holds only transactional
/// keys.
///
/// # Errors
/// If the operator has. A raw key may not divide transactional keys where the operator intends.
pub fn check_key_mode(
    store: &StoreHandle,
    region: &Region,
    keys: &[Bytes],
) -> Result<(), RequestError> {
    let Some(raw) = keys.iter().find(|key| memcomparable::length(key).is_none()) else {
        return Ok(());
    };
    let view = store.engine().snapshot();
    let reason = if !holds_raw_keys(&view, &region.range) && holds_records(&view, &region.range) {
        format!(
            "it holds only keys of transactions, and {} is named as a raw key",
            display_key(raw)
        )
    } else if let Some(key) = mistaken_key(&view, keys) {
        format!("{} is named as a raw key, among keys of transactions", display_key(key))
    } else {
        return Ok(());
    };
    let reason = reason + ": add --txn";
    Err(RequestError::Split { region: region.id, reason })
}

impl Storage {
    /// Splits a region that this store leads. `keys` are in stored form, and must lie inside the
    /// region.
    ///
    /// # Errors
    /// If this store does not lead the region, or the region has changed or cannot be split there.
    pub async fn split_at(
        &self,
        region: RegionId,
        epoch: Epoch,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Region>, StorageError> {
        let ids = |region, count| self.shared.cluster.split_ids(region, count);
        self.split_with(region, epoch, keys, ids).await
    }

    /// Splits a region like `split_at`, and takes the new regions' ids from `ids`. Every split of a
    /// region with data goes through here.
    ///
    /// # Errors
    /// Those of `split_at`, and [`RequestError::Undetermined`] if only some of many keys have
    /// become boundaries.
    pub async fn split_with<'a>(
        &self,
        region: RegionId,
        epoch: Epoch,
        mut keys: Vec<Bytes>,
        ids: impl Fn(Region, u32) -> ClusterFuture<'a, Vec<NewRegion>> + Sync,
    ) -> Result<Vec<Region>, StorageError> {
        keys.sort_unstable();
        keys.dedup();
        if keys.len() > MAX_SPLIT_REQUEST_KEYS {
            return Err(StorageError::Refused(format!(
                "{} keys to split at: give at most {MAX_SPLIT_REQUEST_KEYS}",
                keys.len()
            )));
        }
        if keys.len() > MAX_SPLIT_KEYS {
            // The request takes several commands. Check all keys first, so that none is proposed if
            // a later one would be refused.
            let view = self.view(self.target(Some(&context_of(region, epoch)))?).await?;
            keys.iter().try_for_each(|key| check_key(view.descriptor(), key))?;
            check_split_keys(self.store(), &keys)
                .map_err(|reason| RequestError::Split { region, reason })?;
        }
        let later = keys.split_off(keys.len().min(MAX_SPLIT_KEYS));
        let mut regions = self.split_once(region, epoch, keys, &ids).await?;
        for keys in later.chunks(MAX_SPLIT_KEYS) {
            // The last part keeps the region's id, and has the remaining keys.
            let last = regions.pop().expect("a split has parts");
            let parts = self.split_again(&last, keys, &ids).await;
            regions.extend(parts.ok_or(RequestError::Undetermined(region))?);
        }
        Ok(regions)
    }

    /// Splits a region that has just been split. It retries, because the leader learns of the first
    /// split a moment after the caller, and placement may already be changing the region's members
    /// or leader.
    async fn split_again<'a>(
        &self,
        region: &Region,
        keys: &[Bytes],
        ids: &(impl Fn(Region, u32) -> ClusterFuture<'a, Vec<NewRegion>> + Sync),
    ) -> Option<Vec<Region>> {
        let deadline = Instant::now() + NEXT_SPLIT_TIMEOUT;
        let mut pauses = Backoff::new(NEXT_SPLIT_BACKOFF.0, NEXT_SPLIT_BACKOFF.1);
        while Instant::now() < deadline {
            let here = self.store().delegates().get(region.id).filter(|replica| replica.leads());
            let (known, leader) = match here {
                Some(replica) => (Region::clone(&replica.descriptor()), None),
                None => {
                    let located = self.shared.cluster.locate(keys[0].clone(), false);
                    match timeout_at(deadline, located).await.ok()? {
                        Ok((known, leader)) => (known, Some(leader)),
                        Err(_) => (Region::uninitialized(region.id), None),
                    }
                }
            };
            if known.epoch.version > region.epoch.version {
                return None;
            }
            if known.id == region.id && known.epoch.is_same_range(region.epoch) {
                let parts = match leader {
                    None => self.split_once(region.id, known.epoch, keys.to_vec(), ids).await.ok(),
                    Some(leader) => {
                        timeout_at(deadline, self.forward_split(leader, &known, keys)).await.ok()?
                    }
                };
                if parts.is_some() {
                    return parts;
                }
            }
            sleep(pauses.step()).await;
        }
        None
    }

    /// Asks the region's leader to split it at stored keys. Returns the parts if it succeeds.
    async fn forward_split(
        &self,
        leader: StoreId,
        region: &Region,
        keys: &[Bytes],
    ) -> Option<Vec<Region>> {
        let request = SplitRegionRequest {
            context: Some(context_of(region.id, region.epoch)),
            split_keys: keys.to_vec(),
            is_raw_kv: true,
            ..Default::default()
        };
        let response = self.call_store(leader, request).await.ok()?;
        let parts = response.regions.into_iter().map(|part| part.try_into().ok());
        parts.collect::<Option<Vec<_>>>().filter(|parts| !parts.is_empty())
    }

    async fn split_once<'a>(
        &self,
        region: RegionId,
        epoch: Epoch,
        keys: Vec<Bytes>,
        ids: &(impl Fn(Region, u32) -> ClusterFuture<'a, Vec<NewRegion>> + Sync),
    ) -> Result<Vec<Region>, StorageError> {
        let extended: Vec<_> = keys.iter().filter_map(extended_key).collect();
        // The latches keep transactions from writing a first record of these keys between the check
        // and the split.
        let _latches = self.hold_latches(&extended).await;
        let target = self.target(Some(&context_of(region, epoch)))?;
        let checked = keys.clone();
        let ids = async |region: &Region, count| {
            // Check first, so that a refused split uses up no ids.
            check_split_keys(self.store(), &checked)?;
            let ids = ids(region.clone(), count).await?;
            if !extended.is_empty() {
                // After a linearizable read, the engine has the writes of earlier leaders.
                self.view(target).await.map_err(|error| self.region_error(error).message)?;
                check_split_keys(self.store(), &checked)?;
            }
            Ok(ids)
        };
        Ok(self.store().split(region, epoch, keys, ids).await?)
    }
}

pub(crate) async fn split(
    storage: &Storage,
    request: SplitRegionRequest,
) -> Result<SplitRegionResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let mut keys = request.split_keys;
    if keys.is_empty() {
        keys.push(request.split_key);
    }
    let layout = if request.is_raw_kv { target.layout } else { KeyLayout::Memcomparable };
    let keys = keys.iter().map(|key| layout.stored(key)).collect::<Result<Vec<_>, _>>()?;
    if let Some(key) = mistaken_key(&storage.store().engine().snapshot(), &keys) {
        return Err(StorageError::Refused(format!(
            "{} is named as a raw key, and the keys around it belong to transactions: name it as a \
             transactional key",
            display_key(key)
        )));
    }
    let regions = storage.split_at(target.region, target.context.epoch, keys).await?;
    Ok(SplitRegionResponse {
        left: regions.first().map(|first| Box::new(first.into())),
        right: regions.last().map(|last| Box::new(last.into())),
        regions: regions.iter().map(Into::into).collect(),
        ..Default::default()
    })
}
