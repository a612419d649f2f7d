//! Change notification: each replica reports a change to the store's leader watches, once until a watch
//! has polled it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::AcqRel};
use std::sync::{Arc, OnceLock, Weak};

use esker_model::RegionId;
use parking_lot::Mutex;

/// The regions that have changed, and of which one watch has not heard yet.
pub(super) type Unheard = Mutex<BTreeSet<RegionId>>;

/// The watches of a store. Without one, nothing is kept.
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

/// How one replica tells of its changes: once, until a watch has heard of it.
#[derive(Debug, Default)]
pub(super) struct ChangeNotifier {
    to: OnceLock<(RegionId, Arc<Watches>)>,
    has_notified: AtomicBool,
}

impl ChangeNotifier {
    /// When the replica can be found among those of its store.
    pub fn begin(&self, region: RegionId, watches: &Arc<Watches>) {
        self.to.get_or_init(|| (region, watches.clone()));
        watches.notify(region);
    }

    /// After a change. Both sides swap the flag, so a watch sees the change or is told of it.
    pub fn changed(&self) {
        if !self.has_notified.swap(true, AcqRel)
            && let Some((region, watches)) = self.to.get()
        {
            watches.notify(*region);
        }
    }

    /// Before the replica is checked.
    pub fn reset(&self) {
        self.has_notified.swap(false, AcqRel);
    }
}
