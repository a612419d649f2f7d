//! The peers of one worker, by their regions.
//!
//! Each is in a box of its own. A table that has grown is half empty, and a peer takes more than a
//! kilobyte. With thousands of regions the empty places would take as much memory as the peers.

use std::collections::HashMap;

use esker_model::RegionId;

use crate::peer::Peer;

#[derive(Default)]
pub(crate) struct Peers(HashMap<RegionId, Box<Peer>>);

impl Peers {
    pub fn get(&self, region: &RegionId) -> Option<&Peer> {
        self.0.get(region).map(|peer| &**peer)
    }

    pub fn get_mut(&mut self, region: &RegionId) -> Option<&mut Peer> {
        self.0.get_mut(region).map(|peer| &mut **peer)
    }

    pub fn contains_key(&self, region: &RegionId) -> bool {
        self.0.contains_key(region)
    }

    /// Returns the region's former peer.
    pub fn insert(&mut self, region: RegionId, peer: Box<Peer>) -> Option<Box<Peer>> {
        self.0.insert(region, peer)
    }

    pub fn remove(&mut self, region: &RegionId) -> Option<Box<Peer>> {
        self.0.remove(region)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&RegionId, &Peer)> {
        self.0.iter().map(|(region, peer)| (region, &**peer))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&RegionId, &mut Peer)> {
        self.0.iter_mut().map(|(region, peer)| (region, &mut **peer))
    }

    pub fn values(&self) -> impl Iterator<Item = &Peer> {
        self.0.values().map(|peer| &**peer)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.0.values_mut().map(|peer| &mut **peer)
    }
}
