//! Garbage collection in a real cluster: safe points that others move, and the one that moves by itself.

use std::time::Duration;

use esker::watch::{self, Event, WatchOptions};
use esker::{Bytes, ClientError, Cluster, ClusterOptions, PlacementClient, TxnOptions};
use esker_client::placement::GcStatus;
use esker_model::Timestamp;
use esker_rpc::proto::esker::ChangeSetting;
use esker_rpc::proto::esker::scheduling_request::Change;
use esker_rpc::service::Request;

use super::world::{Delivery, World, options, some, spread};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

async fn set_life_time(placement: &PlacementClient, value: &str) -> Outcome {
    let set = ChangeSetting { name: "gc-life-time".to_owned(), value: value.to_owned() };
    assert_eq!(placement.calls().configure_scheduling(Some(Change::Set(set))).await?.refusal, "");
    Ok(())
}

async fn status_until(world: &World, what: &str, is_so: impl Fn(&GcStatus) -> bool) -> GcStatus {
    eventually(what, MAX_WAIT, async || {
        let status =
            world.cluster.placement().calls().gc_status().await.expect("placement responds");
        if is_so(&status) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

/// Returns when the safe point is at `point`, and placement gives `holder` as the reason.
async fn held_at(world: &World, point: Timestamp, holder: &str) {
    let status = status_until(world, holder, |status| {
        status.safe_point >= point && status.held_by.as_ref().is_some_and(|by| by.contains(holder))
    });
    assert_eq!(status.await.safe_point, point);
}

async fn only_one_version_is_left(world: &World, key: &Bytes) {
    eventually("the old versions are gone", MAX_WAIT, async || {
        let versions = world.client.history(key.clone()).await.expect("it is read").versions;
        if versions.len() == 1 { Ok(()) } else { Err(format!("{versions:?}")) }
    })
    .await;
}

/// Commits "new" to all keys, leaves all but the first locked, and overwrites the first with "newest".
async fn abandon_secondaries(world: &World, keys: &[Bytes; 3]) -> Outcome {
    world.write(keys, "old").await;
    let primary = keys[0].clone();
    let (dying, tap) = world.tapped(MAX_WAIT, move |request| match request {
        Request::Commit(commit) if commit.keys[0] != primary => Delivery::Vanishes,
        _ => Delivery::Arrives,
    });
    let mut txn = dying.begin(options(false, false, false)).await?;
    for key in keys {
        txn.put(key.clone(), "new").await?;
    }
    txn.commit().await?;
    tap.until(|seen| !seen.held.is_empty()).await;
    world.write(&keys[..1], "newest").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_safe_point_that_is_moved_without_resolving_locks_tears_no_transaction() -> Outcome {
    let world = World::start().await;
    // The last two are keys of two keyspaces of API version 2.
    let keys = [&b"a/k"[..], b"x\0\0\x01k", b"x\0\0\x02k"].map(Bytes::from_static);
    abandon_secondaries(&world, &keys).await?;
    let lasting = TxnOptions { pessimistic: true, lock_ttl: MAX_WAIT, ..TxnOptions::default() };
    let mut live = world.client.begin(lasting).await?;
    live.put("m/live", "kept").await?;

    let now = world.client.timestamp().await?;
    assert_eq!(world.cluster.placement().calls().update_gc_safe_point(now.0).await?, now.0);
    held_at(&world, live.start_ts().previous(), "live transaction").await;
    only_one_version_is_left(&world, &keys[0]).await;
    assert_eq!(world.read(&keys).await, [some("newest"), some("new"), some("new")]);
    live.commit().await?;
    status_until(&world, "the request is carried out", |status| status.safe_point == now).await;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_runs_by_itself_behind_barriers_transactions_and_snapshots() -> Outcome {
    let world = World::start().await;
    let (client, placement, keys) = (&world.client, world.cluster.placement(), spread("k"));
    assert_eq!(placement.calls().gc_status().await?.life_time, Some(Duration::from_secs(600)));
    abandon_secondaries(&world, &keys).await?;
    let barrier = client.timestamp().await?;
    placement.set_gc_barrier("backup", barrier, Duration::from_secs(3_600)).await?;
    world.write(&["a/read".into()], "seen").await;
    // It has no lock, so only its client knows of it.
    let mut txn = client.begin_optimistic().await?;
    let snapshot = client.snapshot(client.timestamp().await?);
    world.write(&["a/read".into()], "unseen").await;

    set_life_time(placement, "1s").await?;
    held_at(&world, barrier, "backup").await;
    only_one_version_is_left(&world, &keys[0]).await;
    assert_eq!(world.read(&keys).await, [some("newest"), some("new"), some("new")]);

    placement.delete_gc_barrier("backup").await?;
    held_at(&world, txn.start_ts().previous(), "transaction or snapshot").await;
    // The key has changed, so a validated read would fail the commit.
    assert_eq!(txn.snapshot().get("a/read").await?, some("seen"));
    txn.put("t/written", "late").await?;
    txn.commit().await?;

    held_at(&world, snapshot.timestamp().previous(), "transaction or snapshot").await;
    assert_eq!(snapshot.get("a/read").await?, some("seen"));
    drop(snapshot);
    only_one_version_is_left(&world, &"a/read".into()).await;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_waits_for_a_watch_that_nobody_reads() -> Outcome {
    let world = World::start().await;
    let key = Bytes::from("a/watched");
    let since = world.write(std::slice::from_ref(&key), "old").await;
    let options = WatchOptions::new().since(since);
    let mut watch = world.client.watch_with(watch::key(key.clone()), options).await?;
    let last = world.write(std::slice::from_ref(&key), "new").await;
    set_life_time(world.cluster.placement(), "1s").await?;
    held_at(&world, since.previous(), "transaction or snapshot").await;

    while !matches!(watch.next().await?, Event::Resolved(at) if at > last) {}
    only_one_version_is_left(&world, &key).await;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_raw_keys_is_not_scanned_for_locks() -> Outcome {
    let cluster = Cluster::start(ClusterOptions::default()).await.expect("the cluster starts");
    cluster.client().await.expect("a client").put("raw", "1").await?;
    set_life_time(cluster.placement(), "1s").await?;
    // A cluster with transactions that starts later shows when a round would have run.
    let other = World::start().await;
    set_life_time(other.cluster.placement(), "1s").await?;
    let written = other.write(&spread("k"), "1").await;
    status_until(&other, "it collects", |status| status.safe_point > written).await;
    assert_eq!(cluster.placement().calls().gc_status().await?.safe_point, Timestamp::ZERO);
    tokio::join!(cluster.stop(), other.stop());
    Ok(())
}
