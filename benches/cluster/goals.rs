//! The performance goals, and how the results compare with them.
//!
//! A ratio is taken within each round, because a machine's speed changes from minute to minute. The
//! median of those ratios is judged.

use serde::Serialize;

use self::Bound::{AtLeast, AtMost};
use crate::cases::System::{Baseline, Ceiling, Embedded, EmbeddedBaseline, Esker, Etcd};
use crate::cases::{Case, Load, System};
use crate::results::{
    self, Metric, P50_US, P99_US, PAGE_FAULTS, RATE, Results, SWITCHES, SYSTEM_CALLS, number,
};
use crate::systems::Sample;

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

/// A figure of one case, or its ratio to another figure.
pub struct Goal {
    what: &'static str,
    bound: Bound,
    figure: (Case, Metric),
    divisor: Option<(Case, Metric)>,
}

pub fn all() -> Vec<Goal> {
    let of = |load: Load, system: System, metric: Metric| (Case { load, system }, metric);
    let goal = |what, bound, figure, divisor| Goal { what, bound, figure, divisor };
    let faster = |what, load, [system, other]: [System; 2], times| {
        goal(what, AtLeast(times), of(load, system, RATE), Some(of(load, other, RATE)))
    };
    let than_baseline = |load, times| faster("rate : baseline", load, [Esker, Baseline], times);
    let (updates, lone, thirty) =
        (Load::updates(64), Load::updates(1), Load::updates_of_regions(30));
    let than_one_region = |regions, share| {
        let spread = of(Load::updates_of_regions(regions), Esker, RATE);
        goal("rate : one region", AtLeast(share), spread, Some(of(updates, Esker, RATE)))
    };
    let per_core: Metric = |sample| Some(1e6 / sample.costs.processor_us?);
    let reads_p99: Metric = |sample| Some(sample.report.reads_p99_us? as f64 / 1e3);
    vec![
        than_baseline(updates, 1.7),
        faster("rate : etcd", updates, [Esker, Etcd], 5.0),
        faster("rate : ceiling", updates, [Esker, Ceiling], 0.8),
        goal(
            "p99 : p50",
            AtMost(4.0),
            of(updates, Esker, P99_US),
            Some(of(updates, Esker, P50_US)),
        ),
        than_baseline(Load::updates(256), 1.4),
        than_baseline(thirty, 2.2),
        than_one_region(30, 0.85),
        than_one_region(300, 0.75),
        than_one_region(10_000, 0.5),
        goal(
            "p50 : baseline",
            AtMost(0.7),
            of(lone, Esker, P50_US),
            Some(of(lone, Baseline, P50_US)),
        ),
        goal("context switches", AtMost(1.5), of(thirty, Esker, SWITCHES), None),
        goal("system calls", AtMost(2.5), of(thirty, Esker, SYSTEM_CALLS), None),
        goal("page faults", AtMost(0.5), of(thirty, Esker, PAGE_FAULTS), None),
        faster("embedded, rate : baseline", updates, [Embedded, EmbeddedBaseline], 1.5),
        goal(
            "embedded, rate per core",
            AtLeast(8e4),
            of(Load::SMALL_UPDATES, Embedded, per_core),
            None,
        ),
        than_baseline(Load::READS, 1.4),
        goal("p99 of reads, ms", AtMost(2.0), of(Load::YCSB_A, Esker, reads_p99), None),
        than_baseline(Load::TRANSFERS, 1.6),
    ]
}

impl Goal {
    pub fn needs(&self, case: Case) -> bool {
        let reads = |goal: &Goal| {
            goal.figure.0 == case || goal.divisor.is_some_and(|(divisor, _)| divisor == case)
        };
        reads(self) || reads(&self.of_ceiling())
    }

    /// The same goal with the ceiling in Esker's place.
    fn of_ceiling(&self) -> Goal {
        let replace = |(case, metric): (Case, Metric)| {
            let system = if case.system == Esker { Ceiling } else { case.system };
            (Case { system, ..case }, metric)
        };
        Goal { figure: replace(self.figure), divisor: self.divisor.map(replace), ..*self }
    }

    pub fn judge(&self, results: &Results) -> Verdict {
        let (case, rounds) = (self.figure.0, self.rounds(results));
        let ceiling = results::median(self.of_ceiling().rounds(results));
        let ceiling = ceiling.filter(|_| case.system == Esker);
        Verdict { ceiling, ..Verdict::new(case.load.to_string(), self.what, self.bound, rounds) }
    }

    fn rounds(&self, results: &Results) -> Vec<f64> {
        let (case, metric) = self.figure;
        let value = |(round, sample): (usize, &Sample)| match self.divisor {
            Some((other, divisor)) => {
                Some(metric(sample)? / divisor(results.samples(other).get(round)?)?)
            }
            None => metric(sample),
        };
        results.samples(case).iter().enumerate().filter_map(value).collect()
    }
}

/// A goal with what was measured for it.
#[derive(Debug, Serialize)]
pub struct Verdict {
    load: String,
    what: &'static str,
    goal: Bound,
    rounds: Vec<f64>,
    measured: Option<f64>,
    met: Option<bool>,
    /// What the ceiling measures in Esker's place.
    ceiling: Option<f64>,
}

impl Verdict {
    pub fn new(load: String, what: &'static str, goal: Bound, rounds: Vec<f64>) -> Verdict {
        let measured = results::median(rounds.iter().copied());
        let met = measured.map(|value| match goal {
            AtLeast(least) => value >= least,
            AtMost(most) => value <= most,
        });
        Verdict { load, what, goal, rounds, measured, met, ceiling: None }
    }

    fn row(&self) -> Vec<String> {
        let (sign, bound) = match self.goal {
            AtLeast(least) => ('≥', least),
            AtMost(most) => ('≤', most),
        };
        let show = |value: Option<f64>| number(value, if bound < 100.0 { 2 } else { 0 });
        let extreme = |pick: fn(f64, f64) -> f64| show(self.rounds.iter().copied().reduce(pick));
        let range = match self.rounds.len() {
            0 | 1 => String::new(),
            _ => format!("{} to {}", extreme(f64::min), extreme(f64::max)),
        };
        let result = match self.met {
            Some(true) => "met",
            Some(false) => "missed",
            None => "not measured",
        };
        let goal = format!("{sign} {}", show(Some(bound)));
        let (measured, ceiling) = (show(self.measured), show(self.ceiling));
        vec![self.load.clone(), self.what.into(), goal, measured, range, ceiling, result.into()]
    }
}

pub fn table(verdicts: &[Verdict]) -> String {
    let rows: Vec<_> = verdicts.iter().map(Verdict::row).collect();
    results::table(&["load", "figure", "goal", "measured", "rounds", "ceiling", "result"], 2, &rows)
}
