//! The transport of a watch: lookups of regions, and steps of the change feed at one store. Each is
//! tried once. Its failure corrects the region cache, and says how much of the watch must begin again.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::StoreId;
use esker_rpc::admission::responses::MAX_RESPONSE_MESSAGE_BYTES;
use esker_rpc::channel::{Activity, describe};
use esker_rpc::feed::Keys;
use esker_rpc::proto::errorpb;
use esker_rpc::proto::feedpb::feed_client::FeedClient;
use esker_rpc::proto::feedpb::{FeedRequest, FeedResponse};
use esker_rpc::proto::kvrpcpb::Context;
use esker_rpc::service::Caller;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status, Streaming};

use super::Transport;
use crate::error::{ClientError, ErrorKind};
use crate::kv::deadline::Timeout;
use crate::kv::keyspace::{HasKeys, Keyspace, Rewrite};
use crate::kv::{Failure, KvClient, Route};

/// Why a step of a watch has failed.
#[derive(Clone, Debug)]
pub(crate) enum FeedError {
    /// The watch ends.
    Final(ClientError),
    /// The store has no capacity for the watch now.
    Full(ClientError),
    /// The session at the store is lost, or in an unknown state.
    Session(String),
    /// The span must be looked up again.
    Span(String),
}

impl From<Failure> for FeedError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Again(retry) => FeedError::Span(retry.reason),
            Failure::Final(error) if error.kind() == ErrorKind::Unavailable => {
                FeedError::Span(error.to_string())
            }
            Failure::Final(error) => FeedError::Final(error),
        }
    }
}

fn feed_error(store: StoreId, status: &Status) -> FeedError {
    let refused = |kind: ErrorKind, why: &str| -> ClientError {
        ClientError::labelled(kind, format!("store {store} cannot serve the watch: {why}"))
    };
    match status.code() {
        Code::InvalidArgument
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => FeedError::Final(refused(ErrorKind::Refused, status.message())),
        Code::DataLoss => FeedError::Final(refused(ErrorKind::Corruption, status.message())),
        Code::ResourceExhausted => FeedError::Full(refused(ErrorKind::Refused, status.message())),
        _ => FeedError::Session(format!("store {store}: {}", describe(status))),
    }
}

/// A reset stream can look like one that ended normally, so only `has_more` marks the end.
async fn next_response(responses: &mut Streaming<FeedResponse>) -> Result<FeedResponse, Status> {
    let cut_off = || Status::unavailable("the call ended before its last response");
    let response = responses.message().await?.ok_or_else(cut_off)?;
    if !response.has_more {
        // A stream that is dropped before its end is reset.
        responses.trailers().await?;
    }
    Ok(response)
}

impl Route {
    /// The store that the route names as the region's leader.
    pub(crate) fn store(&self) -> StoreId {
        self.leader.store
    }

    /// The context of a request to that store.
    pub(crate) fn context(&self) -> Context {
        Context {
            region_id: self.region.id.0,
            region_epoch: Some(self.region.epoch.into()),
            peer: Some(self.leader.into()),
            ..Context::default()
        }
    }
}

impl KvClient {
    /// The region that holds a routing key.
    pub(crate) async fn locate_span(&self, key: &Bytes) -> Result<Arc<Route>, FeedError> {
        Ok(self.route(key).await?)
    }

    /// Sends a step to its store, by a function call if the store is in this process. Returns the
    /// last response, and passes the ones before it to `earlier`. The store may be silent for up to
    /// `limit`.
    pub(crate) async fn send_feed_step(
        &self,
        mut request: FeedRequest,
        limit: Duration,
        earlier: impl Fn(FeedResponse),
    ) -> Result<FeedResponse, FeedError> {
        let keys = Keys::of(&request);
        let prefix = self.prefix(keys.into());
        if let Some(prefix) = prefix {
            request.keyspace_id = self.keyspace.map(Keyspace::id);
            request.rewrite(Rewrite::outgoing(prefix).of_feed(keys));
        }
        let strip = move |mut response: FeedResponse| {
            if let Some(prefix) = prefix {
                response.rewrite(Rewrite::incoming(prefix).of_feed(keys));
            }
            response
        };
        self.call_feed(request, limit, move |response| earlier(strip(response))).await.map(strip)
    }

    async fn call_feed(
        &self,
        request: FeedRequest,
        limit: Duration,
        earlier: impl Fn(FeedResponse),
    ) -> Result<FeedResponse, FeedError> {
        let store = StoreId(request.store_id);
        let failed = |status: Status| feed_error(store, &status);
        let late = || FeedError::Session(format!("store {store}: no response within {limit:?}"));
        let (deadline, activity) = (Instant::now() + limit, Activity::default());
        let transport = match self.open_transport(store) {
            Some(transport) => transport,
            None => {
                let connected = timeout_at(deadline, self.connect_transport(store))
                    .await
                    .map_err(|_| late())?;
                connected.map_err(|error| FeedError::Session(error.reason()))?
            }
        };
        let mut client = match transport {
            Transport::Local(service) => {
                let served = timeout_at(deadline, service.feed(request, Caller::default())).await;
                return served.map_err(|_| late())?.map(|(response, _)| response).map_err(failed);
            }
            Transport::Remote(connection) => {
                FeedClient::new(activity.observe(connection.channel()))
                    .max_decoding_message_size(MAX_RESPONSE_MESSAGE_BYTES)
            }
        };
        let call = timeout_at(deadline, client.step(request)).await.map_err(|_| late())?;
        let mut responses = call.map_err(failed)?.into_inner();
        loop {
            let next = pin!(next_response(&mut responses));
            let response = Timeout::of_silence(limit).wait(next, || activity.last()).await;
            let response = response.ok_or_else(late)?.map_err(failed)?;
            if !response.has_more {
                return Ok(response);
            }
            earlier(response);
        }
    }

    /// Records that a route's store does not respond, so that the next lookup names another.
    pub(crate) fn note_silent_store(&self, route: &Arc<Route>) {
        self.retry_on_next_peer(route, String::new());
    }

    /// Records that a route's store does not lead its region, or that the region has changed.
    pub(crate) fn note_region_error(&self, route: &Arc<Route>, error: errorpb::Error) -> FeedError {
        self.handle_region_error("watch", route, error).into()
    }
}

#[cfg(test)]
mod tests {
    use tonic::body::Body;
    use tonic::codec::{DecodeBuf, Decoder};

    use super::*;

    struct Responses;

    impl Decoder for Responses {
        type Item = FeedResponse;
        type Error = Status;

        fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<FeedResponse>, Status> {
            Ok(prost::Message::decode(bytes).ok())
        }
    }

    #[tokio::test]
    async fn a_call_that_ends_before_its_last_response_loses_the_session() {
        let mut ended = Streaming::new_empty(Responses, Body::empty());
        let status = next_response(&mut ended).await.unwrap_err();
        assert!(matches!(feed_error(StoreId(1), &status), FeedError::Session(_)), "{status}");
    }
}
