//! The flush filter, which keeps the values of truncated entries out of the log's SST files.
//!
//! RocksDB drops an entry from a flush only if its deletion is in the memtables being flushed. But an
//! entry is truncated only after the key-value engine has flushed its data, and by then the deletion
//! often goes to a newer memtable. The filter empties the values of such entries. The
//! [pacer](crate::pacer) delays a flush until that newer memtable is full, so most entries are written
//! only to the WAL.
//!
//! A deletion that the filter sees must survive a crash, or the log would have empty entries. So **every
//! deletion of entries is synced**; RocksDB shows a synced write to readers only after the sync.
//!
//! It is implemented in `flush_filter.cc`, because RocksDB's C interface filters only compactions.

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr, Options};

use crate::options::LOG_PREFIX_BYTES;

unsafe extern "C" {
    fn esker_install_flush_filter(
        database: *mut rocksdb_options_t,
        family: *mut rocksdb_options_t,
        entry_kind: u8,
        prefix_bytes: usize,
    );
}

/// Installs the filter for keys that begin with `entry_kind`. `family` holds the options of the default
/// family. Both options must be used to open only one database, once.
pub(crate) fn install(database: &mut Options, family: &mut Options, entry_kind: u8) {
    // Safety: the pointers are used while the options live.
    unsafe {
        let (database, family) = (database.as_raw_ptr(), family.as_raw_ptr());
        esker_install_flush_filter(database, family, entry_kind, LOG_PREFIX_BYTES);
    }
}
