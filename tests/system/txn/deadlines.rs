//! Calls end in time: by their client's deadline, and by a timeout around them.

use std::time::{Duration, Instant};

use esker::{ClientError, Node, TxnClient, TxnOptions};
use esker_client::ErrorKind;
use tokio::time::timeout;

use super::world::{Delivery, World, spread};
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

const DEADLINE: Duration = Duration::from_millis(500);

/// Far below the 10 s after which placement's client and a wait for a lock give up by themselves.
const IN_TIME: Duration = Duration::from_secs(4);

async fn fails_in_time<T>(call: impl Future<Output = Result<T, ClientError>>) -> ClientError {
    let ended = timeout(IN_TIME, Box::pin(call)).await.expect("the deadline ends the call");
    ended.err().expect("the call cannot succeed")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_deadline_bounds_the_wait_for_a_timestamp() -> Outcome {
    let world = World::start().await;
    let client = TxnClient::new(world.client.kv().clone().with_deadline(DEADLINE));
    let mut txn = client.begin_optimistic().await?;
    txn.put("k", "v").await?;
    world.stop().await;
    for error in [
        fails_in_time(client.begin_optimistic()).await,
        fails_in_time(client.put("k", "v")).await,
        fails_in_time(txn.commit()).await,
    ] {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_deadline_bounds_the_wait_for_a_lock() -> Outcome {
    let world = World::start().await;
    let client = TxnClient::new(world.client.kv().clone().with_deadline(DEADLINE));
    let mut holder = world.client.begin_pessimistic().await?;
    holder.lock(["k"]).await?;
    let mut txn = client.begin_pessimistic().await?;
    for error in [fails_in_time(txn.lock(["k"])).await, fails_in_time(client.put("k", "v")).await] {
        assert!(matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Unavailable), "{error}");
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_a_call_share_one_deadline() -> Outcome {
    let world = World::start().await;
    let keys = spread("k");
    world.write(&keys, "old").await;
    // Each step loses its first attempt, which takes 2 s. So one step fits the deadline, and two do not.
    let mut is_lost = false;
    let (client, tap) = world.tapped(Duration::from_millis(3500), move |_| {
        is_lost = !is_lost;
        if is_lost { Delivery::Vanishes } else { Delivery::Arrives }
    });
    let scanned = client.snapshot(client.timestamp().await?).scan("", "", 10).await;
    assert!(matches!(scanned, Err(ClientError::Deadline { .. })), "{scanned:?}");

    let mut lost = Vec::new();
    *tap.rule.lock() = Box::new(move |request| {
        if !["Prewrite", "Commit"].contains(&request.name()) || lost.contains(&request.name()) {
            return Delivery::Arrives;
        }
        lost.push(request.name());
        Delivery::Vanishes
    });
    let options = TxnOptions { lock_ttl: MAX_WAIT, ..super::world::options(false, false, false) };
    let mut txn = client.begin(options).await?;
    txn.put(keys[0].clone(), "new").await?;
    let ended = txn.commit().await;
    assert!(matches!(ended, Err(ClientError::OutcomeUnknown { .. })), "{ended:?}");
    client.flush().await;
    assert_eq!(world.client.locks(.., 10).await?, []);
    world.stop().await;
    Ok(())
}

/// Checks that a timeout interrupts a loop of calls that each complete at once.
async fn assert_yields<T>(what: &str, mut call: impl AsyncFnMut() -> Result<T, ClientError>) {
    call().await.expect(what);
    let began = Instant::now();
    let calls = async {
        while began.elapsed() < IN_TIME {
            call().await.expect(what);
        }
    };
    assert!(timeout(Duration::from_millis(50), calls).await.is_err(), "{what} never yields");
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_calls_yield_to_the_runtime() -> Outcome {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let client = node.txn_client().await.expect("a client");
    let snapshot = client.snapshot(client.put("k", "v").await?);
    let mut txn = client.begin_optimistic().await?;
    assert_yields("a raw get", async || client.kv().get("raw").await).await;
    assert_yields("a raw scan", async || client.kv().scan("r", "s", 1).await).await;
    assert_yields("a get", async || snapshot.get("k").await).await;
    assert_yields("a scan", async || snapshot.scan("k", "l", 1).await).await;
    assert_yields("a buffered put", async || txn.put("own", "v").await).await;
    assert_yields("a buffered get", async || txn.get("own").await).await;
    node.stop().await;
    Ok(())
}
