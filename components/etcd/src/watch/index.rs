//! An index from spans to ids, which finds the spans that contain a key.
//!
//! Spans are grouped by the prefix that all their keys share. A key's spans are then in the groups of its
//! own prefixes, and only the lengths that are in use are looked up.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::log::Change;
use crate::span::Span;

#[derive(Default)]
pub struct SpanIndex {
    spans: BTreeMap<(Bytes, Span), BTreeSet<i64>>,
    /// How many spans have a common prefix of each length.
    lengths: BTreeMap<usize, usize>,
}

impl SpanIndex {
    /// Returns whether the span is new.
    pub fn insert(&mut self, span: &Span, id: i64) -> bool {
        let prefix = span.common_prefix();
        let length = prefix.len();
        let ids = self.spans.entry((prefix, span.clone())).or_default();
        let is_new = ids.is_empty();
        ids.insert(id);
        *self.lengths.entry(length).or_default() += usize::from(is_new);
        is_new
    }

    /// Returns whether that was the span's last id.
    pub fn remove(&mut self, span: &Span, id: i64) -> bool {
        let entry = (span.common_prefix(), span.clone());
        if !self.spans.get_mut(&entry).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            return false;
        }
        self.spans.remove(&entry);
        let spans = self.lengths.entry(entry.0.len()).or_default();
        *spans -= 1;
        if *spans == 0 {
            self.lengths.remove(&entry.0.len());
        }
        true
    }

    pub fn spans(&self) -> impl Iterator<Item = &Span> {
        self.spans.keys().map(|(_, span)| span)
    }

    /// The ids of each span that contains `key`.
    pub fn containing<'a>(&'a self, key: &'a Bytes) -> impl Iterator<Item = &'a BTreeSet<i64>> {
        self.lengths.range(..=key.len()).flat_map(move |(&length, _)| {
            let group = self.spans.range((key.slice(..length), Span::default())..);
            group
                .take_while(move |((prefix, span), _)| {
                    prefix[..] == key[..length] && span.start <= *key
                })
                .filter(move |((_, span), _)| span.is_below_end(key))
                .map(|(_, ids)| ids)
        })
    }

    /// The ids of each span that has changes, with the revision of its first. They are in the order of those
    /// revisions.
    pub fn concerned(&self, changes: &[Arc<Change>]) -> Vec<(i64, i64)> {
        let (mut seen, mut found) = (HashSet::new(), Vec::new());
        for change in changes {
            for ids in self.containing(&change.pair.key) {
                if seen.insert(std::ptr::from_ref(ids)) {
                    found.extend(ids.iter().map(|id| (change.revision(), *id)));
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_key_finds_exactly_the_spans_that_contain_it(
            bounds in vec((vec(0..3u8, 1..4), vec(0..3u8, 0..4), any::<bool>()), 0..30),
            key in vec(0..3u8, 1..5),
        ) {
            let (mut index, mut expected, key) = (SpanIndex::default(), Vec::new(), Bytes::from(key));
            for (id, (start, end, _)) in (0..).zip(&bounds) {
                index.insert(&Span::new(start, end), id);
            }
            for (id, (start, end, stays)) in (0..).zip(&bounds) {
                let span = Span::new(start, end);
                if !*stays {
                    index.remove(&span, id);
                } else if span.contains(&key) {
                    expected.push(id);
                }
            }
            let mut found: Vec<i64> = index.containing(&key).flatten().copied().collect();
            found.sort_unstable();
            prop_assert_eq!(found, expected);
        }
    }
}
