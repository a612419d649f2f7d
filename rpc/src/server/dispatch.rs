//! Dispatch of the `Tikv` service's calls: `BatchCommands` and the methods that are not served are
//! handled here, because their messages are not the generated ones. The generated server handles all
//! others.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http;
use futures_util::stream;
use http_body::Body as HttpBody;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::{BoxFuture, StdError};
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{Service, service_fn};

use super::admit::AdmissionService;
use super::batch::{Responses, WithWatchdog};
use super::chunked::{Chunked, respond};
use super::tikv::{TikvService, connection_quota};
use super::unserved::{Batch, Refusal, Unserved};
use super::{BATCH_COMMANDS_PATH, MAX_MESSAGE_BYTES, recipient};
use crate::admission::requests::AdmissionSlot;
use crate::auth::Access;
use crate::proto::tikvpb::tikv_server::{SERVICE_NAME, TikvServer};
use crate::service::StoreService;

/// The header by which a client asks a store to be its proxy for another store.
const FORWARDED_HOST: &str = "tikv-forwarded-host";

/// The `Tikv` service of one store, as a service of HTTP/2.
#[derive(Debug)]
pub struct Dispatch<S> {
    store: Arc<S>,
    generated: TikvServer<TikvService<S>>,
}

impl<S: StoreService> TikvService<S> {
    /// The service with the limits of this crate, ready for [`tonic::service::Routes`].
    pub fn into_server(self) -> AdmissionService<Chunked<Dispatch<S>>> {
        let (store, requests) = (Arc::clone(&self.service), self.requests.clone());
        AdmissionService::new(Chunked(Dispatch::new(store, self)), requests)
    }
}

impl<S> Dispatch<S> {
    fn new(store: Arc<S>, unary: TikvService<S>) -> Self {
        // This only accepts the encoding's header. Request admission does the decompression, within the
        // request quota.
        let generated = TikvServer::new(unary)
            .accept_compressed(Gzip)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        Dispatch { store, generated }
    }
}

/// A handler with the same settings as the generated server.
fn grpc<R, Q>() -> Grpc<ProstCodec<R, Q>>
where
    R: prost::Message + Send + 'static,
    Q: prost::Message + Default + Send + 'static,
{
    Grpc::new(ProstCodec::default())
        .accept_compressed(Gzip)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
}

impl<S> Clone for Dispatch<S> {
    fn clone(&self) -> Self {
        Dispatch { store: Arc::clone(&self.store), generated: self.generated.clone() }
    }
}

impl<S> NamedService for Dispatch<S> {
    const NAME: &'static str = SERVICE_NAME;
}

impl<S, B> Service<http::Request<B>> for Dispatch<S>
where
    S: StoreService,
    B: HttpBody + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: http::Request<B>) -> Self::Future {
        // The Java client keeps a store as its proxy after any response, even `StoreNotMatch`.
        if call.headers().get(FORWARDED_HOST).is_some_and(|host| !host.is_empty()) {
            let status = Status::unavailable("Esker's stores do not forward calls to other stores");
            return Box::pin(ready(Ok(status.into_http())));
        }
        if call.uri().path() == BATCH_COMMANDS_PATH {
            if let Err(status) = recipient::check(call.headers(), &*self.store) {
                return Box::pin(ready(Ok(status.into_http())));
            }
            let store = Arc::clone(&self.store);
            let open = service_fn(move |request: Request<Streaming<Batch>>| {
                let connection = connection_quota(request.extensions());
                let slot = request.extensions().get::<AdmissionSlot>().cloned().unwrap_or_default();
                let (store, access) = (Arc::clone(&store), Access::of(request.extensions()));
                let responses = WithWatchdog::new(Responses::new(
                    store,
                    access,
                    connection,
                    slot,
                    request.into_inner(),
                ));
                ready(Ok::<_, Status>(respond(stream::empty::<Result<(), Status>>(), responses)))
            });
            return Box::pin(async move { Ok(grpc::<(), Batch>().streaming(open, call).await) });
        }
        if let Some(command) = Unserved::of_path(call.uri().path()) {
            let refuse = service_fn(move |_: Request<()>| {
                ready(Ok::<_, Status>(Response::new(command.response())))
            });
            return Box::pin(async move { Ok(grpc::<Refusal, ()>().unary(refuse, call).await) });
        }
        self.generated.call(call)
    }
}
