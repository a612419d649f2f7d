//! The state machine of a watch. The outcomes of lookups, subscriptions and polls flow in; events and
//! further requests flow out.
//!
//! Requests run as tasks, and their outcomes are taken only while no event waits for the caller.
//! That is the watch's backpressure. Its spans always cover its range without overlap. A span whose
//! subscription fails or ends is looked up again, and resumes from the timestamp up to which it was
//! delivered.

mod delivery;
mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use esker_common::text::display_key;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, StoreId, Timestamp};
use esker_mutants::bug;
use esker_rpc::channel::Refusal;
use esker_rpc::convert::end_key;
use esker_rpc::feed::{Keys, POLL_WAIT};
use esker_rpc::proto::feedpb::{FeedResponse, Open, Subscribe};
use fnv::FnvHashMap;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};

use self::delivery::Delivery;
use super::session::Session;
use super::span::{Span, Stage};
use super::{Event, WatchOptions};
use crate::error::{ClientError, ErrorKind, waited_since};
use crate::kv::{FeedError, KvClient, Route};
use crate::scan::Page;
use crate::txn::{Snapshot, TxnClient};

/// The most concurrent region lookups of one watch.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// How long a watch keeps retrying while its certificate is refused. This is longer than the reload
/// of a new certificate takes.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of a task, or one response to a poll.
enum Done {
    Located(u64, Result<Arc<Route>, FeedError>),
    Subscribed(u64, Result<(), FeedError>),
    Polled(StoreId, u64, Result<FeedResponse, FeedError>),
    /// A page, with the index and the timestamp of each pair that expires.
    SnapshotRead(Result<(Page, Vec<(usize, Timestamp)>), ClientError>),
    LocksResolved,
    Nothing,
}

/// A session, and the tasks that end with it.
struct Link {
    session: Arc<Session>,
    /// Whether a subscription has succeeded, so that it can be polled.
    is_open: bool,
    spans: usize,
    polling: Option<AbortHandle>,
    keeping_alive: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.polling.iter().for_each(AbortHandle::abort);
        self.keeping_alive.abort();
        self.session.close();
    }
}

pub(super) struct Driver {
    kv: KvClient,
    /// For transactional keys: their client, and a snapshot at the last resolved timestamp that the
    /// caller has. It holds garbage collection back.
    txn: Option<(TxnClient, Snapshot)>,
    keys: Keys,
    range: KeyRange,
    options: WatchOptions,
    /// The spans by start key. It is empty while the snapshot of transactional keys is read.
    spans: BTreeMap<Bytes, Span>,
    /// The first key of each span, by its id.
    starts: FnvHashMap<u64, Bytes>,
    last_id: u64,
    links: BTreeMap<StoreId, Link>,
    tasks: JoinSet<Done>,
    /// The responses to polls. They are read at once, so that they do not fill a connection's
    /// flow-control window. The queue is bounded anyway: a store limits the responses to one poll,
    /// and is polled again only after the last has been taken.
    polled: (mpsc::UnboundedSender<Done>, mpsc::UnboundedReceiver<Done>),
    lookups: Arc<Semaphore>,
    /// Whether the call that opens the watch has returned. Until then nothing is polled, and a
    /// failure fails that call.
    is_established: bool,
    /// The number of subscriptions that have become live.
    subscriptions: u64,
    /// Why the last attempt failed, and for which key.
    last_failure: Option<(Bytes, String)>,
    /// When a server first refused the certificate, unless a subscription has succeeded since.
    refused_since: Option<Instant>,
    /// When a subscription last succeeded, or the watch began.
    last_subscribed: Instant,
    delivery: Delivery,
    events: VecDeque<Event>,
}

impl Driver {
    pub fn new(
        kv: KvClient,
        txn: Option<(TxnClient, Snapshot)>,
        range: KeyRange,
        options: WatchOptions,
    ) -> Driver {
        let since = txn.as_ref().map_or(Timestamp::ZERO, |(_, start)| start.timestamp());
        Driver {
            kv,
            keys: if txn.is_some() { Keys::Transactional } else { Keys::Raw },
            txn,
            range,
            options,
            spans: BTreeMap::new(),
            starts: FnvHashMap::default(),
            last_id: 0,
            links: BTreeMap::new(),
            tasks: JoinSet::new(),
            polled: mpsc::unbounded_channel(),
            lookups: Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS)),
            is_established: false,
            subscriptions: 0,
            last_failure: None,
            refused_since: None,
            last_subscribed: Instant::now(),
            delivery: Delivery::new(since, &options),
            events: VecDeque::new(),
        }
    }

    fn wants_snapshot(&self) -> bool {
        self.options.snapshot.unwrap_or(self.keys == Keys::Raw)
    }

    /// Returns when every span has been live, or when a snapshot of transactional keys has begun.
    pub async fn establish(&mut self) -> Result<(), ClientError> {
        if self.keys == Keys::Transactional && self.wants_snapshot() {
            self.begin_snapshot();
            poll_fn(|context| self.poll_task(context)).await?;
            self.is_established = true;
            return Ok(());
        }
        self.subscribe_all();
        // The deadline applies to each region separately, as in a scan.
        let mut progressed = Instant::now();
        // The last span is the last to be looked up.
        while self.spans.values().rev().any(|span| !span.was_live) {
            let (before, deadline) = (self.subscriptions, progressed + self.kv.deadline);
            match timeout_at(deadline, poll_fn(|context| self.poll_task(context))).await {
                Ok(handled) => handled?,
                Err(_) => return Err(self.deadline_error(progressed)),
            }
            if self.subscriptions != before {
                progressed = Instant::now();
            }
        }
        self.is_established = true;
        self.links
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|store| self.poll(store));
        if self.keys == Keys::Raw && self.wants_snapshot() {
            // Wait briefly for the first poll, so that a small range delivers its state from before
            // the caller's next write.
            let deadline = Instant::now() + POLL_WAIT;
            for _ in 0..self.links.len() {
                let handled = timeout_at(deadline, poll_fn(|context| self.poll_task(context)));
                handled.await.unwrap_or(Ok(()))?;
            }
        }
        Ok(())
    }

    fn deadline_error(&mut self, since: Instant) -> ClientError {
        let silence = || (self.range.start().clone(), "there was no response".to_owned());
        let (key, reason) = self.last_failure.take().unwrap_or_else(silence);
        let waited = waited_since(since);
        ClientError::Deadline { call: "watch", key, waited, reason }
    }

    pub fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<Event, ClientError>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                if let (Event::Resolved(at), Some((client, hold))) = (&event, &mut self.txn) {
                    *hold = client.snapshot(*at);
                }
                return Poll::Ready(Ok(event));
            }
            ready!(self.poll_task(context))?;
        }
    }

    /// Takes the outcome of one task.
    fn poll_task(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        loop {
            match self.tasks.poll_join_next(context) {
                Poll::Ready(Some(Ok(Done::Nothing))) => {}
                Poll::Ready(Some(Ok(done))) => return Poll::Ready(self.handle(done)),
                Poll::Ready(Some(Err(error))) if error.is_panic() => {
                    std::panic::resume_unwind(error.into_panic())
                }
                Poll::Ready(Some(Err(_aborted))) => {}
                // Some task is in flight or has left an outcome, unless the runtime has ended.
                Poll::Ready(None) if self.polled.1.is_empty() => {
                    return Poll::Ready(Err(ClientError::closed()));
                }
                Poll::Ready(None) | Poll::Pending => {
                    let done = ready!(self.polled.1.poll_recv(context));
                    return Poll::Ready(self.handle(done.expect("the driver has a sender")));
                }
            }
        }
    }

    fn handle(&mut self, done: Done) -> Result<(), ClientError> {
        match done {
            Done::Located(id, Ok(route)) => self.subscribe(id, route),
            Done::Subscribed(id, Ok(())) => self.set_live(id),
            Done::Located(id, Err(error)) | Done::Subscribed(id, Err(error)) => {
                let Some(span) = self.span(id) else { return Ok(()) };
                let (key, store) = (span.range.start().clone(), span.store());
                let is_of_span = matches!(error, FeedError::Span(_));
                self.note_failure(key, error)?;
                match store {
                    Some(store) if !is_of_span => self.drop_link(store),
                    _ => self.restart_span(id),
                }
            }
            Done::Polled(store, session, response) => {
                let is_current = |link: &&mut Link| link.session.id() == session;
                let Some(link) = self.links.get_mut(&store).filter(is_current) else {
                    return Ok(());
                };
                if !response.as_ref().is_ok_and(|response| response.has_more) {
                    link.polling = None;
                }
                match response {
                    Ok(response) => {
                        self.deliver(response)?;
                        self.poll(store);
                    }
                    Err(error) => {
                        self.note_failure(self.range.start().clone(), error)?;
                        self.drop_link(store);
                    }
                }
            }
            Done::SnapshotRead(page) => self.deliver_page(page?),
            Done::LocksResolved => self.delivery.is_resolving_locks = false,
            Done::Nothing => {}
        }
        Ok(())
    }

    /// Returns the error if it ends the watch.
    fn note_failure(&mut self, key: Bytes, error: FeedError) -> Result<(), ClientError> {
        let reason = match error {
            FeedError::Final(error) => return Err(error),
            FeedError::Full(error) if !self.is_established => return Err(error),
            FeedError::Full(error) => error.to_string(),
            FeedError::Session(reason) | FeedError::Span(reason) => reason,
        };
        if let Some(Refusal { at, reason }) = self.kv.placement().dialer().last_refusal()
            && at >= self.last_subscribed
            && at - *self.refused_since.get_or_insert(at) >= REFUSAL_TIMEOUT
        {
            let why = format!("the watch has ended: {reason}");
            return Err(ClientError::labelled(ErrorKind::Refused, why));
        }
        tracing::debug!(key = display_key(&key), reason, "a watch subscribes again");
        self.last_failure = Some((key, reason));
        Ok(())
    }

    /// The span with this id, unless its subscription is over.
    fn span(&mut self, id: u64) -> Option<&mut Span> {
        self.spans.get_mut(self.starts.get(&id)?)
    }

    fn take_span(&mut self, id: u64) -> Option<Span> {
        let span = self.spans.remove(&self.starts.remove(&id)?)?;
        if let Some(store) = span.store()
            && let Some(link) = self.links.get_mut(&store)
        {
            link.spans -= 1;
            if link.spans == 0 {
                self.links.remove(&store);
            }
        }
        Some(span)
    }

    fn put_span(&mut self, mut span: Span) -> u64 {
        self.last_id += 1;
        span.id = self.last_id;
        self.starts.insert(span.id, span.range.start().clone());
        self.spans.insert(span.range.start().clone(), span);
        self.last_id
    }

    /// Gives up all subscriptions, and subscribes from the watch's resolved timestamp.
    fn subscribe_all(&mut self) {
        self.links.clear();
        self.starts.clear();
        self.spans.clear();
        self.locate(Span::new(self.range.clone(), self.delivery.resolved), Duration::ZERO);
    }

    fn locate(&mut self, span: Span, delay: Duration) {
        let key = self.kv.stored_key(self.keys.into(), span.range.start()).into_owned();
        let (id, kv, lookups) = (self.put_span(span), self.kv.clone(), self.lookups.clone());
        self.tasks.spawn(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let _turn = lookups.acquire().await;
            Done::Located(id, kv.locate_span(&key).await)
        });
    }

    /// Subscribes the part of a span that lies in the route's region, and looks up the other part.
    fn subscribe(&mut self, id: u64, route: Arc<Route>) {
        let Some(mut span) = self.take_span(id) else { return };
        let end =
            self.kv.first_key_after(self.keys.into(), &route).filter(|end| end[..] < KEYS_TOP[..]);
        // Spans that were apart may share a region now.
        while let Some(next) = span.range.end().and_then(|start| self.spans.get(start))
            && end.as_ref().is_none_or(|end| next.range.start() < end)
            && span.can_join(next)
        {
            let next = next.id;
            self.take_span(next).into_iter().for_each(|next| span.join(next));
        }
        if let Some(tail) = end.and_then(|end| span.split_off(&end)) {
            self.locate(tail, Duration::ZERO);
        }
        let WatchOptions { since, commit_order, .. } = self.options;
        let wants_scan = match self.keys {
            Keys::Raw => self.wants_snapshot(),
            Keys::Transactional if span.was_live => !bug!(ResumeWatchWithoutScan),
            // A plain watch need not deliver commits from before it is established.
            Keys::Transactional => since.is_some() || commit_order || self.wants_snapshot(),
        };
        if !wants_scan {
            span.unscanned = None;
        }
        let store = route.store();
        span.stage = Stage::Subscribing(store);
        let (start_key, end_key) = (span.range.start().clone(), end_key(&span.range));
        let (since_ts, context) = (span.since.0, Some(route.context()));
        let id = self.put_span(span);
        let asked = Subscribe { context, span: id, start_key, end_key, since_ts, wants_scan };
        let link = self.link(store);
        link.spans += 1;
        let session = link.session.clone();
        self.tasks
            .spawn(async move { Done::Subscribed(id, session.subscribe(&route, asked).await) });
    }

    fn link(&mut self, store: StoreId) -> &mut Link {
        self.links.entry(store).or_insert_with(|| {
            let WatchOptions { previous, commit_order, .. } = self.options;
            let options = Open { wants_previous: previous, is_ordered: commit_order };
            let session = Session::new(self.kv.clone(), store, self.keys, &self.range, options);
            let session = Arc::new(session);
            let kept = session.clone();
            let keeping_alive = self.tasks.spawn(async move {
                kept.keep_alive().await;
                Done::Nothing
            });
            Link { session, is_open: false, spans: 0, polling: None, keeping_alive }
        })
    }

    /// A subscription has succeeded. A poll may show that before its own response does.
    fn set_live(&mut self, id: u64) {
        let has_gaps = self.keys == Keys::Raw && self.is_established;
        let Some(span) = self.span(id) else { return };
        let Stage::Subscribing(store) = span.stage else { return };
        let gap = (has_gaps && span.was_live).then(|| span.range.clone());
        span.set_live(store);
        if let Some(range) = gap {
            self.delivery.is_synced = false;
            self.events.push_back(Event::Gap(range));
        }
        self.subscriptions += 1;
        (self.refused_since, self.last_subscribed) = (None, Instant::now());
        if self
            .links
            .get_mut(&store)
            .is_some_and(|link| !std::mem::replace(&mut link.is_open, true))
        {
            self.poll(store);
        }
    }

    /// Polls a store, unless a poll is in flight.
    fn poll(&mut self, store: StoreId) {
        if let Some(link) = self.links.get_mut(&store)
            && self.is_established
            && link.is_open
            && link.polling.is_none()
        {
            let (session, until) = (link.session.clone(), self.delivery.until());
            let (id, polled) = (session.id(), self.polled.0.clone());
            link.polling = Some(self.tasks.spawn(async move {
                let each = |outcome| drop(polled.send(Done::Polled(store, id, outcome)));
                session.poll(until, each).await;
                Done::Nothing
            }));
        }
    }

    /// Subscribes again to the undelivered part of a span.
    fn restart_span(&mut self, id: u64) {
        let Some(mut span) = self.take_span(id) else { return };
        let delay = span.backoff.step();
        span.into_remains().into_iter().for_each(|part| self.locate(part, delay));
    }

    /// Drops the session at a store, once it has no span left.
    fn drop_link(&mut self, store: StoreId) {
        let there = self.spans.values().filter(|span| span.store() == Some(store));
        for id in there.map(|span| span.id).collect::<Vec<_>>() {
            self.restart_span(id);
        }
        debug_assert!(!self.links.contains_key(&store));
    }
}
