//! A set of regions that is filled during a turn and then visited once, in the order of their ids.

use esker_model::RegionId;

/// A list that is sorted when it is read. Its memory is reused between turns.
#[derive(Debug, Default)]
pub struct Touched(Vec<RegionId>);

impl Touched {
    pub fn insert(&mut self, region: RegionId) {
        if self.0.last() == Some(&region) {
            return;
        }
        if self.0.len() == self.0.capacity() {
            // Deduplicate before growing, so that the list's size follows the number of regions,
            // not of insertions.
            self.sorted();
            self.0.reserve(self.0.len());
        }
        self.0.push(region);
    }

    /// Moves all regions of `other` here.
    pub fn append(&mut self, other: &mut Touched) {
        self.0.append(&mut other.0);
    }

    /// Each region once, in ascending order.
    pub fn sorted(&mut self) -> &[RegionId] {
        self.0.sort_unstable();
        self.0.dedup();
        &self.0
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}
