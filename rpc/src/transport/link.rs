//! The link to one store: its task opens the peer streams, and opens them again after a failure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use esker_common::backoff::Backoff;
use esker_common::repeat::Repeated;
use parking_lot::RwLock;

use super::queue::{Full, Overflow, Queue};
use super::stream::hello::Hello;
use super::stream::outbound::Lanes;
use super::{Outgoing, Shared};
use crate::channel::Dialer;

/// The most messages in one frame.
pub const MAX_BATCH_MESSAGES: usize = 1024;

/// The first wait after a failure to reach a store.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The longest wait after such a failure. It ends sooner when the store opens a stream to this one.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// If a stream breaks after living this long, the cause is a new one, and the stream is reopened
/// without a wait.
const STABLE_STREAM_AGE: Duration = Duration::from_secs(5);

/// A stream that lived this long shows that the store is back.
const RECOVERED_STREAM_AGE: Duration = Duration::from_secs(1);

/// The link to one store. Dropping it ends its task.
pub(super) struct Link(Arc<State>);

struct State {
    store: u64,
    shared: Arc<Shared>,
    /// Empty while there are lanes.
    queue: Queue,
    /// The peer streams, while they are connected. A sender holds the lock while it uses either
    /// these or the queue, so no message overtakes another when they change.
    lanes: RwLock<Option<Arc<Lanes>>>,
}

impl Link {
    pub(super) fn start(store: u64, shared: Arc<Shared>) -> Self {
        let queue = Queue::counted_in(&shared.queued);
        let state = State { store, shared, queue, lanes: RwLock::default() };
        let state = Arc::new(state);
        state.shared.runtime.spawn(metrics::scoped(Arc::clone(&state).run()));
        Link(state)
    }

    pub(super) fn on_store_connected(&self) {
        self.0.queue.store_connected.notify_one();
    }

    pub(super) fn push(&self, messages: impl Iterator<Item: Outgoing>) -> Result<(), Full> {
        let State { store, shared, queue, lanes } = &*self.0;
        let lanes = lanes.read();
        let limit = shared.queue_limit();
        let pushed = match lanes.as_ref() {
            Some(lanes) => lanes.send(messages, &*shared.streams.lane_key, limit),
            None => queue.push(messages.map(Outgoing::into_message).collect(), limit),
        };
        pushed.inspect_err(count_overflow).map_err(|Overflow { messages, bytes, .. }| Full {
            store: *store,
            messages,
            bytes,
        })
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        drop(self.0.queue.drain());
        self.0.queue.close();
    }
}

fn count_overflow(overflow: &Overflow) {
    metrics::counter!("esker_transport_dropped_messages_total", "reason" => "full")
        .increment(overflow.dropped as u64);
}

/// Why a connection has ended, and how many messages its lanes had not written.
struct Broken {
    reason: String,
    unsent: usize,
}

impl From<String> for Broken {
    fn from(reason: String) -> Self {
        Broken { reason, unsent: 0 }
    }
}

impl State {
    async fn run(self: Arc<Self>) {
        let store = self.store;
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut breaks = Repeated::new();
        // Connects only when there is a message to send, because not every pair of stores shares a
        // region.
        while self.queue.ready().await {
            let started = Instant::now();
            let on_recovered = || {
                if let Some(over) = breaks.recovered(Instant::now()) {
                    tracing::info!(
                        store,
                        breaks = over.times,
                        after_ms = over.lasted.as_millis() as u64,
                        "the stream to a store is back"
                    );
                }
            };
            let Err(Broken { reason, unsent }) = self.send_until_broken(on_recovered).await else {
                return;
            };
            if self.queue.is_closed() {
                return;
            }
            let dropped = unsent + self.queue.drain().len();
            metrics::counter!("esker_transport_breaks_total").increment(1);
            if let Some(times) = breaks.failed(Instant::now()) {
                tracing::info!(store, times, dropped, %reason, "the stream to a store broke");
            }
            metrics::counter!("esker_transport_dropped_messages_total", "reason" => "unreachable")
                .increment(dropped as u64);
            // Report this even if nothing was queued, because messages that the socket had taken may be
            // lost.
            self.shared.events.unreachable(store);
            if started.elapsed() >= STABLE_STREAM_AGE {
                backoff.reset();
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.step()) => {}
                () = self.queue.store_connected.notified() => {}
            }
            // Messages that came meanwhile are sent on the next connection, and dropped if that
            // fails, too.
        }
    }

    /// Connects, and sends until the connection breaks or the queue is closed. Calls `on_recovered`
    /// once a connection has lived for a while.
    async fn send_until_broken(&self, on_recovered: impl FnOnce()) -> Result<(), Broken> {
        let Shared { resolver, streams, queued, .. } = &*self.shared;
        let address = resolver.address(self.store).await;
        let address = address.map_err(|reason| format!("no address: {reason}"))?;
        let hello = Hello {
            cluster_id: self.shared.cluster_id,
            from_store: self.shared.self_store,
            to_store: self.store,
            lane: 0,
            lanes: streams.lanes as u8,
        };
        let dialer = resolver.dialer();
        let lanes = Lanes::connect(&dialer, &address, hello, queued).await;
        let lanes = lanes.map_err(|reason| format!("{address}: {reason}"))?;
        metrics::counter!("esker_transport_connections_total").increment(streams.lanes as u64);
        tracing::debug!(store = self.store, %address, "connected to a store");
        while_connected(self.send_on_lanes(lanes, &dialer, &address), on_recovered).await
    }

    /// Lets senders write to the lanes, until one of them breaks or the queue is closed.
    async fn send_on_lanes(
        &self,
        lanes: Lanes,
        dialer: &Dialer,
        address: &str,
    ) -> Result<(), Broken> {
        let options = &self.shared.streams;
        let lanes = Arc::new(lanes);
        {
            let mut current = self.lanes.write();
            let _ = lanes
                .send(self.queue.drain(), &*options.lane_key, usize::MAX)
                .inspect_err(count_overflow);
            *current = Some(Arc::clone(&lanes));
        }
        metrics::gauge!("esker_transport_peer_streams").increment(options.lanes as f64);
        let ended = tokio::select! {
            broken = lanes.run() => broken,
            severed = dialer.severed(address) => Err(severed),
            () = self.queue.closed() => Ok(()),
        };
        *self.lanes.write() = None;
        metrics::gauge!("esker_transport_peer_streams").decrement(options.lanes as f64);
        ended.map_err(|error| Broken {
            reason: format!("{address}: {error}"),
            unsent: lanes.unsent(),
        })
    }
}

/// Runs a connection to its end, and calls `on_recovered` once it has lived for a while.
async fn while_connected<T>(connection: impl Future<Output = T>, on_recovered: impl FnOnce()) -> T {
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        ended = &mut connection => ended,
        () = tokio::time::sleep(RECOVERED_STREAM_AGE) => {
            on_recovered();
            connection.await
        }
    }
}
