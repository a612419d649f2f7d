//! The single source of time.
//!
//! Code whose behaviour depends on the time asks a [`Clock`], so that a test can control it.
//! Asynchronous code waits with `tokio::time`, which a test can pause and advance. Nothing else
//! reads the time, except to measure disk latency or to limit the rate of log lines.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use esker_raft::Time;
use rustix::time::{ClockId, clock_gettime};

/// Monotonic time and wall time.
pub trait Clock: Send + Sync + 'static {
    /// The time for leases and vote promises. It never goes back, and keeps running while the
    /// machine is suspended. The other members keep running too, so a leader that slept through its
    /// lease must find it expired.
    fn now(&self) -> Time;

    /// The time for measuring how long other nodes have been silent. It never goes back, and stops
    /// while the machine is suspended, because a suspended machine cannot hear them.
    fn awake(&self) -> Time {
        self.now()
    }

    /// Milliseconds since the Unix epoch. This time may step either way. Users read it, and placement
    /// derives timestamps and the cluster's time from it.
    fn wall_ms(&self) -> u64;

    /// Seconds since the Unix epoch.
    fn wall_s(&self) -> u64 {
        self.wall_ms() / 1_000
    }
}

/// The clocks of the operating system.
///
/// On Linux and Android [`Clock::now`] is `CLOCK_BOOTTIME`. Elsewhere it is `CLOCK_MONOTONIC`,
/// which goes on during sleep on macOS and stops on some BSDs. On such a BSD, a machine that
/// sleeps must not run a store.
#[derive(Debug)]
pub struct SystemClock {
    /// Nanoseconds of [`SystemClock::ID`].
    start: u64,
    awake: Instant,
}

impl SystemClock {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const ID: ClockId = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const ID: ClockId = ClockId::Monotonic;

    /// A clock that counts from now.
    pub fn new() -> SystemClock {
        SystemClock { start: Self::nanos(), awake: Instant::now() }
    }

    fn nanos() -> u64 {
        let time = clock_gettime(Self::ID);
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        seconds * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        SystemClock::new()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Time {
        // A year of nanoseconds is 2^55, so this does not overflow in the life of a process. One is
        // added so that zero, "no lease", is before every time.
        Time(Self::nanos() - self.start + 1)
    }

    fn awake(&self) -> Time {
        let nanos = u64::try_from(self.awake.elapsed().as_nanos()).unwrap_or(u64::MAX);
        Time(nanos.saturating_add(1))
    }

    fn wall_ms(&self) -> u64 {
        // A clock before 1970 counts as zero. Timestamps then come from placement's durable window
        // alone, which is correct, but slow.
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test cannot put the machine to sleep, but a time namespace can pretend that it slept. In
    /// such a namespace, the clocks that count sleep are ahead of the others.
    #[cfg(target_os = "linux")]
    #[test]
    #[ignore = "needs namespaces: shifts the boot time"]
    fn the_clock_of_leases_counts_the_time_that_a_machine_slept() {
        const SLEPT: u64 = 1_000_000;
        const INSIDE: &str = "IN_TIME_NAMESPACE";
        let name = "the_clock_of_leases_counts_the_time_that_a_machine_slept";
        if std::env::var_os(INSIDE).is_some() {
            let awake = clock_gettime(ClockId::Monotonic).tv_sec as u64;
            let clock = SystemClock { start: 0, awake: Instant::now() };
            let counted = clock.now().0 / 1_000_000_000;
            assert!(counted >= awake + SLEPT, "{counted} s counted, {awake} s awake");
            println!("it counts");
            return;
        }
        let me = std::env::current_exe().expect("a test is a program");
        let inside = std::process::Command::new("unshare")
            .args(["--time", "--boottime", &SLEPT.to_string()])
            .arg(me)
            .args(["--ignored", "--nocapture", name])
            .env(INSIDE, "1")
            .output()
            .expect("`unshare` is installed");
        let output = String::from_utf8_lossy(&inside.stdout);
        assert!(inside.status.success() && output.contains("it counts"), "{inside:?}");
    }
}
