//! The range index of a store: which region holds which keys, which peers are waiting for their
//! data, and the messages that arrived before their region existed.
//!
//! A store's workers and apply workers share it. It is used only when regions are created, removed
//! or change their range, never by reads and writes.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

use bytes::Bytes;
use esker_model::{KeyRange, PeerId, RegionId};
use esker_raft::MessageBody;
use parking_lot::Mutex;

use crate::config::{MAX_EARLY_BYTES, MAX_EARLY_MESSAGES, MAX_EARLY_REGIONS};
use crate::envelope::{Address, Consensus};
use crate::router::validation::{Checked, KeySpan, ValidatedMessage};

/// The placeholder owner of a range that belongs to no region, until its data is deleted.
const UNOWNED: RegionId = RegionId(0);

/// The ranges of a store's initialized regions. They never overlap.
#[derive(Debug, Default)]
pub struct RangeIndex {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The ranges, keyed by start key.
    by_start: BTreeMap<Bytes, (KeyRange, RegionId)>,
    /// The start keys of each region's ranges. A region has one range, or several while a snapshot
    /// replaces its data.
    starts: HashMap<RegionId, Vec<Bytes>>,
    /// Maps each region that is waiting to be merged to its target. A snapshot of the target
    /// displaces such a source: if it covers some of the source's keys, the merge has happened.
    merging: HashMap<RegionId, RegionId>,
    /// The ranges of the displaced merge sources.
    displaced: HashMap<RegionId, KeyRange>,
    /// The store's empty peers, which have no data and no range yet. Each was admitted when no
    /// other region overlapped its range. Another region may have claimed the range since, through
    /// a snapshot from before a split. That split has then yet to be applied here, and will provide
    /// the peer's data. There are at most [`MAX_EMPTY_PEERS`] per worker, plus those that a split
    /// has just initialized.
    ///
    /// [`MAX_EMPTY_PEERS`]: crate::config::MAX_EMPTY_PEERS
    empty: HashMap<RegionId, Empty>,
    /// Messages for regions that a split on this store has yet to create, so that
    /// the new region's first election is not lost. At most [`MAX_EARLY_BYTES`].
    early: HashMap<RegionId, Vec<ValidatedMessage>>,
}

/// The memory that one early message takes: see [`early`].
const EARLY_MESSAGE_BYTES: usize = size_of::<ValidatedMessage>() + size_of::<Consensus>();
const _: () =
    assert!(MAX_EARLY_REGIONS * MAX_EARLY_MESSAGES * EARLY_MESSAGE_BYTES <= MAX_EARLY_BYTES);

/// The part of a message that is kept until its region exists here. Only election messages and a
/// leader's empty appends and heartbeats are kept. A message with entries or data is dropped,
/// because its leader resends it.
///
/// The result holds no byte string. Such a string would pin the whole buffer that the message
/// arrived in, which can be a thousand times as large as the message. The message's range is needed
/// only to create a peer, and the split does that.
fn early(address: &Address, consensus: &Consensus) -> Option<ValidatedMessage> {
    let is_small = match &consensus.message.body {
        MessageBody::Append { entries, .. } => entries.is_empty(),
        MessageBody::Heartbeat { .. } | MessageBody::Vote { .. } | MessageBody::PreVote { .. } => {
            true
        }
        _ => false,
    };
    if !is_small {
        return None;
    }

    let message = consensus.message.clone();
    let kept =
        Consensus { message, applied: consensus.applied, creates: None, short_timeout: None };
    Some(ValidatedMessage {
        address: *address,
        content: Checked::Raft(Box::new(kept), KeySpan::default()),
    })
}

/// A peer without data.
#[derive(Debug)]
struct Empty {
    peer: PeerId,
    state: EmptyPeerState,
}

/// The state of an empty peer.
#[derive(Debug, PartialEq, Eq)]
enum EmptyPeerState {
    /// The peer is waiting for a snapshot or a split to provide its data.
    Waits,
    /// A split has provided its data, or is about to, and its worker does not know that yet.
    /// Meanwhile the peer can be neither replaced nor removed.
    Filled,
    /// The peer is being removed, so a split must not initialize it.
    Leaves,
}

impl Inner {
    fn overlapping(&self, wanted: &KeyRange, except: RegionId) -> Option<RegionId> {
        let start = &wanted.start()[..];
        let before =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(start))).next_back();
        let inside = self.by_start.range::<[u8], _>((Bound::Excluded(start), Bound::Unbounded));
        before
            .into_iter()
            .chain(inside)
            .take_while(|(start, _)| wanted.is_above(start))
            .find(|(_, (range, region))| {
                *region != except
                    && range.overlaps(wanted)
                    && self.merging.get(region) != Some(&except)
            })
            .map(|(_, (_, region))| *region)
    }

    fn insert(&mut self, region: RegionId, range: KeyRange) {
        // Allocate space for just one key: most regions have one range, and there may be many
        // thousands of regions.
        let starts = self.starts.entry(region).or_insert_with(|| Vec::with_capacity(1));
        starts.push(range.start().clone());
        self.by_start.insert(range.start().clone(), (range, region));
    }

    fn remove(&mut self, region: RegionId) {
        for start in self.starts.remove(&region).unwrap_or_default() {
            self.by_start.remove(&start);
        }
    }

    /// Removes the region's ranges and its pending merge.
    fn forget(&mut self, region: RegionId) {
        self.remove(region);
        self.merging.remove(&region);
        self.displaced.remove(&region);
    }

    /// Replaces the ranges of `region`. Its merge sources are displaced if they overlap the new
    /// ranges, and restored if they no longer do.
    fn put(&mut self, region: RegionId, ranges: Vec<KeyRange>) {
        self.remove(region);
        let sources: Vec<RegionId> =
            self.merging.iter().filter(|(_, into)| **into == region).map(|(id, _)| *id).collect();
        for source in sources {
            let is_displaced =
                |range: &KeyRange| ranges.iter().any(|wanted| wanted.overlaps(range));
            if let Some(range) = self.displaced.get(&source) {
                if !is_displaced(range) {
                    let range = range.clone();
                    self.displaced.remove(&source);
                    self.insert(source, range);
                }
            } else if let Some(range) = self.range_of(source).filter(|range| is_displaced(range)) {
                self.remove(source);
                self.displaced.insert(source, range);
            }
        }
        for range in ranges {
            self.insert(region, range);
        }
    }

    /// The range of a region that has one.
    fn range_of(&self, region: RegionId) -> Option<KeyRange> {
        let start = self.starts.get(&region)?.first()?;
        self.by_start.get(start).map(|(range, _)| range.clone())
    }
}

/// Coalesces overlapping ranges.
fn disjoint(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|one, other| one.start().cmp(other.start()));
    let mut parts: Vec<KeyRange> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match parts.last_mut() {
            Some(last) if last.overlaps(&range) => *last = last.spanning(&range),
            _ => parts.push(range),
        }
    }
    parts
}

impl RangeIndex {
    /// Assigns the range to `region`, unless another region overlaps it.
    ///
    /// # Errors
    /// The overlapping region.
    pub fn claim(&self, region: RegionId, range: &KeyRange) -> Result<(), RegionId> {
        let mut inner = self.inner.lock();
        if let Some(other) = inner.overlapping(range, region) {
            return Err(other);
        }
        inner.put(region, vec![range.clone()]);
        Ok(())
    }

    /// Assigns a snapshot's range to `region`. The region also keeps its current range, and takes
    /// those of the merge sources that the snapshot has absorbed, because their data has yet to be
    /// deleted.
    ///
    /// # Errors
    /// Another region that overlaps one of these ranges.
    pub fn claim_for_snapshot(
        &self,
        region: RegionId,
        before: Option<&KeyRange>,
        brought: &KeyRange,
    ) -> Result<(), RegionId> {
        let mut inner = self.inner.lock();
        let mut ranges: Vec<KeyRange> = before.into_iter().chain([brought]).cloned().collect();
        let sources = inner.merging.iter().filter(|(_, into)| **into == region);
        let sources: Vec<_> = sources.filter_map(|(source, _)| inner.range_of(*source)).collect();
        ranges.extend(sources.into_iter().filter(|range| range.overlaps(brought)));
        let ranges = disjoint(ranges);
        if let Some(other) = ranges.iter().find_map(|range| inner.overlapping(range, region)) {
            return Err(other);
        }
        inner.put(region, ranges);
        Ok(())
    }

    /// The start keys of this store's regions that are greater than `after` and at most `to`.
    pub fn starts(&self, after: &[u8], to: &[u8]) -> Vec<Bytes> {
        if after >= to {
            return Vec::new();
        }
        let inner = self.inner.lock();
        let between = (Bound::Excluded(after), Bound::Included(to));
        inner.by_start.range::<[u8], _>(between).map(|(start, _)| start.clone()).collect()
    }

    /// Records the target into which a region is waiting to be merged, or clears it.
    pub fn merges(&self, region: RegionId, into: Option<RegionId>) {
        let mut inner = self.inner.lock();
        match into {
            Some(into) => inner.merging.insert(region, into),
            None => inner.merging.remove(&region),
        };
    }

    /// Whether the region waits to be merged into another.
    pub fn is_merging(&self, region: RegionId) -> bool {
        self.inner.lock().merging.contains_key(&region)
    }

    /// The merge sources that `target` has displaced.
    pub fn displaced_by(&self, target: RegionId) -> Vec<RegionId> {
        let inner = self.inner.lock();
        let into = |source: &&RegionId| inner.merging.get(source) == Some(&target);
        inner.displaced.keys().filter(into).copied().collect()
    }

    /// Atomically replaces `region` and its neighbour `source` by the merged range.
    pub fn commit_merge(&self, region: RegionId, range: &KeyRange, source: RegionId) {
        let mut inner = self.inner.lock();
        inner.forget(source);
        inner.put(region, vec![range.clone()]);
    }

    pub fn release(&self, region: RegionId) {
        let mut inner = self.inner.lock();
        // Restore the merge sources that it displaced.
        inner.put(region, Vec::new());
        inner.forget(region);
    }

    /// Atomically replaces a region by the parts of its split. Some parts may have no replica on
    /// this store. Those `unowned` ranges stay reserved until [`RangeIndex::cleared`].
    pub fn replace(
        &self,
        parent: RegionId,
        parts: impl Iterator<Item = (RegionId, KeyRange)>,
        unowned: impl Iterator<Item = KeyRange>,
    ) {
        let mut inner = self.inner.lock();
        inner.remove(parent);
        for (region, range) in parts {
            inner.remove(region);
            inner.insert(region, range);
        }
        for range in unowned {
            inner.by_start.insert(range.start().clone(), (range, UNOWNED));
        }
    }

    /// Frees an unowned range after its data has been deleted.
    pub fn cleared(&self, range: &KeyRange) {
        let mut inner = self.inner.lock();
        if inner.by_start.get(range.start()).is_some_and(|(_, region)| *region == UNOWNED) {
            inner.by_start.remove(range.start());
        }
    }

    /// Admits an empty peer for a region with this range. Returns false while another region
    /// overlaps the range, or while a split has just initialized another peer of the region.
    pub fn admit(&self, region: RegionId, peer: PeerId, range: &KeyRange) -> bool {
        let mut inner = self.inner.lock();
        if inner.overlapping(range, region).is_some() || inner.empty.contains_key(&region) {
            return false;
        }
        inner.empty.insert(region, Empty { peer, state: EmptyPeerState::Waits });
        true
    }

    /// Decides whether a split initializes `peer`. It does not if the peer has already left, or a
    /// later peer has been created: the split would resurrect a removed peer, or replace one that
    /// has voted. `is_over` reports whether the disk shows either case. It is consulted after the
    /// in-memory state, which holds a leaving peer until its removal is on disk.
    ///
    /// # Errors
    /// Any error of `is_over`.
    pub fn fill<E>(
        &self,
        region: RegionId,
        peer: PeerId,
        is_over: impl FnOnce() -> Result<bool, E>,
    ) -> Result<bool, E> {
        let mut inner = self.inner.lock();
        let is_over = match inner.empty.get(&region) {
            Some(empty) => empty.peer > peer || empty.state == EmptyPeerState::Leaves,
            None => is_over()?,
        };
        if !is_over {
            inner.empty.insert(region, Empty { peer, state: EmptyPeerState::Filled });
        }
        Ok(!is_over)
    }

    /// Marks a peer as leaving, and returns whether it may be removed now. An empty peer may not
    /// while a split is initializing it. It is removed afterwards.
    pub fn leave(&self, region: RegionId) -> bool {
        match self.inner.lock().empty.get_mut(&region) {
            Some(Empty { state: EmptyPeerState::Filled, .. }) => false,
            Some(empty) => {
                empty.state = EmptyPeerState::Leaves;
                true
            }
            None => true,
        }
    }

    /// Stops tracking the region's peer as empty, because it has its data or is gone.
    pub fn settle(&self, region: RegionId) {
        self.inner.lock().empty.remove(&region);
    }

    /// Whether the region has a range here.
    pub fn has(&self, region: RegionId) -> bool {
        self.inner.lock().starts.contains_key(&region)
    }

    pub fn overlaps(&self, range: &KeyRange, except: RegionId) -> bool {
        self.overlapping_region(range, except).is_some()
    }

    /// A region other than `of` that overlaps the range.
    pub fn overlapping_region(&self, range: &KeyRange, of: RegionId) -> Option<RegionId> {
        self.inner.lock().overlapping(range, of)
    }

    /// Keeps the essential part of a message for a region that does not exist here yet, within
    /// bounds.
    pub fn keep_early(&self, address: &Address, consensus: &Consensus) {
        let Some(message) = early(address, consensus) else { return };
        let mut inner = self.inner.lock();
        let region = address.region;
        if inner.early.len() >= MAX_EARLY_REGIONS && !inner.early.contains_key(&region) {
            // The awaited splits may never be applied here. Dropping these messages is safe,
            // because they only save time.
            inner.early.clear();
        }
        let kept = inner.early.entry(region).or_default();
        if kept.len() >= MAX_EARLY_MESSAGES {
            kept.remove(0);
        }
        kept.push(message);
    }

    pub fn take_early(&self, region: RegionId) -> Vec<ValidatedMessage> {
        self.inner.lock().early.remove(&region).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use esker_model::{Epoch, LogIndex, Peer, StoreId, Term};
    use esker_raft::{CommitPoint, Entry, GroupId, Message, Payload, Stamp};

    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        let key = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        KeyRange::new(key(start), Some(key(end)).filter(|end| !end.is_empty())).unwrap()
    }

    #[test]
    fn a_range_is_claimed_once() {
        let ranges = RangeIndex::default();
        ranges.claim(RegionId(1), &range("b", "d")).unwrap();
        assert_eq!(ranges.claim(RegionId(2), &range("c", "")), Err(RegionId(1)));
        assert_eq!(ranges.claim(RegionId(2), &range("a", "c")), Err(RegionId(1)));
        assert_eq!(ranges.claim(RegionId(2), &range("", "")), Err(RegionId(1)));
        ranges.claim(RegionId(2), &range("d", "")).unwrap();
        ranges.claim(RegionId(3), &range("", "b")).unwrap();
        assert_eq!(ranges.starts(b"", b"c"), ["b"]);
        assert_eq!(ranges.starts(b"b", b"d"), ["d"]);
        assert!(ranges.overlaps(&range("x", ""), RegionId(9)));
        assert!(!ranges.overlaps(&range("x", ""), RegionId(2)));
        ranges.release(RegionId(2));
        assert!(!ranges.overlaps(&range("x", ""), RegionId(9)));
    }

    #[test]
    fn only_a_snapshot_of_its_target_displaces_a_merge_source() {
        let (target, source) = (RegionId(1), RegionId(2));
        let ranges = RangeIndex::default();
        ranges.claim(target, &range("b", "d")).unwrap();
        ranges.claim(source, &range("d", "g")).unwrap();
        let brought = range("b", "e");
        let before = range("b", "d");
        let claim = || ranges.claim_for_snapshot(target, Some(&before), &brought);
        assert_eq!(claim(), Err(source));
        ranges.merges(source, Some(target));
        assert_eq!(ranges.claim(RegionId(3), &range("e", "f")), Err(source));
        claim().unwrap();
        assert_eq!(ranges.displaced_by(target), [source]);
        // The source's whole range stays claimed until its data is deleted.
        assert_eq!(ranges.claim(RegionId(3), &range("f", "g")), Err(target));
        // The snapshot is not installed after all.
        ranges.claim(target, &before).unwrap();
        assert_eq!(ranges.displaced_by(target), []);
        assert_eq!(ranges.claim(RegionId(3), &range("f", "g")), Err(source));
        // This time it is installed.
        claim().unwrap();
        ranges.claim(target, &brought).unwrap();
        ranges.claim(RegionId(3), &range("f", "g")).unwrap();
        ranges.release(source);
        assert_eq!(ranges.claim(RegionId(4), &range("d", "e")), Err(target));
    }

    #[test]
    fn a_snapshot_takes_no_keys_that_lie_between_what_its_region_had_and_has() {
        let ranges = RangeIndex::default();
        ranges.claim(RegionId(1), &range("a", "c")).unwrap();
        ranges.claim(RegionId(2), &range("c", "e")).unwrap();
        ranges.claim_for_snapshot(RegionId(1), Some(&range("a", "c")), &range("e", "g")).unwrap();
        assert_eq!(ranges.claim(RegionId(3), &range("b", "c")), Err(RegionId(1)));
        assert_eq!(ranges.claim(RegionId(3), &range("f", "h")), Err(RegionId(1)));
        ranges.claim(RegionId(1), &range("e", "g")).unwrap();
        ranges.claim(RegionId(3), &range("a", "c")).unwrap();
    }

    #[test]
    fn a_split_replaces_the_parent_by_its_parts() {
        let ranges = RangeIndex::default();
        ranges.claim(RegionId(1), &range("", "")).unwrap();
        let parts = [(RegionId(2), range("", "m")), (RegionId(1), range("m", ""))];
        ranges.replace(RegionId(1), parts.into_iter(), std::iter::empty());
        assert_eq!(ranges.claim(RegionId(3), &range("a", "b")), Err(RegionId(2)));
        assert_eq!(ranges.claim(RegionId(3), &range("m", "n")), Err(RegionId(1)));
    }

    #[test]
    fn an_unowned_range_of_a_split_is_free_once_it_is_cleared() {
        let ranges = RangeIndex::default();
        ranges.claim(RegionId(1), &range("", "")).unwrap();
        let parts = [(RegionId(1), range("m", ""))];
        ranges.replace(RegionId(1), parts.into_iter(), [range("", "m")].into_iter());
        // Not even a later peer of the same region is admitted.
        assert!(!ranges.admit(RegionId(2), PeerId(9), &range("", "m")));
        assert!(ranges.claim(RegionId(2), &range("", "m")).is_err());
        ranges.cleared(&range("", "m"));
        ranges.claim(RegionId(2), &range("", "m")).unwrap();
        ranges.cleared(&range("", "m"));
        assert!(ranges.overlaps(&range("", "m"), RegionId(9)), "it is the region's now");
    }

    /// Whether a split initializes this peer of region 2, when the disk has no tombstone for it.
    fn fills(ranges: &RangeIndex, peer: u64) -> bool {
        ranges.fill(RegionId(2), PeerId(peer), || Ok::<_, ()>(false)).unwrap()
    }

    #[test]
    fn a_split_fills_the_peer_that_waits_but_none_that_leaves_or_was_followed() {
        let child = RegionId(2);
        let admitted = |peer| {
            let ranges = RangeIndex::default();
            assert!(ranges.admit(child, PeerId(peer), &range("", "m")));
            ranges.claim(RegionId(1), &range("", "")).unwrap();
            ranges
        };
        let ranges = admitted(5);
        assert!(fills(&ranges, 5), "it waits for it");
        assert!(!ranges.leave(child), "it would be removed and filled at the same time");
        ranges.settle(child);
        assert!(ranges.leave(child));

        let ranges = admitted(5);
        assert!(ranges.leave(child));
        assert!(!fills(&ranges, 5), "it leaves");
        ranges.settle(child);
        let is_over = ranges.fill(child, PeerId(5), || Ok::<_, ()>(true));
        assert_eq!(is_over, Ok(false), "it has left");

        assert!(!fills(&admitted(6), 5), "a later peer waits");

        let ranges = RangeIndex::default();
        ranges.claim(RegionId(1), &range("", "")).unwrap();
        assert!(fills(&ranges, 5));
        let parts = [(child, range("", "m")), (RegionId(1), range("m", ""))];
        ranges.replace(RegionId(1), parts.into_iter(), std::iter::empty());
        let later = || ranges.admit(child, PeerId(6), &range("", "m"));
        assert!(!later(), "the peer with the data comes first");
        ranges.settle(child);
        assert!(later());
    }

    /// Delivers a message from the leader or a candidate of a region that is not here yet.
    fn hear(ranges: &RangeIndex, conf_ver: u64, creates: Option<KeyRange>, body: MessageBody) {
        let peer = |id| Peer::voter(PeerId(id), StoreId(id));
        let epoch = Epoch { conf_ver, version: 1 };
        let address = Address { region: RegionId(7), from: peer(1), to: peer(2), epoch };
        let (from, to) = (PeerId(1), PeerId(2));
        let message = Message { group: GroupId(7), from, to, term: Term(6), body };
        ranges.keep_early(
            &address,
            &Consensus { message, applied: LogIndex(0), creates, short_timeout: None },
        );
    }

    fn asks_for_vote() -> MessageBody {
        let (last_index, last_term) = (LogIndex(5), Term(5));
        MessageBody::PreVote { last_index, last_term, commit: CommitPoint::default() }
    }

    #[test]
    fn early_messages_are_few_and_the_newest() {
        let ranges = RangeIndex::default();
        for conf_ver in 0..20 {
            hear(&ranges, conf_ver, None, asks_for_vote());
        }
        let kept = ranges.take_early(RegionId(7));
        assert_eq!(kept.len(), MAX_EARLY_MESSAGES);
        assert_eq!(kept[0].address.epoch.conf_ver, 12);
        assert!(ranges.take_early(RegionId(7)).is_empty());
    }

    /// The buffer in which a batch of messages arrived.
    struct Buffer(Arc<Vec<u8>>);

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    #[test]
    fn an_early_message_keeps_neither_entries_nor_the_buffer_that_it_came_in() {
        let ranges = RangeIndex::default();
        let buffer = Arc::new(vec![b'k'; 4 << 20]);
        let received = Bytes::from_owner(Buffer(buffer.clone()));
        let creates = KeyRange::new(received.slice(..10), Some(received.slice(..20))).unwrap();
        hear(&ranges, 1, Some(creates), asks_for_vote());
        let payload = Payload::Command(received.slice(..100));
        let entries = vec![Entry { term: Term(6), index: LogIndex(6), payload }].into();
        let (prev_index, prev_term) = (LogIndex(5), Term(5));
        let (commit, stamp) = (LogIndex(5), Stamp::default());
        let append = MessageBody::Append { prev_index, prev_term, entries, commit, stamp };
        hear(&ranges, 1, None, append);
        drop(received);
        assert_eq!(Arc::strong_count(&buffer), 1, "the buffer is held");
        let kept = ranges.take_early(RegionId(7));
        let [ValidatedMessage { content: Checked::Raft(consensus, _), .. }] = &kept[..] else {
            panic!("one is kept: {kept:?}");
        };
        assert_eq!(consensus.message.body, asks_for_vote());
    }
}
