//! Stores that were emptied leave the cluster. Each becomes a tombstone, and its address is free from then on.

use super::{Lead, LeadError};
use crate::map::StoreSettings;
use crate::schedule::drain::is_leaving;
use crate::server::convert;
use crate::state::Fact;

/// Takes the stores out of the cluster that are to leave and have nothing left.
pub async fn let_go(lead: &Lead) -> Result<(), LeadError> {
    // Looked at first, because others read the map meanwhile.
    if !lead.cluster.read().stores.iter().any(is_leaving) {
        return Ok(());
    }
    let now = lead.clock.awake();
    let emptied = lead.cluster.write().emptied(now);
    if emptied.is_empty() {
        return Ok(());
    }
    let turn = lead.turn().await;
    // Somebody may have decided otherwise meanwhile.
    let still = |id| lead.cluster.read().stores.get(id).is_some_and(is_leaving);
    let gone: Vec<_> = emptied.into_iter().filter(|store| still(store.id)).collect();
    if gone.is_empty() {
        return Ok(());
    }
    let mut facts = Vec::new();
    for store in &gone {
        facts.push(Fact::Store(Box::new(convert::descriptor_message(store))));
        let nothing = convert::rules::stored_settings(&StoreSettings::default());
        facts.push(Fact::StoreSettings(store.id.0, nothing));
    }
    turn.commit(facts, move |lead, _| {
        let mut cluster = lead.cluster.write();
        for store in gone {
            tracing::info!(store = %store.id, "an empty store has left the cluster");
            cluster.stores.set(store.id, StoreSettings::default(), now);
            cluster.put_store(store, now);
        }
    })
    .await?;
    Ok(())
}
