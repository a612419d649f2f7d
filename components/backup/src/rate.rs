//! The rate limit of long work, in bytes of keys and values a second.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The most unused time that is credited later, so that a late timer does not lower the rate.
const MAX_BURST: Duration = Duration::from_millis(100);

/// A limit on the bytes of keys and values a second. Clones share one budget. The default is no limit.
#[derive(Clone, Debug, Default)]
pub struct RateLimit {
    bytes_per_second: Option<NonZeroU64>,
    /// The time at which the rate has covered all bytes acquired so far.
    paid_at: Arc<Mutex<Option<Instant>>>,
}

impl RateLimit {
    /// A limit of `bytes_per_second`. Zero means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        RateLimit { bytes_per_second: NonZeroU64::new(bytes_per_second), ..Self::default() }
    }

    /// No limit.
    pub fn unlimited() -> Self {
        Self::default()
    }

    /// Waits until `bytes` more are within the limit.
    pub(crate) async fn acquire(&self, bytes: u64) {
        if let Some(due) = self.reserve(bytes, Instant::now()) {
            sleep_until(due).await;
        }
    }

    /// Takes `bytes` from the budget. Returns until when the caller waits, if at all.
    fn reserve(&self, bytes: u64, now: Instant) -> Option<Instant> {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second?.get() as f64);
        let mut paid_at = self.paid_at.lock();
        let earliest = now.checked_sub(MAX_BURST).unwrap_or(now);
        let due = paid_at.map_or(now, |paid_at| paid_at.max(earliest)) + cost;
        *paid_at = Some(due);
        (due > now).then_some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_one_budget_and_idle_time_is_not_saved_up() {
        let (limit, start, second) =
            (RateLimit::new(1_000), Instant::now(), Duration::from_secs(1));
        assert_eq!(limit.reserve(1_000, start), Some(start + second));
        assert_eq!(limit.clone().reserve(1_000, start), Some(start + second * 2));
        let later = start + second * 60;
        assert_eq!(limit.reserve(1_000, later), Some(later + second - MAX_BURST));
        assert_eq!(RateLimit::new(0).reserve(u64::MAX, start), None);
    }
}
