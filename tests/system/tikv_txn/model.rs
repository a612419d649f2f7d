//! The model test of transactions. Each client has keys of its own, and a map with the expected
//! results.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tikv_client::{Timestamp, TimestampExt, Transaction, TransactionClient};

use super::{Layout, Mode, NO_LIMIT, Setting, key, keys, now, pairs, refusal, snapshot};

/// Keys of one client, and of one region at first.
const KEYS: usize = 40;
const KEYS_OF_A_REGION: usize = 20;

/// The least number of transactions of each client, and of changes to the regions meanwhile.
const TRANSACTIONS: usize = 25;
const SPLITS: usize = 30;
const TRANSFERS: usize = 50;

/// Lengths of values. A store keeps those of up to 255 bytes in another place than longer ones.
const LENGTHS: [usize; 6] = [0, 1, 20, 255, 256, 3_000];

type Map = BTreeMap<Vec<u8>, Vec<u8>>;
type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Debug, Clone, Copy)]
enum Operation {
    Get,
    BatchGet,
    Scan,
    ScanKeys,
    Put,
    Delete,
    Lock,
    GetForUpdate,
    BatchGetForUpdate,
}

/// A transaction's operations are taken from here in turn, so that every client uses all.
const OPERATIONS: [Operation; 13] = {
    use Operation::*;
    [
        Put,
        Get,
        Put,
        Scan,
        GetForUpdate,
        Delete,
        BatchGet,
        Put,
        ScanKeys,
        Lock,
        Put,
        Scan,
        BatchGetForUpdate,
    ]
};

struct Subject {
    client: TransactionClient,
    mode: Mode,
    own: Range<usize>,
    random: ChaCha8Rng,
    operations: usize,
    /// What there was after each commit, with its timestamp. The first is empty.
    history: Vec<(u64, Map)>,
}

impl Subject {
    fn key(&mut self) -> Vec<u8> {
        key(self.random.random_range(self.own.clone()))
    }

    fn some_keys(&mut self) -> BTreeSet<Vec<u8>> {
        (0..self.random.random_range(1..6)).map(|_| self.key()).collect()
    }

    fn value(&mut self) -> Vec<u8> {
        let length = LENGTHS[self.random.random_range(0..LENGTHS.len())];
        (0..length).map(|_| self.random.random()).collect()
    }

    fn committed(&self) -> &(u64, Map) {
        self.history.last().expect("a history has a beginning")
    }

    async fn transaction(&mut self) {
        let mut txn = self.mode.begin(&self.client).await;
        let mut seen = self.committed().1.clone();
        for _ in 0..self.random.random_range(1..6) {
            self.operations += 1;
            self.operate(OPERATIONS[self.operations % OPERATIONS.len()], &mut txn, &mut seen).await;
        }
        // It comes last, because the client's scans miss what their own transaction inserted.
        let new = self.key();
        if !seen.contains_key(&new) && !self.committed().1.contains_key(&new) {
            let value = self.value();
            txn.insert(new.clone(), value.clone()).await.expect("an insert");
            seen.insert(new, value);
        }
        if self.random.random_ratio(1, 6) {
            txn.rollback().await.expect("a rollback");
        } else if let Some(at) = txn.commit().await.expect("a commit") {
            assert!(at.version() > txn.start_timestamp().version(), "{:?}", self.mode);
            assert!(at.version() > self.committed().0, "{:?}", self.mode);
            self.history.push((at.version(), seen));
        }
    }

    async fn operate(&mut self, operation: Operation, txn: &mut Transaction, seen: &mut Map) {
        let what = format!("{operation:?}, {:?}", self.mode);
        let (one, some) = (self.key(), self.some_keys());
        let among = |map: &Map| -> Map {
            some.iter().filter_map(|key| Some((key.clone(), map.get(key)?.clone()))).collect()
        };
        // A pessimistic read for update asks the store, and does not see the transaction's writes.
        let for_update = if self.mode.pessimistic { &self.committed().1 } else { &*seen };
        match operation {
            Operation::Get => {
                let found = txn.get(one.clone()).await.expect(&what);
                assert_eq!(found.as_ref(), seen.get(&one), "{what}");
            }
            Operation::BatchGet => {
                let found = txn.batch_get(some.clone()).await.expect(&what);
                assert_eq!(Map::from_iter(pairs(found)), among(seen), "{what}");
            }
            Operation::GetForUpdate => {
                let found = txn.get_for_update(one.clone()).await.expect(&what);
                assert_eq!(found.as_ref(), for_update.get(&one), "{what}");
            }
            Operation::BatchGetForUpdate => {
                let found = txn.batch_get_for_update(some.clone()).await.expect(&what);
                assert_eq!(Map::from_iter(pairs(found)), among(for_update), "{what}");
            }
            Operation::Scan => {
                let (range, limit, reverse, wanted) = self.scan(seen);
                let found = if reverse {
                    pairs(txn.scan_reverse(range, limit).await.expect(&what))
                } else {
                    pairs(txn.scan(range, limit).await.expect(&what))
                };
                assert_eq!(found, wanted, "{what}, reverse: {reverse}");
            }
            Operation::ScanKeys => {
                let (range, limit, reverse, wanted) = self.scan(seen);
                let found: Vec<_> = if reverse {
                    txn.scan_keys_reverse(range, limit).await.expect(&what).collect()
                } else {
                    txn.scan_keys(range, limit).await.expect(&what).collect()
                };
                let wanted: Vec<_> = wanted.into_iter().map(|(key, _)| key.into()).collect();
                assert_eq!(found, wanted, "{what}, reverse: {reverse}");
            }
            Operation::Put => {
                let value = self.value();
                txn.put(one.clone(), value.clone()).await.expect(&what);
                seen.insert(one, value);
            }
            Operation::Delete => {
                txn.delete(one.clone()).await.expect(&what);
                seen.remove(&one);
            }
            Operation::Lock => txn.lock_keys(some.clone()).await.expect(&what),
        }
    }

    /// A range, a limit, whether to scan in reverse, and what that scan finds in a map.
    fn scan(&mut self, map: &Map) -> (Range<Vec<u8>>, u32, bool, Pairs) {
        let from = self.random.random_range(self.own.clone());
        let range = keys(from..self.random.random_range(from..self.own.end) + 1);
        let limit = [1, 4, NO_LIMIT][self.random.random_range(0..3)];
        let reverse = self.random.random();
        let mut wanted: Vec<_> =
            map.range(range.clone()).map(|(key, value)| (key.clone(), value.clone())).collect();
        if reverse {
            wanted.reverse();
        }
        wanted.truncate(limit as usize);
        (range, limit, reverse, wanted)
    }

    async fn insert_what_exists(&mut self) {
        let Some(taken) = self.committed().1.keys().next().cloned() else { return };
        let mut txn = self.mode.begin(&self.client).await;
        let inserted = async {
            txn.insert(taken, "again").await?;
            txn.commit().await
        };
        let refused = refusal(inserted.await);
        assert!(refused.already_exist.is_some(), "{:?}: {refused:?}", self.mode);
        txn.rollback().await.expect("a rollback");
    }

    /// A commit is seen at its timestamp, and not just before.
    async fn read_old_snapshots(&mut self) {
        let commit = self.random.random_range(0..self.history.len());
        let (at, after) = &self.history[commit];
        self.check(*at, after).await;
        self.check(at - 1, &self.history[commit.saturating_sub(1)].1).await;
    }

    async fn check(&self, at: u64, wanted: &Map) {
        let mut snapshot = snapshot(&self.client, Timestamp::from_version(at));
        let found = snapshot.scan(keys(self.own.clone()), NO_LIMIT).await.expect("a scan");
        assert_eq!(&Map::from_iter(pairs(found)), wanted, "{:?} at {at}", self.mode);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_behave_as_a_map_would_while_regions_split_and_leaders_move() {
    let setting = Setting::start_alone(Mode::all().count() * KEYS, KEYS_OF_A_REGION).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut workers = Vec::new();
    for layout in Layout::ALL {
        for (number, mode) in Mode::all().enumerate() {
            let client = setting.client(layout).await;
            let mut subject = Subject {
                history: vec![(now(&client).await.version(), Map::new())],
                client,
                mode,
                own: number * KEYS..(number + 1) * KEYS,
                random: ChaCha8Rng::seed_from_u64(workers.len() as u64),
                operations: 0,
            };
            let stop = Arc::clone(&stop);
            workers.push(tokio::spawn(async move {
                let mut done = 0;
                while done < TRANSACTIONS || !stop.load(Ordering::Relaxed) {
                    subject.transaction().await;
                    done += 1;
                    if done % 5 == 0 {
                        subject.insert_what_exists().await;
                        subject.read_old_snapshots().await;
                    }
                }
                subject.check(now(&subject.client).await.version(), &subject.committed().1).await;
                println!("{layout:?}, {mode:?}: {done} transactions");
            }));
        }
    }
    setting.stir(SPLITS, TRANSFERS).await;
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.await.expect("no client fails");
    }
    setting.stop().await;
}
