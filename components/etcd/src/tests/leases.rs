//! Leases, and the locks and elections on them.

use futures_util::FutureExt as _;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::memory::Fault;
use super::*;
use crate::election::Observer;
use crate::error::Error;
use crate::eval::batch::MAX_REVISION_BYTES;

async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

async fn renew(leader: &Leader, id: i64) -> Result<i64> {
    Ok(leader.sequencer.keep_alive(id, &Bytes::new()).await?.ttl)
}

#[tokio::test(start_paused = true)]
async fn an_expired_lease_deletes_the_keys_that_are_still_attached_in_one_revision() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.grant(1, 10).await;
    leader.write(txn([put("a", "", 1), put("b", "", 1), put("moved", "", 1)])).await;
    let revision = leader.write(put("moved", "", 0)).await;
    let mut stream = leader.stream();
    stream.create("a", "\0", 0).await;
    pass(9).await;
    let (left, _) = leader
        .sequencer
        .time_to_live(LeaseTimeToLiveRequest { id: 1, keys: true }, b"")
        .await
        .unwrap();
    assert_eq!(
        (left.ttl, left.granted_ttl, left.keys),
        (1, 10, vec![Bytes::from("a"), Bytes::from("b")])
    );
    pass(2).await;
    assert_eq!(revisions(&stream.drain().await), [revision + 1; 2]);
    assert!(leader.get("moved").await.is_some());
    assert_eq!(renew(&leader, 1).await, Ok(0));
    assert_eq!(leader.kv(put("a", "", 1)).await, Err(Error::LeaseNotFound));
}

#[tokio::test(start_paused = true)]
async fn a_deadline_is_not_recorded_by_the_timestamp_of_a_prepared_transaction() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "", 0)).await;
    sleep(Duration::from_millis(900)).await;
    leader.grant(1, 10).await;
    leader.write(put("a", "", 1)).await;
    drop(leader);
    pass(5).await;
    // Five seconds are left, and a takeover adds four.
    let leader = Leader::start(&memory).await;
    sleep(Duration::from_millis(8_900)).await;
    assert!(leader.get("a").await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_stall_before_a_deadline_is_recorded_does_not_shorten_the_lease() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "", 0)).await;
    sleep(Duration::from_millis(100)).await;
    memory.lock().stall = Some(Duration::from_secs(10));
    leader.grant(1, 60).await;
    leader.write(put("a", "", 1)).await;
    drop(leader);
    let leader = Leader::start(&memory).await;
    pass(59).await;
    assert!(leader.get("a").await.is_some());
    pass(2).await;
    assert!(leader.get("a").await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_renewal_behind_a_long_queue_saves_its_lease_unless_it_is_refused() {
    for (prefix, expected) in [("own/", Ok(5)), ("other/", Ok(0))] {
        let memory = Memory::new();
        let leader = Leader::start(&memory).await;
        let grant = Command::Grant { id: 1, ttl: 5 };
        leader.sequencer.submit(grant, &"own/".into()).await.unwrap();
        let (arrive, arrival) = oneshot::channel();
        memory.lock().fault = Some(Fault::Delay(arrival));
        leader.sequencer.submit_detached(put("a", "", 0)).unwrap();
        pass(1).await;
        for _ in 0..3_000 {
            leader.sequencer.submit_detached(put("a", "", 0)).unwrap();
        }
        let (stalled, prefix) = (pass(10).map(|()| drop(arrive)), prefix.into());
        let (renewed, ()) = tokio::join!(leader.sequencer.keep_alive(1, &prefix), stalled);
        assert_eq!(renewed.map(|it| it.ttl), expected, "{prefix:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_revocation_reads_each_of_many_keys_once() {
    let memory = Memory::new();
    // Avoid the journal, whose rows would not be counted.
    memory.lock().is_one_region = true;
    let leader = Leader::start(&memory).await;
    leader.grant(1, 60).await;
    for round in 0..50 {
        leader.write(txn((0..100).map(|key| put(&format!("{round}/{key}"), "", 1)))).await;
    }
    assert_eq!(leader.sequencer.revoke(1, &Bytes::new()).await, Ok(52));
    assert_eq!(memory.lock().rows_scanned, 5_000);
    assert_eq!(leader.range(span("0", "\0")).await.unwrap().count, 0);
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_revoked_in_parts_is_not_renewed_between_them() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.grant(1, 600).await;
    let value = "v".repeat(1 << 20);
    for key in 0..=MAX_REVISION_BYTES >> 20 {
        leader.write(put(&key.to_string(), &value, 1)).await;
    }
    let (revoked, renewed) =
        tokio::join!(leader.command(Command::Revoke(1)), leader.command(Command::Renew(1)));
    assert!(matches!(revoked, Ok(Outcome::Partial)), "{revoked:?}");
    assert!(matches!(renewed, Err(Error::LeaseNotFound)), "{renewed:?}");
    pass(1).await;
    let left = leader.range(RangeRequest { count_only: true, ..span("0", "\0") }).await;
    assert_eq!(left.unwrap().count, 0, "nobody has asked for the other parts");
}

#[tokio::test(start_paused = true)]
async fn steady_renewals_commit_nothing() {
    let memory = Memory::new();
    // Avoid checkpoints, whose commits would be counted.
    memory.lock().is_one_region = true;
    let leader = Leader::start(&memory).await;
    leader.grant(1, 9).await;
    renew(&leader, 1).await.unwrap();
    let commits = memory.lock().commits;
    for _ in 0..20 {
        pass(3).await;
        assert_eq!(renew(&leader, 1).await, Ok(9));
    }
    assert_eq!(memory.lock().commits, commits);
}

#[tokio::test(start_paused = true)]
async fn a_lease_expires_although_the_response_to_its_renewal_is_never_read() {
    let leader = Leader::start(&Memory::new()).await;
    leader.grant(1, 5).await;
    leader.write(put("a", "", 1)).await;
    let mut unread = renew(&leader, 1).boxed();
    assert!((&mut unread).now_or_never().is_none(), "a first renewal waits for a batch");
    pass(1).await;
    // Advance the clock directly, because a spinning sequencer would keep a sleep from ending.
    tokio::time::advance(Duration::from_secs(60)).await;
    leader.write(put("b", "", 0)).await;
    leader.write(put("b", "", 0)).await;
    assert_eq!(leader.get("a").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_candidate_whose_wait_fails_leaves_the_queue() {
    let quotas = Quotas { watches: esker_common::quota::Quota::new(0), ..Quotas::new(0) };
    let leader = Leader::start_with(&Memory::new(), TestTerm::default(), quotas).await;
    let (caller, name) = (leader.caller(), Bytes::from("lock"));
    for id in [1, 2] {
        leader.grant(id, 60).await;
    }
    caller.campaign(&name, 1, None).await.unwrap();
    assert!(caller.campaign(&name, 2, None).await.is_err());
    pass(1).await;
    assert!(leader.get("lock/1").await.is_some());
    assert_eq!(leader.get("lock/2").await, None);
}

/// etcd#12528 and etcd#15247.
#[tokio::test(start_paused = true)]
async fn a_deposed_leader_revokes_no_lease_that_its_successor_renews() {
    let memory = Memory::new();
    let old = Leader::start(&memory).await;
    old.grant(1, 5).await;
    old.write(put("a", "", 1)).await;
    renew(&old, 1).await.unwrap();
    old.lose_lease();
    assert_eq!(renew(&old, 1).await, Err(Error::LeaderChanged));
    let new = Leader::start(&memory).await;
    for _ in 0..20 {
        assert_eq!(renew(&new, 1).await, Ok(5));
        pass(1).await;
    }
    assert!(new.get("a").await.is_some());
}

/// etcd#9395.
#[tokio::test(start_paused = true)]
async fn elections_do_not_keep_a_lease_alive() {
    let memory = Memory::new();
    let mut leader = Leader::start(&memory).await;
    for (id, key) in [(1, "never renewed"), (2, "renewed once")] {
        leader.grant(id, 60).await;
        leader.write(put(key, "", id)).await;
    }
    renew(&leader, 2).await.unwrap();
    for elapsed in (10..=80).step_by(10) {
        pass(10).await;
        let held = [
            leader.get("never renewed").await.is_some(),
            leader.get("renewed once").await.is_some(),
        ];
        assert_eq!(held, [elapsed <= 60, elapsed <= 70], "after {elapsed} s");
        leader = Leader::start(&memory).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_lasts_its_ttl_after_any_acknowledged_renewal_whenever_the_leader_changes() {
    for (pause, crash) in [(1, 1), (1, 25), (25, 1), (25, 25)] {
        let memory = Memory::new();
        let leader = Leader::start(&memory).await;
        leader.grant(1, 30).await;
        leader.write(put("a", "", 1)).await;
        for _ in 0..2 {
            pass(pause).await;
            assert_eq!(renew(&leader, 1).await, Ok(30));
        }
        pass(crash).await;
        drop(leader);
        let leader = Leader::start(&memory).await;
        pass(29 - crash).await;
        assert!(
            leader.get("a").await.is_some(),
            "renewed after {pause} s, crashed after {crash} s"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_confined_caller_uses_only_the_leases_of_its_prefix() {
    let leader = Leader::start(&Memory::new()).await;
    let (own, other, sequencer) = (Bytes::from("a/"), Bytes::from("b/"), &leader.sequencer);
    sequencer.submit(Command::Grant { id: 1, ttl: 60 }, &own).await.unwrap();
    assert_eq!(sequencer.keep_alive(1, &own).await.unwrap().ttl, 60);
    assert_eq!(sequencer.keep_alive(1, &other).await.unwrap_err(), Error::PermissionDenied);
    assert_eq!(sequencer.revoke(1, &other).await, Err(Error::PermissionDenied));
    assert_eq!(
        sequencer.kv(&put("b/key", "", 1), &other).await.unwrap_err(),
        Error::PermissionDenied
    );
    assert!(sequencer.leases(&other).await.unwrap().0.leases.is_empty());
    assert!(sequencer.revoke(1, &Bytes::new()).await.is_ok());
}

/// etcd#11456.
#[tokio::test(start_paused = true)]
async fn a_lock_is_not_granted_after_its_lease_has_expired() {
    let leader = Leader::start(&Memory::new()).await;
    let (caller, name) = (leader.caller(), Bytes::from("lock"));
    leader.grant(1, 60).await;
    leader.grant(2, 5).await;
    let (held, _) = caller.campaign(&name, 1, None).await.unwrap();
    let releasing = async {
        pass(10).await;
        caller.resign(&held.key, None).await.unwrap();
    };
    let (late, ()) = tokio::join!(caller.campaign(&name, 2, None), releasing);
    assert_eq!(late, Err(Error::SessionExpired));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_candidate_leaves_the_queue_unless_its_call_was_repeated() {
    let leader = Leader::start(&Memory::new()).await;
    let (caller, name, second) = (leader.caller(), Bytes::from("lock"), Duration::from_secs(1));
    for id in 1..=3 {
        leader.grant(id, 60).await;
    }
    let (held, _) = caller.campaign(&name, 1, None).await.unwrap();
    assert!(timeout(second, caller.campaign(&name, 2, None)).await.is_err());
    let (mut first, mut again) =
        (caller.campaign(&name, 3, None).boxed(), caller.campaign(&name, 3, None).boxed());
    assert!(
        timeout(second, &mut first).await.is_err() && timeout(second, &mut again).await.is_err()
    );
    drop(first);
    caller.resign(&held.key, None).await.unwrap();
    let (won, _) = timeout(second, again).await.expect("nobody is before it").unwrap();
    assert!(won.key == "lock/3" && won.rev > held.rev);
}

#[tokio::test(start_paused = true)]
async fn an_observer_sees_every_leader_and_value_in_order() {
    let leader = Leader::start(&Memory::new()).await;
    let (caller, name) = (leader.caller(), Bytes::from("election"));
    let mut observer = Observer::new(leader.caller(), &name);
    leader.grant(1, 60).await;
    leader.grant(2, 60).await;
    let (first, _) = caller.campaign(&name, 1, Some(&"one".into())).await.unwrap();
    assert_eq!(observer.next().await.unwrap().0.value, "one");
    caller.proclaim(&first, "still one".into()).await.unwrap();
    caller.resign(&first.key, Some(first.rev)).await.unwrap();
    caller.campaign(&name, 2, Some(&"two".into())).await.unwrap();
    for expected in ["still one", "two"] {
        assert_eq!(observer.next().await.unwrap().0.value, expected);
    }
    assert_eq!(caller.proclaim(&first, "stale".into()).await, Err(Error::NotElected));
}
