//! Raft traffic between stores.
//!
//! Outgoing: [`RaftTransport::send`] takes messages from any thread and never blocks. That thread
//! writes them to a peer stream (see `stream`). While there is no connection, they wait in a bounded
//! queue. If a store cannot be reached, the messages that wait for it are dropped. The region logic is
//! notified, so that it stops streaming entries there, and Raft resends what is still needed. Snapshots
//! travel on connections of their own, so that they do not delay heartbeats.
//!
//! Incoming: a peer stream or a call is checked to be meant for this cluster and store, and to come
//! from a certificate that may speak as its sender. Every frame and message has a checksum. A
//! [`StreamHandler`] reads peer streams itself. [`TransportService`] serves the calls, checks the
//! checksums of snapshots, and passes everything on to a [`RaftHandler`]. Snapshots always come by
//! gRPC, and Raft messages do so from some nodes of release 0.2.0.
//!
//! A region's messages from one store to another arrive in the order in which they were sent, or
//! not at all. None arrives twice.

pub mod checked;
mod link;
mod queue;
mod receive;
mod snapshot;
pub(crate) mod stream;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use esker_common::quota::Quota;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use tokio::runtime::Handle;

use crate::channel::Dialer;
use crate::proto::esker::RaftMessage;

pub use link::MAX_BATCH_MESSAGES;
pub use queue::{Full, MAX_QUEUED_BYTES, MAX_QUEUED_MESSAGES};
pub use receive::{RaftHandler, SnapshotBusy, SnapshotSink, TransportService};
pub use snapshot::{
    DEFAULT_SNAPSHOT_BYTES_PER_SECOND, MAX_CONCURRENT_SNAPSHOTS,
    MAX_CONCURRENT_SNAPSHOTS_PER_STORE, MAX_WAITING_SNAPSHOTS, MAX_WAITING_SNAPSHOTS_PER_STORE,
    SnapshotPart, SnapshotSource,
};
pub use stream::frame::{Frame, FrameBuilder, FrameError, FrameReader, Outgoing, Record};
pub use stream::hello::Hello;
pub use stream::inbound::{InboundStream, Received};
pub use stream::{ByteStream, MAX_LANES, StreamHandler, StreamOptions};

/// Why a snapshot's data could not be read or ingested. The store defines the errors.
pub type SnapshotError = Box<dyn std::error::Error + Send + Sync>;

/// Where stores listen, and how they are reached. Called before every connection attempt, so that a
/// store may move.
pub trait AddressResolver: Send + Sync + 'static {
    /// The `host:port` of a store, or one line about why it is not known.
    fn address(&self, store: u64) -> BoxFuture<'_, Result<String, String>>;

    /// Opens every connection to a store.
    fn dialer(&self) -> Dialer;
}

/// Events that the region logic must learn of. The transport's tasks call these methods, which must
/// not block.
pub trait TransportEvents: Send + Sync + 'static {
    /// Messages to this store may have been lost. Called at most once per connection attempt.
    fn unreachable(&self, store: u64);

    /// The outcome of a snapshot. Called exactly once for each [`RaftTransport::send_snapshot`].
    fn snapshot_outcome(&self, snapshot: SentSnapshot, outcome: SnapshotOutcome);
}

/// Which snapshot an outcome is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentSnapshot {
    pub to_store: u64,
    pub region: u64,
    /// The receiving peer.
    pub to_peer: u64,
}

/// Whether the receiver has accepted the whole snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOutcome {
    Delivered,
    Failed,
}

/// The sending side of the traffic of one store. Cheap to clone. The tasks behind it end when the
/// last clone is dropped.
#[derive(Clone)]
pub struct RaftTransport {
    shared: Arc<Shared>,
    links: Arc<RwLock<HashMap<u64, link::Link>>>,
}

/// The state that all tasks of a transport share.
struct Shared {
    resolver: Arc<dyn AddressResolver>,
    events: Arc<dyn TransportEvents>,
    self_store: u64,
    cluster_id: u64,
    runtime: Handle,
    snapshots: snapshot::Limits,
    streams: StreamOptions,
    /// Counts the bytes that wait for all stores together, against `max_queued_bytes`.
    queued: Arc<Quota>,
    max_queued_bytes: AtomicUsize,
}

impl Shared {
    /// The current limit of one store's queue, which is the free part of the shared quota. So one slow
    /// store takes at most half of the quota, and any number of them leave some of it to the others.
    fn queue_limit(&self) -> usize {
        let free = self.max_queued_bytes.load(Relaxed).saturating_sub(self.queued.used());
        free.min(MAX_QUEUED_BYTES)
    }
}

impl RaftTransport {
    /// A transport that connects only when something is sent. Its tasks run on `runtime`.
    ///
    /// # Panics
    /// If the number of lanes is out of range.
    pub fn new(
        resolver: Arc<dyn AddressResolver>,
        self_store: u64,
        cluster_id: u64,
        runtime: Handle,
        events: Arc<dyn TransportEvents>,
        streams: StreamOptions,
    ) -> Self {
        assert!((1..=MAX_LANES).contains(&streams.lanes), "{} lanes", streams.lanes);
        let snapshots = snapshot::Limits::new(DEFAULT_SNAPSHOT_BYTES_PER_SECOND);
        let max_queued_bytes = AtomicUsize::new(usize::MAX);
        let shared = Shared {
            queued: Quota::new(usize::MAX),
            max_queued_bytes,
            streams,
            resolver,
            events,
            self_store,
            cluster_id,
            runtime,
            snapshots,
        };
        RaftTransport { shared: Arc::new(shared), links: Arc::default() }
    }

    /// How fast all snapshots together may be sent, from the next block on.
    pub fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.shared.snapshots.set_rate(bytes_per_second);
    }

    /// Limits the bytes that wait for all stores together. One store's queue never exceeds
    /// [`MAX_QUEUED_BYTES`].
    pub fn set_queue_limit(&self, bytes: usize) {
        self.shared.max_queued_bytes.store(bytes, Relaxed);
    }

    /// Sends messages to a store, in their order, or queues them. Never blocks. A full queue means
    /// that the store receives less than it is sent. The caller must then treat those that did not
    /// fit as lost on the way.
    pub fn send(
        &self,
        to_store: u64,
        messages: impl IntoIterator<Item: Outgoing>,
    ) -> Result<(), Full> {
        if let Some(link) = self.links.read().get(&to_store) {
            return link.push(messages.into_iter());
        }
        self.links
            .write()
            .entry(to_store)
            .or_insert_with(|| link::Link::start(to_store, Arc::clone(&self.shared)))
            .push(messages.into_iter())
    }

    /// Another store has opened a stream to this one. If it could not be reached, it is tried again at once.
    pub fn on_store_connected(&self, store: u64) {
        if let Some(link) = self.links.read().get(&store) {
            link.on_store_connected();
        }
    }

    /// Sends a snapshot. `message` is the core's InstallSnapshot, and `source` reads the data.
    /// Returns at once. The outcome comes as an event.
    pub fn send_snapshot(
        &self,
        to_store: u64,
        message: RaftMessage,
        source: Box<dyn SnapshotSource>,
    ) {
        snapshot::start(Arc::clone(&self.shared), to_store, message, source);
    }

    /// Forgets a store that has left the cluster. The messages that wait for it are dropped, and
    /// its connection is closed. A later message would connect again.
    pub fn disconnect(&self, store: u64) {
        self.links.write().remove(&store);
    }
}
