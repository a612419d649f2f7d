//! Restores a backup: checks the files and the target, marks the cluster and fences its keys, splits and scatters,
//! writes, verifies, and removes the mark with the fence.
//!
//! The chain is merged here, so the cluster gets one value for each key, at a fresh timestamp. The
//! location gets only a marker against `prune`. The mark is the only state: a run that finds its own
//! mark compares each piece with the cluster, and writes those that lack something. It never overwrites
//! a value that differs.

mod choose;
mod etcd;
mod fence;
mod piece;
mod split;

use std::sync::Arc;
use std::time::Duration;

use choose::Target;
use esker_client::bulk::{BulkClient, UnfinishedRestore};
use esker_client::{ErrorKind, TxnClient};
use esker_common::text::display_key;
use esker_model::Timestamp;
use etcd::EtcdPart;
use piece::Piece;

use crate::prune::InUse;
use crate::scan::Session;
use crate::tasks::run_all;
use crate::time::describe;
use crate::{
    Error, KeyKind, Location, Progress, RateLimit, Result, Scope, Selection, Totals, scope,
};

/// Pieces are written concurrently only as far as they can go to different stores. A store that gets
/// one piece after another has nothing to compact.
const STORES_PER_WRITER: usize = 3;

/// How long a restore waits for the first region of a new cluster, and how often it asks.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What [`restore`] restores, and how. The default is all of the newest backup, without a rate limit.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The backup, with the chain that it builds on. By default the newest that is not incomplete.
    pub id: Option<String>,
    /// The timestamp whose transactional data is wanted: any from a full backup's to its last
    /// increment's. Raw keys are those of the last backup that is not after it.
    pub at: Option<Timestamp>,
    /// The keys to restore, as far as the backup has them.
    pub selection: Selection,
    /// Leaves the cluster's rules and settings as they are. A restore of only some keys always leaves
    /// them.
    pub skip_settings: bool,
    /// Continues even if a range deletion removed versions of this timestamp before a backup had copied
    /// them.
    pub allow_gaps: bool,
    /// The limit on what is written to the cluster, and read back.
    pub rate: RateLimit,
    /// The handle through which the restore reports its progress.
    pub progress: Progress,
}

/// A restore that is complete and verified.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The newest backup that was read.
    pub id: String,
    /// The timestamp, in the source cluster, of the transactional data.
    pub timestamp: Timestamp,
    /// The keys that were restored.
    pub scope: Scope,
    /// Their records and bytes. Values that had expired count too.
    pub totals: Totals,
    /// Whether it continues an interrupted run.
    pub is_resumed: bool,
    /// Notes for the user, one line each.
    pub notes: Vec<String>,
}

/// A restore usually follows the start of a new cluster, whose placement responds before any store does.
/// If the wait ends in vain, the next request reports why.
async fn await_first_region(client: &BulkClient) {
    let waiting = async {
        while matches!(client.placement().calls().is_bootstrapped().await, Ok(false)) {
            tokio::time::sleep(BOOTSTRAP_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(BOOTSTRAP_TIMEOUT, waiting).await;
}

fn session(client: &TxnClient, options: &RestoreOptions) -> Session {
    let (rate, progress) = (options.rate.clone(), options.progress.clone());
    Session { client: BulkClient::new(client.clone()).for_restore(), rate, progress }
}

/// Restores a backup into a cluster of any shape, or resumes an interrupted restore. Dropping the
/// future interrupts it. Other clients cannot use the restored keys until it has succeeded or is
/// aborted.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] if the target holds a key, [`ErrorKind::InUse`] if another restore is
/// unfinished there, and [`ErrorKind::DataLoss`] for a gap. These change nothing. Once writing has
/// begun, an error leaves the cluster marked: call again with the same options to resume,
/// or [`abort_restore`].
pub async fn restore(
    client: &TxnClient,
    location: &Location,
    options: &RestoreOptions,
) -> Result<Restored> {
    client.kv().check_outside_keyspace()?;
    let session = session(client, options);
    session.progress.begin("checking", None);
    await_first_region(&session.client).await;
    let (target, mut notes) = Box::pin(choose::choose(&session, location, options)).await?;
    let target = Arc::new(target);
    notes.extend(etcd::omission(&target));
    notes.extend(check_gaps(&target, options.allow_gaps)?);
    let pieces = split::pieces(&target).await?;
    let mut metadata = target.newest().read_metadata(location).await?;
    metadata.retain_keyspaces(|keyspace| target.scope.overlaps_keyspace(keyspace.id()));

    // Look for the mark only after the slow reads, during which another restore may have run.
    let (client, mark, source) = (&session.client, target.mark(), location.to_string());
    let own_mark = find_mark(&session, &target).await?;
    if own_mark.is_none() {
        // Check before the fence too, so that a mistaken restore locks no client out.
        check_first(&session, &mark).await?;
        check_empty(&session, &target.scope).await?;
        Box::pin(fence::check_owners(&session, &target, &metadata)).await?;
    }
    let is_resumed = own_mark.is_some_and(|mark| mark.has_written);
    let etcd = Box::pin(EtcdPart::check(&session, &target, is_resumed)).await?;
    client.restore_keyspaces(&metadata).await?;
    let cluster_id = client.placement().cluster_id();
    let in_use = InUse::begin(location, &target.newest().header.id, cluster_id).await?;
    if is_resumed {
        client.begin_restore(&mark, &source, &fence::fenced_ranges(&target)).await?;
    } else if let Err(error) = Box::pin(fence::raise(&session, &target, &source)).await {
        // Nothing was written, so nothing needs this backup to resume.
        in_use.end().await;
        return Err(error);
    }
    // Applications may have stored timestamps in their values.
    client.advance_clock(target.newest().header.timestamp).await?;
    if target.scope.is_everything() && !options.skip_settings {
        notes.extend(client.restore_settings(&metadata).await?);
    }
    let others = Box::pin(write_and_verify(&session, &target, &pieces, is_resumed));
    let written = match &etcd {
        Some(etcd) => Box::pin(etcd.restore_with(others)).await,
        None => others.await,
    };
    let totals = written.map_err(|error| {
        let outcome = "the keys are partly restored, and fenced until the restore is run again \
                       or given up with --abort";
        Error::new(error.kind(), format!("{error}; {outcome}"))
    })?;
    client.end_restore(&mark).await?;
    in_use.end().await;
    if totals == Totals::default() {
        notes.push(format!("the backup has no records among {}", target.scope));
    }
    let (id, scope) = (target.newest().header.id.clone(), target.scope.clone());
    Ok(Restored { id, timestamp: target.at, scope, totals, is_resumed, notes })
}

async fn write_and_verify(
    session: &Session,
    target: &Arc<Target>,
    pieces: &[Piece],
    is_resumed: bool,
) -> Result<Totals> {
    session.progress.begin("splitting", None);
    let ranges = target.scope.ranges().into_iter().map(|(kind, range)| (kind.space(), range));
    let ranges: Vec<_> = ranges.collect();
    let _merges = session.client.hold_merges(ranges).await?;
    for kind in KeyKind::ALL {
        let keys = split::keys(pieces, kind);
        if !keys.is_empty() {
            session.client.split_and_scatter(kind.space(), keys).await?;
        }
    }

    let (workers, total) = (target.chain.workers(), pieces.iter().map(Piece::weight).sum());
    session.progress.begin("writing", Some(total));
    let write =
        |at: usize| pieces[at].clone().write(session.clone(), Arc::clone(target), is_resumed);
    let stores = session.client.placement().calls().get_stores(true).await?.len();
    let writers = (stores / STORES_PER_WRITER).clamp(1, workers);
    let digests = run_all(writers, pieces.len(), write).await?;

    session.progress.begin("verifying", Some(total));
    let verify =
        |at: usize| pieces[at].clone().verify(session.clone(), Arc::clone(target), digests[at]);
    run_all(workers, pieces.len(), verify).await?;
    Ok(digests.iter().map(|digest| digest.totals).sum())
}

/// Aborts an unfinished restore: deletes the keys that it has written, and removes its mark and its
/// fence. Keyspaces and settings stay. Returns what was deleted.
///
/// # Errors
/// [`ErrorKind::NotFound`] unless a restore with these options is unfinished, and [`ErrorKind::Refused`] if
/// etcd's restored keys are served already. Nothing is deleted then.
pub async fn abort_restore(
    client: &TxnClient,
    location: &Location,
    options: &RestoreOptions,
) -> Result<Totals> {
    client.kv().check_outside_keyspace()?;
    let session = session(client, options);
    let (target, _) = Box::pin(choose::choose(&session, location, options)).await?;
    let Some(mark) = find_mark(&session, &target).await? else {
        return Err(Error::new(
            ErrorKind::NotFound,
            format!(
                "no restore of the backup {} with these options is unfinished, and nothing was deleted",
                target.newest().header.id
            ),
        ));
    };
    let cluster_id = session.client.placement().cluster_id();
    let in_use = InUse::new(location, &target.newest().header.id, cluster_id);
    let mut totals = Totals::default();
    if !mark.has_written {
        // The restore has written nothing, so any keys in its ranges were written by clients before the
        // fence.
        session.client.withdraw_restore(&mark.id).await?;
        in_use.end().await;
        return Ok(totals);
    }
    // A mark of release 0.2.0 has no fence yet, and a restore writes only behind one.
    session.client.begin_restore(&mark.id, &mark.source, &fence::fenced_ranges(&target)).await?;
    session.progress.begin("deleting", None);
    // Delete etcd's keys first, because that is refused if the restore has progressed so far that they
    // are served.
    totals = totals + Box::pin(etcd::delete(&session, mark.began)).await?;
    for (kind, range) in target.scope.ranges() {
        totals = totals + Box::pin(Piece { kind, range, bytes: 0 }.delete(&session)).await?;
    }
    Box::pin(etcd::release(session.client.placement(), mark.began)).await?;
    session.client.end_restore(&target.mark()).await?;
    in_use.end().await;
    Ok(totals)
}

/// Removes the mark and the fence of an unfinished restore, so that its partial data is served. For a restore whose backup
/// is gone. `mark` is its id in `esker status`.
pub async fn unmark_restore(client: &TxnClient, mark: &str) -> Result<()> {
    let client = BulkClient::new(client.clone());
    let restores = client.status().await?.restores;
    let Some(restore) = restores.iter().find(|restore| restore.id == mark) else {
        let marks: Vec<&str> = restores.iter().map(|restore| restore.id.as_str()).collect();
        let marks = if marks.is_empty() { "none".to_owned() } else { marks.join(", ") };
        let message = format!("no restore `{mark}` is unfinished; the cluster has: {marks}");
        return Err(Error::new(ErrorKind::NotFound, message));
    };
    Box::pin(etcd::release(client.placement(), restore.began)).await?;
    Ok(client.end_restore(mark).await?)
}

async fn find_mark(session: &Session, target: &Target) -> Result<Option<UnfinishedRestore>> {
    let mark = target.mark();
    Ok(session.client.status().await?.restores.into_iter().find(|restore| restore.id == mark))
}

/// Refuses a timestamp whose data a backup may lack, or returns a note for each gap.
fn check_gaps(target: &Target, are_allowed: bool) -> Result<Vec<String>> {
    let gaps = target.chain.gaps(&target.scope.stored_txn_ranges(), target.at);
    let lines = gaps.iter().map(|gap| {
        format!(
            "the keys {} were deleted with their history at about {}, and the backup may lack what \
             they held at {}",
            scope::describe(gap.range()),
            describe(gap.ended),
            target.at.0
        )
    });
    let lines: Vec<String> = lines.collect();
    match lines.first() {
        Some(line) if !are_allowed => Err(Error::new(
            ErrorKind::DataLoss,
            format!(
                "{line}: restore an earlier backup or a later timestamp, or take what the backups \
                 have of these keys with --allow-gaps"
            ),
        )),
        _ => Ok(lines),
    }
}

/// Refuses a cluster that another restore has marked before this one. That one may cover the same keys, and aborting
/// it later would delete this one's.
async fn check_first(session: &Session, mark: &str) -> Result<()> {
    if let Some(other) = session.client.status().await?.restores.first().filter(|it| it.id != mark)
    {
        let at = other.id.rsplit_once('@').map(|(_, at)| format!(" with --at {at}"));
        let at = at.unwrap_or_default();
        let message = format!(
            "the restore {} from {} is unfinished, and a cluster takes one at a time: run its \
             command again{at} to resume it, or also with --abort to give it up",
            other.id, other.source
        );
        return Err(Error::new(ErrorKind::InUse, message));
    }
    Ok(())
}

/// Refuses a cluster that holds a selected key.
async fn check_empty(session: &Session, scope: &Scope) -> Result<()> {
    for (kind, range) in scope.ranges() {
        for &space in kind.spaces() {
            let Some(key) = session.client.first_key(space, range.clone()).await? else { continue };
            let message = format!(
                "the target holds data, such as the {kind} key `{}`: restore into an empty cluster, \
                 choose empty keys with --keyspace, or --from and --to, or empty them with \
                 `esker {} delete-range`",
                display_key(&key),
                if kind == KeyKind::Txn { "txn" } else { "kv" },
            );
            return Err(Error::new(ErrorKind::AlreadyExists, message));
        }
    }
    Ok(())
}
