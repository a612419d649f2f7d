//! Many Raft groups on one node.
//!
//! A **region** is a range of keys and the Raft group that replicates it; a
//! **store** holds one peer of each of many regions, in one data directory. This
//! crate drives those peers: it turns requests into log entries and entries into
//! data, serves linearizable reads, splits regions, changes their members, and
//! brings followers back by log or by snapshot.
//!
//! In: requests and messages, through a [`StoreHandle`]. Out: answers to the requests, and
//! messages and reports through the [`Outbox`] that the store was given.
//!
//! ```text
//!  requests, messages ──▶ inbox ──▶ worker ──▶ log writer ──▶ log engine (one fsync)
//!                                   │  ▲  └──▶ outbox (appends leave beside the write)
//!                                   │  └────── notices: persisted, applied
//!                                   └────────▶ apply worker ──▶ kv engine, answers
//!                                                   └──▶ installer ──▶ kv engine: whole regions
//!  reads under a lease ──▶ ReadDelegates ──▶ kv snapshot (no worker involved)
//! ```
//!
//! It promises:
//!
//! - a write that was answered is synced in the logs of a majority, and visible to every read that
//!   begins afterwards;
//! - a read is answered by a peer that leads at that moment, or after such a peer was asked;
//! - an outcome that is unknown is reported as unknown.
//!
//! The parts have no threads and no clock of their own: see [`store::Store`] for how they are
//! driven.

mod apply;
mod backlog;
mod beats;
mod budget;
mod check;
pub mod command;
pub mod config;
mod disk;
pub mod door;
pub mod envelope;
mod error;
mod fetcher;
mod flusher;
mod installer;
mod journal;
mod leading;
mod load;
mod log_space;
mod log_writer;
mod merge;
pub mod message;
pub mod migration;
mod moments;
mod outbox;
mod peer;
mod places;
mod quorum_loss;
mod ranges;
pub mod raw_value;
mod read;
mod reclaimer;
mod recovery;
pub mod region;
mod resting;
mod router;
mod sending;
mod shell;
mod size;
mod snapshot;
mod space;
pub mod state;
pub mod store;
mod survey;
mod usage;
mod worker;

pub use apply::remembered_records;
pub use check::{CheckedReplica, Checker, Finding, RegionCheck};
pub use command::{CompareAndSwap, Mutation, Swap};
pub use config::{LoadLimits, RegionSizes, StoreConfig};
pub use envelope::Envelope;
pub use error::{RequestError, StoreError};
pub use fetcher::Fetcher;
pub use installer::Installer;
pub use load::HotRegion;
pub use message::{
    Admin, AdminResult, Answer, PeerProgress, RegionStatus, ReplicaRole, RequestContext,
    SwapResult, WriteResult, WriteTag,
};
pub use outbox::Outbox;
pub use quorum_loss::{LogEnd, RecoverError};
pub use read::{
    LeaderWatch, LedUpTo, Manner, Position, ReadDelegate, ReadDelegates, RegionIter, RegionSnapshot,
};
pub use reclaimer::Reclaimer;
pub use region::configuration;
pub use resting::RestCounts;
pub use router::{Call, Request, StoreHandle};
pub use sending::SnapshotProgress;
pub use shell::RunningStore;
pub use snapshot::{
    ReceivedSnapshot, RegionSnapshotSource, SnapshotBlock, SnapshotReceiver, SourceError,
};
pub use space::DiskSpace;
pub use store::{Parts, Store};
pub use survey::{MAX_PARTS, RegionChecksum, SurveyError, Surveyor};
pub use usage::UsageChecker;
