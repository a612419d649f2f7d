//! The outcome of a scenario: its figures, and their comparison with its goals.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use crate::event_queue::Millis;

/// How evenly a quantity is spread over the stores, as ratios to the mean.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Spread {
    /// The ratio of the store that has the most.
    pub most: f64,
    /// The ratio of the store that has the least.
    pub least: f64,
}

impl Spread {
    pub fn of(shares: impl Iterator<Item = f64> + Clone) -> Spread {
        let mean = shares.clone().sum::<f64>() / shares.clone().count().max(1) as f64;
        if mean == 0.0 {
            return Spread { most: 1.0, least: 1.0 };
        }
        let most = shares.clone().fold(f64::MIN, f64::max) / mean;
        Spread { most, least: shares.fold(f64::MAX, f64::min) / mean }
    }

    /// Like [`Spread::of`], when other stores should hold nothing but still hold `misplaced` in
    /// total. All of that amount counts as excess.
    pub fn with_misplaced(shares: impl Iterator<Item = f64> + Clone, misplaced: f64) -> Spread {
        let spread = Spread::of(shares.clone());
        if misplaced == 0.0 {
            return spread;
        }
        let mean = (shares.clone().sum::<f64>() + misplaced) / shares.count().max(1) as f64;
        Spread { most: spread.most.max(1.0 + misplaced / mean), ..spread }
    }

    /// The largest deviation of any store from the mean.
    fn distance(&self) -> f64 {
        self.excess().max(1.0 - self.least)
    }

    /// How far the store with the most is above the mean.
    fn excess(&self) -> f64 {
        self.most - 1.0
    }
}

/// The cluster at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Sample {
    pub second: u64,
    pub leaders: Spread,
    /// The spread of the disks' fill levels.
    pub data: Spread,
    /// The spread of the number of replicas, including empty ones.
    pub replicas: Spread,
    /// The spread of requests.
    pub load: Spread,
    /// The spread of the scattered table's replicas. It is perfectly even in a scenario without a
    /// table.
    pub table: Spread,
    /// Operators that have ended so far.
    pub operators: u64,
}

/// The counters of a running scenario.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub samples: Vec<Sample>,
    /// The number of finished operators of each kind.
    pub operators: BTreeMap<String, u64>,
    /// The time up to which finished operators have been counted.
    pub counted: Millis,
    /// The time of the scenario's latest step.
    pub disturbed: Millis,
    /// The bytes of all snapshots, and the fewest bytes that the latest step made necessary.
    pub copied: u64,
    pub least_copied: u64,
    /// Heartbeats that placement rejected as impossible. Every simulated heartbeat is valid, so
    /// each is a bug.
    pub rejected_reports: u64,
    pub heartbeats: u64,
    pub heartbeats_took: Duration,
    /// The duration and the virtual time of each scheduling round.
    pub rounds: Vec<(Duration, Millis)>,
}

/// How evenly one quantity was spread, and how soon.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Balance {
    /// The worst spread in the final part of the scenario, by which the cluster should have
    /// converged.
    #[serde(rename = "at_rest")]
    pub converged: Spread,
    /// Seconds from the last disturbance until the spread was within its tolerance and stayed
    /// there. `None` if it was outside the tolerance at any time in the final part.
    pub after_seconds: Option<u64>,
}

/// The figures of a scenario.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Outcome {
    pub scenario: &'static str,
    pub stores: usize,
    pub regions: usize,
    pub minutes: u64,
    pub leaders: Balance,
    pub data: Balance,
    pub replicas: Balance,
    pub load: Balance,
    pub table: Balance,
    pub operators: BTreeMap<String, u64>,
    #[serde(rename = "operators_a_minute_at_rest")]
    pub converged_operators_per_minute: f64,
    pub copied_bytes: u64,
    pub least_copied_bytes: u64,
    /// Regions that lack a leader or a replica at the end.
    #[serde(rename = "wounded")]
    pub unhealthy: usize,
    /// The regions that evicted stores still lead at the end.
    #[serde(rename = "stray_leaders")]
    pub evicted_store_leaders: u64,
    /// The stores that placement has flagged as slow at the end.
    pub slow_stores: usize,
    #[serde(rename = "disbelieved")]
    pub rejected_reports: u64,
    pub heartbeats: u64,
    #[serde(flatten)]
    pub effort: Effort,
    pub samples: Vec<Sample>,
}

/// Placement's processor time, which differs from one run to the next.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Effort {
    pub microseconds_for_each_heartbeat: f64,
    pub longest_round_ms: f64,
    /// The second of the scenario in which the longest round ran.
    pub longest_round_at: u64,
    /// The 99th percentile of the rounds' durations. Other work on the machine may delay a few
    /// rounds.
    pub round_p99_ms: f64,
    /// Placement's total processor time, as a share of the scenario's virtual duration.
    pub percent_of_a_core: f64,
}

impl PartialEq for Effort {
    /// Two runs of one seed are equal however long they took.
    fn eq(&self, _: &Effort) -> bool {
        true
    }
}

/// The tolerated deviation from the mean: for leaders and data, for the number of replicas, and for
/// the load of the busiest store.
pub const EVEN: f64 = 0.05;
pub const EVEN_REPLICAS: f64 = 0.1;
pub const EVEN_LOAD: f64 = 0.15;
/// The cluster should have converged in the last 1/N of the time after the last disturbance.
const CONVERGED_ONE_IN: u64 = 4;
/// The bytes copied may exceed the necessary minimum by this factor.
const MAX_COPY_FACTOR: f64 = 1.25;

impl Record {
    pub fn outcome(mut self, scenario: &'static str, minutes: u64) -> Outcome {
        self.rounds.sort_unstable();
        let round =
            |longer: usize| self.rounds.iter().rev().nth(longer).copied().unwrap_or_default();
        let ((longest, at), (p99, _)) = (round(0), round(self.rounds.len() / 100));
        let samples = &self.samples;
        let (begin, end) = (self.disturbed / 1_000, minutes * 60);
        let converged_from = end - (end - begin) / CONVERGED_ONE_IN;
        let converged = samples.iter().filter(|sample| sample.second >= converged_from);
        let balance = |of: fn(&Sample) -> Spread, off: fn(&Spread) -> f64, even: f64| {
            let is_uneven = |sample: &&Sample| off(&of(sample)) > even;
            let since = samples.iter().filter(|sample| sample.second >= begin);
            let last_uneven = since.clone().rev().find(is_uneven).map(|sample| sample.second);
            let was_in_time = last_uneven.is_none_or(|last| last < converged_from);
            let mut even_again = since.map(|sample| sample.second);
            let even_again =
                even_again.find(|second| last_uneven.is_none_or(|last| *second > last));
            let spreads = converged.clone().map(of);
            Balance {
                converged: Spread {
                    most: spreads.clone().map(|spread| spread.most).fold(1.0, f64::max),
                    least: spreads.map(|spread| spread.least).fold(1.0, f64::min),
                },
                after_seconds: even_again.filter(|_| was_in_time).map(|second| second - begin),
            }
        };
        let counts = converged.clone().map(|sample| sample.operators);
        let ended = counts.clone().max().unwrap_or(0) - counts.min().unwrap_or(0);
        let took =
            self.heartbeats_took + self.rounds.iter().map(|(took, _)| took).sum::<Duration>();
        Outcome {
            scenario,
            stores: 0,
            regions: 0,
            minutes,
            leaders: balance(|sample| sample.leaders, Spread::distance, EVEN),
            data: balance(|sample| sample.data, Spread::distance, EVEN),
            replicas: balance(|sample| sample.replicas, Spread::distance, EVEN_REPLICAS),
            load: balance(|sample| sample.load, Spread::excess, EVEN_LOAD),
            table: balance(|sample| sample.table, Spread::distance, EVEN_REPLICAS),
            converged_operators_per_minute: ended as f64 * 60.0
                / (end - converged_from).max(1) as f64,
            operators: self.operators,
            copied_bytes: self.copied,
            least_copied_bytes: self.least_copied,
            unhealthy: 0,
            evicted_store_leaders: 0,
            slow_stores: 0,
            rejected_reports: self.rejected_reports,
            heartbeats: self.heartbeats,
            effort: Effort {
                microseconds_for_each_heartbeat: self.heartbeats_took.as_secs_f64() * 1e6
                    / self.heartbeats.max(1) as f64,
                longest_round_ms: longest.as_secs_f64() * 1e3,
                longest_round_at: at / 1_000,
                round_p99_ms: p99.as_secs_f64() * 1e3,
                percent_of_a_core: took.as_secs_f64() * 100.0 / end.max(1) as f64,
            },
            samples: self.samples,
        }
    }
}

/// A condition that must hold at the end of a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Every store leads its share of the regions.
    Leaders,
    /// Every disk is as full as the others.
    Data,
    /// Every store has its share of the replicas, including empty ones.
    Replicas,
    /// No store has many more requests than the others.
    Load,
    /// Every store has its share of the scattered table's replicas.
    Table,
    /// Less than one operator a minute.
    Convergence,
    /// Little more data was copied than necessary.
    Copies,
}

impl Outcome {
    /// Describes each missed goal, and each fault that no scenario may end with.
    pub fn failures(&self, goals: &[Goal]) -> Vec<String> {
        let uneven = |what: &str, balance: &Balance| {
            let Spread { most, least } = balance.converged;
            let is_even = balance.after_seconds.is_some();
            (!is_even)
                .then(|| format!("{what}: {most:.2} and {least:.2} of the mean after convergence"))
        };
        let kept = |goal: &Goal| match goal {
            Goal::Leaders => uneven("leaders", &self.leaders),
            Goal::Data => uneven("data", &self.data),
            Goal::Replicas => uneven("replicas", &self.replicas),
            Goal::Load => uneven("requests", &self.load),
            Goal::Table => uneven("the table", &self.table),
            Goal::Convergence => (self.converged_operators_per_minute >= 1.0).then(|| {
                format!(
                    "{:.1} operators a minute after convergence",
                    self.converged_operators_per_minute
                )
            }),
            Goal::Copies => {
                let most = self.least_copied_bytes as f64 * MAX_COPY_FACTOR;
                (self.copied_bytes as f64 > most).then(|| {
                    format!(
                        "{} bytes were copied, not {}",
                        self.copied_bytes, self.least_copied_bytes
                    )
                })
            }
        };
        let mut failures: Vec<_> = goals.iter().filter_map(kept).collect();
        if self.unhealthy > 0 {
            failures.push(format!("{} regions lack a leader or a replica", self.unhealthy));
        }
        if self.evicted_store_leaders > 0 {
            failures
                .push(format!("evicted stores still lead {} regions", self.evicted_store_leaders));
        }
        if self.rejected_reports > 0 {
            failures
                .push(format!("placement did not believe {} true reports", self.rejected_reports));
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_counts_from_when_the_cluster_was_even_and_stayed_so() {
        let sample = |minute: u64, most: f64| {
            let spread = Spread { most, least: 1.0 };
            Sample {
                second: minute * 60,
                leaders: spread,
                data: Spread { most: 1.0, least: 1.0 },
                replicas: Spread { most: 1.0, least: 1.0 },
                load: spread,
                table: spread,
                operators: minute,
            }
        };
        // The cluster is disturbed after two minutes. It is balanced briefly, and for good from the
        // sixth minute on.
        let most = [1.0, 1.0, 1.3, 1.04, 1.2, 1.1, 1.02, 1.01, 1.0, 1.0];
        let samples = (0..).zip(most).map(|(minute, most)| sample(minute, most)).collect();
        let record = Record { samples, disturbed: 120_000, ..Record::default() };
        let outcome = record.outcome("a test", 10);
        assert_eq!(outcome.leaders.after_seconds, Some(240));
        assert_eq!(outcome.load.after_seconds, Some(180));
        assert_eq!(outcome.data.after_seconds, Some(0));
        assert_eq!(outcome.leaders.converged, Spread { most: 1.0, least: 1.0 });
        assert_eq!(outcome.converged_operators_per_minute, 0.5);
        assert!(outcome.failures(&[Goal::Leaders, Goal::Data, Goal::Convergence]).is_empty());
        // Balance that is reached only in the last sample is too late.
        let most = [1.0, 1.0, 1.3, 1.3, 1.3, 1.3, 1.3, 1.3, 1.3, 1.0];
        let samples = (0..).zip(most).map(|(minute, most)| sample(minute, most)).collect();
        let outcome = Record { samples, ..Record::default() }.outcome("a test", 10);
        assert_eq!(outcome.leaders.after_seconds, None);
        assert_eq!(outcome.failures(&[Goal::Leaders, Goal::Load]).len(), 2);
    }

    #[test]
    fn shares_are_compared_with_their_mean() {
        let spread = Spread::of([2.0, 3.0, 4.0].into_iter());
        assert_eq!((spread.most, spread.least), (4.0 / 3.0, 2.0 / 3.0));
        assert_eq!(Spread::of([0.0, 0.0].into_iter()), Spread { most: 1.0, least: 1.0 });
        // Each of the two stores should have four, and a third store has two that it should not
        // have.
        assert_eq!(Spread::with_misplaced([3.0, 3.0].into_iter(), 2.0).most, 1.5);
    }
}
