//! Room for answers, from when they are made until their clients have taken them.
//!
//! A client that reads nothing leaves its answers in this process: in the store, in the server and
//! in the buffers of its connection. So an answer takes room before it is made, and the room goes
//! with it through all of these. It is free again when the last byte has been written to the socket,
//! or when the answer is dropped because its client has gone.
//!
//! | an answer of up to | takes room that | of which a connection may have |
//! |---|---|---|
//! | [`SHORT_RESPONSE_BYTES`] | is for such answers alone: a quarter of all | as much as one such answer |
//! | [`Reservation::max_bytes`] | all others share, and short ones that find none of theirs | [`CONNECTION_SHARE_BYTES`], or one larger answer |
//!
//! So whoever uses up the room for large answers costs other connections no short scan. Answers that
//! have no more than one small value take no room: [`SMALL_VALUE_BYTES`].
//!
//! How large an answer becomes is known when it is made. A [`Reservation`] grows with it, and never waits
//! while it holds anything. Where it finds no more room, the unfinished answer is dropped, and the
//! claim waits for more in a fair queue. So answers that are being made do not wait for each other.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// The largest answer, whatever the memory quota. Clients decode no message of 2 GiB.
pub const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// The largest message that a client must decode: such an answer, and what is sent with it.
pub const MAX_RESPONSE_MESSAGE_BYTES: usize = MAX_RESPONSE_BYTES + (64 << 20);

/// The most that an answer takes ahead of its need.
const MAX_RESERVED_BYTES: usize = 48 << 20;

/// A single value up to this size takes no room. The buffers of its call take as much in any case,
/// and the number of calls is bounded.
pub const SMALL_VALUE_BYTES: usize = 8 << 10;

/// More than a hundred pairs of a kilobyte take.
pub const SHORT_RESPONSE_BYTES: usize = 256 << 10;

/// How much of the room for large answers one connection may have. A larger answer takes the whole share.
pub const CONNECTION_SHARE_BYTES: usize = 64 << 20;

/// A store's room for all answers, unless an operator sets another.
pub const DEFAULT_RESPONSE_QUOTA_BYTES: usize = 256 << 20;

/// The least that a store may have: then it has room for an answer of 48 MiB.
pub const MIN_RESPONSE_QUOTA_BYTES: usize = 64 << 20;

/// Requests that wait for room at the same time. A further one is refused at once.
pub const MAX_WAITING_RESPONSES: usize = 1 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Short,
    Large,
}

/// Bytes that are free, one permit for each.
#[derive(Debug)]
struct Free {
    short: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

impl Free {
    fn new(short: usize, large: usize) -> Self {
        Free { short: Arc::new(Semaphore::new(short)), large: Arc::new(Semaphore::new(large)) }
    }

    fn of(&self, kind: Kind) -> &Arc<Semaphore> {
        match kind {
            Kind::Short => &self.short,
            Kind::Large => &self.large,
        }
    }
}

/// A store's room for answers.
#[derive(Debug)]
pub struct ResponseQuota {
    free: Free,
    /// The size of the largest answer.
    max_bytes: usize,
    waiting: Semaphore,
    /// How long a request waits in all.
    patience: Duration,
}

/// What of it one connection may have.
#[derive(Debug)]
pub struct ConnectionQuota(Free);

/// There was no room for an answer within the time that its client is let wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "clients have not read the answers that this store keeps for them: there is no room for more"
)]
pub struct QuotaExhausted;

impl ResponseQuota {
    /// Room for so many bytes, at least [`MIN_RESPONSE_QUOTA_BYTES`]. A request waits for it for as long as
    /// `patience`.
    pub fn new(bytes: usize, patience: Duration) -> Arc<Self> {
        let bytes = bytes.clamp(MIN_RESPONSE_QUOTA_BYTES, Semaphore::MAX_PERMITS);
        let short = bytes / 4;
        let large = bytes - short;
        // An eighth is out of the reach of an answer that exceeds the share of its connection. So one client that
        // does not read leaves room for the large values of others.
        let max_bytes = (large - large / 8).max(share_of(large)).min(MAX_RESPONSE_BYTES);
        Arc::new(ResponseQuota {
            free: Free::new(short, large),
            max_bytes,
            waiting: Semaphore::new(MAX_WAITING_RESPONSES),
            patience,
        })
    }

    /// Begins an answer that goes out by this connection. An answer without a connection stays in
    /// this process, with whoever asked, and takes no room.
    pub fn reserve(self: &Arc<Self>, connection: Option<Arc<ConnectionQuota>>) -> Reservation {
        Reservation { store: Arc::clone(self), connection, taken: None, waits_until: None }
    }
}

impl Default for ConnectionQuota {
    fn default() -> Self {
        ConnectionQuota(Free::new(SHORT_RESPONSE_BYTES, CONNECTION_SHARE_BYTES))
    }
}

/// What one answer takes. Both parts have as many bytes, up to the share of a connection.
#[derive(Debug)]
struct Taken {
    kind: Kind,
    of_connection: OwnedSemaphorePermit,
    of_store: OwnedSemaphorePermit,
}

impl Taken {
    /// Takes what an answer that `has` so many bytes lacks of `bytes`, if there is so much.
    fn now(kind: Kind, connection: &Free, store: &Free, has: usize, bytes: usize) -> Option<Taken> {
        let take = |free: &Free, bytes: usize| {
            Arc::clone(free.of(kind)).try_acquire_many_owned(bytes.try_into().ok()?).ok()
        };
        let of_connection = take(connection, share_of(bytes) - share_of(has))?;
        Some(Taken { kind, of_connection, of_store: take(store, bytes - has)? })
    }

    /// Takes so many bytes when there are.
    async fn soon(
        kind: Kind,
        connection: &Free,
        store: &ResponseQuota,
        bytes: usize,
    ) -> Option<Taken> {
        let (share, bytes) = (u32::try_from(share_of(bytes)).ok()?, u32::try_from(bytes).ok()?);
        let of_connection = Arc::clone(connection.of(kind)).acquire_many_owned(share).await.ok()?;
        // Who waits for answers of its own connection takes no place from others.
        let _place = store.waiting.try_acquire().ok()?;
        let of_store = Arc::clone(store.free.of(kind)).acquire_many_owned(bytes).await.ok()?;
        Some(Taken { kind, of_connection, of_store })
    }

    fn bytes(&self) -> usize {
        self.of_store.num_permits()
    }

    fn merge(&mut self, more: Taken) {
        self.of_connection.merge(more.of_connection);
        self.of_store.merge(more.of_store);
    }

    /// Gives back what is more than so many bytes.
    fn shrink(&mut self, bytes: usize) {
        for part in [&mut self.of_connection, &mut self.of_store] {
            drop(part.split(part.num_permits().saturating_sub(bytes)));
        }
    }
}

/// What an answer of so many bytes takes of its connection's share.
fn share_of(bytes: usize) -> usize {
    bytes.min(CONNECTION_SHARE_BYTES)
}

/// The room of an answer that is being made.
#[derive(Debug)]
pub struct Reservation {
    store: Arc<ResponseQuota>,
    connection: Option<Arc<ConnectionQuota>>,
    taken: Option<Taken>,
    /// From the first wait on.
    waits_until: Option<Instant>,
}

impl Reservation {
    /// The size of the largest answer that this store can hold.
    pub fn max_bytes(&self) -> usize {
        self.store.max_bytes
    }

    /// Whether there is room for an answer of so many bytes. Takes what is missing. To be asked
    /// before the answer becomes so large.
    #[must_use]
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        let has = self.taken.as_ref().map_or(0, Taken::bytes);
        if bytes <= has || self.connection.is_none() {
            return true;
        }
        if bytes > self.max_bytes() {
            return false;
        }
        // If there is enough, twice what is needed now: so an answer grows in few steps.
        let ahead = bytes + bytes.min(MAX_RESERVED_BYTES);
        let is_short = bytes <= SHORT_RESPONSE_BYTES
            && self.taken.as_ref().is_none_or(|taken| taken.kind == Kind::Short);
        is_short
            && (self.take(Kind::Short, ahead.min(SHORT_RESPONSE_BYTES))
                || self.take(Kind::Short, bytes))
            || self.take(Kind::Large, ahead.min(self.max_bytes()))
            || self.take(Kind::Large, bytes)
    }

    /// Has so many bytes of this kind afterwards, if there are.
    fn take(&mut self, kind: Kind, bytes: usize) -> bool {
        let Some(connection) = &self.connection else { return true };
        let present = self.taken.as_mut().filter(|taken| taken.kind == kind);
        let has = present.as_ref().map_or(0, |taken| taken.bytes());
        let Some(more) = Taken::now(kind, &connection.0, &self.store.free, has, bytes) else {
            return false;
        };
        match present {
            Some(taken) => taken.merge(more),
            None => self.taken = Some(more),
        }
        true
    }

    /// Gives everything back. The unfinished answer must be dropped before, and everything that it was
    /// made from.
    pub fn release(&mut self) {
        self.taken = None;
    }

    /// Gives everything back, as above, and waits until there is room for `wanted` bytes. For an answer
    /// that is short so far, room for a short answer will do. `reached` is what found no room.
    ///
    /// # Errors
    /// When too many wait, or this request has waited for too long in all.
    pub async fn wait_for(&mut self, reached: usize, wanted: usize) -> Result<(), QuotaExhausted> {
        self.release();
        let Some(connection) = &self.connection else { return Ok(()) };
        let store = &*self.store;
        let until = *self.waits_until.get_or_insert_with(|| Instant::now() + store.patience);
        let most = MAX_RESERVED_BYTES.max(2 * reached).min(store.max_bytes);
        let bytes = wanted.clamp(SHORT_RESPONSE_BYTES, most);
        let large = Taken::soon(Kind::Large, &connection.0, store, bytes);
        let taken = async {
            if reached > SHORT_RESPONSE_BYTES {
                return large.await;
            }
            tokio::select! {
                taken = Taken::soon(Kind::Short, &connection.0, store, SHORT_RESPONSE_BYTES) => taken,
                taken = large => taken,
            }
        };
        self.taken = timeout_at(until, taken).await.ok().flatten();
        if self.taken.is_some() {
            return Ok(());
        }
        metrics::counter!("esker_reads_refused_total", "reason" => "answers").increment(1);
        Err(QuotaExhausted)
    }

    /// The room of the finished answer, which has so many bytes. The rest is given back.
    pub fn finish(self, bytes: usize) -> ResponsePermit {
        let taken = self.taken.filter(|_| bytes > 0);
        let Some(mut taken) = taken else { return ResponsePermit::default() };
        taken.shrink(bytes);
        unread().increment(taken.bytes() as f64);
        ResponsePermit(Some(taken))
    }
}

fn unread() -> metrics::Gauge {
    metrics::gauge!("esker_answers_unread_bytes")
}

/// The room that an answer takes. Free again when this is dropped.
#[derive(Debug, Default)]
pub struct ResponsePermit(Option<Taken>);

impl ResponsePermit {
    /// Whether the answer is so small that it takes none.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// The size of the answer; 0 where it takes no room.
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, Taken::bytes)
    }
}

impl Drop for ResponsePermit {
    fn drop(&mut self) {
        if let Some(taken) = &self.0 {
            unread().decrement(taken.bytes() as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(1);

    /// The largest answer of a store with the least room.
    const LARGE: usize = MIN_RESPONSE_QUOTA_BYTES / 4 * 3;

    fn connection() -> Option<Arc<ConnectionQuota>> {
        Some(Arc::default())
    }

    /// Makes answers of this size for one connection until there is no more room.
    fn fill(store: &Arc<ResponseQuota>, bytes: usize) -> Vec<ResponsePermit> {
        let connection = connection();
        let make = || {
            let mut claim = store.reserve(connection.clone());
            claim.try_reserve(bytes).then(|| claim.finish(bytes))
        };
        std::iter::from_fn(make).collect()
    }

    fn free(store: &ResponseQuota) -> usize {
        store.free.short.available_permits() + store.free.large.available_permits()
    }

    #[test]
    fn who_uses_up_the_room_for_large_answers_costs_others_no_short_scan() {
        let store = ResponseQuota::new(DEFAULT_RESPONSE_QUOTA_BYTES, PATIENCE);
        let most = CONNECTION_SHARE_BYTES / (1 << 20);
        let unread: Vec<_> = (0..3).map(|_| fill(&store, 1 << 20)).collect();
        assert_eq!(unread.iter().map(Vec::len).collect::<Vec<_>>(), [most; 3], "a share for each");
        let mut other = store.reserve(connection());
        assert!(other.try_reserve(100 << 10), "it is short");
        assert!(!other.try_reserve(SHORT_RESPONSE_BYTES + 1));
        drop(unread);
        assert!(other.try_reserve(LARGE));
        drop(other);
        assert_eq!(free(&store), DEFAULT_RESPONSE_QUOTA_BYTES, "all was given back");
    }

    #[test]
    fn no_number_of_connections_has_more_than_the_stores_room() {
        let store = ResponseQuota::new(MIN_RESPONSE_QUOTA_BYTES, PATIENCE);
        let unread: Vec<ResponsePermit> =
            (0..500).flat_map(|_| fill(&store, SHORT_RESPONSE_BYTES)).collect();
        assert_eq!(
            unread.iter().map(ResponsePermit::bytes).sum::<usize>(),
            MIN_RESPONSE_QUOTA_BYTES
        );
        assert_eq!(free(&store), 0);
    }

    #[test]
    fn an_answer_above_the_share_of_its_connection_is_the_only_large_one_there() {
        let (store, one) =
            (ResponseQuota::new(DEFAULT_RESPONSE_QUOTA_BYTES, PATIENCE), connection());
        let mut claim = store.reserve(one.clone());
        let largest = claim.max_bytes();
        assert_eq!(largest, 168 << 20);
        assert!(claim.try_reserve(largest) && !claim.try_reserve(largest + 1));
        let _unread = claim.finish(largest);
        assert!(store.reserve(one.clone()).try_reserve(SHORT_RESPONSE_BYTES));
        assert!(!store.reserve(one).try_reserve(SHORT_RESPONSE_BYTES + 1));
        assert!(
            store.reserve(connection()).try_reserve(24 << 20),
            "others still read large values"
        );
    }

    #[test]
    fn a_finished_answer_keeps_its_size_and_no_more() {
        let store = ResponseQuota::new(DEFAULT_RESPONSE_QUOTA_BYTES, PATIENCE);
        let connection = connection();
        for bytes in [1, SHORT_RESPONSE_BYTES, 5 << 20, LARGE, 3 * LARGE] {
            let mut claim = store.reserve(connection.clone());
            for so_far in (0..=bytes).step_by(1 << 10).chain([bytes]) {
                assert!(claim.try_reserve(so_far));
            }
            let room = claim.finish(bytes);
            assert_eq!((room.bytes(), free(&store)), (bytes, DEFAULT_RESPONSE_QUOTA_BYTES - bytes));
            drop(room);
            assert_eq!(free(&store), DEFAULT_RESPONSE_QUOTA_BYTES);
        }
        assert!(store.reserve(connection).finish(0).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_holds_nothing_and_is_refused_in_time() {
        let store = ResponseQuota::new(MIN_RESPONSE_QUOTA_BYTES, PATIENCE);
        let (mut one, mut other) = (store.reserve(connection()), store.reserve(connection()));
        assert!(one.try_reserve(LARGE / 2) && !other.try_reserve(LARGE));
        let began = Instant::now();
        assert_eq!(other.wait_for(LARGE, LARGE).await, Err(QuotaExhausted));
        assert_eq!(began.elapsed(), PATIENCE);
        assert_eq!(other.wait_for(LARGE, LARGE).await, Err(QuotaExhausted), "no second patience");
        assert_eq!(began.elapsed(), PATIENCE);
        let mut next = store.reserve(connection());
        let (waited, ()) = tokio::join!(next.wait_for(LARGE, LARGE), async { drop(one) });
        assert_eq!(waited, Ok(()));
    }
}
