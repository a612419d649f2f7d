//! The memtables of an engine. They are implemented in `memtable.cc`, because RocksDB's C interface
//! cannot replace a memtable.
//!
//! The processor's cache misses dominate the cost of a search, so these memtables avoid them:
//!
//! - A B+ tree (`btree.h`) orders the entries, in place of a skip list. It knows only the bytewise order.
//! - The searches for the keys of one write [overlap](crate::lookahead).
//! - A hash index can lead a point read straight to a key's newest entry, or prove the key absent.
//! - Memory comes in huge pages, and passes from a flushed memtable to the next without a page fault.
//!   Fresh pages can be faulted in ahead, on another thread than the writer's.
//!
//! None of this affects the files on disk.

use std::ffi::c_void;

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr, Options};

/// A smaller memtable uses RocksDB's own implementation, because huge pages would be too large a part
/// of it.
const MIN_MEMTABLE_BYTES: usize = 16 << 20;

unsafe extern "C" {
    fn esker_memtables_new(limit: usize) -> *mut c_void;
    fn esker_memtables_destroy(memtables: *mut c_void);
    fn esker_memtables_limit(memtables: *const c_void, database: *mut rocksdb_options_t);
    fn esker_memtables_install(
        memtables: *const c_void,
        family: *mut rocksdb_options_t,
        is_hashed: bool,
    );
    fn esker_memtables_prefault(memtables: *const c_void) -> usize;
    fn esker_memtables_trim(memtables: *const c_void) -> usize;
}

/// The memory that the memtables of one engine share. Options and memtables keep it alive by themselves.
pub(crate) struct Memtables {
    raw: *mut c_void,
    memtable_bytes: usize,
}

// Safety: the C++ object behind the pointer has its own lock.
unsafe impl Send for Memtables {}
// Safety: as above.
unsafe impl Sync for Memtables {}

impl Memtables {
    /// With a limit, a flush begins before the memtables of all families together exceed it.
    pub fn new(memtable_bytes: usize, limit_bytes: Option<usize>) -> Memtables {
        // Safety: the call has no precondition.
        Memtables { raw: unsafe { esker_memtables_new(limit_bytes.unwrap_or(0)) }, memtable_bytes }
    }

    /// Applies the limit to a database.
    pub fn limit(&self, database: &mut Options) {
        // Safety: both pointers are alive.
        unsafe { esker_memtables_limit(self.raw, database.as_raw_ptr()) };
    }

    /// Makes a column family use these memtables, with or without a hash index. They adopt the family's
    /// option for insert hints, so set that first.
    pub fn install(&self, family: &mut Options, is_hashed: bool) {
        family.set_write_buffer_size(self.memtable_bytes);
        if self.memtable_bytes >= MIN_MEMTABLE_BYTES {
            // Safety: both pointers are alive.
            unsafe { esker_memtables_install(self.raw, family.as_raw_ptr(), is_hashed) };
        }
    }

    /// Maps the memory that writes will need next at their present rate. Returns the number of bytes
    /// mapped.
    pub fn prefault(&self) -> usize {
        // Safety: the pointer is alive.
        unsafe { esker_memtables_prefault(self.raw) }
    }

    /// Returns the memory of flushed memtables to the system, unless some was needed since the last
    /// call. Returns the number of bytes freed.
    pub fn trim(&self) -> usize {
        // Safety: the pointer is alive.
        unsafe { esker_memtables_trim(self.raw) }
    }
}

impl Drop for Memtables {
    fn drop(&mut self) {
        // Safety: this is the only owner of the pointer.
        unsafe { esker_memtables_destroy(self.raw) };
    }
}
