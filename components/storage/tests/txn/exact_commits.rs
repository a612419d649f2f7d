//! Commits at a timestamp that the client has chosen, with and without their reads.

use esker_model::{ClusterVersion, FeatureGate, Timestamp};
use esker_rpc::proto::bulkpb::ExportRequest;
use tokio::sync::oneshot;

use crate::harness::*;

/// Makes a leader's first computed commit, which counts as a read of all keys.
fn warm(c: &Stores, key: &str) {
    c.at(key).ok(c.begin(key).one_phase(&[put(key, "warm")]));
}

/// Whether a key can commit at a timestamp that was taken before `meanwhile`.
#[track_caller]
fn is_granted(c: &Stores, key: &str, meanwhile: impl FnOnce()) -> bool {
    let (t, at) = (c.begin(key), c.ts());
    meanwhile();
    let leader = c.at(key);
    let commit_ts = leader.ok(t.exactly_at(at, &[put(key, "1")])).one_pc_commit_ts;
    if commit_ts == 0 {
        assert!(!leader.show(key).lock.expect("a lock instead").use_async_commit);
        leader.ok(t.rollback(&[key]));
    } else {
        assert_eq!((commit_ts, leader.records(key)[0]), (at, (Op::Put, at)));
    }
    commit_ts != 0
}

fn scan_of(start: &str, end: &str, version: u64) -> ScanRequest {
    ScanRequest { start_key: bytes(start), end_key: bytes(end), ..scan(version) }
}

fn with_reads(t: &Txn, read: &[&str], at: u64, key: &str) -> PrewriteRequest {
    PrewriteRequest { reads: Some(Box::new(t.reads(read))), ..t.exactly_at(at, &[put(key, "1")]) }
}

fn required(request: PrewriteRequest) -> PrewriteRequest {
    PrewriteRequest { requires_exact_commit_ts: true, ..request }
}

#[test]
fn later_reads_of_other_keys_and_earlier_reads_do_not_refuse_a_timestamp() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let earlier = c.ts();
    assert!(is_granted(&c, "k", || {
        s.ok(get("k", earlier));
        s.ok(get("k", MAX));
        s.ok(batch_get(&["j", "l"], c.ts()));
        s.ok(scan_of("a", "k", c.ts()));
        s.ok(c.begin("").validate(&["j", "l.."], c.ts()));
        s.ok(c.begin("new").one_phase(&[op(Op::Insert, "new")]));
        s.ok(PessimisticLockRequest { return_values: true, ..c.pessimistic("p").lock(&["p"]) });
    }));
}

#[test]
fn every_kind_of_later_read_of_the_key_refuses_a_timestamp() {
    let (c, s) = Stores::three();
    warm(&c, "warm");
    let reads: [(&str, &dyn Fn()); 10] = [
        ("get", &|| drop(s.ok(get("k", c.ts())))),
        ("batch", &|| drop(s.ok(batch_get(&["j", "k"], c.ts())))),
        ("scan", &|| drop(s.ok(scan_of("j", "l", c.ts())))),
        ("follower get", &|| drop(s.replica(2).ok(get("k", c.ts())))),
        ("follower scan", &|| drop(s.replica(2).ok(scan(c.ts())))),
        ("stale read at the leader", &|| drop(s.stale(1).ok(get("k", c.ts())))),
        ("export", &|| drop(s.ok(ExportRequest { until_ts: c.ts(), ..Default::default() }))),
        ("validated key", &|| drop(s.ok(c.begin("").validate(&["k"], c.ts())))),
        ("validated range", &|| drop(s.ok(c.begin("").validate(&["j..l"], c.ts())))),
        ("closed timestamp", &|| c.close(&[1])),
    ];
    for (name, read) in reads {
        assert!(!is_granted(&c, "k", read), "{name}");
    }
    assert!(is_granted(&c, "k", || {}));
}

#[test]
fn reads_at_an_earlier_leader_or_in_a_merged_region_refuse_a_timestamp() {
    let (c, _) = Stores::three();
    let is_granted_across = |change: &dyn Fn()| {
        warm(&c, "a");
        warm(&c, "y");
        is_granted(&c, "z", || {
            c.at("z").ok(get("z", c.ts()));
            change();
        })
    };
    assert!(!is_granted_across(&|| drop(c.transfer("z", 2))));
    assert!(!is_granted_across(&|| drop(c.transfer("z", 1))));
    assert!(!is_granted_across(&|| {
        c.split("m");
        c.transfer("z", 3);
    }));
    assert!(!is_granted_across(&|| drop(c.merge("z", "a"))));
}

#[test]
fn a_transaction_may_write_into_what_it_has_validated_and_no_other_may() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (t, other, at) = (c.begin("k"), c.begin("l"), c.ts());
    s.idle(t.validate(&["k", "a..z"], at));
    assert_eq!(s.ok(other.exactly_at(at, &[put("l", "1")])).one_pc_commit_ts, 0);
    assert_eq!(s.ok(t.exactly_at(at, &[put("k", "1")])).one_pc_commit_ts, at);
}

#[test]
fn an_async_commit_gets_the_exact_timestamp_in_every_attempt_or_ordinary_locks() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (t, at) = (c.begin("a"), c.ts());
    let prewrite = |key| {
        let request = t.prewrite_async(&[put(key, "1")], &["b"]);
        s.ok(PrewriteRequest { exact_commit_ts: at, ..request }).min_commit_ts
    };
    s.ok(get("b", c.ts()));
    assert_eq!([prewrite("a"), prewrite("b")], [at, 0]);
    s.fails(get("a", c.ts()), "locked");
    assert_eq!([prewrite("a"), prewrite("b")], [at, 0]);
}

#[test]
fn a_pessimistic_transaction_that_was_pushed_past_the_timestamp_is_refused_it() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (t, at) = (c.pessimistic("k"), c.ts());
    s.ok(PessimisticLockRequest { min_commit_ts: t.start + 1, ..t.lock(&["k"]) });
    assert_eq!(s.ok(t.status(c.ts())).action(), Action::MinCommitTsPushed);
    assert_eq!(s.ok(t.exactly_at(at, &[put("k", "1")])).one_pc_commit_ts, 0);
}

#[test]
fn a_commit_with_valid_reads_takes_one_log_entry_and_others_take_none() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (first, second) = (c.begin("room/1"), c.begin("room/2"));
    let (before, at) = (s.last(), c.ts());
    assert_eq!(s.ok(with_reads(&first, &["room/..room0"], at, "room/1")).one_pc_commit_ts, at);
    assert_eq!(s.last(), before.next());
    s.conflicts(with_reads(&second, &["room/..room0"], c.ts(), "room/2"), Reason::ReadChanged);
    s.ok(c.begin("catalog").prewrite(&[put("catalog", "1")]));
    s.fails(with_reads(&second, &["catalog"], c.ts(), "room/2"), "locked");
}

#[test]
fn a_commit_that_a_reader_has_overtaken_stays_in_one_phase_and_is_validated_again() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (valid, stale, at) = (c.begin("a"), c.begin("b"), [c.ts(), c.ts()]);
    let read = c.put("changed", "1");
    s.ok(batch_get(&["a", "b"], read));
    assert!(s.ok(with_reads(&valid, &["same"], at[0], "a")).one_pc_commit_ts > read);
    s.conflicts(with_reads(&stale, &["changed"], at[1], "b"), Reason::ReadChanged);
}

#[test]
fn readers_wait_for_a_commit_that_they_have_overtaken_once() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (t, at) = (c.begin("k"), c.ts());
    s.ok(get("k", c.ts()));
    let (release, delay) = oneshot::channel();
    *c.env.delay.lock() = Some(delay);
    let commit = s.start(with_reads(&t, &["other"], at, "k"));
    c.until("it fetches a timestamp", || c.env.delay.lock().is_none());
    let (read, scanned) = (s.start(get("k", c.ts())), s.start(scan_of("a", "l", c.ts())));
    s.ok(get("unrelated", c.ts()));
    release.send(()).unwrap();
    assert!(commit.ok().one_pc_commit_ts > at);
    assert_eq!((text(&read.ok().value), shown(&scanned.ok().pairs)), ("1".into(), "k=1".into()));
}

#[test]
fn of_two_concurrent_commits_that_read_each_others_keys_one_fails() {
    let (c, s) = Stores::three();
    warm(&c, "warm");
    for round in 0..8 {
        let [a, b] = ["a", "b"].map(|key| format!("{key}{round}"));
        let (first, second, mut at) = (c.begin(&a), c.begin(&b), [c.ts(), c.ts()]);
        at.rotate_left(round % 2);
        if round % 4 >= 2 {
            s.ok(scan(c.ts()));
        }
        let commits = [with_reads(&first, &[&b], at[0], &a), with_reads(&second, &[&a], at[1], &b)];
        let responses = commits.map(|request| s.start(request)).map(|it| it.response());
        let committed = responses.iter().filter(|response| response.one_pc_commit_ts != 0);
        assert_eq!(committed.count(), 1, "{responses:?}");
    }
}

#[test]
fn a_repeated_commit_succeeds_although_its_reads_have_changed_since() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (t, at) = (c.begin("k"), c.ts());
    s.ok(get("k", c.ts()));
    let commit_ts = s.ok(with_reads(&t, &["a..z"], at, "k")).one_pc_commit_ts;
    c.put("b", "1");
    for at in [at, c.ts()] {
        assert_eq!(s.idle(with_reads(&t, &["a..z"], at, "k")).one_pc_commit_ts, commit_ts);
    }
}

#[test]
fn a_commit_whose_reads_leave_the_region_gets_ordinary_locks() {
    let (c, _) = Stores::one();
    let ((left, _), t) = (c.split("m"), c.begin("k"));
    assert_eq!(left.ok(with_reads(&t, &["a..z"], c.ts(), "k")).one_pc_commit_ts, 0);
    assert_eq!(left.locked(), "k");
}

#[test]
fn a_required_timestamp_is_granted_or_nothing_is_written() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (t, at) = (c.begin("queue/1"), c.ts());
    s.ok(scan_of("queue/", "queue0", c.ts()));
    s.fails(required(t.exactly_at(at, &[put("queue/1", "1")])), "commit_ts_unavailable");
    s.fails(required(with_reads(&t, &["other"], at, "queue/1")), "commit_ts_unavailable");
    let at = c.ts();
    assert_eq!(s.ok(required(with_reads(&t, &["other"], at, "queue/1"))).one_pc_commit_ts, at);
}

#[test]
fn a_commit_ahead_of_placement_is_neither_seen_nor_acknowledged_before_its_time() {
    let (c, s) = Stores::one();
    warm(&c, "warm");
    let (t, ahead) = (c.begin("k"), c.ts() + Timestamp::new(50, 0).0);
    s.ok(scan(c.ts()));
    let commit = s.propose(required(t.exactly_at(ahead, &[put("k", "1")])));
    c.until("it is applied", || !s.records("k").is_empty());
    assert_eq!((s.value("k", c.ts()), commit.is_finished()), (NONE.into(), false));
    s.conflicts(c.begin("k").one_phase(&[put("k", "2")]), Reason::Optimistic);
    c.env.pass_ms(50);
    assert_eq!((commit.ok().one_pc_commit_ts, s.value("k", c.ts())), (ahead, "1".into()));
}

#[test]
fn readers_cannot_push_a_pinned_primary() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    let prewrite = PrewriteRequest { min_commit_ts: t.start + 1, ..t.prewrite(&[put("k", "1")]) };
    s.ok(prewrite.clone());
    let pushed = c.ts();
    assert_eq!(s.ok(t.status(pushed)).action(), Action::MinCommitTsPushed);
    s.ok(PrewriteRequest { pinned: true, ..prewrite.clone() });
    s.idle(prewrite);
    let at = c.ts();
    assert_eq!(s.idle(t.status(pushed)).action(), Action::MinCommitTsPushed);
    assert_eq!(s.idle(t.status(c.ts())).action(), Action::NoAction);
    s.fails(t.commit(&["k"], pushed), "commit_ts_expired");
    s.ok(t.commit(&["k"], at));
}

#[test]
fn a_malformed_exact_commit_is_refused() {
    let (c, s) = Stores::one();
    let (t, at, write) = (c.begin("k"), c.ts(), [put("k", "1")]);
    s.aborts(t.exactly_at(t.start, &write), "not after its start");
    s.aborts(required(t.one_phase(&write)), "can require it");
    s.aborts(
        PrewriteRequest { try_one_pc: false, ..with_reads(&t, &["a"], at, "k") },
        "carry reads",
    );
    s.aborts(with_reads(&t, &["a"], 0, "k"), "carry reads");
    s.aborts(with_reads(&t, &["z..a"], at, "k"), "ends before its start");
    for far in [at + Timestamp::new(60_000, 0).0, MAX] {
        s.aborts(t.exactly_at(far, &write), "ahead of placement");
        s.aborts(required(t.exactly_at(far, &write)), "ahead of placement");
    }
}

#[test]
fn new_records_wait_for_the_cluster_version() {
    let (c, s) = Stores::with(1, |config| config.features = FeatureGate::new(ClusterVersion::V0_2));
    let (t, before) = (c.begin("k"), s.last());
    let range = RangeMutation { start_key: bytes("a"), end_key: bytes("b"), op: Op::Del.into() };
    for request in [
        t.prewrite(&[Mutation { value: bytes("1"), ..op(Op::Add, "k") }]),
        t.prewrite(&[Mutation { ttl_ms: 1, ..put("k", "1") }]),
        PrewriteRequest { ranges: vec![range], ..t.prewrite(&[put("k", "1")]) },
    ] {
        let busy = s.refuses(request).server_is_busy.expect("clients retry it");
        assert!(busy.reason.contains("needs cluster version 0.3.0"), "{busy:?}");
    }
    assert_eq!(s.last(), before);
}
