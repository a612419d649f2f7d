//! The `Feed` service over a [`StoreService`]. It confines a tenant to its own keys, and keeps a
//! response's permit until the socket has the last byte.

use std::sync::Arc;

use futures_util::stream;
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::chunked::{Chunked, Message, respond};
use super::tikv::connection_quota;
use crate::auth::{Access, KeyKind};
use crate::proto::feedpb::feed_server::{Feed, FeedServer};
use crate::proto::feedpb::{FeedRequest, FeedResponse};
use crate::service::{Caller, StoreService};

/// The largest request: it has four keys.
const MAX_REQUEST_BYTES: usize = 64 << 10;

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
    async fn step(&self, request: Request<FeedRequest>) -> Result<Response<FeedResponse>, Status> {
        let access = Access::of(request.extensions());
        let connection = connection_quota(request.extensions());
        let request = request.into_inner();
        // The store refuses a step whose range is not its session's, and a span outside of that.
        let kind = if request.is_raw { KeyKind::Raw } else { KeyKind::Txn };
        access.check_range(kind, &request.start_key, &request.end_key)?;
        let caller = Caller { connection, ..Caller::default() };
        let (response, permit) = self.0.feed(request, caller).await?;
        if permit.is_none() {
            return Ok(Response::new(response));
        }
        let message = Message::whole(&response, response.encoded_len(), vec![permit]);
        Ok(respond(FeedResponse::default(), stream::iter([Ok(message)])))
    }
}
