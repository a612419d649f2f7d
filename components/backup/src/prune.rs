//! Removes backups: never one that is in use or that a remaining backup builds on, and only after it has
//! verified what will remain.
//!
//! It first marks all backups that it will remove, and then lists the location again. A backup or a
//! restore writes its own file and then looks for such a marker, so one of the two sees the other.
//! Increments are removed before their parents. So an interrupted prune leaves every chain whole, and
//! no half-removed backup that looks complete.

mod in_use;
mod successors;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use esker_client::ErrorKind;
pub(crate) use in_use::InUse;

use crate::catalog::{find, list};
use crate::format::{DATA, Header, MANIFEST, PLAN, PRUNED};
use crate::{Backup, DEFAULT_RESUME_WITHIN, Error, Location, Progress, Result, State};

/// An incomplete backup or a restore that has written nothing for this long counts as dead.
const MAX_IDLE: Duration = Duration::from_secs(24 * 3_600);

/// The choice of backups that [`prune`] removes. Dead incomplete backups are always removed, unless ids
/// are given.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PruneOptions {
    /// Keeps this many of the newest complete backups, for each cluster and selection of keys.
    pub keep: Option<usize>,
    /// Keeps the complete backups that are younger than this, and always the newest. Together with
    /// `keep`, a backup stays if either option keeps it. With neither, all complete backups stay.
    pub keep_for: Option<Duration>,
    /// Removes exactly these backups, in any state, and ignores the other options.
    pub ids: Vec<String>,
    /// Removes the incomplete backups that can no longer resume, without waiting for a day.
    pub incomplete: bool,
    /// Only reports what would be removed.
    pub dry_run: bool,
    /// The handle through which the verification reports its progress.
    pub progress: Progress,
}

/// What [`prune`] did.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Pruned {
    /// The removed backups, oldest first.
    pub removed: Vec<Backup>,
    /// The ids of the backups that stay.
    pub kept: Vec<String>,
    /// The ids of the backups that stay only because a later increment builds on them.
    pub needed: Vec<String>,
    /// Why other backups stay although the options select them, one line each.
    pub notes: Vec<String>,
}

/// Removes old backups from a location.
///
/// # Errors
/// Nothing is removed if a backup named by its id is needed, or if a remaining backup is unreadable and
/// so may need any earlier one. Nothing is removed either if the backups that would replace the removed
/// ones have a faulty file, or lack a part of the cluster's data.
pub async fn prune(location: &Location, options: &PruneOptions) -> Result<Pruned> {
    let (backups, now, are_named) = (list(location).await?, now(), !options.ids.is_empty());
    let (mut unwanted, mut notes) = (BTreeSet::new(), Vec::new());
    for id in &options.ids {
        unwanted.insert(find(location, &backups, id)?.id().to_owned());
    }
    if !are_named {
        unwanted = expired(&backups, options, now);
        for backup in backups.iter().filter(|backup| backup.state() == State::Incomplete) {
            let id = backup.id();
            let min_idle = if options.incomplete { Duration::ZERO } else { MAX_IDLE };
            if is_dead(location, backup, min_idle, now).await? {
                unwanted.insert(id.to_owned());
            } else if options.incomplete {
                notes.push(format!(
                    "the backup {id} stays, because it may be running; --id removes it"
                ));
            }
        }
    }
    for backup in backups.iter().filter(|backup| backup.is_finished()) {
        if let Some(reason) = in_use::reason(location, backup, now)
            && unwanted.remove(backup.id())
        {
            if are_named {
                return Err(refused(reason));
            }
            notes.push(reason);
        }
    }
    let needed = keep_needed(&backups, &mut unwanted, are_named)?;
    let (removed, kept): (Vec<Backup>, Vec<Backup>) =
        backups.into_iter().partition(|backup| unwanted.contains(backup.id()));
    successors::check(location, &removed, &kept, options).await?;
    if !options.dry_run && !removed.is_empty() {
        options.progress.begin("removing", None);
        mark_all(location, &removed, &kept).await?;
        for backup in removed.iter().rev() {
            remove_marked(location, backup.id()).await?;
        }
    }
    let kept = kept.iter().map(|kept| kept.id().to_owned()).collect();
    Ok(Pruned { removed, kept, needed, notes })
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn refused(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Refused, format!("nothing was removed, because {reason}"))
}

/// Marks the backups for removal, unless the location has changed so that one of them must stay.
async fn mark_all(location: &Location, removed: &[Backup], kept: &[Backup]) -> Result<()> {
    // Check once before marking, because the verification took long, and an interrupted prune cannot
    // take its markers back.
    if let Some(reason) = conflict(location, removed, kept).await? {
        return Err(refused(reason));
    }
    let unmarked = |backup: &&Backup| backup.listing.size_of(PRUNED).is_none();
    let unmarked: Vec<&str> = removed.iter().filter(unmarked).map(Backup::id).collect();
    for id in unmarked.iter().rev() {
        mark(location, id).await?;
    }
    let Some(reason) = conflict(location, removed, kept).await? else { return Ok(()) };
    for id in unmarked {
        location.remove(&format!("{id}/{PRUNED}")).await?;
    }
    Err(refused(reason))
}

/// The change since the backups were listed that forbids their removal, if there is one.
async fn conflict(
    location: &Location,
    removed: &[Backup],
    kept: &[Backup],
) -> Result<Option<String>> {
    let (current, now) = (list(location).await?, now());
    let changed =
        |id: &str| format!("the backup {id} has changed meanwhile: run the command again");
    let listed = |id: &str| removed.iter().find(|backup| backup.id() == id);
    let has_manifest = |backup: &Backup| backup.listing.size_of(MANIFEST).is_some();
    for backup in &current {
        let is_changed = match listed(backup.id()) {
            Some(before) => has_manifest(backup) && !has_manifest(before),
            None => backup.parent().and_then(listed).is_some(),
        };
        if is_changed {
            return Ok(Some(changed(backup.id())));
        }
        if listed(backup.id()).is_some_and(Backup::is_finished)
            && let Some(reason) = in_use::reason(location, backup, now)
        {
            return Ok(Some(reason));
        }
    }
    // Another prune may have counted on the backups that this one removes.
    let is_gone = |header: &&Header| complete(&current).all(|other| other.id != header.id);
    Ok(complete(kept).find(is_gone).map(|header| changed(&header.id)))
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

/// Whether an incomplete backup can no longer resume, and has written nothing for `min_idle`.
async fn is_dead(
    location: &Location,
    backup: &Backup,
    min_idle: Duration,
    now: Duration,
) -> Result<bool> {
    // Without a plan it cannot resume.
    if backup.header.is_none() {
        return Ok(true);
    }
    let written = Duration::from_millis(location.last_written_ms(backup.id()).await?.unwrap_or(0));
    let resume_within = backup.resume_within.unwrap_or(DEFAULT_RESUME_WITHIN);
    Ok(now.saturating_sub(written) >= min_idle.max(resume_within))
}

/// Takes the backups that a remaining one builds on out of `unwanted`, and returns them. That is an
/// error if the user named them.
fn keep_needed(
    backups: &[Backup],
    unwanted: &mut BTreeSet<String>,
    are_named: bool,
) -> Result<Vec<String>> {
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
                "the backup {id} may need any earlier one: {problem}; \
                 repair it, or remove it with --id {id}"
            )));
        }
        if let Some(parent) = backup.parent().filter(|parent| unwanted.contains(*parent)) {
            if are_named {
                return Err(refused(format!(
                    "the backup {id} builds on {parent}: remove both, or neither"
                )));
            }
            unwanted.remove(parent);
            needed.push(parent.to_owned());
        }
    }
    needed.sort();
    Ok(needed)
}

/// Whether a backup is being removed.
pub(crate) async fn is_pruned(location: &Location, id: &str) -> Result<bool> {
    Ok(location.list(id).await?.size_of(PRUNED).is_some())
}

/// Removes one backup.
pub(crate) async fn remove(location: &Location, id: &str) -> Result<()> {
    mark(location, id).await?;
    remove_marked(location, id).await
}

async fn mark(location: &Location, id: &str) -> Result<()> {
    // Go on without a marker on a full disk, which is a reason to prune. An interruption then leaves
    // the backup unreadable, so it does not look complete either.
    match location.write(&format!("{id}/{PRUNED}"), Bytes::new()).await {
        Err(error) if error.kind() == ErrorKind::NoSpace => Ok(()),
        written => written,
    }
}

/// Removes a marked backup. The plan is removed first, so that a backup that is still running notices.
async fn remove_marked(location: &Location, id: &str) -> Result<()> {
    location.remove(&format!("{id}/{PLAN}")).await?;
    location.remove(&format!("{id}/{MANIFEST}")).await?;
    location.remove_folder(&format!("{id}/{DATA}")).await?;
    location.remove_folder(id).await
}
