//! etcd's services on one placement member.
//!
//! Each incoming call is checked, and then served in one of three places: by this member's
//! sequencer, by the leading member (`forward`), or from placement's own pairs (`placement_pairs`).
//! After a leader change, a call is retried automatically if it had no effect or is idempotent.

mod batched;
mod calls;
mod forward;
mod grpc;
mod paced;
mod placement_pairs;
mod term;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, TE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Version};
use axum::response::Response;
use axum::routing::post;
use bytes::Bytes;
use esker_client::TxnClient;
use esker_common::quota::Permit;
use esker_model::{Feature, MemberId, StoreId};
use esker_placement::{PlacementServer, ReplicatedState};
use esker_rpc::channel::Dialer;
use esker_rpc::server::InlineService;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::Service as _;
use tonic::transport::Channel;

use self::calls::{Call, KEEP_ALIVE_PATH, PUT_PATH, RANGE_PATH, Stamp, TXN_PATH, WATCH_PATH};
use self::forward::{Failure, Forwarder};
use self::grpc::Requests;
use crate::election::Caller;
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::{AlarmResponse, ResponseHeader, StatusResponse};
use crate::quotas::{Quotas, SMALL_MESSAGE_BYTES};
use crate::rights::Rights;
use crate::sequencer::Sequencer;

const SERVICES: [&str; 10] = [
    "etcdforwardpb.Forward",
    "etcdrestorepb.Restore",
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
];
const MEMBER_LIST_PATH: &str = "/etcdserverpb.Cluster/MemberList";

/// The etcd version that `Status` reports. Clients choose features by it: Kubernetes asks for
/// progress only from 3.5.13 on, and `RangeStream` arrived in 3.7.
const ETCD_VERSION: &str = "3.6.0";

/// How long a call waits for a leader, and a write for its commit, as in etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// The timeout of a write, which may delete many keys.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `Status`, and a call with `hasleader`, wait for a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a deposed leader has to finish a response that was forwarded to it.
const DEPOSED_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause between two attempts to serve a call.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Marks a call that a member has forwarded. Placement's own services set it too.
const FORWARDED_HEADER: &str = "esker-passed-on";
/// The member that first received a call that this server forwarded.
const MEMBER_HEADER: &str = "esker-etcd-member";
/// Marks the refusal of a forwarded call that has had no effect.
const RETRY_HEADER: &str = "esker-etcd-retry";
/// Set by a client that prefers an error to waiting for a leader.
const HAS_LEADER_HEADER: &str = "hasleader";

/// A sequencer, with the values for its response headers.
#[derive(Clone)]
struct Leading {
    sequencer: Arc<Sequencer>,
    cluster_id: u64,
    term: u64,
}

impl Leading {
    fn stamp(&self, member_id: u64) -> Stamp {
        Stamp(ResponseHeader {
            cluster_id: self.cluster_id,
            member_id,
            revision: 0,
            raft_term: self.term,
        })
    }
}

struct Shared {
    placement: PlacementServer,
    member: Arc<dyn ReplicatedState>,
    quotas: Arc<Quotas>,
    forwarder: Forwarder,
    /// The gets and the puts that wait to be forwarded.
    queues: [batched::Queue; 2],
    leading: watch::Sender<Option<Leading>>,
    /// Whether a call on this member has needed a sequencer.
    is_wanted: watch::Sender<bool>,
    /// A term, and when a call first found no leader in it.
    leaderless_since: Mutex<Option<(u64, Instant)>>,
    /// Why the last sequencer did not start.
    failure: Mutex<Option<Error>>,
    /// Calls that placement serves because the keyspace is not usable yet hold a read lock. A
    /// starting sequencer waits for them.
    placement_calls: RwLock<()>,
}

/// etcd's v3 API on one placement member.
#[derive(Clone)]
pub struct EtcdServer(Arc<Shared>);

impl EtcdServer {
    /// Creates the server of the member that `placement` and `member` belong to. Its quotas are
    /// shares of `memory_bytes`, which is its part of the node's budget.
    pub fn new(
        placement: PlacementServer,
        member: Arc<dyn ReplicatedState>,
        dialer: Dialer,
        memory_bytes: usize,
    ) -> EtcdServer {
        EtcdServer(Arc::new(Shared {
            placement,
            member,
            quotas: Arc::new(Quotas::new(memory_bytes)),
            forwarder: Forwarder::new(dialer),
            queues: Default::default(),
            leading: watch::Sender::new(None),
            is_wanted: watch::Sender::new(false),
            leaderless_since: Mutex::new(None),
            failure: Mutex::new(None),
            placement_calls: RwLock::new(()),
        }))
    }

    /// The routes of all of etcd's services. They take the place of placement's `KV` and `Cluster`.
    pub fn router(&self) -> Router {
        let route = |router: Router<Arc<Shared>>, service: &&str| {
            router.route(&format!("/{service}/{{method}}"), post(handle))
        };
        SERVICES.iter().fold(Router::new(), route).with_state(Arc::clone(&self.0))
    }

    /// A service for the most frequent methods. A port serves them faster through it than through
    /// the routes.
    pub fn inline_service(&self) -> Arc<dyn InlineService> {
        self.0.clone()
    }

    /// The background task, which runs the sequencer with `client` while this member leads. It never completes.
    /// `store` is the one in this member's process.
    pub fn run(
        &self,
        client: TxnClient,
        store: Option<StoreId>,
    ) -> impl Future<Output = ()> + Send + use<> {
        term::run(Arc::clone(&self.0), client, store)
    }
}

async fn handle(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    shared.serve(request).await.unwrap_or_else(grpc::failure)
}

impl InlineService for Shared {
    fn serves(&self, path: &str) -> bool {
        [RANGE_PATH, PUT_PATH, TXN_PATH, WATCH_PATH, batched::BATCH_PATH].contains(&path)
    }

    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(handle(State(self), request))
    }
}

/// A call that has been read and checked.
struct Incoming {
    parts: Parts,
    call: Call,
    rights: Rights,
    /// The message of a unary call, with its gRPC frame header.
    message: Bytes,
    /// The messages of a streaming call, until serving begins.
    body: Option<Body>,
    /// The member that forwarded the call.
    forwarder: Option<u64>,
}

impl Shared {
    async fn serve(self: &Arc<Self>, request: Request) -> Result<Response> {
        let (parts, body) = request.into_parts();
        let path = parts.uri.path();
        let forwarder =
            parts.headers.get(MEMBER_HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
        if path == MEMBER_LIST_PATH {
            let served =
                self.placement.etcd_cluster_service().call(Request::from_parts(parts, body));
            let Ok(response) = served.await;
            return Ok(response.map(Body::new));
        }
        if path == batched::BATCH_PATH {
            let message = Requests::new(body, self.quotas.requests.clone()).single().await?;
            let served =
                timeout(WRITE_TIMEOUT, batched::serve(self.leading(), grpc::decode(&message)?));
            return Ok(single(&Box::pin(served).await.map_err(|_| Error::Timeout)??));
        }
        let (call, message, body) = match path {
            WATCH_PATH => (Call::Watch, Bytes::new(), Some(body)),
            KEEP_ALIVE_PATH => (Call::KeepAlive, Bytes::new(), Some(body)),
            _ => {
                let decoder = calls::decoder(path)?;
                let message = Requests::new(body, self.quotas.requests.clone()).single().await?;
                (decoder(&message)?, message, None)
            }
        };
        let is_placements = forwarder.is_none() && parts.headers.contains_key(FORWARDED_HEADER);
        if is_placements && matches!(call, Call::Kv(_))
            || placement_pairs::is_for_reserved_keys(&call)
        {
            return Ok(Box::pin(self.serve_from_placement(parts, message)).await);
        }
        let rights = match call {
            Call::Status | Call::Alarm(_) => Rights::default(),
            _ => Rights::of(&parts.extensions)?,
        };
        call.check(&rights)?;
        if forwarder.is_none() {
            metrics::counter!("esker_etcd_requests_total").increment(1);
        }
        let mut incoming = Incoming { parts, call, rights, message, body, forwarder };
        if let Call::Alarm(_) = incoming.call {
            return Ok(single(&AlarmResponse { header: self.stamp(None).at(0) }));
        }
        match self.serve_anywhere(&mut incoming).await {
            Err(Error::LeaderChanged) if forwarder.is_some() => {
                let mut refusal = grpc::failure(Error::LeaderChanged);
                refusal.headers_mut().insert(RETRY_HEADER, HeaderValue::from_static("1"));
                Ok(refusal)
            }
            // A member reports its status even if it cannot serve.
            Err(error) if matches!(incoming.call, Call::Status) => {
                Ok(single(&self.status(self.stamp(forwarder), 0, Some(error))))
            }
            served => served,
        }
    }

    /// The time since a call first found no leader in this term. Only the first calls of an outage
    /// therefore wait for an election.
    fn leaderless_for(&self, term: u64) -> Duration {
        let mut since = self.leaderless_since.lock();
        since.take_if(|(earlier, _)| *earlier != term);
        since.get_or_insert_with(|| (term, Instant::now())).1.elapsed()
    }

    fn leading(&self) -> Option<Leading> {
        self.leading.borrow().clone().filter(|leading| !leading.sequencer.is_closed())
    }

    async fn serve_from_placement(&self, parts: Parts, message: Bytes) -> Response {
        let served =
            self.placement.etcd_kv_service().call(Request::from_parts(parts, Body::from(message)));
        let Ok(response) = served.await;
        response.map(Body::new)
    }

    /// Retries until the call is served, may have had an effect, or has waited too long for a
    /// leader.
    async fn serve_anywhere(self: &Arc<Self>, incoming: &mut Incoming) -> Result<Response> {
        let mut waiting_since = None;
        loop {
            let began = Instant::now();
            let attempt = match self.leading() {
                Some(leading) => self.serve_here(leading, incoming).await,
                None => match batched::forward(self, incoming).await {
                    Some(served) => served,
                    None => Box::pin(self.serve_elsewhere(incoming)).await,
                },
            };
            let is_stream_taken = incoming.body.is_none() && incoming.message.is_empty();
            match attempt {
                Err(Error::LeaderChanged) if !is_stream_taken => {}
                Err(Error::LeaderFailed) if incoming.call.is_repeatable() => {}
                served => return served,
            }
            let leadership = *self.member.leadership().borrow();
            if incoming.forwarder.is_some() && !leadership.is_self {
                return Err(Error::LeaderChanged);
            }
            // Time spent waiting for a lock does not count as time without a leader.
            if incoming.call.is_long() && began.elapsed() > DEPOSED_TIMEOUT {
                waiting_since = None;
            }
            let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
            let is_strict =
                incoming.parts.headers.get(HAS_LEADER_HEADER).is_some_and(|it| it == "true");
            let is_status = matches!(incoming.call, Call::Status);
            if (is_strict || is_status)
                && leadership.leader.is_none()
                && waited.max(self.leaderless_for(leadership.term)) >= ELECTION_TIMEOUT
            {
                return Err(Error::NoLeader);
            }
            if waited >= if is_status { ELECTION_TIMEOUT } else { REQUEST_TIMEOUT } {
                return Err(self.why_unserved());
            }
            let _ = timeout(RETRY_DELAY, self.leading.subscribe().changed()).await;
        }
    }

    fn why_unserved(&self) -> Error {
        match self.placement.leader_state() {
            Some(leader) => term::check_usable(&leader)
                .err()
                .or_else(|| self.failure.lock().clone())
                .unwrap_or(Error::Timeout),
            None => Error::Timeout,
        }
    }

    async fn serve_here(&self, leading: Leading, incoming: &mut Incoming) -> Result<Response> {
        let stamp = leading.stamp(incoming.forwarder.unwrap_or_else(|| self.member.me().0));
        let sequencer = leading.sequencer;
        let (caller, call) =
            (Caller { sequencer, rights: incoming.rights.clone() }, &incoming.call);
        if call.is_stream() || matches!(call, Call::Status) {
            let revision = timeout(REQUEST_TIMEOUT, caller.sequencer.revision());
            let revision = Box::pin(revision).await.map_err(|_| Error::Timeout)??;
            if !call.is_stream() {
                return Ok(single(&self.status(stamp, revision, None)));
            }
            let requests =
                incoming.body.take().map(|body| Requests::new(body, self.quotas.requests.clone()));
            return calls::stream(caller, call, requests, stamp);
        }
        if let Call::Restore(_) = call {
            let leader = self.placement.leader_state().ok_or(Error::LeaderChanged)?;
            let allowed = leader.features.require(Feature::EtcdRestore);
            allowed.map_err(|refusal| Error::Unsupported(refusal.to_string()))?;
        }
        let served = calls::unary(&caller, call, stamp);
        // Reads need no timeout here: the client's deadline bounds them, and a disconnect cancels
        // them.
        let message = if let Some(request) = call.as_scan() {
            calls::scan(caller.clone(), request.clone(), stamp).await?
        } else if call.is_long() || call.is_repeatable() {
            served.await?
        } else {
            timeout(WRITE_TIMEOUT, served).await.map_err(|_| Error::Timeout)??
        };
        let (is_small, messages) =
            (message.len() <= SMALL_MESSAGE_BYTES, stream::iter([Ok(message)]));
        if is_small {
            return Ok(grpc::respond(messages));
        }
        Ok(grpc::respond(paced::pace(messages, Arc::clone(&self.quotas.responses_wanted))))
    }

    /// Serves a call while this member has no sequencer.
    async fn serve_elsewhere(&self, incoming: &mut Incoming) -> Result<Response> {
        let leadership = *self.member.leadership().borrow();
        if leadership.is_self {
            let _calling = self.placement_calls.read().await;
            let is_early =
                self.placement.leader_state().is_some_and(|it| term::check_usable(&it).is_err());
            if is_early && placement_pairs::plain_key(&incoming.call).is_some() {
                let (parts, message) = (incoming.parts.clone(), incoming.message.clone());
                return Ok(self.serve_from_placement(parts, message).await);
            }
            self.is_wanted.send_if_modified(|is_wanted| !std::mem::replace(is_wanted, true));
            return Err(Error::LeaderChanged);
        }
        if incoming.forwarder.is_some() {
            return Err(Error::LeaderChanged);
        }
        self.forward(incoming).await
    }

    /// A connection to the leader if that is another member, and a future that completes when that
    /// leader is deposed.
    async fn connect_leader(&self, is_long: bool) -> Option<(Channel, BoxFuture<'static, ()>)> {
        let leadership = *self.member.leadership().borrow();
        let leader = leadership.leader.filter(|_| !leadership.is_self)?;
        let leader = self.member.members().into_iter().find(|member| member.id == leader)?;
        let mut deposed = self.deposed(leader.id).boxed();
        let channel = tokio::select! {
            biased;
            channel = self.forwarder.connect(&leader.address, is_long) => channel?,
            () = &mut deposed => return None,
        };
        Some((channel, deposed))
    }

    async fn forward(&self, incoming: &mut Incoming) -> Result<Response> {
        let leader = self.connect_leader(incoming.call.is_long()).await;
        let (channel, mut deposed) = leader.ok_or(Error::LeaderChanged)?;
        let mut request =
            Request::new(incoming.body.take().unwrap_or_else(|| incoming.message.clone().into()));
        (*request.method_mut(), *request.version_mut()) = (Method::POST, Version::HTTP_2);
        *request.uri_mut() = incoming.parts.uri.clone();
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, grpc::GRPC);
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(FORWARDED_HEADER, HeaderValue::from_static("1"));
        headers.insert(MEMBER_HEADER, self.member.me().0.into());
        incoming.rights.pass_on(headers);

        let sent = tokio::select! {
            biased;
            sent = forward::send(channel, request) => sent,
            () = &mut deposed => Err(Failure::Lost),
        };
        match sent {
            Ok(response) if response.headers().contains_key(RETRY_HEADER) => {
                Err(Error::LeaderChanged)
            }
            Ok(response) => Ok(forward::relay(response, deposed)),
            Err(Failure::Unsent) => Err(Error::LeaderChanged),
            Err(Failure::Lost) => Err(Error::LeaderFailed),
        }
    }

    /// Completes soon after this member stops following `leader`, which may be partitioned and
    /// never respond.
    fn deposed(&self, leader: MemberId) -> impl Future<Output = ()> + Send + use<> {
        let mut leadership = self.member.leadership();
        async move {
            let _ =
                leadership.wait_for(|leadership| leadership.leader != Some(leader)).await.map(drop);
            sleep(DEPOSED_TIMEOUT).await;
        }
    }

    /// The header of a response that does not come from a sequencer.
    fn stamp(&self, forwarder: Option<u64>) -> Stamp {
        Stamp(ResponseHeader {
            cluster_id: self.placement.cluster_id().unwrap_or(0),
            member_id: forwarder.unwrap_or_else(|| self.member.me().0),
            revision: 0,
            raft_term: self.member.leadership().borrow().term,
        })
    }

    /// The response to `Status`. The keyspace has one Raft log for each region, so the revision is
    /// reported as the Raft index.
    fn status(&self, stamp: Stamp, revision: i64, error: Option<Error>) -> StatusResponse {
        let bytes = self.placement.leader_state().map_or(0, |leader| term::keyspace_bytes(&leader));
        // Never report zero, because etcdctl divides by the size.
        let db_size = i64::try_from(bytes).unwrap_or(i64::MAX).max(1);
        StatusResponse {
            header: stamp.at(revision),
            version: ETCD_VERSION.to_owned(),
            db_size,
            leader: self.member.leadership().borrow().leader.map_or(0, |leader| leader.0),
            raft_index: revision.unsigned_abs(),
            raft_term: stamp.0.raft_term,
            raft_applied_index: revision.unsigned_abs(),
            errors: error.iter().map(Error::to_string).collect(),
            db_size_in_use: db_size,
            storage_version: ETCD_VERSION.to_owned(),
        }
    }
}

fn single(response: &impl prost::Message) -> Response {
    grpc::respond(stream::iter([Ok(grpc::encoded(response, Permit::default()))]))
}
