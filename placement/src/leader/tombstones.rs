//! Tombstones for drained stores. Each such store leaves the cluster, and its address is free from then on.

use super::{LeaderError, LeaderState};
use crate::map::StoreSettings;
use crate::schedule::drain::is_draining;
use crate::server::convert;
use crate::state::Fact;

/// Removes the draining stores that have become empty from the cluster.
pub async fn tombstone_drained_stores(leader_state: &LeaderState) -> Result<(), LeaderError> {
    // Check under the read lock first, so that others can keep reading the map.
    if !leader_state.cluster.read().stores.iter().any(is_draining) {
        return Ok(());
    }
    let now = leader_state.clock.awake();
    let emptied = leader_state.cluster.write().emptied(now);
    if emptied.is_empty() {
        return Ok(());
    }
    let guard = leader_state.lock_facts().await;
    // A user may have cancelled the drain meanwhile.
    let still = |id| leader_state.cluster.read().stores.get(id).is_some_and(is_draining);
    let gone: Vec<_> = emptied.into_iter().filter(|store| still(store.id)).collect();
    if gone.is_empty() {
        return Ok(());
    }
    let mut facts = Vec::new();
    for store in &gone {
        facts.push(Fact::Store(Box::new(convert::descriptor_message(store))));
        let nothing = convert::rules::settings_message(&StoreSettings::default());
        facts.push(Fact::StoreSettings(store.id.0, nothing));
    }
    guard
        .commit(facts, move |leader_state, _| {
            let mut cluster = leader_state.cluster.write();
            for store in gone {
                tracing::info!(store = %store.id, "an empty store has left the cluster");
                cluster.stores.set(store.id, StoreSettings::default(), now);
                cluster.put_store(store, now);
            }
        })
        .await?;
    Ok(())
}
