//! The memory quota of responses, from when they are built until their clients have read them.
//!
//! A client that reads nothing leaves its responses in this process: in the store, in the server and
//! in the buffers of its connection. So a response acquires a permit before it is built, and the permit
//! travels with it through all of these. It is released when the last byte has been written to the
//! socket, or when the response is dropped because its client has gone.
//!
//! | a response of up to | uses the pool | of which a connection may hold |
//! |---|---|---|
//! | [`SHORT_RESPONSE_BYTES`] | for such responses alone: a quarter of the quota | as much as one such response |
//! | [`Reservation::max_bytes`] | for all others, and for short ones whose pool is exhausted | [`CONNECTION_SHARE_BYTES`], or one larger response |
//!
//! So a client that exhausts the pool for large responses cannot block other connections' short scans.
//! A response with no more than one small value needs no permit: [`SMALL_VALUE_BYTES`].
//!
//! A response's size is known only once it is built. A [`Reservation`] grows with it, and never
//! waits while it holds anything. When it cannot grow, the unfinished response is dropped, and the
//! reservation waits in a fair queue. So responses that are being built do not wait for each other.

use std::sync::Arc;
use std::time::Duration;

use esker_common::quota::{AsyncPermit, AsyncQuota};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The largest response, whatever the memory quota. Clients decode no message of 2 GiB.
pub const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// The largest message that a client must decode: such a response, and the other responses of its
/// batch.
pub const MAX_RESPONSE_MESSAGE_BYTES: usize = MAX_RESPONSE_BYTES + (64 << 20);

/// The most that a response reserves ahead of its need.
const MAX_RESERVED_BYTES: usize = 48 << 20;

/// A single value up to this size needs no permit. Its call's buffers take that much anyway, and the
/// number of calls is bounded.
pub const SMALL_VALUE_BYTES: usize = 8 << 10;

/// The largest short response. It fits well over a hundred pairs of a kilobyte each.
pub const SHORT_RESPONSE_BYTES: usize = 256 << 10;

/// How much of the pool for large responses one connection may hold. A larger response takes the
/// whole share.
pub const CONNECTION_SHARE_BYTES: usize = 64 << 20;

/// A store's quota for all responses, unless an operator sets another.
pub const DEFAULT_RESPONSE_QUOTA_BYTES: usize = 256 << 20;

/// The smallest quota of a store: it admits a response of 48 MiB.
pub const MIN_RESPONSE_QUOTA_BYTES: usize = 64 << 20;

/// Requests that wait for a permit at the same time. A further one is refused at once.
pub const MAX_WAITING_RESPONSES: usize = 1 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Short,
    Large,
}

/// The quotas for short and for large responses.
#[derive(Debug)]
struct Pools {
    short: AsyncQuota,
    large: AsyncQuota,
}

impl Pools {
    fn new(short: usize, large: usize) -> Self {
        Pools { short: AsyncQuota::new(short), large: AsyncQuota::new(large) }
    }

    fn of(&self, kind: Kind) -> &AsyncQuota {
        match kind {
            Kind::Short => &self.short,
            Kind::Large => &self.large,
        }
    }
}

/// A store's memory quota for responses.
#[derive(Debug)]
pub struct ResponseQuota {
    pools: Pools,
    /// The size of the largest response.
    max_bytes: usize,
    waiting: Semaphore,
    /// The longest total wait of one request.
    max_wait: Duration,
}

/// One connection's share of the [`ResponseQuota`].
#[derive(Debug)]
pub struct ConnectionQuota(Pools);

/// A response got no permit within the time that its request may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the store's memory quota for responses is exhausted, because clients have not read theirs"
)]
pub struct QuotaExhausted;

impl ResponseQuota {
    /// A quota of `bytes`, but at least [`MIN_RESPONSE_QUOTA_BYTES`]. A request waits for a permit for
    /// `max_wait` at most.
    pub fn new(bytes: usize, max_wait: Duration) -> Arc<Self> {
        let bytes = bytes.clamp(MIN_RESPONSE_QUOTA_BYTES, AsyncQuota::MAX_BYTES);
        let short = bytes / 4;
        let large = bytes - short;
        // A response that exceeds its connection's share still cannot take the last eighth of the pool.
        // So one client that does not read leaves quota for the large values of others.
        let max_bytes = (large - large / 8).max(share_of(large)).min(MAX_RESPONSE_BYTES);
        Arc::new(ResponseQuota {
            pools: Pools::new(short, large),
            max_bytes,
            waiting: Semaphore::new(MAX_WAITING_RESPONSES),
            max_wait,
        })
    }

    /// Begins a response for this connection. A response without a connection goes to a caller in this
    /// process, and needs no permit.
    pub fn reserve(self: &Arc<Self>, connection: Option<Arc<ConnectionQuota>>) -> Reservation {
        Reservation { store: Arc::clone(self), connection, permits: None, deadline: None }
    }
}

impl Default for ConnectionQuota {
    fn default() -> Self {
        ConnectionQuota(Pools::new(SHORT_RESPONSE_BYTES, CONNECTION_SHARE_BYTES))
    }
}

/// The permits of one response. Both hold the same number of bytes, except that the connection's is
/// capped at its share.
#[derive(Debug)]
struct Permits {
    kind: Kind,
    of_connection: AsyncPermit,
    of_store: AsyncPermit,
}

impl Permits {
    /// Acquires the difference between `bytes` and the `held` bytes of a response, if that much is
    /// available.
    fn try_acquire(
        kind: Kind,
        connection: &Pools,
        store: &Pools,
        held: usize,
        bytes: usize,
    ) -> Option<Permits> {
        let of_connection = connection.of(kind).try_acquire(share_of(bytes) - share_of(held))?;
        Some(Permits { kind, of_connection, of_store: store.of(kind).try_acquire(bytes - held)? })
    }

    /// Waits for `bytes`. Returns `None` if too many responses wait already.
    async fn acquire(
        kind: Kind,
        connection: &Pools,
        store: &ResponseQuota,
        bytes: usize,
    ) -> Option<Permits> {
        let of_connection = connection.of(kind).acquire(share_of(bytes)).await?;
        // Take the waiter's slot only now, so that a request that waits for its own connection's share
        // keeps no slot from others.
        let _slot = store.waiting.try_acquire().ok()?;
        let of_store = store.pools.of(kind).acquire(bytes).await?;
        Some(Permits { kind, of_connection, of_store })
    }

    fn bytes(&self) -> usize {
        debug_assert_eq!(self.of_connection.bytes(), share_of(self.of_store.bytes()));
        self.of_store.bytes()
    }

    fn merge(&mut self, more: Permits) {
        self.of_connection.merge(more.of_connection);
        self.of_store.merge(more.of_store);
    }

    /// Releases all but `bytes`.
    fn shrink(&mut self, bytes: usize) {
        self.of_connection.shrink_to(bytes);
        self.of_store.shrink_to(bytes);
    }
}

/// The part of its connection's share that a response of this size takes.
fn share_of(bytes: usize) -> usize {
    bytes.min(CONNECTION_SHARE_BYTES)
}

/// The quota held by a response that is being built.
#[derive(Debug)]
pub struct Reservation {
    store: Arc<ResponseQuota>,
    connection: Option<Arc<ConnectionQuota>>,
    permits: Option<Permits>,
    /// Set at the first wait.
    deadline: Option<Instant>,
}

impl Reservation {
    /// The size of the largest response that this store can hold.
    pub fn max_bytes(&self) -> usize {
        self.store.max_bytes
    }

    /// Grows the reservation to `bytes`, and returns whether it could. Call it before the response
    /// reaches that size.
    #[must_use]
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        let held = self.permits.as_ref().map_or(0, Permits::bytes);
        if bytes <= held || self.connection.is_none() {
            return true;
        }
        if bytes > self.max_bytes() {
            return false;
        }
        // Reserve twice the current need if possible, so that a response grows in few steps.
        let ahead = bytes + bytes.min(MAX_RESERVED_BYTES);
        let is_short = bytes <= SHORT_RESPONSE_BYTES
            && self.permits.as_ref().is_none_or(|permits| permits.kind == Kind::Short);
        is_short
            && (self.try_grow(Kind::Short, ahead.min(SHORT_RESPONSE_BYTES))
                || self.try_grow(Kind::Short, bytes))
            || self.try_grow(Kind::Large, ahead.min(self.max_bytes()))
            || self.try_grow(Kind::Large, bytes)
    }

    /// Grows the reservation to `bytes` of this pool, if they are available.
    fn try_grow(&mut self, kind: Kind, bytes: usize) -> bool {
        let Some(connection) = &self.connection else { return true };
        let present = self.permits.as_mut().filter(|permits| permits.kind == kind);
        let held = present.as_ref().map_or(0, |permits| permits.bytes());
        let Some(more) = Permits::try_acquire(kind, &connection.0, &self.store.pools, held, bytes)
        else {
            return false;
        };
        match present {
            Some(permits) => permits.merge(more),
            None => self.permits = Some(more),
        }
        true
    }

    /// Releases everything. The caller must first drop the unfinished response, and the data that it
    /// was built from.
    pub fn release(&mut self) {
        self.permits = None;
    }

    /// Releases everything, like [`release`](Self::release), and waits for `wanted` bytes. For a
    /// response that is short so far, a short permit will do. `reached` is the size that could not be
    /// reserved.
    ///
    /// # Errors
    /// When too many requests wait, or this one has used up its total wait.
    pub async fn wait_for(&mut self, reached: usize, wanted: usize) -> Result<(), QuotaExhausted> {
        self.release();
        let Some(connection) = &self.connection else { return Ok(()) };
        let store = &*self.store;
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + store.max_wait);
        let max_bytes = MAX_RESERVED_BYTES.max(2 * reached).min(store.max_bytes);
        let bytes = wanted.clamp(SHORT_RESPONSE_BYTES, max_bytes);
        let large = Permits::acquire(Kind::Large, &connection.0, store, bytes);
        let short = Permits::acquire(Kind::Short, &connection.0, store, SHORT_RESPONSE_BYTES);
        let permits = async {
            if reached > SHORT_RESPONSE_BYTES {
                return large.await;
            }
            tokio::select! {
                permits = short => permits,
                permits = large => permits,
            }
        };
        self.permits = timeout_at(deadline, permits).await.ok().flatten();
        if self.permits.is_some() {
            return Ok(());
        }
        metrics::counter!("esker_reads_refused_total", "reason" => "answers").increment(1);
        Err(QuotaExhausted)
    }

    /// Returns the permit of the finished response, whose size is `bytes`. The excess is released.
    pub fn finish(self, bytes: usize) -> ResponsePermit {
        let permits = self.permits.filter(|_| bytes > 0);
        let Some(mut permits) = permits else { return ResponsePermit::default() };
        permits.shrink(bytes);
        count_unread(permits.bytes() as f64);
        ResponsePermit(Some(permits), metrics::Scope::current())
    }
}

fn count_unread(bytes: f64) {
    metrics::gauge!("esker_responses_unread_bytes").increment(bytes);
}

/// The quota held by a finished response, released on drop.
#[derive(Debug, Default)]
pub struct ResponsePermit(Option<Permits>, metrics::Scope);

impl ResponsePermit {
    /// Whether the response is so small that it needs no permit.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// The size of the response; 0 where it needs no permit.
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, Permits::bytes)
    }
}

impl Drop for ResponsePermit {
    fn drop(&mut self) {
        if let Some(permits) = &self.0 {
            self.1.run(|| count_unread(-(permits.bytes() as f64)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_WAIT: Duration = Duration::from_secs(1);

    /// The largest response of a store with the smallest quota.
    const LARGE: usize = MIN_RESPONSE_QUOTA_BYTES / 4 * 3;

    fn connection() -> Option<Arc<ConnectionQuota>> {
        Some(Arc::default())
    }

    /// Makes responses of this size for one connection until the quota is exhausted.
    fn fill(store: &Arc<ResponseQuota>, bytes: usize) -> Vec<ResponsePermit> {
        let connection = connection();
        let make = || {
            let mut reservation = store.reserve(connection.clone());
            reservation.try_reserve(bytes).then(|| reservation.finish(bytes))
        };
        std::iter::from_fn(make).collect()
    }

    fn available(store: &ResponseQuota) -> usize {
        store.pools.short.available() + store.pools.large.available()
    }

    #[test]
    fn exhausting_the_large_pool_costs_others_no_short_scan() {
        let store = ResponseQuota::new(DEFAULT_RESPONSE_QUOTA_BYTES, MAX_WAIT);
        let per_share = CONNECTION_SHARE_BYTES / (1 << 20);
        let unread: Vec<_> = (0..3).map(|_| fill(&store, 1 << 20)).collect();
        assert_eq!(
            unread.iter().map(Vec::len).collect::<Vec<_>>(),
            [per_share; 3],
            "a share for each"
        );
        let mut other = store.reserve(connection());
        assert!(other.try_reserve(100 << 10), "it is short");
        assert!(!other.try_reserve(SHORT_RESPONSE_BYTES + 1));
        drop(unread);
        assert!(other.try_reserve(LARGE));
        drop(other);
        assert_eq!(available(&store), DEFAULT_RESPONSE_QUOTA_BYTES, "all was released");
    }

    #[test]
    fn all_connections_together_stay_within_the_stores_quota() {
        let store = ResponseQuota::new(MIN_RESPONSE_QUOTA_BYTES, MAX_WAIT);
        let unread: Vec<ResponsePermit> =
            (0..500).flat_map(|_| fill(&store, SHORT_RESPONSE_BYTES)).collect();
        assert_eq!(
            unread.iter().map(ResponsePermit::bytes).sum::<usize>(),
            MIN_RESPONSE_QUOTA_BYTES
        );
        assert_eq!(available(&store), 0);
    }

    #[test]
    fn a_response_above_the_share_of_its_connection_is_the_only_large_one_there() {
        let (store, one) =
            (ResponseQuota::new(DEFAULT_RESPONSE_QUOTA_BYTES, MAX_WAIT), connection());
        let mut reservation = store.reserve(one.clone());
        let largest = reservation.max_bytes();
        assert_eq!(largest, 168 << 20);
        assert!(reservation.try_reserve(largest) && !reservation.try_reserve(largest + 1));
        let _unread = reservation.finish(largest);
        assert!(store.reserve(one.clone()).try_reserve(SHORT_RESPONSE_BYTES));
        assert!(!store.reserve(one).try_reserve(SHORT_RESPONSE_BYTES + 1));
        assert!(
            store.reserve(connection()).try_reserve(24 << 20),
            "others still read large values"
        );
    }

    #[test]
    fn a_finished_response_keeps_its_size_and_no_more() {
        let store = ResponseQuota::new(DEFAULT_RESPONSE_QUOTA_BYTES, MAX_WAIT);
        let connection = connection();
        for bytes in [1, SHORT_RESPONSE_BYTES, 5 << 20, LARGE, 3 * LARGE] {
            let mut reservation = store.reserve(connection.clone());
            for so_far in (0..=bytes).step_by(1 << 10).chain([bytes]) {
                assert!(reservation.try_reserve(so_far));
            }
            let permit = reservation.finish(bytes);
            assert_eq!(
                (permit.bytes(), available(&store)),
                (bytes, DEFAULT_RESPONSE_QUOTA_BYTES - bytes)
            );
            drop(permit);
            assert_eq!(available(&store), DEFAULT_RESPONSE_QUOTA_BYTES);
        }
        assert!(store.reserve(connection).finish(0).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_holds_nothing_and_is_refused_after_the_maximum_wait() {
        let store = ResponseQuota::new(MIN_RESPONSE_QUOTA_BYTES, MAX_WAIT);
        let (mut one, mut other) = (store.reserve(connection()), store.reserve(connection()));
        assert!(one.try_reserve(LARGE / 2) && !other.try_reserve(LARGE));
        let began = Instant::now();
        assert_eq!(other.wait_for(LARGE, LARGE).await, Err(QuotaExhausted));
        assert_eq!(began.elapsed(), MAX_WAIT);
        assert_eq!(
            other.wait_for(LARGE, LARGE).await,
            Err(QuotaExhausted),
            "the wait is bounded in total"
        );
        assert_eq!(began.elapsed(), MAX_WAIT);
        let mut next = store.reserve(connection());
        let (waited, ()) = tokio::join!(next.wait_for(LARGE, LARGE), async { drop(one) });
        assert_eq!(waited, Ok(()));
    }
}
