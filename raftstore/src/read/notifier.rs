//! Change notification: each replica tells the store's leader watches that it has changed, at most
//! once between two polls.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::AcqRel};
use std::sync::{Arc, OnceLock, Weak};

use esker_model::RegionId;
use parking_lot::Mutex;

/// The changed regions that one watch has not polled yet.
pub(super) type Unheard = Mutex<BTreeSet<RegionId>>;

/// The watches of a store. If there are none, no changes are recorded.
#[derive(Debug, Default)]
pub(super) struct Watches(Mutex<Vec<Weak<Unheard>>>);

impl Watches {
    /// Adds a watch, which is notified until it is dropped.
    pub fn add(&self, watch: &Arc<Unheard>) {
        self.0.lock().push(Arc::downgrade(watch));
    }

    pub fn notify(&self, region: RegionId) {
        self.0.lock().retain(|watch| watch.upgrade().map(|it| it.lock().insert(region)).is_some());
    }
}

/// Notifies the watches of one replica's changes, at most once between two polls.
#[derive(Debug, Default)]
pub(super) struct ChangeNotifier {
    to: OnceLock<(RegionId, Arc<Watches>)>,
    has_notified: AtomicBool,
}

impl ChangeNotifier {
    /// Starts notifying. Call this once the replica is registered with its store.
    pub fn begin(&self, region: RegionId, watches: &Arc<Watches>) {
        self.to.get_or_init(|| (region, watches.clone()));
        watches.notify(region);
    }

    /// Call this after a change. Both sides swap the flag, so a watch either sees the change or is
    /// notified of it.
    pub fn changed(&self) {
        if !self.has_notified.swap(true, AcqRel)
            && let Some((region, watches)) = self.to.get()
        {
            watches.notify(*region);
        }
    }

    /// Re-arms the notifier. A watch calls this before it inspects the replica.
    pub fn reset(&self) {
        self.has_notified.swap(false, AcqRel);
    }
}
