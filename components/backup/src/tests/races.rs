//! A backup or a restore that comes between any two requests of `prune` either fails, or keeps its files.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use object_store::throttle::{ThrottleConfig, ThrottledStore};

use super::*;
use crate::prune::{InUse, is_pruned};
use crate::{PruneOptions, prune};

/// Prunes, and runs `other` when the prune has waited `steps` times. `None` if the prune ends before that.
async fn prune_around<T>(
    bucket: &Bucket,
    options: &PruneOptions,
    steps: usize,
    other: impl Future<Output = T>,
) -> Option<T> {
    // The delay makes the prune wait before each write and each listing.
    let wait = Duration::from_millis(1);
    let config = ThrottleConfig {
        wait_put_per_call: wait,
        wait_delete_per_call: wait,
        wait_list_with_delimiter_per_call: wait,
        ..ThrottleConfig::default()
    };
    let slow = Location::new(Arc::new(ThrottledStore::new(bucket.store.clone(), config)), "memory");
    let (mut pruning, mut left) = (pin!(prune(&slow, options)), steps);
    let stopped = std::future::poll_fn(|context| match pruning.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending if left == 0 => Poll::Ready(Some(())),
        Poll::Pending => {
            left -= 1;
            Poll::Pending
        }
    });
    stopped.await?;
    let outcome = other.await;
    // It may refuse.
    let _ = pruning.await;
    Some(outcome)
}

/// Whether a backup has no marker and all its files, which is what a run checks after its manifest.
async fn is_usable(bucket: &Bucket, id: &str) -> bool {
    !is_pruned(&bucket.location, id).await.expect("memory lists")
        && verify(&bucket.location, Some(id), &Progress::new()).await.is_ok()
}

#[tokio::test]
async fn a_backup_that_completes_at_any_step_of_a_prune_stays() {
    let (options, mut outcomes) =
        (PruneOptions { incomplete: true, ..Default::default() }, BTreeSet::new());
    for steps in 0.. {
        let bucket = Bucket::new();
        let (id, location) = (bucket.add(1, None).await, &bucket.location);
        let file = format!("{id}/{MANIFEST}");
        let manifest = location.read(&file).await.expect("it exists");
        location.remove(&file).await.expect("it goes");
        bucket.begin(1, None, 0).await;
        let complete = async {
            bucket.replace(&file, manifest).await;
            is_usable(&bucket, &id).await
        };
        let Some(has_succeeded) = prune_around(&bucket, &options, steps, complete).await else {
            break;
        };
        assert!(!has_succeeded || is_usable(&bucket, &id).await, "after {steps} steps");
        outcomes.insert(has_succeeded);
    }
    assert_eq!(outcomes.len(), 2, "the backup wins some races and loses others");
}

#[tokio::test]
async fn a_restore_that_begins_at_any_step_of_a_prune_keeps_its_chain() {
    let (options, mut outcomes) =
        (PruneOptions { keep: Some(1), ..Default::default() }, BTreeSet::new());
    for steps in 0.. {
        let bucket = Bucket::new();
        let full = bucket.add(1, None).await;
        let id = bucket.add(2, Some(&full)).await;
        bucket.add(3, None).await;
        let begin = InUse::begin(&bucket.location, &id, 7);
        let Some(begun) = prune_around(&bucket, &options, steps, begin).await else { break };
        assert!(begun.is_err() || is_usable(&bucket, &id).await, "after {steps} steps");
        outcomes.insert(begun.is_ok());
    }
    assert_eq!(outcomes.len(), 2, "the restore wins some races and loses others");
}
