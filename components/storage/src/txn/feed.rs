//! The change feed of a store. `docs/design/watch.md` states its invariants.
//!
//! Applied changes flow in from the [`Tap`](esker_raftstore::Tap). Each watch has a **session**, in
//! whose queue the changes wait until the client polls. A session has a **span** for each region of
//! its range that this store leads. A span survives splits and merges. It ends when another store
//! leads part of it, or when its data is replaced.
//!
//! | module | what it owns |
//! |---|---|
//! | `sessions` | the sessions, their queues and the bounds on both |
//! | `index` | which sessions watch a key |
//! | `poll` | the response to a poll |
//! | `catch_up` | the scan of a span's data from before the span began |
//! | `deletions` | the range deletions that a span has missed |
//! | `resolver` | resolved timestamps, and the end of spans that this store no longer leads |
//!
//! The feed holds no view between two requests. It sends a message only for a leader that has no
//! lease, and does nothing while there is no session.

mod catch_up;
mod deletions;
mod index;
mod poll;
mod resolver;
mod sessions;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::MAX_BOUND_BYTES;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::RequestError;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::convert::bound;
use esker_rpc::feed::{FeedFuture, Keys};
use esker_rpc::proto::errorpb;
use esker_rpc::proto::feedpb::feed_request::Step;
use esker_rpc::proto::feedpb::{FeedRequest, FeedResponse, Subscribe};
use esker_rpc::service::Caller;
use futures_util::future::join;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::yield_now;
use tokio::time::sleep;
use tonic::Status;

use self::catch_up::Cursor;
use self::resolver::Replica;
use self::sessions::{Name, Sessions, Span};
use crate::{Storage, StorageError};

/// The pause after changes were queued. Changes that arrive meanwhile share one poll, which bounds
/// the cost of a watch on a busy store.
const DISPATCH_PAUSE: Duration = Duration::from_millis(10);

/// The range for the number of changes queued in one hold of the lock. The first change wakes the
/// polls, so a second hold costs a second poll. But each change may go to every session, so the
/// number falls as sessions are added.
const DISPATCHED_CHANGES: RangeInclusive<usize> = 64..=1024;

/// This number divided by the number of sessions, and clamped to `DISPATCHED_CHANGES`, gives the
/// changes for one hold of the lock.
const MAX_DISPATCHED_ITEMS: usize = 16_384;

/// The maximum number of catch-up scans that read at once.
const MAX_CONCURRENT_SCANS: usize = 2;

/// The state that a store's watches share.
pub(super) struct Feeds {
    sessions: Mutex<Sessions>,
    scans: Arc<Semaphore>,
    /// Tells the resolver of a new session or span.
    added: Notify,
}

impl Feeds {
    /// Creates feeds whose spans and queues may use `bytes` in total.
    pub fn new(bytes: usize) -> Self {
        let scans = Arc::new(Semaphore::new(MAX_CONCURRENT_SCANS));
        Feeds { sessions: Mutex::new(Sessions::new(bytes)), scans, added: Notify::new() }
    }
}

/// Ends all sessions, and so their polls, when the store stops.
struct EndOnDrop<'a>(&'a Feeds);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.sessions.lock().clear();
    }
}

/// Validates a range in a request.
fn requested_range(start: &Bytes, end: &Bytes) -> Result<KeyRange, StorageError> {
    if start.len().max(end.len()) > MAX_BOUND_BYTES {
        let why = format!("a bound of the watched range has more than {MAX_BOUND_BYTES} bytes");
        return Err(StorageError::Refused(why));
    }
    let range = KeyRange::new(start.clone(), bound(end.clone()));
    range.map(|range| range.detached()).map_err(|empty| StorageError::Refused(empty.to_string()))
}

impl Storage {
    fn feeds(&self) -> &Arc<Feeds> {
        &self.txn().feeds
    }

    /// Serves the sessions. Never completes.
    pub(crate) async fn run_feeds(&self) {
        let _end = EndOnDrop(self.feeds());
        let dispatching = async {
            loop {
                self.store().delegates().tap().wait().await;
                self.dispatch_changes().await;
                sleep(DISPATCH_PAUSE).await;
            }
        };
        join(dispatching, self.resolve_feeds()).await;
    }

    /// Moves the changes that are now in the tap to the sessions' queues.
    async fn dispatch_changes(&self) {
        let tap = self.store().delegates().tap();
        let share = MAX_DISPATCHED_ITEMS / self.feeds().sessions.lock().all.len().max(1);
        let limit = share.clamp(*DISPATCHED_CHANGES.start(), *DISPATCHED_CHANGES.end());
        for round in 0..tap.queued().div_ceil(limit) {
            if round > 0 {
                yield_now().await;
            }
            // Take the changes under the lock, so that concurrent callers keep them in order.
            let mut sessions = self.feeds().sessions.lock();
            sessions.dispatch(tap.take(limit));
        }
    }

    /// Serves one step of a session.
    pub(crate) fn serve_feed(&self, request: FeedRequest, caller: Caller) -> FeedFuture {
        Box::pin(self.clone().feed_step(request, caller))
    }

    async fn feed_step(
        self,
        request: FeedRequest,
        caller: Caller,
    ) -> Result<(FeedResponse, ResponsePermit), Status> {
        let (store, cluster) = (self.store().store_id(), self.cluster_id());
        if (request.store_id, request.cluster_id) != (store.0, cluster) {
            // The client wants another store, which used to have this address.
            let why = format!("this is store {store} of cluster {cluster}");
            return Err(Status::unavailable(why));
        }
        let range = requested_range(&request.start_key, &request.end_key).map_err(status)?;
        let name = Name { id: request.session, keys: Keys::of(&request), range };
        let mut response = FeedResponse::default();
        match request
            .step
            .clone()
            .ok_or_else(|| Status::invalid_argument("the request has no step"))?
        {
            Step::Open(options) => {
                self.admit_feed(&request).await?;
                let mut sessions = self.feeds().sessions.lock();
                sessions.open(name, options, caller.connection)?;
                sessions.update_tap(self.store().delegates().tap());
                self.feeds().added.notify_one();
            }
            Step::Subscribe(subscribe) => {
                self.feeds().sessions.lock().touch(&name)?;
                match self.prepare_span(&name, &subscribe).await {
                    Ok(span) => {
                        response.region_error = self.add_span(&name, subscribe.span, span)?
                    }
                    Err(StorageError::Region(error)) => {
                        response.region_error = Some(Box::new(error.to_proto()));
                    }
                    Err(error) => return Err(status(error)),
                }
            }
            Step::Poll(asked) => {
                let filter = self.admit_feed(&request).await?;
                let (mut response, permit) = poll::poll(self, name, asked, caller).await?;
                return filter.apply(&mut response).map(|()| (response, permit));
            }
            Step::KeepAlive(_) => _ = self.feeds().sessions.lock().touch(&name)?,
            Step::Close(_) => {
                let mut sessions = self.feeds().sessions.lock();
                sessions.touch(&name)?;
                sessions.remove(name.id);
            }
        }
        Ok((response, ResponsePermit::default()))
    }

    /// Checks that a span can begin on this store, and builds it.
    async fn prepare_span(&self, name: &Name, asked: &Subscribe) -> Result<Span, StorageError> {
        let range = requested_range(&asked.start_key, &asked.end_key)?;
        if !name.range.contains_range(&range) {
            return Err(StorageError::Refused("the span is not in its session's range".into()));
        }
        let mut target = self.target(asked.context.as_ref())?;
        target.context.replica_read = false;
        let view = self.view(target).await?;
        let (region, delegate) = (view.descriptor().clone(), view.delegate().clone());
        drop(view);
        let stored = name.keys.stored_range(&range);
        let ends_inside = match (range.end(), name.keys.end_of(&region)) {
            (_, None) => true,
            (end, Some(limit)) => end.is_some_and(|end| *end <= limit),
        };
        let fits = ends_inside && region.contains(stored.start());
        let Some(stored) = stored.intersection(&region.range).filter(|_| fits) else {
            let current = vec![(*region).clone()];
            return Err(RequestError::EpochNotMatch { region: region.id, current }.into());
        };
        let since = Timestamp(asked.since_ts);
        match name.keys {
            // An earlier leader may have written values that expire.
            Keys::Raw => self.shared.expiries.record(region.id, 0),
            Keys::Transactional => {
                let safe_point = self.safe_point(region.id).await?;
                if since < safe_point {
                    return Err(StorageError::Refused(format!(
                        "timestamp {} is below the GC safe point {}, so changes after it may be \
                         gone: watch again with a snapshot",
                        since.0, safe_point.0
                    )));
                }
            }
        }
        // Dispatch the changes applied so far, so that the new span does not receive them.
        self.dispatch_changes().await;
        let cursor = asked.wants_scan.then(|| Cursor { key: stored.start().clone(), after: since });
        Ok(Span::new(stored.detached(), since, cursor, Replica::new(delegate, region)))
    }

    /// Adds a span, unless its data has left the store since it was prepared. If the data leaves
    /// later, the tap reports that.
    fn add_span(
        &self,
        name: &Name,
        id: u64,
        span: Span,
    ) -> Result<Option<Box<errorpb::Error>>, Status> {
        let mut sessions = self.feeds().sessions.lock();
        let replica = &span.replicas[0];
        if !replica.has_data(self.store().engine()) {
            let error = RequestError::NotLeader { region: replica.region.id, leader: None };
            return Ok(Some(Box::new(error.to_proto())));
        }
        sessions.subscribe(name, id, span)?;
        self.feeds().added.notify_one();
        Ok(None)
    }
}

/// The status of a failed step. A client retries after `UNAVAILABLE`.
fn status(error: StorageError) -> Status {
    match error {
        StorageError::Refused(why) => Status::invalid_argument(why),
        StorageError::Corrupt(what) => Status::data_loss(what),
        StorageError::Region(error) => Status::unavailable(error.to_string()),
        StorageError::Engine(error) => Status::unavailable(error.to_string()),
        other => Status::unavailable(format!("{other:?}")),
    }
}
