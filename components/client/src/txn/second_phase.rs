//! The second phase of commits that have returned: their locks become versions.
//!
//! Under load, small transactions share it. Their keys are gathered for a moment, and each region
//! gets one `ResolveLock` for all of them, which is one command and one Raft write. Without load a
//! transaction sends its own `Commit` at once, so that its locks are not held longer than needed.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::{CommitRequest, ResolveLockRequest, TxnInfo};
use parking_lot::Mutex;

use super::background::{MAX_BACKGROUND, Permit, log_failure};
use super::{TxnClient, failure, key_size};
use crate::error::ClientError;
use crate::kv::{FanOut, RegionRequest};

/// The number of background transactions from which further ones share their second phase.
const MIN_BUSY_TXNS: usize = 8;

/// Keys are gathered for half as long as the batch's first commit took, within these bounds. So locks
/// stay longer only where they are held for long anyway.
const MIN_GATHER_TIME: Duration = Duration::from_millis(1);
const MAX_GATHER_TIME: Duration = Duration::from_millis(3);

/// The most keys in one batch. A store handles this many without switching threads.
const MAX_BATCH_KEYS: usize = 64;

/// A transaction with more keys than this commits them by itself.
const MAX_GATHERED_TXN_KEYS: usize = 16;

/// The batch that is gathering keys. Its task owns it, so it ends with the task's runtime.
#[derive(Default)]
pub(super) struct Gathering(Mutex<Weak<Mutex<Batch>>>);

#[derive(Default)]
struct Batch {
    keys: Vec<(Bytes, TxnInfo)>,
    permits: Vec<Permit>,
    is_sent: bool,
}

impl TxnClient {
    /// Commits the remaining keys of a committed transaction in the background, and waits for that
    /// only under backpressure. `took` is the duration of the commit so far.
    pub(super) async fn commit_secondaries(
        &self,
        request: CommitRequest,
        keys: Vec<Bytes>,
        took: Duration,
    ) {
        let (start, commit) = (Timestamp(request.start_version), Timestamp(request.commit_version));
        let running = self.background.running();
        if keys.len() <= MAX_GATHERED_TXN_KEYS
            && (MIN_BUSY_TXNS..MAX_BACKGROUND).contains(&running)
            && let Some(permit) = self.background.try_permit(start, Some(commit))
        {
            let txn = TxnInfo { txn: start.0, status: commit.0 };
            return self.gather(
                permit,
                txn,
                keys,
                (took / 2).clamp(MIN_GATHER_TIME, MAX_GATHER_TIME),
            );
        }
        let task = self.finish(start, Some(commit), |client| async move {
            let request = |keys| CommitRequest { keys, ..request.clone() };
            client.send_for_keys(keys, request, |response| response.error.map(|error| *error)).await
        });
        if running >= MAX_BACKGROUND {
            // The transaction has committed, even if this fails.
            let _ = Box::pin(self.join(task)).await;
        }
    }

    fn gather(&self, permit: Permit, txn: TxnInfo, keys: Vec<Bytes>, time: Duration) {
        let mut gathering = self.gathering.0.lock();
        if let Some(batch) = gathering.upgrade() {
            let mut batch = batch.lock();
            if !batch.is_sent && batch.keys.len() + keys.len() <= MAX_BATCH_KEYS {
                batch.keys.extend(keys.into_iter().map(|key| (key, txn)));
                batch.permits.push(permit);
                return;
            }
        }

        let keys = keys.into_iter().map(|key| (key, txn)).collect();
        let batch = Arc::new(Mutex::new(Batch { keys, permits: vec![permit], is_sent: false }));
        *gathering = Arc::downgrade(&batch);
        drop(gathering);
        let client = self.for_background();
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            let sent = Batch { is_sent: true, ..Batch::default() };
            let Batch { keys, permits, .. } = std::mem::replace(&mut *batch.lock(), sent);
            log_failure(Timestamp(txn.txn), &client.commit_together(keys).await);
            drop(permits);
        });
    }

    async fn commit_together(&self, keys: Vec<(Bytes, TxnInfo)>) -> Result<(), ClientError> {
        let size = |(key, _): &(Bytes, TxnInfo)| key_size(key);
        let FanOut { completed, error, .. } =
            self.kv.fan_out(keys, |it| &it.0, size, request).await;
        let refused = completed.into_iter().find_map(|(part, response)| {
            Some(failure(ResolveLockRequest::CALL, &part.items[0].0, *response.error?))
        });
        error.or(refused).map_or(Ok(()), Err)
    }
}

/// The request for the keys of one region. A store commits each key whose lock is that of any of
/// the transactions.
fn request(keys: Vec<(Bytes, TxnInfo)>) -> ResolveLockRequest {
    let (keys, mut txn_infos): (Vec<Bytes>, Vec<TxnInfo>) = keys.into_iter().unzip();
    txn_infos.sort_unstable_by_key(|info| info.txn);
    txn_infos.dedup();
    // The protocol wants one transaction in these fields where there are keys.
    let TxnInfo { txn, status } = txn_infos.pop().expect("a part has a key");
    ResolveLockRequest {
        start_version: txn,
        commit_version: status,
        txn_infos,
        keys,
        ..Default::default()
    }
}
