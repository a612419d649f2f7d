//! Puts every gRPC service and HTTP route of a node on its port, and starts the server.

use std::path::Path;
use std::sync::Arc;

use esker_client::LocalOracle;
use esker_model::{SystemClock, Timestamp};
use esker_placement::{
    Leadership, LocalTimestamps, PlacementConfig, PlacementServer, ReplicatedState,
};
use esker_rpc::proto::esker::admin_server::AdminServer;
use esker_rpc::proto::esker::founding_server::FoundingServer;
use esker_rpc::server::{self, TikvService};
use esker_rpc::transport::TransportService;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;

use super::Starting;
use crate::console::{self, Console};
use crate::error::{Error, ErrorKind};
use crate::node::descriptors::Share;
use crate::node::effective::effective_settings;
use crate::node::etcd::Etcd;
use crate::node::health::{Health, Part};
use crate::node::{NodeBuilder, critical_task};
use crate::placement_member::join::MemberSlot;
use crate::placement_member::service::MembershipService;
use crate::placement_member::store_link::ClientLink;
use crate::store::admin::AdminService;
use crate::store::http;

/// The timestamps of this node's placement member.
struct OwnOracle(LocalTimestamps);

impl LocalOracle for OwnOracle {
    fn timestamps(&self, cluster: u64, count: u32) -> BoxFuture<'_, Option<Timestamp>> {
        Box::pin(self.0.draw(cluster, count))
    }
}

/// Starts the server. The store's services refuse requests until the store is open.
pub(super) fn serve(
    starting: &mut Starting,
    directory: &Path,
    listener: TcpListener,
    share: Share,
    member: Option<Arc<MemberSlot>>,
    builder: &NodeBuilder,
) {
    let settings = &builder.settings;
    let store = starting.store_service.clone();
    let admin = AdminService { store: store.clone(), directory: directory.to_owned() };
    let requests = settings.requests();
    let decoded = requests.decode_quota().clone();
    let service = TikvService::new(starting.requests.clone()).with_request_quota(requests);
    let mut routes = Routes::new(service.into_server())
        .add_service(TransportService::new(starting.ingress.clone()).into_server())
        .add_service(server::FeedService::server(starting.requests.clone()))
        .add_service(AdminServer::new(admin))
        .add_service(FoundingServer::new(MembershipService(member.clone())))
        .add_service(starting.health.server());
    let mut http =
        http::router(starting.address.clone(), store, member.clone(), starting.monitor.clone());
    let mut monitored = None;
    if let Some(state) = member.clone() {
        let placement;
        (routes, placement) = serve_placement(starting, routes, state, builder);
        http = http.merge(placement.http());
        monitored = Some(placement);
    }
    let console = Console::new(console::Parts {
        address: starting.address.clone(),
        directory: directory.to_owned(),
        join: builder.join.clone(),
        settings: effective_settings(builder),
        security: builder.effective_security(directory),
        tls: builder.tls.clone(),
        dialer: starting.dialer.clone(),
        store: starting.store_service.clone(),
        member: member.zip(monitored.clone()),
        client: starting.client.clone(),
        scope: metrics::Scope::current(),
    });
    let http = http.merge(console.router());
    starting.tasks.push(tokio::spawn(metrics::scoped(console.run())));
    starting.tasks.push(tokio::spawn(starting.monitor.run(monitored)));
    let port = server::PortOptions {
        names: vec![starting.address.clone(), builder.listen.clone()],
        peers: Some(starting.ingress.clone()),
        limits: server::ConnectionLimits { connections: share.connections, ..Default::default() },
        tls: builder.tls.clone().map(|tls| (tls, builder.tls_mode)),
        guard: starting.guard.clone(),
        decoded,
        inline: starting.etcd.as_ref().and_then(Etcd::inline_service),
    };
    let mut stopped = starting.shutdown.subscribe();
    starting.server = Some(critical_task::spawn("the server of this node", async move {
        let shutdown = async move {
            let _ = stopped.wait_for(|stop| *stop).await;
        };
        server::serve_port(listener, port, routes, http, shutdown).await;
    }));
}

/// Starts the placement driver's tasks, and adds its services to `routes`.
fn serve_placement(
    starting: &mut Starting,
    routes: Routes,
    state: Arc<MemberSlot>,
    builder: &NodeBuilder,
) -> (Routes, PlacementServer) {
    let settings = &builder.settings;
    let mut placement = PlacementConfig::new(state.name());
    placement.dialer = starting.dialer.clone();
    let link = ClientLink::new(starting.dialer.clone())
        .with_local_store(starting.address.clone(), starting.requests.clone());
    placement.store_link = Some(Arc::new(link.clone()));
    placement.schedule = settings.schedule();
    placement.schedule_interval = settings.schedule_interval();
    starting
        .tasks
        .push(tokio::spawn(metrics::scoped(follow(state.leadership(), starting.health.clone()))));
    let clock = Arc::new(SystemClock::new());
    let state = state as Arc<dyn ReplicatedState>;
    let placement = PlacementServer::new(placement, state.clone(), clock);
    let (with_etcd, etcd) =
        Etcd::serve(routes, &placement, state, starting.dialer.clone(), settings);
    starting.etcd = Some(etcd);
    let routes = with_etcd
        .add_service(placement.pd_service())
        .add_service(placement.keyspace_service())
        .add_service(placement.meta_storage_service())
        .add_service(placement.members_service())
        .add_service(placement.upgrade_service())
        .add_service(placement.backup_service())
        .add_service(placement.admin_service());
    starting.oracle = Some(Arc::new(OwnOracle(placement.local_timestamps())));
    let collecting = placement.collect_garbage(link);
    starting.tasks.push(critical_task::spawn("garbage collection", collecting));
    let driver = placement.run();
    starting.tasks.push(critical_task::spawn("placement", async move {
        if let Err(error) = driver.await {
            // The replicated state cannot be read. Continuing could issue ids and timestamps twice.
            critical_task::fail("placement", Error::new(ErrorKind::Corruption, error.to_string()));
        }
    }));
    (routes, placement)
}

/// Keeps the member's health up to date. It is healthy while it leads or knows the leader.
async fn follow(mut leadership: watch::Receiver<Leadership>, health: Health) {
    loop {
        let known = leadership.borrow_and_update().leader.is_some();
        health.set(Part::Placement, known).await;
        if leadership.changed().await.is_err() {
            return;
        }
    }
}
