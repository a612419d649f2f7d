//! Locks that a client left when it died. Whoever comes later finds all of its writes or none.

use std::future::poll_fn;
use std::task::Poll;

use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{Backoff, Error, RetryOptions, Timestamp, TimestampExt, TransactionClient};

use super::{
    Layout, Mode, NO_LIMIT, Setting, key, keys, locks, now, pairs, read, refusal, snapshot,
    until_unlocked,
};

/// A client writes `dead` under these keys, of which the first is the primary, and dies as soon as
/// its commit returns. If a key is `contested`, another transaction commits `other` there first.
#[expect(clippy::result_large_err, reason = "the error of `tikv-client`")]
async fn commit_and_die(
    setting: &Setting,
    layout: Layout,
    mode: Mode,
    numbers: &'static [usize],
    contested: Option<usize>,
) -> Result<Timestamp, Error> {
    let placement = setting.cluster.placement_address().to_owned();
    let life = async move {
        let client = layout.client(&placement).await;
        let mut txn = mode.begin(&client).await;
        if let Some(number) = contested {
            Mode::OPTIMISTIC.write(&client, &[number], "other").await;
        }
        for number in numbers {
            txn.put(key(*number), "dead").await.expect("a put");
        }
        txn.commit().await.map(|at| at.expect("something was written")).map_err(Box::new)
    };
    die_after(life).await.map_err(|error| *error)
}

/// The client leaves the rest of a commit to a task, which this runtime never gets to.
async fn die_after<T: Send + 'static>(life: impl Future<Output = T> + Send + 'static) -> T {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let died = tokio::task::spawn_blocking(move || runtime().expect("a runtime").block_on(life));
    died.await.expect("the client lives until its commit returns")
}

async fn locked(client: &TransactionClient) -> Vec<Vec<u8>> {
    locks(client).await.into_iter().map(|lock| lock.key).collect()
}

async fn clean_up(client: &TransactionClient) {
    let options = ResolveLocksOptions::default();
    client.cleanup_locks(keys(0..100), &now(client).await, options).await.expect("a cleanup");
    assert_eq!(locks(client).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_finishes_or_undoes_the_commit_of_a_dead_client() {
    let setting = Setting::start(100, 10).await;
    let scenario = async |layout| {
        let client = setting.client(layout).await;
        for (mode, numbers) in [(Mode::OPTIMISTIC, &[0, 1, 10]), (Mode::PESSIMISTIC, &[2, 3, 12])] {
            commit_and_die(&setting, layout, mode, numbers, None).await.expect("a commit");
            assert_eq!(locked(&client).await, [key(numbers[1]), key(numbers[2])]);
            assert_eq!(read(&client, numbers).await, ["dead"; 3]);
            assert_eq!(locks(&client).await, []);
        }

        let failed = commit_and_die(&setting, layout, Mode::OPTIMISTIC, &[20, 30, 40], Some(40));
        assert!(refusal(failed.await).conflict.is_some());
        // The client would never resolve these locks. The store does it when it is asked about them.
        commit_and_die(&setting, layout, Mode::ASYNC, &[50, 60], None).await.expect("a commit");
        let failed = commit_and_die(&setting, layout, Mode::ASYNC, &[51, 61, 71], Some(71));
        assert!(refusal(failed.await).conflict.is_some());
        assert_eq!(locked(&client).await, [20, 30, 50, 51, 60, 61].map(key));

        // The locks live for three seconds, which is longer than a reader waits by default.
        let lock_backoff = Backoff::no_jitter_backoff(100, 100, 100);
        let long_backoff = RetryOptions { lock_backoff, ..RetryOptions::default_optimistic() };
        let options = Mode::OPTIMISTIC.options().retry_options(long_backoff);
        let mut reader = client.snapshot(now(&client).await, options);
        let found = pairs(reader.scan(keys(20..100), NO_LIMIT).await.expect("a scan"));
        let wanted = [(40, "other"), (50, "dead"), (60, "dead"), (71, "other")];
        assert_eq!(found, wanted.map(|(number, value)| (key(number), value.into())));
        assert_eq!(locks(&client).await, []);
    };
    tokio::join!(scenario(Layout::Plain), scenario(Layout::Keyspace));
    setting.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_inserted_and_deleted_costs_its_transaction_nothing() {
    let setting = Setting::start(100, 10).await;
    for layout in Layout::ALL {
        let client = setting.client(layout).await;
        // The first key is the primary. Key 1 or 11 is only checked, alone or beside others in its region.
        let orders = [&[0, 1][..], &[0, 11], &[1, 2, 20], &[11, 2, 20], &[1]];
        for (mode, numbers) in Mode::all().flat_map(|mode| orders.map(|order| (mode, order))) {
            let (placement, case) =
                (setting.cluster.placement_address().to_owned(), format!("{mode:?} {numbers:?}"));
            let (is_checked, value) = (|number: &usize| number % 10 == 1, case.clone());
            let life = async move {
                let mut txn = mode.begin(&layout.client(&placement).await).await;
                for number in numbers {
                    if is_checked(number) {
                        txn.insert(key(*number), "gone").await.expect("an insert");
                        txn.delete(key(*number)).await.expect("a delete");
                    } else {
                        txn.put(key(*number), value.clone()).await.expect("a put");
                    }
                }
                txn.commit().await.expect(&value);
            };
            die_after(life).await;
            clean_up(&client).await;
            let wanted = numbers.iter().map(|number| if is_checked(number) { "-" } else { &case });
            assert_eq!(read(&client, numbers).await, wanted.collect::<Vec<_>>());
        }
    }
    setting.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_with_a_key_that_is_too_long_leaves_no_lock() {
    let setting = Setting::start(100, 10).await;
    let client = setting.client(Layout::Plain).await;
    for mode in [Mode::OPTIMISTIC, Mode::ASYNC] {
        let mut txn = mode.begin(&client).await;
        txn.put(key(0), "new").await.expect("a put");
        txn.put([key(50), vec![b'x'; 9_000]].concat(), "new").await.expect("a put");
        assert!(refusal(txn.commit().await).abort.contains("longer than"));
        assert_eq!(locks(&client).await, []);
        txn.rollback().await.expect("a rollback");
    }
    setting.stop().await;
}

/// The caller gives up on its commit at ever later moments, and calls `rollback`.
#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_after_a_commit_with_an_unknown_outcome_tears_nothing() {
    let setting = Setting::start(100, 10).await;
    let client = setting.client(Layout::Plain).await;
    let numbers = [0, 10, 20];
    for mode in [Mode::OPTIMISTIC, Mode::ASYNC] {
        for wakeups in 1.. {
            mode.write(&client, &numbers, "old").await;
            until_unlocked(&client).await;
            let mut txn = mode.begin(&client).await;
            for number in numbers {
                txn.put(key(number), "new").await.expect("a put");
            }
            let (mut commit, mut left) = (Box::pin(txn.commit()), wakeups);
            let ended = poll_fn(|context| {
                if left == 0 {
                    return Poll::Ready(None);
                }
                left -= 1;
                commit.as_mut().poll(context).map(Some)
            });
            if let Some(ended) = ended.await {
                ended.expect("a commit");
                break;
            }
            drop(commit);
            let value = match txn.rollback().await {
                Ok(()) => "old",
                refused => {
                    assert!(refusal(refused).abort.contains("is committed"));
                    "new"
                }
            };
            assert_eq!(read(&client, &numbers).await, [value; 3], "{mode:?} after {wakeups}");
        }
        until_unlocked(&client).await;
    }
    setting.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cleanup_keeps_an_async_commit_that_was_acknowledged_and_no_other() {
    let setting = Setting::start(100, 10).await;
    for layout in Layout::ALL {
        let client = setting.client(layout).await;
        // The last has no secondary key, from which the client could learn when it committed.
        for numbers in [&[0, 10, 20][..], &[31, 30], &[40]] {
            let died = commit_and_die(&setting, layout, Mode::ASYNC, numbers, None).await;
            let at = died.expect("a commit").version();
            let left = locks(&client).await;
            assert_eq!(left.len(), numbers.len());
            assert!(left.iter().all(|lock| lock.use_async_commit), "{left:?}");
            clean_up(&client).await;
            for (at, wanted) in [(at - 1, 0), (at, numbers.len())] {
                let mut snapshot = snapshot(&client, Timestamp::from_version(at));
                let found = snapshot.batch_get(numbers.iter().copied().map(key)).await;
                assert_eq!(found.expect("a batch get").count(), wanted, "{numbers:?}");
            }
        }

        // One secondary key was never locked: the only one, one of two, and then the primary.
        for (numbers, contested) in [(&[50, 60][..], 60), (&[51, 61, 71], 71), (&[52, 62], 52)] {
            let failed = commit_and_die(&setting, layout, Mode::ASYNC, numbers, Some(contested));
            assert!(refusal(failed.await).conflict.is_some());
            assert_eq!(locks(&client).await.len(), numbers.len() - 1);
            if contested == numbers[0] {
                let found = snapshot(&client, now(&client).await).get(key(numbers[1])).await;
                assert!(refusal(found).txn_not_found.is_some());
            }
            clean_up(&client).await;
            let value = |number: &usize| if *number == contested { "other" } else { "-" };
            let wanted: Vec<_> = numbers.iter().map(value).collect();
            assert_eq!(read(&client, numbers).await, wanted);
        }
    }
    setting.stop().await;
}
