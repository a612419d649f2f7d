//! Slow-disk detection: whether the disk of this store's log keeps up with those of the other
//! stores.
//!
//! A leader needs no disk of its own to commit: its followers' disks are enough. So a leader knows
//! best that its disk is slow, or does not respond: what the others have made durable is not
//! durable here. Then its store sheds its leaders: it transfers them, and does not seek to lead
//! until its disk is healthy again.
//!
//! Two things have to come together. The log's writes themselves take long here: a thread that waits
//! for a processor, or a queue, is no slow disk. And regions that this store leads come later here
//! than on the others: where the others' disks are as slow, nobody would do better.
//!
//! A store whose process was paused sheds its leaders in the same manner (`health/stalls.rs`).
//!
//! In: when the log writer has something to do and when it has done it, and what the workers see of
//! their regions. Out: whether the store sheds its leaders, which workers, placement and the log
//! are told.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_mutants::bug;
use esker_raft::Time;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::{DISK_LATENCY_WINDOW, DISK_RECOVERY_BACKOFF, HEALTHY_DISK_LATENCY};

/// Stands for a log writer that has nothing to do.
const IDLE: u64 = u64::MAX;

/// For so long after the last write placement is told how long writes take.
const LATENCY_TTL: Duration = Duration::from_secs(15);

/// Turns of workers that are checked before the regions are said to be late.
const MIN_SAMPLES: u32 = 4;

/// What one turn of a worker saw of the regions that it leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LagSample {
    /// How long after the others this store had made something durable, at most; zero where it was
    /// not later.
    pub behind: Option<Duration>,
    /// How long the others have had something that this store still does not have, at most.
    pub waits: Option<Duration>,
}

impl LagSample {
    /// Something became durable here so long after it was durable on the others.
    pub fn was_behind(&mut self, by: Duration) {
        self.behind = self.behind.max(Some(by));
    }

    /// Something has been durable on the others for so long, and is not here.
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
    /// The store is about to stop.
    is_stopping: AtomicBool,
    /// The store was paused, and it is not decided whether it sheds its leaders for that.
    is_in_doubt: AtomicBool,
    changed: Notify,
    /// Since when the log writer has something to do, or [`IDLE`].
    busy_since: AtomicU64,
    state: Mutex<State>,
}

struct State {
    /// How long a write takes, on average over time: a write that took long counts for as long as it
    /// took, and what came before is forgotten with time.
    takes: Duration,
    wrote_at: Time,
    /// How far behind the others the last turns were, on average.
    behind: Duration,
    samples: u32,
    seen_at: Time,
    /// Since when no write has been slow, or since when the store has run again.
    healthy_since: Time,
    /// The store shed its leaders last because it was paused. How fast its disk is does not matter
    /// then: the others' may be as slow.
    was_paused: bool,
    /// How long it must stay so. Longer with each time that the store shed its leaders, and back to
    /// the first after an hour.
    recovery_time: Backoff,
    shed_at: Option<Time>,
}

/// What changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The store sheds its leaders from now on, because a write has not completed for so long.
    Stalled(Duration),
    /// The same, because writes take so long on average.
    Slow(Duration),
    /// The same, because the store was paused for so long, and lost what it led.
    Paused(Duration),
    /// It does not any more.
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

    /// Whether the store transfers its leaders, and does not seek to lead.
    pub fn is_shedding_leaders(&self) -> bool {
        self.is_stopping() || self.is_slow()
    }

    /// Whether the store is to be given no regions to lead: it sheds its leaders, or perhaps will
    /// at once.
    pub fn wants_no_leaders(&self) -> bool {
        self.is_shedding_leaders() || self.is_in_doubt.load(Ordering::Acquire)
    }

    /// Whether that is because the store is about to stop.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// The store is about to stop: it sheds its leaders from now on, whatever its disk does.
    pub fn begin_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Acquire)
    }

    /// The store was paused, or it has been decided what follows from that.
    pub fn set_in_doubt(&self, is_in_doubt: bool) {
        if self.is_in_doubt.swap(is_in_doubt, Ordering::AcqRel) != is_in_doubt {
            self.changed.notify_one();
        }
    }

    /// The store was paused for so long, and others lead most of what it led. It sheds its leaders
    /// from now on, until it has been well for a while.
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

    /// Completes when [`wants_no_leaders`](Self::wants_no_leaders) may have changed since the last call.
    /// For one caller.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The log writer got something to do.
    pub fn on_write_queued(&self, now: Time) {
        // If it has something already, that was first.
        let _ = self.busy_since.compare_exchange(IDLE, now.0, Ordering::AcqRel, Ordering::Relaxed);
    }

    /// The log writer has done all that it took, and has more, or nothing. What came while it wrote
    /// waited for the disk only since then.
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

    /// The latency below which the store leads again. It rises with time: all disks of the cluster may be slow, and
    /// a store that leads nothing cannot compare.
    fn healthy_latency(&self, state: &State, now: Time) -> Duration {
        let tolerated = match state.shed_at {
            Some(at) if now >= at + MAX_SHEDDING_TIME => self.slow.max(self.stalled),
            Some(at) if now >= at + MAX_HYSTERESIS_TIME => self.slow,
            _ => Duration::ZERO,
        };
        HEALTHY_DISK_LATENCY.max(tolerated)
    }

    /// How long the disk has not completed.
    fn waits(&self, now: Time) -> Duration {
        match self.busy_since.load(Ordering::Acquire) {
            IDLE => Duration::ZERO,
            since => now - Time(since),
        }
    }

    /// How long a write of the log takes, on average over the last ones. `None` where there was none for a
    /// while: then nothing is known of the disk.
    pub fn latency(&self, now: Time) -> Option<Duration> {
        let waits = self.waits(now);
        let state = self.state.lock();
        let is_recent = state.wrote_at > Time(0) && now < state.wrote_at + LATENCY_TTL;
        (is_recent || waits > Duration::ZERO).then(|| state.takes.max(waits))
    }

    /// Takes what a worker's turn saw. Returns what follows from it, to one caller only.
    pub fn observe(&self, now: Time, seen: LagSample) -> Option<Change> {
        if seen == LagSample::default() && !self.is_slow() {
            return None;
        }
        let waits = self.waits(now);
        let mut state = self.state.lock();
        if let Some(behind) = seen.behind {
            if now >= state.seen_at + DISK_LATENCY_WINDOW {
                // What was long ago says nothing of now.
                (state.behind, state.samples) = (Duration::ZERO, 0);
            }
            // An average of about the last eight.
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
        // A disk that does not respond has kept `healthy_since` up to now.
        if now < state.healthy_since + state.recovery_time.delay()
            || now >= state.wrote_at + state.recovery_time.delay()
        {
            return None;
        }
        (state.behind, state.samples) = (Duration::ZERO, 0);
        self.set(false);
        Some(Change::Healthy)
    }

    /// The store sheds its leaders from now on.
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
        // An average over long writes needs as long to rise.
        let is_late = state.samples >= MIN_SAMPLES && state.behind >= self.slow / 2;
        (state.takes >= self.slow && is_late).then_some(Change::Slow(state.takes))
    }

    /// There is nothing that this store could lead: what its disk does is not known, and does not
    /// matter.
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
        // Of several stores in one process, each counts.
        let slow = metrics::gauge!("esker_stores_with_slow_disk");
        if is_slow {
            slow.increment(1.0)
        } else {
            slow.decrement(1.0)
        }
        self.changed.notify_one();
    }
}

/// After shedding leaders for so long, a disk need only be too fast to make the store shed them.
const MAX_HYSTERESIS_TIME: Duration = Duration::from_secs(600);

/// After so long, it need only respond. If it still trails the others, the store sheds its leaders again in seconds.
const MAX_SHEDDING_TIME: Duration = Duration::from_secs(1_800);

/// After so long without, the store sheds its leaders for as short as the first time.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(3_600);

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> Time {
        Time(ms * 1_000_000)
    }

    /// A disk, and the time.
    struct Bench {
        disk: SlowDiskDetector,
        now: u64,
    }

    impl Bench {
        fn new() -> Bench {
            Bench { disk: SlowDiskDetector::new(100 * MS, 1_000 * MS), now: 10_000 }
        }

        /// A write that takes so long, and comes so much later than on the others.
        fn write(&mut self, takes: u64, behind: u32) -> Option<Change> {
            self.disk.on_write_queued(at(self.now));
            self.now += takes;
            self.disk.done(at(self.now), false);
            self.disk.observe(at(self.now), LagSample { behind: Some(behind * MS), waits: None })
        }

        fn idle(&mut self, ms: u64) {
            self.now += ms;
        }

        /// Writes of so long, as the others' or not, until the store sheds its leaders; the time.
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
        // It says nothing for a minute: that is no sign of health.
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

        // The next time it takes longer.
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
