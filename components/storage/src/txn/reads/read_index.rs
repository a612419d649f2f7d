//! `ReadIndex`: the leader's part of a read on another replica.
//!
//! The leader prepares as it would for a read of its own, and then confirms that it leads. By then,
//! every async commit that it proposed at or before that timestamp is applied. Every later one
//! commits above the timestamp, even under a later leader.

use esker_model::Timestamp;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_raftstore::{RequestContext, RequestError};
use esker_rpc::proto::kvrpcpb::{KeyError, ReadIndexRequest, ReadIndexResponse};
use tokio::time::timeout;

use crate::target::{Target, maintenance_context};
use crate::txn::key;
use crate::txn::lock_table::Span;
use crate::{Storage, StorageError};

pub(crate) async fn read_index(
    storage: &Storage,
    request: ReadIndexRequest,
) -> Result<ReadIndexResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let ts = storage.checked_bound(target.region, request.start_ts).await?;
    let ranges: Vec<_> = request
        .ranges
        .into_iter()
        .filter_map(|range| key::range(&range.start_key, &range.end_key))
        .collect();
    storage.txn().reservations.yield_to_earlier(ts, Span::Ranges(&ranges)).await;
    let locked = storage.txn().lock_table.before_read(ts, Span::Ranges(&ranges)).await.err();
    let context = RequestContext { replica_read: false, ..target.context };
    let view = storage.view(Target { context, ..target }).await?;
    let read_index = storage.store().status(view.descriptor().id).await?.commit.0;
    Ok(ReadIndexResponse {
        read_index,
        locked: locked.and_then(|error| error.locked),
        region_error: None,
    })
}

impl Storage {
    /// Asks the region's leader to do its part of a read on this replica.
    pub(super) async fn announce_read(
        &self,
        target: Target,
        ts: Timestamp,
        span: Span<'_>,
    ) -> Result<(), StorageError> {
        let region = target.region;
        let replica =
            self.store().delegates().get(region).ok_or(RequestError::RegionNotFound(region))?;
        let context = Some(maintenance_context(region, target.context.epoch));
        let request = ReadIndexRequest { context, start_ts: ts.0, ranges: span.to_ranges() };
        let response = match replica.leader() {
            Some(leader) => timeout(2 * RETRY_TIMEOUT, self.call_store(leader, request))
                .await
                .ok()
                .and_then(Result::ok),
            None => None,
        };
        match response {
            Some(ReadIndexResponse { region_error: None, locked: None, .. }) => Ok(()),
            Some(ReadIndexResponse { region_error: None, locked, .. }) => {
                Err(KeyError { locked, ..KeyError::default() }.into())
            }
            // Prefer this replica's own error, which may say more precisely what is wrong with the
            // request.
            _ => Err(self
                .view(target)
                .await
                .err()
                .unwrap_or(RequestError::ReadIndexNotReady(region).into())),
        }
    }
}
