//! The calls of the service `bulkpb.Backup`. [`BulkClient`](crate::bulk::BulkClient) makes them.

use esker_rpc::proto::bulkpb::backup_client::BackupClient;
use esker_rpc::proto::bulkpb::*;
use esker_rpc::proto::esker::KeyBounds;
use esker_rpc::proto::pdpb::ResponseHeader;
use esker_rpc::server::MAX_MESSAGE_BYTES;

use crate::error::ClientError;
use crate::placement::{HasHeader, PlacementCalls};

impl_has_header!(
    Done,
    GetBypassesResponse,
    GetMetadataResponse,
    GetStatusResponse,
    RestoreMetadataResponse,
);

impl PlacementCalls {
    /// Reports that a store is about to delete the versions of a range, or has deleted them.
    pub async fn record_bypass(&self, bypass: Bypass) -> Result<(), ClientError> {
        let bypass = Some(bypass);
        call!(self, BackupClient::record_bypass, RecordBypassRequest { bypass: bypass }).await?;
        Ok(())
    }

    pub(crate) async fn backup_status(&self) -> Result<GetStatusResponse, ClientError> {
        call!(self, BackupClient::get_status, GetStatusRequest {}).await
    }

    pub(crate) async fn record_backup(&self, backup: LastBackup) -> Result<Done, ClientError> {
        let backup = Some(backup);
        call!(self, BackupClient::record_backup, RecordBackupRequest { backup: backup }).await
    }

    pub(crate) async fn mark_restore(&self, mark: MarkRestoreRequest) -> Result<Done, ClientError> {
        let marked = self.shared.call("mark_restore", |route, header| {
            let request = MarkRestoreRequest { header: Some(header), ..mark.clone() };
            async move { BackupClient::new(route.channel).mark_restore(request).await }
        });
        marked.await
    }

    /// For stores and backups. The records of versions that may have been deleted after a timestamp.
    pub async fn bypasses(&self, since: u64) -> Result<GetBypassesResponse, ClientError> {
        call!(self, BackupClient::get_bypasses, GetBypassesRequest { since_ts: since }).await
    }

    pub(crate) async fn hold_merges(
        &self,
        id: u64,
        ranges: Vec<KeyBounds>,
    ) -> Result<Done, ClientError> {
        call!(self, BackupClient::hold_merges, HoldMergesRequest { id: id, ranges: ranges }).await
    }

    pub(crate) async fn advance_clock(&self, past: u64) -> Result<Done, ClientError> {
        call!(self, BackupClient::advance_clock, AdvanceClockRequest { past_ts: past }).await
    }

    pub(crate) async fn metadata(&self) -> Result<Metadata, ClientError> {
        let response = call!(self, BackupClient::get_metadata, GetMetadataRequest {}).await?;
        response.metadata.ok_or_else(|| ClientError::malformed("get_metadata", "no metadata"))
    }

    /// Returns one line for each item that placement refused.
    pub(crate) async fn restore_metadata(
        &self,
        part: Metadata,
    ) -> Result<Vec<String>, ClientError> {
        let part = Some(part);
        let restored =
            call!(self, BackupClient::restore_metadata, RestoreMetadataRequest { metadata: part });
        Ok(restored.await?.skipped)
    }
}
