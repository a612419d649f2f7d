//! The policy of automatic garbage collection: how far it may go, and when it runs.
//! `docs/operations/gc.md` describes the whole mechanism.
//!
//! The inputs are ticks, the setting `gc-life-time`, and clients' reports of their oldest
//! snapshots. The output is a limit for the safe point. Nothing here does I/O or is durable.
//!
//! Time is counted in the ticks of a leader that serves, not by a clock. While placement is frozen
//! or has no majority, no client can report, and no report expires.

pub mod life_time;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_model::Timestamp;

/// The interval between two ticks.
pub const TICK: Duration = Duration::from_secs(1);
/// How many ticks a client's report stays valid. Clients repeat it every second. A new leader waits
/// this long, so that it has heard from every client that its predecessor would have waited for.
pub const HOLD_TICKS: u64 = 20;
/// How many ticks the safe point lags at least, whatever the life time. A client first reports a
/// snapshot within two seconds.
const GRACE_TICKS: usize = 4;
/// How many clients' reports are tracked individually. Further reports are joined, so no client
/// evicts another's.
const MAX_HOLDS: usize = 16_384;
/// A lock that is kept alive for longer than this is rolled back, so that no client can stop
/// collection forever.
pub const MAX_LOCK_AGE_MS: u64 = 24 * 60 * 60 * 1_000;
/// A snapshot holds collection back by at most this much beyond the life time, so that no client
/// can stop it forever.
const MAX_HOLD_LAG_MS: u64 = MAX_LOCK_AGE_MS;

/// The number of rounds per life time. History is kept for up to one interval longer than the life
/// time.
const ROUNDS_PER_LIFE_TIME: u32 = 10;
const MAX_INTERVAL: Duration = Duration::from_secs(600);
/// The pause after a round, as a multiple of its duration, so that scanning many regions is not
/// continuous.
const PAUSE_FACTOR: u32 = 4;
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The oldest snapshot of one client.
#[derive(Clone, Copy, Debug)]
struct Hold {
    oldest: Timestamp,
    expires_at_tick: u64,
}

/// One leader's state for automatic collection.
#[derive(Debug, Default)]
pub struct AutoGc {
    ticks: u64,
    /// The times of the latest ticks, in milliseconds, oldest first.
    recent_ms: VecDeque<u64>,
    holds: BTreeMap<u64, Hold>,
    /// For each tick that found `holds` full, the oldest of the reports that did not fit. At most
    /// [`HOLD_TICKS`].
    overflow: BTreeMap<u64, Hold>,
    /// Reports of snapshots older than this are ignored, so that none of them hides a valid report.
    horizon: Timestamp,
    /// A lower bound on the timestamps of all MVCC versions.
    history_start: Timestamp,
    /// Whether any store has asked for the safe point. Only stores with transactional data do, so a
    /// cluster of raw keys is never scanned.
    has_transactions: bool,
}

impl AutoGc {
    /// The state of a new leader. The first leader of a cluster has no reports to wait for.
    pub fn new(history_start: Timestamp, is_first_leader: bool) -> Self {
        let ticks = if is_first_leader { HOLD_TICKS } else { 0 };
        AutoGc { ticks, history_start, ..AutoGc::default() }
    }

    /// Advances by one tick. Call this every [`TICK`] while the leader serves, with the physical
    /// time of its timestamps.
    pub fn tick(&mut self, now_ms: u64, life_time_ms: u64) {
        self.ticks += 1;
        let kept_ms = if life_time_ms == life_time::OFF { now_ms } else { life_time_ms };
        // Use the time of a few ticks ago, as the goal does, so that a jump of the timestamps does
        // not end a hold at once.
        let then_ms = self.recent_ms.front().copied().unwrap_or(now_ms);
        let horizon_ms = then_ms.saturating_sub(kept_ms).saturating_sub(MAX_HOLD_LAG_MS);
        self.horizon = Timestamp::new(horizon_ms, 0);
        self.holds
            .retain(|_, hold| hold.expires_at_tick > self.ticks && hold.oldest >= self.horizon);
        // A merged report may also represent newer snapshots, so it is kept until it expires, even
        // if it is below the horizon.
        self.overflow.retain(|_, hold| hold.expires_at_tick > self.ticks);
        if self.recent_ms.len() > GRACE_TICKS {
            self.recent_ms.pop_front();
        }
        self.recent_ms.push_back(now_ms);
    }

    /// A lower bound on the timestamps of all MVCC versions.
    pub fn history_start(&self) -> Timestamp {
        self.history_start
    }

    pub fn record_transactions(&mut self) {
        self.has_transactions = true;
    }

    /// Replaces a client's report. `None` withdraws it.
    pub fn hold(&mut self, client: u64, oldest: Option<Timestamp>) {
        let Some(oldest) = oldest.filter(|oldest| *oldest >= self.horizon) else {
            self.holds.remove(&client);
            return;
        };
        let hold = Hold { oldest, expires_at_tick: self.ticks + HOLD_TICKS };
        if self.holds.len() < MAX_HOLDS || self.holds.contains_key(&client) {
            self.holds.insert(client, hold);
        } else {
            let joined = self.overflow.entry(self.ticks).or_insert(hold);
            joined.oldest = joined.oldest.min(oldest);
        }
    }

    /// The oldest snapshot that any client has reported.
    pub fn oldest_hold(&self) -> Option<Timestamp> {
        self.holds.values().chain(self.overflow.values()).map(|hold| hold.oldest).min()
    }

    /// The safe point that the life time calls for, before holds and barriers are applied. `None`
    /// if there is nothing to collect, or it is too early to know.
    pub fn goal(&self, life_time_ms: u64) -> Option<Timestamp> {
        let is_ready = self.ticks >= HOLD_TICKS && self.recent_ms.len() > GRACE_TICKS;
        if life_time_ms == life_time::OFF || !self.has_transactions || !is_ready {
            return None;
        }
        let expired_ms = self.recent_ms.back()?.saturating_sub(life_time_ms);
        let goal = Timestamp::new(expired_ms.min(*self.recent_ms.front()?), 0);
        (goal > self.history_start).then_some(goal)
    }
}

/// The pause after a round that lasted `took`. `is_urgent` is set while a client's request for
/// collection is unfinished.
pub fn pause(life_time_ms: u64, took: Duration, is_urgent: bool) -> Duration {
    let life_time = match life_time_ms {
        life_time::OFF => MAX_INTERVAL,
        ms => Duration::from_millis(ms),
    };
    let interval = if is_urgent { TICK } else { life_time / ROUNDS_PER_LIFE_TIME };
    interval.clamp(TICK, MAX_INTERVAL).max((took * PAUSE_FACTOR).min(life_time))
}

/// The backoff between consecutive failed rounds. Each retry starts again at the first region.
pub fn retry_backoff() -> Backoff {
    Backoff::new(TICK, MAX_RETRY_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_700_000_000_000;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::new(START_MS + seconds * 1_000, 0)
    }

    fn run(automatic: &mut AutoGc, seconds: std::ops::RangeInclusive<u64>) {
        seconds.for_each(|second| automatic.tick(at(second).physical(), 60_000));
    }

    #[test]
    fn the_goal_is_a_life_time_behind_and_only_where_there_is_history() {
        let mut automatic = AutoGc::new(at(0), true);
        run(&mut automatic, 1..=100);
        assert_eq!(automatic.goal(60_000), None, "no store has transactions");
        automatic.record_transactions();
        assert_eq!(automatic.goal(60_000), Some(at(40)));
        assert_eq!(automatic.goal(600_000), None, "the cluster is younger");
        assert_eq!(automatic.goal(life_time::OFF), None);
        assert_eq!(automatic.goal(1_000), Some(at(96)), "clients get time to report");
        run(&mut automatic, 9_000..=9_000);
        assert_eq!(automatic.goal(60_000), Some(at(97)), "also when timestamps jump");
    }

    #[test]
    fn a_later_leader_waits_for_the_reports_of_clients() {
        let mut automatic = AutoGc::new(Timestamp::ZERO, false);
        automatic.record_transactions();
        run(&mut automatic, 1..=HOLD_TICKS - 1);
        assert_eq!(automatic.goal(10_000), None);
        run(&mut automatic, HOLD_TICKS..=HOLD_TICKS);
        assert_eq!(automatic.goal(10_000), Some(at(HOLD_TICKS - 10)));
    }

    #[test]
    fn the_hold_of_a_dead_client_expires() {
        let mut automatic = AutoGc::default();
        automatic.hold(1, Some(at(1)));
        run(&mut automatic, 1..=HOLD_TICKS - 1);
        automatic.hold(2, Some(at(2)));
        assert_eq!(automatic.oldest_hold(), Some(at(1)));
        run(&mut automatic, HOLD_TICKS..=HOLD_TICKS);
        assert_eq!(automatic.oldest_hold(), Some(at(2)));
        automatic.hold(2, None);
        assert_eq!(automatic.oldest_hold(), None);
    }

    #[test]
    fn rounds_that_keep_failing_back_off() {
        let mut backoff = retry_backoff();
        assert_eq!([(); 7].map(|()| backoff.step_exact().as_secs()), [1, 2, 4, 8, 16, 30, 30]);
    }

    #[test]
    fn a_client_that_fills_the_table_evicts_no_hold_of_another() {
        let mut automatic = AutoGc::default();
        let (early, late) = (u64::MAX, u64::MAX - 1);
        automatic.hold(early, Some(at(8)));
        (0..2 * MAX_HOLDS as u64).for_each(|client| automatic.hold(client, Some(at(9))));
        automatic.hold(late, Some(at(7)));
        assert_eq!((automatic.holds.len(), automatic.overflow.len()), (MAX_HOLDS, 1));
        (0..2 * MAX_HOLDS as u64).for_each(|client| automatic.hold(client, None));
        assert_eq!(automatic.oldest_hold(), Some(at(7)));
        run(&mut automatic, 1..=1);
        automatic.hold(early, Some(at(8)));
        run(&mut automatic, 2..=HOLD_TICKS);
        assert_eq!(automatic.oldest_hold(), Some(at(8)));
    }

    #[test]
    fn a_snapshot_holds_collection_back_for_a_day_beyond_the_life_time() {
        let (mut automatic, limit_s) = (AutoGc::default(), 60 + MAX_HOLD_LAG_MS / 1_000);
        let mut report_at = |seconds| {
            run(&mut automatic, seconds);
            automatic.hold(1, Some(at(0)));
            automatic.hold(2, Some(at(100)));
            automatic.oldest_hold()
        };
        assert_eq!(report_at(limit_s - 9..=limit_s), Some(at(0)));
        assert_eq!(report_at(limit_s + 1..=limit_s + 9), Some(at(100)));
    }
}
