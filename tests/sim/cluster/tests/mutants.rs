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

/// The runs to try. At least one of them must find the bug.
fn jobs_for(bug: Bug) -> Vec<Job> {
    match bug {
        Bug::ReplicateToFullDisk
        | Bug::SplitOnHotKey
        | Bug::ServeCorruptReplica
        | Bug::DropUncommittedOnRecovery => {
            (1..=SCENARIO_SEEDS).map(|n| Job::of(n * SCENARIO_SEED_INTERVAL)).collect()
        }
        Bug::ResolvePastLocks | Bug::ExportPastLocks | Bug::ResumeWatchWithoutScan => {
            (0..SEEDS).map(Job::observed).collect()
        }
        Bug::SplitKeepsFragmentsWhole
        | Bug::ReadPastRangeLocks
        | Bug::WritePastRangeLocks
        | Bug::SkipRewrittenRange
        | Bug::DropTombstonesBeforeRows
        | Bug::ValidateWithoutRanges
        | Bug::ValidatePastLocks
        | Bug::SkipTimestampCache
        | Bug::MoveCommitWithoutValidation
        | Bug::RepeatOperand
        | Bug::FoldPastUndecided
        | Bug::ReadPastOperands
        | Bug::OmitRangesFromReadSet
        | Bug::CommitAboveValidation
        | Bug::CommitInTwoPhasesWithoutValidation
        | Bug::ValidatePastCommittedLocks
        | Bug::KeepOvertakenStamps => (0..SEEDS).map(Job::serializable).collect(),
        _ => (0..SEEDS).map(Job::of).collect(),
    }
}

/// Runs a job with or without a bug, and returns its violation, if any.
fn violation(job: &Job, bug: Option<Bug>) -> Option<String> {
    const MAX_DETAIL_CHARS: usize = 120;
    let job = Job { bug: bug.map(|bug| format!("{bug:?}")), ..job.clone() };
    let report = job.run(Path::new(env!("CARGO_BIN_EXE_esker-simulator"))).expect("a process");
    report.violation.map(|(invariant, detail)| {
        let line = detail.lines().next().unwrap_or_default();
        format!("{invariant}: {}", line.chars().take(MAX_DETAIL_CHARS).collect::<String>())
    })
}

/// The first seed that fails with the bug and passes without it. `passes` caches the latter.
fn find(bug: Bug, passes: &Mutex<BTreeMap<String, bool>>) -> Option<String> {
    jobs_for(bug).into_iter().find_map(|job| {
        let found = violation(&job, Some(bug))?;
        let run = job.arguments().join(" ");
        let cached = passes.lock().get(&run).copied();
        let passed = cached.unwrap_or_else(|| violation(&job, None).is_none());
        passes.lock().insert(run.clone(), passed);
        passed.then(|| format!("{run}: {found}"))
    })
}

/// Whether the bug is among those that `ESKER_TEST_BUGS` names, if that is set.
fn is_chosen(bug: &Bug) -> bool {
    let Ok(names) = std::env::var("ESKER_TEST_BUGS") else { return true };
    let named = |name| Bug::named(name).unwrap_or_else(|| panic!("no bug is called {name}"));
    names.split(',').any(|name| named(name) == *bug)
}

#[test]
fn every_bug_is_found() {
    let queue = Mutex::new(Bug::IN_CLUSTER.iter().copied().filter(is_chosen));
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
