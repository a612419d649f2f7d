//! Storage of one Esker store on RocksDB.
//!
//! # What flows in and out
//!
//! In: batches of changes ([`KvBatch`], [`LogBatch`]) and SST files ([`SstBuilder`] to [`SstFile`]).
//! Out: values, iterators over consistent snapshots ([`KvSnapshot`], [`KvIter`]), and what a restart
//! finds. This crate knows column families and groups of numbered entries, but nothing about regions,
//! Raft or transactions. Every call runs on its caller's thread. RocksDB's background threads flush and
//! compact, and one more thread frees the space of deleted files.
//!
//! # What it promises
//!
//! A store has two engines, because they promise different things:
//!
//! | | [`LogEngine`] | [`KvEngine`] |
//! |---|---|---|
//! | holds | raft entries and raft state | what the entries were applied to |
//! | a write returns when | it is synced to disk | it is visible |
//! | after a crash | every returned write is there | a prefix of the writes is there |
//!
//! So the log is the source of truth. One fsync of the log serves all groups, and the applied state
//! costs no fsync at all. [`KvEngine::get_durable`] reads only the applied state that a crash would
//! leave; an entry stays in the log until its changes are part of that state.
//!
//! Both engines verify the checksum of every block that they read. Instead of wrong data they
//! return [`EngineError::Corruption`], which names the file. The engine also reports the corruption
//! to its [`CorruptionLatch`], so that the store can be stopped.
//!
//! When their disk is full, the engines of a running store wait for free space: see
//! [`DiskFullPolicy`].
//!
//! [`DataDir`] is the folder on disk around them: locked by one process, and stamped with the
//! cluster and store that it belongs to. It opens the [`Engines`], and refuses parts that do not
//! belong together: a store that has lost a part of its durable state must not send messages. With
//! [`Environment::Memory`] the same engines run without a disk, for simulations of whole clusters
//! with crashes.

mod atomic_file;
mod callback;
mod checksum;
mod corruption;
mod deleter;
mod directory;
mod disk_full;
mod durability;
mod environment;
mod error;
mod families;
mod family;
mod file_system;
mod files;
mod flush_filter;
mod ident;
mod kv;
mod location;
mod log;
mod lookahead;
mod memtable;
mod migration;
mod open;
mod operations;
mod options;
mod pacer;
mod partitioner;
mod private;
mod ranges;
mod sequential;
mod snapshot;
mod sst;
mod stamp;
mod statistics;
mod usage;
mod wal;
mod watermark;

pub use atomic_file::replace_file;
pub use corruption::CorruptionLatch;
pub use directory::{DataDir, DirError, IDENT, Kind};
pub use disk_full::DiskFullPolicy;
pub use durability::LogLoss;
pub use environment::{Environment, MemoryEnv};
pub use error::{EngineError, EngineName};
pub use family::{Cf, VERSION_BYTES};
pub use files::LsmShape;
pub use ident::forbid_rollback;
pub use kv::{KvBatch, KvEngine};
pub use log::{LogBatch, LogEngine};
pub use migration::Migration;
pub use open::Engines;
pub use operations::{BatchChange, MAX_KEY_BYTES};
pub use options::{BlockCache, EngineOptions};
pub use private::make_private;
pub use ranges::SizeDistribution;
pub use snapshot::{KvIter, KvSnapshot, counting_deleted};
pub use sst::{SstBuilder, SstFile};
pub use stamp::{Ident, Part, Stamp, StampMismatch};
pub use statistics::EngineStatistics;
pub use usage::FamilyUsage;
pub use wal::wal_bytes;
pub use watermark::WATERMARK;
