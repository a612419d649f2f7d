//! A coordinator that dies, and requests and responses that are lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use esker::{Bytes, ClientError, TxnClient, TxnOptions};
use esker_model::{Timestamp, memcomparable};
use esker_rpc::proto::kvrpcpb::CheckTxnStatusRequest;
use esker_rpc::service::{Reply, Request};
use futures_util::future::join_all;
use tokio::task::JoinHandle;

use super::world::{Delivery, TTL, Tap, World, is_served, options, some, spread};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

/// The deadline of a client that is to give up.
pub const SHORT_DEADLINE: Duration = Duration::from_secs(1);

/// Writes `new` to all keys, in a task of its own.
fn begin(
    client: &TxnClient,
    options: TxnOptions,
    keys: &[Bytes],
) -> JoinHandle<Result<Timestamp, ClientError>> {
    let (client, keys) = (client.clone(), keys.to_vec());
    tokio::spawn(async move {
        let mut txn = client.begin(options).await?;
        for key in keys {
            txn.put(key, "new").await?;
        }
        txn.commit().await
    })
}

pub fn writes(request: &Request, key: &Bytes) -> bool {
    matches!(request, Request::Prewrite(prewrite) if prewrite.mutations.iter().any(|one| one.key == key))
}

/// Ends a coordinator when a request of it has vanished, and the others are served.
async fn die<T>(coordinator: JoinHandle<T>, tap: &Tap, is_far_enough: impl Fn(usize) -> bool) {
    tap.until(|seen| {
        let served = seen.served_requests.iter().filter(|(.., reply)| is_served(reply));
        let steps = served.filter(|(_, request, _)| request.name() != "TxnHeartBeat").count();
        !seen.held.is_empty() && seen.in_flight == 0 && is_far_enough(steps)
    })
    .await;
    *tap.rule.lock() = Box::new(|_| Delivery::Vanishes);
    coordinator.abort();
    tap.until(|seen| seen.in_flight == 0).await;
}

/// Checks that a reader and then a writer find this value in all keys, and wait no longer than the
/// locks of a coordinator that has just died stay.
async fn find(world: &World, keys: &[Bytes], value: &'static str, case: &str) -> Duration {
    let died = Instant::now();
    assert_eq!(world.read(keys).await, vec![some(value); keys.len()], "{case}");
    let mut txn = world.client.begin(options(true, true, true)).await.expect(case);
    // The primary last, which is the hard way.
    for key in keys.iter().rev() {
        assert_eq!(txn.get_for_update(key.clone()).await.expect(case), some(value), "{case}");
    }
    let waited = died.elapsed();
    txn.commit().await.expect(case);
    // A writer checks a lock's holder every third of the time. The rest is for a busy machine.
    assert!(waited < TTL * 3, "{case}: {waited:?}");
    waited
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_dies_after_each_step_of_each_kind_of_commit() -> Outcome {
    let world = World::start().await;
    let mut longest = Duration::ZERO;
    // The kind, its requests after the locks, and how many of those decide it.
    for (kind, steps, deciding) in [("one phase", 1, 1), ("async", 6, 3), ("two phases", 6, 4)] {
        for pessimistic in [false, true] {
            let locks = if pessimistic { 3 } else { 0 };
            let (world, options) = (&world, options(kind != "two phases", true, pessimistic));
            let cases = (0..=locks + steps).map(|allowed| async move {
                let case = format!("{kind}, pessimistic {pessimistic}, after {allowed} requests");
                let keys = match kind {
                    "one phase" => [1, 2, 3].map(|number| format!("m/{case}/{number}").into()),
                    _ => spread(&case),
                };
                world.write(&keys, "old").await;
                let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
                let counted = Arc::downgrade(&tap);
                *tap.rule.lock() = Box::new(move |request| {
                    let tap = counted.upgrade().expect("it is called by the tap");
                    let seen = tap.seen.borrow();
                    let served = seen.served_requests.iter().filter(|(.., reply)| is_served(reply));
                    match request.name() {
                        "TxnHeartBeat" => Delivery::IsLost,
                        _ if served.count() + seen.in_flight < allowed => Delivery::Arrives,
                        _ => Delivery::Vanishes,
                    }
                });
                let coordinator = begin(&client, options, &keys);
                if allowed == locks + steps {
                    coordinator.await.expect("no panic").expect(&case);
                    client.flush().await;
                    assert_eq!(tap.served().len(), allowed, "{case}: these are all steps");
                } else {
                    die(coordinator, &tap, |steps| steps == allowed).await;
                }
                find(world, &keys, if allowed >= locks + deciding { "new" } else { "old" }, &case)
                    .await
            });
            longest = join_all(cases).await.into_iter().fold(longest, Duration::max);
        }
    }
    println!("locks of {TTL:?} held others up for at most {longest:?}");
    world.client.flush().await;
    assert_eq!(world.client.locks(.., 10).await?, []);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prewrite_that_arrives_after_its_transaction_was_resolved_commits_nothing() -> Outcome {
    let world = World::start().await;
    let kinds = [(true, false), (true, true), (false, false), (false, true)];
    let cases = kinds.into_iter().flat_map(|kind| [(kind, 0), (kind, 2)]);
    let cases = cases.map(async |((is_async, pessimistic), late)| {
        let case = format!("async {is_async}, pessimistic {pessimistic}, without key {late}");
        let keys = spread(&case);
        world.write(&keys, "old").await;
        let late = keys[late].clone();
        let (client, tap) = world.tapped(MAX_WAIT, move |request| {
            if writes(request, &late) { Delivery::Vanishes } else { Delivery::Arrives }
        });
        let coordinator = begin(&client, options(is_async, true, pessimistic), &keys);
        die(coordinator, &tap, |steps| steps == if pessimistic { 5 } else { 2 }).await;
        find(&world, &keys, "old", &case).await;
        let (store, prewrite) = tap.seen.borrow().held[0].clone();
        world.deliver(store, prewrite).await;
        find(&world, &keys, "old", &case).await;
    });
    join_all(cases).await;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outcome_is_unknown_only_if_a_lost_request_could_decide_it() {
    let world = World::start().await;
    // Async commit, one phase, the request and the key that are lost, how, and what is said and found.
    let cases = [
        (true, true, "Prewrite", 0, Delivery::ResponseIsLost, true, "new"),
        (false, true, "Prewrite", 0, Delivery::ResponseIsLost, true, "new"),
        (true, true, "Prewrite", 0, Delivery::IsLost, true, "old"),
        (true, false, "Prewrite", 2, Delivery::ResponseIsLost, true, "new"),
        (true, false, "Prewrite", 2, Delivery::IsLost, true, "old"),
        (false, false, "Prewrite", 2, Delivery::ResponseIsLost, false, "old"),
        (false, false, "Commit", 0, Delivery::ResponseIsLost, true, "new"),
        (false, false, "Commit", 0, Delivery::IsLost, true, "old"),
    ];
    let cases = cases.into_iter().enumerate().map(async |(number, case)| {
        let (is_async, one_phase, name, lost, delivery, is_unknown, value) = case;
        let case = format!("case {number}");
        let keys = &spread(&case)[..if one_phase { 1 } else { 3 }];
        world.write(keys, "old").await;
        let lost = keys[lost].clone();
        let (client, _) = world.tapped(SHORT_DEADLINE, move |request| {
            let is_lost = request.name() == name && (name == "Commit" || writes(request, &lost));
            if is_lost { delivery } else { Delivery::Arrives }
        });
        let ended = begin(&client, options(is_async, one_phase, false), keys).await;
        let error = ended.expect("no panic").expect_err(&case);
        assert_eq!(
            matches!(error, ClientError::OutcomeUnknown { .. }),
            is_unknown,
            "{case}: {error}"
        );
        assert!(!error.is_retryable(), "{case}: {error}");
        client.flush().await;
        find(&world, keys, value, &case).await;
    });
    join_all(cases).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_that_the_retry_of_a_lost_prewrite_meets_is_a_conflict() -> Outcome {
    let world = World::start().await;
    for (kind, count) in [("one phase", 1), ("async", 3)] {
        let keys = &spread(kind)[..count];
        world.write(keys, "old").await;
        let contended = keys[count - 1].clone();
        let mut other = world.client.begin(options(true, true, true)).await?;
        other.get_for_update(contended.clone()).await?;
        let mut is_first = true;
        let (client, tap) = world.tapped(MAX_WAIT, move |request| {
            let is_lost = writes(request, &contended) && std::mem::take(&mut is_first);
            if is_lost { Delivery::IsLost } else { Delivery::Arrives }
        });
        let ended = begin(&client, options(true, true, false), keys).await.expect("no panic");
        assert!(matches!(ended, Err(ClientError::Conflict { .. })), "{kind}: {ended:?}");

        other.rollback().await?;
        let (store, prewrite) = tap.seen.borrow().held[0].clone();
        world.deliver(store, prewrite).await;
        find(&world, keys, "old", kind).await;
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_outcome_is_settled_permanently_by_any_key_of_its_transaction() -> Outcome {
    let world = World::start().await;
    let kinds = [("one phase", "Prewrite"), ("async", "Prewrite"), ("two phases", "Commit")];
    let cases = kinds.into_iter().flat_map(|kind| {
        [Delivery::ResponseIsLost, Delivery::IsLost].map(|delivery| (kind, delivery))
    });
    let cases = cases.flat_map(|case| [(case, 0), (case, 1)]);
    let cases = cases.enumerate().map(async |(number, (((kind, name), delivery), asked))| {
        let case = format!("case {number}");
        let keys = match kind {
            "one phase" => [1, 2, 3].map(|key| format!("m/{case}/{key}").into()),
            _ => spread(&case),
        };
        world.write(&keys, "old").await;
        let lost = keys[2].clone();
        let (client, tap) = world.tapped(SHORT_DEADLINE, move |request| {
            let is_lost = request.name() == name && (name == "Commit" || writes(request, &lost));
            if is_lost { delivery } else { Delivery::Arrives }
        });
        // The locks do not expire, so nothing but the call can decide.
        let options = TxnOptions { lock_ttl: MAX_WAIT, ..options(kind == "async", true, false) };
        let mut txn = client.begin(options).await.expect(&case);
        for key in &keys {
            txn.put(key.clone(), "new").await.expect(&case);
        }
        let (start, ended) = (txn.start_ts(), txn.commit().await);
        assert!(matches!(ended, Err(ClientError::OutcomeUnknown { .. })), "{case}: {ended:?}");
        let settled = world.client.resolve_outcome(start, keys[asked].clone()).await.expect(&case);
        assert_eq!(settled.is_some(), delivery == Delivery::ResponseIsLost, "{case}");

        let late = tap.seen.borrow().held.clone();
        for (store, request) in late {
            world.deliver(store, request).await;
        }
        let value = if settled.is_some() { "new" } else { "old" };
        assert_eq!(world.read(&keys).await, vec![some(value); 3], "{case}");
        for key in keys {
            assert_eq!(world.client.resolve_outcome(start, key).await.expect(&case), settled);
        }
        start
    });
    let starts = join_all(cases).await;
    world.client.gc(world.client.timestamp().await?).await?;
    let forgotten = world.client.resolve_outcome(starts[2], "m/case 2/1").await;
    assert!(matches!(forgotten, Err(ClientError::OutcomeUnknown { .. })), "{forgotten:?}");
    world.stop().await;
    Ok(())
}

/// A client that never commits, and whose lock on each of three keys names the key at that place of `primaries`.
fn with_primaries(world: &World, keys: &[Bytes], primaries: [usize; 3]) -> TxnClient {
    let keys = keys.to_vec();
    let rule = move |request: &mut Request| {
        if let Request::Prewrite(prewrite) = request {
            let at = keys.iter().position(|key| *key == prewrite.mutations[0].key).expect("a key");
            prewrite.primary_lock = keys[primaries[at]].clone();
        }
        if request.name() == "Prewrite" { Delivery::Arrives } else { Delivery::IsLost }
    };
    world.tapped(SHORT_DEADLINE, rule).0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_follows_a_chain_of_primaries_for_a_client_that_cannot_decide() -> Outcome {
    let world = World::start().await;
    let keys = spread("k");
    let client = with_primaries(&world, &keys, [1, 2, 2]);
    begin(&client, options(true, false, false), &keys).await.expect("no panic")?;
    let cleanup = CheckTxnStatusRequest {
        primary_key: keys[1].clone(),
        lock_ts: world.client.locks(.., 1).await?[0].start_ts.0,
        current_ts: Timestamp::MAX.0,
        rollback_if_not_exist: true,
        ..Default::default()
    };
    let status = world.client.check_txn_status(cleanup).await?;
    assert_ne!(status.commit_version, 0, "{status:?}");
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_that_name_each_other_as_primary_are_resolved() -> Outcome {
    let world = World::start().await;
    let keys = spread("k");
    let client = with_primaries(&world, &keys, [1, 2, 0]);
    for is_async in [false, true] {
        let ended = begin(&client, options(is_async, false, false), &keys).await.expect("no panic");
        let is_unknown = matches!(ended, Err(ClientError::OutcomeUnknown { .. }));
        assert!(if is_async { ended.is_ok() } else { is_unknown }, "{ended:?}");
        let locks = world.client.locks(.., 10).await?;
        assert_eq!(Vec::from_iter(locks.iter().map(|lock| lock.async_commit)), [is_async; 3]);
        world.client.resolve_locks(world.client.timestamp().await?).await?;
        assert_eq!(world.client.locks(.., 10).await?, []);
        assert_eq!(world.read(&keys).await, vec![some("new").filter(|_| is_async); 3]);
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_in_one_phase_that_a_split_separates_happens_once() -> Outcome {
    let world = World::start().await;
    for (number, (is_async, delivery)) in [
        (true, Delivery::IsLost),
        (true, Delivery::ResponseIsLost),
        (false, Delivery::IsLost),
        (false, Delivery::ResponseIsLost),
    ]
    .into_iter()
    .enumerate()
    {
        let keys: [Bytes; 2] = [1, 2].map(|key| format!("m/{number}/{key}").into());
        let (client, tap) = world.tapped(MAX_WAIT, move |_| delivery);
        let coordinator = begin(&client, options(is_async, true, false), &keys);
        tap.until(|seen| {
            !seen.held.is_empty() || seen.served_requests.iter().any(|(.., reply)| is_served(reply))
        })
        .await;
        world.client.kv().split_region(vec![memcomparable::encode(&keys[1])]).await?;
        *tap.rule.lock() = Box::new(|request| {
            if let Request::Prewrite(again) = request {
                assert!(again.context.as_ref().is_some_and(|context| context.is_retry_request));
            }
            Delivery::Arrives
        });
        let commit = coordinator.await.expect("no panic")?;
        client.flush().await;
        for key in keys {
            let history = world.client.history(key).await?;
            let commits: Vec<_> =
                history.versions.iter().map(|version| version.commit_ts).collect();
            assert_eq!((history.lock, commits), (None, vec![commit]), "case {number}");
        }
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_async_commit_of_which_one_store_falls_back_is_decided_by_its_primary() -> Outcome {
    let world = World::start().await;
    for dies in [false, true] {
        let keys = spread(&dies.to_string());
        world.write(&keys, "old").await;
        let refused = keys[1].clone();
        let (client, tap) = world.tapped(MAX_WAIT, move |request| {
            if let (true, Request::Prewrite(prewrite)) = (writes(request, &refused), &mut *request)
            {
                prewrite.max_commit_ts = 1;
            }
            if dies && request.name() == "Commit" { Delivery::Vanishes } else { Delivery::Arrives }
        });
        let coordinator = begin(&client, options(true, true, false), &keys);
        if dies {
            die(coordinator, &tap, |steps| steps == 3).await;
        } else {
            coordinator.await.expect("no panic")?;
            assert!(tap.served().contains(&"Commit"), "the second phase is awaited");
        }
        find(&world, &keys, if dies { "old" } else { "new" }, "tidb#24384").await;
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_moves_a_slow_commit_behind_its_read_and_does_not_wait() -> Outcome {
    let world = World::start().await;
    let keys = spread("k");
    world.write(&keys, "old").await;
    let (client, tap) = world.tapped(MAX_WAIT, |request| match request.name() {
        "Commit" => Delivery::IsLost,
        _ => Delivery::Arrives,
    });
    let coordinator = begin(&client, options(false, false, false), &keys);
    tap.until(|seen| !seen.held.is_empty()).await;
    // Its heartbeats keep it alive.
    world.locks_expire().await;
    let snapshot = world.client.snapshot(world.client.timestamp().await?);
    let old: Vec<(Bytes, Bytes)> = keys.iter().map(|key| (key.clone(), "old".into())).collect();
    assert_eq!(snapshot.scan("", "", 10).await?, old);
    *tap.rule.lock() = Box::new(|_| Delivery::Arrives);
    assert!(coordinator.await.expect("no panic")? > snapshot.timestamp());
    assert_eq!(snapshot.batch_get(keys.clone()).await?, old);
    assert_eq!(world.read(&keys).await, vec![some("new"); 3]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_whose_record_was_collected_before_its_response_came_has_not_failed() -> Outcome {
    let world = World::start().await;
    let keys = &spread("k")[..1];
    let (client, tap) = world.tapped(MAX_WAIT, |request| match request.name() {
        "Commit" => Delivery::ResponseIsLost,
        _ => Delivery::Arrives,
    });
    let coordinator = begin(&client, options(false, false, false), keys);
    let is_commit =
        |request: &Request, reply: &Reply| request.name() == "Commit" && is_served(reply);
    tap.until(|seen| {
        seen.served_requests.iter().any(|(_, request, reply)| is_commit(request, reply))
    })
    .await;
    assert_eq!(world.read(keys).await, [some("new")]);
    world.write(keys, "newer").await;
    world.client.gc(world.client.timestamp().await?).await?;
    eventually("its version is gone", MAX_WAIT, async || {
        let versions = world.client.history(keys[0].clone()).await.expect("it is read").versions;
        if versions.len() == 1 { Ok(()) } else { Err(format!("{versions:?}")) }
    })
    .await;
    *tap.rule.lock() = Box::new(|_| Delivery::Arrives);
    let ended = coordinator.await.expect("no panic");
    assert!(matches!(ended, Err(ClientError::OutcomeUnknown { .. })), "{ended:?}");
    world.stop().await;
    Ok(())
}

/// The commit that it follows may be at the timestamp that placement gives out next. One above that
/// would be hidden from the transaction that gets it.
#[tokio::test(flavor = "multi_thread")]
async fn a_causal_commit_after_a_newer_version_asks_for_a_timestamp_all_the_same() -> Outcome {
    let world = World::start().await;
    let keys = &spread("k")[..1];
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let mut txn = client.begin(TxnOptions { causal: true, ..options(true, true, true) }).await?;
    world.write(keys, "old").await;
    txn.put(keys[0].clone(), "new").await?;
    let before = client.kv().placement().tso(3).await?;
    txn.commit().await?;
    let least =
        tap.seen.borrow().served_requests.iter().find_map(|(_, request, _)| match request {
            Request::Prewrite(prewrite) => Some(prewrite.min_commit_ts),
            _ => None,
        });
    assert!(least > Some(before.0), "{least:?} after {}", before.0);
    world.stop().await;
    Ok(())
}

/// A read at such a timestamp would let a store commit above it. A lock request is a read, too.
#[tokio::test(flavor = "multi_thread")]
async fn no_read_and_no_lock_request_is_ahead_of_placement() -> Outcome {
    let world = World::start().await;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    // Several times, because placement may get past a commit for other reasons.
    for round in 0..5 {
        let keys = spread(&round.to_string());
        let commit = world.write(&keys[..1], "old").await;
        assert_eq!(client.snapshot(commit).get(keys[0].clone()).await?, some("old"));
        assert!(world.client.timestamp().await? > commit, "the read of round {round}");
        let commit = world.write(&keys[..1], "old").await;
        assert_eq!(client.snapshot(commit).stale().get(keys[0].clone()).await?, some("old"));
        assert!(world.client.timestamp().await? > commit, "the stale read of round {round}");

        let mut txn = client.begin_pessimistic().await?;
        let commit = world.write(&keys[..1], "new").await;
        assert_eq!(txn.get_for_update(keys[0].clone()).await?, some("new"));
        assert_eq!(txn.get_for_update(keys[1].clone()).await?, None);
        let next = world.client.timestamp().await?;
        let as_of =
            tap.seen.borrow().served_requests.iter().rev().find_map(
                |(_, request, _)| match request {
                    Request::PessimisticLock(lock) => Some(Timestamp(lock.for_update_ts)),
                    _ => None,
                },
            );
        let as_of = as_of.expect("it has asked for locks");
        assert!(commit <= as_of && as_of < next, "round {round}: {commit}, {as_of}, {next}");
        txn.rollback().await?;
    }
    world.stop().await;
    Ok(())
}

/// Makes lock responses report a commit as later than it is. Returns its new timestamp.
fn report_ahead_of_placement(tap: &Tap, commit: Timestamp) -> Timestamp {
    let ahead = Timestamp::new(commit.physical() + 500, 0);
    *tap.edit.lock() = Box::new(move |reply| {
        if let Reply::PessimisticLock(locked) = reply {
            locked.results.iter_mut().for_each(|forced| forced.locked_with_conflict_ts = ahead.0);
        }
    });
    ahead
}

#[tokio::test(flavor = "multi_thread")]
async fn get_for_update_returns_a_commit_only_when_later_transactions_see_it() -> Outcome {
    let world = World::start().await;
    let keys = &spread("k")[..1];
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let mut txn = client.begin_pessimistic().await?;
    let ahead = report_ahead_of_placement(&tap, world.write(keys, "new").await);
    assert_eq!(txn.get_for_update(keys[0].clone()).await?, some("new"));
    let next = world.client.timestamp().await?;
    assert!(ahead <= next, "a transaction at {next} would miss the commit at {ahead}");
    txn.rollback().await?;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn get_for_update_waits_for_the_commit_that_another_key_was_locked_past() -> Outcome {
    let world = World::start().await;
    let keys = &spread("k")[..2];
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let mut txn = client.begin_pessimistic().await?;
    let commit = world.write(keys, "new").await;
    let ahead = report_ahead_of_placement(&tap, commit);
    txn.put(keys[0].clone(), "newer").await?;
    // The second key is locked as of that commit, so its store reports no conflict. Nor does it wait for the time.
    *tap.edit.lock() = Box::new(|_| {});
    *tap.rule.lock() = Box::new(move |request| {
        if let Request::PessimisticLock(lock) = request {
            (lock.for_update_ts, lock.min_commit_ts) = (commit.0, commit.next().0);
        }
        Delivery::Arrives
    });
    assert_eq!(txn.get_for_update(keys[1].clone()).await?, some("new"));
    let next = world.client.timestamp().await?;
    assert!(ahead <= next, "a transaction at {next} would miss the commit at {ahead}");
    txn.rollback().await?;
    world.stop().await;
    Ok(())
}

/// A store applies a commit before its commit wait. A read below it would cache the value that it has replaced,
/// and a write that depends on that would lose the update.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_locked_past_a_commit_ahead_of_placement_is_read_above_it() -> Outcome {
    let world = World::start().await;
    let keys = &spread("k")[..1];
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let mut txn = client.begin_pessimistic().await?;
    let ahead = report_ahead_of_placement(&tap, world.write(keys, "new").await);
    txn.lock(keys.to_vec()).await?;
    assert_eq!(txn.get(keys[0].clone()).await?, some("new"));
    let next = world.client.timestamp().await?;
    let read_at =
        tap.seen.borrow().served_requests.iter().find_map(|(_, request, _)| match request {
            Request::Get(get) => Some(Timestamp(get.version)),
            _ => None,
        });
    assert!(read_at.is_some_and(|at| ahead <= at && at < next), "{ahead}, {read_at:?}, {next}");
    txn.rollback().await?;
    world.stop().await;
    Ok(())
}
