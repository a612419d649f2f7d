//! The heat map: traffic by key range over time.
//!
//! The leader samples the regions' measured rates into columns. A column is indexed by key range,
//! because regions split and merge. Each of its segments is one busy region or a run of quiet ones,
//! and idle keys have no segment. A view aligns the columns of a period on common rows. The history
//! is kept in memory, and restarts with each leader.

mod grid;

use std::collections::VecDeque;
use std::sync::Arc;

use axum::http::StatusCode;
use bytes::Bytes;
use esker_model::KeyRange;
use esker_model::limits::KEYS_TOP;
use esker_placement::leader::LeaderState;
use esker_placement::map::{Flow, RegionMap};
use serde_json::{Value, json};

use self::grid::{Grid, Span};
use super::api::{Query, ViewResult, invalid};
use super::regions::{MAX_LISTED_KEY_BYTES, bound};
use super::{Leader, census, wall_ms};

/// The metrics of a segment, by the names that requests use.
const METRICS: [&str; 5] = ["requests", "read_bytes", "written_bytes", "read_keys", "written_keys"];
/// A segment ends when it has one part in this many of the active regions, or of the traffic.
const SEGMENT_SHARE: usize = 96;
/// The most segments in a column, even if the regions change while it is sampled.
const MAX_SEGMENTS: usize = 4 * SEGMENT_SHARE;
/// How long columns are kept. Those older than [`FINE_PERIOD_MS`] are thinned to one per
/// [`COARSE_STEP_MS`].
const MAX_AGE_MS: u64 = 6 * 60 * 60_000;
const FINE_PERIOD_MS: u64 = 20 * 60_000;
const COARSE_STEP_MS: u64 = 60_000;
/// The most columns that are kept, even if the clock jumps.
const MAX_COLUMNS: usize = 512;
/// The most columns in a view.
const MAX_SHOWN_COLUMNS: usize = 120;

type Rates = [f32; METRICS.len()];

fn rates(flow: Flow) -> Rates {
    [flow.requests, flow.bytes_read, flow.bytes_written, flow.keys_read, flow.keys_written]
        .map(|rate| rate as f32)
}

/// The end of a range, or `None` if only the empty region above all keys follows it.
fn end_of(range: &KeyRange) -> Option<&Bytes> {
    range.end().filter(|end| end[..] != KEYS_TOP[..])
}

/// The traffic of some adjacent regions.
#[derive(Debug)]
struct Segment {
    start: Bytes,
    end: Option<Bytes>,
    rates: Rates,
}

/// The traffic at one time. Without traffic it has no segments.
#[derive(Debug)]
pub struct Column {
    at_ms: u64,
    segments: Vec<Segment>,
}

impl Column {
    pub fn is_idle(&self) -> bool {
        self.segments.is_empty()
    }

    fn requests(&self) -> f32 {
        self.segments.iter().map(|segment| segment.rates[0]).sum()
    }

    /// The segments with a non-zero rate of this metric.
    fn spans(&self, metric: usize) -> Vec<Span<'_>> {
        let used = self.segments.iter().filter(|segment| segment.rates[metric] > 0.0);
        used.map(|it| Span { start: &it.start, end: it.end.as_ref(), rate: it.rates[metric] })
            .collect()
    }
}

/// Folds regions, which come in key order, into segments.
struct Folder {
    totals: Rates,
    regions_per_segment: usize,
    segments: Vec<Segment>,
    /// The last segment's number of regions, and its share of the traffic.
    open: (usize, f32),
    /// How many more segments may end early because idle keys follow.
    gaps_left: usize,
}

impl Folder {
    fn new(used_regions: usize, totals: Rates) -> Self {
        Folder {
            totals,
            regions_per_segment: used_regions.div_ceil(SEGMENT_SHARE),
            segments: Vec::new(),
            open: (0, 0.0),
            gaps_left: SEGMENT_SHARE,
        }
    }

    fn push(&mut self, range: &KeyRange, rates: Rates) {
        let (start, last_end) = (range.start(), self.segments.last().map(|last| last.end.as_ref()));
        // A scan visits keys twice if their regions merge meanwhile.
        let is_repeated = last_end.is_some_and(|end| end.is_none_or(|end| start < end));
        if is_repeated || rates == Rates::default() {
            return;
        }
        let shares = rates.iter().zip(self.totals).map(|(rate, total)| rate / total.max(1.0));
        let share = shares.sum::<f32>() / METRICS.len() as f32;
        let is_full = self.open.0 >= self.regions_per_segment
            || self.open.1 + share > 1.0 / SEGMENT_SHARE as f32;
        let ends_at_gap = !is_full && self.gaps_left > 0 && last_end != Some(Some(start));
        self.gaps_left -= usize::from(ends_at_gap);
        if last_end.is_none() || (is_full || ends_at_gap) && self.segments.len() < MAX_SEGMENTS {
            self.segments.push(Segment {
                start: start.clone(),
                end: None,
                rates: Rates::default(),
            });
            self.open = (0, 0.0);
        }
        self.open = (self.open.0 + 1, self.open.1 + share);
        if let Some(last) = self.segments.last_mut() {
            last.end = end_of(range).cloned();
            last.rates.iter_mut().zip(rates).for_each(|(sum, rate)| *sum += rate);
        }
    }
}

/// Samples the regions' rates. An idle cluster costs no pass over its regions.
pub async fn sample(state: &LeaderState, at_ms: u64) -> Column {
    let mut folder = {
        let (cluster, mut totals) = (state.cluster.read(), Rates::default());
        let measured = cluster.flows.measured();
        for store in cluster.stores.iter() {
            let led = rates(measured.led_by(store.descriptor.id));
            totals.iter_mut().zip(led).for_each(|(total, rate)| *total += rate);
        }
        Folder::new(measured.max_used_regions(), totals)
    };
    if folder.totals.iter().any(|total| *total > 0.0) {
        census::scan(state, |cluster, batch| {
            let (view, measured) = (cluster.view(state.clock.awake()), cluster.flows.measured());
            for report in batch {
                let (id, range) = (report.region.id, &report.region.range);
                // With many regions, a dead leader's last rates take minutes to expire.
                if !view.is_silent(report.leader.store) && range.start()[..] != KEYS_TOP[..] {
                    let thousandths =
                        measured.last(id).map(|it| it.thousandths).unwrap_or_default();
                    folder.push(range, rates(thousandths).map(|rate| rate / 1_000.0));
                }
            }
        })
        .await;
    }
    folder.segments.shrink_to_fit();
    Column { at_ms, segments: folder.segments }
}

/// Keeps the busiest of the columns in each step of time, so that a burst stays visible.
fn thinned(columns: &[Arc<Column>], step_ms: u64) -> impl Iterator<Item = Arc<Column>> {
    let steps = columns.chunk_by(move |one, next| one.at_ms / step_ms == next.at_ms / step_ms);
    steps
        .filter_map(|step| {
            step.iter().max_by(|one, other| one.requests().total_cmp(&other.requests()))
        })
        .cloned()
}

/// The columns, oldest first.
#[derive(Default)]
pub struct HeatHistory(VecDeque<Arc<Column>>);

impl HeatHistory {
    pub fn push(&mut self, column: Column) {
        let now_ms = column.at_ms;
        self.0.retain(|kept| kept.at_ms < now_ms && now_ms - kept.at_ms < MAX_AGE_MS);
        let coarse_count = self.0.partition_point(|kept| now_ms - kept.at_ms >= FINE_PERIOD_MS);
        let (coarse, fine) = self.0.make_contiguous().split_at(coarse_count);
        self.0 = thinned(coarse, COARSE_STEP_MS).chain(fine.iter().cloned()).collect();
        if self.0.len() == MAX_COLUMNS {
            self.0.pop_front();
        }
        self.0.push_back(Arc::new(column));
    }

    /// The columns since `from_ms`, thinned to about even spacing. The latest is always included.
    fn since(&self, from_ms: u64) -> Vec<Arc<Column>> {
        let columns: Vec<_> = self.0.iter().filter(|it| it.at_ms >= from_ms).cloned().collect();
        match columns.split_last() {
            Some((last, earlier)) if columns.len() > MAX_SHOWN_COLUMNS => {
                let step_ms = (last.at_ms - earlier[0].at_ms) / (MAX_SHOWN_COLUMNS as u64 - 3) + 1;
                thinned(earlier, step_ms).chain([Arc::clone(last)]).collect()
            }
            _ => columns,
        }
    }
}

/// For each row, the region that now has its first key, and the first row that this region does not
/// wholly contain. The web page builds its links from these, because displayed keys are shortened
/// and decoded.
fn current_regions(regions: &RegionMap, rows: &[Bytes]) -> Vec<Option<(u64, usize)>> {
    let current = |start: &Bytes| {
        let region = &regions.by_key(start)?.region;
        let end_row = end_of(&region.range)
            .map_or(rows.len(), |end| rows.partition_point(|start| start <= end) - 1);
        Some((region.id.0, end_row))
    };
    rows.iter().map(current).collect()
}

/// The view `heat`. A cell is its first row, the row after its last, and its rate.
pub(super) async fn view(leader: &Leader, query: &Query) -> ViewResult {
    let name = query.bytes("metric").unwrap_or(METRICS[0].as_bytes());
    let metric = METRICS.iter().position(|known| known.as_bytes() == name);
    let metric =
        metric.ok_or_else(|| invalid(format!("`metric` is one of {}", METRICS.join(", "))))?;
    let period_ms = query.number("minutes")?.unwrap_or(60).saturating_mul(60_000);
    let columns = leader.term.heat.lock().since(wall_ms().saturating_sub(period_ms));
    let state = Arc::clone(&leader.state);
    let draw = move || {
        let spans: Vec<_> = columns.iter().map(|column| column.spans(metric)).collect();
        let Grid { rows, cells } = Grid::of(&spans);
        let regions = current_regions(&state.cluster.read().regions, &rows);
        json!({
            "times_ms": columns.iter().map(|column| column.at_ms).collect::<Value>(),
            "rows": rows.iter().map(|it| bound(Some(it), MAX_LISTED_KEY_BYTES)).collect::<Value>(),
            "regions": regions,
            "cells": cells,
        })
    };
    let drawn = tokio::task::spawn_blocking(draw).await;
    drawn.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

#[cfg(test)]
mod tests {
    use esker_model::{Epoch, Peer, PeerId, Region, RegionId, StoreId};
    use esker_placement::map::bare;

    use super::*;

    fn key(at: u32) -> Bytes {
        Bytes::from(at.to_be_bytes().to_vec())
    }

    fn range(at: u32) -> KeyRange {
        KeyRange::new(key(at), Some(key(at + 1))).expect("the keys ascend")
    }

    fn column(at_ms: u64, regions: u32, rate: impl Fn(u32) -> f32) -> Column {
        let used = (0..regions).filter(|at| rate(*at) > 0.0).count();
        let mut folder = Folder::new(used, [(0..regions).map(&rate).sum(); 5]);
        (0..regions).for_each(|at| folder.push(&range(at), [rate(at); 5]));
        Column { at_ms, segments: folder.segments }
    }

    #[test]
    fn a_hot_region_stands_alone_among_a_hundred_thousand() {
        let rate = |at| if at == 54_321 { 50_000.0 } else { 1.0 };
        let segments = column(0, 100_000, rate).segments;
        assert!(segments.len() < MAX_SEGMENTS, "{}", segments.len());
        let hot = segments.iter().find(|it| it.start == key(54_321)).expect("it has a segment");
        assert_eq!((hot.rates[0], &hot.end), (50_000.0, &Some(key(54_322))));
    }

    #[test]
    fn idle_keys_between_two_used_ranges_are_in_no_segment() {
        let rate = |at| if (500..9_000).contains(&at) { 0.0 } else { 1.0 };
        let column = column(0, 10_000, rate);
        assert_eq!(column.requests(), 1_500.0);
        for Segment { start, end, .. } in &column.segments {
            assert!(*end <= Some(key(500)) || *start >= key(9_000), "{start:?} to {end:?}");
        }
    }

    #[test]
    fn a_day_of_columns_is_thinned_to_six_hours_and_keeps_a_burst_and_the_latest() {
        let mut history = HeatHistory::default();
        let burst_ms = 80_030_000;
        for at_ms in (1..=8_640).map(|at| at * 10_000) {
            history.push(column(at_ms, 1, |_| if at_ms == burst_ms { 9.0 } else { 1.0 }));
        }
        let oldest_ms = 86_400_000 - history.0[0].at_ms;
        assert!(history.0.len() < MAX_COLUMNS && oldest_ms >= MAX_AGE_MS - COARSE_STEP_MS);
        let shown: Vec<_> = history.since(0).iter().map(|column| column.at_ms).collect();
        assert!((100..=MAX_SHOWN_COLUMNS).contains(&shown.len()), "{}", shown.len());
        assert!(shown.contains(&burst_ms) && shown.last() == Some(&86_400_000));
    }

    #[test]
    fn a_row_leads_to_the_region_that_has_its_keys_now() {
        let mut regions = RegionMap::default();
        let top = Bytes::from_static(&KEYS_TOP);
        for (id, start, end) in [(7, key(0), key(5)), (8, key(5), top)] {
            let peer = Peer::voter(PeerId(10 + id), StoreId(1));
            let region = Region {
                id: RegionId(id),
                range: KeyRange::new(start, Some(end)).expect("the keys ascend"),
                epoch: Epoch { conf_ver: 1, version: 2 },
                peers: vec![peer],
            };
            regions.report(bare(region, peer)).expect("the regions do not overlap");
        }
        // The third row has been split since, and no region is known for the first.
        let rows = [Bytes::new(), key(1), key(3), key(6)];
        assert_eq!(
            current_regions(&regions, &rows),
            [None, Some((7, 2)), Some((7, 2)), Some((8, 4))]
        );
    }
}
