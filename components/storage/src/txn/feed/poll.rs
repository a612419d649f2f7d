//! A poll: it takes changes from its session's queue, and then continues the catch-up scans.
//!
//! The queue and a scan may both contain a key, and the client must not see that key go back in
//! time.
//!
//! - A queued version of a key that the scan has not passed is dropped, because the scan's later
//!   view has it.
//! - A queued raw change is always sent, and the scan omits its key. So the end of the scan is
//!   reported after the queued changes.
//!
//! A queued range tombstone becomes a delete of each row that it removed. It keeps its place in the
//! queue until they have all been sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use esker_engine::{Cf, KvSnapshot};
use esker_model::{KeyRange, RegionId, Timestamp};
use esker_raftstore::Tapped;
use esker_rpc::admission::responses::{ResponsePermit, SMALL_VALUE_BYTES};
use esker_rpc::feed::{Keys, POLL_WAIT};
use esker_rpc::proto::feedpb::{Change, ChangeKind, FeedResponse, Poll, SpanUpdate};
use esker_rpc::proto::kvrpcpb::LockInfo;
use esker_rpc::service::Caller;
use fnv::FnvHashSet;
use prost::Message;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::catch_up::{Decoder, MAX_RESPONSE_BYTES, Scan, Scanned, raw_change};
use super::sessions::{Item, Name, Session, Span, no_session};
use super::{Feeds, status};
use crate::txn::clock::with_placement_timeout;
use crate::txn::key;
use crate::{Storage, StorageError};

/// The maximum number of spans that one poll scans.
const MAX_SCANNED_SPANS: usize = 64;

/// A poll in flight. If it ends without a response, the changes that it took are lost, so its
/// session is dropped.
struct Polling {
    feeds: Arc<Feeds>,
    name: Name,
    has_responded: bool,
}

impl Polling {
    fn with_session<T>(&self, work: impl FnOnce(&mut Session) -> T) -> Result<T, Status> {
        self.feeds.sessions.lock().touch(&self.name).map(work)
    }
}

impl Drop for Polling {
    fn drop(&mut self) {
        let mut sessions = self.feeds.sessions.lock();
        match sessions.all.get_mut(&self.name.id) {
            Some(session) if self.has_responded => session.is_polled = false,
            _ => sessions.remove(self.name.id),
        }
    }
}

/// A response that is being built.
struct Builder {
    decoder: Decoder,
    updates: BTreeMap<u64, SpanUpdate>,
    locks: Vec<LockInfo>,
    /// Items that were taken from the queue, and are not in the response yet.
    taken: VecDeque<Item>,
    /// The session's range, in stored keys.
    range: KeyRange,
    /// For each span whose versions were read from a view: the highest safe point at which that
    /// read is still valid.
    read_since: BTreeMap<u64, Timestamp>,
}

pub(super) async fn poll(
    storage: Storage,
    name: Name,
    asked: Poll,
    caller: Caller,
) -> Result<(FeedResponse, ResponsePermit), Status> {
    let feeds = storage.feeds().clone();
    let (news, options) = {
        let mut sessions = feeds.sessions.lock();
        let session = sessions.touch(&name)?;
        if std::mem::replace(&mut session.is_polled, true) {
            return Err(Status::already_exists("the session has a poll in flight"));
        }
        (session.news.clone(), session.options)
    };
    let mut polling = Polling { feeds, name, has_responded: false };
    // Hold only a weak reference while waiting, so that the poll does not keep a stopping store's
    // directory open.
    let shared = Arc::downgrade(&storage.shared);
    drop(storage);
    let deadline = Instant::now() + POLL_WAIT;
    let is_idle = |session: &mut Session| session.queue.is_empty() && due_scans(session).is_empty();
    while polling.with_session(is_idle)? && timeout_at(deadline, news.notified()).await.is_ok() {}
    let storage = Storage { shared: shared.upgrade().ok_or_else(no_session)?, admission: None };

    let decoder = Decoder {
        keys: polling.name.keys,
        wants_previous: options.wants_previous,
        until: if asked.until_ts == 0 { Timestamp::MAX } else { Timestamp(asked.until_ts) },
        now_s: storage.time_s(),
        bytes: 0,
        records: 0,
    };
    let range = polling.name.keys.stored_range(&polling.name.range);
    let (updates, locks, taken, read_since) = Default::default();
    let builder = Builder { decoder, updates, locks, taken, range, read_since };
    let builder = take_queued(&storage, &polling, builder).await?;
    let (mut builder, scanned) = scan(&storage, &polling, builder).await?;
    let mut safe_point = Timestamp::ZERO;
    if !builder.read_since.is_empty() {
        safe_point = storage.safe_point(RegionId(0)).await.map_err(status)?;
        // This ends any span whose data left the store before the view was taken.
        storage.dispatch_changes().await;
    }
    let response = polling.with_session(|session| builder.finish(session, scanned, safe_point))?;
    let bytes = response.encoded_len();
    let permit = reserve(&storage, caller, bytes, asked.is_repeated).await.map_err(status)?;
    polling.has_responded = true;
    Ok((response, permit))
}

/// The scans that can continue. A scan of versions waits for the span's first resolved timestamp,
/// so that the client need not remember the versions up to it.
fn due_scans(session: &mut Session) -> Vec<Scan> {
    let is_over = |id: &u64| session.spans.get(id).is_none_or(|span| span.cursor.is_none());
    while session.unscanned.front().is_some_and(is_over) {
        session.unscanned.pop_front();
    }
    let scan = |id: &u64| {
        let Span { range, since, cursor, resolved, .. } = session.spans.get(id)?;
        let is_due = resolved.is_some() || session.name.keys == Keys::Raw;
        let cursor = cursor.clone().filter(|_| is_due)?;
        Some(Scan { span: *id, range: range.clone(), since: *since, cursor })
    };
    session.unscanned.iter().filter_map(scan).take(MAX_SCANNED_SPANS).collect()
}

async fn take_queued(
    storage: &Storage,
    polling: &Polling,
    mut builder: Builder,
) -> Result<Builder, Status> {
    polling.with_session(|session| builder.take(session))?;
    if builder.needs_view() {
        let engine = storage.store().engine().clone();
        let decode = move || builder.decode(Some(&engine.snapshot())).map(|()| builder);
        builder = storage.read_long(RegionId(0), decode).await.map_err(status)?;
    } else {
        builder.decode(None).map_err(status)?;
    }
    polling.with_session(|session| {
        while let Some(item) = builder.taken.pop_back() {
            session.put_back(item);
        }
        for update in builder.updates.values().filter(|update| update.resolved_ts != 0) {
            if let Some(span) = session.spans.get_mut(&update.span) {
                span.resolved = Some(Timestamp(update.resolved_ts));
            }
        }
    })?;
    Ok(builder)
}

async fn scan(
    storage: &Storage,
    polling: &Polling,
    mut builder: Builder,
) -> Result<(Builder, Vec<Scanned>), Status> {
    let scans = polling.with_session(due_scans)?;
    if scans.is_empty() || builder.decoder.is_full() {
        return Ok((builder, Vec::new()));
    }
    let mut recorded = Vec::new();
    if builder.decoder.keys == Keys::Transactional
        && let Some(since) = scans.iter().filter(|it| it.is_new()).map(|it| it.since).min()
    {
        let fetched = with_placement_timeout(storage.shared.cluster.bypasses(since)).await;
        let Some(fetched) = fetched else {
            return Err(Status::unavailable("placement does not respond"));
        };
        recorded = fetched;
    }
    let Ok(permit) = timeout(POLL_WAIT, polling.feeds.scans.clone().acquire_owned()).await else {
        return Ok((builder, Vec::new()));
    };
    if builder.decoder.keys == Keys::Transactional {
        for scan in &scans {
            builder.note_read(scan.span, scan.since);
        }
    }
    let engine = storage.store().engine().clone();
    let read = move || {
        let _permit = permit;
        let scanned = builder.decoder.scan(&engine.snapshot(), scans, &recorded)?;
        Ok((builder, scanned))
    };
    let (builder, mut scanned) = storage.read_long(RegionId(0), read).await.map_err(status)?;
    if builder.decoder.keys == Keys::Raw {
        // Wait until the queue has every change that the view showed.
        if timeout(POLL_WAIT, storage.store().delegates().tap().settle()).await.is_err() {
            scanned.clear();
        }
        storage.dispatch_changes().await;
    }
    Ok((builder, scanned))
}

/// Reserves the response's quota. A small response normally needs no permit, but a poll is repeated
/// only after a response that has one.
async fn reserve(
    storage: &Storage,
    caller: Caller,
    bytes: usize,
    is_repeated: bool,
) -> Result<ResponsePermit, StorageError> {
    let is_small = bytes <= SMALL_VALUE_BYTES;
    if is_small && !is_repeated {
        return Ok(ResponsePermit::default());
    }
    let mut reservation = storage.reserve_response(caller.connection);
    if !reservation.try_reserve(bytes) && !is_small {
        reservation.wait_for(bytes, bytes).await?;
    }
    Ok(reservation.finish(bytes))
}

/// Whether a queued record belongs in the response. It never does if its span has ended.
fn is_news(span: Option<&Span>, record: &Bytes) -> bool {
    span.is_some_and(|span| {
        span.cursor.as_ref().is_none_or(|cursor| *record < cursor.key)
            && !key::parts(record).is_ok_and(|(_, commit_ts)| commit_ts <= span.since)
    })
}

impl Builder {
    fn update(&mut self, span: u64) -> &mut SpanUpdate {
        self.updates.entry(span).or_insert_with(|| SpanUpdate { span, ..SpanUpdate::default() })
    }

    fn note_read(&mut self, span: u64, since: Timestamp) {
        let least = self.read_since.entry(span).or_insert(since);
        *least = since.min(*least);
    }

    /// Takes about as many items from the queue as the response can hold.
    fn take(&mut self, session: &mut Session) {
        let mut bytes = 0;
        while bytes < MAX_RESPONSE_BYTES
            && let Some(mut item) = session.pop()
        {
            match &mut item {
                Item::Change(id, shared) => {
                    if let Tapped::Put { cf: Cf::Write, key, .. } = &shared.change
                        && !is_news(session.spans.get(&*id), key)
                    {
                        continue;
                    }
                }
                Item::Deletion(id, deletion) => {
                    let (range, tombstone) = &mut **deletion;
                    let span = session.spans.get(&*id).filter(|span| tombstone.ts > span.since);
                    let passed = span.and_then(|span| {
                        let unscanned = span.cursor.as_ref().map(|cursor| cursor.key.clone());
                        KeyRange::new(Bytes::new(), unscanned).ok()?.intersection(range)
                    });
                    let Some(passed) = passed else { continue };
                    *range = passed;
                }
                Item::Resolved(resolution) => {
                    resolution.spans.retain(|(id, _)| session.spans.contains_key(id));
                }
                Item::Scanned(_) | Item::Ended(_) => {}
            }
            bytes += item.bytes();
            self.taken.push_back(item);
        }
    }

    fn needs_view(&self) -> bool {
        self.taken.iter().any(|item| match item {
            Item::Change(_, shared) => matches!(
                &shared.change,
                Tapped::Put { cf: Cf::Write, key, value } if self.decoder.needs_view(key, value)
            ),
            Item::Deletion(..) => true,
            _ => false,
        })
    }

    /// Moves the taken items into the response, until it is full.
    fn decode(&mut self, view: Option<&KvSnapshot>) -> Result<(), StorageError> {
        while !self.decoder.is_full()
            && let Some(item) = self.taken.pop_front()
        {
            match item {
                Item::Change(span, shared) => {
                    if let Some(change) = self.change(view, span, &shared.change)? {
                        self.decoder.count(&change);
                        self.update(span).changes.push(change);
                    }
                }
                Item::Deletion(span, deletion) => {
                    let ((range, tombstone), mut changes) = (*deletion, Vec::new());
                    let view = view.expect("a deletion needs a view");
                    self.note_read(span, tombstone.ts.previous());
                    let left = self.decoder.deleted_rows(view, &range, tombstone, &mut changes)?;
                    self.update(span).changes.append(&mut changes);
                    if let Some(left) = left {
                        self.taken.push_front(Item::Deletion(span, (left, tombstone).into()));
                    }
                }
                Item::Resolved(resolution) => {
                    for (span, resolved) in resolution.spans {
                        self.update(span).resolved_ts = resolved.0;
                    }
                    self.locks = resolution.old_locks;
                }
                Item::Scanned(span) => self.update(span).is_scanned = true,
                Item::Ended(span) => self.update(span).is_ended = true,
            }
        }
        Ok(())
    }

    fn change(
        &mut self,
        view: Option<&KvSnapshot>,
        span: u64,
        tapped: &Tapped,
    ) -> Result<Option<Change>, StorageError> {
        let bare = |kind: ChangeKind, key: Bytes, value: Bytes| {
            Some(Change { kind: kind.into(), key, value, ..Change::default() })
        };
        Ok(match tapped {
            Tapped::Put { cf: Cf::Write, key, value } => {
                if self.decoder.needs_view(key, value) {
                    self.note_read(span, key::parts(key)?.1.previous());
                }
                self.decoder.version(view, key, value)?
            }
            Tapped::Put { key, value, .. } => {
                Some(raw_change(ChangeKind::Put, key.clone(), value)?)
            }
            Tapped::Delete { key, has_expired } => {
                let kind = if *has_expired { ChangeKind::Expire } else { ChangeKind::Delete };
                bare(kind, key.clone(), Bytes::new())
            }
            Tapped::DeleteRange { range, .. } => {
                // Clip the deletion, so that a tenant learns no key outside its range.
                let Some(range) = range.intersection(&self.range) else { return Ok(None) };
                let keys = self.decoder.keys;
                let end = range.end().and_then(|end| keys.first_from(end));
                match keys.first_from(range.start()) {
                    Some(start) if end.as_ref().is_none_or(|end| *end > start) => {
                        bare(ChangeKind::DeleteRange, start, end.unwrap_or_default())
                    }
                    _ => None,
                }
            }
            Tapped::Tombstone { .. } | Tapped::Lost(_) => unreachable!("it is not queued as such"),
        })
    }

    /// Validates the data that was read from views, advances the cursors, and builds the response.
    fn finish(
        &mut self,
        session: &mut Session,
        scanned: Vec<Scanned>,
        safe_point: Timestamp,
    ) -> FeedResponse {
        for (id, since) in std::mem::take(&mut self.read_since) {
            if since < safe_point {
                session.end(id);
            }
            if !session.spans.contains_key(&id) {
                self.updates.remove(&id);
            }
        }
        let keys = self.decoder.keys;
        for Scanned { span: id, mut changes, cursor } in scanned {
            let Some(span) = session.spans.get_mut(&id) else { continue };
            let update = self.update(id);
            if keys == Keys::Raw {
                let queued = session.queue.iter().filter_map(|item| match item {
                    Item::Change(span, shared) if *span == id => match &shared.change {
                        Tapped::Put { key, .. } | Tapped::Delete { key, .. } => Some(key),
                        _ => None,
                    },
                    _ => None,
                });
                let is_of_key = |change: &&Change| change.kind() != ChangeKind::DeleteRange;
                let taken = update.changes.iter().filter(is_of_key).map(|change| &change.key);
                let changed: FnvHashSet<&Bytes> = queued.chain(taken).collect();
                changes.retain(|change| !changed.contains(&change.key));
                // The scanned values go before the queued changes.
                std::mem::swap(&mut changes, &mut update.changes);
            }
            update.changes.append(&mut changes);
            update.scanned_to = cursor.as_ref().and_then(|cursor| keys.first_from(&cursor.key));
            let is_over = cursor.is_none();
            span.cursor = cursor;
            if is_over && keys == Keys::Raw && !session.queue.is_empty() {
                session.push(Item::Scanned(id));
            } else {
                update.is_scanned = is_over;
            }
        }
        let updates = std::mem::take(&mut self.updates).into_values().collect();
        FeedResponse { updates, locks: std::mem::take(&mut self.locks), ..FeedResponse::default() }
    }
}
