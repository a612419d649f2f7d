//! Import and export of pairs as JSON Lines and CSV, and import from a cluster of TiKV's protocol.
//!
//! ```no_run
//! use esker_backup::text::{self, ExportOptions, Format, ImportOptions, Input};
//!
//! # async fn example(client: esker_client::KvClient) -> Result<(), Box<dyn std::error::Error>> {
//! let files = vec![Input::file("users.csv")];
//! let imported = text::import(&client, files, &ImportOptions::default()).await?;
//! println!("{} pairs were written", imported.pairs);
//!
//! let mut options = ExportOptions::default();
//! options.format = Format::JsonLines;
//! text::export(&client, std::fs::File::create("users.jsonl")?, &options).await?;
//! # Ok(())
//! # }
//! ```
//!
//! An import reads and sorts all its input before it writes. So a malformed row writes nothing, and
//! the last row of a key wins. What is exported reads back as the same bytes. Memory is bounded
//! whatever the size of the input.

mod charset;
mod export;
mod field;
mod import;
mod ingest;
mod json;
mod milestones;
mod pair_size;
mod read;
mod records;
mod scope;
mod sort;
mod table;
#[cfg(test)]
mod tests;
mod tikv;
mod write;

use std::path::Path;

use bytes::Bytes;

pub use charset::Charset;
pub use export::{ExportOptions, Exported, export};
pub use field::Encoding;
pub use import::{ImportOptions, Imported, check, import};
pub use read::{Column, Input, ReadOptions};
pub use tikv::{TikvOptions, import_from_tikv};

/// The format of a file of pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// One JSON object in each line.
    #[default]
    JsonLines,
    /// Cells that are separated by commas, or by another delimiter.
    Csv,
}

impl Format {
    /// The format that a file's extension stands for.
    pub fn of_path(path: &Path) -> Option<Format> {
        match &path.extension()?.to_str()?.to_lowercase()[..] {
            "jsonl" | "ndjson" | "json" => Some(Format::JsonLines),
            "csv" | "tsv" => Some(Format::Csv),
            _ => None,
        }
    }
}

/// A pair, with its key as its clients know it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Row {
    key: Bytes,
    value: Bytes,
    /// Seconds since 1970.
    expires_at_s: Option<u64>,
}

impl Row {
    fn bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }
}

/// Runs file I/O beside the runtime's threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> crate::Result<T> + Send + 'static,
) -> crate::Result<T> {
    joined(tokio::task::spawn_blocking(work).await)
}

/// The result of a task. Its panic becomes the caller's.
fn joined<T>(ended: Result<crate::Result<T>, tokio::task::JoinError>) -> crate::Result<T> {
    ended.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(crate::Error::new(crate::ErrorKind::Closed, "the runtime has stopped")),
    })
}

/// Extends an error's message with the outcome for the data.
fn with_outcome(error: &crate::Error, outcome: impl std::fmt::Display) -> crate::Error {
    crate::Error::new(error.kind(), format!("{error}; {outcome}"))
}
