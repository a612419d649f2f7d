//! A cache of the cluster's store ids, which a worker can read without blocking.
//!
//! It holds the last list of stores that placement returned. Messages from a store that is not in
//! the list are refused, which is safe because Raft resends them, and the list is refreshed in the
//! background. However many unknown stores send messages, placement is queried at most once in
//! `MIN_REFRESH_INTERVAL`, and only the last few unknown ids are remembered.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use esker_client::{ClientError, PlacementClient};
use esker_model::StoreId;
use esker_rpc::proto::metapb::Store;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// The shortest time between two queries to placement.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// The most stores that are remembered as unknown to placement.
const MAX_UNKNOWN_STORES: usize = 16;

/// The source of the list of stores.
pub trait StoreList: Send + Sync + 'static {
    /// All stores except those that have left permanently.
    fn stores(&self) -> BoxFuture<'static, Result<Vec<Store>, ClientError>>;
}

impl StoreList for PlacementClient {
    fn stores(&self) -> BoxFuture<'static, Result<Vec<Store>, ClientError>> {
        let client = self.clone();
        Box::pin(async move { client.calls().get_stores(true).await })
    }
}

/// The stores of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct KnownStores {
    list: Arc<dyn StoreList>,
    runtime: Handle,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    known: HashSet<u64>,
    /// When the last query was sent. While `is_refreshing` is set, that query is still in flight.
    refreshed_at: Option<Instant>,
    is_refreshing: bool,
    /// The most recent stores that caused a query, and that placement did not know.
    unknown: VecDeque<u64>,
}

impl KnownStores {
    /// Creates the cache, and starts the first query. It must be called within a runtime.
    pub fn of(list: impl StoreList) -> Self {
        let stores =
            KnownStores { list: Arc::new(list), runtime: Handle::current(), inner: Arc::default() };
        stores.refresh(None);
        stores
    }

    /// Whether the store is in placement's last list. If not, it starts a refresh. It never blocks.
    pub fn check_known(&self, store: StoreId) -> bool {
        let known = self.inner.lock().known.contains(&store.0);
        if !known {
            self.refresh(Some(store));
        }
        known
    }

    /// Whether a query that this store caused has shown that placement does not know it. It never
    /// blocks.
    pub fn is_confirmed_unknown(&self, store: StoreId) -> bool {
        self.inner.lock().unknown.contains(&store.0)
    }

    /// Starts a query, unless one is in flight or was sent recently. `missing` is the store that
    /// caused it.
    fn refresh(&self, missing: Option<StoreId>) {
        {
            let mut inner = self.inner.lock();
            let recently =
                inner.refreshed_at.is_some_and(|asked| asked.elapsed() < MIN_REFRESH_INTERVAL);
            if inner.is_refreshing || recently {
                return;
            }
            (inner.refreshed_at, inner.is_refreshing) = (Some(Instant::now()), true);
        }
        let (response, inner) = (self.list.stores(), self.inner.clone());
        self.runtime.spawn(async move {
            let response = response.await;
            let mut inner = inner.lock();
            debug_assert!(inner.is_refreshing, "one query is in flight at a time");
            inner.is_refreshing = false;
            match response {
                Ok(stores) => inner.learn(stores, missing),
                // The stores of the last list stay known.
                Err(error) => {
                    tracing::debug!(%error, "placement did not say which stores there are")
                }
            }
        });
    }
}

impl Inner {
    /// Replaces the list. `missing` is the store that caused the query.
    fn learn(&mut self, stores: Vec<Store>, missing: Option<StoreId>) {
        self.known = stores.into_iter().map(|store| store.id).collect();
        let known = &self.known;
        self.unknown.retain(|id| !known.contains(id) && Some(StoreId(*id)) != missing);
        if let Some(id) = missing.filter(|missing| !known.contains(&missing.0)) {
            self.unknown.push_back(id.0);
        }
        if self.unknown.len() > MAX_UNKNOWN_STORES {
            self.unknown.pop_front();
        }
        debug_assert!(self.unknown.len() <= MAX_UNKNOWN_STORES);
        debug_assert!(self.unknown.iter().all(|store| !self.known.contains(store)));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::Notify;

    use super::*;

    #[derive(Clone, Default)]
    struct List {
        asked: Arc<AtomicUsize>,
        stores: Arc<Mutex<Vec<u64>>>,
        responded: Arc<Notify>,
    }

    impl StoreList for List {
        fn stores(&self) -> BoxFuture<'static, Result<Vec<Store>, ClientError>> {
            self.asked.fetch_add(1, Ordering::SeqCst);
            let ids = self.stores.lock().clone();
            let responded = self.responded.clone();
            Box::pin(async move {
                responded.notify_one();
                Ok(ids.into_iter().map(|id| Store { id, ..Store::default() }).collect())
            })
        }
    }

    #[tokio::test]
    async fn a_burst_of_unknown_stores_asks_placement_once_and_a_new_store_is_found() {
        let list = List::default();
        list.stores.lock().push(1);
        let known = KnownStores::of(list.clone());
        list.responded.notified().await;
        while !known.check_known(StoreId(1)) {
            tokio::task::yield_now().await;
        }
        for id in 1_000..100_000 {
            assert!(!known.check_known(StoreId(id)));
        }
        let asked = list.asked.load(Ordering::SeqCst);
        assert!(asked <= 2, "a burst of unknown stores asked placement {asked} times");
        assert_eq!(known.inner.lock().known.len(), 1, "unknown stores were cached");
        list.stores.lock().push(2);
        // The store's messages come again and again.
        while !known.check_known(StoreId(2)) {
            tokio::task::yield_now().await;
        }
        assert!(known.check_known(StoreId(1)));
    }

    #[tokio::test]
    async fn a_store_is_confirmed_unknown_only_after_a_query_to_placement() {
        let (list, store) = (List::default(), StoreId(7));
        let known = KnownStores::of(list.clone());
        list.responded.notified().await;
        assert!(!known.check_known(store) && !known.is_confirmed_unknown(store), "it may be new");
        while !known.is_confirmed_unknown(store) {
            assert!(!known.check_known(store));
            tokio::task::yield_now().await;
        }
        list.stores.lock().push(store.0);
        while !known.check_known(store) {
            tokio::task::yield_now().await;
        }
        assert!(!known.is_confirmed_unknown(store));
    }
}
