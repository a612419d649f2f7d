//! Reads every byte of backups and checks it, without a cluster.

use std::sync::Arc;

use crate::catalog::{find, list, none_complete};
use crate::chain::read_manifest;
use crate::format::data::read_blocks;
use crate::format::{DataFile, Header, Manifest, Part};
use crate::scan::bytes_of;
use crate::tasks::{WORKERS, run_all};
use crate::{Backup, Error, Location, Progress, Result, State, Totals};

/// The most faults that an error names. It only counts the others.
const MAX_NAMED_FAULTS: usize = 10;

/// The backups that [`verify`] found intact.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Verified {
    /// The ids of the backups that were read.
    pub backups: Vec<String>,
    /// The ids of the incomplete backups, which were not read.
    pub incomplete: Vec<String>,
    /// What the backups hold together.
    pub totals: Totals,
}

/// How closely files are checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Reads the indexes, and compares the sizes of the data files with them.
    Sizes,
    /// Reads every byte.
    Content,
}

/// The faults of files. Any other error, such as an unreachable store, ends the verification.
#[derive(Default)]
struct Faults {
    named: Vec<Error>,
    others: usize,
}

impl Faults {
    fn note<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.is_about_a_file() => {
                self.push(error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn push(&mut self, fault: Error) {
        if self.named.len() == MAX_NAMED_FAULTS {
            self.others += 1;
        } else if self.named.iter().all(|named| named.to_string() != fault.to_string()) {
            self.named.push(fault);
        }
    }

    fn extend(&mut self, faults: Faults) {
        self.others += faults.others;
        faults.named.into_iter().for_each(|fault| self.push(fault));
    }

    fn into_result(self) -> Result<()> {
        let Some(first) = self.named.first() else { return Ok(()) };
        let mut messages: Vec<_> = self.named.iter().map(Error::to_string).collect();
        messages.extend((self.others > 0).then(|| format!("and {} more faults", self.others)));
        Err(Error::new(first.kind(), messages.join("; ")))
    }
}

/// Verifies one backup with all that it builds on, or without an id all that are not incomplete.
///
/// # Errors
/// The error names the missing, truncated and altered files, or says that there is no backup.
pub async fn verify(
    location: &Location,
    id: Option<&str>,
    progress: &Progress,
) -> Result<Verified> {
    let backups = list(location).await?;
    let (chosen, incomplete) = choose(location, &backups, id)?;
    let totals: Totals = chosen.iter().filter_map(Backup::totals).sum();
    progress.begin("verifying", Some(totals.stored_bytes));
    let mut faults = Faults::default();
    for backup in &chosen {
        faults.note(backup.check(location))?;
        if !backup.is_finished() {
            continue;
        }
        let manifest = Arc::new(read_manifest(location, backup.id()).await?.0);
        let is_successor = |other: &Header| {
            other.is_same_series(&manifest.header) && other.id > manifest.header.id
        };
        if !chosen.iter().flat_map(|other| &other.header).any(is_successor)
            && let Err(fault) = manifest.check_whole()
        {
            faults.push(fault);
        }
        faults.extend(verify_backup(location, &manifest, Depth::Content, progress).await?);
    }
    faults.into_result()?;
    let backups = chosen.iter().map(|backup| backup.id().to_owned()).collect();
    Ok(Verified { backups, incomplete, totals })
}

/// The backups to read, and the ids of the incomplete ones that are left out.
fn choose(
    location: &Location,
    backups: &[Backup],
    id: Option<&str>,
) -> Result<(Vec<Backup>, Vec<String>)> {
    if let Some(id) = id {
        let chain = std::iter::successors(Some(find(location, backups, id)?), |backup| {
            find(location, backups, backup.parent().filter(|_| backup.is_finished())?).ok()
        });
        let mut chain: Vec<Backup> = chain.cloned().collect();
        chain.reverse();
        return Ok((chain, Vec::new()));
    }
    let (incomplete, chosen): (Vec<Backup>, Vec<Backup>) =
        backups.iter().cloned().partition(|backup| backup.state() == State::Incomplete);
    if chosen.is_empty() {
        return Err(none_complete(location, backups));
    }
    Ok((chosen, incomplete.iter().map(|backup| backup.id().to_owned()).collect()))
}

/// Checks the files of these backups. The error names the missing, truncated and altered ones.
pub(crate) async fn check_files(
    location: &Location,
    manifests: &[Arc<Manifest>],
    depth: Depth,
    progress: &Progress,
) -> Result<()> {
    let totals: Totals = manifests.iter().map(|manifest| manifest.totals()).sum();
    progress.begin("verifying", Some(totals.stored_bytes));
    for manifest in manifests {
        verify_backup(location, manifest, depth, progress).await?.into_result()?;
    }
    Ok(())
}

/// Whether every byte of a part is right.
pub(crate) async fn is_sound(location: &Location, header: &Header, part: &Part) -> Result<bool> {
    let faults = verify_part(location, header, part, Depth::Content, &Progress::new()).await?;
    Ok(faults.named.is_empty())
}

async fn verify_backup(
    location: &Location,
    manifest: &Arc<Manifest>,
    depth: Depth,
    progress: &Progress,
) -> Result<Faults> {
    let mut faults = Faults::default();
    faults.note(manifest.read_metadata(location).await)?;
    let task = |at: usize| {
        let (location, manifest, progress) =
            (location.clone(), Arc::clone(manifest), progress.clone());
        async move {
            verify_part(&location, &manifest.header, &manifest.parts[at], depth, &progress).await
        }
    };
    for found in run_all(WORKERS, manifest.parts.len(), task).await? {
        faults.extend(found);
    }
    Ok(faults)
}

async fn verify_part(
    location: &Location,
    header: &Header,
    part: &Part,
    depth: Depth,
    progress: &Progress,
) -> Result<Faults> {
    let mut faults = Faults::default();
    let Some(index) = faults.note(part.index(location, header).await)? else { return Ok(faults) };
    let wrong_sizes = part.check_sizes(location, header, &index.files).await?;
    for file in &index.files {
        if depth == Depth::Content && !wrong_sizes.iter().any(|(name, _)| *name == file.name) {
            let path = header.path(&part.folder, &file.name);
            faults.note(verify_file(location, &path, file, progress).await)?;
        }
        progress.advance(file.size);
    }
    for (_, fault) in wrong_sizes {
        faults.push(fault);
    }
    Ok(faults)
}

async fn verify_file(
    location: &Location,
    path: &str,
    file: &DataFile,
    progress: &Progress,
) -> Result<()> {
    let blocks = read_blocks(location, path, file).await?;
    let mut stored = location.read_range(path, file.header_size..file.size).await?;
    let (mut records, mut bytes, mut last_key) = (0, 0, file.first_key.clone());
    for block in blocks {
        let entries = block.decode(location, path, &stored.split_to(block.size as usize))?;
        if block.first_key < last_key {
            return Err(location.corrupt(path, "has records out of order"));
        }
        records += entries.len() as u64;
        bytes += bytes_of(&entries);
        last_key = entries.last().map_or(last_key, |last| last.key.clone());
    }
    if (records, bytes, &last_key) != (file.records, file.bytes, &file.last_key) {
        return Err(location.corrupt(path, "does not hold the records that its index lists"));
    }
    progress.add(records, bytes);
    Ok(())
}
