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
    /// One for each client.
    tasks: Mutex<Vec<Waker>>,
}

impl Stop {
    /// Has the calling task woken by [`request`](Self::request).
    pub async fn register(&self) {
        let task = poll_fn(|task| Poll::Ready(task.waker().clone())).await;
        self.tasks.lock().push(task);
    }

    /// The first reason stays.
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

    /// Waits for `request`, but no longer than until the phase is stopped. The task has registered.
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
