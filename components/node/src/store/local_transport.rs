//! The local transport between stores of one cluster in one process. Raft messages flow through it
//! as function calls.

use std::sync::Arc;

use esker_model::StoreId;
use esker_raftstore::StoreHandle;
use parking_lot::RwLock;

/// The stores that run in this process and know each other. Clones share the list. A process with a
/// single store has an empty one.
#[derive(Clone, Debug, Default)]
pub struct LocalTransport(Arc<RwLock<Vec<LocalStore>>>);

#[derive(Debug)]
struct LocalStore {
    /// Stores exchange messages only within a cluster, or within a group of placement members.
    cluster: u64,
    handle: Arc<StoreHandle>,
}

/// A store's attachment to the local transport, which ends when this is dropped.
#[derive(Debug)]
pub struct Attachment {
    local_transport: LocalTransport,
    cluster: u64,
    store: StoreId,
}

impl LocalStore {
    fn is(&self, cluster: u64, store: StoreId) -> bool {
        self.cluster == cluster && self.handle.store_id() == store
    }
}

impl LocalTransport {
    /// Attaches a store. From now on, the other stores in this process deliver messages to it
    /// directly.
    pub fn add(&self, cluster: u64, handle: StoreHandle) -> Attachment {
        let store = handle.store_id();
        self.0.write().push(LocalStore { cluster, handle: Arc::new(handle) });
        Attachment { local_transport: self.clone(), cluster, store }
    }

    /// Whether the store is attached.
    pub fn has(&self, cluster: u64, store: StoreId) -> bool {
        self.0.read().iter().any(|one| one.is(cluster, store))
    }

    /// Returns the store if it is attached. The caller delivers without holding the lock, because
    /// the store may respond at once through this transport.
    pub fn find(&self, cluster: u64, store: StoreId) -> Option<Arc<StoreHandle>> {
        self.0.read().iter().find(|one| one.is(cluster, store)).map(|one| one.handle.clone())
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.local_transport.0.write().retain(|one| !one.is(self.cluster, self.store));
    }
}
