//! Locks that a client left when it died. Whoever comes later finds all of its writes or none.

use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{Backoff, Error, RetryOptions, Timestamp, TimestampExt, TransactionClient};

use crate::{
    Layout, Mode, NO_LIMIT, Setting, key, keys, locks, now, pairs, read, refusal, snapshot,
};

/// A client writes `dead` under these keys, of which the first is the primary, and dies as soon as
/// its commit returns. If a key is `contested`, another transaction commits `other` there first.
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
    // The client leaves the rest of a commit to a task, which this runtime never gets to.
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let died = tokio::task::spawn_blocking(move || runtime().expect("a runtime").block_on(life));
    died.await.expect("the client lives until its commit returns").map_err(|error| *error)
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
    let story = async |layout| {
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
        let patient = RetryOptions { lock_backoff, ..RetryOptions::default_optimistic() };
        let options = Mode::OPTIMISTIC.options().retry_options(patient);
        let mut reader = client.snapshot(now(&client).await, options);
        let found = pairs(reader.scan(keys(20..100), NO_LIMIT).await.expect("a scan"));
        let wanted = [(40, "other"), (50, "dead"), (60, "dead"), (71, "other")];
        assert_eq!(found, wanted.map(|(number, value)| (key(number), value.into())));
        assert_eq!(locks(&client).await, []);
    };
    tokio::join!(story(Layout::Plain), story(Layout::Keyspace));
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
