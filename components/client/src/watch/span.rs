//! A span is a part of a watch's range that one region serves, with the progress of its delivery.
//! The progress outlasts the span's subscription, so the next subscription loses and repeats
//! nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_model::{KeyRange, StoreId, Timestamp};

/// The memory that a remembered key takes on top of its bytes.
const KEY_OVERHEAD_BYTES: usize = 96;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));

/// The state of a span's subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Locating,
    Subscribing(StoreId),
    Live(StoreId),
}

pub(super) struct Span {
    /// A new id for each subscription.
    pub id: u64,
    pub range: KeyRange,
    pub stage: Stage,
    /// Whether any subscription of its keys has been live. If so, the next one has missed changes.
    pub was_live: bool,
    /// All commits of its keys up to this timestamp have been delivered.
    pub since: Timestamp,
    /// For its keys below `unscanned`, all commits up to this timestamp have been delivered.
    resolved: Timestamp,
    /// The first key that the catch-up scan has not passed; `None` after the scan.
    pub unscanned: Option<Bytes>,
    /// The subscription's last resolved timestamp, also if the watch was paused and did not take it.
    pub offered: Timestamp,
    /// Each key's last delivered commit, if that is above the key's frontier.
    delivered: BTreeMap<Bytes, Timestamp>,
    delivered_bytes: usize,
    pub backoff: Backoff,
}

fn bytes_of(delivered: &BTreeMap<Bytes, Timestamp>) -> usize {
    delivered.keys().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum()
}

impl Span {
    pub fn new(range: KeyRange, since: Timestamp) -> Span {
        Span {
            id: 0,
            unscanned: Some(range.start().clone()),
            range,
            stage: Stage::Locating,
            was_live: false,
            since,
            resolved: since,
            offered: Timestamp::ZERO,
            delivered: BTreeMap::new(),
            delivered_bytes: 0,
            backoff: RETRY_BACKOFF,
        }
    }

    pub fn store(&self) -> Option<StoreId> {
        match self.stage {
            Stage::Locating => None,
            Stage::Subscribing(store) | Stage::Live(store) => Some(store),
        }
    }

    pub fn set_live(&mut self, store: StoreId) {
        (self.stage, self.was_live, self.backoff) = (Stage::Live(store), true, RETRY_BACKOFF);
    }

    /// The timestamp up to which all commits of its keys have been delivered.
    pub fn frontier(&self) -> Timestamp {
        if self.unscanned.is_none() { self.resolved } else { self.since }
    }

    pub fn frontier_of(&self, key: &Bytes) -> Timestamp {
        let is_scanned = self.unscanned.as_ref().is_none_or(|first| key < first);
        if is_scanned { self.resolved } else { self.since }
    }

    /// The memory that it needs to recognize repeated versions.
    pub fn delivered_bytes(&self) -> usize {
        self.delivered_bytes
    }

    /// Records a version as delivered. Returns false if it was delivered before.
    pub fn admit(&mut self, key: &Bytes, commit_ts: Timestamp) -> bool {
        if commit_ts <= self.frontier_of(key) {
            return false;
        }
        match self.delivered.get_mut(key) {
            Some(last) if commit_ts <= *last => return false,
            Some(last) => *last = commit_ts,
            None => {
                // Copy the key, which is a slice of its response.
                self.delivered.insert(Bytes::copy_from_slice(key), commit_ts);
                self.delivered_bytes += key.len() + KEY_OVERHEAD_BYTES;
            }
        }
        true
    }

    /// Forgets what was delivered of these keys, whose history is gone.
    pub fn forget(&mut self, range: &KeyRange) {
        self.delivered.retain(|key, _| !range.contains(key));
        self.delivered_bytes = bytes_of(&self.delivered);
    }

    /// Records the subscription's progress. Call it after admitting the changes that came with it.
    pub fn advance(&mut self, unscanned: Option<Bytes>, resolved: Timestamp) {
        (self.unscanned, self.resolved) = (unscanned, self.resolved.max(resolved));
        let mut delivered = std::mem::take(&mut self.delivered);
        delivered.retain(|key, last| *last > self.frontier_of(key));
        (self.delivered_bytes, self.delivered) = (bytes_of(&delivered), delivered);
    }

    /// Splits off the keys from `at` on, from a span without a subscription. Returns `None` unless
    /// both parts have keys.
    pub fn split_off(&mut self, at: &Bytes) -> Option<Span> {
        let parts = self.range.split_at(std::slice::from_ref(at))?;
        let [head, tail] = <[KeyRange; 2]>::try_from(parts).ok()?;
        let delivered = self.delivered.split_off(at);
        let delivered_bytes = bytes_of(&delivered);
        (self.range, self.delivered_bytes) = (head, self.delivered_bytes - delivered_bytes);
        let was_live = self.was_live;
        Some(Span { was_live, delivered, delivered_bytes, ..Span::new(tail, self.since) })
    }

    /// Whether one subscription can serve this span and the one after it.
    pub fn can_join(&self, next: &Span) -> bool {
        next.stage == Stage::Locating && (next.since, next.was_live) == (self.since, self.was_live)
    }

    pub fn join(&mut self, mut next: Span) {
        self.range = self.range.spanning(&next.range);
        self.delivered.append(&mut next.delivered);
        self.delivered_bytes += next.delivered_bytes;
    }

    /// The spans to subscribe after this subscription has ended: the keys that the scan had passed,
    /// and the others.
    pub fn into_remains(mut self) -> Vec<Span> {
        let tail = self.unscanned.clone().and_then(|first| self.split_off(&first));
        let since = self.frontier_of(self.range.start());
        let Span { range, was_live, delivered, delivered_bytes, backoff, .. } = self;
        let head =
            Span { was_live, delivered, delivered_bytes, backoff, ..Span::new(range, since) };
        [head].into_iter().chain(tail).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_that_ends_in_its_scan_keeps_its_progress_and_repeats_nothing() {
        let (a, m) = (Bytes::from("a"), Bytes::from("m"));
        let mut span = Span::new(KeyRange::all(), Timestamp(10));
        assert!(!span.admit(&a, Timestamp(10)));
        for (key, at) in [(&a, 15), (&a, 25), (&m, 12)] {
            assert!(span.admit(key, Timestamp(at)));
        }
        span.advance(Some(m.clone()), Timestamp(20));
        assert_eq!(span.frontier(), Timestamp(10));
        let Ok([mut head, mut tail]) = <[Span; 2]>::try_from(span.into_remains()) else {
            panic!("the scan had passed a part");
        };
        assert_eq!((head.since, tail.since), (Timestamp(20), Timestamp(10)));
        assert_eq!((head.range.end(), tail.range.start()), (Some(&m), &m));
        assert!(!head.admit(&a, Timestamp(25)) && head.admit(&a, Timestamp(26)));
        assert!(!tail.admit(&m, Timestamp(12)) && tail.admit(&m, Timestamp(13)));
        head.advance(None, Timestamp(26));
        assert_eq!(head.delivered_bytes(), 0);
    }
}
