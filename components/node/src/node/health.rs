//! The health service, `grpc.health.v1.Health`, which tells load balancers and clients whether a
//! node serves. Go clients check it after a failed call, before they use the node again.
//!
//! The node sets the state of each part, and [`Health`] publishes it through `tonic-health`. A part
//! does not serve until it is set to, and nothing serves after [`Health::stop`].

use std::sync::Arc;

use futures_util::stream::{self, StreamExt};
use tokio::sync::Mutex;
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_check_response};
use tonic_health::server::{HealthReporter, HealthService};

/// The service names with which a client checks one part of a node.
const TIKV: &str = "tikvpb.Tikv";
const PD: &str = "pdpb.PD";

/// The parts of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The store, which serves when it is open and known to placement.
    Store,
    /// The placement member, which serves when it leads or knows the leader.
    Placement,
}

/// Whether the parts of a node serve. Clones share the state.
#[derive(Clone, Debug)]
pub struct Health {
    /// Whenever it is unlocked, this state equals what `reporter` has published.
    state: Arc<Mutex<State>>,
    reporter: HealthReporter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Readiness {
    NotYet,
    Ready,
    /// It never serves again, for example after corruption.
    Failed,
    /// The store has left the cluster.
    Removed,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// `None` if the node has no such part.
    store: Option<Readiness>,
    placement: Option<Readiness>,
    stopped: bool,
    /// This affects only readiness, because the store serves while it catches up.
    is_catching_up: bool,
}

impl State {
    /// The status of a service; `None` for a service that the node does not have.
    fn of(&self, service: &str) -> Option<ServingStatus> {
        let ready = match service {
            TIKV => self.store,
            PD => self.placement,
            // Java clients use a placement leader only if the unnamed service is healthy, so a
            // removed store must not count.
            "" if self.store == Some(Readiness::Removed) => self.placement.or(self.store),
            // A client of the store does not depend on the placement member beside it.
            "" => self.store.or(self.placement),
            _ => None,
        }?;
        Some(match ready {
            Readiness::Ready if !self.stopped => ServingStatus::Serving,
            _ => ServingStatus::NotServing,
        })
    }
}

impl Health {
    /// The health of a node with these parts, none of which serves yet.
    pub async fn new(store: bool, placement: bool) -> Self {
        assert!(store || placement, "a node has at least one part");
        let health = Health { state: Arc::default(), reporter: HealthReporter::new() };
        let add_parts = |state: &mut State| {
            state.store = store.then_some(Readiness::NotYet);
            state.placement = placement.then_some(Readiness::NotYet);
        };
        health.update(add_parts).await;
        health
    }

    /// Sets whether a part serves from now on. Has no effect on a part that has failed.
    pub async fn set(&self, part: Part, serving: bool) {
        self.change(part, if serving { Readiness::Ready } else { Readiness::NotYet }).await;
    }

    /// Marks a part as permanently failed. Later calls of [`Health::set`] do not change that.
    pub async fn fail(&self, part: Part) {
        self.change(part, Readiness::Failed).await;
    }

    /// Marks the store as having left the cluster. From now on the node is as healthy as its
    /// placement member.
    pub async fn remove_store(&self) {
        self.update(|state| state.store = Some(Readiness::Removed)).await;
    }

    /// Sets whether the store's replicas may still be behind after a restart.
    pub async fn set_catching_up(&self, is_catching_up: bool) {
        self.update(|state| state.is_catching_up = is_catching_up).await;
    }

    /// Marks the whole node as stopped. Later calls do not change that.
    pub async fn stop(&self) {
        self.update(|state| state.stopped = true).await;
    }

    /// Why the node is not ready. Empty if it is.
    pub async fn obstacles(&self) -> Vec<&'static str> {
        let state = *self.state.lock().await;
        let store = match state.store {
            Some(Readiness::NotYet) => Some("the store is not open, or not known to placement"),
            Some(Readiness::Failed) => Some("the store has stopped, because its data is corrupt"),
            Some(Readiness::Removed) if state.placement.is_none() => {
                Some("the store has left the cluster")
            }
            Some(Readiness::Ready) if state.is_catching_up => {
                Some("the store's replicas are catching up")
            }
            _ => None,
        };
        let placement = match state.placement {
            Some(Readiness::NotYet) => Some("the placement member knows no leader"),
            Some(Readiness::Failed) => {
                Some("the placement member has stopped, because its data is corrupt")
            }
            _ => None,
        };
        let stopped = state.stopped.then_some("the node is stopping");
        [stopped, store, placement].into_iter().flatten().collect()
    }

    pub fn server(&self) -> HealthServer<Service> {
        HealthServer::new(self.service())
    }

    fn service(&self) -> Service {
        Service(HealthService::from_health_reporter(self.reporter.clone()))
    }

    async fn change(&self, part: Part, readiness: Readiness) {
        let change = |state: &mut State| {
            let known = match part {
                Part::Store => &mut state.store,
                Part::Placement => &mut state.placement,
            };
            if matches!(known, Some(Readiness::NotYet | Readiness::Ready)) {
                *known = Some(readiness);
            }
        };
        self.update(change).await;
    }

    /// Publishes only the statuses that change, because each publication wakes the watchers.
    async fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock().await;
        let mut next = *state;
        change(&mut next);
        for service in ["", TIKV, PD] {
            if let Some(status) = next.of(service)
                && state.of(service) != Some(status)
            {
                self.reporter.set_service_status(service, status).await;
            }
        }
        *state = next;
    }
}

/// The service of `tonic-health`, with one correction: gRPC specifies that a watch of an unknown
/// service yields `SERVICE_UNKNOWN` and stays open.
pub struct Service(HealthService);

#[tonic::async_trait]
impl health_server::Health for Service {
    type WatchStream = BoxStream<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.get_ref().service.clone();
        health_server::Health::check(&self.0, request).await.map_err(|_| {
            Status::not_found(format!("this node has no service `{}`", service.escape_debug()))
        })
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        match health_server::Health::watch(&self.0, request).await {
            Ok(statuses) => Ok(Response::new(statuses.into_inner().boxed())),
            Err(error) if error.code() == Code::NotFound => {
                let status = health_check_response::ServingStatus::ServiceUnknown.into();
                let unknown = stream::iter([Ok(HealthCheckResponse { status })]);
                Ok(Response::new(unknown.chain(stream::pending()).boxed()))
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use health_check_response::ServingStatus;

    use super::{
        Health, HealthCheckRequest, PD, Part, Request, TIKV, health_check_response, health_server,
    };

    impl Health {
        /// What a client's check returns.
        async fn status(&self, service: &str) -> Option<ServingStatus> {
            let request = Request::new(HealthCheckRequest { service: service.to_owned() });
            let response = health_server::Health::check(&self.service(), request).await;
            response.ok().map(|response| response.into_inner().status())
        }
    }

    #[tokio::test]
    async fn a_ready_part_serves_until_the_node_stops() {
        let health = Health::new(true, false).await;
        assert_eq!(health.status("").await, Some(ServingStatus::NotServing));
        health.set(Part::Store, true).await;
        for service in ["", TIKV] {
            assert_eq!(health.status(service).await, Some(ServingStatus::Serving));
        }
        health.set(Part::Placement, true).await;
        assert_eq!(health.status(PD).await, None, "the node has no placement member");
        health.set(Part::Store, false).await;
        assert_eq!(health.status("").await, Some(ServingStatus::NotServing));
        health.stop().await;
        health.set(Part::Store, true).await;
        assert_eq!(health.status(TIKV).await, Some(ServingStatus::NotServing));
    }

    #[tokio::test]
    async fn a_node_whose_store_was_removed_serves_if_its_placement_member_does() {
        for has_member in [true, false] {
            let health = Health::new(true, has_member).await;
            health.set(Part::Placement, true).await;
            health.remove_store().await;
            health.set(Part::Store, true).await;
            assert_eq!(health.status(TIKV).await, Some(ServingStatus::NotServing));
            assert_eq!(health.status("").await == Some(ServingStatus::Serving), has_member);
        }
    }

    #[tokio::test]
    async fn a_failed_part_never_serves_again() {
        let health = Health::new(true, true).await;
        health.set(Part::Placement, true).await;
        health.set(Part::Store, true).await;
        health.fail(Part::Store).await;
        health.set(Part::Store, true).await;
        assert_eq!(health.status(TIKV).await, Some(ServingStatus::NotServing));
        assert_eq!(health.status(PD).await, Some(ServingStatus::Serving), "beside it");
    }

    #[tokio::test]
    async fn a_store_serves_although_the_placement_member_beside_it_has_no_leader() {
        let health = Health::new(true, true).await;
        health.set(Part::Store, true).await;
        assert_eq!(health.status("").await, Some(ServingStatus::Serving));
        assert_eq!(health.status(PD).await, Some(ServingStatus::NotServing));
        let alone = Health::new(false, true).await;
        alone.set(Part::Placement, true).await;
        assert_eq!(alone.status("").await, Some(ServingStatus::Serving));
    }
}
