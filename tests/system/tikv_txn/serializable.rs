//! `tikv-client` beside Esker's serializable transactions, on the same keys.

use std::sync::atomic::{AtomicBool, Ordering};

use esker::{ClientError, TxnClient};
use futures_util::future::join_all;
use tikv_client::TransactionClient;

use super::{Layout, Mode, NO_LIMIT, Setting, key, keys, now, snapshot};

const KEYS: usize = 48;
const KEYS_OF_A_REGION: usize = 4;

/// The rows that `tikv-client` increments, and the key in which Esker's client stores their sum.
const ROWS: usize = 8;
const TOTAL: usize = KEYS - 1;

const COMMITS: usize = 10;

fn number(value: &[u8]) -> u64 {
    str::from_utf8(value).expect("text").parse().expect("a number")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_of_tikv_client_in_any_mode_fails_a_transaction_that_has_read_its_range() {
    let setting = Setting::start(KEYS, KEYS_OF_A_REGION).await;
    let tikv = setting.client(Layout::Plain).await;
    let db = setting.cluster.txn_client().await.expect("a client");
    // Esker's transaction writes in the region that it has read, or in another.
    for (mode, written) in Mode::all().flat_map(|mode| [(mode, 3), (mode, TOTAL)]) {
        for (phantom, conflicts) in [(1, true), (2, false)] {
            let mut txn = db.begin_optimistic().await.expect("a transaction");
            txn.range(keys(0..2)).to_vec().await.expect("a scan");
            txn.put(key(written), "esker").await.expect("a put");
            mode.write(&tikv, &[phantom, 20], "tikv").await;
            match txn.commit().await {
                Err(ClientError::Conflict { .. }) if conflicts => {}
                Ok(_) if !conflicts => {}
                outcome => panic!("{mode:?}, writing {written} beside {phantom}: {outcome:?}"),
            }
        }
    }
    db.flush().await;
    setting.stop().await;
}

/// Increments a row with `tikv-client`.
async fn increment(client: &TransactionClient, mode: Mode, row: usize) {
    let mut done = 0;
    while done < COMMITS {
        let mut txn = mode.begin(client).await;
        let outcome = async {
            let before = txn.get_for_update(key(row)).await.map_err(Box::new)?;
            let after = before.map_or(0, |value| number(&value)) + 1;
            txn.put(key(row), after.to_string()).await.map_err(Box::new)?;
            txn.commit().await.map_err(Box::new)
        };
        match outcome.await {
            Ok(_) => done += 1,
            Err(error) => {
                super::bank::assert_contention(&error);
                txn.rollback().await.expect("what failed can be rolled back");
            }
        }
    }
}

/// Writes the sum of the rows until told to stop. Returns each sum with its commit timestamp.
async fn sum_up(db: &TxnClient, stop: &AtomicBool) -> Vec<(u64, u64)> {
    let mut sums = Vec::new();
    while sums.len() < COMMITS || !stop.load(Ordering::Relaxed) {
        let mut txn = db.begin_optimistic().await.expect("a transaction");
        let rows = txn.range(keys(0..ROWS)).to_vec().await.expect("a scan");
        let sum: u64 = rows.iter().map(|(_, value)| number(value)).sum();
        txn.put(key(TOTAL), sum.to_string()).await.expect("a put");
        match txn.commit().await {
            Ok(at) => sums.push((at.0, sum)),
            Err(ClientError::Conflict { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    sums
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_serializable_transaction_read_is_what_tikv_client_reads_at_its_commit() {
    use tikv_client::TimestampExt as _;

    let setting = Setting::start(KEYS, KEYS_OF_A_REGION).await;
    let tikv = setting.client(Layout::Plain).await;
    let db = setting.cluster.txn_client().await.expect("a client");
    let stop = AtomicBool::new(false);
    let writers = async {
        join_all(Mode::all().zip(0..ROWS).map(|(mode, row)| increment(&tikv, mode, row))).await;
        stop.store(true, Ordering::Relaxed);
    };
    let ((), sums) = tokio::join!(writers, sum_up(&db, &stop));
    db.flush().await;
    super::until_unlocked(&tikv).await;
    let last = (now(&tikv).await.version(), (ROWS * COMMITS) as u64);
    for (commit_ts, sum) in sums.into_iter().chain([last]) {
        let mut at = snapshot(&tikv, tikv_client::Timestamp::from_version(commit_ts));
        let rows = at.scan(keys(0..ROWS), NO_LIMIT).await.expect("a scan");
        assert_eq!(rows.map(|row| number(row.value())).sum::<u64>(), sum, "at {commit_ts}");
    }
    setting.stop().await;
}
