//! The CA's record of the certificates that it has issued: `issued.pem`, oldest first.
//!
//! It keeps each name's rights and serial numbers, even after the files were replaced or written
//! elsewhere with `--out`. Release 0.2.0 kept no record, so it may be incomplete.

use std::collections::HashSet;

use esker_rpc::tls::Holder;
use time::OffsetDateTime;

use super::folder::{self, Folder};
use super::pem::{self, Block};
use crate::cli::error::CliError;

fn read(folder: &Folder) -> Result<Vec<Block>, CliError> {
    let path = folder.file(folder::RECORD);
    if path.exists() { pem::certificates(&path) } else { Ok(Vec::new()) }
}

pub(super) fn holder(certificate: &Block) -> Holder {
    Holder::of(&certificate.certificate())
}

/// The certificates of a name that the record or the folder has, oldest first.
pub(super) fn of_name(folder: &Folder, name: &str) -> Result<Vec<Block>, CliError> {
    let mut known = read(folder)?;
    let stems = folder.stems(".crt")?;
    let files = stems.iter().filter_map(|stem| pem::certificates(&folder.certificate(stem)).ok());
    known.extend(files.map(|mut chain| chain.swap_remove(0)));
    let mut seen = HashSet::new();
    known.retain(|it| {
        holder(it).name == name && !it.certificate().is_ca() && seen.insert(it.der.clone())
    });
    // The sort is stable, so the record's order decides within one second.
    known.sort_by_cached_key(|it| it.certificate().validity().not_before.timestamp());
    Ok(known)
}

/// Appends certificates. Expired ones are dropped, except for the last of each name.
pub(super) fn add(folder: &Folder, new: impl IntoIterator<Item = Block>) -> Result<(), CliError> {
    let mut all = read(folder)?;
    for certificate in new {
        if all.iter().all(|known| known.der != certificate.der) {
            all.push(certificate);
        }
    }
    let (mut names, now) = (HashSet::new(), OffsetDateTime::now_utc());
    let is_kept = |it: &&Block| {
        names.insert(holder(it).name) || it.certificate().validity().not_after.to_datetime() >= now
    };
    let kept: Vec<_> = all.iter().rev().filter(is_kept).collect();
    let text = pem::join(kept.into_iter().rev());
    folder::write(&folder.file(folder::RECORD), text.as_bytes(), folder::PUBLIC)
}
