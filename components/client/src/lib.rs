//! The client of a cluster: for Esker's own tools, and for programs that embed or reach a node.
//!
//! | module | what flows in | what flows out |
//! |---|---|---|
//! | [`kv`] | operations on keys | their results, from the stores that lead the regions |
//! | [`txn`] | transactions over any keys | the steps of their commits, to the same stores |
//! | [`range`], [`Scan`] | a range in any of its forms | its pairs, as a stream |
//! | [`watch`] | a range of keys | its changes, from the stores that lead its regions |
//! | [`placement`] | calls | responses of the member that leads |
//! | [`admin`] | queries and changes of an operator | responses of placement and of single stores |
//! | [`bulk`] | ranges, and many entries at once | chunks of an export, and the steps of a restore |
//! | [`error`] | | the client's errors, and their kinds |
//!
//! ```no_run
//! # use esker_client::{ClientError, PlacementClient};
//! # async fn example() -> Result<(), ClientError> {
//! let placement = PlacementClient::connect(vec!["127.0.0.1:2379".into()]).await?;
//!
//! let kv = placement.client();
//! kv.put("fruit/apple", "red").await?;
//! assert_eq!(kv.get("fruit/apple").await?.as_deref(), Some(&b"red"[..]));
//!
//! let admin = placement.admin_client();
//! for found in admin.regions().await? {
//!     println!("region {} is led by {:?}", found.region.id, found.leader);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! `esker-rpc` only carries messages. This crate decides which server to ask, when to retry, and
//! what a response means. It guarantees that
//!
//! - every call ends, with a result or with a [`ClientError`] that gives the reason in one line;
//! - a write of keys which ends with any error but [`ClientError::OutcomeUnknown`] has not happened
//!   and never will;
//! - its memory use stays within the bounds that its modules name.
//!
//! Clients are cheap to clone, and must be made and used within a tokio runtime whose time and I/O
//! are enabled.
//!
//! The crate `esker` exports part of this crate to programs. Methods that serve only Esker's own crates
//! are `#[doc(hidden)]` or belong to a type that it does not export, and only those may take or return
//! protobuf messages.

#![warn(missing_docs)]

pub mod admin;
pub mod bulk;
pub mod error;
pub mod kv;
pub mod placement;
pub mod range;
mod scan;
pub mod txn;
pub mod watch;

pub use admin::AdminClient;
pub use error::{ClientError, ErrorKind};
/// Opens a client's connections: over TCP by default, and over the simulated network in a
/// simulation.
pub use esker_rpc::channel::Dialer;
pub use esker_rpc::tls::{Certificate, Credentials, Tls, TlsError};
pub use foundationdb_tuple as tuple;
pub use kv::KvClient;
pub use placement::{LocalOracle, PlacementClient, RegionInfo};
pub use range::{IntoKeyRange, prefix};
pub use scan::Scan;
pub use txn::{Isolation, Snapshot, Transaction, TxnClient, TxnOptions};
