//! Completes a backup: writes its manifest, confirms that it is whole, and removes what it does not need.
//!
//! `prune` writes its marker and then looks for a manifest. A backup writes its manifest and then looks
//! for the marker. So one of the two sees the other, and no backup that reports success is removed as
//! incomplete.

use std::sync::Arc;

use esker_client::ErrorKind;

use crate::chain::Chain;
use crate::format::{DATA, MANIFEST, Manifest, PLAN, encode_document};
use crate::prune::{is_pruned, remove};
use crate::verify::{Depth, check_files};
use crate::{Error, Location, Progress, Result};

pub(super) async fn has_manifest(location: &Location, id: &str) -> Result<bool> {
    Ok(location.list(id).await?.size_of(MANIFEST).is_some())
}

fn pruned(id: &str) -> Error {
    let message = format!("the backup {id} was pruned while it ran: take it again");
    Error::new(ErrorKind::NotFound, message)
}

/// Writes the manifest, unless another run of this backup was first.
pub(super) async fn write(location: &Location, manifest: &Manifest) -> Result<()> {
    let id = &manifest.header.id;
    // Look for the plan before the manifest, because a run writes the manifest before it removes the
    // plan.
    let has_plan = location.list(id).await?.size_of(PLAN).is_some();
    if has_manifest(location, id).await? {
        return Ok(());
    }
    if !has_plan {
        // The backup was pruned. Remove the files written since, or they would form an unreadable
        // backup that blocks restores and pruning.
        remove(location, id).await?;
        return Err(pruned(id));
    }
    match location.write_new(&format!("{id}/{MANIFEST}"), encode_document(manifest)).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        written => written,
    }
}

/// Returns the stored manifest if the backup has all its files. A backup that lacks one is removed.
pub(super) async fn confirm(location: &Location, id: &str) -> Result<Arc<Manifest>> {
    // Look for the marker before checking the files, because it is the last file that `prune` removes.
    if is_pruned(location, id).await? {
        return Err(pruned(id));
    }
    match check_stored(location, id).await {
        Err(error) if error.is_about_a_file() => {
            remove(location, id).await?;
            let message =
                format!("the backup {id} lost a file while it ran: {error}; take it again");
            Err(Error::new(error.kind(), message))
        }
        checked => checked,
    }
}

async fn check_stored(location: &Location, id: &str) -> Result<Arc<Manifest>> {
    let manifest = Chain::load(location, id).await?.layers.pop().expect("a chain has a backup");
    if let Some(parent) = &manifest.header.parent
        && is_pruned(location, &parent.id).await?
    {
        return Err(location.missing(&format!("{}/{MANIFEST}", parent.id)));
    }
    check_files(location, std::slice::from_ref(&manifest), Depth::Sizes, &Progress::new()).await?;
    Ok(manifest)
}

/// Removes the plan, and the files that failed attempts have left.
pub(super) async fn clean_up(location: &Location, manifest: &Manifest) -> Result<()> {
    let id = &manifest.header.id;
    location.remove(&format!("{id}/{PLAN}")).await?;
    // Without conditional writes, another run may still replace the manifest by one that names other
    // folders.
    if location.lacks_conditional_writes() {
        return Ok(());
    }
    for folder in location.list(&format!("{id}/{DATA}")).await?.folders {
        let is_used = folder == manifest.metadata.folder
            || manifest.parts.iter().any(|part| part.folder == folder);
        if !is_used {
            location.remove_folder(&format!("{id}/{DATA}/{folder}")).await?;
        }
    }
    Ok(())
}
