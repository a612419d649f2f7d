//! `KvCommit`, `KvBatchRollback`, `KvCleanup` and `KvResolveLock`.

use crate::harness::*;

#[test]
fn a_commit_may_come_twice_and_never_after_a_rollback() {
    let (c, s) = Stores::one();
    let (t, failed) = (c.begin("a"), c.begin("b"));
    s.ok(t.prewrite(&[put("a", "1")]));
    s.ok(failed.prewrite(&[put("b", &long("1"))]));
    let commit_ts = c.ts();
    let error = s.fails(t.commit(&["a", "b"], commit_ts), "txn_lock_not_found");
    assert!(error.txn_lock_not_found.unwrap().key == "b" && !error.retryable.is_empty());
    s.ok(t.commit(&["a"], commit_ts));
    c.put("a", "2");
    s.idle(t.commit(&["a"], commit_ts));
    s.aborts(t.rollback(&["a", "c"]), "is committed");

    s.ok(failed.rollback(&["b"]));
    s.idle(failed.rollback(&["b"]));
    s.fails(failed.commit(&["b"], c.ts()), "txn_lock_not_found");
    assert_eq!((s.value("b", c.ts()), c.stored(1, Cf::Value)), (NONE.into(), vec![]));
}

#[test]
fn a_rollback_leaves_anothers_lock_alone() {
    let (c, s) = Stores::one();
    let (failed, t) = (c.begin("k"), c.begin("k"));
    s.ok(t.prewrite(&[put("k", "1")]));
    s.ok(failed.rollback(&["k"]));
    s.ok(t.commit(&["k"], c.ts()));
    assert_eq!(s.value("k", c.ts()), "1");
}

#[test]
fn a_cleanup_respects_the_ttl_and_reports_a_commit() {
    let (c, s) = Stores::one();
    let t = c.begin("a");
    s.ok(t.prewrite(&[put("a", "1"), put("b", "1"), put("c", "1")]));
    c.env.pass_ms(TTL);
    s.fails(t.cleanup("a", c.ts()), "locked");
    s.ok(t.cleanup("b", 0));
    c.env.pass_ms(1);
    s.ok(t.cleanup("a", c.ts()));
    let commit_ts = s.ok(t.commit(&["c"], c.ts())).commit_version;
    assert_eq!(s.idle(t.cleanup("c", 0)).commit_version, commit_ts);
    assert_eq!(shown(&s.ok(scan(c.ts())).pairs), "c=1");
}

#[test]
fn locks_are_resolved_by_key_by_transaction_or_by_list_in_one_region() {
    let (c, _) = Stores::one();
    let (s, right) = c.split("z");
    let [one, two, three] = ["a", "d", "f"].map(|primary| c.begin(primary));
    s.ok(one.prewrite(&[put("a", "1"), put("b", "1"), put("c", "1")]));
    right.ok(one.prewrite(&[put("z", "1")]));
    s.ok(two.prewrite(&[put("d", "2"), put("e", "2")]));
    s.ok(three.prewrite(&[put("f", "3")]));
    s.ok(c.pessimistic("g").lock(&["g"]));
    let commit_ts = c.ts();
    s.ok(ResolveLockRequest { keys: keys(&["a", "d", "gone"]), ..one.resolve(commit_ts) });
    assert_eq!(s.locked(), "b c d e f g");
    s.ok(one.resolve(commit_ts));
    s.idle(one.resolve(commit_ts));
    assert_eq!((s.locked(), right.locked()), ("d e f g".into(), "z".into()));
    let txn_infos =
        vec![TxnInfo { txn: two.start, status: 0 }, TxnInfo { txn: three.start, status: c.ts() }];
    s.ok(ResolveLockRequest { txn_infos, ..Default::default() });
    assert_eq!(
        (s.locked(), shown(&s.ok(scan(c.ts())).pairs)),
        ("g".into(), "a=1 b=1 c=1 f=3".into())
    );
}

#[test]
fn thousands_of_keys_are_committed_rolled_back_resolved_and_released() {
    // More keys than one log entry is guaranteed to hold.
    const KEYS: usize = 4_000;
    let (c, s) = Stores::one();
    let names: Vec<String> = (0..KEYS).map(|number| format!("k{number:04}")).collect();
    let all: Vec<&str> = names.iter().map(String::as_str).collect();
    let prewritten = |value: &str| {
        let t = c.begin(all[KEYS - 1]);
        s.ok(t.prewrite(&all.iter().map(|key| put(key, value)).collect::<Vec<_>>()));
        t
    };
    let all_are = |value: &str| {
        let pairs = s.ok(scan(c.ts())).pairs;
        assert_eq!(pairs.iter().filter(|pair| pair.value == value).count(), KEYS, "{value}");
        assert_eq!(s.locked(), "");
    };
    s.ok(prewritten("committed").commit(&all, c.ts()));
    all_are("committed");
    s.ok(prewritten("rolled back").rollback(&all));
    all_are("committed");
    s.ok(prewritten("resolved").resolve(c.ts()));
    all_are("resolved");
    s.ok(prewritten("rolled back").resolve(0));
    all_are("resolved");
    let t = c.pessimistic(all[0]);
    s.ok(t.lock(&all));
    s.ok(t.unlock(&[]));
    all_are("resolved");

    // The primary is the last key. If it fails, no other key is changed.
    let t = prewritten("too late");
    s.ok(t.status(MAX));
    s.fails(t.commit(&all, c.ts()), "txn_lock_not_found");
    s.ok(t.rollback(&all));
    let t = prewritten("decided");
    s.ok(t.commit(&[all[KEYS - 1]], c.ts()));
    s.aborts(t.rollback(&all), "is committed");
}

#[test]
fn what_could_be_prewritten_is_not_too_large_to_be_rolled_back() {
    let (c, s) = Stores::one();
    let names: Vec<String> = (0..250).map(|number| format!("{number:8192}")).collect();
    let all: Vec<&str> = names.iter().map(String::as_str).collect();
    s.ok(c.begin("").rollback(&all));
    let t = c.begin("p");
    s.ok(t.prewrite(&all.iter().map(|key| put(key, &long("1"))).collect::<Vec<_>>()));
    s.ok(t.rollback(&all));
    assert_eq!((c.stored(1, Cf::Lock).len(), c.stored(1, Cf::Write).len()), (0, all.len()));
}

#[test]
fn a_commit_succeeds_once_its_primary_is_committed_although_the_region_splits() {
    // The first count, which client-go sends in one request, fits one entry. The second needs
    // several.
    for (count, is_one_entry) in [(2_048, true), (8_000, false)] {
        // Turn off log truncation, whose entry would be mistaken for the commit's.
        let (c, s) = Stores::with(3, |config| {
            config.log_gc_interval = std::time::Duration::from_secs(3_600)
        });
        let names: Vec<String> = (0..count).map(|number| format!("k{number:07}")).collect();
        let all: Vec<&str> = names.iter().map(String::as_str).collect();
        let t = c.begin(all[count - 1]);
        s.ok(t.prewrite(&all.iter().map(|key| put(key, "1")).collect::<Vec<_>>()));
        let commit_ts = c.ts();
        c.env.hold(1);
        let commit = s.propose(t.commit(&all, commit_ts));
        let split =
            s.propose(SplitRegionRequest { split_keys: keys(&["z"]), ..Default::default() });
        c.env.heal();
        split.ok();
        commit.ok();
        let left = c.at("k");
        assert_eq!(left.ok(t.status(c.ts())).commit_version, commit_ts);
        assert_eq!(left.locks().is_empty(), is_one_entry);
        left.ok(t.resolve(commit_ts));
        assert_eq!(
            left.ok(scan(commit_ts)).pairs.iter().filter(|pair| pair.value == "1").count(),
            count
        );
    }
}

#[test]
fn a_request_to_resolve_no_transaction_succeeds_and_changes_nothing() {
    let (c, s) = Stores::one();
    s.ok(c.begin("k").prewrite(&[put("k", "1")]));
    s.idle(ResolveLockRequest::default());
    assert_eq!(s.locked(), "k");
}

#[test]
fn a_rollback_of_secondaries_follows_the_primary_or_ends_it_first() {
    let (c, _) = Stores::one();
    let (left, right) = c.split("m");
    for use_async_commit in [false, true] {
        let prewritten = |value: &str| {
            let t = c.begin("a");
            for (at, key) in [(&left, "a"), (&right, "z")] {
                at.ok(PrewriteRequest {
                    use_async_commit,
                    ..t.prewrite_async(&[put(key, value)], &["z"])
                });
            }
            t
        };
        let (t, commit_ts) = (prewritten("kept"), c.ts());
        left.ok(t.commit(&["a"], commit_ts));
        right.aborts(t.rollback(&["z"]), "is committed");
        right.ok(t.resolve(commit_ts));

        // The commit of the primary is still in flight.
        let t = prewritten("undone");
        right.ok(t.rollback(&["z"]));
        left.fails(t.commit(&["a"], c.ts()), "txn_lock_not_found");
        assert_eq!([left.value("a", c.ts()), right.value("z", c.ts())], ["kept"; 2]);
    }
}

#[test]
fn a_secondary_keeps_its_lock_while_its_primary_cannot_be_asked() {
    let (c, _) = Stores::three();
    c.split("m");
    let (left, right, t) = (c.transfer("a", 1), c.transfer("z", 2), c.begin("a"));
    left.ok(t.prewrite(&[put("a", "1")]));
    right.ok(t.prewrite(&[put("z", "1")]));
    c.env.partition(1);
    right.refuses(t.rollback(&["z"]));
    assert_eq!(right.locked(), "z");
}

#[test]
fn one_resolution_commits_the_named_keys_of_several_transactions_in_one_entry() {
    let (c, s) = Stores::one();
    let [one, two, open] = ["a", "b", "c"].map(|key| {
        let txn = c.begin(key);
        s.ok(txn.prewrite(&[put(key, key)]));
        txn
    });
    let (first, second, last) = (c.ts(), c.ts(), s.last());
    let txn_infos = vec![TxnInfo { txn: two.start, status: second }];
    s.ok(ResolveLockRequest { txn_infos, keys: keys(&["a", "b", "c"]), ..one.resolve(first) });
    assert_eq!(s.last().0, last.0 + 1);
    assert_eq!([s.value("a", first), s.value("b", first), s.value("b", second)], ["a", NONE, "b"]);
    assert_eq!(s.locks()[0].lock_version, open.start);
}
