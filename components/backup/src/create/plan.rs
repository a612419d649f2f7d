//! Decides whether to resume an interrupted backup, or to take an increment or a full one. Then takes
//! its cut and its barrier, and divides its keys into slices.

use std::sync::Arc;

use bytes::Bytes;
use esker_client::ErrorKind;
use esker_client::bulk::{RawCut, UnfinishedRestore};
use esker_model::{KeyRange, Timestamp};

use super::hold::{Hold, live};
use super::{CreateOptions, destroyed_since};
use crate::chain::MAX_CHAIN_LENGTH;
use crate::format::{
    Header, PLAN, Parent, Plan, Slice, Span, encode_document, id_of, read_document,
};
use crate::scan::Session;
use crate::scope::{coalesce, divide};
use crate::tasks::Attempts;
use crate::{Backup, Error, KeyKind, Location, Result, Scope, State};

/// The most slices of one range. It bounds the plan and the manifest of any cluster.
const MAX_SLICES: usize = 256;
const REGIONS_PER_REQUEST: u32 = 1_024;

/// A plan that is stored, and whose barrier is set.
pub(super) struct Prepared {
    pub plan: Arc<Plan>,
    /// The plan's cut, as far as the stores still keep it.
    pub cut: Option<RawCut>,
    pub is_resumed: bool,
    /// Why an increment became a full backup.
    pub note: Option<String>,
}

/// With a `chain_fault`, the backup is a full one in any case.
pub(super) async fn prepare(
    session: &Session,
    location: &Location,
    options: &CreateOptions,
    backups: &[Backup],
    chain_fault: Option<&str>,
) -> Result<Prepared> {
    let (scope, timestamp) = (resolve(session, options).await?, session.now().await?);
    // Check both before and after the backup's timestamp is taken, so that no restore ends or begins
    // unseen.
    check_no_restore(session, &scope).await?;
    let mut header = Header {
        id: id_of(timestamp),
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: session.client.placement().cluster_id(),
        timestamp,
        parent: None,
        scope,
        raw_consistent: options.consistent,
        rebased: Vec::new(),
    };
    let previous = backups.iter().rposition(|it| it.is_finished() && is_in_series(it, &header));
    let later = &backups[previous.map_or(0, |previous| previous + 1)..];
    let previous = previous.map(|previous| &backups[previous]);

    let mut note = None;
    if options.incremental {
        // An unreadable backup may be the one to build on.
        let listed = previous.into_iter().chain(later).find_map(Backup::problem);
        let fault = chain_fault.map(str::to_owned).or(listed.map(|problem| problem.to_string()));
        match fault.map_or_else(|| parent(backups, previous, timestamp), Err) {
            Ok(parent) => header.parent = Some(parent),
            Err(reason) => note = Some(reason),
        }
    }
    if !options.restart
        && let Some(plan) = resume(session, location, options, later, &header).await?
    {
        let note = note.filter(|_| plan.header.parent.is_none()).map(full_because);
        let cut = match plan.cut {
            Some(id) => Some(session.client.resume_cut(id, plan.header.timestamp).await?),
            None => None,
        };
        if let Some(cut) = &cut {
            cut.keep_for(options.resume_within).await;
        }
        return Ok(Prepared { plan: Arc::new(plan), cut, is_resumed: true, note });
    }
    let cut = take_cut(session, &header).await?;
    header.timestamp = match &cut {
        Some(cut) => cut.timestamp(),
        None => session.now().await?,
    };
    header.id = id_of(header.timestamp);
    check_no_restore(session, &header.scope).await?;
    while !Hold::new(session, &header, options.resume_within).take().await? {
        let Some(parent) = header.parent.take() else {
            let message = "the safe point passed the backup's timestamp: take it again";
            return Err(Error::new(ErrorKind::Refused, message));
        };
        note = Some(format!("garbage collection has passed the backup {}", parent.id));
    }
    let hold = Hold::new(session, &header, options.resume_within);
    let store_plan = async {
        let plan = Plan {
            header: Header { rebased: rebased(session, &header).await?, ..header.clone() },
            slices: slices(session, &header.scope).await?,
            cut: cut.as_ref().map(RawCut::id),
            resume_within_s: Some(options.resume_within.as_secs()),
        };
        if let Some(cut) = &cut {
            cut.keep_for(options.resume_within).await;
        }
        location.write_new(&format!("{}/{PLAN}", header.id), encode_document(&plan)).await?;
        Ok::<_, Error>(Arc::new(plan))
    };
    match hold.during(Box::pin(store_plan)).await {
        Ok(plan) => Ok(Prepared { plan, cut, is_resumed: false, note: note.map(full_because) }),
        Err(error) => {
            // Nothing can resume, so release the cut and the barrier. They expire if that fails.
            if let Some(cut) = &cut {
                cut.release().await;
            }
            let _ = hold.release().await;
            Err(error)
        }
    }
}

/// Refuses keys that are partly restored, because they are in a state that no client has written.
async fn check_no_restore(session: &Session, scope: &Scope) -> Result<()> {
    let (restores, ranges) = (session.client.status().await?.restores, scope.ranges());
    let overlaps = |restore: &&UnfinishedRestore| {
        ranges.iter().any(|(kind, range)| restore.overlaps(kind.space(), range))
    };
    let mut found = restores.iter().find(overlaps);
    // A restore's mark does not list etcd's keys, so ask the sequencer, which fences them.
    if let (None, Some(first), Some(keys)) = (found, restores.first(), scope.etcd_range()) {
        let rows = session.live_rows().await?;
        found = Box::pin(esker_etcd::backup::is_fenced(&rows, &keys)).await?.then_some(first);
    }
    let Some(restore) = found else { return Ok(()) };
    let message = format!(
        "the restore {} is unfinished, so a backup would be partial: finish it, or give it up with --abort",
        restore.id
    );
    Err(Error::new(ErrorKind::InUse, message))
}

/// The cut of the raw keys, if the backup is consistent and has any.
async fn take_cut(session: &Session, header: &Header) -> Result<Option<RawCut>> {
    let range = header.scope.range(KeyKind::Raw).filter(|_| header.raw_consistent);
    let Some(range) = range else { return Ok(None) };
    let mut attempts = Attempts::default();
    loop {
        let cut = session.client.raw_cut(range.clone()).await;
        if let Some(cut) = attempts.settle(cut.map_err(Error::from)).await? {
            return Ok(Some(cut));
        }
    }
}

fn full_because(reason: String) -> String {
    format!("this is a full backup, because {reason}")
}

fn is_in_series(backup: &Backup, header: &Header) -> bool {
    backup.header.as_ref().is_some_and(|other| other.is_same_series(header))
}

async fn resolve(session: &Session, options: &CreateOptions) -> Result<Scope> {
    // Read the metadata in any case, so that a client without the admin role is refused before it sets
    // a barrier.
    let metadata = session.client.metadata().await?;
    let Some(name) = &options.selection.keyspace else { return options.selection.resolve(None) };
    match metadata.keyspaces().iter().find(|keyspace| keyspace.name == *name) {
        Some(keyspace) => options.selection.resolve(Some(keyspace.id())),
        None => {
            Err(Error::new(ErrorKind::NotFound, format!("the cluster has no keyspace `{name}`")))
        }
    }
}

/// The backup that an increment builds on, or why there is none.
fn parent(backups: &[Backup], previous: Option<&Backup>, now: Timestamp) -> Result<Parent, String> {
    let Some((previous, timestamp)) = previous.and_then(|it| Some((it, it.timestamp()?))) else {
        return Err("there is no earlier one of this cluster and these keys".to_owned());
    };
    if timestamp >= now {
        return Err(format!("the cluster's clock is behind the backup {}", previous.id()));
    }
    let chain = std::iter::successors(Some(previous), |backup| {
        backups.iter().find(|other| Some(other.id()) == backup.parent())
    });
    if chain.count() >= MAX_CHAIN_LENGTH {
        return Err(format!("a chain has {MAX_CHAIN_LENGTH} backups at most"));
    }
    Ok(Parent { id: previous.id().to_owned(), timestamp, sha256: previous.sha256.clone() })
}

/// The plan of an interrupted backup that can serve as `wanted`, and whose barrier still lives.
async fn resume(
    session: &Session,
    location: &Location,
    options: &CreateOptions,
    later: &[Backup],
    wanted: &Header,
) -> Result<Option<Plan>> {
    let fits = |header: &Header| {
        header.is_same_series(wanted)
            && header.raw_consistent == wanted.raw_consistent
            && (header.parent.is_none() || header.parent == wanted.parent)
    };
    let interrupted = later.iter().rfind(|backup| {
        backup.state() == State::Incomplete && backup.header.as_ref().is_some_and(fits)
    });
    let Some(id) = interrupted.map(Backup::id) else { return Ok(None) };
    if live(session).await?.iter().all(|(live, _)| live != id) {
        return Ok(None);
    }
    let plan: Plan = match read_document(location, &format!("{id}/{PLAN}")).await {
        Ok((plan, _)) => plan,
        Err(error) if error.is_about_a_file() => return Ok(None),
        Err(error) => return Err(error),
    };
    // The plan comes from release 0.2.0, which kept no cut, and may have begun during a restore.
    if plan.resume_within_s.is_none() {
        return Ok(None);
    }
    let is_held = Hold::new(session, &plan.header, options.resume_within).take().await?;
    Ok(is_held.then_some(plan))
}

/// The transactional keys that a backup copies whole: all of a full one, and those whose history was
/// deleted since an increment's parent.
async fn rebased(session: &Session, header: &Header) -> Result<Vec<Span>> {
    let rebased: Vec<KeyRange> = match header.since() {
        Some(since) => {
            let destroyed = destroyed_since(session, &header.scope, since).await?;
            coalesce(destroyed.into_iter().map(|destroyed| destroyed.range.0).collect())
        }
        None => header.scope.stored_txn_ranges(),
    };
    Ok(rebased.into_iter().map(Span).collect())
}

async fn slices(session: &Session, scope: &Scope) -> Result<Vec<Slice>> {
    let mut slices: Vec<(usize, Slice)> = Vec::new();
    for (kind, range) in scope.stored_ranges() {
        let first = slices.iter().filter(|(_, slice)| slice.kind == kind).count();
        let ranges = (first..).zip(slice(session, kind, &range).await?);
        slices.extend(ranges.map(|(number, range)| (number, Slice { kind, range: Span(range) })));
    }
    // The kinds alternate, so that progress is even if one of them is empty.
    slices.sort_by_key(|(number, _)| *number);
    Ok(slices.into_iter().map(|(_, slice)| slice).collect())
}

/// Divides a range at the boundaries of regions.
async fn slice(session: &Session, kind: KeyKind, range: &KeyRange) -> Result<Vec<KeyRange>> {
    let (mut bounds, mut remainder) = (Bounds::default(), Some(range.clone()));
    while let Some(left) = remainder {
        let regions = session.client.partition(kind.space(), left, REGIONS_PER_REQUEST).await?;
        for region in &regions {
            bounds.push(region.start());
        }
        let end = regions.last().and_then(KeyRange::end).cloned();
        remainder = end.and_then(|end| KeyRange::from(end).intersection(range));
    }
    Ok(divide(range, bounds.keys))
}

/// An evenly spaced sample of any number of keys: every key, or every second, or every fourth, and so
/// on.
#[derive(Default)]
struct Bounds {
    keys: Vec<Bytes>,
    seen: usize,
    halvings: u32,
}

impl Bounds {
    fn push(&mut self, key: &[u8]) {
        if self.seen.is_multiple_of(1 << self.halvings) {
            self.keys.push(Bytes::copy_from_slice(key));
        }
        self.seen += 1;
        if self.keys.len() > MAX_SLICES {
            self.keys = self.keys.iter().step_by(2).cloned().collect();
            self.halvings += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_regions_gives_a_bounded_number_of_even_slices() {
        for (regions, stride) in [(256_u32, 1), (257, 2), (100_000, 512)] {
            let mut bounds = Bounds::default();
            (0..regions).for_each(|region| bounds.push(&region.to_be_bytes()));
            let expected = (0..regions).step_by(stride).map(|region| region.to_be_bytes().to_vec());
            assert_eq!(bounds.keys, expected.collect::<Vec<_>>());
            assert!(bounds.keys.len() <= MAX_SLICES);
        }
    }
}
