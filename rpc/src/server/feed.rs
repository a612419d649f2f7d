//! The `Feed` service over a [`StoreService`]. It confines a tenant to its own keys, repeats polls, and
//! keeps a response's permit until the socket has the last byte.

use std::sync::Arc;

use esker_model::memcomparable::first_key_from;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use tokio::time::Instant;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::chunked::{Chunked, Message, respond};
use super::tikv::connection_quota;
use crate::auth::{Access, KeyKind, KeyScope};
use crate::feed::POLL_WAIT;
use crate::proto::feedpb::feed_request::Step;
use crate::proto::feedpb::feed_server::{Feed, FeedServer};
use crate::proto::feedpb::{FeedRequest, FeedResponse};
use crate::service::{Caller, StoreService};

/// The largest request: it has four keys.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// A poll is not repeated once its responses have this many bytes. That bounds what a client holds for
/// a consumer that does not read.
const MAX_REPEATED_BYTES: usize = 1 << 20;

/// The most responses to one call. The crate `h2` closes a connection that has too many unread small
/// frames. At this number, all watches of a connection stay below its limit.
const MAX_RESPONSES: usize = 16;

/// Serves the calls of the `Feed` service from a store.
#[derive(Debug)]
pub struct FeedService<S>(Arc<S>);

impl<S: StoreService> FeedService<S> {
    /// The service of this store, ready for [`tonic::service::Routes`].
    pub fn server(store: Arc<S>) -> Chunked<FeedServer<Self>> {
        Chunked(FeedServer::new(FeedService(store)).max_decoding_message_size(MAX_REQUEST_BYTES))
    }
}

#[tonic::async_trait]
impl<S: StoreService> Feed for FeedService<S> {
    async fn step(
        &self,
        request: Request<FeedRequest>,
    ) -> Result<Response<BoxStream<FeedResponse>>, Status> {
        let access = Access::of(request.extensions());
        let connection = connection_quota(request.extensions());
        let mut request = request.into_inner();
        request.keyspace_id = access.keys().map_or(request.keyspace_id, KeyScope::keyspace_id);
        // The store refuses a step whose range is not its session's, and a span outside that range.
        let (start, end) = (&request.start_key, &request.end_key);
        match (request.is_raw, request.keyspace_id) {
            (false, _) => access.check_range(KeyKind::Txn, start, end)?,
            (true, None) => access.check_range(KeyKind::Raw, start, end)?,
            // Raw keys are watched as they are stored, which in a keyspace is encoded.
            (true, Some(_)) => {
                access.check_range(
                    KeyKind::KeyspaceRaw,
                    &first_key_from(start),
                    &first_key_from(end),
                )?;
            }
        }
        let caller = Caller { connection, ..Caller::default() };
        let mut call = Call {
            store: self.0.clone(),
            request,
            caller,
            began: Instant::now(),
            bytes: 0,
            responses: 0,
        };
        let (first, has_more) = call.respond().await?;
        let others = stream::try_unfold((call, has_more), |(mut call, has_more)| async move {
            if !has_more {
                return Ok(None);
            }
            let (message, has_more) = call.respond().await?;
            Ok(Some((message, (call, has_more))))
        });
        Ok(respond(Box::pin(stream::empty()), stream::iter([Ok(first)]).chain(Box::pin(others))))
    }
}

/// One call of `Step`.
struct Call<S> {
    store: Arc<S>,
    request: FeedRequest,
    caller: Caller,
    began: Instant,
    responses: usize,
    /// The total size of those responses.
    bytes: usize,
}

impl<S: StoreService> Call<S> {
    /// Serves the step once. Returns the response, and whether another follows.
    async fn respond(&mut self) -> Result<(Message, bool), Status> {
        let (mut response, permit) =
            self.store.feed(self.request.clone(), self.caller.clone()).await?;
        let bytes = response.encoded_len();
        self.responses += 1;
        self.bytes += bytes;
        response.has_more = matches!(self.request.step, Some(Step::Poll(poll)) if poll.is_repeated)
            // Repeat only after a response with a permit, so that at most one response of a call is
            // outside its connection's quota.
            && (!permit.is_none() || self.caller.connection.is_none())
            && self.responses < MAX_RESPONSES
            && self.bytes < MAX_REPEATED_BYTES
            && self.began.elapsed() < POLL_WAIT;
        Ok((Message::whole(&response, bytes, vec![permit]), response.has_more))
    }
}
