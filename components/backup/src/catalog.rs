//! The backups in a location, and their states. Only manifests and plans are read.

use std::fmt;
use std::time::Duration;

use esker_client::ErrorKind;
use esker_model::Timestamp;

use crate::chain::{Chain, REPLACED, broken, read_manifest};
use crate::format::{Header, MANIFEST, PLAN, PRUNED, Plan, is_id, read_document};
use crate::location::Listing;
use crate::tasks::run_all;
use crate::{Destroyed, Error, Location, Result, Scope, Totals};

const MAX_CONCURRENT_READS: usize = 8;

/// Whether a backup can be restored, as far as the manifests say. Only [`verify`](crate::verify())
/// reads the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// It has its manifest, and so does every backup that it builds on.
    Complete,
    /// It is being written or removed, or its writing or removal was interrupted.
    Incomplete,
    /// It builds on a backup that is missing or unreadable.
    Broken,
    /// Its manifest is missing, corrupt, or of a newer format.
    Unreadable,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Complete => "complete",
            State::Incomplete => "incomplete",
            State::Broken => "broken",
            State::Unreadable => "unreadable",
        })
    }
}

/// One backup in a location.
#[derive(Clone, Debug)]
pub struct Backup {
    id: String,
    state: State,
    problem: Option<(ErrorKind, String)>,
    pub(crate) header: Option<Header>,
    /// The checksum of its manifest.
    pub(crate) sha256: String,
    totals: Option<Totals>,
    /// The files directly in its folder.
    pub(crate) listing: Listing,
    /// The time within which it can resume, from its plan. Only an incomplete backup has one.
    pub(crate) resume_within: Option<Duration>,
}

impl Backup {
    /// The name of its folder. Ids sort by time.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Whether it can be restored.
    pub fn state(&self) -> State {
        self.state
    }

    /// Why it is broken or unreadable. The message names the file.
    pub fn problem(&self) -> Option<Error> {
        self.problem.as_ref().map(|(kind, message)| Error::new(*kind, message))
    }

    /// The timestamp of its transactional data. This and the following properties are `None` if neither
    /// its manifest nor its plan can be read.
    pub fn timestamp(&self) -> Option<Timestamp> {
        self.header.as_ref().map(|header| header.timestamp)
    }

    /// The id of the backup that it builds on. A full backup has none.
    pub fn parent(&self) -> Option<&str> {
        Some(&self.header.as_ref()?.parent.as_ref()?.id)
    }

    /// The id of the cluster that was backed up.
    pub fn cluster_id(&self) -> Option<u64> {
        self.header.as_ref().map(|header| header.cluster_id)
    }

    /// The keys that it covers.
    pub fn scope(&self) -> Option<&Scope> {
        self.header.as_ref().map(|header| &header.scope)
    }

    /// Whether its raw keys show one moment across all regions.
    pub fn is_raw_consistent(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.raw_consistent)
    }

    /// The amount of data in it, without the backups that it builds on. `None` without a manifest.
    pub fn totals(&self) -> Option<Totals> {
        self.totals
    }

    /// Whether it has a readable manifest.
    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.state, State::Complete | State::Broken)
    }

    /// The error for using a backup that is not complete.
    pub(crate) fn check(&self, location: &Location) -> Result<()> {
        if self.state == State::Incomplete {
            let manifest = location.describe(&format!("{}/{MANIFEST}", self.id));
            let message = format!("the backup {} is incomplete: it has no {manifest}", self.id);
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        self.problem().map_or(Ok(()), Err)
    }

    fn fail(&mut self, state: State, error: &Error) {
        (self.state, self.problem) = (state, Some((error.kind(), error.to_string())));
    }
}

/// All backups in a location, oldest first. Other files there are ignored.
pub async fn list(location: &Location) -> Result<Vec<Backup>> {
    let root = location.list("").await?;
    if root.size_of(MANIFEST).is_some() && root.folders.iter().any(|name| name == "data") {
        return Err(Error::invalid(format!(
            "{location} is one backup: name the folder above it, and choose the backup with --id"
        )));
    }
    let mut ids = root.folders;
    ids.retain(|name| is_id(name));
    let task = |number: usize| inspect(location.clone(), ids[number].clone());
    let found = run_all(MAX_CONCURRENT_READS, ids.len(), task).await?;
    let mut backups: Vec<Backup> = found.into_iter().flatten().collect();
    // A parent sorts before its increments, so its state is final when they are checked.
    for number in 0..backups.len() {
        if let Some(error) = chain_fault(location, &backups[..number], &backups[number]) {
            backups[number].fail(State::Broken, &error);
        }
    }
    Ok(backups)
}

fn chain_fault(location: &Location, earlier: &[Backup], backup: &Backup) -> Option<Error> {
    let parent = backup.header.as_ref()?.parent.as_ref().filter(|_| backup.is_finished())?;
    let manifest = format!("{}/{MANIFEST}", parent.id);
    let cause = match earlier.iter().rfind(|earlier| earlier.id == parent.id) {
        Some(found) if found.state == State::Broken => return found.problem(),
        Some(found) if found.state == State::Unreadable => found.problem()?,
        Some(found) if found.state == State::Complete && found.sha256 == parent.sha256 => {
            return None;
        }
        Some(found) if found.state == State::Complete => location.corrupt(&manifest, REPLACED),
        _ => location.missing(&manifest),
    };
    Some(broken(&backup.id, cause.kind(), cause))
}

/// Reads the state of one backup. Returns `None` if its folder holds no file.
async fn inspect(location: Location, id: String) -> Result<Option<Backup>> {
    let mut backup = Backup {
        id: id.clone(),
        state: State::Incomplete,
        problem: None,
        header: None,
        sha256: String::new(),
        totals: None,
        listing: location.list(&id).await?,
        resume_within: None,
    };
    let listing = &backup.listing;
    if listing.size_of(PRUNED).is_some() {
        return Ok(Some(backup));
    }
    if listing.size_of(MANIFEST).is_none() && listing.size_of(PLAN).is_some() {
        match read_document::<Plan>(&location, &format!("{id}/{PLAN}")).await {
            Ok((plan, _)) => {
                backup.resume_within = plan.resume_within_s.map(Duration::from_secs);
                backup.header = Some(plan.header).filter(|header| header.id == id);
                return Ok(Some(backup));
            }
            Err(error) if error.kind() == ErrorKind::Corruption => return Ok(Some(backup)),
            // The plan is gone because the backup has finished meanwhile, or is unreadable because a
            // later release wrote it.
            Err(error) if error.is_about_a_file() => {}
            Err(error) => return Err(error),
        }
    }
    match read_manifest(&location, &id).await {
        Ok((manifest, sha256)) => {
            (backup.state, backup.sha256) = (State::Complete, sha256);
            backup.totals = Some(manifest.totals());
            backup.header = Some(manifest.header);
        }
        Err(error) if error.is_about_a_file() => {
            if location.last_written_ms(&id).await?.is_none() {
                return Ok(None);
            }
            backup.fail(State::Unreadable, &error);
        }
        Err(error) => return Err(error),
    }
    Ok(Some(backup))
}

/// The backup with an id, in any state.
pub(crate) fn find<'a>(location: &Location, backups: &'a [Backup], id: &str) -> Result<&'a Backup> {
    let id = id.trim().trim_end_matches('/');
    backups.iter().find(|backup| backup.id == id).ok_or_else(|| {
        let message = format!("{location} has no backup `{id}`: `esker backup list` shows its ids");
        Error::new(ErrorKind::NotFound, message)
    })
}

/// The error for a location in which no backup is finished.
pub(crate) fn none_complete(location: &Location, backups: &[Backup]) -> Error {
    match backups.last().map(|backup| backup.check(location)) {
        Some(Err(error)) => error,
        _ => Error::new(ErrorKind::NotFound, format!("{location} holds no backup")),
    }
}

/// The description of a backup that [`show`] returns.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Details {
    /// The backup, which is complete.
    pub backup: Backup,
    /// The release that wrote it.
    pub release: String,
    /// The ids of the backups that a restore reads, from the full one to this one.
    pub chain: Vec<String>,
    /// The earliest timestamp that the chain restores to. The latest is the backup's own.
    pub earliest: Timestamp,
    /// The ids and names of its keyspaces.
    pub keyspaces: Vec<(u32, String)>,
    /// The deletions of ranges that it recorded.
    pub destroyed: Vec<Destroyed>,
}

/// Describes one backup, or without an id the newest that is not incomplete.
///
/// # Errors
/// The backup's [problem](Backup::problem), unless it is complete.
pub async fn show(location: &Location, id: Option<&str>) -> Result<Details> {
    let backups = list(location).await?;
    let backup = match id {
        Some(id) => find(location, &backups, id)?,
        None => (backups.iter().rfind(|backup| backup.state != State::Incomplete))
            .ok_or_else(|| none_complete(location, &backups))?,
    };
    backup.check(location)?;
    let chain = Chain::load(location, &backup.id).await?;
    let manifest = chain.layers.last().expect("a loaded chain has a backup");
    let metadata = manifest.read_metadata(location).await?;
    let keyspaces = metadata.keyspaces().iter();
    Ok(Details {
        backup: backup.clone(),
        release: manifest.header.release.clone(),
        chain: chain.layers.iter().map(|layer| layer.header.id.clone()).collect(),
        earliest: chain.layers[0].header.timestamp,
        keyspaces: keyspaces.map(|keyspace| (keyspace.id(), keyspace.name.clone())).collect(),
        destroyed: manifest.destroyed.clone(),
    })
}
