//! The deleter, which frees the space of large deleted files a little at a time.
//!
//! On a file system that discards freed blocks, a deletion stalls the disk: for a fifth of a second in
//! the case of one WAL. So a file is unlinked at once, and a background thread then truncates it in
//! steps. The operating system frees the remainder when the process ends.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};

/// A smaller file is freed at once.
const MIN_FILE_BYTES: u64 = 4 << 20;
/// With this many files waiting, another is freed at once. Each holds a file descriptor, so a low
/// descriptor limit lowers this bound.
const MAX_WAITING_FILES: u64 = 32;
const DESCRIPTORS_PER_WAITING_FILE: u64 = 128;
/// A step frees at least `MIN_STEP_BYTES`, and at least one part in `STEPS_PER_BACKLOG` of the backlog.
/// So the deleter keeps up with any rate of deletions.
const MIN_STEP_BYTES: u64 = 1 << 20;
const STEPS_PER_BACKLOG: u64 = 256;
const STEP_INTERVAL: Duration = Duration::from_millis(20);

/// The deleter of the process. If its thread does not start, files are freed at once.
static DELETER: LazyLock<Deleter> = LazyLock::new(|| {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let max_waiting = MAX_WAITING_FILES.min(descriptors / DESCRIPTORS_PER_WAITING_FILE);
    let (deleter, work) = Deleter::new(max_waiting as usize, || thread::sleep(STEP_INTERVAL));
    let _ = thread::Builder::new().name("deleter".into()).spawn(work);
    deleter
});

/// Deletes a file, and frees its space in steps.
pub(crate) fn delete(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    fs::remove_file(path).map(|()| close(file))
}

/// Closes a file that was opened for writing, and then deleted.
pub(crate) fn close(file: File) {
    DELETER.close(file);
}

struct Deleter {
    files: SyncSender<(File, u64)>,
    /// The bytes that are still to be freed.
    backlog: Arc<AtomicU64>,
}

impl Deleter {
    /// Returns the deleter and the body of its thread, which calls `pause` after each step.
    fn new(max_waiting: usize, mut pause: impl FnMut()) -> (Deleter, impl FnOnce()) {
        let (files, waiting) = sync_channel::<(File, u64)>(max_waiting);
        let backlog = Arc::new(AtomicU64::new(0));
        let deleter = Deleter { files, backlog: Arc::clone(&backlog) };
        let work = move || {
            for (file, mut bytes) in waiting {
                while bytes > 0 {
                    let step = (backlog.load(Relaxed) / STEPS_PER_BACKLOG).max(MIN_STEP_BYTES);
                    let step = step.min(bytes);
                    bytes -= step;
                    // After a failure, closing the file frees it.
                    let _ = file.set_len(bytes);
                    backlog.fetch_sub(step, Relaxed);
                    pause();
                }
            }
        };
        (deleter, work)
    }

    fn close(&self, file: File) {
        let Ok(metadata) = file.metadata() else { return };
        let bytes = metadata.len();
        // A file with another hard link is still in use, and must not be truncated.
        if metadata.nlink() > 0 || bytes < MIN_FILE_BYTES {
            return;
        }
        self.backlog.fetch_add(bytes, Relaxed);
        if self.files.try_send((file, bytes)).is_err() {
            self.backlog.fetch_sub(bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn deleted_file(mib: u64) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(mib * MIB).unwrap();
        file
    }

    /// Closes the files. Returns their total size in MiB after each step.
    fn steps(files: &[File]) -> Vec<u64> {
        let mut sizes = Vec::new();
        let size = || files.iter().map(|file| file.metadata().unwrap().len()).sum::<u64>() / MIB;
        let (deleter, work) = Deleter::new(MAX_WAITING_FILES as usize, || sizes.push(size()));
        files.iter().for_each(|file| deleter.close(file.try_clone().unwrap()));
        let backlog = Arc::clone(&deleter.backlog);
        drop(deleter);
        work();
        assert_eq!(backlog.load(Relaxed), 0);
        sizes
    }

    #[test]
    fn a_large_file_shrinks_in_steps() {
        assert_eq!(steps(&[deleted_file(5), deleted_file(3)]), [7, 6, 5, 4, 3]);
    }

    #[test]
    fn a_file_with_a_name_stays_whole() {
        let named = tempfile::NamedTempFile::new().unwrap();
        named.as_file().set_len(5 * MIB).unwrap();
        assert!(steps(&[named.reopen().unwrap()]).is_empty());
    }

    #[test]
    fn steps_grow_with_the_backlog_which_has_a_bound() {
        let files: Vec<_> = (0..=MAX_WAITING_FILES).map(|_| deleted_file(128)).collect();
        let sizes = steps(&files);
        assert_eq!(sizes[0], 128 * files.len() as u64 - 16);
        assert_eq!(sizes.last(), Some(&128), "the last file was closed at once");
    }
}
