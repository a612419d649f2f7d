//! Corruption handling: a node's reaction when the data of one of its stores is found corrupt.
//!
//! The store has already begun to shed its leaders. The node reports that it no longer serves, and
//! records the finding so that the directory cannot be opened again. After a short wait for the
//! leader transfers, it stops the store. The node itself keeps running. It reports the corruption
//! to placement and to the operator, and its placement member continues to work.

use std::path::PathBuf;
use std::time::Duration;

use esker_engine::DataDir;
use esker_raftstore::StoreHandle;

use crate::node::health::{Health, Part};

/// How long a corrupt store may take to shed its leaders. The remaining regions then elect a leader
/// by themselves.
const SHED_LEADERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits for corruption, and then stops the store by calling `stop`, which blocks.
pub(super) async fn watch(
    store: StoreHandle,
    directory: PathBuf,
    (health, part): (Health, Part),
    stop: impl FnOnce() + Send + 'static,
) {
    let (name, corruption) = (store.store_id(), store.wait_for_corruption());
    // Release the handle, so that it does not keep the directory in use if the store leaves the
    // cluster.
    drop(store);
    let what = corruption.await;
    health.fail(part).await;
    eprintln!("esker: store {name} stops serving, its data is corrupt: {what}");
    let recorded =
        tokio::task::spawn_blocking(move || DataDir::mark_corrupt(&directory, &what)).await;
    if let Ok(Err(error)) = recorded {
        tracing::error!(store = %name, "the corruption could not be recorded: {error}");
    }
    tokio::time::sleep(SHED_LEADERS_TIMEOUT).await;
    let _ = tokio::task::spawn_blocking(stop).await;
    tracing::error!(store = %name, "this store is stopped, its data is corrupt");
}
