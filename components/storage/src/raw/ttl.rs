//! The removal of expired raw values.
//!
//! The leader removes each one with a compare-and-swap that expects no live value. So every replica
//! makes the same decision, and a value that was written in the meantime stays. Nothing is removed
//! until the store has received the time from placement.
//!
//! A leader knows the earliest expiry among the values that it wrote itself. To find those of
//! earlier leaders, it scans the region once, slowly. It does so at once if the store has seen
//! expiring values, and otherwise after leading for ten minutes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{RegionId, Term};
use esker_raftstore::raw_value::StoredValue;
use esker_raftstore::state::bounds;
use esker_raftstore::{CompareAndSwap, Mutation, RegionSnapshot, RequestError, Swap, WriteResult};
use futures_util::TryFutureExt;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::malformed;
use crate::sweep::{self, ROUND_INTERVAL};
use crate::target::Target;
use crate::{Storage, StorageError};

/// The maximum number of values that one step removes, and of bytes that it reads from one view.
const MAX_KEYS_PER_STEP: usize = 256;
const MAX_READ_BYTES: usize = 4 << 20;

/// How long a store leads a region before searching it, if the store has seen no expiring value.
const SEARCH_AFTER: Duration = Duration::from_secs(600);

/// The number of rounds between two checks for regions that the store has begun to lead.
const ROUNDS_BETWEEN_CHECKS: u64 = 30;

/// A region's cooldown, as a multiple of the time that its last sweep spent reading it.
const COOLDOWN_FACTOR: u32 = 4;

/// A store's knowledge of expiring values.
#[derive(Default)]
pub(crate) struct ExpiryTracker {
    /// The earliest expiry in each region, in seconds since 1970.
    first: Mutex<HashMap<RegionId, u64>>,
    are_used: AtomicBool,
}

impl ExpiryTracker {
    /// Records that `region` has a value that expires at `at_s`.
    pub(crate) fn record(&self, region: RegionId, at_s: u64) {
        self.are_used.store(true, Relaxed);
        self.first
            .lock()
            .entry(region)
            .and_modify(|first| *first = at_s.min(*first))
            .or_insert(at_s);
    }
}

/// The earliest expiry among the values of a write. It is recorded when this is dropped. It travels
/// with the proposal, because the caller may be gone by the time the write is applied, and a sweep
/// before that time would miss the value.
pub(super) struct PendingExpiry {
    tracker: Arc<ExpiryTracker>,
    region: RegionId,
    at_s: u64,
    is_cancelled: AtomicBool,
}

impl PendingExpiry {
    /// Returns `None` if no value expires. It also does so if the region is not on this store, so
    /// that misrouted requests cannot fill the tracker.
    pub fn new(storage: &Storage, region: RegionId, at_s: Option<u64>) -> Option<Arc<Self>> {
        let at_s = at_s.filter(|_| storage.store().delegates().get(region).is_some())?;
        let tracker = Arc::clone(&storage.shared.expiries);
        Some(Arc::new(PendingExpiry { tracker, region, at_s, is_cancelled: false.into() }))
    }

    /// Cancels the expiry if the write certainly stored nothing.
    pub fn on_result(&self, result: &Result<WriteResult, RequestError>) {
        let may_be_stored = match result {
            Ok(written) => written.swap.as_ref().is_none_or(|swap| swap.swapped),
            Err(error) => matches!(error, RequestError::Undetermined(_)),
        };
        self.is_cancelled.store(!may_be_stored, Relaxed);
    }
}

impl Drop for PendingExpiry {
    fn drop(&mut self) {
        if !*self.is_cancelled.get_mut() {
            self.tracker.record(self.region, self.at_s);
        }
    }
}

/// The sweep state of one region. It is valid while the region has the same leader and range.
struct RegionSweep {
    of: (Term, u64),
    since: Instant,
    is_searched: bool,
    cooldown_until: Instant,
}

/// The result of scanning part of a region.
struct Expired {
    keys: Vec<Bytes>,
    /// The key at which the scan continues.
    remaining: Option<Bytes>,
    /// The earliest expiry among the values that are still live.
    next_s: Option<u64>,
}

impl Storage {
    /// Removes values as they expire. Never completes.
    pub(crate) async fn remove_expired(&self) {
        let (expiries, mut states) =
            (&self.shared.expiries, HashMap::<RegionId, RegionSweep>::new());
        for round in 1..=u64::MAX {
            sleep(ROUND_INTERVAL).await;
            let Some(now_s) = self.time_s() else { continue };
            let is_due = expiries.first.lock().values().any(|first| *first <= now_s);
            if !is_due && round % ROUNDS_BETWEEN_CHECKS != 0 {
                continue;
            }
            let (now, mut before) = (Instant::now(), std::mem::take(&mut states));
            // Limit the time spent on searches, so that they do not delay regions that are known to
            // be due.
            let search_until = now + ROUND_INTERVAL * ROUNDS_BETWEEN_CHECKS as u32 / 2;
            for sweep::LedRegion { target, term, .. } in self.led_regions() {
                let of = (term, target.context.epoch.version);
                let known = before.remove(&target.region).filter(|known| known.of == of);
                let mut state = known.unwrap_or(RegionSweep {
                    of,
                    since: now,
                    is_searched: false,
                    cooldown_until: now,
                });
                let is_due =
                    expiries.first.lock().get(&target.region).is_some_and(|first| *first <= now_s);
                let is_searched_now = !state.is_searched
                    && Instant::now() < search_until
                    && (expiries.are_used.load(Relaxed) || now - state.since >= SEARCH_AFTER);
                if (is_due || is_searched_now) && state.cooldown_until <= now {
                    let (began, pause) = (
                        Instant::now(),
                        if is_due { sweep::BUSY_PAUSE_FACTOR } else { sweep::SEARCH_PAUSE_FACTOR },
                    );
                    expiries.first.lock().remove(&target.region);
                    state.is_searched = self.remove_expired_of(target, pause).await.is_ok();
                    state.cooldown_until =
                        Instant::now() + began.elapsed() * COOLDOWN_FACTOR / pause;
                }
                states.insert(target.region, state);
            }
            expiries.first.lock().retain(|region, _| states.contains_key(region));
        }
    }

    async fn remove_expired_of(&self, target: Target, pause: u32) -> Result<(), StorageError> {
        for cf in Cf::RAW {
            if self.store().engine().has_family(cf) {
                self.remove_expired_in(cf, target, pause).await?;
            }
        }
        Ok(())
    }

    async fn remove_expired_in(
        &self,
        cf: Cf,
        target: Target,
        pause: u32,
    ) -> Result<(), StorageError> {
        let mut from = Some(Bytes::new());
        while let Some(start) = from {
            let now_s = self.now_s();
            let found =
                self.sweep_step(target, pause, move |view| find(view, cf, &start, now_s)).await?;
            from = found.remaining;
            if let Some(next_s) = found.next_s {
                self.shared.expiries.record(target.region, next_s);
            }
            let removals = found.keys.into_iter().map(|key| {
                let swap = CompareAndSwap { cf, key, expected: None, then: Swap::Delete, now_s };
                self.store().write(
                    target.region,
                    target.context,
                    vec![Mutation::CompareAndSwap(swap)],
                )
            });
            let removals = try_join_all(removals).err_into();
            let removed = sweep::with_write_timeout(target, removals).await?.len();
            metrics::counter!("esker_raw_expired_removed_total").increment(removed as u64);
        }
        Ok(())
    }
}

fn find(view: &RegionSnapshot, cf: Cf, from: &[u8], now_s: u64) -> Result<Expired, StorageError> {
    let (start, end) = bounds(&view.descriptor().range);
    let mut pairs = view.uncounted().iter_uncached(cf, start, end);
    pairs.seek(from.max(start));
    let (mut found, mut bytes) = (Expired { keys: Vec::new(), remaining: None, next_s: None }, 0);
    while pairs.valid()? {
        let (key, stored) = (pairs.key(), pairs.value());
        if bytes >= MAX_READ_BYTES || found.keys.len() >= MAX_KEYS_PER_STEP {
            found.remaining = Some(Bytes::copy_from_slice(key));
            break;
        }
        bytes += key.len() + stored.len();
        let value = StoredValue::read(stored).map_err(|error| malformed(error, key))?;
        match value.expires_at {
            Some(_) if !value.is_live(now_s) => found.keys.push(Bytes::copy_from_slice(key)),
            Some(at_s) => found.next_s = Some(found.next_s.map_or(at_s, |next| next.min(at_s))),
            None => {}
        }
        pairs.next();
    }
    Ok(found)
}
