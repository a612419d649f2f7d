//! Claims of key ranges. A new keyspace takes only a range without plain keys (those written
//! without a keyspace). Otherwise the keyspace's clients would see such a key, and the key's own
//! clients would lose it.
//!
//! A claim makes the stores block plain writes to the range, and then searches the range for keys.
//! It exists only in the leader's memory, so an interrupted claim leaves nothing behind.

use std::sync::Arc;

use esker_model::{Feature, KeyRange};
use esker_rpc::feed::Keys;
use esker_rpc::ownership::{ETCD_KEYSPACE_ID, keyspace_range};
use esker_rpc::proto::keyspacepb::{Claim, KeyspaceMeta};
use esker_rpc::proto::ownershippb::Keyspace;
use esker_rpc::proto::ownershippb::keyspace::State;
use tokio::time::timeout;
use tonic::Status;

use super::{ENFORCEMENT_TIMEOUT, OwnershipState, await_enforcement};
use crate::keyspaces::{DEFAULT_ID, DEFAULT_NAME, KeyspaceError, owns_range};
use crate::leader::LeaderState;
use crate::map::bounds;
use crate::server::Refusal;
use crate::server::grpc::keyspace::put;

/// Keeps plain writes out of a keyspace's range until it is dropped.
pub(in crate::server) struct Reservation<'a> {
    state: &'a OwnershipState,
    pub id: u32,
    pub claim: Claim,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        *self.state.claiming.lock() = None;
    }
}

/// The raw and the transactional keys of a keyspace, as they are stored.
pub(in crate::server) fn ranges_of(id: u32) -> [KeyRange; 2] {
    [Keys::Raw, Keys::Transactional].map(|keys| keyspace_range(keys, id))
}

async fn holds_keys(leader_state: &LeaderState, id: u32) -> Result<bool, Refusal> {
    let can_look = leader_state.is_bootstrapped();
    let Some((link, address)) = leader_state.ownership.link.as_ref().filter(|_| can_look) else {
        return Ok(false);
    };
    let found = timeout(ENFORCEMENT_TIMEOUT, link.holds_keys(address.clone(), id)).await;
    found.unwrap_or_else(|_| Err("their regions do not respond".to_owned())).map_err(|why| {
        let message = format!("the keys of key space id {id} cannot be checked: {why}");
        Refusal::Status(Status::unavailable(message))
    })
}

/// Reserves the range of an id; `None` if plain keys lie there. The caller holds the lock for claims.
async fn reserve<'a>(
    leader_state: &'a LeaderState,
    id: u32,
    name: &str,
) -> Result<Option<Reservation<'a>>, Refusal> {
    // This first search usually finds an occupied range, without blocking any writes.
    if holds_keys(leader_state, id).await? {
        return Ok(None);
    }
    let state = &leader_state.ownership;
    if !leader_state.features.allows(Feature::KeyOwnership) {
        // Stores do not keep plain keys out before the upgrade ends.
        return Ok(Some(Reservation { state, id, claim: Claim::Shared }));
    }
    let reservation = Reservation { state, id, claim: Claim::Exclusive };
    let name = name.to_owned();
    let what = format!("key space {name} has not got its keys");
    *state.claiming.lock() =
        Some(Keyspace { id, name, state: State::Claiming.into(), shares_raw_range: false });
    await_enforcement(leader_state, &what, &ranges_of(id), ENFORCEMENT_TIMEOUT).await?;
    Ok((!holds_keys(leader_state, id).await?).then_some(reservation))
}

/// Reserves the first empty range that it finds, starting at the id `first`. The caller holds the
/// lock for claims.
pub(in crate::server) async fn reserve_empty<'a>(
    leader_state: &'a LeaderState,
    first: u32,
    name: &str,
) -> Result<Reservation<'a>, Refusal> {
    // Plain keys that end in a counter fill many consecutive ids, so the steps double.
    let (mut id, mut step) = (first, 1);
    while id < ETCD_KEYSPACE_ID {
        if let Some(reservation) = reserve(leader_state, id, name).await? {
            return Ok(reservation);
        }
        (id, step) = (id + step, step * 2);
    }
    Err(KeyspaceError::NoEmptyRange.into())
}

async fn default_keyspace(leader_state: &LeaderState) -> Result<KeyspaceMeta, Refusal> {
    Ok(leader_state.facts.lock().await.keyspaces.find(DEFAULT_ID)?.clone())
}

/// Claims the range of the keyspace `DEFAULT` before its first use. Until then, plain keys may have
/// its prefix, as keys that consist of `r` or `x` and a big-endian number do.
pub(in crate::server) async fn claim_default(
    leader_state: &Arc<LeaderState>,
) -> Result<(), Refusal> {
    if !leader_state.features.allows(Feature::KeyOwnership)
        || owns_range(&default_keyspace(leader_state).await?)
    {
        return Ok(());
    }
    let claims = Arc::clone(&leader_state.ownership.claims).lock_owned().await;
    let claimant = Arc::clone(leader_state);
    // The claim runs as its own task, because it outlasts a client's timeout while a store is down.
    let task = tokio::spawn(metrics::scoped(async move {
        let (_claims, leader_state) = (claims, &*claimant);
        let reservation = match default_keyspace(leader_state).await?.esker_claim() {
            Claim::Exclusive | Claim::Shared => return Ok(()),
            // The keys in its range may be its own, from before the upgrade.
            Claim::Inherited => None,
            Claim::Unused => {
                let reserved = reserve(leader_state, DEFAULT_ID, DEFAULT_NAME).await?;
                Some(reserved.ok_or(KeyspaceError::DefaultOccupied)?)
            }
        };
        let esker_claim = reservation.as_ref().map_or(Claim::Shared, |it| it.claim).into();
        let facts = leader_state.lock_facts().await;
        let keyspace = KeyspaceMeta { esker_claim, ..facts.keyspaces.find(DEFAULT_ID)?.clone() };
        put(facts, keyspace).await?;
        let what = "key space DEFAULT has not got its keys";
        await_enforcement(leader_state, what, &ranges_of(DEFAULT_ID), ENFORCEMENT_TIMEOUT).await
    }));
    task.await.unwrap_or_else(|_| Err(leader_state.deposed().into()))
}

/// Marks `DEFAULT` as in use if a client loaded it before the upgrade. The sign of that is that the
/// regions are split at its bounds.
pub(super) async fn adopt_default(leader_state: &LeaderState) {
    let is_inherited = |keyspace: &KeyspaceMeta| keyspace.esker_claim() == Claim::Inherited;
    let facts = leader_state.lock_facts().await;
    let Some(known) = facts.keyspaces.get(DEFAULT_ID).filter(|it| is_inherited(it)) else { return };
    let was_loaded = {
        let cluster = leader_state.cluster.read();
        bounds::of_keyspace(DEFAULT_ID).iter().all(|it| cluster.regions.ending_at(it).is_some())
    };
    if was_loaded {
        let keyspace = KeyspaceMeta { esker_claim: Claim::Shared.into(), ..known.clone() };
        // A write fails only when the term ends.
        let _ = put(facts, keyspace).await;
    }
}
