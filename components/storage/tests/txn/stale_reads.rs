//! Reads at closed timestamps, and `GetStoreSafeTS`.

use std::time::Duration;

use esker_rpc::service::{Caller, Procedure, StoreService};
use futures_util::FutureExt;

use crate::harness::*;

/// Asserts that the replica is not ready for `ts`, and returns the safe timestamp that it reports.
#[track_caller]
fn is_not_ready(replica: &Endpoint, key: &str, ts: u64) -> u64 {
    let error = replica.refuses(get(key, ts));
    let not_ready = error.data_is_not_ready.as_ref().unwrap_or_else(|| panic!("{error:?}"));
    assert!(not_ready.region_id == replica.region.id.0 && not_ready.safe_ts < ts, "{error:?}");
    not_ready.safe_ts
}

#[test]
fn a_follower_serves_what_is_closed_without_its_leader_and_nothing_later() {
    let (c, s) = Stores::three();
    let (old, new) = (c.put("k", "old"), c.put("k", "new"));
    c.await_followers(&s);
    assert_eq!(is_not_ready(&s.stale(2), "k", old), 0);
    c.close(&[1, 2]);
    c.env.partition(1);
    let follower = s.stale(2);
    assert_eq!([follower.value("k", old), follower.value("k", new)], ["old", "new"]);
    let closed = is_not_ready(&follower, "k", c.ts());
    assert_eq!(shown(&follower.ok(scan(closed)).pairs), "k=new");
    assert_eq!(shown(&follower.ok(batch_get(&["k"], closed)).pairs), "k=new");
    assert_eq!(is_not_ready(&follower, "k", closed + 1), closed);
    assert_eq!(is_not_ready(&follower, "k", MAX), closed);
}

#[test]
fn a_store_that_has_failed_does_not_serve_what_is_closed() {
    let (c, s) = Stores::three();
    let ts = c.put("k", "v");
    c.await_followers(&s);
    c.close(&[1, 2]);
    let follower = s.stale(2);
    assert_eq!(follower.value("k", ts), "v");
    c.storage(2).store().failure().set("store 2", "its disk has failed");
    let error = follower.refuses(get("k", ts));
    assert!(error.not_leader.is_some(), "{error:?}");
}

#[test]
fn nothing_commits_at_a_timestamp_that_is_closed() {
    let (c, s) = Stores::three();
    let t = c.begin("k");
    s.ok(c.begin("before").one_phase(&[put("before", "1")]));
    c.await_followers(&s);
    c.close(&[1, 2]);
    let closed = s.on(2).safe_ts();
    assert_eq!(s.stale(2).value("k", closed), NONE);
    assert!(s.ok(t.one_phase(&[put("k", "1")])).one_pc_commit_ts > closed);

    // And nothing is closed above a commit that is not applied.
    c.env.hold(1);
    let proposed = s.propose(c.begin("l").one_phase(&[put("l", "1")]));
    c.close(&[1, 2]);
    c.env.heal();
    assert!(proposed.ok().one_pc_commit_ts > s.on(2).safe_ts());
}

#[test]
fn nothing_is_closed_above_the_unapplied_commits_of_several_regions() {
    let (c, _) = Stores::three();
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for key in keys[1..].iter().chain(&["idle"]) {
        c.split(key);
    }
    let (leaders, idle) = (keys.map(|key| c.transfer(key, 1)), c.transfer("idle", 1));
    for leader in leaders.iter().chain([&idle]) {
        c.await_followers(leader);
        c.until("it has a lease", || leader.has_lease());
    }
    c.close(&[1, 2]);
    c.env.hold(1);
    let propose =
        |(key, leader): (&str, &Endpoint)| leader.propose(c.begin(key).one_phase(&[put(key, "1")]));
    let proposed: Vec<_> = keys.into_iter().zip(&leaders).map(propose).collect();
    let after = c.ts();
    c.start_background_tasks();
    c.until("a round has given up waiting for the commits", || {
        is_not_ready(&idle.stale(2), "idle", MAX) > after
    });
    let closed_for = |(key, leader): (&str, &Endpoint)| is_not_ready(&leader.stale(2), key, MAX);
    let closed: Vec<_> = keys.into_iter().zip(&leaders).map(closed_for).collect();
    c.env.heal();
    for ((key, proposed), closed) in keys.into_iter().zip(proposed).zip(closed) {
        assert!(
            proposed.ok().one_pc_commit_ts > closed,
            "a follower would miss the write of {key}"
        );
    }
}

#[test]
fn a_follower_that_lags_stays_at_the_timestamp_that_it_has_the_entries_for() {
    let (c, s) = Stores::three();
    let old = c.put("k", "old");
    c.await_followers(&s);
    c.close(&[1, 3]);
    c.env.hold(3);
    let new = c.put("k", "new");
    for _ in 0..2 {
        c.close(&[1, 3]);
        is_not_ready(&s.stale(3), "k", new);
        assert_eq!(s.stale(3).value("k", old), "old");
    }
    c.env.heal();
    c.await_followers(&s);
    assert_eq!(s.stale(3).value("k", new), "new");
}

#[test]
fn a_store_closes_nothing_more_for_a_region_that_it_has_ceased_to_lead() {
    let (c, s) = Stores::three();
    c.put("k", "old");
    c.await_followers(&s);
    c.close(&[1, 3]);
    c.env.hold(3);
    c.transfer("k", 2);
    let new = c.put("k", "new");
    c.close(&[1, 3]);
    is_not_ready(&s.stale(3), "k", new);
}

#[test]
fn what_is_closed_for_a_region_says_nothing_of_the_keys_that_it_takes_over() {
    let (c, _) = Stores::three();
    c.put("a", "1");
    c.split("m");
    let (left, _) = (c.transfer("a", 1), c.transfer("z", 2));
    c.await_followers(&left);
    let t = c.begin("z");
    c.at("z").ok(t.with_primary("y").one_phase(&[put("y", "1")]));
    c.close(&[1, 3]);
    let closed = is_not_ready(&left.stale(3), "a", MAX);
    assert!(c.at("z").ok(t.one_phase(&[put("z", "1")])).one_pc_commit_ts < closed);
    let merged = c.merge("z", "a");
    c.await_followers(&merged);
    is_not_ready(&merged.stale(3), "z", closed);
    assert!(left.stale(3).refuses(get("a", closed)).epoch_not_match.is_some());
    c.close(&[1, 3]);
    assert_eq!(merged.stale(3).value("z", closed), "1");
}

fn is_quiescent(c: &Stores) -> bool {
    (1..=3).all(|store| c.storage(store).store().quiesce_counts().quiescent() == 1)
}

/// A quiescent region in which `k` is 1.
fn quiescent_region() -> (Stores, Endpoint) {
    let (c, s) = Stores::with(3, |config| config.quiesce_idle_regions = true);
    c.put("k", "1");
    c.until("it is quiescent", || {
        c.env.clock.skip(Duration::from_millis(20));
        is_quiescent(&c)
    });
    (c, s)
}

#[test]
fn closing_timestamps_leaves_a_quiescent_region_quiescent() {
    let (c, s) = quiescent_region();
    let now = c.ts();
    c.start_background_tasks();
    c.until("it is closed", || s.on(2).safe_ts() > now);
    assert_eq!(s.stale(2).value("k", now), "1");
    let later = c.ts();
    c.close(&[1, 2]);
    assert_eq!(s.stale(2).value("k", later), "1");
    assert!(is_quiescent(&c));
}

#[test]
fn what_is_closed_for_a_region_that_woke_needs_its_new_entries() {
    let (c, s) = quiescent_region();
    c.close(&[1, 3]);
    c.env.hold(3);
    let new = c.put("k", "2");
    c.close(&[1, 3]);
    is_not_ready(&s.stale(3), "k", new);
    c.env.heal();
    c.await_followers(&s);
    assert_eq!(s.stale(3).value("k", new), "2");
}

#[test]
fn a_quiescent_leader_stops_closing_timestamps_when_its_followers_fall_silent() {
    let (c, s) = quiescent_region();
    c.close(&[1]);
    let closed = s.safe_ts();
    assert_ne!(closed, 0);
    c.env.partition(1);
    // The lease ends before the worker notices that the other stores are silent.
    while s.has_lease() {
        c.env.clock.skip(Duration::from_millis(100));
    }
    // So does a lease that a response in flight renews.
    c.env.clock.skip(Duration::from_secs(1));
    c.close(&[1]);
    assert_eq!(s.safe_ts(), closed);
}

#[test]
fn the_safe_timestamp_of_a_store_is_the_least_of_a_range_and_below_its_locks() {
    let (c, _) = Stores::three();
    c.split("m");
    let (left, right) = (c.transfer("a", 1), c.transfer("z", 2));
    let safe_ts = |start: &str, end: &str| {
        let key_range = Some(KeyRange { start_key: bytes(start), end_key: bytes(end) });
        left.on(3).ok(StoreSafeTsRequest { key_range, context: None }).safe_ts
    };
    let t = c.begin("b");
    left.ok(t.prewrite(&[put("b", "1")]));
    right.ok(c.pessimistic("z").lock(&["z"]));
    c.await_followers(&left);
    c.await_followers(&right);
    let first = c.ts();
    c.close(&[1, 3]);
    assert_eq!((safe_ts("", ""), safe_ts("m", "")), (0, 0));
    let second = c.ts();
    c.close(&[2, 3]);
    assert!((first..second).contains(&safe_ts("c", "")) && safe_ts("m", "") > second);
    assert_eq!(safe_ts("", ""), t.start - 1);
}

#[test]
fn the_safe_timestamp_of_a_store_with_many_locks_or_tombstones_comes_at_once_and_advances() {
    for are_committed in [false, true] {
        let (c, s) = Stores::one();
        let names: Vec<String> = (0..5_000).map(|number| format!("k{number:04}")).collect();
        let t = c.begin(&names[0]);
        s.ok(t.prewrite(&names.iter().map(|key| put(key, "")).collect::<Vec<_>>()));
        if are_committed {
            s.ok(t.resolve(c.ts()));
        }
        c.await_followers(&s);
        c.close(&[1]);
        let first = s.safe_ts();
        assert_eq!(first == t.start - 1, !are_committed);

        // A scan would take another thread.
        let at_once = c.run(async {
            let request = StoreSafeTsRequest::default().into();
            c.storage(1).handle(request, Caller::default()).now_or_never()
        });
        let response = StoreSafeTsRequest::response(at_once.expect("no scan").unwrap().reply);
        assert_eq!(response.unwrap().safe_ts, first);

        s.ok(t.resolve(0));
        c.await_followers(&s);
        let now = c.ts();
        c.close(&[1]);
        c.until("it advances", || s.safe_ts() > now);
    }
}
