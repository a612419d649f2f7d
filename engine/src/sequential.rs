//! The detection of sequential loads, such as imports and restores, whose files are written only once.
//!
//! Such a load flushes files that overlap nothing, so RocksDB moves them down the levels without
//! rewriting them. But it does rewrite a file when the target level uses another compression, as the
//! last level does. So during a load, all levels use the last level's compression.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::family::Cf;
use crate::kv::KvEngine;
use crate::operations::{BatchChange, Operations};

/// A smaller batch is not considered part of a load, so its keys are not compared.
const MIN_BATCH_BYTES: usize = 256 << 10;

/// The bytes that are written between two decisions.
const WINDOW_BYTES: u64 = 32 << 20;

/// Watches the batches of one engine.
#[derive(Default)]
pub(crate) struct Detector {
    /// The bytes written in this window.
    bytes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The largest key of the last large batch.
    last_key: Vec<u8>,
    /// The bytes in this window of batches whose keys followed those of the previous batch.
    ascending_bytes: u64,
    is_loading: bool,
}

impl Detector {
    pub fn observe(&self, batch: &Operations) {
        self.bytes.fetch_add(batch.bytes() as u64, Ordering::Relaxed);
        if batch.bytes() < MIN_BATCH_BYTES {
            return;
        }
        let mut keys = batch.changes().filter_map(|change| match change {
            (cf, BatchChange::Put { key, .. }) if cf != Cf::Meta => Some(key),
            _ => None,
        });
        let Some(first) = keys.next() else { return };
        let (low, high) =
            keys.fold((first, first), |(low, high), key| (low.min(key), high.max(key)));
        let mut state = self.state.lock();
        if *low > *state.last_key {
            state.ascending_bytes += batch.bytes() as u64;
        }
        high.clone_into(&mut state.last_key);
    }

    /// Ends a window that is full. Returns `true` if a load has begun in it, and `false` if one has ended.
    fn take_change(&self) -> Option<bool> {
        if self.bytes.load(Ordering::Relaxed) < WINDOW_BYTES {
            return None;
        }
        let (bytes, mut state) = (self.bytes.swap(0, Ordering::Relaxed), self.state.lock());
        // A follower may apply the end of one region after the beginning of the next.
        let is_loading = std::mem::take(&mut state.ascending_bytes) >= bytes / 4 * 3;
        (std::mem::replace(&mut state.is_loading, is_loading) != is_loading).then_some(is_loading)
    }
}

impl KvEngine {
    /// Compresses all levels like the last one while the writes are a sequential load, whose files then need no
    /// compaction. Call it about once a second. It may wait for the disk.
    pub fn adapt_compression(&self) {
        let shared = self.shared();
        let Some(is_loading) = shared.sequential.take_change() else { return };
        let compression = [("compression", if is_loading { "kZSTD" } else { "kLZ4Compression" })];
        for family in Cf::DATA.into_iter().filter_map(|cf| shared.family(cf)) {
            // Either compression is correct, and a disk that fails shows in the next flush.
            let _ = shared.db.set_options_cf(family, &compression);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a window of batches, each of the two keys that `keys` has for its number.
    fn window(detector: &Detector, keys: impl Fn(u64) -> [u64; 2]) -> Option<bool> {
        for number in 0..WINDOW_BYTES / MIN_BATCH_BYTES as u64 {
            assert_eq!(detector.take_change(), None);
            let mut batch = Operations::default();
            for key in keys(number) {
                batch.put(Cf::Default, &key.to_be_bytes(), &vec![0; MIN_BATCH_BYTES / 2]);
            }
            batch.put(Cf::Meta, b"applied", b"");
            detector.observe(&batch);
        }
        detector.take_change()
    }

    #[test]
    fn a_load_is_a_run_of_batches_that_each_begin_behind_the_one_before() {
        let detector = Detector::default();
        assert_eq!(window(&detector, |at| [at, 1_000 + at]), None, "sorted, but overlapping");
        assert_eq!(window(&detector, |at| [2 * at + 1, 2 * at]), Some(true));
        assert_eq!(window(&detector, |at| [at % 32; 2]), None, "a few are out of order");
        assert_eq!(window(&detector, |at| [at % 2 * 1_000 + at; 2]), Some(false), "two streams");
    }
}
