//! Retries of transient refusals: a request is held and sent again for a while before its client
//! gets the error.
//!
//! A write that is held is in memory. While it is with the region's worker, its bytes are in the
//! store's quota for writes. While it is refused, they are in a pool of their own, or else the
//! write is not kept. That is decided when the response is given, and not when the caller checks
//! it: a client that has stopped reading its responses must neither keep memory nor use up a quota.

use std::sync::Arc;
use std::time::Duration;

use esker_rpc::backoff::Backoff;
use esker_rpc::quota::{Permit, Quota};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::command::Mutation;
use crate::config::{
    MAX_BUSY_RETRIES, MAX_BUSY_RETRY_BYTES, MAX_LEADERLESS_RETRIES, MAX_LEADERLESS_RETRY_BYTES,
    REQUEST_RETRY_BACKOFF, RETRY_TIMEOUT,
};
use crate::error::{RequestError, Transient};

/// The pools of requests that wait until the store is less busy, and for those that wait until a
/// region has a leader.
#[derive(Debug)]
pub struct RetryPools {
    busy: RetryPool,
    leaderless: RetryPool,
}

#[derive(Debug)]
struct RetryPool {
    slots: Arc<Semaphore>,
    /// For the writes among them.
    bytes: Arc<Quota>,
}

impl Default for RetryPools {
    fn default() -> Self {
        let pools = |requests, bytes| RetryPool {
            slots: Arc::new(Semaphore::new(requests)),
            bytes: Quota::new(bytes),
        };
        RetryPools {
            busy: pools(MAX_BUSY_RETRIES, MAX_BUSY_RETRY_BYTES),
            leaderless: pools(MAX_LEADERLESS_RETRIES, MAX_LEADERLESS_RETRY_BYTES),
        }
    }
}

impl RetryPools {
    fn of(&self, transient: Transient) -> &RetryPool {
        match transient {
            Transient::Busy => &self.busy,
            Transient::Leaderless => &self.leaderless,
        }
    }
}

/// What a write keeps to be sent again. Its caller has it, and its [`Reply`] handles it.
///
/// [`Reply`]: crate::message::Reply
#[derive(Debug)]
pub struct RetainedWrite {
    pools: Arc<RetryPools>,
    bytes: usize,
    /// Nothing when the write will not be sent again.
    load: Mutex<Option<Payload>>,
}

#[derive(Debug)]
struct Payload {
    mutations: Vec<Mutation>,
    /// While it is refused: why, and its part of the bytes of that pool.
    waits: Option<(Transient, Permit)>,
}

impl RetainedWrite {
    /// A write of so many bytes.
    pub fn new(pools: Arc<RetryPools>, bytes: usize, mutations: Vec<Mutation>) -> RetainedWrite {
        RetainedWrite { pools, bytes, load: Mutex::new(Some(Payload { mutations, waits: None })) }
    }

    /// Whether the write may be sent again.
    pub fn is_here(&self) -> bool {
        self.load.lock().is_some()
    }

    /// The mutations, to be sent. From now on they are in the store's quota.
    pub fn mutations(&self) -> Option<Vec<Mutation>> {
        let mut load = self.load.lock();
        let load = load.as_mut()?;
        load.waits = None;
        Some(load.mutations.clone())
    }

    /// The write is served, or refused for this reason.
    pub fn on_response(&self, error: Option<&RequestError>) {
        let mut load = self.load.lock();
        let Some(kept) = load.as_mut() else { return };
        let transient = error.and_then(RequestError::transient);
        if let (Some(transient), Some((waits_for, _))) = (transient, &kept.waits)
            && transient == *waits_for
        {
            return;
        }
        let taken = transient.and_then(|transient| {
            let taken = self.pools.of(transient).bytes.try_acquire(self.bytes)?;
            Some((transient, taken))
        });
        match taken {
            Some(waits) => kept.waits = Some(waits),
            None => *load = None,
        }
    }
}

/// How one request is held.
#[derive(Default)]
pub(super) struct Retry {
    slot: Option<RetrySlot>,
}

/// A slot in one of the two pools.
struct RetrySlot {
    /// The first refusal, in whichever pool.
    since: Instant,
    transient: Transient,
    /// Between the next two attempts.
    wait: Backoff,
    _permit: OwnedSemaphorePermit,
}

impl Retry {
    /// How long to wait before the next attempt; nothing when there should be none.
    pub fn next_wait(&mut self, pools: &RetryPools, error: &RequestError) -> Option<Duration> {
        let transient = error.transient()?;
        if self.slot.as_ref().is_none_or(|slot| slot.transient != transient) {
            let permit = Arc::clone(&pools.of(transient).slots).try_acquire_owned().ok()?;
            let (since, wait) = match &self.slot {
                // In the other pool by now, and for no longer in all.
                Some(slot) => (slot.since, slot.wait.clone()),
                None => {
                    metrics::counter!("esker_requests_held_total").increment(1);
                    (Instant::now(), REQUEST_RETRY_BACKOFF)
                }
            };
            self.slot = Some(RetrySlot { since, transient, wait, _permit: permit });
        }
        let slot = self.slot.as_mut()?;
        let wait = slot.wait.delay();
        if slot.since.elapsed() + wait > RETRY_TIMEOUT {
            return None;
        }
        slot.wait.grow();
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use esker_model::RegionId;

    use super::*;

    const VALUE: usize = 8 << 20;

    /// The writes that are kept of so many that are refused at the same time.
    fn refuse(pools: &Arc<RetryPools>, writes: usize, error: &RequestError) -> Vec<RetainedWrite> {
        let mut kept: Vec<RetainedWrite> =
            (0..writes).map(|_| RetainedWrite::new(pools.clone(), VALUE, Vec::new())).collect();
        kept.iter().for_each(|write| write.on_response(Some(error)));
        kept.retain(RetainedWrite::is_here);
        kept
    }

    #[test]
    fn the_writes_that_are_held_are_bounded_in_bytes() {
        let pools = Arc::new(RetryPools::default());
        let busy = RequestError::ServerIsBusy { reason: "a test".into() };
        let leaderless = RequestError::NotLeader { region: RegionId(7), leader: None };
        let held = refuse(&pools, 100, &busy);
        assert_eq!(held.len(), MAX_BUSY_RETRY_BYTES / VALUE);
        let others = refuse(&pools, 100, &leaderless);
        assert_eq!(
            others.len(),
            MAX_LEADERLESS_RETRY_BYTES / VALUE,
            "they have a pool of their own"
        );
        // One is tried again, and refused again, before it was sent.
        held[0].on_response(Some(&busy));
        assert!(held[0].is_here());
        assert_eq!(refuse(&pools, 100, &busy).len(), 0);
        // It is sent, and frees quota for another.
        assert!(held[0].mutations().is_some());
        assert_eq!(refuse(&pools, 100, &busy).len(), 1);
        drop(held);
        assert_eq!(refuse(&pools, 100, &busy).len(), MAX_BUSY_RETRY_BYTES / VALUE);
    }

    #[test]
    fn a_write_is_not_kept_when_its_outcome_is_decided() {
        let pools = Arc::new(RetryPools::default());
        let decided = [None, Some(RequestError::StaleCommand(RegionId(7)))];
        for outcome in decided {
            let write = RetainedWrite::new(pools.clone(), VALUE, Vec::new());
            assert!(write.is_here() && write.mutations().is_some());
            write.on_response(outcome.as_ref());
            assert!(!write.is_here() && write.mutations().is_none());
        }
    }
}
