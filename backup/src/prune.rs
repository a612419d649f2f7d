//! Removes backups, and never one that a remaining backup builds on.
//!
//! Increments go before their parents, and a marker precedes each removal. So an interrupted prune
//! leaves every chain whole, and no half-removed backup that looks complete.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use esker_client::ErrorKind;

use crate::catalog::{find, list};
use crate::chain::Chain;
use crate::format::{DATA, Header, MANIFEST, PLAN, PRUNED};
use crate::{Backup, Error, Location, Result, State};

/// An incomplete backup that has written nothing for so long is dead.
const MAX_IDLE: Duration = Duration::from_secs(24 * 3_600);

/// What [`prune`] removes. Dead incomplete backups go in any case, unless ids are given.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PruneOptions {
    /// Keeps so many of the newest complete backups, of each cluster and selection of keys.
    pub keep: Option<usize>,
    /// Keeps the complete backups of this recent time, and always the newest. With `keep`, a backup
    /// stays if either wants it. With neither, all complete backups stay.
    pub keep_for: Option<Duration>,
    /// Removes exactly these backups, in any state, and ignores the other options.
    pub ids: Vec<String>,
    /// Removes all incomplete backups. One that is running then fails.
    pub incomplete: bool,
    /// Only reports what would be removed.
    pub dry_run: bool,
}

/// What [`prune`] did.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Pruned {
    /// The removed backups, oldest first.
    pub removed: Vec<Backup>,
    /// The ids of the backups that stay.
    pub kept: Vec<String>,
    /// Those of them that stay only because a later increment builds on them.
    pub needed: Vec<String>,
}

/// Removes old backups from a location.
///
/// # Errors
/// Nothing is removed if a backup named by its id is needed, or if one that stays is unreadable and
/// so may need any earlier one. Nor if the newest backup, which would take the place of those that go,
/// lacks a file or a part of the cluster's data.
pub async fn prune(location: &Location, options: &PruneOptions) -> Result<Pruned> {
    let backups = list(location).await?;
    let mut unwanted = BTreeSet::new();
    for id in &options.ids {
        unwanted.insert(find(location, &backups, id)?.id().to_owned());
    }
    if options.ids.is_empty() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        unwanted = expired(&backups, options, now);
        for backup in &backups {
            if backup.state() == State::Incomplete
                && (options.incomplete || is_dead(location, backup, now).await?)
            {
                unwanted.insert(backup.id().to_owned());
            }
        }
    }
    let needed = keep_needed(&backups, &mut unwanted, !options.ids.is_empty())?;
    let (removed, kept): (Vec<Backup>, Vec<Backup>) =
        backups.into_iter().partition(|backup| unwanted.contains(backup.id()));
    if options.ids.is_empty() {
        check_successors(location, &removed, &kept).await?;
    }
    if !options.dry_run {
        for backup in removed.iter().rev() {
            remove(location, backup.id()).await?;
        }
    }
    Ok(Pruned { removed, kept: kept.iter().map(|kept| kept.id().to_owned()).collect(), needed })
}

/// Checks that the newest backup can be restored, in each series that loses a complete one.
async fn check_successors(location: &Location, removed: &[Backup], kept: &[Backup]) -> Result<()> {
    let mut ids = BTreeSet::new();
    for gone in complete(removed) {
        ids.extend(complete(kept).rfind(|it| it.is_same_series(gone)).map(|it| it.id.as_str()));
    }
    for id in ids {
        match check_restorable(location, id).await {
            Err(error) if error.is_about_a_file() || error.kind() == ErrorKind::DataLoss => {
                let message = format!(
                    "nothing was removed, because the newest backup, {id}, cannot be restored: \
                     {error}; take a full backup first"
                );
                return Err(Error::new(ErrorKind::Refused, message));
            }
            checked => checked?,
        }
    }
    Ok(())
}

/// Checks that a backup is whole, and compares the sizes of its chain's files with the indexes. It reads no data.
async fn check_restorable(location: &Location, id: &str) -> Result<()> {
    let layers = Chain::load(location, id).await?.layers;
    let newest = layers.last().expect("a loaded chain has a backup");
    newest.check_whole()?;
    newest.read_metadata(location).await?;
    for layer in layers {
        for part in &layer.parts {
            let files = part.index(location, &layer.header).await?.files;
            if let Some((_, fault)) = part.check_sizes(location, &layer.header, &files).await?.pop()
            {
                return Err(fault);
            }
        }
    }
    Ok(())
}

fn complete(backups: &[Backup]) -> impl DoubleEndedIterator<Item = &Header> {
    let complete = backups.iter().filter(|backup| backup.state() == State::Complete);
    complete.filter_map(|backup| backup.header.as_ref())
}

/// The complete backups that the options do not keep.
fn expired(backups: &[Backup], options: &PruneOptions, now: Duration) -> BTreeSet<String> {
    let (mut expired, mut newer) = (BTreeSet::new(), Vec::<&Header>::new());
    for header in complete(backups).rev() {
        let rank = newer.iter().filter(|newer| newer.is_same_series(header)).count();
        let age = now.saturating_sub(Duration::from_millis(header.timestamp.physical()));
        let is_kept = rank < options.keep.unwrap_or(0).max(1)
            || options.keep_for.map_or(options.keep.is_none(), |time| age <= time);
        if !is_kept {
            expired.insert(header.id.clone());
        }
        newer.push(header);
    }
    expired
}

async fn is_dead(location: &Location, backup: &Backup, now: Duration) -> Result<bool> {
    // Without a plan it cannot resume.
    if backup.header.is_none() {
        return Ok(true);
    }
    let written = Duration::from_millis(location.last_written_ms(backup.id()).await?.unwrap_or(0));
    Ok(now.saturating_sub(written) > MAX_IDLE)
}

/// Takes the backups that a remaining one builds on out of `unwanted`, and returns them. That is an
/// error if the user named them.
fn keep_needed(
    backups: &[Backup],
    unwanted: &mut BTreeSet<String>,
    are_named: bool,
) -> Result<Vec<String>> {
    let refused = |message: String| Error::new(ErrorKind::Refused, message);
    let mut needed = Vec::new();
    for (number, backup) in backups.iter().enumerate().rev() {
        let id = backup.id();
        if unwanted.contains(id) {
            continue;
        }
        let is_at_risk =
            |earlier: &Backup| earlier.is_finished() && unwanted.contains(earlier.id());
        if let Some(problem) = backup.problem().filter(|_| backup.state() == State::Unreadable)
            && backups[..number].iter().any(is_at_risk)
        {
            return Err(refused(format!(
                "nothing was removed, because the backup {id} may need any earlier one: {problem}; \
                 repair it, or remove it with --id {id}"
            )));
        }
        if let Some(parent) = backup.parent().filter(|parent| unwanted.contains(*parent)) {
            if are_named {
                return Err(refused(format!(
                    "nothing was removed, because the backup {id} builds on {parent}: remove both, \
                     or neither"
                )));
            }
            unwanted.remove(parent);
            needed.push(parent.to_owned());
        }
    }
    needed.sort();
    Ok(needed)
}

/// Removes one backup. The plan goes first, so that a backup that is still running notices.
pub(crate) async fn remove(location: &Location, id: &str) -> Result<()> {
    // A full disk takes no marker, and is a reason to prune. An interruption then leaves the backup
    // unreadable, which is not complete either.
    match location.write(&format!("{id}/{PRUNED}"), Bytes::new()).await {
        Err(error) if error.kind() != ErrorKind::NoSpace => return Err(error),
        _ => {}
    }
    location.remove(&format!("{id}/{PLAN}")).await?;
    location.remove(&format!("{id}/{MANIFEST}")).await?;
    location.remove_folder(&format!("{id}/{DATA}")).await?;
    location.remove_folder(id).await
}
