//! `RawDeleteRange`: deletes the raw keys of a range within one region, in one write.
//!
//! It is refused where success would mislead the caller: if the range has transactional keys, which
//! would remain; if plain keys lie among a keyspace's keys; or if the client library may have sent
//! a different range than its caller asked for.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::Cf;
use esker_model::memcomparable::{ceiling, is_encoded};
use esker_model::{KeyRange, Region};
use esker_raftstore::raw_value::StoredValue;
use esker_raftstore::state::bounds;
use esker_raftstore::{Mutation, RequestContext, RequestError};
use esker_rpc::convert::bound;
use esker_rpc::feed::Keys;
use esker_rpc::proto::kvrpcpb::{RawDeleteRangeRequest, RawDeleteRangeResponse};

use super::repeat::{is_repeat, without_repeats};
use super::{family, malformed, write_tagged};
use crate::keys::KeyLayout;
use crate::target::Target;
use crate::time::is_live;
use crate::{Storage, StorageError};

/// The length of the prefix of a keyspace's keys.
const KEYSPACE_PREFIX_BYTES: usize = 4;

pub(crate) async fn delete_range(
    storage: &Storage,
    request: RawDeleteRangeRequest,
) -> Result<RawDeleteRangeResponse, StorageError> {
    let RawDeleteRangeRequest { context, cf, start_key, end_key, esker_is_inner_only } = request;
    let target = storage.target(context.as_ref())?;
    let cf = family(&cf)?;
    if !end_key.is_empty() && start_key == end_key {
        return Ok(RawDeleteRangeResponse::default());
    }
    let (start, end) = (target.layout.bound(&start_key), bound(target.layout.bound(&end_key)));
    let range = KeyRange::new(start, end)
        .map_err(|_| StorageError::Refused("the start of the range is after its end".into()))?;
    let replica = storage.store().delegates().get(target.region);
    let region = replica.ok_or(RequestError::RegionNotFound(target.region))?.descriptor();
    if esker_is_inner_only {
        if !region.epoch.is_same_range(target.context.epoch) {
            let current = vec![Region::clone(&region)];
            return Err(RequestError::EpochNotMatch { region: region.id, current }.into());
        }
        // The client mistakes the start of its keyspace for the start of a region that begins
        // earlier.
        let begins_keyspace =
            target.layout == KeyLayout::Memcomparable && start_key.len() <= KEYSPACE_PREFIX_BYTES;
        if begins_keyspace || reaches_boundary(&range, &region.range) {
            return Err(StorageError::Refused(
                "this client's deleteRange can delete keys before the range, so it is served only \
                 inside one region: use a scan and batchDelete, or `esker kv delete-range`"
                    .into(),
            ));
        }
    }
    let range = target.layout.clip(range, &region);
    storage.check_raw_range(cf, target, &range).await?;
    let shared = range.intersection(&region.range).map(|part| storage.shared_parts(&part));
    if let Some(shared) = shared.filter(|parts| !parts.is_empty()) {
        check_no_plain_key(storage, target, cf, shared).await?;
    }
    let parts = storage.own_parts(Keys::Raw, &range).into_iter();
    let mutations: Vec<_> = parts.map(|range| Mutation::DeleteRange { cf, range }).collect();
    if mutations.is_empty() {
        return Ok(RawDeleteRangeResponse::default());
    }
    let mutations =
        without_repeats(storage, &target, mutations, is_repeat(context.as_ref())).await?;
    let applied_index = write_tagged(storage, &target, mutations, None, None).await?;
    Ok(RawDeleteRangeResponse { applied_index, ..Default::default() })
}

/// Checks that no plain key lies in these parts of keyspaces that release 0.2.0 created. A range
/// cannot separate the two kinds of key there: a plain client's deletion would miss such a key, and
/// the keyspace's deletion would remove it.
async fn check_no_plain_key(
    storage: &Storage,
    target: Target,
    cf: Cf,
    parts: Vec<KeyRange>,
) -> Result<(), StorageError> {
    let context = RequestContext { replica_read: false, tag: None, ..target.context };
    let view = storage.view(Target { context, ..target }).await?.uncounted().clone();
    let (now_s, names_key) = (storage.now_s(), storage.uses_plain_keys());
    let check = move || -> Result<(), StorageError> {
        for part in &parts {
            let (start, end) = bounds(part);
            let mut pairs = view.iter_uncached(cf, start, end);
            pairs.seek_to_first();
            while pairs.valid()? {
                let key = pairs.key();
                if !is_encoded(key) {
                    let value =
                        StoredValue::read(pairs.value()).map_err(|it| malformed(it, key))?;
                    if is_live(value.expires_at, Some(now_s))? {
                        let which = if names_key {
                            format!("the plain key {}", display_key(key))
                        } else {
                            "a plain key".to_owned()
                        };
                        return Err(StorageError::Refused(format!(
                            "{which} lies among the keys of a keyspace, where a range deletion \
                             cannot tell them apart: delete the keys one by one"
                        )));
                    }
                }
                pairs.next();
            }
        }
        Ok(())
    };
    storage.read_long(target.region, check).await
}

/// Whether a range begins or ends at a boundary of its region, stored or rounded.
///
/// client-java splits a range by region, and begins each part except the first at the start of its
/// region. After a merge, that start lies before the range, so those parts are dangerous. The first
/// part, which ends at its region's end, is refused too, so that a failed deletion has deleted
/// nothing.
fn reaches_boundary(range: &KeyRange, region: &KeyRange) -> bool {
    let is_at = |key: &Bytes, boundary: &Bytes| key == boundary || *key == ceiling(boundary);
    let reaches_end = match (range.end(), region.end()) {
        (Some(end), Some(boundary)) => end >= boundary,
        (end, _) => end.is_none(),
    };
    reaches_end || is_at(range.start(), region.start())
}
