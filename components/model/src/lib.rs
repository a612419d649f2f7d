//! The vocabulary that stores, placement, clients and tools share.
//!
//! | module | what it owns |
//! |---|---|
//! | [`id`] | regions, stores, members; peers, terms and indexes come from the consensus core |
//! | [`key`] | [`KeyRange`], whose end may be open |
//! | [`memcomparable`] | the stored form of transactional keys and of keys in a keyspace |
//! | [`region`] | [`Region`], its [`Epoch`] and its [`Peer`]s with their roles |
//! | [`report`] | the region heartbeat, [`RegionReport`] |
//! | [`scheduling`] | placement's commands to a region's leader |
//! | [`labels`] | the labels of stores, and constraints on them |
//! | [`replicas`] | replica kinds, counts and manual changes |
//! | [`timestamp`] | a point in the cluster's order of transactions |
//! | [`operand`] | `add`, `min` and `max`, and how integers are stored |
//! | [`version`] | the [`ClusterVersion`], and the [`FeatureGate`] for what older nodes would misread |
//! | [`clock`] | monotonic time and wall time |
//! | [`limits`] | the largest key, region and epoch that any part of the system accepts |
//!
//! Values of these types are valid: ids are not zero, ranges are not empty, and epochs are present.
//! `esker_rpc::convert` is the only place that turns a wire message into such a value, or into a
//! typed error.
//!
//! This crate does no I/O apart from reading the clock, and depends on nothing of Esker but the
//! ids of `esker-raft`.

#![warn(missing_docs)]

pub mod anchor;
pub mod clock;
pub mod id;
pub mod key;
pub mod labels;
pub mod limits;
pub mod memcomparable;
pub mod operand;
pub mod region;
pub mod replicas;
pub mod report;
pub mod scheduling;
pub mod timestamp;
pub mod version;

pub use clock::{Clock, SystemClock};
#[doc(hidden)]
pub use esker_raft::mix;
pub use esker_raft::{LogIndex, PeerId, Term, Time};
pub use id::{MemberId, RegionId, StoreId};
pub use key::{EmptyRange, KeyRange};
pub use region::{Epoch, NewRegion, Peer, Region, Role, may_follow};
pub use replicas::{NewReplica, ReplicaChanges, ReplicaCounts, ReplicaKind};
pub use report::{DownPeer, QUIESCENT_REPORT_TTL_MS, RegionReport, Traffic};
pub use scheduling::{Action, PeerChange, PeerLocation, SchedulingCommand};
pub use timestamp::Timestamp;
pub use version::{ClusterVersion, Feature, FeatureGate, FeatureUnavailable};
