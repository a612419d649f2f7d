//! A backup holds one moment of the raw and the transactional keys, also if it is an increment, is resumed,
//! or loses a store.

use esker::backup::{Progress, list, verify};

use super::*;
use crate::common::cluster::Cluster as Processes;
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// One in each region.
fn keys() -> Vec<Bytes> {
    (b'a'..=b'l').map(|letter| Bytes::from(vec![letter])).collect()
}

/// Writes the number of a round to each key in turn. Every third key is transactional.
async fn write_round(client: &TxnClient, round: u64) {
    for (number, key) in keys().into_iter().enumerate() {
        if number % 3 == 1 {
            client.put(key, round.to_string()).await.expect("it commits");
        } else {
            client.kv().put(key, round.to_string()).await.expect("a pause fails no write");
        }
    }
}

async fn assert_restores_to_one_moment(target: &Site, location: &Location) {
    target.restore_at(location, None).await.unwrap();
    let mut pairs = target.raw_pairs().await;
    pairs.extend(target.txn_pairs().await);
    let round = |key: &Bytes| std::str::from_utf8(&pairs[key]).unwrap().parse::<u64>().unwrap();
    let rounds: Vec<u64> = keys().iter().map(round).collect();
    assert!(rounds.is_sorted_by(|a, b| a >= b) && rounds[0] - rounds[11] <= 1, "{rounds:?}");
    target.clear().await;
}

/// So slow that the copy of a dozen regions takes seconds.
fn slow() -> CreateOptions {
    let mut options = CreateOptions::default();
    options.rate = RateLimit::new(128 << 10);
    options
}

async fn has_copied_a_slice(progress: &Progress) {
    eventually("a slice is copied", MAX_WAIT, async || {
        let status = progress.status();
        if status.step == "copying" && status.done > 0 {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_backup_and_an_increment_hold_one_moment_by_default() {
    let ((source, target), location) = (tokio::join!(Site::start(3), Site::start(1)), in_memory());
    source.kv.split_region(keys()[1..].to_vec()).await.unwrap();
    write_round(&source.txn, 0).await;
    let client = source.txn.clone();
    let writer = tokio::spawn(async move {
        for round in 1..u64::MAX {
            write_round(&client, round).await;
        }
    });
    for incremental in [false, true, true] {
        let mut options = slow();
        options.incremental = incremental;
        let created = create(&source.txn, &location, &options).await.unwrap();
        assert_eq!(created.parent.is_some(), incremental);
        assert_restores_to_one_moment(&target, &location).await;
    }
    writer.abort();
    assert!(writer.await.unwrap_err().is_cancelled());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_backup_holds_the_raw_keys_of_its_timestamp() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.kv.split_region(keys()[1..].to_vec()).await.unwrap();
    write_round(&source.txn, 0).await;
    let (before, options) = (source.raw_pairs().await, slow());
    tokio::select! {
        () = has_copied_a_slice(&options.progress) => {}
        _ = create(&source.txn, &location, &options) => panic!("the rate limit did not hold it up"),
    }
    write_round(&source.txn, 1).await;
    assert!(source.back_up(&location, false).await.is_resumed);
    target.restore_at(&location, None).await.unwrap();
    assert_eq!(target.raw_pairs().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_outlasts_new_leaders_and_begins_again_if_a_store_is_killed() {
    let (mut source, target) = tokio::join!(Processes::start(3), Site::start(1));
    let client = TxnClient::new(source.operator.kv().clone());
    source.operator.split(keys()[1..].to_vec(), 3, MAX_WAIT).await;
    write_round(&client, 0).await;
    let lead_all = async |source: &Processes, store: usize| {
        for region in source.operator.regions().await {
            let _ = source.operator.transfer_leader(&region, source.stores[store]).await;
        }
    };

    let (location, options) = (in_memory(), slow());
    let (created, ()) = tokio::join!(create(&client, &location, &options), async {
        has_copied_a_slice(&options.progress).await;
        // The first node is placement's only member, so the second is the one to kill.
        lead_all(&source, 1).await;
        write_round(&client, 1).await;
    });
    assert_eq!(created.unwrap().notes, [""; 0]);
    assert_restores_to_one_moment(&target, &location).await;

    let (location, mut options) = (in_memory(), slow());
    options.rate = RateLimit::new(32 << 10);
    lead_all(&source, 1).await;
    let (created, ()) = tokio::join!(create(&client, &location, &options), async {
        has_copied_a_slice(&options.progress).await;
        source.nodes[1].kill().await;
        source.nodes[1].start();
        write_round(&client, 2).await;
    });
    let created = created.unwrap();
    assert!(created.notes[0].contains("began again"), "{created:?}");
    assert_eq!(list(&location).await.unwrap().len(), 1);
    verify(&location, None, &Progress::new()).await.unwrap();
    assert_restores_to_one_moment(&target, &location).await;
}
