//! Finds the chain, the timestamp and the keys that a restore's options stand for.
//!
//! It never guesses: backups from several clusters or of different keys are an error, and so is an
//! unreadable newer backup. An incomplete newer backup only causes a note.

use std::collections::BTreeMap;

use esker_client::ErrorKind;
use esker_model::Timestamp;

use super::RestoreOptions;
use crate::catalog::{find, list, none_complete};
use crate::chain::{Chain, read_manifest};
use crate::format::{Header, Manifest, encode_document, sha256};
use crate::scan::Session;
use crate::time::describe;
use crate::{Backup, Error, KeyKind, Location, Result, Scope, Selection, State};

/// The data that a restore writes: a chain, a timestamp and a scope.
pub(super) struct Target {
    pub chain: Chain,
    pub at: Timestamp,
    pub scope: Scope,
}

impl Target {
    pub fn newest(&self) -> &Manifest {
        self.chain.layers.last().expect("a loaded chain has a backup")
    }

    /// The id of the restore's mark. Two runs have the same id if they write the same data. A timestamp
    /// other than the backup's own is appended, so that an operator can give it again.
    pub fn mark(&self) -> String {
        let header = &self.newest().header;
        let digest = sha256(&encode_document(&(header.cluster_id, self.at.0, &self.scope)));
        let at =
            if self.at == header.timestamp { String::new() } else { format!("@{}", self.at.0) };
        format!("{}-{}{at}", header.id, &digest[..8])
    }
}

/// Returns the target, and notes about the choice.
pub(super) async fn choose(
    session: &Session,
    location: &Location,
    options: &RestoreOptions,
) -> Result<(Target, Vec<String>)> {
    let backups = list(location).await?;
    let mut candidates: Vec<&Backup> = backups.iter().filter(|it| it.is_finished()).collect();
    if let Some(id) = &options.id {
        let named = find(location, &backups, id)?;
        named.check(location)?;
        candidates = vec![named];
        while let Some(parent) = candidates[0].parent().filter(|_| options.at.is_some()) {
            candidates.insert(0, find(location, &backups, parent)?);
        }
    }
    let headers: Vec<&Header> = candidates.iter().flat_map(|it| &it.header).collect();
    if headers.is_empty() {
        return Err(none_complete(location, &backups));
    }
    let marks = session.client.status().await?.restores;
    let is_marked = |header: &Header| marks.iter().any(|mark| mark.id.starts_with(&header.id));
    let selected = resolve(location, &headers, &options.selection).await?;
    let fitting = fitting(location, &headers, &selected, options.at)?;

    // A newer backup may have appeared since a restore was interrupted.
    for (header, scope) in fitting.iter().rev() {
        if is_marked(header) {
            let target = load(location, header, scope, options).await?;
            if marks.iter().any(|mark| mark.id == target.mark()) {
                let newest = fitting.last().map(|(it, _)| &it.id).filter(|id| **id != header.id);
                let note = |id| format!("the newer backup {id} is not part of this restore");
                return Ok((target, newest.map(note).into_iter().collect()));
            }
        }
    }
    let (header, scope) = fitting.last().expect("none is an error");
    if let Some((other, _)) =
        fitting.iter().rfind(|(other, _)| other.cluster_id != header.cluster_id)
    {
        return Err(Error::invalid(format!(
            "{location} holds backups of several clusters: {} is of cluster {}, and {} of cluster {}; \
             choose one with --id",
            header.id, header.cluster_id, other.id, other.cluster_id
        )));
    }
    if let Some((other, _)) = fitting.iter().rfind(|(_, other)| other.ranges() != scope.ranges()) {
        return Err(Error::invalid(format!(
            "{location} holds backups of different keys: {} has {}, and {} has {}; choose one with --id",
            header.id, header.scope, other.id, other.scope
        )));
    }
    let mut notes = Vec::new();
    if options.id.is_none() && options.at.is_none() {
        for newer in backups.iter().filter(|backup| backup.id() > header.id.as_str()) {
            match (newer.state(), newer.problem()) {
                (State::Unreadable, Some(problem)) => {
                    let advice = format!("restore the backup before it with --id {}", header.id);
                    return Err(Error::new(problem.kind(), format!("{problem}; {advice}")));
                }
                (State::Incomplete, _) => {
                    notes.push(format!("the newer backup {} is incomplete", newer.id()));
                }
                _ => {}
            }
        }
    }
    let target = load(location, header, scope, options).await?;
    // Release 0.2.0 completed backups of a cluster that was partly restored.
    if let Some(line) = target.newest().unfinished_restores().next() {
        let line = format!("the backup {} is not whole: {line}", header.id);
        if !options.allow_gaps {
            let advice = "choose another with --id, or take what it has with --allow-gaps";
            return Err(Error::new(ErrorKind::DataLoss, format!("{line}; {advice}")));
        }
        notes.push(line);
    }
    notes.extend(raw_note(&target));
    Ok((target, notes))
}

/// A note for the user if the raw keys are not from the restore's timestamp.
fn raw_note(target: &Target) -> Option<String> {
    target.scope.range(KeyKind::Raw)?;
    let layers = &target.chain.layers;
    layers.iter().find(|layer| layer.totals().raw_records > 0)?;
    let source = &layers.iter().rfind(|layer| layer.header.timestamp <= target.at)?.header;
    if !source.raw_consistent {
        return Some(format!(
            "the backup {} has each region's raw keys as of another moment",
            source.id
        ));
    }
    (source.timestamp < target.at).then(|| {
        format!("raw keys have no versions, and are restored as of {}", describe(source.timestamp))
    })
}

async fn load(
    location: &Location,
    header: &Header,
    scope: &Scope,
    options: &RestoreOptions,
) -> Result<Target> {
    let chain = Chain::load(location, &header.id).await?;
    Ok(Target { chain, at: options.at.unwrap_or(header.timestamp), scope: scope.clone() })
}

/// The selected keys in each cluster. A keyspace has its own id in each, and a cluster without it is left out.
async fn resolve(
    location: &Location,
    headers: &[&Header],
    selection: &Selection,
) -> Result<BTreeMap<u64, Scope>> {
    let mut selected = BTreeMap::new();
    for header in headers.iter().rev() {
        if selected.contains_key(&header.cluster_id) {
            continue;
        }
        let mut keyspace_id = None;
        if let Some(name) = &selection.keyspace {
            let (manifest, _) = read_manifest(location, &header.id).await?;
            let metadata = manifest.read_metadata(location).await?;
            let Some(found) = metadata.keyspaces().iter().find(|it| it.name == *name) else {
                continue;
            };
            keyspace_id = Some(found.id());
        }
        selected.insert(header.cluster_id, selection.resolve(keyspace_id)?);
    }
    if let Some(name) = selection.keyspace.as_ref().filter(|_| selected.is_empty()) {
        let message =
            format!("the backup has no keyspace `{name}`: `esker backup show` lists them");
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    Ok(selected)
}

/// The backups that have some of the selected keys at the timestamp, each with those keys. At least one.
fn fitting<'a>(
    location: &Location,
    headers: &[&'a Header],
    selected: &BTreeMap<u64, Scope>,
    at: Option<Timestamp>,
) -> Result<Vec<(&'a Header, Scope)>> {
    let with_keys = headers
        .iter()
        .filter_map(|it| Some((*it, it.scope.intersection(selected.get(&it.cluster_id)?)?)));
    let mut fitting: Vec<(&Header, Scope)> = with_keys.collect();
    if fitting.is_empty() {
        let selected = selected.values().next().expect("some cluster has the selection");
        let message = format!("no backup in {location} covers {selected}");
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    let Some(at) = at else { return Ok(fitting) };
    let spans = restorable(&fitting);
    fitting.retain(|(header, _)| reaches(header, at));
    if fitting.is_empty() {
        // Times are shown in whole seconds, so a backup's displayed time is slightly before its
        // timestamp.
        let is_same_second =
            |it: &&Header| it.timestamp.physical() / 1_000 == at.physical() / 1_000;
        let hint = if headers.iter().any(is_same_second) {
            "; give the number, which is exact"
        } else {
            "; choose one of those, or leave out --at for the newest"
        };
        return Err(Error::new(
            ErrorKind::NotFound,
            format!(
                "no backup in {location} reaches {}; they restore to {spans}{hint}",
                describe(at)
            ),
        ));
    }
    Ok(fitting)
}

/// Whether a restore to `at` ends with this backup.
fn reaches(header: &Header, at: Timestamp) -> bool {
    (header.since().map_or(header.timestamp, Timestamp::next)..=header.timestamp).contains(&at)
}

/// The timestamps that the newest few chains restore to, in words.
fn restorable(backups: &[(&Header, Scope)]) -> String {
    const MAX_NAMED_CHAINS: usize = 3;
    let mut spans: Vec<(Timestamp, Timestamp)> = Vec::new();
    for (header, _) in backups {
        match spans.iter_mut().find(|(_, last)| Some(*last) == header.since()) {
            Some((_, last)) => *last = header.timestamp,
            None => spans.push((header.since().unwrap_or(header.timestamp), header.timestamp)),
        }
    }
    let text = |&(first, last): &(Timestamp, Timestamp)| {
        if first == last {
            return describe(first);
        }
        format!("any timestamp from {} to {}", describe(first), describe(last))
    };
    let newest = &spans[spans.len().saturating_sub(MAX_NAMED_CHAINS)..];
    newest.iter().map(text).collect::<Vec<_>>().join(", or ")
}
