//! The peers of one worker, keyed by region.
//!
//! Each peer is boxed. A hash table that has just grown is half empty, and a peer takes more than a
//! kilobyte, so with thousands of regions the empty slots would take as much memory as the peers.

use esker_model::RegionId;

use crate::peer::Peer;
use crate::store::id_hash::IdMap;
use crate::store::prefetch::prefetch_regions;

pub(crate) struct Peers {
    peers: IdMap<RegionId, Box<Peer>>,
    /// The last generation that was assigned.
    generation: u64,
}

impl Peers {
    /// An empty set for the worker with this index.
    pub fn new(worker: usize) -> Self {
        Peers { peers: IdMap::default(), generation: worker as u64 }
    }

    /// A generation for a new peer. Each of the store's `workers` uses a disjoint sequence, because
    /// a peer keeps its generation when it moves to another worker.
    pub fn next_generation(&mut self, workers: usize) -> u64 {
        self.generation += workers as u64;
        self.generation
    }

    pub fn get(&self, region: &RegionId) -> Option<&Peer> {
        self.peers.get(region).map(|peer| &**peer)
    }

    pub fn get_mut(&mut self, region: &RegionId) -> Option<&mut Peer> {
        self.peers.get_mut(region).map(|peer| &mut **peer)
    }

    /// Prefetches the peers of these regions.
    pub fn prefetch(&self, regions: impl Iterator<Item = RegionId>) {
        prefetch_regions(self.peers.len(), regions, |region| self.get(region));
    }

    pub fn contains_key(&self, region: &RegionId) -> bool {
        self.peers.contains_key(region)
    }

    /// Returns the region's former peer.
    pub fn insert(&mut self, region: RegionId, peer: Box<Peer>) -> Option<Box<Peer>> {
        self.peers.insert(region, peer)
    }

    pub fn remove(&mut self, region: &RegionId) -> Option<Box<Peer>> {
        self.peers.remove(region)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&RegionId, &Peer)> {
        self.peers.iter().map(|(region, peer)| (region, &**peer))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&RegionId, &mut Peer)> {
        self.peers.iter_mut().map(|(region, peer)| (region, &mut **peer))
    }

    pub fn values(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values().map(|peer| &**peer)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.peers.values_mut().map(|peer| &mut **peer)
    }
}
