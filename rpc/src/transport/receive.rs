//! The receiving side of the transport: it checks what arrives and passes it to the region logic.

use std::sync::Arc;

use bytes::Bytes;
use esker_model::StoreId;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};

use super::SnapshotError;
use super::checked::CheckedServer;
use crate::auth::Access;
use crate::proto::esker::snapshot_chunk::Part;
use crate::proto::esker::transport_server::Transport;
use crate::proto::esker::{
    RaftBatch, RaftDone, RaftMessage, SnapshotBlock, SnapshotChunk, SnapshotDone, SnapshotHead,
    SnapshotTail,
};

/// Parts of a snapshot that are received ahead of the sink.
const MAX_BUFFERED_BLOCKS: usize = 4;

/// The region logic, as the network sees it.
pub trait RaftHandler: Send + Sync + 'static {
    /// The cluster of a store that runs here; `None` if the store does not run here.
    fn cluster_id(&self, store: u64) -> Option<u64>;

    /// A sender in this cluster has addressed a store that does not run here. Must not block.
    fn on_unknown_store(&self, _cluster_id: u64, _to_store: u64) {}

    /// Another store has opened a stream. Called before its first messages, and must not block.
    fn on_stream(&self, _from_store: u64, _to_store: u64) {}

    /// Takes messages that came together. Must not block. A message that does not fit in its queue
    /// is dropped, as a network would drop it.
    fn on_raft(&self, from_store: u64, to_store: u64, messages: Vec<RaftMessage>);

    /// Begins to receive a snapshot. An error refuses the snapshot, with a reason for the
    /// sender's log. Called on a thread that may block.
    fn begin_snapshot(&self, head: SnapshotHead) -> Result<Box<dyn SnapshotSink>, SnapshotError>;
}

/// The error with which [`RaftHandler::begin_snapshot`] postpones a snapshot, because others must be
/// received first. The sender does not count it as a failure.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SnapshotBusy(pub String);

/// Receives the data of one snapshot, on a thread that may block. Dropping the sink unfinished
/// means that the rest will not come. Then nothing of the snapshot may stay behind.
pub trait SnapshotSink: Send {
    /// Takes the next pairs of a column family. Their checksum has been checked.
    fn block(&mut self, cf: u32, pairs: Bytes) -> Result<(), SnapshotError>;

    /// Finishes the snapshot, all of which has arrived. The size and the checksum of the whole have
    /// been checked. The sink has to check the number of pairs. When this returns, the snapshot is
    /// durable and will be applied.
    fn finish(self: Box<Self>, tail: SnapshotTail) -> Result<(), SnapshotError>;
}

/// Serves the calls of the `Transport` service.
#[derive(Debug)]
pub struct TransportService<H> {
    handler: Arc<H>,
}

impl<H: RaftHandler> TransportService<H> {
    pub fn new(handler: Arc<H>) -> Self {
        TransportService { handler }
    }

    /// The service with the limits of this crate, ready for [`tonic::service::Routes`].
    pub fn into_server(self) -> CheckedServer {
        CheckedServer(Arc::new(self))
    }

    fn check(&self, cluster_id: u64, to_store: u64) -> Result<(), Status> {
        check_receiver(&*self.handler, cluster_id, to_store).map_err(Status::failed_precondition)
    }
}

/// Checks that a sender addresses one of the handler's stores. A store that was rebuilt at another
/// store's address, or that belongs to another cluster, must not take part in the votes of others.
pub(super) fn check_receiver(
    handler: &dyn RaftHandler,
    cluster_id: u64,
    to_store: u64,
) -> Result<(), String> {
    match handler.cluster_id(to_store) {
        Some(ours) if ours == cluster_id => Ok(()),
        Some(ours) => {
            Err(format!("store {to_store} belongs to cluster {ours}, not to {cluster_id}"))
        }
        None => {
            handler.on_unknown_store(cluster_id, to_store);
            Err(format!("store {to_store} is not here"))
        }
    }
}

#[tonic::async_trait]
impl<H: RaftHandler> Transport for TransportService<H> {
    async fn raft(
        &self,
        request: Request<Streaming<RaftBatch>>,
    ) -> Result<Response<RaftDone>, Status> {
        let access = Access::of(request.extensions());
        let mut batches = request.into_inner();
        let mut sender = None;
        while let Some(batch) = batches.message().await? {
            self.check(batch.cluster_id, batch.to_store)?;
            if sender.replace(batch.from_store) != Some(batch.from_store) {
                access.check_store(StoreId(batch.from_store)).await?;
                self.handler.on_stream(batch.from_store, batch.to_store);
            }
            self.handler.on_raft(batch.from_store, batch.to_store, batch.messages);
        }
        Ok(Response::new(RaftDone {}))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<SnapshotDone>, Status> {
        let access = Access::of(request.extensions());
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.and_then(|chunk| chunk.part);
        let Some(Part::Head(head)) = first else {
            return Err(Status::invalid_argument("a snapshot begins with its head"));
        };
        self.check(head.cluster_id, head.to_store)?;
        access.check_store(StoreId(head.from_store)).await?;
        let (parts, received) = mpsc::channel(MAX_BUFFERED_BLOCKS);
        let handler = Arc::clone(&self.handler);
        let receiving = tokio::task::spawn_blocking(move || feed_sink(&*handler, head, received));
        // On an error of the stream `parts` is dropped, and the unfinished sink with it.
        while let Some(chunk) = chunks.message().await? {
            let Some(part) = chunk.part else {
                return Err(Status::invalid_argument("a chunk of a snapshot is empty"));
            };
            if parts.send(part).await.is_err() {
                // The sink has stopped taking parts. Its task returns the reason.
                break;
            }
        }
        drop(parts);
        receiving.await.map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(SnapshotDone {}))
    }
}

/// Passes the parts to a sink, on a thread that may block.
fn feed_sink(
    handler: &impl RaftHandler,
    head: SnapshotHead,
    mut parts: mpsc::Receiver<Part>,
) -> Result<(), Status> {
    let mut sink = handler.begin_snapshot(head).map_err(|error| {
        if error.is::<SnapshotBusy>() {
            Status::resource_exhausted(error.to_string())
        } else {
            Status::aborted(format!("the snapshot was refused: {error}"))
        }
    })?;
    let failed = |error: SnapshotError| Status::internal(format!("receiving it: {error}"));
    let mut sum = crc32fast::Hasher::new();
    let mut bytes = 0;
    while let Some(part) = parts.blocking_recv() {
        match part {
            Part::Block(SnapshotBlock { cf, pairs, crc32 }) => {
                if crc32fast::hash(&pairs) != crc32 {
                    return Err(Status::data_loss(format!(
                        "a block of {} bytes has the wrong sum",
                        pairs.len()
                    )));
                }
                sum.update(&pairs);
                bytes += pairs.len() as u64;
                sink.block(cf, pairs).map_err(failed)?;
            }
            Part::Tail(tail) => {
                if tail.bytes != bytes || tail.crc32 != sum.finalize() {
                    return Err(Status::data_loss(format!(
                        "{bytes} bytes arrived of {}, or not the right ones",
                        tail.bytes
                    )));
                }
                return sink.finish(tail).map_err(failed);
            }
            Part::Head(_) => {
                return Err(Status::invalid_argument("a snapshot has a second head"));
            }
        }
    }
    Err(Status::data_loss(format!("the snapshot broke off after {bytes} bytes")))
}
