//! Tests the checker of serializable transactions on handwritten histories, legal and illegal.

use std::time::Duration;

use bytes::Bytes;
use esker_histories::attempt::{Attempt, Found, Op, Operand, point};
use esker_histories::check::serializable::{
    CURRENT, NO_CYCLE, ONE_WRITER, OPERANDS, SNAPSHOT, STAMPS, check,
};
use esker_histories::history::Outcome;
use esker_histories::program::{queue, stamp_prefix};
use esker_model::{KeyRange, Timestamp};

/// A history whose attempts overlap in time unless `then` separates them. Times are milliseconds.
#[derive(Clone, Default)]
struct Sample {
    attempts: Vec<Attempt>,
    phase: u64,
}

fn at(ms: u64) -> Timestamp {
    Timestamp::new(ms, 0)
}

impl Sample {
    fn attempt<const N: usize>(mut self, start: u64, ops: [Op; N], outcome: Outcome) -> Sample {
        let new = Attempt::new(self.attempts.len() as u64 + 1, 2 * self.phase, at(start));
        self.attempts.push(Attempt { ended: new.began + 1, ops: ops.into(), outcome, ..new });
        self
    }

    fn commit<const N: usize>(self, start: u64, ops: [Op; N], commit: u64) -> Sample {
        self.attempt(start, ops, Outcome::Committed(at(commit)))
    }

    fn read<const N: usize>(self, start: u64, ops: [Op; N]) -> Sample {
        self.attempt(start, ops, Outcome::Read)
    }

    /// Makes the last attempt pessimistic.
    fn pessimistic(mut self) -> Sample {
        self.attempts.last_mut().expect("an attempt").is_pessimistic = true;
        self
    }

    fn then(self) -> Sample {
        Sample { phase: self.phase + 1, ..self }
    }

    #[track_caller]
    fn is_legal(&self) {
        assert_eq!(check(&self.attempts), Ok(()));
    }

    #[track_caller]
    fn breaks(&self, invariant: &str) -> String {
        let found = check(&self.attempts).expect_err("it is illegal");
        assert_eq!(found.invariant, invariant, "{found}");
        found.what
    }

    #[track_caller]
    fn has_cycle(&self, edges: &str) {
        assert_eq!(self.breaks(NO_CYCLE).lines().next(), Some(edges));
    }
}

fn history() -> Sample {
    Sample::default()
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::new(start.into(), Some(end.into())).expect("a range")
}

fn scan(range: KeyRange, rows: &[(&'static str, &'static str)]) -> Op {
    let rows = rows.iter().map(|(key, value)| (Bytes::from(*key), Bytes::from(*value))).collect();
    Op::Read { range, found: Found::Rows(rows), is_protected: true }
}

fn get(key: &'static str, value: &'static str) -> Op {
    scan(point(&key.into()), &[(key, value)])
}

fn absent(key: &'static str) -> Op {
    scan(point(&key.into()), &[])
}

fn unvalidated(read: Op) -> Op {
    let Op::Read { range, found, .. } = read else { panic!("{read} is no read") };
    Op::Read { range, found, is_protected: false }
}

fn put(key: &'static str, value: &'static str) -> Op {
    Op::Put { key: key.into(), value: value.into(), ttl: None }
}

fn add(key: &'static str, number: i64) -> Op {
    Op::Apply(key.into(), Operand::Add(number))
}

#[test]
fn write_skew_is_a_cycle_unless_a_read_was_not_validated() {
    let first = || history().commit(10, [absent("y"), put("x", "1")], 20);
    for commit in [20, 21] {
        let skew = first().commit(11, [absent("x"), put("y", "2")], commit);
        skew.has_cycle("read-write on y, read-write on x");
    }
    first().commit(11, [unvalidated(absent("x")), put("y", "2")], 21).is_legal();
    first().attempt(11, [absent("x"), put("y", "2")], Outcome::Failed).is_legal();
    first().commit(21, [get("x", "1"), put("y", "2")], 22).is_legal();
}

#[test]
fn a_phantom_is_a_cycle_only_within_what_the_scan_covered() {
    let booked = |covered| {
        history().commit(10, [scan(range("a", "z"), &[]), put("m", "1")], 20).commit(
            11,
            [scan(covered, &[]), put("b", "2")],
            21,
        )
    };
    booked(range("a", "z")).has_cycle("read-write on b, read-write on m");
    booked(range("a", "m")).is_legal();
}

/// The example of Fekete, O'Neil and O'Neil (SIGMOD Record, 2004).
#[test]
fn a_read_only_transaction_closes_a_cycle() {
    let writers = history()
        .commit(10, [absent("checking"), absent("savings"), put("checking", "-11")], 40)
        .commit(11, [absent("savings"), put("savings", "20")], 20);
    writers.breaks(CURRENT);
    writers
        .read(30, [absent("checking"), get("savings", "20")])
        .has_cycle("read-write on savings, write-read on savings, read-write on checking");
}

#[test]
fn a_stale_read_is_found_whether_its_timestamp_is_old_or_only_its_value() {
    let written = || history().commit(10, [put("x", "1")], 20);
    written().read(15, [absent("x")]).is_legal();
    written().then().read(15, [absent("x")]).has_cycle("real time, read-write on x");
    written().then().read(25, [absent("x")]).breaks(SNAPSHOT);
}

#[test]
fn a_lost_update_is_found_at_snapshot_isolation_too() {
    let update = |value| [unvalidated(absent("x")), put("x", value)];
    history().commit(10, update("1"), 20).commit(11, update("2"), 21).breaks(ONE_WRITER);
}

#[test]
fn a_transaction_is_seen_whole_or_not_at_all_and_never_if_it_failed() {
    let ended = |outcome| history().attempt(10, [put("x", "1"), put("y", "1")], outcome);
    let committed = Outcome::Committed(at(20));
    ended(committed).read(20, [get("x", "1"), get("y", "1")]).is_legal();
    ended(committed).read(20, [get("x", "1"), absent("y")]).breaks(SNAPSHOT);
    ended(Outcome::Failed).read(20, [get("x", "1")]).breaks(SNAPSHOT);
    ended(Outcome::Unknown).read(20, [get("x", "1")]).is_legal();
    ended(Outcome::Unknown).read(20, [get("z", "1")]).breaks(SNAPSHOT);
}

#[test]
fn a_pessimistic_transaction_reads_any_one_snapshot_from_its_start_on() {
    let written = || history().commit(10, [put("x", "1"), put("y", "1")], 20);
    let locking = |start, x, y| written().commit(start, [x, y, put("x", "2")], 30).pessimistic();
    locking(11, get("x", "1"), get("y", "1")).is_legal();
    locking(11, get("x", "1"), absent("y")).breaks(SNAPSHOT);
    locking(11, absent("x"), absent("y")).breaks(ONE_WRITER);
    locking(21, absent("x"), absent("y")).breaks(SNAPSHOT);
}

#[test]
fn a_range_deletion_hides_older_rows_and_spares_its_own_later_puts() {
    let filled = || history().commit(10, [put("b", "1"), put("c", "1"), put("z", "1")], 20);
    let deletion = [Op::DeleteRange(range("a", "z")), put("c", "2"), absent("b")];
    let deleted = || filled().commit(30, deletion.clone(), 40);
    deleted().read(39, [get("b", "1")]).is_legal();
    deleted().read(40, [scan(KeyRange::all(), &[("c", "2"), ("z", "1")])]).is_legal();
    deleted().read(40, [get("b", "1")]).breaks(SNAPSHOT);
    deleted().commit(31, [get("b", "1"), put("z", "3")], 41).breaks(CURRENT);
    deleted().commit(31, [put("b", "3")], 41).breaks(ONE_WRITER);
    for (count, is_right) in [(2, true), (3, false)] {
        let found = Found::Count(count);
        let count = Op::Read { range: KeyRange::all(), found, is_protected: false };
        assert_eq!(check(&deleted().read(40, [count]).attempts).is_ok(), is_right);
    }
}

#[test]
fn operands_take_effect_once_each_and_in_commit_order() {
    let counted = || {
        history()
            .commit(10, [add("n", 5)], 20)
            .commit(11, [Op::Apply("n".into(), Operand::Min(3))], 22)
            .commit(12, [add("n", 2)], 21)
    };
    counted().read(21, [get("n", "7")]).read(22, [get("n", "3")]).is_legal();
    for lost_or_repeated in ["5", "9"] {
        counted().read(21, [get("n", lost_or_repeated)]).breaks(SNAPSHOT);
    }
    counted().commit(13, [add("n", i64::MAX)], 23).breaks(OPERANDS);
    counted().commit(13, [add("n", i64::MAX), add("n", -3)], 23).is_legal();
    history().commit(10, [put("n", "text")], 20).commit(11, [add("n", 1)], 21).breaks(OPERANDS);
}

#[test]
fn a_row_expires_on_time_and_its_expiry_outdates_a_read() {
    let ttl = Some(Duration::from_millis(100));
    let row = Op::Put { key: "x".into(), value: "1".into(), ttl };
    let written = || history().commit(20, [row.clone()], 20);
    written().read(119, [get("x", "1")]).read(120, [absent("x")]).is_legal();
    written().commit(30, [add("x", 1)], 40).read(120, [get("x", "2")]).breaks(SNAPSHOT);
    written().commit(110, [add("x", 5)], 130).read(500, [get("x", "5")]).is_legal();
    written().read(119, [absent("x")]).breaks(SNAPSHOT);
    written().read(120, [get("x", "1")]).breaks(SNAPSHOT);
    written().commit(110, [get("x", "1"), put("y", "2")], 130).breaks(CURRENT);
    let mut renewed = written().commit(110, [get("x", "1"), put("x", "2")], 130);
    renewed.breaks(NO_CYCLE);
    renewed.attempts[1].is_serializable = false;
    renewed.is_legal();
}

#[test]
fn an_item_of_the_queue_appears_once_at_its_commit_timestamp() {
    let items = |items: &[(u64, u8, &'static str)]| {
        let row = |(commit, nth, value): &(u64, u8, &'static str)| {
            let key = [&stamp_prefix(at(*commit))[..], &[0, 0, 0, *nth]].concat();
            (Bytes::from(key), Bytes::from(*value))
        };
        let found = Found::Rows(items.iter().map(row).collect());
        [Op::Read { range: queue(), found, is_protected: false }]
    };
    let produced = || history().commit(10, ["a", "b"].map(|item| Op::Enqueue(item.into())), 20);
    let both = [(20, 0, "a"), (20, 1, "b")];
    produced().read(30, items(&both)).is_legal();
    produced().read(30, items(&[(19, 0, "a"), (19, 1, "b")])).breaks(STAMPS);
    produced().read(30, items(&[(20, 0, "b"), (20, 1, "a")])).breaks(STAMPS);
    produced().read(30, items(&both[..1])).breaks(STAMPS);
    produced().read(30, items(&[(19, 0, "a"), both[0], both[1]])).breaks(SNAPSHOT);
    produced().read(25, items(&[])).read(30, items(&both)).breaks(SNAPSHOT);
}
