//! Placement's records for backups and restores: its metadata, the ranges whose versions were
//! deleted, the last good backup, and the marks of unfinished restores.

use bytes::Bytes;
use esker_model::{Feature, KeyRange, Timestamp};
use esker_rpc::convert::key_range;
use esker_rpc::feed::Keys;
use esker_rpc::ownership::Ownership;
use esker_rpc::proto::bulkpb::{self, MarkRestoreRequest};
use esker_rpc::proto::keyspacepb::KeyspaceMeta;
use esker_rpc::proto::ownershippb::Range;
use esker_rpc::proto::pdpb::ErrorType;
use prost::Message;

use super::{BulkClient, BulkError, Space};
use crate::error::ClientError;

/// The most rules or shared settings in one request. Placement persists each one separately.
const MAX_ITEMS_PER_REQUEST: usize = 16;

/// A range of transactional keys whose versions `KvDeleteRange` or `UnsafeDestroyRange` may have removed.
///
/// An export shows no deletion for these versions. The recorded range and interval may be wider
/// than the real ones, so a backup copies the range again instead of clearing it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Bypass {
    /// The keys.
    pub range: KeyRange,
    /// Nothing was removed before this.
    pub began: Timestamp,
    /// Nothing was removed after this. It is in the future while the store has not reported the end.
    pub ended: Timestamp,
    /// No removed version was committed between this timestamp and `began`.
    pub newest_lost: Timestamp,
}

/// The last complete backup of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastBackup {
    /// The timestamp of its snapshot.
    pub at: Timestamp,
    /// Where it is.
    pub location: String,
}

/// A restore that is running, or that was interrupted and has left a part of its data.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnfinishedRestore {
    /// The id given to [`BulkClient::begin_restore`].
    pub id: String,
    /// The backup that is being restored.
    pub source: String,
    /// When it first began.
    pub began: Timestamp,
    /// Whether it has found its keys empty, and so may have written some.
    pub has_written: bool,
    fence: Vec<(Keys, KeyRange)>,
}

impl UnfinishedRestore {
    /// Whether the restore may write keys of this range. A restore of release 0.2.0 did not record
    /// its ranges.
    pub fn overlaps(&self, space: Space, range: &KeyRange) -> bool {
        self.fence.is_empty()
            || self
                .fence
                .iter()
                .any(|(keys, fenced)| *keys == space.keys() && fenced.overlaps(range))
    }
}

/// A cluster's last backup and its unfinished restores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupStatus {
    /// `None` if it has never been backed up.
    pub last_backup: Option<LastBackup>,
    /// Oldest first.
    pub restores: Vec<UnfinishedRestore>,
}

/// A cluster's keyspaces, placement rules, cluster settings, and the settings that its clients share.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metadata(bulkpb::Metadata);

impl Metadata {
    /// Encodes the metadata in a form that every later release reads.
    pub fn encode(&self) -> Bytes {
        self.0.encode_to_vec().into()
    }

    /// The inverse of [`encode`](Self::encode).
    pub fn decode(encoded: Bytes) -> Result<Metadata, BulkError> {
        bulkpb::Metadata::decode(encoded).map(Metadata).map_err(|error| BulkError::Declined {
            reason: format!("the keyspaces, rules and settings are unreadable: {error}"),
        })
    }

    /// The keyspaces in order of their ids, beginning with `DEFAULT`.
    pub fn keyspaces(&self) -> &[KeyspaceMeta] {
        &self.0.keyspaces
    }

    /// Keeps only the keyspaces for which `is_kept` is true.
    pub fn retain_keyspaces(&mut self, is_kept: impl Fn(&KeyspaceMeta) -> bool) {
        self.0.keyspaces.retain(is_kept);
    }
}

/// Converts placement's refusal of a request's content, and keeps its message.
fn declined(error: ClientError) -> BulkError {
    match error {
        ClientError::PlacementRefused { kind: ErrorType::InvalidValue, message, .. } => {
            BulkError::Declined { reason: message }
        }
        error => error.into(),
    }
}

impl BulkClient {
    /// The ranges that may have lost versions after a timestamp. Call this *after* an export: a
    /// deletion is recorded before it takes effect, so the result covers every deletion that the
    /// export saw.
    ///
    /// # Errors
    /// [`BulkError::TooOld`] below the safe point, where records are dropped.
    pub async fn bypasses(&self, since: Timestamp) -> Result<Vec<Bypass>, BulkError> {
        let found = self.placement().calls().bypasses(since.0).await?;
        if since.0 < found.safe_point {
            return Err(BulkError::TooOld { at: since, safe_point: Timestamp(found.safe_point) });
        }
        let read = |bypass: bulkpb::Bypass| {
            let keys = bypass.range.unwrap_or_default();
            Some(Bypass {
                // An empty range has lost nothing.
                range: key_range(keys.start_key, keys.end_key).ok()?,
                began: Timestamp(bypass.began_ts),
                ended: Timestamp(bypass.ended_ts),
                newest_lost: Timestamp(bypass.newest_lost_ts),
            })
        };
        Ok(found.bypasses.into_iter().filter_map(read).collect())
    }

    /// The cluster's metadata as it is now.
    pub async fn metadata(&self) -> Result<Metadata, BulkError> {
        Ok(Metadata(self.placement().calls().metadata().await?))
    }

    /// Creates the keyspaces of a backup with their ids, which are part of their keys. It may be repeated.
    ///
    /// # Errors
    /// [`BulkError::Declined`] if another keyspace has one of the names or ids. None was created then.
    pub async fn restore_keyspaces(&self, metadata: &Metadata) -> Result<(), BulkError> {
        let part =
            bulkpb::Metadata { keyspaces: metadata.0.keyspaces.clone(), ..Default::default() };
        self.placement().calls().restore_metadata(part).await.map(drop).map_err(declined)
    }

    /// Sets the rules and settings of a backup. Returns one line for each item that this cluster
    /// refuses: a rule that its stores cannot meet, or another number of replicas. It may be
    /// repeated.
    pub async fn restore_settings(&self, metadata: &Metadata) -> Result<Vec<String>, BulkError> {
        let bulkpb::Metadata { rules, settings, shared_settings, .. } = metadata.0.clone();
        let mut parts = Vec::new();
        if let Some(mut rules) = rules {
            // Rules from the HTTP API are set together. Rules from `esker rule` are set one by one.
            let commanded = std::mem::take(&mut rules.rules);
            let are_commanded = rules.layers.is_empty();
            parts.push(bulkpb::Metadata { rules: Some(rules), ..Default::default() });
            for some in commanded.chunks(MAX_ITEMS_PER_REQUEST).filter(|_| are_commanded) {
                let mut part = bulkpb::Metadata::default();
                part.rules.get_or_insert_default().rules = some.to_vec();
                parts.push(part);
            }
        }
        parts.push(bulkpb::Metadata { settings, ..Default::default() });
        for some in shared_settings.chunks(MAX_ITEMS_PER_REQUEST) {
            parts.push(bulkpb::Metadata { shared_settings: some.to_vec(), ..Default::default() });
        }
        let mut skipped = Vec::new();
        for part in parts {
            skipped
                .extend(self.placement().calls().restore_metadata(part).await.map_err(declined)?);
        }
        Ok(skipped)
    }

    /// Makes all future timestamps later than this one, because applications may have stored it in
    /// their values. This cannot be undone.
    ///
    /// # Errors
    /// [`BulkError::Declined`] for a timestamp that is more than a year ahead.
    pub async fn advance_clock(&self, past: Timestamp) -> Result<(), BulkError> {
        self.placement().calls().advance_clock(past.0).await.map(drop).map_err(declined)
    }

    /// The current table of key ownership.
    pub async fn ownership(&self) -> Result<Ownership, BulkError> {
        Ok(self.placement().calls().ownership(false).await?.table.unwrap_or_default().into())
    }

    /// Makes the keyspace `DEFAULT` claim its keys, as its first use does.
    ///
    /// # Errors
    /// [`BulkError::Declined`] if plain keys lie in its range.
    pub async fn claim_default_keyspace(&self) -> Result<(), BulkError> {
        let reason = self.placement().calls().ownership(true).await?.refusal;
        if reason.is_empty() { Ok(()) } else { Err(BulkError::Declined { reason }) }
    }

    /// Durably marks a restore as unfinished, and waits until stores serve its ranges only to [a
    /// restore](Self::for_restore). An existing mark with this id is kept.
    pub async fn begin_restore(
        &self,
        id: &str,
        source: &str,
        ranges: &[(Space, KeyRange)],
    ) -> Result<(), BulkError> {
        // The cluster version advances a moment after the last node of an upgrade has started.
        self.await_feature(Feature::KeyOwnership).await?;
        let ranges = ranges.iter().map(|(space, range)| Range::new(space.keys(), range)).collect();
        let (source, asked_ts) = (source.to_owned(), self.txn.timestamp().await?.0);
        self.mark(id, MarkRestoreRequest { source, ranges, asked_ts, ..Default::default() }).await
    }

    /// Records that a restore found its fenced ranges empty. From now on, every key in them belongs
    /// to the restore.
    pub async fn confirm_restore(&self, id: &str) -> Result<(), BulkError> {
        self.mark(id, MarkRestoreRequest { begins_writing: true, ..Default::default() }).await
    }

    /// Removes the mark and the fence of a restore, unless it was [confirmed](Self::confirm_restore).
    pub async fn withdraw_restore(&self, id: &str) -> Result<(), BulkError> {
        let (is_finished, spares_writing) = (true, true);
        self.mark(id, MarkRestoreRequest { is_finished, spares_writing, ..Default::default() })
            .await
    }

    /// Removes the mark and the fence of a restore, whether it exists or not.
    pub async fn end_restore(&self, id: &str) -> Result<(), BulkError> {
        self.mark(id, MarkRestoreRequest { is_finished: true, ..Default::default() }).await
    }

    async fn mark(&self, id: &str, step: MarkRestoreRequest) -> Result<(), BulkError> {
        let marked =
            self.placement().calls().mark_restore(MarkRestoreRequest { id: id.to_owned(), ..step });
        marked.await.map(drop).map_err(declined)
    }

    /// Reports a complete backup of the snapshot at a timestamp. Monitoring shows `location`, so it must hold no
    /// credentials.
    pub async fn record_backup(&self, at: Timestamp, location: &str) -> Result<(), BulkError> {
        let backup = bulkpb::LastBackup { ts: at.0, location: location.to_owned() };
        self.placement().calls().record_backup(backup).await.map(drop).map_err(declined)
    }

    /// The last backup and the unfinished restores. Unlike the other calls, it needs no admin role.
    pub async fn status(&self) -> Result<BackupStatus, BulkError> {
        let status = self.placement().calls().backup_status().await?;
        let backup = |last: bulkpb::LastBackup| LastBackup {
            at: Timestamp(last.ts),
            location: last.location,
        };
        let restore = |restore: bulkpb::Restore| UnfinishedRestore {
            id: restore.id,
            source: restore.source,
            began: Timestamp(restore.began_ts),
            has_written: !restore.is_checking,
            fence: restore.ranges.iter().filter_map(Range::read).collect(),
        };
        Ok(BackupStatus {
            last_backup: status.last_backup.map(backup),
            restores: status.restores.into_iter().map(restore).collect(),
        })
    }
}
