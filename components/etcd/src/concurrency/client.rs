//! The calls of locks and elections. Every call is idempotent, so it is retried at a new placement
//! leader.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use esker_client::kv::DEFAULT_DEADLINE;
use esker_client::{ClientError, ErrorKind, PlacementClient};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status, async_trait};

use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::recipe::Keys;
use crate::span::Span;
use crate::watch::create_request;

pub const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long one attempt may take before the leader is looked up again.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

pub fn failure(kind: ErrorKind, message: impl std::fmt::Display) -> ClientError {
    ClientError::labelled(kind, message)
}

#[derive(Clone)]
pub struct Client {
    placement: PlacementClient,
    /// The cached channel, with its address.
    channel: Arc<Mutex<Option<(String, Channel)>>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    pub fn new(placement: PlacementClient) -> Client {
        Client { placement, channel: Arc::default() }
    }

    fn channel(&self) -> Result<Channel, ClientError> {
        let (address, mut cached) = (self.placement.leader_address(), self.channel.lock());
        if let Some((_, channel)) = cached.as_ref().filter(|(known, _)| *known == address) {
            return Ok(channel.clone());
        }
        let channel =
            self.placement.dialer().connect_lazy(&address).map_err(ClientError::bad_address)?;
        *cached = Some((address, channel.clone()));
        Ok(channel)
    }

    /// Repeats `attempt` until it succeeds, is refused, or has failed for [`DEFAULT_DEADLINE`].
    pub async fn call<T, F>(
        &self,
        attempt_timeout: Duration,
        attempt: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let began = Instant::now();
        loop {
            let channel = self.channel()?;
            let status = match timeout(attempt_timeout, attempt(channel)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => Status::unavailable("placement's leader does not respond"),
            };
            let kind = match status.code() {
                // The connection has failed.
                _ if status.source().is_some() => ErrorKind::Unavailable,
                Code::Unavailable | Code::Cancelled => ErrorKind::Unavailable,
                Code::NotFound => ErrorKind::NotFound,
                Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidInput,
                _ => ErrorKind::Refused,
            };
            if kind != ErrorKind::Unavailable || began.elapsed() >= DEFAULT_DEADLINE {
                return Err(failure(kind, status.message()));
            }
            sleep(RETRY_DELAY).await;
            let _ = timeout(attempt_timeout, self.placement.find_leader()).await;
        }
    }
}

#[async_trait]
impl Keys for Client {
    type Error = ClientError;

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let attempt = |channel| {
            let request = request.clone();
            async move { KvClient::new(channel).txn(request).await }
        };
        self.call(ATTEMPT_TIMEOUT, attempt).await
    }

    async fn changed(&self, spans: &[Span], from: i64) -> Result<(), ClientError> {
        let requests: Vec<_> = spans.iter().map(|span| create_request(span, from)).collect();
        let attempt = |channel| {
            let requests = stream::iter(requests.clone()).chain(stream::pending());
            async move { WatchClient::new(channel).watch(requests).await }
        };
        let mut responses = self.call(ATTEMPT_TIMEOUT, attempt).await?;
        // After a broken stream the caller reads again, which finds the new leader.
        while let Ok(Some(response)) = responses.message().await {
            match (response.created, response.canceled) {
                (true, true) => return Err(failure(ErrorKind::Refused, response.cancel_reason)),
                (true, false) => {}
                (false, _) => return Ok(()),
            }
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}
