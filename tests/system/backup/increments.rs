//! Increments: every timestamp of a chain, destroyed ranges, unchanged raw keys, and garbage collection.

use std::time::Duration;

use esker::ErrorKind;
use esker::backup::object_store::{ObjectStore, ObjectStoreExt};
use futures_util::TryStreamExt;

use super::*;
use crate::common::cluster::{Cluster as Processes, Nodes, words};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_restores_to_each_commit_between_its_backups() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 5, 1)).await;
    let first = source.back_up(&location, true).await;
    assert!(first.parent.is_none() && first.notes[0].contains("a full backup"), "{first:?}");
    let mut moments = vec![first.timestamp];
    for round in 0..2 {
        source.kv.split_region([format!("k000{}", round + 2)]).await.unwrap();
        moments.push(source.txn.put("k0001", format!("round {round}")).await.unwrap());
        moments.push(source.txn.delete(format!("k000{}", round + 1)).await.unwrap());
        let commit = source.txn.put("k0004", "large".repeat(1_000 + round)).await.unwrap();
        moments.extend([commit.previous(), commit]);
        let increment = source.back_up(&location, true).await;
        assert_eq!((increment.totals.txn_records, increment.totals.raw_records), (3, 0));
        moments.push(increment.timestamp);
    }
    for &at in &moments {
        assert_eq!(target.restore_at(&location, Some(at)).await.unwrap().timestamp, at);
        assert!(target.txn_pairs().await == pairs_at(&source.txn, at).await, "at {at:?}");
        target.clear().await;
    }
    for outside in [first.timestamp.previous(), source.now().await] {
        let error = target.restore_at(&location, Some(outside)).await.unwrap_err().to_string();
        assert!(error.contains(&format!("any timestamp from {}", first.timestamp.0)), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_stores_only_the_raw_pairs_that_changed() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 500, 1_000)).await;
    let full = source.back_up(&location, false).await;
    let before = source.raw_pairs().await;
    source.kv.split_region(["k02"]).await.unwrap();
    source.kv.put("k0100-raw", "changed").await.unwrap();
    source.kv.put("k0101-raw", before[&b"k0101-raw"[..]].clone()).await.unwrap();
    source.kv.put_with_ttl("k0102-raw", before[&b"k0102-raw"[..]].clone(), 3_600).await.unwrap();
    let deleted = (198..202).map(|number| format!("k{number:04}-raw"));
    source.kv.batch_delete(deleted).await.unwrap();
    source.kv.delete("k0499-raw").await.unwrap();
    source.kv.put("a", "new").await.unwrap();

    let increment = source.back_up(&location, true).await;
    assert_eq!((increment.parent, increment.totals.raw_records), (Some(full.id), 8));
    assert_eq!(source.back_up(&location, true).await.totals.files, 0);
    target.restore_at(&location, None).await.unwrap();
    assert!(target.raw_pairs().await == source.raw_pairs().await);
    target.clear().await;
    target.restore_at(&location, Some(increment.timestamp.previous())).await.unwrap();
    assert!(target.raw_pairs().await == before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_destroyed_range_stays_destroyed_and_its_lost_history_is_refused() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 9, 1)).await;
    source.back_up(&location, true).await;
    let (untouched, before) =
        (source.txn.put("z", "outside").await.unwrap(), source.txn_pairs().await);
    source.destroy_range("k0002", "k0005").await;
    source.txn.put("k0003", "again").await.unwrap();
    source.back_up(&location, true).await;
    for (at, expected) in [(None, source.txn_pairs().await), (Some(untouched), before)] {
        target.restore_at(&location, at).await.unwrap();
        assert_eq!(target.txn_pairs().await, expected);
        target.clear().await;
    }

    // This version is gone before any backup has it.
    let lost = source.txn.put("k0007", "lost").await.unwrap();
    source.destroy_range("k0007", "k0008").await;
    source.back_up(&location, true).await;
    let error = target.restore_at(&location, Some(lost)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::DataLoss, "{error}");
    let mut options = RestoreOptions::default();
    (options.at, options.allow_gaps) = (Some(lost), true);
    let notes = restore(&target.txn, &location, &options).await.unwrap().notes;
    assert!(notes.len() == 2 && notes[0].starts_with("raw keys have no versions"), "{notes:?}");
    assert_eq!(target.txn_pairs().await[&b"k0007"[..]], "7");
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_are_held_for_the_next_increment_and_no_longer() {
    let (source, location) = (Site::start(1).await, in_memory());
    let collect = async || source.txn.gc(source.now().await).await.unwrap().safe_point;
    source.fill(numbered("k", 2, 1)).await;
    let first = source.back_up(&location, true).await;
    source.txn.delete("k0000").await.unwrap();
    assert_eq!(collect().await, first.timestamp);
    let second = source.back_up(&location, true).await;
    assert_eq!((second.parent, second.totals.txn_records), (Some(first.id), 1));

    // A full backup in a schedule of increments takes the hold over.
    let third = source.back_up(&location, false).await;
    assert_eq!(source.barriers().await, [format!("backup-{}", third.id)]);
    let mut options = unlimited();
    options.hold = Some(Duration::ZERO);
    let last = create(&source.txn, &location, &options).await.unwrap();
    assert!(collect().await > last.timestamp);
    let anew = source.back_up(&location, true).await;
    assert!(anew.parent.is_none() && anew.notes[0].contains("garbage collection"), "{anew:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_on_a_chain_with_a_faulty_file_becomes_a_full_backup() {
    let (source, target) = tokio::join!(Site::start(1), Site::start(1));
    source.fill(numbered("k", 5, 1)).await;
    // Slice 0 has the transactional keys, and slice 1 the raw ones.
    for (folder, name, is_lost) in [
        ("/data/000-", ".data", false),
        ("/data/000-", ".data", true),
        ("/data/001-", ".data", false),
        ("/data/", "metadata.pb", true),
        ("/", "manifest.json", true),
    ] {
        let store = Arc::new(InMemory::new());
        let location = Location::new(store.clone(), "memory");
        let folder = source.back_up(&location, true).await.id + folder;
        assert!(source.back_up(&location, true).await.parent.is_some());
        let files: Vec<_> = store.list(None).map_ok(|it| it.location).try_collect().await.unwrap();
        let file =
            files.iter().find(|it| it.as_ref().starts_with(&folder) && it.as_ref().ends_with(name));
        let file = file.unwrap_or_else(|| panic!("{files:?}"));
        let mut content = store.get(file).await.unwrap().bytes().await.unwrap().to_vec();
        *content.last_mut().unwrap() ^= 1;
        store.put(file, content.into()).await.unwrap();
        if is_lost {
            store.delete(file).await.unwrap();
        }

        let created = source.back_up(&location, true).await;
        assert!(
            created.parent.is_none() && created.notes[0].contains(file.as_ref()),
            "{created:?}"
        );
        assert_eq!(source.back_up(&location, true).await.parent, Some(created.id));
        target.restore_at(&location, None).await.unwrap();
        assert!(target.txn_pairs().await == source.txn_pairs().await);
        assert!(target.raw_pairs().await == source.raw_pairs().await);
        target.clear().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_after_an_unsafe_recovery_has_a_key_whose_deletion_was_undone() {
    let mut nodes = Nodes::new(4, 1);
    nodes[0].add_args(&["--roles", "placement"]);
    let (source, target) = tokio::join!(Processes::of(nodes), Site::start(1));
    let Processes { mut nodes, operator, stores } = source;
    let (client, location, mut options) =
        (TxnClient::new(operator.kv().clone()), in_memory(), unlimited());
    options.incremental = true;
    client.put("key", "live").await.unwrap();
    client.flush().await;
    operator.replicas_are_equal(3, MAX_WAIT).await;
    nodes[3].terminate().await;
    client.delete("key").await.unwrap();
    let before = create(&client, &location, &options).await.unwrap();

    nodes[1].kill().await;
    nodes[2].kill().await;
    nodes[3].start();
    let line = words(format!("region recover --lost-stores {},{} --yes", stores[0], stores[1]));
    eventually("the regions are recovered", MAX_WAIT, async || {
        let finished = nodes.run(&line).await;
        if finished.status.success() { Ok(()) } else { Err(finished.errors) }
    })
    .await;
    assert_eq!(create(&client, &location, &options).await.unwrap().parent, Some(before.id));
    target.restore_at(&location, None).await.unwrap();
    assert_eq!(target.txn_pairs().await, Pairs::from([("key".into(), "live".into())]));
    assert_eq!(create(&client, &location, &options).await.unwrap().totals.files, 0);
}
