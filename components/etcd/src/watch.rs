//! The watches of one stream.
//!
//! Requests flow in, and responses flow out as fast as the client takes them. Nothing is queued for
//! a stream. Once its client has taken the last changes, it reads more, from memory or else from
//! the stored log.
//!
//! *Live* watches share one position, which the sequencer marks when a commit affects them. A watch
//! that begins in the past is *behind*, and reads separately until it reaches that position.
//!
//! Each watch gets its changes in order, once, and in whole revisions. Progress is reported only when
//! everything before it has been handed out.

mod delivery;
pub mod index;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use esker_common::quota::Permit;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use self::delivery::Delivery;
use self::index::SpanIndex;
use crate::error::{Error, Result};
use crate::eval::range::header;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::restores::Restores;
use crate::rights::Rights;
use crate::sequencer::Sequencer;
use crate::span::Span;

/// How often a watch with `progress_notify` and no events is told the revision.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The memory of a stream, and that of a watch apart from its keys.
const STREAM_BYTES: usize = 8 << 10;
const WATCH_BYTES: usize = 768;

/// The maximum number of requests that are handled before their responses have been taken.
const MAX_REQUESTS_PER_STEP: usize = 256;

/// The id in a response that is for no watch, or for all.
const NO_WATCH: i64 = -1;

/// etcd's reasons for refusing a watch.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

struct Watch {
    span: Span,
    /// The start revision, as requested.
    start: i64,
    /// The watch gets no change before this revision.
    next: i64,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    wants_fragments: bool,
    /// Whether the watch has had events in the current progress interval.
    had_events: bool,
    _memory: Permit,
}

pub struct Watches {
    sequencer: Arc<Sequencer>,
    rights: Rights,
    requests: BoxStream<'static, Result<WatchRequest>>,
    /// The stream's id among the sequencer's subscribers.
    id: i64,
    wake: Arc<Notify>,
    watches: HashMap<i64, Watch>,
    index: SpanIndex,
    behind: BTreeSet<i64>,
    /// The watches with `progress_notify`.
    notified: BTreeSet<i64>,
    /// The restores for which the watches have been checked.
    restores: Arc<Restores>,
    next_id: i64,
    /// Responses that are sent before those of `delivery`.
    responses: VecDeque<WatchResponse>,
    delivery: Option<Delivery>,
    /// The revision at which the client requested progress.
    progress_asked: Option<i64>,
    next_progress: Instant,
    /// Live watches and those that are behind take turns.
    is_behind_next: bool,
    _memory: Permit,
}

impl Watches {
    /// Creates a stream. Its watches continue after `requests` ends.
    pub fn new(
        sequencer: Arc<Sequencer>,
        rights: Rights,
        requests: BoxStream<'static, Result<WatchRequest>>,
    ) -> Result<Watches> {
        let memory =
            sequencer.quotas.watches.try_acquire(STREAM_BYTES).ok_or(Error::TooManyRequests)?;
        let wake = Arc::new(Notify::new());
        let (id, restores) = {
            let mut state = sequencer.state.lock();
            (state.subscribers.add(Arc::clone(&wake)), Arc::clone(&state.restores))
        };
        Ok(Watches {
            sequencer,
            rights,
            requests: requests.chain(stream::pending()).boxed(),
            id,
            wake,
            watches: HashMap::new(),
            index: SpanIndex::default(),
            behind: BTreeSet::new(),
            notified: BTreeSet::new(),
            restores,
            next_id: 0,
            responses: VecDeque::new(),
            delivery: None,
            progress_asked: None,
            next_progress: Instant::now() + PROGRESS_INTERVAL,
            is_behind_next: false,
            _memory: memory,
        })
    }

    /// Watches of spans from a revision on, for the member itself.
    pub fn of_spans(sequencer: Arc<Sequencer>, spans: &[Span], from: i64) -> Result<Watches> {
        let requests: Vec<_> = spans.iter().map(|span| Ok(create_request(span, from))).collect();
        Watches::new(sequencer, Rights::default(), stream::iter(requests).boxed())
    }

    /// The next response, if there is one without waiting.
    pub fn pop(&mut self) -> Option<WatchResponse> {
        while self.responses.is_empty() {
            let delivery = self.delivery.as_mut()?;
            if let Some((id, first)) = delivery.watches.pop() {
                let watch = self.watches.get_mut(&id).expect("requests wait for a delivery");
                delivery.respond(id, first, watch, &mut self.responses);
            }
            // Keep the delivery while fragments wait, because they still hold its changes.
            if delivery.watches.is_empty() && self.responses.len() <= 1 {
                self.delivery = None;
            }
        }
        self.responses.pop_front()
    }

    /// The next response. An error ends the stream.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        loop {
            if let Some(response) = self.pop() {
                return Ok(response);
            }
            if self.sequencer.is_closed() {
                return Err(Error::LeaderChanged);
            }
            for _ in 0..MAX_REQUESTS_PER_STEP {
                let Some(Some(request)) = self.requests.next().now_or_never() else { break };
                self.handle(request?);
            }
            // Nothing is being delivered, so every change before the position has been handed out.
            self.report_progress();
            if self.advance().await? || !self.responses.is_empty() {
                continue;
            }
            let request = tokio::select! {
                biased;
                () = self.wake.notified() => continue,
                Some(request) = self.requests.next() => request?,
                () = sleep_until(self.next_progress), if !self.notified.is_empty() => continue,
            };
            self.handle(request);
        }
    }

    fn handle(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                let response = match self.create(&request) {
                    Ok((id, revision)) => response(id, revision),
                    Err(cancel_reason) => {
                        let refusal = response(NO_WATCH, self.revision());
                        WatchResponse { canceled: true, cancel_reason, ..refusal }
                    }
                };
                let created = (!response.canceled).then_some(response.watch_id);
                self.responses.push_back(WatchResponse { created: true, ..response });
                self.cancel_restored(created);
            }
            Some(RequestUnion::CancelRequest(request)) => {
                let response = response(request.watch_id, self.revision());
                if self.remove(request.watch_id) {
                    self.responses.push_back(WatchResponse { canceled: true, ..response });
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_asked = self.progress_asked.or(Some(self.revision()));
            }
            None => {}
        }
    }

    fn revision(&self) -> i64 {
        self.sequencer.state.lock().head.revision
    }

    /// Returns the watch's id and the current revision, or why it is refused.
    fn create(&mut self, request: &WatchCreateRequest) -> Result<(i64, i64), String> {
        let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
        let span = Span::new(key, &request.range_end);
        if request.start_revision < 0 {
            return Err(Error::Compacted.to_string());
        }
        self.rights.check_keys(key, &request.range_end).map_err(|_| DENIED)?;
        if span.is_empty() {
            return Err(EMPTY_RANGE.to_owned());
        }
        if request.watch_id != 0 && self.watches.contains_key(&request.watch_id) {
            return Err(DUPLICATE_ID.to_owned());
        }
        let memory = self.sequencer.quotas.watches.try_acquire(WATCH_BYTES + span.bytes());
        let memory =
            memory.ok_or("the memory for watches is used up: cancel some, or raise memory-mib")?;
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..i64::MAX)
                .find(|id| !self.watches.contains_key(id))
                .unwrap_or(i64::MAX);
            self.next_id = id + 1;
        }

        let mut state = self.sequencer.state.lock();
        if self.index.insert(&span, id) {
            state.subscribers.index.insert(&span, self.id);
        }
        state.subscribers.watches += 1;
        let revision = state.head.revision;
        drop(state);
        let start = request.start_revision;
        let next = if start == 0 { revision + 1 } else { start };
        self.behind.extend((next <= revision).then_some(id));
        self.notified.extend(request.progress_notify.then_some(id));
        let wants = |filter: FilterType| !request.filters.contains(&i32::from(filter));
        let watch = Watch {
            span,
            start,
            next,
            wants_puts: wants(FilterType::Noput),
            wants_deletes: wants(FilterType::Nodelete),
            wants_previous: request.prev_kv,
            wants_fragments: request.fragment,
            had_events: false,
            _memory: memory,
        };
        self.watches.insert(id, watch);
        Ok((id, revision))
    }

    /// Returns whether there was such a watch.
    fn remove(&mut self, id: i64) -> bool {
        let Some(watch) = self.watches.remove(&id) else { return false };
        self.behind.remove(&id);
        self.notified.remove(&id);
        let mut state = self.sequencer.state.lock();
        state.subscribers.watches -= 1;
        if self.index.remove(&watch.span, id) {
            state.subscribers.index.remove(&watch.span, self.id);
        }
        true
    }

    /// Ends a watch whose next revision cannot be read any more.
    fn cancel_as_compacted(&mut self, id: i64, compact_revision: i64) {
        self.remove(id);
        // As in etcd, this response has no revision.
        let canceled = WatchResponse { canceled: true, compact_revision, ..response(id, 0) };
        self.responses.push_back(canceled);
    }

    /// Checks the watches against the current restores. This must precede every event or progress
    /// notice of a later revision, because a client that resumed from there would miss the restore.
    fn check_restores(&mut self, restores: Arc<Restores>) {
        if !Arc::ptr_eq(&self.restores, &restores) {
            self.restores = restores;
            self.cancel_restored(self.watches.keys().copied().collect::<BTreeSet<i64>>());
        }
    }

    /// Cancels each of these watches that began before a restore of one of its keys finished.
    fn cancel_restored(&mut self, ids: impl IntoIterator<Item = i64>) {
        for id in ids {
            let watch = &self.watches[&id];
            let compacted = self.restores.compacted(&watch.span);
            if watch.next < compacted {
                self.cancel_as_compacted(id, compacted);
            }
        }
    }

    /// Sends the progress notices that are due. A client resumes after the revision of a notice, so
    /// none is sent for a watch that is behind, or that begins later.
    fn report_progress(&mut self) {
        let is_time = !self.notified.is_empty() && Instant::now() >= self.next_progress;
        if !is_time && self.progress_asked.is_none() {
            return;
        }
        let state = self.sequencer.state.lock();
        let unread = state.subscribers.unread(self.id);
        let complete = unread.map_or(state.head.revision, |first| first - 1);
        let restores = Arc::clone(&state.restores);
        drop(state);
        self.check_restores(restores);
        let has_begun = |watch: &Watch| watch.start <= complete && watch.next <= complete + 1;
        if self.behind.is_empty() && self.progress_asked.is_some_and(|asked| asked <= complete) {
            let have_begun = self.watches.values().all(has_begun);
            if have_begun && !self.watches.is_empty() {
                self.responses.push_back(response(NO_WATCH, complete));
            }
            // As in etcd, a watch of a future revision leaves the request without a response.
            self.progress_asked.take_if(|_| have_begun || unread.is_none());
        }
        if is_time {
            self.next_progress = Instant::now() + PROGRESS_INTERVAL;
            for id in self.notified.difference(&self.behind) {
                let watch = self.watches.get_mut(id).expect("a watch leaves all sets together");
                if !std::mem::take(&mut watch.had_events) && has_begun(watch) {
                    self.responses.push_back(response(*id, complete));
                }
            }
        }
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        let subscribers = &mut self.sequencer.state.lock().subscribers;
        self.index.spans().for_each(|span| _ = subscribers.index.remove(span, self.id));
        subscribers.watches -= self.watches.len();
        subscribers.remove(self.id);
    }
}

fn response(watch_id: i64, revision: i64) -> WatchResponse {
    WatchResponse { header: header(revision), watch_id, ..WatchResponse::default() }
}

/// The request for a watch of a span from a revision on.
pub fn create_request(span: &Span, start_revision: i64) -> WatchRequest {
    let (key, range_end) = (span.start.clone(), span.range_end());
    let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}
