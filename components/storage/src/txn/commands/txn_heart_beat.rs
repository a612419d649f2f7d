//! `KvTxnHeartBeat`: a transaction's coordinator reports that it is alive.
//!
//! | the primary has | response | effect |
//! |---|---|---|
//! | this transaction's lock, of any kind | its time to live | the time to live grows to the requested one, and never shrinks |
//! | anything else | `txn_not_found` | none |

use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::{TxnHeartBeatRequest, TxnHeartBeatResponse};

use crate::txn::key::Key;
use crate::txn::key_error::txn_not_found;
use crate::txn::record::Lock;
use crate::txn::scheduler::Needs;
use crate::{Storage, StorageError};

pub(crate) async fn heart_beat(
    storage: &Storage,
    request: TxnHeartBeatRequest,
) -> Result<TxnHeartBeatResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let (start_ts, ttl_ms) = (Timestamp(request.start_version), request.advise_lock_ttl);
    let primary = Key::new(&target, &request.primary_lock)?;
    let extended = storage.execute(target, [primary], Needs::batched(), move |cx| {
        let key = &cx.keys[0];
        let lock =
            cx.reader.own_lock(key, start_ts)?.ok_or_else(|| txn_not_found(start_ts, key))?;
        let lock_ttl = lock.ttl_ms.max(ttl_ms);
        if lock.ttl_ms < ttl_ms {
            cx.changes.lock(key, Lock { ttl_ms, ..lock });
        }
        Ok(TxnHeartBeatResponse { lock_ttl, ..Default::default() })
    });
    extended.await
}
