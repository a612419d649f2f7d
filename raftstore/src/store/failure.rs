//! Fail-stop: the latch that records why a node must stop.
//!
//! A node may share its process with another program, so it cannot abort. Its components share one
//! latch instead. Once the latch is set, their stores acknowledge nothing, serve no read and send
//! no message, so other nodes and clients see a crash. The code that runs the stores waits for the
//! latch, and then releases their resources.

use std::any::Any;
use std::error::Error;
use std::sync::Arc;

use tokio::sync::SetOnce;

/// Why a node must stop.
#[derive(Debug, thiserror::Error)]
#[error("{part} stops: {cause}")]
pub struct Failure {
    /// The store or the task that has failed.
    pub part: String,
    pub cause: Box<dyn Error + Send + Sync>,
}

/// Holds the first failure. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct FailureLatch(Arc<SetOnce<Failure>>);

impl FailureLatch {
    /// Records a failure. Later ones are mostly consequences of the first, and are only logged.
    pub fn set(&self, part: impl Into<String>, cause: impl Into<Box<dyn Error + Send + Sync>>) {
        let failure = Failure { part: part.into(), cause: cause.into() };
        let message = failure.to_string();
        match self.0.set(failure) {
            Ok(()) => tracing::error!("{message}"),
            Err(_) => tracing::debug!("{message}"),
        }
    }

    /// Records a panic that was caught.
    pub fn set_panic(&self, part: impl Into<String>, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<&str>().copied();
        let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        let text = text.unwrap_or("a panic without a message").replace('\n', " ");
        self.set(part, format!("an invariant is broken: {text}; please report this"));
    }

    pub fn is_set(&self) -> bool {
        self.0.initialized()
    }

    /// Completes with the first failure.
    pub async fn wait(&self) -> &Failure {
        self.0.wait().await
    }
}
