//! Latches: each key runs one command at a time, in order of arrival. A latch can also be shared.
//!
//! A latch exists only while it is held, so keys share one only if their 64-bit hashes collide. A
//! region that cannot commit therefore holds up no other region.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};

use parking_lot::Mutex;
use tokio::sync::oneshot;

const SHARDS: usize = 32;

type Shard = Mutex<HashMap<u64, Latch>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Exclusive,
    Shared,
}

struct Latch {
    mode: Mode,
    /// At least one while it is in its shard, and only one if the mode is exclusive.
    holders: usize,
    waiting: VecDeque<(Mode, oneshot::Sender<()>)>,
}

#[derive(Default)]
pub(super) struct Latches([Shard; SHARDS]);

/// Held latches, which are released when this is dropped.
pub(super) struct Held<'a> {
    latches: &'a Latches,
    hashes: Vec<u64>,
}

/// A hash of `key` that is identical in every process.
pub(super) fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

impl Latches {
    fn shard(&self, hash: u64) -> &Shard {
        &self.0[hash as usize % SHARDS]
    }

    pub fn is_held(&self, hash: u64) -> bool {
        self.shard(hash).lock().contains_key(&hash)
    }

    /// Waits for the latches of these hashes. All commands acquire latches in the same order, so
    /// they cannot deadlock. The future must run to completion, because a latch may already have
    /// been handed to it.
    pub fn acquire(&self, hashes: Vec<u64>) -> impl Future<Output = Held<'_>> {
        self.acquire_in(Mode::Exclusive, hashes)
    }

    /// Acquires one latch if that needs no wait.
    pub fn try_acquire(&self, mode: Mode, hash: u64) -> Option<Held<'_>> {
        let mut shard = self.shard(hash).lock();
        let is_entered = shard.entry(hash).or_insert_with(Latch::free).try_enter(mode);
        is_entered.then(|| Held { latches: self, hashes: vec![hash] })
    }

    /// Like [`acquire`](Self::acquire), in either mode. A shared request does not overtake a waiting
    /// exclusive one.
    pub async fn acquire_in(&self, mode: Mode, mut hashes: Vec<u64>) -> Held<'_> {
        hashes.sort_unstable();
        hashes.dedup();
        for hash in &hashes {
            let granted = {
                let mut shard = self.shard(*hash).lock();
                let latch = shard.entry(*hash).or_insert_with(Latch::free);
                if latch.try_enter(mode) {
                    continue;
                }
                let (passed, granted) = oneshot::channel();
                latch.waiting.push_back((mode, passed));
                granted
            };
            granted.await.expect("a latch's queue drops a sender only after it has sent");
        }
        Held { latches: self, hashes }
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        for hash in &self.hashes {
            let mut shard = self.latches.shard(*hash).lock();
            let Entry::Occupied(mut latch) = shard.entry(*hash) else {
                unreachable!("a held latch is in its shard")
            };
            latch.get_mut().release();
            if latch.get().holders == 0 {
                latch.remove();
            }
        }
    }
}

impl Latch {
    fn free() -> Latch {
        Latch { mode: Mode::Exclusive, holders: 0, waiting: VecDeque::new() }
    }

    fn try_enter(&mut self, mode: Mode) -> bool {
        let may_share =
            (mode, self.mode) == (Mode::Shared, Mode::Shared) && self.waiting.is_empty();
        let may_enter = self.holders == 0 || may_share;
        if may_enter {
            (self.mode, self.holders) = (mode, self.holders + 1);
        }
        may_enter
    }

    /// Removes a holder. The last one passes the latch to the next command, or to all the next ones
    /// that share it.
    fn release(&mut self) {
        self.holders -= 1;
        while let Some((mode, next)) = self.waiting.pop_front_if(|(mode, _)| {
            self.holders == 0 || (*mode, self.mode) == (Mode::Shared, Mode::Shared)
        }) {
            (self.mode, self.holders) = (mode, self.holders + 1);
            let _ = next.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn commands_on_a_key_go_in_the_order_in_which_they_came_and_others_pass() {
        let latches = Latches::default();
        let first = latches.acquire(vec![2, 1, 2]).now_or_never().expect("they are free");
        let (mut second, mut third) =
            (pin!(latches.acquire(vec![2, 3])), pin!(latches.acquire(vec![2])));
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        assert!(latches.acquire(vec![2 + SHARDS as u64]).now_or_never().is_some());
        drop(first);
        assert!((&mut third).now_or_never().is_none());
        drop(second.now_or_never().expect("it is next"));
        drop(third.now_or_never().expect("it is last"));
        assert!(latches.0.iter().all(|shard| shard.lock().is_empty()));
    }

    #[test]
    fn sharers_hold_a_latch_together_and_do_not_overtake_an_exclusive_request() {
        let latches = Latches::default();
        let share = || latches.acquire_in(Mode::Shared, vec![1]);
        let (first, second) = (share().now_or_never().unwrap(), share().now_or_never().unwrap());
        let mut exclusive = pin!(latches.acquire(vec![1]));
        let (mut third, mut fourth) = (pin!(share()), pin!(share()));
        assert!((&mut exclusive).now_or_never().is_none());
        assert!((&mut third).now_or_never().is_none() && (&mut fourth).now_or_never().is_none());
        drop(first);
        assert!((&mut exclusive).now_or_never().is_none());
        drop(second);
        let held = exclusive.now_or_never().expect("the sharers are gone");
        assert!((&mut third).now_or_never().is_none());
        drop(held);
        drop((third.now_or_never().unwrap(), fourth.now_or_never().unwrap()));
        assert!(!latches.is_held(1));
    }
}
