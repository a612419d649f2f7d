//! The `BatchCommands` stream to one store, shared by all requests for it. A failed request always
//! says whether the store may have seen it.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use esker_model::limits::MAX_COMMAND_BYTES;
use esker_rpc::admission::responses::MAX_RESPONSE_MESSAGE_BYTES;
use esker_rpc::channel::{self, Activity};
use esker_rpc::procedures::{Batched, BatchedReply};
use esker_rpc::proto::tikvpb::batch_commands_request::Request;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use esker_rpc::server::MAX_MESSAGE_BYTES;
use fnv::FnvHashMap;
use futures_util::{StreamExt, stream};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::deadline::{ATTEMPT_TIMEOUT, Timeout};
use super::send_error::SendError;

/// The most requests in one message.
pub const MAX_REQUESTS_PER_BATCH: usize = 128;

/// A message is sent once its requests have reached this size.
const MAX_REQUEST_BATCH_BYTES: usize = 1 << 20;

/// The largest request must fit into a message together with the requests gathered before it. An
/// oversized message would end the stream for all its requests. The last term is headroom for
/// contexts, ids and lengths.
const _: () = assert!(
    MAX_REQUEST_BATCH_BYTES + MAX_COMMAND_BYTES + (MAX_REQUESTS_PER_BATCH << 10)
        <= MAX_MESSAGE_BYTES
);

/// The most requests in flight to one store, including those that wait to be sent.
pub const MAX_IN_FLIGHT: usize = 4096;

/// How long a store may take to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// Hands requests to the stream, which ends when this is dropped.
pub(super) struct BatchStream(Arc<Pending>);

/// The requests that await their responses.
struct Pending {
    permits: Semaphore,
    callers: Mutex<Callers>,
    /// Whether `callers.ended` is set.
    has_ended: AtomicBool,
    status: OnceLock<Status>,
    activity: Activity,
}

#[derive(Default)]
struct Callers {
    by_id: FnvHashMap<u64, Caller>,
    /// The ids of the unsent requests, including those whose callers have given up.
    unsent: std::ops::Range<u64>,
    /// The highest id that the store has responded to.
    newest_completed: Option<u64>,
    /// The waker of the sending task, while it has nothing to send.
    sender: Option<Waker>,
    /// Whether the last responses were for several callers.
    is_busy: bool,
    /// Whether the sender has already yielded once, to let more requests gather.
    has_gathered: bool,
    /// Whether no more requests can come.
    is_closed: bool,
    /// Why the stream ended. Set once.
    ended: Option<String>,
}

struct Caller {
    /// The request, until it is sent. `None` once the store may have seen it.
    command: Option<Box<Batched>>,
    response_tx: oneshot::Sender<Result<BatchedReply, SendError>>,
}

impl BatchStream {
    pub(super) fn open(address: String, channel: Channel, metadata: MetadataMap) -> Self {
        let pending = Arc::new(Pending::new());
        // If the runtime ends first, the stream has ended, too.
        let reason = format!("{address}: the stream's runtime has ended");
        tokio::spawn(End { pending: Arc::clone(&pending), reason }.run(address, channel, metadata));
        BatchStream(pending)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.has_ended.load(Ordering::Acquire)
    }

    /// Why the stream ended, if it has.
    pub(super) fn ended(&self) -> Option<String> {
        self.0.callers.lock().ended.clone()
    }

    /// The status with which the store ended the stream, if it has.
    pub(super) fn status(&self) -> Option<&Status> {
        self.0.status.get()
    }

    /// Sends a request and waits for its reply, or returns `None` on a timeout. If the caller stops
    /// waiting before the request is sent, it is never sent. Otherwise `seen` is set.
    pub(super) async fn send(
        &self,
        command: Box<Batched>,
        seen: &AtomicBool,
        timeout: Timeout,
    ) -> Option<Result<BatchedReply, SendError>> {
        let (id, mut overdue) = (AtomicU64::new(u64::MAX), None);
        let reply = pin!(self.round_trip(command, seen, &id));
        let last_activity = || {
            let overdue = overdue.get_or_insert_with(Overdue::new);
            let is_stuck = overdue.poll_stuck(id.load(Ordering::Relaxed), &self.0.callers.lock());
            self.0.activity.last().filter(|_| !is_stuck)
        };
        timeout.wait(reply, last_activity).await
    }

    /// Sets `assigned_id` once the request is in the queue.
    async fn round_trip(
        &self,
        command: Box<Batched>,
        seen: &AtomicBool,
        assigned_id: &AtomicU64,
    ) -> Result<BatchedReply, SendError> {
        let not_sent = |reason: &dyn ToString| SendError::NotSent(reason.to_string());
        let _permit = match self.0.permits.try_acquire() {
            Ok(permit) => permit,
            Err(_) => Box::pin(self.0.permits.acquire()).await.map_err(|it| not_sent(&it))?,
        };
        let (response_tx, response_rx) = oneshot::channel();
        let id = self.0.enqueue(Caller { command: Some(command), response_tx })?;
        assigned_id.store(id, Ordering::Relaxed);
        let guard = CallerGuard { id, pending: &self.0, seen };
        let response = response_rx.await;
        // The task that delivered the response has already removed the caller from the list.
        std::mem::forget(guard);
        response.map_err(|_| SendError::Unknown("the stream has ended".into()))?
    }
}

impl Drop for BatchStream {
    fn drop(&mut self) {
        let mut callers = self.0.callers.lock();
        callers.is_closed = true;
        if let Some(sender) = callers.sender.take() {
            sender.wake();
        }
    }
}

/// A request whose response is overdue on a stream that still moves bytes. It keeps waiting if a
/// slow link delays it. It gives up if the store delays it, because another peer may lead the
/// region by now.
struct Overdue {
    /// The time by which the store should have its response ready.
    ready_by: Instant,
    /// The id of the first request made after `ready_by`.
    first_later_id: Option<u64>,
}

impl Overdue {
    fn new() -> Self {
        Overdue { ready_by: Instant::now(), first_later_id: None }
    }

    /// Whether the store, and not the link, delays the request with this id. A store starts
    /// requests in order, and sends the responses that are ready before it starts more.
    fn poll_stuck(&mut self, id: u64, callers: &Callers) -> bool {
        let now = Instant::now();
        if callers.newest_completed <= Some(id) {
            // The store may not have begun it yet.
            self.ready_by = now + ATTEMPT_TIMEOUT;
        }
        now >= self.ready_by
            && callers.newest_completed
                >= Some(*self.first_later_id.get_or_insert(callers.unsent.end))
    }
}

/// Takes a caller off the list when it stops waiting.
struct CallerGuard<'a> {
    id: u64,
    pending: &'a Pending,
    seen: &'a AtomicBool,
}

impl Drop for CallerGuard<'_> {
    fn drop(&mut self) {
        let caller = self.pending.callers.lock().by_id.remove(&self.id);
        // If another task took the caller off the list, the caller has its response or is about to
        // get it. So the store may have carried the request out, although the caller no longer
        // waits for that.
        self.seen.store(caller.is_none_or(|caller| caller.command.is_none()), Ordering::Relaxed);
    }
}

/// Fails all callers, present and future, when it is dropped.
struct End {
    pending: Arc<Pending>,
    reason: String,
}

impl End {
    async fn run(mut self, address: String, channel: Channel, metadata: MetadataMap) {
        let reason = run_stream(channel, metadata, &self.pending).await;
        self.reason = format!("{address}: {reason}");
        drop(self);
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let End { pending, reason } = &*self;
        let (callers, sender) = {
            let mut callers = pending.callers.lock();
            (callers.ended, callers.is_closed) = (Some(reason.clone()), true);
            pending.has_ended.store(true, Ordering::Release);
            (std::mem::take(&mut callers.by_id), callers.sender.take())
        };
        sender.into_iter().for_each(Waker::wake);
        tracing::debug!(reason, in_flight = callers.len(), "a batch stream ended");
        for caller in callers.into_values() {
            let error = match caller.command {
                Some(_) => SendError::NotSent(reason.clone()),
                None => SendError::Unknown(reason.clone()),
            };
            let _ = caller.response_tx.send(Err(error));
        }
    }
}

/// Sends and receives until the stream breaks or is no longer held. Returns why it ended.
async fn run_stream(channel: Channel, metadata: MetadataMap, pending: &Arc<Pending>) -> String {
    let mut client = TikvClient::new(pending.activity.observe(channel))
        .max_decoding_message_size(MAX_RESPONSE_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let queue = Arc::clone(pending);
    let mut request =
        tonic::Request::new(stream::poll_fn(move |context| queue.poll_batch(context)));
    *request.metadata_mut() = metadata;
    let ended_by = |status: Status| channel::describe(pending.status.get_or_init(|| status));
    let opening = client.batch_commands(request);
    let mut responses = match tokio::time::timeout(OPEN_TIMEOUT, opening).await {
        Ok(Ok(responses)) => responses.into_inner(),
        Ok(Err(status)) => return ended_by(status),
        Err(_) => return format!("no stream within {OPEN_TIMEOUT:?}"),
    };
    loop {
        match responses.next().await {
            Some(Ok(batch)) => pending.complete(batch),
            Some(Err(status)) => return ended_by(status),
            None => return "the store ended the stream".into(),
        }
    }
}

impl Pending {
    fn new() -> Self {
        Pending {
            permits: Semaphore::new(MAX_IN_FLIGHT),
            callers: Mutex::default(),
            has_ended: AtomicBool::new(false),
            status: OnceLock::new(),
            activity: Activity::default(),
        }
    }

    /// Returns the id of the request.
    fn enqueue(&self, caller: Caller) -> Result<u64, SendError> {
        let mut callers = self.callers.lock();
        if let Some(reason) = &callers.ended {
            return Err(SendError::NotSent(reason.clone()));
        }
        debug_assert!(callers.by_id.len() < MAX_IN_FLIGHT, "every caller holds a permit");
        let id = callers.unsent.end;
        if callers.by_id.is_empty() {
            callers.unsent.start = id;
        }
        callers.unsent.end += 1;
        callers.by_id.insert(id, caller);
        let sender = callers.sender.take();
        drop(callers);
        sender.into_iter().for_each(Waker::wake);
        Ok(id)
    }

    /// The next message. All requests that wait when the connection can take more go together.
    fn poll_batch(&self, context: &mut Context<'_>) -> Poll<Option<BatchCommandsRequest>> {
        let mut callers = self.callers.lock();
        let count = callers.unsent.size_hint().0.min(MAX_REQUESTS_PER_BATCH);
        // Callers are woken together but run one after another. Without a pause here, each would
        // send its own message.
        let has_company = callers.is_busy || callers.by_id.len() > count;
        if (1..MAX_REQUESTS_PER_BATCH).contains(&count)
            && has_company
            && !std::mem::replace(&mut callers.has_gathered, true)
        {
            drop(callers);
            // Polling `yield_now` once schedules this task behind the other runnable ones.
            let _ = pin!(yield_now()).poll(context);
            return Poll::Pending;
        }
        callers.has_gathered = false;
        let (mut requests, mut request_ids) =
            (Vec::with_capacity(count), Vec::with_capacity(count));
        let mut bytes = 0;
        while requests.len() < MAX_REQUESTS_PER_BATCH
            && bytes < MAX_REQUEST_BATCH_BYTES
            && let Some(id) = callers.unsent.next()
        {
            // Without an entry the caller has given up.
            if let Some(command) = callers.by_id.get_mut(&id).and_then(|it| it.command.take()) {
                bytes += command.encoded_len();
                requests.push(Request { cmd: Some(*command) });
                request_ids.push(id);
            }
        }
        if requests.is_empty() {
            if callers.is_closed {
                return Poll::Ready(None);
            }
            callers.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        drop(callers);
        metrics::histogram!("esker_client_batch_requests").record(requests.len() as f64);
        Poll::Ready(Some(BatchCommandsRequest { requests, request_ids, ..Default::default() }))
    }

    fn complete(&self, batch: BatchCommandsResponse) {
        let found: Vec<Option<Caller>> = {
            let mut callers = self.callers.lock();
            callers.is_busy = batch.responses.len() > 1;
            let ids = batch.request_ids.iter().take(batch.responses.len());
            callers.newest_completed = callers.newest_completed.max(ids.clone().max().copied());
            ids.map(|id| callers.by_id.remove(id)).collect()
        };
        for (response, caller) in batch.responses.into_iter().zip(found) {
            // Without an entry the caller has given up.
            let Some(caller) = caller else { continue };
            let reply = response.cmd.ok_or_else(|| {
                SendError::Refused(
                    "the store does not serve this command".into(),
                    Code::Unimplemented,
                )
            });
            let _ = caller.response_tx.send(reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enqueue(pending: &Pending) -> u64 {
        let (response_tx, _) = oneshot::channel();
        let command = Some(Box::new(Batched::Empty(Default::default())));
        pending.enqueue(Caller { command, response_tx }).expect("the stream is open")
    }

    /// The ids of the next message.
    fn send(pending: &Pending) -> Vec<u64> {
        match pending.poll_batch(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(batch)) => batch.request_ids,
            _ => Vec::new(),
        }
    }

    /// Whether a request counts as seen when its caller stops waiting after `happened`.
    fn is_seen_after(happened: impl Fn(&Pending)) -> bool {
        let (pending, seen) = (Pending::new(), AtomicBool::new(false));
        let listed = CallerGuard { id: enqueue(&pending), pending: &pending, seen: &seen };
        happened(&pending);
        drop(listed);
        seen.into_inner()
    }

    #[test]
    fn only_a_request_still_in_the_queue_is_known_not_to_be_seen() {
        assert!(!is_seen_after(|_| ()));
        assert!(is_seen_after(|pending| assert_eq!(send(pending), [0])));
        // A response, or the end of the stream, arrives when the caller's time runs out.
        assert!(is_seen_after(|pending| {
            let (request_ids, responses) = (send(pending), vec![Default::default()]);
            pending.complete(BatchCommandsResponse {
                responses,
                request_ids,
                ..Default::default()
            });
        }));
        assert!(is_seen_after(|pending| {
            send(pending);
            drop(std::mem::take(&mut pending.callers.lock().by_id));
        }));
    }

    #[tokio::test(start_paused = true)]
    async fn an_overdue_request_gives_up_once_the_store_has_had_time_and_serves_later_ones() {
        let pending = Pending::new();
        let serve_another = || {
            let (request_ids, responses) = (vec![enqueue(&pending)], vec![Default::default()]);
            pending.complete(BatchCommandsResponse {
                responses,
                request_ids,
                ..Default::default()
            });
        };
        let (id, mut overdue) = (enqueue(&pending), Overdue::new());
        let mut poll_stuck = || overdue.poll_stuck(id, &pending.callers.lock());
        tokio::time::advance(10 * ATTEMPT_TIMEOUT).await;
        assert!(!poll_stuck(), "the link is busy with earlier responses");
        serve_another();
        assert!(!poll_stuck(), "the store may only just have begun it");
        tokio::time::advance(ATTEMPT_TIMEOUT).await;
        assert!(!poll_stuck(), "its own response may be arriving");
        serve_another();
        assert!(poll_stuck());
    }

    #[test]
    fn a_request_whose_caller_has_gone_is_not_sent() {
        let pending = Pending::new();
        let ids = [(); 3].map(|()| enqueue(&pending));
        drop(CallerGuard { id: ids[1], pending: &pending, seen: &AtomicBool::new(false) });
        assert_eq!(send(&pending), [ids[0], ids[2]]);
        assert!(send(&pending).is_empty());
    }
}
