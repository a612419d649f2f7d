//! Range conflicts: region heartbeats that contradict the map, because two leaders claim the same keys.
//!
//! The map never shows a key in two regions. It keeps what it knows, and refuses the other report.
//! That is correct for a late report. But if a leader keeps repeating it, something is wrong with
//! one of the stores, and a user should be told.

use std::collections::BTreeMap;

use esker_model::{KeyRange, RegionId, RegionReport, StoreId, Time};

use super::CLAIM_MS;

/// The maximum number of conflicts that are tracked.
const MAX_CONFLICTS: usize = 256;
/// A refused report counts as a conflict once it is refused again this much later.
const REPEATED_AFTER_MS: u64 = 5_000;

/// A region whose reports contradict another known region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub region: RegionId,
    /// The store that claims to lead it.
    pub store: StoreId,
    /// The keys that it claims.
    pub range: KeyRange,
    /// The region that placement knows to hold some of these keys.
    pub known: RegionId,
    since: Time,
    heard: Time,
}

/// All conflicts, keyed by the refused region.
#[derive(Debug, Default)]
pub(super) struct Conflicts(BTreeMap<RegionId, Conflict>);

impl Conflicts {
    /// Records that a report was refused because it contradicts the region `known`.
    pub fn refused(&mut self, report: &RegionReport, known: RegionId, now: Time) {
        let region = report.region.id;
        let before = self.0.get(&region).filter(|before| before.is_recent(now));
        let since = before.map_or(now, |before| before.since);
        if self.0.len() >= MAX_CONFLICTS && !self.0.contains_key(&region) {
            self.0.retain(|_, conflict| conflict.is_recent(now));
            if self.0.len() >= MAX_CONFLICTS {
                return;
            }
        }
        let (store, range) = (report.leader.store, report.region.range.clone());
        self.0.insert(region, Conflict { region, store, range, known, since, heard: now });
    }

    /// Clears a region's conflict, because one of its reports was accepted.
    pub fn settled(&mut self, region: RegionId) {
        self.0.remove(&region);
    }

    /// The conflicts that persist.
    pub fn iter(&self, now: Time) -> impl Iterator<Item = &Conflict> {
        self.0.values().filter(move |conflict| {
            let lasted = conflict.heard.millis_since(conflict.since);
            conflict.is_recent(now) && lasted >= REPEATED_AFTER_MS
        })
    }
}

impl Conflict {
    fn is_recent(&self, now: Time) -> bool {
        now.millis_since(self.heard) < CLAIM_MS
    }
}
