//! The hot-key client, whose many reads of few keys make one region hot.
//!
//! A region with most of its store's requests is split where they divide. Where they do not, it is left
//! alone: see `raftstore/src/split/load.rs`. The hot keys have no values, and come before those of all
//! other clients, in a region of their own. They are read at the store that leads it, without a way
//! through the network: what matters is that this store counts them.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::Region;
use esker_raftstore::{RequestContext, StoreHandle};

use super::Client;

/// The first key after the hot keys.
const END: &[u8] = b"k";
/// Keys that are read at once: some hundreds in a second.
const READS: u32 = 24;
/// Keys over which the spread pattern reads.
const KEYS: u32 = 32;

/// The access pattern of a hot-key client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HotKeys {
    /// Some keys, each as often as the others.
    Spread,
    /// One key.
    OneKey,
    /// Each key once, in their order.
    MovingOn,
}

impl HotKeys {
    /// What the keys of this pattern begin with.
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

    /// Whether a region may be split at this key because of its load. No part may have all of it, or all
    /// that is to come.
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
    /// Reads some keys. First of all their region is split off from the others.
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
                // Nobody leads the region now.
                return;
            }
        }
    }
}

/// Reads a key where its region is led, and returns whether that is here.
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
