//! Prefetching of the regions that a worker or an apply worker is about to visit: see
//! `esker_raft::prefetch`.

use esker_model::RegionId;
use esker_raft::prefetch::{Prefetch, prefetch_all};

/// The minimum number of regions at which a thread prefetches. Fewer regions stay in the CPU caches
/// anyway.
const MIN_REGIONS: usize = 16;
/// The maximum number of regions to prefetch. More would evict the first ones from the caches.
pub const MAX_PREFETCHED_VISITS: usize = 256;

/// Prefetches what `find` returns for the first of the `visits`, on a thread that has `regions` regions.
pub fn prefetch_regions<T: Prefetch>(
    regions: usize,
    visits: impl Iterator<Item = RegionId>,
    find: impl FnMut(&RegionId) -> T,
) {
    if regions < MIN_REGIONS {
        return;
    }
    let mut visits: Vec<_> = visits.take(MAX_PREFETCHED_VISITS).collect();
    visits.sort_unstable();
    visits.dedup();
    // Do all lookups in one tight loop, so that their cache misses overlap too.
    let found: Vec<_> = visits.iter().map(find).collect();
    prefetch_all(&found);
}
