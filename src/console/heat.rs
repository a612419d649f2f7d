//! The heat map: traffic by key range over time.
//!
//! The leader samples the regions' flows into columns. A column is by key range, because regions
//! split and merge. Its segments are single busy regions, or runs of quiet ones. A view lays the
//! columns of a period on common rows. The history is in memory, and starts anew with each leader.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::http::StatusCode;
use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_placement::leader::LeaderState;
use esker_placement::map::Flow;
use serde_json::{Value, json};

use super::api::{Query, ViewResult, invalid};
use super::regions::{MAX_LISTED_KEY_BYTES, bound};
use super::{Leader, census, wall_ms};

/// The figures of a segment, as a request names them.
const METRICS: [&str; 5] = ["requests", "read_bytes", "written_bytes", "read_keys", "written_keys"];
/// A segment ends when it has this part of the regions, or of the traffic.
const SEGMENT_SHARE: usize = 96;
/// Segments of a column, whatever changes while it is sampled.
const MAX_SEGMENTS: usize = 4 * SEGMENT_SHARE;
/// Columns are kept for so long. Those older than [`FINE_PERIOD_MS`] are thinned to one in
/// [`COARSE_STEP_MS`], which loses little: flows are averages over half a minute.
const MAX_AGE_MS: u64 = 6 * 60 * 60_000;
const FINE_PERIOD_MS: u64 = 20 * 60_000;
const COARSE_STEP_MS: u64 = 60_000;
/// Columns that are kept, whatever the clock does.
const MAX_COLUMNS: usize = 512;
/// The size of a view.
const MAX_SHOWN_COLUMNS: usize = 120;
const MAX_SHOWN_ROWS: usize = 160;

type Rates = [f32; METRICS.len()];

fn rates(flow: Flow) -> Rates {
    [flow.requests, flow.bytes_read, flow.bytes_written, flow.keys_read, flow.keys_written]
        .map(|rate| rate as f32)
}

/// The keys from `start` up to the next segment.
#[derive(Debug)]
struct Segment {
    start: Bytes,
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
}

/// Folds regions, which come in key order, into segments.
struct Folder {
    totals: Rates,
    regions_per_segment: usize,
    segments: Vec<Segment>,
    /// Of the last segment: its regions, and its share of the traffic.
    open: (usize, f32),
}

impl Folder {
    fn new(regions: usize, totals: Rates) -> Self {
        let regions_per_segment = regions.div_ceil(SEGMENT_SHARE);
        Folder { totals, regions_per_segment, segments: Vec::new(), open: (0, 0.0) }
    }

    fn push(&mut self, start: &Bytes, rates: Rates) {
        let shares = rates.iter().zip(self.totals).map(|(rate, total)| rate / total.max(1.0));
        let share = shares.sum::<f32>() / METRICS.len() as f32;
        let is_full = self.open.0 >= self.regions_per_segment
            || self.open.1 + share > 1.0 / SEGMENT_SHARE as f32;
        if self.segments.is_empty() || is_full && self.segments.len() < MAX_SEGMENTS {
            self.segments.push(Segment { start: start.clone(), rates: Rates::default() });
            self.open = (0, 0.0);
        }
        self.open = (self.open.0 + 1, self.open.1 + share);
        if let Some(last) = self.segments.last_mut() {
            last.rates.iter_mut().zip(rates).for_each(|(sum, rate)| *sum += rate);
        }
    }
}

/// Samples the regions' flows. An idle cluster costs no pass over its regions.
pub async fn sample(state: &LeaderState, at_ms: u64) -> Column {
    let mut folder = {
        let (cluster, mut totals) = (state.cluster.read(), Rates::default());
        for store in cluster.stores.iter() {
            let led = rates(cluster.flows.led_by(store.descriptor.id));
            totals.iter_mut().zip(led).for_each(|(total, rate)| *total += rate);
        }
        Folder::new(cluster.regions.len(), totals)
    };
    if folder.totals.iter().any(|total| *total > 0.0) {
        census::scan(state, |cluster, batch| {
            let view = cluster.view(state.clock.awake());
            for report in batch.iter().filter(|it| it.region.range.start()[..] != KEYS_TOP[..]) {
                // The last figures of a dead leader would glow for ever.
                let is_stale = view.is_silent(report.leader.store);
                let flow =
                    if is_stale { Flow::default() } else { cluster.flows.of(report.region.id) };
                folder.push(report.region.range.start(), rates(flow));
            }
        })
        .await;
    }
    folder.segments.shrink_to_fit();
    Column { at_ms, segments: folder.segments }
}

/// The columns, oldest first.
#[derive(Default)]
pub struct HeatHistory(VecDeque<Arc<Column>>);

impl HeatHistory {
    pub fn push(&mut self, column: Column) {
        let (now_ms, mut last_step) = (column.at_ms, None);
        self.0.retain(|kept| {
            let (age_ms, step) = (now_ms.saturating_sub(kept.at_ms), kept.at_ms / COARSE_STEP_MS);
            let is_first_of_step = last_step.replace(step) != Some(step);
            kept.at_ms < now_ms
                && age_ms < MAX_AGE_MS
                && (age_ms < FINE_PERIOD_MS || is_first_of_step)
        });
        if self.0.len() == MAX_COLUMNS {
            self.0.pop_front();
        }
        self.0.push_back(Arc::new(column));
    }

    /// The columns from a time on, about evenly spaced.
    fn since(&self, from_ms: u64) -> Vec<Arc<Column>> {
        let mut columns: Vec<_> = self.0.iter().filter(|it| it.at_ms >= from_ms).cloned().collect();
        if let [first, .., last] = &columns[..]
            && columns.len() > MAX_SHOWN_COLUMNS
        {
            let step_ms = (last.at_ms - first.at_ms) / (MAX_SHOWN_COLUMNS as u64 - 2) + 1;
            columns.dedup_by_key(|column| column.at_ms / step_ms);
        }
        columns
    }
}

/// Lays columns on common rows. Returns the rows' starts, and each column's rate in each row. A
/// segment that spans several rows is divided among them.
fn grid(columns: &[Arc<Column>], metric: usize) -> (Vec<Bytes>, Vec<Vec<f32>>) {
    let starts = columns.iter().flat_map(|column| &column.segments).map(|segment| &segment.start);
    let mut bounds: Vec<&Bytes> = starts.collect();
    bounds.sort_unstable();
    bounds.dedup();
    let rows = bounds.len().min(MAX_SHOWN_ROWS);
    let row_of = |bound: usize| bound * rows / bounds.len();
    let position = |segment: &Segment| bounds.partition_point(|bound| **bound < segment.start);
    let cells = columns.iter().map(|column| {
        let mut cells = vec![0.0; rows];
        for (index, segment) in column.segments.iter().enumerate() {
            let end = column.segments.get(index + 1).map_or(bounds.len(), position);
            let start = position(segment);
            let part = segment.rates[metric] / end.saturating_sub(start).max(1) as f32;
            (start..end.max(start + 1)).for_each(|bound| cells[row_of(bound)] += part);
        }
        cells
    });
    let cells = cells.collect();
    let firsts = (0..rows).map(|row| bounds[(row * bounds.len()).div_ceil(rows)].clone());
    (firsts.collect(), cells)
}

/// The view `heat`.
pub(super) async fn view(leader: &Leader, query: &Query) -> ViewResult {
    let name = query.bytes("metric").unwrap_or(METRICS[0].as_bytes());
    let metric = METRICS.iter().position(|known| known.as_bytes() == name);
    let metric =
        metric.ok_or_else(|| invalid(format!("`metric` is one of {}", METRICS.join(", "))))?;
    let period_ms = query.number("minutes")?.unwrap_or(60).saturating_mul(60_000);
    let columns = leader.term.heat.lock().since(wall_ms().saturating_sub(period_ms));
    let draw = move || {
        let (starts, cells) = grid(&columns, metric);
        let rounded =
            |cells: &Vec<f32>| cells.iter().map(|it| it.round() as u64).collect::<Value>();
        json!({
            "times_ms": columns.iter().map(|column| column.at_ms).collect::<Value>(),
            "rows": starts.iter().map(|it| bound(Some(it), MAX_LISTED_KEY_BYTES)).collect::<Value>(),
            "columns": cells.iter().map(rounded).collect::<Value>(),
        })
    };
    let drawn = tokio::task::spawn_blocking(draw).await;
    drawn.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(at_ms: u64, regions: &[(Bytes, f32)]) -> Column {
        let total: f32 = regions.iter().map(|(_, rate)| rate).sum();
        let mut folder = Folder::new(regions.len(), [total; 5]);
        regions.iter().for_each(|(start, rate)| folder.push(start, [*rate; 5]));
        Column { at_ms, segments: folder.segments }
    }

    #[test]
    fn a_hot_region_stands_alone_among_a_hundred_thousand() {
        let key = |at: u32| Bytes::from(at.to_be_bytes().to_vec());
        let rate = |at: u32| if at == 54_321 { 50_000.0 } else { 1.0 };
        let regions: Vec<_> = (0..100_000).map(|at| (key(at), rate(at))).collect();
        let segments = column(0, &regions).segments;
        assert!(segments.len() < MAX_SEGMENTS, "{}", segments.len());
        let hot = segments.iter().position(|it| it.start == key(54_321)).expect("it has a segment");
        assert_eq!((segments[hot].rates[0], &segments[hot + 1].start), (50_000.0, &key(54_322)));
    }

    #[test]
    fn a_range_keeps_its_rows_across_a_split() {
        let regions = |all: &[(&'static str, f32)]| -> Vec<_> {
            all.iter().map(|(start, rate)| (Bytes::from(*start), *rate)).collect()
        };
        let before = column(0, &regions(&[("", 2.0), ("m", 100.0)]));
        let after = column(1, &regions(&[("", 2.0), ("m", 30.0), ("t", 70.0)]));
        let idle = Column { at_ms: 2, segments: Vec::new() };
        let (rows, cells) = grid(&[before, after, idle].map(Arc::new), 0);
        assert_eq!(rows, ["", "m", "t"]);
        assert_eq!(cells, [[2.0, 50.0, 50.0], [2.0, 30.0, 70.0], [0.0; 3]]);
    }

    #[test]
    fn a_day_of_columns_is_thinned_to_six_hours() {
        let mut history = HeatHistory::default();
        for at in 1..=8_640 {
            history.push(Column { at_ms: at * 10_000, segments: Vec::new() });
        }
        let oldest_ms = 86_400_000 - history.0[0].at_ms;
        assert!(history.0.len() < MAX_COLUMNS && oldest_ms >= MAX_AGE_MS - COARSE_STEP_MS);
        assert!((100..=MAX_SHOWN_COLUMNS).contains(&history.since(0).len()));
    }
}
