//! The file `IDENT`: the format of a data directory, the version that wrote it, and its owner.
//!
//! | format | written by | meaning |
//! |---|---|---|
//! | 1 | early builds of 0.1.0 | opens only through a migration |
//! | 2 | 0.1.0 and 0.2.0 | the first start raises it to format 3 |
//! | 3 | 0.2.0 and later | the layout of format 2, with content that 0.1.0 must not read |
//! | 4 | 0.3.0 and later | the same layout, with content that 0.2.0 must not read |
//!
//! The file consists of lines `name = value`. Every release ignores the lines that it does not know,
//! and every later format keeps the lines `format` and `version`, so that a refusal can name both.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::Path;

use parking_lot::Mutex;

use crate::atomic_file::replace_file;
use crate::directory::{DirError, IDENT};
use crate::stamp::{Ident, Stamp};

/// The oldest format that opens without a migration.
const BASE_FORMAT: u64 = 2;
/// The oldest format that this version leaves behind. Release 0.2.0 opens it after a rollback, and
/// 0.1.0, which would misread the directory, refuses it.
const MIN_WRITTEN_FORMAT: u64 = 3;
/// The newest format that this version reads.
pub(crate) const NEWEST_FORMAT: u64 = 4;
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// No version of this program writes a longer `IDENT`.
const MAX_IDENT_BYTES: u64 = 4 << 10;

/// Held while an `IDENT` is rewritten, so that a start and [`forbid_rollback`] do not undo each other's
/// changes.
static REWRITE: Mutex<()> = Mutex::new(());

/// The text of a directory's `IDENT`, of any format.
pub(crate) struct IdentFile<'a> {
    directory: &'a Path,
    text: String,
}

impl<'a> IdentFile<'a> {
    /// Returns `None` for a directory without an owner.
    pub fn read(directory: &'a Path) -> Result<Option<Self>, DirError> {
        let path = directory.join(IDENT);
        let failed =
            |source| DirError::Io { path: directory.to_owned(), what: "reading IDENT", source };
        let bad = |reason: String| DirError::BadIdent { path: path.clone(), reason };
        match fs::metadata(&path) {
            Ok(metadata) if metadata.len() > MAX_IDENT_BYTES => {
                return Err(bad(format!("{} bytes are too many", metadata.len())));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error)),
        }
        let text = String::from_utf8(fs::read(&path).map_err(failed)?)
            .map_err(|_| bad("it is not text in UTF-8".to_owned()))?;
        Ok(Some(IdentFile { directory, text }))
    }

    /// The value in the line `name = value`.
    pub fn value(&self, name: &str) -> Option<&str> {
        // An editor may have added a byte order mark.
        let lines = self.text.trim_start_matches('\u{feff}').split(['\n', '\r']);
        let mut fields = lines.filter_map(|line| line.split_once('='));
        fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
    }

    fn number(&self, name: &str) -> Result<u64, DirError> {
        let bad = |reason| DirError::BadIdent { path: self.directory.join(IDENT), reason };
        let value = self.value(name).ok_or_else(|| bad(format!("it says no {name}")))?;
        value.parse().map_err(|_| bad(format!("its {name} is not a number")))
    }

    pub fn format(&self) -> Result<u64, DirError> {
        self.number("format")
    }

    pub fn owner(&self) -> Result<Ident, DirError> {
        Ok(Ident { cluster_id: self.number("cluster")?, store_id: self.number("store")? })
    }

    /// The stamp of a directory that this version can open as it is.
    pub fn stamp(&self) -> Result<Stamp, DirError> {
        // The format comes first, because another format may have other fields.
        let found = self.format()?;
        if !(BASE_FORMAT..=NEWEST_FORMAT).contains(&found) {
            return Err(DirError::UnknownFormat { path: self.directory.to_owned(), found });
        }
        Ok(Stamp {
            owner: self.owner()?,
            lineage: self.number("lineage")?,
            generation: self.number("generation")?,
            log_sequence: self.number("log-sequence")?,
        })
    }
}

pub(crate) fn to_text(format: u64, stamp: &Stamp) -> String {
    let mut text = format!("format = {format}\n{}", identity(stamp));
    let Stamp { generation, log_sequence, .. } = stamp;
    let _ = writeln!(
        text,
        "generation = {generation}\nlog-sequence = {log_sequence}\nversion = {VERSION}"
    );
    text
}

/// The lines that distinguish a directory from every other, also from a later one of the same store.
pub(crate) fn identity(stamp: &Stamp) -> String {
    let Stamp { owner: Ident { cluster_id, store_id }, lineage, .. } = stamp;
    format!("cluster = {cluster_id}\nstore = {store_id}\nlineage = {lineage}\n")
}

/// Replaces the stamp durably. The format never goes back.
pub(crate) fn write_stamp(directory: &Path, stamp: &Stamp) -> Result<(), DirError> {
    let _rewriting = REWRITE.lock();
    let format = IdentFile::read(directory)?.map_or(Ok(BASE_FORMAT), |file| file.format())?;
    write(directory, format.max(MIN_WRITTEN_FORMAT), stamp)
}

fn write(directory: &Path, format: u64, stamp: &Stamp) -> Result<(), DirError> {
    replace_file(directory, IDENT, to_text(format, stamp).as_bytes()).map_err(|source| {
        DirError::Io { path: directory.to_owned(), what: "writing IDENT", source }
    })
}

/// Raises the directory's format durably to at least `format`, so that releases that read only older ones
/// refuse it. The directory may be open. A repeated call changes nothing.
///
/// # Errors
/// When the directory has no owner yet, or the disk fails.
pub fn forbid_rollback(directory: &Path, format: u64) -> Result<(), DirError> {
    assert!(format <= NEWEST_FORMAT, "a release writes no format that it cannot read");
    let _rewriting = REWRITE.lock();
    let file = IdentFile::read(directory)?.ok_or_else(|| DirError::Io {
        path: directory.to_owned(),
        what: "reading IDENT",
        source: io::ErrorKind::NotFound.into(),
    })?;
    let stamp = file.stamp()?;
    if file.format()? >= format { Ok(()) } else { write(directory, format, &stamp) }
}

/// Builds the end of the message of [`DirError::UnknownFormat`], with the writer's version from
/// `IDENT`.
pub(crate) fn explain_format(directory: &Path, found: u64) -> String {
    if found < BASE_FORMAT {
        return format!(
            "which Esker {VERSION} cannot open as it is; nothing was changed: start a node on it, \
             which migrates format 1"
        );
    }
    let file = IdentFile::read(directory).ok().flatten();
    let version = file.as_ref().and_then(|file| file.value("version"));
    let writer = match version.map(|version| version.trim_matches('"')) {
        Some(version) if !version.is_empty() => format!("Esker {}", version.escape_debug()),
        _ => "a newer Esker".to_owned(),
    };
    format!(
        "written by {writer}, but Esker {VERSION} reads only formats up to {NEWEST_FORMAT}; nothing \
         was changed: run the version that wrote it, or a later one"
    )
}
