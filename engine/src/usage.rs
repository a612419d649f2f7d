//! Space usage of a range: its number of keys, and the bytes that hold no live pair.
//!
//! RocksDB schedules compactions by the sizes of its levels and by the share of deletions in a file.
//! Neither notices a few deletions of large values, a deleted range, or small values that replace large
//! ones. A comparison of the live pairs with the files that hold them notices all three.

use rocksdb::{AsRawPtr, properties};

use crate::error::EngineError;
use crate::family::{Cf, VERSION_BYTES};
use crate::kv::KvEngine;
use crate::operations::KEYS_END;

/// The most bytes that an SST file needs for a live pair besides its key and value: sequence number,
/// lengths and filter.
const PAIR_OVERHEAD_BYTES: u64 = 16;
/// The bytes that are read between two calls of `should_continue`.
const CANCELLATION_CHECK_BYTES: u64 = 1 << 20;

/// The space and the keys that a range takes in one column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FamilyUsage {
    pub cf: Cf,
    /// Users' keys. All versions of a transactional key count once, in [`Cf::Write`].
    pub keys: u64,
    /// The size that the live pairs would have in uncompressed files.
    pub live_bytes: u64,
    /// The approximate size of the range in files, including deleted and overwritten pairs.
    pub file_bytes: u64,
    /// A very rough size of the range in memtables.
    pub memtable_bytes: u64,
}

impl FamilyUsage {
    /// A lower bound of the bytes that a compaction of the range would free.
    pub fn dead_bytes(&self) -> u64 {
        self.file_bytes.saturating_sub(self.live_bytes)
    }
}

impl KvEngine {
    /// Measures a range of one family by reading all of it, bypassing the block cache. Calls
    /// `should_continue` periodically, and returns `None` if that returns `false`.
    pub fn usage(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<FamilyUsage>, EngineError> {
        // Read the sizes first, so that data written during the scan does not count as dead.
        let shared = self.shared();
        let Some(family) = shared.family(cf) else {
            let empty =
                FamilyUsage { cf, keys: 0, live_bytes: 0, file_bytes: 0, memtable_bytes: 0 };
            return Ok(Some(empty));
        };
        let range = rocksdb::Range::new(start, end.unwrap_or(&KEYS_END));
        let file_bytes = shared.db.get_approximate_sizes_cf(family, &[range])[0];
        let all_bytes = self.approximate_family_size(cf, start, end.unwrap_or(&KEYS_END))?;
        let memtable_bytes = all_bytes.saturating_sub(file_bytes);
        let mut usage = FamilyUsage { cf, keys: 0, live_bytes: 0, file_bytes, memtable_bytes };

        let mut iter = self.snapshot().iter_uncached(cf, start, end);
        let (mut versioned_key, mut next_check) = (Vec::new(), CANCELLATION_CHECK_BYTES);
        iter.seek_to_first();
        while iter.valid()? {
            let key = iter.key();
            usage.live_bytes += (key.len() + iter.value().len()) as u64 + PAIR_OVERHEAD_BYTES;
            match cf {
                Cf::Default | Cf::RawLock | Cf::RawWrite => usage.keys += 1,
                Cf::Write => {
                    let key = &key[..key.len().saturating_sub(VERSION_BYTES)];
                    if key != versioned_key {
                        usage.keys += 1;
                        key.clone_into(&mut versioned_key);
                    }
                }
                Cf::Lock | Cf::Value | Cf::RangeLock | Cf::RangeTombstone | Cf::Meta => {}
            }
            if usage.live_bytes >= next_check {
                if !should_continue() {
                    return Ok(None);
                }
                next_check = usage.live_bytes + CANCELLATION_CHECK_BYTES;
            }
            iter.next();
        }
        Ok(Some(usage))
    }

    /// Estimates the number of keys in data of this [size](Self::approximate_size), from the whole
    /// engine's average. Reads no data.
    pub fn approximate_keys(&self, bytes: u64) -> Result<u64, EngineError> {
        if bytes == 0 {
            return Ok(0);
        }
        let shared = self.shared();
        let mut keys = 0;
        for family in Cf::RAW.into_iter().chain([Cf::Write]).filter_map(|cf| shared.family(cf)) {
            let found = shared.db.property_int_value_cf(family, properties::ESTIMATE_NUM_KEYS);
            keys += found.map_err(shared.at.error("a key estimate"))?.unwrap_or(0);
        }
        let total = self.approximate_size(b"", None)?.max(bytes);
        Ok((u128::from(keys) * u128::from(bytes) / u128::from(total)) as u64)
    }

    /// Makes the current and all later calls of [`compact`](Self::compact) return soon. A store calls
    /// it when it stops.
    pub fn cancel_compactions(&self) {
        // Safety: the database is open for as long as this handle exists.
        unsafe {
            librocksdb_sys::rocksdb_disable_manual_compaction(self.shared().db.as_raw_ptr());
        }
    }
}
