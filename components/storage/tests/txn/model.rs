//! Gets and scans against a model, on keys with any history, before and after a collection.

use std::cell::Cell;
use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, TestRunner};

use crate::harness::*;

/// Keys whose lengths lie around the eight-byte groups of the stored form.
const KEYS: &[&str] = &["", "\0", "a", "a\0", "aaa", "aaaa", "aaaa\0", "aaaaaaaaaaaa", "b", "c"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Short,
    Empty,
    Long,
    Delete,
    Lock,
    /// When it is a lock, this kind is a pessimistic one.
    Rollback,
}

/// What a reader has found out about a lock.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Known {
    Nothing,
    Resolved,
    Committed,
}

#[derive(Clone, Debug)]
struct Read {
    /// The read's position among all timestamps, or among the latest ones.
    at: (Index, bool),
    level: IsolationLevel,
    known: Vec<Known>,
    bounds: (usize, usize),
    limit: u32,
    step: u32,
    is_reverse: bool,
    key_only: bool,
}

/// What was written at a timestamp, and its value if it has one.
type Record = (u64, Kind, Option<String>);

#[derive(Default)]
struct History {
    /// Sorted oldest first.
    records: Vec<Record>,
    /// The lock, with its minimum commit timestamp.
    lock: Option<(Record, u64)>,
}

fn changes_data(kind: Kind) -> bool {
    !matches!(kind, Kind::Lock | Kind::Rollback)
}

impl History {
    /// The value, or the kind of the error.
    fn read(&self, ts: u64, level: IsolationLevel, known: Known) -> Option<Result<String, &str>> {
        if let Some(((start, kind, value), least)) = &self.lock
            && changes_data(*kind)
            && known != Known::Resolved
        {
            match level {
                IsolationLevel::RcCheckTs => return Some(Err("conflict")),
                IsolationLevel::Si if *start.max(least) > ts => {}
                IsolationLevel::Si if known == Known::Committed => return value.clone().map(Ok),
                IsolationLevel::Si => return Some(Err("locked")),
                IsolationLevel::Rc => {}
            }
        }
        let is_newer = |record: &Record| record.0 > ts && record.1 != Kind::Rollback;
        if level == IsolationLevel::RcCheckTs && self.records.iter().any(is_newer) {
            return Some(Err("conflict"));
        }
        self.newest(ts)?.2.clone().map(Ok)
    }

    fn newest(&self, ts: u64) -> Option<&Record> {
        self.records.iter().rfind(|record| record.0 <= ts && changes_data(record.1))
    }
}

/// The keys of one case, which no other case has.
struct Model {
    prefix: String,
    keys: BTreeMap<String, History>,
    timestamps: Vec<u64>,
}

fn mutation(key: &str, kind: Kind, start: u64) -> (Mutation, Option<String>) {
    let value = match kind {
        Kind::Short => Some(start.to_string()),
        Kind::Empty => Some(String::new()),
        Kind::Long => Some(start.to_string().repeat(120)),
        Kind::Delete => return (op(Op::Del, key), None),
        Kind::Lock | Kind::Rollback => return (op(Op::Lock, key), None),
    };
    (put(key, value.as_ref().unwrap()), value)
}

impl Model {
    fn key(&self, at: usize) -> String {
        format!("{}{}", self.prefix, KEYS.get(at).unwrap_or(&"~"))
    }

    fn write(&mut self, c: &Stores, s: &Endpoint, at: usize, kind: Kind) {
        let key = self.key(at);
        let t = c.begin(&key);
        let (mutation, value) = mutation(&key, kind, t.start);
        let ts = match kind {
            Kind::Rollback => {
                s.ok(t.status(MAX));
                t.start
            }
            _ => s.ok(t.one_phase(&[mutation])).one_pc_commit_ts,
        };
        self.keys.get_mut(&key).unwrap().records.push((ts, kind, value));
        self.timestamps.extend([ts - 1, ts]);
    }

    fn lock(&mut self, c: &Stores, s: &Endpoint, at: usize, (kind, is_pushed): (Kind, bool)) {
        let (key, t) = (self.key(at), c.begin("primary"));
        let (mutation, value) = mutation(&key, kind, t.start);
        let min_commit_ts = if is_pushed { c.ts() } else { 0 };
        match kind {
            Kind::Rollback => drop(s.ok(t.at(t.start).lock(&[&key]))),
            _ => drop(s.ok(PrewriteRequest { min_commit_ts, ..t.prewrite(&[mutation]) })),
        }
        self.keys.get_mut(&key).unwrap().lock = Some(((t.start, kind, value), min_commit_ts));
        self.timestamps.extend([t.start, c.ts()]);
    }

    fn check(&self, s: &Endpoint, read: &Read, safe_point: u64) {
        let from = if read.at.1 { self.timestamps.len().saturating_sub(6) } else { 0 };
        let ts = *read.at.0.get(&self.timestamps[from..]);
        let known = || self.keys.iter().zip(&read.known);
        let locks = |wanted: Known| {
            let meant = known().filter(|(_, known)| **known == wanted);
            meant.filter_map(|((_, history), _)| Some(history.lock.as_ref()?.0.0)).rev().collect()
        };
        let s = s.with(|context| {
            context.isolation_level = read.level.into();
            context.resolved_locks = locks(Known::Resolved);
            context.committed_locks = locks(Known::Committed);
        });
        let (lower, upper) = (self.key(read.bounds.0), self.key(read.bounds.1));
        let (start, end) = if read.is_reverse { (&upper, &lower) } else { (&lower, &upper) };
        let scan = ScanRequest {
            start_key: bytes(start),
            end_key: bytes(end),
            limit: read.limit,
            sample_step: read.step,
            reverse: read.is_reverse,
            key_only: read.key_only,
            ..scan(ts)
        };
        let keys: Vec<&str> = self.keys.keys().map(String::as_str).collect();
        if ts < safe_point {
            s.aborts(scan, "too old");
            return s.aborts(batch_get(&keys, ts), "too old");
        }
        let found = |((key, history), known): ((&String, &History), &Known)| {
            Some((key.clone(), history.read(ts, read.level, *known)?.map_err(str::to_owned)))
        };
        let mut expected: Vec<_> = known().filter_map(found).collect();
        let pairs = |pairs: Vec<KvPair>| -> Vec<_> {
            let pair = |pair: KvPair| (text(&pair.key), outcome(pair.error, &pair.value));
            pairs.into_iter().map(pair).collect()
        };
        assert_eq!(pairs(s.ok(batch_get(&keys, ts)).pairs), expected, "batch at {ts}");
        let got = keys.iter().map(|key| (key.to_string(), s.send(get(key, ts))));
        let got = got.filter(|(_, got)| !got.not_found);
        let got: Vec<_> = got.map(|(key, got)| (key, outcome(got.error, &got.value))).collect();
        assert_eq!(got, expected, "gets at {ts}");

        expected.retain(|(key, _)| (&lower..&upper).contains(&key));
        if read.is_reverse {
            expected.reverse();
        }
        let is_sample = |at: usize| at.is_multiple_of(read.step.max(1) as usize);
        let samples =
            expected.into_iter().enumerate().filter(|(at, pair)| is_sample(*at) || pair.1.is_err());
        let bare = |value| if read.key_only { String::new() } else { value };
        let samples =
            samples.map(|(_, (key, value))| (key, value.map(bare))).take(read.limit as usize);
        assert_eq!(pairs(s.ok(scan).pairs), samples.collect::<Vec<_>>(), "scan at {ts}");
    }

    /// Checks that exactly the readable records are left.
    fn check_collected(&self, s: &Endpoint, safe_point: u64) {
        for (key, history) in &self.keys {
            let kept = history.newest(safe_point).filter(|record| record.2.is_some());
            let later = history.records.iter().filter(|record| record.0 > safe_point);
            let (left, info): (Vec<&Record>, _) =
                (kept.into_iter().chain(later).collect(), s.show(key));
            let stored = info.writes.iter().rev().map(|write| write.commit_ts);
            assert!(stored.eq(left.iter().map(|record| record.0)), "{key:?}: {info:?}");
            let all = left.into_iter().chain(history.lock.as_ref().map(|lock| &lock.0));
            assert_eq!(info.values.len(), all.filter(|record| record.1 == Kind::Long).count());
        }
    }
}

fn outcome(error: Option<Box<KeyError>>, value: &[u8]) -> Result<String, String> {
    error.map_or(Ok(text(value)), |error| Err(kind(&error).to_owned()))
}

fn kinds() -> impl Strategy<Value = Kind> {
    select(&[Kind::Short, Kind::Empty, Kind::Long, Kind::Delete, Kind::Lock, Kind::Rollback][..])
}

fn reads() -> impl Strategy<Value = Read> {
    use IsolationLevel::{Rc, RcCheckTs, Si};
    let known = select(&[Known::Nothing, Known::Resolved, Known::Committed][..]);
    let known = prop::collection::vec(known, KEYS.len());
    let bounds = prop_oneof![Just((0, KEYS.len())), (0..KEYS.len(), 0..=KEYS.len())];
    let limits = (prop_oneof![0..5u32, Just(u32::MAX)], 0..4u32, any::<(bool, bool)>());
    (any::<(Index, bool)>(), select(&[Si, Si, Rc, RcCheckTs][..]), known, bounds, limits).prop_map(
        |(at, level, known, bounds, (limit, step, (is_reverse, key_only)))| Read {
            at,
            level,
            known,
            bounds,
            limit,
            step,
            is_reverse,
            key_only,
        },
    )
}

#[test]
fn gets_and_scans_return_what_the_model_has() {
    let (c, s) = Stores::one();
    // Include runs that are longer than a scan steps over before it seeks.
    let writes =
        prop::collection::vec((0..KEYS.len(), kinds(), prop_oneof![3 => 1..3, 1 => 6..12]), 0..40);
    let locks =
        prop::collection::vec(prop::option::weighted(0.4, (kinds(), any::<bool>())), KEYS.len());
    let cases = (writes, locks, prop::collection::vec(reads(), 1..40), any::<Index>());
    let mut config =
        Config { failure_persistence: None, max_shrink_time: 10_000, ..Config::default() };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = 48;
    }
    let number = Cell::new(0);
    let outcome = TestRunner::new(config).run(&cases, |(writes, locks, reads, safe_point)| {
        let prefix = format!("{:04x}", number.replace(number.get() + 1));
        let mut model = Model { prefix, keys: BTreeMap::new(), timestamps: vec![c.ts()] };
        model.keys = (0..KEYS.len()).map(|at| (model.key(at), History::default())).collect();
        for (at, kind, times) in writes {
            (0..times).for_each(|_| model.write(&c, &s, at, kind));
        }
        for (at, lock) in locks.into_iter().enumerate() {
            lock.into_iter().for_each(|lock| model.lock(&c, &s, at, lock));
        }
        reads.iter().for_each(|read| model.check(&s, read, 0));
        let safe_point = *safe_point.get(&model.timestamps);
        c.collect("", safe_point);
        model.check_collected(&s, safe_point);
        reads.iter().for_each(|read| model.check(&s, read, safe_point));
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn a_scan_of_many_chunks_misses_no_pair_and_no_lock() {
    const KEYS: usize = 5_000;
    let (c, s) = Stores::one();
    let key = |number: usize| format!("k{number:04}");
    let puts =
        |step| (0..KEYS).step_by(step).map(|number| put(&key(number), "1")).collect::<Vec<_>>();
    let commit_ts = c.commit(&puts(2));
    s.ok(c.begin("p").prewrite(&puts(3)));
    let pair = |number| match number % 6 {
        0 | 3 => Some(format!("{}:locked", key(number))),
        2 | 4 => Some(format!("{}=1", key(number))),
        _ => None,
    };
    let mut expected: Vec<_> = (0..KEYS).filter_map(pair).collect();
    for reverse in [false, true] {
        for (limit, step) in [(u32::MAX, 1), (2_500, 1), (1_500, 7)] {
            let pairs =
                s.ok(ScanRequest { reverse, limit, sample_step: step, ..scan(c.ts()) }).pairs;
            let is_returned =
                |(at, pair): &(u32, &String)| at % step == 0 || pair.ends_with("locked");
            let returned = (0..).zip(&expected).filter(is_returned).take(limit as usize);
            assert_eq!(
                shown(&pairs),
                returned.map(|(_, pair)| &pair[..]).collect::<Vec<_>>().join(" ")
            );
        }
        expected.reverse();
    }
    let now = c.ts();
    assert_eq!(s.ok(GetRequest { need_commit_ts: true, ..get(&key(2), now) }).commit_ts, commit_ts);
    let batch = BatchGetRequest { need_commit_ts: true, ..batch_get(&[&key(2)], now) };
    assert_eq!(s.ok(batch).pairs[0].commit_ts, commit_ts);
}
