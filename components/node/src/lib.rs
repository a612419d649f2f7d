//! Assembles the layers into a running node. The `esker` crate exports the part that programs use.
//!
//! | module | purpose |
//! |---|---|
//! | [`node`] | a node's start and shutdown |
//! | [`settings`] | a node's settings, each with its unit, range and default |
//! | [`store`] | a node's store: bootstrap, heartbeats and Raft traffic |
//! | [`placement_member`] | a node's placement member, and the membership protocol of its group |
//! | [`console`] | the cluster status, and the web console |
//! | [`cluster`] | a whole cluster in one process |

pub mod cluster;
pub mod console;
pub mod error;
mod monitoring;
pub mod node;
pub mod placement_member;
pub mod settings;
pub mod store;
pub mod version;

pub use cluster::{Cluster, ClusterOptions, MAX_STORES};
pub use error::{Error, ErrorKind};
pub use node::{Call, FunctionResult, Node, NodeBuilder, Roles};
pub use settings::NodeSettings;
pub use version::{COMMIT, VERSION};
