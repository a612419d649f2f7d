//! Load tracking: a region's request rate, and the split key for a region that carries most of its
//! store's requests.
//!
//! A region's [`RegionLoad`] counts its requests on the many threads that serve them. The
//! [`LoadWatch`] checks the counts of all regions every few seconds. If a region carries most of
//! the store's requests, the watch samples them for a few seconds, and chooses a split key from the
//! sample, if a good one exists (`split_key.rs`). Only a sampled request takes a lock. A request to
//! any other region costs one addition and one comparison.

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

/// The request load of one region on this store. Each key that is read or written counts as one
/// request, and so does a scan. A request counts once more for every [`LARGE_REQUEST_BYTES`].
#[derive(Debug)]
pub struct RegionLoad {
    /// The weighted number of requests so far.
    requests: AtomicU64,
    /// The part of `requests` that large requests have added for their size.
    extra_weight: AtomicU64,
    /// The count at which the next request is sampled. [`NEVER`] while sampling is off.
    keep_at: AtomicU64,
    kept: Mutex<Samples>,
    /// The count at the last check. [`NEVER`] before the first.
    seen: AtomicU64,
    /// The average rate over the last checks. [`NEVER`] while it is unknown.
    per_second: AtomicU64,
    /// Whether the region is idle, and so is rarely reported to placement.
    is_reported_seldom: AtomicBool,
    /// Whether placement has asked for a split by load, however few requests the region has.
    split_requested: AtomicBool,
}

#[derive(Debug, Default)]
struct Samples {
    /// One request in this many is sampled.
    one_of: u64,
    /// The keys of each sampled request, in order of arrival.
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

    /// Asks for the region to be sampled next, even if it does not carry most of its store's
    /// requests. The request lasts only until the next check, so that no region is split long after
    /// that was wanted.
    pub fn request_split(&self) {
        self.split_requested.store(true, Relaxed);
    }

    /// Whether a split was requested since the last check. Clears the request.
    fn take_split_request(&self) -> bool {
        self.split_requested.load(Relaxed) && self.split_requested.swap(false, Relaxed)
    }

    /// Records whether the region is rarely reported to placement, as of its last report.
    pub fn set_reported_seldom(&self, seldom: bool) {
        self.is_reported_seldom.store(seldom, Relaxed);
    }

    /// Whether the region is rarely reported to placement. Clears the flag.
    fn take_reported_seldom(&self) -> bool {
        self.is_reported_seldom.load(Relaxed) && self.is_reported_seldom.swap(false, Relaxed)
    }

    /// Discards the rate after a change of range or leader. It is then unknown for two checks.
    pub fn forget(&self) {
        self.seen.store(NEVER, Relaxed);
        self.per_second.store(NEVER, Relaxed);
    }

    /// The requests per second, averaged over about the last ten seconds. `None` if that is not
    /// known yet.
    pub fn per_second(&self) -> Option<u64> {
        Some(self.per_second.load(Relaxed)).filter(|requests| *requests != NEVER)
    }

    /// The number of requests so far, each counted once regardless of its size.
    pub fn served(&self) -> u64 {
        self.requests.load(Relaxed).saturating_sub(self.extra_weight.load(Relaxed))
    }

    /// Counts a request that read or wrote `bytes`. `keys` is called only if the request is
    /// sampled.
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
        // If another thread holds the lock, sampling the next request will do just as well.
        let Some(mut kept) = self.kept.try_lock() else { return };
        if count < self.keep_at.load(Relaxed) {
            return;
        }
        if kept.requests.len() == MAX_SAMPLED_REQUESTS {
            // Drop every other sample and halve the rate, so that the samples stay spread over the
            // whole period.
            let mut number = 0_usize;
            kept.requests.retain(|_| {
                number += 1;
                number.is_multiple_of(2)
            });
            kept.one_of *= 2;
        }
        kept.requests.push(keys());
        // Vary the gap between samples, because clients' requests may be periodic.
        let pause = kept.one_of / 2 + (mix::fibonacci(count) >> 32) % kept.one_of;
        self.keep_at.store(count + pause, Relaxed);
    }

    /// Starts sampling requests.
    fn begin_keeping(&self) {
        let mut kept = self.kept.lock();
        *kept = Samples { one_of: 1, requests: Vec::with_capacity(MAX_SAMPLED_REQUESTS) };
        self.keep_at.store(0, Relaxed);
    }

    /// Stops sampling. Returns the keys of the sampled requests, in order of arrival.
    fn end_keeping(&self) -> Vec<KeyRange> {
        let mut kept = self.kept.lock();
        self.keep_at.store(NEVER, Relaxed);
        std::mem::take(&mut kept.requests)
    }

    /// Updates the rate, given the time `since` the last check. Returns the requests per second, if
    /// they are known.
    fn poll(&self, since: Duration) -> Option<u64> {
        let count = self.requests.load(Relaxed);
        let seen = self.seen.swap(count, Relaxed);
        if seen == NEVER {
            return None;
        }
        let now = (count.saturating_sub(seen) as f64 / since.as_secs_f64()) as u64;
        // Smooth the rate, so that a burst is not mistaken for sustained load.
        let average = self.per_second().map_or(now, |before| (3 * before + now) / 4);
        self.per_second.store(average, Relaxed);
        Some(average)
    }
}

/// The range that contains only this key.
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
        // A client that requests the same ten keys over and over.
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
