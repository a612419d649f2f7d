//! What a database's layer pays for serializability, counters, functions, queues and range deletions.
//!
//! Three nodes run as child processes of this program, and the clients in it. Each load alternates
//! with its baseline in short rounds, and the table has the median of the rounds' ratios.
//!
//! `make bench-layer ARGS='add --clients 32'` runs the loads whose names contain `add`.

// This program spawns transactions as a layer does. The limit is below the default, so that the
// build fails here before Esker's futures leave a layer no depth for its own calls.
#![recursion_limit = "100"]

use std::error::Error;
use std::time::{Duration, Instant};

use clap::Parser;
use esker::{
    ClientError, Isolation, Node, PlacementClient, Transaction, TxnClient, TxnOptions, prefix,
};
use esker_launcher::{Process, free_address};
use futures_util::{StreamExt, TryStreamExt, stream};

/// The allocator of the `esker` binary. RocksDB uses it too.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

type Outcome<T> = Result<T, Box<dyn Error>>;

const ROUNDS: usize = 7;
const ROUND: Duration = Duration::from_millis(700);
/// The number of keys that each client has in each of the regions `a`, `b` and `c`.
const KEYS: usize = 100;
/// The number of rows of the table that is summed and deleted, and of its regions.
const ROWS: usize = 1_000_000;
const TABLE_REGIONS: usize = 4;
/// The number of items that have passed through the used queue.
const ITEMS: usize = 100_000;
const POLLS: usize = 200;
/// The number of keys that one transaction loads.
const BATCH: usize = 1_000;
static VALUE: [u8; 100] = [b'7'; 100];

#[derive(Parser)]
struct Arguments {
    /// Runs only the loads whose names contain this.
    #[arg(default_value = "")]
    filter: String,
    /// The number of concurrent transactions.
    #[arg(long, default_value_t = 128)]
    clients: usize,
    /// Runs a node, with this directory, address and list of members.
    #[arg(long, num_args = 3, hide = true)]
    node: Vec<String>,
    /// Cargo passes this to every benchmark.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

#[derive(Clone, Copy)]
enum Load {
    /// Reads and writes an account in each of two regions.
    Transfer(Isolation),
    /// Reads five keys in three regions, and writes two others.
    FiveReads(Isolation),
    /// Reads and writes one key, and may read a row of another region first.
    Update { reads_catalog: bool },
    /// Adds to a counter, and may write a key of another region too.
    Add { is_shared: bool, is_alone: bool },
}

/// Each load, with its name and its baseline.
const LOADS: [(&str, Load, Load); 5] = {
    use Isolation::{Serializable, Snapshot};
    use Load::{Add, FiveReads, Transfer, Update};
    [
        ("serializable transfer", Transfer(Serializable), Transfer(Snapshot)),
        ("serializable five reads, two writes", FiveReads(Serializable), FiveReads(Snapshot)),
        (
            "update that reads the catalog",
            Update { reads_catalog: true },
            Update { reads_catalog: false },
        ),
        (
            "add on one key",
            Add { is_shared: true, is_alone: true },
            Add { is_shared: false, is_alone: true },
        ),
        (
            "add on one key, over two regions",
            Add { is_shared: true, is_alone: false },
            Add { is_shared: false, is_alone: false },
        ),
    ]
};

fn key(range: &str, number: usize) -> String {
    format!("{range}/{number:08}")
}

/// The integer in the first eight bytes of a row, or of a function's result.
fn amount(value: &[u8]) -> u64 {
    u64::from_le_bytes(*value.first_chunk().expect("eight bytes"))
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let Arguments { filter, clients, node, .. } = Arguments::parse();
    if let [directory, address, members] = &node[..] {
        return serve(directory, address, members).await;
    }
    let is_wanted = |name: &str| name.contains(&filter);

    let (root, members) = (tempfile::tempdir()?, [(); 3].map(|()| free_address()));
    let program = std::env::current_exe()?;
    let mut nodes = members.each_ref().map(|address| {
        let directory = root.path().join(address);
        Process::spawn(
            &program,
            &["--node", &directory.to_string_lossy(), address, &members.join(",")],
        )
    });
    for node in &mut nodes {
        node.line_after("ready").await;
    }
    let placement = PlacementClient::connect(members.into()).await?;
    let db = placement.txn_client();
    while db.region_by_key("a").await?.is_none_or(|found| found.region.peers.len() < 3) {
        tokio::time::sleep(ROUND).await;
    }
    let parts = (0..TABLE_REGIONS).map(|part| key("table", part * ROWS / TABLE_REGIONS));
    let bounds = ["b", "c", "catalog", "queue"].map(String::from).into_iter().chain(parts);
    db.split_region(bounds.collect::<Vec<_>>()).await?;
    for range in ["a", "b", "c"] {
        fill(&db, range, clients * KEYS).await?;
    }
    db.put("catalog", &VALUE[..]).await?;

    println!("{:<40} {:>10} {:>10} {:>7}  least to most", "a second", "load", "baseline", "ratio");
    for (name, load, baseline) in LOADS.into_iter().filter(|(name, ..)| is_wanted(name)) {
        compare(
            name,
            async || rate(&db, load, clients).await,
            async || rate(&db, baseline, clients).await,
        )
        .await?;
    }
    if is_wanted("queue") {
        let (used, fresh) =
            (use_queue(&db, "queue/used", ITEMS).await?, use_queue(&db, "queue/fresh", 1).await?);
        compare(
            "polls of a used queue, to a fresh one",
            async || poll(&db, &used).await,
            async || poll(&db, &fresh).await,
        )
        .await?;
    }
    if is_wanted("table") {
        fill(&db, "table", ROWS).await?;
        compare(
            "rows summed by a function, to a scan",
            async || sum(&db, true).await,
            async || sum(&db, false).await,
        )
        .await?;
        let began = Instant::now();
        db.run(async |txn| txn.delete_range(prefix("table/")).await).await?;
        println!("delete_range of {ROWS} rows: {:.1?}", began.elapsed());
        let began = Instant::now();
        assert_eq!(db.snapshot(db.timestamp().await?).count(prefix("table/")).await?, 0);
        println!("counting them afterwards: {:.1?}", began.elapsed());
    }
    for node in nodes {
        node.kill().await;
    }
    Ok(())
}

async fn serve(directory: &str, address: &str, members: &str) -> Outcome<()> {
    let builder = Node::builder().data_dir(directory).listen(address).join(members.split(','));
    let builder = builder.function("sum", |call| {
        let mut sum = 0u64;
        while let Some((_, value)) = call.next_row() {
            sum = sum.wrapping_add(amount(&value));
        }
        call.emit(sum.to_le_bytes());
        Ok(())
    });
    let node = builder.start().await?;
    println!("ready");
    Err(node.failed().await.into())
}

async fn fill(db: &TxnClient, range: &str, rows: usize) -> Result<(), ClientError> {
    let batch = |first: usize| {
        db.run(async move |txn| {
            for row in first..rows.min(first + BATCH) {
                txn.put(key(range, row), &VALUE[..]).await?;
            }
            Ok(())
        })
    };
    stream::iter((0..rows).step_by(BATCH)).map(batch).buffer_unordered(4).try_collect().await
}

/// Measures two rates in turn, and prints their row of the table.
async fn compare(
    name: &str,
    load: impl AsyncFn() -> Outcome<f64>,
    baseline: impl AsyncFn() -> Outcome<f64>,
) -> Outcome<()> {
    let mut columns = [[0.0; ROUNDS]; 3];
    for round in 0..ROUNDS {
        let (load, baseline) = (load().await?, baseline().await?);
        for (column, value) in columns.iter_mut().zip([load, baseline, load / baseline]) {
            column[round] = value;
        }
    }
    columns.iter_mut().for_each(|column| column.sort_by(f64::total_cmp));
    let [load, baseline, ratio] = columns.map(|column| column[ROUNDS / 2]);
    let [least, .., most] = columns[2];
    println!("{name:<40} {load:>10.0} {baseline:>10.0} {ratio:>7.2}  {least:.2} to {most:.2}");
    Ok(())
}

/// The transactions a second of all clients together, including the background work that they cause.
async fn rate(db: &TxnClient, load: Load, clients: usize) -> Outcome<f64> {
    let began = Instant::now();
    let options = match load {
        Load::Transfer(isolation) | Load::FiveReads(isolation) => {
            TxnOptions { isolation, ..TxnOptions::default() }
        }
        _ => TxnOptions::default(),
    };
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..clients {
        let db = db.clone();
        tasks.spawn(async move {
            let mut done = 0;
            while began.elapsed() < ROUND {
                db.run_with(options, async move |txn| transact(txn, load, client, done).await)
                    .await?;
                done += 1;
            }
            Ok::<_, ClientError>(done)
        });
    }
    let done = tasks.join_all().await.into_iter().sum::<Result<usize, _>>()?;
    db.flush().await;
    Ok(done as f64 / began.elapsed().as_secs_f64())
}

async fn transact(
    txn: &mut Transaction,
    load: Load,
    client: usize,
    step: usize,
) -> Result<(), ClientError> {
    let own = |range, offset| key(range, client * KEYS + (3 * step + offset) % KEYS);
    let (reads, writes) = match load {
        Load::Transfer(_) => (vec![own("a", 0), own("b", 0)], vec![own("a", 0), own("b", 0)]),
        Load::FiveReads(_) => (
            vec![own("a", 1), own("a", 2), own("b", 1), own("c", 1), own("c", 2)],
            vec![own("a", 0), own("b", 0)],
        ),
        Load::Update { reads_catalog } => {
            if reads_catalog {
                assert!(txn.get("catalog").await?.is_some());
            }
            (vec![own("a", 0)], vec![own("a", 0)])
        }
        Load::Add { is_shared, is_alone } => {
            txn.add(key("b/counter", if is_shared { 0 } else { client }), 1).await?;
            (Vec::new(), if is_alone { Vec::new() } else { vec![own("a", 0)] })
        }
    };
    assert_eq!(txn.batch_get(&reads).await?.len(), reads.len());
    for key in writes {
        txn.put(key, &VALUE[..]).await?;
    }
    Ok(())
}

/// The rows a second of a sum over the table.
async fn sum(db: &TxnClient, by_function: bool) -> Outcome<f64> {
    let (began, snapshot) = (Instant::now(), db.snapshot(db.timestamp().await?));
    let add = async |sum: u64, value: esker::Bytes| Ok(sum.wrapping_add(amount(&value)));
    let sum = if by_function {
        snapshot.call("sum", prefix("table/"), "").try_fold(0, add).await?
    } else {
        snapshot.range(prefix("table/")).map_ok(|(_, value)| value).try_fold(0, add).await?
    };
    assert_eq!(sum, amount(&VALUE).wrapping_mul(ROWS as u64));
    Ok(ROWS as f64 / began.elapsed().as_secs_f64())
}

/// Appends items to a queue, and deletes them one by one. Returns the range after its cursor.
async fn use_queue(db: &TxnClient, queue: &str, items: usize) -> Outcome<std::ops::Range<Vec<u8>>> {
    let mut unread = queue.as_bytes().to_vec()..[queue.as_bytes(), &[0xFF]].concat();
    for first in (0..items).step_by(BATCH) {
        db.run(async |txn| {
            for _ in first..items.min(first + BATCH) {
                txn.put_versionstamped(queue, &VALUE[..]).await?;
            }
            Ok::<_, ClientError>(())
        })
        .await?;
        let taken = db.run(async |txn| {
            let taken = txn.range(unread.clone()).to_vec().await?;
            for (key, _) in &taken {
                txn.delete(key).await?;
            }
            Ok::<_, ClientError>(taken)
        });
        let (last, _) = taken.await?.pop().ok_or("the queue is empty")?;
        unread.start = [&last[..], &[0]].concat();
    }
    Ok(unread)
}

/// The polls a second of an empty queue.
async fn poll(db: &TxnClient, unread: &std::ops::Range<Vec<u8>>) -> Outcome<f64> {
    let began = Instant::now();
    for _ in 0..POLLS {
        let items = db.run(async |txn| txn.range(unread.clone()).limit(10).to_vec().await).await?;
        assert!(items.is_empty());
    }
    Ok(POLLS as f64 / began.elapsed().as_secs_f64())
}
