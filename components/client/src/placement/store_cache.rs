//! The stores as placement last described them, so that connections can be opened while it is down.
//!
//! A store may move, so every connection attempt asks placement first. The cache has one entry for each store that
//! was asked for.

use std::collections::HashMap;
use std::time::Duration;

use esker_model::StoreId;
use esker_rpc::proto::metapb::Store;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::timeout;

use super::PlacementCalls;
use crate::error::ClientError;

/// How long a connection attempt waits for placement, if the store is in the cache.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) type StoreCache = Mutex<HashMap<StoreId, Cached>>;

#[derive(Default)]
pub(super) struct Cached {
    store: Option<Store>,
    /// The last task that fetched this store from placement. It may have ended with its runtime.
    fetch: Option<AbortHandle>,
}

impl PlacementCalls {
    /// A store as placement describes it, or the cached description if placement does not respond
    /// soon. A cached address may belong to another store by now.
    ///
    /// # Errors
    /// Those of [`get_store`](Self::get_store).
    pub async fn locate_store(&self, id: StoreId) -> Result<Store, ClientError> {
        let cached =
            self.shared.stores.lock().get_mut(&id).and_then(|cached| {
                Some((cached.store.clone()?, self.fetch_in_background(id, cached)))
            });
        let Some((store, fetch)) = cached else { return self.fetch_store(id).await };
        // The task outlives the timeout, so that the next attempt can use a slow placement's
        // response.
        if let Some(fetch) = fetch
            && let Ok(Ok(fetched)) = timeout(LOOKUP_TIMEOUT, fetch).await
            && !matches!(fetched, Err(ClientError::PlacementUnreachable { .. }))
        {
            return fetched;
        }
        Ok(store)
    }

    /// Fetches those of these stores that are not in the cache, in the background. A leader may fail over to one
    /// of them while placement is down.
    pub fn prefetch_stores(&self, ids: impl IntoIterator<Item = StoreId>) {
        let mut stores = self.shared.stores.lock();
        for id in ids {
            let cached = stores.entry(id).or_default();
            if cached.store.is_none() {
                self.fetch_in_background(id, cached);
            }
        }
    }

    /// Starts a task that fetches a store, unless one runs.
    fn fetch_in_background(
        &self,
        id: StoreId,
        cached: &mut Cached,
    ) -> Option<JoinHandle<Result<Store, ClientError>>> {
        if cached.fetch.as_ref().is_some_and(|fetch| !fetch.is_finished()) {
            return None;
        }
        let client = self.clone();
        let fetch = tokio::spawn(metrics::scoped(async move { client.fetch_store(id).await }));
        cached.fetch = Some(fetch.abort_handle());
        Some(fetch)
    }

    /// Asks placement for a store, and caches the response.
    async fn fetch_store(&self, id: StoreId) -> Result<Store, ClientError> {
        let (store, _) = self.get_store(id).await?;
        self.shared.stores.lock().entry(id).or_default().store = Some(store.clone());
        Ok(store)
    }
}
