//! The snapshot of transactional keys that a watch begins with, one page at a time.

use std::time::Duration;

use bytes::Bytes;
use esker_rpc::convert::end_key;
use tokio::time::sleep;

use super::{Done, Driver};
use crate::error::ErrorKind;
use crate::kv::after;
use crate::txn::Page;
use crate::watch::{Change, ChangeKind, Event};

const MAX_PAGE_PAIRS: u32 = 512;

/// The pause before a page is read again from a region that is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Driver {
    pub(super) fn begin_snapshot(&mut self) {
        self.read_page(self.range.start().clone());
    }

    fn read_page(&mut self, from: Bytes) {
        let Some((_, snapshot)) = &self.txn else { return };
        let (snapshot, to) = (snapshot.clone(), end_key(&self.range));
        let limit = self.kv.scan_page.min(MAX_PAGE_PAIRS);
        // A failure of the first page fails the call that opens the watch. Later pages are retried.
        let waits = from != self.range.start();
        self.tasks.spawn(async move {
            loop {
                let error = match snapshot.scan_page(from.clone(), to.clone(), limit).await {
                    Ok(page) => return Done::SnapshotRead(Ok(page)),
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

    pub(super) fn deliver_page(&mut self, page: Page) {
        let at = self.delivery.resolved;
        let next = page.pairs.last().filter(|_| page.has_more).map(|(last, _)| after(last));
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
            Some(from) => self.read_page(from),
            None => {
                self.events.push_back(Event::Resolved(at));
                self.subscribe_all();
            }
        }
    }
}
