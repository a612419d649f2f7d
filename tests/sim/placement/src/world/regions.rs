//! The regions of the simulated cluster, by their ids.

use esker_model::RegionId;

use crate::region::Region;

/// Ids are allocated sequentially, so they index a list. A lookup in a tree of a million regions
/// would cost as much as placement's own handling of the heartbeat.
#[derive(Debug, Default)]
pub struct Regions {
    /// Most ids belong to replicas, and their slots are empty.
    by_id: Vec<Option<Box<Region>>>,
    count: usize,
}

impl Regions {
    pub fn get(&self, id: RegionId) -> Option<&Region> {
        self.by_id.get(id.0 as usize)?.as_deref()
    }

    pub fn get_mut(&mut self, id: RegionId) -> Option<&mut Region> {
        self.by_id.get_mut(id.0 as usize)?.as_deref_mut()
    }

    pub fn insert(&mut self, region: Region) {
        let at = region.descriptor.id.0 as usize;
        self.by_id.resize_with(self.by_id.len().max(at + 1), || None);
        self.count += usize::from(self.by_id[at].replace(Box::new(region)).is_none());
    }

    pub fn remove(&mut self, id: RegionId) -> Option<Region> {
        let region = self.by_id.get_mut(id.0 as usize)?.take()?;
        self.count -= 1;
        Some(*region)
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// The regions in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Region> {
        self.by_id.iter().filter_map(Option::as_deref)
    }

    /// The regions in the order of their ids.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Region> {
        self.by_id.iter_mut().filter_map(Option::as_deref_mut)
    }
}
