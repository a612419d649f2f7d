//! Members whose wall clocks are set while clients draw timestamps and leaders change.

use std::time::{SystemTime, UNIX_EPOCH};

use super::{Draws, MAX_LATENCY, MEMBERS, Placed, command, dedicated, name_of};
use crate::common::clock::{self, Clock};
use crate::common::process::MAX_WAIT;
use crate::common::{eventually, undisturbed};

/// In seconds, as all times here.
const HOUR: i64 = 3_600;
const TEN_YEARS: i64 = 10 * 365 * 24 * HOUR;
/// How far timestamps may be from the clock that they follow. Each new leader begins some seconds ahead.
const MAX_OFFSET_S: i64 = 60;
/// What a leader logs whose clock has leapt.
const REFUSAL: &str = "timestamps do not follow it";

/// Members with a clock each, and clients that draw timestamps all the time.
struct Clocked {
    placed: Placed,
    clocks: Vec<Clock>,
    draws: Draws,
    /// The last timestamp that the test itself has drawn.
    last: u64,
}

impl Clocked {
    async fn start() -> Self {
        let mut nodes = dedicated(MEMBERS);
        let clocks = clock::install(&mut nodes, MEMBERS).await;
        let placed = Placed::of(nodes).await;
        let draws = Draws::start(placed.cluster.operator.placement());
        Clocked { placed, clocks, draws, last: 0 }
    }

    /// Draws a timestamp, which must be later than the one before. Returns how far it is ahead of the right time.
    async fn ahead(&mut self) -> i64 {
        let drawn = self.placed.cluster.operator.placement().tso(1).await.expect("a timestamp");
        assert!(drawn.0 > self.last, "{} after {}", drawn.0, self.last);
        self.last = drawn.0;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970");
        (drawn.physical() / 1_000) as i64 - now.as_secs() as i64
    }

    /// Expects the next timestamp to be so far ahead of the right time.
    async fn stays_at(&mut self, expected: i64, what: &str) {
        let ahead = self.ahead().await;
        assert!((ahead - expected).abs() < MAX_OFFSET_S, "{what}: timestamps are {ahead} s ahead");
    }

    /// Sets the clocks of all members but one.
    fn set_others(&self, than: usize, seconds: i64) {
        for member in (0..MEMBERS).filter(|member| *member != than) {
            self.clocks[member].set(seconds);
        }
    }

    async fn transfer_leadership(&self, to: usize) {
        let address = &self.placed.cluster.nodes[to].address;
        eventually("the member leads", MAX_WAIT, async || {
            let name = name_of(&command("members", address).await?, address);
            command(&format!("transfer-leader {name}"), address).await
        })
        .await;
    }

    /// How often a member has logged that its clock is not followed.
    fn refusals(&self, member: usize) -> usize {
        let process = self.placed.cluster.nodes[member].process();
        process.log().matches(REFUSAL).count()
    }

    /// Waits until a member has logged that more often than `before`.
    async fn refuses(&self, member: usize, before: usize) {
        eventually("the clock jump is noticed", MAX_WAIT, async || {
            if self.refusals(member) > before { Ok(()) } else { Err("it is not logged".to_owned()) }
        })
        .await;
    }

    async fn stop(self) {
        let longest = self.draws.stop().await;
        assert!(longest < MAX_LATENCY, "a timestamp took {longest:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn timestamps_never_come_twice_or_go_back_while_clocks_step_by_an_hour_and_leaders_change() {
    let _lock = undisturbed().await;
    let mut clocked = Clocked::start().await;
    clocked.stays_at(0, "all clocks are right").await;

    // The leader's clock is the last, so the others agree with it at once.
    let (first, _) = clocked.placed.leader();
    clocked.set_others(first, HOUR);
    clocked.clocks[first].set_ahead(HOUR).await;
    eventually("timestamps follow all clocks", MAX_WAIT, async || {
        let ahead = clocked.ahead().await;
        if ahead > HOUR - MAX_OFFSET_S { Ok(()) } else { Err(format!("they are {ahead} s ahead")) }
    })
    .await;

    clocked.set_others(first, -HOUR);
    clocked.placed.cluster.nodes[first].kill().await;
    clocked.stays_at(HOUR, "the next leader's clock is two hours behind").await;
    let (second, _) = clocked.placed.leader();
    clocked.clocks[second].set_ahead(0).await;
    clocked.stays_at(HOUR, "its clock is set forward").await;

    clocked.placed.bring_back(first, false).await;
    clocked.transfer_leadership(first).await;
    clocked.stays_at(HOUR, "the first leader is back").await;
    clocked.clocks[first].set_ahead(0).await;
    clocked.stays_at(HOUR, "its clock is set back").await;
    clocked.transfer_leadership(second).await;
    clocked.stays_at(HOUR, "it has transferred leadership").await;
    clocked.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_jumps_by_years_is_refused_and_no_later_leader_inherits_its_time() {
    let _lock = undisturbed().await;
    let mut clocked = Clocked::start().await;
    clocked.stays_at(0, "all clocks are right").await;
    let (wild, sane) = clocked.placed.leader();
    clocked.clocks[wild].set_ahead(TEN_YEARS).await;
    clocked.refuses(wild, 0).await;
    clocked.stays_at(0, "the leader's clock has leapt").await;

    clocked.transfer_leadership(sane).await;
    clocked.stays_at(0, "another member leads").await;
    let before = clocked.refusals(wild);
    clocked.transfer_leadership(wild).await;
    clocked.refuses(wild, before).await;
    clocked.stays_at(0, "a member has begun to lead with such a clock").await;

    clocked.placed.cluster.nodes[wild].kill().await;
    clocked.stays_at(0, "that member is killed").await;
    clocked.stop().await;
}
