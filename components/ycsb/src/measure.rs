//! Latencies and failures. Each thread records them in its own shard, which stays in the processor's
//! cache however many clients there are. The shards are added up at the end.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

/// Longer latencies are recorded as this value.
const MAX_LATENCY: Duration = Duration::from_secs(600);

/// Significant decimal digits of a recorded latency.
const PRECISION: u8 = 3;

/// Threads beyond this number share shards. Each histogram takes about 100 KiB.
const SHARDS: usize = 64;

/// A kind of request, as the report names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Read,
    Update,
    Insert,
    /// Many inserts in one request, counted and measured as one.
    InsertBatch,
    Scan,
    /// The whole request. Its read and its update are also counted under their kinds.
    ReadModifyWrite,
}

impl Kind {
    pub const ALL: [Kind; 6] = [
        Kind::Read,
        Kind::Update,
        Kind::Insert,
        Kind::InsertBatch,
        Kind::Scan,
        Kind::ReadModifyWrite,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Kind::Read => "read",
            Kind::Update => "update",
            Kind::Insert => "insert",
            Kind::InsertBatch => "insert-batch",
            Kind::Scan => "scan",
            Kind::ReadModifyWrite => "read-modify-write",
        }
    }
}

/// The measurements of one kind of request.
#[derive(Debug)]
pub struct Tally {
    /// Latencies of the requests that succeeded, in microseconds.
    pub latencies: Histogram<u64>,
    pub errors: u64,
}

impl Tally {
    fn new() -> Self {
        // The histogram grows on demand, because most of its range stays empty.
        let latencies = Histogram::new(PRECISION).expect("the histogram accepts this precision");
        Tally { latencies, errors: 0 }
    }

    fn record(&mut self, latency: Duration) {
        let micros = latency.min(MAX_LATENCY).as_micros() as u64;
        self.latencies.record(micros.max(1)).expect("the histogram grows");
    }
}

/// The measurements of one or more clients.
#[derive(Debug, Default)]
pub struct Measurements {
    /// Indexed by kind. Only kinds that were requested have a tally.
    tallies: [Option<Box<Tally>>; Kind::ALL.len()],
    /// The workload's operations, successful or not. A read-modify-write counts as one, and a batch
    /// of inserts counts once for each record.
    pub operations: u64,
    pub failed_operations: u64,
    first_error: Option<(Instant, String)>,
}

impl Measurements {
    /// Records the outcome and latency of a request, and returns its result.
    pub fn record<T, E: std::fmt::Display>(
        &mut self,
        kind: Kind,
        during: Range<Instant>,
        outcome: Result<T, E>,
    ) -> Result<T, E> {
        let tally = self.tallies[kind as usize].get_or_insert_with(|| Box::new(Tally::new()));
        match &outcome {
            Ok(_) => tally.record(during.end - during.start),
            Err(error) => {
                tally.errors += 1;
                if self.first_error.is_none() {
                    self.first_error = Some((during.end, error.to_string()));
                }
            }
        }
        outcome
    }

    pub fn tally(&self, kind: Kind) -> Option<&Tally> {
        self.tallies[kind as usize].as_deref()
    }

    pub fn first_error(&self) -> Option<&str> {
        self.first_error.as_ref().map(|(_, error)| error.as_str())
    }

    /// Adds the measurements of other clients.
    pub fn add(&mut self, other: Measurements) {
        assert!(other.failed_operations <= other.operations, "failures count as operations");
        self.operations += other.operations;
        self.failed_operations += other.failed_operations;
        self.first_error = match (self.first_error.take(), other.first_error) {
            (Some(ours), Some(theirs)) => Some(if ours.0 <= theirs.0 { ours } else { theirs }),
            (ours, theirs) => ours.or(theirs),
        };
        for (ours, theirs) in self.tallies.iter_mut().zip(other.tallies) {
            match (ours.as_mut(), theirs) {
                (Some(ours), Some(theirs)) => {
                    ours.latencies.add(&theirs.latencies).expect("the histogram grows");
                    ours.errors += theirs.errors;
                }
                (None, theirs) => *ours = theirs,
                (Some(_), None) => {}
            }
        }
    }
}

/// The measurements of one phase, sharded by thread.
pub(crate) struct Shards([Shard; SHARDS]);

/// Aligned so that no two shards share a cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<Measurements>);

impl Shards {
    pub fn new() -> Shards {
        Shards(std::array::from_fn(|_| Shard::default()))
    }

    pub fn of_thread(&self) -> MutexGuard<'_, Measurements> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static NUMBER: usize = THREADS.fetch_add(1, Ordering::Relaxed));
        self.0[NUMBER.with(|number| number % SHARDS)].0.lock()
    }

    pub fn take_sum(&self) -> Measurements {
        let mut all = Measurements::default();
        self.0.iter().for_each(|shard| all.add(std::mem::take(&mut shard.0.lock())));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last(micros: u64) -> Range<Instant> {
        let now = Instant::now();
        let start = now.checked_sub(Duration::from_micros(micros));
        start.expect("the machine has been up for longer than this test looks back")..now
    }

    #[test]
    fn clients_add_up() {
        let mut one = Measurements { operations: 2, ..Measurements::default() };
        let mut two =
            Measurements { operations: 3, failed_operations: 1, ..Measurements::default() };
        let _ = one.record::<_, String>(Kind::Read, last(1_000), Ok(()));
        let _ = two.record::<_, String>(Kind::Read, last(50_000), Ok(()));
        let _ = two.record::<_, String>(Kind::Scan, last(10), Ok(()));
        let _ = two.record::<(), _>(Kind::Read, last(10), Err("refused"));
        one.add(two);
        let reads = one.tally(Kind::Read).expect("both read");
        assert_eq!((reads.latencies.len(), reads.errors), (2, 1));
        assert!(reads.latencies.max() >= 50_000 && reads.latencies.min() < 50_000);
        assert_eq!(one.tally(Kind::Scan).map(|tally| tally.latencies.len()), Some(1));
        assert!(one.tally(Kind::Update).is_none());
        assert_eq!((one.operations, one.failed_operations), (5, 1));
    }

    #[test]
    fn threads_that_share_a_shard_are_all_counted() {
        let (shards, threads) = (Shards::new(), 3 * SHARDS + 1);
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope
                    .spawn(|| shards.of_thread().record::<_, String>(Kind::Read, last(10), Ok(())));
            }
        });
        let reads = shards.take_sum().tally(Kind::Read).map(|tally| tally.latencies.len());
        assert_eq!(reads, Some(threads as u64));
    }

    #[test]
    fn the_first_error_of_all_clients_is_kept() {
        let mut early = Measurements::default();
        let mut late = Measurements::default();
        let _ = early.record::<(), _>(Kind::Read, last(0), Err("first"));
        let _ = early.record::<(), _>(Kind::Read, last(0), Err("second"));
        let _ = late.record::<(), _>(Kind::Read, last(0), Err("third"));
        late.add(early);
        assert_eq!(late.first_error(), Some("first"));
    }

    #[test]
    fn a_latency_beyond_the_longest_is_kept_as_the_longest() {
        let mut tally = Tally::new();
        tally.record(Duration::MAX);
        assert!(tally.latencies.max() >= MAX_LATENCY.as_micros() as u64);
    }
}
