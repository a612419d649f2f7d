//! The journal: batches that are committed as one record each, because their rows lie in several regions.
//!
//! The keyspace's content is the stores' rows, overlaid with the journal's. A checkpoint writes the
//! journal's rows to their regions and deletes the records. This module does no I/O.

use bytes::Bytes;

use crate::error::Result;
use crate::layout::{self, Head, Row};
use crate::storage::Writes;

/// A larger batch is not journaled, because the journal would write it twice.
pub const MAX_RECORD_BYTES: usize = 128 << 10;

/// The size charged for a record apart from its rows. It bounds the number of records that one
/// checkpoint deletes.
const RECORD_OVERHEAD: usize = 2 << 10;

#[derive(Clone)]
pub struct Journal {
    /// The head that is stored in its own row. The records follow its commit.
    pub base: Head,
    /// The latest content of each row that a checkpoint has yet to write. The head's row among them
    /// is never read.
    pub rows: Writes,
    pub bytes: usize,
}

pub fn size(writes: &Writes) -> usize {
    writes.iter().map(|(row, content)| row.len() + content.as_ref().map_or(0, Bytes::len)).sum()
}

impl Journal {
    pub fn new(base: Head) -> Journal {
        Journal { base, rows: Writes::new(), bytes: 0 }
    }

    pub fn push(&mut self, writes: Writes) {
        self.bytes += size(&writes) + RECORD_OVERHEAD;
        self.rows.extend(writes);
    }

    /// Adds the stored record that follows the head `last`, and returns the head after it.
    pub fn replay(&mut self, last: Head, record: &Row) -> Result<Head> {
        let (head, writes) = layout::decode_record(record, last.commits + 1)?;
        self.push(writes);
        Ok(head.with_claim_of(last))
    }

    /// The journal that remains after a checkpoint has written `written`, an earlier state of this
    /// journal that ended with the head `base`.
    pub fn after(&self, written: &Journal, base: Head) -> Journal {
        let left =
            self.rows.iter().filter(|(row, content)| written.rows.get(*row) != Some(content));
        let rows = left.map(|(row, content)| (row.clone(), content.clone())).collect();
        Journal { base, rows, bytes: self.bytes - written.bytes }
    }

    /// The deletions of all records up to and including the commit of `head`.
    pub fn deletions(&self, head: Head) -> impl Iterator<Item = (Bytes, Option<Bytes>)> + use<> {
        (self.base.commits + 1..=head.commits).map(|commit| (layout::record_row(commit), None))
    }
}
