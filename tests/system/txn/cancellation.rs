//! Futures that are dropped. The locks of these tests never expire, so only their client can remove them.

use std::time::Duration;

use esker::{ClientError, TxnOptions};
use futures_util::FutureExt;

use super::world::{Delivery, World, is_served, options, some, spread};
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

fn lasting(async_commit: bool, pessimistic: bool) -> TxnOptions {
    TxnOptions { lock_ttl: Duration::from_secs(3600), ..options(async_commit, true, pessimistic) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_is_dropped_after_any_request_is_whole_and_leaves_no_lock() -> Outcome {
    let world = World::start().await;
    // Three prewrites decide an async commit. One in two phases also needs the commit of its primary.
    for (is_async, deciding) in [(true, 3), (false, 4)] {
        for pessimistic in [false, true] {
            for served in 1..=deciding {
                let case = format!("async {is_async}, pessimistic {pessimistic}, {served} served");
                let keys = spread(&case);
                world.write(&keys, "old").await;
                let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
                let mut txn = client.begin(lasting(is_async, pessimistic)).await?;
                for key in &keys {
                    txn.put(key.clone(), "new").await?;
                }
                // The test delivers the last request itself, so that the client gets no response to it.
                let mut commit = Box::pin(txn.commit());
                let mut sent = 0;
                *tap.rule.lock() = Box::new(move |_| {
                    sent += 1;
                    if sent < served { Delivery::Arrives } else { Delivery::Vanishes }
                });
                tokio::select! {
                    ended = &mut commit => panic!("{case}: {ended:?}"),
                    () = tap.until(|seen| !seen.held.is_empty() && seen.in_flight == 0) => {}
                }
                let (store, last) = tap.seen.borrow().held[0].clone();
                let reply = world.deliver(store, last).await;
                let is_decided = served == deciding
                    && is_served(&reply)
                    && tap.seen.borrow().served_requests.iter().all(|(.., reply)| is_served(reply));

                *tap.rule.lock() = Box::new(|_| Delivery::Arrives);
                drop(commit);
                client.flush().await;
                let late = tap.seen.borrow().held.clone();
                for (store, request) in late {
                    world.deliver(store, request).await;
                }
                assert_eq!(world.client.locks(.., 10).await?, [], "{case}");
                let value = some(if is_decided { "new" } else { "old" });
                assert_eq!(world.read(&keys).await, vec![value; 3], "{case}");
            }
        }
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_call_that_is_dropped_in_the_queue_releases_everything_and_gets_nothing() -> Outcome
{
    let world = World::start().await;
    let mut holder = world.client.begin(lasting(true, true)).await?;
    holder.lock(["m/wanted"]).await?;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let mut txn = client.begin(lasting(true, true)).await?;
    txn.lock(["a/held"]).await?;
    let start = txn.start_ts();
    tokio::select! {
        ended = txn.lock(["m/wanted"]) => panic!("{ended:?}"),
        () = world.queued(start) => {}
    }
    client.flush().await;
    holder.rollback().await?;
    // The request is still at the store, and its turn comes now.
    tap.until(|seen| seen.in_flight == 0).await;
    assert_eq!(world.client.locks(.., 10).await?, []);
    assert!(matches!(txn.commit().await, Err(ClientError::RolledBack { .. })));
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_rollback_and_a_transaction_dropped_outside_the_runtime_leave_no_lock() -> Outcome
{
    let world = World::start().await;
    for has_runtime in [true, false] {
        let mut txn = world.client.begin(lasting(true, true)).await?;
        txn.lock(spread("k")).await?;
        if has_runtime {
            let _ = txn.rollback().now_or_never();
        } else {
            std::thread::spawn(move || drop(txn)).join().expect("no panic");
        }
        world.client.flush().await;
        assert_eq!(world.client.locks(.., 10).await?, []);
    }
    world.stop().await;
    Ok(())
}
