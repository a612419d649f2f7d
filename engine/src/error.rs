//! The errors of an engine, each with a message of one line.

use std::ffi::{CStr, c_char};
use std::fmt;
use std::path::PathBuf;

use thiserror::Error;

/// Which of the two RocksDB instances of a store an error comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineName {
    /// The key-value engine, to which the log's entries are applied.
    Kv,
    /// The Raft log of all regions of a store.
    Log,
}

impl fmt::Display for EngineName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            EngineName::Kv => "key-value engine",
            EngineName::Log => "raft log",
        })
    }
}

/// Why an engine failed to open, read or write.
#[derive(Debug, Error)]
pub enum EngineError {
    /// RocksDB cannot open the files in a directory.
    #[error("cannot open the {engine} in {}: {reason}", dir.display())]
    Open {
        /// The engine that failed.
        engine: EngineName,
        /// Its directory.
        dir: PathBuf,
        /// RocksDB's own message.
        reason: String,
    },
    /// Data on disk is not what was written. The store must stop, because further reads could
    /// return wrong data.
    #[error(
        "the {engine} in {} is corrupt, found by {action}: {reason}; \
         take this store out of the cluster and let its replicas be rebuilt",
        dir.display()
    )]
    Corruption {
        /// The engine that failed.
        engine: EngineName,
        /// Its directory.
        dir: PathBuf,
        /// What the engine was doing when it found the corruption.
        action: &'static str,
        /// RocksDB's own message. For a failed checksum it names the file and the offset.
        reason: String,
    },
    /// The disk or RocksDB failed, for example for lack of space. After a failed write, it is unknown
    /// which of the batch's changes are stored.
    #[error("{action} failed in the {engine} in {}: {reason}", dir.display())]
    Storage {
        /// The engine that failed.
        engine: EngineName,
        /// Its directory.
        dir: PathBuf,
        /// What the engine was doing.
        action: &'static str,
        /// RocksDB's own message.
        reason: String,
    },
    /// A requested entry is not in the log: it was never written, or has been deleted.
    #[error("the raft log of group {group} has no entry {index}")]
    Gap {
        /// The id of the Raft group, which equals that of its region.
        group: u64,
        /// The entry's index.
        index: u64,
    },
    /// A short scan met more deleted pairs than it may skip in one step.
    #[error("there are too many deleted pairs for a short scan")]
    TooManyDeleted,
    /// An SST file of an incoming snapshot cannot be written or used.
    #[error("cannot {action} the SST file {}: {reason}", path.display())]
    Sst {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// RocksDB's own message.
        reason: String,
    },
}

impl EngineError {
    /// Whether the stored bytes themselves are wrong, so that the store must stop.
    pub fn is_corruption(&self) -> bool {
        matches!(self, EngineError::Corruption { .. })
    }

    /// Whether the cause is a full disk, in which case a later attempt may succeed.
    pub fn is_no_space(&self) -> bool {
        match self {
            EngineError::Open { reason, .. }
            | EngineError::Storage { reason, .. }
            | EngineError::Sst { reason, .. } => is_no_space(reason),
            EngineError::Corruption { .. }
            | EngineError::Gap { .. }
            | EngineError::TooManyDeleted => false,
        }
    }
}

/// Takes the error message that a call of RocksDB's C interface left. Returns `None` if it left none.
///
/// # Safety
/// `message` is null, or a string that RocksDB allocated and that is not used afterwards.
pub(crate) unsafe fn take_message(message: *mut c_char) -> Option<String> {
    // Safety: the caller guarantees that RocksDB allocated the string, and does not use it again.
    (!message.is_null()).then(|| unsafe {
        let reason = CStr::from_ptr(message).to_string_lossy().into_owned();
        librocksdb_sys::rocksdb_free(message.cast());
        reason
    })
}

/// The message with which RocksDB and the operating system report a full disk.
const NO_SPACE: &str = "No space left on device";

/// Whether RocksDB gives this reason because the disk is full.
pub(crate) fn is_no_space(reason: &str) -> bool {
    reason.contains(NO_SPACE)
}
