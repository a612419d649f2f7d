//! Faults that lose or corrupt the synced tail of a log's WAL, and the audit of their outcome.
//!
//! [`LogAudit`] follows each machine's log in every run, whatever the faults. A store or member
//! must never run with less than it had synced, and must never be abandoned as corrupt if its WAL
//! was left intact.

use std::fs;
use std::io;
use std::path::Path;

use esker_model::StoreId;

use crate::disk::written_bytes;

/// A fault that hits the newest WAL file while its machine is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalFault {
    /// This many bytes are truncated from its end.
    Shortened {
        bytes: usize,
    },
    Missing,
    /// One bit is flipped, this many bits before its end.
    BitFlipped {
        bits_from_end: usize,
    },
}

impl WalFault {
    /// Applies the fault to the log in `folder`. Positions before the file's beginning wrap around.
    pub fn inflict(self, folder: &Path) -> io::Result<()> {
        let files = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
        let mut files = files.collect::<io::Result<Vec<_>>>()?;
        files.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
        let Some(file) = files.into_iter().max() else { return Ok(()) };
        let mut data = fs::read(&file)?;
        data.truncate(written_bytes(&file, 0)? as usize);
        let length = data.len();
        match self {
            WalFault::Missing => return fs::remove_file(file),
            _ if length == 0 => {}
            WalFault::Shortened { bytes } => data.truncate(length - bytes % length),
            WalFault::BitFlipped { bits_from_end } => {
                data[length - 1 - bits_from_end / 8 % length] ^= 1 << (bits_from_end % 8);
            }
        }
        fs::write(file, data)
    }

    /// The name under which it is counted.
    pub fn name(self) -> &'static str {
        match self {
            WalFault::Shortened { .. } => "WALs shortened",
            WalFault::Missing => "WALs missing",
            WalFault::BitFlipped { .. } => "WALs with a flipped bit",
        }
    }
}

/// The simulator's own record of one machine's log, independent of the disk.
#[derive(Default)]
pub struct LogAudit {
    /// The store or member that ran last, and how far it had synced its log.
    synced: Option<(StoreId, u64)>,
    /// Whether a [`WalFault`] has been inflicted since then.
    pub is_corrupt: bool,
}

impl LogAudit {
    /// Records that the running store has synced its log up to `sequence`, and may have
    /// acknowledged that much.
    pub fn record(&mut self, store: StoreId, sequence: u64) {
        self.synced = Some((store, sequence));
    }

    /// Checks a store that is about to run with a log recovered up to `sequence`. Returns whether
    /// it replaces a store with a corrupt WAL.
    ///
    /// # Errors
    /// When it has lost synced writes, or replaces a store whose log was intact.
    pub fn admit(&mut self, store: StoreId, sequence: u64) -> Result<bool, String> {
        let is_corrupt = std::mem::take(&mut self.is_corrupt);
        match self.synced.replace((store, sequence)) {
            Some((last, synced)) if last == store && sequence < synced => {
                Err(format!("store {store} starts at change {sequence}, and had synced {synced}"))
            }
            Some((last, _)) if last != store && !is_corrupt => {
                Err(format!("store {last} was abandoned, although its log was intact"))
            }
            last => Ok(last.is_some_and(|(last, _)| last != store)),
        }
    }
}
