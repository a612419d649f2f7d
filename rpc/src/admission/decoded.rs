//! The memory quota of decoded requests.
//!
//! A request with many small elements takes many times its length once it is decoded. So when a message
//! has arrived and its [elements](super::elements) are counted, it waits for a second permit, and is
//! decoded only then. This quota is separate from that of [requests](super::requests), because messages
//! that held part of one quota while they waited for more of it could deadlock.

use std::time::Duration;

use esker_common::quota::{AsyncPermit, AsyncQuota};
use esker_model::limits::MAX_COMMAND_BYTES;

use crate::proto::errorpb;
use crate::service::Request;

/// A message whose decoded elements take at most this much needs no permit.
pub(super) const SMALL_DECODED_BYTES: usize = 32 << 10;

/// The most that an ordinary batch takes. Such requests have their own pool, so that they never wait
/// behind a huge one.
const SHORT_DECODED_BYTES: usize = 1 << 20;

/// A port's quota, unless its owner sets another.
const DEFAULT_DECODE_QUOTA_BYTES: usize = 96 << 20;

/// Each key of a write counts for at least this many bytes towards [`MAX_COMMAND_BYTES`].
const MIN_WRITTEN_KEY_BYTES: usize = 32;

/// A node's memory quota for decoded requests. Clones share it.
#[derive(Clone, Debug)]
pub struct DecodeQuota {
    short: AsyncQuota,
    large: AsyncQuota,
}

impl DecodeQuota {
    /// A quota of `bytes`.
    pub fn new(bytes: usize) -> Self {
        let half = (bytes / 2).clamp(SHORT_DECODED_BYTES, u32::MAX as usize);
        DecodeQuota { short: AsyncQuota::new(half), large: AsyncQuota::new(half) }
    }

    /// The pool for a request of this size, and the amount that it takes there. A request that exceeds
    /// the pool takes all of it.
    fn pool_for(&self, bytes: usize) -> (&AsyncQuota, usize) {
        let pool = if bytes <= SHORT_DECODED_BYTES { &self.short } else { &self.large };
        (pool, bytes.min(pool.limit()))
    }

    pub(super) fn try_acquire(&self, bytes: usize) -> Option<AsyncPermit> {
        let (pool, bytes) = self.pool_for(bytes);
        pool.try_acquire(bytes).or_else(|| self.large.try_acquire(bytes))
    }

    /// Waits for a permit, for `max_wait` at most.
    pub(super) async fn acquire(self, bytes: usize, max_wait: Duration) -> Option<AsyncPermit> {
        let (pool, bytes) = self.pool_for(bytes);
        pool.acquire_timeout(bytes, max_wait).await
    }
}

impl Default for DecodeQuota {
    fn default() -> Self {
        DecodeQuota::new(DEFAULT_DECODE_QUOTA_BYTES)
    }
}

/// The refusal of a write that has too many keys for one log entry. The store would refuse it as well, but only
/// after it has copied every key. Commits and rollbacks have no such limit, because they are written in parts.
pub(crate) fn too_many_keys(request: &Request) -> Option<errorpb::Error> {
    let (context, keys) = match request {
        Request::RawBatchPut(it) => (&it.context, it.pairs.len()),
        Request::RawBatchDelete(it) => (&it.context, it.keys.len()),
        Request::Prewrite(it) => {
            (&it.context, (it.mutations.len() + it.ranges.len()).max(it.secondaries.len()))
        }
        Request::PessimisticLock(it) => (&it.context, it.mutations.len() + it.ranges.len()),
        Request::CheckSecondaryLocks(it) => (&it.context, it.keys.len()),
        _ => return None,
    };
    let size = keys * MIN_WRITTEN_KEY_BYTES;
    (size > MAX_COMMAND_BYTES).then(|| errorpb::Error {
        message: format!(
            "a write of {keys} keys is over the limit of {MAX_COMMAND_BYTES} bytes: send it in parts"
        ),
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge {
            region_id: context.as_ref().map_or(0, |context| context.region_id),
            entry_size: size as u64,
        }),
        ..Default::default()
    })
}
