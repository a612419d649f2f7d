//! The SST partitioner, which begins the files of the last level at region boundaries.
//!
//! A region arrives at a store as files. They land at the last level, and need no compaction, if no
//! file there overlaps them. But a store often lacks the regions that lie between two of its own.
//! RocksDB fills each file to its target size, so one file would span that gap, and overlap a region
//! that arrives later. So a compaction into the last level begins a new file at each region's start.

use std::ffi::{c_char, c_int, c_void};
use std::mem::ManuallyDrop;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use librocksdb_sys::{
    rocksdb_options_set_sst_partitioner_factory, rocksdb_sst_partitioner_factory_destroy,
    rocksdb_sst_partitioner_factory_t,
};
use parking_lot::RwLock;
use rocksdb::{AsRawPtr, Options};

/// The levels of a column family.
pub(crate) const LEVELS: c_int = 7;

/// A smaller file does not end at a region boundary, because there may be very many small regions.
const MIN_FILE_BYTES: u64 = 1 << 20;

/// See [`KvEngine::partition_files_at`](crate::KvEngine::partition_files_at).
type Starts = dyn Fn(&[u8], &[u8]) -> Vec<Bytes> + Send + Sync;

/// The source of an engine's region boundaries, once a caller has provided one.
#[derive(Default)]
pub(crate) struct Regions {
    starts: RwLock<Option<Box<Starts>>>,
}

impl Regions {
    pub fn begin_at(&self, starts: Box<Starts>) {
        *self.starts.write() = Some(starts);
    }

    fn between(&self, after: &[u8], to: &[u8]) -> Vec<Bytes> {
        let starts = self.starts.read();
        starts.as_ref().map(|starts| starts(after, to)).unwrap_or_default()
    }

    /// Makes the compactions of a column family begin new files at these regions' start keys.
    pub fn partition(self: &Arc<Self>, family: &mut Options) {
        let regions = Arc::into_raw(self.clone()).cast();
        let calls = Calls { regions, begin, should_partition, end, forget };
        // Safety: the factory copies the calls. It holds a reference count of `regions`, which it
        // releases through `forget`. The options share the factory with whatever is opened with them.
        unsafe {
            let factory = esker_partitioner_new(&calls);
            rocksdb_options_set_sst_partitioner_factory(family.as_raw_ptr(), factory);
            rocksdb_sst_partitioner_factory_destroy(factory);
        }
    }
}

/// A compaction that is in flight. Its keys ascend.
struct Compaction {
    /// The deferred lookup of the region boundaries between the smallest and the largest key. RocksDB
    /// creates a partitioner while it holds the mutex that every reader needs. The source of the
    /// boundaries may read the engine under a lock of its own, so asking it then could deadlock. So the
    /// lookup waits for the first key, when RocksDB holds no lock.
    pending_lookup: Option<(Arc<Regions>, [Vec<u8>; 2])>,
    starts: Vec<Bytes>,
    /// The index of the first start key that the compaction has not passed.
    next: usize,
}

impl Compaction {
    fn new(
        regions: &Arc<Regions>,
        output_level: c_int,
        smallest: &[u8],
        largest: &[u8],
    ) -> Compaction {
        let pending_lookup = (output_level == LEVELS - 1)
            .then(|| (regions.clone(), [smallest.to_vec(), largest.to_vec()]));
        Compaction { pending_lookup, starts: Vec::new(), next: 0 }
    }

    /// Whether the current file, of `file_bytes`, should end between these adjacent keys.
    fn should_partition(&mut self, before: &[u8], next: &[u8], file_bytes: u64) -> bool {
        if let Some((regions, [smallest, largest])) = self.pending_lookup.take() {
            self.starts = regions.between(&smallest, &largest);
        }
        while self.starts.get(self.next).is_some_and(|start| start[..] <= *before) {
            self.next += 1;
        }
        file_bytes >= MIN_FILE_BYTES
            && self.starts.get(self.next).is_some_and(|start| start[..] <= *next)
    }
}

/// Mirrors `esker_partitioner_calls` in `partitioner.cc`.
#[repr(C)]
struct Calls {
    regions: *const c_void,
    begin: unsafe extern "C" fn(
        *const c_void,
        c_int,
        *const c_char,
        usize,
        *const c_char,
        usize,
    ) -> *mut c_void,
    should_partition:
        unsafe extern "C" fn(*mut c_void, *const c_char, usize, *const c_char, usize, u64) -> bool,
    end: unsafe extern "C" fn(*mut c_void),
    forget: unsafe extern "C" fn(*const c_void),
}

unsafe extern "C" {
    fn esker_partitioner_new(calls: *const Calls) -> *mut rocksdb_sst_partitioner_factory_t;
}

/// # Safety
/// `data` must point to `bytes` bytes that stay valid while the key is used.
unsafe fn key<'a>(data: *const c_char, bytes: usize) -> &'a [u8] {
    match bytes {
        0 => &[],
        // Safety: as above.
        _ => unsafe { slice::from_raw_parts(data.cast(), bytes) },
    }
}

/// # Safety
/// `regions` must be the pointer that a factory was created with, and both keys must be valid during
/// the call.
unsafe extern "C" fn begin(
    regions: *const c_void,
    output_level: c_int,
    smallest: *const c_char,
    smallest_bytes: usize,
    largest: *const c_char,
    largest_bytes: usize,
) -> *mut c_void {
    // Safety: as above. The factory keeps its count of `regions`.
    let (regions, smallest, largest) = unsafe {
        (
            ManuallyDrop::new(Arc::from_raw(regions.cast::<Regions>())),
            key(smallest, smallest_bytes),
            key(largest, largest_bytes),
        )
    };
    Box::into_raw(Box::new(Compaction::new(&regions, output_level, smallest, largest))).cast()
}

/// # Safety
/// `compaction` must come from `begin`, must not have ended, and must not be used elsewhere. Both keys
/// must be valid during the call.
unsafe extern "C" fn should_partition(
    compaction: *mut c_void,
    before: *const c_char,
    before_bytes: usize,
    next: *const c_char,
    next_bytes: usize,
    file_bytes: u64,
) -> bool {
    // Safety: as above.
    let (compaction, before, next) = unsafe {
        (&mut *compaction.cast::<Compaction>(), key(before, before_bytes), key(next, next_bytes))
    };
    crate::callback::or_default(|| compaction.should_partition(before, next, file_bytes))
}

/// # Safety
/// `compaction` comes from `begin`, and is not used any more.
unsafe extern "C" fn end(compaction: *mut c_void) {
    // Safety: as above.
    drop(unsafe { Box::from_raw(compaction.cast::<Compaction>()) });
}

/// # Safety
/// `regions` must be the pointer of a factory that has been destroyed.
unsafe extern "C" fn forget(regions: *const c_void) {
    // Safety: as above.
    drop(unsafe { Arc::from_raw(regions.cast::<Regions>()) });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_the_last_level_begins_with_each_region_unless_the_one_before_is_small() {
        let regions: Arc<Regions> = Arc::default();
        let mut last = Compaction::new(&regions, LEVELS - 1, b"a", b"e");
        // The boundaries are looked up when the first key arrives.
        regions.begin_at(Box::new(|after, to| {
            let starts = ["b", "d", "f"].map(Bytes::from);
            starts.into_iter().filter(|start| start[..] > *after && start[..] <= *to).collect()
        }));
        assert!(!last.should_partition(b"a", b"aa", MIN_FILE_BYTES));
        assert!(last.should_partition(b"aa", b"b", MIN_FILE_BYTES));
        assert!(!last.should_partition(b"b", b"c", MIN_FILE_BYTES), "it has begun there");
        assert!(!last.should_partition(b"c", b"e", MIN_FILE_BYTES - 1));
        let mut other = Compaction::new(&regions, LEVELS - 2, b"a", b"e");
        assert!(!other.should_partition(b"aa", b"b", MIN_FILE_BYTES));
    }
}
