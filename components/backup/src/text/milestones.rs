//! The progress of a scan. Its size is not known in advance, so it is counted in regions.

use std::collections::VecDeque;

use bytes::Bytes;
use esker_client::PlacementClient;
use esker_model::KeyRange;

use super::scope::Scope;
use crate::Progress;

/// The regions that placement is asked for at once.
const MAX_REGIONS_PER_CALL: u32 = 1_024;

/// A scan of more regions shows no time left.
const MAX_REGIONS: usize = 131_072;

/// The bytes that are kept of a region boundary. Its beginning is exact enough for progress.
const MAX_BOUNDARY_BYTES: usize = 64;

pub(super) struct Milestones {
    scope: Scope,
    /// The ends of the regions that the scan has not passed.
    ends: VecDeque<Bytes>,
    progress: Progress,
}

impl Milestones {
    /// Begins a step that scans the prefixed `bounds`.
    pub async fn begin(
        step: &'static str,
        placement: &PlacementClient,
        scope: Scope,
        bounds: (Bytes, Bytes),
        progress: &Progress,
    ) -> Self {
        let end = (!bounds.1.is_empty()).then(|| scope.routing_key(bounds.1));
        let ends = region_ends(placement, scope.routing_key(bounds.0), end).await;
        progress.begin(step, ends.as_ref().map(|ends| ends.len() as u64));
        Milestones { scope, ends: ends.unwrap_or_default(), progress: progress.clone() }
    }

    /// Counts the regions before a client's key as done.
    pub fn reach(&mut self, key: &Bytes) {
        let key = self.scope.routing_key(self.scope.prefixed(key.clone()));
        while self.ends.front().is_some_and(|end| *end <= key) {
            self.ends.pop_front();
            self.progress.advance(1);
        }
    }
}

async fn region_ends(
    placement: &PlacementClient,
    mut start: Bytes,
    end: Option<Bytes>,
) -> Option<VecDeque<Bytes>> {
    let mut ends = VecDeque::new();
    while ends.len() <= MAX_REGIONS {
        let Ok(range) = KeyRange::new(start, end.clone()) else { return Some(ends) };
        let regions = placement.calls().scan_regions(&range, MAX_REGIONS_PER_CALL).await.ok()?;
        for end in regions.iter().filter_map(|found| found.region.range.end()) {
            ends.push_back(Bytes::copy_from_slice(&end[..end.len().min(MAX_BOUNDARY_BYTES)]));
        }
        let Some(next) = regions.last()?.region.range.end() else { return Some(ends) };
        start = next.clone();
    }
    None
}
