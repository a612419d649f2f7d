//! Transactions that are too large for one entry of a region's log.

use esker::{Bytes, ClientError, TxnOptions};
use esker_model::limits::{MAX_COMMAND_BYTES, MAX_KEY_BYTES};
use esker_rpc::proto::kvrpcpb::CommitRole;
use esker_rpc::service::Request;

use super::world::{Delivery, World};
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

/// A store carries out a long request in parts, and the first of them would have the primary.
#[tokio::test(flavor = "multi_thread")]
async fn the_commit_of_a_primary_that_is_refused_for_its_last_key_commits_nothing() -> Outcome {
    let world = World::start().await;
    let (client, _) = world.tapped(MAX_WAIT, |request| {
        if let Request::Commit(commit) = request
            && commit.commit_role() == CommitRole::Primary
        {
            commit.keys.push("a/without a lock".into());
        }
        Delivery::Arrives
    });
    let keys: Vec<Bytes> = (0..300).map(|number| format!("a/{number:03}").into()).collect();
    let options = TxnOptions { async_commit: false, one_phase: false, ..TxnOptions::default() };
    let mut txn = client.begin(options).await?;
    for key in &keys {
        txn.put(key.clone(), "new").await?;
    }
    let ended = txn.commit().await;
    assert!(matches!(ended, Err(ClientError::RolledBack { .. })), "{ended:?}");
    assert_eq!(world.read(&keys).await, vec![None; keys.len()]);
    world.stop().await;
    Ok(())
}

/// Each lock names the primary. So these locks do not fit into one entry, although their keys would.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_primary_counts_in_the_size_of_lock_requests_and_prewrites() -> Outcome {
    let world = World::start().await;
    let mut txn = world.client.begin_pessimistic().await?;
    txn.put(vec![b'a'; MAX_KEY_BYTES], "new").await?;
    txn.lock((0..=MAX_COMMAND_BYTES / MAX_KEY_BYTES).map(|number| format!("m/{number}"))).await?;
    txn.commit().await?;
    world.client.flush().await;
    assert_eq!(world.client.locks(.., 1).await?, []);
    world.stop().await;
    Ok(())
}
