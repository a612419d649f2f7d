//! The hot-key client, whose many reads of few keys make one region hot.
//!
//! A region that gets most of its store's requests is split at a key that divides the load. If no
//! key divides it, the region is left alone: see `raftstore/src/split/load.rs`. The hot keys have
//! no values, and sort before all other keys, in a region of their own. The client reads them
//! directly from the leader's store, bypassing the network, because the store only needs to count
//! the reads.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::Region;
use esker_raftstore::{RequestContext, StoreHandle};

use super::Client;

/// The first key after the hot keys.
const END: &[u8] = b"k";
/// Reads in one turn, which comes to a few hundred each second.
const READS: u32 = 24;
/// The number of keys in the spread pattern.
const KEYS: u32 = 32;

/// The access pattern of a hot-key client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HotKeys {
    /// Reads a fixed set of keys, all equally often.
    Spread,
    /// Reads a single key.
    OneKey,
    /// Reads ascending keys, each of them once.
    MovingOn,
}

impl HotKeys {
    /// The prefix of this pattern's keys.
    fn prefix(self) -> &'static str {
        match self {
            HotKeys::Spread => "h/",
            HotKeys::OneKey => "g/",
            HotKeys::MovingOn => "f/",
        }
    }

    fn key(self, number: u32) -> String {
        let number = match self {
            HotKeys::Spread => number % KEYS,
            HotKeys::OneKey => 0,
            HotKeys::MovingOn => number,
        };
        format!("{}{number:08}", self.prefix())
    }

    /// Whether load may split a region at this key. A split is useless if one half would get all of
    /// the present load, or all of the future load.
    pub fn may_split_at(key: &[u8]) -> bool {
        let belongs_to = |hot_keys: HotKeys| key.starts_with(hot_keys.prefix().as_bytes());
        !belongs_to(HotKeys::OneKey) && !belongs_to(HotKeys::MovingOn)
    }

    /// Whether a region that begins at this key was split because of its load.
    pub fn was_split_at(key: &[u8]) -> bool {
        key.starts_with(HotKeys::Spread.prefix().as_bytes())
    }
}

impl Client<'_> {
    /// Reads a batch of hot keys. The first call splits their region off instead.
    pub(super) async fn read_hot_keys(&mut self, hot_keys: HotKeys) {
        if !self.has_own_region {
            let split = self.client.split_region(vec![Bytes::from_static(END)]).await;
            self.has_own_region = split.is_ok();
            return;
        }
        let store_slots: Vec<_> = self.work.env.store_slots.lock().values().cloned().collect();
        let stores: Vec<(StoreHandle, Vec<Arc<Region>>)> = store_slots
            .iter()
            .filter_map(|store_slot| Some(store_slot.get()?.store().clone()))
            .map(|store| {
                let regions = store.delegates().descriptors();
                (store, regions)
            })
            .collect();
        for _ in 0..READS {
            self.drawn += 1;
            let key = hot_keys.key(self.drawn);
            if !stores.iter().any(|(store, regions)| reads(store, regions, key.as_bytes())) {
                // The region has no leader at the moment.
                return;
            }
        }
    }
}

/// Reads a key if this store leads its region. Returns whether it does.
fn reads(store: &StoreHandle, regions: &[Arc<Region>], key: &[u8]) -> bool {
    let Some(region) = regions.iter().find(|region| region.contains(key)) else { return false };
    let context = RequestContext { epoch: region.epoch, ..RequestContext::default() };
    store.lease_get(region.id, &context, Cf::Default, key).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_spread_load_may_split_a_region() {
        for hot_keys in [HotKeys::Spread, HotKeys::OneKey, HotKeys::MovingOn] {
            let (first, later) = (hot_keys.key(1), hot_keys.key(2));
            assert!(later.as_bytes() < END);
            assert_eq!(first == later, hot_keys == HotKeys::OneKey);
            assert_eq!(HotKeys::may_split_at(later.as_bytes()), hot_keys == HotKeys::Spread);
            assert_eq!(HotKeys::was_split_at(later.as_bytes()), hot_keys == HotKeys::Spread);
        }
        assert!(HotKeys::may_split_at(b"k03/00") && !HotKeys::was_split_at(b"k03/00"));
    }
}
