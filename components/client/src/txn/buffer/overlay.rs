//! The pages of a scan in a transaction: stored rows, with the buffer on top.
//!
//! A page's cost is proportional to its rows, however much is buffered. It walks an index of the
//! buffered values that leaves out deletions. It also remembers runs of stored rows that the buffer
//! hides, and skips them the next time. So a loop that deletes the first row and scans again takes
//! linear time.

use std::collections::BTreeMap;

use bytes::Bytes;
use esker_model::KeyRange;

use super::{Buffer, Value};
use crate::error::ClientError;
use crate::kv::{MAX_SCAN_PAGE, Pair, after};
use crate::scan::{Page, PageRequest, Source};
use crate::txn::integer;
use crate::txn::range_set::{RangeSet, below_key, from_key};
use crate::txn::snapshot::Pages;
use crate::txn::view::View;

pub(in crate::txn) struct Overlay {
    /// The buffer as it was when the scan was created.
    buffer: Buffer,
    /// The buffer's hidden ranges at that time, and those that this scan has found. A later scan
    /// finds rows hidden that this one must show.
    hidden: RangeSet,
    view: View,
    pages: Option<Pages>,
    /// How many stored rows to ask for at least. It doubles while all of them are hidden, which
    /// crosses a long run that is not known yet in few requests.
    min_rows: u32,
}

#[tonic::async_trait]
impl Source for Overlay {
    async fn read(&mut self, request: PageRequest) -> Result<Page, ClientError> {
        let (limit, reverse) = (request.limit.min(MAX_SCAN_PAGE) as usize, request.reverse);
        let mut own: Vec<Bytes> = {
            let keys = self.buffer.present_in(&request.range).cloned();
            if reverse { keys.rev().take(limit).collect() } else { keys.take(limit).collect() }
        };
        // If the buffered rows already fill the page, stored rows beyond them are not needed.
        let (part, mut rest) = match own.last().filter(|_| own.len() == limit) {
            Some(last) => (through(&request.range, last, reverse), request.rest_after(last)),
            None => (Some(request.range.clone()), None),
        };
        let mut pairs = Vec::new();
        if let Some(range) = part.and_then(|part| self.hidden.skip(&part, reverse)) {
            let limit = request.limit.max(self.min_rows);
            let page = self.visible_rows(PageRequest { range, limit, ..request.clone() }).await?;
            if let Some(unread) = page.rest {
                own.retain(|key| !unread.contains(key));
                rest = Some(rest.map_or(unread.clone(), |rest| rest.spanning(&unread)));
            }
            pairs = page.pairs;
        }
        if !own.is_empty() {
            pairs = self.merge(pairs, own, &request)?;
        }
        if pairs.len() > request.limit as usize {
            pairs.truncate(request.limit as usize);
            rest = pairs.last().and_then(|(last, _)| request.rest_after(last));
        }
        Ok(Page { pairs, rest })
    }
}

impl Overlay {
    pub(in crate::txn) fn new(buffer: &Buffer, view: View) -> Self {
        let hidden = buffer.hidden.lock().clone();
        Overlay { buffer: buffer.clone(), hidden, view, pages: None, min_rows: 0 }
    }

    /// A page of stored rows, without those that the buffer hides.
    async fn visible_rows(&mut self, request: PageRequest) -> Result<Page, ClientError> {
        let pages = match &mut self.pages {
            Some(pages) => pages,
            unset => unset.insert(self.view.snapshot().await?.pages()),
        };
        let Page { pairs: stored, rest } = pages.read(request.clone()).await?;
        if self.buffer.entries.is_empty() && self.buffer.deleted.is_empty() {
            return Ok(Page { pairs: stored, rest });
        }
        let is_hidden = |(key, _): &Pair| matches!(self.buffer.value(key), Value::Known(_));
        let mut pairs: Vec<Pair> = Vec::with_capacity(stored.len());
        for rows in stored.chunk_by(|a, b| is_hidden(a) == is_hidden(b)) {
            if !is_hidden(&rows[0]) {
                pairs.extend_from_slice(rows);
                continue;
            }
            // The run begins right after the last visible row, so that it joins the run before it.
            let unread = match pairs.last() {
                Some((visible, _)) => request.rest_after(visible),
                None => Some(request.range.clone()),
            };
            let (last, _) = &rows[rows.len() - 1];
            let run = unread.and_then(|unread| through(&unread, last, request.reverse));
            let run = run.expect("a row lies in the range that was unread");
            self.buffer.hidden.lock().insert(run.clone());
            self.hidden.insert(run);
        }
        let is_all_hidden = pairs.is_empty() && !stored.is_empty();
        self.min_rows =
            if is_all_hidden { request.limit.saturating_mul(2).min(MAX_SCAN_PAGE) } else { 0 };
        Ok(Page { pairs, rest })
    }

    /// Adds the rows of buffered keys to stored ones.
    fn merge(
        &self,
        stored: Vec<Pair>,
        own: Vec<Bytes>,
        request: &PageRequest,
    ) -> Result<Vec<Pair>, ClientError> {
        let mut rows: BTreeMap<Bytes, Bytes> = stored.into_iter().collect();
        for key in own {
            let value = match self.buffer.value(&key) {
                _ if request.keys_only => Bytes::new(),
                Value::Known(Some(value)) => value,
                Value::Operands(operands) => integer::apply(operands, &key, rows.get(&key))?,
                Value::Known(None) | Value::Stored => unreachable!("the key is present"),
            };
            rows.insert(key, value);
        }
        let rows = rows.into_iter();
        Ok(if request.reverse { rows.rev().collect() } else { rows.collect() })
    }
}

/// The part of `range` that a scan has passed once it has read the row `last`.
fn through(range: &KeyRange, last: &Bytes, reverse: bool) -> Option<KeyRange> {
    if reverse { from_key(range, Some(last)) } else { below_key(range, &after(last)) }
}
