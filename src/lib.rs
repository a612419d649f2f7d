//! Esker is a sharded, replicated key-value store that speaks TiKV's protocol. This crate embeds a
//! node in a program, and has the clients of a cluster.
//!
//! | to | use |
//! |---|---|
//! | run a node in this process, alone or as one of many | [`Node`], with [`NodeSettings`] and [`Roles`] |
//! | run a whole cluster in this process, for tests | [`Cluster`] |
//! | connect to a remote cluster | [`PlacementClient::connect`] |
//! | read and write raw keys | [`KvClient`], from [`Node::client`] or [`PlacementClient::client`] |
//! | run transactions | [`TxnClient`], from [`Node::txn_client`] or [`PlacementClient::txn_client`] |
//! | scan a range, and build ordered keys | [`Scan`], [`IntoKeyRange`], [`prefix`], [`tuple`](mod@tuple) |
//! | run code next to the data | [`NodeBuilder::function`] and [`Snapshot::call`] |
//! | follow the changes of a range | [`watch`] |
//! | split and merge regions, move replicas and leaders | [`AdminClient`] |
//! | take locks and elect leaders | `concurrency`, behind the feature `etcd` |
//! | back up, restore, import and export | `backup`, behind the feature `backup` |
//! | handle a failure | [`Error`] of a node, [`ClientError`] of a client, and the [`ErrorKind`] of both |
//!
//! A node's own client reaches the regions that the node leads by function calls, not RPCs. This is a
//! complete program:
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
//! The command line and its dependencies are behind the default feature `cli`. A program that embeds
//! a node turns it off with `default-features = false`. `docs/embedding.md` describes how a node
//! affects its process: threads, logs, metrics and the allocator.

// This file is the whole public interface. Export each item by name, and none whose documented
// signatures name a protobuf or tonic type.

#![warn(missing_docs)]

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[cfg(doctest)]
mod manual;

/// The keys and values that reads return, cheap to clone. Calls take anything that is bytes.
pub use bytes::Bytes;
#[doc(inline)]
pub use esker_client::{
    AdminClient, ClientError, ErrorKind, IntoKeyRange, KvClient, PlacementClient, RegionInfo, Scan,
    Snapshot, Transaction, TxnClient, TxnOptions,
    admin::{Scattered, SplitAt, StoreInfo},
    kv::{KeyTtl, Pair, Partition, Replica, Swap},
    prefix,
    txn::{
        Collected, FunctionFailure, Isolation, LockWait, Resolved, Results, TxnSnapshot, TxnStats,
    },
};
#[doc(inline)]
pub use esker_model::{
    DownPeer, EmptyRange, Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId, Timestamp,
};
#[doc(inline)]
pub use esker_node::{
    COMMIT, Call, Cluster, ClusterOptions, Error, FunctionResult, MAX_STORES, Node, NodeBuilder,
    NodeSettings, Roles, VERSION,
};
#[doc(inline)]
pub use esker_rpc::tls::{Credentials, Tls, TlsError, TlsMode};

/// Tuples as keys that sort as the tuples do, and subspaces of them: the crate `foundationdb-tuple`. A
/// [`Subspace`](tuple::Subspace) is also a [range](IntoKeyRange). `docs/reads.md` has an example.
pub use esker_client::tuple;

/// Watches deliver the changes of a range of keys as they happen. Open one with [`TxnClient::watch`]
/// or [`KvClient::watch`]. `docs/watch.md` states the guarantees.
pub mod watch {
    #[doc(inline)]
    pub use esker_client::watch::{
        Change, ChangeKind, Commit, Event, Watch, WatchOptions, key, prefix,
    };
}

/// Locks and leader election, with fencing tokens. `docs/etcd.md` has an example.
///
/// A [`Session`](concurrency::Session) is a lease that is renewed in the background. It holds locks and
/// wins elections, and loses them all when its process dies or is cut off for longer than its TTL.
#[cfg(feature = "etcd")]
pub mod concurrency {
    #[doc(inline)]
    pub use esker_etcd::concurrency::{Election, Leader, Leadership, Lock, Session};
}

/// The operations of `esker backup`, as functions. `docs/operations/backup.md` has an example.
///
/// All data streams through the calling process in bounded memory. Dropping a future interrupts its
/// work, and the same call resumes it.
#[cfg(feature = "backup")]
pub mod backup {
    /// The crate whose stores [`Location::new`] takes.
    pub use esker_backup::object_store;
    #[doc(inline)]
    pub use esker_backup::{
        Backup, CreateOptions, Created, Destroyed, Details, Error, KeyKind, Location, Progress,
        PruneOptions, Pruned, RateLimit, RestoreOptions, Restored, Result, S3Keys, S3Options,
        Scope, Selection, State, Status, Totals, Verified, abort_restore, create, list, prune,
        restore, show, time_of, timestamp_of, unmark_restore, verify,
    };

    /// The operations of `esker import` and `esker export`, as functions.
    pub mod text {
        #[doc(inline)]
        pub use esker_backup::text::{
            Charset, Column, Encoding, ExportOptions, Exported, Format, ImportOptions, Imported,
            Input, ReadOptions, TikvOptions, check, export, import, import_from_tikv,
        };
    }
}
