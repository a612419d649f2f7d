//! The signal that ends a phase early. A client registers once, so a request pays only for an atomic load.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use super::database::DatabaseError;
use super::report::CutShort;

#[derive(Default)]
pub(crate) struct Stop {
    reason: OnceLock<CutShort>,
    /// One waker for each client.
    tasks: Mutex<Vec<Waker>>,
}

impl Stop {
    /// Registers the calling task, so that [`request`](Self::request) wakes it.
    pub async fn register(&self) {
        let task = poll_fn(|task| Poll::Ready(task.waker().clone())).await;
        self.tasks.lock().push(task);
    }

    /// Stops the phase. Only the first reason is kept.
    pub fn request(&self, reason: CutShort) {
        self.reason.get_or_init(|| reason);
        self.tasks.lock().drain(..).for_each(Waker::wake);
    }

    pub fn reason(&self) -> Option<CutShort> {
        self.reason.get().copied()
    }

    pub fn is_requested(&self) -> bool {
        self.reason().is_some()
    }

    /// Waits until `request` completes or the phase is stopped. The calling task must have
    /// registered.
    pub fn or(
        &self,
        mut request: Pin<&mut impl Future<Output = Result<(), DatabaseError>>>,
    ) -> impl Future<Output = Result<(), DatabaseError>> {
        poll_fn(move |task| match request.as_mut().poll(task) {
            Poll::Pending if self.is_requested() => Poll::Ready(Err(DatabaseError::Silent)),
            polled => polled,
        })
    }
}
