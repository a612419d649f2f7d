//! A chain: one full backup and its increments, which together give the value of every key at a
//! timestamp.
//!
//! A key's value is its newest record that is not after the timestamp, searching from the newest backup
//! to the oldest. A destroyed range leaves no versions to copy. So the next increment *rebases* it: it
//! copies all that the range now holds, and that copy hides all earlier backups within the range.

mod merge;

use std::sync::Arc;

use esker_client::ErrorKind;
use esker_client::bulk::{Metadata, Space};
use esker_model::{KeyRange, Timestamp};
pub(crate) use merge::Merged;
use merge::Source;

use crate::format::{Destroyed, MANIFEST, Manifest, Parent, Section, is_id, read_document};
use crate::scope::{describe, subtract};
use crate::tasks::WORKERS;
use crate::{Error, Location, Result};

/// The most backups in a chain. A reader holds one block of each.
pub(crate) const MAX_CHAIN_LENGTH: usize = 512;

/// Reads a backup's manifest. Returns it with the checksum of its file.
pub(crate) async fn read_manifest(location: &Location, id: &str) -> Result<(Manifest, String)> {
    let path = format!("{id}/{MANIFEST}");
    let (manifest, sha256) = read_document::<Manifest>(location, &path).await?;
    let header = &manifest.header;
    if header.id != id {
        return Err(location.corrupt(&path, format!("belongs to the backup {}", header.id)));
    }
    // This also rules out a cycle.
    if header.parent.as_ref().is_some_and(|parent| !is_id(&parent.id) || parent.id.as_str() >= id) {
        return Err(location.corrupt(&path, "names a parent that is not an earlier backup"));
    }
    Ok((manifest, sha256))
}

/// The error of an increment whose parent cannot be used.
pub(crate) fn broken(id: &str, kind: ErrorKind, cause: impl std::fmt::Display) -> Error {
    Error::new(kind, format!("the chain of backup {id} is broken: {cause}"))
}

/// The fault of a manifest that has been replaced since an increment was built on it.
pub(crate) const REPLACED: &str = "is not the manifest that the next increment was built on";

/// The manifests of a chain, oldest first. The empty chain holds no keys.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    pub location: Location,
    pub layers: Vec<Arc<Manifest>>,
}

impl Chain {
    pub fn empty(location: &Location) -> Self {
        Chain { location: location.clone(), layers: Vec::new() }
    }

    /// The chain that ends with a backup.
    pub async fn load(location: &Location, id: &str) -> Result<Self> {
        let (newest, _) = read_manifest(location, id).await?;
        let mut wanted: Option<Parent> = newest.header.parent.clone();
        let mut layers = vec![Arc::new(newest)];
        while let Some(parent) = wanted {
            let read = read_manifest(location, &parent.id).await;
            let (manifest, sha256) = read.map_err(|error| broken(id, error.kind(), error))?;
            if sha256 != parent.sha256 {
                let error = location.corrupt(&format!("{}/{MANIFEST}", parent.id), REPLACED);
                return Err(broken(id, error.kind(), error));
            }
            wanted = manifest.header.parent.clone();
            layers.push(Arc::new(manifest));
        }
        layers.reverse();
        Ok(Chain { location: location.clone(), layers })
    }

    /// How many readers of this chain may run at once, within the bound on memory.
    pub fn workers(&self) -> usize {
        (MAX_CHAIN_LENGTH / 2 / self.layers.len().max(1)).clamp(1, WORKERS)
    }

    /// The destroyed ranges within `ranges` for which the chain may lack the keys at `at`.
    pub fn gaps(&self, ranges: &[KeyRange], at: Timestamp) -> Vec<&Destroyed> {
        let gaps = self.layers.iter().flat_map(|layer| layer.gaps(at));
        gaps.filter(|gap| ranges.iter().any(|range| gap.range().overlaps(range))).collect()
    }

    /// The values in a range at a timestamp. Raw keys have no versions, and are those of the last
    /// backup that is not after it.
    pub fn read(&self, space: Space, range: &KeyRange, at: Timestamp) -> Merged {
        let (mut sources, mut visible) = (Vec::new(), vec![range.clone()]);
        for layer in self.layers.iter().rev() {
            if let Space::Raw(family) = space {
                if layer.header.timestamp <= at {
                    sources.extend(Source::new(layer, Section::of_family(family), &visible));
                }
                continue;
            }
            sources.extend(Source::new(layer, Section::Versions, &visible));
            let replaced = layer.replaced(at);
            let within = visible.iter().flat_map(|visible| {
                replaced.iter().filter_map(move |replaced| replaced.intersection(visible))
            });
            sources.extend(Source::new(layer, Section::Base, &within.collect::<Vec<_>>()));
            visible = replaced.iter().fold(visible, |visible, hole| subtract(&visible, hole));
        }
        Merged::new(self.location.clone(), sources, at)
    }
}

impl Manifest {
    /// The ranges in which this backup's base replaces earlier backups at `at`. That excludes ranges
    /// that were deleted only after `at`.
    fn replaced(&self, at: Timestamp) -> Vec<KeyRange> {
        let rebased = self.header.rebased.iter().map(|span| span.0.clone()).collect();
        // A full backup has nothing earlier to fall back on.
        if self.header.parent.is_none() {
            return rebased;
        }
        let later = self.destroyed.iter().filter(|destroyed| destroyed.ended > at);
        later.fold(rebased, |rebased: Vec<KeyRange>, later| subtract(&rebased, later.range()))
    }

    /// The range deletions after `at` that may have removed data of that moment before this backup
    /// copied it.
    pub fn gaps(&self, at: Timestamp) -> Vec<&Destroyed> {
        let is_harmless = |later: &Destroyed| {
            // A deletion is harmless if the earlier backups hold all that it removed, and no other
            // deletion hides them.
            at < later.began
                && self.header.since().is_some_and(|since| later.newest_lost <= since)
                && !self
                    .destroyed
                    .iter()
                    .any(|earlier| earlier.ended <= at && earlier.range().overlaps(later.range()))
        };
        self.destroyed.iter().filter(|later| later.ended > at && !is_harmless(later)).collect()
    }

    /// A line for each range that the backup may lack at its own timestamp.
    pub fn lost_ranges(&self) -> impl Iterator<Item = String> {
        let gaps = self.gaps(self.header.timestamp).into_iter();
        gaps.map(|gap| format!("the keys {} were deleted while it ran", describe(gap.range())))
    }

    /// A line for each restore of which the backup may hold only a part.
    pub fn unfinished_restores(&self) -> impl Iterator<Item = String> {
        let line =
            |id| format!("the restore {id} was unfinished while it ran, so its data is partial");
        self.restores.iter().map(line)
    }

    /// Checks that the backup holds all of the cluster's data. The next increment adds whatever it
    /// lacks.
    pub fn check_whole(&self) -> Result<()> {
        let Some(why) = self.lost_ranges().chain(self.unfinished_restores()).next() else {
            return Ok(());
        };
        Err(Error::new(
            ErrorKind::DataLoss,
            format!("the backup {} is not whole: {why}", self.header.id),
        ))
    }

    /// The keyspaces, rules and settings.
    pub async fn read_metadata(&self, location: &Location) -> Result<Metadata> {
        Ok(Metadata::decode(self.metadata.read(location, &self.header).await?)?)
    }
}
