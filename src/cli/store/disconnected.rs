//! Warnings about disconnected stores. They still count as locations for replicas, so changes that
//! need them wait.

use esker_rpc::proto::{esker as wire, metapb};

/// The ids of the stores that do not respond, but do not count as down yet.
pub fn disconnected(all: &[wire::StoreState]) -> Vec<u64> {
    let silent = all.iter().filter(|state| state.liveness() == wire::StoreLiveness::Disconnected);
    let stores = silent.filter_map(|state| state.store.as_ref());
    let is_there = |store: &&metapb::Store| store.state() != metapb::StoreState::Tombstone;
    stores.filter(is_there).map(|store| store.id).collect()
}

/// The warning about such stores. `None` if there are none.
pub fn silent_stores(stores: &[u64]) -> Option<String> {
    let ids: Vec<_> = stores.iter().map(u64::to_string).collect();
    match &ids[..] {
        [] => None,
        [one] => Some(format!(
            "store {one} does not respond, and replicas that need it wait: start it, or another store"
        )),
        several => Some(format!(
            "stores {} do not respond, and replicas that need them wait: start them, or other stores",
            several.join(", ")
        )),
    }
}
