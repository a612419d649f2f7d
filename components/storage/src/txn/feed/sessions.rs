//! The sessions of a store's change feed. Tapped changes flow in, and wait in the queue of each
//! session that has a span for them. A session whose queue reaches a limit is dropped entirely, and
//! its client learns of that at its next request.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::{Tap, Tapped};
use esker_rpc::admission::responses::ConnectionQuota;
use esker_rpc::feed::{Keys, SESSION_TIMEOUT};
use esker_rpc::proto::feedpb::Open;
use esker_rpc::proto::kvrpcpb::LockInfo;
use prost::Message;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

use super::catch_up::Cursor;
use super::index::IntervalTree;
use super::resolver::Replica;
use crate::txn::ranges::Stack;
use crate::txn::reader::Version;

const MAX_SESSIONS: usize = 4096;

/// Each poll uses one of the connection's concurrent calls, so this limit leaves most of them for
/// other requests.
const MAX_SESSIONS_PER_CONNECTION: usize = 1024;

/// The memory of a span, apart from its keys.
const SPAN_OVERHEAD_BYTES: usize = 256;

/// The maximum size of one session's queue. It is large enough for the largest log entry.
const MAX_SESSION_QUEUE_BYTES: usize = 16 << 20;

/// The capacity that an empty queue keeps.
const IDLE_QUEUE_ITEMS: usize = 64;

/// The identity of a session, as each request states it. The range is in the client's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Name {
    pub id: u64,
    pub keys: Keys,
    pub range: KeyRange,
}

/// A change that queues share.
pub(super) struct SharedChange {
    pub change: Tapped,
    total_bytes: Arc<AtomicUsize>,
}

impl Drop for SharedChange {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.change.bytes(), Relaxed);
    }
}

/// The result of one resolver round for one session.
#[derive(Default)]
pub(super) struct Resolution {
    pub spans: Vec<(u64, Timestamp)>,
    pub old_locks: Vec<LockInfo>,
}

/// An item in a session's queue. The numbers are span ids.
pub(super) enum Item {
    Change(u64, Arc<SharedChange>),
    /// A range tombstone, and the part of the span whose rows have not been reported as deleted yet.
    Deletion(u64, Box<(KeyRange, Version)>),
    Resolved(Box<Resolution>),
    /// The scan of a raw span has finished. The changes of the keys that it omitted precede this
    /// item.
    Scanned(u64),
    Ended(u64),
}

impl Item {
    /// The item's memory that is not shared with other queues.
    fn own_bytes(&self) -> usize {
        let resolution = match self {
            Item::Resolved(resolution) => resolution,
            Item::Deletion(_, deletion) => {
                let bounds = deletion.0.start().len() + deletion.0.end().map_or(0, Bytes::len);
                return 2 * size_of::<Item>() + size_of_val(&**deletion) + bounds;
            }
            _ => return 2 * size_of::<Item>(),
        };
        let lock_bytes = |lock: &LockInfo| size_of::<LockInfo>() + lock.encoded_len();
        size_of::<Resolution>()
            + size_of_val(&resolution.spans[..])
            + resolution.old_locks.iter().map(lock_bytes).sum::<usize>()
    }

    pub fn bytes(&self) -> usize {
        match self {
            Item::Change(_, shared) => self.own_bytes() + shared.change.bytes(),
            _ => self.own_bytes(),
        }
    }
}

pub(super) struct Span {
    /// The span's range, in stored keys.
    pub range: KeyRange,
    pub since: Timestamp,
    /// The position at which the catch-up scan continues, or `None` once it has finished.
    pub cursor: Option<Cursor>,
    /// The last resolved timestamp that a poll has returned.
    pub resolved: Option<Timestamp>,
    /// The replicas that held the span's keys at the last check.
    pub replicas: Vec<Replica>,
    /// The time since which one of those replicas has not been leading.
    pub unled_since: Option<Instant>,
}

impl Span {
    pub fn new(range: KeyRange, since: Timestamp, cursor: Option<Cursor>, of: Replica) -> Span {
        Span { range, since, cursor, resolved: None, replicas: vec![of], unled_since: None }
    }

    fn bytes(&self) -> usize {
        SPAN_OVERHEAD_BYTES + 2 * self.range.start().len() + self.range.end().map_or(0, Bytes::len)
    }
}

pub(super) struct Session {
    pub name: Name,
    pub options: Open,
    connection: Option<Arc<ConnectionQuota>>,
    pub spans: BTreeMap<u64, Span>,
    /// Span ids by start key. Spans never overlap.
    pub starts: BTreeMap<Bytes, u64>,
    /// The spans with unfinished scans, oldest first. Some may have ended already.
    pub unscanned: VecDeque<u64>,
    span_bytes: usize,
    pub queue: VecDeque<Item>,
    queued_bytes: usize,
    own_bytes: usize,
    /// Wakes the session's poll.
    pub news: Arc<Notify>,
    pub is_polled: bool,
    /// When the resolver should next resolve this session.
    pub resolve_at: Instant,
    used_at: Instant,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.news.notify_one();
    }
}

impl Session {
    pub fn push(&mut self, item: Item) {
        if self.queue.is_empty() {
            self.news.notify_one();
        }
        self.count(&item);
        self.queue.push_back(item);
    }

    /// Returns an item that a poll has taken and not used.
    pub fn put_back(&mut self, item: Item) {
        self.count(&item);
        self.queue.push_front(item);
    }

    fn count(&mut self, item: &Item) {
        self.queued_bytes += item.bytes();
        self.own_bytes += item.own_bytes();
    }

    pub fn pop(&mut self) -> Option<Item> {
        let Some(item) = self.queue.pop_front() else {
            self.queue.shrink_to(IDLE_QUEUE_ITEMS);
            return None;
        };
        self.queued_bytes -= item.bytes();
        self.own_bytes -= item.own_bytes();
        Some(item)
    }

    /// Drops a span, and tells the client.
    pub fn end(&mut self, id: u64) {
        if let Some(span) = self.spans.remove(&id) {
            self.starts.remove(span.range.start());
            self.span_bytes -= span.bytes();
            self.push(Item::Ended(id));
        }
    }

    fn span_of(&self, key: &[u8]) -> Option<u64> {
        let (_, id) = self.starts.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        self.spans[id].range.contains(key).then_some(*id)
    }

    fn spans_in(&self, range: &KeyRange) -> Vec<u64> {
        let below_end = match range.end() {
            Some(end) => self.starts.range::<Bytes, _>(..end),
            None => self.starts.range::<Bytes, _>(..),
        };
        let ids = below_end.rev().map(|(_, id)| *id);
        ids.take_while(|id| self.spans[id].range.overlaps(range)).collect()
    }
}

#[derive(Default)]
pub(super) struct Sessions {
    pub all: BTreeMap<u64, Session>,
    /// The raw and the transactional sessions, indexed by stored range. Some entries may be stale.
    raw: IntervalTree,
    transactional: IntervalTree,
    /// Whether the trees and the tap have ranges of sessions that are gone.
    has_stale_ranges: bool,
    shared_bytes: Arc<AtomicUsize>,
    /// The memory limit of all spans. One MiB holds about 3,000 spans with short keys.
    max_span_bytes: usize,
    /// The memory limit of all queues. A change that several queues hold counts once.
    max_queued_bytes: usize,
}

pub(super) fn no_session() -> Status {
    Status::not_found("the store has dropped the watch's session, which fell behind or was idle")
}

impl Sessions {
    /// Creates sessions whose spans and queues may use `bytes` in total.
    pub fn new(bytes: usize) -> Self {
        Sessions { max_span_bytes: bytes / 3, max_queued_bytes: bytes / 3 * 2, ..Self::default() }
    }

    /// Ends all sessions.
    pub fn clear(&mut self) {
        *self = Sessions::new(self.max_span_bytes + self.max_queued_bytes);
    }

    /// Adds a session. The caller must update the tap.
    pub fn open(
        &mut self,
        name: Name,
        options: Open,
        connection: Option<Arc<ConnectionQuota>>,
    ) -> Result<(), Status> {
        if self.all.contains_key(&name.id) {
            return Err(Status::already_exists("a session has this id"));
        }
        let too_many = |what: &str, limit: usize| {
            Status::resource_exhausted(format!(
                "{what} has {limit} watches, which is the limit: close some, or watch fewer and wider ranges"
            ))
        };
        if self.all.len() >= MAX_SESSIONS {
            return Err(too_many("the store", MAX_SESSIONS));
        }
        if let Some(connection) = &connection {
            let others = self.all.values().filter_map(|session| session.connection.as_ref());
            if others.filter(|other| Arc::ptr_eq(other, connection)).count()
                >= MAX_SESSIONS_PER_CONNECTION
            {
                return Err(too_many("the connection", MAX_SESSIONS_PER_CONNECTION));
            }
        }
        let (id, now) = (name.id, Instant::now());
        let session = Session {
            name,
            options,
            connection,
            spans: BTreeMap::new(),
            starts: BTreeMap::new(),
            unscanned: VecDeque::new(),
            span_bytes: 0,
            queue: VecDeque::new(),
            queued_bytes: 0,
            own_bytes: 0,
            news: Arc::default(),
            is_polled: false,
            resolve_at: now,
            used_at: now,
        };
        self.all.insert(id, session);
        Ok(())
    }

    /// Finds a request's session, and keeps it alive.
    pub fn touch(&mut self, name: &Name) -> Result<&mut Session, Status> {
        let session = self.all.get_mut(&name.id).filter(|session| session.name == *name);
        let session = session.ok_or_else(no_session)?;
        session.used_at = Instant::now();
        Ok(session)
    }

    pub fn remove(&mut self, id: u64) {
        self.has_stale_ranges |= self.all.remove(&id).is_some();
    }

    pub fn subscribe(&mut self, name: &Name, id: u64, span: Span) -> Result<(), Status> {
        let used: usize = self.all.values().map(|session| session.span_bytes).sum();
        if used + span.bytes() > self.max_span_bytes {
            return Err(Status::resource_exhausted(
                "the store's watches cover too many regions: close some, or watch narrower ranges",
            ));
        }
        let session = self.touch(name)?;
        if session.spans.contains_key(&id) || !session.spans_in(&span.range).is_empty() {
            return Err(Status::already_exists(
                "the session has a span with this id or these keys",
            ));
        }
        if span.cursor.is_some() {
            // Drop the ids of spans that ended before their scans, so that they do not accumulate.
            if session.unscanned.len() > 2 * session.spans.len() {
                session.unscanned.retain(|id| session.spans.contains_key(id));
            }
            session.unscanned.push_back(id);
        }
        session.span_bytes += span.bytes();
        session.starts.insert(span.range.start().clone(), id);
        session.spans.insert(id, span);
        session.resolve_at = Instant::now();
        session.news.notify_one();
        Ok(())
    }

    /// Rebuilds the tap's ranges and the trees from the current sessions.
    pub fn update_tap(&mut self, tap: &Tap) {
        let ranges = |keys: Keys| -> Vec<(KeyRange, u64)> {
            let names = self.all.values().map(|session| &session.name);
            let names = names.filter(|name| name.keys == keys);
            names.map(|name| (keys.stored_range(&name.range), name.id)).collect()
        };
        let (raw, transactional) = (ranges(Keys::Raw), ranges(Keys::Transactional));
        let bare = |ranges: &[(KeyRange, u64)]| -> Vec<KeyRange> {
            ranges.iter().map(|(range, _)| range.clone()).collect()
        };
        tap.watch(bare(&raw), bare(&transactional));
        self.raw = IntervalTree::new(raw.into_iter());
        self.transactional = IntervalTree::new(transactional.into_iter());
        self.has_stale_ranges = false;
    }

    /// Drops the sessions whose clients are gone or too slow, and stops tapping their ranges.
    pub fn prune(&mut self, tap: &Tap) {
        let (count, now) = (self.all.len(), Instant::now());
        self.all.retain(|_, session| now < session.used_at + SESSION_TIMEOUT);
        self.enforce_bounds();
        if self.has_stale_ranges || self.all.len() != count {
            self.update_tap(tap);
        }
        metrics::gauge!("esker_feed_sessions").set(self.all.len() as f64);
        metrics::gauge!("esker_feed_queued_bytes").set(self.queued_bytes() as f64);
    }

    /// Queues changes for the sessions that have a span for them.
    pub fn dispatch(&mut self, changes: Vec<Tapped>) {
        for change in changes {
            self.shared_bytes.fetch_add(change.bytes(), Relaxed);
            let shared = Arc::new(SharedChange { change, total_bytes: self.shared_bytes.clone() });
            let (tree, key) = match &shared.change {
                Tapped::Put { cf: Cf::Write, key, .. } => (&self.transactional, key),
                Tapped::Put { key, .. } | Tapped::Delete { key, .. } => (&self.raw, key),
                Tapped::DeleteRange { cf, range } => {
                    let keys = if *cf == Cf::Write { Keys::Transactional } else { Keys::Raw };
                    for session in self.all.values_mut().filter(|it| it.name.keys == keys) {
                        for span in session.spans_in(range).into_iter().rev() {
                            session.push(Item::Change(span, shared.clone()));
                        }
                    }
                    continue;
                }
                Tapped::Tombstone { range, payload } => {
                    let stack = Stack::decode(range.start(), payload).ok();
                    let tombstone = stack.and_then(|stack| stack.up_to(Timestamp::MAX));
                    let sessions = self.all.values_mut();
                    for session in sessions.filter(|it| it.name.keys == Keys::Transactional) {
                        for id in session.spans_in(range).into_iter().rev() {
                            match session.spans[&id].range.intersection(range).zip(tombstone) {
                                Some(deletion) => session.push(Item::Deletion(id, deletion.into())),
                                // The next catch-up scan reports the corruption.
                                None => session.end(id),
                            }
                        }
                    }
                    continue;
                }
                Tapped::Lost(range) => {
                    for session in self.all.values_mut() {
                        session.spans_in(range).into_iter().for_each(|span| session.end(span));
                    }
                    continue;
                }
            };
            tree.find(key, |id| {
                if let Some(session) = self.all.get_mut(&id)
                    && let Some(span) = session.span_of(key)
                {
                    session.push(Item::Change(span, shared.clone()));
                }
            });
        }
        self.enforce_bounds();
    }

    fn queued_bytes(&self) -> usize {
        let own: usize = self.all.values().map(|session| session.own_bytes).sum();
        own + self.shared_bytes.load(Relaxed)
    }

    /// Drops the sessions that are furthest behind, until the others are within the bounds.
    fn enforce_bounds(&mut self) {
        while let Some((bytes, id)) = self.all.iter().map(|(id, it)| (it.queued_bytes, *id)).max()
            && (bytes > MAX_SESSION_QUEUE_BYTES
                || bytes > 0 && self.queued_bytes() > self.max_queued_bytes)
        {
            metrics::counter!("esker_feed_overflows_total").increment(1);
            self.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    const MIB: usize = 1 << 20;

    fn range_of(number: u64) -> KeyRange {
        let key = |number: u64| Bytes::from(number.to_be_bytes().to_vec());
        KeyRange::new(key(number), Some(key(number + 1))).unwrap()
    }

    fn open(sessions: &mut Sessions, id: u64) -> Result<Name, Status> {
        let name = Name { id, keys: Keys::Raw, range: KeyRange::all() };
        sessions.open(name.clone(), Open::default(), None).map(|()| name)
    }

    fn span(number: u64) -> Span {
        let (since, cursor, resolved, replicas, unled_since) = Default::default();
        Span { range: range_of(number), since, cursor, resolved, replicas, unled_since }
    }

    #[test]
    fn a_session_beyond_the_limit_is_refused_until_another_ends() {
        let mut sessions = Sessions::new(96 * MIB);
        let refusal = (0..).find_map(|id| open(&mut sessions, id).err()).unwrap();
        assert_eq!((refusal.code(), sessions.all.len()), (Code::ResourceExhausted, 4096));
        sessions.remove(7);
        open(&mut sessions, 4096).unwrap();
    }

    #[test]
    fn a_span_beyond_the_limit_is_refused_until_another_ends() {
        let mut sessions = Sessions::new(96 * MIB);
        let name = open(&mut sessions, 1).unwrap();
        let refusal = (0..).find_map(|id| sessions.subscribe(&name, id, span(id)).err()).unwrap();
        let spans = sessions.all[&1].spans.len();
        assert_eq!(refusal.code(), Code::ResourceExhausted);
        assert!((100_000..150_000).contains(&spans), "{spans}");
        sessions.touch(&name).unwrap().end(7);
        sessions.subscribe(&name, 7, span(7)).unwrap();
    }

    /// A regression test for tikv#9996.
    #[test]
    fn the_longest_queue_is_dropped_when_all_together_are_too_long() {
        let mut sessions = Sessions::new(96 * MIB);
        for id in 0..6 {
            let name = open(&mut sessions, id).unwrap();
            sessions.subscribe(&name, 1, span(id)).unwrap();
        }
        sessions.raw = IntervalTree::new((0..6).map(|id| (KeyRange::all(), id)));
        let value = Bytes::from(vec![0; MIB]);
        for (id, changes) in [(0, 12), (1, 15), (2, 12), (3, 12), (4, 12), (5, 12)] {
            for _ in 0..changes {
                let (key, value) = (range_of(id).start().clone(), value.clone());
                sessions.dispatch(vec![Tapped::Put { cf: Cf::Default, key, value }]);
                assert!(sessions.queued_bytes() <= 64 * MIB);
            }
        }
        assert_eq!(Vec::from_iter(sessions.all.keys().copied()), [0, 2, 3, 4, 5]);
        assert!(sessions.all.values().all(|session| session.queue.len() == 12));
    }
}
