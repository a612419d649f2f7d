//! The memory quotas of etcd's API on one member.

use std::sync::Arc;

use esker_common::quota::{AsyncQuota, Permit, Quota};
use tokio::sync::Notify;

use crate::error::{Error, Result};

const MIB: usize = 1 << 20;

/// The minimum total. With less, the largest request would not fit into its quota.
const MIN_TOTAL_BYTES: usize = 48 * MIB;

/// A message up to this size is always admitted, so that stalled clients cannot block small calls.
pub const SMALL_MESSAGE_BYTES: usize = 16 << 10;

pub struct Quotas {
    /// Large requests, from before they are read until they are served.
    pub requests: AsyncQuota,
    /// Large responses, from their first pair until the socket has their last byte.
    pub responses: Arc<Quota>,
    /// Notified when the response quota is exhausted. Calls whose clients do not read are then
    /// ended.
    pub responses_wanted: Arc<Notify>,
    /// The events of watches. `events_wanted` is notified when this quota is exhausted.
    pub events: Arc<Quota>,
    pub events_wanted: Arc<Notify>,
    /// Watches and their streams.
    pub watches: Arc<Quota>,
    /// Current versions of keys.
    pub cache_bytes: usize,
    /// The latest events.
    pub recent_bytes: usize,
    /// The journal. A checkpoint begins at half of this.
    pub journal_bytes: usize,
}

impl Quotas {
    /// Quotas that add up to `bytes`.
    pub fn new(bytes: usize) -> Quotas {
        let shares = |count: usize| bytes.max(MIN_TOTAL_BYTES) / 24 * count;
        Quotas {
            requests: AsyncQuota::new(shares(1)),
            responses: Quota::new(shares(14)),
            responses_wanted: Arc::default(),
            events: Quota::new(shares(2)),
            events_wanted: Arc::default(),
            watches: Quota::new(shares(3)),
            cache_bytes: shares(3),
            recent_bytes: shares(1).min(256 * MIB),
            journal_bytes: MIB,
        }
    }

    /// The bytes that events may hold now. They borrow up to half of the responses' quota while it
    /// is unused, because a stalled watch is ended once others lack memory for their events.
    pub fn events_limit(&self) -> usize {
        let (used, limit) = (self.responses.used(), self.responses.limit());
        self.events.limit() + limit.saturating_sub(used).min(limit / 2)
    }
}

/// The memory of one response while it is built and sent.
pub struct Budget<'a> {
    quotas: &'a Quotas,
    permit: Permit,
    bytes: usize,
}

impl<'a> Budget<'a> {
    pub fn new(quotas: &'a Quotas) -> Budget<'a> {
        Budget::with_permit(quotas, Permit::default())
    }

    /// The budget of a response that already holds `permit`.
    pub fn with_permit(quotas: &'a Quotas, permit: Permit) -> Budget<'a> {
        Budget { quotas, bytes: permit.bytes(), permit }
    }

    pub fn quotas(&self) -> &'a Quotas {
        self.quotas
    }

    pub fn charge(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        let quota = &self.quotas.responses;
        let (held, limit) = (self.permit.bytes(), quota.limit());
        if self.bytes <= held.max(SMALL_MESSAGE_BYTES) {
            return Ok(());
        }
        if self.bytes > limit {
            return Err(Error::Limit(format!(
                "the response needs more than {} MiB: ask for fewer keys with a limit, or raise memory-mib",
                limit / MIB
            )));
        }
        let lent = self.quotas.events.used().saturating_sub(self.quotas.events.limit());
        if quota.used() + lent + self.bytes - held > limit {
            self.quotas.responses_wanted.notify_waiters();
            if lent > 0 {
                self.quotas.events_wanted.notify_waiters();
            }
            return Err(Error::TooManyRequests);
        }
        match held {
            0 => self.permit = quota.force_acquire(self.bytes),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quotas_together_stay_within_their_budget() {
        for bytes in [MIN_TOTAL_BYTES, 80 * MIB, 768 * MIB, 50_000 * MIB] {
            let quotas = Quotas::new(bytes);
            let shared = [quotas.responses, quotas.events, quotas.watches].map(|it| it.limit());
            let others = [quotas.requests.limit(), quotas.cache_bytes, quotas.recent_bytes];
            assert!(shared.into_iter().chain(others).sum::<usize>() <= bytes);
        }
    }

    #[test]
    fn events_borrow_only_what_responses_leave_unused() {
        let quotas = Quotas::new(MIN_TOTAL_BYTES);
        let (events, responses) = (quotas.events.limit(), quotas.responses.limit());
        assert_eq!(quotas.events_limit(), events + responses / 2);

        let borrowed = quotas.events.force_acquire(events + MIB);
        assert_eq!(Budget::new(&quotas).charge(responses), Err(Error::TooManyRequests));
        drop(borrowed);
        let mut response = Budget::new(&quotas);
        assert_eq!(response.charge(responses), Ok(()));
        assert_eq!(quotas.events_limit(), events);
    }
}
