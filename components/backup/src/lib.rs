//! Backup, restore, import and export. A program that embeds a node finds this crate as
//! `esker::backup`, behind the feature `backup`.
//!
//! | to | use |
//! |---|---|
//! | name a folder, a bucket or any object store | [`Location`] |
//! | take a full or an incremental backup | [`create()`] |
//! | restore one, whole or in part, to any timestamp that it covers | [`restore()`] |
//! | look at backups and remove old ones, without a cluster | [`list`], [`show`], [`verify()`], [`prune()`] |
//! | import and export JSON Lines and CSV, or import from TiKV | [`text`] |
//! | watch and slow down long work | [`Progress`], [`RateLimit`] |
//!
//! ```no_run
//! use esker_backup::{CreateOptions, Location, RestoreOptions, S3Options, create, restore};
//! use esker_client::TxnClient;
//!
//! # async fn example(source: TxnClient, target: TxnClient) -> esker_backup::Result<()> {
//! let location = Location::create("s3://backups/shop", &S3Options::from_env())?;
//! let mut options = CreateOptions::default();
//! options.incremental = true;
//! let created = create(&source, &location, &options).await?;
//!
//! let restored = restore(&target, &location, &RestoreOptions::default()).await?;
//! assert_eq!(restored.timestamp, created.timestamp);
//! # Ok(())
//! # }
//! ```
//!
//! All data streams through the calling process, in bounded memory, so the stores need no credentials.
//! On a secure cluster the client needs the admin role. The crate guarantees that
//!
//! - a backup is listed as complete only when all its files are durable;
//! - a backup that succeeds holds one state of the cluster, and the chain that it builds on was verified;
//! - pruning removes nothing before it has verified what remains;
//! - no byte of a backup is used before its checksum is verified;
//! - a restore overwrites nothing, and the cluster is marked until all of it is verified;
//! - dropping a future interrupts its work, and the same call resumes it.
//!
//! It runs on tokio's tasks and clock alone, so the simulator runs it as it is.

#![warn(missing_docs)]

mod catalog;
mod chain;
mod create;
mod error;
mod format;
mod location;
mod progress;
mod prune;
mod rate;
mod restore;
mod scan;
mod scope;
mod tasks;
#[cfg(test)]
mod tests;
pub mod text;
mod time;
mod verify;
mod writer;

pub use catalog::{Backup, Details, State, list, show};
pub use create::{
    CreateOptions, Created, DEFAULT_BYTES_PER_SECOND, DEFAULT_HOLD, DEFAULT_RESUME_WITHIN, create,
};
pub use error::{Error, Result};
pub use esker_client::ErrorKind;
pub use format::{Destroyed, FORMAT, Totals};
pub use location::{Location, S3Keys, S3Options};
/// The crate whose stores [`Location::new`] takes.
pub use object_store;
pub use progress::{Progress, Status};
pub use prune::{PruneOptions, Pruned, prune};
pub use rate::RateLimit;
pub use restore::{RestoreOptions, Restored, abort_restore, restore, unmark_restore};
pub use scope::{KeyKind, Scope, Selection};
pub use time::{time_of, timestamp_of};
pub use verify::{Verified, verify};
