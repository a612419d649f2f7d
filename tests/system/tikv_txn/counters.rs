//! `tikv-client` reads, resolves and overwrites counters to which Esker's clients add.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use esker::ClientError;
use futures_util::future::join_all;
use tikv_client::TransactionClient;

use super::bank::assert_contention;
use super::{Layout, Mode, NO_LIMIT, Setting, key, keys, now, snapshot};

const KEYS: usize = 48;
const KEYS_OF_A_REGION: usize = 4;

/// Two counters in different regions. Every transaction adds the same to both.
const COUNTERS: [usize; 2] = [1, KEYS - 1];

const ADDERS: usize = 8;

/// What each transaction of `tikv-client` adds, by a read and a write.
const STEP: i64 = 1_000_000;

fn number(value: &[u8]) -> i64 {
    str::from_utf8(value).expect("text").parse().expect("a number")
}

/// Returns whether it has committed. Only a pessimistic transaction is sure to get its turn.
async fn increase(client: &TransactionClient, mode: Mode) -> bool {
    loop {
        let mut txn = mode.begin(client).await;
        let outcome = async {
            for counter in COUNTERS {
                let before = txn.get_for_update(key(counter)).await.map_err(Box::new)?;
                let after = before.map_or(0, |value| number(&value)) + STEP;
                txn.put(key(counter), after.to_string()).await.map_err(Box::new)?;
            }
            txn.commit().await.map_err(Box::new)
        };
        let Err(error) = outcome.await else { return true };
        assert_contention(&error);
        txn.rollback().await.expect("what failed can be rolled back");
        if !mode.pessimistic {
            return false;
        }
    }
}

/// The value of both counters in one snapshot, or `None` if `tikv-client` gives up on their locks.
async fn read(client: &TransactionClient) -> Option<i64> {
    let rows =
        snapshot(client, now(client).await).scan(keys(0..KEYS), NO_LIMIT).await.map(Vec::from_iter);
    let rows = rows.inspect_err(assert_contention).ok()?;
    let values: Vec<i64> = rows.iter().map(|row| number(row.value())).collect();
    assert!(values.len() == 2 && values[0] == values[1], "{values:?}");
    Some(values[0])
}

#[tokio::test(flavor = "multi_thread")]
async fn no_update_is_lost_between_operands_and_tikv_client_while_regions_split_and_move() {
    let setting = Setting::start_alone(KEYS, KEYS_OF_A_REGION).await;
    let tikv = setting.client(Layout::Plain).await;
    let db = setting.cluster.txn_client().await.expect("a client");
    Mode::OPTIMISTIC.write(&tikv, &COUNTERS, "0").await;
    let (stop, added, increased) = (AtomicBool::new(false), AtomicI64::new(0), AtomicI64::new(0));
    let adder = async |_| {
        while !stop.load(Relaxed) {
            let adding = db.run(async |txn| {
                for counter in COUNTERS {
                    txn.add(key(counter), 1).await?;
                }
                Ok::<_, ClientError>(())
            });
            adding.await.expect("an addition");
            added.fetch_add(1, Relaxed);
        }
    };
    let others = async {
        let writer = async {
            for mode in Mode::all() {
                increased.fetch_add(STEP * i64::from(increase(&tikv, mode).await), Relaxed);
            }
        };
        let reader = async {
            let mut reads = 0;
            while reads < 5 {
                let acknowledged = added.load(Relaxed);
                if let Some(value) = read(&tikv).await {
                    assert!(value % STEP >= acknowledged, "{value} after {acknowledged}");
                    reads += 1;
                }
            }
        };
        tokio::join!(writer, reader);
        // `tikv-client` reports a commit that a leader change interrupts as undetermined, so only
        // the adders run meanwhile.
        setting.stir(2, 6).await;
        stop.store(true, Relaxed);
    };
    tokio::join!(join_all((0..ADDERS).map(adder)), others);
    db.flush().await;
    super::until_unlocked(&tikv).await;
    assert_eq!(read(&tikv).await, Some(increased.load(Relaxed) + added.load(Relaxed)));
    setting.stop().await;
}
