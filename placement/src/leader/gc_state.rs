//! The leader's garbage-collection state. The services record clients' holds in it, and the GC
//! worker records its progress.

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::gc::AutoGc;

/// The state that the GC worker shares with the services during one term.
#[derive(Default)]
pub(crate) struct GcState {
    pub automatic: Mutex<AutoGc>,
    /// After an unsafe recovery of placement, automatic collection waits until this time.
    pub paused_until_ms: u64,
    /// Why the last round did not reach its target.
    pub obstacle: Mutex<Option<String>>,
    pub requested: Notify,
    /// The last safe point that was published in this term.
    pub published: watch::Sender<u64>,
}

impl GcState {
    pub fn new(automatic: AutoGc, paused_until_ms: u64) -> Self {
        GcState { automatic: Mutex::new(automatic), paused_until_ms, ..GcState::default() }
    }
}
