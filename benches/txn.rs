//! The cost of transactions compared with raw requests, on one cluster of three stores in this
//! process.
//!
//! All kinds of request take turns in short rounds, with the same clients, so that a drift in the
//! machine's speed affects them alike. Each reported ratio is the median of the rounds' ratios.
//! Each client has its own keys, so this measures the protocol and not conflicts.
//!
//! `cargo bench --bench txn -- --clients 4` runs fewer clients, so that a small machine is not
//! saturated.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use esker::{Bytes, ClientError, Cluster, ClusterOptions, TxnClient, TxnOptions};
use esker_model::memcomparable;
use futures_util::future::join_all;

/// The allocator of the `esker` binary. RocksDB uses it too.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

static CLIENTS: LazyLock<usize> = LazyLock::new(|| {
    let count = std::env::args().skip_while(|argument| argument != "--clients").nth(1);
    count.map_or(64, |count| count.parse().expect("a number"))
});
const ROUNDS: usize = 9;
const DURATION: Duration = Duration::from_millis(500);
/// The number of keys for each client, in each range that is written.
const KEYS: usize = 100;
/// The number of rows in each range that is read.
const ROWS: usize = 10_000;
/// The number of rows in one scan.
const SCANNED: usize = 1_000;
static VALUE: [u8; 100] = [b'7'; 100];

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    RawPut,
    Put,
    BeginPutCommit,
    WriteTwo,
    Transfer,
    RawGet,
    Get,
    FreshGet,
    RawScan,
    Scan,
}

/// Each kind of request, with its name and the kind that it is compared with.
const KINDS: [(Kind, &str, Kind); 10] = [
    (Kind::RawPut, "raw put", Kind::RawPut),
    (Kind::Put, "one key, one phase: put", Kind::RawPut),
    (Kind::BeginPutCommit, "one key, one phase: begin, put, commit", Kind::RawPut),
    (Kind::WriteTwo, "two regions, async commit: 2 puts", Kind::RawPut),
    (Kind::Transfer, "two regions, async commit: transfer", Kind::RawPut),
    (Kind::RawGet, "raw get", Kind::RawGet),
    (Kind::Get, "get of a snapshot", Kind::RawGet),
    (Kind::FreshGet, "timestamp, then get", Kind::RawGet),
    (Kind::RawScan, "raw scan of 1,000", Kind::RawScan),
    (Kind::Scan, "scan of 1,000 of a snapshot", Kind::RawScan),
];

/// Each range is a region: `a` and `b` are written by transactions and `c` is read by them, `p` and
/// `q` are written raw and `r` is read raw.
fn key(range: char, number: usize) -> Bytes {
    format!("{range}/{number:08}").into()
}

#[tokio::main]
async fn main() {
    let cluster = Cluster::start(ClusterOptions::default()).await.expect("a cluster");
    let embedded = cluster.local_txn_client().await.expect("a client");
    load(&embedded).await.expect("the rows are written");
    cluster.ready().await.expect("the regions have their replicas");
    println!(
        "{} clients, {ROUNDS} rounds of {DURATION:?}, values of {} bytes",
        *CLIENTS,
        VALUE.len()
    );
    measure("embedded", &embedded).await;
    measure("over gRPC", &cluster.txn_client().await.expect("a client")).await;
    cluster.stop().await;
}

async fn load(client: &TxnClient) -> Result<(), ClientError> {
    let bounds = ["b", "c", "p", "q", "r"].map(|bound| memcomparable::encode(bound.as_bytes()));
    client.kv().split_region(bounds).await?;
    let mut txn = client.begin_optimistic().await?;
    for (range, rows) in [('a', *CLIENTS * KEYS), ('b', *CLIENTS * KEYS), ('c', ROWS)] {
        for row in 0..rows {
            txn.put(key(range, row), &VALUE[..]).await?;
        }
    }
    txn.commit().await?;
    client.flush().await;
    let raw = (0..ROWS).map(|row| (key('r', row), Bytes::from_static(&VALUE)));
    client.kv().batch_put(raw).await
}

async fn measure(title: &str, client: &TxnClient) {
    let mut rates = [[0.0; ROUNDS]; KINDS.len()];
    for round in 0..ROUNDS {
        for (rates, (kind, ..)) in rates.iter_mut().zip(KINDS) {
            rates[round] = rate(client, kind).await;
        }
    }
    println!("\n{title:<40} {:>10} {:>7} {:>14}", "a second", "of raw", "least to most");
    for (own, (_, name, base)) in rates.iter().zip(KINDS) {
        let base = KINDS.iter().position(|(kind, ..)| *kind == base).expect("it is measured");
        let ratios = sorted(std::array::from_fn(|round| own[round] / rates[base][round]));
        let (rate, ratio) = (sorted(*own)[ROUNDS / 2], ratios[ROUNDS / 2]);
        let spread = format!("{:.2} to {:.2}", ratios[0], ratios[ROUNDS - 1]);
        println!("{name:<40} {rate:>10.0} {ratio:>7.2} {spread:>14}");
    }
}

fn sorted(mut rounds: [f64; ROUNDS]) -> [f64; ROUNDS] {
    rounds.sort_by(f64::total_cmp);
    rounds
}

/// The requests a second of all clients together, including the background work that they cause.
async fn rate(client: &TxnClient, kind: Kind) -> f64 {
    let began = Instant::now();
    let clients =
        (0..*CLIENTS).map(|own| tokio::spawn(work(client.clone(), kind, own, began + DURATION)));
    let done = join_all(clients).await.into_iter();
    let done: usize = done.map(|done| done.expect("no panic").expect("no request fails")).sum();
    client.flush().await;
    done as f64 / began.elapsed().as_secs_f64()
}

async fn work(
    client: TxnClient,
    kind: Kind,
    own: usize,
    until: Instant,
) -> Result<usize, ClientError> {
    let (kv, value) = (client.kv(), Bytes::from_static(&VALUE));
    let snapshot = client.snapshot(client.timestamp().await?);
    let mut done = 0;
    while Instant::now() < until {
        let (mine, any) = (own * KEYS + done % KEYS, rand::random_range(0..ROWS - SCANNED));
        // Single keys go to two regions, as the transfers do.
        let (raw, versioned) = [('p', 'a'), ('q', 'b')][(own + done) % 2];
        match kind {
            Kind::RawPut => kv.put(key(raw, mine), value.clone()).await?,
            Kind::Put => _ = client.put(key(versioned, mine), value.clone()).await?,
            Kind::BeginPutCommit => {
                let mut txn = client.begin_optimistic().await?;
                txn.put(key(versioned, mine), value.clone()).await?;
                txn.commit().await?;
            }
            Kind::WriteTwo | Kind::Transfer => {
                let mut txn = client.begin(TxnOptions::default()).await?;
                let accounts = [key('a', mine), key('b', mine)];
                if kind == Kind::Transfer {
                    assert_eq!(txn.batch_get(accounts.clone()).await?.len(), 2);
                }
                for account in accounts {
                    txn.put(account, value.clone()).await?;
                }
                txn.commit().await?;
            }
            Kind::RawGet => assert!(kv.get(key('r', any)).await?.is_some()),
            Kind::Get => assert!(snapshot.get(key('c', any)).await?.is_some()),
            Kind::FreshGet => {
                let now = client.snapshot(client.timestamp().await?);
                assert!(now.get(key('c', any)).await?.is_some());
            }
            Kind::RawScan => {
                assert_eq!(kv.scan(key('r', any), "s", SCANNED as u32).await?.len(), SCANNED);
            }
            Kind::Scan => {
                assert_eq!(snapshot.scan(key('c', any), "d", SCANNED as u32).await?.len(), SCANNED);
            }
        }
        done += 1;
    }
    Ok(done)
}
