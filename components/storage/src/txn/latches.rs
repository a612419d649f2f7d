//! Latches: each key runs one command at a time, in order of arrival.
//!
//! A latch exists only while it is held, so keys share one only if their 64-bit hashes collide. A
//! region that cannot commit therefore holds up no other region.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};

use parking_lot::Mutex;
use tokio::sync::oneshot;

const SHARDS: usize = 32;

/// For each latch that is held, the commands that wait for it.
type Shard = Mutex<HashMap<u64, VecDeque<oneshot::Sender<()>>>>;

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
    pub async fn acquire(&self, mut hashes: Vec<u64>) -> Held<'_> {
        hashes.sort_unstable();
        hashes.dedup();
        for hash in &hashes {
            let granted = match self.shard(*hash).lock().entry(*hash) {
                Entry::Vacant(free) => {
                    free.insert(VecDeque::new());
                    continue;
                }
                Entry::Occupied(mut held) => {
                    let (passed, granted) = oneshot::channel();
                    held.get_mut().push_back(passed);
                    granted
                }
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
            match latch.get_mut().pop_front() {
                Some(next) => drop(next.send(())),
                None => drop(latch.remove()),
            }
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
}
