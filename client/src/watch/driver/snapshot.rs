//! The snapshot of transactional keys that a watch begins with, one page at a time.
//!
//! A scan's limit counts pairs, not bytes. So each page's limit follows from the sizes of the last one's pairs.

use std::time::Duration;

use bytes::Bytes;
use esker_rpc::convert::end_key;
use tokio::time::sleep;

use super::{Done, Driver};
use crate::error::ErrorKind;
use crate::kv::{Pair, after};
use crate::watch::{Change, ChangeKind, Event};

const MAX_PAGE_PAIRS: u32 = 512;

/// The size of a page whose pairs are no larger than those of the last.
const PAGE_BYTES: usize = 4 << 20;

/// The limit of the first page, and the factor by which a limit grows at most, or shrinks after a failure.
const PAGE_FACTOR: u32 = 8;

/// The pause before a page is read again from a region that is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct Page {
    pairs: Vec<Pair>,
    limit: u32,
}

impl Page {
    /// The first key and the limit of the next page, unless this is the last.
    fn next(&self) -> Option<(Bytes, u32)> {
        let (last, _) = self.pairs.last().filter(|_| self.pairs.len() == self.limit as usize)?;
        let largest = self.pairs.iter().map(|(key, value)| key.len() + value.len()).max()?;
        let fitting = (PAGE_BYTES / largest.max(1)) as u32;
        Some((after(last), fitting.clamp(1, self.limit * PAGE_FACTOR)))
    }
}

impl Driver {
    pub(super) fn begin_snapshot(&mut self) {
        self.read_page(self.range.start().clone(), PAGE_FACTOR);
    }

    fn read_page(&mut self, from: Bytes, limit: u32) {
        let Some((_, snapshot)) = &self.txn else { return };
        let (snapshot, to) = (snapshot.clone(), end_key(&self.range));
        let mut limit = limit.min(self.kv.scan_page).min(MAX_PAGE_PAIRS);
        // The first failure is that of the call that begins the watch.
        let waits = from != self.range.start();
        self.tasks.spawn(async move {
            loop {
                let error = match snapshot.scan(from.clone(), to.clone(), limit).await {
                    Ok(pairs) => return Done::SnapshotRead(Ok(Page { pairs, limit })),
                    Err(error) => error,
                };
                match error.kind() {
                    // The page may be larger than a store's largest response.
                    ErrorKind::Refused if limit > 1 => {}
                    ErrorKind::Unavailable | ErrorKind::Conflict if waits => {
                        sleep(RETRY_DELAY).await;
                    }
                    _ => return Done::SnapshotRead(Err(error)),
                }
                limit = limit.div_ceil(PAGE_FACTOR);
            }
        });
    }

    pub(super) fn deliver_page(&mut self, page: Page) {
        let (at, next) = (self.delivery.resolved, page.next());
        self.events.extend(page.pairs.into_iter().map(|(key, value)| {
            Event::Change(Change {
                kind: ChangeKind::Existing,
                key,
                value: Some(value),
                previous: None,
                start_ts: None,
                commit_ts: Some(at),
                expires_at: None,
            })
        }));
        match next {
            Some((from, limit)) => self.read_page(from, limit),
            None => {
                self.events.push_back(Event::Resolved(at));
                self.subscribe_all();
            }
        }
    }
}
