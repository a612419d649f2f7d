//! Watches: the changes of a range of keys, as they happen.
//!
//! ```no_run
//! use esker_client::watch::{self, Event, WatchOptions};
//! # use esker_client::{ClientError, TxnClient};
//!
//! # async fn example(client: TxnClient) -> Result<(), ClientError> {
//! let options = WatchOptions::new().snapshot(true);
//! let mut watch = client.watch_with(watch::prefix("users/"), options).await?;
//! loop {
//!     match watch.next().await? {
//!         Event::Change(change) => println!("{:?} is {:?}", change.key, change.value),
//!         Event::Resolved(at) => println!("complete up to {at}"),
//!         _ => {}
//!     }
//! }
//! # }
//! ```
//!
//! | keys | a watch delivers |
//! |---|---|
//! | transactional | each committed change once, each key's in commit order, and [resolved timestamps](Event::Resolved) |
//! | raw | the present state and then each change, each key's in order; a [gap](Event::Gap) where some may be missing |
//!
//! A watch follows splits, merges, leader changes and restarts, and waits for as long as a region is
//! unavailable. It fetches only when its caller reads, and holds one response for each store.

mod driver;
mod order;
mod session;
mod span;

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use esker_model::limits::MAX_KEY_BYTES;
use esker_model::{KeyRange, Timestamp};
use futures_util::Stream;

use self::driver::Driver;
use crate::error::{ClientError, ErrorKind};
use crate::kv::KvClient;
use crate::range::IntoKeyRange;
use crate::txn::{Snapshot, TxnClient};

pub use crate::range::{key, prefix};

/// The default of [`WatchOptions::buffer_bytes`].
pub const DEFAULT_BUFFER_BYTES: usize = 64 << 20;

/// Where a watch begins, and what it delivers. Raw keys take only [`snapshot`](Self::snapshot).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct WatchOptions {
    pub(crate) since: Option<Timestamp>,
    snapshot: Option<bool>,
    previous: bool,
    commit_order: bool,
    buffer_bytes: usize,
}

impl Default for WatchOptions {
    fn default() -> Self {
        WatchOptions::new()
    }
}

impl WatchOptions {
    /// The default options, which `watch` uses.
    pub const fn new() -> Self {
        WatchOptions {
            since: None,
            snapshot: None,
            previous: false,
            commit_order: false,
            buffer_bytes: DEFAULT_BUFFER_BYTES,
        }
    }

    /// Delivers the commits after this timestamp, which lies between the safe point and now. To resume a
    /// watch, pass its last resolved timestamp.
    pub const fn since(self, at: Timestamp) -> Self {
        WatchOptions { since: Some(at), ..self }
    }

    /// Whether the pairs that exist at the start come first. By default they do for raw keys, and do not
    /// for transactional keys.
    pub const fn snapshot(self, snapshot: bool) -> Self {
        WatchOptions { snapshot: Some(snapshot), ..self }
    }

    /// Whether changes have [`Change::previous`]. Each then costs its store a read.
    pub const fn previous_values(self, previous: bool) -> Self {
        WatchOptions { previous, ..self }
    }

    /// Whether changes come as whole [transactions](Event::Transaction), in commit order. Each then
    /// waits until it is resolved.
    pub const fn commit_order(self, commit_order: bool) -> Self {
        WatchOptions { commit_order, ..self }
    }

    /// The memory for changes that are not resolved yet. A watch that needs more reads them from the
    /// stores again, later. In commit order, one transaction must fit.
    pub const fn buffer_bytes(self, buffer_bytes: usize) -> Self {
        WatchOptions { buffer_bytes, ..self }
    }
}

/// What a watch delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A key has changed, or existed at the start.
    Change(Change),
    /// In [commit order](WatchOptions::commit_order): a transaction has committed.
    Transaction(Commit),
    /// For transactional keys: every commit up to this timestamp has been delivered. Later commits
    /// may have been, too, unless the watch is in commit order. The first one ends a snapshot.
    Resolved(Timestamp),
    /// All keys of the range were deleted. A deletion over several regions comes in parts.
    ///
    /// A transaction's `delete_range` comes as a delete of each row instead. For transactional keys
    /// this event is not a commit: it destroys their history. After a reconnection
    /// it may come again, followed by the range's commits since the deletion.
    RangeDeleted(KeyRange),
    /// For raw keys: changes in this range may have been missed, so discard what you know of its
    /// keys. Their present state follows. If the watch has no [snapshot](WatchOptions::snapshot),
    /// read them yourself.
    Gap(KeyRange),
    /// For raw keys: the present state has been delivered, after the start or after gaps.
    Synced,
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ChangeKind {
    /// The key has not changed. The pair belongs to a snapshot.
    Existing,
    /// It was written.
    Put,
    /// It was deleted. It need not have had a value.
    Delete,
    /// Its raw value had expired, and was removed.
    Expire,
}

/// The change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// What happened.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// Its value afterwards; `None` if it has none.
    pub value: Option<Bytes>,
    /// With [`WatchOptions::previous_values`], its value before; `None` if it had none.
    pub previous: Option<Bytes>,
    /// The start of the transaction; `None` for a raw key and in a snapshot.
    pub start_ts: Option<Timestamp>,
    /// The commit of the transaction, or the timestamp of the snapshot; `None` for a raw key.
    pub commit_ts: Option<Timestamp>,
    /// When a raw value expires, in seconds since 1970.
    pub expires_at: Option<u64>,
    /// When a transactional value expires: snapshots from this timestamp on do not have it. No event
    /// reports that.
    pub expires_ts: Option<Timestamp>,
}

/// All that one transaction has changed in the watched range.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The start timestamp, which identifies the transaction.
    pub start_ts: Timestamp,
    /// The commit timestamp. Transactions on different keys may share one.
    pub commit_ts: Timestamp,
    /// In key order.
    pub changes: Vec<Change>,
}

/// A watch of a range, from [`KvClient::watch`] or [`TxnClient::watch`]. It ends when it is dropped.
///
/// It is also a [`Stream`], which ends after an error.
pub struct Watch {
    driver: Result<Box<Driver>, ClientError>,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("error", &self.driver.as_ref().err()).finish_non_exhaustive()
    }
}

impl Watch {
    /// Opens a watch of transactional keys after the snapshot in `txn`, or of raw keys if there is
    /// none.
    pub(crate) async fn open(
        kv: KvClient,
        txn: Option<(TxnClient, Snapshot)>,
        range: impl IntoKeyRange,
        options: WatchOptions,
    ) -> Result<Watch, ClientError> {
        let Some(range) = range.into_key_range()? else {
            let why = "the range holds no key, so there is nothing to watch";
            return Err(ClientError::labelled(ErrorKind::InvalidInput, why));
        };
        let longest = range.start().len().max(range.end().map_or(0, Bytes::len));
        // The range of the longest key ends one byte after it.
        if longest > MAX_KEY_BYTES + 1 {
            let why = format!(
                "a bound of the range has {longest} bytes, and keys have {MAX_KEY_BYTES} at most"
            );
            return Err(ClientError::labelled(ErrorKind::InvalidInput, why));
        }
        let mut driver = Box::new(Driver::new(kv, txn, range, options));
        driver.establish().await?;
        Ok(Watch { driver: Ok(driver) })
    }

    /// Waits for the next event. No event is lost if the future is dropped, as in a `select!` or a timeout.
    ///
    /// # Errors
    /// Fails if the safe point was moved past the watch, if keys may have been lost in an unsafe
    /// recovery, if a transaction exceeds the buffer, or if a store refuses the watch. The watch
    /// has then ended, and returns the same error again.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        poll_fn(|context| self.poll_event(context)).await
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<Event, ClientError>> {
        let event = match &mut self.driver {
            Ok(driver) => ready!(driver.poll_event(context)),
            Err(error) => Err(error.clone()),
        };
        Poll::Ready(event.inspect_err(|error| self.driver = Err(error.clone())))
    }
}

impl Stream for Watch {
    type Item = Result<Event, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.driver.is_err() { Poll::Ready(None) } else { self.poll_event(context).map(Some) }
    }
}

impl KvClient {
    /// Watches raw keys: their present state, then [`Event::Synced`]. Every write that begins after this
    /// call has returned is delivered, unless an [`Event::Gap`] covers it.
    ///
    /// # Errors
    /// As [`watch_with`](Self::watch_with).
    pub async fn watch(&self, range: impl IntoKeyRange) -> Result<Watch, ClientError> {
        self.watch_with(range, WatchOptions::new()).await
    }

    /// Watches raw keys, with or without their present state.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] for an option that needs history, a backward or empty range, or a
    ///   bound that is longer than a key;
    /// - [`ErrorKind::Refused`] for keys that the caller may not read, or at a store's limit of watches;
    /// - [`ErrorKind::Unavailable`] if a region has no leader within the client's deadline.
    pub async fn watch_with(
        &self,
        range: impl IntoKeyRange,
        options: WatchOptions,
    ) -> Result<Watch, ClientError> {
        if options.since.is_some() || options.previous || options.commit_order {
            let why = "raw keys have no history: a start timestamp, previous values and commit order \
                       are for transactional keys";
            return Err(ClientError::labelled(ErrorKind::InvalidInput, why));
        }
        Watch::open(self.clone(), None, range, options).await
    }
}
