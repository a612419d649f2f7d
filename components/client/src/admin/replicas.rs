//! Changes of a region's replicas. Placement plans them, because data may have to be copied first, and the
//! stores carry them out.
//!
//! Placement forgets its operators when its leader changes. The client then asks the new leader to
//! resume the change from the region's current state.

use std::time::Duration;

use esker_model::{Region, RegionId, ReplicaChanges, ReplicaKind, StoreId};
use esker_rpc::proto::esker::{ChangeReplicasResponse, OperatorState, RegionChange, ReplicaCounts};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::AdminClient;
use super::region::{CHANGE_ATTEMPTS, POLL_INTERVAL};
use crate::error::{ClientError, ErrorKind};
use crate::placement::RegionInfo;

/// The most attempts to resume a change. A new placement leader needs some seconds to hear from the
/// stores.
const MAX_RESUME_ATTEMPTS: usize = 100;
/// The most regions that a scatter changes concurrently. Placement allows a store twice as many
/// changes, which leaves some for repairs.
const MAX_CONCURRENT_SCATTERS: usize = 4;
/// How long a scatter waits for all its regions to have their full number of replicas.
const SCATTER_PLAN_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of scattering regions over the stores.
#[derive(Clone, Debug)]
pub struct Scattered {
    /// The regions as they are now, in the order in which they were given.
    pub regions: Vec<RegionInfo>,
    /// The regions whose replicas or leaders have moved.
    pub moved: Vec<RegionId>,
    /// The errors of regions that should have moved and did not. Every other region is already well
    /// placed, or was moved by placement meanwhile.
    pub failures: Vec<ClientError>,
}

/// How far a change of replicas got. A scatter uses this to tell an outdated plan from a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Placement has not accepted the change.
    Requested,
    /// Placement has refused it, because rules or labels would move a replica again.
    Misplaced,
    /// Placement has accepted it.
    Begun,
}

impl AdminClient {
    /// Moves a region's replica from one store to another, and returns the region afterwards. This
    /// takes as long as copying the region's data. The balancer may move the replica again later.
    ///
    /// # Errors
    /// `NotFound` if the region or its replica on `from` does not exist. `Refused` if placement
    /// refuses or aborts the move, for example because a placement rule wants the replica elsewhere.
    /// `OutcomeUnknown` if the move has not ended after `max_wait`; placement may still finish it.
    pub async fn move_replica(
        &self,
        region: RegionId,
        from: StoreId,
        to: StoreId,
        max_wait: Duration,
    ) -> Result<RegionInfo, ClientError> {
        let changes = self.plan_moves(region, &[(from, to)]).await?;
        self.change_replicas(region, &changes, max_wait).await
    }

    /// Applies all changes to a region's replicas together, and returns the region afterwards. This
    /// takes as long as copying the region's data to the new replicas. While the region has another
    /// change in progress, the client tries up to [`CHANGE_ATTEMPTS`] times.
    ///
    /// The resulting number of replicas, plus any that the region already lacked, becomes the
    /// region's target. Placement replaces lost replicas to keep that number, and removes none.
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use esker_model::{NewReplica, RegionId, ReplicaChanges, ReplicaKind, StoreId};
    /// # use esker_client::{AdminClient, ClientError};
    ///
    /// # async fn example(admin: AdminClient) -> Result<(), ClientError> {
    /// // Store 4 gets a copy of region 2 that has no vote.
    /// let learner = NewReplica { store: StoreId(4), kind: ReplicaKind::Learner };
    /// let changes = ReplicaChanges { added: vec![learner], ..ReplicaChanges::default() };
    /// admin.change_replicas(RegionId(2), &changes, Duration::from_secs(600)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound` if the region does not exist. `Refused` if placement refused or aborted the
    /// change, or would move a replica again. `OutcomeUnknown` if `max_wait` has passed or
    /// placement is unreachable; placement may still finish the change then.
    #[doc(hidden)]
    pub async fn change_replicas(
        &self,
        region: RegionId,
        changes: &ReplicaChanges,
        max_wait: Duration,
    ) -> Result<RegionInfo, ClientError> {
        self.change_with_timeout(region, changes, max_wait, &mut Stage::Requested).await
    }

    /// Carries out a change, and records in `stage` how far it got.
    async fn change_with_timeout(
        &self,
        region: RegionId,
        changes: &ReplicaChanges,
        max_wait: Duration,
        stage: &mut Stage,
    ) -> Result<RegionInfo, ClientError> {
        self.region(region).await?;
        match timeout(max_wait, self.change(region, changes, stage)).await {
            // The change may have begun.
            Ok(Err(lost @ ClientError::PlacementUnreachable { .. })) => {
                Err(unknown(region, lost.to_string()))
            }
            Ok(ended) => ended,
            Err(_) => Err(unknown(region, format!("it was not done within {max_wait:?}"))),
        }
    }

    /// The changes that move replicas, each from the first store of a pair to the second. A replica
    /// keeps its kind.
    ///
    /// # Errors
    /// `NotFound` if the region does not exist, or has no replica on a source store.
    #[doc(hidden)]
    pub async fn plan_moves(
        &self,
        region: RegionId,
        moves: &[(StoreId, StoreId)],
    ) -> Result<ReplicaChanges, ClientError> {
        let region = self.region(region).await?.region;
        for (from, _) in moves {
            self.check_replica(&region, *from).await?;
        }
        Ok(ReplicaChanges { moved: moves.to_vec(), ..ReplicaChanges::default() })
    }

    /// Spreads the replicas and leaders of up to 1,024 regions over the stores, and waits for the
    /// result. With `reset`, the regions also return to the default number of replicas. A region
    /// that lacks a replica is repaired first. No replica moves to a store that fits the rules and
    /// labels worse than its current one.
    ///
    /// # Errors
    /// `NotFound` if a region does not exist, and `Refused` if placement could make no plan. The
    /// failure of a single region goes into [`Scattered::failures`], and does not stop the others.
    pub async fn scatter_regions(
        &self,
        regions: &[RegionId],
        reset: bool,
        max_wait: Duration,
    ) -> Result<Scattered, ClientError> {
        for region in regions {
            self.region(*region).await?;
        }
        let changes = self.plan_scatter(regions, reset).await?;
        let (mut moved, mut failures) = (Vec::new(), Vec::new());
        for part in changes.chunks(MAX_CONCURRENT_SCATTERS) {
            let changing =
                part.iter().map(|(region, what)| self.scatter_one(*region, what, max_wait));
            for ((region, _), changed) in part.iter().zip(join_all(changing).await) {
                match changed {
                    Ok(true) => moved.push(*region),
                    Ok(false) => {}
                    Err(failure) => failures.push(failure),
                }
            }
        }
        let mut scattered = Vec::with_capacity(regions.len());
        for region in regions {
            scattered.push(self.region(*region).await?);
        }
        Ok(Scattered { regions: scattered, moved, failures })
    }

    /// Carries out the plan for one region. Returns false, and changes nothing, if the plan is
    /// outdated.
    async fn scatter_one(
        &self,
        region: RegionId,
        planned: &ReplicaChanges,
        max_wait: Duration,
    ) -> Result<bool, ClientError> {
        let mut stage = Stage::Requested;
        match self.change_with_timeout(region, planned, max_wait, &mut stage).await {
            Ok(_) => Ok(true),
            // The stores or the rules have changed since the plan was made.
            Err(_) if stage == Stage::Misplaced => Ok(false),
            // Placement may have moved a replica since the plan was made. Check this only if the
            // change never began, because one that was aborted halfway would look the same.
            Err(refused) if stage == Stage::Requested && refused.kind() == ErrorKind::Refused => {
                match self.region(region).await {
                    Ok(found) if is_outdated(planned, &found.region) => Ok(false),
                    Ok(_) | Err(_) => Err(refused),
                }
            }
            Err(failure) => Err(failure),
        }
    }

    /// Plans the change of each region, once all regions have their full number of replicas.
    async fn plan_scatter(
        &self,
        regions: &[RegionId],
        reset: bool,
    ) -> Result<Vec<(RegionId, ReplicaChanges)>, ClientError> {
        let deadline = Instant::now() + SCATTER_PLAN_TIMEOUT;
        loop {
            let plan = self.placement.calls().plan_scatter(regions, reset).await?;
            let waits_for = plan.unsettled.first().copied().map(RegionId);
            if plan.refusal.is_empty() && waits_for.is_none() {
                return plan.changes.into_iter().map(read).collect();
            }
            let is_transient = plan.refusal.is_empty() || plan.is_passing;
            if !is_transient || Instant::now() >= deadline {
                let region = waits_for.or(regions.first().copied()).unwrap_or(RegionId(0));
                let waits = || "it must gain or lose a replica first; try again".to_owned();
                let reason = Some(plan.refusal).filter(|refusal| !refusal.is_empty());
                return Err(not_changed(region, &reason.unwrap_or_else(waits)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn change(
        &self,
        region: RegionId,
        changes: &ReplicaChanges,
        stage: &mut Stage,
    ) -> Result<RegionInfo, ClientError> {
        let ticket = rand::random::<u64>().max(1);
        let mut wanted = None;
        loop {
            let begun = self.begin(region, changes, ticket, wanted, stage).await?;
            if begun.is_done || self.wait_for_operator(region, ticket).await? {
                return self.region(region).await;
            }
            // Placement has another leader, which has not heard of the change.
            wanted = begun.wanted;
        }
    }

    /// Asks placement until the change is running.
    async fn begin(
        &self,
        region: RegionId,
        changes: &ReplicaChanges,
        ticket: u64,
        wanted: Option<ReplicaCounts>,
        stage: &mut Stage,
    ) -> Result<ChangeReplicasResponse, ClientError> {
        let most = if wanted.is_some() { MAX_RESUME_ATTEMPTS } else { CHANGE_ATTEMPTS };
        let mut attempts = 1;
        loop {
            let response =
                self.placement.calls().change_replicas(region, changes, ticket, wanted).await?;
            if response.refusal.is_empty() {
                *stage = Stage::Begun;
                return Ok(response);
            }
            if response.is_misplaced {
                *stage = Stage::Misplaced;
            }
            if response.is_misplaced || !response.is_passing || attempts == most {
                return Err(not_changed(region, &response.refusal));
            }
            attempts += 1;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the end of a change. Returns false if placement does not know of it.
    async fn wait_for_operator(&self, region: RegionId, ticket: u64) -> Result<bool, ClientError> {
        loop {
            let mut found = self.placement.calls().operators(Some(region), ticket).await?.operators;
            let Some(operator) = found.pop() else { return Ok(false) };
            match operator.state() {
                OperatorState::Done => return Ok(true),
                OperatorState::GivenUp => {
                    return Err(not_changed(region, &operator.given_up));
                }
                OperatorState::Running | OperatorState::Unknown => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// Whether a region's replicas have moved since placement planned its scatter. A learner on a store
/// that is to get a voter does not count, because this same change may have added it.
fn is_outdated(planned: &ReplicaChanges, region: &Region) -> bool {
    let votes = |store: StoreId| {
        region.peer_on(store).is_some_and(|peer| ReplicaKind::from(peer) != ReplicaKind::Learner)
    };
    let mut added = planned.added.iter().map(|new| new.store);
    let stays_to_lead = planned.leader.filter(|store| added.clone().all(|new| new != *store));
    let mut known = planned.removed.iter().copied().chain(stays_to_lead);
    added.any(votes) || !known.all(votes)
}

/// Converts placement's plan for one region.
fn read(change: RegionChange) -> Result<(RegionId, ReplicaChanges), ClientError> {
    let region = RegionId(change.region_id);
    match ReplicaChanges::try_from(change.changes.unwrap_or_default()) {
        Ok(changes) => Ok((region, changes)),
        Err(malformed) => Err(ClientError::malformed("plan_scatter", malformed)),
    }
}

fn unknown(region: RegionId, reason: String) -> ClientError {
    ClientError::change_unknown("the change of the replicas", region, &reason)
}

fn not_changed(region: RegionId, reason: &str) -> ClientError {
    ClientError::refused(format!("the replicas of region {region} were not changed"), reason)
}
