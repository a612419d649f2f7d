//! The machines' clocks. All derive from one virtual time, each with its own drift, offset and
//! pauses.

use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::time::Duration;

use esker_model::{Clock, Time};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The wall-clock time at which a simulation begins: November 2023, in milliseconds.
pub const EPOCH_MS: i64 = 1_700_000_000_000;

/// One machine's clock.
pub struct MachineClock {
    began: Instant,
    /// The rate of the monotonic clock, in microseconds per second of virtual time.
    rate_ppm: AtomicU32,
    /// How far the wall clock is ahead.
    ahead_ms: AtomicI64,
    /// The end of the monotonic clock's latest freeze, and the total time that it has lost by then.
    frozen: Mutex<(Instant, Duration)>,
}

impl MachineClock {
    /// Creates a clock that runs fast by `drift_ppm` parts per million.
    pub fn new(began: Instant, drift_ppm: i32) -> Self {
        let rate_ppm = 1_000_000_u32.saturating_add_signed(drift_ppm);
        let frozen = Mutex::new((began, Duration::ZERO));
        MachineClock { began, rate_ppm: rate_ppm.into(), ahead_ms: AtomicI64::new(0), frozen }
    }

    /// Stops the monotonic clock until `until`, as a hypervisor does while it pauses a virtual
    /// machine.
    pub fn freeze(&self, until: Instant) {
        let (thaws_at, lost) = &mut *self.frozen.lock();
        *lost += until.saturating_duration_since(Instant::now().max(*thaws_at));
        *thaws_at = until.max(*thaws_at);
    }

    pub fn is_frozen(&self) -> bool {
        Instant::now() < self.frozen.lock().0
    }

    /// Sets the wall clock's offset from the true time. A negative offset sets it back.
    pub fn set_ahead_ms(&self, ahead: i64) {
        self.ahead_ms.store(ahead, Ordering::SeqCst);
    }
}

impl Clock for MachineClock {
    fn now(&self) -> Time {
        let (thaws_at, lost) = *self.frozen.lock();
        let right = (Instant::now().max(thaws_at) - self.began - lost).as_nanos();
        let shown = right * u128::from(self.rate_ppm.load(Ordering::SeqCst)) / 1_000_000;
        Time(u64::try_from(shown).unwrap_or(u64::MAX - 1) + 1)
    }

    fn wall_ms(&self) -> u64 {
        let since = i64::try_from(self.began.elapsed().as_millis()).unwrap_or(i64::MAX);
        let shown = EPOCH_MS + since + self.ahead_ms.load(Ordering::SeqCst);
        u64::try_from(shown).unwrap_or(0)
    }
}
