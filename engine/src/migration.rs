//! The files of a migration from format 1: a converted copy is staged, then replaces the original.
//!
//! ```text
//! 1. stage     kv/migration/    hard links to the SST files of kv/, converted in place
//!              log/migration/   a second log
//!              migration/       the small files, and both IDENTs that follow
//! 2. commit    IDENT says format 4 and `migrating-from = 1`: one rename
//! 3. install   the staged files replace the old ones; the final IDENT comes last
//! 4. clean up  the three staging folders are removed
//! ```
//!
//! Before the commit the original is only read, so its release still opens it, and the next migration
//! starts over. After the commit [`DataDir::open`](crate::DataDir::open) repeats steps 3 and 4, which
//! write no data. Each engine is staged in its own folder, because that may be a disk of its own.
//!
//! This module knows no record inside the engines: the caller converts them.

mod staging;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) use self::staging::resume;
use self::staging::{COMMITTED_IDENT, MIGRATING_FROM, STAGING};
use crate::atomic_file::replace_file;
use crate::directory::{Created, DirError, IDENT, KV, Kind, LOG, SNAP, lock, require_parts};
use crate::ident::{self, IdentFile, NEWEST_FORMAT};
use crate::kv::KvEngine;
use crate::log::LogEngine;
use crate::open::Engines;
use crate::options::EngineOptions;
use crate::stamp::{Ident, Stamp};

/// The format that is migrated.
const OLD_FORMAT: u64 = 1;

/// A locked directory of format 1. Dropping this before [`commit`](Self::commit) leaves the directory
/// as it was.
#[derive(Debug)]
pub struct Migration {
    path: PathBuf,
    owner: Ident,
    is_committed: bool,
    _lock: Created,
}

impl Migration {
    /// Whether the directory has format 1. Takes no lock and changes nothing.
    ///
    /// # Errors
    /// When its format is too new. Any other fault is left for its opening to report.
    pub fn is_needed(path: &Path) -> Result<bool, DirError> {
        let file = IdentFile::read(path).ok().flatten();
        match file.and_then(|file| file.format().ok()) {
            Some(found) if found > NEWEST_FORMAT => {
                Err(DirError::UnknownFormat { path: path.to_owned(), found })
            }
            found => Ok(found == Some(OLD_FORMAT)),
        }
    }

    /// Locks the directory. Returns `None` unless it has format 1.
    ///
    /// # Errors
    /// When the directory is in use, too new, or lacks an engine.
    pub fn begin(path: &Path, kind: Kind) -> Result<Option<Migration>, DirError> {
        let mut held = Created::default();
        lock(path, &mut held)?;
        // Another process may have migrated it before the lock was free.
        let (true, Some(file)) = (Migration::is_needed(path)?, IdentFile::read(path)?) else {
            return Ok(None);
        };
        let owner = file.owner()?;
        require_parts(path, kind, owner)?;
        Ok(Some(Migration { path: path.to_owned(), owner, is_committed: false, _lock: held }))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn owner(&self) -> Ident {
        self.owner
    }

    /// The folder with the files of snapshots that were being installed.
    pub fn snap(&self) -> PathBuf {
        self.path.join(SNAP)
    }

    /// Whether an earlier migration was interrupted before its commit.
    pub fn was_interrupted(&self) -> bool {
        self.path.join(STAGING).exists()
    }

    /// The size of the old log. The new one will be about as large.
    pub fn log_bytes(&self) -> u64 {
        let files = staging::files(&self.path.join(LOG)).unwrap_or_default();
        files.iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
    }

    /// Returns the old log, which can only be read, and the staged engines: a copy of the key-value
    /// engine, and an empty log.
    ///
    /// # Errors
    /// When the disk fails, or an engine does not open.
    pub fn stage_engines(&self, options: &EngineOptions) -> Result<(LogEngine, Engines), DirError> {
        staging::create(&self.path).map_err(self.failed("staging its migration"))?;
        // A compaction would copy the data that the links share.
        let options = EngineOptions { compacts: false, ..options.clone() };
        let old_log = LogEngine::open_read_only(&self.path.join(LOG), &options)?;
        let kv = KvEngine::open(&self.path.join(KV).join(STAGING), &options)?;
        let log = LogEngine::open(&self.path.join(LOG).join(STAGING), &options)?;
        Ok((old_log, Engines { kv, log }))
    }

    /// The content of a small file of the old directory, if it is there.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn old_record(&self, name: &str) -> Result<Option<Vec<u8>>, DirError> {
        match fs::read(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            record => record.map(Some).map_err(self.failed("reading a record")),
        }
    }

    /// Stages a small file, after [`stage_engines`](Self::stage_engines).
    ///
    /// # Errors
    /// When the disk fails.
    pub fn stage_record(&self, name: &str, record: &[u8]) -> Result<(), DirError> {
        replace_file(&self.path.join(STAGING), name, record)
            .map_err(self.failed("staging a record"))
    }

    /// Stamps the converted engines, closes them, and makes all that is staged durable. `lineage`
    /// is drawn at random.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn seal(&self, engines: Engines, lineage: u64) -> Result<(), DirError> {
        let Engines { kv, log } = engines;
        // Generation 0 would mean that the owner has never voted or acknowledged a write, and may start
        // afresh.
        let stamp =
            Stamp { owner: self.owner, lineage, generation: 1, log_sequence: log.sequence() };
        log.put_stamp(&stamp)?;
        kv.put_stamp(&stamp)?;
        kv.persist()?;
        assert_eq!((kv.holders(), log.holders()), (1, 1), "staged engines close before they move");
        drop((kv, log));
        let text = ident::to_text(NEWEST_FORMAT, &stamp);
        self.stage_record(IDENT, text.as_bytes())?;
        let committed = format!("{text}{MIGRATING_FROM} = {OLD_FORMAT}\n");
        self.stage_record(COMMITTED_IDENT, committed.as_bytes())?;
        staging::sync(&self.path).map_err(self.failed("syncing its migration"))
    }

    /// Replaces the directory's content with the [sealed](Self::seal) files.
    ///
    /// # Errors
    /// When the disk fails. The next start then migrates the directory, or finishes the replacement.
    pub fn commit(mut self) -> Result<(), DirError> {
        // Set this before the attempt. Even after an error the rename may have taken effect, and then
        // the staged files are the data.
        self.is_committed = true;
        staging::commit(&self.path).map_err(self.failed("committing its migration"))?;
        staging::install(&self.path)
    }

    fn failed(&self, what: &'static str) -> impl Fn(io::Error) -> DirError + '_ {
        move |source| DirError::Io { path: self.path.clone(), what, source }
    }
}

impl Drop for Migration {
    fn drop(&mut self) {
        if !self.is_committed
            && let Err(error) = staging::remove(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "the staged files of a migration stay");
        }
    }
}
