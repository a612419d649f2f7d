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
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use esker_ycsb as ycsb;

/// One node: a store, a placement member, or both, behind one port.
pub mod node {
    pub use esker_node::node::{
        Address, AddressError, AddressesError, ConfigError, Node, NodeBuilder, NodeConfig,
        NodeSettings, Roles, SETTINGS, Setting, SettingError,
    };
}

/// Keys and values, cheap to clone. `String`, `Vec<u8>` and `&'static str` turn into it.
pub use bytes::Bytes;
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
#[doc(inline)]
pub use esker_node::{
    COMMIT, Cluster, ClusterOptions, Error, ErrorKind, MAX_STORES, Node, NodeBuilder, NodeConfig,
    NodeSettings, Roles, VERSION, error,
};
pub use esker_rpc::tls::{Credentials, Tls, TlsError, TlsMode};
