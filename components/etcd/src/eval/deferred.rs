//! Deferred reads of large ranges in a transaction that writes. The sequencer evaluates one command
//! at a time, so reading such a range there would hold up all other writes.
//!
//! No write depends on the result of a range. So the batch keeps the view that the range would have read, and the
//! caller's task reads it after the commit.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::batch::Batch;
use super::range::range;
use crate::error::Result;
use crate::log::{Change, pair_bytes};
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::quotas::Budget;
use crate::span::Span;
use crate::state::State;
use crate::storage::Storage;
use crate::view::View;

/// Once a command's ranges have read this many bytes, they start no further read inside the batch.
pub const MAX_INLINE_READ_BYTES: usize = 256 << 10;

/// The memory of one uncommitted row in a deferred range's view. The row's bytes are shared.
const ROW_COPY_BYTES: usize = 96;

pub struct DeferredRange {
    request: RangeRequest,
    view: View,
    /// Whether the view shows the span as it is at the end of a revision. Counted spans are valid
    /// only then.
    is_countable: bool,
}

impl fmt::Debug for DeferredRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.request.fmt(f)
    }
}

impl DeferredRange {
    /// Records a change that follows the range in its transaction.
    pub(super) fn precede(&mut self, change: &Change) {
        let RangeRequest { key, range_end, .. } = &self.request;
        self.is_countable = self.is_countable
            && !(change.revision() == self.view.head.revision
                && Span::new(key, range_end).contains(&change.pair.key));
    }
}

impl Batch<'_> {
    /// Evaluates a command's range. A deferred range gets a response without a header, which
    /// [`complete`] fills in.
    pub(super) async fn range_or_defer(
        &mut self,
        request: &RangeRequest,
        budget: &mut Budget<'_>,
    ) -> Result<RangeResponse> {
        self.view.limit_reads(self.inline_read_bytes);
        let mut attempt = Budget::new(budget.quotas());
        let result = range(&self.view, self.committed_state(), request, &mut attempt).await;
        drop(attempt);
        self.inline_read_bytes = self.view.limit_reads(usize::MAX);
        match result {
            Ok(response) => {
                budget.charge(response.kvs.iter().map(pair_bytes).sum())?;
                Ok(response)
            }
            Err(error) if error == View::READ_LIMIT => {
                let view = self.view.fork(&Span::new(&request.key, &request.range_end));
                budget.charge(view.writes.len() * ROW_COPY_BYTES)?;
                // A count at an older revision may read the log, which the view lacks for this batch.
                let is_countable = request.revision <= 0;
                self.deferred.push(DeferredRange { request: request.clone(), view, is_countable });
                Ok(RangeResponse::default())
            }
            Err(error) => Err(error),
        }
    }
}

/// Reads the deferred ranges of a command that is committed, and puts them into its response.
pub async fn complete(
    response: &mut Response,
    deferred: Vec<DeferredRange>,
    storage: &Arc<dyn Storage>,
    state: &Mutex<State>,
    budget: &mut Budget<'_>,
) -> Result<()> {
    let mut places = Vec::new();
    find_places(response, &mut places);
    assert_eq!(places.len(), deferred.len(), "each deferred range has its place");
    for (place, DeferredRange { request, view, is_countable }) in places.into_iter().zip(deferred) {
        let view = view.through(storage);
        *place = range(&view, is_countable.then_some(state), &request, budget).await?;
    }
    Ok(())
}

fn find_places<'r>(response: &'r mut Response, places: &mut Vec<&'r mut RangeResponse>) {
    match response {
        Response::ResponseRange(range) => places.extend(range.header.is_none().then_some(range)),
        Response::ResponseTxn(txn) => {
            for nested in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
                find_places(nested, places);
            }
        }
        Response::ResponsePut(_) | Response::ResponseDeleteRange(_) => {}
    }
}
