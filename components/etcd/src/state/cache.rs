//! The cache of current versions, and of the absence of keys.
//!
//! Commits write through the cache, so an entry is never stale. It has two generations. When the
//! young one is full, the whole old one is evicted. Entries that were used in the meantime have
//! moved to the young one.

use std::collections::HashMap;

use bytes::Bytes;

use crate::log::pair_bytes;
use crate::proto::mvccpb::KeyValue;

/// The memory of an entry in the hash table.
const ENTRY_OVERHEAD_BYTES: usize = 128;

pub type Generation = HashMap<Bytes, Option<KeyValue>>;

/// The time of a cache miss, which is needed to fill in its key later.
#[derive(Clone, Copy, Debug)]
pub struct Miss(u64);

pub struct Cache {
    young: Generation,
    old: Generation,
    young_bytes: usize,
    max_bytes: usize,
    evictions: u64,
    /// The evicted generation. Freeing it takes too long to do under the lock, so the sequencer
    /// takes it out and frees it.
    pub evicted: Option<Generation>,
}

impl Cache {
    pub fn new(max_bytes: usize) -> Cache {
        let (young, old) = Default::default();
        Cache { young, old, young_bytes: 0, max_bytes, evictions: 0, evicted: None }
    }

    pub fn get(&mut self, key: &[u8]) -> Result<Option<KeyValue>, Miss> {
        if let Some(pair) = self.young.get(key) {
            return Ok(pair.clone());
        }
        let (key, pair) = self.old.remove_entry(key).ok_or(Miss(self.evictions))?;
        self.write(key, pair.clone());
        Ok(pair)
    }

    pub fn write(&mut self, key: Bytes, pair: Option<KeyValue>) {
        let key_bytes = key.len();
        let bytes = |pair: &Option<KeyValue>| {
            key_bytes + pair.as_ref().map_or(0, pair_bytes) + ENTRY_OVERHEAD_BYTES
        };
        self.young_bytes += bytes(&pair);
        self.young_bytes -= self.young.insert(key, pair).as_ref().map_or(0, bytes);
        if self.young_bytes > self.max_bytes / 2 {
            self.evicted = Some(std::mem::replace(&mut self.old, std::mem::take(&mut self.young)));
            self.young_bytes = 0;
            self.evictions += 1;
        }
    }

    /// Caches what the stores had for a key at the time of a miss, unless it may have changed
    /// since. A later commit would have left an entry, which survives one eviction.
    pub fn fill(&mut self, miss: Miss, key: &[u8], pair: Option<KeyValue>) {
        let is_known = self.young.contains_key(key) || self.old.contains_key(key);
        if !is_known && self.evictions <= miss.0 + 1 {
            self.write(Bytes::copy_from_slice(key), pair);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(version: i64) -> Option<KeyValue> {
        Some(KeyValue { version, ..KeyValue::default() })
    }

    #[test]
    fn a_slow_read_never_replaces_a_later_write_however_much_was_evicted() {
        for others in 0..40 {
            let mut cache = Cache::new(4_000);
            let miss = cache.get(b"key").unwrap_err();
            cache.write("key".into(), version(2));
            (0..others).for_each(|other| cache.write(format!("{other}").into(), version(1)));
            cache.fill(miss, b"key", version(1));
            assert_ne!(cache.get(b"key").ok(), Some(version(1)), "after {others} other writes");
            assert!(cache.young.len() + cache.old.len() <= 14);
        }
    }
}
