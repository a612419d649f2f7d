//! The gRPC calls of the transport, with a checksum on every message.
//!
//! The sender puts the CRC32C of a message before it, as a field that the schema does not have.
//! The receiver refuses a message without one.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use crc32c::crc32c;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::{self, uri::PathAndQuery};
use tonic::server::NamedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tower::{Service, service_fn};

use crate::limits::MAX_MESSAGE_BYTES;
use crate::proto::esker::transport_server::{SERVICE_NAME, Transport};
use crate::proto::esker::{RaftBatch, RaftDone, SnapshotChunk, SnapshotDone};

const RAFT: &str = "/esker.Transport/Raft";
const SNAPSHOT: &str = "/esker.Transport/Snapshot";

/// The key of field 2047, a `fixed32`.
const CHECKSUM_KEY: [u8; 2] = [0xfd, 0x7f];

/// Sends Raft messages by gRPC, as some nodes of release 0.2.0 do. This release only receives them.
///
/// # Errors
/// The receiver's refusal, or the failure of the connection.
pub async fn raft(
    channel: Channel,
    batches: impl Stream<Item = RaftBatch> + Send + 'static,
) -> Result<Response<RaftDone>, Status> {
    call(channel, RAFT, batches).await
}

/// Calls `Snapshot`.
///
/// # Errors
/// The receiver's refusal, or the failure of the connection.
pub async fn snapshot(
    channel: Channel,
    chunks: impl Stream<Item = SnapshotChunk> + Send + 'static,
) -> Result<Response<SnapshotDone>, Status> {
    call(channel, SNAPSHOT, chunks).await
}

async fn call<Out: Message + 'static, In: Message + Default + 'static>(
    channel: Channel,
    path: &'static str,
    messages: impl Stream<Item = Out> + Send + 'static,
) -> Result<Response<In>, Status> {
    let mut client = tonic::client::Grpc::new(channel).max_encoding_message_size(MAX_MESSAGE_BYTES);
    client
        .ready()
        .await
        .map_err(|error| Status::unavailable(crate::channel::root_cause(&error)))?;
    let path = PathAndQuery::from_static(path);
    client.client_streaming(Request::new(messages), path, Checked::<Out, In>::new()).await
}

/// Serves the calls, ready for [`tonic::service::Routes`].
#[derive(Clone)]
pub struct CheckedServer(pub(super) Arc<dyn Transport>);

impl NamedService for CheckedServer {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for CheckedServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let transport = Arc::clone(&self.0);
        match request.uri().path() {
            RAFT => serve::<RaftDone, RaftBatch>(request, move |call| {
                let transport = Arc::clone(&transport);
                Box::pin(async move { transport.raft(call).await })
            }),
            SNAPSHOT => serve::<SnapshotDone, SnapshotChunk>(request, move |call| {
                let transport = Arc::clone(&transport);
                Box::pin(async move { transport.snapshot(call).await })
            }),
            _ => Box::pin(std::future::ready(Ok(Status::unimplemented("").into_http()))),
        }
    }
}

fn serve<Out: Message + 'static, In: Message + Default + 'static>(
    request: http::Request<Body>,
    method: impl FnMut(
        Request<tonic::Streaming<In>>,
    ) -> BoxFuture<'static, Result<Response<Out>, Status>>
    + Send
    + 'static,
) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
    let mut server = tonic::server::Grpc::new(Checked::<Out, In>::new())
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
    Box::pin(async move { Ok(server.client_streaming(service_fn(method), request).await) })
}

/// The codec of one call, and each of its halves.
struct Checked<Out, In>(PhantomData<fn(Out) -> In>);

impl<Out, In> Checked<Out, In> {
    fn new() -> Self {
        Checked(PhantomData)
    }
}

/// Appends an encoded message to `buffer`, preceded by its checksum.
pub fn write(message: &[u8], buffer: &mut impl BufMut) {
    buffer.put_slice(&CHECKSUM_KEY);
    buffer.put_u32_le(crc32c(message));
    buffer.put_slice(message);
}

/// Verifies the checksum that [`write()`] has added, and decodes the message.
fn read<M: Message + Default>(mut bytes: Bytes) -> Result<M, Status> {
    let length = bytes.len();
    if !bytes.starts_with(&CHECKSUM_KEY) {
        return Err(Status::data_loss(
            "a message has no checksum; if its sender runs Esker 0.1.0, stop all nodes and upgrade \
             them together",
        ));
    }
    bytes.advance(CHECKSUM_KEY.len());
    if bytes.try_get_u32_le().ok() != Some(crc32c(&bytes)) {
        let why = format!("a message of {length} bytes has the wrong checksum");
        return Err(Status::data_loss(why));
    }
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

impl<Out: Message + 'static, In: Message + Default + 'static> Codec for Checked<Out, In> {
    type Encode = Out;
    type Decode = In;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::new()
    }

    fn decoder(&mut self) -> Self {
        Self::new()
    }
}

impl<Out: Message, In: Message + Default> Encoder for Checked<Out, In> {
    type Item = Out;
    type Error = Status;

    fn encode(&mut self, message: Out, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        write(&message.encode_to_vec(), buffer);
        Ok(())
    }
}

impl<Out: Message, In: Message + Default> Decoder for Checked<Out, In> {
    type Item = In;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<In>, Status> {
        read(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::esker::RaftMessage;

    #[test]
    fn a_flipped_bit_or_a_missing_end_fails_the_call() {
        let messages = vec![RaftMessage { region_id: 77, ..Default::default() }; 3];
        let batch = RaftBatch { cluster_id: 7, from_store: 1, to_store: 2, messages };
        let mut bytes = Vec::new();
        write(&batch.encode_to_vec(), &mut bytes);
        assert_eq!(read::<RaftBatch>(bytes.clone().into()).unwrap(), batch);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for corrupt in [flipped, bytes[..bit / 8].to_vec()] {
                let status = read::<RaftBatch>(corrupt.into()).expect_err("it is corrupt");
                assert_eq!(status.code(), tonic::Code::DataLoss, "bit {bit}");
            }
        }
    }
}
