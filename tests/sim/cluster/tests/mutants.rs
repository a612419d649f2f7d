//! The simulator's own test: each deliberate bug is planted in turn, and a seed must find it.
//!
//! `make test-mutants` runs it. `esker-simulator --bug NAME --seeds 50`, built with the feature
//! `mutants`, searches for one bug.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;

use esker_mutants::Bug;
use esker_simulator::plan::SCENARIO_SEED_INTERVAL;
use esker_simulator::runner::Job;
use parking_lot::Mutex;

/// At least twice as many seeds as the hardest bug took.
const SEEDS: u64 = 50;
/// Seeds in which one fault happens at a time. Half of them have each of the two kinds of scenario.
const SCENARIO_SEEDS: u64 = 6;

/// The seeds to try. At least one of them must find the bug.
fn seeds_for(bug: Bug) -> Vec<u64> {
    match bug {
        Bug::ReplicateToFullDisk
        | Bug::SplitOnHotKey
        | Bug::ServeCorruptReplica
        | Bug::DropUncommittedOnRecovery => {
            (1..=SCENARIO_SEEDS).map(|n| n * SCENARIO_SEED_INTERVAL).collect()
        }
        _ => (0..SEEDS).collect(),
    }
}

/// Whether only observers can see the bug.
fn needs_observers(bug: Bug) -> bool {
    matches!(bug, Bug::ResolvePastLocks | Bug::ExportPastLocks | Bug::ResumeWatchWithoutScan)
}

/// Runs a seed with or without a bug, and returns its violation, if any.
fn violation((seed, observers): (u64, bool), bug: Option<Bug>) -> Option<String> {
    const MAX_DETAIL_CHARS: usize = 120;
    let job = Job { observers, bug: bug.map(|bug| format!("{bug:?}")), ..Job::of(seed) };
    let report = job.run(Path::new(env!("CARGO_BIN_EXE_esker-simulator"))).expect("a process");
    report.violation.map(|(invariant, detail)| {
        let line = detail.lines().next().unwrap_or_default();
        format!("{invariant}: {}", line.chars().take(MAX_DETAIL_CHARS).collect::<String>())
    })
}

/// The first seed that fails with the bug and passes without it. `passes` caches the latter.
fn find(bug: Bug, passes: &Mutex<BTreeMap<(u64, bool), bool>>) -> Option<String> {
    seeds_for(bug).into_iter().find_map(|seed| {
        let run = (seed, needs_observers(bug));
        let found = violation(run, Some(bug))?;
        let cached = passes.lock().get(&run).copied();
        let passed = cached.unwrap_or_else(|| violation(run, None).is_none());
        passes.lock().insert(run, passed);
        passed.then(|| format!("seed {seed}: {found}"))
    })
}

#[test]
fn every_bug_is_found() {
    let queue = Mutex::new(Bug::IN_CLUSTER.iter().copied());
    let (passes, missed) = (Mutex::default(), Mutex::new(Vec::new()));
    let next = || queue.lock().next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(bug) = next() {
                    match find(bug, &passes) {
                        Some(how) => println!("{bug:?}: {how}"),
                        None => missed.lock().push(bug),
                    }
                }
            });
        }
    });
    let missed = missed.into_inner();
    assert!(missed.is_empty(), "no seed finds {missed:?}");
}
