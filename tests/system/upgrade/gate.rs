//! What transactions can do before and after the cluster version advances.

use std::time::Duration;

use bytes::Bytes;
use esker_client::txn::TxnOptions;
use esker_client::{ClientError, TxnClient, prefix};
use esker_model::{ClusterVersion, memcomparable};

use super::{PREVIOUS_VERSION, command};
use crate::common::cluster::REPLICAS;
use crate::common::eventually;
use crate::common::process::MAX_WAIT;
use crate::formats::fixture::Fixture;

/// The calls that write records which the previous release cannot read.
const GATED: [&str; 5] =
    ["add", "delete_range", "lock_range", "put_versionstamped", "put_with_ttl"];

/// A region boundary between the suites and the guests, so that a booking validates one region and
/// writes another.
pub fn boundary() -> Bytes {
    memcomparable::encode(b"gate/suite")
}

/// Checks that default transactions commit, and that the second of two that book one suite does not.
async fn stays_serializable(client: &TxnClient) {
    for (pessimistic, writes_guest) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let suite = format!("gate/suite/{}/", client.timestamp().await.unwrap().0);
        let mut bookings = Vec::new();
        for guest in ["ann", "bob"] {
            let mut txn =
                client.begin(TxnOptions { pessimistic, ..Default::default() }).await.unwrap();
            assert_eq!(txn.range(prefix(&suite)).to_vec().await.unwrap(), []);
            txn.put(format!("{suite}{guest}"), "booked").await.unwrap();
            if writes_guest {
                txn.put(format!("gate/guest/{guest}"), &suite).await.unwrap();
            }
            bookings.push(txn);
        }
        bookings.remove(0).commit().await.expect("the suite is free");
        let phantom = bookings.remove(0).commit().await.expect_err("the suite is taken");
        assert!(matches!(phantom, ClientError::Conflict { .. }), "{phantom}");
        let now = client.snapshot(client.timestamp().await.unwrap());
        assert_eq!(now.range(prefix(&suite)).to_vec().await.unwrap().len(), 1);
    }
}

/// Commits a transaction with one gated call, and a put of a key that is named after the call.
async fn commit_with(client: &TxnClient, call: &str) -> Result<(), ClientError> {
    let pessimistic = call == "lock_range";
    let mut txn = client.begin(TxnOptions { pessimistic, ..Default::default() }).await?;
    txn.put(format!("gate/new/done/{call}"), "").await?;
    match call {
        "add" => txn.add("gate/new/counter", 1).await?,
        "delete_range" => txn.delete_range(prefix("gate/guest/")).await?,
        "lock_range" => txn.lock_range(prefix("gate/suite/")).await?,
        "put_versionstamped" => txn.put_versionstamped("gate/new/queue/", "item").await?,
        "put_with_ttl" => {
            txn.put_with_ttl("gate/new/lease", "held", Duration::from_hours(1)).await?
        }
        _ => unreachable!("{call} is not gated"),
    }
    txn.commit().await.map(drop)
}

async fn count(client: &TxnClient, start: &str) -> usize {
    let now = client.snapshot(client.timestamp().await.unwrap());
    now.range(prefix(start)).to_vec().await.unwrap().len()
}

/// Checks that each gated call fails with an error that names the remedy, and writes nothing.
pub async fn is_closed(client: &TxnClient) {
    stays_serializable(client).await;
    let needs = format!("needs cluster version {}", ClusterVersion::LATEST);
    for call in GATED {
        let refusal = commit_with(client, call).await.expect_err(call);
        let text = refusal.to_string();
        assert!(text.contains(&needs) && text.contains("finish the upgrade"), "{call}: {text}");
        assert!(!refusal.is_retryable(), "{call}: {text}");
    }
    assert_eq!((count(client, "gate/new/").await, count(client, "gate/guest/").await), (0, 1));
}

/// Checks that each gated call takes effect, for a client that was refused before.
pub async fn opens(client: &TxnClient) {
    for call in GATED {
        eventually(call, MAX_WAIT, async || {
            commit_with(client, call).await.map_err(|error| error.to_string())
        })
        .await;
    }
    // The counter, the item and the lease are there too.
    assert_eq!(count(client, "gate/new/").await, GATED.len() + 3);
    assert_eq!(count(client, "gate/guest/").await, 0);
    stays_serializable(client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_records_wait_for_the_cluster_version_and_serializability_does_not() {
    let mut nodes = Fixture::new(PREVIOUS_VERSION, "killed").nodes();
    // The version cannot advance while a node is missing, so there is time to hold it.
    for node in &mut nodes[..2] {
        node.start();
    }
    let operator = nodes.connect().await;
    assert_eq!(command(&nodes, "cluster-version hold").await["version"], PREVIOUS_VERSION);
    nodes[2].start();
    operator.whole(REPLICAS, MAX_WAIT).await;
    operator.split(vec![boundary()], REPLICAS, MAX_WAIT).await;

    let client = TxnClient::new(operator.kv().clone());
    is_closed(&client).await;
    command(&nodes, "cluster-version release").await;
    opens(&client).await;
}
