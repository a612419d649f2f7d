//! Takes a backup: plans it or finds the interrupted one, copies its slices, and writes the manifest.
//!
//! A GC barrier with the backup's name keeps its versions while it runs, and expires if it dies. As
//! long as the barrier lives, the next run resumes. Runs of the same backup write to folders of their
//! own and only one manifest is accepted, so two at once do no harm.

mod copy;
mod hold;
mod plan;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use esker_client::bulk::BulkClient;
use esker_client::{ErrorKind, TxnClient};
use esker_model::Timestamp;
use hold::Hold;

use crate::catalog::list;
use crate::chain::read_manifest;
use crate::format::{
    DATA, Destroyed, Header, MANIFEST, Manifest, MetadataFile, PLAN, Plan, Span, encode_document,
};
use crate::scan::Session;
use crate::{
    Backup, Error, KeyKind, Location, Progress, RateLimit, Result, Scope, Selection, Totals,
};

/// The default rate limit of a backup. Store and command together take about an eighth of a core for it.
pub const DEFAULT_BYTES_PER_SECOND: u64 = 10 << 20;
/// How long an incremental backup keeps versions for the next one by default: enough for a daily schedule.
pub const DEFAULT_HOLD: Duration = Duration::from_secs(25 * 3_600);
/// How long a dead backup holds garbage collection back by default.
pub const DEFAULT_RESUME_WITHIN: Duration = Duration::from_secs(5 * 60);
/// How often a backup takes a new timestamp because a range was deleted under it.
const MAX_RESTARTS: usize = 2;

/// What [`create`] backs up, and how. The default is a full backup of all keys.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CreateOptions {
    /// The keys to copy.
    pub selection: Selection,
    /// Stores only the changes since the location's newest backup of the same cluster and keys. If
    /// there is none, or its versions were collected, the backup is a full one and says so in a note.
    pub incremental: bool,
    /// Copies the raw keys of all regions as of one moment. Raw writes pause for under a second.
    pub consistent: bool,
    /// How long versions are kept from now on for the next increment. Zero keeps none. The default is
    /// [`DEFAULT_HOLD`] with `incremental`, and otherwise what is left of the previous backup's.
    pub hold: Option<Duration>,
    /// How long after an interruption the backup can resume, and holds garbage collection back.
    pub resume_within: Duration,
    /// Takes a new timestamp even if an interrupted backup could resume.
    pub restart: bool,
    /// The limit on what is read from the cluster: [`DEFAULT_BYTES_PER_SECOND`].
    pub rate: RateLimit,
    /// Where the backup counts its work.
    pub progress: Progress,
}

impl Default for CreateOptions {
    fn default() -> Self {
        CreateOptions {
            selection: Selection::default(),
            incremental: false,
            consistent: false,
            hold: None,
            resume_within: DEFAULT_RESUME_WITHIN,
            restart: false,
            rate: RateLimit::new(DEFAULT_BYTES_PER_SECOND),
            progress: Progress::new(),
        }
    }
}

/// A backup that [`create`] has completed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Created {
    /// Its id in the location.
    pub id: String,
    /// The timestamp of its transactional data.
    pub timestamp: Timestamp,
    /// The id of the backup that it builds on. A full backup has none.
    pub parent: Option<String>,
    /// The keys that it covers.
    pub scope: Scope,
    /// What it holds.
    pub totals: Totals,
    /// Whether it continues an interrupted run, and has that run's timestamp.
    pub is_resumed: bool,
    /// How long the cluster keeps versions for the next increment.
    pub hold: Option<Duration>,
    /// What the user should know, a line each.
    pub notes: Vec<String>,
}

/// Backs a cluster up to a location, or resumes the backup that was interrupted there. Dropping the
/// future interrupts it.
///
/// # Errors
/// After any error the backup is incomplete, and calling again resumes it. An increment on a broken
/// chain is refused.
pub async fn create(
    client: &TxnClient,
    location: &Location,
    options: &CreateOptions,
) -> Result<Created> {
    let session = Session {
        client: BulkClient::new(client.clone()),
        rate: options.rate.clone(),
        progress: options.progress.clone(),
    };
    let (mut notes, mut restarts) = (Vec::new(), 0);
    loop {
        session.progress.begin("planning", None);
        let backups = list(location).await?;
        let prepared = Box::pin(plan::prepare(&session, location, options, &backups)).await?;
        let (plan, is_resumed) = (Arc::new(prepared.plan), prepared.is_resumed);
        let hold = Hold::new(&session, &plan.header, options.resume_within);
        let mut manifest =
            hold.during(Box::pin(run(&session, location, &plan, is_resumed))).await?;

        let mut gaps: Vec<String> = manifest.lost_ranges().collect();
        // Another run may have completed this backup before the deletion. Then it must stay.
        if !gaps.is_empty() && location.list(&plan.header.id).await?.size_of(MANIFEST).is_some() {
            gaps.clear();
        }
        if !gaps.is_empty() && restarts < MAX_RESTARTS {
            restarts += 1;
            notes.push(format!("the backup began again, because {}", gaps[0]));
            crate::prune::remove(location, &manifest.header.id).await?;
            hold.release().await?;
            continue;
        }
        notes.extend(prepared.note);
        notes.extend(gaps.iter().map(|gap| format!("{gap}, and may be missing from it")));
        // A restore may have begun during the copy.
        manifest.restores.extend(running_restores(&session).await?);
        notes.extend(manifest.unfinished_restores());
        // A restore's mark does not name its keys, so a selection may have none of them.
        if !manifest.header.scope.is_everything() {
            manifest.restores.clear();
        }
        let manifest = commit(location, manifest).await?;

        // The backup is complete, whatever fails from here on.
        let header = &manifest.header;
        let earlier = earlier_ids(&backups, header);
        let wanted = options.hold.or(options.incremental.then_some(DEFAULT_HOLD));
        let held = hold.pass_on(&earlier, wanted).await;
        let recorded = session.client.record_backup(header.timestamp, &location.to_string()).await;
        let cleaned = clean_up(location, &manifest).await;
        let mut note = |what: &str, error: Error| notes.push(format!("{what}: {error}"));
        let hold = held.map_err(|error| note("the GC barriers were not updated", error));
        if let Err(error) = recorded {
            note("the cluster did not record the backup", error.into());
        }
        if let Err(error) = cleaned {
            note("unused files remain", error);
        }
        return Ok(Created {
            id: header.id.clone(),
            timestamp: header.timestamp,
            parent: header.parent.as_ref().map(|parent| parent.id.clone()),
            scope: header.scope.clone(),
            totals: manifest.totals(),
            is_resumed,
            hold: hold.ok().flatten(),
            notes,
        });
    }
}

/// Writes everything but the manifest, and returns that.
async fn run(
    session: &Session,
    location: &Location,
    plan: &Arc<Plan>,
    is_resumed: bool,
) -> Result<Manifest> {
    let header = plan.header.clone();
    let parts = copy::copy(session, location, plan, is_resumed).await?;
    session.progress.begin("finishing", None);
    // After the copy, so that every key's keyspace is among them.
    let mut metadata = session.client.metadata().await?;
    metadata.retain_keyspaces(|keyspace| header.scope.overlaps_keyspace(keyspace.id()));
    let metadata = MetadataFile::write(location, &header, metadata.encode()).await?;
    let since = header.since().unwrap_or(header.timestamp);
    let destroyed = destroyed_since(session, &header.scope, since).await?;
    Ok(Manifest { header, destroyed, restores: plan.restores.clone(), metadata, parts })
}

/// The ids of the unfinished restores into the cluster.
async fn running_restores(session: &Session) -> Result<BTreeSet<String>> {
    Ok(session.client.status().await?.restores.into_iter().map(|restore| restore.id).collect())
}

/// The deletions of ranges within a scope that may have happened after a timestamp.
async fn destroyed_since(
    session: &Session,
    scope: &Scope,
    since: Timestamp,
) -> Result<Vec<Destroyed>> {
    let Some(range) = scope.range(KeyKind::Txn) else { return Ok(Vec::new()) };
    let bypasses = session.client.bypasses(since).await?;
    let within = bypasses.into_iter().filter_map(|bypass| {
        Some(Destroyed {
            range: Span(bypass.range.intersection(range)?),
            began: bypass.began,
            ended: bypass.ended,
            newest_lost: bypass.newest_lost,
        })
    });
    Ok(within.collect())
}

fn earlier_ids(backups: &[Backup], header: &Header) -> Vec<String> {
    let headers = backups.iter().filter(|backup| backup.is_finished()).flat_map(|it| &it.header);
    let earlier = headers.filter(|other| other.is_same_series(header) && other.id < header.id);
    earlier.map(|other| other.id.clone()).collect()
}

/// Writes the manifest, and returns the one that counts: another run of this backup may be first.
async fn commit(location: &Location, manifest: Manifest) -> Result<Manifest> {
    let id = manifest.header.id.clone();
    // In this order, because a run writes the manifest before it removes the plan.
    let has_plan = location.list(&id).await?.size_of(PLAN).is_some();
    if location.list(&id).await?.size_of(MANIFEST).is_some() {
        return Ok(read_manifest(location, &id).await?.0);
    }
    if !has_plan {
        // What was written since would be an unreadable backup, which blocks increments and restores.
        crate::prune::remove(location, &id).await?;
        let message = format!("the backup {id} was pruned while it ran: take it again");
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    if let Some(parent) = &manifest.header.parent {
        let read = read_manifest(location, &parent.id).await;
        read.map_err(|error| crate::chain::broken(&id, error.kind(), error))?;
    }
    match location.write_new(&format!("{id}/{MANIFEST}"), encode_document(&manifest)).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Ok(read_manifest(location, &id).await?.0)
        }
        written => written.map(|()| manifest),
    }
}

/// Removes the plan, and what failed attempts have left.
async fn clean_up(location: &Location, manifest: &Manifest) -> Result<()> {
    let id = &manifest.header.id;
    location.remove(&format!("{id}/{PLAN}")).await?;
    for folder in location.list(&format!("{id}/{DATA}")).await?.folders {
        let is_used = folder == manifest.metadata.folder
            || manifest.parts.iter().any(|part| part.folder == folder);
        if !is_used {
            location.remove_folder(&format!("{id}/{DATA}/{folder}")).await?;
        }
    }
    Ok(())
}
