//! A chain gives the keys of every timestamp that it covers, or reports a gap.

use esker_client::bulk::Family;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const RAW: Space = Space::Raw(Family::Default);

fn snapshot(versions: &Versions, at: u64) -> Vec<Entry> {
    let values = versions.iter().filter_map(|(key, versions)| {
        Some(put(key, versions.iter().rfind(|(commit, _)| *commit <= at)?.1.as_ref()?))
    });
    values.collect()
}

/// The records that an increment copies from a store with these versions, or without `since` a full
/// backup.
fn export(
    versions: &Versions,
    since: Option<u64>,
    destroyed: &[Destroyed],
    at: u64,
) -> Vec<(Section, Entry)> {
    let is_rebased =
        |it: &Entry| since.is_none() || destroyed.iter().any(|gone| gone.range().contains(&it.key));
    let base = snapshot(versions, since.unwrap_or(at)).into_iter().filter(is_rebased);
    let mut records: Vec<_> = base.map(|entry| (Section::Base, entry)).collect();
    for (key, versions) in versions {
        for (commit, value) in versions.iter().rev() {
            if *commit > since.unwrap_or(at) && *commit <= at {
                let entry = value.as_ref().map_or(Entry::delete(key.clone()), |it| put(key, it));
                records.push((Section::Versions, entry.with_commit_ts(Timestamp(*commit))));
            }
        }
    }
    records
}

/// Deletes a range with its history, and records a wider one.
fn destroy(versions: &mut Versions, first: u8, at: u64) -> Destroyed {
    let key = |offset: u8| char::from(first + offset).to_string();
    let (exact, wider) = (range(&key(1), &key(4)), range(&key(0), &key(6)));
    let lost = versions.iter().filter(|(key, _)| exact.contains(key.as_bytes()));
    let newest_lost = lost.flat_map(|(_, versions)| versions).map(|(commit, _)| *commit).max();
    versions.retain(|key, _| !exact.contains(key.as_bytes()));
    let (at, newest_lost) = (Timestamp(at), Timestamp(newest_lost.unwrap_or(0)));
    Destroyed { range: Span(wider), began: at, ended: at, newest_lost }
}

#[tokio::test]
async fn every_timestamp_of_a_chain_is_exact_or_reported_as_a_gap() {
    let (mut exact_before_a_deletion, mut gaps) = (0, 0);
    for seed in 0..20 {
        let (mut rng, bucket) = (StdRng::seed_from_u64(seed), Bucket::new());
        let (mut versions, mut truth) = (Versions::new(), vec![Vec::new()]);
        let (mut destroyed, mut backups) = (Vec::<Destroyed>::new(), Vec::<(u64, String)>::new());
        let mut now = 0;
        for _ in 0..6 {
            // A deletion after the backup's timestamp happens while it copies.
            let timestamp = now + 9;
            for _ in 0..10 {
                now += 1;
                let first = rng.random_range(b'h'..b'q');
                if rng.random_range(0..12) == 0 {
                    destroyed.push(destroy(&mut versions, first, now));
                } else {
                    let value = rng.random_bool(0.8).then(|| now.to_string());
                    versions.entry(char::from(first).to_string()).or_default().push((now, value));
                }
                truth.push(snapshot(&versions, now));
            }
            let (since, parent) = backups.last().cloned().unzip();
            destroyed.retain(|gone| gone.ended.0 > since.unwrap_or(timestamp));
            let records = export(&versions, since, &destroyed, timestamp);
            let layer = Layer {
                timestamp,
                parent,
                records,
                destroyed: destroyed.clone(),
                ..Layer::default()
            };
            backups.push((timestamp, bucket.write(layer).await));
        }
        for at in backups[0].0..now {
            let (_, id) = backups.iter().find(|(last, _)| *last >= at).expect("it is covered");
            let chain = Chain::load(&bucket.location, id).await.expect("it is whole");
            let (all, timestamp) = (KeyRange::all(), Timestamp(at));
            let missing = chain.gaps(std::slice::from_ref(&all), timestamp);
            let is_sure = |it: &Entry| missing.iter().all(|gap| !gap.range().contains(&it.key));
            let mut found = bucket.read(id, Space::Txn, &all, at).await.expect("it is whole");
            let mut expected = truth[at as usize].clone();
            found.retain(is_sure);
            expected.retain(is_sure);
            assert_eq!(found, expected, "seed {seed} at {at}");
            let mut deletions = chain.layers.iter().flat_map(|layer| &layer.destroyed);
            let is_before = deletions.any(|gone| gone.ended > timestamp);
            exact_before_a_deletion += usize::from(is_before && missing.is_empty());
            gaps += missing.len();
        }
    }
    assert!(exact_before_a_deletion > 0 && gaps > 0, "{exact_before_a_deletion} and {gaps}");
}

#[tokio::test]
async fn versions_of_one_key_are_found_across_blocks_and_files() {
    let (bucket, value) = (Bucket::new(), |commit: u64| format!("{commit:050000}"));
    let full = bucket.add(1, None).await;
    let version = |key: &str, commit: u64| {
        (Section::Versions, put(key, &value(commit)).with_commit_ts(Timestamp(commit)))
    };
    let mut records = vec![version("a", 2)];
    records.extend((2..200).rev().map(|commit| version("b", commit)));
    records.push(version("c", 100));
    let layer = Layer { timestamp: 200, parent: Some(full), records, ..Layer::default() };
    let id = bucket.write(layer).await;
    let verified =
        verify(&bucket.location, Some(&id), &Progress::new()).await.expect("it is whole");
    assert_eq!((verified.totals.files, verified.totals.txn_records), (3, 200));
    for at in [2, 3, 31, 32, 33, 198, 199] {
        let found = bucket.read(&id, Space::Txn, &range("b", "c"), at).await.expect("it is whole");
        assert!(found == [put("b", &value(at))], "at {at}");
    }
}

#[tokio::test]
async fn raw_keys_are_those_of_the_last_backup_before_the_timestamp() {
    let bucket = Bucket::new();
    let (expiring, binary) = (put("b", "").with_expiry(Some(99)), Entry::put(&b"\xff\0"[..], "v"));
    let first = [put("a", "1"), expiring.clone(), binary.clone()];
    let mut records: Vec<_> = first.iter().map(|it| (Section::Raw, it.clone())).collect();
    records.push((Section::RawLock, put("a", "another family")));
    let full = bucket.write(Layer { timestamp: 10, records, ..Layer::default() }).await;
    let records = vec![(Section::Raw, Entry::delete("a")), (Section::Raw, put("n", "2"))];
    let layer = Layer { timestamp: 20, parent: Some(full), records, ..Layer::default() };
    let (id, all) = (bucket.write(layer).await, KeyRange::all());
    assert_eq!(bucket.read(&id, RAW, &all, 19).await.expect("it is whole"), first);
    let second = [expiring, put("n", "2"), binary];
    assert_eq!(bucket.read(&id, RAW, &all, 20).await.expect("it is whole"), second);
}

#[tokio::test]
async fn a_batch_is_bounded_even_if_nearly_all_records_are_deleted() {
    let (bucket, value) = (Bucket::new(), "v".repeat(10_000));
    let key = |number: usize| format!("{number:04}");
    let records = (0..1_000).map(|number| (Section::Raw, put(&key(number), &value))).collect();
    let full = bucket.write(Layer { timestamp: 1, records, ..Layer::default() }).await;
    let deleted = (0..1_000_usize).filter(|number| !number.is_multiple_of(10));
    let records = deleted.map(|number| (Section::Raw, Entry::delete(key(number)))).collect();
    let layer = Layer { timestamp: 2, parent: Some(full), records, ..Layer::default() };
    let chain = Chain::load(&bucket.location, &bucket.write(layer).await).await.expect("whole");
    let (mut merged, mut sizes) = (chain.read(RAW, &KeyRange::all(), Timestamp::MAX), Vec::new());
    while let Some(batch) = merged.next_batch().await.expect("it is whole") {
        sizes.push(batch.len());
    }
    // Each survivor keeps its block of 128 KiB in memory.
    assert!(sizes.iter().sum::<usize>() == 100 && sizes.iter().all(|size| *size < 25), "{sizes:?}");
}
