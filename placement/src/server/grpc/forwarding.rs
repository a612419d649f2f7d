//! Forwarding of gRPC calls from a follower to the leader.
//!
//! A follower normally refuses a call, so that the client moves to the leader. It forwards in two cases:
//!
//! - The call has the header `pd-forwarded-host`. Go and Java clients set it when they cannot use the
//!   leader themselves. Its value is ignored: a call only ever goes to the member that leads.
//! - The client is `tikv-client`, and a member is silent: see [`super::tikv_client`].
//!
//! A call is forwarded at most once, with its deadline and its caller's rights. Streams are forwarded in
//! both directions.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{HeaderValue, Request, Response};
use esker_rpc::auth::Access;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic::transport::Channel;

use super::metered::CallTimer;
use super::tikv_client;
use crate::server::{FORWARD_TIMEOUT, FORWARDED_HEADER, Shared};
use crate::state::MemberInfo;

const FORWARDED_HOST: &str = "pd-forwarded-host";
/// The methods that every member serves itself.
const LOCAL_PATHS: [&str; 2] = ["/pdpb.PD/GetMembers", "/pdpb.PD/GetClusterInfo"];

/// The connection that forwarded calls share, with the address of the leader at its other end.
#[derive(Default)]
pub(in crate::server) struct LeaderChannel(Mutex<Option<(String, Channel)>>);

impl Shared {
    pub(in crate::server) fn channel_to(&self, leader: &MemberInfo) -> Result<Channel, Status> {
        let mut cached = self.leader_channel.0.lock();
        if let Some((address, channel)) = &*cached
            && *address == leader.address
        {
            return Ok(channel.clone());
        }
        let channel = self.config.dialer.connect_lazy(&leader.address);
        let channel = channel.map_err(|error| leader_unavailable(leader, error))?;
        *cached = Some((leader.address.clone(), channel.clone()));
        Ok(channel)
    }
}

/// The status of a call that could not be forwarded. Clients retry after it.
pub(in crate::server) fn leader_unavailable(
    leader: &MemberInfo,
    why: impl std::fmt::Display,
) -> Status {
    Status::unavailable(format!("the leader does not respond: {}: {why}", leader.address))
}

/// A service of a placement member whose calls may be forwarded to the leader.
#[derive(Clone)]
pub struct Forwarding<S> {
    shared: Arc<Shared>,
    local: S,
}

impl<S> Forwarding<S> {
    pub(in crate::server) fn new(shared: Arc<Shared>, local: S) -> Self {
        Self { shared, local }
    }
}

impl<S: NamedService> NamedService for Forwarding<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Forwarding<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S: Service<Request<Body>, Future = BoxFuture<Response<Body>, Infallible>>,
    S: Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.local.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let headers = request.headers();
        let is_requested = headers.get(FORWARDED_HOST).is_some_and(|host| !host.is_empty());
        let may_forward = (is_requested || tikv_client::is_sender(headers))
            && !headers.contains_key(FORWARDED_HEADER)
            && !LOCAL_PATHS.contains(&request.uri().path());
        let Some(leader) = may_forward.then(|| self.shared.other_leader()).flatten() else {
            let timer = CallTimer::begin(request.uri().path(), self.shared.scope);
            return timer.observe(self.local.call(request));
        };
        let (shared, mut local) = (Arc::clone(&self.shared), self.local.clone());
        Box::pin(async move {
            let leader =
                if is_requested { Some(leader) } else { tikv_client::relay_target(&shared).await };
            let Some(leader) = leader else {
                poll_fn(|context| local.poll_ready(context)).await?;
                let timer = CallTimer::begin(request.uri().path(), shared.scope);
                return timer.observe(local.call(request)).await;
            };
            Ok(forward(&shared, &leader, request).await.unwrap_or_else(Status::into_http))
        })
    }
}

async fn forward(
    shared: &Shared,
    leader: &MemberInfo,
    mut request: Request<Body>,
) -> Result<Response<Body>, Status> {
    Access::of(request.extensions()).forward(request.headers_mut());
    request.extensions_mut().clear();
    request.headers_mut().insert(FORWARDED_HEADER, HeaderValue::from_static("1"));
    let mut channel = shared.channel_to(leader)?;
    let response = async {
        poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(request).await
    };
    let response = tokio::time::timeout(FORWARD_TIMEOUT, response).await;
    response
        .map_err(|late| leader_unavailable(leader, late))?
        .map_err(|error| leader_unavailable(leader, error))
}
