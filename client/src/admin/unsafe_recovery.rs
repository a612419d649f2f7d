//! Unsafe recovery of regions that have permanently lost their quorum. The failed stores flow in. A
//! plan, and the requests that carry it out, flow out.
//!
//! A region that has lost the majority of its voters has no leader, so placement knows nothing of
//! it. So every store that is left is asked for all its replicas. Of the replicas of one region,
//! the one with the most complete log is to go on: see [`source`]. All survivors stay members
//! of the region, and get that log.

mod source;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::{Epoch, KeyRange, LogIndex, Peer, PeerId, Region, RegionId, Role, StoreId, Term};
use esker_rpc::convert;
use esker_rpc::proto::metapb::{self, StoreState};
use esker_rpc::proto::{esker as wire, pdpb::ErrorType};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::store::RESPONSE_TIMEOUT;
use super::{AdminClient, StoreAdmin};
use crate::error::ClientError;

/// A store that was heard of so recently is not lost: twice the time between two heartbeats.
const MIN_FAILED_STORE_SILENCE: Duration = Duration::from_secs(10);
/// For how long, and how often, placement is asked to take lost stores out of the cluster. It waits
/// until it has not heard of them for 10 s.
const REMOVE_STORES_TIMEOUT: Duration = Duration::from_secs(15);
const REMOVE_STORES_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Regions that are recovered at the same time.
const MAX_CONCURRENT_RECOVERIES: usize = 16;
/// How often the stores are asked what is left to do. A region that was split just before the loss
/// has parts that show only when it has gone on.
const MAX_RECOVERY_ROUNDS: usize = 8;
/// A region counts as lost when two checks say so, with a few election timeouts between them.
const QUORUM_LOSS_CONFIRM_DELAY: Duration = Duration::from_secs(3);

/// A region that has lost the majority of its voters permanently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostMajority {
    /// The region, as the newest of the replicas that are left has it.
    pub region: Region,
    /// The store whose replica has the most complete log. The region goes on from there.
    pub store: StoreId,
    /// The term of the last entry of that log.
    pub last_term: Term,
    /// The index of that entry.
    pub last_index: LogIndex,
    /// How far that replica has applied its log. It applies the remainder when the region goes on.
    pub applied: LogIndex,
    /// All stores that still have a replica, in ascending order.
    pub survivors: Vec<StoreId>,
    /// The stores of witnesses whose logs continue that of no survivor with data, or that are leaving the region.
    /// Nobody can use such a log, so these witnesses are removed, and are not among the survivors.
    pub useless_witnesses: Vec<StoreId>,
}

/// The regions that unsafe recovery would recover after a loss of stores, and the keys that it
/// cannot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsafeRecoveryPlan {
    /// The regions that have lost their majority, in the order of their keys.
    pub regions: Vec<LostMajority>,
    /// The keys of which no replica is left, in their order.
    pub keys: Vec<KeyRange>,
    /// The regions of which witnesses are left, and no data.
    pub witnessed: Vec<RegionId>,
    /// The stores that are left.
    pub stores: Vec<StoreId>,
}

/// What the recovery of all regions has come to.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The regions that go on, as they were before.
    pub regions: Vec<LostMajority>,
    /// What is lost now. If regions are among it, the recovery is to be repeated.
    pub left: UnsafeRecoveryPlan,
    /// Why the last region was refused of which a store refused the recovery.
    pub refusal: Option<ClientError>,
}

/// A replica, as its store reports it.
#[derive(Clone, Debug)]
struct Replica {
    store: StoreId,
    region: Region,
    first: LogIndex,
    /// Of the entry before the first.
    truncated_term: Term,
    last: (Term, LogIndex),
    applied: LogIndex,
}

impl Replica {
    /// Whether this is no witness.
    fn has_data(&self) -> bool {
        !self.region.has_witness_on(self.store)
    }

    /// Whether this is a witness that leaves the region when its joint configuration ends.
    fn is_demoting_witness(&self) -> bool {
        let me = self.region.peer_on(self.store);
        me.is_some_and(|me| me.witness && me.role == Role::DemotingVoter)
    }
}

impl AdminClient {
    /// What is left if the stores `lost` never come back. Stores that were removed from the cluster
    /// earlier count as lost, too. All others are asked, and must respond. Changes nothing.
    ///
    /// # Errors
    /// [`ClientError::StoreLives`] for a lost store that was heard of within the last 10 s,
    /// [`ClientError::NoStore`] for one that does not exist, or for another store that has peers and that placement
    /// does not know, and [`ClientError::NoAnswer`] if one of the other stores does not respond.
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
        let states = self.placement.store_states().await?;
        let mut left: Vec<&metapb::Store> = Vec::new();
        for state in &states {
            let Some(store) = &state.store else { continue };
            let (id, silent) = (StoreId(store.id), Duration::from_millis(state.silent_ms));
            match (store.state() == StoreState::Tombstone, lost.contains(&id)) {
                (true, _) => {}
                (false, false) => left.push(store),
                (false, true) if state.is_heard && silent < MIN_FAILED_STORE_SILENCE => {
                    return Err(ClientError::StoreLives { store: id, silent });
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

    /// Checks the stores that placement does not list. After its own recovery it may have missed some that have
    /// replicas. They may live, so they count as lost only if the operator says so.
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
            match self.placement.get_store(store).await {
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

    /// Corrects the plan where the ends of the logs do not tell enough.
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
            // With another store's list, a region that has its quorum would seem to have lost it.
            let asked = asked.check_identity(self.placement.cluster_id()).await?;
            let page = asked.replicas(wire::ReplicasRequest { after_region }).await?;
            for replica in page.replicas {
                let region =
                    convert::region(replica.region).map_err(|error| ClientError::NoAnswer {
                        store: id,
                        address: address.clone(),
                        reason: format!("it has an impossible region: {error}"),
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
    /// for up to 15 s until placement has not heard of them for long enough.
    ///
    /// # Errors
    /// [`ClientError::PlacementRefused`] if one of them lives, or if no store would be left.
    pub async fn remove_failed_stores(&self, lost: &[StoreId]) -> Result<(), ClientError> {
        let until = Instant::now() + REMOVE_STORES_TIMEOUT;
        loop {
            match self.placement.remove_stores(lost).await {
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
    /// has lost its quorum with them. `before` is what [`AdminClient::plan_unsafe_recovery`] found
    /// of them. The regions have leaders a few election timeouts later, and placement gives them
    /// new replicas. Takes some seconds at least. The call may be repeated.
    ///
    /// # Errors
    /// Those of [`AdminClient::remove_failed_stores`] and [`AdminClient::plan_unsafe_recovery`].
    /// [`ClientError::RegionRefused`] while a replica that is behind may hold keys that look lost.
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
        // A region that was being split or moved when the stores were asked only looked lost.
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

    /// Recovers a region without its lost replicas. `stores` are all that are not lost. The lost
    /// ones must have been [removed](Self::remove_failed_stores) before. The region has a leader a
    /// few election timeouts later, and placement gives it new replicas. The call may be repeated.
    ///
    /// # Errors
    /// [`ClientError::RegionRefused`] with the store's reason, and those of [`AdminClient::store`].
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

    /// Removes what is left of regions that have only witnesses left, from all of these stores. New regions
    /// could not have their keys there otherwise.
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

    /// Makes a region that holds nothing, for keys of which no replica is left, on the first of
    /// `stores` that accepts it. Returns the region's id. Placement gives it more replicas.
    ///
    /// # Errors
    /// [`ClientError::RegionRefused`] with the reason of the last store, and those of
    /// [`AdminClient::store`].
    pub async fn create_region(
        &self,
        range: &KeyRange,
        stores: &[StoreId],
    ) -> Result<RegionId, ClientError> {
        let mut reason = "no store is left".to_owned();
        let mut id = RegionId(0);
        for &store in stores {
            // The last is the replica's, and so the highest.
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

/// What a cluster has lost of which these are all replicas.
fn plan_recovery(replicas: Vec<Replica>) -> UnsafeRecoveryPlan {
    let mut by_region: HashMap<RegionId, Vec<Replica>> = HashMap::new();
    for replica in replicas {
        by_region.entry(replica.region.id).or_default().push(replica);
    }
    let mut regions: Vec<(Region, Vec<Replica>, Vec<StoreId>)> = by_region
        .into_values()
        .filter_map(|mut replicas| {
            let unusable = take_unusable_witnesses(&mut replicas);
            Some((newest_of(&replicas)?.clone(), replicas, unusable))
        })
        .collect();
    // Where two regions have the same key, the one with the higher version got it by a split. The
    // replicas of the other have not heard of that.
    regions.sort_by_key(|(newest, ..)| (Reverse(newest.epoch.version), newest.id));
    let mut held: BTreeMap<Bytes, KeyRange> = BTreeMap::new();
    let (mut lost, mut witnessed) = (Vec::new(), Vec::new());
    for (newest, replicas, unusable) in regions {
        if !replicas.iter().any(Replica::has_data) {
            // Witnesses have the log alone, and not from its beginning.
            witnessed.push(newest.id);
            continue;
        }
        if overlaps(&held, &newest.range) {
            witnessed.extend((!unusable.is_empty()).then_some(newest.id));
            continue;
        }
        held.insert(newest.range.start().clone(), newest.range.clone());
        let mut survivors: Vec<StoreId> = replicas.iter().map(|replica| replica.store).collect();
        survivors.sort_unstable();
        if !unusable.is_empty() || !has_quorum(&newest, &survivors) {
            lost.extend(choose_recovery_source(newest, &replicas, survivors, unusable));
        }
    }
    lost.sort_by(|a, b| a.region.range.start().cmp(b.region.range.start()));
    UnsafeRecoveryPlan { regions: lost, keys: gaps(&held), witnessed, stores: Vec::new() }
}

/// A member with data that holds some of the `lost` keys, because it has yet to apply a split. The new region gets
/// its data on that store then. Without a quorum the member would never get there.
fn behind_split<'a>(replicas: &'a [Replica], lost: &[KeyRange]) -> Option<&'a Replica> {
    let holds_lost = |replica: &&Replica| {
        replica.has_data() && lost.iter().any(|keys| keys.overlaps(&replica.region.range))
    };
    replicas.iter().filter(holds_lost).find(|replica| {
        let same = replicas.iter().filter(|other| other.region.id == replica.region.id);
        let stores: Vec<StoreId> = same.clone().map(|other| other.store).collect();
        let id = |region: &Region| region.peer_on(replica.store).map(|peer| peer.id);
        newest_of(same).is_some_and(|newest| {
            newest.epoch.version > replica.region.epoch.version
                && id(newest) == id(&replica.region)
                && has_quorum(newest, &stores)
        })
    })
}

/// The region as the newest of its replicas has it.
fn newest_of<'a>(replicas: impl IntoIterator<Item = &'a Replica>) -> Option<&'a Region> {
    let regions = replicas.into_iter().map(|replica| &replica.region);
    regions.max_by_key(|region| (region.epoch.version, region.epoch.conf_ver))
}

/// Takes out the witnesses that can bring no replica with data up to date, where a region has lost its majority.
/// A witness keeps what each majority needs, and fewer are left. It has no snapshot to give, and would vote for
/// none of the others, so the region would never have a leader. Returns the stores of these witnesses.
fn take_unusable_witnesses(replicas: &mut Vec<Replica>) -> Vec<StoreId> {
    let stores: Vec<StoreId> = replicas.iter().map(|replica| replica.store).collect();
    let is_lost = newest_of(&*replicas).is_some_and(|newest| !has_quorum(newest, &stores));
    let with_data = replicas.iter().filter(|replica| replica.has_data());
    let ends: Vec<(Term, LogIndex)> = with_data.map(|replica| replica.last).collect();
    // A log that could not be read says nothing about the witness, which may have the only copy of some writes.
    if !is_lost || ends.is_empty() || ends.iter().any(|(_, index)| *index == LogIndex(0)) {
        return Vec::new();
    }
    let is_unusable = |witness: &mut Replica| {
        // The end of a deposed leader's log may be far enough, and yet be of a term that was replaced.
        let connects = |(term, index): &(Term, LogIndex)| {
            index.next() >= witness.first && *term >= witness.truncated_term
        };
        !witness.has_data() && !ends.iter().any(connects)
    };
    replicas.extract_if(.., is_unusable).map(|replica| replica.store).collect()
}

/// The region goes on from the replica whose log ends last, unless [`source::verify`] passes it over.
fn choose_recovery_source(
    region: Region,
    replicas: &[Replica],
    survivors: Vec<StoreId>,
    useless_witnesses: Vec<StoreId>,
) -> Option<LostMajority> {
    let best = *source::ranked(&region, replicas.iter().collect()).first()?;
    let Replica { store, last: (last_term, last_index), applied, .. } = *best;
    Some(LostMajority {
        region,
        store,
        last_term,
        last_index,
        applied,
        survivors,
        useless_witnesses,
    })
}

/// Whether the voters on these stores can decide anything. In a joint configuration they must be a
/// majority of the old and of the new voters.
fn has_quorum(region: &Region, stores: &[StoreId]) -> bool {
    let is_majority = |roles: [Role; 2]| {
        let voters = region.peers.iter().filter(|peer| roles.contains(&peer.role));
        let (mut all, mut left) = (0, 0);
        for voter in voters {
            all += 1;
            left += usize::from(stores.contains(&voter.store));
        }
        left > all / 2
    };
    is_majority([Role::Voter, Role::IncomingVoter])
        && is_majority([Role::Voter, Role::DemotingVoter])
}

/// Whether a range shares a key with one of `held`, which share none with each other.
fn overlaps(held: &BTreeMap<Bytes, KeyRange>, range: &KeyRange) -> bool {
    let start = range.start();
    let before = held.range::<Bytes, _>(..=start).next_back();
    let after = held.range::<Bytes, _>((Bound::Excluded(start), Bound::Unbounded)).next();
    before.into_iter().chain(after).any(|(_, other)| other.overlaps(range))
}

/// The keys between the ranges of `held`, which share none with each other. A gap ends where the
/// last region begins, which stays empty.
fn gaps(held: &BTreeMap<Bytes, KeyRange>) -> Vec<KeyRange> {
    let mut gaps = Vec::new();
    let mut reached = Some(Bytes::new());
    for range in held.values() {
        let from = reached.take().unwrap_or_default();
        // An error if there is no gap.
        gaps.extend(KeyRange::new(from, Some(range.start().clone())).ok());
        reached = range.end().cloned();
    }
    gaps.extend(reached.map(KeyRange::from));
    let top = [Bytes::from_static(&KEYS_TOP)];
    gaps.into_iter().flat_map(|gap| gap.split_at(&top).unwrap_or_else(|| vec![gap])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Region `id` with voters on these stores, as all of them have it.
    pub fn region(id: u64, (start, end): (&'static str, &'static str), stores: &[u64]) -> Region {
        let end = (!end.is_empty()).then(|| Bytes::from(end));
        let voter = |store: &u64| Peer::voter(PeerId(id * 100 + store), StoreId(*store));
        Region {
            id: RegionId(id),
            range: KeyRange::new(Bytes::from(start), end).expect("a range"),
            epoch: Epoch::FIRST,
            peers: stores.iter().map(voter).collect(),
        }
    }

    /// The keys from `start` on, as they are missed.
    fn from(start: &'static str) -> [KeyRange; 2] {
        let top = Bytes::from_static(&KEYS_TOP);
        let keys = KeyRange::new(start.into(), Some(top.clone())).expect("a key");
        [keys, KeyRange::from(top)]
    }

    pub fn replica(region: &Region, store: u64, last: (u64, u64)) -> Replica {
        let last = (Term(last.0), LogIndex(last.1));
        let (store, first) = (StoreId(store), LogIndex(6));
        Replica {
            store,
            region: region.clone(),
            first,
            truncated_term: Term(5),
            last,
            applied: last.1,
        }
    }

    /// The lost regions, and the stores from which they go on.
    fn found(plan: &UnsafeRecoveryPlan) -> Vec<(u64, u64)> {
        plan.regions.iter().map(|lost| (lost.region.id.0, lost.store.0)).collect()
    }

    #[test]
    fn only_regions_without_a_quorum_are_recovered() {
        let one = region(1, ("", "m"), &[1, 2, 3]);
        let two = region(2, ("m", ""), &[3, 4, 5]);
        // Stores 4 and 5 are lost.
        let left = [(&one, 1), (&one, 2), (&one, 3), (&two, 3)];
        let plan = plan_recovery(left.map(|(region, store)| replica(region, store, (6, 9))).into());
        assert_eq!(found(&plan), [(2, 3)]);
        assert_eq!(plan.regions[0].survivors, [StoreId(3)]);
        assert!(plan.keys.is_empty());
    }

    #[test]
    fn recovery_starts_from_the_most_complete_log() {
        let five = region(1, ("", ""), &[1, 2, 3, 4, 5]);
        for (ends, store) in [
            ([(6, 90), (6, 91)], 4),
            ([(7, 80), (6, 91)], 2),
            // Nothing distinguishes them.
            ([(6, 90), (6, 90)], 2),
        ] {
            let left = vec![replica(&five, 2, ends[0]), replica(&five, 4, ends[1])];
            let plan = plan_recovery(left);
            assert_eq!(found(&plan), [(1, store)], "{ends:?}");
            assert_eq!(plan.regions[0].survivors, [2, 4].map(StoreId));
        }
    }

    #[test]
    fn a_witness_may_have_the_most_complete_log_and_never_has_the_data() {
        let mut five = region(1, ("", ""), &[1, 2, 3, 4, 5]);
        five.peers[3].witness = true;
        five.peers[4].witness = true;
        for (ends, store) in [([(6, 90), (6, 91)], 4), ([(6, 90), (6, 90)], 2)] {
            let left = vec![replica(&five, 2, ends[0]), replica(&five, 4, ends[1])];
            assert_eq!(found(&plan_recovery(left)), [(1, store)], "{ends:?}");
        }
        let left = vec![replica(&five, 4, (6, 90)), replica(&five, 5, (6, 90))];
        let plan = plan_recovery(left);
        assert!(plan.regions.is_empty());
        assert_eq!(plan.keys, from(""));
        assert_eq!(plan.witnessed, [RegionId(1)]);
    }

    #[test]
    fn a_witness_whose_log_does_not_connect_to_a_data_replica_is_removed() {
        let mut five = region(1, ("", ""), &[1, 2, 3, 4, 5]);
        five.peers[4].witness = true;
        let witness = |first| Replica { first: LogIndex(first), ..replica(&five, 5, (6, 90)) };
        let plan = plan_recovery(vec![replica(&five, 2, (6, 40)), witness(41)]);
        assert_eq!(found(&plan), [(1, 5)], "its log goes on where the other one ends");
        let plan = plan_recovery(vec![replica(&five, 2, (6, 40)), witness(42)]);
        assert_eq!(found(&plan), [(1, 2)]);
        let LostMajority { survivors, useless_witnesses, .. } = &plan.regions[0];
        assert_eq!((survivors, useless_witnesses), (&vec![StoreId(2)], &vec![StoreId(5)]));
        let later = Replica { truncated_term: Term(6), ..witness(45) };
        let plan = plan_recovery(vec![replica(&five, 2, (5, 50)), later]);
        assert_eq!(found(&plan), [(1, 2)], "the other one's end was never committed");
        let unread = plan_recovery(vec![replica(&five, 2, (0, 0)), witness(42)]);
        assert_eq!(unread.regions[0].useless_witnesses, [], "nothing is known of the other log");
        // A region with a majority is never touched.
        let left = vec![replica(&five, 1, (6, 40)), replica(&five, 2, (6, 40)), witness(42)];
        assert_eq!(found(&plan_recovery(left)), []);
    }

    #[test]
    fn in_a_joint_configuration_both_majorities_are_needed() {
        let mut joint = region(1, ("", ""), &[1, 2, 3, 4]);
        joint.peers[2].role = Role::DemotingVoter;
        joint.peers[3].role = Role::IncomingVoter;
        let decide = |stores: &[u64]| {
            has_quorum(&joint, &stores.iter().copied().map(StoreId).collect::<Vec<_>>())
        };
        assert!(decide(&[1, 2]) && decide(&[1, 3, 4]));
        assert!(!decide(&[1, 3]) && !decide(&[1, 4]) && !decide(&[3, 4]));
    }

    #[test]
    fn a_stale_peer_hides_neither_quorum_loss_nor_a_newer_region() {
        let mut old = region(1, ("", ""), &[1, 2, 3]);
        let mut moved = region(1, ("m", ""), &[2, 3, 4]);
        moved.epoch = Epoch { conf_ver: 7, version: 2 };
        let mut part = region(9, ("", "m"), &[4, 5, 6]);
        part.epoch.version = 2;
        // Stores 2 and 3 are lost. The replica on store 1 was removed, and has not heard of it.
        let replicas = vec![
            replica(&old, 1, (5, 8)),
            replica(&moved, 4, (6, 20)),
            replica(&part, 4, (6, 9)),
            replica(&part, 5, (6, 9)),
        ];
        let plan = plan_recovery(replicas);
        assert_eq!(found(&plan), [(1, 4)]);
        assert!(plan.keys.is_empty());
        // Of a region whose keys others have by now, an old replica brings nothing back.
        old.id = RegionId(3);
        let plan = plan_recovery(vec![replica(&old, 1, (5, 8)), replica(&part, 4, (6, 9))]);
        assert_eq!(found(&plan), [(9, 4)]);
        assert_eq!(plan.keys, from("m"));
    }

    #[test]
    fn keys_are_not_given_up_while_a_member_has_yet_to_split_them_off() {
        let mut whole = region(1, ("", ""), &[1, 2, 3, 4]);
        let mut child = region(9, ("", "m"), &[1, 2, 3, 4]);
        (whole.peers[3].witness, child.peers[3].witness) = (true, true);
        let mut parent = Region { range: KeyRange::from(Bytes::from("m")), ..whole.clone() };
        (parent.epoch.version, child.epoch.version) = (2, 2);
        let behind = |on_three: &Region, parent: &Region| {
            let on_witness = [replica(parent, 4, (6, 20)), replica(&child, 4, (6, 9))];
            let replicas = [&[replica(on_three, 3, (6, 8))], &on_witness[..]].concat();
            let lost = plan_recovery(replicas.clone()).keys;
            assert_eq!(lost, [child.range.clone()]);
            behind_split(&replicas, &lost).map(|replica| replica.store)
        };
        assert_eq!(behind(&whole, &parent), None, "the parent has no quorum");
        parent.peers.drain(..2);
        assert_eq!(behind(&whole, &parent), Some(StoreId(3)));
        assert_eq!(behind(&parent, &parent), None, "a snapshot has skipped the split");
        parent.peers.remove(0);
        assert_eq!(behind(&whole, &parent), None, "a removed replica never catches up");
    }

    #[test]
    fn keys_without_any_replica_are_named() {
        let parts = [region(1, ("b", "d"), &[1]), region(2, ("d", "f"), &[1])];
        let plan = plan_recovery(parts.iter().map(|part| replica(part, 1, (6, 9))).collect());
        let before = KeyRange::new("".into(), Some("b".into())).expect("a range");
        assert_eq!(plan.keys[0], before);
        assert_eq!(plan.keys[1..], from("f"));
        assert_eq!(plan_recovery(Vec::new()).keys, from(""));
    }
}
