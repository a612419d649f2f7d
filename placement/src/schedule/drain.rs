//! Drain planning: whether a store can leave the cluster, and how.
//!
//! A draining store keeps serving while the replica checker moves its replicas elsewhere: see
//! [`super::replicas`]. It leaves once it is empty. A request that could never finish, or would
//! lose data, is refused with the reason.

use esker_model::{RegionId, RegionReport, ReplicaKind, StoreId};
use thiserror::Error;

use super::replicas::audit;
use super::{View, placeholder_peer, replicas};
use crate::map::{PutStoreError, Store, StoreState};
use crate::operator::{OperatorLimits, OperatorSet};

/// How many of a store's regions are sampled to check that their replicas have somewhere to go.
const MAX_CHECKED_REGIONS: usize = 256;

/// How a store leaves the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalMode {
    /// The store is emptied, and then removed. It must be responding.
    Drain,
    /// The store is emptied and removed even if it does not respond. Its replicas are then rebuilt
    /// from the other replicas.
    Remove,
    /// The store is drained into one successor: the given store, or else the only empty one.
    Replace(Option<StoreId>),
    /// The store is removed at once, because its disk is lost.
    Force,
    /// Cancels a drain, so that the store stays.
    Cancel,
}

/// The state and successor to record for a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainPlan {
    pub state: StoreState,
    pub successor: Option<StoreId>,
}

/// Why a store's removal, or its cancellation, is refused. Each message is worded to follow "store
/// A stays as it is".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LeaveError {
    #[error("there is no such store: `esker store list` shows those that exist")]
    Unknown,
    #[error("it has left the cluster, and its id is never reused")]
    Gone,
    #[error("no other store is available to take its replicas: start another one first")]
    LastStore,
    #[error(
        "it does not respond: start it, or rebuild its data from the other replicas with `esker \
         store remove {store}`"
    )]
    Silent { store: StoreId, is_passing: bool },
    #[error(
        "its replica of region {region} fits on no other store: start another store, or see `esker rule check`"
    )]
    Stranded { region: RegionId },
    #[error(
        "it was heard from {silent_ms} ms ago: stop it, and try again when it has been silent for 10 s, or \
         drain it with `esker store drain {store}`"
    )]
    Lives { store: StoreId, silent_ms: u64 },
    #[error(
        "region {region} would have no majority that responds without it: start the other stores, or, if they \
         are permanently lost, see `esker region recover --help`"
    )]
    Needed { region: RegionId },
    #[error(
        "placement has not heard of all regions; try again in 10 s, and if that lasts, see `esker region \
         recover --help`"
    )]
    Unheard,
    #[error(
        "there is no empty store to take its replicas: start a new one first, or name another with --by"
    )]
    NoSuccessor,
    #[error("several stores are empty: name the one that should take its replicas with --by")]
    ManySuccessors,
    #[error(
        "store {successor} cannot take its replicas: it does not exist, does not respond or is being drained"
    )]
    BadSuccessor { successor: StoreId },
}

impl LeaveError {
    /// Whether the error is transient, so that a retry within seconds may succeed.
    pub fn is_passing(&self) -> bool {
        match self {
            Self::Silent { is_passing, .. } => *is_passing,
            Self::Unheard => true,
            _ => false,
        }
    }
}

/// Decides the store's new state. Repeating a request changes nothing.
pub fn plan(view: &View<'_>, store: StoreId, how: RemovalMode) -> Result<DrainPlan, LeaveError> {
    let known = view.stores.get(store).ok_or(LeaveError::Unknown)?;
    let draining = |successor| DrainPlan { state: StoreState::Offline, successor };
    match (known.descriptor.state, how) {
        (StoreState::Tombstone, RemovalMode::Cancel) => return Err(LeaveError::Gone),
        (state @ StoreState::Tombstone, _) => return Ok(DrainPlan { state, successor: None }),
        (_, RemovalMode::Cancel) => {
            return Ok(DrainPlan { state: StoreState::Up, successor: None });
        }
        _ => {}
    }
    if !view.good_stores().any(|other| other.descriptor.id != store) {
        return Err(LeaveError::LastStore);
    }
    let is_responsive = !view.is_silent(store);
    let successor = match how {
        RemovalMode::Drain | RemovalMode::Replace(_) if !is_responsive => {
            return Err(LeaveError::Silent { store, is_passing: !known.is_heard });
        }
        RemovalMode::Replace(named) => {
            // On a repeated request, keep the successor chosen the first time. It is no longer
            // empty.
            let chosen = known.settings.successor.filter(|_| is_draining(known));
            Some(successor(view, store, named.or(chosen))?)
        }
        RemovalMode::Force => {
            let gone = known.to_tombstone(view.now).map_err(|lives| match lives {
                PutStoreError::StillAlive { silent_ms, .. } => {
                    LeaveError::Lives { store, silent_ms }
                }
                _ => LeaveError::Gone,
            })?;
            check_majorities(view, store)?;
            return Ok(DrainPlan { state: gone.state, successor: None });
        }
        _ => None,
    };
    if !is_responsive {
        check_majorities(view, store)?;
    }
    // The removal of a dead store is accepted without a spare one, so that the repair begins as soon as one joins.
    match find_stranded(view, store, MAX_CHECKED_REGIONS, |report| report.down.is_empty()) {
        Some(region) => Err(LeaveError::Stranded { region }),
        None => Ok(draining(successor)),
    }
}

/// The store that replaces `store`: the named one, or else the only empty one.
fn successor(
    view: &View<'_>,
    store: StoreId,
    named: Option<StoreId>,
) -> Result<StoreId, LeaveError> {
    let mut others = view.good_stores().map(|other| other.descriptor.id);
    if let Some(successor) = named {
        let is_able = successor != store && others.any(|other| other == successor);
        return is_able.then_some(successor).ok_or(LeaveError::BadSuccessor { successor });
    }
    let is_empty = |other: &StoreId| *other != store && view.regions.replica_count(*other) == 0;
    let mut empty = others.filter(is_empty);
    match (empty.next(), empty.next()) {
        (None, _) => Err(LeaveError::NoSuccessor),
        (Some(only), None) => Ok(only),
        (Some(_), Some(_)) => Err(LeaveError::ManySuccessors),
    }
}

/// Checks that every region with a replica on `store` keeps a responsive majority without it.
pub(crate) fn check_majorities(view: &View<'_>, store: StoreId) -> Result<(), LeaveError> {
    if !view.regions.covers_all_keys() {
        return Err(LeaveError::Unheard);
    }
    let needs_it = |region: RegionId| {
        let Some(report) = view.regions.get(region) else { return false };
        let voters = report.region.peers.iter();
        let voters = voters.filter(|peer| ReplicaKind::from(*peer) != ReplicaKind::Learner);
        let is_responsive = voters.clone().filter(|peer| {
            peer.store != store
                && view.health(peer.store).is_live()
                && !report.down.iter().any(|down| down.peer == peer.id)
        });
        is_responsive.count() * 2 <= voters.count()
    };
    let regions = view.regions.load(store).into_iter().flat_map(|load| &load.replicas);
    match regions.copied().find(|region| needs_it(*region)) {
        Some(region) => Err(LeaveError::Needed { region }),
        None => Ok(()),
    }
}

/// Finds a region whose replica would have nowhere to go if `store` left. Runs the replica checker
/// on up to `most` of the store's regions, as if no other operators were running.
pub fn stranded(view: &View<'_>, store: StoreId, most: usize) -> Option<RegionId> {
    find_stranded(view, store, most, |_| true)
}

fn find_stranded(
    view: &View<'_>,
    store: StoreId,
    most: usize,
    is_examined: impl Fn(&RegionReport) -> bool,
) -> Option<RegionId> {
    let mut stores = view.stores.clone();
    stores.set_state(store, StoreState::Offline, view.now);
    let operators = OperatorSet::new(OperatorLimits::default());
    let View { regions, config, now, .. } = *view;
    let later = View { stores: &stores, regions, operators: &operators, config, now };
    let regions = &view.regions.load(store)?.replicas;
    let every = regions.len() / most + 1;
    regions.iter().copied().step_by(every).find(|region| {
        view.regions.get(*region).filter(|report| is_examined(report)).is_some_and(|report| {
            if !report.down.is_empty() {
                // An idle checker proves nothing here: it may only be waiting for the down replica
                // to return.
                return audit::verdict(&later, report, &mut 0) == audit::Verdict::Stranded;
            }
            // Ignore lagging replicas, or the checker would just wait for them. All replicas appear
            // to lag after a leader change.
            let caught_up = RegionReport { pending: Vec::new(), ..RegionReport::clone(report) };
            replicas::check(&later, &caught_up, &mut placeholder_peer).is_none()
        })
    })
}

/// Whether a store is on its way out of the cluster, and still there.
pub fn is_draining(store: &Store) -> bool {
    store.descriptor.state == StoreState::Offline
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{StoreSettings, StoreStats};
    use crate::testing::{ReportBuilder, Scene, constraints, labelled, report, rule};
    use esker_model::{Role, Time};

    const NOW: Time = Time::from_millis(10_000_000);
    const THREE: StoreId = StoreId(3);

    impl Scene {
        /// A cluster of `stores` stores with one region.
        fn of_stores(stores: usize, region: ReportBuilder) -> Self {
            Self::new(labelled(&vec![""; stores], NOW), [region], NOW)
        }

        /// Makes these stores silent for the last 30 seconds.
        fn silent(mut self, silent: &[u64]) -> Self {
            let count = self.stores.iter().count();
            self.stores = labelled(&vec![""; count], Time(NOW.0 - Time::from_millis(30_000).0));
            for id in (1..).take(count).filter(|id| !silent.contains(id)) {
                self.stores.heartbeat(StoreId(id), StoreStats::default(), NOW, 0).unwrap();
            }
            self
        }

        fn drain(&self, store: StoreId, how: RemovalMode) -> Result<DrainPlan, LeaveError> {
            plan(&self.view(), store, how)
        }
    }

    fn three() -> ReportBuilder {
        report(1, "", "").voters(&[1, 2, 3])
    }

    fn offline(successor: Option<u64>) -> Result<DrainPlan, LeaveError> {
        Ok(DrainPlan { state: StoreState::Offline, successor: successor.map(StoreId) })
    }

    #[test]
    fn a_store_leaves_only_if_what_it_has_can_go_elsewhere() {
        use RemovalMode::{Drain, Remove};
        let (region, store) = (RegionId(1), THREE);
        let stranded = Err(LeaveError::Stranded { region });
        for how in [Drain, Remove] {
            assert_eq!(Scene::of_stores(3, three()).drain(THREE, how), stranded);
            assert_eq!(Scene::of_stores(4, three()).drain(THREE, how), offline(None));
            assert_eq!(Scene::of_stores(3, three().pending(2)).drain(THREE, how), stranded);
            assert_eq!(Scene::of_stores(4, three().pending(2)).drain(THREE, how), offline(None));
            let two = report(1, "", "").voters(&[1, 2]);
            assert_eq!(
                Scene::of_stores(3, two).drain(THREE, how),
                offline(None),
                "nothing is on it"
            );
            let alone = Scene::of_stores(1, report(1, "", ""));
            assert_eq!(alone.drain(StoreId(1), how), Err(LeaveError::LastStore));
            assert_eq!(alone.drain(StoreId(9), how), Err(LeaveError::Unknown));
        }
        let silent = || Scene::of_stores(4, three()).silent(&[3]);
        assert_eq!(
            silent().drain(THREE, Drain),
            Err(LeaveError::Silent { store, is_passing: false })
        );
        assert_eq!(silent().drain(THREE, Remove), offline(None));
        // The rule allows no replica on the spare store.
        let mut scene = Scene::of_stores(4, three());
        let voters = [(ReplicaKind::Voter, 3, constraints("disk"))];
        scene.config.rules.set(rule("fast", "", "", &voters)).unwrap();
        assert_eq!(scene.drain(THREE, Drain), stranded);
    }

    #[test]
    fn the_removal_of_a_dead_store_without_a_spare_one_is_accepted_and_shown_as_stranded() {
        for (count, expected) in [(3, Some(RegionId(1))), (4, None)] {
            let scene = Scene::of_stores(count, three().down(3, 30)).silent(&[3]);
            assert_eq!(scene.drain(THREE, RemovalMode::Remove), offline(None));
            assert_eq!(stranded(&scene.view(), THREE, 16), expected, "{count} stores");
        }
    }

    #[test]
    fn a_store_whose_disk_is_gone_leaves_at_once_unless_a_region_needs_it() {
        let force = |scene: Scene| scene.drain(THREE, RemovalMode::Force).map(|gone| gone.state);
        let lives = LeaveError::Lives { store: THREE, silent_ms: 0 };
        assert_eq!(force(Scene::of_stores(3, three())), Err(lives));
        assert_eq!(force(Scene::of_stores(3, three()).silent(&[3])), Ok(StoreState::Tombstone));
        let needed = Err(LeaveError::Needed { region: RegionId(1) });
        assert_eq!(force(Scene::of_stores(4, three()).silent(&[2, 3])), needed);
        assert_eq!(force(Scene::of_stores(3, three().down(2, 30)).silent(&[3])), needed);
        let part = report(1, "", "m").voters(&[1, 2, 3]);
        assert_eq!(force(Scene::of_stores(3, part).silent(&[3])), Err(LeaveError::Unheard));
    }

    #[test]
    fn the_only_empty_store_takes_the_place_of_another_or_the_one_that_is_named() {
        let replace = |stores: usize, by: Option<u64>| {
            Scene::of_stores(stores, three()).drain(THREE, RemovalMode::Replace(by.map(StoreId)))
        };
        assert_eq!(replace(3, None), Err(LeaveError::NoSuccessor));
        assert_eq!(replace(4, None), offline(Some(4)));
        assert_eq!(replace(5, None), Err(LeaveError::ManySuccessors));
        assert_eq!(replace(5, Some(5)), offline(Some(5)));
        for successor in [3, 9] {
            let successor = StoreId(successor);
            let refused = Err(LeaveError::BadSuccessor { successor });
            assert_eq!(replace(4, Some(successor.0)), refused);
        }
    }

    #[test]
    fn what_was_asked_for_can_be_asked_again_and_taken_back() {
        let mut scene = Scene::of_stores(4, three());
        scene.stores.set_state(THREE, StoreState::Offline, NOW);
        assert_eq!(scene.drain(THREE, RemovalMode::Drain), offline(None));
        // The only empty store has begun to receive the replicas.
        let settings = StoreSettings { successor: Some(StoreId(4)), ..StoreSettings::default() };
        scene.stores.set(THREE, settings, NOW);
        let filled = three().with(4, Role::Learner).conf_ver(2).build();
        scene.regions.report(filled).unwrap();
        assert_eq!(scene.drain(THREE, RemovalMode::Replace(None)), offline(Some(4)));
        let up = DrainPlan { state: StoreState::Up, successor: None };
        assert_eq!(scene.drain(THREE, RemovalMode::Cancel), Ok(up));
        scene.stores.set_state(THREE, StoreState::Tombstone, NOW);
        let gone = DrainPlan { state: StoreState::Tombstone, successor: None };
        assert_eq!(scene.drain(THREE, RemovalMode::Drain), Ok(gone));
        assert_eq!(scene.drain(THREE, RemovalMode::Cancel), Err(LeaveError::Gone));
    }
}
