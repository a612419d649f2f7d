//! Looks how much of the disk is free, for the store on it.

use std::time::Duration;

use esker_raftstore::{DiskSpace, StoreHandle};
use tokio::time::MissedTickBehavior;

/// How often. What is written in between has to fit into the store's reserve.
const LOOK: Duration = Duration::from_millis(500);

/// Tells the store how full its disk is, as `space` returns it, until the store stops.
pub async fn watch(store: StoreHandle, space: impl Fn() -> DiskSpace + Send) {
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !store.is_stopped() {
        store.observe_space(space());
        looks.tick().await;
    }
}
