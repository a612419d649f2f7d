//! The spans of keys that restores have written or are writing. There is no I/O here.
//!
//! A span is fenced until its restore finishes. From then on, its earlier revisions count as
//! compacted, because a client may have seen changes that the restored keys lack, possibly in a
//! cluster that is now lost. Other keys keep their history and their watches.

use bytes::Bytes;
use prost::Message;

use crate::error::{Error, Result};
use crate::span::Span;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Restore {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub end: Option<Bytes>,
    /// The first revision at which the keys can be read. `None` while they are fenced.
    #[prost(int64, optional, tag = "4")]
    pub finished: Option<i64>,
    /// Whether restored pairs keep their `mod_revision`. That number identifies a version's row in
    /// the history, so it can be reused only where the history has no rows.
    #[prost(bool, tag = "5")]
    pub keeps_mod_revisions: bool,
    /// Whether the fence was lifted without all keys being restored.
    #[prost(bool, tag = "6")]
    pub is_given_up: bool,
}

impl Restore {
    pub fn span(&self) -> Span {
        Span { start: self.start.clone(), end: self.end.clone() }
    }
}

/// All restores, oldest first. They are stored in one row.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Restores {
    #[prost(message, repeated, tag = "1")]
    pub all: Vec<Restore>,
}

impl Restores {
    pub fn get(&self, id: u64) -> Option<&Restore> {
        self.all.iter().find(|restore| restore.id == id)
    }

    pub fn fenced(&self) -> impl Iterator<Item = Span> {
        self.all.iter().filter(|restore| restore.finished.is_none()).map(Restore::span)
    }

    /// Refuses a request's `key` and `range_end` if they name a fenced key.
    pub fn check_unfenced(&self, key: &[u8], range_end: &[u8]) -> Result<()> {
        if self.fenced().any(|span| span.overlaps(&Span::new(key, range_end))) {
            return Err(Error::Restoring);
        }
        Ok(())
    }

    /// The revision of the last finished restore of any key of the span, or zero.
    pub fn compacted(&self, span: &Span) -> i64 {
        let overlapping = self.all.iter().filter(|restore| restore.span().overlaps(span));
        overlapping.filter_map(|restore| restore.finished).max().unwrap_or(0)
    }
}
