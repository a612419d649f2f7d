//! Disks that a simulation can crash.
//!
//! A machine's files are real files in a temporary directory, and the engines write them as in
//! production. Only `fsync` is simulated: this module replaces the C library's functions, and
//! records each file's length at its last sync, which also makes syncs free. A power loss keeps the
//! synced part of each file, and sometimes a part of the rest. The power can also be cut at a
//! future sync. That sync and everything after it is then lost, and a WAL write in flight may be
//! torn. The log's watermark is overwritten in place, so its synced content is recorded, and a
//! power loss restores that content. A WAL's length is that of its records, without the padding
//! behind them.
//!
//! Two things are not simulated: unsynced directory entries, and later bytes that reach the disk
//! before earlier ones.
//!
//! A crash copies the surviving data into a new directory, the disk's next generation. Anything
//! that still has the old one open, such as a RocksDB thread, can keep writing there without
//! effect.

use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use esker_engine::{WATERMARK, wal_bytes};
use parking_lot::{Mutex, RwLock};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use rustix::fs::{AtFlags, StatxFlags};

/// All disks of the process, by the directory that holds their generations.
static DISKS: LazyLock<RwLock<HashMap<PathBuf, Arc<Inner>>>> = LazyLock::new(RwLock::default);
/// The number of disks, so that a process without any skips the lookup.
static COUNT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Whether this thread's syncs count for [`Disk::cut_power_after`].
    static IS_COUNTED: Cell<bool> = const { Cell::new(false) };
}

/// Makes this thread's syncs count for [`Disk::cut_power_after`]. Those of RocksDB's own threads do
/// not count, because their timing is not deterministic.
pub fn count_syncs() {
    IS_COUNTED.set(true);
}

/// A file's inode and creation time, which identify it even if the inode is reused. A WAL's id also
/// has its name, because a recycled WAL counts as a new file.
type FileId = (u64, i64, u32, Option<OsString>);

#[derive(Default)]
struct Inner {
    /// The synced length of each file.
    synced: Mutex<HashMap<FileId, u64>>,
    /// The content of the watermark's file when it was last synced.
    watermark: Mutex<Option<(FileId, Vec<u8>)>>,
    /// Whether the disk fails to sync the log.
    fails: AtomicBool,
    /// How many syncs succeed before the power is cut. It is negative if no cut is planned.
    syncs_left: AtomicI64,
    /// Whether the power is off. The surviving data was copied at that moment, so later writes and
    /// messages have no effect.
    is_powered_off: Arc<AtomicBool>,
    generation: AtomicU32,
}

impl Inner {
    /// Copies the data that survives a crash to the next generation. With `rng`, some unsynced data
    /// may survive too.
    fn copy(
        &self,
        from: &Path,
        to: &Path,
        crash: Crash,
        mut rng: Option<&mut ChaCha8Rng>,
    ) -> io::Result<()> {
        fs::create_dir_all(to)?;
        let mut entries = fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
        // Directory order is arbitrary, and the random draws below must be deterministic.
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let (from, to) = (entry.path(), to.join(entry.file_name()));
            if entry.file_type()?.is_dir() {
                self.copy(&from, &to, crash, rng.as_deref_mut())?;
                continue;
            }
            let name = entry.file_name();
            let name = name.to_string_lossy();
            // RocksDB's info logs are never read, and a lock ends with its process.
            if name == "LOCK" || name == "LOG" || name.starts_with("LOG.") {
                continue;
            }
            let file = File::open(&from)?;
            let size = written_bytes(&from, 0)?;
            let synced = self.synced.lock().get(&file_id(&file, &from)?).copied();
            let certain = synced.unwrap_or(0).min(size);
            let is_wal = name.ends_with(".log");
            let left = match (crash, rng.as_deref_mut()) {
                (Crash::Process, _) => size,
                // The kernel may have written back some of the unsynced data.
                (Crash::Power, Some(rng)) => {
                    if rng.random_bool(0.3) {
                        rng.random_range(certain..=size)
                    } else {
                        certain
                    }
                }
                // Two times in three, half of the write in flight survives.
                (Crash::Power, None) if is_wal && size % 3 != 0 => certain.midpoint(size),
                (Crash::Power, None) => certain,
            };
            if crash == Crash::Power && left == 0 && synced.is_none() {
                continue;
            }
            if left == size && name.ends_with(".sst") {
                // SST files never change, so a link is as good as a copy.
                fs::hard_link(&from, &to)?;
                continue;
            }
            let mut copy = File::create(&to)?;
            io::copy(&mut (&file).take(left), &mut copy)?;
            // The file's length has reached the disk, but not all of its data.
            let is_padded = crash == Crash::Power && is_wal && size % 3 == 1;
            let keeps_length = is_padded || (is_wal && crash == Crash::Process);
            copy.set_len(if keeps_length { file.metadata()?.len() } else { left })?;
            let left = if is_padded { size } else { left };
            if let Some((id, content)) = &mut *self.watermark.lock()
                && *id == file_id(&file, &from)?
            {
                *id = file_id(&copy, &to)?;
                if crash == Crash::Power {
                    copy.write_all_at(content, 0)?;
                }
            }
            // After a process crash, unsynced data is still unsynced. After a power loss,
            // everything that survived is durable.
            match crash {
                Crash::Process if synced.is_none() => {}
                Crash::Process => drop(self.synced.lock().insert(file_id(&copy, &to)?, certain)),
                Crash::Power => drop(self.synced.lock().insert(file_id(&copy, &to)?, left)),
            }
        }
        Ok(())
    }

    /// Cuts the power, and copies the surviving data to the next generation under `root`.
    fn lose_power(&self, root: &Path) -> io::Result<()> {
        self.is_powered_off.store(true, Ordering::SeqCst);
        let generation = self.generation.load(Ordering::SeqCst);
        let path = |generation: u32| root.join(generation.to_string());
        self.copy(&path(generation), &path(generation + 1), Crash::Power, None)
    }
}

/// The kind of a crash, which decides what data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process died. Everything that it wrote survives, synced or not.
    Process,
    /// The machine lost power. Only synced data is sure to survive.
    Power,
}

/// The disk of one simulated machine.
pub struct Disk {
    root: PathBuf,
    inner: Arc<Inner>,
}

impl Disk {
    /// Creates an empty disk in the directory `root`.
    pub fn new(root: PathBuf) -> io::Result<Disk> {
        fs::create_dir_all(root.join("0"))?;
        let root = root.canonicalize()?;
        let inner = Arc::new(Inner { syncs_left: AtomicI64::new(-1), ..Inner::default() });
        DISKS.write().insert(root.clone(), inner.clone());
        COUNT.fetch_add(1, Ordering::SeqCst);
        Ok(Disk { root, inner })
    }

    /// Where the machine's files are, until the next crash.
    pub fn path(&self) -> PathBuf {
        self.root.join(self.inner.generation.load(Ordering::SeqCst).to_string())
    }

    /// Sets whether syncs of the log fail.
    pub fn set_failing(&self, fails: bool) {
        self.inner.fails.store(fails, Ordering::SeqCst);
    }

    pub fn is_failing(&self) -> bool {
        self.inner.fails.load(Ordering::SeqCst)
    }

    /// Lets `syncs` more syncs succeed, and cuts the power at the next one.
    pub fn cut_power_after(&self, syncs: u32) {
        self.inner.syncs_left.store(i64::from(syncs), Ordering::SeqCst);
    }

    /// The flag that is set when the power is off. The machine must then crash before it does
    /// anything else.
    pub fn power(&self) -> Arc<AtomicBool> {
        self.inner.is_powered_off.clone()
    }

    pub fn is_powered_off(&self) -> bool {
        self.inner.is_powered_off.load(Ordering::SeqCst)
    }

    /// Crashes the disk: its next generation has only the data that survives.
    pub fn crash(&mut self, crash: Crash, rng: &mut ChaCha8Rng) -> io::Result<()> {
        let (from, was_powered_off) = (self.path(), self.is_powered_off());
        self.inner.generation.fetch_add(1, Ordering::SeqCst);
        self.reset();
        if was_powered_off {
            Ok(())
        } else {
            self.inner.copy(&from, &self.path(), crash, Some(rng))
        }
    }

    /// Makes the log's WAL and watermark durable as they are now, as the kernel's write-back would.
    pub fn write_back(&self) -> io::Result<()> {
        *self.inner.watermark.lock() = None;
        for entry in fs::read_dir(self.path().join("log"))? {
            let path = entry?.path();
            let id = file_id(&File::open(&path)?, &path)?;
            self.inner.synced.lock().insert(id, written_bytes(&path, 0)?);
        }
        Ok(())
    }

    /// Replaces the disk with an empty one.
    pub fn lose(&mut self) -> io::Result<()> {
        // Skip a generation, because a power loss may already have filled the next one.
        self.inner.generation.fetch_add(2, Ordering::SeqCst);
        self.reset();
        fs::create_dir_all(self.path())
    }

    /// Cancels all pending faults. It does not restore power that is already off.
    pub fn clear_faults(&self) {
        self.set_failing(false);
        self.inner.syncs_left.store(-1, Ordering::SeqCst);
    }

    fn reset(&self) {
        self.clear_faults();
        self.inner.is_powered_off.store(false, Ordering::SeqCst);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        DISKS.write().remove(&self.root);
        COUNT.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The length of a file, without the padding of a WAL. `known` is an earlier length of the file, or
/// 0.
pub(crate) fn written_bytes(path: &Path, known: u64) -> io::Result<u64> {
    let file = File::open(path)?;
    if path.extension().is_some_and(|extension| extension == "log") {
        wal_bytes(&file, known)
    } else {
        Ok(file.metadata()?.len())
    }
}

fn file_id(file: &File, path: &Path) -> io::Result<FileId> {
    let wanted = StatxFlags::INO | StatxFlags::BTIME;
    let stat = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, wanted)?;
    let is_wal = path.extension().is_some_and(|extension| extension == "log");
    let name = path.file_name().filter(|_| is_wal).map(OsString::from);
    Ok((stat.stx_ino, stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec, name))
}

/// The outcome of a sync.
enum Sync {
    /// The file is not on a simulated disk.
    NotOurs,
    Done,
    Failed,
}

fn sync(descriptor: RawFd) -> Sync {
    if COUNT.load(Ordering::SeqCst) == 0 {
        return Sync::NotOurs;
    }
    let Ok(path) = fs::read_link(format!("/proc/self/fd/{descriptor}")) else {
        return Sync::NotOurs;
    };
    // The file is in a generation of the disk, at some depth.
    let disks = DISKS.read();
    let found = path.ancestors().find_map(|above| Some((above, disks.get(above)?.clone())));
    let Some((root, disk)) = found else {
        return Sync::NotOurs;
    };
    drop(disks);
    if IS_COUNTED.get()
        && disk.syncs_left.load(Ordering::SeqCst) >= 0
        && disk.syncs_left.fetch_sub(1, Ordering::SeqCst) == 0
        && let Err(error) = disk.lose_power(root)
    {
        panic!("what a loss of power leaves cannot be copied: {error}");
    }
    if disk.is_powered_off.load(Ordering::SeqCst) {
        return Sync::Done;
    }
    let is_log = path.extension().is_some_and(|extension| extension == "log");
    if is_log && disk.fails.load(Ordering::SeqCst) {
        return Sync::Failed;
    }
    // SAFETY: the caller of `fsync` holds the descriptor open.
    let borrowed = unsafe { BorrowedFd::borrow_raw(descriptor) };
    let Ok(file) = borrowed.try_clone_to_owned().map(File::from) else { return Sync::Failed };
    match (file.metadata(), file_id(&file, &path)) {
        (Ok(metadata), Ok(id)) => {
            if metadata.is_file() {
                let known = disk.synced.lock().get(&id).copied().unwrap_or(0);
                let records = is_log.then(|| written_bytes(&path, known).ok()).flatten();
                disk.synced.lock().insert(id.clone(), records.unwrap_or(metadata.len()));
            }
            if path.file_stem().is_some_and(|stem| stem == WATERMARK) {
                *disk.watermark.lock() = fs::read(&path).ok().map(|content| (id, content));
            }
            Sync::Done
        }
        _ => Sync::Failed,
    }
}

fn intercept_sync(descriptor: RawFd, call: libc::c_long) -> libc::c_int {
    match sync(descriptor) {
        Sync::Done => 0,
        Sync::Failed => {
            // SAFETY: the address is that of this thread's `errno`.
            unsafe { *libc::__errno_location() = libc::EIO };
            -1
        }
        // SAFETY: a system call with one descriptor as its argument.
        Sync::NotOurs => unsafe { libc::syscall(call, descriptor) as libc::c_int },
    }
}

/// Replaces the C library's `fsync`.
#[unsafe(no_mangle)]
pub extern "C" fn fsync(descriptor: libc::c_int) -> libc::c_int {
    intercept_sync(descriptor, libc::SYS_fsync)
}

/// Replaces the C library's `fdatasync`.
#[unsafe(no_mangle)]
pub extern "C" fn fdatasync(descriptor: libc::c_int) -> libc::c_int {
    intercept_sync(descriptor, libc::SYS_fdatasync)
}

/// Whether the file is on a simulated disk. A call of this keeps the functions above linked into
/// the program.
pub fn is_ours(file: &File) -> bool {
    DISKS.read().keys().any(|root| {
        fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
            .is_ok_and(|path| path.starts_with(root))
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn a_loss_of_power_takes_what_was_not_synced() {
        let rng = &mut ChaCha8Rng::seed_from_u64(1);
        let write = |disk: &Disk, name: &str, parts: &[(&str, bool)]| {
            let mut file = File::create(disk.path().join(name)).expect("it is made");
            for (part, is_synced) in parts {
                file.write_all(part.as_bytes()).expect("it is written");
                if *is_synced {
                    file.sync_data().expect("it is synced");
                }
            }
        };
        let read = |disk: &Disk, name: &str| fs::read_to_string(disk.path().join(name)).ok();
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..100 {
            let root = tempfile::tempdir().expect("a directory");
            let mut disk = Disk::new(root.path().join("machine")).expect("a disk");
            write(&disk, "half", &[("one", true), ("two", false)]);
            write(&disk, "whole", &[("one", true), ("two", true)]);
            write(&disk, "never", &[("one", false)]);
            disk.crash(Crash::Process, rng).expect("it crashes");
            assert_eq!(read(&disk, "half").as_deref(), Some("onetwo"));
            assert_eq!(read(&disk, "never").as_deref(), Some("one"));
            // The process crash in between did not make the unsynced data durable.
            disk.crash(Crash::Power, rng).expect("it crashes");
            assert_eq!(read(&disk, "whole").as_deref(), Some("onetwo"));
            seen.extend(["half", "never"].map(|name| read(&disk, name)));
            disk.lose().expect("an empty disk");
            assert_eq!(read(&disk, "whole"), None);
        }
        let seen: Vec<_> = seen.iter().map(Option::as_deref).collect();
        let parts = [None, Some("on"), Some("one"), Some("onet"), Some("onetw"), Some("onetwo")];
        assert!(seen.contains(&None) && seen.contains(&Some("one")), "{seen:?}");
        assert!(parts.iter().all(|part| *part == Some("on") || seen.contains(part)), "{seen:?}");
    }

    #[test]
    fn nothing_is_synced_when_the_power_has_gone() {
        count_syncs();
        for seed in 0..10 {
            let root = tempfile::tempdir().expect("a directory");
            let mut disk = Disk::new(root.path().join("machine")).expect("a disk");
            disk.cut_power_after(1);
            for (name, is_powered_off) in [("first", false), ("second", true), ("third", true)] {
                let mut file = File::create(disk.path().join(name)).expect("it is made");
                file.write_all(b"x").expect("it is written");
                file.sync_data().expect("nobody notices");
                assert_eq!(disk.is_powered_off(), is_powered_off, "{name}");
            }
            disk.crash(Crash::Power, &mut ChaCha8Rng::seed_from_u64(seed)).expect("it crashes");
            assert!(disk.path().join("first").exists() && !disk.is_powered_off());
            assert!(!disk.path().join("second").exists() && !disk.path().join("third").exists());
        }
    }

    #[test]
    fn a_failing_disk_refuses_to_sync_the_log() {
        let root = tempfile::tempdir().expect("a directory");
        let disk = Disk::new(root.path().join("machine")).expect("a disk");
        let log = File::create(disk.path().join("000007.log")).expect("it is made");
        assert!(is_ours(&log));
        log.sync_data().expect("it is synced");
        disk.set_failing(true);
        assert_eq!(log.sync_data().map_err(|error| error.raw_os_error()), Err(Some(libc::EIO)));
    }
}
