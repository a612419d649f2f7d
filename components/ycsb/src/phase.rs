//! The two phases, with many clients at once. Each client is a task that makes one request after
//! another.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::database::{Database, DatabaseError};
use super::measure::{Kind, Measurements, Shards};
use super::record::{self, RecordShape};
use super::report::{CutShort, Phase, PhaseReport};
use super::stop::Stop;
use super::workload::{InsertSequence, Transaction, Transactions, Workload, stream};

/// The number of the first client of the warm-up. It keeps the randomness of the warm-up apart from
/// that of the measured clients, so that a run makes the same requests with and without a warm-up.
const WARMUP_CLIENTS: u64 = 1 << 32;

/// A phase ends if no request succeeds for this long, because the database is presumably gone. It
/// is longer than an election, and longer than the deadline of one request of Esker's client.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

/// How long a client waits after a failed request, so that it does not flood a database that
/// refuses everything.
const FAILURE_BACKOFF: Duration = Duration::from_millis(5);

/// How often the phase checks whether a request has succeeded.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// When the run phase ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    Operations(u64),
    Time(Duration),
}

/// What to run.
#[derive(Debug, Clone)]
pub struct Options {
    pub workload: Workload,
    pub records: u64,
    pub length: Length,
    /// How many clients make requests at once.
    pub threads: usize,
    pub shape: RecordShape,
    pub seed: u64,
    /// How long to run the workload before measuring.
    pub warmup: Option<Duration>,
    /// Records in one request of the load phase.
    pub batch: usize,
    /// A phase ends early if no request succeeds for this long.
    pub give_up_after: Duration,
}

/// The number of finished operations, for a task that displays progress.
#[derive(Debug, Default)]
pub struct Progress {
    failed: AtomicU64,
    succeeded: AtomicU64,
}

impl Progress {
    pub fn ended(&self) -> u64 {
        self.succeeded.load(Ordering::Relaxed) + self.failed.load(Ordering::Relaxed)
    }

    fn add(&self, operations: u64, successful: bool) {
        let counter = if successful { &self.succeeded } else { &self.failed };
        counter.fetch_add(operations, Ordering::Relaxed);
    }
}

/// Inserts all records.
pub async fn load<D: Database>(
    database: &Arc<D>,
    options: &Options,
    progress: &Arc<Progress>,
) -> PhaseReport {
    let start = Instant::now();
    let (mut clients, shards) = (JoinSet::new(), Arc::new(Shards::new()));
    let stop = Arc::new(Stop::default());
    for client in 0..options.threads {
        let mut loader = Client::new(database, options, progress, &shards);
        let stop = Arc::clone(&stop);
        let numbers = share(options.records, options.threads, client);
        let batch = options.batch as u64;
        let mut random = stream(options.seed, client as u64);
        clients.spawn(async move {
            stop.register().await;
            let mut next = numbers.start;
            while next < numbers.end && !stop.is_requested() {
                let end = numbers.end.min(next + batch);
                let records = (next..end)
                    .map(|number| (record::key(number), loader.shape.fill(&mut random)))
                    .collect();
                let outcome = stop.or(pin!(loader.insert(records))).await;
                loader.end(end - next, outcome.is_ok());
                back_off_after(&outcome, &stop).await;
                next = end;
            }
        });
    }
    let cut_short = join(clients, progress, options, &stop).await;
    report(Phase::Load, options, start, &shards.take_sum(), cut_short)
}

/// Makes the workload's requests on the records that [`load`] inserted.
pub async fn run<D: Database>(
    database: &Arc<D>,
    options: &Options,
    progress: &Arc<Progress>,
) -> PhaseReport {
    let expected = match options.length {
        Length::Operations(operations) => operations,
        // The number of operations is unknown. Guessing one for each record keeps the popularity of
        // records stable even when many are inserted.
        Length::Time(_) => options.records,
    };
    let inserts = Arc::new(InsertSequence::new(options.records));
    let transactions = Transactions::new(options.workload, inserts, expected, options.seed);
    if let Some(warmup) = options.warmup {
        let unseen = Arc::new(Progress::default());
        let length = Length::Time(warmup);
        let start = Instant::now();
        let (measured, cut_short) =
            clients(database, options, &unseen, &transactions, length, WARMUP_CLIENTS).await;
        if cut_short.is_some() {
            return report(Phase::Run, options, start, &measured, cut_short);
        }
    }
    let start = Instant::now();
    let (measured, cut_short) =
        clients(database, options, progress, &transactions, options.length, 0).await;
    report(Phase::Run, options, start, &measured, cut_short)
}

/// Runs all clients to completion. Their random streams are numbered from `first`.
async fn clients<D: Database>(
    database: &Arc<D>,
    options: &Options,
    progress: &Arc<Progress>,
    transactions: &Transactions,
    length: Length,
    first: u64,
) -> (Measurements, Option<CutShort>) {
    let start = Instant::now();
    let (mut clients, shards) = (JoinSet::new(), Arc::new(Shards::new()));
    let stop = Arc::new(Stop::default());
    for number in 0..options.threads {
        let mut client = Client::new(database, options, progress, &shards);
        let stop = Arc::clone(&stop);
        let mut transactions = transactions.for_client(options.seed, first + number as u64);
        let (operations, deadline) = match length {
            Length::Operations(all) => {
                let share = share(all, options.threads, number);
                (share.end - share.start, None)
            }
            Length::Time(time) => (u64::MAX, Some(start + time)),
        };
        clients.spawn(async move {
            stop.register().await;
            for _ in 0..operations {
                if deadline.is_some_and(|deadline| Instant::now() >= deadline)
                    || stop.is_requested()
                {
                    break;
                }
                // Pin the future in place: it is large, and would otherwise be moved for every
                // operation.
                let outcome = stop.or(pin!(client.transact(&mut transactions))).await;
                client.end(1, outcome.is_ok());
                back_off_after(&outcome, &stop).await;
            }
        });
    }
    let cut_short = join(clients, progress, options, &stop).await;
    (shards.take_sum(), cut_short)
}

/// Waits for all clients, and stops them when none has succeeded for too long.
async fn join(
    mut clients: JoinSet<()>,
    progress: &Progress,
    options: &Options,
    stop: &Stop,
) -> Option<CutShort> {
    let mut watchdog = tokio::time::interval(POLL_INTERVAL);
    let mut last = (progress.succeeded.load(Ordering::Relaxed), Instant::now());
    loop {
        tokio::select! {
            client = clients.join_next() => match client {
                Some(Ok(())) => {}
                Some(Err(panic)) => std::panic::resume_unwind(panic.into_panic()),
                None => break,
            },
            _ = watchdog.tick() => {
                let succeeded = progress.succeeded.load(Ordering::Relaxed);
                if succeeded != last.0 {
                    last = (succeeded, Instant::now());
                } else if last.1.elapsed() >= options.give_up_after {
                    stop.request(CutShort::Silent { seconds: options.give_up_after.as_secs() });
                }
            }
        }
    }
    stop.reason()
}

fn report(
    phase: Phase,
    options: &Options,
    start: Instant,
    measured: &Measurements,
    cut_short: Option<CutShort>,
) -> PhaseReport {
    let elapsed = start.elapsed();
    let (records, threads) = (options.records, options.threads);
    PhaseReport::new(phase, options.workload, records, threads, elapsed, measured, cut_short)
}

/// The part of `0..all` that client number `number` of `clients` gets. The first clients take the
/// remainder.
fn share(all: u64, clients: usize, number: usize) -> Range<u64> {
    let (clients, number) = (clients as u64, number as u64);
    let (each, remainder) = (all / clients, all % clients);
    let start = number * each + number.min(remainder);
    start..start + each + u64::from(number < remainder)
}

/// Pauses briefly after a failed request.
async fn back_off_after(outcome: &Result<(), DatabaseError>, stop: &Stop) {
    if outcome.is_err() && !stop.is_requested() {
        tokio::time::sleep(FAILURE_BACKOFF).await;
    }
}

/// One client, which has one request in flight at a time.
struct Client<D> {
    database: Arc<D>,
    shape: RecordShape,
    shards: Arc<Shards>,
    progress: Arc<Progress>,
}

impl<D: Database> Client<D> {
    fn new(
        database: &Arc<D>,
        options: &Options,
        progress: &Arc<Progress>,
        shards: &Arc<Shards>,
    ) -> Self {
        Client {
            database: Arc::clone(database),
            shape: options.shape,
            shards: Arc::clone(shards),
            progress: Arc::clone(progress),
        }
    }

    /// Records the outcome of a request that was sent at `start`, and returns it.
    fn record<T>(
        &self,
        kind: Kind,
        start: Instant,
        outcome: Result<T, DatabaseError>,
    ) -> Result<T, DatabaseError> {
        // Read the clock first, so that waiting for the lock does not count as latency.
        let during = start..Instant::now();
        self.shards.of_thread().record(kind, during, outcome)
    }

    /// Counts finished operations.
    fn end(&mut self, operations: u64, successful: bool) {
        let mut measured = self.shards.of_thread();
        measured.operations += operations;
        if !successful {
            measured.failed_operations += operations;
        }
        self.progress.add(operations, successful);
    }

    async fn transact(&mut self, transactions: &mut Transactions) -> Result<(), DatabaseError> {
        match transactions.next() {
            Transaction::Read { record } => {
                self.read(record).await?;
            }
            Transaction::Update { record } => {
                let value = self.shape.fill(transactions.random());
                self.update(record, value).await?;
            }
            Transaction::Insert => self.insert_next(transactions).await?,
            Transaction::Scan { record, length } => self.scan(record, length).await?,
            Transaction::ReadModifyWrite { record } => {
                let start = Instant::now();
                let outcome = self.read_modify_write(record, transactions).await;
                self.record(Kind::ReadModifyWrite, start, outcome)?;
            }
        }
        Ok(())
    }

    async fn read(&mut self, record: u64) -> Result<Bytes, DatabaseError> {
        let key = record::key(record);
        let start = Instant::now();
        let outcome = match self.database.read(key.clone()).await {
            Ok(Some(value)) => self.shape.check(&key, &value).map(|()| value),
            Ok(None) => Err(DatabaseError::NotFound { key }),
            Err(error) => Err(error),
        };
        self.record(Kind::Read, start, outcome)
    }

    async fn update(&mut self, record: u64, value: Bytes) -> Result<(), DatabaseError> {
        let start = Instant::now();
        let outcome = self.database.write(record::key(record), value).await;
        self.record(Kind::Update, start, outcome)
    }

    async fn read_modify_write(
        &mut self,
        record: u64,
        transactions: &mut Transactions,
    ) -> Result<(), DatabaseError> {
        let before = self.read(record).await?;
        let after = self.shape.replace_field(&before, transactions.random());
        self.update(record, after).await
    }

    async fn insert_next(&mut self, transactions: &mut Transactions) -> Result<(), DatabaseError> {
        let Some(number) = transactions.inserts().begin() else {
            // Yield, so that the clients whose inserts this one waits for can run.
            tokio::task::yield_now().await;
            return self.record(Kind::Insert, Instant::now(), Err(DatabaseError::InsertsAhead));
        };
        let value = self.shape.fill(transactions.random());
        let outcome = self.insert(vec![(record::key(number), value)]).await;
        transactions.inserts().acknowledge(number);
        outcome
    }

    async fn insert(&mut self, mut records: Vec<(Bytes, Bytes)>) -> Result<(), DatabaseError> {
        let start = Instant::now();
        if records.len() > 1 {
            // Box this rare future. Otherwise it would enlarge the future of every operation.
            let outcome = Box::pin(self.database.write_batch(records)).await;
            return self.record(Kind::InsertBatch, start, outcome);
        }
        let Some((key, value)) = records.pop() else {
            return Ok(());
        };
        let outcome = self.database.write(key, value).await;
        self.record(Kind::Insert, start, outcome)
    }

    async fn scan(&mut self, record: u64, length: u64) -> Result<(), DatabaseError> {
        let key = record::key(record);
        let start = Instant::now();
        let outcome = match Box::pin(self.database.scan(key.clone(), length as u32)).await {
            Ok(found) => self.check_scan(&key, &found, length),
            Err(error) => Err(error),
        };
        self.record(Kind::Scan, start, outcome)
    }

    /// Checks that a scan starts at an existing record, and that every record has all its fields. A
    /// scan has no end key, so it may also return keys that are not records.
    fn check_scan(
        &self,
        start: &Bytes,
        found: &[(Bytes, Bytes)],
        length: u64,
    ) -> Result<(), DatabaseError> {
        if found.first().is_none_or(|(key, _)| key != start) {
            return Err(DatabaseError::NotFound { key: start.clone() });
        }
        if found.len() as u64 > length {
            return Err(DatabaseError::ScanLimit {
                key: start.clone(),
                limit: length,
                found: found.len(),
            });
        }
        let mut records = found.iter().filter(|(key, _)| record::is_key(key));
        records.try_for_each(|(key, value)| self.shape.check(key, value))
    }
}

#[cfg(test)]
mod tests;
