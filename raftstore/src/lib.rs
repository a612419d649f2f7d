//! Many Raft groups on one node.
//!
//! A **region** is a range of keys and the Raft group that replicates it. A **store** holds one
//! peer of each of many regions, in one data directory. This crate drives those peers: it turns
//! requests into log entries and entries into data, serves linearizable reads, splits regions,
//! changes their members, and catches followers up from the log or by snapshot.
//!
//! Requests and messages come in through a [`StoreHandle`]. Responses go to the callers, and
//! messages and reports go out through the [`Outbox`] that the store was given.
//!
//! ```text
//!  requests, messages ──▶ inbox ──▶ worker ──▶ log writer ──▶ log engine (one fsync)
//!                                   │  ▲  └──▶ outbox (appends leave beside the write)
//!                                   │  └────── events: persisted, applied
//!                                   └────────▶ apply worker ──▶ kv engine, responses
//!                                                   └──▶ installer ──▶ kv engine: whole regions
//!  reads under a lease ──▶ ReadDelegates ──▶ kv snapshot (no worker involved)
//! ```
//!
//! It guarantees that:
//!
//! - an acknowledged write is synced in the logs of a majority, and visible to every read that
//!   begins afterwards;
//! - a read is served by a peer that leads at that moment, or by one that has asked such a peer;
//! - an unknown outcome is reported as unknown.
//!
//! | folder | component |
//! |---|---|
//! | `store` | opening, threads, crash recovery, durable state, settings |
//! | `router` | the handle, requests, retries, message validation |
//! | `worker` | the event loop that drives many peers |
//! | `peer` | one replica: proposals, `Ready` handling, region heartbeats, witnesses |
//! | `log` | writing, fetching and truncating the Raft logs |
//! | `apply` | applying entries, deduplication, the change feed's tap |
//! | `read` | lease reads and ReadIndex |
//! | `snapshot` | sending and installing snapshots |
//! | `quiesce` | idle regions and store liveness |
//! | `split`, `merge` | changes of a region's range |
//! | `health` | slow disks, full disks, stalls |
//! | `consistency` | comparing replicas |
//!
//! The components have no threads and no clock of their own: see [`store::Store`] for how they are
//! driven.

mod apply;
pub mod command;
mod consistency;
mod error;
pub mod fragment;
mod health;
mod log;
mod merge;
pub mod message;
mod peer;
mod quiesce;
mod read;
pub mod region;
mod router;
mod snapshot;
mod split;
pub mod store;
mod unsafe_recovery;
mod worker;

pub use apply::dedup_records;
pub use apply::raw_value;
pub use apply::tap::{Tap, Tapped};
pub use apply::untagged::UntaggedWrites;
pub use command::{CompareAndSwap, Mutation, Swap};
pub use consistency::{CheckedReplica, Checker, Finding, RegionCheck};
pub use error::{RequestError, StoreError};
pub use health::disk_full::DiskSpace;
pub use log::fetcher::Fetcher;
pub use log::reclaimer::Reclaimer;
pub use message::{
    Admin, AdminResult, PeerProgress, RegionStatus, ReplicaRole, RequestContext, ResponseReceiver,
    SwapResult, WriteResult, WriteTag,
};
pub use quiesce::count::QuiesceCounts;
pub use read::{
    LeaderPosition, LeaderWatch, Lookup, Position, ReadDelegate, ReadDelegates, ReadMode,
    ReadStart, RegionIter, RegionSnapshot, ScanMode,
};
pub use region::configuration;
pub use router::envelope::Envelope;
pub use router::outbox::Outbox;

pub use router::{Call, Confirmation, Leaseholder, Request, StoreHandle};
pub use router::{envelope, validation};
pub use snapshot::installer::Installer;
pub use snapshot::limiter::SnapshotProgress;
pub use snapshot::{
    ReceivedSnapshot, RegionSnapshotSource, SnapshotBlock, SnapshotReceiver, SourceError,
};
pub use split::load::HotRegion;
pub use split::size_scan::{MAX_PARTS, RegionChecksum, SizeScanError, SizeScanner};
pub use store::config::{LoadLimits, RegionSizes, StoreConfig};
pub use store::failure::{Failure, FailureLatch};
pub use store::poller::StreamIngress;
pub use store::threads::RunningStore;
pub use store::usage::UsageChecker;
pub use store::{Parts, Store};
pub use store::{config, migration, state};
pub use unsafe_recovery::{LogEnd, RecoverError};
pub use worker::routing::home_worker;
