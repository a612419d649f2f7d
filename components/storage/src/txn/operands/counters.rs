//! The keys that have recently had operands, and the claims of other writers on them.
//!
//! A busy counter always has a newer version or a lock, so a put or a pessimistic lock would fail
//! every time. A writer that fails therefore *claims* the key. Younger adders wait until it has
//! come back and succeeded, or until the claim lapses.
//!
//! All of this is a hint. A key that is forgotten only loses speed and fairness.

use std::sync::OnceLock;
use std::time::Duration;

use esker_model::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::txn::key::Key;
use crate::txn::latches::hash;

/// The number of hash slots. A counter replaces the one that had its slot.
const SLOTS: usize = 1 << 12;

/// How long a claim lasts. A client must get a new timestamp and try again in that time. So it
/// doubles whenever a writer comes back after its claim has lapsed.
const MIN_CLAIM: Duration = Duration::from_millis(50);
const MAX_CLAIM: Duration = Duration::from_millis(400);

/// A writer that comes this long after a claim has lapsed is taken for another one.
const CLAIM_MEMORY: Duration = Duration::from_secs(1);

/// It is empty until the store sees its first operand, and costs other commands nothing until then.
#[derive(Default)]
pub(in crate::txn) struct Counters(OnceLock<Box<[Mutex<Option<Counter>>]>>);

struct Counter {
    hash: u64,
    claim: Option<Claim>,
}

#[derive(Clone, Copy)]
struct Claim {
    /// The start timestamp of the latest writer that has failed.
    writer: Timestamp,
    duration: Duration,
    until: Instant,
}

impl Counter {
    fn claim(&mut self, writer: Timestamp) {
        let now = Instant::now();
        let duration = match self.claim {
            Some(last) if now < last.until => last.duration,
            Some(last) if now < last.until + CLAIM_MEMORY => (2 * last.duration).min(MAX_CLAIM),
            _ => MIN_CLAIM,
        };
        self.claim = Some(Claim { writer, duration, until: now + duration });
    }
}

impl Counters {
    /// Records that a key has an operand.
    pub fn insert(&self, key: &Key) {
        let slots = self.0.get_or_init(|| (0..SLOTS).map(|_| Mutex::default()).collect());
        let hash = hash(&key.stored);
        let mut slot = slots[hash as usize % SLOTS].lock();
        if slot.as_ref().is_none_or(|counter| counter.hash != hash) {
            *slot = Some(Counter { hash, claim: None });
        }
    }

    fn with<T>(&self, key: &Key, visit: impl FnOnce(&mut Counter) -> T) -> Option<T> {
        let (slots, hash) = (self.0.get()?, hash(&key.stored));
        let mut slot = slots[hash as usize % SLOTS].lock();
        slot.as_mut().filter(|counter| counter.hash == hash).map(visit)
    }

    pub fn contains(&self, key: &Key) -> bool {
        self.with(key, |_| ()).is_some()
    }

    /// Claims the counters among these keys for a writer that has failed.
    pub fn claim(&self, keys: &[Key], start_ts: Timestamp) {
        for key in keys {
            self.with(key, |counter| counter.claim(start_ts));
        }
    }

    /// Ends the claims on these keys, because a writer has had its turn.
    pub fn release(&self, keys: &[Key]) {
        for key in keys {
            self.with(key, |counter| counter.claim = None);
        }
    }

    /// Whether a transaction that started before `start_ts` has a claim on the key. Older adders
    /// ignore a claim, so a stream of claims cannot starve them.
    pub fn is_claimed_before(&self, key: &Key, start_ts: Timestamp) -> bool {
        let claim = self.with(key, |counter| counter.claim).flatten();
        claim.is_some_and(|claim| claim.writer < start_ts && Instant::now() < claim.until)
    }
}

#[cfg(test)]
mod tests {
    use esker_model::memcomparable;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_claim_holds_younger_adders_back_and_lasts_longer_for_a_slow_writer() {
        let key = Key::of_stored(&memcomparable::encode(b"k")).unwrap();
        let (counters, keys) = (Counters::default(), std::slice::from_ref(&key));
        let holds_back = |adder| counters.is_claimed_before(&key, Timestamp(adder));
        counters.claim(keys, Timestamp(5));
        assert!(!holds_back(6), "the key is not a counter");
        counters.insert(&key);
        for duration in [MIN_CLAIM, 2 * MIN_CLAIM, 4 * MIN_CLAIM, MAX_CLAIM, MAX_CLAIM] {
            counters.claim(keys, Timestamp(5));
            advance(duration - MIN_CLAIM / 2).await;
            assert_eq!([4, 6].map(holds_back), [false, true]);
            advance(MIN_CLAIM / 2).await;
            assert!(!holds_back(6));
        }
        counters.claim(keys, Timestamp(5));
        counters.release(keys);
        assert!(!holds_back(6));
    }
}
