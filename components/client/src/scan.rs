//! Scans as streams. Pages flow in from a [`Source`], which reads raw keys, a snapshot or a
//! transaction, and pairs flow out one at a time.
//!
//! A scan holds at most two pages: the one that it hands out, and the next. The first page is small
//! and is read in the caller's task, so a scan that ends early costs one short request. Pages then
//! grow, and from the third on a task reads each while the caller consumes the one before.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use esker_model::KeyRange;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use tokio::task::{JoinSet, coop};
use tonic::async_trait;

use crate::error::{ClientError, ErrorKind};
use crate::kv::{KvClient, Pair, after};
use crate::range::{self, IntoKeyRange};

/// The pairs in the first page of a stream whose limit does not fit in one page.
const FIRST_PAGE_PAIRS: u32 = 32;
/// The factor by which each page may have more pairs than the one before.
const PAGE_GROWTH: u32 = 8;

/// Asks for the first pairs of a range, or for the last.
#[derive(Clone, Debug)]
pub(crate) struct PageRequest {
    pub(crate) range: KeyRange,
    pub(crate) reverse: bool,
    /// At least 1.
    pub(crate) limit: u32,
    pub(crate) keys_only: bool,
}

impl PageRequest {
    /// The part of the range that follows `key`, in the direction of the scan.
    pub(crate) fn rest_after(&self, key: &Bytes) -> Option<KeyRange> {
        range::rest_after(&self.range, key, self.reverse)
    }
}

/// All pairs of a request's range that come before `rest`, in the order of the scan.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// No more than the limit, and about [`MAX_PAGE_BYTES`](crate::kv::MAX_PAGE_BYTES) at most.
    pub(crate) pairs: Vec<Pair>,
    /// The part of the range that has not been read.
    pub(crate) rest: Option<KeyRange>,
}

/// The pairs that a scan reads.
#[async_trait]
pub(crate) trait Source: Send + 'static {
    async fn read(&mut self, request: PageRequest) -> Result<Page, ClientError>;
}

/// How much of its range a scan has shown to its caller. Pairs that were only read ahead do not count.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress<'a> {
    /// The whole range of the scan.
    pub(crate) range: &'a KeyRange,
    pub(crate) reverse: bool,
    /// The last key that was handed out; `None` once the caller has seen the end of the range.
    pub(crate) last: Option<&'a Bytes>,
}

impl Progress<'_> {
    /// The keys on which the caller may have based a decision.
    pub(crate) fn covered(&self) -> KeyRange {
        let covered = match self.last {
            None => return self.range.clone(),
            Some(last) if self.reverse => KeyRange::new(last.clone(), self.range.end().cloned()),
            Some(last) => KeyRange::new(self.range.start().clone(), Some(after(last))),
        };
        covered.unwrap_or_else(|_| self.range.clone())
    }
}

type Observer = Box<dyn FnMut(Progress<'_>) + Send>;
type Fetched = Result<(Box<dyn Source>, Page), ClientError>;

enum State {
    /// The source, and the range that it has yet to read.
    Idle(Box<dyn Source>, KeyRange),
    Fetching(BoxFuture<'static, Fetched>),
    /// The whole range has been read.
    Exhausted,
    Failed {
        error: ClientError,
        is_reported: bool,
    },
}

/// The pairs of a range in key order, from `range` of a [`KvClient`], a [`Snapshot`](crate::Snapshot)
/// or a [`Transaction`](crate::Transaction).
///
/// ```no_run
/// # use esker_client::{ClientError, Snapshot, prefix};
/// # async fn example(snapshot: Snapshot) -> Result<(), ClientError> {
/// let mut orders = snapshot.range(prefix("order/"));
/// while let Some((key, value)) = orders.next().await? {
///     println!("{key:?}: {value:?}");
/// }
/// let newest = snapshot.range("log/2026".."log/2027").rev().limit(10).to_vec().await?;
/// # Ok(())
/// # }
/// ```
///
/// It is also a [`Stream`], which ends after an error. It borrows nothing, and reads nothing until it
/// is polled. A long scan reads ahead, and holds two pages of about 1 MiB however large its range
/// is. A [deadline](KvClient::with_deadline) applies to each page, or to the whole of
/// [`to_vec`](Self::to_vec).
#[must_use = "a scan reads nothing until it is polled"]
pub struct Scan {
    kv: KvClient,
    /// `None` if the range is empty or invalid.
    range: Option<KeyRange>,
    reverse: bool,
    keys_only: bool,
    /// How many more pairs may be handed out.
    left: usize,
    /// The most pairs in the next page.
    page_pairs: u32,
    has_started: bool,
    pages_read: u64,
    pairs: std::vec::IntoIter<Pair>,
    state: State,
    observer: Option<Observer>,
}

impl Scan {
    pub(crate) fn new(kv: &KvClient, range: impl IntoKeyRange, source: impl Source) -> Scan {
        let (range, state) = match range.into_key_range() {
            Ok(Some(range)) => (Some(range.clone()), State::Idle(Box::new(source), range)),
            Ok(None) => (None, State::Exhausted),
            Err(error) => (None, State::Failed { error, is_reported: false }),
        };
        Scan {
            kv: kv.clone(),
            range,
            reverse: false,
            keys_only: false,
            left: usize::MAX,
            page_pairs: FIRST_PAGE_PAIRS,
            has_started: false,
            pages_read: 0,
            pairs: Vec::new().into_iter(),
            state,
            observer: None,
        }
    }

    /// Calls `observer` before the caller gets a pair, or learns that the range has no more.
    pub(crate) fn on_progress(self, observer: impl FnMut(Progress<'_>) + Send + 'static) -> Scan {
        Scan { observer: Some(Box::new(observer)), ..self }
    }

    /// Reverses the direction, so that the scan begins at the end of its range. It fails a scan that
    /// has been polled.
    pub fn rev(self) -> Scan {
        Scan { reverse: !self.reverse, ..self }.before_start("rev")
    }

    /// Returns empty values, which saves reading and sending them. It fails a scan that has been polled.
    pub fn keys_only(self) -> Scan {
        Scan { keys_only: true, ..self }.before_start("keys_only")
    }

    /// Ends the scan after this many more pairs. Unlike `StreamExt::take`, it keeps the stores from
    /// reading further.
    pub fn limit(self, pairs: usize) -> Scan {
        Scan { left: self.left.min(pairs), ..self }
    }

    fn before_start(mut self, option: &str) -> Scan {
        if self.has_started {
            let why = format!("`{option}` was called on a scan that has begun: call it first");
            let error = ClientError::labelled(ErrorKind::InvalidInput, why);
            self.state = State::Failed { error, is_reported: false };
        }
        self
    }

    /// The next pair; `None` at the end. No pair is lost if the future is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for a backward range, and the errors of any read. The scan has then
    /// ended, and returns the same error again.
    pub async fn next(&mut self) -> Result<Option<Pair>, ClientError> {
        poll_fn(|context| self.poll_pair(context)).await
    }

    /// All remaining pairs, in memory.
    pub async fn to_vec(mut self) -> Result<Vec<Pair>, ClientError> {
        self.page_pairs = u32::MAX;
        let operation = self.kv.operation();
        let collect = async {
            let mut all = Vec::new();
            while poll_fn(|context| self.poll_page(context)).await? {
                let before = all.len();
                all.extend(self.pairs.by_ref().take(self.left));
                self.left -= all.len() - before;
                self.report(all.last().map(|(key, _)| key));
            }
            Ok(all)
        };
        operation.run(collect).await
    }

    fn poll_pair(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Pair>, ClientError>> {
        let budget = ready!(coop::poll_proceed(context));
        let has_pairs = ready!(self.poll_page(context));
        budget.made_progress();
        let Some(pair) = has_pairs?.then(|| self.pairs.next()).flatten() else {
            return Poll::Ready(Ok(None));
        };
        self.left -= 1;
        if self.pages_read > 1 {
            self.read_ahead();
        }
        self.report(Some(&pair.0));
        Poll::Ready(Ok(Some(pair)))
    }

    /// Waits until a pair can be handed out. Returns `false` at the end of the scan.
    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Result<bool, ClientError>> {
        self.has_started = true;
        loop {
            match &mut self.state {
                State::Failed { error, is_reported } => {
                    *is_reported = true;
                    return Poll::Ready(Err(error.clone()));
                }
                _ if self.left == 0 => return Poll::Ready(Ok(false)),
                _ if !self.pairs.as_slice().is_empty() => return Poll::Ready(Ok(true)),
                State::Exhausted => {
                    self.report(None);
                    return Poll::Ready(Ok(false));
                }
                State::Idle(..) => self.fetch(|read| read),
                State::Fetching(fetch) => {
                    self.state = match ready!(fetch.as_mut().poll(context)) {
                        Ok((source, Page { pairs, rest })) => {
                            self.pages_read += 1;
                            self.pairs = pairs.into_iter();
                            rest.map_or(State::Exhausted, |rest| State::Idle(source, rest))
                        }
                        Err(error) => State::Failed { error, is_reported: false },
                    };
                }
            }
        }
    }

    /// Reads the next page in a task, which ends when the scan is dropped.
    fn read_ahead(&mut self) {
        if !matches!(self.state, State::Idle(..)) || self.left <= self.pairs.len() {
            return;
        }
        self.fetch(|read| {
            let mut task = JoinSet::new();
            task.spawn(metrics::scoped(tracing::Instrument::in_current_span(read)));
            Box::pin(async move {
                match task.join_next().await {
                    Some(Ok(fetched)) => fetched,
                    Some(Err(error)) if error.is_panic() => {
                        std::panic::resume_unwind(error.into_panic())
                    }
                    _ => Err(ClientError::closed()),
                }
            })
        });
    }

    /// Begins the read of an idle scan's next page. `start` decides in which task it runs.
    fn fetch(
        &mut self,
        start: impl FnOnce(BoxFuture<'static, Fetched>) -> BoxFuture<'static, Fetched>,
    ) {
        let State::Idle(mut source, range) = std::mem::replace(&mut self.state, State::Exhausted)
        else {
            unreachable!("a scan reads one page at a time");
        };
        let wanted = u32::try_from(self.left - self.pairs.len()).unwrap_or(u32::MAX);
        let most = self.kv.scan_page;
        let limit = if wanted <= most { wanted } else { self.page_pairs.min(most) };
        self.page_pairs = self.page_pairs.saturating_mul(PAGE_GROWTH);
        let request =
            PageRequest { range, reverse: self.reverse, limit, keys_only: self.keys_only };
        let read = async move { source.read(request).await.map(|page| (source, page)) };
        let first = self.range.as_ref().map_or(&[][..], |range| &range.start()[..]);
        let operation = self.kv.operation().named("scan", first);
        self.state = State::Fetching(start(Box::pin(operation.run(read))));
    }

    fn report(&mut self, last: Option<&Bytes>) {
        if let (Some(observer), Some(range)) = (&mut self.observer, &self.range) {
            observer(Progress { range, reverse: self.reverse, last });
        }
    }
}

impl Stream for Scan {
    type Item = Result<Pair, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if matches!(self.state, State::Failed { is_reported: true, .. }) {
            return Poll::Ready(None);
        }
        self.poll_pair(context).map(Result::transpose)
    }
}

impl std::fmt::Debug for Scan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut scan = f.debug_struct("Scan");
        scan.field("range", &self.range).field("reverse", &self.reverse).finish_non_exhaustive()
    }
}
