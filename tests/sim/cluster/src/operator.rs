//! The simulated operator, which splits, merges, moves and checks regions through the admin
//! interfaces. Its actions may fail.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_client::{AdminClient, KvClient, PlacementClient};
use esker_model::{PeerChange, PeerId, PeerLocation, Region, RegionId, Role, StoreId};
use esker_raft::ProgressState;
use esker_raftstore::{Admin, PeerProgress, StoreHandle};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::Finding;
use tokio::sync::watch;

use crate::network::Host;
use crate::world::Environment;

/// The operator's host.
const HOST: Host = Host(crate::network::CLIENTS + 90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Connects to placement, and retries until that succeeds.
pub async fn connect(env: &Environment, host: Host) -> PlacementClient {
    loop {
        let dialer = Dialer::new(env.network.from(host));
        let endpoints = env.members.clone();
        let found =
            PlacementClient::connect_with_dialer(dialer, endpoints, None, REQUEST_TIMEOUT).await;
        match found {
            Ok(client) => return client,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// The operator of one cluster.
pub struct Operator {
    env: Environment,
    connected: watch::Receiver<Option<PlacementClient>>,
}

impl Operator {
    pub fn new(env: &Environment) -> Operator {
        let (sender, connected) = watch::channel(None);
        let here = env.clone();
        tokio::spawn(async move {
            let client = connect(&here, HOST).await;
            let _ = sender.send(Some(client));
        });
        Operator { env: env.clone(), connected }
    }

    fn placement(&self) -> Option<PlacementClient> {
        self.connected.borrow().clone()
    }

    pub fn split(&self, key: Bytes) {
        let Some(placement) = self.placement() else { return };
        let journal = self.env.journal.clone();
        tokio::spawn(async move {
            let client = KvClient::new(placement, []).with_deadline(REQUEST_TIMEOUT);
            let split = client.split_region(vec![key.clone()]).await;
            let key = crate::history::text(&key);
            match split {
                Ok(regions) => {
                    let ids: Vec<String> =
                        regions.iter().map(|region| region.id.to_string()).collect();
                    journal.count("splits");
                    journal.trace("operator", format_args!("split at {key}: {}", ids.join(", ")));
                }
                Err(error) => journal.trace("operator", format_args!("no split at {key}: {error}")),
            }
        });
    }

    /// Merges a region into the next one. Placement first moves its replicas, if necessary.
    pub fn merge(&self, region: &Region) {
        let Some(placement) = self.placement() else { return };
        let Some(end) = region.range.end().cloned() else { return };
        let (id, journal) = (region.id, self.env.journal.clone());
        tokio::spawn(async move {
            let client = AdminClient::new(placement.clone());
            let Ok(Some(next)) = placement.calls().region_by_key(end).await else { return };
            let into = next.region.id;
            let merged = client.merge_region(id, into, REQUEST_TIMEOUT * 3).await;
            if merged.is_ok() {
                journal.count("merges");
            }
            let outcome = merged.map_or_else(|error| error.to_string(), |_| "done".into());
            journal.trace("operator", format_args!("region {id} into region {into}: {outcome}"));
        });
    }

    /// Asks placement to move replicas of a region. Each move is a pair of stores, `(from, to)`.
    pub fn move_replicas(&self, region: RegionId, moves: Vec<(StoreId, StoreId)>) {
        let Some(placement) = self.placement() else { return };
        let journal = self.env.journal.clone();
        tokio::spawn(async move {
            let client = AdminClient::new(placement);
            let moved = match client.plan_moves(region, &moves).await {
                Ok(changes) => client.change_replicas(region, &changes, REQUEST_TIMEOUT * 3).await,
                Err(error) => Err(error),
            };
            if moved.is_ok() {
                journal.count("replicas moved");
            }
            let outcome = moved.map_or_else(|error| error.to_string(), |_| "done".into());
            journal.trace("operator", format_args!("region {region}: {moves:?}: {outcome}"));
        });
    }

    /// Runs the consistency check on a region. No replica has been altered, so none may differ.
    pub fn check(&self, region: RegionId) {
        let Some(placement) = self.placement() else { return };
        let journal = self.env.journal.clone();
        tokio::spawn(async move {
            let found = match AdminClient::new(placement).check_region(region).await {
                Ok(found) => found,
                Err(error) => {
                    return journal.trace("operator", format_args!("region {region}: {error}"));
                }
            };
            journal.count("regions compared");
            let findings: Vec<Finding> =
                found.replicas.iter().map(|replica| replica.finding()).collect();
            let what = format!("region {region} as of {}: {findings:?}", found.index);
            journal.trace("operator", &what);
            let differs = |finding: Finding| matches!(finding, Finding::Differs | Finding::Damaged);
            if findings.into_iter().any(differs) {
                journal.violated("replicas are equal", what);
            }
        });
    }

    pub fn transfer(&self, region: RegionId, to: StoreId) {
        let Some(placement) = self.placement() else { return };
        let journal = self.env.journal.clone();
        tokio::spawn(async move {
            let client = AdminClient::new(placement);
            let moved = client.transfer_leader(region, to, REQUEST_TIMEOUT).await;
            if moved.is_ok() {
                journal.count("transfers");
            }
            let outcome = moved.map_or_else(|error| error.to_string(), |()| "done".into());
            let what = format!("the leader of region {region} to store {to}: {outcome}");
            journal.trace("operator", what);
        });
    }

    /// Changes a region's peers as placement would. A new peer gets its id from placement.
    pub fn change(&self, region: RegionId, mut changes: Vec<PeerChange>) {
        let Some(placement) = self.placement() else { return };
        let env = self.env.clone();
        tokio::spawn(async move {
            let Some(known) = known(&env, region) else { return };
            for change in &mut changes {
                if let PeerChange::AddLearner(location) | PeerChange::AddWitness(location) = change
                {
                    let Some(known) = with_id(&placement, *location).await else { return };
                    *location = known;
                }
            }
            ask(&env, &known, changes).await;
        });
    }

    /// Replaces one peer of a region with another, in the steps that placement takes: the new peer
    /// gets its vote only when it has caught up.
    pub fn swap(&self, region: RegionId, joining: PeerLocation, leaving: PeerLocation) {
        let Some(placement) = self.placement() else { return };
        let env = self.env.clone();
        tokio::spawn(async move {
            let joining = match joining.peer {
                PeerId(0) => add_learner(&env, &placement, region, joining).await,
                _ => Some(joining),
            };
            let Some(joining) = joining else { return };
            let exchange = [PeerChange::AddVoter(joining), PeerChange::AddLearner(leaving)];
            let until = tokio::time::Instant::now() + REQUEST_TIMEOUT;
            while !is_caught_up(&env, region, joining).await {
                if tokio::time::Instant::now() >= until {
                    return;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            if retry_until_done(&env, region, &exchange).await {
                env.journal.count("replicas exchanged");
                retry_until_done(&env, region, &[PeerChange::Remove(leaving)]).await;
            }
        });
    }
}

/// Allocates an id for a new peer, unless the location already has one.
async fn with_id(placement: &PlacementClient, location: PeerLocation) -> Option<PeerLocation> {
    if location.peer != PeerId(0) {
        return Some(location);
    }
    let ids = placement.alloc_id(1).await.ok()?;
    Some(PeerLocation { peer: PeerId(ids.start), ..location })
}

/// Adds a learner, with a new id for each attempt. An id is valid only for the epoch in which it
/// was allocated: another peer may come and go between two attempts, and a store refuses a peer
/// whose id is smaller than that of a peer that has left it.
async fn add_learner(
    env: &Environment,
    placement: &PlacementClient,
    region: RegionId,
    joining: PeerLocation,
) -> Option<PeerLocation> {
    let until = tokio::time::Instant::now() + REQUEST_TIMEOUT;
    while tokio::time::Instant::now() < until {
        if let Some(known) = known(env, region) {
            let location = with_id(placement, joining).await?;
            if ask(env, &known, vec![PeerChange::AddLearner(location)]).await {
                return Some(location);
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    None
}

/// Retries the changes until they succeed or time out. Returns whether they succeeded.
async fn retry_until_done(env: &Environment, region: RegionId, changes: &[PeerChange]) -> bool {
    let until = tokio::time::Instant::now() + REQUEST_TIMEOUT;
    while tokio::time::Instant::now() < until {
        if let Some(known) = known(env, region)
            && ask(env, &known, changes.to_vec()).await
        {
            return true;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    false
}

/// A region as its leader knows it.
fn known(env: &Environment, region: RegionId) -> Option<Arc<Region>> {
    let replica = leader_of(env, region)?.delegates().get(region)?;
    Some(replica.descriptor())
}

/// The store that leads a region.
fn leader_of(env: &Environment, region: RegionId) -> Option<StoreHandle> {
    let leader = env.leaders.lock().of(region).first().copied()?;
    let store_slot = env.store_slots.lock().get(&leader).cloned()?;
    Some(store_slot.get()?.store().clone())
}

/// Whether the region has three voters and the leader is replicating to `joining`, so that it can
/// replace one of them.
async fn is_caught_up(env: &Environment, region: RegionId, joining: PeerLocation) -> bool {
    let Some(store) = leader_of(env, region) else { return false };
    let asked = tokio::time::timeout(Duration::from_secs(1), store.status(region)).await;
    let Ok(Ok(status)) = asked else { return false };
    let voters = status.region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
    let replicates = |of: &PeerProgress| {
        of.peer == joining.peer && of.state == ProgressState::Replicate && of.recently_active
    };
    voters >= 3 && status.progress.iter().any(replicates)
}

/// Asks a region's leader to change its peers, provided that its epoch is still that of `known`.
/// Returns whether the changes were made.
async fn ask(env: &Environment, known: &Region, changes: Vec<PeerChange>) -> bool {
    let region = known.id;
    let Some(store) = leader_of(env, region) else { return false };
    // Placement removes learners that it does not need, and a peer that has left does not come back.
    let is_member = |location: &PeerLocation| known.peer(location.peer).is_some();
    let is_possible = changes.iter().all(|change| match change {
        PeerChange::AddLearner(location) if changes.len() == 1 => !is_member(location),
        PeerChange::AddWitness(location) => !is_member(location),
        PeerChange::AddLearner(location)
        | PeerChange::AddVoter(location)
        | PeerChange::Remove(location) => is_member(location),
    });
    if !is_possible {
        return false;
    }
    let what = format!("region {region}: {changes:?}");
    let counted = changes.clone();
    let changed = store.admin(region, known.epoch, Admin::ChangePeers(changes)).await;
    for change in counted.iter().filter(|_| changed.is_ok()) {
        env.journal.count(match change {
            PeerChange::AddVoter(_) => "voters added",
            PeerChange::AddLearner(_) => "learners added",
            PeerChange::AddWitness(_) => "witnesses added",
            PeerChange::Remove(_) => "peers removed",
        });
    }
    let is_done = changed.is_ok();
    let outcome = changed.map_or_else(|error| error.to_string(), |_| "done".into());
    env.journal.trace("operator", format_args!("{what}: {outcome}"));
    is_done
}
