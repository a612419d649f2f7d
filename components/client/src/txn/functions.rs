//! Calls of the functions that nodes have registered, and the built-in count.
//!
//! A call divides its range into parts by the cached regions. A task for each part asks for one run
//! after another, each from the key at which the last one ended. So a part is right even if it no
//! longer matches a region. Results flow out in key order: the tasks of later parts work ahead until
//! their buffers are full.

mod failure;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use esker_model::{Feature, KeyRange};
use esker_rpc::convert::end_key;
use esker_rpc::limits::MAX_ARGUMENT_BYTES;
use esker_rpc::proto::functionpb::{CallRequest, CallResponse};
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tracing::Instrument;

pub use self::failure::FunctionFailure;
use super::Snapshot;
use super::snapshot::Read;
use crate::error::{ClientError, ErrorKind};
use crate::kv::{Cursor, Partition, RegionRequest, Route};
use crate::range::{self, IntoKeyRange};

/// The most parts on which one call works at once.
const MAX_CONCURRENT_PARTS: usize = 16;

/// How many bytes of results a part buffers for the caller. A larger response takes the whole buffer.
const PART_BUFFER_BYTES: u32 = 1 << 20;

/// The longest name of a function that a caller may send.
const MAX_NAME_BYTES: usize = 1 << 10;

impl Snapshot {
    /// Runs a function over the rows of a range, on the nodes that hold them, and streams what it
    /// emits. Every node must have registered it with `NodeBuilder::function`.
    ///
    /// The function runs at least once for each region, and its runs together see each row once. So
    /// an aggregate arrives as several partial results:
    ///
    /// ```no_run
    /// # use esker_client::{Snapshot, prefix};
    /// # async fn example(snapshot: Snapshot) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut results = snapshot.call("sum", prefix("amounts/"), "");
    /// let mut total = 0;
    /// while let Some(partial) = results.next().await? {
    ///     total += i64::from_be_bytes(partial[..].try_into()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The argument may have 1 MiB.
    pub fn call(
        &self,
        function: &str,
        range: impl IntoKeyRange,
        argument: impl AsRef<[u8]>,
    ) -> Results {
        let argument = argument.as_ref();
        Results::new(range.into_key_range().and_then(|range| {
            check_size("name", function.len(), MAX_NAME_BYTES)?;
            check_size("argument", argument.len(), MAX_ARGUMENT_BYTES)?;
            Ok(Parts::new(self.clone(), Some(function.to_owned()), range::owned(argument), range))
        }))
    }

    /// The number of keys in a range. The stores count them, regions in parallel.
    pub async fn count(&self, range: impl IntoKeyRange) -> Result<u64, ClientError> {
        let Some(range) = range.into_key_range()? else { return Ok(0) };
        let kv = &self.client.kv;
        let operation = kv.operation().named("txn.count", range.start());
        let mut parts = Parts::new(self.clone(), None, Bytes::new(), Some(range));
        let count = async {
            let mut count = 0;
            while let Some(results) = parts.next_results().await? {
                for result in results {
                    count += result[..].try_into().map(u64::from_be_bytes).map_err(|_| {
                        ClientError::new(ErrorKind::Internal, "a store returned a malformed count")
                    })?;
                }
            }
            Ok(count)
        };
        operation.run(count).await
    }

    /// Divides a range by its regions, and tells where each is. The parts are in key order, and cover
    /// the range exactly. Regions split and move at any time, so a location is only a hint.
    pub async fn partitions(
        &self,
        range: impl IntoKeyRange,
    ) -> Result<Vec<Partition>, ClientError> {
        let (kv, range) = (&self.client.kv, range.into_key_range()?);
        let first = range.as_ref().map_or(&[][..], |range| &range.start()[..]);
        let operation = kv.operation().named("snapshot.partitions", first);
        operation.run(kv.partitions::<CallRequest>(range)).await
    }
}

fn check_size(what: &str, bytes: usize, most: usize) -> Result<(), ClientError> {
    if bytes <= most {
        return Ok(());
    }
    let why = format!("the function's {what} has {bytes} bytes, and may have {most}");
    Err(ClientError::labelled(ErrorKind::InvalidInput, why))
}

/// What a function emits, in the order of its rows: see [`Snapshot::call`].
///
/// It is also a [`Stream`], which ends after an error. It borrows nothing, and runs nothing until it is
/// polled. It holds two responses for each of 16 regions, usually of 1 MiB at most. Dropping it ends the
/// call. A [deadline](crate::KvClient::with_deadline) applies to each wait for a result.
#[must_use = "a call runs nothing until its results are polled"]
pub struct Results {
    results: BoxStream<'static, Result<Bytes, ClientError>>,
    error: Option<ClientError>,
}

impl Results {
    fn new(parts: Result<Parts, ClientError>) -> Self {
        let responses = stream::try_unfold(parts, |parts| async move {
            let mut parts = parts?;
            let operation =
                parts.job.snapshot.client.kv.operation().named("txn.call", &parts.start);
            let results = operation.run(parts.next_results()).await?;
            let each = |results: Vec<Bytes>| stream::iter(results).map(Ok);
            Ok::<_, ClientError>(results.map(|results| (each(results), Ok(parts))))
        });
        Results::of(responses.try_flatten())
    }

    pub(super) fn of(
        results: impl Stream<Item = Result<Bytes, ClientError>> + Send + 'static,
    ) -> Self {
        Results { results: results.boxed(), error: None }
    }

    /// The next result; `None` at the end. No result is lost if the future is dropped.
    ///
    /// # Errors
    /// [`ClientError::Function`], [`ErrorKind::InvalidInput`] for a backward range or a large argument,
    /// and the errors of any read. The call has then ended, and returns the same error again.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        match &self.error {
            Some(error) => Err(error.clone()),
            None => self.try_next().await,
        }
    }

    /// All remaining results, in memory.
    pub async fn to_vec(mut self) -> Result<Vec<Bytes>, ClientError> {
        let mut all = Vec::new();
        while let Some(result) = self.next().await? {
            all.push(result);
        }
        Ok(all)
    }
}

impl Stream for Results {
    type Item = Result<Bytes, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let result = ready!(self.results.poll_next_unpin(context));
        if let Some(Err(error)) = &result {
            self.error = Some(error.clone());
        }
        Poll::Ready(result)
    }
}

impl std::fmt::Debug for Results {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Results").field("error", &self.error).finish_non_exhaustive()
    }
}

/// What all parts of a call share.
struct Job {
    snapshot: Snapshot,
    /// `None` for the built-in count.
    function: Option<String>,
    argument: Bytes,
}

/// The parts of a call that have not been handed to the caller.
struct Parts {
    job: Arc<Job>,
    /// The call's first key, for errors and spans.
    start: Bytes,
    /// In key order.
    running: VecDeque<Part>,
    /// The keys that follow the running parts.
    unstarted: Cursor,
}

/// The results of one run, with their share of the part's buffer.
type Buffered = (Vec<Bytes>, OwnedSemaphorePermit);

struct Part {
    /// Bounded by [`PART_BUFFER_BYTES`].
    results: mpsc::UnboundedReceiver<Buffered>,
    /// One task, which ends when the part is dropped.
    task: JoinSet<Result<(), ClientError>>,
}

impl Parts {
    fn new(
        snapshot: Snapshot,
        function: Option<String>,
        argument: Bytes,
        range: Option<KeyRange>,
    ) -> Self {
        Parts {
            job: Arc::new(Job { snapshot, function, argument }),
            start: range.as_ref().map(|range| range.start().clone()).unwrap_or_default(),
            running: VecDeque::new(),
            unstarted: Cursor::new(range, false),
        }
    }

    /// The results of the next run that has any; `None` at the end of the range.
    async fn next_results(&mut self) -> Result<Option<Vec<Bytes>>, ClientError> {
        let job = Arc::clone(&self.job);
        let kv = &job.snapshot.client.kv;
        job.snapshot.client.require(Feature::Functions).await?;
        loop {
            while self.running.len() < MAX_CONCURRENT_PARTS
                && let Some(left) = self.unstarted.left.clone()
            {
                let route = kv.locate::<CallRequest>(left.start()).await?;
                let range = self.unstarted.take_region::<CallRequest>(kv, &route);
                self.running.push_back(Part::start(Arc::clone(&job), range));
            }
            let Some(first) = self.running.front_mut() else { return Ok(None) };
            // The task does not know the deadline of the caller's operation.
            let received = kv.within_deadline(first.results.recv()).await;
            let received = received.ok_or_else(|| ClientError::Deadline {
                call: CallRequest::CALL,
                key: self.start.clone(),
                waited: kv.deadline,
                reason: "not all regions had responded".to_owned(),
            })?;
            if let Some((results, _permit)) = received {
                return Ok(Some(results));
            }
            match first.task.join_next().await {
                Some(Ok(ended)) => ended?,
                Some(Err(error)) if error.is_panic() => {
                    std::panic::resume_unwind(error.into_panic())
                }
                _ => return Err(ClientError::closed()),
            }
            self.running.pop_front();
        }
    }
}

impl Part {
    fn start(job: Arc<Job>, range: Option<KeyRange>) -> Part {
        let ((sender, results), mut task) = (mpsc::unbounded_channel(), JoinSet::new());
        let run = async move { job.run_part(range, sender).await };
        task.spawn(metrics::scoped(run.in_current_span()));
        Part { results, task }
    }
}

impl Job {
    async fn run_part(
        &self,
        range: Option<KeyRange>,
        sender: mpsc::UnboundedSender<Buffered>,
    ) -> Result<(), ClientError> {
        let kv = &self.snapshot.client.kv;
        let buffer = Arc::new(Semaphore::new(PART_BUFFER_BYTES as usize));
        let mut cursor = Cursor::new(range, false);
        let mut read = Read::new(&self.snapshot, CallRequest::CALL);
        while cursor.left.is_some() {
            let results = kv.operation().run(self.advance(&mut cursor, &mut read)).await?;
            if results.is_empty() {
                continue;
            }
            let bytes = size_of_val(&results[..]) + results.iter().map(Bytes::len).sum::<usize>();
            let share = u32::try_from(bytes).unwrap_or(u32::MAX).min(PART_BUFFER_BYTES);
            let permit = Arc::clone(&buffer).acquire_many_owned(share).await;
            let permit = permit.map_err(|_| ClientError::closed())?;
            sender.send((results, permit)).map_err(|_| ClientError::closed())?;
        }
        Ok(())
    }

    /// Asks for runs until one moves the cursor, and returns its results. Locks that an earlier run
    /// has met are resolved first, so its results never wait for them.
    async fn advance(
        &self,
        cursor: &mut Cursor,
        read: &mut Read<'_>,
    ) -> Result<Vec<Bytes>, ClientError> {
        let Job { snapshot, function, argument } = self;
        let kv = &snapshot.client.kv;
        snapshot.sync_with_oracle().await?;
        while let Some(left) = cursor.left.clone() {
            read.resolve_pending_locks().await?;
            let context = read.context();
            let make = |left: &KeyRange, _: &Route| CallRequest {
                context: Some(context.clone()),
                function: function.clone(),
                argument: argument.clone(),
                start_key: left.start().clone(),
                end_key: end_key(left),
                version: snapshot.timestamp().0,
            };
            let Some((route, response)) = cursor.next_page(kv, make).await? else { break };
            let CallResponse { errors, results, next_key, failure, .. } = response;
            if let Some(failure) = failure {
                return Err(ClientError::Function {
                    name: function.clone().unwrap_or_else(|| "count".to_owned()),
                    key: left.start().clone(),
                    failure: FunctionFailure::of(failure),
                });
            }
            match next_key {
                Some(next_key) => cursor.left = left.intersection(&KeyRange::from(next_key)),
                None if errors.is_empty() => cursor.pass_region::<CallRequest>(kv, &route),
                None => {}
            }
            for error in errors {
                read.note_lock(left.start(), error)?;
            }
            // A run that has passed no key has seen no row, so its results are not needed.
            if cursor.left != Some(left) {
                read.waiter = None;
                return Ok(results);
            }
        }
        Ok(Vec::new())
    }
}
