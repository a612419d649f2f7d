//! A client of the key-value service, for Esker's own tools and for programs that embed a node.
//!
//! Operations on keys flow in. Each operation is partitioned by region, each part is sent to the
//! store that leads its region, and the responses are combined. The client's view of the regions is
//! kept in a bounded cache, which the stores' responses correct: when a store does not serve a
//! region, the client looks up the region again and repeats the request. Requests to a store in the
//! same process are function calls. Requests to other stores share one `BatchCommands` stream for
//! each store.
//!
//! An operation ends by its deadline (`kv/deadline.rs`) with one of three outcomes: it happened, it
//! did not and never will, or [`ClientError::OutcomeUnknown`]. An operation on many keys that
//! happened only in part also has the third outcome. Reads, puts and deletes are retried until they
//! succeed. A write whose outcome is unknown is retried under a tag that its region recognises, so
//! it is applied once, however often and in whatever order it arrives (`kv/dedup.rs`). A write to a
//! store that does not deduplicate is not retried, and neither is a compare-and-swap that may have
//! been applied.

mod attempt;
mod batch;
mod cache;
mod connections;
mod cursor;
mod deadline;
mod dedup;
mod direct;
mod fan_out;
mod keyspace;
mod local;
mod lookup;
mod ops;
mod page;
mod partitions;
mod ranges;
mod replica;
mod request;
mod routing;
mod scan;
mod send_error;
mod split;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_model::{RegionId, StoreId};
use esker_rpc::proto::kvrpcpb::Requester;
use esker_rpc::proto::pdpb::ErrorType;
use esker_rpc::service::StoreService;
use fnv::{FnvHashMap, FnvHashSet};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::error::{ClientError, waited_since};
use crate::placement::PlacementClient;
use deadline::Timeout;

pub(crate) use attempt::feed::FeedError;
pub(crate) use cache::Route;
pub(crate) use cursor::{Cursor, scan_bounds};
pub(crate) use deadline::{Operation, attempt_timeout};
pub(crate) use dedup::{WriteState, unknown};
pub(crate) use direct::NoResponse;
pub(crate) use fan_out::FanOut;
pub(crate) use keyspace::Keyspace;
pub(crate) use lookup::At;
pub(crate) use ops::{MAX_SCAN_PAGE, after};
pub(crate) use page::{MAX_PAGE_BYTES, is_last_page, unread_keys};
pub(crate) use request::{Form, MAX_INGEST_BYTES, RegionRequest};

pub use batch::{MAX_IN_FLIGHT, MAX_REQUESTS_PER_BATCH};
pub use cache::MAX_CACHED_REGIONS;
pub use deadline::DEFAULT_DEADLINE;
pub use ops::{KeyTtl, Pair, Swap};
pub use partitions::{Partition, Replica};

const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest delay between attempts while the client asks a region's peers for their leader
/// during an election. It is short, so that the operation ends soon after the election does.
const MAX_LEADER_SEARCH_DELAY: Duration = Duration::from_millis(50);
const MAX_ELECTION_TIME: Duration = Duration::from_secs(3);

/// The most retries without a delay after a store has named another leader. Later retries wait, so
/// that two stores that name each other cause no busy loop.
const MAX_IMMEDIATE_RETRIES: u32 = 2;

/// The most regions to which one operation sends requests concurrently.
pub(crate) const MAX_CONCURRENT_REGIONS: usize = 16;

/// A client of one cluster's keys. Cheap to clone: clones share the cache and the connections.
///
/// Keys and values are anything that is bytes. A key has 1 byte to 8 KiB. Keys are ordered by their bytes. A write
/// that succeeded is on the disks of a majority of its region's replicas, and every operation that
/// begins afterwards sees it.
///
/// ```no_run
/// use esker_client::{kv::KeyTtl, prefix};
/// # use esker_client::{ClientError, KvClient};
///
/// # async fn example(client: KvClient) -> Result<(), ClientError> {
/// client.put("fruit/apple", "green").await?;
/// let apple = client.get("fruit/apple").await?;
/// assert_eq!(apple.as_deref(), Some(&b"green"[..]));
///
/// // Only if no other client has changed it since.
/// let swap = client.compare_and_swap("fruit/apple", apple, "red").await?;
/// if !swap.swapped {
///     println!("it is {:?} by now", swap.previous);
/// }
///
/// // Gone after a minute.
/// client.put_with_ttl("session/7", "alice", 60).await?;
/// if let KeyTtl::Left(left) = client.get_ttl("session/7").await? {
///     println!("{} s are left", left.as_secs());
/// }
///
/// let mut fruit = client.range(prefix("fruit/"));
/// while let Some((key, value)) = fruit.next().await? {
///     println!("{key:?}: {value:?}");
/// }
/// client.delete_range(prefix("session/")).await?;
/// # Ok(())
/// # }
/// ```
///
/// A write has three outcomes:
///
/// ```no_run
/// # use esker_client::{ClientError, KvClient};
/// # async fn example(client: KvClient) {
/// match client.put("fruit/apple", "red").await {
///     Ok(()) => println!("written"),
///     Err(ClientError::OutcomeUnknown { reason, .. }) => println!("perhaps written: {reason}"),
///     Err(error) => println!("not written, now or later: {error}"),
/// }
/// # }
/// ```
///
/// # Errors
///
/// An operation gives up after [`DEFAULT_DEADLINE`] without progress, or at the deadline that
/// [`with_deadline`](Self::with_deadline) sets. It fails
///
/// - with [`ClientError::Deadline`] if there was no response by then;
/// - with the kind `Refused`, or with [`ClientError::TooLarge`], if a store refuses it, for example
///   for an empty key or a key of more than 8 KiB;
/// - with [`ClientError::TooLarge`] before anything is sent, if one request would have more than 8
///   MiB of keys and values. Operations on many keys are split into smaller requests;
/// - with the kind `Unavailable` if no store has started in the cluster yet;
/// - with [`ClientError::PlacementUnreachable`] if placement does not respond;
/// - with [`ClientError::OutcomeUnknown`] if a write may have happened. Each other error of a write
///   means that the write has not happened and will not.
#[derive(Clone)]
pub struct KvClient {
    shared: Arc<Shared>,
    pub(crate) deadline: Duration,
    /// Whether the deadline bounds a whole operation, and not the time without progress.
    is_deadline_fixed: bool,
    pub(crate) scan_page: u32,
    pub(crate) keyspace: Option<Keyspace>,
    /// The part of Esker on whose behalf requests are made.
    pub(crate) requester: Requester,
    /// The record of the transaction for which requests are made.
    pub(crate) profile: Option<Arc<crate::txn::profile::Profile>>,
}

struct Shared {
    placement: PlacementClient,
    cache: cache::RegionCache,
    /// Limits concurrent region lookups at placement.
    lookups: Semaphore,
    /// The regions that are being looked up in the background.
    refreshing: Mutex<FnvHashSet<RegionId>>,
    tags: dedup::TagSource,
    /// Stores in this process, by id.
    local: FnvHashMap<StoreId, Arc<dyn StoreService>>,
    remote: Arc<connections::ConnectionPool>,
}

impl KvClient {
    /// A client that finds regions by asking `placement`. Requests to regions led by one of the
    /// `local` stores are function calls. Without any (`[]`), all requests use the network.
    #[doc(hidden)]
    pub fn new(
        placement: PlacementClient,
        local: impl IntoIterator<Item = Arc<dyn StoreService>>,
    ) -> Self {
        let local = local.into_iter().map(|store| (store.store_id(), store)).collect();
        let remote = Arc::new(connections::ConnectionPool::new(placement.clone()));
        let cache = cache::RegionCache::default();
        KvClient {
            shared: Arc::new(Shared {
                placement,
                cache,
                lookups: Semaphore::new(lookup::LOOKUP_PERMITS),
                refreshing: Mutex::default(),
                tags: dedup::TagSource::default(),
                local,
                remote,
            }),
            deadline: DEFAULT_DEADLINE,
            is_deadline_fixed: false,
            scan_page: ops::MAX_SCAN_PAGE,
            keyspace: None,
            requester: Requester::Client,
            profile: None,
        }
    }

    /// Returns a client whose calls each end within `deadline`, including region lookups, retries
    /// and all pages of a scan. In a [`TxnClient`](crate::TxnClient) made from it, the deadline
    /// also covers timestamps, waits for locks and all phases of a commit. Earlier clones keep
    /// their own deadline.
    ///
    /// Watches, bulk transfers and the sweeps of garbage collection may run for hours, and apply the
    /// deadline to each of their steps.
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        (self.deadline, self.is_deadline_fixed) = (deadline, true);
        self
    }

    /// Sets the most pairs that a scan fetches in one request, clamped to 1 to 1,024. The default
    /// is 1,024. A page also ends once it has 1 MiB.
    pub fn with_scan_page(mut self, pairs: u32) -> Self {
        self.scan_page = pairs.clamp(1, ops::MAX_SCAN_PAGE);
        self
    }

    /// The client of the placement driver that this client finds regions and stores with.
    pub fn placement(&self) -> &PlacementClient {
        &self.shared.placement
    }

    /// A copy of this client with its own region cache and connections.
    pub(crate) fn with_own_connections(&self) -> KvClient {
        let own = KvClient::new(self.placement().clone(), self.shared.local.values().cloned());
        KvClient { shared: own.shared, ..self.clone() }
    }

    /// The retry state of one request, which is a step of the running operation or an operation by
    /// itself.
    fn attempts(&self, call: &'static str, key: Bytes) -> Attempts {
        let attempts = Attempts::new(call, key, self.deadline_start(), self.deadline);
        Attempts { is_deadline_fixed: self.is_deadline_fixed, ..attempts }
    }

    /// Waits before the next attempt, or returns the final error. That error also says whether
    /// placement is down, which no attempt notices because regions are looked up in the background.
    async fn prepare_retry(
        &self,
        attempts: &mut Attempts,
        retry: Retry,
    ) -> Result<(), ClientError> {
        let mut waited = attempts.next(retry).await;
        if let Err(ClientError::Deadline { reason, .. }) = &mut waited
            && let Some(failure) = self.shared.placement.search_failure_since(attempts.started)
        {
            *reason = format!("{reason}; {failure}");
        }
        waited
    }
}

/// The attempts of one operation: when to stop, and how long to wait between two.
struct Attempts {
    call: &'static str,
    key: Bytes,
    /// When the deadline started to count.
    started: Instant,
    deadline: Duration,
    is_deadline_fixed: bool,
    backoff: Backoff,
    search: Backoff,
    immediate_retries: u32,
    /// The most recent informative reason for a failure.
    last_reason: Option<String>,
}

impl Attempts {
    fn new(call: &'static str, key: Bytes, started: Instant, deadline: Duration) -> Self {
        Attempts {
            call,
            key,
            started,
            deadline,
            is_deadline_fixed: false,
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
            search: Backoff::new(MIN_RETRY_DELAY, MAX_LEADER_SEARCH_DELAY),
            immediate_retries: 0,
            last_reason: None,
        }
    }

    /// The timeout of the next attempt, whose request has this many bytes.
    fn timeout_for(&self, bytes: usize) -> Timeout {
        let left = self.deadline.saturating_sub(self.started.elapsed());
        let total = if self.is_deadline_fixed { left } else { Duration::MAX };
        Timeout { silence: attempt_timeout(bytes).silence.min(left), total }
    }

    /// Records that one of many requests has succeeded, which restarts the default deadline.
    fn note_progress(&mut self) {
        if !self.is_deadline_fixed {
            self.started = Instant::now();
        }
    }

    /// Waits for the lookup of a region until the operation's deadline. The failure of a lookup
    /// that the deadline interrupts ends the operation in [`next`](Self::next).
    async fn with_lookup_deadline<T>(
        &self,
        lookup: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let left = self.deadline.saturating_sub(self.started.elapsed());
        tokio::time::timeout(left, lookup).await.unwrap_or_else(|_| {
            let reason = format!("placement did not answer within {left:?}");
            Err(Failure::Again(Retry { wait: Wait::Backoff, reason }))
        })
    }

    /// Waits before the next attempt, or returns why there will be none.
    async fn next(&mut self, retry: Retry) -> Result<(), ClientError> {
        let wait = match retry.wait {
            Wait::None if self.immediate_retries < MAX_IMMEDIATE_RETRIES => {
                self.immediate_retries += 1;
                Duration::ZERO
            }
            Wait::None | Wait::Search if self.started.elapsed() < MAX_ELECTION_TIME => {
                self.search.step()
            }
            Wait::None | Wait::Search | Wait::Backoff => self.backoff.step(),
            Wait::AtLeast(asked) => self.backoff.step().max(asked.min(MAX_RETRY_DELAY)),
        };
        // Keep the earlier reason if the deadline interrupted this attempt, or if the store only
        // named another leader.
        let is_uninformative =
            self.started.elapsed() >= self.deadline || matches!(retry.wait, Wait::None);
        let reason = self.last_reason.take().filter(|_| is_uninformative).unwrap_or(retry.reason);
        if self.started.elapsed() + wait >= self.deadline {
            return Err(ClientError::Deadline {
                call: self.call,
                key: self.key.clone(),
                waited: waited_since(self.started),
                reason,
            });
        }
        tracing::debug!(call = self.call, reason, ?wait, "trying again");
        self.last_reason = Some(reason);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }
}

/// Why an attempt is to be repeated, and when.
#[derive(Clone, Debug)]
struct Retry {
    wait: Wait,
    reason: String,
}

#[derive(Clone, Copy, Debug)]
enum Wait {
    /// The store named the leader, so retry at once.
    None,
    /// The store cannot be reached, and another peer of the region is asked.
    Search,
    Backoff,
    AtLeast(Duration),
}

/// How an attempt failed.
#[derive(Debug)]
enum Failure {
    Again(Retry),
    Final(ClientError),
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            // A new leader of placement knows a region only after the region's leader has reported.
            ClientError::PlacementRefused { kind: ErrorType::RegionNotFound, message, .. } => {
                Failure::Again(Retry { wait: Wait::Backoff, reason: message })
            }
            error => Failure::Final(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timed_out_attempt_keeps_the_previous_failure_reason() {
        let deadline = Duration::from_millis(60);
        let mut attempts = Attempts::new("get", Bytes::from("k"), Instant::now(), deadline);
        let retry = |reason: &str| Retry { wait: Wait::None, reason: reason.to_owned() };
        attempts.next(retry("store 1 is busy")).await.expect("there is time left");
        while !attempts.timeout_for(0).silence.is_zero() {
            tokio::time::sleep(attempts.timeout_for(0).silence).await;
        }
        let error =
            attempts.next(retry("no response within 1ms")).await.expect_err("no time is left");
        assert!(error.to_string().ends_with(": store 1 is busy"), "{error}");

        // Where there was only one attempt, its reason is better than none.
        let mut attempts = Attempts::new("get", Bytes::from("k"), Instant::now(), Duration::ZERO);
        let error = attempts.next(retry("no response")).await.expect_err("no time is left");
        assert!(error.to_string().ends_with(": no response"), "{error}");
    }
}
