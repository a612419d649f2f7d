//! Mutation tests: each deliberate bug of the core is planted in turn. Simulated groups must find
//! it, or the table names the trace or handwritten test that does.

use esker_mutants::{Bug, plant};

use esker_raft::{
    Config, Configuration, Entry, HardState, LogIndex, Message, MessageBody, Payload, PeerId,
    Stamp, Term, Time,
};
use esker_raft_simulator as simulator;
use simulator::driver::{Disk, EntryLog, GROUP, Machine, Node, Settings};
use simulator::{Run, SeedRunner, Theme, Violation, shrink};

/// As many steps as the simulator's program takes by default.
const STEPS: u64 = 10_000;

/// The method that detects a bug.
enum Found {
    /// At most this many seeds of this theme, from 0 on.
    By(Theme, u64),
    /// Handwritten messages that Esker's own leader would never send. The function returns whether
    /// a property was violated.
    Hand(fn() -> bool),
    /// A trace whose output then differs from its recording.
    Trace(&'static str),
}

use Found::{By, Hand, Trace};

/// For each bug, the method that detects it and the violations that may be reported first. Each
/// number of seeds is at least twice the number that was needed.
fn table(bug: Bug) -> (Found, &'static [&'static str]) {
    match bug {
        Bug::VoteTwiceInTerm => (By(Theme::Elections, 4), &["OneVotePerTerm"]),
        Bug::ForgetVoteOnRestart => (By(Theme::Elections, 20), &["OneVotePerTerm"]),
        Bug::SendVoteBeforeSync => (By(Theme::Elections, 4), &["VotesAreDurable"]),
        Bug::CampaignBeforeSync => (By(Theme::Elections, 4), &["VotesAreDurable"]),
        Bug::VoteForStaleLog => (By(Theme::Elections, 20), &["LeaderIsComplete"]),
        Bug::SplitVoteOnCrossedPreVotes => (Trace("crossed_pre_votes"), &[]),
        Bug::CommitOlderTermByCount => (By(Theme::Elections, 20), &["CommitsOwnTermOnly"]),
        Bug::SkipLogMatchCheck => (By(Theme::Partitions, 20), &["LogsMatch", "NoPanic"]),
        Bug::TruncateOnEveryAppend => {
            (By(Theme::Network, 20), &["CommittedIsOnMajorities", "MessagesAreAccepted"])
        }
        // Our leader finds the exact point at which a follower's log departs from its own before
        // the follower accepts any entry. The first entry after that point truncates the rest of
        // the follower's log, so the whole log is then verified. The check guards against leaders
        // that search in another way, so the test plays such a leader.
        Bug::CommitUnverifiedEntries => (Hand(a_follower_commits_what_was_not_verified), &[]),
        Bug::CommitPastMatchIndex => (By(Theme::Partitions, 40), &["OneEntryCommitted"]),
        Bug::AcknowledgeBeforeSync => (By(Theme::Calm, 4), &["AcknowledgedIsDurable"]),
        Bug::CountUnsyncedLeaderLog => (By(Theme::Disks, 4), &["CommittedIsOnMajorities"]),
        Bug::KeepPersistedAfterTruncate => {
            (By(Theme::Disks, 40), &["AcknowledgedIsDurable", "AppliedIsDurable"])
        }
        Bug::ApplyBeforeSync => (By(Theme::Disks, 4), &["AppliedIsDurable"]),
        Bug::AcceptStaleTermResponse => (By(Theme::Elections, 20), &["ElectedByMajorities"]),
        Bug::AcknowledgeSnapshotBeforeInstall => {
            (By(Theme::Snapshots, 10), &["AcknowledgedIsDurable"])
        }
        Bug::IgnoreOutgoingVoters => {
            (By(Theme::Members, 20), &["CommittedIsOnMajorities", "ElectedByMajorities"])
        }
        Bug::SkipJointConsensus => (By(Theme::Members, 10), &["ConfigurationsOverlap"]),
        Bug::OverlapConfChanges => (By(Theme::Members, 10), &["OneChangeAtATime"]),
        Bug::IgnoreConfChangeInTail => (By(Theme::Members, 20), &["OneChangeAtATime"]),
        Bug::CampaignBeforeConfChangeApplied => {
            (By(Theme::Members, 20), &["CandidatesKnowMembers"])
        }
        Bug::ReadIndexWithoutQuorum => (By(Theme::Partitions, 40), &["ReadsAreFresh"]),
        Bug::ReadIndexBeforeTermCommit => (By(Theme::Elections, 40), &["ReadsAreFresh"]),
        Bug::ReadIndexJoinsSentRound => (By(Theme::Partitions, 40), &["ReadsAreFresh"]),
        Bug::IgnoreClockDrift => (By(Theme::Leases, 60), &["LeaseExcludesOthers"]),
        Bug::LeaseFromResponseTime => (By(Theme::Leases, 200), &["LeaseExcludesOthers"]),
        Bug::KeepLeaseAfterTransfer => (By(Theme::Transfers, 200), &["LeaseExcludesOthers"]),
        Bug::LearnCommitFromLaterTerm => (Trace("commit_of_a_later_term"), &[]),
        Bug::KeepLeaseDuringConfChange => (Trace("lone_voter_restarts"), &[]),
        Bug::RespondBeforeFirstSync => (Trace("first_reply_waits_for_sync"), &[]),
        Bug::ForgetLeaseOnRestart => (By(Theme::Leases, 20), &["LeaseExcludesOthers"]),
        Bug::AssumeSoleVoterBeforeApply => (Trace("lone_voter_that_has_not_applied"), &[]),
        Bug::RenewLeaseOnUnstampedAck => (Trace("snapshot_acknowledged_late"), &[]),
        Bug::QuiesceWithoutSupport => {
            (By(Theme::Quiescence, 2_000), &["LeaseExcludesOthers", "ReadsAreFresh"])
        }
        Bug::KeepSupportAfterWake => {
            (By(Theme::Quiescence, 2_000), &["LeaseExcludesOthers", "ReadsAreFresh"])
        }
        Bug::EndSupportOnOldMessage => {
            (By(Theme::Quiescence, 2_000), &["LeaseExcludesOthers", "ReadsAreFresh"])
        }
        Bug::KeepSupportEpochAfterSilence => (Trace("quiesce"), &[]),
        Bug::ReuseSupportEpochAfterRestart => {
            (By(Theme::Quiescence, 2_000), &["LeaseExcludesOthers", "ReadsAreFresh"])
        }
        Bug::RenewLeaseAcrossSupportEpochs => {
            (By(Theme::Quiescence, 2_000), &["LeaseExcludesOthers", "ReadsAreFresh"])
        }
        Bug::VoteInLease => (By(Theme::Leases, 10), &["LeaseExcludesOthers"]),
        _ => panic!("{bug:?} is not in the core"),
    }
}

/// Whether a trace differs from its record.
fn differs_from_recording(name: &str) -> bool {
    let path =
        format!("{}/../../../components/raft/tests/traces/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let recorded = std::fs::read_to_string(path).expect("the trace is there");
    let mut trace = simulator::Trace::default();
    let output = simulator::catching(|| Ok(goldenscript::generate(&mut trace, &recorded)));
    !matches!(output, Ok(Ok(output)) if output == recorded)
}

/// A follower has entries 2, 3 and 4 from the leader of term 2. The leader of term 3 shares entries
/// 2 and 3, has a different entry 4, and announces commit index 4 in an append that ends at 3.
/// Returns whether the follower wrongly commits its own entry 4.
fn a_follower_commits_what_was_not_verified() -> bool {
    let start = (LogIndex(1), Term(1));
    let configuration = Configuration::of_voters([1, 2, 3].map(PeerId));
    let (index, term) = start;
    let machine = Machine { index, term, digest: 0, has_data: true, configuration };
    let hard_state = HardState { term, vote: None, commit: index };
    let disk = Disk { hard_state, log: EntryLog::after(start), machine, ..Disk::default() };
    let settings = Settings {
        config: Config::default(),
        priority: 0,
        seed: 1,
        lazy_sync: false,
        quiesce: false,
    };
    let mut follower = Node::create(PeerId(1), settings, disk, Time(1));
    let mut append =
        |from, term, prev_index: u64, prev_term, indexes: std::ops::RangeInclusive<u64>, commit| {
            let entry =
                |index| Entry { term: Term(2), index: LogIndex(index), payload: Payload::Noop };
            let body = MessageBody::Append {
                prev_index: LogIndex(prev_index),
                prev_term: Term(prev_term),
                entries: indexes.map(entry).collect(),
                commit: LogIndex(commit),
                stamp: Stamp::default(),
            };
            let (from, to, term) = (PeerId(from), PeerId(1), Term(term));
            let taken = follower.step(Time(1), Message { group: GROUP, from, to, term, body });
            taken.expect("a leader's message is taken");
            follower.group().commit_index()
        };
    append(2, 2, 1, 1, 2..=4, 1);
    append(3, 3, 2, 2, 3..=3, 4) == LogIndex(4)
}

/// Runs a theme's first seeds on all cores, with a bug or with none.
fn seek(theme: Theme, seeds: u64, bug: Option<Bug>) -> Option<(Run, Violation)> {
    let threads = SeedRunner::cores();
    let runner = SeedRunner { from: 0, seeds, steps: STEPS, theme: Some(theme), threads };
    runner.run(|| plant(bug), |_| {}).err()
}

#[test]
fn every_bug_is_found() {
    let mut missed = Vec::new();
    let mut most = std::collections::BTreeMap::new();
    for &bug in Bug::IN_RAFT {
        let (theme, seeds, expected) = match table(bug) {
            (By(theme, seeds), expected) => (theme, seeds, expected),
            (found, _) => {
                let breaks = || match found {
                    Hand(breaks) => breaks(),
                    Trace(name) => differs_from_recording(name),
                    By(..) => false,
                };
                assert!(!breaks(), "{bug:?} is not planted, and something breaks");
                plant(Some(bug));
                if !breaks() {
                    missed.push(format!("{bug:?} was not found"));
                }
                plant(None);
                continue;
            }
        };
        let longest = most.entry(theme.name()).or_insert((theme, seeds));
        longest.1 = seeds.max(longest.1);
        match seek(theme, seeds, Some(bug)) {
            Some((run, violation)) => {
                println!("{bug:?}: seed {} of {}: {violation}", run.seed, theme.name());
                if !expected.contains(&violation.property.name().as_str()) {
                    missed.push(format!("{bug:?} broke {}", violation.property.name()));
                }
            }
            None => missed.push(format!("{bug:?} was not found in {seeds} seeds")),
        }
    }
    assert!(missed.is_empty(), "the simulator has become blind: {missed:#?}");
    for (theme, seeds) in most.into_values() {
        if let Some((run, violation)) = seek(theme, seeds, None) {
            panic!("without any bug, seed {} of {} fails: {violation}", run.seed, theme.name());
        }
    }
}

#[test]
fn a_failing_run_shrinks_to_a_script_that_replays_it() {
    // Each run takes thousands of actions, and how far it shrinks depends on the run. So each case
    // names the first seed to try, and the most actions that may remain.
    let cases = [
        (Bug::VoteForStaleLog, 0, 200),
        (Bug::CommitPastMatchIndex, 0, 200),
        (Bug::TruncateOnEveryAppend, 0, 200),
        (Bug::AcknowledgeSnapshotBeforeInstall, 0, 300),
        (Bug::IgnoreOutgoingVoters, 10, 200),
    ];
    for (bug, from, most) in cases {
        let (By(theme, seeds), _) = table(bug) else { panic!("{bug:?} is not found by seeds") };
        plant(Some(bug));
        let runs = (from..from + seeds).map(|seed| Run { seed, steps: STEPS, theme: Some(theme) });
        let recording = runs.into_iter().find_map(Run::record).expect("a seed fails");
        let short = shrink(&recording);
        let (before, after) = (recording.actions.len(), short.actions.len());
        println!("{bug:?}: {before} actions became {after}");
        assert_eq!(short.violation.property, recording.violation.property);
        assert!(after <= most, "{after} actions are too many to read for {bug:?}");

        let mut trace = simulator::Trace::default();
        let script = short.script();
        let ended = simulator::catching(|| Ok(goldenscript::generate(&mut trace, &script)));
        let broken = trace.violation.or(ended.err());
        let property = broken.map(|violation| violation.property);
        assert_eq!(property, Some(short.violation.property), "{bug:?}:\n{script}");
        plant(None);
    }
}
