//! The record that a store's log has diverged: a leader has contradicted a committed entry.
//!
//! Divergence means that acknowledged writes are missing elsewhere, and this directory may have
//! their only copy. If the store started again, the leader's next snapshot would overwrite them. So
//! the store refuses to start until an operator intervenes.

use std::path::Path;

use esker_common::text::Printable;
use esker_engine::{DataDir, replace_file};

use crate::error::{Error, ErrorKind};

const FILE: &str = "DIVERGED";

/// Records the divergence, which keeps the store from starting again. It blocks on the disk.
pub fn record(directory: &Path, finding: &str) {
    if let Err(error) = replace_file(directory, FILE, finding.as_bytes()) {
        eprintln!(
            "esker: cannot write {}: {error}; copy that directory before a restart",
            directory.join(FILE).display()
        );
    }
}

/// Returns the directory if no divergence is recorded in it.
///
/// # Errors
/// When a divergence is recorded, or the record cannot be read.
pub fn check(data: DataDir) -> Result<DataDir, Error> {
    let Some(finding) = data.read_record(FILE)? else { return Ok(data) };
    let message = format!(
        "it may have the only copy of acknowledged writes: {}; some node may run on an older copy \
         of its directory; copy this one, and then delete {} to start",
        Printable(&finding),
        data.path().join(FILE).display()
    );
    let message = format!("cannot start from {}: {message}", data.path().display());
    Err(Error::new(ErrorKind::DataLoss, message))
}
