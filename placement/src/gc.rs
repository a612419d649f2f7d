//! The policy of automatic garbage collection: how far it may go, and when it runs. `docs/operations/gc.md`
//! describes the whole.
//!
//! Flows in: ticks, the setting `gc-life-time`, and what clients report of their oldest snapshots.
//! Flows out: a limit for the safe point. Nothing here does I/O or is durable.
//!
//! Time is counted in the ticks of a leader that serves, not by a clock. While placement is frozen
//! or has no majority, no client can report, and no report expires.

pub mod life_time;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use esker_model::Timestamp;
use esker_rpc::backoff::Backoff;

/// The interval between two ticks.
pub const TICK: Duration = Duration::from_secs(1);
/// Ticks for which a client's report holds. Clients repeat it every second. A new leader waits as
/// long, so that it has heard from every client that its predecessor would have waited for.
pub const HOLD_TICKS: u64 = 20;
/// Ticks by which the safe point stays behind, whatever the life time. A client first reports a
/// snapshot within two seconds.
const GRACE_TICKS: usize = 4;
/// Clients whose reports are kept. Beyond that the newest snapshot is dropped: the older ones cover it.
const MAX_HOLDS: usize = 16_384;
/// A lock that is kept alive for longer is rolled back, so that no client stops collection for ever.
pub const MAX_LOCK_AGE_MS: u64 = 24 * 60 * 60 * 1_000;

/// Rounds in one life time. History is kept for up to one interval longer than the life time.
const ROUNDS_PER_LIFE_TIME: u32 = 10;
const MAX_INTERVAL: Duration = Duration::from_secs(600);
/// The pause after a round, in times its duration, so that scanning many regions is not continuous.
const PAUSE_FACTOR: u32 = 4;
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The oldest snapshot of one client.
#[derive(Clone, Copy, Debug)]
struct Hold {
    oldest: Timestamp,
    expires_at_tick: u64,
}

/// What one leader knows for automatic collection.
#[derive(Debug, Default)]
pub struct AutoGc {
    ticks: u64,
    /// The time at the last ticks, in milliseconds, oldest first.
    recent_ms: VecDeque<u64>,
    holds: BTreeMap<u64, Hold>,
    /// No version is older than this.
    history_start: Timestamp,
    /// Whether a store has asked for the safe point. Only stores with transactional data do, so a
    /// cluster of raw keys is never scanned.
    has_transactions: bool,
}

impl AutoGc {
    /// The state of a new leader. The first leader of a cluster has no reports to wait for.
    pub fn new(history_start: Timestamp, is_first_leader: bool) -> Self {
        let ticks = if is_first_leader { HOLD_TICKS } else { 0 };
        AutoGc { ticks, history_start, ..AutoGc::default() }
    }

    /// To be called every [`TICK`] while the leader serves, with the time of its timestamps.
    pub fn tick(&mut self, now_ms: u64) {
        self.ticks += 1;
        self.holds.retain(|_, hold| hold.expires_at_tick > self.ticks);
        if self.recent_ms.len() > GRACE_TICKS {
            self.recent_ms.pop_front();
        }
        self.recent_ms.push_back(now_ms);
    }

    /// No version is older than this.
    pub fn history_start(&self) -> Timestamp {
        self.history_start
    }

    pub fn record_transactions(&mut self) {
        self.has_transactions = true;
    }

    /// Replaces a client's report. `None` withdraws it.
    pub fn hold(&mut self, client: u64, oldest: Option<Timestamp>) {
        match oldest {
            Some(oldest) => {
                self.holds.insert(client, Hold { oldest, expires_at_tick: self.ticks + HOLD_TICKS })
            }
            None => self.holds.remove(&client),
        };
        if self.holds.len() > MAX_HOLDS
            && let Some((&newest, _)) = self.holds.iter().max_by_key(|(_, hold)| hold.oldest)
        {
            self.holds.remove(&newest);
        }
    }

    /// The oldest snapshot that any client has reported.
    pub fn oldest_hold(&self) -> Option<Timestamp> {
        self.holds.values().map(|hold| hold.oldest).min()
    }

    /// The safe point that the life time asks for, before holds and barriers. `None` if there is
    /// nothing to collect, or it is too early to know.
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

/// The pause after a round that `took` so long. `is_urgent`: a client's request is still open.
pub fn pause(life_time_ms: u64, took: Duration, is_urgent: bool) -> Duration {
    let life_time = match life_time_ms {
        life_time::OFF => MAX_INTERVAL,
        ms => Duration::from_millis(ms),
    };
    let interval = if is_urgent { TICK } else { life_time / ROUNDS_PER_LIFE_TIME };
    interval.clamp(TICK, MAX_INTERVAL).max((took * PAUSE_FACTOR).min(life_time))
}

/// The pauses between rounds that fail in a row. Each begins again at the first region.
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
        seconds.for_each(|second| automatic.tick(at(second).physical()));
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
    fn a_full_table_keeps_the_oldest_holds() {
        let mut automatic = AutoGc::default();
        (0..=MAX_HOLDS as u64).rev().for_each(|client| automatic.hold(client, Some(at(client))));
        assert_eq!((automatic.holds.len(), automatic.oldest_hold()), (MAX_HOLDS, Some(at(0))));
    }
}
