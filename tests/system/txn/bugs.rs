//! The bugs that TiDB is known to have had as a client, each by its name. Those of stores are in
//! `components/storage/tests/txn/bugs`.

use std::collections::BTreeSet;

use esker::ClientError;
use esker_rpc::service::Request;

use super::faults::{SHORT_DEADLINE, writes};
use super::world::{Delivery, World, options, some, spread};

type Outcome = Result<(), ClientError>;

#[tokio::test(flavor = "multi_thread")]
async fn tidb_20976_a_prewrite_that_is_abandoned_beside_a_conflict_leaves_nothing_unknown()
-> Outcome {
    let world = World::start().await;
    let keys = spread("k");
    let lost = keys[2].clone();
    let (client, _) = world.tapped(SHORT_DEADLINE, move |request| {
        if writes(request, &lost) { Delivery::ResponseIsLost } else { Delivery::Arrives }
    });
    let mut txn = client.begin_optimistic().await?;
    world.write(&keys[..1], "old").await;
    for key in &keys {
        txn.put(key.clone(), "new").await?;
    }
    assert!(matches!(txn.commit().await, Err(ClientError::Conflict { .. })));
    assert_eq!(world.read(&keys).await, [some("old"), None, None]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tidb_10075_no_update_is_lost() -> Outcome {
    let world = World::start().await;
    for pessimistic in [false, true] {
        let keys = spread(&pessimistic.to_string());
        world.write(&keys, "old").await;
        let mut slow = world.client.begin(options(true, true, pessimistic)).await?;
        assert_eq!(slow.get(keys[1].clone()).await?, some("old"));
        world.write(&keys[1..2], "quick").await;
        let ended = async {
            for key in &keys {
                slow.put(key.clone(), "slow").await?;
            }
            slow.commit().await
        };
        let error = ended.await.expect_err("it has read what is out of date");
        assert!(matches!(error, ClientError::Conflict { .. }) && error.is_retryable(), "{error}");
        world.client.flush().await;
        assert_eq!(world.client.locks(.., 10).await?, []);
        assert_eq!(world.read(&keys).await, [some("old"), some("quick"), some("old")]);
    }
    world.stop().await;
    Ok(())
}

/// These are the transactions of `esker txn put` and `esker txn delete`.
#[tokio::test(flavor = "multi_thread")]
async fn tidb_10076_a_transaction_of_one_call_does_not_write_past_a_holder() -> Outcome {
    let world = World::start().await;
    let mut holder = world.client.begin_pessimistic().await?;
    holder.put("m/k", "held").await?;
    for deletes in [false, true] {
        let (client, tap) = world.tapped(SHORT_DEADLINE * 3, |_| Delivery::Arrives);
        let ended =
            if deletes { client.delete("m/k").await } else { client.put("m/k", "lost").await };
        assert!(matches!(ended, Err(ClientError::Conflict { .. })), "{ended:?}");
        client.flush().await;
        let seen = tap.seen.borrow();
        let runs = seen.served_requests.iter().filter_map(|(_, request, _)| match request {
            Request::Prewrite(prewrite) => Some(prewrite.start_version),
            _ => None,
        });
        assert_eq!(runs.collect::<BTreeSet<_>>().len(), 1);
    }
    holder.commit().await?;
    assert_eq!(world.read(&["m/k".into()]).await, [some("held")]);
    world.stop().await;
    Ok(())
}

#[test]
fn tidb_10077_the_documentation_says_that_nothing_is_run_again() {
    let words: Vec<&str> =
        include_str!("../../../docs/transactions.md").split_whitespace().collect();
    assert!(words.join(" ").contains("never runs the writes of a failed transaction again"));
}
