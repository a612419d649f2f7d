//! Gets of many raw keys at once.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_mutants::bug;
use esker_raftstore::RegionSnapshot;
use esker_raftstore::raw_value::StoredValue;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::page::page_limit;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::Caller;

use super::{family, malformed};
use crate::keys::KeyLayout;
use crate::pairs::Pairs;
use crate::reads::{Read, TimeSlice};
use crate::target::check_key;
use crate::{Storage, StorageError, time};

/// A batch get in progress.
struct Gets {
    view: RegionSnapshot,
    now_s: Option<u64>,
    cf: Cf,
    layout: KeyLayout,
    /// The keys in the client's form. A request may have millions, so each is encoded only when it
    /// is read.
    keys: Arc<Vec<Bytes>>,
    /// The index of the next key to read.
    next: usize,
    found: Pairs,
    /// The size at which the [page](esker_rpc::page) ends.
    max_bytes: usize,
}

impl Read for Gets {
    type Output = Vec<KvPair>;

    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Vec<KvPair>>, StorageError> {
        let Gets { view, now_s, cf, layout, keys, next, found, max_bytes } = self;
        let mut bytes = 0;
        while let Some(key) = keys.get(*next).filter(|_| found.bytes() < *max_bytes) {
            if slice.charge(bytes) {
                return Ok(None);
            }
            *next += 1;
            let stored = &layout.stored(key)?;
            check_key(view.descriptor(), stored)?;
            let added = view.get_with(*cf, stored, |value| {
                bytes = value.len();
                let value = StoredValue::read(value).map_err(|error| malformed(error, stored))?;
                let is_live = time::is_live(value.expires_at, *now_s)?;
                bug!(ReadExpiredValue, is_live = true);
                if is_live {
                    slice.add_pair(key.len(), value.value.len())?;
                    found.push(key, value.value);
                }
                Ok::<(), StorageError>(())
            })?;
            added.transpose()?;
        }
        Ok(Some(std::mem::take(found).into_vec()))
    }
}

/// Returns the pairs that exist, in the order of the request's keys.
pub(crate) async fn batch_get(
    storage: &Storage,
    request: RawBatchGetRequest,
    caller: Caller,
) -> Result<(RawBatchGetResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let cf = family(&request.cf)?;
    let max_bytes = page_limit(request.max_bytes);
    let keys = Arc::new(request.keys);
    let begin = |view, now_s| Gets {
        view,
        now_s,
        cf,
        layout: target.layout,
        keys: Arc::clone(&keys),
        next: 0,
        found: Pairs::default(),
        max_bytes,
    };
    let (pairs, permit) = storage.read(target, caller.connection, begin).await?;
    Ok((RawBatchGetResponse { pairs, ..Default::default() }, permit))
}
