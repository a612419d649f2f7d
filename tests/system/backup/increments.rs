//! Increments: every timestamp of a chain, destroyed ranges, unchanged raw keys, and garbage collection.

use std::time::Duration;

use esker::ErrorKind;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_restores_to_each_commit_between_its_backups() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 5, 1)).await;
    let first = source.back_up(&location, true).await;
    assert!(first.parent.is_none() && first.notes[0].contains("a full backup"), "{first:?}");
    let mut moments = vec![first.timestamp];
    for round in 0..2 {
        source.kv.split_region(vec![format!("k000{}", round + 2).into()]).await.unwrap();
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
    source.kv.split_region(vec!["k02".into()]).await.unwrap();
    source.kv.put("k0100-raw", "changed").await.unwrap();
    source.kv.put("k0101-raw", before[&b"k0101-raw"[..]].clone()).await.unwrap();
    source.kv.put_with_ttl("k0102-raw", before[&b"k0102-raw"[..]].clone(), 3_600).await.unwrap();
    source.kv.delete_range("k0198", "k0202").await.unwrap();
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
    assert_eq!(restore(&target.txn, &location, &options).await.unwrap().notes.len(), 1);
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
async fn a_consistent_backup_has_the_raw_keys_of_all_regions_at_one_moment() {
    let (source, target) = tokio::join!(Site::start(3), Site::start(1));
    let keys: Vec<Bytes> = (b'a'..=b'l').map(|letter| Bytes::from(vec![letter])).collect();
    source.kv.split_region(keys[1..].to_vec()).await.unwrap();
    source.kv.batch_put(keys.iter().map(|key| (key.clone(), "0".into())).collect()).await.unwrap();
    let kv = source.kv.clone();
    let writer = tokio::spawn(async move {
        for round in 1_u64..u64::MAX {
            for key in &keys {
                kv.put(key.clone(), round.to_string()).await.expect("a pause fails no write");
            }
        }
    });
    for _ in 0..3 {
        // Slow, so that the writer goes round while the regions are copied.
        let (location, mut options) = (in_memory(), unlimited());
        (options.consistent, options.rate) = (true, RateLimit::new(1 << 20));
        create(&source.txn, &location, &options).await.unwrap();
        target.restore_at(&location, None).await.unwrap();
        let round = |value: Bytes| std::str::from_utf8(&value).unwrap().parse::<u64>().unwrap();
        let rounds: Vec<u64> = target.raw_pairs().await.into_values().map(round).collect();
        let is_one_moment = rounds.is_sorted_by(|a, b| a >= b) && rounds[0] - rounds[11] <= 1;
        assert!(is_one_moment, "{rounds:?}");
        target.clear().await;
    }
    writer.abort();
    assert!(writer.await.unwrap_err().is_cancelled());
}
