//! The cluster version, and the gate that keeps new formats and messages unused until it allows them.
//!
//! Placement stores the [`ClusterVersion`] and raises it when every node runs a release that supports
//! the next one. It never goes back. Each store and placement's leader has a [`FeatureGate`] that follows it.
//!
//! A gate may lag behind the cluster version, and is never ahead of it. So ask it before *producing*
//! something new. Code that *reads* or *applies* never asks: another node may have learned first.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The oldest release series that may run in a cluster. Patch releases share a cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// The version of a cluster that has stored none.
    pub const V0_1: ClusterVersion = ClusterVersion::new(0, 1);
    /// The first version that placement stores.
    pub const V0_2: ClusterVersion = ClusterVersion::new(0, 2);
    /// The first version whose stores enforce who owns a key.
    pub const V0_3: ClusterVersion = ClusterVersion::new(0, 3);
    /// The newest version that this release supports.
    pub const LATEST: ClusterVersion = ClusterVersion::V0_3;

    const fn new(major: u16, minor: u16) -> ClusterVersion {
        ClusterVersion(((major as u32) << 16) | minor as u32)
    }

    /// The series of a release such as `0.2.1` or `v1.0.0-rc.1`; `None` for any other text.
    pub fn of_release(release: &str) -> Option<ClusterVersion> {
        let mut parts = release.trim_start_matches('v').split('.');
        Some(ClusterVersion::new(parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    }

    /// The form on disk and on the wire. It orders as the version does.
    pub const fn to_bits(self) -> u32 {
        self.0
    }

    /// The inverse of [`to_bits`](Self::to_bits). An absent field, which is zero, gives the oldest version.
    pub fn from_bits(bits: u32) -> ClusterVersion {
        ClusterVersion(bits).max(ClusterVersion::V0_1)
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.0 >> 16, self.0 & 0xffff)
    }
}

/// Something that a node of an older release would misread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Feature {
    /// Rounds that confirm a leader for its reads, to which an older store does not reply.
    QuorumReads,
    /// A restore of etcd's keys through the sequencer. An older one would serve keys that are fenced.
    EtcdRestore,
    /// Stores keep each caller to its own keys. An older node does not say on whose behalf it sends a request, so
    /// its garbage collection and its etcd sequencer would be refused.
    KeyOwnership,
    /// Stores validate a transaction's reads, and commit at an exact timestamp. An older store would ignore both.
    ReadValidation,
    /// Keys that contain their commit timestamp. An older store might commit them at another one.
    Versionstamps,
    /// The operands `add`, `min` and `max`, whose shared locks an older store cannot read.
    Operands,
    /// Range locks and range tombstones, which an older store would ignore.
    RangeMutations,
    /// Versions that expire, which an older store would serve for ever.
    RowExpiry,
    /// Calls of functions, which an older store does not serve.
    Functions,
}

impl Feature {
    /// The cluster version from which the feature may be used.
    pub const fn since(self) -> ClusterVersion {
        match self {
            Feature::QuorumReads
            | Feature::EtcdRestore
            | Feature::KeyOwnership
            | Feature::ReadValidation
            | Feature::Versionstamps
            | Feature::Operands
            | Feature::RangeMutations
            | Feature::Functions
            | Feature::RowExpiry => ClusterVersion::V0_3,
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Feature::EtcdRestore => "a restore of etcd's keys",
            Feature::QuorumReads => "confirming a read with a quorum",
            Feature::KeyOwnership => "the fence of a restore",
            Feature::ReadValidation => "the validation of reads by a store",
            Feature::Versionstamps => "a versionstamped key",
            Feature::Operands => "`add`, `min` or `max`",
            Feature::RangeMutations => "deleting or locking a range in a transaction",
            Feature::Functions => "counting or calling a function",
            Feature::RowExpiry => "the expiry of a transactional key",
        })
    }
}

/// A feature was asked for before the cluster version allows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{feature} needs cluster version {}, and the cluster is at {version}: finish the upgrade (see \
     `esker cluster-version`)",
    feature.since()
)]
#[non_exhaustive]
pub struct FeatureUnavailable {
    /// What was asked for.
    pub feature: Feature,
    /// The cluster version as the gate knew it.
    pub version: ClusterVersion,
}

/// The cluster version as one store or placement leader knows it. Clones share it, and asking is one atomic load.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FeatureGate(Arc<AtomicU32>);

impl FeatureGate {
    /// A gate at `version`.
    pub fn new(version: ClusterVersion) -> FeatureGate {
        FeatureGate(Arc::new(AtomicU32::new(version.0)))
    }

    /// The highest version that the gate was given.
    pub fn version(&self) -> ClusterVersion {
        ClusterVersion(self.0.load(Ordering::Acquire))
    }

    /// Raises the gate to a cluster version that is durable in placement. An older one changes nothing.
    pub fn advance(&self, version: ClusterVersion) {
        self.0.fetch_max(version.0, Ordering::AcqRel);
    }

    /// Whether every node supports the feature. Once true, it stays true.
    pub fn allows(&self, feature: Feature) -> bool {
        self.require(feature).is_ok()
    }

    /// Checks a request that needs the feature.
    ///
    /// # Errors
    /// The refusal to give to the caller.
    pub fn require(&self, feature: Feature) -> Result<(), FeatureUnavailable> {
        let version = self.version();
        if version >= feature.since() {
            return Ok(());
        }
        Err(FeatureUnavailable { feature, version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_cluster_version_is_the_series_of_this_release() {
        let series = ClusterVersion::of_release(env!("CARGO_PKG_VERSION"));
        assert_eq!(series, Some(ClusterVersion::LATEST));
    }

    #[test]
    fn releases_order_by_number_and_patches_share_a_version() {
        let of = |release| ClusterVersion::of_release(release).unwrap();
        assert!(of("0.9.7") < of("0.10.0") && of("0.10.0") < of("v1.0.0-rc.1"));
        assert_eq!(of("0.2.5").to_string(), "0.2.0");
        assert_eq!(ClusterVersion::from_bits(of("3.4.0").to_bits()), of("3.4.0"));
        assert_eq!(["", "1", "a.b"].map(ClusterVersion::of_release), [None; 3]);
    }

    #[test]
    fn a_gate_opens_for_all_its_clones_and_never_closes() {
        let gate = FeatureGate::new(ClusterVersion::V0_2);
        let clone = gate.clone();
        let refusal = clone.require(Feature::QuorumReads).unwrap_err().to_string();
        assert!(refusal.contains("needs cluster version 0.3.0, and the cluster is at 0.2.0"));
        gate.advance(ClusterVersion::V0_3);
        gate.advance(ClusterVersion::V0_2);
        assert!(clone.allows(Feature::QuorumReads));
    }
}
