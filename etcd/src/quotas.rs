//! The memory that etcd's API may take on one member.

use std::sync::Arc;

use esker_rpc::quota::{AsyncQuota, Permit, Quota};

use crate::error::{Error, Result};

const MIB: usize = 1 << 20;

/// A message up to this size is always admitted, so that stalled clients cannot block small calls.
pub const SMALL_MESSAGE_BYTES: usize = 16 << 10;

pub struct Quotas {
    /// Large requests, from before they are read until they are served.
    pub requests: AsyncQuota,
    /// Large responses, from their first pair until the socket has their last byte.
    pub responses: Arc<Quota>,
    /// The same for the events of watches.
    pub events: Arc<Quota>,
    /// Watches and their streams.
    pub watches: Arc<Quota>,
    /// Current versions of keys.
    pub cache_bytes: usize,
    /// The latest events.
    pub recent_bytes: usize,
}

impl Quotas {
    /// The quotas on a node with this memory budget.
    pub fn new(node_bytes: usize) -> Quotas {
        let share = |parts: usize, least_mib: usize| (node_bytes / parts).max(least_mib * MIB);
        Quotas {
            requests: AsyncQuota::new(32 * MIB),
            responses: Quota::new(share(8, 128)),
            events: Quota::new(share(32, 32)),
            watches: Quota::new(share(8, 128)),
            cache_bytes: share(8, 64),
            recent_bytes: share(32, 32).min(256 * MIB),
        }
    }
}

/// The memory of one response while it is built and sent.
pub struct Budget {
    quota: Arc<Quota>,
    permit: Permit,
    bytes: usize,
}

impl Budget {
    pub fn new(quotas: &Quotas) -> Budget {
        Budget { quota: Arc::clone(&quotas.responses), permit: Permit::default(), bytes: 0 }
    }

    pub fn charge(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        let (held, limit) = (self.permit.bytes(), self.quota.limit());
        if self.bytes <= held.max(SMALL_MESSAGE_BYTES) {
            return Ok(());
        }
        if self.bytes > limit {
            return Err(Error::Limit(format!(
                "the response needs more than {} MiB: ask for fewer keys with a limit, or raise memory-mib",
                limit / MIB
            )));
        }
        if self.quota.used() + self.bytes - held > limit {
            return Err(Error::TooManyRequests);
        }
        match held {
            0 => self.permit = self.quota.force_acquire(self.bytes),
            _ => self.permit.resize(self.bytes),
        }
        Ok(())
    }

    /// Lets later charges reuse the bytes of something that was dropped.
    pub fn refund(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }

    pub fn into_permit(self) -> Permit {
        self.permit
    }
}
