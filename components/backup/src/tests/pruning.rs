//! Pruning removes what is old, and nothing that a remaining backup needs.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use esker_client::ErrorKind;

use super::*;
use crate::format::PRUNED;
use crate::prune::InUse;
use crate::{PruneOptions, prune};

async fn removed(bucket: &Bucket, options: PruneOptions) -> Result<Vec<String>> {
    let pruned = prune(&bucket.location, &options).await?;
    Ok(pruned.removed.iter().map(|backup| backup.id().to_owned()).collect())
}

fn keep(count: usize) -> PruneOptions {
    PruneOptions { keep: Some(count), ..PruneOptions::default() }
}

fn only(ids: &[&String]) -> PruneOptions {
    PruneOptions { ids: ids.iter().map(|id| id.to_string()).collect(), ..PruneOptions::default() }
}

#[tokio::test]
async fn a_chain_stays_until_none_of_its_backups_is_kept() {
    let bucket = Bucket::new();
    let first = bucket.add(1, None).await;
    let second = bucket.add(2, Some(&first)).await;
    let third = bucket.add(3, None).await;
    let fourth = bucket.add(4, Some(&third)).await;
    let files = bucket.files().await;

    assert!(removed(&bucket, keep(3)).await.expect("it prunes").is_empty());
    let dry_run = PruneOptions { dry_run: true, ..keep(1) };
    assert_eq!(removed(&bucket, dry_run).await.expect("it plans").len(), 2);
    let error = removed(&bucket, only(&[&third])).await.expect_err("it is needed");
    assert!(error.to_string().contains(&format!("{fourth} builds on {third}")), "{error}");
    assert_eq!(bucket.files().await, files);

    let pruned = prune(&bucket.location, &keep(1)).await.expect("it prunes");
    assert_eq!(
        (pruned.kept, pruned.needed),
        (vec![third.clone(), fourth.clone()], vec![third.clone()])
    );
    let left = bucket.files().await;
    assert!(left.iter().all(|file| !file.starts_with(&first) && !file.starts_with(&second)));
    verify(&bucket.location, None, &Progress::new()).await.expect("the others are whole");
    removed(&bucket, only(&[&third, &fourth])).await.expect("both go");
    assert!(bucket.files().await.is_empty());
}

#[tokio::test]
async fn the_newest_backup_stays_however_old_it_is() {
    let (bucket, hour) = (Bucket::new(), Duration::from_secs(3_600));
    let ago = |hours: u32| {
        let then =
            (SystemTime::now() - hour * hours).duration_since(UNIX_EPOCH).expect("after 1970");
        Timestamp::new(then.as_millis() as u64, 0).0
    };
    let ids = [bucket.add(ago(9), None).await, bucket.add(ago(5), None).await];
    bucket.add(ago(3), None).await;
    let keep_for = |time| PruneOptions { keep_for: Some(time), ..PruneOptions::default() };
    assert!(removed(&bucket, PruneOptions::default()).await.expect("it prunes").is_empty());
    assert_eq!(removed(&bucket, keep_for(hour * 6)).await.expect("it prunes"), ids[..1]);
    assert_eq!(removed(&bucket, keep_for(hour)).await.expect("it prunes"), ids[1..]);
}

#[tokio::test]
async fn a_running_increment_keeps_its_parent() {
    let bucket = Bucket::new();
    let parent = bucket.add(1, None).await;
    let running = bucket.begin(2, Some(&parent), 300).await;
    bucket.add(3, None).await;
    let options = PruneOptions { incomplete: true, ..keep(1) };
    let pruned = prune(&bucket.location, &options).await.expect("it prunes");
    assert!(pruned.removed.is_empty() && pruned.notes[0].contains(&running), "{pruned:?}");

    // Write that backup again, as one that can no longer resume.
    bucket.begin(2, Some(&parent), 0).await;
    assert!(removed(&bucket, keep(1)).await.expect("it prunes").is_empty());
    assert_eq!(removed(&bucket, options).await.expect("it prunes"), [parent, running]);
}

#[tokio::test]
async fn nothing_goes_while_any_backup_that_would_remain_has_a_wrong_bit() {
    for faulty in 1..4 {
        let bucket = Bucket::new();
        let mut ids = Vec::new();
        for timestamp in 1..4 {
            ids.push(bucket.add(timestamp, None).await);
        }
        ids.push(bucket.add(4, Some(&ids[2])).await);
        let (file, files) = (bucket.alter(&ids[faulty]).await, bucket.files().await);
        let error = removed(&bucket, keep(3)).await.expect_err("it refuses").to_string();
        assert!(
            error.contains(&file) && error.contains(&format!("--id {}", ids[faulty])),
            "{error}"
        );
        assert_eq!(bucket.files().await, files);

        bucket.add(5, None).await;
        assert_eq!(removed(&bucket, keep(1)).await.expect("a sound one remains"), ids);
    }
}

#[tokio::test]
async fn a_named_backup_stays_if_it_is_sound_and_the_newest_is_not() {
    let bucket = Bucket::new();
    let sound = bucket.add(1, None).await;
    let (faulty, newest) = (bucket.add(2, None).await, bucket.add(3, None).await);
    bucket.alter(&faulty).await;
    bucket.alter(&newest).await;
    let error = removed(&bucket, only(&[&sound])).await.expect_err("it refuses");
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
    removed(&bucket, only(&[&faulty])).await.expect("it is of no use");
    removed(&bucket, only(&[&newest])).await.expect("a sound one remains");
    verify(&bucket.location, Some(&sound), &Progress::new()).await.expect("it is whole");
}

#[tokio::test]
async fn a_chain_stays_until_its_restore_has_ended() {
    let bucket = Bucket::new();
    let full = bucket.add(1, None).await;
    let increment = bucket.add(2, Some(&full)).await;
    bucket.add(3, None).await;
    // The restore is interrupted.
    drop(InUse::begin(&bucket.location, &increment, 7).await.expect("it is complete"));
    let pruned = prune(&bucket.location, &keep(1)).await.expect("it prunes");
    assert!(pruned.removed.is_empty() && pruned.notes[0].contains("restoring-7"), "{pruned:?}");
    let error = removed(&bucket, only(&[&increment])).await.expect_err("it refuses");
    assert!(error.to_string().contains("is unfinished"), "{error}");

    InUse::begin(&bucket.location, &increment, 7).await.expect("it resumes").end().await;
    assert_eq!(removed(&bucket, keep(1)).await.expect("it prunes"), [full, increment]);
}

#[tokio::test]
async fn an_unreadable_backup_protects_all_earlier_ones() {
    let bucket = Bucket::new();
    let first = bucket.add(1, None).await;
    let unreadable = bucket.add(2, Some(&first)).await;
    bucket.add(3, None).await;
    bucket.replace(&format!("{unreadable}/{MANIFEST}"), "{").await;
    assert_eq!(removed(&bucket, keep(1)).await.expect_err("it refuses").kind(), ErrorKind::Refused);
    removed(&bucket, only(&[&unreadable])).await.expect("it goes");
    assert_eq!(removed(&bucket, keep(1)).await.expect("it prunes"), [first]);
}

#[tokio::test]
async fn earlier_backups_stay_while_the_newest_chain_lacks_a_file() {
    let bucket = Bucket::new();
    bucket.add(1, None).await;
    let full = bucket.add(2, None).await;
    bucket.add(3, Some(&full)).await;
    let is_data = |file: &String| file.starts_with(&full) && file.ends_with(".data");
    let lost = bucket.files().await.into_iter().find(is_data).expect("it has a record");
    bucket.location.remove(&lost).await.expect("it goes");
    let error = removed(&bucket, keep(1)).await.expect_err("it refuses");
    assert!(error.to_string().contains(&format!("{lost} is missing")), "{error}");
    assert_eq!(bucket.states().await, [State::Complete; 3]);
}

#[tokio::test]
async fn earlier_backups_stay_while_the_newest_lacks_its_metadata() {
    let bucket = Bucket::new();
    bucket.add(1, None).await;
    let newest = bucket.add(2, None).await;
    let is_metadata = |file: &String| file.starts_with(&newest) && file.ends_with(".pb");
    let lost = bucket.files().await.into_iter().find(is_metadata).expect("it has metadata");
    bucket.location.remove(&lost).await.expect("it goes");
    assert_eq!(removed(&bucket, keep(1)).await.expect_err("it refuses").kind(), ErrorKind::Refused);
}

#[tokio::test]
async fn a_backup_that_lacks_data_replaces_none_and_fails_verification_until_an_increment_follows()
{
    let (began, ended, newest_lost) = (Timestamp(3), Timestamp(3), Timestamp(1));
    let destroyed = vec![Destroyed { range: Span(range("a", "b")), began, ended, newest_lost }];
    for (layer, why) in [
        (Layer { destroyed, ..Layer::default() }, "were deleted while it ran"),
        (Layer { restores: ["r".to_owned()].into(), ..Layer::default() }, "r was unfinished"),
    ] {
        let bucket = Bucket::new();
        let whole = bucket.add(1, None).await;
        let partial = bucket.write(Layer { timestamp: 2, ..layer }).await;
        let refused = removed(&bucket, keep(1)).await.expect_err("it refuses");
        for error in [refused, bucket.verify_error().await] {
            assert!(error.to_string().contains(why), "{error}");
        }
        bucket.add(4, Some(&partial)).await;
        verify(&bucket.location, None, &Progress::new()).await.expect("the chain is whole");
        assert_eq!(removed(&bucket, keep(1)).await.expect("it prunes"), [whole]);
    }
}

#[tokio::test]
async fn an_interrupted_removal_is_incomplete_and_the_next_prune_ends_it() {
    let bucket = Bucket::new();
    let id = bucket.add(1, None).await;
    bucket.replace(&format!("{id}/{PRUNED}"), "").await;
    assert_eq!(bucket.states().await, [State::Incomplete]);
    assert_eq!(removed(&bucket, keep(1)).await.expect("it prunes"), [id]);
    assert!(bucket.files().await.is_empty());
}
