//! The registry of raw writes in flight, between their check for a transactional value and their
//! outcome.
//!
//! A raw write and a transaction each check the data for a value of the other kind, and neither
//! check sees a write that is not applied yet. So they exclude each other on a key, like the
//! readers and the writer of a read-write lock:
//!
//! - A raw write registers here, and then checks the key's latch. If that is held, it waits for the latch.
//! - A command that takes locks holds the latch, and then waits until no raw write of the key is registered.
//!
//! Each announces itself before it checks, so at least one sees the other. Raw writes do not wait
//! for each other.
//!
//! Until a store sees its first transaction, a raw write only increments a counter in the slot of
//! its key's hash, and then checks that the store is still unused. A command marks the store as
//! used, and then waits for that slot too. Keys share slots, but no later write enters one, so the
//! wait ends.
//!
//! A registration travels with the proposal, so it outlives a cancelled request. Of a batch, only
//! the keys that `key_mode` looks up are registered: the first 16.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use bytes::Bytes;
use fnv::FnvHasher;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::latches::hash;

const SHARDS: usize = 32;

const EARLY_SLOTS: usize = 1 << 12;

/// The number of keys of a raw request that are checked. A client that confuses the key modes does
/// so for all its keys.
pub(crate) const MAX_KEYS_LOOKED_UP: usize = 16;

#[derive(Default)]
struct InFlight {
    writes: usize,
    /// Dropped when the last write ends. Only the holder of the key's latch can be waiting.
    waiter: Option<oneshot::Sender<()>>,
}

/// The writes in flight, keyed by the hash of the client's key. Their number is bounded by the
/// requests that a store admits.
pub(super) struct RawWrites {
    shards: [Mutex<HashMap<u64, InFlight>>; SHARDS],
    /// The writes that began before the store's first transaction.
    early: Box<[AtomicU32]>,
}

impl Default for RawWrites {
    fn default() -> Self {
        let early = (0..EARLY_SLOTS).map(|_| AtomicU32::new(0)).collect();
        RawWrites { shards: Default::default(), early }
    }
}

/// A registered raw write. Dropping it ends the registration.
pub(crate) struct RawWrite {
    registry: Arc<RawWrites>,
    hashes: Vec<u64>,
    /// The slots of an early write, which has no hashes. The first `slot_count` are in use.
    slots: [u16; MAX_KEYS_LOOKED_UP],
    slot_count: usize,
}

fn early_slot(key: &[u8]) -> u16 {
    let mut hasher = FnvHasher::default();
    hasher.write(key);
    (hasher.finish() % EARLY_SLOTS as u64) as u16
}

impl RawWrites {
    fn shard(&self, hash: u64) -> &Mutex<HashMap<u64, InFlight>> {
        &self.shards[hash as usize % SHARDS]
    }

    pub fn register<'k>(self: &Arc<Self>, keys: impl Iterator<Item = &'k Bytes>) -> RawWrite {
        let hashes: Vec<u64> = keys.map(|key| hash(key)).collect();
        for hash in &hashes {
            self.shard(*hash).lock().entry(*hash).or_default().writes += 1;
        }
        RawWrite { registry: Arc::clone(self), hashes, slots: Default::default(), slot_count: 0 }
    }

    /// Registers a write on a store that has seen no transaction. The caller must check afterwards
    /// that this is still so.
    pub fn register_early<'k>(self: &Arc<Self>, keys: impl Iterator<Item = &'k Bytes>) -> RawWrite {
        let mut write = self.register(std::iter::empty());
        for (slot, key) in write.slots.iter_mut().zip(keys) {
            *slot = early_slot(key);
            write.slot_count += 1;
            self.early[usize::from(*slot)].fetch_add(1, SeqCst);
        }
        write
    }

    /// Whether an early write of this key may be in flight. The caller has marked the store as used.
    pub fn has_early(&self, key: &[u8]) -> bool {
        self.early[usize::from(early_slot(key))].load(SeqCst) > 0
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
        for &slot in &self.slots[..self.slot_count] {
            self.registry.early[usize::from(slot)].fetch_sub(1, SeqCst);
        }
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
