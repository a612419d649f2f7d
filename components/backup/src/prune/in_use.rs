//! The marker with which a restore protects the backup that it reads, and so its chain, from `prune`.
//!
//! The marker outlives an interrupted restore by a day, so that the restore can resume. A location that
//! the restore may only read gets none: the restore then fails if its backup is removed.

use std::time::Duration;

use bytes::Bytes;
use esker_client::ErrorKind;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::MAX_IDLE;
use crate::format::{MANIFEST, PRUNED, RESTORING};
use crate::{Backup, Error, Location, Result};

const RENEW_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// The time allowed for writing the marker. Failed writes are retried for minutes, and a restore does
/// not wait that long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The marker of one restore. A cluster has one restore at a time, so the marker is named after the
/// target cluster.
pub(crate) struct InUse {
    location: Location,
    file: String,
    /// Dropping it ends the renewals.
    renewal: JoinSet<()>,
}

impl InUse {
    /// The marker of a restore of the backup `id` into a cluster. Nothing is written yet.
    pub fn new(location: &Location, id: &str, cluster_id: u64) -> Self {
        let file = format!("{id}/{RESTORING}{cluster_id}");
        InUse { location: location.clone(), file, renewal: JoinSet::new() }
    }

    /// Writes the marker, and renews it until this is dropped. Fails if `prune` was first.
    pub async fn begin(location: &Location, id: &str, cluster_id: u64) -> Result<Self> {
        let mut marker = InUse::new(location, id, cluster_id);
        write(location, &marker.file).await;
        let listing = location.list(id).await?;
        if listing.size_of(PRUNED).is_some() || listing.size_of(MANIFEST).is_none() {
            marker.end().await;
            let message = format!("the backup {id} is being pruned: restore another one");
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        let (location, file) = (location.clone(), marker.file.clone());
        marker.renewal.spawn(async move {
            loop {
                sleep(RENEW_INTERVAL).await;
                write(&location, &file).await;
            }
        });
        Ok(marker)
    }

    /// Removes the marker. One that cannot be removed expires.
    pub async fn end(mut self) {
        self.renewal.shutdown().await;
        let _ = timeout(REQUEST_TIMEOUT, self.location.remove(&self.file)).await;
    }
}

async fn write(location: &Location, file: &str) {
    let written = timeout(REQUEST_TIMEOUT, location.write(file, Bytes::new())).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::debug!(file, ?written, "a restore left no marker in the location");
    }
}

/// Why a backup must stay, if a restore has marked it within the last day.
pub(super) fn reason(location: &Location, backup: &Backup, now: Duration) -> Option<String> {
    let marker = backup.listing.files.iter().find(|file| {
        let age = now.saturating_sub(Duration::from_millis(file.written_ms));
        file.name.starts_with(RESTORING) && age <= MAX_IDLE
    })?;
    let (id, file) = (backup.id(), location.describe(&format!("{}/{}", backup.id(), marker.name)));
    Some(format!("a restore of the backup {id} is unfinished; if it was given up, remove {file}"))
}
