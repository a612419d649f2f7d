//! Format migration, which converts the old directories of a node, or of all nodes of a playground,
//! to a format that this release opens.
//!
//! A start calls [`run`] before it opens any directory. If any format is too new, the whole start
//! is refused. All directories of format 1 are staged before the first is committed, so a full disk
//! or a corrupt record leaves all of them unchanged. [`esker_engine::Migration`] handles the files,
//! and [`esker_raftstore::migration`] the content of the engines.
//!
//! Progress is logged at warning level, so that a playground shows it too.

mod top_region;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use esker_engine::{EngineOptions, Kind, Migration};
use esker_model::StoreId;
use esker_placement::MemberId;
use esker_raftstore::migration::{ConversionError, Progress, convert};
use tokio::sync::oneshot;

pub(super) use self::top_region::split_off as split_off_top_region;
use super::{Address, tag_of};
use crate::Error;
use crate::error::ErrorKind;
use crate::placement_member::bootstrap;
use crate::placement_member::ids::store_of;
use crate::placement_member::members::{Members, numbered};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The size of the staged engines' memtables and block cache.
const BUFFER_BYTES: usize = 16 << 20;
/// The free space to recommend in addition to a second copy of the logs.
const SPARE_MIB: u64 = 64;

/// A directory that a start is about to open.
pub(crate) enum Folder {
    Store(PathBuf),
    Member {
        path: PathBuf,
        members: Members,
        /// The members' addresses as they were typed.
        join: Vec<String>,
    },
}

impl Folder {
    fn parts(&self) -> (&PathBuf, Kind) {
        match self {
            Folder::Store(path) => (path, Kind::Store),
            Folder::Member { path, .. } => (path, Kind::Member),
        }
    }
}

/// Migrates the folders that have format 1. Dropping the future interrupts the migration.
///
/// # Errors
/// When a folder is too new, in use or corrupt, or the disk is full.
pub(crate) async fn run(folders: Vec<Folder>) -> Result<(), Error> {
    let mut old = Vec::new();
    for folder in folders {
        if Migration::is_needed(folder.parts().0)? {
            old.push(folder);
        }
    }
    if old.is_empty() {
        return Ok(());
    }
    let (done, outcome) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        let migrated = migrate(&old, &|| !done.is_closed());
        if let Err(Err(error)) = done.send(migrated) {
            tracing::warn!("{error}");
        }
    });
    outcome.await.map_err(|_| Error::internal("the migration has panicked"))?
}

fn migrate(folders: &[Folder], should_continue: &dyn Fn() -> bool) -> Result<(), Error> {
    // Every folder is locked and checked before anything is written in one.
    let mut migrations = Vec::new();
    for folder in folders {
        let (path, kind) = folder.parts();
        let Some(migration) = Migration::begin(path, kind)? else { continue };
        let record = match folder {
            Folder::Store(_) => bootstrap_record(&migration)?,
            Folder::Member { members, join, .. } => {
                Some(members_record(&migration, members, join)?)
            }
        };
        migrations.push((migration, record));
    }
    let needed_mib = migrations.iter().map(|(it, _)| it.log_bytes() >> 20).sum::<u64>() + SPARE_MIB;
    let mut totals = Vec::new();
    for (number, (migration, record)) in migrations.iter().enumerate() {
        let again = if migration.was_interrupted() { " again, after an interruption" } else { "" };
        tracing::warn!(
            "migrating {} from format 1{again} (directory {} of {}); if this is interrupted, start \
             again: no data is lost",
            migration.path().display(),
            number + 1,
            migrations.len()
        );
        let staged = stage(migration, record.as_ref(), should_continue);
        totals.push(staged.map_err(|error| not_migrated(migration, &error, needed_mib))?);
    }
    for ((migration, _), total) in migrations.into_iter().zip(totals) {
        let path = migration.path().to_owned();
        migration.commit()?;
        tracing::warn!(
            regions = total.regions,
            entries = total.entries,
            unapplied = total.unapplied_entries,
            moved_keys = total.moved_keys,
            "migrated {}",
            path.display()
        );
    }
    Ok(())
}

/// A small file of the migrated directory: its name and its content.
type Record = (&'static str, Vec<u8>);

fn stage(
    migration: &Migration,
    record: Option<&Record>,
    should_continue: &dyn Fn() -> bool,
) -> Result<Progress, Error> {
    let options = EngineOptions {
        block_cache_bytes: BUFFER_BYTES,
        write_buffer_bytes: BUFFER_BYTES,
        log_write_buffer_bytes: BUFFER_BYTES,
        max_open_files: 64,
        ..EngineOptions::default()
    };
    let (old_log, engines) = migration.stage_engines(&options)?;
    let mut reported = Instant::now();
    let mut report = |progress: &Progress| {
        if reported.elapsed() >= REPORT_INTERVAL {
            reported = Instant::now();
            tracing::warn!(
                entries = progress.entries,
                moved_keys = progress.moved_keys,
                "migrating {}: {} of {} regions are done",
                migration.path().display(),
                progress.regions_done,
                progress.regions
            );
        }
        should_continue()
    };
    let store = StoreId(migration.owner().store_id);
    let converted = convert(store, &old_log, &engines, &migration.snap(), &mut report);
    let total = converted.map_err(|error| match error {
        ConversionError::Store(error) => error.into(),
        interrupted => Error::wrap(ErrorKind::Migration, interrupted),
    })?;
    if let Some((name, content)) = record {
        migration.stage_record(name, content)?;
    }
    migration.seal(engines, rand::random())?;
    Ok(total)
}

/// The error for a migration that ended before its commit.
fn not_migrated(migration: &Migration, error: &Error, needed_mib: u64) -> Error {
    let (kind, advice) = match error.kind() {
        ErrorKind::NoSpace => (
            ErrorKind::NoSpace,
            format!(
                "the disk is full; no data was changed: free about {needed_mib} MiB, plus the \
                 size of any raw keys in the column families lock and write, and start again"
            ),
        ),
        // The conversion was interrupted, so there is no cause to remove.
        ErrorKind::Migration => {
            (ErrorKind::Migration, format!("{error}; no data was changed: start again"))
        }
        _ => (
            ErrorKind::Migration,
            format!(
                "{error}; no data was changed: remove the cause and start again, or go back to the \
                 release that wrote it"
            ),
        ),
    };
    Error::new(kind, format!("cannot migrate {}: {advice}", migration.path().display()))
}

/// Converts the `BOOTSTRAP` file of a store whose first start did not finish. In format 1 it held
/// one region, without a length prefix.
fn bootstrap_record(migration: &Migration) -> Result<Option<Record>, Error> {
    const NAME: &str = "BOOTSTRAP";
    Ok(migration.old_record(NAME)?.map(|region| {
        let mut record = Vec::new();
        prost::encode_length_delimiter(region.len(), &mut record).expect("a vector grows");
        record.extend(region);
        (NAME, record)
    }))
}

/// Creates the `MEMBERS` file, which format 1 did not have. That format identified a group by the
/// hash of its member list, and this hash becomes the group's id.
fn members_record(migration: &Migration, now: &Members, join: &[String]) -> Result<Record, Error> {
    let owner = migration.owner();
    let is_owner =
        |list: &Members| list.tag == owner.cluster_id && store_of(list.me).0 == owner.store_id;
    let Some(initial_members) = [now.clone(), as_typed(now, join)].into_iter().find(is_owner)
    else {
        return Err(Error::other_members(migration.path()));
    };
    let mut record = bootstrap::initial_group(&initial_members, &BTreeMap::new());
    (record.group, record.join) = (owner.cluster_id, now.tag);
    let text = toml::to_string(&record).map_err(Error::internal)?;
    Ok(("MEMBERS", text.into_bytes()))
}

/// The members as format 1 numbered and hashed them: by the spelling in which they were typed.
fn as_typed(now: &Members, join: &[String]) -> Members {
    let typed: BTreeSet<&str> = join.iter().map(String::as_str).collect();
    let all = numbered(
        typed
            .iter()
            .map(|text| text.parse::<Address>().map_or_else(|_| (*text).to_owned(), String::from)),
    );
    let me = all.iter().find(|member| member.address == now.own_address());
    Members {
        me: me.map_or(MemberId(0), |me| me.id),
        tag: tag_of(Vec::from_iter(typed).join(",")),
        all,
        may_move: false,
    }
}

#[cfg(test)]
mod tests {
    use esker_placement::MemberInfo;

    use super::*;

    #[test]
    fn members_of_format_1_are_numbered_by_their_typed_addresses() {
        let address = "a:1".to_owned();
        let me = MemberInfo { id: MemberId(1), name: "placement-1".into(), address };
        let now = Members { me: me.id, all: vec![me], tag: 0, may_move: false };
        let old = as_typed(&now, &["a:1", "c:1", "B:1", "a:1"].map(str::to_owned));
        assert_eq!((old.me, old.tag), (MemberId(2), tag_of("B:1,a:1,c:1")));
        assert_eq!(old.all[0].address, "b:1");
    }
}
