//! The rejoin protocol, by which a store that has lost synced writes of its log comes back as a new
//! store, without a vote.
//!
//! The store has forgotten entries, terms, votes and journal records, and cannot know which. So
//! none of its peers may ever send a message again (the remedy of *Paxos Made Live*, §5.1):
//!
//! ```text
//! wait until each of its regions has a quorum without it → placement removes the store
//!   → the directory is emptied → it starts as a new store
//! ```
//!
//! Placement then replaces the old peers by learners, which get snapshots and are promoted when they
//! have caught up. Until the store is removed nothing on its disk changes, because it may hold the
//! last copy of acknowledged writes.

use std::time::Duration;

use esker_client::placement::RegionInfo;
use esker_client::{AdminClient, ClientError, PlacementClient};
use esker_common::repeat::Repeated;
use esker_engine::{DataDir, EngineError, EngineName, EngineOptions};
use esker_model::{Peer, Region, RegionId, Role, StoreId};
use esker_rpc::proto::metapb::StoreState;
use esker_rpc::proto::{esker as wire, pdpb::ErrorType};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::bootstrap::{self, RegisteredStore, Registration};
use crate::Error;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a region must lack a quorum without the store, before the rejoin is refused. The delay
/// is needed because placement may not have heard of the region's last change yet.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_CONCURRENT_QUERIES: usize = 16;

/// [Registers](bootstrap::register) the store in `data`, or a new one in its place if its log has
/// lost synced writes. Waits for as long as a region lacks a quorum without the old store.
///
/// # Errors
/// Those of [`bootstrap::register`]; and when the log has lost writes and no wait can help.
pub async fn register_or_rejoin(
    data: &mut DataDir,
    placement: &PlacementClient,
    options: &EngineOptions,
    registration: Registration<'_>,
) -> Result<RegisteredStore, Error> {
    let refusal = match bootstrap::register(
        data,
        placement,
        options,
        Registration { ..registration },
    )
    .await
    {
        Err(refusal)
            if matches!(refusal.source_as(), Some(esker_engine::DirError::NotWhole { .. })) =>
        {
            refusal
        }
        outcome => return outcome,
    };
    let ident = data.ident().filter(|ident| ident.cluster_id == placement.cluster_id());
    let (Some(ident), Some(loss)) = (ident, data.log_loss(options)?) else { return Err(refusal) };
    let (store, log) = (StoreId(ident.store_id), data.log());
    tracing::error!(
        "the raft log in {} {loss}; store {store} does not vote with it, and can rejoin as a new \
         store only if its regions have a quorum without it",
        log.display()
    );
    match remove_when_redundant(placement, store).await {
        Ok(()) => {}
        // This error stops the whole node, because its placement member has no store left to serve.
        Err(Refusal::OnlyStore) => {
            let reason = format!(
                "the log {loss}; store {store} is the only one of its cluster, so no replica can \
                 repair it: put an intact copy of the log back, or restore the node from a backup"
            );
            return Err(Error::corrupt(log, reason));
        }
        Err(Refusal::NoQuorum(region)) => {
            let reason = format!(
                "it {loss}; region {region} has no quorum without store {store}, so the data is \
                 kept: put an intact copy of the log back, or declare the store lost with `esker region \
                 recover`"
            );
            return Err(EngineError::Open { engine: EngineName::Log, dir: log, reason }.into());
        }
        Err(Refusal::NotInService) => return Err(refusal),
    }
    data.discard()?;
    tracing::warn!("store {store} was removed and its data deleted; a new store takes its place");
    bootstrap::register(data, placement, options, registration).await
}

/// Why a store does not rejoin by itself.
enum Refusal {
    OnlyStore,
    NoQuorum(RegionId),
    /// An operator has drained or removed it, and decides what becomes of its data.
    NotInService,
}

/// Why a store is not removed now.
enum Obstacle {
    Final(Refusal),
    /// Without the store this region has too few voters, even if all of them run.
    TooFewVoters(RegionId),
    Temporary(String),
}

impl From<ClientError> for Obstacle {
    fn from(error: ClientError) -> Obstacle {
        Obstacle::Temporary(error.to_string())
    }
}

/// Removes the store from the cluster, as soon as the other stores have all of its data.
async fn remove_when_redundant(placement: &PlacementClient, store: StoreId) -> Result<(), Refusal> {
    let admin = AdminClient::new(placement.clone());
    let mut waiting = Repeated::new();
    let mut too_few_since = None;
    let mut removal_in_doubt = false;
    loop {
        let Err(obstacle) = try_remove(&admin, store, &mut removal_in_doubt).await else {
            return Ok(());
        };
        match obstacle {
            Obstacle::Final(refusal) => return Err(refusal),
            Obstacle::TooFewVoters(region) => {
                if too_few_since.get_or_insert_with(Instant::now).elapsed() >= NO_QUORUM_TIMEOUT {
                    return Err(Refusal::NoQuorum(region));
                }
            }
            Obstacle::Temporary(reason) => {
                too_few_since = None;
                if let Some(times) = waiting.failed(Instant::now().into_std()) {
                    tracing::warn!(
                        times,
                        "store {store} keeps its data and waits to rejoin: {reason}"
                    );
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt at the removal. `in_doubt` is whether an earlier attempt requested it and did
/// not learn the outcome.
async fn try_remove(
    admin: &AdminClient,
    store: StoreId,
    in_doubt: &mut bool,
) -> Result<(), Obstacle> {
    let stores = admin.placement().calls().get_stores(true).await?;
    match stores.iter().find(|known| known.id == store.0).map(|known| known.state()) {
        None if *in_doubt => return Ok(()),
        _ if stores.iter().all(|known| known.id == store.0) => {
            return Err(Obstacle::Final(Refusal::OnlyStore));
        }
        Some(StoreState::Up) => {}
        // The refusal advises emptying the directory, so first make sure that it holds no last
        // copy.
        Some(StoreState::Offline) => {
            confirm_redundancy(admin, store).await?;
            return Err(Obstacle::Final(Refusal::NotInService));
        }
        _ => return Err(Obstacle::Final(Refusal::NotInService)),
    }
    confirm_redundancy(admin, store).await?;
    match admin.placement().calls().remove_stores(&[store]).await {
        Ok(()) => Ok(()),
        // Placement's own message would tell the operator to stop the store, which is this process.
        Err(ClientError::PlacementRefused { kind: ErrorType::DuplicatedEntry, .. }) => {
            let reason = "placement removes a store after 10 s without its heartbeats; leave this \
                          node running";
            Err(Obstacle::Temporary(reason.to_owned()))
        }
        Err(error) => {
            *in_doubt = true;
            Err(error.into())
        }
    }
}

/// Confirms that in every region with a peer on `store`, a quorum of the other peers has all
/// committed entries.
async fn confirm_redundancy(admin: &AdminClient, store: StoreId) -> Result<(), Obstacle> {
    let mut regions = admin.regions().await?;
    let mut reached = Some(bytes::Bytes::new());
    let is_gapless = regions.iter().all(|RegionInfo { region, .. }| {
        let before = std::mem::replace(&mut reached, region.range.end().cloned());
        before.as_ref() == Some(region.range.start())
    });
    if !is_gapless || reached.is_some() {
        return Err(Obstacle::Temporary("placement does not know all regions yet".to_owned()));
    }
    regions.retain(|info| info.region.peer_on(store).is_some());
    if let Some(info) = regions.iter().find(|info| !is_quorum(&info.region, |it| it.store != store))
    {
        return Err(Obstacle::TooFewVoters(info.region.id));
    }
    let confirm = |info| confirm_region(admin, store, info);
    stream::iter(regions).map(Ok).try_for_each_concurrent(MAX_CONCURRENT_QUERIES, confirm).await
}

/// Confirms one region with its leader, because placement's information may be from before the
/// loss.
async fn confirm_region(
    admin: &AdminClient,
    store: StoreId,
    info: RegionInfo,
) -> Result<(), Obstacle> {
    let RegionInfo { region, leader, .. } = info;
    if let Some(leader) = leader.filter(|leader| leader.store != store)
        && !region.has_witness_on(leader.store)
    {
        let detail = admin.replica(region.id, leader.store, false).await?;
        // A leader resets progress in each term, so a match index proves an acknowledgement to this
        // leader.
        let has_all = |peer: &Peer| {
            let is_peer =
                |it: &&wire::PeerProgress| it.peer.as_ref().is_some_and(|it| it.id == peer.id.0);
            let progress = detail.progress.iter().find(is_peer);
            peer.store != store && progress.is_some_and(|it| it.match_index >= detail.commit_index)
        };
        let known = detail.region.clone().and_then(|known| Region::try_from(known).ok());
        if detail.role() == wire::Role::Leader {
            if known.is_some_and(|known| known.epoch == region.epoch) && is_quorum(&region, has_all)
            {
                return Ok(());
            }
            // A region with a leader needs no unsafe recovery.
            return Err(Obstacle::Temporary(format!(
                "the other replicas of region {} are still catching up with its leader on store {}",
                region.id, leader.store
            )));
        }
    }
    Err(Obstacle::Temporary(format!(
        "region {} has no leader without it yet; check with `esker store list` that the other stores \
         run, and only if they are permanently lost, see `esker region recover --help`",
        region.id
    )))
}

/// Whether the peers that satisfy `counts` are a majority of the voters, in both halves of a joint
/// configuration.
fn is_quorum(region: &Region, counts: impl Fn(&Peer) -> bool) -> bool {
    [Role::IncomingVoter, Role::DemotingVoter].into_iter().all(|half| {
        let voters = || region.peers.iter().filter(|peer| [Role::Voter, half].contains(&peer.role));
        voters().filter(|peer| counts(peer)).count() * 2 > voters().count()
    })
}
