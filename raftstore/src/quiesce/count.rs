//! Quiescence counters: how many of a store's replicas are quiescent, and how often replicas have
//! woken.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};

use metrics::{Counter, Gauge};

static QUIESCENT: LazyLock<Gauge> = LazyLock::new(|| metrics::gauge!("esker_regions_quiescent"));
static WOKEN: LazyLock<Counter> = LazyLock::new(|| metrics::counter!("esker_regions_woken_total"));

/// The counts of one store.
#[derive(Debug, Default)]
pub struct QuiesceCounts {
    quiescent: AtomicUsize,
    woken: AtomicU64,
}

impl QuiesceCounts {
    /// The number of replicas that are quiescent now, both leaders and followers.
    pub fn quiescent(&self) -> usize {
        self.quiescent.load(Relaxed)
    }

    /// The number of times that a replica has woken since the store started.
    pub fn woken(&self) -> u64 {
        self.woken.load(Relaxed)
    }
}

/// Counts one replica as quiescent until it is dropped.
#[derive(Debug)]
pub struct QuiescentGuard(Arc<QuiesceCounts>);

impl QuiescentGuard {
    pub fn begin(counts: &Arc<QuiesceCounts>) -> QuiescentGuard {
        counts.quiescent.fetch_add(1, Relaxed);
        QUIESCENT.increment(1.0);
        QuiescentGuard(counts.clone())
    }
}

impl Drop for QuiescentGuard {
    fn drop(&mut self) {
        self.0.quiescent.fetch_sub(1, Relaxed);
        self.0.woken.fetch_add(1, Relaxed);
        QUIESCENT.decrement(1.0);
        WOKEN.increment(1);
    }
}
