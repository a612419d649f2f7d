//! `KvCheckSecondaryLocks`: whether an async commit has all its locks, and so is committed.
//!
//! | the keys have | response | effect |
//! |---|---|---|
//! | all a prewritten lock of the transaction | these locks | none |
//! | one its commit | that timestamp | none |
//! | one its pessimistic lock, its rollback, or nothing of it | no locks, and no timestamp | a protected rollback on that key, so that the response stays true |
//! | one that no transaction can lock, such as a key that is too long | no locks, and no timestamp | none |

use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::kvrpcpb::{CheckSecondaryLocksRequest, CheckSecondaryLocksResponse};
use esker_rpc::service::Caller;

use super::rollback::roll_back;
use crate::txn::key::Key;
use crate::{Storage, StorageError};

pub(crate) async fn check_secondary_locks(
    storage: &Storage,
    request: CheckSecondaryLocksRequest,
    caller: Caller,
) -> Result<(CheckSecondaryLocksResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let start_ts = storage.checked_for_rollback(target.region, request.start_version).await?;
    storage.txn().lock_table.raise(start_ts);
    // Keep duplicate keys, because clients compare the number of keys with the number of locks.
    let mut keys: Vec<Key> =
        request.keys.iter().filter_map(|key| Key::new(&target, key).ok()).collect();
    keys.sort_unstable();
    let are_lockable = keys.len() == request.keys.len();
    let checked = storage.execute_listing_locks(target, keys.into(), &caller, move |cx, listed| {
        let mut locks = Vec::new();
        for key in cx.keys {
            match cx.reader.own_lock(key, start_ts)? {
                Some(lock) if !lock.is_pessimistic() => {
                    let lock = lock.info(&key.plain);
                    listed.add(&lock)?;
                    locks.push(lock);
                }
                _ => {
                    let commit_ts = roll_back(cx, key, start_ts, true)?.map_or(0, |ts| ts.0);
                    return Ok(CheckSecondaryLocksResponse { commit_ts, ..Default::default() });
                }
            }
        }
        if !are_lockable {
            locks.clear();
        }
        Ok(CheckSecondaryLocksResponse { locks, ..Default::default() })
    });
    checked.await
}
