//! Counted spans: how many keys lie between sparse bounds.
//!
//! Every `Range` reports the number of keys in its whole range, even if it returns only a few. A
//! counting scan stores its partial sums here, and commits keep them exact. The next count adds
//! them up, and scans only the remainder at the edges.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;

use super::recent::Recent;
use crate::log::Change;
use crate::span::Span;

/// The number of keys in a span when it is first counted.
pub const SPAN_KEYS: i64 = 512;

/// A span that grows beyond this many keys is forgotten, because a count that ends inside it must
/// scan it.
const MAX_SPAN_KEYS: i64 = 8 * SPAN_KEYS;

/// All spans are forgotten when they use more memory than this, which happens at about 50 million
/// keys.
const MAX_BYTES: usize = 24 << 20;
const SPAN_OVERHEAD_BYTES: usize = 160;

/// The number of keys from `start` up to `end`.
#[derive(Clone, Debug)]
pub struct Counted {
    pub start: Bytes,
    pub end: Bytes,
    pub keys: i64,
}

impl Counted {
    fn bytes(&self) -> usize {
        self.start.len() + self.end.len() + SPAN_OVERHEAD_BYTES
    }
}

/// Disjoint spans, by their starts.
#[derive(Default)]
pub struct Counts {
    spans: BTreeMap<Bytes, Counted>,
    bytes: usize,
}

impl Counts {
    pub fn apply(&mut self, change: &Change) {
        let (key, growth) = (&change.pair.key[..], change.growth());
        if growth != 0
            && let Some((_, span)) =
                self.spans.range_mut::<[u8], _>((Unbounded, Included(key))).next_back()
            && *key < span.end[..]
        {
            span.keys += growth;
            if span.keys > MAX_SPAN_KEYS {
                self.bytes -= span.bytes();
                let start = span.start.clone();
                self.spans.remove(&start);
            }
        }
    }

    /// The number of keys that the counted parts of a span had at a revision, and the uncounted
    /// parts in key order.
    pub fn sum(&self, span: &Span, revision: i64, recent: &Recent) -> (i64, Vec<Span>) {
        let Some(later) = recent.since(revision + 1) else { return (0, vec![span.clone()]) };
        let (mut keys, mut gaps, mut next) = (0, Vec::new(), &span.start);
        let from = self.spans.range::<Bytes, _>((Included(&span.start), Unbounded));
        for (start, counted) in from {
            if span.end.as_ref().is_some_and(|end| counted.end > *end) {
                break;
            }
            if next < start {
                gaps.push(Span { start: next.clone(), end: Some(start.clone()) });
            }
            keys += counted.keys;
            next = &counted.end;
        }
        if span.is_below_end(next) {
            gaps.push(Span { start: next.clone(), end: span.end.clone() });
        }
        for change in later.filter(|change| span.contains(&change.pair.key)) {
            let before = gaps.partition_point(|gap| gap.start <= change.pair.key);
            if !gaps[..before].last().is_some_and(|gap| gap.contains(&change.pair.key)) {
                keys -= change.growth();
            }
        }
        (keys, gaps)
    }

    /// Adds spans that were counted at `revision`. They must be disjoint and in key order.
    pub fn learn(&mut self, mut spans: Vec<Counted>, revision: i64, recent: &Recent) {
        let Some(later) = recent.since(revision + 1) else { return };
        for change in later {
            let before = spans.partition_point(|span| span.start <= change.pair.key);
            if let Some(span) = spans[..before].last_mut().filter(|span| change.pair.key < span.end)
            {
                span.keys += change.growth();
            }
        }
        if self.bytes > MAX_BYTES {
            *self = Counts::default();
        }
        for span in spans {
            let below = self.spans.range::<Bytes, _>((Unbounded, Excluded(&span.end))).next_back();
            if below.is_none_or(|(_, below)| below.end <= span.start) {
                self.bytes += span.bytes();
                self.spans.insert(span.start.clone(), span);
            }
        }
    }
}
