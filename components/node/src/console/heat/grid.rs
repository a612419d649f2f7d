//! The layout of the heat map. Each column's key ranges and their rates flow in, and rows that all
//! columns share flow out, with each column's cells on them.
//!
//! A rate is never divided among rows, because it is not known where in a region the traffic was. A
//! range that covers several rows becomes one tall cell. Only ranges with traffic create rows. If
//! they have too many bounds, the hottest ranges keep their exact bounds, and the others are
//! rounded to rows.

use std::collections::BTreeSet;

use bytes::Bytes;

/// The most rows in a view.
const MAX_ROWS: usize = 160;
/// This many of the latest column's hottest ranges keep their exact bounds, however hot earlier
/// columns were.
const MAX_LATEST_SPANS: usize = 5;

/// The keys from `start` up to `end`, and their rate.
#[derive(Clone, Copy)]
pub struct Span<'a> {
    pub start: &'a Bytes,
    pub end: Option<&'a Bytes>,
    pub rate: f32,
}

impl<'a> Span<'a> {
    fn bounds(self) -> impl Iterator<Item = &'a Bytes> {
        std::iter::once(self.start).chain(self.end)
    }
}

/// The first row, the row after the last, and the rate.
type Cell = (usize, usize, f64);

pub struct Grid {
    /// The first key of each row. The first row begins at the empty key.
    pub rows: Vec<Bytes>,
    /// The cells of each column, in key order and without overlap.
    pub cells: Vec<Vec<Cell>>,
}

impl Grid {
    /// Lays out the columns. The spans of each must be in key order, and must not overlap.
    pub fn of(columns: &[Vec<Span<'_>>]) -> Grid {
        let rows = rows(columns);
        Grid { cells: columns.iter().map(|spans| cells(spans, &rows)).collect(), rows }
    }
}

fn hottest_first<'a>(columns: &[Vec<Span<'a>>]) -> Vec<Span<'a>> {
    let mut spans = columns.concat();
    spans.sort_by(|one, other| other.rate.total_cmp(&one.rate));
    spans
}

fn rows(columns: &[Vec<Span<'_>>]) -> Vec<Bytes> {
    let (first, all) = (Bytes::new(), hottest_first(columns));
    let latest = hottest_first(&columns[columns.len().saturating_sub(1)..]);
    let mut rows = BTreeSet::from([&first]);
    for span in latest.iter().take(MAX_LATEST_SPANS).chain(&all) {
        if rows.len() >= MAX_ROWS / 2 {
            break;
        }
        rows.extend(span.bounds());
    }
    let others = all.iter().flat_map(|span| span.bounds()).filter(|bound| !rows.contains(bound));
    let others: Vec<_> = others.collect::<BTreeSet<_>>().into_iter().collect();
    let count = others.len().min(MAX_ROWS - rows.len());
    // Pick evenly spaced bounds, including the first and the last, so that no traffic is drawn
    // outside them.
    rows.extend((0..count).map(|at| others[at * (others.len() - 1) / (count - 1).max(1)]));
    rows.into_iter().cloned().collect()
}

fn cells(spans: &[Span<'_>], rows: &[Bytes]) -> Vec<Cell> {
    let row_of = |key: &Bytes| rows.partition_point(|start| start <= key) - 1;
    let mut cells: Vec<Cell> = Vec::new();
    for span in spans {
        let (first, rate) = (row_of(span.start), f64::from(span.rate));
        let end = span.end.map_or(rows.len(), row_of).max(first + 1);
        match cells.last_mut() {
            Some(last) if last.0 == first => *last = (first, end, last.2 + rate),
            _ => cells.push((first, end, rate)),
        }
    }
    // Further digits would only make the response longer.
    cells.iter_mut().for_each(|cell| cell.2 = (cell.2 * 100.0).round() / 100.0);
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grid(columns: &[Vec<(Bytes, Bytes, f32)>]) -> Grid {
        let columns = columns.iter().map(|ranges| {
            let spans = ranges.iter();
            spans.map(|(start, end, rate)| Span { start, end: Some(end), rate: *rate }).collect()
        });
        Grid::of(&columns.collect::<Vec<_>>())
    }

    #[test]
    fn the_rate_of_a_range_is_not_divided_among_its_earlier_or_later_parts() {
        let range = |start: &'static str, end: &'static str, rate| (start.into(), end.into(), rate);
        let whole = vec![range("c", "t", 100.0)];
        let parts = vec![range("c", "m", 30.0), range("p", "t", 70.0)];
        let Grid { rows, cells } = grid(&[whole.clone(), parts, Vec::new(), whole]);
        assert_eq!(rows, ["", "c", "m", "p", "t"]);
        let whole = vec![(1, 4, 100.0)];
        assert_eq!(cells, [whole.clone(), vec![(1, 2, 30.0), (3, 4, 70.0)], Vec::new(), whole]);
    }

    #[test]
    fn among_too_many_bounds_the_hottest_are_exact_and_no_traffic_is_lost() {
        let key = |at: u32| Bytes::from(at.to_be_bytes().to_vec());
        // Each column has different bounds, and one hot range. The latest is the least hot.
        let column = |time: u32| {
            let rate = move |at| if at == 77 { 9_000.0 - time as f32 } else { 1.0 };
            (0..200).map(move |at| (key(at * 100 + time), key(at * 100 + time + 100), rate(at)))
        };
        let columns: Vec<Vec<_>> = (0..100).map(|time| column(time).collect()).collect();
        let Grid { rows, cells } = grid(&columns);
        assert_eq!(rows.len(), MAX_ROWS);
        for (time, cells) in (0_u32..).zip(&cells) {
            assert_eq!(cells.iter().map(|cell| cell.2).sum::<f64>(), f64::from(9_199 - time));
            assert!(cells.is_sorted_by(|one, next| one.1 <= next.0));
        }
        for time in [0_u32, 99] {
            let hot =
                cells[time as usize].iter().max_by_key(|cell| cell.2 as u64).expect("it has cells");
            let expected = (&key(7_700 + time), &key(7_800 + time), f64::from(9_000 - time));
            assert_eq!((&rows[hot.0], &rows[hot.1], hot.2), expected);
        }
    }
}
