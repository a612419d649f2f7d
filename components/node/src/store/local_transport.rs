//! The local transport between stores of one cluster in one process. Raft messages flow through it
//! as function calls.

use std::sync::Arc;

use esker_model::StoreId;
use esker_raftstore::StoreHandle;
use esker_rpc::channel::Faults;
use parking_lot::RwLock;

/// The stores that run in this process and know each other. Clones share the list. A process with a
/// single store has an empty one.
#[derive(Clone, Debug, Default)]
pub struct LocalTransport {
    stores: Arc<RwLock<Vec<LocalStore>>>,
    /// The faults of the node that uses this clone, in a test cluster.
    pub faults: Option<Faults>,
}

#[derive(Debug)]
struct LocalStore {
    /// Stores exchange messages only within a cluster, or within a group of placement members.
    cluster: u64,
    handle: Arc<StoreHandle>,
    /// The address of its node, by which partitions name it.
    address: String,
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
        let address = self.faults.as_ref().and_then(Faults::address).unwrap_or_default().to_owned();
        self.stores.write().push(LocalStore { cluster, handle: Arc::new(handle), address });
        Attachment { local_transport: self.clone(), cluster, store }
    }

    /// Whether the store is attached.
    pub fn has(&self, cluster: u64, store: StoreId) -> bool {
        self.stores.read().iter().any(|one| one.is(cluster, store))
    }

    /// Returns the store if it is attached and reachable. The caller delivers without holding the lock,
    /// because the store may respond at once through this transport.
    pub fn find(&self, cluster: u64, store: StoreId) -> Option<Arc<StoreHandle>> {
        let stores = self.stores.read();
        let found = stores.iter().find(|one| one.is(cluster, store))?;
        let is_reachable = self.faults.as_ref().is_none_or(|it| it.reaches(&found.address));
        is_reachable.then(|| found.handle.clone())
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.local_transport.stores.write().retain(|one| !one.is(self.cluster, self.store));
    }
}
