//! Retries of transient refusals: a request is held and sent again for a while before its client
//! gets the error.
//!
//! A write's mutations move to the region's worker, and come back with a transient refusal, so no
//! copy is kept for a retry. While a write is with the worker, its bytes count against the store's
//! write quota. While it waits for a retry, they count against a separate pool, and if that is full
//! the write is dropped. This is decided when the response is sent, not when the caller reads it,
//! because a client that has stopped reading its responses must neither hold memory nor use up a
//! quota.

use std::sync::Arc;
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_common::quota::{Permit, Quota};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::command::Mutation;
use crate::config::{
    MAX_BUSY_RETRIES, MAX_LEADERLESS_RETRIES, REQUEST_RETRY_BACKOFF, RETRY_TIMEOUT,
};
use crate::error::{RequestError, Transient};
use crate::message::WriteRequest;

/// The two pools of held requests: those that wait for the store to be less busy, and those that
/// wait for a region to have a leader.
#[derive(Debug)]
pub struct RetryPools {
    busy: RetryPool,
    leaderless: RetryPool,
}

#[derive(Debug)]
struct RetryPool {
    slots: Arc<Semaphore>,
    /// The memory quota for the held writes.
    bytes: Arc<Quota>,
}

impl RetryPools {
    /// Creates pools that together hold up to `bytes` of writes.
    pub fn new(bytes: usize) -> Self {
        let pool = |requests| RetryPool {
            slots: Arc::new(Semaphore::new(requests)),
            bytes: Quota::new(bytes / 2),
        };
        RetryPools { busy: pool(MAX_BUSY_RETRIES), leaderless: pool(MAX_LEADERLESS_RETRIES) }
    }

    fn of(&self, transient: Transient) -> &RetryPool {
        match transient {
            Transient::Busy => &self.busy,
            Transient::Leaderless => &self.leaderless,
        }
    }

    /// Charges a refused write to the pool for `error`. Returns `None` if it will not be retried.
    pub fn retain(&self, mut write: UnsentWrite, error: &RequestError) -> Option<UnsentWrite> {
        let transient = error.transient()?;
        if write.waits.as_ref().is_none_or(|(waits_for, _)| *waits_for != transient) {
            write.waits = Some((transient, self.of(transient).bytes.try_acquire(write.bytes)?));
        }
        Some(write)
    }

    /// Refuses a write that is in no entry. Only a write that is refused this way can be retried.
    pub fn refuse(&self, request: WriteRequest, error: RequestError) {
        let WriteRequest { mutations, bytes, reply, .. } = request;
        let write = reply.is_retried().then(|| UnsentWrite::new(mutations, bytes));
        let retained = write.and_then(|write| self.retain(write, &error));
        reply.refuse(error, retained);
    }
}

/// The mutations of a write that is not currently queued at the region's worker.
#[derive(Debug)]
pub struct UnsentWrite {
    mutations: Vec<Mutation>,
    bytes: usize,
    /// Set once the write is refused: the reason, and its permit in that reason's pool.
    waits: Option<(Transient, Permit)>,
}

impl UnsentWrite {
    /// Wraps mutations whose size is `bytes`.
    pub fn new(mutations: Vec<Mutation>, bytes: usize) -> UnsentWrite {
        UnsentWrite { mutations, bytes, waits: None }
    }

    /// Releases the mutations for sending. From now on they count against the store's write quota.
    pub fn into_mutations(self) -> Vec<Mutation> {
        self.mutations
    }
}

/// The retry state of one request.
#[derive(Default)]
pub(super) struct Retry {
    /// Boxed to keep requests small, because few are held.
    slot: Option<Box<RetrySlot>>,
}

/// A slot in one of the two pools.
struct RetrySlot {
    /// The time of the first refusal, in either pool.
    since: Instant,
    transient: Transient,
    /// The backoff between attempts.
    wait: Backoff,
    _permit: OwnedSemaphorePermit,
}

impl Retry {
    /// The delay before the next attempt, or `None` if there should be none.
    pub fn next_wait(&mut self, pools: &RetryPools, error: &RequestError) -> Option<Duration> {
        let transient = error.transient()?;
        if self.slot.as_ref().is_none_or(|slot| slot.transient != transient) {
            let permit = Arc::clone(&pools.of(transient).slots).try_acquire_owned().ok()?;
            let (since, wait) = match &self.slot {
                // The request changes pools, and keeps its overall deadline.
                Some(slot) => (slot.since, slot.wait.clone()),
                None => {
                    metrics::counter!("esker_requests_held_total").increment(1);
                    (Instant::now(), REQUEST_RETRY_BACKOFF)
                }
            };
            self.slot = Some(Box::new(RetrySlot { since, transient, wait, _permit: permit }));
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
    const POOL_BYTES: usize = 64 << 20;

    /// Refuses `writes` writes at the same time, and returns those that are retained.
    fn refuse(pools: &RetryPools, writes: usize, error: &RequestError) -> Vec<UnsentWrite> {
        (0..writes)
            .filter_map(|_| pools.retain(UnsentWrite::new(Vec::new(), VALUE), error))
            .collect()
    }

    #[test]
    fn the_writes_that_are_held_are_bounded_in_bytes() {
        let pools = RetryPools::new(2 * POOL_BYTES);
        let busy = RequestError::ServerIsBusy { reason: "a test".into() };
        let leaderless = RequestError::NotLeader { region: RegionId(7), leader: None };
        let mut held = refuse(&pools, 100, &busy);
        assert_eq!(held.len(), POOL_BYTES / VALUE);
        let others = refuse(&pools, 100, &leaderless);
        assert_eq!(others.len(), POOL_BYTES / VALUE, "they have a pool of their own");
        // One is retried, and refused again before it is sent.
        let again = pools.retain(held.remove(0), &busy).expect("it keeps its place");
        assert_eq!(refuse(&pools, 100, &busy).len(), 0);
        // Sending the write frees its quota for another one.
        let _sent = again.into_mutations();
        assert_eq!(refuse(&pools, 100, &busy).len(), 1);
        assert!(pools.retain(held.remove(0), &leaderless).is_none(), "the other pool is full");
        drop(held);
        assert_eq!(refuse(&pools, 100, &busy).len(), POOL_BYTES / VALUE);
    }

    #[test]
    fn a_write_is_not_kept_when_its_outcome_is_decided() {
        let decided = RequestError::StaleCommand(RegionId(7));
        assert_eq!(refuse(&RetryPools::new(2 * POOL_BYTES), 1, &decided).len(), 0);
    }
}
