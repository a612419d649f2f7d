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

/// How long a claim lasts: enough for a client to get a new timestamp, and to try again.
const CLAIM_DURATION: Duration = Duration::from_millis(50);

/// It is empty until the store sees its first operand, and costs other commands nothing until then.
#[derive(Default)]
pub(in crate::txn) struct Counters(OnceLock<Box<[Mutex<Option<Counter>>]>>);

struct Counter {
    hash: u64,
    /// The start timestamp of the latest writer that has failed, and the end of its claim.
    claim: Option<(Timestamp, Instant)>,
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
            self.with(key, |it| it.claim = Some((start_ts, Instant::now() + CLAIM_DURATION)));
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
        claim.is_some_and(|(writer, until)| writer < start_ts && Instant::now() < until)
    }
}
