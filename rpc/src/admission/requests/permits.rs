//! A store's memory quota for large requests, one connection's share of it, and the permits that
//! messages hold of both.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use esker_common::quota::{AsyncPermit, AsyncQuota};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::admission::decoded::DecodeQuota;
use crate::limits::{CONNECTION_WINDOW_BYTES, MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};

/// A store's quota for large requests, unless an operator sets another.
pub const DEFAULT_REQUEST_QUOTA_BYTES: usize = 128 << 20;

/// The smallest quota of a store: one message of the largest size.
pub const MIN_REQUEST_QUOTA_BYTES: usize = MAX_MESSAGE_BYTES;

/// How long the requests in a large message may take to be served. Their clients time out after half
/// of it.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client may send nothing in the middle of a message that holds a permit.
pub const MESSAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The slowest rate at which such a message may arrive. A slower connection is eventually closed.
const MIN_BYTES_PER_SECOND: usize = 512 << 10;

/// The most messages of one connection that may wait for a permit. Their unread bytes take at most half
/// of the connection's window.
pub const MAX_WAITING_PER_CONNECTION: usize =
    CONNECTION_WINDOW_BYTES as usize / 2 / STREAM_WINDOW_BYTES as usize;

/// One message may wait for each this many bytes of a store's quota.
const QUOTA_BYTES_PER_WAITER: usize = 64 << 10;

/// Compressed messages may hold at most the quota divided by this. They need more quota once their
/// content's length is known. To avoid a deadlock, the remainder must be left to messages that finish
/// without waiting for more.
const COMPRESSED_DIVISOR: usize = 4;

/// A store's memory quota for large requests.
#[derive(Clone, Debug)]
pub struct RequestQuota {
    pub(super) bytes: AsyncQuota,
    /// The part of the quota that one connection's messages may take.
    share: usize,
    waiting: Arc<Semaphore>,
    /// The part of the quota that messages may hold while they are compressed, and the pool that tracks
    /// it. A larger message takes the whole pool.
    compressed_share: usize,
    compressed: AsyncQuota,
    decoded: DecodeQuota,
}

/// One connection's share of the [`RequestQuota`].
#[derive(Debug)]
pub(crate) struct RequestShare {
    quota: OnceLock<AsyncQuota>,
    waiting: Arc<Semaphore>,
    /// The deadline by which each message must release its permit.
    open: Mutex<BTreeSet<(Instant, u64)>>,
}

impl Default for RequestShare {
    fn default() -> Self {
        RequestShare {
            quota: OnceLock::new(),
            waiting: Arc::new(Semaphore::new(MAX_WAITING_PER_CONNECTION)),
            open: Mutex::default(),
        }
    }
}

impl RequestShare {
    /// Whether a large message has held its permit for longer than it takes to arrive and to be served.
    /// Then the client reads no responses.
    pub fn is_stuck(&self, now: Instant) -> bool {
        self.open.lock().first().is_some_and(|(until, _)| *until <= now)
    }
}

/// How long a message of this length may take to come in.
fn max_arrival_time(length: usize) -> Duration {
    MESSAGE_IDLE_TIMEOUT + Duration::from_secs((length / MIN_BYTES_PER_SECOND) as u64)
}

/// How long a message of this length may hold a permit: the time to arrive, to be served, and as much
/// again for its client to read the response.
pub(super) fn max_hold_time(length: usize) -> Duration {
    max_arrival_time(length) + 2 * RESPONSE_TIMEOUT
}

/// The permit of one message: its part of the connection's share, and of the store's quota.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    connection: Arc<RequestShare>,
    open: (Instant, u64),
    _permits: (AsyncPermit, AsyncPermit),
    /// Its part of the share of compressed messages.
    _compressed: Option<AsyncPermit>,
    /// The additional permit that it has acquired to be decompressed.
    _growth: Option<Box<RequestPermit>>,
    /// Its part of the quota for decoded requests.
    _decoded: Option<AsyncPermit>,
}

impl RequestPermit {
    fn new(
        connection: Arc<RequestShare>,
        permits: (AsyncPermit, AsyncPermit),
        compressed: Option<AsyncPermit>,
    ) -> RequestPermit {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let until = Instant::now() + max_hold_time(permits.0.bytes());
        let open = (until, NUMBER.fetch_add(1, Ordering::Relaxed));
        connection.open.lock().insert(open);
        RequestPermit {
            connection,
            open,
            _permits: permits,
            _compressed: compressed,
            _growth: None,
            _decoded: None,
        }
    }

    /// The permit of a message that may be decoded now.
    pub(super) fn with_decoded(mut self, decoded: AsyncPermit) -> RequestPermit {
        self._decoded = Some(decoded);
        self
    }

    /// The permit of a compressed message that needs no more than this and `growth`.
    pub(super) fn grown(mut self, growth: Option<RequestPermit>) -> RequestPermit {
        self._compressed = None;
        self._growth = growth.map(Box::new);
        self
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let was_open = self.connection.open.lock().remove(&self.open);
        debug_assert!(was_open, "every permit is listed in its connection's share");
    }
}

impl RequestQuota {
    /// A quota of `bytes`, but at least [`MIN_REQUEST_QUOTA_BYTES`].
    pub fn new(bytes: usize) -> Self {
        let bytes = bytes.clamp(MIN_REQUEST_QUOTA_BYTES, AsyncQuota::MAX_BYTES);
        RequestQuota {
            bytes: AsyncQuota::new(bytes),
            share: (bytes / 2).max(MIN_REQUEST_QUOTA_BYTES),
            waiting: Arc::new(Semaphore::new(bytes / QUOTA_BYTES_PER_WAITER)),
            compressed_share: bytes / COMPRESSED_DIVISOR,
            compressed: AsyncQuota::new(bytes / COMPRESSED_DIVISOR),
            decoded: DecodeQuota::default(),
        }
    }

    /// Replaces the quota for decoded requests.
    pub fn with_decode_quota(self, decoded: DecodeQuota) -> Self {
        RequestQuota { decoded, ..self }
    }

    /// The quota for decoded requests.
    pub fn decode_quota(&self) -> &DecodeQuota {
        &self.decoded
    }

    /// Acquires `bytes`, or begins to wait for them. Returns `None` if too many messages wait already.
    pub(super) fn acquire(
        &self,
        connection: &Arc<RequestShare>,
        bytes: usize,
        is_compressed: bool,
        max_wait: Duration,
    ) -> Option<Acquisition> {
        let compressed_bytes = bytes.min(self.compressed_share);
        let compressed = is_compressed.then(|| self.compressed.clone());
        let share = connection.quota.get_or_init(|| AsyncQuota::new(self.share)).clone();
        let store = self.bytes.clone();
        let try_acquire = || {
            let compressed = match &compressed {
                Some(quota) => Some(quota.try_acquire(compressed_bytes)?),
                None => None,
            };
            Some(((share.try_acquire(bytes)?, store.try_acquire(bytes)?), compressed))
        };
        let connection = Arc::clone(connection);
        if let Some((permits, compressed)) = try_acquire() {
            return Some(Acquisition::Granted(RequestPermit::new(connection, permits, compressed)));
        }
        let of_connection = Arc::clone(&connection.waiting).try_acquire_owned().ok()?;
        let of_store = Arc::clone(&self.waiting).try_acquire_owned().ok()?;
        // Wait in a separate task. A waiter must take its turn, and time out, even if nothing polls the
        // call because the client does not read.
        let waiting = tokio::spawn(async move {
            let _slots = (of_connection, of_store);
            let acquire = async {
                let compressed = match compressed {
                    Some(quota) => Some(quota.acquire(compressed_bytes).await?),
                    None => None,
                };
                Some(((share.acquire(bytes).await?, store.acquire(bytes).await?), compressed))
            };
            let (permits, compressed) = timeout(max_wait, acquire).await.ok()??;
            Some(RequestPermit::new(connection, permits, compressed))
        });
        Some(Acquisition::Waiting(Waiting(waiting)))
    }
}

impl Default for RequestQuota {
    fn default() -> Self {
        RequestQuota::new(DEFAULT_REQUEST_QUOTA_BYTES)
    }
}

/// The result of asking for a permit.
pub(super) enum Acquisition {
    Granted(RequestPermit),
    Waiting(Waiting),
}

/// A task that is aborted when this handle is dropped.
pub(super) struct Waiting(pub(super) JoinHandle<Option<RequestPermit>>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.abort();
    }
}
