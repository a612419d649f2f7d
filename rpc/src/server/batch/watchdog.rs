//! The watchdog of a `BatchCommands` stream, which ensures that its requests finish even if its client
//! reads slowly.
//!
//! The connection does not poll a stream that has no flow-control window. A request that is not polled
//! keeps its resources: a snapshot, a share of a quota, a key that transactions wait for. So the
//! requests of a stream that makes no progress for a [`WATCHDOG_INTERVAL`] get tasks of their own.
//! Their responses still wait for the client, and keep their permits.

use std::mem::replace;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::Status;

use super::{Batch, Message, Responses, Work};
use crate::service::StoreService;

/// A woken request is polled or detached within three of these intervals. That is less than the second
/// for which other requests wait for its resources before they are refused.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(200);

/// A stream with a watchdog, which is a task only while the stream is active.
pub(crate) struct WithWatchdog<S, I>(Arc<Mutex<State<S, I>>>);

struct State<S, I> {
    responses: Responses<S, I>,
    has_watchdog: bool,
}

impl<S, I> WithWatchdog<S, I> {
    pub fn new(responses: Responses<S, I>) -> Self {
        WithWatchdog(Arc::new(Mutex::new(State { responses, has_watchdog: false })))
    }
}

impl<S, I> Stream for WithWatchdog<S, I>
where
    S: StoreService,
    I: Stream<Item = Result<Batch, Status>> + Send + Unpin + 'static,
{
    type Item = Result<Message, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.0.lock();
        let polled = state.responses.poll_next_unpin(context);
        if !state.responses.in_flight.is_empty() && !replace(&mut state.has_watchdog, true) {
            tokio::spawn(metrics::scoped(watch(Arc::downgrade(&self.0))));
        }
        polled
    }
}

async fn watch<S, I>(stream: Weak<Mutex<State<S, I>>>) {
    loop {
        sleep(WATCHDOG_INTERVAL).await;
        let Some(stream) = stream.upgrade() else { return };
        // A locked stream is being polled, so it needs no help.
        let Some(mut state) = stream.try_lock() else { continue };
        if !state.responses.in_flight.take_progress() {
            state.has_watchdog = false;
            state.responses.in_flight.update(Work::detach);
            return;
        }
    }
}
