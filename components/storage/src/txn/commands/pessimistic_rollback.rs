//! `KVPessimisticRollback`: releases pessimistic locks, of the given keys or else of the whole region.
//!
//! | the key has | effect |
//! |---|---|
//! | this transaction's pessimistic lock, taken at the request's `for_update_ts` or before | it is removed, and leaves no record |
//! | anything else | none: a later statement may have locked it again, or prewritten it |

use std::sync::Arc;

use esker_model::{KeyRange, Timestamp};
use esker_rpc::proto::kvrpcpb::{PessimisticRollbackRequest, PessimisticRollbackResponse};

use crate::txn::key::Key;
use crate::txn::ranges::{Ending, Selection};
use crate::txn::record::Lock;
use crate::txn::scheduler::CommandContext;
use crate::{Storage, StorageError};

pub(crate) async fn pessimistic_rollback(
    storage: &Storage,
    request: PessimisticRollbackRequest,
) -> Result<PessimisticRollbackResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let start_ts = storage.checked(target.region, request.start_version).await?;
    let up_to = Timestamp(request.for_update_ts);
    let is_released = move |lock: &Lock| {
        let is_later = lock.for_update_ts > up_to;
        lock.start_ts == start_ts && lock.is_pessimistic() && !is_later
    };
    let release = move |cx: &mut CommandContext<'_>, key: &Key| {
        if cx.reader.lock(key)?.as_ref().is_some_and(is_released) {
            cx.changes.unlock(key);
        }
        Ok(())
    };
    let keys = Key::lockable(&target, &request.keys);
    let selection = if request.keys.is_empty() {
        storage.execute_on_locks(target, is_released, release).await?;
        Selection::Ranges(vec![KeyRange::all()])
    } else {
        storage.execute_in_parts(target, &keys, &Arc::new(release)).await?;
        Selection::Keys(&keys)
    };
    let ending = move |lock: &Lock| is_released(lock).then_some(Ending::Release);
    storage.end_range_locks(target, selection, ending).await?;
    Ok(PessimisticRollbackResponse::default())
}
