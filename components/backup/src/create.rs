//! Takes a backup: plans it or finds the interrupted one, copies it in slices, checks the chain that it
//! builds on, and writes the manifest.
//!
//! A GC barrier with the backup's name keeps its versions while it runs, and the stores keep its *cut*:
//! a view of all raw keys at one moment. Both expire if the run dies, and until then the next run
//! resumes the backup. Each run writes to its own folders, and only one manifest is accepted, so two
//! concurrent runs do no harm.
//!
//! A backup that can no longer capture the state at its timestamp is removed, and begins again.

mod commit;
mod copy;
mod hold;
mod plan;
mod restart;

use std::collections::BTreeSet;
use std::time::Duration;

use esker_client::TxnClient;
use esker_client::bulk::BulkClient;
use esker_model::Timestamp;
use hold::Hold;
use plan::Prepared;
use restart::{Restarts, Stop};

use crate::catalog::list;
use crate::chain::Chain;
use crate::format::{Destroyed, Header, Manifest, MetadataFile, Span};
use crate::scan::Session;
use crate::verify::{Depth, check_files};
use crate::{Backup, Error, Location, Progress, RateLimit, Result, Scope, Selection, Totals};

/// The default rate limit of a backup. At this rate, the store and the command together use about an
/// eighth of a core.
pub const DEFAULT_BYTES_PER_SECOND: u64 = 10 << 20;
/// How long an incremental backup keeps versions for the next one by default: enough for a daily schedule.
pub const DEFAULT_HOLD: Duration = Duration::from_secs(25 * 3_600);
/// How long a dead backup holds garbage collection back by default.
pub const DEFAULT_RESUME_WITHIN: Duration = Duration::from_secs(5 * 60);

/// What [`create`] backs up, and how. The default is a full backup of all keys.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CreateOptions {
    /// The keys to copy.
    pub selection: Selection,
    /// Stores only the changes since the location's newest backup of the same cluster and keys. If
    /// there is none, its versions were collected, or its chain has a faulty file, the backup is a full
    /// one and says so in a note.
    pub incremental: bool,
    /// An increment checks only the sizes of its chain's files, and does not read them.
    pub skip_verify: bool,
    /// Copies the raw keys as of the backup's timestamp, which is the default. Raw writes pause for
    /// under a second. Otherwise each region's raw keys are read at a different moment.
    pub consistent: bool,
    /// How long versions are kept from now on for the next increment. Zero keeps none. The default is
    /// [`DEFAULT_HOLD`] with `incremental`, and otherwise the remainder of the previous backup's hold.
    pub hold: Option<Duration>,
    /// How long after an interruption the backup can resume, and holds garbage collection back.
    pub resume_within: Duration,
    /// Takes a new timestamp even if an interrupted backup could resume.
    pub restart: bool,
    /// The rate limit for reading from the cluster. The default is [`DEFAULT_BYTES_PER_SECOND`].
    pub rate: RateLimit,
    /// The handle through which the backup reports its progress.
    pub progress: Progress,
}

impl Default for CreateOptions {
    fn default() -> Self {
        CreateOptions {
            selection: Selection::default(),
            incremental: false,
            skip_verify: false,
            consistent: true,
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
    /// The amount of data in it.
    pub totals: Totals,
    /// Whether it continues an interrupted run, and has that run's timestamp.
    pub is_resumed: bool,
    /// How long the cluster keeps versions for the next increment.
    pub hold: Option<Duration>,
    /// Notes for the user, one line each.
    pub notes: Vec<String>,
}

/// Backs a cluster up to a location, or resumes the backup that was interrupted there. Dropping the
/// future interrupts it.
///
/// # Errors
/// After any error the backup is incomplete, and calling again resumes it. If range deletions keep
/// removing data before it is copied, the backup is removed, with an error of kind
/// [`DataLoss`](crate::ErrorKind::DataLoss). While a restore is unfinished, the kind is
/// [`InUse`](crate::ErrorKind::InUse).
pub async fn create(
    client: &TxnClient,
    location: &Location,
    options: &CreateOptions,
) -> Result<Created> {
    client.kv().check_outside_keyspace()?;
    let session = Session {
        client: BulkClient::new(client.clone()),
        rate: options.rate.clone(),
        progress: options.progress.clone(),
    };
    let mut restarts = Restarts::default();
    loop {
        session.progress.begin("planning", None);
        let backups = list(location).await?;
        let planning = plan::prepare(&session, location, options, &backups, restarts.chain_fault());
        let prepared = Box::pin(planning).await?;
        let id = &prepared.plan.header.id;
        let hold = Hold::new(&session, &prepared.plan.header, options.resume_within);
        let mut notes = restarts.notes();
        notes.extend(prepared.note.clone());
        match hold.during(Box::pin(run(&session, location, options, &prepared))).await {
            Ok(manifest) => commit::write(location, &manifest).await?,
            Err(Stop::Failed(error)) => return Err(error),
            // Another run has completed this backup in time, so it must stay.
            Err(_) if commit::has_manifest(location, id).await? => {}
            Err(stop) => {
                if let Some(cut) = &prepared.cut {
                    cut.release().await;
                }
                crate::prune::remove(location, id).await?;
                hold.release().await?;
                restarts.count(stop).await?;
                continue;
            }
        }
        let manifest = Box::pin(commit::confirm(location, id)).await?;

        // The backup is complete, whatever fails from here on.
        let header = &manifest.header;
        let earlier = earlier_ids(&backups, header);
        let wanted = options.hold.or(options.incremental.then_some(DEFAULT_HOLD));
        let held = hold.pass_on(&earlier, wanted).await;
        let recorded = session.client.record_backup(header.timestamp, &location.to_string()).await;
        let cleaned = commit::clean_up(location, &manifest).await;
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
            is_resumed: prepared.is_resumed,
            hold: hold.ok().flatten(),
            notes,
        });
    }
}

/// Writes everything but the manifest. Returns the manifest if neither the backup nor its chain lacks
/// anything.
async fn run(
    session: &Session,
    location: &Location,
    options: &CreateOptions,
    prepared: &Prepared,
) -> Result<Manifest, Stop> {
    let header = prepared.plan.header.clone();
    let stop = |error| Stop::of(error, &prepared.plan);
    let chain = match &header.parent {
        Some(parent) => Chain::load(location, &parent.id).await.map_err(stop)?,
        None => Chain::empty(location),
    };
    let parts = copy::copy(session, &chain, prepared).await.map_err(stop)?;
    session.progress.begin("finishing", None);
    // Read the metadata after the copy, so that it includes the keyspace of every copied key.
    let mut metadata = session.client.metadata().await.map_err(Error::from)?;
    metadata.retain_keyspaces(|keyspace| header.scope.overlaps_keyspace(keyspace.id()));
    let metadata = MetadataFile::write(location, &header, metadata.encode()).await?;
    let since = header.since().unwrap_or(header.timestamp);
    let destroyed = destroyed_since(session, &header.scope, since).await?;
    let manifest = Manifest { header, destroyed, restores: BTreeSet::new(), metadata, parts };
    if let Some(gap) = manifest.lost_ranges().next() {
        return Err(Stop::Gap(gap));
    }
    // Check the files last, so that the stores do not keep the cut meanwhile, and so that a file lost
    // during the copy is noticed.
    let depth = if options.skip_verify { Depth::Sizes } else { Depth::Content };
    check_files(location, &chain.layers, depth, &session.progress).await.map_err(stop)?;
    Ok(manifest)
}

/// The deletions of ranges within a scope that may have happened after a timestamp.
async fn destroyed_since(
    session: &Session,
    scope: &Scope,
    since: Timestamp,
) -> Result<Vec<Destroyed>> {
    let ranges = scope.stored_txn_ranges();
    if ranges.is_empty() {
        return Ok(Vec::new());
    }
    let bypasses = session.client.bypasses(since).await?;
    let within = bypasses.iter().flat_map(|bypass| {
        ranges.iter().filter_map(|range| bypass.range.intersection(range)).map(|range| Destroyed {
            range: Span(range),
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
