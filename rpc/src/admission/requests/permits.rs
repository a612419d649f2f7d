//! A store's room for large requests, and what one connection may have of it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::server::{CONNECTION_WINDOW_BYTES, MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};

/// A store's room for large requests, unless an operator sets another.
pub const DEFAULT_REQUEST_QUOTA_BYTES: usize = 128 << 20;

/// The least that a store may have: the room of one message of the largest size.
pub const MIN_REQUEST_QUOTA_BYTES: usize = MAX_MESSAGE_BYTES;

/// How long the requests in a large message may take to be answered. Their clients give up after half
/// of it.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client may send nothing in the middle of a message that has room.
pub const MESSAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// And how many bytes of it must come in a second, or the connection is closed in the end.
const LEAST_BYTES_PER_SECOND: usize = 512 << 10;

/// Messages of one connection that wait for room. What is unread of them takes up half of the
/// connection's window at most.
pub const MAX_WAITING_PER_CONNECTION: usize =
    CONNECTION_WINDOW_BYTES as usize / 2 / STREAM_WINDOW_BYTES as usize;

/// For so many bytes of a store's room one message may wait.
const ROOM_BYTES_PER_WAITING: usize = 64 << 10;

/// Compressed messages may hold the room divided by this. They need more once their length is known, so
/// the rest must be held by messages that give it back without waiting for any.
const COMPRESSED_DIVISOR: usize = 4;

/// A store's room for large requests.
#[derive(Clone, Debug)]
pub struct RequestQuota {
    pub(super) free: Arc<Semaphore>,
    /// How much of it the messages of one connection may take.
    share: usize,
    waiting: Arc<Semaphore>,
    /// How much of it messages may hold while they are compressed, and what is left of that. A larger
    /// message takes all of it.
    compressed_share: usize,
    compressed: Arc<Semaphore>,
}

/// What the large messages of one connection do.
#[derive(Debug)]
pub(crate) struct RequestShare {
    free: OnceLock<Arc<Semaphore>>,
    waiting: Arc<Semaphore>,
    /// For each message that has room: when it must have given it back.
    open: Mutex<BTreeSet<(Instant, u64)>>,
}

impl Default for RequestShare {
    fn default() -> Self {
        RequestShare {
            free: OnceLock::new(),
            waiting: Arc::new(Semaphore::new(MAX_WAITING_PER_CONNECTION)),
            open: Mutex::default(),
        }
    }
}

impl RequestShare {
    /// Whether a large message has had its room for longer than it takes to come in and to be answered.
    /// Then the client reads no answers.
    pub fn is_stuck(&self, now: Instant) -> bool {
        self.open.lock().first().is_some_and(|(until, _)| *until <= now)
    }
}

/// How long a message of this length may take to come in.
fn time_to_come(length: usize) -> Duration {
    MESSAGE_IDLE_TIMEOUT + Duration::from_secs((length / LEAST_BYTES_PER_SECOND) as u64)
}

/// How long a message of this length may have room: the time to come in, to be answered, and as much
/// again for its client to read that.
pub(super) fn time_with_room(length: usize) -> Duration {
    time_to_come(length) + 2 * RESPONSE_TIMEOUT
}

/// The room of one message: its part of the connection's share, and of the store's room.
#[derive(Debug)]
pub(crate) struct Taken {
    connection: Arc<RequestShare>,
    open: (Instant, u64),
    _permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    /// Its part of the share of compressed messages.
    _compressed: Option<OwnedSemaphorePermit>,
    /// The additional room that it has taken to be decompressed.
    _growth: Option<Box<Taken>>,
}

impl Taken {
    fn new(
        connection: Arc<RequestShare>,
        permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
        compressed: Option<OwnedSemaphorePermit>,
    ) -> Taken {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let until = Instant::now() + time_with_room(permits.0.num_permits());
        let open = (until, NUMBER.fetch_add(1, Ordering::Relaxed));
        connection.open.lock().insert(open);
        Taken { connection, open, _permits: permits, _compressed: compressed, _growth: None }
    }

    /// The room of a compressed message that needs no more than this and `growth`.
    pub(super) fn grown(mut self, growth: Option<Taken>) -> Taken {
        self._compressed = None;
        self._growth = growth.map(Box::new);
        self
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        self.connection.open.lock().remove(&self.open);
    }
}

impl RequestQuota {
    /// Room for so many bytes, at least [`MIN_REQUEST_QUOTA_BYTES`].
    pub fn new(bytes: usize) -> Self {
        let bytes = bytes.clamp(MIN_REQUEST_QUOTA_BYTES, Semaphore::MAX_PERMITS);
        RequestQuota {
            free: Arc::new(Semaphore::new(bytes)),
            share: (bytes / 2).max(MIN_REQUEST_QUOTA_BYTES),
            waiting: Arc::new(Semaphore::new(bytes / ROOM_BYTES_PER_WAITING)),
            compressed_share: bytes / COMPRESSED_DIVISOR,
            compressed: Arc::new(Semaphore::new(bytes / COMPRESSED_DIVISOR)),
        }
    }

    /// Takes so many bytes, or waits for them; `None` when too many messages wait already.
    pub(super) fn take(
        &self,
        connection: &Arc<RequestShare>,
        bytes: usize,
        is_compressed: bool,
        patience: Duration,
    ) -> Option<Place> {
        let compressed_bytes = u32::try_from(bytes.min(self.compressed_share)).ok()?;
        let compressed = is_compressed.then(|| Arc::clone(&self.compressed));
        let bytes = u32::try_from(bytes).ok()?;
        let share = connection.free.get_or_init(|| Arc::new(Semaphore::new(self.share)));
        let (share, free) = (Arc::clone(share), Arc::clone(&self.free));
        let now = || {
            let compressed = compressed.clone();
            let compressed = compressed.map(|share| share.try_acquire_many_owned(compressed_bytes));
            let compressed = compressed.transpose().ok()?;
            let of_connection = Arc::clone(&share).try_acquire_many_owned(bytes).ok()?;
            let of_store = Arc::clone(&free).try_acquire_many_owned(bytes).ok()?;
            Some(((of_connection, of_store), compressed))
        };
        let connection = Arc::clone(connection);
        if let Some((permits, compressed)) = now() {
            return Some(Place::Taken(Taken::new(connection, permits, compressed)));
        }
        let of_connection = Arc::clone(&connection.waiting).try_acquire_owned().ok()?;
        let of_store = Arc::clone(&self.waiting).try_acquire_owned().ok()?;
        // A task of its own: who waits in line must take its turn, and give up in time, even where
        // nobody looks at the call because the client does not read.
        let waiting = tokio::spawn(async move {
            let _waits = (of_connection, of_store);
            let soon = async {
                let compressed = match compressed {
                    Some(share) => Some(share.acquire_many_owned(compressed_bytes).await.ok()?),
                    None => None,
                };
                let of_connection = share.acquire_many_owned(bytes).await.ok()?;
                Some(((of_connection, free.acquire_many_owned(bytes).await.ok()?), compressed))
            };
            let (permits, compressed) = timeout(patience, soon).await.ok()??;
            Some(Taken::new(connection, permits, compressed))
        });
        Some(Place::Waiting(Waiting(waiting)))
    }
}

impl Default for RequestQuota {
    fn default() -> Self {
        RequestQuota::new(DEFAULT_REQUEST_QUOTA_BYTES)
    }
}

/// What a message has that needs room.
pub(super) enum Place {
    Taken(Taken),
    Waiting(Waiting),
}

/// A task that is aborted when this handle is dropped.
pub(super) struct Waiting(pub(super) JoinHandle<Option<Taken>>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.abort();
    }
}
