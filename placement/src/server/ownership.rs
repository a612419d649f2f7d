//! The ownership table: placement's leader derives it from the keyspaces and the restores, and
//! delivers it to the stores. `docs/design/ownership.md` explains the design.
//!
//! Durable facts and the stores' responses flow in. Tables flow out, and so does the signal that a
//! change is enforced. The table is not durable. Its version is a timestamp, so the next leader's
//! table is always newer.

pub(super) mod claim;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use esker_model::{Feature, KeyRange, Role, StoreId};
use esker_rpc::proto::keyspacepb::{Claim, KeyspaceMeta, KeyspaceState};
use esker_rpc::proto::kvrpcpb::Context;
use esker_rpc::proto::ownershippb::keyspace::State;
use esker_rpc::proto::ownershippb::*;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::{Refusal, Shared};
use crate::keyspaces::owns_range;
use crate::leader::{Facts, LeaderError, LeaderState};
use crate::map::StoreState;

/// How long a store may take to accept a table, and how long if it also relays it.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two rounds of delivery, and the pause while stores finish older requests.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);

/// How often a change that waits for elections checks the region map.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a change of a keyspace waits for the stores. A member forwards a request for 10 s at most.
pub(super) const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(8);

/// How placement's leader reaches the stores. `placement` is the address of this member.
pub trait StoreLink: Debug + Send + Sync + 'static {
    /// Sends a table to a store, once.
    fn set_ownership(
        &self,
        placement: String,
        store: StoreId,
        request: SetOwnershipRequest,
    ) -> BoxFuture<'_, Result<SetOwnershipResponse, String>>;

    /// Whether a key or a live lock lies in the ranges of the keyspace with this id.
    fn holds_keys(&self, placement: String, id: u32) -> BoxFuture<'_, Result<bool, String>>;
}

/// One leader's ownership table, and the progress of its delivery.
#[derive(Default)]
pub(crate) struct OwnershipState {
    /// The link to the stores, and this member's address. Without a link, a change is complete once
    /// it is durable.
    link: Option<(Arc<dyn StoreLink>, String)>,
    /// The last table that was built. Its version changes only with its content.
    table: watch::Sender<Arc<Table>>,
    delivery: watch::Sender<Delivery>,
    /// Held while keyspaces are added, so that only one range is claimed at a time.
    pub(super) claims: Arc<tokio::sync::Mutex<()>>,
    /// The keyspace whose range is being checked for plain keys.
    claiming: Mutex<Option<Keyspace>>,
}

impl OwnershipState {
    pub fn new(shared: &Shared) -> OwnershipState {
        let me = shared.state.members().into_iter().find(|member| member.id == shared.state.me());
        let address = me.map(|me| me.address).unwrap_or_default();
        let link = shared.config.store_link.clone().map(|link| (link, address));
        OwnershipState { link, ..OwnershipState::default() }
    }
}

/// The stores' responses to one table, as of the last complete round.
#[derive(Clone, Default)]
struct Delivery {
    version: u64,
    enforcing: BTreeSet<StoreId>,
    /// Stores that have the table, but still serve requests that an older table admitted.
    draining: BTreeSet<StoreId>,
    /// Stores that neither placement nor any store with the table can reach.
    silent: BTreeSet<StoreId>,
    rounds: usize,
}

fn build_table(leader_state: &LeaderState, facts: &Facts) -> Table {
    let entry = |keyspace: &KeyspaceMeta| {
        let is_enabled = keyspace.state() == KeyspaceState::Enabled;
        Keyspace {
            id: keyspace.id(),
            name: keyspace.name.clone(),
            state: if is_enabled { State::Enabled } else { State::Disabled }.into(),
            shares_raw_range: keyspace.esker_claim() != Claim::Exclusive,
        }
    };
    let mut keyspaces: Vec<_> =
        facts.keyspaces.from(0).filter(|it| owns_range(it)).map(entry).collect();
    if let Some(claimed) = leader_state.ownership.claiming.lock().clone()
        && let Err(at) = keyspaces.binary_search_by_key(&claimed.id, |keyspace| keyspace.id)
    {
        keyspaces.insert(at, claimed);
    }
    let is_enforced = leader_state.features.allows(Feature::KeyOwnership);
    Table { version: 0, is_enforced, keyspaces, fences: facts.backup.fences(facts.gc_safe_point) }
}

/// The table for the current facts.
async fn current_table(leader_state: &LeaderState) -> Result<Arc<Table>, LeaderError> {
    // The version is drawn under the lock, so a higher one never stands for older facts.
    let facts = leader_state.facts.lock().await;
    let known = leader_state.ownership.table.borrow().clone();
    let mut table = Table { version: known.version, ..build_table(leader_state, &facts) };
    if known.version != 0 && table == *known {
        return Ok(known);
    }
    table.version = leader_state.timestamps(1).await?.0;
    let table = Arc::new(table);
    leader_state.ownership.table.send_replace(Arc::clone(&table));
    Ok(table)
}

/// Serves `GetOwnership`, for a starting store, and for tools that skip the keys of other owners.
pub(super) async fn get_ownership(
    leader_state: Arc<LeaderState>,
    request: GetOwnershipRequest,
) -> Result<GetOwnershipResponse, Refusal> {
    if request.claims_default {
        match claim::claim_default(&leader_state).await {
            Err(Refusal::Header(error)) => {
                return Ok(GetOwnershipResponse { refusal: error.message, ..Default::default() });
            }
            claimed => claimed?,
        }
    }
    let table = Table::clone(&*current_table(&leader_state).await?);
    Ok(GetOwnershipResponse { table: Some(table), ..Default::default() })
}

/// Delivers every new table to all stores, for as long as the term lasts.
pub(crate) async fn run(leader_state: &LeaderState) -> Infallible {
    let state = &leader_state.ownership;
    let Some(link) = &state.link else { std::future::pending().await };
    let (mut tables, mut delivery) = (state.table.subscribe(), Delivery::default());
    loop {
        let is_due =
            leader_state.is_bootstrapped() && leader_state.features.allows(Feature::KeyOwnership);
        // The loop polls, because some changes are not announced: the cluster version, the safe
        // point, and an abandoned claim.
        if !is_due || current_table(leader_state).await.is_err() {
            let _ = timeout(ROUND_INTERVAL, tables.changed()).await;
            continue;
        }
        let table = tables.borrow_and_update().clone();
        if table.version != delivery.version {
            delivery = Delivery { version: table.version, ..Delivery::default() };
        }
        let round = async {
            delivery.round(leader_state, link, &table).await;
            state.delivery.send_replace(delivery.clone());
            claim::adopt_default(leader_state).await;
            sleep(if delivery.draining.is_empty() { ROUND_INTERVAL } else { DRAIN_INTERVAL }).await;
        };
        tokio::select! {
            biased;
            _ = tables.changed() => {}
            () = round => {}
        }
    }
}

impl Delivery {
    /// Sends the table to the stores that do not enforce it yet: first directly, then through other
    /// stores.
    async fn round(
        &mut self,
        leader_state: &LeaderState,
        (link, address): &(Arc<dyn StoreLink>, String),
        table: &Table,
    ) {
        let stores: Vec<StoreId> = {
            let cluster = leader_state.cluster.read();
            let all = cluster.stores.iter().map(|store| &store.descriptor);
            all.filter(|store| store.state != StoreState::Tombstone).map(|it| it.id).collect()
        };
        let send = |store: StoreId, relay_to: Vec<u64>| {
            let limit = if relay_to.is_empty() { STORE_TIMEOUT } else { RELAY_TIMEOUT };
            let context = Context { cluster_id: leader_state.cluster_id, ..Context::default() };
            let (context, table) = (Some(context), Some(table.clone()));
            let request = SetOwnershipRequest { context, table, relay_to };
            let sent = timeout(limit, link.set_ownership(address.clone(), store, request));
            async move { sent.await.ok().and_then(Result::ok) }
        };
        self.silent = stores.iter().copied().filter(|it| !self.enforcing.contains(it)).collect();
        self.draining.clear();
        let direct: Vec<_> = self.silent.iter().map(|store| send(*store, Vec::new())).collect();
        self.record(join_all(direct).await);
        if !self.silent.is_empty() {
            let mut relays = stores;
            relays.retain(|store| !self.silent.contains(store));
            // After the first round every store keeps relaying by itself, so asking one of them is
            // enough.
            if self.rounds > 0 && !relays.is_empty() {
                relays = vec![relays[self.rounds % relays.len()]];
            }
            let silent: Vec<u64> = self.silent.iter().map(|store| store.0).collect();
            let relayed: Vec<_> = relays.into_iter().map(|it| send(it, silent.clone())).collect();
            self.record(join_all(relayed).await);
        }
        self.rounds += 1;
    }

    fn record(&mut self, responses: Vec<Option<SetOwnershipResponse>>) {
        for response in responses.into_iter().flatten() {
            self.enforcing.extend(response.enforcing.into_iter().map(StoreId));
            self.draining.extend(response.draining.into_iter().map(StoreId));
        }
        self.draining.retain(|store| !self.enforcing.contains(store));
        self.silent
            .retain(|store| !self.enforcing.contains(store) && !self.draining.contains(store));
    }

    /// Why some store may still serve these ranges by an older table; `None` if none can.
    fn obstacle(&self, leader_state: &LeaderState, ranges: &[KeyRange]) -> Option<String> {
        if let Some(store) = self.draining.first() {
            return Some(format!("store {store} has not finished its earlier requests"));
        }
        let first_silent = self.silent.first()?;
        // A silent store can serve a region only if it leads it, or if silent stores are a majority
        // of its voters.
        let cluster = leader_state.cluster.read();
        let has_hole =
            cluster.regions.holes().any(|hole| ranges.iter().any(|it| it.overlaps(&hole)));
        let mut regions = ranges.iter().flat_map(|range| cluster.regions.scan(range, usize::MAX));
        let serving = regions.find_map(|report| {
            let voters = report.region.peers.iter().filter(|peer| peer.role != Role::Learner);
            let (silent, others): (Vec<_>, Vec<_>) =
                voters.map(|peer| peer.store).partition(|store| self.silent.contains(store));
            let leader = Some(report.leader.store).filter(|store| self.silent.contains(store));
            leader.or(silent.first().copied().filter(|_| silent.len() > others.len()))
        });
        let store = serving.or(has_hole.then_some(*first_silent))?;
        Some(format!(
            "store {store} does not respond, and may serve these keys: start or remove it"
        ))
    }
}

/// Waits until every store that can serve `ranges` enforces the current facts. The caller must not
/// hold the lock on the facts.
///
/// # Errors
/// `UNAVAILABLE` after `limit`, with a message that begins with `what`. The delivery goes on.
pub(super) async fn await_enforcement(
    leader_state: &LeaderState,
    what: &str,
    ranges: &[KeyRange],
    limit: Duration,
) -> Result<(), Refusal> {
    let state = &leader_state.ownership;
    if state.link.is_none() || !leader_state.features.allows(Feature::KeyOwnership) {
        return Ok(());
    }
    let (deadline, mut deliveries) = (Instant::now() + limit, state.delivery.subscribe());
    let version = current_table(leader_state).await?.version;
    loop {
        let delivery = deliveries.borrow_and_update().clone();
        let obstacle = if delivery.version < version {
            "some stores have not responded".to_owned()
        } else if let Some(obstacle) = delivery.obstacle(leader_state, ranges) {
            obstacle
        } else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            let message = format!("{what}, because {obstacle}");
            return Err(Refusal::Status(Status::unavailable(message)));
        }
        tokio::select! {
            biased;
            () = leader_state.ended() => return Err(leader_state.deposed().into()),
            _ = timeout(ELECTION_POLL_INTERVAL, deliveries.changed()) => {}
        }
    }
}
