//! Tests of many seeds: simulated clusters keep their invariants under faults, and a seed replays
//! exactly.
//!
//! `ESKER_TEST_SEED` replays one seed, and `ESKER_TEST_SCALE` multiplies the seeds.

use std::path::PathBuf;

use esker_simulator::journal::Counts;
use esker_simulator::runner::{Job, Runner};

/// The number of seeds in the short test.
const SEEDS: u64 = 10;
/// The minimum count of each event in a hundred seeds. A simulation cannot find bugs in something
/// that never happens in it.
const IN_A_HUNDRED: [(&str, u64); 39] = [
    ("crashes", 200),
    ("power lost between two steps", 40),
    ("blackouts", 40),
    ("disks failed", 80),
    ("disks lost", 25),
    ("splits", 200),
    ("transfers", 40),
    ("learners added", 50),
    ("voters added", 5),
    ("replicas exchanged", 4),
    ("replicas moved", 5),
    ("peers removed", 10),
    ("witnesses added", 10),
    ("snapshots sent", 100),
    ("one-way partitions", 30),
    ("processes suspended", 50),
    ("disks full", 35),
    ("writes refused by full disks", 50),
    ("regions compared", 50),
    ("regions split by load", 3),
    ("stores with an injected fault", 15),
    ("replicas altered", 10),
    ("majorities recovered", 5),
    ("placement leaders tested", 15),
    ("commits: two phases", 250),
    ("commits: async", 250),
    ("commits: one phase or two", 250),
    ("commits: pessimistic", 500),
    ("transactions failed: Conflict", 150),
    ("transactions unknown: dropped", 100),
    ("snapshots read at followers", 200),
    ("snapshots read stale", 200),
    ("safe points set", 50),
    ("reads failed: TxnRefused", 15),
    ("regions among transactions", 70),
    ("stores rejoined", 8),
    ("WALs shortened", 5),
    ("abandoned secondaries checked", 5),
    ("future safe points refused", 5),
];

/// The number of seeds in the short test with observers, and the events that must occur in them. In
/// seed 4, a watched leader has no lease after a failed transfer.
const OBSERVED_SEEDS: u64 = 5;
const OBSERVED: [&str; 7] = [
    "backups restored",
    "backups: incremental",
    "restores between two backups",
    "restores under faults",
    "resolved timestamps checked",
    "raw changes watched",
    "gaps announced",
];

/// The number of seeds in the short test of serializable transactions, and the events that must occur
/// in them.
const SERIALIZABLE_SEEDS: u64 = 5;
const SERIALIZABLE: [&str; 18] = [
    "committed: protected gets",
    "committed: protected scans",
    "committed: unprotected reads",
    "committed: key locks",
    "committed: range locks",
    "committed: range deletions",
    "committed: operands",
    "committed: versionstamps",
    "committed: expiring puts",
    "programs failed: Conflict",
    "programs settled: committed",
    "programs settled: failed",
    "runs repeated",
    "snapshot counts",
    "snapshot function calls",
    "safe points set",
    "resolved timestamps checked",
    "backups restored",
];

fn program() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_esker-simulator"))
}

#[test]
fn clusters_under_mixed_faults_keep_their_invariants() {
    run_seeds(SEEDS);
}

#[test]
#[ignore = "long"]
fn a_hundred_clusters_keep_their_invariants_and_meet_every_fault() {
    run_seeds(100);
}

#[test]
#[ignore = "long"]
fn two_thousand_clusters_keep_their_invariants() {
    run_seeds(2_000);
}

#[test]
fn observers_have_what_the_cluster_has() {
    run_observed(OBSERVED_SEEDS);
}

#[test]
#[ignore = "long"]
fn observers_of_two_thousand_clusters_have_what_these_have() {
    run_observed(2_000);
}

#[test]
fn transactions_with_every_operation_are_strictly_serializable() {
    run_serializable(SERIALIZABLE_SEEDS);
}

#[test]
#[ignore = "long"]
fn the_transactions_of_three_hundred_clusters_are_strictly_serializable() {
    run_serializable(300);
}

fn run_serializable(count: u64) {
    let (seeds, counts) = run(count, Job::serializable);
    for what in SERIALIZABLE.iter().filter(|_| seeds >= SERIALIZABLE_SEEDS) {
        assert!(counts.contains_key(*what), "no {what} in {seeds} seeds");
    }
    // The checker passes over the keys of such a transaction.
    let unknowable = counts.get("programs settled: unknowable").copied().unwrap_or(0);
    assert!(unknowable <= seeds.div_ceil(10), "{unknowable} unknown outcomes in {seeds} seeds");
}

fn run_seeds(count: u64) {
    let (seeds, counts) = run(count, Job::of);
    for (what, least) in IN_A_HUNDRED.iter().filter(|_| seeds >= 100) {
        let count = counts.get(*what).copied().unwrap_or(0);
        assert!(count * 100 >= least * seeds, "{count} {what} in {seeds} seeds");
    }
}

fn run_observed(count: u64) {
    let (seeds, counts) = run(count, Job::observed);
    for what in OBSERVED.iter().filter(|_| seeds >= OBSERVED_SEEDS) {
        assert!(counts.contains_key(*what), "no {what} in {seeds} seeds");
    }
}

/// Runs the seeds, and returns their number and their event counts.
fn run(count: u64, job: fn(u64) -> Job) -> (u64, Counts) {
    let jobs: Vec<Job> = esker_testing::seeds(count).map(job).collect();
    let seeds = jobs.len() as u64;
    match Runner::new(program()).run(&jobs, |_| {}) {
        Ok(summary) => {
            println!("{summary:?}");
            // Clients that complete no operations could not detect a violation.
            // A program is several operations, and counts as one.
            let least = if jobs[0].serializable { 200 } else { 500 };
            assert!(summary.operations > seeds * least, "hardly anything was done: {summary:?}");
            (seeds, summary.counts)
        }
        Err(broken) => {
            let (job, report) = *broken;
            let (invariant, what) = report.violation.expect("an invariant was violated");
            panic!(
                "seed {} violated an invariant: {invariant}\n{what}\nreplay and shrink it: cargo run -p \
                 esker-simulator -- --from {} --seeds 1{}",
                job.seed,
                job.seed,
                job.arguments()[2..].iter().map(|flag| format!(" {flag}")).collect::<String>()
            );
        }
    }
}

#[test]
fn a_seed_replays_word_for_word() {
    // Seed 12 is a scenario.
    replay([Job::of(3), Job::of(12), Job::serializable(1)]);
}

#[test]
#[ignore = "long"]
fn more_seeds_replay_word_for_word() {
    replay([Job::of(4), Job::of(16), Job::serializable(3)]);
}

fn replay(jobs: [Job; 3]) {
    for job in jobs {
        let run = || job.run(&program()).expect("a process");
        assert_eq!(run(), run(), "{job:?}");
    }
}
