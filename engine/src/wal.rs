//! The WAL scanner, which reads the log's WAL files before RocksDB recovers them.
//!
//! RocksDB's recovery cannot tell whether a WAL is intact. It treats a corrupt length in the last block
//! as the end of the file, replays a file whose predecessor is missing, refuses a torn record that was
//! never acknowledged, and then deletes the evidence. [`scan`] changes nothing. It returns how far the
//! sequence numbers run without a gap, and what follows that point.

mod format;

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

pub(crate) use self::format::Salt;
use self::format::Wal;
pub use self::format::wal_bytes;
use crate::stamp::Stamp;

/// The result of scanning the WAL files.
#[derive(Debug)]
pub(crate) struct Scan {
    /// The last sequence number before the first gap or flaw.
    pub end: u64,
    /// The last directory stamp up to `end`.
    pub stamp: Option<Stamp>,
    pub tail: Tail,
    /// Whether any WAL file exists. RocksDB always leaves at least one.
    pub has_files: bool,
    /// The files that have bytes after `end`.
    excess: Vec<Excess>,
}

#[derive(Debug)]
struct Excess {
    file: PathBuf,
    intact_bytes: u64,
    /// Whether the bytes after the intact ones are only padding.
    is_padding: bool,
}

/// What follows the intact prefix.
#[derive(Debug)]
pub(crate) enum Tail {
    /// Nothing, or a batch that is truncated or ends in zeros.
    Torn,
    /// Either writes that a power loss tore, or last writes that are corrupt. The bytes do not tell
    /// which.
    Ambiguous(Position),
    /// A flaw or a gap that is followed by a completed sync. No power loss leaves that.
    Corrupt(Position),
}

#[derive(Debug)]
pub(crate) struct Position {
    pub file: PathBuf,
    pub offset: usize,
}

impl Scan {
    /// Removes everything after the intact prefix, so that RocksDB recovers exactly that prefix. It
    /// need not be durable: after a crash the next scan finds the same.
    pub fn truncate(&self) -> io::Result<()> {
        for Excess { file, intact_bytes, is_padding } in &self.excess {
            if !is_padding {
                tracing::warn!(file = %file.display(), offset = intact_bytes, "dropping the torn tail of a WAL");
            }
            OpenOptions::new().write(true).open(file)?.set_len(*intact_bytes)?;
        }
        Ok(())
    }
}

/// Scans the WAL files in `directory` from number `first_wal` on, as RocksDB recovers them. Its SST files
/// hold the changes up to `flushed`. Holds one file in memory at a time, which is about the size of a
/// memtable.
pub(crate) fn scan(directory: &Path, first_wal: u64, flushed: u64) -> io::Result<Scan> {
    let files = files(directory)?;
    let has_files = !files.is_empty();
    let mut scan =
        Scan { end: flushed, stamp: None, tail: Tail::Torn, has_files, excess: Vec::new() };
    // `Some` once a flaw or a gap has been found: whether the last batch after it was certainly synced.
    // A power loss may lose some unsynced writes and keep later ones. But a sync covers all earlier
    // writes, and ends before the next write begins. So a batch that follows a synced one proves that
    // the gap had been synced.
    let mut orphan_was_synced: Option<bool> = None;
    for (number, file) in files.into_iter().filter(|(number, _)| *number >= first_wal) {
        let data = fs::read(&file)?;
        let wal = Wal::new(&data, number, scan.end);
        let position = |offset| Position { file: file.clone(), offset };
        let (mut at, mut intact, mut has_later_batch) = (0, 0, false);
        while at < data.len() {
            let batch = match wal.batch(at) {
                Ok(batch) => batch,
                Err(_) if orphan_was_synced.is_some() => break,
                Err(flaw) => {
                    let later = wal.find_later_batch(at, scan.end);
                    has_later_batch = later.is_some();
                    if has_later_batch || !wal.looks_torn(at, flaw) {
                        scan.tail = Tail::Ambiguous(position(at));
                    }
                    let Some(later) = later else { break };
                    (at, orphan_was_synced) = (later, Some(false));
                    continue;
                }
            };
            match orphan_was_synced {
                // A batch that was flushed has lower numbers.
                None if batch.first <= scan.end + 1 => {
                    if batch.last() > scan.end {
                        (scan.end, scan.tail) = (batch.last(), Tail::Torn);
                        scan.stamp = batch.stamp().or(scan.stamp);
                    }
                    intact = batch.end;
                }
                None if at == 0 => {
                    scan.tail = Tail::Ambiguous(position(at));
                    orphan_was_synced = Some(batch.is_synced());
                }
                Some(false) => orphan_was_synced = Some(batch.is_synced()),
                None | Some(true) => return Ok(Scan { tail: Tail::Corrupt(position(at)), ..scan }),
            }
            at = batch.end;
        }
        if intact < data.len() {
            let is_padding = !has_later_batch && wal.is_unwritten(intact);
            scan.excess.push(Excess { file, intact_bytes: intact as u64, is_padding });
        }
    }
    Ok(scan)
}

/// The WAL files and their numbers, oldest first.
pub(crate) fn files(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut numbered = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok());
        numbered.extend(number.map(|number| (number, entry.path())));
    }
    numbered.sort();
    Ok(numbered)
}
