//! The staging folders of a migration. Every step here may be repeated after a crash.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::directory::{DirError, IDENT, KV, LOG};
use crate::ident::IdentFile;

/// The name of the staging folder: in the directory, and in the folder of each engine.
pub(super) const STAGING: &str = "migration";
/// The staged file whose rename to `IDENT` commits the migration.
pub(super) const COMMITTED_IDENT: &str = "COMMITTED";
/// The line that `IDENT` has from the commit until the staged files are installed.
pub(super) const MIGRATING_FROM: &str = "migrating-from";

fn folders(directory: &Path) -> [PathBuf; 3] {
    [directory.join(KV), directory.join(LOG), directory.to_owned()].map(|part| part.join(STAGING))
}

/// The files in a folder, without its subfolders.
pub(super) fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            files.push(entry.path());
        }
    }
    Ok(files)
}

/// The path that `file` has when it lies in `folder`.
fn within(folder: &Path, file: &Path) -> PathBuf {
    folder.join(file.file_name().unwrap_or_default())
}

fn sync_path(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes new staging folders, with a copy of the key-value engine.
pub(super) fn create(directory: &Path) -> io::Result<()> {
    remove(directory)?;
    folders(directory).iter().rev().try_for_each(|folder| crate::private::create_dir(folder))?;
    let kv = directory.join(KV);
    for file in files(&kv)? {
        let copy = within(&kv.join(STAGING), &file);
        // RocksDB never changes an SST file, so both engines can share it.
        if file.extension().is_some_and(|extension| extension == "sst") {
            fs::hard_link(&file, copy)?;
        } else {
            fs::copy(&file, copy)?;
        }
    }
    Ok(())
}

/// Makes all staged files and their names durable.
pub(super) fn sync(directory: &Path) -> io::Result<()> {
    for folder in folders(directory) {
        files(&folder)?.iter().try_for_each(|file| sync_path(file))?;
        sync_path(&folder)?;
        sync_path(&folder.join(".."))?;
    }
    Ok(())
}

pub(super) fn commit(directory: &Path) -> io::Result<()> {
    fs::rename(directory.join(STAGING).join(COMMITTED_IDENT), directory.join(IDENT))
}

/// Puts the staged files of a committed migration in place.
pub(super) fn install(directory: &Path) -> Result<(), DirError> {
    let steps = || {
        // The commit must be durable before the first old file is deleted.
        sync_path(directory)?;
        for engine in [KV, LOG].map(|name| directory.join(name)) {
            // The staged files are linked, not moved, because a retry after a crash needs them all.
            let staged = files(&engine.join(STAGING))?;
            files(&engine)?.iter().try_for_each(fs::remove_file)?;
            staged.iter().try_for_each(|file| fs::hard_link(file, within(&engine, file)))?;
            sync_path(&engine)?;
        }
        let records = directory.join(STAGING);
        for record in files(&records)?.iter().filter(|record| !record.ends_with(IDENT)) {
            fs::rename(record, within(directory, record))?;
        }
        sync_path(directory)?;
        fs::rename(records.join(IDENT), directory.join(IDENT))?;
        clean_up(directory)
    };
    steps().map_err(failed(directory))
}

fn clean_up(directory: &Path) -> io::Result<()> {
    // The final `IDENT` must be durable before the staged files are deleted.
    sync_path(directory)?;
    remove(directory)
}

/// Removes the staging folders, the top-level one last.
pub(super) fn remove(directory: &Path) -> io::Result<()> {
    folders(directory).iter().filter(|folder| folder.is_dir()).try_for_each(fs::remove_dir_all)
}

/// Finishes a migration that was interrupted after its commit. `file` has the current format.
pub(crate) fn resume(directory: &Path, file: &IdentFile<'_>) -> Result<(), DirError> {
    if file.value(MIGRATING_FROM).is_some() {
        tracing::warn!("finishing the interrupted migration of {}", directory.display());
        install(directory)
    } else if directory.join(STAGING).is_dir() {
        clean_up(directory).map_err(failed(directory))
    } else {
        Ok(())
    }
}

fn failed(directory: &Path) -> impl Fn(io::Error) -> DirError + '_ {
    move |source| DirError::Io {
        path: directory.to_owned(),
        what: "finishing its migration",
        source: io::Error::new(
            source.kind(),
            format!("{source}; no data is lost: remove the cause and start this version again"),
        ),
    }
}
