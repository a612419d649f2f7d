//! Byte quotas. A caller acquires a permit for some bytes, and dropping the permit releases them.
//!
//! | kind | when the bytes are not available | for |
//! |---|---|---|
//! | [`Quota`] | refuses at once | threads that must never wait |
//! | [`AsyncQuota`] | waits in a first-come, first-served queue | tasks that apply backpressure to a client |

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A byte quota that never waits. All operations are sequentially consistent, so a caller may
/// build its own wake-ups on [`Quota::used`].
#[derive(Debug)]
pub struct Quota {
    used: AtomicUsize,
    limit: usize,
}

impl Quota {
    /// A quota of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Quota> {
        Arc::new(Quota { used: AtomicUsize::new(0), limit })
    }

    /// The limit in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// The bytes in use. They exceed the limit after a forced or oversized acquisition.
    pub fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// Acquires `bytes` if they are available. A request larger than the limit is granted when the
    /// quota is unused, because it could never be granted otherwise.
    pub fn try_acquire(self: &Arc<Self>, bytes: usize) -> Option<Permit> {
        let before = self.used.fetch_add(bytes, SeqCst);
        if before + bytes <= self.limit || before == 0 {
            return Some(Permit { quota: Some(Arc::clone(self)), bytes });
        }
        self.release(bytes);
        None
    }

    /// Acquires `bytes` regardless of the limit, for data that exists already.
    pub fn force_acquire(self: &Arc<Self>, bytes: usize) -> Permit {
        self.charge(bytes);
        Permit { quota: Some(Arc::clone(self)), bytes }
    }

    /// Counts `bytes` as used, regardless of the limit and without a permit: for a queue whose
    /// consumer [releases](Quota::release) many items at once.
    pub fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes, SeqCst);
    }

    /// Releases bytes that were [charged](Quota::charge).
    ///
    /// # Panics
    /// If fewer bytes are in use.
    pub fn release(&self, bytes: usize) {
        let before = self.used.fetch_sub(bytes, SeqCst);
        assert!(before >= bytes, "{bytes} bytes were released, but only {before} were in use");
    }
}

/// Bytes of a [`Quota`], released on drop. The default permit belongs to no quota.
#[derive(Debug, Default)]
pub struct Permit {
    quota: Option<Arc<Quota>>,
    bytes: usize,
}

impl Permit {
    /// The bytes that this permit holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Holds `bytes` from now on, regardless of the limit.
    pub fn resize(&mut self, bytes: usize) {
        if let Some(quota) = &self.quota {
            if bytes > self.bytes {
                quota.charge(bytes - self.bytes);
            } else if bytes < self.bytes {
                quota.release(self.bytes - bytes);
            }
        }
        self.bytes = bytes;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// A byte quota whose callers wait in a fair queue. It is never exceeded. Clones share the quota.
#[derive(Clone, Debug)]
pub struct AsyncQuota {
    bytes: Arc<Semaphore>,
    limit: usize,
}

impl AsyncQuota {
    /// The largest limit.
    pub const MAX_BYTES: usize = Semaphore::MAX_PERMITS;

    /// A quota of `limit` bytes.
    ///
    /// # Panics
    /// If `limit` exceeds [`AsyncQuota::MAX_BYTES`].
    pub fn new(limit: usize) -> AsyncQuota {
        AsyncQuota { bytes: Arc::new(Semaphore::new(limit)), limit }
    }

    /// The limit in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// The bytes that are neither held nor promised to a waiter.
    pub fn available(&self) -> usize {
        self.bytes.available_permits()
    }

    /// Acquires `bytes` if they are available now. Never overtakes a waiter.
    pub fn try_acquire(&self, bytes: usize) -> Option<AsyncPermit> {
        let bytes = u32::try_from(bytes).ok()?;
        Arc::clone(&self.bytes).try_acquire_many_owned(bytes).ok().map(AsyncPermit)
    }

    /// Waits for `bytes`, without a timeout. `None` for 4 GiB or more, which no permit can hold.
    pub async fn acquire(&self, bytes: usize) -> Option<AsyncPermit> {
        let bytes = u32::try_from(bytes).ok()?;
        Arc::clone(&self.bytes).acquire_many_owned(bytes).await.ok().map(AsyncPermit)
    }

    /// Waits for `bytes`, for `timeout` at most. Sets no timer if they are available now.
    pub async fn acquire_timeout(&self, bytes: usize, timeout: Duration) -> Option<AsyncPermit> {
        if let Some(permit) = self.try_acquire(bytes) {
            return Some(permit);
        }
        // Boxed, so that the rare wait does not enlarge every caller's future.
        Box::pin(tokio::time::timeout(timeout, self.acquire(bytes))).await.ok()?
    }
}

/// Bytes of an [`AsyncQuota`], released on drop.
#[derive(Debug)]
pub struct AsyncPermit(OwnedSemaphorePermit);

impl AsyncPermit {
    /// The bytes that this permit holds.
    pub fn bytes(&self) -> usize {
        self.0.num_permits()
    }

    /// Takes over the bytes of `other`.
    ///
    /// # Panics
    /// If `other` belongs to another quota.
    pub fn merge(&mut self, other: AsyncPermit) {
        self.0.merge(other.0);
    }

    /// Releases all but `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        let excess = self.bytes().saturating_sub(bytes);
        drop(self.0.split(excess));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_quota_refuses_beyond_its_limit_until_permits_are_dropped() {
        let quota = Quota::new(10);
        let first = quota.try_acquire(6).expect("ten are available");
        assert!(quota.try_acquire(5).is_none());
        let second = quota.try_acquire(4).expect("four are available");
        assert!(quota.try_acquire(1).is_none());
        drop(first);
        assert_eq!(quota.used(), 4);
        drop(second);
        assert_eq!(quota.used(), 0);
    }

    #[test]
    fn an_oversized_request_is_granted_only_by_an_unused_quota() {
        let quota = Quota::new(10);
        let large = quota.try_acquire(25).expect("the quota is unused");
        assert!(quota.try_acquire(0).is_none());
        drop(large);
        let _small = quota.try_acquire(1).expect("ten are available");
        assert!(quota.try_acquire(25).is_none());
    }

    #[test]
    fn forced_bytes_count_beyond_the_limit() {
        let quota = Quota::new(10);
        let mut permit = quota.force_acquire(8);
        permit.resize(30);
        quota.charge(5);
        assert_eq!((permit.bytes(), quota.used(), quota.limit()), (30, 35, 10));
        permit.resize(2);
        quota.release(5);
        assert_eq!(quota.used(), 2);
        drop(permit);
        assert_eq!(quota.used(), 0);
    }

    #[test]
    #[should_panic(expected = "only 1 were in use")]
    fn releasing_more_than_is_in_use_panics() {
        let quota = Quota::new(10);
        quota.charge(1);
        quota.release(2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_is_not_overtaken_and_times_out() {
        let (quota, timeout) = (AsyncQuota::new(10), Duration::from_secs(1));
        let mut held = quota.try_acquire(6).expect("ten are available");
        let began = Instant::now();
        assert!(quota.acquire_timeout(5, timeout).await.is_none());
        assert_eq!((began.elapsed(), quota.available()), (timeout, 4));
        let (waited, ()) = tokio::join!(quota.acquire_timeout(5, timeout), async {
            assert!(quota.try_acquire(1).is_none(), "the waiter comes first");
            held.shrink_to(3);
        });
        held.merge(waited.expect("seven were available"));
        assert_eq!((held.bytes(), quota.available()), (8, 2));
        drop(held);
        assert_eq!(quota.available(), 10);
    }
}
