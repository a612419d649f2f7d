//! The lease of a quiescent leader, as its worker publishes it to readers on other threads.
//!
//! With thousands of regions, most writes wake a leader, which then quiesces again with the same
//! support. Swapping an [`ArcSwapOption`] takes time for each thread that has ever read one. So the
//! lease stays in place while its leader is awake, and a generation counter tells whether it is in
//! force.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use arc_swap::ArcSwapOption;
use esker_raft::{QuiescentLease, Time};

/// A quiescent leader's published lease. Only the region's worker changes it.
#[derive(Debug, Default)]
pub(super) struct PublishedQuiescentLease {
    /// Odd while `last` is in force. It is incremented whenever a lease begins or ends.
    generation: AtomicU64,
    last: ArcSwapOption<CachedLease>,
}

#[derive(Debug)]
struct CachedLease {
    lease: QuiescentLease,
    /// The end of the lease at the last check, in nanoseconds on the store's clock. It depends only
    /// on the support, so it stays valid when the leader quiesces again.
    until: AtomicU64,
    /// The send time of the newest heartbeat that a majority had acknowledged at the last check.
    acked_at: AtomicU64,
}

/// A lease that a reader found in force.
pub(super) struct FoundLease {
    generation: u64,
    cached: Arc<CachedLease>,
}

impl PublishedQuiescentLease {
    /// Puts this lease in force, or with `None` suspends the current one. Returns whether anything
    /// changed.
    pub fn set(&self, lease: Option<QuiescentLease>) -> bool {
        let Some(lease) = lease else { return self.set_in_force(false) };
        if self.last.load().as_ref().is_none_or(|last| !last.lease.has_same_support(&lease)) {
            self.set_in_force(false);
            self.last.store(Some(Arc::new(CachedLease {
                lease,
                until: 0.into(),
                acked_at: 0.into(),
            })));
        }
        self.set_in_force(true)
    }

    /// Ends the lease and drops it, because it holds a reference to the store's liveness tracker.
    /// Returns whether one was in force.
    pub fn clear(&self) -> bool {
        let was_in_force = self.set_in_force(false);
        if self.last.load().is_some() {
            self.last.store(None);
        }
        was_in_force
    }

    fn set_in_force(&self, is_in_force: bool) -> bool {
        let generation = self.generation.load(SeqCst);
        let changes = (generation % 2 == 1) != is_in_force;
        if changes {
            self.generation.store(generation + 1, SeqCst);
        }
        changes
    }

    /// The lease that is in force. A reader that stalls here may get a later lease of the leader.
    pub fn get(&self) -> Option<FoundLease> {
        let generation = Some(self.generation.load(SeqCst)).filter(|it| it % 2 == 1)?;
        Some(FoundLease { generation, cached: self.last.load_full()? })
    }

    /// Whether `found` has been the published lease without interruption since it was looked up.
    pub fn is_kept(&self, found: &FoundLease) -> bool {
        self.generation.load(SeqCst) == found.generation
    }
}

impl FoundLease {
    pub fn lease(&self) -> &QuiescentLease {
        &self.cached.lease
    }

    /// Whether a majority has replied to a heartbeat that was sent after this time.
    pub fn is_acked_after(&self, time: Time) -> bool {
        if self.cached.acked_at.load(Relaxed) > time.0 {
            return true;
        }
        let acked_at = self.lease().quorum_acked_at().unwrap_or_default();
        self.cached.acked_at.fetch_max(acked_at.0, Relaxed);
        acked_at > time
    }

    pub fn holds(&self, now: Time) -> bool {
        if now.0 < self.cached.until.load(Relaxed) {
            return true;
        }
        // Cache the result, so that it is computed only once per heartbeat.
        let until = self.lease().lease_until();
        self.cached.until.fetch_max(until.0, Relaxed);
        now < until
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use esker_raft::Support;

    use super::*;
    use crate::read::lease::tests::Silence;

    /// A lease that depends on the support of two nodes, each given with its epoch.
    fn supported_by(supports: [(u64, u64); 2]) -> Option<QuiescentLease> {
        let supports = supports.map(|(node, epoch)| Support { node, epoch }).into();
        Some(QuiescentLease::new(supports, 1, Duration::from_secs(1), Arc::new(Box::new(Silence))))
    }

    #[test]
    fn another_support_epoch_is_another_lease_and_another_order_is_not() {
        let published = PublishedQuiescentLease::default();
        assert!(published.set(supported_by([(2, 7), (3, 7)])));
        let first = published.get().unwrap();
        assert!(!published.set(supported_by([(3, 7), (2, 7)])));
        assert!(published.is_kept(&first));

        assert!(published.set(supported_by([(2, 7), (3, 8)])));
        assert!(!published.is_kept(&first));
        assert!(!published.get().unwrap().lease().has_same_support(first.lease()));
    }

    #[test]
    fn a_lease_is_reused_after_a_wake_and_dropped_by_a_withdrawal() {
        let lease = QuiescentLease::sole_voter(Arc::new(Box::new(Silence)));
        let published = PublishedQuiescentLease::default();
        assert!(!published.set(None));
        assert!(published.set(Some(lease.clone())));
        let first = published.get().unwrap();
        assert!(!published.set(Some(lease.clone())));
        assert!(published.is_kept(&first));

        assert!(published.set(None));
        assert!(published.get().is_none());
        assert!(published.set(Some(lease)));
        let second = published.get().unwrap();
        assert!(Arc::ptr_eq(&first.cached, &second.cached));
        assert!(!published.is_kept(&first) && published.is_kept(&second));

        assert!(published.clear());
        assert!(published.get().is_none() && !published.is_kept(&second));
        drop(first);
        assert_eq!(Arc::strong_count(&second.cached), 1);
    }
}
