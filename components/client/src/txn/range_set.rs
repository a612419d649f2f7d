//! Sets of keys that are kept as ranges, and requests to the regions that hold them.

use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use esker_model::KeyRange;
use esker_rpc::convert::end_key;
use esker_rpc::proto::kvrpcpb::{self, KeyError, LockInfo, Op, RangeMutation};
use futures_util::{StreamExt, stream};
use rpds::RedBlackTreeMapSync;

use super::{TxnClient, locks_of};
use crate::error::ClientError;
use crate::kv::{At, MAX_CONCURRENT_REGIONS, RegionRequest, Route};

/// The most ranges in one request.
pub(super) const MAX_REQUEST_RANGES: usize = 64;

/// Ranges that neither overlap nor touch. A clone takes constant time.
#[derive(Clone, Default)]
pub(super) struct RangeSet {
    /// By their starts.
    ranges: RedBlackTreeMapSync<Bytes, KeyRange>,
    /// The total size of their bounds.
    bytes: usize,
}

pub(super) fn bound_bytes(range: &KeyRange) -> usize {
    range.start().len() + range.end().map_or(0, Bytes::len)
}

/// The part of `range` from `key` on.
pub(super) fn from_key(range: &KeyRange, key: Option<&Bytes>) -> Option<KeyRange> {
    range.intersection(&KeyRange::from(key?.clone()))
}

/// The part of `range` below `key`.
pub(super) fn below_key(range: &KeyRange, key: &Bytes) -> Option<KeyRange> {
    range.intersection(&KeyRange::new(Bytes::new(), Some(key.clone())).ok()?)
}

pub(super) fn to_wire(range: &KeyRange) -> kvrpcpb::KeyRange {
    kvrpcpb::KeyRange { start_key: range.start().clone(), end_key: end_key(range) }
}

pub(super) fn to_mutations(ranges: &[KeyRange], op: Op) -> Vec<RangeMutation> {
    let mutation = |range: &KeyRange| RangeMutation {
        start_key: range.start().clone(),
        end_key: end_key(range),
        op: op.into(),
    };
    ranges.iter().map(mutation).collect()
}

impl RangeSet {
    pub(super) fn len(&self) -> usize {
        self.ranges.size()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The ranges, in key order.
    pub(super) fn to_vec(&self) -> Vec<KeyRange> {
        if self.is_empty() { Vec::new() } else { self.ranges.values().cloned().collect() }
    }

    pub(super) fn insert(&mut self, mut range: KeyRange) {
        while let Some(near) = self.last(range.end().map_or(Unbounded, |end| Included(&end[..])))
            && near.end().is_none_or(|end| end >= range.start())
        {
            let near = near.clone();
            self.ranges.remove_mut(near.start());
            self.bytes -= bound_bytes(&near);
            range = range.spanning(&near);
        }
        self.bytes += bound_bytes(&range);
        self.ranges.insert_mut(range.start().clone(), range);
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.last(Included(key)).is_some_and(|range| range.contains(key))
    }

    /// What is left of `range` after the keys of this set with which a scan of it would begin.
    pub(super) fn skip(&self, range: &KeyRange, reverse: bool) -> Option<KeyRange> {
        let end = range.end().map(|end| &end[..]);
        if reverse {
            match self.last(end.map_or(Unbounded, Excluded)) {
                Some(run) if run.contains_below(end) => below_key(range, run.start()),
                _ => Some(range.clone()),
            }
        } else {
            match self.last(Included(range.start())) {
                Some(run) if run.contains(range.start()) => from_key(range, run.end()),
                _ => Some(range.clone()),
            }
        }
    }

    /// The parts of `range` that are outside this set, in key order.
    pub(super) fn gaps(&self, range: &KeyRange) -> Vec<KeyRange> {
        let (mut gaps, mut left) = (Vec::new(), self.skip(range, false));
        for (start, run) in self.ranges.range::<Bytes, _>((Excluded(range.start()), Unbounded)) {
            let Some(rest) = left.take_if(|rest| rest.contains(start)) else { break };
            gaps.extend(below_key(&rest, start));
            left = from_key(&rest, run.end());
        }
        gaps.extend(left);
        gaps
    }

    /// The last range that starts within a bound.
    fn last(&self, bound: std::ops::Bound<&[u8]>) -> Option<&KeyRange> {
        if self.is_empty() {
            return None;
        }
        self.ranges.range::<[u8], _>((Unbounded, bound)).next_back().map(|(_, range)| range)
    }
}

impl FromIterator<KeyRange> for RangeSet {
    fn from_iter<T: IntoIterator<Item = KeyRange>>(ranges: T) -> Self {
        let mut set = RangeSet::default();
        ranges.into_iter().for_each(|range| set.insert(range));
        set
    }
}

/// The ranges of one request, and its response.
type Responded<R> = (Vec<KeyRange>, <R as esker_rpc::service::Procedure>::Response);

impl TxnClient {
    /// Sends requests for ranges, each clipped to one region, to several regions at a time. The
    /// ranges must be in key order, and must not overlap. After an error, any of the requests may
    /// have been applied.
    pub(super) async fn for_ranges<R: RegionRequest>(
        &self,
        ranges: &[KeyRange],
        make: impl Fn(&[KeyRange]) -> R,
    ) -> Result<Vec<Responded<R>>, ClientError> {
        debug_assert!(ranges.is_sorted_by_key(KeyRange::start), "ranges are in key order");
        let mut parts = Vec::new();
        for chunk in ranges.chunks(MAX_REQUEST_RANGES) {
            let mut left = chunk.to_vec();
            while let Some(first) = left.first() {
                let route = self.kv.locate::<R>(first.start()).await?;
                let part;
                (part, left) = self.clip::<R>(&left, &route);
                parts.push(self.send_ranges(part, &make));
            }
        }
        let mut in_flight = stream::iter(parts).buffer_unordered(MAX_CONCURRENT_REGIONS);
        let mut responses = Vec::new();
        while let Some(part) = in_flight.next().await {
            responses.extend(part?);
        }
        Ok(responses)
    }

    /// Like [`for_ranges`](Self::for_ranges), for requests that may meet locks. Returns the ranges whose
    /// requests did, and those locks. Any other of a response's `errors` is a failure.
    pub(super) async fn try_ranges<R: RegionRequest>(
        &self,
        ranges: &[KeyRange],
        make: impl Fn(&[KeyRange]) -> R,
        errors: fn(R::Response) -> Vec<KeyError>,
    ) -> Result<(Vec<KeyRange>, Vec<LockInfo>), ClientError> {
        let (mut blocked, mut locks) = (RangeSet::default(), Vec::new());
        for (part, response) in self.for_ranges(ranges, make).await? {
            let met = locks_of(R::CALL, part[0].start(), errors(response))?;
            if !met.is_empty() {
                locks.extend(met);
                part.into_iter().for_each(|range| blocked.insert(range));
            }
        }
        Ok((blocked.to_vec(), locks))
    }

    /// Sends ranges that lay in one region. They take several requests if it has split since.
    async fn send_ranges<R: RegionRequest>(
        &self,
        mut left: Vec<KeyRange>,
        make: &impl Fn(&[KeyRange]) -> R,
    ) -> Result<Vec<Responded<R>>, ClientError> {
        let mut responses = Vec::new();
        while let Some(first) = left.first() {
            let request = |route: &Route| make(&self.clip::<R>(&left, route).0);
            let (route, response) = self.kv.call_region_at(At::Key, first.start(), request).await?;
            let part;
            (part, left) = self.clip::<R>(&left, &route);
            responses.push((part, response));
        }
        Ok(responses)
    }

    /// Splits ranges into what lies in the region of their first key, and what lies above it.
    fn clip<R: RegionRequest>(
        &self,
        ranges: &[KeyRange],
        route: &Route,
    ) -> (Vec<KeyRange>, Vec<KeyRange>) {
        // Only a bound above every valid key leads to a region without keys. Its store refuses that.
        let held = self.kv.keys_in::<R>(route).unwrap_or_default();
        let inside = ranges.iter().filter_map(|range| range.intersection(&held));
        let above = ranges.iter().filter_map(|range| from_key(range, held.end()));
        (inside.collect(), above.collect())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const KEYS: u8 = 24;

    fn random_range(rng: &mut StdRng) -> KeyRange {
        let start = rng.random_range(0..KEYS);
        let end = Some(start + rng.random_range(1..6)).filter(|end| *end < KEYS);
        KeyRange::new(vec![start].into(), end.map(|end| vec![end].into())).unwrap()
    }

    fn keys_of(ranges: &[KeyRange]) -> Vec<u8> {
        (0..KEYS).filter(|key| ranges.iter().any(|range| range.contains(&[*key]))).collect()
    }

    #[test]
    fn a_range_set_agrees_with_the_keys_of_its_ranges() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..500 {
            let ranges: Vec<_> = (0..4).map(|_| random_range(&mut rng)).collect();
            let set: RangeSet = ranges.iter().cloned().collect();
            assert_eq!(keys_of(&set.to_vec()), keys_of(&ranges));
            assert!(set.to_vec().is_sorted_by(|a, b| a.end().is_some_and(|end| end < b.start())));
            assert_eq!(set.bytes(), set.to_vec().iter().map(bound_bytes).sum::<usize>());

            let asked = [random_range(&mut rng)];
            let (all, is_in) = (keys_of(&asked), |key: &u8| set.contains(&[*key]));
            let outside: Vec<u8> = all.iter().copied().filter(|key| !is_in(key)).collect();
            assert_eq!(keys_of(&set.gaps(&asked[0])), outside);
            let skipped = |reverse| keys_of(set.skip(&asked[0], reverse).as_slice());
            assert_eq!(skipped(false), all[all.iter().take_while(|key| is_in(key)).count()..]);
            let last = all.iter().rev().take_while(|key| is_in(key)).count();
            assert_eq!(skipped(true), all[..all.len() - last]);
        }
    }
}
