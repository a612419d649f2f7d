//! The data directory of a store: which process uses it, and which store owns it.
//!
//! ```text
//! LOCK       held by the process that uses the directory
//! IDENT      its format, and which store of which cluster it belongs to, once it was started
//! WATERMARK  how far the log is known to be synced
//! DAMAGED    what was found corrupt, if anything ever was
//! DISCARD    names the owner whose data is being deleted
//! kv/        the key-value engine
//! log/       the raft log
//! snap/      snapshots in flight
//! migration/ there during a migration, also in kv/ and log/
//! ```
//!
//! `IDENT` is written last, when both engines carry the same stamp (see [`crate::stamp`]). So a
//! directory with an `IDENT` must have both engines, and a directory without an `IDENT` was never used.

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::atomic_file::replace_file;
use crate::error::EngineError;
use crate::ident::{self, IdentFile};
use crate::stamp::{Ident, Part, Stamp, StampMismatch};
use crate::watermark::WATERMARK;
use crate::{migration, private};

const LOCK: &str = "LOCK";
/// Written last when a directory gets an owner.
pub const IDENT: &str = "IDENT";
const DAMAGED: &str = "DAMAGED";
const DISCARD: &str = "DISCARD";
/// The file that every RocksDB instance has.
const CURRENT: &str = "CURRENT";
pub(crate) const KV: &str = "kv";
pub(crate) const LOG: &str = "log";
pub(crate) const SNAP: &str = "snap";

/// The kind of data in a directory, which selects the advice in error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Users' data.
    Store,
    /// A placement member's state; a store id with the top bit set.
    Member,
}

impl Kind {
    /// The name of the directory's owner.
    fn name(self, owner: Ident) -> String {
        match self {
            Kind::Store => format!("store {} of cluster {}", owner.store_id, owner.cluster_id),
            Kind::Member => format!("placement member {}", owner.store_id & !(1 << 63)),
        }
    }

    /// What to do when a part of the directory is permanently lost.
    fn remedy(self, part: &Path) -> String {
        let then = match self {
            Kind::Store => "and start with --replace",
            Kind::Member => "start, and run `esker placement replace` with this member's name",
        };
        let folder = part.parent().unwrap_or(part).display();
        format!(
            "put the newest back (is a disk not mounted?); if it is permanently lost, empty all of \
             {folder}, {then}"
        )
    }
}

/// Why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum DirError {
    /// A part of the directory is missing, new, older than the others, or belongs to another owner. The
    /// usual causes are a disk that is not mounted, and a part that was restored from a backup. Put the
    /// newest part back. If it is permanently lost, follow the message.
    #[error(
        "{} is incomplete: {} {what}; {}", kind.name(*owner), part.display(), kind.remedy(part)
    )]
    NotWhole {
        /// The kind of directory.
        kind: Kind,
        /// The store or member whose directory it is.
        owner: Ident,
        /// The part that is at fault.
        part: PathBuf,
        /// What is wrong with the part.
        what: String,
    },
    /// The file that names the owner is missing, although the directory has data. The remedy is as for
    /// [`NotWhole`](Self::NotWhole).
    #[error(
        "{} is missing, although the directory was used: {} holds data; {}",
        path.display(), part.display(), kind.remedy(path)
    )]
    NoIdent {
        /// The kind of directory.
        kind: Kind,
        /// The file that is missing.
        path: PathBuf,
        /// The part that holds data.
        part: PathBuf,
    },
    /// Data in the directory did not match its checksum in an earlier run. Such a directory is
    /// never used again. Check the disk, then replace the store or the member as the message says.
    #[error(
        "{} was found corrupt and must not be used any more: {what}; empty {} and {}",
        kind.name(*owner), path.display(), match kind {
            Kind::Store => "start with --replace: the other replicas fill it again",
            Kind::Member => "start, and run `esker placement replace` with this member's name",
        }
    )]
    Damaged {
        /// The kind of directory.
        kind: Kind,
        /// The store or member whose directory it is.
        owner: Ident,
        /// The directory.
        path: PathBuf,
        /// The corruption that was found.
        what: String,
    },
    /// An engine in the directory cannot be opened or used.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A file system operation failed.
    #[error("cannot use the data directory {}: {what} failed: {source}", path.display())]
    Io {
        /// The directory, or the file in it.
        path: PathBuf,
        /// The operation that failed.
        what: &'static str,
        /// The system's reason.
        source: io::Error,
    },
    /// The path names a file, not a directory.
    #[error("the data directory {} cannot be used: it is not a directory", path.display())]
    NotADirectory {
        /// The path as it was given.
        path: PathBuf,
    },
    /// The process has no right to write into the directory, or its file system is read-only.
    #[error("the data directory {} is not writable: {source}", path.display())]
    NotWritable {
        /// The directory.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// Another process, or another node in this one, uses the directory. Wait until it has stopped.
    #[error("the data directory {} is in use by another process", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// Another version of Esker wrote the directory. Use that version.
    #[error(
        "the data directory {} has format {found}, {}",
        path.display(), ident::explain_format(path, *found)
    )]
    UnknownFormat {
        /// The directory.
        path: PathBuf,
        /// The directory's format number.
        found: u64,
    },
    /// The file that names the owner is unreadable or malformed.
    #[error("{} is corrupt: {reason}", path.display())]
    BadIdent {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The directory already belongs to a different owner.
    #[error(
        "the data directory {} belongs to store {} of cluster {}, not to store {} of cluster {}",
        path.display(), found.store_id, found.cluster_id, wanted.store_id, wanted.cluster_id
    )]
    OtherOwner {
        /// The directory.
        path: PathBuf,
        /// The current owner.
        found: Ident,
        /// The requested owner.
        wanted: Ident,
    },
}

impl DirError {
    /// Whether the cause is a full disk, in which case a later attempt may succeed.
    pub fn is_no_space(&self) -> bool {
        match self {
            DirError::Engine(error) => error.is_no_space(),
            DirError::Io { source, .. } => source.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }
}

/// An open data directory. It is locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    kind: Kind,
    stamp: Option<Stamp>,
    /// The files and folders that the opening created. They are removed if the directory is never used.
    created: Created,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.stamp.is_none() && !self.holds_engines() {
            std::mem::take(&mut self.created).undo();
        }
    }
}

impl DataDir {
    /// Opens a directory, locks it and makes it private. Creates it and its parents if they are
    /// missing. Whatever this call creates is removed after an error, and also if the directory is
    /// dropped before its first use.
    ///
    /// # Errors
    /// See [`DirError`]. A directory that was used is refused when a part of it is missing or
    /// corrupt.
    pub fn open(path: &Path, kind: Kind) -> Result<DataDir, DirError> {
        let mut created = Created::default();
        match DataDir::open_recording(path, kind, &mut created) {
            Ok(stamp) => Ok(DataDir { path: path.to_path_buf(), kind, stamp, created }),
            Err(error) => {
                created.undo();
                Err(error)
            }
        }
    }

    fn open_recording(
        path: &Path,
        kind: Kind,
        created: &mut Created,
    ) -> Result<Option<Stamp>, DirError> {
        create_dirs(path, created).map_err(|source| make_error(path, source))?;
        lock(path, created)?;
        let file = IdentFile::read(path)?;
        let mut stamp = file.as_ref().map(IdentFile::stamp).transpose()?;
        if let Some(file) = &file {
            migration::resume(path, file)?;
        }
        if resume_discard(path, stamp)? {
            stamp = None;
        }
        if let Some(stamp) = stamp {
            require_parts(path, kind, stamp.owner)?;
        }
        for name in [KV, LOG, SNAP] {
            create_dirs(&path.join(name), created).map_err(|source| make_error(path, source))?;
        }
        for folder in [path.to_owned(), path.join(KV), path.join(LOG), path.join(SNAP)] {
            if let Err(error) = private::make_private(&folder) {
                tracing::warn!(path = %folder.display(), %error, "a folder cannot be made private");
            }
        }
        Ok(stamp)
    }

    /// Removes the leftover files of snapshots that were in flight during the last run. Call it after
    /// the store has finished installing the snapshots that it had begun to install.
    pub fn empty_snapshots(&self) -> Result<(), DirError> {
        empty(&self.snap()).map_err(|source| DirError::Io {
            path: self.path.clone(),
            what: "removing old snapshots",
            source,
        })
    }

    /// The directory's owner; `None` until it was used for the first time.
    pub fn ident(&self) -> Option<Ident> {
        self.stamp.map(|stamp| stamp.owner)
    }

    /// Whether the directory's owner was ever started. Before that, it has cast no vote and
    /// acknowledged no write.
    pub fn was_started(&self) -> bool {
        self.stamp.is_some_and(|stamp| stamp.generation > 0)
    }

    /// Whether there are engines in the directory, of any owner.
    pub fn holds_engines(&self) -> bool {
        [self.kv(), self.log()].iter().any(|engine| engine.join(CURRENT).exists())
    }

    pub(crate) fn holds_log(&self) -> bool {
        self.log().join(CURRENT).exists()
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// Deletes the owner's identity and all its data, which leaves the directory as if new. After a
    /// crash, the next [`open`](Self::open) finishes the deletion. The engines must not be open.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn discard(&mut self) -> Result<(), DirError> {
        if let Some(stamp) = &self.stamp {
            self.write_file(DISCARD, ident::identity(stamp).as_bytes(), "writing DISCARD")?;
        }
        self.stamp = None;
        finish_discard(&self.path)
    }

    /// The stamp of the last start; `None` until the directory was used for the first time.
    pub fn stamp(&self) -> Option<Stamp> {
        self.stamp
    }

    /// Writes a small file for the owner, beside the engines. It is durable when this returns. A crash
    /// leaves either the old or the new record.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn write_record(&self, name: &str, record: &[u8]) -> Result<(), DirError> {
        self.write_file(name, record, "writing a record")
    }

    /// Reads the record that [`DataDir::write_record`] stored under this name, if there is one.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read_record(&self, name: &str) -> Result<Option<Vec<u8>>, DirError> {
        let path = self.path.join(name);
        match fs::read(&path) {
            Ok(record) => Ok(Some(record)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(DirError::Io { path, what: "reading it", source }),
        }
    }

    /// Removes a record. A missing record is not an error.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn remove_record(&self, name: &str) -> Result<(), DirError> {
        let remove = || match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => File::open(&self.path)?.sync_all(),
        };
        remove().map_err(|source| DirError::Io {
            path: self.path.join(name),
            what: "removing it",
            source,
        })
    }

    /// Writes the stamp to `IDENT`. This is the last step of the first use, and of every start.
    pub(crate) fn write_stamp(&mut self, stamp: Stamp) -> Result<(), DirError> {
        if let Some(found) = self.ident()
            && found != stamp.owner
        {
            let (path, wanted) = (self.path.clone(), stamp.owner);
            return Err(DirError::OtherOwner { path, found, wanted });
        }
        ident::write_stamp(&self.path, &stamp)?;
        self.stamp = Some(stamp);
        Ok(())
    }

    /// Marks the directory as corrupt, so that it never opens again. `what` names the corrupt file or
    /// entry.
    ///
    /// # Errors
    /// When the mark cannot be written.
    pub fn mark_corrupt(path: &Path, what: &str) -> Result<(), DirError> {
        let line = what.replace('\n', " ");
        replace_file(path, DAMAGED, line.as_bytes()).map_err(|source| DirError::Io {
            path: path.to_path_buf(),
            what: "writing DAMAGED",
            source,
        })
    }

    fn write_file(&self, name: &str, content: &[u8], what: &'static str) -> Result<(), DirError> {
        let failed = |source| DirError::Io { path: self.path.clone(), what, source };
        replace_file(&self.path, name, content).map_err(failed)
    }

    /// The error for a part that is at fault.
    pub(crate) fn incomplete(&self, owner: Ident, part: Part, mismatch: StampMismatch) -> DirError {
        let what = match mismatch {
            StampMismatch::New => "is new: it holds nothing of what the store wrote".to_owned(),
            StampMismatch::Older { generation, newest } => {
                format!("is an older copy, from the {} of {} starts", ordinal(generation), newest)
            }
            StampMismatch::Behind { sequence, seen } => {
                format!("is an older copy: it ends at change {sequence} of at least {seen}")
            }
            StampMismatch::Foreign { owner: other } if other == owner => {
                "is of an earlier life of the same store".to_owned()
            }
            StampMismatch::Foreign { owner: other } => {
                format!("belongs to {}", self.kind.name(other))
            }
        };
        let part = match part {
            Part::Ident => self.path.join(IDENT),
            Part::Kv => self.kv(),
            Part::Log => self.log(),
        };
        DirError::NotWhole { kind: self.kind, owner, part, what }
    }

    pub(crate) fn no_ident(&self, part: PathBuf) -> DirError {
        DirError::NoIdent { kind: self.kind, path: self.path.join(IDENT), part }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn kv(&self) -> PathBuf {
        self.path.join(KV)
    }

    pub fn log(&self) -> PathBuf {
        self.path.join(LOG)
    }

    pub fn snap(&self) -> PathBuf {
        self.path.join(SNAP)
    }
}

fn ordinal(number: u64) -> String {
    let ending = match (number % 10, number % 100) {
        (1, tens) if tens != 11 => "st",
        (2, tens) if tens != 12 => "nd",
        (3, tens) if tens != 13 => "rd",
        _ => "th",
    };
    format!("{number}{ending}")
}

/// Finishes an interrupted [`DataDir::discard`], and returns whether there was one. A `DISCARD` that
/// names another owner is only removed: a release that ignores the file may have started a new store
/// beside it.
fn resume_discard(path: &Path, stamp: Option<Stamp>) -> Result<bool, DirError> {
    let failed = |what| move |source| DirError::Io { path: path.to_owned(), what, source };
    let named = match fs::read(path.join(DISCARD)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        named => named.map_err(failed("reading DISCARD"))?,
    };
    // `IDENT` is deleted after the data, so without it nothing of the named owner remains.
    if stamp.is_some_and(|stamp| named == ident::identity(&stamp).as_bytes()) {
        return finish_discard(path).map(|()| true);
    }
    fs::remove_file(path.join(DISCARD)).map_err(failed("removing DISCARD"))?;
    Ok(false)
}

fn finish_discard(path: &Path) -> Result<(), DirError> {
    let remove = |file: PathBuf| match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    let discard = || {
        // Keep the folders and their subfolders, because each may be a mount point.
        for folder in [KV, LOG, SNAP].map(|name| path.join(name)).iter().filter(|it| it.is_dir()) {
            for entry in fs::read_dir(folder)? {
                let entry = entry?;
                if !entry.file_type()?.is_dir() {
                    remove(entry.path())?;
                }
            }
            File::open(folder)?.sync_all()?;
        }
        // `DISCARD` is deleted last, and durably before the directory gets its next owner.
        for name in [WATERMARK, IDENT, DISCARD] {
            remove(path.join(name))?;
            File::open(path)?.sync_all()?;
        }
        Ok(())
    };
    discard().map_err(|source| DirError::Io { path: path.to_owned(), what: "emptying it", source })
}

/// Checks that a directory that was used has both engines, and that nothing was found corrupt.
pub(crate) fn require_parts(path: &Path, kind: Kind, owner: Ident) -> Result<(), DirError> {
    for name in [KV, LOG] {
        let part = path.join(name);
        let what = if !part.is_dir() {
            "is missing"
        } else if !part.join(CURRENT).exists() {
            "is empty"
        } else {
            continue;
        };
        return Err(DirError::NotWhole { kind, owner, part, what: what.to_owned() });
    }
    match fs::read(path.join(DAMAGED)) {
        Ok(what) => {
            let what = String::from_utf8_lossy(&what).trim().to_owned();
            Err(DirError::Damaged { kind, owner, path: path.to_path_buf(), what })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => {
            Err(DirError::Io { path: path.to_path_buf(), what: "reading DAMAGED", source })
        }
    }
}

/// The files and folders that were created while a directory was opened.
#[derive(Debug, Default)]
pub(crate) struct Created {
    /// Outermost first.
    paths: Vec<PathBuf>,
    /// The directory's lock. It is held while the directory is open, and until these paths are removed.
    lock: Option<File>,
}

impl Created {
    /// Removes all of them, innermost first. A folder into which another process has put something
    /// meanwhile stays.
    fn undo(self) {
        for path in self.paths.iter().rev() {
            let removed = if path.file_name() == Some(OsStr::new(LOCK)) {
                fs::remove_file(path)
            } else {
                fs::remove_dir(path)
            };
            if let Err(error) = removed
                && error.kind() != io::ErrorKind::DirectoryNotEmpty
            {
                tracing::warn!(path = %path.display(), %error, "a new data directory is left half made");
            }
        }
    }
}

fn create_dirs(path: &Path, created: &mut Created) -> io::Result<()> {
    let missing: Vec<&Path> = path
        .ancestors()
        .take_while(|ancestor| !ancestor.as_os_str().is_empty() && !ancestor.exists())
        .collect();
    for folder in missing.into_iter().rev() {
        match private::create_dir(folder) {
            Ok(()) => {
                created.paths.push(folder.to_path_buf());
                // Acknowledged data will be stored in this folder, so its name must survive a power
                // failure too.
                sync_parent(folder)?;
            }
            // Another process made it first. The lock decides which process may use it.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && folder.is_dir() => {}
            Err(error) => return Err(error),
        }
    }
    if path.is_dir() { Ok(()) } else { Err(io::ErrorKind::NotADirectory.into()) }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    File::open(parent)?.sync_all()
}

fn make_error(path: &Path, source: io::Error) -> DirError {
    let path = path.to_path_buf();
    match source.kind() {
        io::ErrorKind::NotADirectory => DirError::NotADirectory { path },
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            DirError::NotWritable { path, source }
        }
        _ => DirError::Io { path, what: "making it", source },
    }
}

pub(crate) fn lock(path: &Path, created: &mut Created) -> Result<(), DirError> {
    let name = path.join(LOCK);
    let locked = || DirError::Locked { path: path.to_path_buf() };
    let failed = |source| DirError::Io { path: path.to_path_buf(), what: "locking it", source };
    let existed = name.exists();
    let file = private::file().open(&name).map_err(|source| make_error(path, source))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(locked()),
        Err(TryLockError::Error(source)) => return Err(failed(source)),
    }
    // Between our opening of the file and our lock on it, another process may have removed the file
    // to undo its own attempt. Then the lock guards nothing.
    let ours = file.metadata().map_err(failed)?;
    match fs::metadata(&name) {
        Ok(there) if (there.dev(), there.ino()) == (ours.dev(), ours.ino()) => {}
        _ => return Err(locked()),
    }
    // Only the holder of the lock may remove the file. Until now, it could have belonged to another
    // process that created it at the same time.
    if !existed {
        created.paths.push(name);
    }
    created.lock = Some(file);
    Ok(())
}

fn empty(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
