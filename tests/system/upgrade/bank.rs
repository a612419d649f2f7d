//! Transfers between accounts, with a ledger of those that were acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use esker_client::{ClientError, TxnClient};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::common::eventually;
use crate::common::process::MAX_WAIT;

const ACCOUNTS: usize = 12;
const TELLERS: usize = 3;

#[derive(Default)]
struct Ledger {
    balances: [i64; ACCOUNTS],
    transfers: u64,
    errors: Vec<String>,
}

pub struct Bank {
    client: TxnClient,
    stop: Arc<AtomicBool>,
    ledger: Arc<Mutex<Ledger>>,
    tasks: JoinSet<()>,
}

pub fn account(number: usize) -> Bytes {
    format!("bank/{number:02}").into()
}

fn balance(value: Option<Bytes>) -> i64 {
    value.map_or(0, |value| str::from_utf8(&value).unwrap().parse().unwrap())
}

impl Bank {
    /// Starts optimistic and pessimistic tellers, and an auditor that checks the sum of every snapshot.
    pub fn start(client: TxnClient) -> Bank {
        let (stop, ledger) = (Arc::<AtomicBool>::default(), Arc::<Mutex<Ledger>>::default());
        let mut tasks = JoinSet::new();
        for teller in 0..=TELLERS {
            let (client, stop, ledger) = (client.clone(), stop.clone(), ledger.clone());
            tasks.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let outcome = if teller == TELLERS {
                        let balances = balances(&client).await;
                        balances.map(|all| assert_eq!(all.iter().sum::<i64>(), 0, "{all:?}"))
                    } else {
                        transfer(&client, &ledger, teller == 0).await
                    };
                    // A conflict between tellers is no failure of the cluster.
                    if let Some(error) = outcome.err().filter(|error| !error.is_retryable()) {
                        ledger.lock().errors.push(error.to_string());
                    }
                }
            });
        }
        Bank { client, stop, ledger, tasks }
    }

    /// Waits until `more` further transfers have been acknowledged.
    pub async fn acknowledges(&self, more: u64) {
        let wanted = self.ledger.lock().transfers + more;
        eventually("the transfers go on", MAX_WAIT, async || {
            let Ledger { transfers, errors, .. } = &*self.ledger.lock();
            assert_eq!(*errors, [""; 0], "an error reached a teller");
            if *transfers >= wanted { Ok(()) } else { Err(format!("{transfers} of {wanted}")) }
        })
        .await;
    }

    /// Stops, and checks that the accounts hold exactly the acknowledged transfers. Returns their number.
    pub async fn close(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
        let stored = balances(&self.client).await.expect("the accounts can be read");
        let ledger = self.ledger.lock();
        assert_eq!(ledger.errors, [""; 0], "an error reached a teller");
        assert_eq!(stored, ledger.balances);
        ledger.transfers
    }
}

async fn balances(client: &TxnClient) -> Result<Vec<i64>, ClientError> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let mut balances = Vec::new();
    for number in 0..ACCOUNTS {
        balances.push(balance(snapshot.get(account(number)).await?));
    }
    Ok(balances)
}

async fn transfer(
    client: &TxnClient,
    ledger: &Mutex<Ledger>,
    is_pessimistic: bool,
) -> Result<(), ClientError> {
    let from = rand::random_range(0..ACCOUNTS);
    let to = (from + rand::random_range(1..ACCOUNTS)) % ACCOUNTS;
    let amount = rand::random_range(1..1_000_i64);
    let changes = [(from, -amount), (to, amount)];
    let mut txn = if is_pessimistic {
        client.begin_pessimistic().await?
    } else {
        client.begin_optimistic().await?
    };
    for (number, change) in changes {
        let key = account(number);
        let value =
            if is_pessimistic { txn.get_for_update(key).await? } else { txn.get(key).await? };
        txn.put(account(number), (balance(value) + change).to_string()).await?;
    }
    // This read is validated at the commit, in whichever way the cluster version allows.
    txn.get("bank/closed").await?;
    txn.commit().await?;
    let mut ledger = ledger.lock();
    ledger.transfers += 1;
    for (number, change) in changes {
        ledger.balances[number] += change;
    }
    Ok(())
}
