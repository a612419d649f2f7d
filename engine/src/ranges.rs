//! Size estimates and split keys of a range. Estimates read indexes; split keys come from a full
//! scan.

use std::ffi::c_char;
use std::ptr;

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, DB};

use crate::error::{EngineError, take_message};
use crate::family::Cf;
use crate::kv::KvEngine;
use crate::location::Location;
use crate::operations::KEYS_END;

/// The most chunks per family that split keys are chosen from. So the parts differ by at most about
/// `2 / MAX_CHUNKS` of the whole.
const MAX_CHUNKS: usize = 4096;

/// The approximate size of `[start, end)` in one family, memtables included.
pub(crate) fn approximate_size(
    db: &DB,
    family: &impl AsColumnFamilyRef,
    at: &Location,
    start: &[u8],
    end: &[u8],
) -> Result<u64, EngineError> {
    let flags = ffi::rocksdb_size_approximation_flags_include_memtable
        | ffi::rocksdb_size_approximation_flags_include_files;
    let mut size = 0;
    let mut message: *mut c_char = ptr::null_mut();
    // Safety: the database and its family are open, and each array has exactly one element, as the call
    // states. The binding's own call leaves out the memtables, so it is not used.
    unsafe {
        ffi::rocksdb_approximate_sizes_cf_with_flags(
            db.as_raw_ptr(),
            family.inner(),
            1,
            &start.as_ptr().cast::<c_char>(),
            &start.len(),
            &end.as_ptr().cast::<c_char>(),
            &end.len(),
            flags as u8,
            &raw mut size,
            &raw mut message,
        );
    }
    // Safety: the message comes from RocksDB and is not used again.
    match unsafe { take_message(message) } {
        None => Ok(size),
        Some(reason) => Err(at.storage("a size estimate", reason)),
    }
}

impl KvEngine {
    /// The approximate size of the user data in the range, memtables included. Data on disk counts with
    /// its compressed size. The call is cheap: it reads indexes, not data.
    pub fn approximate_size(&self, start: &[u8], end: Option<&[u8]>) -> Result<u64, EngineError> {
        let end = end.unwrap_or(&KEYS_END);
        if start >= end {
            return Ok(0);
        }
        let mut total = 0;
        for cf in Cf::DATA {
            total += self.approximate_family_size(cf, start, end)?;
        }
        Ok(total)
    }

    pub(crate) fn approximate_family_size(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
    ) -> Result<u64, EngineError> {
        let shared = self.shared();
        let Some(family) = shared.family(cf) else { return Ok(0) };
        approximate_size(&shared.db, family, &shared.at, start, end)
    }

    /// Measures how the user data in the range is spread over its keys. Reads the whole range,
    /// bypassing the block cache. Calls `should_continue` periodically, and returns `None` if that
    /// returns `false`.
    pub fn size_distribution(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<SizeDistribution>, EngineError> {
        /// The pairs that are read between two calls of `should_continue`.
        const CANCELLATION_CHECK_PAIRS: u64 = 4_096;
        let mut pairs: u64 = 0;
        let snapshot = self.snapshot();
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        for cf in Cf::DATA {
            let mut sampler = Sampler::default();
            let mut iter = snapshot.iter_uncached(cf, start, end);
            iter.seek_to_first();
            while iter.valid()? {
                pairs += 1;
                if pairs.is_multiple_of(CANCELLATION_CHECK_PAIRS) && !should_continue() {
                    return Ok(None);
                }
                sampler.add(iter.key(), (iter.key().len() + iter.value().len()) as u64);
                iter.next();
            }
            bytes += sampler.total;
            chunks.append(&mut sampler.chunks);
        }
        chunks.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(Some(SizeDistribution { start: start.to_vec(), chunks, bytes }))
    }
}

/// How the data of a range is spread over its keys, to find out where to split it.
///
/// Split keys are as stored. Where stored keys have a suffix that must not be part of a split key,
/// the caller removes the suffix.
pub struct SizeDistribution {
    start: Vec<u8>,
    /// In the order of their keys.
    chunks: Vec<Chunk>,
    bytes: u64,
}

impl SizeDistribution {
    /// The bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Up to `parts - 1` keys, ascending and strictly inside the range, that split the data into
    /// about equal parts. The result is shorter where single pairs are too large to be split.
    pub fn split_keys_by_count(&self, parts: u32) -> Vec<Vec<u8>> {
        let (total, parts) = (u128::from(self.bytes), u128::from(parts.max(1)));
        self.split_keys(parts - 1, |part| (part * total).div_ceil(parts))
    }

    /// Keys that split the data into parts of about `bytes` each. The last part has between half and
    /// one and a half times that size.
    pub fn split_keys_by_size(&self, bytes: u64) -> Vec<Vec<u8>> {
        let (total, bytes) = (u128::from(self.bytes), u128::from(bytes.max(1)));
        let count = (2 * total).saturating_sub(bytes) / (2 * bytes);
        self.split_keys(count, |part| part * bytes)
    }

    /// Returns up to `count` split keys. `end_of` gives the byte offset at which each part ends,
    /// counting parts from 1.
    fn split_keys(&self, count: u128, end_of: impl Fn(u128) -> u128) -> Vec<Vec<u8>> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        let mut before: u128 = 0;
        // The part that is being filled.
        let mut part = 1;
        for chunk in &self.chunks {
            if part <= count && before > 0 && before >= end_of(part) {
                let above_last = keys.last().is_none_or(|last| *last < chunk.key);
                if above_last && chunk.key > self.start {
                    keys.push(chunk.key.clone());
                }
                while part <= count && before >= end_of(part) {
                    part += 1;
                }
            }
            before += u128::from(chunk.bytes);
        }
        debug_assert!(keys.is_sorted_by(|a, b| a < b), "split keys ascend strictly");
        keys
    }
}

/// A run of neighbouring pairs.
struct Chunk {
    key: Vec<u8>,
    bytes: u64,
}

/// Groups a stream of pairs into chunks of about equal size without knowing the stream's length.
/// When there are too many chunks, neighbours are joined.
#[derive(Default)]
struct Sampler {
    chunks: Vec<Chunk>,
    total: u64,
    /// A chunk of this size takes no more pairs.
    full: u64,
}

impl Sampler {
    fn add(&mut self, key: &[u8], bytes: u64) {
        self.total += bytes;
        if let Some(last) = self.chunks.last_mut()
            && last.bytes < self.full
        {
            last.bytes += bytes;
            return;
        }
        if self.chunks.len() == MAX_CHUNKS {
            self.join_neighbours();
        }
        self.chunks.push(Chunk { key: key.to_vec(), bytes });
        debug_assert!(self.chunks.len() <= MAX_CHUNKS);
    }

    fn join_neighbours(&mut self) {
        let mut joined: Vec<Chunk> = Vec::with_capacity(MAX_CHUNKS);
        for (position, chunk) in self.chunks.drain(..).enumerate() {
            match joined.last_mut() {
                Some(last) if position % 2 == 1 => last.bytes += chunk.bytes,
                _ => joined.push(chunk),
            }
        }
        self.chunks = joined;
        self.full = self.total / (MAX_CHUNKS as u64 / 2);
    }
}
