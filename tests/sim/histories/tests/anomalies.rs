//! Tests the checkers on handwritten histories, each with one anomaly or with none.

use esker_histories::check::cycles::{self, Level};
use esker_histories::check::{self, invariants, timestamps};
use esker_histories::history::{Outcome, Record, Value};
use esker_histories::{History, Workload};
use esker_model::Timestamp;

/// Triples of a key's index, its writer and its numbers. Writer 0 stands for a key without a value.
type Pairs<'a> = &'a [(usize, u64, &'a [i64])];

/// A history of one workload. Its records have the ids 1, 2, and so on.
struct HistoryBuilder {
    workload: Workload,
    history: History,
    /// The start of the next record. Records overlap in time unless `then` separates them.
    began: u64,
}

fn at(commit_ts: u64) -> Outcome {
    Outcome::Committed(Timestamp(commit_ts))
}

impl HistoryBuilder {
    fn of(workload: Workload) -> HistoryBuilder {
        HistoryBuilder { workload, history: History::default(), began: 0 }
    }

    /// Makes the following records begin after all earlier ones have ended.
    fn then(mut self) -> HistoryBuilder {
        self.began = self.history.now();
        self
    }

    fn txn(
        mut self,
        start: u64,
        reads: Pairs<'_>,
        writes: Pairs<'_>,
        outcome: Outcome,
    ) -> HistoryBuilder {
        let keys = self.workload.keys();
        let pair = |(place, writer, numbers): &(usize, u64, &[i64])| {
            let value = Value { writer: *writer, numbers: numbers.to_vec() };
            (keys[*place].clone(), (*writer != 0).then_some(value))
        };
        let new = Record::new(self.history.fresh_id(), self.workload, self.began, Timestamp(start));
        let (reads, writes) = (reads.iter().map(pair).collect(), writes.iter().map(pair).collect());
        self.history.end(Record { reads, writes, outcome, ..new });
        self
    }

    fn read(self, start: u64, reads: Pairs<'_>) -> HistoryBuilder {
        self.txn(start, reads, &[], Outcome::Read)
    }

    #[track_caller]
    fn breaks_timestamps(&self, invariant: &str) -> &HistoryBuilder {
        let found = timestamps::check(&self.history).expect_err("it is wrong");
        assert!(found.invariant.contains(invariant), "{found}");
        self
    }

    #[track_caller]
    fn has_anomaly(&self, level: Level, name: &str) -> &HistoryBuilder {
        let found = cycles::check(&self.history, self.workload, level).expect_err("it is wrong");
        assert!(found.what.lines().next().is_some_and(|names| names.contains(name)), "{found}");
        self
    }

    #[track_caller]
    fn breaks_its_invariant(&self) {
        invariants::check(&self.history, self.workload).expect_err("it is wrong");
    }

    #[track_caller]
    fn is_allowed(&self) -> &HistoryBuilder {
        assert_eq!(check::all(&self.history), Ok(()));
        self
    }
}

const fn nothing(place: usize) -> (usize, u64, &'static [i64]) {
    (place, 0, &[])
}

const NEWEST: &str = "a read has the newest commit";

#[test]
fn a_lost_update_is_found_in_registers_and_in_lists() {
    for workload in [Workload::LongFork, Workload::Append] {
        let first = || HistoryBuilder::of(workload).txn(10, &[nothing(0)], &[(0, 1, &[1])], at(20));
        first().txn(11, &[nothing(0)], &[(0, 2, &[2])], Outcome::Failed).is_allowed();
        first()
            .txn(11, &[nothing(0)], &[(0, 2, &[2])], at(21))
            .breaks_timestamps("of two writers")
            .has_anomaly(Level::SnapshotIsolation, "lost-update");
    }
}

#[test]
fn a_long_fork_is_found() {
    let seen = || {
        HistoryBuilder::of(Workload::LongFork)
            .txn(10, &[nothing(0)], &[(0, 1, &[1])], at(20))
            .txn(11, &[nothing(1)], &[(1, 2, &[1])], at(30))
            .read(25, &[(0, 1, &[1]), nothing(1), nothing(2), nothing(3)])
    };
    seen().read(35, &[(0, 1, &[1]), (1, 2, &[1]), nothing(2), nothing(3)]).is_allowed();
    seen()
        .read(35, &[nothing(0), (1, 2, &[1]), nothing(2), nothing(3)])
        .breaks_timestamps(NEWEST)
        .has_anomaly(Level::SnapshotIsolation, "G-nonadjacent")
        .breaks_its_invariant();
}

#[test]
fn a_stale_snapshot_is_found_whether_its_timestamp_is_old_or_only_its_values() {
    let written =
        || HistoryBuilder::of(Workload::Monotonic).txn(10, &[nothing(0)], &[(0, 1, &[1])], at(20));
    written().read(15, &[nothing(0)]).is_allowed();
    for (start, invariant) in [(15, "what begins after a commit"), (25, NEWEST)] {
        written()
            .then()
            .read(start, &[nothing(0)])
            .breaks_timestamps(invariant)
            .has_anomaly(Level::SnapshotIsolation, "G-single-item-realtime")
            .breaks_its_invariant();
    }
}

#[test]
fn write_skew_is_seen_under_serializability_only() {
    let skew = |workload| {
        HistoryBuilder::of(workload)
            .txn(10, &[nothing(0), nothing(1)], &[(0, 1, &[0])], at(20))
            .txn(11, &[nothing(0), nothing(1)], &[(1, 2, &[0])], at(21))
            .read(30, &[(0, 1, &[0]), (1, 2, &[0])])
    };
    skew(Workload::WriteSkew).is_allowed().has_anomaly(Level::Serializable, "G2-item");
    let mut locked = skew(Workload::LockedSkew);
    locked.history.records[1].locks.insert(Workload::LockedSkew.keys().remove(0));
    locked.breaks_timestamps("of two writers").breaks_its_invariant();
}

#[test]
fn a_transfer_is_seen_whole_or_not_at_all_and_never_if_it_failed() {
    let (from, to) = ((0, 1, &[95][..]), (1, 1, &[105][..]));
    let seen = |outcome, first, second| {
        HistoryBuilder::of(Workload::Bank)
            .txn(10, &[nothing(0), nothing(1)], &[from, to], outcome)
            .read(30, &[first, second, nothing(2), nothing(3), nothing(4), nothing(5)])
    };
    seen(Outcome::Unknown, from, to).is_allowed();
    seen(Outcome::Unknown, nothing(0), nothing(1)).is_allowed();
    seen(Outcome::Unknown, from, nothing(1)).breaks_timestamps(NEWEST).breaks_its_invariant();
    seen(at(20), from, nothing(1))
        .breaks_timestamps(NEWEST)
        .has_anomaly(Level::SnapshotIsolation, "G-single-item");
    seen(at(31), from, to).breaks_timestamps(NEWEST);
    seen(Outcome::Failed, from, to)
        .breaks_timestamps("what is read was committed")
        .has_anomaly(Level::SnapshotIsolation, "G1a");
}

#[test]
fn a_value_that_was_deleted_does_not_come_back() {
    let deleted =
        || {
            HistoryBuilder::of(Workload::Insert)
                .txn(10, &[nothing(0)], &[(0, 1, &[1])], at(20))
                .txn(30, &[(0, 1, &[1])], &[nothing(0)], at(40))
        };
    deleted().read(39, &[(0, 1, &[1])]).read(40, &[nothing(0)]).is_allowed();
    deleted().read(40, &[(0, 1, &[1])]).breaks_timestamps(NEWEST);
    deleted().read(39, &[nothing(0)]).breaks_timestamps(NEWEST);
}

#[test]
fn an_old_delete_whose_outcome_is_unknown_does_not_explain_a_lost_insert() {
    let doubted = || {
        let inserted =
            HistoryBuilder::of(Workload::Insert).txn(10, &[nothing(0)], &[(0, 1, &[1])], at(20));
        inserted.txn(30, &[(0, 1, &[1])], &[nothing(0)], Outcome::Unknown)
    };
    doubted().read(80, &[nothing(0)]).is_allowed();
    doubted()
        .txn(40, &[(0, 1, &[1])], &[nothing(0)], at(50))
        .txn(60, &[nothing(0)], &[(0, 4, &[4])], at(70))
        .read(80, &[nothing(0)])
        .breaks_timestamps(NEWEST);
}
