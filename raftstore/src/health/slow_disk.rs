//! Slow-disk detection: whether the disk of this store's log keeps up with those of the other
//! stores.
//!
//! A leader can commit without its own disk, because its followers' disks form a majority. So a
//! leader is best placed to notice that its disk is slow or hung: entries are durable on the
//! followers, but not here. Its store then sheds its leaders: it transfers them, and does not seek
//! leadership until its disk is healthy again.
//!
//! Two conditions must both hold. First, the log writes themselves are slow, because waiting for a
//! processor or in a queue is no fault of the disk. Second, the entries of regions led here become
//! durable later than on the followers, because if their disks are just as slow, no other store
//! would do better.
//!
//! A store whose process was paused sheds its leaders in the same way (`health/stalls.rs`).
//!
//! The inputs are the start and end of each log write, and the workers' observations of their
//! regions. The output is whether the store sheds its leaders, which is passed to the workers and
//! to placement, and logged.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_mutants::bug;
use esker_raft::Time;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::{DISK_LATENCY_WINDOW, DISK_RECOVERY_BACKOFF, HEALTHY_DISK_LATENCY};

/// The value of `busy_since` while the log writer is idle.
const IDLE: u64 = u64::MAX;

/// How long after the last write its latency is still reported to placement.
const LATENCY_TTL: Duration = Duration::from_secs(15);

/// The number of lag samples needed before the store counts as lagging its followers.
const MIN_SAMPLES: u32 = 4;

/// One worker turn's observations of how far the local log lags the followers' logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LagSample {
    /// The longest delay with which an entry became durable here after it was durable on the
    /// followers. Zero if it was not later.
    pub behind: Option<Duration>,
    /// The longest time for which an entry has been durable on the followers while it is still not
    /// durable here.
    pub waits: Option<Duration>,
}

impl LagSample {
    /// Records that an entry became durable here `by` later than on the followers.
    pub fn was_behind(&mut self, by: Duration) {
        self.behind = self.behind.max(Some(by));
    }

    /// Records that an entry has been durable on the followers for `since`, and is not yet durable
    /// here.
    pub fn waits_for(&mut self, since: Duration) {
        self.waits = self.waits.max(Some(since));
    }
}

/// The state of a store's disk, which its workers and its log writer share.
pub struct SlowDiskDetector {
    /// See [`crate::config::StoreConfig::slow_disk`].
    slow: Duration,
    /// See [`crate::config::StoreConfig::stalled_disk`].
    stalled: Duration,
    is_slow: AtomicBool,
    /// Whether the store is about to stop.
    is_stopping: AtomicBool,
    /// Whether the store was paused, and has not yet decided whether to shed its leaders because of
    /// that.
    is_in_doubt: AtomicBool,
    changed: Notify,
    /// When the log writer's current work began, or [`IDLE`].
    busy_since: AtomicU64,
    state: Mutex<State>,
}

struct State {
    /// The time-weighted average latency of a write. A slow write is weighted by its own duration,
    /// and older writes fade as time passes.
    takes: Duration,
    wrote_at: Time,
    /// The average lag behind the followers over recent turns.
    behind: Duration,
    samples: u32,
    seen_at: Time,
    /// The time of the last slow write, or of the end of a pause.
    healthy_since: Time,
    /// Whether the store last shed its leaders because of a pause. The disk's latency is then
    /// ignored, because the other stores' disks may be just as slow.
    was_paused: bool,
    /// How long the store must stay healthy before it leads again. It grows each time the store
    /// sheds its leaders, and is reset after an hour.
    recovery_time: Backoff,
    shed_at: Option<Time>,
}

/// A start or end of leader shedding, with its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The store starts to shed its leaders, because a write has been pending for this long.
    Stalled(Duration),
    /// The store starts to shed its leaders, because writes take this long on average.
    Slow(Duration),
    /// The store starts to shed its leaders, because it was paused for this long and lost most of
    /// them.
    Paused(Duration),
    /// The store stops shedding its leaders.
    Healthy,
}

impl SlowDiskDetector {
    pub fn new(slow: Duration, stalled: Duration) -> Self {
        SlowDiskDetector {
            slow,
            stalled,
            is_slow: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            is_in_doubt: AtomicBool::new(false),
            changed: Notify::new(),
            busy_since: AtomicU64::new(IDLE),
            state: Mutex::new(State {
                takes: Duration::ZERO,
                wrote_at: Time(0),
                behind: Duration::ZERO,
                samples: 0,
                seen_at: Time(0),
                healthy_since: Time(0),
                was_paused: false,
                recovery_time: DISK_RECOVERY_BACKOFF,
                shed_at: None,
            }),
        }
    }

    /// Whether the store transfers its leaders away, and does not seek leadership.
    pub fn is_shedding_leaders(&self) -> bool {
        self.is_stopping() || self.is_slow()
    }

    /// Whether the store should be given no leaders, because it is shedding them or may be about
    /// to.
    pub fn wants_no_leaders(&self) -> bool {
        self.is_shedding_leaders() || self.is_in_doubt.load(Ordering::Acquire)
    }

    /// Whether the store is about to stop.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Starts shedding leaders because the store is about to stop, whatever the state of its disk.
    pub fn begin_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Acquire)
    }

    /// Marks the time between the detection of a pause and the decision on how to react to it.
    pub fn set_in_doubt(&self, is_in_doubt: bool) {
        if self.is_in_doubt.swap(is_in_doubt, Ordering::AcqRel) != is_in_doubt {
            self.changed.notify_one();
        }
    }

    /// Records that the store was paused for `lasted`, and that other stores have taken over most
    /// of its regions. It sheds its leaders until it has been healthy for a while.
    pub fn on_pause(&self, now: Time, lasted: Duration) -> Option<Change> {
        let mut state = self.state.lock();
        if self.is_slow() {
            return None;
        }
        self.begin(&mut state, now);
        state.was_paused = true;
        Some(Change::Paused(lasted))
    }

    /// Whether the store shed its leaders because it was paused, and its disk is healthy.
    pub fn was_only_paused(&self, now: Time) -> bool {
        let waits = self.waits(now);
        let state = self.state.lock();
        state.was_paused && state.takes.max(waits) < self.slow
    }

    /// Completes when [`wants_no_leaders`](Self::wants_no_leaders) may have changed since the last
    /// call. It supports only one caller.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Records that work was queued for the log writer.
    pub fn on_write_queued(&self, now: Time) {
        // If the writer is already busy, keep the earlier start time.
        let _ = self.busy_since.compare_exchange(IDLE, now.0, Ordering::AcqRel, Ordering::Relaxed);
    }

    /// Records that the log writer has finished a write, and whether more is queued. The latency of
    /// the queued work is counted from now, because it waited for the disk only from here on.
    pub fn done(&self, now: Time, has_more: bool) {
        let next = if has_more { now.0 } else { IDLE };
        let since = self.busy_since.swap(next, Ordering::AcqRel);
        if since == IDLE {
            return;
        }
        let took = now - Time(since);
        let mut state = self.state.lock();
        let elapsed = now - state.wrote_at;
        state.wrote_at = now;
        let weight =
            |time: Duration| (time.as_secs_f64() / DISK_LATENCY_WINDOW.as_secs_f64()).min(1.0);
        let (takes, last) = (state.takes.as_secs_f64(), took.as_secs_f64());
        let weight = if last > takes { weight(took) } else { weight(elapsed) };
        state.takes = Duration::from_secs_f64(takes + (last - takes) * weight);
        let healthy = self.healthy_latency(&state, now);
        if took >= healthy && state.takes >= healthy && !state.was_paused {
            state.healthy_since = now;
        }
    }

    /// The latency below which the store may lead again. It rises with time, because all disks of
    /// the cluster may be slow, and a store that leads nothing cannot compare itself with the
    /// others.
    fn healthy_latency(&self, state: &State, now: Time) -> Duration {
        let tolerated = match state.shed_at {
            Some(at) if now >= at + MAX_SHEDDING_TIME => self.slow.max(self.stalled),
            Some(at) if now >= at + MAX_HYSTERESIS_TIME => self.slow,
            _ => Duration::ZERO,
        };
        HEALTHY_DISK_LATENCY.max(tolerated)
    }

    /// How long the current write has been pending. Zero if the writer is idle.
    fn waits(&self, now: Time) -> Duration {
        match self.busy_since.load(Ordering::Acquire) {
            IDLE => Duration::ZERO,
            since => now - Time(since),
        }
    }

    /// The recent average latency of a log write. `None` if there has been no write for a while, so
    /// that nothing is known about the disk.
    pub fn latency(&self, now: Time) -> Option<Duration> {
        let waits = self.waits(now);
        let state = self.state.lock();
        let is_recent = state.wrote_at > Time(0) && now < state.wrote_at + LATENCY_TTL;
        (is_recent || waits > Duration::ZERO).then(|| state.takes.max(waits))
    }

    /// Records the observations of one worker turn. Any resulting change is returned to exactly one
    /// caller.
    pub fn observe(&self, now: Time, seen: LagSample) -> Option<Change> {
        if seen == LagSample::default() && !self.is_slow() {
            return None;
        }
        let waits = self.waits(now);
        let mut state = self.state.lock();
        if let Some(behind) = seen.behind {
            if now >= state.seen_at + DISK_LATENCY_WINDOW {
                // Discard samples that are too old to say anything about the present.
                (state.behind, state.samples) = (Duration::ZERO, 0);
            }
            // A moving average over about the last eight samples.
            state.behind = (state.behind * 7 + behind) / 8;
            state.samples = state.samples.saturating_add(1);
            state.seen_at = now;
        }
        if waits >= self.healthy_latency(&state, now).max(self.slow) && !state.was_paused {
            state.healthy_since = now;
        }
        if !self.is_slow() {
            let change = self.must_shed(&state, seen, waits)?;
            if bug!(KeepLeadersOnSlowDisk) {
                return None;
            }
            self.begin(&mut state, now);
            return Some(change);
        }
        // A hung disk cannot pass this check, because its pending write keeps resetting
        // `healthy_since`.
        if now < state.healthy_since + state.recovery_time.delay()
            || now >= state.wrote_at + state.recovery_time.delay()
        {
            return None;
        }
        (state.behind, state.samples) = (Duration::ZERO, 0);
        self.set(false);
        Some(Change::Healthy)
    }

    /// Starts shedding leaders.
    fn begin(&self, state: &mut State, now: Time) {
        let again = state.shed_at.is_some_and(|at| now < at + BACKOFF_RESET_TIME);
        if again {
            state.recovery_time.grow();
        } else {
            state.recovery_time.reset();
        }
        state.shed_at = Some(now);
        state.healthy_since = now;
        state.was_paused = false;
        self.set(true);
    }

    fn must_shed(&self, state: &State, seen: LagSample, waits: Duration) -> Option<Change> {
        if waits >= self.stalled && seen.waits.is_some_and(|since| since >= self.stalled) {
            return Some(Change::Stalled(waits));
        }
        // The lag need only reach half the threshold, because it is averaged per write, and so
        // rises slowly when writes are slow.
        let is_late = state.samples >= MIN_SAMPLES && state.behind >= self.slow / 2;
        (state.takes >= self.slow && is_late).then_some(Change::Slow(state.takes))
    }

    /// Clears the slow state of a store that has no regions. Nothing is written to its disk, so the
    /// disk's state is unknown, and irrelevant.
    pub fn leads_nothing(&self) -> Option<Change> {
        let _state = self.state.lock();
        if !self.is_slow() {
            return None;
        }
        self.set(false);
        Some(Change::Healthy)
    }

    /// Whether the log writer has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.busy_since.load(Ordering::Acquire) == IDLE
    }

    fn set(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Release);
        // The gauge is a count, because one process may run several stores.
        let slow = metrics::gauge!("esker_stores_with_slow_disk");
        if is_slow {
            slow.increment(1.0)
        } else {
            slow.decrement(1.0)
        }
        self.changed.notify_one();
    }
}

/// After this long of shedding, the hysteresis ends: a disk is healthy once it is faster than the
/// threshold for slowness.
const MAX_HYSTERESIS_TIME: Duration = Duration::from_secs(600);

/// After this long of shedding, a disk is healthy as long as it does not stall. If it still trails
/// the others, the store sheds its leaders again within seconds.
const MAX_SHEDDING_TIME: Duration = Duration::from_secs(1_800);

/// The recovery time is reset if the previous shedding began at least this long ago.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(3_600);

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> Time {
        Time(ms * 1_000_000)
    }

    /// A detector with a simulated clock.
    struct Bench {
        disk: SlowDiskDetector,
        now: u64,
    }

    impl Bench {
        fn new() -> Bench {
            Bench { disk: SlowDiskDetector::new(100 * MS, 1_000 * MS), now: 10_000 }
        }

        /// Simulates a write that lasts `takes` ms, and is durable `behind` ms later than on the
        /// followers.
        fn write(&mut self, takes: u64, behind: u32) -> Option<Change> {
            self.disk.on_write_queued(at(self.now));
            self.now += takes;
            self.disk.done(at(self.now), false);
            self.disk.observe(at(self.now), LagSample { behind: Some(behind * MS), waits: None })
        }

        fn idle(&mut self, ms: u64) {
            self.now += ms;
        }

        /// Repeats such writes until the store sheds its leaders, and returns how long that took.
        fn until_it_sheds(&mut self, takes: u64, behind: u32) -> Option<u64> {
            let began = self.now;
            while self.now < began + 60_000 {
                if self.write(takes, behind).is_some() {
                    return Some(self.now - began);
                }
            }
            None
        }
    }

    #[test]
    fn a_disk_that_is_slower_than_the_others_is_detected_within_two_seconds() {
        let mut bench = Bench::new();
        for _ in 0..1_000 {
            assert_eq!(bench.write(2, 0), None);
        }
        let within = bench.until_it_sheds(200, 195).expect("it is slow");
        assert!(within <= 2_000, "{within} ms");
        assert!(bench.disk.is_shedding_leaders());
        assert!(Bench::new().until_it_sheds(400, 390).is_some_and(|within| within <= 2_000));
    }

    #[test]
    fn latency_is_known_only_after_recent_writes() {
        let mut bench = Bench::new();
        assert_eq!(bench.disk.latency(at(20_000)), None, "nothing was written yet");
        for _ in 0..1_000 {
            bench.write(30, 0);
        }
        let told = bench.disk.latency(at(bench.now)).expect("there was a write just now");
        assert!((25 * MS..=31 * MS).contains(&told), "{told:?}");
        assert_eq!(bench.disk.latency(at(bench.now + 15_000)), None, "it is long ago");
        bench.disk.on_write_queued(at(bench.now));
        bench.idle(40_000);
        assert_eq!(bench.disk.latency(at(bench.now)), Some(40_000 * MS), "it does not respond");
    }

    #[test]
    fn one_write_that_takes_long_is_no_slow_disk() {
        for (takes, every) in [(300, 1), (450, 5), (900, 50)] {
            let mut bench = Bench::new();
            for _ in 0..20 {
                for _ in 0..2_000 / every {
                    assert_eq!(bench.write(2, 0), None);
                    bench.idle(every);
                }
                assert_eq!(bench.write(takes.min(400), takes as u32), None, "{takes}");
                bench.idle(2_000);
            }
        }
    }

    #[test]
    fn a_disk_that_is_as_slow_as_the_others_and_a_late_region_on_a_fast_disk_move_nothing() {
        assert_eq!(Bench::new().until_it_sheds(300, 20), None);
        assert_eq!(Bench::new().until_it_sheds(3, 900), None);
    }

    #[test]
    fn a_stalled_disk_is_detected_and_recovers_after_a_healthy_period() {
        let mut bench = Bench::new();
        bench.disk.on_write_queued(at(10_000));
        let waits = |ms: u32| LagSample { waits: Some(ms * MS), behind: None };
        assert_eq!(bench.disk.observe(at(10_900), waits(880)), None);
        let stalled = bench.disk.observe(at(11_100), waits(1_080));
        assert_eq!(stalled, Some(Change::Stalled(1_100 * MS)));
        // A minute without any completed write is no sign of health.
        for second in 12..70 {
            assert_eq!(bench.disk.observe(at(second * 1_000), LagSample::default()), None);
        }
        bench.now = 70_000;
        bench.disk.done(at(bench.now), false);
        let well_again = |bench: &mut Bench| {
            let began = bench.now;
            loop {
                bench.idle(500);
                bench.disk.on_write_queued(at(bench.now));
                bench.idle(3);
                bench.disk.done(at(bench.now), false);
                match bench.disk.observe(at(bench.now), LagSample::default()) {
                    Some(change) => break (change, bench.now - began),
                    None => assert!(bench.now < began + 900_000),
                }
            }
        };
        let (change, within) = well_again(&mut bench);
        assert_eq!(change, Change::Healthy);
        assert!((10_000..20_000).contains(&within), "{within}");
        assert!(!bench.disk.is_shedding_leaders());

        // The second recovery takes longer.
        bench.until_it_sheds(300, 290).expect("it is slow");
        let (_, next) = well_again(&mut bench);
        assert!((20_000..40_000).contains(&next), "{next}");
    }

    #[test]
    fn a_paused_store_leads_again_though_all_disks_are_slow() {
        let mut bench = Bench::new();
        assert_eq!(bench.until_it_sheds(80, 0), None);
        let lasted = 2_000 * MS;
        assert_eq!(bench.disk.on_pause(at(bench.now), lasted), Some(Change::Paused(lasted)));
        let began = bench.now;
        while bench.disk.is_shedding_leaders() {
            bench.write(80, 0);
            assert!(bench.now < began + 20_000);
        }
    }

    #[test]
    fn a_store_leads_again_in_the_end_where_no_disk_is_fast() {
        let mut bench = Bench::new();
        bench.until_it_sheds(300, 220).expect("it is slow");
        let began = bench.now;
        while bench.disk.is_shedding_leaders() {
            bench.write(80, 0);
            assert!(bench.now < began + 620_000);
        }
        assert!(bench.now >= began + 600_000);
    }

    #[test]
    fn a_slow_disk_is_compared_with_the_others_again_after_half_an_hour() {
        for (behind, still_trails) in [(0, false), (140, true)] {
            let mut bench = Bench::new();
            bench.until_it_sheds(400, 250).expect("it is slow");
            let began = bench.now;
            while bench.disk.is_shedding_leaders() {
                bench.write(150, 0);
                assert!(bench.now < began + 1_820_000);
            }
            assert!(bench.now >= began + 1_800_000);
            let sheds_again = bench.until_it_sheds(150, behind);
            assert_eq!(sheds_again.map(|within| within <= 2_000), still_trails.then_some(true));
        }
    }

    #[test]
    fn a_disk_under_load_is_well_again_although_some_writes_take_long() {
        let mut bench = Bench::new();
        bench.until_it_sheds(300, 290).expect("it is slow");
        let began = bench.now;
        while bench.disk.is_shedding_leaders() {
            for n in 0..20 {
                bench.write(if n == 0 { 80 } else { 10 }, 0);
            }
            assert!(bench.now < began + 30_000);
        }
    }
}
