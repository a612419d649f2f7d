//! Load tracking: a region's request rate, and the key at which to split one that has most of its
//! store's requests.
//!
//! The [`RegionLoad`] of a region counts its requests where they are served, on many threads. The
//! [`LoadWatch`] checks the counts of all regions every few seconds. Of a region that has most of
//! the store's requests it has some kept, for a few seconds. By these it decides at which key the
//! region is to be split, if at any (`split_key.rs`). Only then does a request take a lock, and few
//! do. A request of any other region costs an addition and a comparison.

mod split_key;
mod watch;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use esker_model::KeyRange;
use esker_raft::mix;
use parking_lot::Mutex;

use crate::config::{LARGE_REQUEST_BYTES, MAX_SAMPLED_REQUESTS};

pub use watch::HotRegion;
pub(crate) use watch::LoadWatch;

/// A count that is never reached.
const NEVER: u64 = u64::MAX;

/// The requests of one region on this store. A key that is read or written is one, and so is a scan.
/// Each counts for one more with every [`LARGE_REQUEST_BYTES`].
#[derive(Debug)]
pub struct RegionLoad {
    /// So far.
    requests: AtomicU64,
    /// The part of `requests` that large ones have added for their size.
    extra_weight: AtomicU64,
    /// The first request that reaches this count is kept. [`NEVER`] while none are.
    keep_at: AtomicU64,
    kept: Mutex<Samples>,
    /// The count at the last check. [`NEVER`] before the first.
    seen: AtomicU64,
    /// On average over the last checks. [`NEVER`] while that is not known.
    per_second: AtomicU64,
    /// Placement hears of the region seldom, because there are none.
    is_reported_seldom: AtomicBool,
    /// Placement wants the region split where its requests balance, however few they are.
    split_requested: AtomicBool,
}

#[derive(Debug, Default)]
struct Samples {
    /// One of so many is kept.
    one_of: u64,
    /// The keys of each, in the order in which they came.
    requests: Vec<KeyRange>,
}

impl RegionLoad {
    pub fn unknown() -> RegionLoad {
        let never = || AtomicU64::new(NEVER);
        RegionLoad {
            requests: AtomicU64::new(0),
            extra_weight: AtomicU64::new(0),
            keep_at: never(),
            kept: Mutex::default(),
            seen: never(),
            per_second: never(),
            is_reported_seldom: AtomicBool::new(false),
            split_requested: AtomicBool::new(false),
        }
    }

    /// Has the region checked next, whether it has most of its store's requests or not. What was
    /// asked for holds until the next check, so that nothing is split long after it was wanted.
    pub fn request_split(&self) {
        self.split_requested.store(true, Relaxed);
    }

    /// Whether that was asked for since the last check.
    fn take_split_request(&self) -> bool {
        self.split_requested.load(Relaxed) && self.split_requested.swap(false, Relaxed)
    }

    /// Notes how placement hears of the region, from the last report on.
    pub fn set_reported_seldom(&self, seldom: bool) {
        self.is_reported_seldom.store(seldom, Relaxed);
    }

    /// Whether placement hears of the region seldom. From now on it does not.
    fn take_reported_seldom(&self) -> bool {
        self.is_reported_seldom.load(Relaxed) && self.is_reported_seldom.swap(false, Relaxed)
    }

    /// Another range, or another leader: its load is not known for two checks.
    pub fn forget(&self) {
        self.seen.store(NEVER, Relaxed);
        self.per_second.store(NEVER, Relaxed);
    }

    /// Requests a second, on average over about the last ten seconds; `None` where that is not known
    /// yet.
    pub fn per_second(&self) -> Option<u64> {
        Some(self.per_second.load(Relaxed)).filter(|requests| *requests != NEVER)
    }

    /// The requests so far, counted once each however large they are.
    pub fn served(&self) -> u64 {
        self.requests.load(Relaxed).saturating_sub(self.extra_weight.load(Relaxed))
    }

    /// Counts a request that read or wrote so many bytes. Few requests are asked for their `keys`.
    pub fn count(&self, bytes: u64, keys: impl FnOnce() -> KeyRange) {
        let weight = 1 + bytes / LARGE_REQUEST_BYTES;
        let count = self.requests.fetch_add(weight, Relaxed) + weight;
        if weight > 1 {
            self.extra_weight.fetch_add(weight - 1, Relaxed);
        }
        if count >= self.keep_at.load(Relaxed) {
            self.keep(count, keys);
        }
    }

    #[cold]
    fn keep(&self, count: u64, keys: impl FnOnce() -> KeyRange) {
        // While another thread keeps one, the next request will do as well.
        let Some(mut kept) = self.kept.try_lock() else { return };
        if count < self.keep_at.load(Relaxed) {
            return;
        }
        if kept.requests.len() == MAX_SAMPLED_REQUESTS {
            // As if fewer had been kept from the beginning, so that they are spread over all the time.
            let mut number = 0_usize;
            kept.requests.retain(|_| {
                number += 1;
                number.is_multiple_of(2)
            });
            kept.one_of *= 2;
        }
        kept.requests.push(keys());
        // Not after as many each time: clients have a rhythm, too.
        let pause = kept.one_of / 2 + (mix::fibonacci(count) >> 32) % kept.one_of;
        self.keep_at.store(count + pause, Relaxed);
    }

    /// Some requests are kept from now on.
    fn begin_keeping(&self) {
        let mut kept = self.kept.lock();
        *kept = Samples { one_of: 1, requests: Vec::with_capacity(MAX_SAMPLED_REQUESTS) };
        self.keep_at.store(0, Relaxed);
    }

    /// None is kept from now on. Returns the keys of those that were, in the order in which they came.
    fn end_keeping(&self) -> Vec<KeyRange> {
        let mut kept = self.kept.lock();
        self.keep_at.store(NEVER, Relaxed);
        std::mem::take(&mut kept.requests)
    }

    /// Checks the count, the last time so long ago. Returns the requests a second as they are known
    /// then.
    fn poll(&self, since: Duration) -> Option<u64> {
        let count = self.requests.load(Relaxed);
        let seen = self.seen.swap(count, Relaxed);
        if seen == NEVER {
            return None;
        }
        let now = (count.saturating_sub(seen) as f64 / since.as_secs_f64()) as u64;
        // So that a burst is not taken for load that lasts.
        let average = self.per_second().map_or(now, |before| (3 * before + now) / 4);
        self.per_second.store(average, Relaxed);
        Some(average)
    }
}

/// The range that holds this key alone.
pub fn only(key: &[u8]) -> KeyRange {
    let next = [key, &[0]].concat();
    KeyRange::new(Bytes::copy_from_slice(key), Some(next.into())).expect("a key is below the next")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> KeyRange {
        only(&number.to_be_bytes())
    }

    #[test]
    fn requests_are_kept_only_when_they_are_asked_for_and_are_spread_over_all_the_time() {
        const REQUESTS: usize = 100_000;
        let load = RegionLoad::unknown();
        load.count(0, || panic!("nobody wants its key"));
        load.begin_keeping();
        // A client that asks for the same ten keys over and over.
        (0..REQUESTS).for_each(|number| load.count(0, || key(number % 10)));
        let kept = load.end_keeping();
        load.count(0, || panic!("nobody wants its key any more"));
        assert!((MAX_SAMPLED_REQUESTS / 2..=MAX_SAMPLED_REQUESTS).contains(&kept.len()));
        for number in 0..10 {
            let times = kept.iter().filter(|kept| **kept == key(number)).count();
            assert!((kept.len() / 20..=kept.len() / 5).contains(&times), "{number}: {times} times");
        }
        load.begin_keeping();
        (0..REQUESTS).for_each(|number| load.count(0, || key(number)));
        let kept = load.end_keeping();
        let later = kept.iter().filter(|kept| kept.start() >= key(REQUESTS / 2).start()).count();
        assert!((kept.len() * 2 / 5..=kept.len() * 3 / 5).contains(&later), "{later} later ones");
    }

    #[test]
    fn large_requests_count_for_several_and_a_burst_for_little() {
        const SECOND: Duration = Duration::from_secs(1);
        let load = RegionLoad::unknown();
        assert_eq!(load.poll(SECOND), None, "since when?");
        load.count(3 * LARGE_REQUEST_BYTES, || key(1));
        assert_eq!((load.poll(SECOND), load.served()), (Some(4), 1));
        (0..400).for_each(|_| load.count(0, || key(1)));
        assert_eq!((load.poll(SECOND), load.per_second()), (Some(103), Some(103)));
        for _ in 0..20 {
            load.poll(SECOND);
        }
        assert_eq!(load.per_second(), Some(0));
        load.forget();
        assert_eq!(load.per_second(), None);
    }
}
