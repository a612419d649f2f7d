//! The request to cut a region at keys, and where a region may be cut.

use std::collections::BTreeSet;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::limits::MAX_SPLIT_KEYS;
use esker_model::{Epoch, Region, RegionId, memcomparable};
use esker_raftstore::state::bounds;
use esker_raftstore::{RequestError, StoreHandle};
use esker_rpc::display_key;
use esker_rpc::proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};

use crate::keys::KeyLayout;
use crate::txn::holds_records;
use crate::{Storage, StorageError};

/// The beginning of a raw key that stands for the raw keys around it. Its memcomparable form has one group.
const RAW_PREFIX_BYTES: usize = 7;

/// Where to cut a region that is to be cut at about these stored keys, which come from its data.
///
/// No cut lies among the versions of a key. And clients of transactions fail on a region whose bounds are not
/// in memcomparable form. So where a region has both kinds of keys, the raw ones that are cut get regions of their own.
pub fn cuts(store: &StoreHandle, region: &Region, keys: Vec<Bytes>) -> Vec<Bytes> {
    let (mut cuts, mut fences) = (BTreeSet::new(), BTreeSet::new());
    for key in keys {
        match memcomparable::length(&key) {
            Some(length) => drop(cuts.insert(key.slice(..length))),
            None => {
                fences.extend(around(&key));
                cuts.insert(key);
            }
        }
    }
    if !fences.is_empty() && holds_records(&store.engine().snapshot(), &region.range) {
        cuts.extend(fences.into_iter().take(MAX_SPLIT_KEYS.saturating_sub(cuts.len())));
    }
    cuts.into_iter().filter(|cut| cut != region.range.start() && region.contains(cut)).collect()
}

/// Memcomparable forms just below and just above the raw keys that begin like this one.
fn around(key: &[u8]) -> impl Iterator<Item = Bytes> + use<> {
    let prefix = &key[..key.len().min(RAW_PREFIX_BYTES)];
    let mut shorter =
        (0..=prefix.len()).rev().map(|length| memcomparable::encode(&prefix[..length]));
    let below = shorter.find(|form| &form[..] < key);
    let last = prefix.iter().rposition(|byte| *byte != 0xff);
    let above =
        last.map(|last| memcomparable::encode(&[&prefix[..last], &[prefix[last] + 1]].concat()));
    below.into_iter().chain(above)
}

/// Checks that a region may be cut at stored keys that somebody has named.
///
/// # Errors
/// When one of them would part a key of transactions from its versions.
pub fn check_cuts(region: RegionId, keys: &[Bytes]) -> Result<(), RequestError> {
    let has_version =
        |key: &&Bytes| memcomparable::length(key).is_some_and(|length| length < key.len());
    keys.iter().find(has_version).map_or(Ok(()), |key| {
        let reason = format!("{} lies among the versions of a transaction's key", display_key(key));
        Err(RequestError::Split { region, reason })
    })
}

/// Checks that an operator has not named raw keys to cut a region that holds only those of transactions.
///
/// # Errors
/// When that is so. Published clients would fail on the region's new bounds.
pub fn check_kind(
    store: &StoreHandle,
    region: &Region,
    keys: &[Bytes],
) -> Result<(), RequestError> {
    let Some(raw) = keys.iter().find(|key| memcomparable::length(key).is_none()) else {
        return Ok(());
    };
    let (view, (start, end)) = (store.engine().snapshot(), bounds(&region.range));
    let mut raw_keys = view.iter_briefly(Cf::Default, start, end);
    raw_keys.seek_to_first();
    if raw_keys.valid().unwrap_or(true) || !holds_records(&view, &region.range) {
        return Ok(());
    }
    let reason = format!(
        "it holds only keys of transactions, and {} is named as a raw key: add --txn",
        display_key(raw)
    );
    Err(RequestError::Split { region: region.id, reason })
}

impl Storage {
    /// Cuts a region that this store leads at keys that lie inside it, as they are stored.
    ///
    /// # Errors
    /// When the region is not led here, has changed, or cannot be cut there.
    pub async fn split_at(
        &self,
        region: RegionId,
        epoch: Epoch,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Region>, StorageError> {
        check_cuts(region, &keys)?;
        let ids = async |region: &Region, count| {
            self.shared.cluster.split_ids(region.clone(), count).await
        };
        Ok(self.shared.store.split(region, epoch, keys, ids).await?)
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
    let layout = match request.is_raw_kv {
        true => target.layout,
        false => KeyLayout::Memcomparable,
    };
    let keys = keys.iter().map(|key| layout.stored(key)).collect::<Result<_, _>>()?;
    let regions = storage.split_at(target.region, target.context.epoch, keys).await?;
    Ok(SplitRegionResponse {
        left: regions.first().map(|first| Box::new(first.into())),
        right: regions.last().map(|last| Box::new(last.into())),
        regions: regions.iter().map(Into::into).collect(),
        ..Default::default()
    })
}
