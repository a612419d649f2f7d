//! A backup or a restore that is stopped at any step leaves nothing that looks complete, and resumes.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use esker::ErrorKind;
use esker::backup::object_store::throttle::{ThrottleConfig, ThrottledStore};
use esker::backup::object_store::{ObjectStore, ObjectStoreExt};
use esker::backup::{
    KeyKind, Progress, PruneOptions, Selection, State, abort_restore, list, prune, verify,
};
use esker_client::bulk::BulkClient;
use futures_util::TryStreamExt;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::*;
use crate::common::eventually;
use crate::common::process::{ESKER, MAX_WAIT, Process};

/// Drops `work` when it has waited `steps` times, for a response or for a task.
///
/// The runtime must have one thread. With more, a response can arrive before `work` waits for it,
/// and one poll can pass any number of requests.
async fn stop_after<T>(steps: usize, work: impl Future<Output = T>) -> Option<T> {
    assert_eq!(Handle::current().runtime_flavor(), RuntimeFlavor::CurrentThread);
    let (mut work, mut left) = (pin!(work), steps);
    std::future::poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(done) => Poll::Ready(Some(done)),
        Poll::Pending if left == 0 => Poll::Ready(None),
        Poll::Pending => {
            left -= 1;
            Poll::Pending
        }
    })
    .await
}

/// Drops `work`, which must not end before, when it has done some of a step.
async fn stop_in<T>(progress: &Progress, step: &str, work: impl Future<Output = T>) {
    let begun = eventually(step, MAX_WAIT, async || {
        let status = progress.status();
        if status.step == step && status.done > 0 { Ok(()) } else { Err(format!("{status:?}")) }
    });
    tokio::select! {
        () = begun => {}
        _ = work => panic!("the rate limit did not hold it up"),
    }
}

/// The contents of the data files of one backup, sorted.
async fn data_of(store: &InMemory, id: &str) -> Vec<Bytes> {
    let files: Vec<_> = store.list(Some(&id.into())).try_collect().await.unwrap();
    let mut contents = Vec::new();
    for file in files.iter().filter(|file| file.location.extension() == Some("data")) {
        contents.push(store.get(&file.location).await.unwrap().bytes().await.unwrap());
    }
    contents.sort();
    contents
}

async fn marks(site: &Site) -> usize {
    BulkClient::new(site.txn.clone()).status().await.unwrap().restores.len()
}

#[tokio::test]
async fn a_backup_that_is_stopped_at_any_step_resumes_to_the_same_files() {
    let source = Site::start(1).await;
    source.json("config set merge-below-mib 0").await;
    source.kv.split_region(["k0003", "k0006"]).await.unwrap();
    source.fill(numbered("k", 9, 100)).await;
    source.txn.flush().await;
    let store = Arc::new(InMemory::new());
    let id = source.back_up(&Location::new(store.clone(), "memory"), false).await.id;
    let (expected, mut resumed) = (data_of(&store, &id).await, 0);
    for steps in 0.. {
        let store = Arc::new(InMemory::new());
        let (location, options) = (Location::new(store.clone(), "memory"), unlimited());
        if let Some(created) = stop_after(steps, create(&source.txn, &location, &options)).await {
            created.expect("the backup completes");
            break;
        }
        for backup in list(&location).await.unwrap() {
            let is_whole = verify(&location, Some(backup.id()), &Progress::new()).await.is_ok();
            assert_eq!(backup.state(), if is_whole { State::Complete } else { State::Incomplete });
        }
        let created = source.back_up(&location, false).await;
        assert!(data_of(&store, &created.id).await == expected, "stopped after {steps} steps");
        verify(&location, None, &Progress::new()).await.expect("it is whole");
        resumed += usize::from(created.is_resumed);
    }
    assert!(resumed >= 3, "only {resumed} runs resumed");
}

#[tokio::test]
async fn a_restore_that_is_stopped_at_any_step_is_marked_and_resumes() {
    const MAX_STEPS: usize = 200;
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    // Each run has keys of its own.
    let prefix = |steps: usize| format!("k{steps:03}/");
    source.fill((0..MAX_STEPS).flat_map(|steps| numbered(&prefix(steps), 2, 1))).await;
    source.back_up(&location, false).await;
    let mut resumed = 0;
    for steps in 0..MAX_STEPS {
        let mut options = RestoreOptions::default();
        options.selection = Selection::range(prefixed(&prefix(steps)));
        if let Some(restored) = stop_after(steps, restore(&target.txn, &location, &options)).await {
            restored.expect("the restore completes");
            assert!(resumed >= 3, "only {resumed} runs resumed");
            return;
        }
        match restore(&target.txn, &location, &options).await {
            Ok(restored) => resumed += usize::from(restored.is_resumed),
            // The first run had removed its mark, and was stopped before the store had heard of that.
            Err(error) => {
                assert_eq!(
                    (error.kind(), marks(&target).await),
                    (ErrorKind::AlreadyExists, 0),
                    "{error}"
                );
                eventually("the fence ends", MAX_WAIT, async || {
                    target.kv.scan("", "", u32::MAX).await.map_err(|error| error.to_string())
                })
                .await;
            }
        }
        let counts = (target.txn_pairs().await.len(), target.raw_pairs().await.len());
        assert_eq!(counts, (2 * steps + 2, 2 * steps + 2), "stopped after {steps} steps");
    }
    panic!("a restore has more than {MAX_STEPS} steps");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_restore_is_served_to_nobody_and_can_be_aborted() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 500, 9_000)).await;
    source.back_up(&location, false).await;
    let mut options = RestoreOptions::default();
    (options.selection.kind, options.rate) = (Some(KeyKind::Txn), RateLimit::new(2 << 20));
    stop_in(&options.progress, "writing", restore(&target.txn, &location, &options)).await;
    assert_eq!(marks(&target).await, 1);
    let during = target.txn.snapshot(target.now().await);
    let refusals = [
        target.restore_at(&location, None).await.unwrap_err().to_string(),
        during.get("k0499").await.unwrap_err().to_string(),
        target.txn.put("k0001", "a client's").await.unwrap_err().to_string(),
        create(&target.txn, &in_memory(), &unlimited()).await.unwrap_err().to_string(),
        target.refusal("export --txn").await,
    ];
    assert!(refusals.iter().all(|refusal| refusal.contains("is unfinished")), "{refusals:?}");
    target.kv.put("raw", "1").await.expect("raw keys are not restored");
    let mut raw = unlimited();
    raw.selection.kind = Some(KeyKind::Raw);
    create(&target.txn, &in_memory(), &raw).await.expect("raw keys can be backed up");

    options.rate = RateLimit::unlimited();
    abort_restore(&target.txn, &location, &options).await.unwrap();
    assert!(marks(&target).await == 0 && target.txn_pairs().await.is_empty());
    assert_eq!(target.raw_pairs().await.len(), 1);
    let refusal = during.get("k0000").await.unwrap_err().to_string();
    assert!(refusal.contains("was writing these keys"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_turns_no_plain_key_into_that_of_a_keyspace() {
    let (plain, spaced) = tokio::join!(Site::start(1), Site::start(1));
    plain.txn.put(&b"x\0\0\x01k"[..], "plain").await.unwrap();
    crate::common::http::create_keyspace(spaced.address(), "shop").await;
    let (of_plain, of_spaced) = (in_memory(), in_memory());
    tokio::join!(plain.back_up(&of_plain, false), spaced.back_up(&of_spaced, false));
    let error = spaced.restore_at(&of_plain, None).await.unwrap_err().to_string();
    assert!(error.contains("lies in the range of the keyspace `shop`"), "{error}");
    let mut options = RestoreOptions::default();
    options.selection.kind = Some(KeyKind::Raw);
    let error = restore(&plain.txn, &of_spaced, &options).await.unwrap_err().to_string();
    assert!(error.contains("lies in the range of the backup's keyspace `shop`"), "{error}");
    assert_eq!((marks(&plain).await, marks(&spaced).await), (0, 0));
}

#[tokio::test]
async fn a_restore_yields_to_another_that_is_marked_first_at_any_step() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 2, 1)).await;
    let mut pruning = PruneOptions::default();
    (pruning.ids, pruning.dry_run) = (vec![source.back_up(&location, false).await.id], true);
    let (other, options) = (BulkClient::new(target.txn.clone()), RestoreOptions::default());
    for steps in 0.. {
        let mut work = pin!(restore(&target.txn, &location, &options));
        assert!(stop_after(steps, work.as_mut()).await.is_none());
        other.begin_restore("other", "elsewhere", &[]).await.unwrap();
        if other.status().await.unwrap().restores[0].id != "other" {
            assert!(steps >= 3, "it was marked after {steps} steps");
            return;
        }
        assert_eq!(work.await.unwrap_err().kind(), ErrorKind::InUse, "after {steps} steps");
        assert_eq!(marks(&target).await, 1, "after {steps} steps");
        prune(&location, &pruning).await.expect("a refused restore leaves no marker");
        other.end_restore("other").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_restore_names_its_timestamp() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 500, 9_000)).await;
    source.back_up(&location, false).await;
    let at = source.txn.timestamp().await.unwrap();
    source.back_up(&location, true).await;
    let mut options = RestoreOptions::default();
    (options.at, options.rate) = (Some(at), RateLimit::new(2 << 20));
    stop_in(&options.progress, "writing", restore(&target.txn, &location, &options)).await;
    let later = target.restore_at(&location, Some(at.next())).await.unwrap_err().to_string();
    assert!(later.contains(&format!("again with --at {}", at.0)), "{later}");
    assert!(target.restore_at(&location, Some(at)).await.unwrap().is_resumed);

    let mut options = RestoreOptions::default();
    options.selection = Selection::range(prefixed("typo/"));
    let notes = restore(&target.txn, &location, &options).await.unwrap().notes;
    assert!(notes[0].starts_with("the backup has no records among "), "{notes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_command_resumes_at_its_timestamp_until_its_hold_expires() {
    let (source, target) = tokio::join!(Site::start(1), Site::start(1));
    source.fill(numbered("k", 200, 5_000)).await;
    let before = source.txn_pairs().await;
    // Returns the id of the backup that was killed.
    let kill = async |url: &str, window: &str| {
        let flags = ["--rate-limit", "64KiB", "--resume-within", window];
        let words = ["backup", "create", url, "--placement", source.address()];
        let process = Process::spawn(ESKER, &[&words[..], &flags[..]].concat());
        let location = Location::open(url, &Default::default()).unwrap();
        let id = eventually("the backup begins", MAX_WAIT, async || {
            let backups = list(&location).await.map_err(|error| error.to_string())?;
            backups.first().map(|backup| backup.id().to_owned()).ok_or("no plan".to_owned())
        });
        let id = id.await;
        process.kill().await;
        id
    };
    let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [first, second] = folders.each_ref().map(|folder| folder.path().to_str().unwrap());

    let id = kill(first, "5m").await;
    source.txn.delete("k0000").await.unwrap();
    source.txn.gc(source.now().await).await.unwrap();
    assert!(target.refusal(&format!("backup restore {first}")).await.contains("is incomplete"));
    assert_eq!(source.json(&format!("backup create {first}")).await["id"], id);
    target.json(&format!("backup restore {first}")).await;
    assert!(target.txn_pairs().await == before);

    let id = kill(second, "1s").await;
    eventually("the dead backup's barrier expires", MAX_WAIT, async || {
        let barriers = source.barriers().await;
        if barriers.is_empty() { Ok(()) } else { Err(format!("{barriers:?}")) }
    })
    .await;
    assert_eq!(source.json(&format!("backup create {second}")).await["resumed"], false);
    eventually("the dead backup is pruned", MAX_WAIT, async || {
        let pruned = source.json(&format!("backup prune {second} --incomplete")).await;
        if pruned["removed"][0]["id"] == id { Ok(()) } else { Err(pruned.to_string()) }
    })
    .await;
    assert_eq!(std::fs::read_dir(second).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_begins_again_if_a_range_is_destroyed_under_it() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 100, 5_000)).await;
    let mut options = unlimited();
    options.rate = RateLimit::new(64 << 10);
    let planned = eventually("the backup copies", MAX_WAIT, async || {
        if options.progress.status().step == "copying" { Ok(()) } else { Err(String::new()) }
    });
    tokio::select! {
        () = planned => {}
        _ = create(&source.txn, &location, &options) => panic!("the rate limit did not hold it up"),
    }
    source.destroy_range("k0010", "k0020").await;
    let created = source.back_up(&location, false).await;
    assert!(created.notes[0].contains("began again"), "{created:?}");
    assert_eq!((list(&location).await.unwrap().len(), source.barriers().await.len()), (1, 0));
    target.restore_at(&location, None).await.unwrap();
    assert!(target.txn_pairs().await == source.txn_pairs().await);
}

#[tokio::test]
async fn a_backup_that_deletions_keep_overtaking_fails_and_leaves_nothing() {
    let (source, location, options) = (Site::start(1).await, in_memory(), unlimited());
    source.fill(numbered("k", 9, 1)).await;
    let mut backup = Box::pin(create(&source.txn, &location, &options));
    for attempt in 0..3 {
        for step in ["planning", "copying"] {
            while options.progress.status().step != step {
                assert!(stop_after(0, &mut backup).await.is_none(), "attempt {attempt}");
                tokio::task::yield_now().await;
            }
        }
        source.destroy_range(&format!("k000{attempt}"), &format!("k000{}", attempt + 1)).await;
    }
    assert_eq!(backup.await.unwrap_err().kind(), ErrorKind::DataLoss);
    assert_eq!((list(&location).await.unwrap().len(), source.barriers().await.len()), (0, 0));
    assert_eq!(BulkClient::new(source.txn.clone()).status().await.unwrap().last_backup, None);
}

#[tokio::test]
async fn a_backup_that_is_pruned_at_any_step_fails_or_is_whole() {
    let source = Site::start(1).await;
    source.fill(numbered("k", 2, 1)).await;
    let (mut options, mut pruning, mut failures) = (unlimited(), PruneOptions::default(), 0);
    (options.resume_within, pruning.incomplete) = (Duration::ZERO, true);
    // The delay makes the backup wait before each write.
    let delay =
        ThrottleConfig { wait_put_per_call: Duration::from_millis(1), ..Default::default() };
    for steps in 0.. {
        let store = Arc::new(InMemory::new());
        let slow = Location::new(Arc::new(ThrottledStore::new(store.clone(), delay)), "memory");
        let location = Location::new(store, "memory");
        let mut backup = Box::pin(create(&source.txn, &slow, &options));
        if stop_after(steps, &mut backup).await.is_some() {
            break;
        }
        prune(&location, &pruning).await.unwrap();
        match backup.await {
            Ok(_) => drop(verify(&location, None, &Progress::new()).await.expect("it is whole")),
            Err(error) => {
                assert_eq!(list(&location).await.unwrap().len(), 0, "after {steps} steps: {error}");
                failures += 1;
            }
        }
    }
    assert!(failures >= 3, "only {failures} runs were pruned");
}

#[tokio::test]
async fn a_destroyed_range_does_not_remove_a_backup_that_another_run_has_completed() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.fill(numbered("k", 20, 5_000)).await;
    let before = source.txn_pairs().await;
    let mut options = unlimited();
    options.rate = RateLimit::new(64 << 10);
    let mut slow = Box::pin(create(&source.txn, &location, &options));
    while options.progress.status().step != "copying" {
        assert!(stop_after(1, &mut slow).await.is_none(), "the rate limit did not hold it up");
    }
    let completed = source.back_up(&location, false).await;
    assert!(completed.is_resumed);
    source.destroy_range("k0005", "k0010").await;
    assert_eq!(slow.await.expect("it ends too").id, completed.id);
    target.restore_at(&location, None).await.unwrap();
    assert!(target.txn_pairs().await == before);
}

#[tokio::test]
async fn a_backup_that_is_pruned_while_it_runs_leaves_nothing() {
    let (source, location) = (Site::start(1).await, in_memory());
    source.fill(numbered("k", 20, 5_000)).await;
    let mut options = unlimited();
    options.rate = RateLimit::new(64 << 10);
    let mut slow = Box::pin(create(&source.txn, &location, &options));
    while options.progress.status().step != "copying" {
        assert!(stop_after(1, &mut slow).await.is_none(), "the rate limit did not hold it up");
    }
    let mut running = PruneOptions::default();
    running.incomplete = true;
    assert!(prune(&location, &running).await.unwrap().removed.is_empty());
    running.ids = vec![list(&location).await.unwrap()[0].id().to_owned()];
    assert_eq!(prune(&location, &running).await.unwrap().removed.len(), 1);
    let error = slow.await.expect_err("it was pruned");
    assert!(error.to_string().contains("pruned while it ran"), "{error}");
    assert_eq!(list(&location).await.unwrap().len(), 0);
    source.back_up(&location, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pair_that_has_expired_is_left_out_and_fails_no_verification() {
    let ((source, target), location) = (tokio::join!(Site::start(1), Site::start(1)), in_memory());
    source.kv.put("stays", "value").await.unwrap();
    let mut ttl = 2;
    loop {
        source.kv.put_with_ttl("expires", "value", ttl).await.unwrap();
        if source.back_up(&location, false).await.totals.raw_records == 2 {
            break;
        }
        // A busy machine let it expire before the backup.
        ttl *= 2;
    }
    eventually("the pair expires", MAX_WAIT + Duration::from_secs(ttl), async || {
        source.kv.get("expires").await.unwrap().map_or(Ok(()), |_| Err("it lives".to_owned()))
    })
    .await;
    target.restore_at(&location, None).await.unwrap();
    assert_eq!(target.raw_pairs().await.into_keys().collect::<Vec<_>>(), ["stays"]);
}
