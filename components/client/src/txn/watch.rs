//! Watches of transactional keys: where they begin, and the locks that hold them back.
//! [`crate::watch`] has the rest.

use esker_rpc::proto::kvrpcpb::LockInfo;

use super::TxnClient;
use super::resolve::Purpose;
use crate::error::{ClientError, ErrorKind};
use crate::range::IntoKeyRange;
use crate::watch::{Watch, WatchOptions};

impl TxnClient {
    /// Watches transactional keys. The watch has every commit that begins after this call has returned.
    ///
    /// # Errors
    /// As [`watch_with`](Self::watch_with).
    pub async fn watch(&self, range: impl IntoKeyRange) -> Result<Watch, ClientError> {
        self.watch_with(range, WatchOptions::new()).await
    }

    /// Watches transactional keys: from a timestamp on, after a snapshot, in commit order or with previous
    /// values. Automatic garbage collection does not pass the watch's last resolved timestamp.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] for a timestamp in the future, a backward or empty range, or a bound
    ///   that is longer than a key;
    /// - [`ErrorKind::Refused`] for a timestamp below the safe point, for keys that the caller may not
    ///   read, or at a store's limit of watches;
    /// - [`ErrorKind::Unavailable`] if a region has no leader within the client's deadline.
    pub async fn watch_with(
        &self,
        range: impl IntoKeyRange,
        options: WatchOptions,
    ) -> Result<Watch, ClientError> {
        let now = self.timestamp().await?;
        let start = self.snapshot(options.since.unwrap_or(now));
        if let Some(since) = options.since.map(|since| since.0) {
            if since > now.0 {
                let why = format!(
                    "timestamp {since} is in the future: the cluster is at {}; watch from a timestamp \
                     that it has issued",
                    now.0
                );
                return Err(ClientError::labelled(ErrorKind::InvalidInput, why));
            }
            let safe_point = self.gc_safe_point().await?.0;
            if since < safe_point {
                let why = format!(
                    "timestamp {since} is below the GC safe point {safe_point}, so changes after it \
                     may be gone: watch again with a snapshot"
                );
                return Err(ClientError::labelled(ErrorKind::Refused, why));
            }
        }
        Watch::open(self.kv.clone(), Some((self.clone(), start)), range, options).await
    }

    /// Finishes the transactions of these locks, unless they are alive.
    pub(crate) async fn resolve_for_watch(&self, locks: Vec<LockInfo>) -> Result<(), ClientError> {
        self.resolve(locks, Purpose::Write).await.map(drop)
    }
}
