//! Scans as streams: the forms of keys and ranges, and how far a scan reads.

use std::ops::Bound::{Excluded, Included};

use esker::tuple::Subspace;
use esker::{Bytes, ClientError, ErrorKind, Scan, prefix};
use futures_util::{StreamExt, TryStreamExt};

use super::pages::take_pages;
use super::world::{Delivery, World};
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

async fn keys(scan: Scan) -> Result<Vec<Bytes>, ClientError> {
    scan.map_ok(|(key, _)| key).try_collect().await
}

fn rows(count: usize) -> Vec<Bytes> {
    (0..count).map(|number| format!("m/{number:04}").into()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_form_of_range_streams_the_same_keys_in_both_directions() -> Outcome {
    let (world, raw_world) = tokio::join!(World::start(), World::start());
    let all = ["a", "a/1", "a/2", "l", "m", "m\0", "m/1", "t", "t/1", "z"].map(Bytes::from);
    world.write(&all, "v").await;
    let kv = raw_world.client.kv().clone().with_scan_page(2);
    kv.batch_put(all.iter().map(|key| (key, b"v"))).await?;
    let client = esker::TxnClient::new(world.client.kv().clone().with_scan_page(2));
    let (snapshot, txn) =
        (client.snapshot(client.timestamp().await?), client.begin_optimistic().await?);
    macro_rules! check {
        ($($range:expr => $expected:expr),* $(,)?) => {$(
            let scans = || [kv.range($range), snapshot.range($range), txn.range($range)];
            let (what, expected) = (stringify!($range), &all[$expected]);
            for (forward, backward) in scans().into_iter().zip(scans()) {
                assert_eq!(keys(forward).await?, expected, "{what}");
                let last_three = expected.iter().rev().take(3);
                assert!(keys(backward.rev().limit(3)).await?.iter().eq(last_three), "{what}");
            }
        )*};
    }
    check! {
        .. => 0..10,
        "a/2".."t" => 2..7,
        b"l"..=b"m" => 3..5,
        &all[4].. => 4..10,
        ..String::from("m") => ..4,
        ..=vec![b't'] => ..8,
        (Excluded("m"), Included("t/1")) => 5..9,
        prefix("a/") => 1..3,
        "m".."m" => 0..0,
        .."" => 0..0,
    }
    for scan in [kv.range("z"..), snapshot.range("z"..), txn.range("z"..)] {
        assert_eq!(scan.keys_only().to_vec().await?, [("z".into(), Bytes::new())]);
    }
    drop((snapshot, txn));
    tokio::join!(world.stop(), raw_world.stop());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tuples_scan_in_their_own_order_within_their_subspace() -> Outcome {
    let world = World::start().await;
    let (orders, others) = (Subspace::from(("orders", "ann")), Subspace::from(("orders", "anna")));
    let mut txn = world.client.begin_optimistic().await?;
    for id in [300, -1, 2] {
        txn.put(orders.pack(&id), "").await?;
        txn.put(others.pack(&id), "").await?;
    }
    let snapshot = world.client.snapshot(txn.commit().await?);
    for scan in [snapshot.range(&orders), snapshot.range(orders.range())] {
        let found = keys(scan).await?;
        assert!(found.iter().map(|key| orders.unpack::<i64>(key).unwrap()).eq([-1, 2, 300]));
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_begins_with_a_small_page_and_then_reads_one_page_ahead() -> Outcome {
    let world = World::start().await;
    let rows = rows(3000);
    world.client.kv().batch_put(rows.iter().map(|key| (key, "v"))).await?;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let pages = || -> Vec<usize> {
        take_pages(&tap).into_iter().map(|(pairs, _)| pairs).filter(|pairs| *pairs > 0).collect()
    };
    assert_eq!(keys(client.kv().range("m/"..).limit(100)).await?, rows[..100]);
    assert_eq!(pages(), [100]);

    let mut scan = client.kv().range("m/"..);
    assert_eq!(scan.next().await?.expect("a pair").0, rows[0]);
    assert_eq!(pages(), [32]);
    for row in &rows[1..33] {
        assert_eq!(scan.next().await?.expect("a pair").0, row);
    }
    // The third page arrives although the scan is not polled.
    tap.until(|seen| seen.served_requests.len() >= 2).await;
    assert_eq!(pages(), [256, 1024]);
    assert_eq!(tap.seen.borrow().in_flight, 0);
    // A scan borrows nothing, so another task can finish it.
    assert_eq!(tokio::spawn(keys(scan)).await.expect("no panic")?, rows[33..]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_follows_splits_and_loses_no_pair_when_its_polls_are_dropped() -> Outcome {
    let world = World::start().await;
    let rows = rows(120);
    let client = esker::TxnClient::new(world.client.kv().clone().with_scan_page(8));
    let snapshot = client.snapshot(world.write(&rows, "v").await);
    let (mut forward, mut backward) = (snapshot.range(..), snapshot.range(..).rev());
    for (number, row) in rows.iter().enumerate() {
        if number % 40 == 20 {
            world.cluster.placement().txn_client().split_region([&rows[number + 9]]).await?;
        }
        for (scan, expected) in [(&mut forward, row), (&mut backward, &rows[119 - number])] {
            let pair = match futures_util::FutureExt::now_or_never(scan.next()) {
                Some(pair) => pair?,
                None => scan.next().await?,
            };
            assert_eq!(pair.expect("a pair").0, expected);
        }
    }
    assert_eq!((forward.next().await?, backward.next().await?), (None, None));
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_scan_returns_its_earlier_pairs_and_never_looks_complete() -> Outcome {
    let world = World::start().await;
    let at = world.write(&super::world::spread("k"), "v").await;
    let is_for_last_region = |request: &mut esker_rpc::service::Request| match request {
        esker_rpc::service::Request::Scan(scan) if scan.start_key >= "t" => Delivery::IsLost,
        _ => Delivery::Arrives,
    };
    let (client, _tap) = world.tapped(std::time::Duration::from_secs(2), is_for_last_region);
    let mut scan = client.snapshot(at).range(..);
    let outcomes: Vec<_> =
        scan.by_ref().map(|pair| pair.map(|it| it.0).map_err(|it| it.kind())).collect().await;
    assert_eq!(outcomes, [Ok("a/k".into()), Ok("m/k".into()), Err(ErrorKind::Unavailable)]);
    assert_eq!(scan.next().await.unwrap_err().kind(), ErrorKind::Unavailable);

    let mut begun = world.client.snapshot(at).range(..);
    begun.next().await?;
    assert_eq!(begun.rev().next().await.unwrap_err().kind(), ErrorKind::InvalidInput);
    world.stop().await;
    Ok(())
}
