//! The registry of raw writes in flight, between their check for a transactional value and their
//! outcome.
//!
//! A raw write and a transaction each check the data for a value of the other kind, and neither check sees a write
//! that is not applied yet. So they exclude each other on a key, as the readers and the writer of a lock do:
//!
//! - A raw write registers here, and then checks the key's latch. If that is held, it waits for the latch.
//! - A command that takes locks holds the latch, and then waits until no raw write of the key is registered.
//!
//! Each announces itself before it checks, so at least one sees the other. Raw writes do not wait
//! for each other.
//!
//! A registration travels with the proposal, so it outlives a cancelled request. Of a batch, only
//! the keys that `key_mode` looks up are registered: the first 16.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::latches::hash;

const SHARDS: usize = 32;

#[derive(Default)]
struct InFlight {
    writes: usize,
    /// Dropped with the last write. Only the holder of the key's latch waits.
    waiter: Option<oneshot::Sender<()>>,
}

/// By the hash of the key as clients know it. Bounded by the requests that a store admits.
#[derive(Default)]
pub(super) struct RawWrites([Mutex<HashMap<u64, InFlight>>; SHARDS]);

/// A registered raw write. Dropping it ends the registration.
pub(crate) struct RawWrite {
    registry: Arc<RawWrites>,
    hashes: Vec<u64>,
}

impl RawWrites {
    fn shard(&self, hash: u64) -> &Mutex<HashMap<u64, InFlight>> {
        &self.0[hash as usize % SHARDS]
    }

    pub fn register<'k>(self: &Arc<Self>, keys: impl Iterator<Item = &'k Bytes>) -> RawWrite {
        let hashes: Vec<u64> = keys.map(|key| hash(key)).collect();
        for hash in &hashes {
            self.shard(*hash).lock().entry(*hash).or_default().writes += 1;
        }
        RawWrite { registry: Arc::clone(self), hashes }
    }

    /// Completes when the registered writes of a key have ended; `None` if there are none. The caller holds the
    /// key's latch.
    pub fn drained(&self, key: &[u8]) -> Option<oneshot::Receiver<()>> {
        let hash = hash(key);
        let mut shard = self.shard(hash).lock();
        let in_flight = shard.get_mut(&hash)?;
        let (waiter, drained) = oneshot::channel();
        in_flight.waiter = Some(waiter);
        Some(drained)
    }
}

impl Drop for RawWrite {
    fn drop(&mut self) {
        for hash in &self.hashes {
            let mut shard = self.registry.shard(*hash).lock();
            let Entry::Occupied(mut key) = shard.entry(*hash) else {
                unreachable!("a registered raw write is in its shard")
            };
            key.get_mut().writes -= 1;
            if key.get().writes == 0 {
                key.remove();
            }
        }
    }
}
