//! Placement's network interface: the gRPC services `pdpb.PD`, `keyspacepb.Keyspace` and
//! `esker.PlacementAdmin`, a subset of etcd's API, and the HTTP API for tools. A follower forwards
//! etcd and HTTP requests to the leader.
//!
//! A follower responds to `GetMembers` with the leader's address (`server/member_probe.rs`), and to
//! other calls with gRPC `UNAVAILABLE` after a short wait. Clients then look up the leader again.
//! The wait matters, because published clients retry only a few times and without a pause, but look
//! up the leader at most once a second. `server/grpc/forwarding.rs` lists the calls that a follower
//! forwards instead.
//!
//! A request for another cluster gets an error in the response's header. The connection stays open.

mod backup;
mod control;
pub(crate) mod convert;
mod drain;
pub(crate) mod gc;
mod grpc;
mod http;
mod lookup;
mod member_probe;
pub(crate) mod ownership;
mod regions;
mod rights;
pub(crate) mod rules;
mod scheduling;
mod splits;
mod stores;
pub(crate) mod upgrade;
pub(crate) mod validation;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use esker_model::Clock;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::members_server::MembersServer;
use esker_rpc::proto::esker::placement_admin_server::PlacementAdminServer;
use esker_rpc::proto::etcdserverpb::cluster_server::ClusterServer;
use esker_rpc::proto::etcdserverpb::kv_server::KvServer;
use esker_rpc::proto::keyspacepb::keyspace_server::KeyspaceServer;
use esker_rpc::proto::meta_storagepb::meta_storage_server::MetaStorageServer;
use esker_rpc::proto::pdpb;
use esker_rpc::proto::pdpb::pd_server::PdServer;
use esker_rpc::proto::upgradepb::upgrade_server::UpgradeServer;
use metrics::{Samples, Scope};
use tokio::sync::watch;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Response, Status};

use self::grpc::forwarding::LeaderChannel;
use self::grpc::headers::ResponseWithHeader;
use self::grpc::metered::{self, HeaderError};
use self::member_probe::{MemberProbe, ProbeResult};
use crate::leader::{LeaderError, LeaderState, REQUEST_TIMEOUT, term};
use crate::operator::OperatorLimits;
use crate::schedule::ScheduleConfig;
use crate::state::{CorruptState, MemberInfo, ReplicatedState};

pub use gc::worker::LockResolver;
pub use gc::{Barrier, GcReport, gc_report};
pub use grpc::admin::AdminService;
pub use grpc::etcd::EtcdService;
pub use grpc::forwarding::Forwarding;
pub use grpc::keyspace::KeyspaceService;
pub use grpc::pd::PdService;
pub use grpc::timestamps::LocalTimestamps;
pub(crate) use http::region_scan::RegionScan;
pub use member_probe::MembersService;
pub use ownership::StoreLink;
pub use upgrade::UpgradeService;

/// How long a follower waits for a leader before it refuses a request. Clients try up to ten times
/// in a row, and look up the leader at most once a second. Ten refusals must last longer than that
/// second.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_millis(250);

/// The minimum lifetime of a timestamp stream, even of one that is refused. Without a stream, a
/// published client fails every request at once, and it opens a new stream only a second after the
/// last one.
pub(crate) const MIN_STREAM_LIFE: Duration = Duration::from_millis(1_100);

/// How long a follower waits for the start of the leader's response to a forwarded request.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Marks a request that another member has forwarded, so that it is not forwarded again.
const FORWARDED_HEADER: &str = "esker-passed-on";

/// The configuration of one placement member.
#[derive(Clone, Debug)]
pub struct PlacementConfig {
    pub name: String,
    pub schedule: ScheduleConfig,
    pub limits: OperatorLimits,
    /// The interval of the scheduling rounds, which patrol regions and balance leaders.
    pub schedule_interval: Duration,
    /// Connects to the other members.
    pub dialer: Dialer,
    /// Connects to the stores. Without it, they learn the ownership table only when they ask for
    /// it.
    pub store_link: Option<Arc<dyn StoreLink>>,
}

impl PlacementConfig {
    /// The default configuration for a member with this name.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            schedule: ScheduleConfig::default(),
            limits: OperatorLimits::default(),
            schedule_interval: Duration::from_millis(500),
            dialer: Dialer::default(),
            store_link: None,
        }
    }
}

/// The state that the services, the endpoints and the background task of a member share.
pub(crate) struct Shared {
    pub config: PlacementConfig,
    pub state: Arc<dyn ReplicatedState>,
    pub clock: Arc<dyn Clock>,
    /// Zero until the id is known.
    cluster_id: AtomicU64,
    pub leader_state: watch::Sender<Option<Arc<LeaderState>>>,
    /// Set when the background task has ended or was dropped. No leader term begins after that.
    is_stopped: watch::Sender<bool>,
    member_probe: MemberProbe,
    leader_channel: LeaderChannel,
    /// The node's metrics scope, for calls from within the process.
    scope: Scope,
}

/// Marks the member as stopped when its background task is dropped.
struct Running(Arc<Shared>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.is_stopped.send_replace(true);
    }
}

impl Shared {
    pub fn cluster_id(&self) -> Option<u64> {
        match self.cluster_id.load(Ordering::Acquire) {
            0 => None,
            id => Some(id),
        }
    }

    pub fn set_cluster_id(&self, id: u64) {
        self.cluster_id.store(id, Ordering::Release);
    }

    /// This member's leader state. Waits briefly for a term that is about to begin, or for a late
    /// lease renewal.
    pub async fn leader_state(&self) -> Result<Arc<LeaderState>, Status> {
        self.leader_state_within(LEADER_WAIT_TIMEOUT).await
    }

    /// Like [`Shared::leader_state`], but waits up to `max_wait` if this member is not elected, and
    /// longer if it is elected and still loading its state. A stopping member fails at once:
    /// another member has taken over, and clients' requests may be blocked on this response.
    pub async fn leader_state_within(
        &self,
        max_wait: Duration,
    ) -> Result<Arc<LeaderState>, Status> {
        let stopped = async {
            // The sender is a field of `self`, so the wait ends only with a value.
            let _ = self.is_stopped.subscribe().wait_for(|is_stopped| *is_stopped).await;
        };
        tokio::select! {
            biased;
            leader_state = self.await_leader_state(max_wait) => leader_state,
            () = stopped => Err(self.not_leader()),
        }
    }

    async fn await_leader_state(&self, max_wait: Duration) -> Result<Arc<LeaderState>, Status> {
        let mut leads = self.leader_state.subscribe();
        let is_elected = self.state.leadership().borrow().is_self;
        let max_wait = if is_elected { REQUEST_TIMEOUT } else { max_wait };
        let leader_state = tokio::time::timeout(max_wait, leads.wait_for(Option::is_some))
            .await
            .ok()
            .and_then(Result::ok)
            .and_then(|leader_state| leader_state.clone());
        let Some(leader_state) = leader_state else {
            return Err(self.not_leader());
        };
        match leader_state.confirm().await {
            Ok(()) => Ok(leader_state),
            Err(_) => Err(self.not_leader()),
        }
    }

    /// Whether this member leads and serves, under a lease that holds right now.
    pub fn leads(&self) -> bool {
        self.leader_state.borrow().as_ref().is_some_and(|leader_state| leader_state.is_current())
    }

    /// Which members respond, and which one leads.
    pub async fn probe_members(&self) -> Arc<ProbeResult> {
        self.member_probe.take(self).await
    }

    /// The wall clocks of the other members that respond within a second.
    pub async fn clocks(&self) -> Vec<u64> {
        self.clock_readings().await.into_iter().map(|(_, reading)| reading.wall_ms).collect()
    }

    /// The other members' clocks by address, each with the local time of its response.
    pub async fn clock_readings(&self) -> Vec<(String, crate::tso::clock_guard::Reading)> {
        member_probe::clocks(self).await
    }

    /// The refusal that makes a client look up the leader again.
    pub fn not_leader(&self) -> Status {
        let leader = self.leader();
        Status::unavailable(leader.map_or_else(
            || "not leader; no leader is known".to_owned(),
            |leader| format!("not leader; {} at {} is", leader.name, leader.address),
        ))
    }

    /// The leader, as far as this member knows. It may have failed since.
    pub fn leader(&self) -> Option<MemberInfo> {
        let leader = self.state.leadership().borrow().leader?;
        self.state.members().into_iter().find(|member| member.id == leader)
    }

    /// The known leader, unless it is this member.
    pub fn other_leader(&self) -> Option<MemberInfo> {
        self.leader().filter(|leader| leader.id != self.state.me())
    }

    /// Adds the header to a response, or turns a refusal into an error header or a status.
    pub fn respond<R: ResponseWithHeader>(
        &self,
        result: Result<R, Refusal>,
    ) -> Result<Response<R>, Status> {
        let (mut response, error) = match result {
            Ok(response) => (response, None),
            Err(Refusal::Header(error)) => (R::default(), Some(error)),
            Err(Refusal::Status(status)) => return Err(status),
        };
        let is_refused = error.is_some();
        response
            .set_header(pdpb::ResponseHeader { cluster_id: self.cluster_id().unwrap_or(0), error });
        let mut response = Response::new(response);
        if is_refused {
            response.extensions_mut().insert(HeaderError);
        }
        Ok(response)
    }

    /// Refuses a request that is meant for another cluster.
    pub fn check_cluster(
        &self,
        leader_state: &LeaderState,
        header: Option<&pdpb::RequestHeader>,
    ) -> Result<(), Refusal> {
        let asked = header.map_or(0, |header| header.cluster_id);
        if asked == leader_state.cluster_id {
            return Ok(());
        }
        let ours = leader_state.cluster_id;
        let why = format!("the request is for cluster {asked}, but this is cluster {ours}");
        validation::log_foreign_caller(&why);
        Err(Refusal::header(pdpb::ErrorType::Unknown, why))
    }
}

/// A failed request: an error in the response's header, or a status in place of the response.
#[derive(Debug)]
pub(crate) enum Refusal {
    Header(pdpb::Error),
    Status(Status),
}

impl Refusal {
    pub fn header(kind: pdpb::ErrorType, message: impl Into<String>) -> Self {
        Self::Header(pdpb::Error { r#type: kind.into(), message: message.into() })
    }

    /// The refusal of a request with an invalid value.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::header(pdpb::ErrorType::InvalidValue, message)
    }
}

impl From<validation::Malformed> for Refusal {
    fn from(malformed: validation::Malformed) -> Self {
        Self::invalid(malformed.to_string())
    }
}

impl From<LeaderError> for Refusal {
    fn from(error: LeaderError) -> Self {
        match error {
            LeaderError::Deposed { .. } => {
                Self::Status(Status::unavailable(format!("not leader; {error}")))
            }
            LeaderError::Slow => Self::Status(Status::unavailable(error.to_string())),
            LeaderError::Ids(_) | LeaderError::Timestamps(_) => Self::invalid(error.to_string()),
        }
    }
}

/// One member of the placement driver.
#[derive(Clone)]
pub struct PlacementServer {
    shared: Arc<Shared>,
}

impl PlacementServer {
    /// A member that keeps its state in `state`. It serves nothing before [`PlacementServer::run`]
    /// is polled.
    pub fn new(
        config: PlacementConfig,
        state: Arc<dyn ReplicatedState>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        metered::declare();
        Self {
            shared: Arc::new(Shared {
                config,
                state,
                clock,
                cluster_id: AtomicU64::new(0),
                leader_state: watch::Sender::new(None),
                is_stopped: watch::Sender::new(false),
                member_probe: MemberProbe::default(),
                leader_channel: LeaderChannel::default(),
                scope: Scope::current(),
            }),
        }
    }

    /// The service `pdpb.PD`.
    pub fn pd_service(&self) -> Forwarding<PdServer<PdService>> {
        let local = PdServer::new(PdService::new(Arc::clone(&self.shared)));
        Forwarding::new(Arc::clone(&self.shared), local.accept_compressed(Gzip))
    }

    /// The service `keyspacepb.Keyspace`. Clients expect it at the same address.
    pub fn keyspace_service(&self) -> Forwarding<KeyspaceServer<KeyspaceService>> {
        let local = KeyspaceServer::new(KeyspaceService::new(Arc::clone(&self.shared)));
        Forwarding::new(Arc::clone(&self.shared), local.accept_compressed(Gzip))
    }

    /// The service `etcdserverpb.KV`. TiKV's Go clients expect it at the same address.
    pub fn etcd_kv_service(&self) -> KvServer<EtcdService> {
        KvServer::new(EtcdService::new(Arc::clone(&self.shared)))
    }

    /// The service `etcdserverpb.Cluster`, for the same clients.
    pub fn etcd_cluster_service(&self) -> ClusterServer<EtcdService> {
        ClusterServer::new(EtcdService::new(Arc::clone(&self.shared)))
    }

    /// The service `meta_storagepb.MetaStorage`, for newer Go clients.
    pub fn meta_storage_service(&self) -> MetaStorageServer<EtcdService> {
        MetaStorageServer::new(EtcdService::new(Arc::clone(&self.shared))).accept_compressed(Gzip)
    }

    /// The service `esker.Members`, which the other members call at the same address.
    pub fn members_service(&self) -> MembersServer<MembersService> {
        MembersServer::new(MembersService::new(Arc::clone(&self.shared)))
    }

    /// The service `esker.PlacementAdmin`, for operators at the same address.
    pub fn admin_service(&self) -> Forwarding<PlacementAdminServer<AdminService>> {
        let local = PlacementAdminServer::new(AdminService::new(Arc::clone(&self.shared)));
        Forwarding::new(Arc::clone(&self.shared), local)
    }

    /// The service `upgradepb.Upgrade`. The cluster version advances only if every member serves it.
    pub fn upgrade_service(&self) -> UpgradeServer<UpgradeService> {
        UpgradeServer::new(UpgradeService(Arc::clone(&self.shared)))
    }

    /// A source of timestamps for callers in this process.
    pub fn local_timestamps(&self) -> LocalTimestamps {
        LocalTimestamps(Arc::downgrade(&self.shared))
    }

    /// The HTTP endpoints under `/pd/api/v1`, for the same address.
    pub fn http(&self) -> Router {
        http::router(Arc::clone(&self.shared))
    }

    /// The background task, which follows elections and serves while this member leads. It ends
    /// when the placement group stops, or with an error when the stored state cannot be read. The
    /// node should then stop.
    pub fn run(&self) -> impl Future<Output = Result<(), CorruptState>> + Send + 'static {
        let running = Running(Arc::clone(&self.shared));
        async move { term::run(Arc::clone(&running.0)).await }
    }

    /// The GC worker, which is active while this member leads and never completes. Without it, the
    /// safe point of a cluster that has stores does not advance.
    pub fn collect_garbage<R: LockResolver>(
        &self,
        resolver: R,
    ) -> impl Future<Output = ()> + Send + use<R> {
        gc::worker::run(Arc::clone(&self.shared), resolver)
    }

    /// Completes when this member leads and serves, for programs that start the member in their own
    /// process.
    pub async fn serving(&self) {
        let mut leads = self.shared.leader_state.subscribe();
        // The sender is a field of `self`, so the wait ends only with a value.
        let _ = leads.wait_for(Option::is_some).await;
    }

    /// The leader state while this member leads under a lease, for views that only read.
    pub fn leader_state(&self) -> Option<Arc<LeaderState>> {
        let leader_state = self.shared.leader_state.borrow().clone();
        leader_state.filter(|leader_state| leader_state.is_current())
    }

    /// The member's current gauges. Cluster-wide gauges are included only while it leads.
    pub async fn sample(&self) -> Samples {
        let leader_state = self.leader_state();
        let mut samples = match &leader_state {
            Some(leader_state) => leader_state.sample().await,
            None => Samples::default(),
        };
        let has_leader = self.shared.state.leadership().borrow().leader.is_some();
        samples.set("esker_placement_has_leader", f64::from(has_leader));
        samples.set("esker_placement_is_leader", f64::from(leader_state.is_some()));
        samples
    }

    /// The cluster's id, once this member knows it.
    pub fn cluster_id(&self) -> Option<u64> {
        self.shared.cluster_id()
    }
}
