//! The transaction clients of one placement client, so that a node that stops can finish their commits.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::background::Background;
use crate::placement::PlacementClient;

/// How long a stop waits for background commits. By then their locks have expired by default, and
/// whoever meets them finishes them.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The background work of each client. It outlives a dropped client while any of it runs.
#[derive(Default)]
pub(crate) struct TxnClients(Mutex<Vec<Weak<Background>>>);

impl TxnClients {
    /// Makes the background of a new client.
    pub(super) fn add(&self) -> Arc<Background> {
        let (background, mut all) = (Arc::default(), self.0.lock());
        if all.len() == all.capacity() {
            all.retain(|other| other.strong_count() > 0);
        }
        all.push(Arc::downgrade(&background));
        background
    }
}

impl PlacementClient {
    /// Waits briefly for the background work of all transaction clients that were made from this one.
    #[doc(hidden)]
    pub async fn flush_transactions(&self) {
        let all: Vec<_> = self.txn_clients().0.lock().iter().filter_map(Weak::upgrade).collect();
        let idle = async {
            for background in all {
                background.idle().await;
            }
        };
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, idle).await;
    }
}
