//! The file system of engines on a disk, which makes a sync of the log cheap. It is implemented in
//! `file_system.cc`, because RocksDB's C interface cannot replace a file.
//!
//! A sync of a growing file must also write the file's size and its new extents. So a WAL recycles the
//! file of one that was flushed. In a new file, a small write is padded with zeros, and the next writes
//! only overwrite them. A closed WAL has no padding, but a recycled file keeps its stale end.
//!
//! A busy WAL in a new file preallocates the size of a memtable at once, so that its extents fit into
//! its inode.
//!
//! A WAL is read only after a restart, so its writes bypass the page cache. Wherever a file system
//! refuses direct I/O, the file is opened without it.
//!
//! A sync also waits for all other pending writes to the disk. So an SST file has one small write in
//! flight, and pauses between its writes while it outruns the WALs. Most flushes and compactions also
//! wait for the [pacer](crate::pacer), and the [deleter] frees the space of large files. An SST file
//! preallocates nothing, because the disk may have to discard what it leaves unused.
//!
//! Only the owner may read a file. On macOS a sync also flushes the drive's cache, which RocksDB as
//! `librocksdb-sys` builds it does not do.

use std::ffi::c_int;
use std::fs::File;
use std::os::fd::FromRawFd;

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr, Options};

use crate::deleter;

unsafe extern "C" {
    /// The number of blocks that a busy WAL preallocates at once.
    #[link_name = "esker_busy_wal_blocks"]
    pub(crate) safe static BUSY_WAL_BLOCKS: u64;

    fn esker_use_file_system(
        database: *mut rocksdb_options_t,
        direct_wal: bool,
        close_deleted: unsafe extern "C" fn(c_int),
    );
}

unsafe extern "C" fn close_deleted(descriptor: c_int) {
    // Safety: the file system has opened the descriptor, and passes its ownership to this call.
    let file = unsafe { File::from_raw_fd(descriptor) };
    crate::callback::or_default(|| deleter::close(file));
}

/// Makes a database use this file system.
pub(crate) fn install(database: &mut Options, direct_wal: bool) {
    // Safety: the options are alive, and the file system lives as long as the process.
    unsafe { esker_use_file_system(database.as_raw_ptr(), direct_wal, close_deleted) };
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use rocksdb::compaction_filter::Decision;
    use rocksdb::{DB, DBCompressionType};

    use super::*;

    /// `kMinFreeBytes` in `file_system.cc`.
    const MIN_FREE_BYTES: u64 = 8 << 30;

    #[test]
    fn a_compaction_takes_no_space_before_it_writes() {
        let dir = tempfile::tempdir().unwrap();
        let (path, (sender, unused)) = (dir.path().to_owned(), mpsc::channel());
        let mut options = Options::default();
        options.create_if_missing(true);
        install(&mut options, false);
        options.set_compaction_filter("observer", move |_, key: &[u8], _: &[u8]| {
            if key == [3] {
                let paths = path.read_dir().unwrap().map(|entry| entry.unwrap().path());
                let files = paths.filter(|path| path.extension().is_some_and(|it| it == "sst"));
                let output = files.max().unwrap().metadata().unwrap();
                sender.send((output.blocks() * 512).saturating_sub(output.len())).unwrap();
            }
            Decision::Keep
        });
        options.set_compression_type(DBCompressionType::None);
        let db = DB::open(&options, dir.path()).unwrap();
        for _ in 0..2 {
            (0..16).for_each(|key| db.put([key], vec![7; 256 << 10]).unwrap());
            db.flush().unwrap();
        }
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        let unused = unused.try_recv().unwrap();
        assert!(unused < 2 << 20, "{unused} bytes are unused");
    }

    #[test]
    fn a_deleted_wal_is_shortened_unless_the_disk_is_short_of_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        install(&mut options, false);
        let db = DB::open(&options, dir.path()).unwrap();
        db.put("key", vec![7; 5 << 20]).unwrap();
        let mut paths = dir.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
        let path = paths.find(|path| path.extension().is_some_and(|it| it == "log")).unwrap();
        let wal = File::open(&path).unwrap();
        let bytes = || wal.metadata().unwrap().len();
        assert!(bytes() > 5 << 20);
        db.flush().unwrap();
        drop(db);
        assert!(!path.exists());

        let disk = rustix::fs::statvfs(dir.path()).unwrap();
        if disk.f_bavail * disk.f_frsize < MIN_FREE_BYTES {
            return assert!(bytes() > 5 << 20);
        }
        let began = Instant::now();
        while bytes() > 0 {
            assert!(began.elapsed() < Duration::from_secs(30), "{} bytes are left", bytes());
            std::thread::yield_now();
        }
    }
}
