//! Tests of each method's guarantees, without faults.

use std::collections::BTreeMap;
use std::time::Duration;

use esker::{Bytes, ClientError, Isolation, TxnClient, TxnOptions};
use esker_client::txn::Change;
use esker_model::Timestamp;
use esker_rpc::service::Request;

use super::world::{Delivery, World, is_served, options, some, spread};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

#[tokio::test(flavor = "multi_thread")]
async fn reads_see_the_snapshot_and_own_writes_in_any_regions() -> Outcome {
    let world = World::start().await;
    // Bounds that are the form of no key, as raw clients make them.
    let bounds = [&b"c"[..], b"k/1", b"k/1\0\0\0\0\0\xfb", b"k/12345678"].map(Bytes::from_static);
    world.client.kv().split_region(bounds).await?;
    let names = ["a", "b", "c", "c\0", "k/0", "k/1", "k/1\0", "k/1\0\0", "k/123456", "k/12345678"];
    let keys: Vec<Bytes> = names.into_iter().chain(["m", "n", "t", "z"]).map(Bytes::from).collect();
    let written = world.write(&keys, "old").await;
    let mut model: BTreeMap<Bytes, Bytes> =
        keys.iter().map(|key| (key.clone(), "old".into())).collect();

    let client =
        TxnClient::new(world.cluster.local_client().await.expect("a client").with_scan_page(2));
    let mut txn =
        client.begin(TxnOptions { isolation: Isolation::Snapshot, ..Default::default() }).await?;
    world.write(&["b".into(), "d".into()], "too new").await;
    for (key, value) in
        [("a", None), ("c", None), ("k/1", some("")), ("l", some("own")), ("z", None)]
    {
        match value {
            Some(value) => {
                txn.put(key, value.clone()).await?;
                model.insert(key.into(), value);
            }
            None => {
                txn.delete(key).await?;
                model.remove(key.as_bytes());
            }
        }
    }
    txn.lock(["m", "o"]).await?;
    let asked = ["z", "a", "b", "d", "k/1", "l", "l", "m", "o"];
    for key in asked {
        assert_eq!(txn.get(key).await?, model.get(key.as_bytes()).cloned(), "{key}");
    }
    let found = model.clone().into_iter().filter(|(key, _)| asked.iter().any(|one| key == one));
    assert_eq!(txn.batch_get(asked).await?, found.collect::<Vec<_>>());
    let ends = ["", "a", "c", "k/1", "k/1\0", "l", "t", "zz"];
    for (low, high) in ends.iter().flat_map(|low| ends.map(|high| (*low, high))) {
        if !high.is_empty() && low > high {
            assert!(txn.scan(low, high, 1).await.is_err(), "{low:?} {high:?}");
            continue;
        }
        let inside = |(key, _): &(Bytes, Bytes)| *key >= low && (high.is_empty() || *key < high);
        for limit in [0, 1, 3, 100] {
            let all: Vec<_> = model.clone().into_iter().filter(inside).collect();
            let up: Vec<_> = all.iter().take(limit).cloned().collect();
            let down: Vec<_> = all.into_iter().rev().take(limit).collect();
            assert_eq!(txn.scan(low, high, limit as u32).await?, up, "{low:?} {high:?}");
            assert_eq!(txn.scan_reverse(high, low, limit as u32).await?, down, "{high:?} {low:?}");
        }
    }
    let commit = txn.commit().await?;
    assert_eq!(client.snapshot(commit).get("l").await?, some("own"));
    assert_eq!(client.snapshot(commit.previous()).get("l").await?, None);
    assert_eq!(client.snapshot(written).scan("", "", 100).await?.len(), keys.len());
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_commit_makes_only_its_own_requests() -> Outcome {
    let world = World::start().await;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let near: Vec<Bytes> = vec!["a/1".into(), "a/2".into()];
    let many: Vec<Bytes> = (0..300).flat_map(|number| spread(&number.to_string())).collect();
    // The keys, the options, and the numbers of prewrites and of commits.
    for (keys, options, prewrites, commits) in [
        (near.clone(), options(true, true, false), 1, 0),
        (near.clone(), options(true, false, false), 1, 1),
        (near, options(false, false, false), 1, 1),
        (spread("x").into(), options(true, true, false), 3, 3),
        (spread("x").into(), options(false, true, false), 3, 3),
        // Too many for an async commit, and for the request that commits the primary.
        (many, options(true, true, false), 3, 4),
    ] {
        let mut txn = client.begin(options).await?;
        let value = Bytes::from(txn.start_ts().to_string());
        for key in &keys {
            txn.put(key.clone(), value.clone()).await?;
        }
        txn.commit().await?;
        client.flush().await;
        assert_eq!(tap.served(), [vec!["Prewrite"; prewrites], vec!["Commit"; commits]].concat());
        assert_eq!(world.client.locks(.., 10).await?, []);
        assert_eq!(world.read(&keys).await, vec![Some(value); keys.len()]);
    }
    let reader = client.begin_pessimistic().await?;
    assert_eq!(reader.start_ts(), reader.commit().await?);
    assert_eq!(tap.served(), [""; 0]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transactions_share_their_second_phase_and_keep_their_timestamps() -> Outcome {
    const TXNS: usize = 64;
    let world = World::start().await;
    // The first ones stay in the background until their requests are repeated.
    let mut commits = 0;
    let (client, tap) = world.tapped(MAX_WAIT, move |request| {
        commits += usize::from(request.name() == "Commit");
        if request.name() == "Commit" && commits <= 24 {
            Delivery::Vanishes
        } else {
            Delivery::Arrives
        }
    });
    let commits = (0..TXNS).map(async |number| {
        let (keys, mut txn) = (spread(&number.to_string()), client.begin_optimistic().await?);
        for key in &keys {
            txn.put(key.clone(), "new").await?;
        }
        Ok::<_, ClientError>((keys, txn.commit().await?))
    });
    let commits = futures_util::future::try_join_all(commits).await?;
    client.flush().await;
    assert_eq!(world.client.locks(.., 10).await?, []);
    assert!(tap.served().contains(&"ResolveLock"), "no second phase was shared");
    for (keys, commit) in commits {
        assert_eq!(world.client.snapshot(commit).batch_get(keys.clone()).await?.len(), keys.len());
        assert_eq!(world.client.snapshot(commit.previous()).batch_get(keys).await?, []);
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_isolation_permits_write_skew_unless_what_was_read_is_locked() -> Outcome {
    let world = World::start().await;
    for pessimistic in [false, true] {
        for locks in [false, true] {
            let [x, y, _] = spread(&format!("skew/{pessimistic}/{locks}"));
            let mut ended = Vec::new();
            let options =
                TxnOptions { isolation: Isolation::Snapshot, ..options(true, true, pessimistic) };
            let one = world.client.begin(options).await?;
            let other = world.client.begin(options).await?;
            for (mut txn, read, written) in [(one, &x, &y), (other, &y, &x)] {
                let run = async {
                    assert_eq!(txn.get(read.clone()).await?, None);
                    if locks {
                        txn.lock([read.clone()]).await?;
                    }
                    txn.put(written.clone(), "set").await?;
                    txn.commit().await
                };
                ended.push(run.await.map(|_| ()).map_err(|error| error.is_retryable()));
            }
            assert_eq!(ended, [Ok(()), if locks { Err(true) } else { Ok(()) }]);
        }
    }
    // A pessimistic transaction that reads under its lock goes on from the newest value.
    let mut txn = world.client.begin_pessimistic().await?;
    world.write(&spread("newest"), "new").await;
    assert_eq!(txn.get_for_update("a/newest").await?, some("new"));
    assert_eq!(txn.get_for_update("a/none").await?, None);
    txn.lock(spread("newest")).await?;
    txn.put("t/newest", "newer").await?;
    assert_eq!(txn.get_for_update("m/newest").await?, some("new"));
    assert_eq!(txn.get("a/newest").await?, some("new"));
    txn.commit().await?;
    assert_eq!(world.read(&spread("newest")).await, [some("new"), some("new"), some("newer")]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insert_needs_a_key_without_a_value() -> Outcome {
    let world = World::start().await;
    for pessimistic in [false, true] {
        let [free, taken, other] = spread(&format!("{}/{pessimistic}", "p".repeat(100)));
        world.write(std::slice::from_ref(&taken), "old").await;
        for deletes in [false, true] {
            let mut txn = world.client.begin(options(true, true, pessimistic)).await?;
            let ended = async {
                txn.insert(free.clone(), "new").await?;
                txn.insert(taken.clone(), "new").await?;
                if deletes {
                    txn.delete(taken.clone()).await?;
                }
                txn.commit().await
            };
            let error = ended.await.expect_err("one of them exists");
            assert!(matches!(error, ClientError::AlreadyExists { .. }) && !error.is_retryable());
            assert_eq!(error.key(), Some(&taken));
            assert!(error.to_string().contains(str::from_utf8(&taken).expect("text")), "{error}");
        }
        let mut txn = world.client.begin(options(true, true, pessimistic)).await?;
        txn.insert(free.clone(), "new").await?;
        assert!(matches!(
            txn.insert(free.clone(), "").await,
            Err(ClientError::AlreadyExists { .. })
        ));
        txn.delete(taken.clone()).await?;
        txn.insert(taken.clone(), "again").await?;
        txn.insert(other.clone(), "gone").await?;
        txn.delete(other.clone()).await?;
        txn.commit().await?;
        assert_eq!(world.read(&[free, taken, other]).await, [some("new"), some("again"), None]);
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_from_before_the_call_does_not_contain_the_commit() -> Outcome {
    let world = World::start().await;
    // For the first computed commit of a region its leader asks placement, which would hide a fault.
    world.write(&spread("first"), "").await;
    for keys in [&spread("one")[..1], &spread("three")] {
        let mut txn = world.client.begin_optimistic().await?;
        for key in keys {
            txn.put(key.clone(), "new").await?;
        }
        // No store hears of this timestamp before the commit.
        let before = world.client.timestamp().await?;
        assert!(txn.commit().await? > before);
        assert_eq!(world.client.snapshot(before).get(keys[0].clone()).await?, None);
    }
    // Without that promise a commit still follows all that ended before its transaction began.
    let mut last = Timestamp::ZERO;
    for key in spread("causal") {
        let mut txn = world.client.begin(TxnOptions { causal: true, ..Default::default() }).await?;
        txn.put(key, "new").await?;
        assert!(std::mem::replace(&mut last, txn.commit().await?) < last);
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_serve_reads_or_fall_back_to_the_leader() -> Outcome {
    let world = World::start().await;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    // Whether the read that was served last was a stale one, and one for a follower.
    let served_as = || {
        let seen = tap.seen.borrow();
        match seen.served_requests.iter().rfind(|(.., reply)| is_served(reply)) {
            Some((_, Request::Get(get), _)) => {
                get.context.as_ref().map(|asked| (asked.stale_read, asked.replica_read))
            }
            _ => None,
        }
    };
    let keys = spread("k");
    for value in ["1", "2", "3"] {
        world.write(&keys, value).await;
        let now = client.snapshot(client.timestamp().await?);
        for snapshot in
            [now.clone().stale().on_followers(), now.clone().stale(), now.on_followers()]
        {
            assert_eq!(snapshot.scan("", "", 10).await?.len(), 3);
            assert_eq!(snapshot.batch_get(keys.clone()).await?[2].1, value);
            assert_eq!(snapshot.get("m/k").await?, some(value));
        }
        assert_eq!(served_as(), Some((false, true)));
    }
    let then = client.snapshot(client.timestamp().await?).stale().on_followers();
    world.write(&keys, "later").await;
    eventually("a follower serves the stale read", MAX_WAIT, async || {
        assert_eq!(then.get("m/k").await.expect("it is read"), some("3"));
        if served_as() == Some((true, false)) { Ok(()) } else { Err("the leader did".to_owned()) }
    })
    .await;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_finishes_old_transactions_first_and_stops_at_a_barrier() -> Outcome {
    let world = World::start().await;
    let (client, keys) = (&world.client, spread("k"));
    let oldest = world.write(&keys, "old").await;
    // Its primary is committed, and then overwritten. Its other locks are left behind.
    let (dying, tap) = world.tapped(MAX_WAIT, |request| match request {
        Request::Commit(commit) if commit.keys[0] != "a/k" => Delivery::Vanishes,
        _ => Delivery::Arrives,
    });
    let mut txn = dying.begin(options(false, false, false)).await?;
    for key in &keys {
        txn.put(key.clone(), "new").await?;
    }
    let commit = txn.commit().await?;
    tap.until(|seen| seen.held.len() >= 2).await;
    world.write(&keys[..1], "newest").await;
    let mut open = client.begin_pessimistic().await?;
    open.put("a/open", "never").await?;
    let passing = client.snapshot(client.timestamp().await?).read_committed();
    assert_eq!(passing.get("m/k").await?, some("old"));
    let history = client.history("m/k").await?;
    assert_eq!(
        history.lock.map(|lock| (lock.change, lock.primary)),
        Some((Change::Put, "a/k".into()))
    );

    let (placement, now) = (world.cluster.placement(), client.timestamp().await?);
    let future = client.gc(Timestamp::new(now.physical() + 60_000, 0)).await;
    assert_eq!(future.expect_err("it is in the future").kind(), esker::ErrorKind::Refused);
    placement.set_gc_barrier("backup", oldest, Duration::from_secs(600)).await?;
    let held = client.gc(now).await?;
    assert!(held.safe_point <= oldest && held.held_by.is_some_and(|by| by.contains("backup")));
    assert_eq!(client.locks(.., 10).await?.len(), 3);

    placement.delete_gc_barrier("backup").await?;
    let done = client.gc(now).await?;
    assert_eq!((done.safe_point, done.locks.committed, done.locks.rolled_back), (now, 2, 1));
    assert_eq!(client.gc(oldest).await?.safe_point, now);
    assert!(
        matches!(open.commit().await, Err(error) if !matches!(error, ClientError::OutcomeUnknown { .. }))
    );
    eventually("the old version is gone", MAX_WAIT, async || {
        let versions = client.history("m/k").await.expect("it is read").versions;
        match &versions[..] {
            [only] if (only.commit_ts, &only.value) == (commit, &some("new")) => Ok(()),
            _ => Err(format!("{versions:?}")),
        }
    })
    .await;
    let refused = client.snapshot(oldest).get("m/k").await;
    assert!(matches!(refused, Err(ClientError::TxnRefused { .. })), "{refused:?}");
    assert_eq!(world.read(&keys).await, [some("newest"), some("new"), some("new")]);
    world.stop().await;
    Ok(())
}
