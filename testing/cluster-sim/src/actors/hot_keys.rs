//! Many reads of few keys, which make one region hot.
//!
//! A region with most of its store's requests is cut where they divide. Where they do not, it is left
//! alone: see `raftstore/src/load.rs`. The keys of crowds have no values, and come before those of all
//! other clients, in a region of their own. They are read at the store that leads it, without a way
//! through the network: what matters is that this store counts them.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::Region;
use esker_raftstore::{RequestContext, StoreHandle};

use super::Client;

/// The first key behind those of crowds.
const END: &[u8] = b"k";
/// Keys that are read at once: some hundreds in a second.
const READS: u32 = 24;
/// Keys over which a crowd spreads.
const KEYS: u32 = 32;

/// What a crowd reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crowd {
    /// Some keys, each as often as the others.
    Spread,
    /// One key.
    OneKey,
    /// Each key once, in their order.
    MovingOn,
}

impl Crowd {
    /// What the keys of such a crowd begin with.
    fn prefix(self) -> &'static str {
        match self {
            Crowd::Spread => "h/",
            Crowd::OneKey => "g/",
            Crowd::MovingOn => "f/",
        }
    }

    fn key(self, number: u32) -> String {
        let number = match self {
            Crowd::Spread => number % KEYS,
            Crowd::OneKey => 0,
            Crowd::MovingOn => number,
        };
        format!("{}{number:08}", self.prefix())
    }

    /// Whether a region may be cut at this key because of its load. No part may have all of it, or all
    /// that is to come.
    pub fn may_be_cut_at(key: &[u8]) -> bool {
        let belongs_to = |crowd: Crowd| key.starts_with(crowd.prefix().as_bytes());
        !belongs_to(Crowd::OneKey) && !belongs_to(Crowd::MovingOn)
    }

    /// Whether a region that begins at this key was cut because of its load.
    pub fn was_cut_at(key: &[u8]) -> bool {
        key.starts_with(Crowd::Spread.prefix().as_bytes())
    }
}

impl Client<'_> {
    /// Reads some keys. First of all their region is cut off from the others.
    pub(super) async fn gather(&mut self, crowd: Crowd) {
        if !self.is_apart {
            let cut = self.client.split_region(vec![Bytes::from_static(END)]).await;
            self.is_apart = cut.is_ok();
            return;
        }
        let doors: Vec<_> = self.work.around.doors.lock().values().cloned().collect();
        let stores: Vec<(StoreHandle, Vec<Arc<Region>>)> = doors
            .iter()
            .filter_map(|door| Some(door.get()?.store().clone()))
            .map(|store| {
                let regions = store.delegates().descriptors();
                (store, regions)
            })
            .collect();
        for _ in 0..READS {
            self.drawn += 1;
            let key = crowd.key(self.drawn);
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
    fn a_region_may_be_cut_where_a_crowd_spreads_and_nowhere_else() {
        for crowd in [Crowd::Spread, Crowd::OneKey, Crowd::MovingOn] {
            let (first, later) = (crowd.key(1), crowd.key(2));
            assert!(later.as_bytes() < END);
            assert_eq!(first == later, crowd == Crowd::OneKey);
            assert_eq!(Crowd::may_be_cut_at(later.as_bytes()), crowd == Crowd::Spread);
            assert_eq!(Crowd::was_cut_at(later.as_bytes()), crowd == Crowd::Spread);
        }
        assert!(Crowd::may_be_cut_at(b"k03/00") && !Crowd::was_cut_at(b"k03/00"));
    }
}
