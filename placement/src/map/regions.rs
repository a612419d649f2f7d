//! The map from keys to regions, built from the reports of their leaders.
//!
//! Reports arrive late, twice and out of order, from deposed leaders and from before splits. Epochs
//! put them in order. A report is refused if its epoch is older than its region's known one, or if
//! a region with a newer version holds its range. An accepted report displaces every region that
//! its range overlaps. Displaced ranges, and ranges that were never reported, are gaps: their
//! region is unknown until its leader reports.
//!
//! A report may claim only keys that its region could have acquired: see [`may_follow`].
//!
//! - A new region can have part of another's range, through a split.
//! - Any other range that a region gains belonged to a region that was merged into it, and its
//!   leader names those regions.
//! - Only a region that is being merged changes its version while it keeps its range. This is
//!   checked because clients could not reach a region that is recorded with a false version.
//!
//! A report that is not repeated soon stops counting against others. A leader reports its region
//! every few seconds, so a region that has not been reported for [`CLAIM_MS`] yields to any report.
//! So a single false report does no lasting harm.
//!
//! The leader of an idle region sends the same report twice, and then nothing for minutes. So a
//! repeated report that declares the region quiescent stays valid for [`QUIESCENT_REPORT_TTL_MS`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::{
    Epoch, KeyRange, QUIESCENT_REPORT_TTL_MS, RegionId, RegionReport, StoreId, Time, Traffic,
    may_follow,
};
use thiserror::Error;

use super::conflicts::{Conflict, Conflicts};
use super::loads::{Loads, StoreLoad};

/// How long a report holds its range against others without being repeated: three times the
/// interval at which leaders repeat their reports.
pub const CLAIM_MS: u64 = 30_000;
/// A region counts as in use if this many keys were read and written between two of its reports,
/// which is about a hundred per second.
const IN_USE_KEYS: u64 = 1_000;

/// A report that is older than what the map knows.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "region {region} reports epoch {reported}, but region {known_region} is known with {known}"
)]
pub struct StaleReport {
    pub region: RegionId,
    pub reported: Epoch,
    pub known_region: RegionId,
    pub known: Epoch,
}

/// Why a report was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RefusedReport {
    /// The report is outdated. This is common, and the sender finds out by itself.
    #[error(transparent)]
    Stale(#[from] StaleReport),
    /// No known region could have become the reported one.
    #[error(
        "region {region} reports a range or an epoch ({reported}) that cannot have come out of \
         region {known_region}, which is known with {known}"
    )]
    Impossible { region: RegionId, reported: Epoch, known_region: RegionId, known: Epoch },
}

/// A part of a requested range that no known region covers.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("no region is known for the keys from {}", esker_common::text::display_key(from))]
pub struct Gap {
    pub from: Bytes,
}

/// A summary of a region's earlier reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct History {
    /// When the region was last reported.
    pub heard: Time,
    /// Since when it has been reported with its current version, and so with its current range.
    pub range_changed_at: Time,
    /// When it was last reported to be in use, or else when it was first reported.
    pub used: Time,
}

/// A region, as its leader has reported it.
#[derive(Debug)]
struct Known {
    report: Arc<RegionReport>,
    history: History,
    /// Whether the report no longer counts against others, because the store that sent it is
    /// permanently gone.
    is_released: bool,
}

/// All known regions, by id and by start key. They never overlap.
///
/// There may be a million regions, and each is reported every ten seconds while it is in use. So a
/// report that changes neither the region nor its leader is applied without touching an index. Two
/// adjacent regions share the memory of their common boundary. The indexes are trees, because a
/// hash table would block all readers for a moment whenever it grew.
#[derive(Debug, Default)]
pub struct RegionMap {
    by_id: BTreeMap<RegionId, Known>,
    by_start: BTreeMap<Bytes, RegionId>,
    loads: Loads,
    /// The keys at which a region ends and no known region begins.
    loose_ends: BTreeSet<Bytes>,
    /// The regions whose report is overdue, as far as the patrol has noticed.
    silent: BTreeSet<RegionId>,
    conflicts: Conflicts,
    now: Time,
}

impl RegionMap {
    /// Sets the time for the following reports.
    pub fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Whether a region was reported recently enough for its report to count against others.
    fn holds(&self, known: &Known) -> bool {
        let claim = if known.report.rests { QUIESCENT_REPORT_TTL_MS } else { CLAIM_MS };
        let is_recent = self.now.millis_since(known.history.heard) < claim;
        is_recent && !known.is_released
    }

    /// Stops the reports of a permanently lost store from counting against others. A region that
    /// was recovered without that store may be at an older epoch.
    pub fn release(&mut self, store: StoreId) {
        let Some(load) = self.loads.get(store) else { return };
        for region in &load.leaders {
            if let Some(known) = self.by_id.get_mut(region) {
                known.is_released = true;
            }
        }
    }

    /// Applies a leader's report, and returns the regions that it displaced.
    pub fn report(&mut self, report: RegionReport) -> Result<Vec<RegionId>, RefusedReport> {
        self.apply_report(report, false)
    }

    /// Like [`RegionMap::report`], for a region that may have been asked to merge into another.
    pub fn report_merging(&mut self, report: RegionReport) -> Result<Vec<RegionId>, RefusedReport> {
        self.apply_report(report, true)
    }

    fn apply_report(
        &mut self,
        mut report: RegionReport,
        is_merging: bool,
    ) -> Result<Vec<RegionId>, RefusedReport> {
        let id = report.region.id;
        let known = self.by_id.get(&id).map(|known| &known.report);
        let is_same = known.is_some_and(|known| known.region == report.region);
        report.rests &= is_same && known.is_some_and(|known| known.leader == report.leader);
        let displaced = match self.check(&report, is_same, is_merging) {
            Ok(displaced) => displaced,
            Err(refused) => {
                if let RefusedReport::Impossible { known_region, .. } = refused {
                    self.conflicts.refused(&report, known_region, self.now);
                }
                return Err(refused);
            }
        };
        if let Some(known) = known {
            // A new leader may not know these values yet, so keep the previous ones.
            if report.approximate_size == 0 {
                report.approximate_size = known.approximate_size;
            }
            let requests = &mut report.traffic.requests_per_second;
            *requests = requests.or(known.traffic.requests_per_second);
        }
        let history = self.history_with(&report);
        self.silent.remove(&id);
        self.conflicts.settled(id);
        if is_same {
            self.renew(report, history);
            return Ok(displaced);
        }
        // Remove the region's old entry even if it does not overlap the new range, because an id is
        // in the map at most once.
        self.remove(id);
        for displaced in &displaced {
            self.remove(*displaced);
        }
        self.insert(report, history);
        Ok(displaced)
    }

    /// Checks that a report is plausible, given the map. Returns the other regions that it
    /// overlaps. `is_same` means that the map already has exactly this descriptor.
    fn check(
        &self,
        report: &RegionReport,
        is_same: bool,
        is_merging: bool,
    ) -> Result<Vec<RegionId>, RefusedReport> {
        let region = &report.region;
        let held = self.by_id.get(&region.id).filter(|known| self.holds(known));
        let is_new = held.is_none();
        if let Some(Known { report: known, .. }) = held {
            let (old, new) = (known.region.epoch, region.epoch);
            let is_older = new.version < old.version || new.conf_ver < old.conf_ver;
            // Within one epoch only the term distinguishes a deposed leader from its successor.
            let is_deposed =
                new == old && report.term.zip(known.term).is_some_and(|(new, old)| new < old);
            if is_older || is_deposed {
                return Err(self.stale(report, region.id).into());
            }
            // A region that has reabsorbed a split-off part names that part.
            let may_keep_range = is_merging || !report.absorbed.is_empty();
            let keeps_range = new.version > old.version && region.range == known.region.range;
            if !may_follow(&known.region, region) || keeps_range && !may_keep_range {
                return Err(self.impossible(report, region.id));
            }
        }
        if is_same {
            return Ok(Vec::new());
        }
        let mut displaced = self.overlapping(&region.range);
        displaced.retain(|id| *id != region.id);
        for id in &displaced {
            let known = &self.by_id[id];
            if !self.holds(known) {
                continue;
            }
            let known = &known.report.region;
            if known.epoch.version > region.epoch.version {
                return Err(self.stale(report, *id).into());
            }
            let is_split_off = is_new && known.range.contains_range(&region.range);
            let is_merged = report.absorbed.contains(id);
            if !may_follow(known, region) || !(is_split_off || is_merged) {
                return Err(self.impossible(report, *id));
            }
        }
        Ok(displaced)
    }

    /// The region's history, updated by this report.
    fn history_with(&self, report: &RegionReport) -> History {
        let now = self.now;
        let known = self.by_id.get(&report.region.id).filter(|known| !known.is_released);
        let Some(Known { report: known, history: before, .. }) = known else {
            return History { heard: now, range_changed_at: now, used: now };
        };
        let is_same_range = known.region.epoch.is_same_range(report.region.epoch);
        let Traffic { keys_read, keys_written, .. } = report.traffic;
        let is_used = keys_read.saturating_add(keys_written) >= IN_USE_KEYS;
        History {
            heard: now,
            range_changed_at: if is_same_range { before.range_changed_at } else { now },
            used: if is_used { now } else { before.used },
        }
    }

    fn stale(&self, report: &RegionReport, known: RegionId) -> StaleReport {
        StaleReport {
            region: report.region.id,
            reported: report.region.epoch,
            known_region: known,
            known: self.by_id[&known].report.region.epoch,
        }
    }

    fn impossible(&self, report: &RegionReport, known: RegionId) -> RefusedReport {
        RefusedReport::Impossible {
            region: report.region.id,
            reported: report.region.epoch,
            known_region: known,
            known: self.by_id[&known].report.region.epoch,
        }
    }

    /// Applies a report whose descriptor is unchanged, although its leader may differ.
    fn renew(&mut self, mut report: RegionReport, history: History) {
        let Some(known) = self.by_id.get_mut(&report.region.id) else { return };
        (known.history, known.is_released) = (history, false);
        let has_moved = known.report.leader.store != report.leader.store
            || known.report.pending != report.pending;
        let size_before = known.report.approximate_size;
        if has_moved {
            self.loads.remove(&known.report);
        }
        let held = Arc::make_mut(&mut known.report);
        // Keep the existing bounds, which share their memory with the neighbours'.
        std::mem::swap(&mut held.region, &mut report.region);
        *held = report;
        if has_moved { self.loads.add(held) } else { self.loads.change(held, size_before) }
    }

    fn insert(&mut self, mut report: RegionReport, history: History) {
        let id = report.region.id;
        debug_assert!(self.overlapping(&report.region.range).is_empty(), "regions never overlap");
        report.region.range = self.with_known_bounds(&report.region.range);
        self.loads.add(&report);
        let range = &report.region.range;
        self.loose_ends.remove(range.start());
        self.by_start.insert(range.start().clone(), id);
        if let Some(end) = range.end().filter(|end| !self.by_start.contains_key(*end)) {
            self.loose_ends.insert(end.clone());
        }
        let known = Known { report: Arc::new(report), history, is_released: false };
        self.by_id.insert(id, known);
        debug_assert_eq!(self.by_id.len(), self.by_start.len(), "both indexes hold every region");
    }

    /// An equal range whose bounds share memory with those of its neighbours.
    fn with_known_bounds(&self, range: &KeyRange) -> KeyRange {
        let before = self.ending_at(range.start());
        let start = before.and_then(|before| before.region.range.end()).unwrap_or(range.start());
        let end = range.end().map(|end| {
            let known = self.by_start.get_key_value(end);
            known.map_or(end, |(start, _)| start).clone()
        });
        KeyRange::new(start.clone(), end).unwrap_or_else(|_| range.clone())
    }

    fn remove(&mut self, id: RegionId) {
        let Some(Known { report, .. }) = self.by_id.remove(&id) else {
            return;
        };
        let range = &report.region.range;
        self.loads.remove(&report);
        self.by_start.remove(range.start());
        self.silent.remove(&id);
        if let Some(end) = range.end() {
            self.loose_ends.remove(end);
        }
        if self.ending_at(range.start()).is_some() {
            self.loose_ends.insert(range.start().clone());
        }
    }

    /// The region that ends at `bound`.
    pub fn ending_at(&self, bound: &[u8]) -> Option<&Arc<RegionReport>> {
        let below = (Bound::Unbounded, Bound::Excluded(bound));
        let (_, id) = self.by_start.range::<[u8], _>(below).next_back()?;
        let before = &self.by_id[id].report;
        before.region.range.end().is_some_and(|end| **end == *bound).then_some(before)
    }

    /// Whether every key has a region that a leader has reported.
    pub fn covers_all_keys(&self) -> bool {
        self.by_start.keys().next().is_some_and(Bytes::is_empty) && self.loose_ends.is_empty()
    }

    /// The key ranges for which no region is known, in order. It visits only the holes, not all
    /// regions.
    pub fn holes(&self) -> impl Iterator<Item = KeyRange> {
        let begins_late = self.by_start.keys().next().is_none_or(|first| !first.is_empty());
        let lowest = begins_late.then(Bytes::new);
        lowest.into_iter().chain(self.loose_ends.iter().cloned()).map(move |from| {
            let above = (Bound::Excluded(&from[..]), Bound::Unbounded);
            let next = self.by_start.range::<[u8], _>(above).next().map(|(start, _)| start.clone());
            KeyRange::new(from, next).unwrap_or_default()
        })
    }

    /// Marks those of these regions whose report is overdue. The caller covers all regions over
    /// time, one batch per call.
    pub fn detect_silent(&mut self, part: &[Arc<RegionReport>]) {
        for id in part.iter().map(|report| report.region.id) {
            if self.by_id.get(&id).is_some_and(|known| !self.holds(known)) {
                self.silent.insert(id);
            }
        }
    }

    /// The regions whose report is overdue, as far as [`detect_silent`](Self::detect_silent) has
    /// examined them.
    pub fn silent(&self) -> impl Iterator<Item = RegionId> {
        self.silent.iter().copied()
    }

    /// The regions that keep being reported with keys that belong to other regions.
    pub fn conflicts(&self) -> impl Iterator<Item = &Conflict> {
        self.conflicts.iter(self.now)
    }

    /// Whether any known region overlaps `range`.
    pub fn knows_some_of(&self, range: &KeyRange) -> bool {
        let first = self.starting_at(range.start()).next();
        first.is_some_and(|first| range.is_above(first.region.range.start()))
    }

    /// The ids of the regions that overlap `range`, in key order.
    fn overlapping(&self, range: &KeyRange) -> Vec<RegionId> {
        self.starting_at(range.start())
            .take_while(|report| range.is_above(report.region.range.start()))
            .map(|report| report.region.id)
            .collect()
    }

    /// Regions in key order, from the region that holds `key` or, in a gap, from the next one.
    fn starting_at<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Arc<RegionReport>> {
        let holder = self.by_key(key);
        let after = holder.map_or(Bound::Included(key), |holder| {
            Bound::Excluded(holder.region.range.start().as_ref())
        });
        holder.into_iter().chain(
            self.by_start
                .range::<[u8], _>((after, Bound::Unbounded))
                .map(|(_, id)| &self.by_id[id].report),
        )
    }

    /// The region with this id.
    pub fn get(&self, id: RegionId) -> Option<&Arc<RegionReport>> {
        self.by_id.get(&id).map(|known| &known.report)
    }

    /// The history of the region with this id.
    pub fn history(&self, id: RegionId) -> Option<&History> {
        self.by_id.get(&id).map(|known| &known.history)
    }

    /// The region that holds `key`.
    pub fn by_key(&self, key: &[u8]) -> Option<&Arc<RegionReport>> {
        let (_, id) =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        let report = &self.by_id[id].report;
        report.region.contains(key).then_some(report)
    }

    /// The region that ends where the region that holds `key` starts; `None` when either is
    /// unknown. Clients ask with a region's start key and rely on getting its direct neighbour.
    pub fn previous(&self, key: &[u8]) -> Option<&Arc<RegionReport>> {
        self.ending_at(self.by_key(key)?.region.range.start())
    }

    /// Up to `limit` regions that overlap `range`, in key order. Gaps are skipped.
    pub fn scan(&self, range: &KeyRange, limit: usize) -> Vec<Arc<RegionReport>> {
        self.starting_at(range.start())
            .take_while(|report| range.is_above(report.region.range.start()))
            .take(limit)
            .cloned()
            .collect()
    }

    /// The replicas and leaders on `store`.
    pub fn load(&self, store: StoreId) -> Option<&StoreLoad> {
        self.loads.get(store)
    }

    /// How many regions `store` leads.
    pub fn leader_count(&self, store: StoreId) -> usize {
        self.loads.get(store).map_or(0, |load| load.leaders.len())
    }

    /// How many replicas `store` holds.
    pub fn replica_count(&self, store: StoreId) -> usize {
        self.loads.get(store).map_or(0, |load| load.replicas.len())
    }

    /// Every region in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RegionReport>> {
        self.by_start.values().map(|id| &self.by_id[id].report)
    }

    /// How many regions are known.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether no leader has reported yet.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }
}

/// Up to `limit` regions that overlap any of `ranges`, which must be in key order. A region that
/// overlaps two ranges is returned once. With `need_all`, a gap before the limit is an error.
/// `scan` returns the regions of one range, up to a limit.
pub(crate) fn scan_ranges(
    ranges: &[KeyRange],
    limit: usize,
    need_all: bool,
    scan: impl Fn(&KeyRange, usize) -> Vec<Arc<RegionReport>>,
) -> Result<Vec<Arc<RegionReport>>, Gap> {
    let mut found: Vec<Arc<RegionReport>> = Vec::new();
    for range in ranges {
        if found.len() >= limit {
            break;
        }
        let remaining = limit - found.len();
        // Ask for one extra, because the first result may repeat the last region found.
        let mut part = scan(range, remaining.saturating_add(1));
        let last = found.last().map(|report| report.region.id);
        let again = usize::from(part.first().is_some_and(|first| Some(first.region.id) == last));
        if need_all {
            covers(range, &part, remaining.saturating_add(again))?;
        }
        found.extend(part.drain(..).skip(again).take(remaining));
    }
    Ok(found)
}

/// Whether `found`, which was truncated at `limit`, covers `range` up to that point.
fn covers(range: &KeyRange, found: &[Arc<RegionReport>], limit: usize) -> Result<(), Gap> {
    let mut reached = range.start();
    for (index, report) in found.iter().enumerate() {
        if report.region.range.start() > reached {
            return Err(Gap { from: reached.clone() });
        }
        match report.region.range.end() {
            Some(end) if index + 1 < limit => reached = end,
            _ => return Ok(()),
        }
    }
    if range.is_above(reached) { Err(Gap { from: reached.clone() }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
