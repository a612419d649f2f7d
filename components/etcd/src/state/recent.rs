//! The latest changes, in whole revisions. Watches that keep up read nothing else.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::log::Change;

pub struct Recent {
    changes: VecDeque<Arc<Change>>,
    /// Every change from this revision on is here.
    first: i64,
    bytes: usize,
    max_bytes: usize,
}

impl Recent {
    pub fn new(first: i64, max_bytes: usize) -> Recent {
        Recent { changes: VecDeque::new(), first, bytes: 0, max_bytes }
    }

    pub fn push(&mut self, change: Arc<Change>) {
        self.bytes += change.bytes();
        self.changes.push_back(change);
    }

    /// Drops the oldest revisions until the others are within the bound.
    pub fn trim(&mut self) {
        while let Some(oldest) = self
            .changes
            .pop_front_if(|oldest| self.bytes > self.max_bytes || oldest.revision() < self.first)
        {
            self.bytes -= oldest.bytes();
            self.first = oldest.revision() + 1;
        }
    }

    /// The changes from a revision on; `None` if some have been dropped.
    pub fn since(&self, revision: i64) -> Option<impl Iterator<Item = &Arc<Change>>> {
        let first = self.changes.partition_point(|change| change.revision() < revision);
        (revision >= self.first).then(|| self.changes.range(first..))
    }
}
