//! Leader crashes between the proposal of a command and its response.

use esker_rpc::service::Procedure;

use crate::harness::*;

/// Proposes a command twice, killing the leader each time. The first entry reaches no other store,
/// and leaves no trace. The second reaches the others, and is applied completely. Returns the
/// response to the third attempt.
#[track_caller]
fn killed_twice<P>(c: &Stores, keys: &[&str], request: P) -> P::Response
where
    P: Procedure<Response: HasErrors> + Clone,
{
    let state = || keys.iter().map(|key| c.at(key).show(key)).collect::<Vec<_>>();
    let before = state();
    c.env.spares_confirmations.store(true, std::sync::atomic::Ordering::SeqCst);
    for survives in [false, true] {
        let s = c.at(keys[0]);
        c.await_followers(&s);
        let others = || (1..=3).filter(|other| *other != s.store);
        if survives {
            others().for_each(|other| c.env.set_fault(other, s.store, LinkFault::Lost))
        } else {
            c.env.partition(s.store)
        }
        let in_flight = s.propose(request.clone());
        c.until("they have it", || {
            !survives || others().all(|other| s.on(other).last() == s.last())
        });
        c.kill(s.store);
        let error = in_flight.refused();
        assert!(error.undetermined_result.is_some(), "{error:?}");
        c.env.heal();
        c.elect();
        c.restart(s.store);
        for (before, after) in before.iter().zip(state()) {
            assert_eq!(*before != after, survives, "{after:?}");
        }
    }
    let (s, after) = (c.at(keys[0]), state());
    let response = s.ok(request);
    assert_eq!(state(), after, "the third attempt has changed something");
    c.await_followers(&s);
    for cf in Cf::TRANSACTIONAL {
        assert!((2..=3).all(|store| c.stored(store, cf) == c.stored(1, cf)));
    }
    response
}

const BOTH: &[&str] = &["a", "b"];

fn both() -> [Mutation; 2] {
    [put("a", "1"), put("b", &long("1"))]
}

#[track_caller]
fn assert_committed(c: &Stores, commit_ts: u64) {
    assert_eq!(shown(&c.at("a").ok(scan(commit_ts - 1)).pairs), "");
    assert_eq!(shown(&c.at("a").ok(scan(commit_ts)).pairs), format!("a=1 b={}", long("1")));
}

#[test]
fn each_step_of_a_pessimistic_transaction_survives_a_leader_crash() {
    let (c, _) = Stores::three();
    let t = c.pessimistic("a");
    killed_twice(&c, BOTH, t.lock(BOTH));
    killed_twice(&c, BOTH, t.unlock(BOTH));
    c.at("a").ok(t.lock(BOTH));
    assert_eq!(killed_twice(&c, &["a"], t.heart_beat(2 * TTL)).lock_ttl, 2 * TTL);
    killed_twice(&c, BOTH, t.prewrite(&both()));
    assert_committed(&c, killed_twice(&c, BOTH, t.commit(BOTH, c.ts())).commit_version);
}

#[test]
fn one_phase_commit_gc_and_range_deletion_survive_a_leader_crash() {
    let (c, _) = Stores::three();
    assert_committed(&c, killed_twice(&c, BOTH, c.begin("a").one_phase(&both())).one_pc_commit_ts);
    let safe_point = c.commit(&both());
    c.env.set_safe_point(safe_point);
    killed_twice(&c, BOTH, GcRequest { safe_point, context: None });
    killed_twice(&c, BOTH, DeleteRangeRequest::default());
}

#[test]
fn an_async_commit_and_its_resolution_survive_a_leader_crash() {
    let (c, _) = Stores::three();
    let t = c.begin("a");
    let commit_ts = killed_twice(&c, BOTH, t.prewrite_async(&both(), &["b"])).min_commit_ts;
    assert_eq!(c.at("b").ok(t.secondaries(&["b"])).locks[0].min_commit_ts, commit_ts);
    killed_twice(&c, BOTH, t.resolve(commit_ts));
    assert_committed(&c, commit_ts);
}

#[test]
fn each_kind_of_rollback_survives_a_leader_crash() {
    let (c, s) = Stores::three();
    let t = c.begin("p");
    s.ok(t.prewrite(&[put("p", "1"), put("q", "1")]));
    // A rollback that lacks the primary first checks that key, which a partitioned leader cannot
    // do.
    let whole = c.begin("a");
    s.ok(whole.prewrite(&both()));
    let status = killed_twice(&c, &["p"], t.status(MAX));
    assert_eq!((status.lock_ttl, status.commit_version), (0, 0));
    killed_twice(&c, &["q"], t.cleanup("q", 0));
    killed_twice(&c, BOTH, whole.rollback(BOTH));
    assert_eq!(killed_twice(&c, &["missing"], t.secondaries(&["missing"])), Default::default());
    assert_eq!(shown(&c.at("a").ok(scan(c.ts())).pairs), "");
}
