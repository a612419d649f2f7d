//! The authorisation checks that need placement's state: a node may act only for its own store.
//!
//! A store belongs to the nodes whose certificates are valid for its registered address. The roles of
//! methods and routes are checked earlier, in `esker_rpc::auth`.

use esker_model::StoreId;
use esker_rpc::auth::{Access, Denied};
use esker_rpc::proto::metapb;

use super::Refusal;
use crate::leader::LeaderState;

impl From<Denied> for Refusal {
    fn from(denied: Denied) -> Self {
        Refusal::Status(denied.into())
    }
}

fn address_of(leader_state: &LeaderState, store: u64) -> Option<String> {
    let cluster = leader_state.cluster.read();
    cluster.stores.get(StoreId(store)).map(|store| store.descriptor.address.clone())
}

/// Checks that the caller may act for a store. An unregistered store has no owner, so the check
/// passes.
pub(super) fn check_store(
    access: &Access,
    leader_state: &LeaderState,
    store: u64,
) -> Result<(), Denied> {
    if access.identity().is_none() {
        return Ok(());
    }
    address_of(leader_state, store).map_or(Ok(()), |address| access.check_address(&address))
}

/// Checks that the caller may register a store. Its certificate must cover both the new address and
/// any earlier one.
pub(super) fn check_registration(
    access: &Access,
    leader_state: &LeaderState,
    store: Option<&metapb::Store>,
) -> Result<(), Denied> {
    let Some(store) = store else { return Ok(()) };
    access.check_address(&store.address)?;
    check_store(access, leader_state, store.id)
}

/// Checks that the caller's store has a peer of each region.
pub(super) fn check_peers<'a>(
    access: &Access,
    leader_state: &LeaderState,
    regions: impl IntoIterator<Item = &'a metapb::Region>,
) -> Result<(), Denied> {
    let Some(identity) = access.identity() else { return Ok(()) };
    let is_own = |peer: &metapb::Peer| {
        address_of(leader_state, peer.store_id).is_some_and(|it| identity.is_valid_for(&it))
    };
    match regions.into_iter().find(|region| !region.peers.iter().any(is_own)) {
        Some(region) => Err(access.deny(&format!("has no peer of region {}", region.id))),
        None => Ok(()),
    }
}
