//! Functions next to the data, counts and partitions, on real clusters.

mod failures;
mod locality;
mod rows;
mod transactions;

use std::time::Duration;

use esker::{
    Bytes, Call, Cluster, ClusterOptions, FunctionResult, NodeBuilder, Snapshot, TxnClient,
};
use esker_model::memcomparable;

use crate::common::http::post;
use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;

/// Emits each row as `key=value`. With an argument, it takes a millisecond for each.
fn rows(call: &mut Call) -> FunctionResult {
    let is_slow = !call.argument().is_empty();
    while let Some((key, value)) = call.next_row() {
        if is_slow {
            std::thread::sleep(Duration::from_millis(1));
        }
        call.emit([&key[..], b"=", &value].concat());
    }
    Ok(())
}

/// Starts a cluster whose nodes have the function `rows`, and those that `register` adds.
async fn start(
    stores: u32,
    register: impl Fn(usize, NodeBuilder) -> NodeBuilder,
) -> (Cluster, TxnClient) {
    let options = ClusterOptions { stores, ..ClusterOptions::default() };
    let customize = |number, node: NodeBuilder| register(number, node.function("rows", rows));
    let cluster = Cluster::start_with(options, customize).await.expect("the cluster starts");
    // Leaders stay where a test puts them.
    post(cluster.placement_address(), "/pd/api/v1/config", r#"{"leader-schedule-limit":0}"#).await;
    let db = cluster.txn_client().await.expect("a client");
    (cluster, db)
}

fn key(number: usize) -> String {
    format!("k/{number:05}")
}

/// Writes this value under the keys of these numbers.
async fn write(db: &TxnClient, numbers: impl IntoIterator<Item = usize>, value: impl AsRef<[u8]>) {
    let mut txn = db.begin_optimistic().await.expect("a timestamp");
    for number in numbers {
        txn.put(key(number), value.as_ref().to_vec()).await.expect("it is buffered");
    }
    txn.commit().await.expect("nobody else writes them");
    db.flush().await;
}

/// What `rows` emits for the rows that [`write`] has written.
fn written(numbers: impl IntoIterator<Item = usize>, value: &str) -> Vec<Bytes> {
    numbers.into_iter().map(|number| format!("{}={value}", key(number)).into()).collect()
}

async fn now(db: &TxnClient) -> Snapshot {
    db.snapshot(db.timestamp().await.expect("a timestamp"))
}

/// Splits regions at the keys of these numbers, and waits until placement knows them.
async fn split(cluster: &Cluster, numbers: impl IntoIterator<Item = usize>) -> Operator {
    let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
    let bounds = numbers.into_iter().map(|number| memcomparable::encode(key(number).as_bytes()));
    operator.split(bounds.collect(), cluster.nodes().len(), MAX_WAIT).await;
    operator
}
