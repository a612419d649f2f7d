//! The bank test. Tellers of every kind move money between the same accounts, and auditors count
//! it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tikv_client::{Backoff, Error, RetryOptions, Transaction, TransactionClient};

use super::{Layout, Mode, NO_LIMIT, Setting, causes, key, keys, now, snapshot};

const ACCOUNTS: usize = 48;
const ACCOUNTS_OF_A_REGION: usize = 4;
const OPENING_BALANCE: i64 = 1_000;

/// The least number of successes of each teller and auditor, and of changes to the regions meanwhile.
const SUCCESSES: usize = 15;
const SPLITS: usize = 20;
const TRANSFERS: usize = 50;

fn balance(value: &[u8]) -> i64 {
    str::from_utf8(value).expect("text").parse().expect("a number")
}

/// Fails the test unless another transaction was in the way.
#[track_caller]
pub fn assert_contention(error: &Error) {
    let is_contention = |cause: &&Error| match cause {
        // The last is for a lock that came before its primary. The client does not wait for that.
        Error::KeyError(error) => {
            error.conflict.is_some() || error.deadlock.is_some() || error.txn_not_found.is_some()
        }
        Error::ResolveLockError(_) => true,
        _ => false,
    };
    assert!(causes(error).iter().all(is_contention), "{error:?}");
}

#[expect(clippy::result_large_err, reason = "the error of `tikv-client`")]
async fn transfer(txn: &mut Transaction, changes: [(usize, i64); 2]) -> Result<(), Error> {
    for (account, change) in changes {
        let before = txn.get_for_update(key(account)).await?.expect("every account exists");
        txn.put(key(account), (balance(&before) + change).to_string()).await?;
    }
    txn.commit().await.map(drop)
}

/// Returns by how much the transfers that were acknowledged changed each account.
async fn teller(
    client: TransactionClient,
    mode: Mode,
    seed: u64,
    stop: Arc<AtomicBool>,
) -> Vec<i64> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    // Two optimistic transactions that each hold a key of the other wait until one gives up.
    let lock_backoff = Backoff::no_jitter_backoff(2, 20, 5);
    let retries = RetryOptions { lock_backoff, ..RetryOptions::default_optimistic() };
    let mut ledger = vec![0; ACCOUNTS];
    let (mut done, mut refused) = (0, 0);
    while done < SUCCESSES || !stop.load(Ordering::Relaxed) {
        let from = random.random_range(0..ACCOUNTS);
        // A neighbour is often in the same region, which allows a commit in one phase.
        let distance = if random.random() { 1 } else { random.random_range(1..ACCOUNTS) };
        let amount = random.random_range(1..100);
        let changes = [(from, -amount), ((from + distance) % ACCOUNTS, amount)];
        let options = mode.options().retry_options(retries.clone());
        let mut txn = client.begin_with_options(options).await.expect("a transaction begins");
        match transfer(&mut txn, changes).await {
            Ok(()) => {
                done += 1;
                for (account, change) in changes {
                    ledger[account] += change;
                }
            }
            Err(error) => {
                refused += 1;
                assert_contention(&error);
                txn.rollback().await.expect("what failed can be rolled back");
            }
        }
    }
    println!("{mode:?}: {done} transfers, {refused} refused");
    ledger
}

/// All balances at one timestamp. Each `way` reads them by another request.
#[expect(clippy::result_large_err, reason = "the error of `tikv-client`")]
async fn balances(client: &TransactionClient, way: usize) -> Result<Vec<i64>, Error> {
    let mut snapshot = snapshot(client, now(client).await);
    let mut found: Vec<_> = match way % 3 {
        0 => snapshot.scan(keys(0..ACCOUNTS), NO_LIMIT).await?.collect(),
        1 => snapshot.scan_reverse(keys(0..ACCOUNTS), NO_LIMIT).await?.collect(),
        _ => snapshot.batch_get((0..ACCOUNTS).map(key)).await?.collect(),
    };
    found.sort_by(|one, other| one.key().cmp(other.key()));
    Ok(found.iter().map(|pair| balance(pair.value())).collect())
}

async fn auditor(client: TransactionClient, stop: Arc<AtomicBool>) {
    let mut done = 0;
    while done < SUCCESSES || !stop.load(Ordering::Relaxed) {
        match balances(&client, done).await {
            Ok(found) => {
                let whole = (ACCOUNTS, ACCOUNTS as i64 * OPENING_BALANCE);
                assert_eq!((found.len(), found.iter().sum()), whole, "audit {done}: {found:?}");
                done += 1;
            }
            Err(error) => assert_contention(&error),
        }
    }
    println!("{done} audits");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bank_keeps_its_money_while_regions_split_and_leaders_move() {
    let setting = Setting::start_alone(ACCOUNTS, ACCOUNTS_OF_A_REGION).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut banks = Vec::new();
    for layout in Layout::ALL {
        let client = setting.client(layout).await;
        let accounts: Vec<_> = (0..ACCOUNTS).collect();
        Mode::OPTIMISTIC.write(&client, &accounts, &OPENING_BALANCE.to_string()).await;
        let hire = |(mode, seed)| tokio::spawn(teller(client.clone(), mode, seed, stop.clone()));
        let tellers: Vec<_> = Mode::all().zip(0..).map(hire).collect();
        let auditor = tokio::spawn(auditor(client.clone(), stop.clone()));
        banks.push((client, tellers, auditor));
    }
    setting.stir(SPLITS, TRANSFERS).await;
    stop.store(true, Ordering::Relaxed);
    for (client, tellers, auditor) in banks {
        let mut wanted = vec![OPENING_BALANCE; ACCOUNTS];
        for teller in tellers {
            let ledger = teller.await.expect("no teller fails");
            wanted.iter_mut().zip(ledger).for_each(|(balance, change)| *balance += change);
        }
        auditor.await.expect("no audit fails");
        // What was acknowledged happened once, and what was refused did not happen.
        assert_eq!(balances(&client, 0).await.expect("nobody is in the way"), wanted);
    }
    setting.stop().await;
}
