//! `TxnClient::run`: errors, the single effect, dropping, the deadline and fairness.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::task::Poll;
use std::time::{Duration, Instant};

use esker::{
    ClientError, Cluster, ClusterOptions, ErrorKind, Transaction, TxnClient, TxnOptions, prefix,
};
use esker_rpc::service::Request;
use tokio::task::JoinSet;

use super::world::{Delivery, World, options, spread};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// An error that keeps only the text of its cause, as those of many libraries do.
#[derive(Debug, PartialEq)]
struct Opaque(String);

impl From<ClientError> for Opaque {
    fn from(error: ClientError) -> Self {
        Opaque(error.to_string())
    }
}

/// Adds one to each key by a read and a write, so that concurrent increments conflict.
async fn increment(txn: &mut Transaction, keys: &[esker::Bytes]) -> Result<(), ClientError> {
    for key in keys {
        let count = txn.get_int(key).await?.unwrap_or(0);
        txn.put(key, (count + 1).to_string()).await?;
    }
    Ok(())
}

async fn counts(db: &TxnClient, keys: &[esker::Bytes]) -> Vec<i64> {
    let read = db.run(async |txn| {
        let mut counts = Vec::new();
        for key in keys {
            counts.push(txn.get_int(key).await?.unwrap_or(0));
        }
        Ok::<_, ClientError>(counts)
    });
    read.await.expect("the keys are read")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrapped_conflict_is_retried_and_the_closures_own_error_is_not() {
    let world = World::start().await;
    let (db, calls) = (&world.client, AtomicU32::new(0));
    let wrapped = db.run_with(options(true, true, true), async |txn| {
        txn.get("a/k").await?;
        if calls.fetch_add(1, Relaxed) == 0 {
            db.put("a/k", "other").await?;
        }
        txn.put("a/k", "mine").await.map_err(|_| Opaque("no cause".into()))
    });
    assert_eq!((wrapped.await, calls.swap(0, Relaxed)), (Ok(()), 2));

    // The first attempt's conflict must not count against the second attempt's own error.
    let own = db.run_with(options(true, true, true), async |txn| {
        txn.get("a/k").await?;
        if calls.fetch_add(1, Relaxed) == 0 {
            db.put("a/k", "other").await?;
        }
        txn.put("a/k", "rolled back").await?;
        Err::<(), _>(Opaque("mine".into()))
    });
    assert_eq!((own.await, calls.swap(0, Relaxed)), (Err(Opaque("mine".into())), 2));

    let lasting = db.run(async |txn| {
        calls.fetch_add(1, Relaxed);
        txn.insert("a/k", "again").await
    });
    assert_eq!(lasting.await.expect_err("it exists").kind(), ErrorKind::AlreadyExists);
    assert_eq!(calls.load(Relaxed), 1);
    assert_eq!(world.read(&["a/k".into()]).await, [Some("other".into())]);
    world.stop().await;
}

/// `?` needs no annotation in a function that returns `ClientError`.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_commit_takes_effect_once_whatever_it_writes() -> Result<(), ClientError> {
    let world = World::start().await;
    let (db, keys, mut runs) = (&world.client, spread("n"), 0);
    for (async_commit, pessimistic) in [(true, false), (false, false), (true, true)] {
        for (takes_effect, attempts) in [(true, 1), (false, 2)] {
            runs += 1;
            for kind in 0..6 {
                if takes_effect {
                    world.cluster.lose_next_commit_response();
                } else {
                    world.cluster.lose_next_commit_request();
                }
                let work = async |txn: &mut Transaction| match kind {
                    0 => increment(txn, &keys).await,
                    1 => increment(txn, &["a/one".into()]).await,
                    2 => txn.add("a/sum", 1).await,
                    3 => txn.put_versionstamped("a/queue/", "").await,
                    4 => {
                        txn.put_versionstamped("m/queue/", "").await?;
                        txn.add("t/sum", 1).await
                    }
                    _ => txn.delete_range("l".."m/a").await,
                };
                let options = options(async_commit, true, pessimistic);
                let (ended, stats) = db.run_with_stats(options, work).await;
                ended?;
                assert_eq!(stats.attempts, attempts, "kind {kind}, {options:?}");
                assert!(stats.commit_ts > stats.start_ts);
            }
        }
    }
    assert_eq!(counts(db, &keys).await, [runs; 3]);
    assert_eq!(counts(db, &["a/one", "a/sum", "t/sum"].map(Into::into)).await, [runs; 3]);
    for queue in ["a/queue/", "m/queue/"] {
        let items = db.run(async |txn| Ok(txn.range(prefix(queue)).to_vec().await?.len())).await?;
        assert_eq!(items as i64, runs);
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_run_takes_effect_once_while_nodes_crash_and_commits_are_lost() {
    let options = ClusterOptions { placements: 3, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await.expect("the cluster starts");
    let db = cluster.txn_client().await.expect("a client");
    db.split_region(["m", "t"]).await.expect("it splits");
    let (done, is_over) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicBool::new(false)));
    let mut clients = JoinSet::new();
    for client in 0..6 {
        let (db, done, is_over) = (db.clone(), Arc::clone(&done), Arc::clone(&is_over));
        clients.spawn(async move {
            let keys = spread(&(client % 2).to_string());
            while !is_over.load(Relaxed) {
                db.run(async |txn| increment(txn, &keys).await).await.expect("it commits");
                done.fetch_add(1, Relaxed);
            }
        });
    }
    let progress = async || {
        let goal = done.load(Relaxed) + 10;
        let is_reached = async || (done.load(Relaxed) >= goal).then_some(()).ok_or("no".to_owned());
        eventually("the clients commit", MAX_WAIT, is_reached).await;
    };
    for number in 0..3 {
        cluster.lose_next_commit_request();
        progress().await;
        cluster.lose_next_commit_response();
        cluster.crash(number).await;
        progress().await;
        cluster.restart(number).await.expect("it starts");
        cluster.ready().await.expect("it catches up");
    }
    is_over.store(true, Relaxed);
    clients.join_all().await;
    let (even, odd) = (counts(&db, &spread("0")).await, counts(&db, &spread("1")).await);
    for (even, odd) in even.iter().zip(odd) {
        assert_eq!(even + odd, i64::from(done.load(Relaxed)));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_is_dropped_at_any_point_is_atomic_and_leaves_no_lock() {
    let world = World::start().await;
    let (db, keys) = (&world.client, spread("dropped"));
    for (async_commit, pessimistic) in [(true, false), (false, false), (true, true)] {
        for polls in 1.. {
            let options = TxnOptions { async_commit, pessimistic, ..TxnOptions::default() };
            let mut run = Box::pin(db.run_with(options, async |txn| increment(txn, &keys).await));
            let mut left = polls;
            let ended = std::future::poll_fn(|cx| match run.as_mut().poll(cx) {
                Poll::Pending if left == 0 => Poll::Ready(None),
                polled => {
                    left -= 1;
                    polled.map(Some)
                }
            })
            .await;
            drop(run);
            db.flush().await;
            let locks = db.locks(.., 10).await.expect("the stores respond");
            assert!(locks.is_empty(), "after {polls} polls: {locks:?}");
            let counts = counts(db, &keys).await;
            assert_eq!(counts, [counts[0]; 3], "after {polls} polls");
            if let Some(ended) = ended {
                ended.expect("it commits");
                break;
            }
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_deadline_bounds_all_attempts_and_the_closure() {
    const DEADLINE: Duration = Duration::from_millis(700);
    let mut world = World::start().await;
    let db = world.client.with_deadline(DEADLINE);
    let expect_in_time =
        async |run: std::pin::Pin<&mut dyn Future<Output = Result<(), ClientError>>>| {
            let started = Instant::now();
            let error = run.await.expect_err("it cannot commit");
            let took = started.elapsed();
            assert!(took > DEADLINE / 2 && took < DEADLINE * 2, "{took:?}: {error}");
            error
        };

    let stuck = std::pin::pin!(db.run(async |txn| {
        txn.put("a/k", "never").await?;
        std::future::pending().await
    }));
    let error = expect_in_time(stuck).await;
    assert!(error.to_string().contains("had not returned"), "{error}");

    let mut holder = world.client.begin_pessimistic().await.expect("it begins");
    holder.lock(["a/k"]).await.expect("it is free");
    let error =
        expect_in_time(std::pin::pin!(db.run(async |txn| txn.put("a/k", "never").await))).await;
    assert!(matches!(&error, ClientError::Deadline { key, .. } if key == "a/k"), "{error}");
    assert!(error.to_string().contains(&holder.start_ts().0.to_string()), "{error}");
    holder.rollback().await.expect("the lock is released");
    assert_eq!(world.read(&["a/k".into()]).await, [None]);

    // A commit that cannot be settled in time is not reported as failed.
    let (silent, _) = world.tapped(DEADLINE, |request| match request {
        Request::Get(_) => Delivery::Arrives,
        _ => Delivery::ResponseIsLost,
    });
    let error =
        expect_in_time(std::pin::pin!(silent.run(async |txn| txn.put("m/k", "v").await))).await;
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);

    world.cluster.crash(0).await;
    let error =
        expect_in_time(std::pin::pin!(db.run(async |txn| txn.put("a/k", "never").await))).await;
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_starves_on_a_hot_key() {
    const CLIENTS: u32 = 64;
    const RUNS: u32 = 4;
    let world = World::start().await;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let db = world.client.clone();
        clients.spawn(async move {
            let (keys, mut most) = (["a/hot".into()], 0);
            let options = TxnOptions { pessimistic: client % 4 == 0, ..TxnOptions::default() };
            for _ in 0..RUNS {
                let work = async |txn: &mut Transaction| increment(txn, &keys).await;
                let (ended, stats) = db.run_with_stats(options, work).await;
                ended.expect("it commits");
                most = stats.attempts.max(most);
            }
            most
        });
    }
    let most = clients.join_all().await.into_iter().max();
    assert_eq!(most, Some(3), "the first attempt that locks succeeds");
    assert_eq!(counts(&world.client, &["a/hot".into()]).await, [i64::from(CLIENTS * RUNS)]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_range_reader_commits_beside_busy_writers() {
    let world = World::start().await;
    let (done, is_over) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicBool::new(false)));
    let mut writers = JoinSet::new();
    for writer in 0..12 {
        let (db, done, is_over) = (world.client.clone(), Arc::clone(&done), Arc::clone(&is_over));
        writers.spawn(async move {
            let keys = spread(&writer.to_string());
            let options = TxnOptions { pessimistic: writer % 3 == 0, ..TxnOptions::default() };
            while !is_over.load(Relaxed) {
                let work = async |txn: &mut Transaction| increment(txn, &keys).await;
                db.run_with(options, work).await.expect("it commits");
                done.fetch_add(1, Relaxed);
            }
        });
    }
    let sum_of = |pairs: Vec<esker::Pair>| -> i64 {
        let number = |value: &[u8]| str::from_utf8(value).ok()?.parse::<i64>().ok();
        pairs.iter().map(|(_, value)| number(value).expect("a number")).sum()
    };
    for _ in 0..3 {
        let goal = done.load(Relaxed) + 24;
        let is_reached = async || (done.load(Relaxed) >= goal).then_some(()).ok_or("no".to_owned());
        eventually("the writers commit", MAX_WAIT, is_reached).await;
        let work = async |txn: &mut Transaction| {
            let sum = sum_of(txn.range("a".."u").to_vec().await?);
            // This stands for the work of a long report.
            tokio::time::sleep(Duration::from_millis(200)).await;
            txn.put("x/sum", sum.to_string()).await?;
            Ok::<_, ClientError>(sum)
        };
        let (sum, stats) = world.client.run_with_stats(TxnOptions::default(), work).await;
        assert!((2..=8).contains(&stats.attempts), "{stats:?}");
        let sum = sum.expect("it commits");
        let at_commit =
            world.client.snapshot(stats.commit_ts.expect("it has committed").previous());
        assert_eq!(sum, sum_of(at_commit.range("a".."u").to_vec().await.expect("it is read")));
    }
    is_over.store(true, Relaxed);
    writers.join_all().await;
    world.stop().await;
}
