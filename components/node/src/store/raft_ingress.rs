//! Raft ingress. Messages and snapshots flow in from other stores, and out to the store that they
//! are for.
//!
//! A node may hold two stores: its data store, and the small store on which its placement member
//! keeps its state. Both use one port, and the store id distinguishes them.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{RegionId, StoreId};
use esker_raftstore::validation::{ValidationError, announced_range};
use esker_raftstore::{RunningStore, SnapshotReceiver, StoreHandle, StreamIngress};
use esker_rpc::proto::esker::{RaftMessage, SnapshotHead, SnapshotTail};
use esker_rpc::transport::{
    InboundStream, RaftHandler, RaftTransport, SnapshotBusy, SnapshotError, SnapshotSink,
    StreamHandler,
};
use parking_lot::RwLock;

struct Destination {
    cluster: u64,
    handle: StoreHandle,
    streams: StreamIngress,
    transport: RaftTransport,
    snapshots: PathBuf,
}

/// Routes incoming Raft traffic to the stores of this node.
#[derive(Default)]
pub struct RaftIngress {
    stores: RwLock<HashMap<u64, Arc<Destination>>>,
    received: AtomicU64,
    on_unknown_store: OnceLock<Box<dyn Fn(u64, StoreId) + Send + Sync>>,
}

impl RaftIngress {
    /// Accepts messages for this store from now on. `snapshots` is the folder for incoming
    /// snapshots, and `transport` is the store's outgoing transport.
    pub fn add(
        &self,
        cluster: u64,
        store: &RunningStore,
        transport: RaftTransport,
        snapshots: PathBuf,
    ) {
        let (handle, streams) = (store.handle().clone(), store.streams().clone());
        let id = handle.store_id().0;
        self.stores
            .write()
            .insert(id, Arc::new(Destination { cluster, handle, streams, transport, snapshots }));
    }

    /// Calls `observer` with the cluster and the store id of each incoming stream whose store is
    /// not on this node.
    pub fn observe_unknown_stores(&self, observer: impl Fn(u64, StoreId) + Send + Sync + 'static) {
        let _ = self.on_unknown_store.set(Box::new(observer));
    }

    /// Stops accepting messages for this store.
    pub fn remove(&self, store: u64) {
        self.stores.write().remove(&store);
    }

    /// Stops accepting messages.
    pub fn clear(&self) {
        self.stores.write().clear();
    }

    fn store(&self, id: u64) -> Option<Arc<Destination>> {
        self.stores.read().get(&id).cloned()
    }
}

impl RaftHandler for RaftIngress {
    fn cluster_id(&self, store: u64) -> Option<u64> {
        self.store(store).map(|local| local.cluster)
    }

    fn on_unknown_store(&self, cluster_id: u64, to_store: u64) {
        if let Some(observer) = self.on_unknown_store.get() {
            observer(cluster_id, StoreId(to_store));
        }
    }

    fn on_stream(&self, from_store: u64, to_store: u64) {
        if let Some(local) = self.store(to_store) {
            local.transport.on_store_connected(from_store);
        }
    }

    fn on_raft(&self, from_store: u64, to_store: u64, messages: Vec<RaftMessage>) {
        // Deliver outside the lock, because this validates every message.
        if let Some(local) = self.store(to_store) {
            local.handle.raft_messages_from(StoreId(from_store), messages);
        }
    }

    fn begin_snapshot(&self, head: SnapshotHead) -> Result<Box<dyn SnapshotSink>, SnapshotError> {
        let local = self
            .store(head.to_store)
            .ok_or_else(|| format!("store {} is not on this node", head.to_store))?;
        let message = head.message.ok_or("the snapshot names no region")?;
        let region = RegionId(message.region_id);
        if local.handle.overlaps_other_region(region, &announced_range(&message)?) {
            // Refuse now, so that the sender does not transfer the data in vain.
            return Err(
                format!("another region of store {} has part of its range", head.to_store).into()
            );
        }
        let number = self.received.fetch_add(1, Ordering::Relaxed);
        let stem = format!("{}-from-{}-{number}", message.region_id, head.from_store);
        let from = StoreId(head.from_store);
        let receiver = local.handle.receive_snapshot(from, &message, &local.snapshots, stem);
        let receiver = receiver.map_err(|fault| match fault {
            ValidationError::TooManySnapshots { .. } => {
                SnapshotError::from(SnapshotBusy(fault.to_string()))
            }
            fault => fault.into(),
        })?;
        Ok(Box::new(Incoming { local, message, receiver }))
    }
}

impl StreamHandler for RaftIngress {
    fn take_stream(&self, stream: InboundStream) {
        if let Some(local) = self.store(stream.hello().to_store) {
            local.streams.accept(stream);
        }
    }
}

/// One snapshot that is being received.
struct Incoming {
    local: Arc<Destination>,
    message: RaftMessage,
    receiver: SnapshotReceiver,
}

impl SnapshotSink for Incoming {
    fn block(&mut self, cf: u32, pairs: Bytes) -> Result<(), SnapshotError> {
        let cf = Cf::from_number(cf).ok_or_else(|| format!("unknown column family {cf}"))?;
        Ok(self.receiver.block(cf, pairs)?)
    }

    fn finish(self: Box<Self>, tail: SnapshotTail) -> Result<(), SnapshotError> {
        let files = self.receiver.finish()?;
        if files.pairs() != tail.pairs {
            let got = files.pairs();
            files.discard();
            return Err(format!("{got} pairs arrived of {}", tail.pairs).into());
        }
        let handle = &self.local.handle;
        handle.snapshot_received(self.message, files.clone()).map_err(|refused| {
            files.discard();
            refused.into()
        })
    }
}
