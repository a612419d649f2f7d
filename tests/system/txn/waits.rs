//! Pessimistic transactions that want the same keys.

use std::time::{Duration, Instant};

use esker::{Bytes, ClientError, TxnOptions};

use super::world::{Delivery, TTL, World, options, some, spread};
use crate::common::alone;

type Outcome = Result<(), ClientError>;

#[tokio::test(flavor = "multi_thread")]
async fn waiters_get_a_lock_by_their_age() -> Outcome {
    let world = World::start().await;
    let mut holder = world.client.begin_pessimistic().await?;
    holder.put("m/queue", "").await?;
    let mut waiters = Vec::new();
    for name in ["0", "1", "2", "3"] {
        waiters.push((name, world.client.begin_pessimistic().await?));
    }
    let mut waiting = Vec::new();
    // The youngest comes first.
    for (name, mut txn) in waiters.into_iter().rev() {
        let start = txn.start_ts();
        waiting.push(tokio::spawn(async move {
            let before = txn.get_for_update("m/queue").await?.unwrap_or_default();
            txn.put("m/queue", [&before[..], name.as_bytes()].concat()).await?;
            txn.commit().await
        }));
        world.queued(start).await;
    }
    holder.commit().await?;
    for waiter in waiting {
        waiter.await.expect("no panic")?;
    }
    assert_eq!(world.read(&["m/queue".into()]).await, [some("0123")]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_across_stores_is_found_within_100_ms_and_one_transaction_fails() -> Outcome {
    let _alone = alone().await;
    let world = World::start().await;
    let mut found_after = Vec::new();
    for round in 0..5 {
        let keys = spread(&round.to_string());
        let mut circle = Vec::new();
        for key in &keys {
            let mut txn = world.client.begin_pessimistic().await?;
            txn.put(key.clone(), "set").await?;
            circle.push(txn);
        }
        let (mut waiting, mut closed) = (Vec::new(), Instant::now());
        for (at, mut txn) in circle.into_iter().enumerate() {
            let (start, next) = (txn.start_ts(), keys[(at + 1) % 3].clone());
            closed = Instant::now();
            waiting.push(tokio::spawn(async move {
                let locked = txn.put(next, "set").await;
                (locked, Instant::now(), txn.commit().await)
            }));
            if at < 2 {
                world.queued(start).await;
            }
        }
        for waiter in waiting {
            match waiter.await.expect("no panic") {
                (Ok(()), _, Ok(_)) => {}
                (Err(ClientError::Deadlock { .. }), at, Err(ClientError::RolledBack { .. })) => {
                    found_after.push(at - closed);
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(found_after.len(), round + 1, "one fails");
    }
    // The median, because a test shares its machine. Each includes the release of the victim's lock.
    found_after.sort();
    println!("deadlocks ended after {found_after:?}");
    assert!(found_after[2] < Duration::from_millis(100), "{found_after:?}");
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_keep_the_locks_of_a_slow_transaction() -> Outcome {
    let world = World::start().await;
    let keys = spread("slow");
    let mut slow = world.client.begin(options(true, true, true)).await?;
    slow.lock(keys.clone()).await?;
    let mut other =
        world.client.begin(TxnOptions { lock_wait: TTL * 3, ..options(true, true, true) }).await?;
    match other.put(keys[2].clone(), "other").await {
        Err(ClientError::LockWaitTimeout { other, waited, .. }) => {
            assert!(other == slow.start_ts() && waited >= TTL * 3, "{other} {waited:?}");
        }
        ended => panic!("the lock has expired: {ended:?}"),
    }
    // It holds nothing, and may go on. An optimistic one does not wait for such a lock.
    other.put("a/elsewhere", "other").await?;
    other.commit().await?;
    let mut optimistic = world.client.begin_optimistic().await?;
    optimistic.put(keys[1].clone(), "other").await?;
    let lost = optimistic.commit().await;
    assert!(matches!(lost, Err(ClientError::Conflict { .. })), "{lost:?}");
    assert_eq!(world.client.resolve_abandoned(..).await?.alive, 3);
    slow.put(keys[2].clone(), "slow").await?;
    slow.commit().await?;
    assert_eq!(world.read(&keys).await, [None, None, some("slow")]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_ends_in_any_way_holds_nothing() -> Outcome {
    let world = World::start().await;
    let (client, keys) = (&world.client, spread("k"));
    for is_dropped in [false, true] {
        let mut txn = client.begin_pessimistic().await?;
        txn.lock(keys.clone()).await?;
        let locked: Vec<Bytes> =
            client.locks(.., 2).await?.into_iter().map(|lock| lock.key).collect();
        assert_eq!(locked, keys[..2]);
        if is_dropped {
            drop(txn);
            client.flush().await;
        } else {
            txn.rollback().await?;
        }
        assert_eq!(client.locks(.., 10).await?, []);
    }
    // It never hears that it has the lock, and does not go on with another primary (tidb#42937).
    let (deaf, tap) = world.tapped(Duration::from_secs(1), |request| match request.name() {
        "PessimisticLock" => Delivery::ResponseIsLost,
        _ => Delivery::Arrives,
    });
    let mut txn = deaf.begin_pessimistic().await?;
    assert!(matches!(txn.put("a/k", "new").await, Err(ClientError::Deadline { .. })));
    *tap.rule.lock() = Box::new(|_| Delivery::Arrives);
    tap.until(|seen| seen.in_flight == 0).await;
    assert!(matches!(txn.put("m/k", "new").await, Err(ClientError::RolledBack { .. })));
    assert!(matches!(txn.commit().await, Err(ClientError::RolledBack { .. })));
    deaf.flush().await;
    assert_eq!(client.locks(.., 10).await?, []);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_was_locked_past_a_newer_version_is_read_as_that_version() {
    let world = World::start().await;
    let keys = spread("past");
    world.write(&keys, "old").await;
    let mut txn = world.client.begin_pessimistic().await.expect("it begins");
    world.write(&keys[..2], "new").await;
    world.client.delete(keys[1].clone()).await.expect("it is deleted");
    txn.lock(keys.clone()).await.expect("it has read nothing");
    for (key, value) in keys.iter().zip([some("new"), None, some("old")]) {
        assert_eq!(txn.get(key.clone()).await.expect("it is read"), value);
    }
    txn.commit().await.expect("it commits");
    assert_eq!(world.read(&keys).await, [some("new"), None, some("old")]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_of_a_hot_key_take_turns_and_none_fails() -> Outcome {
    let world = World::start().await;
    let writers = (0..32).map(async |_| {
        // Clients that share nothing, as those of different processes.
        let client = world.cluster.txn_client().await.expect("a client");
        for _ in 0..4 {
            client.put("m/hot", "value").await?;
        }
        Ok::<_, ClientError>(())
    });
    futures_util::future::try_join_all(writers).await?;
    let versions = world.client.history("m/hot").await?.versions;
    assert_eq!(versions.iter().filter(|version| version.value.is_some()).count(), 32 * 4);
    world.stop().await;
    Ok(())
}
