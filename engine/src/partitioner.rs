//! The SST partitioner, which begins the files of the last level at region boundaries.
//!
//! A region comes to a store as files. They land at the last level, where they stay, if no file there
//! reaches over their keys. But between two regions of a store there are often others, which it does not
//! have yet. RocksDB fills files up to their size, and would put the end of one region and the beginning of
//! the next into one file. So a compaction into the last level begins a file with each region.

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

/// A file that has less does not end at a region's beginning. There may be very many small regions.
const MIN_FILE_BYTES: u64 = 1 << 20;

/// See [`KvEngine::partition_files_at`](crate::KvEngine::partition_files_at).
type Starts = dyn Fn(&[u8], &[u8]) -> Vec<Bytes> + Send + Sync;

/// Where the regions begin whose data is in an engine, as far as somebody says so.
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

    /// Has the compactions of a column family begin files with these regions.
    pub fn partition(self: &Arc<Self>, family: &mut Options) {
        let regions = Arc::into_raw(self.clone()).cast();
        let calls = Calls { regions, begin, should_partition, end, forget };
        // Safety: the factory copies the calls. It has a count of `regions`, which it gives back by
        // `forget`. The options share the factory with whatever is opened with them.
        unsafe {
            let factory = esker_partitioner_new(&calls);
            rocksdb_options_set_sst_partitioner_factory(family.as_raw_ptr(), factory);
            rocksdb_sst_partitioner_factory_destroy(factory);
        }
    }
}

/// A compaction that is in flight. Its keys ascend.
struct Compaction {
    /// Who is yet to be asked where regions begin, between the smallest and the largest key. RocksDB makes a
    /// partitioner while it holds the lock that every reader needs. Whoever knows the regions may read
    /// under a lock of its own, and the two threads would wait for each other for ever. So the question waits
    /// for the first key, when RocksDB holds no lock.
    pending_lookup: Option<(Arc<Regions>, [Vec<u8>; 2])>,
    starts: Vec<Bytes>,
    /// The first of them that is not passed.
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

    /// Whether a file of so many bytes ends between these neighbouring keys.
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

/// As `partitioner.cc` has it.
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
/// So many bytes are there, and stay for as long as the key is used.
unsafe fn key<'a>(data: *const c_char, bytes: usize) -> &'a [u8] {
    match bytes {
        0 => &[],
        // Safety: as above.
        _ => unsafe { slice::from_raw_parts(data.cast(), bytes) },
    }
}

/// # Safety
/// `regions` is what a factory was made with, and both keys are there for the call.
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
/// `compaction` comes from `begin` and has not ended, nobody else uses it, and both keys are there for the
/// call.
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
/// `regions` is what a factory was made with that is not there any more.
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
        // It is asked for them when the first key comes.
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
