//! The task that sends to one store.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures_util::{Stream, stream};
use metrics::Histogram;

use super::Shared;
use super::queue::{Full, Queue};
use crate::backoff::Backoff;
use crate::channel;
use crate::limits::MAX_MESSAGE_BYTES;
use crate::proto::esker::transport_client::TransportClient;
use crate::proto::esker::{RaftBatch, RaftMessage};
use crate::repeat::Repeated;

static BATCH_MESSAGES: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_transport_batch_messages"));

/// Messages in one batch on the wire.
pub const MAX_BATCH_MESSAGES: usize = 1024;

/// Bytes of one batch, unless one message alone is larger.
pub const MAX_BATCH_BYTES: usize = 4 << 20;

/// The first wait after a failure to reach a store.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The longest wait after such a failure. It ends sooner when the store opens a stream to this one.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// If a stream that lived this long breaks, the reason is a new one. It is opened again without a
/// wait.
const STABLE_STREAM_AGE: Duration = Duration::from_secs(5);

/// A stream that lived this long shows that the store is back.
const RECOVERED_STREAM_AGE: Duration = Duration::from_secs(1);

/// The queue to one store. Dropping it ends the task that drains the queue.
pub(super) struct Link {
    queue: Arc<Queue>,
}

impl Link {
    pub(super) fn start(store: u64, shared: Arc<Shared>) -> Self {
        let queue = Arc::new(Queue::new(store));
        let runtime = shared.runtime.clone();
        runtime.spawn(run(store, Arc::clone(&queue), shared));
        Link { queue }
    }

    pub(super) fn on_store_connected(&self) {
        self.queue.store_connected.notify_one();
    }

    pub(super) fn push(&self, messages: Vec<RaftMessage>) -> Result<(), Full> {
        self.queue.push(messages).map_err(|(dropped, full)| {
            metrics::counter!("esker_transport_dropped_messages_total", "reason" => "full")
                .increment(dropped as u64);
            full
        })
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.queue.clear();
        self.queue.close();
    }
}

async fn run(store: u64, queue: Arc<Queue>, shared: Arc<Shared>) {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut breaks = Repeated::new();
    // Connects only when there is a message to send, because not every pair of stores shares a
    // region.
    while queue.ready().await {
        let started = Instant::now();
        let broken = send_until_broken(store, &queue, &shared, || {
            if let Some(over) = breaks.recovered(Instant::now()) {
                tracing::info!(store, breaks = over.times, after = ?over.lasted, "the stream to a store is back");
            }
        })
        .await;
        if queue.is_closed() {
            return;
        }
        let dropped = queue.clear();
        metrics::counter!("esker_transport_breaks_total").increment(1);
        if let Some(times) = breaks.failed(Instant::now()) {
            tracing::info!(store, times, dropped, reason = %broken, "the stream to a store broke");
        }
        metrics::counter!("esker_transport_dropped_messages_total", "reason" => "unreachable")
            .increment(dropped as u64);
        // Also if nothing was queued, because messages that the socket had taken may be lost.
        shared.events.unreachable(store);
        if started.elapsed() >= STABLE_STREAM_AGE {
            backoff.reset();
            continue;
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.step()) => {}
            () = queue.store_connected.notified() => {}
        }
        // Messages that came meanwhile are sent on the next connection, and dropped if that fails,
        // too.
    }
}

/// Opens a stream and sends what is queued until the stream or the queue ends. Returns the reason.
/// Calls `on_recovered` once the stream has lived for a while.
async fn send_until_broken(
    store: u64,
    queue: &Arc<Queue>,
    shared: &Arc<Shared>,
    on_recovered: impl FnOnce(),
) -> String {
    let address = match shared.resolver.address(store).await {
        Ok(address) => address,
        Err(reason) => return format!("no address: {reason}"),
    };
    let connection = match channel::connect(&address).await {
        Ok(connection) => connection,
        Err(reason) => return reason,
    };
    metrics::counter!("esker_transport_connections_total").increment(1);
    tracing::debug!(store, %address, "connected to a store");
    let mut client = TransportClient::new(connection).max_encoding_message_size(MAX_MESSAGE_BYTES);
    let batches = batches(store, Arc::clone(queue), shared);
    let mut call = std::pin::pin!(client.raft(batches));
    let ended = tokio::select! {
        ended = &mut call => ended,
        () = tokio::time::sleep(RECOVERED_STREAM_AGE) => {
            on_recovered();
            call.await
        }
    };
    match ended {
        Ok(_) => "the store ended it".into(),
        Err(status) => format!("{address}: {}", channel::describe(&status)),
    }
}

/// The queue as a stream of batches.
fn batches(
    to_store: u64,
    queue: Arc<Queue>,
    shared: &Shared,
) -> impl Stream<Item = RaftBatch> + Send + use<> {
    let (cluster_id, from_store) = (shared.cluster_id, shared.self_store);
    stream::unfold(queue, move |queue| async move {
        let messages = queue.take(MAX_BATCH_MESSAGES, MAX_BATCH_BYTES).await?;
        BATCH_MESSAGES.record(messages.len() as f64);
        Some((RaftBatch { cluster_id, from_store, to_store, messages }, queue))
    })
}
