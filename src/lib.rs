//! Esker: a sharded, replicated key-value storage engine that speaks TiKV's client
//! protocol, as one binary and as one crate to embed.
//!
//! | to | use |
//! |---|---|
//! | run a node in this process, alone or as one of many | [`Node`], with [`NodeSettings`] and [`Roles`] |
//! | run a whole cluster in this process, for tests and for a first look | [`Cluster`] |
//! | read and write keys | [`KvClient`], from [`Node::client`] or [`Cluster::client`] |
//! | read and write keys in transactions | [`TxnClient`], from [`Node::txn_client`] or [`Cluster::txn_client`] |
//! | take locks and elect leaders, with fencing tokens | `concurrency`, behind the feature `etcd` |
//! | look up regions and stores, take ids and timestamps | [`PlacementClient`], from [`Node::placement`] |
//! | split regions, move their leaders, change the placement members | [`AdminClient`] |
//! | reach a cluster that runs elsewhere | [`PlacementClient::connect`], and a client made of it |
//! | know what an error asks for | [`Error`] of a start, [`ClientError`] of a client, and the [`ErrorKind`] of both |
//!
//! A node's own client makes requests to regions that are led on that node by function calls, not
//! RPCs. A whole program:
//!
//! ```no_run
//! use esker::Node;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), esker::Error> {
//!     let node = Node::builder().data_dir("data").start().await?;
//!     let client = node.client().await?;
//!     client.put("hello", "world").await?;
//!     assert_eq!(client.get("hello").await?.as_deref(), Some(&b"world"[..]));
//!     node.stop().await;
//!     Ok(())
//! }
//! ```
//!
//! The command line, the benchmark, and what they alone need, are behind the feature `cli`, which
//! is on by default. A program that embeds a node turns it off with `default-features = false`.
//!
//! The binary uses jemalloc as its allocator. A program that embeds a node writes faster with it, too, by
//! 7 to 12 % where that was measured. RocksDB must use it as well: take the crate `tikv-jemallocator` with
//! the feature `override_allocator_on_supported_platforms`, and the binary's `malloc_conf`.
//!
//! [`Node::metrics`] returns one node's metrics. The counters and distributions of all nodes also go to
//! the global recorder of the crate `metrics`, if the program installs one before it starts the first node.

#![warn(missing_docs)]

#[cfg(feature = "cli")]
pub mod cli;
mod cluster;
#[cfg(feature = "cli")]
mod compat;
mod console;
pub mod error;
mod monitoring;
pub mod node;
#[cfg_attr(feature = "simulation", allow(missing_docs, reason = "only the simulator sees it"))]
mod placement_member;
#[cfg_attr(feature = "simulation", allow(missing_docs, reason = "only the simulator sees it"))]
mod store;
mod version;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use esker_ycsb as ycsb;

/// What `esker playground` does, as a function. Its successor is [`Cluster`].
#[cfg(feature = "cli")]
pub mod playground {
    #[allow(deprecated)]
    pub use crate::compat::playground::{PlaygroundOptions, run};
}

/// What a node is put together from, for the simulator, which puts it together in another way. No
/// promise is made about anything in it.
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod parts {
    pub use crate::placement_member::bootstrap::{
        GroupRecord, MemberIdentity, PendingMember, initial_group, nonce,
    };
    pub use crate::placement_member::ids::{member_of, store_of};
    pub use crate::placement_member::join::MemberSlot;
    pub use crate::placement_member::members::Members;
    pub use crate::placement_member::registry::MemberRegistry;
    pub use crate::placement_member::service::MembershipService;
    pub use crate::placement_member::state::{MemberState, first_region, store_config};
    pub use crate::placement_member::store_link::ClientLink;
    pub use crate::store::admin::AdminService;
    pub use crate::store::bootstrap::{RegisteredStore, Registration, register};
    pub use crate::store::heartbeats;
    pub use crate::store::http::DiskSpace;
    pub use crate::store::known_stores::KnownStores;
    pub use crate::store::link::ClusterLink;
    pub use crate::store::outbox::{MAX_WAITING_REPORTS, RegionLeader, ReportSink};
    pub use crate::store::rejoin::register_or_rejoin;
    pub use crate::store::space;
    pub use crate::store::split_checker::SplitChecker;
    pub use crate::store::store_slot::StoreSlot;
    pub use crate::store::upgrade::VersionFollower;
}

/// Keys and values, cheap to clone. `String`, `Vec<u8>` and `&'static str` turn into it.
pub use bytes::Bytes;
pub use cluster::{Cluster, ClusterOptions, MAX_STORES};
pub use error::{Error, ErrorKind};
/// Backup, restore, import and export, behind the feature `backup`. It is the crate `esker_backup`.
#[cfg(feature = "backup")]
#[doc(inline)]
pub use esker_backup as backup;
/// The clients of a cluster: everything that [`KvClient`], [`PlacementClient`] and [`AdminClient`]
/// take and return. It is the crate `esker_client`.
#[doc(inline)]
pub use esker_client as client;
#[doc(inline)]
pub use esker_client::watch;
#[doc(inline)]
pub use esker_client::{
    AdminClient, ClientError, KvClient, PlacementClient, Snapshot, Transaction, TxnClient,
    TxnOptions,
};
/// Behind the feature `etcd`.
#[cfg(feature = "etcd")]
#[doc(inline)]
pub use esker_etcd::concurrency;
/// The types that stores, placement and clients share, such as regions and ids. It is the crate
/// `esker_model`.
#[doc(inline)]
pub use esker_model as model;
pub use esker_rpc::tls::{Credentials, Tls, TlsError, TlsMode};
pub use node::{Node, NodeBuilder, NodeConfig, NodeSettings, Roles};
pub use version::{COMMIT, VERSION};
