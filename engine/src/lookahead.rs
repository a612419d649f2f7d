//! Tells the memtables which keys a write is about to insert, so that they prefetch for several at once.
//!
//! The keys reach `lookahead.h` through a variable of the writing thread, because RocksDB passes nothing
//! from a write to its memtables.

use std::ffi::c_void;
use std::marker::PhantomData;
use std::ptr;

use crate::family::Cf;
use crate::operations::BatchChange;

/// A smaller write has too few cache misses to overlap.
const MIN_OPERATIONS: usize = 4;
/// Of a larger write, only the first keys are prefetched.
const MAX_KEYS: usize = 16 << 10;

/// Mirrors `Upcoming` in `lookahead.h`, which fills in the last two fields.
#[repr(C)]
struct Upcoming {
    key: *const u8,
    key_bytes: u32,
    family: u32,
    tree: *const c_void,
    leaf: *mut c_void,
}

unsafe extern "C" {
    fn esker_memtables_look_ahead(keys: *mut Upcoming, count: usize);
}

/// The keys of one write of this thread. The leaves in them belong to the memtables of that write.
struct Lookahead<'a>(Vec<Upcoming>, PhantomData<&'a [u8]>);

impl Drop for Lookahead<'_> {
    fn drop(&mut self) {
        // Safety: with an empty list of keys, the call has no precondition.
        unsafe { esker_memtables_look_ahead(ptr::null_mut(), 0) };
    }
}

/// Calls `write`, which must make one RocksDB write with exactly these changes. `operations` is an
/// upper bound of their number.
pub(crate) fn with_lookahead<'a, T>(
    changes: impl Iterator<Item = (Cf, BatchChange<'a>)>,
    operations: usize,
    write: impl FnOnce() -> T,
) -> T {
    if operations < MIN_OPERATIONS {
        return write();
    }
    let keys = changes.filter_map(|(cf, change)| match change {
        BatchChange::Put { key, .. } | BatchChange::Delete { key } => Some(Upcoming {
            key: key.as_ptr(),
            key_bytes: key.len() as u32,
            family: cf.number().into(),
            tree: ptr::null(),
            leaf: ptr::null_mut(),
        }),
        // RocksDB keeps these apart from the other entries.
        BatchChange::DeleteRange { .. } => None,
    });
    let mut lookahead = Lookahead::<'a>(Vec::with_capacity(operations.min(MAX_KEYS)), PhantomData);
    lookahead.0.extend(keys.take(MAX_KEYS));
    // Safety: the keys are borrowed, and the list is not touched, until `lookahead` is dropped.
    unsafe { esker_memtables_look_ahead(lookahead.0.as_mut_ptr(), lookahead.0.len()) };
    write()
}
