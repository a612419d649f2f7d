//! The disk-space monitor, which polls the free space of a store's disk and passes it to the store.

use std::time::Duration;

use esker_raftstore::{DiskSpace, StoreHandle};
use tokio::time::MissedTickBehavior;

/// The polling interval. The writes of one interval must fit into the store's reserve.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Notifies the store of how full its disk is, as `space` returns it, until the store stops.
pub async fn watch(store: StoreHandle, space: impl Fn() -> DiskSpace + Send) {
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !store.is_stopped() {
        store.observe_space(space());
        polls.tick().await;
    }
}
