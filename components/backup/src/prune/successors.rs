//! Verifies the backups that will take the place of those that `prune` removes.

use std::collections::BTreeMap;
use std::sync::Arc;

use esker_client::ErrorKind;

use super::{PruneOptions, complete, refused};
use crate::chain::{Chain, read_manifest};
use crate::format::{Header, Manifest};
use crate::verify::{Depth, check_files};
use crate::{Backup, Error, Location, Result};

/// Reads every remaining backup of each series that loses a complete one.
///
/// If the user named the backups, it reads only the newest remaining chain. A fault there is no reason to
/// keep backups that cannot be restored themselves, so faulty ones can always be removed.
pub(super) async fn check(
    location: &Location,
    removed: &[Backup],
    kept: &[Backup],
    options: &PruneOptions,
) -> Result<()> {
    let successor = |gone: &Header| complete(kept).rfind(|it| it.is_same_series(gone));
    let newest: BTreeMap<&str, &Header> =
        complete(removed).filter_map(successor).map(|it| (it.id.as_str(), it)).collect();
    for newest in newest.into_values() {
        let series = |backups| -> Vec<&Header> {
            complete(backups).filter(|it| it.is_same_series(newest)).collect()
        };
        let (remaining, going) = (series(kept), series(removed));
        let found = if options.ids.is_empty() {
            first_fault(location, &remaining, options).await?
        } else {
            match chain_fault(location, &newest.id, options).await? {
                Some(fault) if has_sound(location, &going, options).await? => Some((newest, fault)),
                _ => None,
            }
        };
        if let Some((Header { id, .. }, fault)) = found {
            return Err(refused(format!(
                "the backup {id}, which would remain, cannot be restored: {fault}; take a full \
                 backup, and remove this one with --id {id}"
            )));
        }
    }
    Ok(())
}

/// Finds the first backup of a series that has a faulty file, or else its newest if that lacks data.
/// The series includes every backup that its members build on.
async fn first_fault<'a>(
    location: &Location,
    series: &[&'a Header],
    options: &PruneOptions,
) -> Result<Option<(&'a Header, Error)>> {
    for (number, header) in series.iter().enumerate() {
        let manifest = Arc::new(read_manifest(location, &header.id).await?.0);
        let is_newest = number + 1 == series.len();
        if let Some(fault) = fault(location, &[manifest], is_newest, options).await? {
            return Ok(Some((*header, fault)));
        }
    }
    Ok(None)
}

async fn has_sound(
    location: &Location,
    backups: &[&Header],
    options: &PruneOptions,
) -> Result<bool> {
    for header in backups {
        if chain_fault(location, &header.id, options).await?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Why a backup cannot be restored.
async fn chain_fault(
    location: &Location,
    id: &str,
    options: &PruneOptions,
) -> Result<Option<Error>> {
    fault(location, &Chain::load(location, id).await?.layers, true, options).await
}

/// A fault in the files of these backups. With `must_be_whole`, also data that the last one lacks.
async fn fault(
    location: &Location,
    manifests: &[Arc<Manifest>],
    must_be_whole: bool,
    options: &PruneOptions,
) -> Result<Option<Error>> {
    let mut checked =
        manifests.last().filter(|_| must_be_whole).map_or(Ok(()), |it| it.check_whole());
    if checked.is_ok() {
        checked = check_files(location, manifests, Depth::Content, &options.progress).await;
    }
    match checked {
        Err(error) if error.is_about_a_file() || error.kind() == ErrorKind::DataLoss => {
            Ok(Some(error))
        }
        checked => checked.map(|()| None),
    }
}
