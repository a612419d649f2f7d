//! Manual operations on one region: a change of its replicas, its progress, and the cancellation of its operator.

use esker_model::{RegionId, ReplicaChanges, ReplicaCounts, SchedulingCommand, Time};
use thiserror::Error;

use super::{Cluster, FreshPeer};
use crate::operator::{Finished, ManualRequest, Operator, OperatorKind, Status};
use crate::schedule::moves::{self, MoveError};

/// How long a repeated cancellation still returns the cancelled operator. A client retries a call
/// for this long, because the response may have been lost.
const RETRY_WINDOW_MS: u64 = 10_000;
/// The reason given for an operator that a user has cancelled.
const CANCELLED: &str = "a user cancelled it";

/// A user's request to change a region's replicas.
#[derive(Clone, Debug)]
pub struct MoveRequest {
    pub region: RegionId,
    pub changes: ReplicaChanges,
    /// Identifies this change, so that a repeated request is recognised.
    pub ticket: u64,
    /// The counts that an earlier placement leader returned when it began the change: see
    /// [`MoveProgress::wanted`].
    pub begun: Option<ReplicaCounts>,
}

/// The progress of a [`MoveRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveProgress {
    /// The command for the region's leader, if one is due at once.
    pub command: Option<SchedulingCommand>,
    /// The replica counts that the region should have afterwards.
    pub wanted: ReplicaCounts,
    /// Whether the region already has the requested replicas, so that nothing is left to do.
    pub is_done: bool,
}

/// Why an operator cannot be cancelled.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CancelError {
    #[error("region {region} has no operator: `esker operator list` shows those that run")]
    Idle { region: RegionId },
    #[error(
        "the stores are already merging region {region} into another, which takes a few seconds"
    )]
    Merging { region: RegionId },
}

impl Cluster {
    /// The operator that was requested with this ticket, and its status.
    pub fn asked_for(&self, region: RegionId, ticket: u64) -> Option<(&Operator, &Status)> {
        let is_meant = |operator: &Operator| {
            operator.region == region && operator.asked.is_some_and(|asked| asked.ticket == ticket)
        };
        if let Some(running) = self.operators.get(region).filter(|running| is_meant(running)) {
            return Some((running, &Status::Running));
        }
        let mut ended = self.operators.finished().rev();
        let found = ended.find(|ended| is_meant(&ended.operator))?;
        Some((&found.operator, &found.status))
    }

    /// Changes a region's replicas on request. Does nothing if the same request was made before.
    pub fn change_replicas(
        &mut self,
        request: &MoveRequest,
        now: Time,
        fresh: FreshPeer<'_>,
    ) -> Result<MoveProgress, MoveError> {
        let MoveRequest { region, ticket, .. } = *request;
        let known = self.asked_for(region, ticket).and_then(|(operator, _)| operator.asked);
        if let Some(ManualRequest { wanted, .. }) = known {
            return Ok(MoveProgress { command: None, wanted, is_done: false });
        }
        let view = self.view(now);
        let planned = moves::plan(&view, region, &request.changes, request.begun, fresh);
        let plan = planned.map_err(|refused| match refused {
            // The error is transient while a new placement leader has yet to hear from some
            // regions.
            MoveError::Unknown { .. } => {
                MoveError::Unknown { is_passing: !self.regions.covers_all_keys() }
            }
            refused => refused,
        })?;
        let (wanted, report) = (plan.wanted, self.regions.get(region).cloned());
        let Some(report) = report.filter(|_| !plan.steps.is_empty()) else {
            if let Some(known) = self.regions.get(region) {
                self.config.choose(&known.region.range, wanted);
            }
            return Ok(MoveProgress { command: None, wanted, is_done: true });
        };
        let reason = format!("region {region}: replicas changed on request");
        let mut operator = Operator::plan(&report, OperatorKind::Admin, reason, plan.steps, now);
        operator.asked = Some(ManualRequest { ticket, wanted });
        Ok(MoveProgress { command: self.admit(operator, now)?, wanted, is_done: false })
    }

    /// Cancels a region's operator on request, and returns it.
    pub fn cancel(&mut self, region: RegionId, now: Time) -> Result<&Finished, CancelError> {
        let is_running = match self.operators.get(region) {
            Some(running) if running.is_merging() => return Err(CancelError::Merging { region }),
            running => running.is_some(),
        };
        if is_running {
            self.operators.cancel(region, CANCELLED, now);
            self.log_end(region);
        }
        let last = self.operators.last_finished(region);
        let ended = last.filter(|last| {
            let is_recent = now.millis_since(last.at) < RETRY_WINDOW_MS;
            is_recent && matches!(&last.status, Status::Cancelled(why) if why == CANCELLED)
        });
        ended.ok_or(CancelError::Idle { region })
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{
        Action, NewReplica, PeerChange, PeerId, PeerLocation, RegionReport, ReplicaKind, Role,
        StoreId,
    };

    use super::*;
    use crate::cluster::REMOVAL_GRACE_MS;
    use crate::operator::{OperatorLimits, Step};
    use crate::schedule::ScheduleConfig;
    use crate::testing::{execute_command, peers_after, report, stores};

    fn cluster(count: u64) -> Cluster {
        let stores = stores(count, Time::from_millis(0));
        Cluster::new(stores, ScheduleConfig::default(), OperatorLimits::default())
    }

    /// Four stores, a region on the first three, and the request for a voter on the last one.
    fn asked() -> (Cluster, RegionReport, MoveRequest) {
        let mut cluster = cluster(4);
        let region = report(1, "", "").voters(&[1, 2, 3]).build();
        let now = Time::from_millis(1);
        assert_eq!(cluster.heartbeat(region.clone(), now, &mut || None), Ok(None));
        let new = NewReplica { store: StoreId(4), kind: ReplicaKind::Voter };
        let changes = ReplicaChanges { added: vec![new], ..ReplicaChanges::default() };
        let request = MoveRequest { region: RegionId(1), changes, ticket: 77, begun: None };
        (cluster, region, request)
    }

    #[test]
    fn what_a_user_asked_for_is_begun_once_and_stays_when_it_is_done() {
        let (mut cluster, mut region, request) = asked();
        // After the grace period, the checker would remove a replica that no user had requested.
        let now = Time::from_millis(1 + REMOVAL_GRACE_MS);
        let mut fresh = peers_after(900);
        let begun = cluster.change_replicas(&request, now, &mut fresh).unwrap();
        let again = cluster.change_replicas(&request, now, &mut fresh).unwrap();
        assert_eq!(again, MoveProgress { command: None, ..begun.clone() });
        let mut command = begun.command;
        let learner = PeerLocation { peer: PeerId(901), store: StoreId(4) };
        let first = command.as_ref().map(|command| &command.action);
        assert_eq!(first, Some(&Action::ChangePeers(vec![PeerChange::AddLearner(learner)])));
        while let Some(SchedulingCommand { action, .. }) = command {
            execute_command(&mut region, &action);
            command = cluster.heartbeat(region.clone(), now, &mut fresh).unwrap();
        }
        let (_, status) = cluster.asked_for(RegionId(1), 77).unwrap();
        assert_eq!((status, region.region.peers.len()), (&Status::Success, 4));
        assert_eq!(cluster.change_replicas(&request, now, &mut fresh).unwrap(), again);
        let other = MoveRequest { ticket: 78, ..request };
        let refused = cluster.change_replicas(&other, now, &mut fresh).unwrap_err();
        assert!(refused.to_string().contains("store 4 has a voter of it already"), "{refused}");
    }

    #[test]
    fn a_new_leader_undoes_no_manual_change_before_its_client_retries() {
        let (_, _, request) = asked();
        let now = Time::from_millis(1);
        let begun = report(1, "", "").voters(&[1, 2, 3]).with(4, Role::Learner).pending(4).build();
        let learner = PeerLocation::from(begun.region.peers[3]);
        let mut cluster = cluster(4);
        assert_eq!(cluster.heartbeat(begun.clone(), now, &mut || None), Ok(None));
        let wanted = ReplicaCounts { voters: 4, ..ReplicaCounts::default() };
        let request = MoveRequest { begun: Some(wanted), ..request };
        cluster.change_replicas(&request, now, &mut || None).unwrap();
        let (operator, _) = cluster.asked_for(RegionId(1), 77).unwrap();
        assert_eq!(operator.steps().0[0], Step::CatchUp(learner));

        // This time no client retries.
        let mut cluster = self::cluster(4);
        assert_eq!(cluster.heartbeat(begun.clone(), now, &mut || None), Ok(None));
        let later = now.plus_millis(REMOVAL_GRACE_MS);
        let command = cluster.heartbeat(begun, later, &mut || None).unwrap().unwrap();
        assert_eq!(command.action, Action::ChangePeers(vec![PeerChange::Remove(learner)]));
    }

    #[test]
    fn a_manual_change_is_cancelled_soon_when_its_store_falls_silent() {
        let (mut cluster, mut region, request) = asked();
        let now = Time::from_millis(1);
        let begun = cluster.change_replicas(&request, now, &mut || Some(PeerId(901))).unwrap();
        execute_command(&mut region, &begun.command.unwrap().action);
        region.pending.push(PeerId(901));
        let later = now.plus_millis(cluster.config.stores.disconnected_after_ms);
        for store in 1..=3 {
            cluster.stores.heartbeat(StoreId(store), Default::default(), later, 1).unwrap();
        }
        cluster.heartbeat(region, later, &mut || None).unwrap();
        let (_, status) = cluster.asked_for(RegionId(1), 77).unwrap();
        assert_eq!(*status, Status::Cancelled("store 4 does not respond".to_owned()));
    }

    #[test]
    fn an_operator_is_ended_on_request_and_a_repeated_request_hears_the_same() {
        let (mut cluster, _, request) = asked();
        let now = Time::from_millis(1);
        let idle = Err(CancelError::Idle { region: RegionId(1) });
        let cancel = |cluster: &mut Cluster, now| {
            cluster.cancel(RegionId(1), now).map(|ended| ended.operator.asked.unwrap().ticket)
        };
        assert_eq!(cancel(&mut cluster, now), idle);
        cluster.change_replicas(&request, now, &mut || Some(PeerId(901))).unwrap();
        assert_eq!(cancel(&mut cluster, now), Ok(77));
        assert_eq!(cancel(&mut cluster, now), Ok(77));
        assert_eq!(cancel(&mut cluster, now.plus_millis(RETRY_WINDOW_MS)), idle);
        let mut cluster = self::cluster(3);
        for (id, start, end) in [(1, "", "m"), (2, "m", "")] {
            let region = report(id, start, end).voters(&[1, 2, 3]).build();
            assert_eq!(cluster.heartbeat(region, now, &mut || None), Ok(None));
        }
        cluster.merge(RegionId(1), RegionId(2), now, &mut || None).unwrap();
        let refused = cluster.cancel(RegionId(1), now).unwrap_err();
        assert_eq!(refused, CancelError::Merging { region: RegionId(1) });
    }
}
