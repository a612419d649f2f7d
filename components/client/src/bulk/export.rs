//! The export of transactional keys: chunks of committed versions, region after region.
//!
//! A timestamp fixes the data that is read, so stores keep no state between chunks, and any leader
//! can serve the next one.

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::convert::end_key;
use esker_rpc::proto::bulkpb::{ExportRequest, TxnId};

use super::{BulkClient, BulkError, Entry, LockWait};

/// The most transactions whose locks an export tells the stores to ignore. At this limit the list
/// starts over.
const MAX_PASSED_TXNS: usize = 256;

/// Which versions an export returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Versions {
    /// The value that each key has at this timestamp.
    At(Timestamp),
    /// Every put and deletion that was committed in an interval.
    Between {
        /// Exclusive.
        after: Timestamp,
        /// Inclusive.
        until: Timestamp,
    },
}

/// An export of transactional keys: see [`BulkClient::export_txn`].
pub struct TxnExport {
    client: BulkClient,
    after: Option<Timestamp>,
    until: Timestamp,
    /// The `start_key` and `resume_ts` of the next request; `None` at the end.
    position: Option<(Bytes, u64)>,
    end: Bytes,
    /// Transactions that commit after `until`, or never.
    passed: Vec<TxnId>,
    has_begun: bool,
}

impl BulkClient {
    /// Exports versions of a range. Set a [barrier](crate::PlacementClient::set_gc_barrier) at the earliest
    /// timestamp first, and keep it until the end.
    pub fn export_txn(&self, range: KeyRange, versions: Versions) -> TxnExport {
        let (after, until) = match versions {
            Versions::At(at) => (None, at),
            Versions::Between { after, until } => (Some(after), until),
        };
        TxnExport {
            client: self.clone(),
            after,
            until,
            position: Some((range.start().clone(), 0)),
            end: end_key(&range),
            passed: Vec::new(),
            has_begun: false,
        }
    }
}

impl TxnExport {
    /// The next chunk, which may be empty; `None` at the end. Keys ascend. The versions of a key come newest first,
    /// and may go on in the next chunk. After an error the call may be repeated.
    ///
    /// # Errors
    /// [`BulkError::TooOld`] if garbage collection has passed the earliest timestamp.
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>, BulkError> {
        if !self.has_begun {
            self.begin().await?;
        }
        let mut wait = LockWait::new();
        while let Some((start_key, resume_ts)) = self.position.clone() {
            let request = ExportRequest {
                context: None,
                start_key: start_key.clone(),
                end_key: self.end.clone(),
                until_ts: self.until.0,
                after_ts: self.after.map(|after| after.0),
                resume_ts,
                max_bytes: self.client.chunk_bytes,
                passed: self.passed.clone(),
            };
            let response = self.client.kv().call_region(&start_key, request).await?;
            if response.safe_point != 0 {
                let at = self.after.unwrap_or(self.until);
                return Err(BulkError::TooOld { at, safe_point: Timestamp(response.safe_point) });
            }
            let next = response.next_key.map(|key| (key, response.resume_ts));
            let is_blocked = !response.locks.is_empty();
            if is_blocked {
                if self.passed.len() >= MAX_PASSED_TXNS {
                    self.passed.clear();
                }
                let passed =
                    wait.resolve(&self.client.txn, response.locks, Some(self.until)).await?;
                self.passed.extend(passed);
            }
            let has_moved = next != self.position;
            self.position = next;
            if has_moved || !is_blocked {
                return Ok(Some(response.entries.into_iter().map(Entry::from_wire).collect()));
            }
        }
        Ok(None)
    }

    async fn begin(&mut self) -> Result<(), BulkError> {
        // A commit timestamp may be one that placement has not issued yet, so another transaction
        // could still commit at it.
        let now = self.client.txn.timestamp().await?;
        if self.until > now {
            let reason =
                format!("timestamp {} is in the future: it is {} now", self.until.0, now.0);
            return Err(BulkError::Declined { reason });
        }
        self.has_begun = true;
        Ok(())
    }
}
