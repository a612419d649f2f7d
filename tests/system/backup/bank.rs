//! Backups under transfers between accounts, while regions split and merge and a store is killed.
//!
//! Each transfer also writes a journal entry. A restored cluster must hold exactly the transfers that
//! had committed by its timestamp, and the balances that they lead to.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use esker::{AdminClient, ClientError};
use esker_model::memcomparable::encode;
use parking_lot::Mutex;

use super::*;
use crate::common::cluster::Cluster as Processes;
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

const ACCOUNTS: usize = 40;
const OPENING_BALANCE: i64 = 100;
const TELLERS: usize = 3;

fn account(number: usize) -> String {
    format!("account/{number:02}")
}

fn text(value: &[u8]) -> &str {
    std::str::from_utf8(value).expect("it is text")
}

#[derive(Default)]
struct Ledger {
    /// The journal keys of acknowledged transfers, with their commit timestamps.
    acknowledged: Mutex<Vec<(String, Timestamp)>>,
    is_closed: AtomicBool,
}

impl Ledger {
    async fn work(self: Arc<Self>, client: TxnClient) {
        while !self.is_closed.load(Relaxed) {
            let entry = format!("journal/{:016x}", rand::random::<u64>());
            // A conflict, or a store that is down. The journal says whether it happened.
            if let Ok(commit) = transfer(&client, &entry).await {
                self.acknowledged.lock().push((entry, commit));
            }
        }
    }

    async fn acknowledges_more(&self) {
        let wanted = self.acknowledged.lock().len() + 10;
        eventually("transfers commit", MAX_WAIT, async || {
            let count = self.acknowledged.lock().len();
            if count >= wanted { Ok(()) } else { Err(format!("{count} of {wanted}")) }
        })
        .await;
    }

    fn assert_history(&self, restored: &Pairs, at: Timestamp) {
        for (entry, commit) in self.acknowledged.lock().iter() {
            assert_eq!(restored.contains_key(entry.as_bytes()), *commit <= at, "{entry} at {at:?}");
        }
        let mut expected = [OPENING_BALANCE; ACCOUNTS];
        for (_, entry) in restored.iter().filter(|(key, _)| key.starts_with(b"journal/")) {
            let (from, to) = text(entry).split_once(' ').expect("two accounts");
            expected[from.parse::<usize>().unwrap()] -= 1;
            expected[to.parse::<usize>().unwrap()] += 1;
        }
        let balance = |number| text(&restored[account(number).as_bytes()]).parse::<i64>().unwrap();
        let balances: Vec<i64> = (0..ACCOUNTS).map(balance).collect();
        assert_eq!(balances.iter().sum::<i64>(), OPENING_BALANCE * ACCOUNTS as i64);
        assert_eq!(balances, expected);
    }
}

async fn transfer(client: &TxnClient, entry: &str) -> Result<Timestamp, ClientError> {
    let from = rand::random_range(0..ACCOUNTS);
    let to = (from + rand::random_range(1..ACCOUNTS)) % ACCOUNTS;
    let mut transaction = client.begin_optimistic().await?;
    for (number, change) in [(from, -1), (to, 1)] {
        let balance = transaction.get(account(number)).await?.expect("the account exists");
        let balance = text(&balance).parse::<i64>().expect("it is a number") + change;
        transaction.put(account(number), balance.to_string()).await?;
    }
    transaction.put(entry.to_owned(), format!("{from} {to}")).await?;
    transaction.commit().await
}

/// Splits the region of an account there, and merges the two again.
async fn split_and_merge(kv: &KvClient, number: usize) {
    let (key, placement) = (encode(account(number).as_bytes()), kv.placement());
    kv.split_region(vec![key.clone()]).await.expect("the region splits");
    eventually("the regions merge", MAX_WAIT, async || {
        let failed = |error: ClientError| error.to_string();
        let right =
            placement.calls().region_by_key(key.clone()).await.map_err(failed)?.unwrap().region;
        let left =
            placement.calls().previous_region(key.clone()).await.map_err(failed)?.unwrap().region;
        let admin = AdminClient::new(placement.clone());
        admin.merge_region(left.id, right.id, Duration::from_secs(20)).await.map_err(failed)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_under_faults_restores_to_the_history_at_its_timestamp() {
    let (mut source, target) = tokio::join!(Processes::start(3), Site::start(1));
    let (kv, location) = (source.operator.kv().clone(), in_memory());
    let client = TxnClient::new(kv.clone());
    let mut opening = client.begin_optimistic().await.unwrap();
    for number in 0..ACCOUNTS {
        opening.put(account(number), OPENING_BALANCE.to_string()).await.unwrap();
    }
    opening.commit().await.unwrap();
    let bounds = (4..ACCOUNTS).step_by(4).map(|number| encode(account(number).as_bytes()));
    source.operator.split(bounds.collect(), 3, MAX_WAIT).await;
    // The first node is placement's only member, so the second is killed. It leads most regions.
    for region in source.operator.regions().await {
        let _ = source.operator.transfer_leader(&region, source.stores[1]).await;
    }
    let ledger = Arc::new(Ledger::default());
    let tellers: Vec<_> =
        (0..TELLERS).map(|_| tokio::spawn(Arc::clone(&ledger).work(client.clone()))).collect();
    ledger.acknowledges_more().await;

    // The rate limit makes a backup last about two seconds.
    let mut options = unlimited();
    (options.incremental, options.rate) = (true, RateLimit::new(256 << 10));
    let copying = async || {
        eventually("the backup copies", MAX_WAIT, async || {
            let status = options.progress.status();
            if status.step == "copying" { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    };
    let (full, ()) = tokio::join!(create(&client, &location, &options), async {
        copying().await;
        split_and_merge(&kv, 38).await;
        split_and_merge(&kv, 26).await;
    });
    ledger.acknowledges_more().await;
    let between = ledger.acknowledged.lock().last().expect("some have committed").1;
    let (increment, ()) = tokio::join!(create(&client, &location, &options), async {
        copying().await;
        source.nodes[1].kill().await;
    });
    ledger.acknowledges_more().await;
    ledger.is_closed.store(true, Relaxed);
    for teller in tellers {
        teller.await.expect("no teller panics");
    }

    let (full, increment) = (full.unwrap(), increment.unwrap());
    assert_eq!(increment.parent, Some(full.id));
    for at in [full.timestamp, between.max(full.timestamp), increment.timestamp] {
        target.restore_at(&location, Some(at)).await.unwrap();
        ledger.assert_history(&target.txn_pairs().await, at);
        target.clear().await;
    }
}
