//! `add`, `min` and `max` by many clients at once: no conflicts, one effect each, and nobody starves.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use esker::watch::Event;
use esker::{Bytes, ClientError, TxnClient, TxnOptions};
use esker_rpc::service::Request;
use futures_util::future::join_all;

use super::world::{Delivery, World, options, spread};
use crate::common::process::MAX_WAIT;

const CLIENTS: usize = 32;
const COMMITS: usize = 6;

/// The number of combinations of options.
const PROTOCOLS: usize = 8;

/// The options of this client. Together, the clients use every protocol.
fn options_of(client: usize) -> TxnOptions {
    let TxnOptions { lock_ttl, .. } = TxnOptions::default();
    TxnOptions { lock_ttl, ..options(client & 1 != 0, client & 2 != 0, client & 4 != 0) }
}

/// Adds one to each key, in a single attempt.
async fn add(db: &TxnClient, options: TxnOptions, keys: &[Bytes]) -> Result<(), ClientError> {
    let mut txn = db.begin(options).await?;
    for key in keys {
        txn.add(key, 1).await?;
    }
    txn.commit().await.map(drop)
}

/// The integers of these keys in one fresh snapshot.
async fn integers<const N: usize>(db: &TxnClient, keys: [&Bytes; N]) -> [i64; N] {
    let (snapshot, mut found) = (db.snapshot(db.timestamp().await.expect("a timestamp")), [0; N]);
    for (key, found) in keys.into_iter().zip(&mut found) {
        *found = snapshot.get_int(key).await.expect("a read").unwrap_or(0);
    }
    found
}

/// Runs `work` while clients keep adding one to each of the keys. Returns how often they did.
async fn beside_adders(db: &TxnClient, keys: &[Bytes], work: impl Future<Output = ()>) -> i64 {
    let (stop, added) = (&AtomicBool::new(false), &AtomicI64::new(0));
    let adder = async |client| {
        while !stop.load(Relaxed) {
            let adding = db.run_with(options_of(client), async |txn| {
                for key in keys {
                    txn.add(key, 1).await?;
                }
                Ok::<_, ClientError>(())
            });
            adding.await.expect("an adder does not starve");
            added.fetch_add(1, Relaxed);
        }
    };
    tokio::join!(join_all((0..PROTOCOLS).map(adder)), async {
        work.await;
        stop.store(true, Relaxed);
    });
    added.load(Relaxed)
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_every_protocol_change_counters_in_two_regions_without_a_conflict() {
    let world = World::start().await;
    let (db, [total, other_total, catalog]) = (&world.client, spread("counter"));
    let [lowest, highest, _] = spread("bound");
    let client = async |client: usize| {
        for commit in 0..COMMITS {
            let (number, mut txn) =
                ((client * COMMITS + commit) as i64, db.begin(options_of(client)).await?);
            txn.add(&total, 1).await?;
            txn.min(&lowest, number).await?;
            if client & 8 != 0 {
                txn.add(&other_total, 1).await?;
                txn.max(&highest, number).await?;
            }
            // A serializable read in the counter's region, or in another.
            match commit % 3 {
                0 if client & 16 != 0 => drop(txn.get(&catalog).await?),
                1 if client & 16 != 0 => drop(txn.get("a/catalog").await?),
                _ => {}
            }
            txn.put(format!("a/row/{number}"), "v").await?;
            txn.commit().await?;
        }
        Ok::<_, ClientError>(())
    };
    for outcome in join_all((0..CLIENTS).map(client)).await {
        outcome.expect("no transaction fails");
    }
    let all = (CLIENTS * COMMITS) as i64;
    assert_eq!(
        integers(db, [&total, &other_total, &lowest, &highest]).await,
        [all, all / 2, 0, all - 1]
    );
    db.flush().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_and_a_watch_see_counters_in_two_regions_move_together() {
    let world = World::start().await;
    let (db, [left, right, _]) = (&world.client, spread("counter"));
    let mut watch = db.watch(..).await.expect("a watch");
    let reader = async {
        let mut last = 0;
        while last < 100 {
            let [one, other] = integers(db, [&left, &right]).await;
            assert!(one == other && one >= last, "{one} and {other} after {last}");
            last = one;
        }
    };
    let added = beside_adders(db, &[left.clone(), right.clone()], reader).await;
    assert_eq!(integers(db, [&left, &right]).await, [added; 2]);

    // The commit timestamps and values of each counter.
    let mut seen = [Vec::new(), Vec::new()];
    while seen.iter().any(|changes| changes.last().is_none_or(|(_, value)| *value != added)) {
        let event = tokio::time::timeout(MAX_WAIT, watch.next()).await.expect("an event");
        if let Event::Change(change) = event.expect("the watch goes on") {
            let value = change.value.expect("a put");
            let value: i64 = str::from_utf8(&value).expect("text").parse().expect("a number");
            seen[usize::from(change.key == right)].push((change.commit_ts, value));
        }
    }
    assert!(seen[0].is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1), "{:?}", seen[0]);
    assert_eq!(seen[0], seen[1]);
    db.flush().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_that_read_and_reset_a_busy_counter_do_not_starve() {
    let world = World::start().await;
    let db = &world.client;
    for regions in [1, 2] {
        let (keys, taken) = (spread(&format!("counter{regions}")), AtomicI64::new(0));
        let collector = async {
            // Optimistic and pessimistic, in two phases and in one.
            for round in [0, 3, 4, 7] {
                let take = db.run_with(options_of(round), async |txn| {
                    let count = txn.get_int(&keys[0]).await?.unwrap_or(0);
                    txn.put(&keys[0], "0").await?;
                    Ok::<_, ClientError>(count)
                });
                taken.fetch_add(take.await.expect("a writer does not starve"), Relaxed);
            }
        };
        let added = beside_adders(db, &keys[..regions], collector).await;
        assert_eq!(integers(db, [&keys[0]]).await, [added - taken.load(Relaxed)]);
    }
    db.flush().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operand_whose_responses_are_lost_takes_effect_once() {
    let world = World::start().await;
    let (keys, mut requests) = (spread("counter"), 0);
    let (db, _) = world.tapped(MAX_WAIT, move |request| {
        requests += usize::from(matches!(request, Request::Prewrite(_) | Request::Commit(_)));
        match request {
            Request::Prewrite(_) | Request::Commit(_) if requests % 3 == 1 => {
                Delivery::ResponseIsLost
            }
            _ => Delivery::Arrives,
        }
    });
    let client = async |client: usize| {
        for regions in [1, 2, 1, 2] {
            add(&db, options_of(client), &keys[..regions]).await.expect("it commits");
        }
    };
    join_all((0..PROTOCOLS).map(client)).await;
    assert_eq!(integers(&db, [&keys[0], &keys[1]]).await, [32, 16]);
    db.flush().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_operand_names_its_key_and_its_transaction_writes_nothing() {
    let world = World::start().await;
    let (db, [counter, bad, _]) = (&world.client, spread("counter"));
    for client in 0..PROTOCOLS {
        for value in ["seven", "9223372036854775807"] {
            db.put(&bad, value).await.expect("a put");
            match add(db, options_of(client), &[counter.clone(), bad.clone()]).await {
                Err(ClientError::NotAnInteger { key }) if value == "seven" => assert_eq!(key, bad),
                Err(ClientError::Overflow { key }) if value != "seven" => assert_eq!(key, bad),
                outcome => panic!("{value}: {outcome:?}"),
            }
            let found = world.read(&[counter.clone(), bad.clone()]).await;
            assert_eq!(found, [None, Some(value.into())]);
        }
    }
    db.flush().await;
    world.stop().await;
}
