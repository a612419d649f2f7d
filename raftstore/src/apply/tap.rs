//! The tap: a copy of what the apply workers write to watched keys, for the store's change feed.
//!
//! Write batches flow in after the engine has applied them. Their changes in watched ranges flow
//! out through one bounded queue, in log order for each key. The tap guarantees that
//!
//! - a batch costs two atomic increments and one load while nothing is watched;
//! - an apply worker never waits for the consumer: a full queue is emptied, and reports the loss;
//! - a change that is not yet visible when its range is [watched](Tap::watch) is either queued or
//!   reported as lost;
//! - data is replaced or removed outside a batch only after its range has been reported as lost.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use esker_engine::{BatchChange, Cf, EngineError, KvBatch};
use esker_model::KeyRange;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::fragment::Fragment;

/// The memory that a queued change takes in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 128;

/// How often [`Tap::settle`] polls a write that is in flight.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A change of stored keys, in [`Cf::Default`], [`Cf::Write`] or [`Cf::RangeTombstone`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tapped {
    Put {
        cf: Cf,
        key: Bytes,
        value: Bytes,
    },
    /// The deletion of a raw key. Versions are deleted only by garbage collection, which changes no
    /// value.
    Delete {
        key: Bytes,
        has_expired: bool,
    },
    DeleteRange {
        cf: Cf,
        range: KeyRange,
    },
    /// A fragment that has got a new range tombstone.
    Tombstone {
        range: KeyRange,
        payload: Bytes,
    },
    /// Changes to these keys were missed, in both column families.
    Lost(KeyRange),
}

impl Tapped {
    /// The change's approximate size in memory.
    pub fn bytes(&self) -> usize {
        CHANGE_OVERHEAD_BYTES
            + match self {
                Tapped::Put { key, value, .. } => key.len() + value.len(),
                Tapped::Delete { key, .. } => key.len(),
                Tapped::DeleteRange { range, .. } | Tapped::Lost(range) => bounds_bytes(range),
                Tapped::Tombstone { range, payload } => bounds_bytes(range) + payload.len(),
            }
    }
}

fn bounds_bytes(range: &KeyRange) -> usize {
    range.start().len() + range.end().map_or(0, Bytes::len)
}

/// Ranges in key order that neither overlap nor touch.
#[derive(Debug)]
struct Union(Vec<KeyRange>);

impl Union {
    fn of(mut ranges: Vec<KeyRange>) -> Union {
        ranges.sort_unstable_by(|a, b| a.start().cmp(b.start()));
        ranges.dedup_by(|next, kept| {
            let touches = kept.end().is_none_or(|end| next.start() <= end);
            if touches {
                *kept = kept.spanning(next);
            }
            touches
        });
        Union(ranges)
    }

    /// The first range that ends above `key`.
    fn first_above(&self, key: &[u8]) -> Option<&KeyRange> {
        self.0.get(self.0.partition_point(|range| !range.is_above(key)))
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.first_above(key).is_some_and(|range| range.contains(key))
    }

    fn overlaps(&self, other: &KeyRange) -> bool {
        self.first_above(other.start()).is_some_and(|range| range.overlaps(other))
    }
}

#[derive(Debug)]
struct Watched {
    raw: Union,
    versions: Union,
}

impl Watched {
    /// A copy of the change, if its keys are watched.
    fn copy(&self, cf: Cf, change: BatchChange<'_>, has_expired: bool) -> Option<Tapped> {
        let own = Bytes::copy_from_slice;
        let ranges = match cf {
            Cf::Default => &self.raw,
            Cf::Write => &self.versions,
            Cf::RangeTombstone if let BatchChange::Put { key, value } = change => {
                let fragment = Fragment::decode(key, value).ok().filter(|it| it.is_new)?;
                let range = Some(fragment.range()).filter(|range| self.versions.overlaps(range))?;
                return Some(Tapped::Tombstone { range, payload: own(fragment.payload) });
            }
            _ => return None,
        };
        match change {
            BatchChange::Put { key, value } => {
                ranges.contains(key).then(|| Tapped::Put { cf, key: own(key), value: own(value) })
            }
            BatchChange::Delete { key } => (cf == Cf::Default && ranges.contains(key))
                .then(|| Tapped::Delete { key: own(key), has_expired }),
            BatchChange::DeleteRange { start, end } => {
                let range = KeyRange::new(own(start), Some(own(end))).ok()?;
                ranges.overlaps(&range).then_some(Tapped::DeleteRange { cf, range })
            }
        }
    }
}

#[derive(Debug, Default)]
struct Queue {
    changes: VecDeque<Tapped>,
    bytes: usize,
}

/// The tap of one store. It has one consumer.
#[derive(Debug, Default)]
pub struct Tap {
    watched: ArcSwapOption<Watched>,
    queue: Mutex<Queue>,
    /// The maximum size of the queued changes.
    max_bytes: usize,
    queued: Notify,
    /// A counter for each apply worker. It is odd from just before a write until that write's
    /// changes are queued.
    writers: Mutex<Vec<Arc<AtomicU64>>>,
}

impl Tap {
    pub(crate) fn new(max_bytes: usize) -> Tap {
        Tap { max_bytes, ..Tap::default() }
    }

    /// Replaces the watched ranges of stored keys.
    pub fn watch(&self, raw: Vec<KeyRange>, versions: Vec<KeyRange>) {
        let is_any = !raw.is_empty() || !versions.is_empty();
        let watched = || Watched { raw: Union::of(raw), versions: Union::of(versions) };
        self.watched.store(is_any.then(watched).map(Arc::new));
    }

    /// The number of queued changes.
    pub fn queued(&self) -> usize {
        self.queue.lock().changes.len()
    }

    /// Takes the oldest changes, at most `limit`.
    pub fn take(&self, limit: usize) -> Vec<Tapped> {
        let mut queue = self.queue.lock();
        let count = limit.min(queue.changes.len());
        let taken: Vec<Tapped> = queue.changes.drain(..count).collect();
        queue.bytes -= taken.iter().map(Tapped::bytes).sum::<usize>();
        taken
    }

    /// Completes when a change is queued.
    pub async fn wait(&self) {
        while self.queued() == 0 {
            self.queued.notified().await;
        }
    }

    /// Completes when every change that is already visible in the engine has been queued. That can
    /// take as long as the engine stalls a write.
    pub async fn settle(&self) {
        let writers = self.writers.lock().clone();
        let counts: Vec<u64> = writers.iter().map(|writer| writer.load(SeqCst)).collect();
        for (writer, count) in writers.iter().zip(counts) {
            while count % 2 == 1 && writer.load(SeqCst) == count {
                tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
            }
        }
    }

    fn push(&self, changes: Vec<Tapped>) {
        let bytes: usize = changes.iter().map(Tapped::bytes).sum();
        let mut queue = self.queue.lock();
        let was_empty = queue.changes.is_empty();
        if queue.bytes + bytes > self.max_bytes {
            let lost = Tapped::Lost(KeyRange::all());
            let emptied = Queue { bytes: lost.bytes(), changes: [lost].into() };
            let dropped = std::mem::replace(&mut *queue, emptied);
            drop((queue, dropped));
            metrics::counter!("esker_feed_overflows_total").increment(1);
        } else {
            queue.bytes += bytes;
            queue.changes.extend(changes);
            drop(queue);
        }
        if was_empty {
            self.queued.notify_one();
        }
    }
}

/// One apply worker's end of the tap.
pub(crate) struct TapWriter {
    tap: Arc<Tap>,
    writes: Arc<AtomicU64>,
    /// Whether the first change of the next batch removes an expired value.
    begins_with_expiry: bool,
}

impl TapWriter {
    pub fn new(tap: Arc<Tap>) -> TapWriter {
        let writes = Arc::<AtomicU64>::default();
        tap.writers.lock().push(writes.clone());
        TapWriter { tap, writes, begins_with_expiry: false }
    }

    /// Announces that the first change of the batch, which is still empty, will remove an expired
    /// value.
    pub fn expect_expiry(&mut self) {
        self.begins_with_expiry = true;
    }

    /// Writes the batch by calling `write`, and queues its changes if it was written.
    pub fn write(
        &mut self,
        batch: &KvBatch,
        write: impl FnOnce(&KvBatch) -> Result<bool, EngineError>,
    ) -> Result<bool, EngineError> {
        self.writes.fetch_add(1, SeqCst);
        let written = write(batch);
        if matches!(written, Ok(true)) {
            let mut is_expiry = std::mem::take(&mut self.begins_with_expiry);
            // Read the watched ranges after the write, so that a watch that starts later finds the
            // batch in the engine.
            if let Some(watched) = &*self.tap.watched.load() {
                let copy = |(cf, change)| watched.copy(cf, change, std::mem::take(&mut is_expiry));
                let changes: Vec<Tapped> = batch.changes().filter_map(copy).collect();
                if !changes.is_empty() {
                    self.tap.push(changes);
                }
            }
        }
        self.writes.fetch_add(1, SeqCst);
        written
    }

    /// Reports a range as lost, because its data is about to be replaced or removed outside a
    /// batch.
    pub fn lose(&self, range: &KeyRange) {
        if self.tap.watched.load().is_some() {
            self.tap.push(vec![Tapped::Lost(range.clone())]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_QUEUED_BYTES: usize = 32 << 20;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start.into(), Some(end.into())).unwrap()
    }

    fn write(writer: &mut TapWriter, fill: impl FnOnce(&mut KvBatch)) {
        let mut batch = KvBatch::new();
        fill(&mut batch);
        assert!(writer.write(&batch, |_| Ok(true)).unwrap());
    }

    #[test]
    fn only_written_changes_of_watched_keys_are_queued() {
        let tap = Arc::new(Tap::new(MAX_QUEUED_BYTES));
        let mut writer = TapWriter::new(tap.clone());
        write(&mut writer, |batch| batch.put(Cf::Default, b"b", b"unwatched"));
        tap.watch(vec![range("m", "p"), range("b", "d"), range("a", "c")], Vec::new());
        let mut held_up = KvBatch::new();
        held_up.put(Cf::Default, b"b", b"unwritten");
        assert!(!writer.write(&held_up, |_| Ok(false)).unwrap());
        writer.expect_expiry();
        write(&mut writer, |batch| {
            for key in [b"a", b"c", b"d", b"p"] {
                batch.delete(Cf::Default, key);
            }
            batch.put(Cf::Write, b"b", b"a version");
            batch.delete_range(Cf::Default, b"d", Some(b"m"));
            batch.delete_range(Cf::Default, b"d", Some(b"n"));
        });
        let expected = [
            Tapped::Delete { key: "a".into(), has_expired: true },
            Tapped::Delete { key: "c".into(), has_expired: false },
            Tapped::DeleteRange { cf: Cf::Default, range: range("d", "n") },
        ];
        assert_eq!(tap.take(usize::MAX), expected);
    }

    #[test]
    fn a_full_queue_reports_the_loss_and_holds_up_no_write() {
        let tap = Arc::new(Tap::new(MAX_QUEUED_BYTES));
        let mut writer = TapWriter::new(tap.clone());
        tap.watch(vec![KeyRange::all()], Vec::new());
        let value = vec![0; MAX_QUEUED_BYTES / 4];
        for _ in 0..4 {
            write(&mut writer, |batch| batch.put(Cf::Default, b"k", &value));
        }
        assert_eq!(tap.take(usize::MAX), [Tapped::Lost(KeyRange::all())]);
    }
}
