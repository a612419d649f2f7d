//! The journal: batches that are committed as one record each, because their rows lie in several regions.
//!
//! The keyspace's content is what the stores have, with the journal's rows on top. A checkpoint writes those
//! rows to their regions and deletes the records. There is no I/O here.

use bytes::Bytes;

use crate::error::Result;
use crate::layout::{self, Head, Row};
use crate::storage::Writes;

/// A larger batch is not journaled, because the journal would write it twice.
pub const MAX_RECORD_BYTES: usize = 128 << 10;

/// What a record counts for beside its rows. It bounds the records that one checkpoint deletes.
const RECORD_OVERHEAD: usize = 2 << 10;

#[derive(Clone)]
pub struct Journal {
    /// The head that the stores have. The records follow its commit.
    pub base: Head,
    /// The latest content of each row that a checkpoint has yet to write. The head among them is never read.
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

    /// Takes in the stored record that follows the head `last`, and returns the head after it.
    pub fn replay(&mut self, last: Head, record: &Row) -> Result<Head> {
        let (head, writes) = layout::decode_record(record, last.commits + 1)?;
        self.push(writes);
        Ok(head.with_claim_of(last))
    }

    /// What is left after a checkpoint of an earlier state of this journal, which ended with the head `base`.
    pub fn after(&self, written: &Journal, base: Head) -> Journal {
        let left =
            self.rows.iter().filter(|(row, content)| written.rows.get(*row) != Some(content));
        let rows = left.map(|(row, content)| (row.clone(), content.clone())).collect();
        Journal { base, rows, bytes: self.bytes - written.bytes }
    }

    /// The deletions of all records up to that of the commit of `head`.
    pub fn deletions(&self, head: Head) -> impl Iterator<Item = (Bytes, Option<Bytes>)> + use<> {
        (self.base.commits + 1..=head.commits).map(|commit| (layout::record_row(commit), None))
    }
}
