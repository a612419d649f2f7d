//! Which stores the cluster has, in a form that a worker can read in the middle of its turn.
//!
//! The answer comes from a list that placement returned. A store that is not in the list is looked
//! for in the background, and refused until it is found. It will send its messages again. However
//! many unknown stores send messages, placement is asked for its list at most once in
//! [`ASK_EVERY`], and of these stores only the last few are remembered for which it was asked.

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

/// The shortest time between two questions to placement.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Stores that are remembered because placement does not know them.
const MAX_STRANGERS: usize = 16;

/// Where the list comes from.
pub trait StoreList: Send + Sync + 'static {
    /// All stores except those that have left for good.
    fn stores(&self) -> BoxFuture<'static, Result<Vec<Store>, ClientError>>;
}

impl StoreList for PlacementClient {
    fn stores(&self) -> BoxFuture<'static, Result<Vec<Store>, ClientError>> {
        let client = self.clone();
        Box::pin(async move { client.get_stores(true).await })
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
    /// When placement was last asked. While `asking`, it has not answered yet.
    asked: Option<Instant>,
    asking: bool,
    /// The last stores for which it was asked, and which it did not know.
    strangers: VecDeque<u64>,
}

impl KnownStores {
    /// Asks for the list at once. Must be called within a runtime.
    pub fn of(list: impl StoreList) -> Self {
        let stores =
            KnownStores { list: Arc::new(list), runtime: Handle::current(), inner: Arc::default() };
        stores.look(None);
        stores
    }

    /// Whether the store was in the list that placement returned last. Never blocks.
    pub fn knows(&self, store: StoreId) -> bool {
        let known = self.inner.lock().known.contains(&store.0);
        if !known {
            self.look(Some(store));
        }
        known
    }

    /// Whether placement was asked for this store since it spoke, and did not know it. Never blocks.
    pub fn is_confirmed_unknown(&self, store: StoreId) -> bool {
        self.inner.lock().strangers.contains(&store.0)
    }

    /// Asks for the list, because of a store that is not in it.
    fn look(&self, missing: Option<StoreId>) {
        {
            let mut inner = self.inner.lock();
            let recently = inner.asked.is_some_and(|asked| asked.elapsed() < ASK_EVERY);
            if inner.asking || recently {
                return;
            }
            (inner.asked, inner.asking) = (Some(Instant::now()), true);
        }
        let (answer, inner) = (self.list.stores(), self.inner.clone());
        self.runtime.spawn(async move {
            let answer = answer.await;
            let mut inner = inner.lock();
            debug_assert!(inner.asking, "one query is in flight at a time");
            inner.asking = false;
            match answer {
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
    /// Takes in the list that was asked for because of a store.
    fn learn(&mut self, stores: Vec<Store>, missing: Option<StoreId>) {
        self.known = stores.into_iter().map(|store| store.id).collect();
        let known = &self.known;
        self.strangers
            .retain(|stranger| !known.contains(stranger) && Some(StoreId(*stranger)) != missing);
        if let Some(stranger) = missing.filter(|missing| !known.contains(&missing.0)) {
            self.strangers.push_back(stranger.0);
        }
        if self.strangers.len() > MAX_STRANGERS {
            self.strangers.pop_front();
        }
        debug_assert!(self.strangers.len() <= MAX_STRANGERS);
        debug_assert!(self.strangers.iter().all(|store| !self.known.contains(store)));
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
        answered: Arc<Notify>,
    }

    impl StoreList for List {
        fn stores(&self) -> BoxFuture<'static, Result<Vec<Store>, ClientError>> {
            self.asked.fetch_add(1, Ordering::SeqCst);
            let ids = self.stores.lock().clone();
            let answered = self.answered.clone();
            Box::pin(async move {
                answered.notify_one();
                Ok(ids.into_iter().map(|id| Store { id, ..Store::default() }).collect())
            })
        }
    }

    #[tokio::test]
    async fn a_burst_of_strangers_asks_placement_once_and_a_new_store_is_found() {
        let list = List::default();
        list.stores.lock().push(1);
        let known = KnownStores::of(list.clone());
        list.answered.notified().await;
        while !known.knows(StoreId(1)) {
            tokio::task::yield_now().await;
        }
        for stranger in 1_000..100_000 {
            assert!(!known.knows(StoreId(stranger)));
        }
        let asked = list.asked.load(Ordering::SeqCst);
        assert!(asked <= 2, "a burst of strangers asked placement {asked} times");
        assert_eq!(known.inner.lock().known.len(), 1, "strangers were remembered");
        list.stores.lock().push(2);
        // The store's messages come again and again.
        while !known.knows(StoreId(2)) {
            tokio::task::yield_now().await;
        }
        assert!(known.knows(StoreId(1)));
    }

    #[tokio::test]
    async fn a_store_is_a_stranger_only_when_placement_was_asked_for_it_and_does_not_know_it() {
        let (list, store) = (List::default(), StoreId(7));
        let known = KnownStores::of(list.clone());
        list.answered.notified().await;
        assert!(!known.knows(store) && !known.is_confirmed_unknown(store), "it may be new");
        while !known.is_confirmed_unknown(store) {
            assert!(!known.knows(store));
            tokio::task::yield_now().await;
        }
        list.stores.lock().push(store.0);
        while !known.knows(store) {
            tokio::task::yield_now().await;
        }
        assert!(!known.is_confirmed_unknown(store));
    }
}
