//! What reads transfer: pages that are bounded in bytes, slow links, and scans over buffered writes.

use std::collections::BTreeMap;
use std::time::Duration;

use esker::{Bytes, ClientError, KvClient, Node, TxnClient};
use esker_client::kv::Pair;
use esker_client::{Dialer, PlacementClient};
use esker_rpc::channel::{Dial, Stream};
use esker_rpc::page::page_bytes;
use esker_rpc::service::Reply;
use futures_util::future::BoxFuture;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::world::{Delivery, Tap, World};
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

const MIB: usize = 1 << 20;

/// The numbers of pairs and the bytes of the pages that were served since the last call.
pub(super) fn take_pages(tap: &Tap) -> Vec<(usize, usize)> {
    let mut pages = Vec::new();
    tap.seen.send_modify(|seen| {
        for (.., reply) in seen.served_requests.drain(..) {
            let pairs = match reply {
                Reply::Scan(page) => page.pairs,
                Reply::BatchGet(page) => page.pairs,
                Reply::RawScan(page) => page.kvs,
                Reply::RawBatchGet(page) => page.pairs,
                _ => continue,
            };
            pages.push((pairs.len(), page_bytes(&pairs)));
        }
    });
    pages
}

fn keys(pairs: &[Pair]) -> Vec<Bytes> {
    pairs.iter().map(|(key, _)| key.clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_and_batch_gets_return_everything_in_pages_of_bounded_size() -> Outcome {
    let world = World::start().await;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let pairs = |prefix: &str| -> Vec<Pair> {
        let sizes = [1, MIB, 0, MIB / 2, MIB / 2, MIB / 2, 1, MIB, 1];
        let pair = |(at, size)| (format!("{prefix}/{at}").into(), vec![b'v'; size].into());
        sizes.into_iter().enumerate().map(pair).collect()
    };
    let (raw, rows) = (pairs("raw"), pairs("txn"));
    world.client.kv().batch_put(raw.clone()).await?;
    for (key, value) in rows.clone() {
        world.client.put(key, value).await?;
    }
    let (kv, snapshot) = (client.kv(), client.snapshot(client.timestamp().await?));
    let reversed = |pairs: Vec<Pair>| pairs.into_iter().rev().collect::<Vec<_>>();
    for (what, found, expected) in [
        ("raw scan", kv.scan("raw/", "raw0", 100).await?, &raw),
        ("raw reverse scan", reversed(kv.scan_reverse("raw0", "raw/", 100).await?), &raw),
        ("raw batch get", kv.batch_get(keys(&raw)).await?, &raw),
        ("scan", snapshot.scan("txn/", "txn0", 100).await?, &rows),
        ("reverse scan", reversed(snapshot.scan_reverse("txn0", "txn/", 100).await?), &rows),
        ("batch get", snapshot.batch_get(keys(&rows)).await?, &rows),
    ] {
        assert!(found == *expected, "{what}: {:?}", keys(&found));
    }
    let pages = take_pages(&tap);
    assert!(pages.iter().all(|(_, bytes)| *bytes < 2 * MIB), "{pages:?}");
    world.stop().await;
    Ok(())
}

/// Connections on which at most 1.3 MB a second come from the server.
struct SlowLink;

impl Dial for SlowLink {
    fn dial(&self, address: &str) -> BoxFuture<'static, std::io::Result<Box<dyn Stream>>> {
        let address = address.to_owned();
        Box::pin(async move {
            let (mut from_server, mut to_server) = TcpStream::connect(address).await?.into_split();
            let (near, far) = tokio::io::duplex(64 << 10);
            let (mut from_client, mut to_client) = tokio::io::split(far);
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 64 << 10];
                while let Ok(length @ 1..) = from_server.read(&mut buffer).await {
                    tokio::time::sleep(Duration::from_nanos(length as u64 * 750)).await;
                    to_client.write_all(&buffer[..length]).await?;
                }
                to_client.shutdown().await
            });
            Ok(Box::new(near) as Box<dyn Stream>)
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_that_take_longer_than_an_attempt_arrive_beside_other_requests() -> Outcome {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let (near, value) = (node.txn_client().await.expect("a client"), Bytes::from(vec![7; 4 * MIB]));
    near.kv().put("raw", value.clone()).await?;
    let at = near.put("txn", value.clone()).await?;
    let (dialer, addresses) = (Dialer::new(SlowLink), vec![node.placement().leader_address()]);
    let placement = PlacementClient::connect_with_dialer(dialer, addresses, None, MAX_WAIT).await?;
    let far = TxnClient::new(KvClient::new(placement, []));
    let snapshot = far.snapshot(at);
    let large = async { tokio::try_join!(far.kv().get("raw"), snapshot.scan("t", "u", 10)) };
    // A swap is never repeated, so it fails if it is given up while it waits behind a large response.
    let swaps = async {
        for number in 0.. {
            far.kv().compare_and_swap(format!("swap/{number}"), None, "v").await?;
        }
        Ok::<_, ClientError>(())
    };
    tokio::select! {
        found = large => assert!(found? == (Some(value.clone()), vec![("txn".into(), value)])),
        ended = swaps => panic!("{ended:?}"),
    }
    node.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loop_that_scans_and_changes_the_first_row_reads_each_row_a_few_times() -> Outcome {
    const ROWS: usize = 200;
    let world = World::start().await;
    let rows: Vec<Bytes> = (0..ROWS).map(|number| format!("m/{number:03}").into()).collect();
    world.write(&rows, "old").await;
    let (client, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    let mut txn = client.begin_optimistic().await?;
    for turn in 0..ROWS / 2 {
        let first = txn.scan("m/", "m0", 1).await?;
        let last = txn.scan_reverse("m0", "m/", 1).await?;
        let ends = [rows[turn].clone(), rows[ROWS - 1 - turn].clone()];
        assert_eq!(keys(&[first, last].concat()), ends);
        for key in ends {
            txn.delete(key).await?;
        }
    }
    let read: usize = take_pages(&tap).iter().map(|(pairs, _)| pairs).sum();
    assert!(read <= 5 * ROWS, "{read} rows were read");
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_between_random_writes_match_a_model() -> Outcome {
    let world = World::start().await;
    let all: Vec<Bytes> =
        (0..20).flat_map(|at| super::world::spread(&format!("{at:02}"))).collect();
    let stored: Vec<Bytes> = all.iter().step_by(2).cloned().collect();
    world.write(&stored, "old").await;
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    let mut model: BTreeMap<Bytes, Bytes> =
        stored.into_iter().map(|key| (key, "old".into())).collect();
    let mut txn = world.client.begin_optimistic().await?;
    for _ in 0..200 {
        let [key, one, other] = [(); 3].map(|()| all[rng.random_range(0..all.len())].clone());
        if rng.random_bool(0.8) {
            model.remove(&key);
            txn.delete(key).await?;
        } else {
            model.insert(key.clone(), "new".into());
            txn.put(key, "new").await?;
        }
        let (low, high) = (one.clone().min(other.clone()), one.max(other));
        let inside =
            model.range(low.clone()..high.clone()).map(|(key, value)| (key.clone(), value.clone()));
        let limit = rng.random_range(1..5);
        let up: Vec<Pair> = inside.clone().take(limit as usize).collect();
        let down: Vec<Pair> = inside.rev().take(limit as usize).collect();
        assert_eq!(txn.scan(low.clone(), high.clone(), limit).await?, up);
        assert_eq!(txn.scan_reverse(high, low, limit).await?, down);
    }
    world.stop().await;
    Ok(())
}
