//! Unsafe recovery of regions that have permanently lost their quorum. The failed stores flow in. A
//! plan, and the requests that carry it out, flow out.
//!
//! A region that has lost its quorum has no leader to report it to placement. So the client asks
//! every surviving store for all its replicas. The region continues from the replica with the most
//! complete log: see [`source`]. All survivors stay members of the region, and receive that log.

mod plan;
mod source;

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use esker_model::{Epoch, KeyRange, LogIndex, Peer, PeerId, Region, RegionId, Role, StoreId, Term};
use esker_rpc::convert;
use esker_rpc::proto::metapb::{self, StoreState};
use esker_rpc::proto::{esker as wire, pdpb::ErrorType};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use self::plan::{behind_split, plan_recovery};
use super::store::RESPONSE_TIMEOUT;
use super::{AdminClient, StoreAdmin};
use crate::error::ClientError;

/// A store must be silent for two heartbeat intervals before it may count as lost.
const MIN_FAILED_STORE_SILENCE: Duration = Duration::from_secs(10);
/// The timeout and the retry interval of removing lost stores. Placement refuses until they have
/// been silent for 10 s.
const REMOVE_STORES_TIMEOUT: Duration = Duration::from_secs(15);
const REMOVE_STORES_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The most regions that are recovered concurrently.
const MAX_CONCURRENT_RECOVERIES: usize = 16;
/// The most rounds of planning and recovering. If a region split just before the loss, its parts
/// appear only after the region itself has been recovered.
const MAX_RECOVERY_ROUNDS: usize = 8;
/// A region counts as lost when two checks say so, with a few election timeouts between them.
const QUORUM_LOSS_CONFIRM_DELAY: Duration = Duration::from_secs(3);

/// A region that has lost the majority of its voters permanently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostMajority {
    /// The newest descriptor that a surviving replica has.
    pub region: Region,
    /// The store whose replica has the most complete log. The region continues from that log.
    pub store: StoreId,
    /// The term of the last entry of that log.
    pub last_term: Term,
    /// The index of that entry.
    pub last_index: LogIndex,
    /// The applied index of that replica. It applies the rest of its log after the recovery.
    pub applied: LogIndex,
    /// All stores that still have a replica, in ascending order.
    pub survivors: Vec<StoreId>,
    /// The stores of witnesses that the recovery removes, and that do not count as survivors. Such
    /// a witness is leaving the region, or its log is older than its descriptor, or its log
    /// continues that of no survivor with data.
    pub useless_witnesses: Vec<StoreId>,
}

/// What unsafe recovery would do after a loss of stores: the regions that it recovers, and the keys
/// that are lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsafeRecoveryPlan {
    /// The regions that have lost their majority, in the order of their keys.
    pub regions: Vec<LostMajority>,
    /// The ranges of which no replica survives, in key order.
    pub keys: Vec<KeyRange>,
    /// The regions of which only witnesses survive.
    pub witnessed: Vec<RegionId>,
    /// The surviving stores.
    pub stores: Vec<StoreId>,
}

/// The result of recovering all regions.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The recovered regions, as they were before the recovery.
    pub regions: Vec<LostMajority>,
    /// What is still lost. If it lists regions, run the recovery again.
    pub left: UnsafeRecoveryPlan,
    /// The last refusal of a region's recovery by a store.
    pub refusal: Option<ClientError>,
}

/// A replica, as its store reports it.
#[derive(Clone, Debug)]
struct Replica {
    store: StoreId,
    region: Region,
    first: LogIndex,
    /// The term of the last truncated entry.
    truncated_term: Term,
    last: (Term, LogIndex),
    applied: LogIndex,
}

impl Replica {
    /// Whether the replica holds data, which a witness does not.
    fn has_data(&self) -> bool {
        !self.region.has_witness_on(self.store)
    }

    /// Whether its descriptor is newer than its last log entry, as a new witness's is at first.
    fn is_ahead_of_its_log(&self) -> bool {
        let (_, last) = self.last;
        // Zero stands for a log that could not be read.
        last > LogIndex(0) && self.applied > last
    }

    /// Whether this is a witness that leaves the region when its joint configuration ends.
    fn is_demoting_witness(&self) -> bool {
        let me = self.region.peer_on(self.store);
        me.is_some_and(|me| me.witness && me.role == Role::DemotingVoter)
    }
}

#[doc(hidden)]
impl AdminClient {
    /// Plans the recovery from the permanent loss of the stores in `lost`, and changes nothing.
    /// Stores that were removed from the cluster earlier also count as lost. Every other store must
    /// respond.
    ///
    /// # Errors
    /// `Refused` if a lost store was heard from within the last 10 s. `NotFound` if a lost store
    /// does not exist, or if a region has a peer on a store that placement does not know.
    /// `OutcomeUnknown` if a surviving store does not respond.
    pub async fn plan_unsafe_recovery(
        &self,
        lost: &[StoreId],
    ) -> Result<UnsafeRecoveryPlan, ClientError> {
        Ok(self.plan_with_replicas(lost).await?.0)
    }

    /// The plan, and all replicas that are left.
    async fn plan_with_replicas(
        &self,
        lost: &[StoreId],
    ) -> Result<(UnsafeRecoveryPlan, Vec<Replica>), ClientError> {
        let states = self.placement.calls().store_states().await?;
        let mut left: Vec<&metapb::Store> = Vec::new();
        for state in &states {
            let Some(store) = &state.store else { continue };
            let (id, silent) = (StoreId(store.id), Duration::from_millis(state.silent_ms));
            match (store.state() == StoreState::Tombstone, lost.contains(&id)) {
                (true, _) => {}
                (false, false) => left.push(store),
                (false, true) if state.is_heard && silent < MIN_FAILED_STORE_SILENCE => {
                    let reason = format!(
                        "it was heard of {silent:?} ago; stop it if it runs, and try again when it \
                         has been silent for 10 s"
                    );
                    return Err(ClientError::refused(format!("store {id} is not lost"), reason));
                }
                (false, true) => {}
            }
        }
        let replicas = try_join_all(left.iter().map(|store| self.replicas(store))).await?;
        let replicas: Vec<Replica> = replicas.into_iter().flatten().collect();
        let listed = states.iter().flat_map(|state| &state.store).map(|store| StoreId(store.id));
        self.check_unlisted(&listed.collect(), lost, &replicas).await?;
        let stores = left.iter().map(|store| StoreId(store.id)).collect();
        let mut plan = UnsafeRecoveryPlan { stores, ..plan_recovery(replicas.clone()) };
        self.verify_sources(&mut plan.regions, &replicas).await?;
        Ok((plan, replicas))
    }

    /// Checks the stores that have peers but that placement does not list, which can happen after
    /// placement's own recovery. They may be alive, so they count as lost only if the operator
    /// names them.
    async fn check_unlisted(
        &self,
        listed: &BTreeSet<StoreId>,
        lost: &[StoreId],
        replicas: &[Replica],
    ) -> Result<(), ClientError> {
        let peers = replicas.iter().flat_map(|replica| &replica.region.peers);
        let with_peers: BTreeSet<StoreId> = peers.map(|peer| peer.store).collect();
        if let Some(&store) =
            lost.iter().find(|id| !listed.contains(id) && !with_peers.contains(id))
        {
            return Err(ClientError::NoStore { store });
        }
        for &store in with_peers.difference(listed).filter(|id| !lost.contains(id)) {
            match self.placement.calls().get_store(store).await {
                // It was pruned from the list.
                Ok((found, _)) if found.state() == StoreState::Tombstone => {}
                Ok(_)
                | Err(ClientError::PlacementRefused { kind: ErrorType::EntryNotFound, .. }) => {
                    return Err(ClientError::NoStore { store });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Corrects the plan where the last log entries are not enough to choose the source.
    async fn verify_sources(
        &self,
        regions: &mut [LostMajority],
        replicas: &[Replica],
    ) -> Result<(), ClientError> {
        let located: HashMap<(RegionId, StoreId), &Replica> =
            replicas.iter().map(|replica| ((replica.region.id, replica.store), replica)).collect();
        for lost in regions {
            let id = lost.region.id;
            let survivors = lost.survivors.iter().map(|store| located[&(id, *store)]).collect();
            let term_at = |store: StoreId, index: LogIndex| async move {
                self.store(store).await?.log_term(id, index).await
            };
            source::verify(lost, survivors, &term_at).await?;
        }
        Ok(())
    }

    /// All replicas on a store.
    async fn replicas(&self, store: &metapb::Store) -> Result<Vec<Replica>, ClientError> {
        let (id, address) = (StoreId(store.id), &store.address);
        let mut replicas = Vec::new();
        let mut after_region = 0;
        loop {
            let dialer = self.placement.dialer();
            let asked = StoreAdmin::connect(dialer, id, address.clone(), RESPONSE_TIMEOUT).await?;
            // If another store answered at this address, healthy regions would seem to have lost
            // their quorum.
            let asked = asked.check_identity(self.placement.cluster_id()).await?;
            let page = asked.replicas(wire::ReplicasRequest { after_region }).await?;
            for replica in page.replicas {
                let region = convert::region(replica.region).map_err(|error| {
                    ClientError::StoreUnreachable {
                        store: id,
                        address: address.clone(),
                        reason: format!("it has an impossible region: {error}"),
                    }
                })?;
                replicas.push(Replica {
                    store: id,
                    region,
                    first: LogIndex(replica.first_index),
                    truncated_term: Term(replica.truncated_term),
                    last: (Term(replica.last_term), LogIndex(replica.last_index)),
                    applied: LogIndex(replica.applied_index),
                });
            }
            after_region = page.next_after;
            if after_region == 0 {
                return Ok(replicas);
            }
        }
    }

    /// Removes permanently lost stores from the cluster, so that none of them can come back. Waits
    /// up to 15 s for them to have been silent long enough.
    ///
    /// # Errors
    /// [`ClientError::PlacementRefused`] if one of them lives, or if no store would be left.
    pub async fn remove_failed_stores(&self, lost: &[StoreId]) -> Result<(), ClientError> {
        let until = Instant::now() + REMOVE_STORES_TIMEOUT;
        loop {
            match self.placement.calls().remove_stores(lost).await {
                Err(ClientError::PlacementRefused { kind: ErrorType::DuplicatedEntry, .. })
                    if Instant::now() < until =>
                {
                    sleep(REMOVE_STORES_RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Removes the permanently lost stores `lost` from the cluster, and recovers every region that
    /// has lost its quorum with them. `before` is the plan from
    /// [`AdminClient::plan_unsafe_recovery`]. The regions have leaders a few election timeouts
    /// later, and placement gives them new replicas. The call takes at least a few seconds, and may
    /// be repeated.
    ///
    /// # Errors
    /// Those of [`AdminClient::remove_failed_stores`] and [`AdminClient::plan_unsafe_recovery`].
    /// `Refused` while a replica that is behind may hold keys that look lost.
    pub async fn recover_regions(
        &self,
        lost: &[StoreId],
        before: &UnsafeRecoveryPlan,
    ) -> Result<Recovered, ClientError> {
        if !lost.is_empty() {
            self.remove_failed_stores(lost).await?;
        }
        let ids = |regions: &[LostMajority]| -> Vec<RegionId> {
            regions.iter().map(|lost| lost.region.id).collect()
        };
        let (mut regions, mut refusal) = (Vec::new(), None);
        // A region that was splitting or moving during the first check may only have looked lost.
        sleep(QUORUM_LOSS_CONFIRM_DELAY).await;
        let mut known = ids(&before.regions);
        let (mut left, mut replicas) = self.plan_with_replicas(lost).await?;
        for _ in 0..MAX_RECOVERY_ROUNDS {
            if left.regions.is_empty() && behind_split(&replicas, &left.keys).is_none() {
                break;
            }
            let both = left.regions.iter().filter(|lost| known.contains(&lost.region.id));
            let both: Vec<LostMajority> = both.cloned().collect();
            known = ids(&left.regions);
            if both.is_empty() {
                sleep(QUORUM_LOSS_CONFIRM_DELAY).await;
            }
            for part in both.chunks(MAX_CONCURRENT_RECOVERIES) {
                let asked = part.iter().map(|lost| self.recover_region(lost, &left.stores));
                for (lost, outcome) in part.iter().zip(join_all(asked).await) {
                    match outcome {
                        Ok(()) => regions.push(lost.clone()),
                        Err(error) => refusal = Some(error),
                    }
                }
            }
            (left, replicas) = self.plan_with_replicas(lost).await?;
        }
        if left.regions.is_empty()
            && let Some(Replica { store, region, .. }) = behind_split(&replicas, &left.keys)
        {
            let reason = format!(
                "its replica on store {store} has yet to apply a split, and may hold keys that look lost; \
                 repeat the recovery"
            );
            return Err(ClientError::RegionRefused { region: region.id, reason });
        }
        Ok(Recovered { regions, left, refusal })
    }

    /// Recovers a region without its lost replicas. `stores` lists the surviving stores. The lost
    /// stores must have been [removed](Self::remove_failed_stores) before. The region has a leader
    /// a few election timeouts later, and placement gives it new replicas. The call may be
    /// repeated.
    ///
    /// # Errors
    /// `Refused` with the store's reason, and those of [`AdminClient::store`].
    pub async fn recover_region(
        &self,
        lost: &LostMajority,
        stores: &[StoreId],
    ) -> Result<(), ClientError> {
        let region = lost.region.id;
        self.remove_witnesses(&[region], &lost.useless_witnesses).await?;
        let ids = |stores: &[StoreId]| stores.iter().map(|store| store.0).collect();
        let request = wire::RecoverRegionRequest {
            region_id: region.0,
            survivors: ids(&lost.survivors),
            living_stores: ids(stores),
        };
        let response = self.store(lost.store).await?.recover_region(request).await?;
        if response.refusal.is_empty() {
            Ok(())
        } else {
            Err(ClientError::RegionRefused { region, reason: response.refusal })
        }
    }

    /// Removes, from all of these stores, the witnesses of regions that have no other replica. They
    /// would otherwise block new regions with the same keys.
    ///
    /// # Errors
    /// Those of [`AdminClient::store`]. The call may be repeated.
    pub async fn remove_witnesses(
        &self,
        regions: &[RegionId],
        stores: &[StoreId],
    ) -> Result<(), ClientError> {
        if regions.is_empty() {
            return Ok(());
        }
        for &store in stores {
            let region_ids = regions.iter().map(|region| region.0).collect();
            let request = wire::RemoveWitnessesRequest { region_ids };
            self.store(store).await?.remove_witnesses(request).await?;
        }
        Ok(())
    }

    /// Creates an empty region for a range that has lost all replicas, on the first of `stores`
    /// that accepts it. Returns the region's id. Placement then adds replicas.
    ///
    /// # Errors
    /// `Refused` with the reason of the last store, and those of
    /// [`AdminClient::store`].
    pub async fn create_region(
        &self,
        range: &KeyRange,
        stores: &[StoreId],
    ) -> Result<RegionId, ClientError> {
        let mut reason = "no store is left".to_owned();
        let mut id = RegionId(0);
        for &store in stores {
            // The peer takes the last of the three ids, so that its id is the highest.
            let ids = self.placement.alloc_id(3).await?;
            id = RegionId(ids.start + 1);
            let peers = vec![Peer::voter(PeerId(ids.start + 2), store)];
            let region = Region { id, range: range.clone(), epoch: Epoch::FIRST, peers };
            let request =
                wire::CreateRegionRequest { region: Some((&region).into()), spare_id: ids.start };
            let response = self.store(store).await?.create_region(request).await?;
            if response.refusal.is_empty() {
                return Ok(id);
            }
            reason = response.refusal;
        }
        Err(ClientError::RegionRefused { region: id, reason })
    }
}
