//! Transactions of the published `tikv-client`, as it is, against a cluster: optimistic and
//! pessimistic, with every kind of commit, with a key space and without.

mod bank;
mod boundaries;
mod cleanup;
mod conflicts;
mod counters;
mod dead;
mod model;
mod range_deletion;
mod serializable;

use std::ops::Range;

use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;
use crate::common::{MachineLock, alone, eventually, moves, undisturbed};
use bytes::Bytes;
use esker::{Cluster, ClusterOptions};
use esker_model::{KeyRange, memcomparable};
use rand::RngExt;
use tikv_client::{
    CheckLevel, Config, Error, Key, KvPair, ProtoKeyError, ProtoLockInfo, Snapshot, Timestamp,
    Transaction, TransactionClient, TransactionOptions,
};

const STORES: usize = 3;

/// A limit above the number of keys of any test.
const NO_LIMIT: u32 = 50_000;

/// The key of this number. All keys of the tests are such.
fn key(number: usize) -> Vec<u8> {
    format!("k/{number:05}").into()
}

fn keys(numbers: Range<usize>) -> Range<Vec<u8>> {
    key(numbers.start)..key(numbers.end)
}

/// How a client sees the key space.
#[derive(Debug, Clone, Copy)]
enum Layout {
    Plain,
    Keyspace,
}

impl Layout {
    const ALL: [Layout; 2] = [Layout::Plain, Layout::Keyspace];

    /// The key that stands for a key of the client in the bounds of regions.
    fn bound(self, key: &[u8]) -> Bytes {
        match self {
            Layout::Plain => memcomparable::encode(key),
            Layout::Keyspace => memcomparable::encode(&[b"x\0\0\0", key].concat()),
        }
    }

    async fn client(self, placement: &str) -> TransactionClient {
        let config = match self {
            Layout::Plain => Config::default(),
            Layout::Keyspace => Config::default().with_default_keyspace(),
        };
        let client = TransactionClient::new_with_config(vec![placement], config).await;
        client.expect("the client connects")
    }
}

/// How a transaction locks and commits.
#[derive(Debug, Clone, Copy)]
struct Mode {
    pessimistic: bool,
    async_commit: bool,
    one_phase: bool,
}

impl Mode {
    const OPTIMISTIC: Mode = Mode { pessimistic: false, async_commit: false, one_phase: false };
    const PESSIMISTIC: Mode = Mode { pessimistic: true, ..Mode::OPTIMISTIC };
    const ASYNC: Mode = Mode { async_commit: true, ..Mode::OPTIMISTIC };

    fn all() -> impl Iterator<Item = Mode> {
        (0..8).map(|bits| Mode {
            pessimistic: bits & 1 != 0,
            async_commit: bits & 2 != 0,
            one_phase: bits & 4 != 0,
        })
    }

    fn options(self) -> TransactionOptions {
        let mut options = if self.pessimistic {
            TransactionOptions::new_pessimistic()
        } else {
            TransactionOptions::new_optimistic()
        };
        if self.async_commit {
            options = options.use_async_commit();
        }
        if self.one_phase {
            options = options.try_one_pc();
        }
        // Tests abandon transactions on purpose.
        options.drop_check(CheckLevel::None)
    }

    async fn begin(self, client: &TransactionClient) -> Transaction {
        client.begin_with_options(self.options()).await.expect("a transaction begins")
    }

    /// Commits one value under several keys. Returns the timestamp of the commit.
    async fn write(self, client: &TransactionClient, numbers: &[usize], value: &str) -> Timestamp {
        let mut txn = self.begin(client).await;
        for number in numbers {
            txn.put(key(*number), value).await.expect("a put");
        }
        txn.commit().await.expect("a commit").expect("something was written")
    }
}

/// A cluster that one test has for itself.
struct Setting {
    cluster: Cluster,
    operator: Operator,
    /// The keys of the test have numbers below this.
    keys: usize,
    _lock: MachineLock,
}

impl Setting {
    /// Starts a cluster in which the keys of each layout lie in regions of `step` keys.
    async fn start(keys: usize, step: usize) -> Setting {
        Setting::start_with(undisturbed().await, keys, step).await
    }

    /// Like `start`, for a test that saturates the processors.
    async fn start_alone(keys: usize, step: usize) -> Setting {
        Setting::start_with(alone().await, keys, step).await
    }

    async fn start_with(lock: MachineLock, keys: usize, step: usize) -> Setting {
        let options = ClusterOptions { stores: STORES as u32, ..ClusterOptions::default() };
        let cluster = Cluster::start(options).await.expect("the cluster starts");
        let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
        // The first client of a key space has its bounds split.
        Layout::Keyspace.client(cluster.placement_address()).await;
        let bounds = Layout::ALL.into_iter().flat_map(|layout| {
            (0..=keys).step_by(step).map(move |number| layout.bound(&key(number)))
        });
        let regions = operator.split(bounds.collect(), STORES, MAX_WAIT).await;
        assert!(regions.len() >= 20, "{} regions", regions.len());
        Setting { cluster, operator, keys, _lock: lock }
    }

    async fn client(&self, layout: Layout) -> TransactionClient {
        layout.client(self.cluster.placement_address()).await
    }

    /// Splits the regions of the test's keys, and moves their leaders.
    async fn stir(&self, splits: usize, transfers: usize) {
        moves::split_and_transfer(&self.operator, splits, transfers, |random| {
            let layout = Layout::ALL[random.random_range(0..Layout::ALL.len())];
            let all = KeyRange::new(layout.bound(&key(0)), Some(layout.bound(&key(self.keys))));
            (layout.bound(&key(random.random_range(0..self.keys))), all.expect("a range"))
        })
        .await;
    }

    /// Ends a test, which must have left no lock, and the same data on all replicas.
    async fn stop(self) {
        for layout in Layout::ALL {
            until_unlocked(&self.client(layout).await).await;
        }
        self.operator.replicas_are_equal(STORES, MAX_WAIT).await;
        self.cluster.stop().await;
    }
}

async fn now(client: &TransactionClient) -> Timestamp {
    client.current_timestamp().await.expect("a timestamp")
}

fn snapshot(client: &TransactionClient, at: Timestamp) -> Snapshot {
    client.snapshot(at, TransactionOptions::new_optimistic())
}

/// The values that these keys have now, as text. A key without a value has `-`.
async fn read(client: &TransactionClient, numbers: &[usize]) -> Vec<String> {
    let mut snapshot = snapshot(client, now(client).await);
    let mut values = Vec::new();
    for number in numbers {
        let value = snapshot.get(key(*number)).await.expect("a get");
        values.push(String::from_utf8(value.unwrap_or("-".into())).expect("text"));
    }
    values
}

fn pairs(found: impl IntoIterator<Item = KvPair>) -> Vec<(Vec<u8>, Vec<u8>)> {
    found.into_iter().map(|KvPair(key, value)| (key.into(), value)).collect()
}

/// All locks on keys of the tests.
async fn locks(client: &TransactionClient) -> Vec<ProtoLockInfo> {
    let range = Key::from("k".to_owned())..Key::from("l".to_owned());
    let listed = client.scan_locks(&now(client).await, range, NO_LIMIT).await;
    let mut locks = listed.expect("locks are listed");
    // After an error of one region, the client asks all regions that follow it once more.
    locks.sort_by(|one, other| one.key.cmp(&other.key));
    locks.dedup_by(|one, other| one.key == other.key);
    locks
}

/// Waits for the commits that the client finishes in the background.
async fn until_unlocked(client: &TransactionClient) {
    eventually("no lock is left", MAX_WAIT, async || match locks(client).await.first() {
        None => Ok(()),
        Some(lock) => Err(format!("{lock:?}")),
    })
    .await;
}

/// The errors that an error of the client wraps, at any depth.
fn causes(error: &Error) -> Vec<&Error> {
    match error {
        Error::ExtractedErrors(errors) | Error::MultipleKeyErrors(errors) => {
            errors.iter().flat_map(causes).collect()
        }
        Error::PessimisticLockError { inner, .. } => causes(inner),
        _ => vec![error],
    }
}

/// What the store said of a key, in a call that must have failed for that reason.
#[track_caller]
fn refusal<T>(result: Result<T, Error>) -> ProtoKeyError {
    let Err(error) = result else { panic!("it was not refused") };
    match causes(&error)[..] {
        [Error::KeyError(refusal), ..] => (**refusal).clone(),
        _ => panic!("no error of a key: {error:?}"),
    }
}
