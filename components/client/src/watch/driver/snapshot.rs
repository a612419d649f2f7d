//! The snapshot of transactional keys that a watch begins with, one page at a time.

use std::time::Duration;

use esker_model::{KeyRange, Timestamp};
use tokio::time::sleep;

use super::{Done, Driver};
use crate::error::ErrorKind;
use crate::scan::{Page, PageRequest, Source};
use crate::watch::{Change, ChangeKind, Event};

const MAX_PAGE_PAIRS: u32 = 512;

/// The pause before a page is read again from a region that is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Driver {
    pub(super) fn begin_snapshot(&mut self) {
        self.read_page(self.range.clone());
    }

    fn read_page(&mut self, range: KeyRange) {
        let Some((_, snapshot)) = &self.txn else { return };
        let mut pages = snapshot.pages();
        let limit = self.kv.scan_page.min(MAX_PAGE_PAIRS);
        // A failure of the first page fails the call that opens the watch. Later pages are retried.
        let waits = range != self.range;
        let request = PageRequest { range, reverse: false, limit, keys_only: false };
        self.tasks.spawn(async move {
            loop {
                let error = match pages.read(request.clone()).await {
                    Ok(page) => return Done::SnapshotRead(Ok((page, pages.expiries))),
                    Err(error) => error,
                };
                match error.kind() {
                    ErrorKind::Unavailable | ErrorKind::Conflict if waits => {
                        sleep(RETRY_DELAY).await;
                    }
                    _ => return Done::SnapshotRead(Err(error)),
                }
            }
        });
    }

    pub(super) fn deliver_page(&mut self, (page, expiries): (Page, Vec<(usize, Timestamp)>)) {
        let (at, mut expiries) = (self.delivery.resolved, expiries.into_iter().peekable());
        self.events.extend(page.pairs.into_iter().enumerate().map(|(index, (key, value))| {
            Event::Change(Change {
                kind: ChangeKind::Existing,
                key,
                value: Some(value),
                previous: None,
                start_ts: None,
                commit_ts: Some(at),
                expires_at: None,
                expires_ts: expiries.next_if(|(of, _)| *of == index).map(|(_, ts)| ts),
            })
        }));
        match page.rest {
            Some(rest) => self.read_page(rest),
            None => {
                self.events.push_back(Event::Resolved(at));
                self.subscribe_all();
            }
        }
    }
}
