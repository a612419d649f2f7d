//! Message validation: plausibility checks of everything that stores and tools send to the placement driver.
//!
//! A message that `convert` has read flows in. It either passes, or fails with [`Malformed`] and
//! has no effect. Bounds checks ensure that everything that placement keeps is limited, and that no
//! sum overflows. Ownership checks ensure that a store reports only its own regions, with ids that
//! this cluster allocated. The map decides whether a range fits the known ones
//! ([`esker_model::may_follow`]). Authentication is not done here.

use std::time::Instant;

use esker_common::repeat::Repeated;
use esker_model::limits::MAX_LABEL_BYTES;
use esker_model::{DownPeer, PeerId, Region, RegionReport, StoreId, Traffic};
use parking_lot::Mutex;
use thiserror::Error;

use crate::cluster::Cluster;
use crate::leader::LeaderState;
use crate::map::{Label, StoreDescriptor, StoreState, StoreStats};

/// The most bytes, keys or seconds in one report.
pub const MAX_REPORTED_VALUE: u64 = 1 << 50;
/// The most bytes that a store may report for its disk or its traffic.
pub const MAX_STORE_BYTES: u64 = 1 << 60;
/// The highest sequence number of a store's log, because RocksDB's have 56 bits.
pub const MAX_LOG_SEQUENCE: u64 = 1 << 56;
/// The most labels of one store.
pub const MAX_LABELS: usize = 64;
/// The most bytes of a store's address, version or path.
pub const MAX_TEXT_BYTES: usize = 1 << 10;
/// How far ahead of this member's clock a time may be, in milliseconds: a day.
pub const MAX_AHEAD_MS: u64 = 24 * 60 * 60 * 1_000;
/// The most regions that a report may list as recently merged into its region.
pub const MAX_MERGED_REGIONS: usize = 1_024;
/// The most regions that result from one split.
pub const MAX_PARTS: usize = 1_025;

/// Why a message is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Malformed {
    #[error(transparent)]
    Wire(#[from] esker_rpc::convert::Malformed),
    #[error("region {region}: {what}")]
    Region { region: u64, what: &'static str },
    #[error("store {store}: {what}")]
    Store { store: u64, what: &'static str },
}

/// Checks a well-formed region: it must have peers.
pub fn region(region: &Region) -> Result<(), Malformed> {
    let wrong = |what| Err(Malformed::Region { region: region.id.0, what });
    if region.peers.is_empty() {
        return wrong("no peers");
    }
    Ok(())
}

/// Checks that a report is plausible, and removes its unusable parts.
pub fn report(report: &mut RegionReport) -> Result<(), Malformed> {
    region(&report.region)?;
    let wrong = |what| Err(Malformed::Region { region: report.region.id.0, what });
    let Traffic { bytes_written, bytes_read, keys_written, keys_read, requests, .. } =
        report.traffic;
    let numbers = [
        bytes_written,
        bytes_read,
        keys_written,
        keys_read,
        requests,
        report.traffic.requests_per_second.unwrap_or(0),
        report.approximate_size,
        report.approximate_keys,
    ];
    if numbers.iter().any(|number| *number > MAX_REPORTED_VALUE) {
        return wrong("more bytes or keys than any store can hold");
    }
    if report.absorbed.len() > MAX_MERGED_REGIONS {
        return wrong("more regions merged into it than there can be");
    }
    let RegionReport { region, down, pending, .. } = report;
    only_members(region, down, |down| down.peer);
    only_members(region, pending, |peer| *peer);
    for DownPeer { seconds, .. } in down.iter_mut() {
        *seconds = (*seconds).min(MAX_REPORTED_VALUE);
    }
    Ok(())
}

/// Removes peers that are not the region's, and repetitions.
fn only_members<T>(region: &Region, named: &mut Vec<T>, peer_of: impl Fn(&T) -> PeerId) {
    let mut seen = Vec::new();
    named.retain(|item| {
        let peer = peer_of(item);
        let is_new = region.peer(peer).is_some() && !seen.contains(&peer);
        if is_new {
            seen.push(peer);
        }
        is_new
    });
}

/// Checks that a region belongs to this cluster: its ids were allocated here, and its stores are
/// known.
pub fn belongs(
    leader_state: &LeaderState,
    cluster: &Cluster,
    region: &Region,
) -> Result<(), Malformed> {
    let wrong = |what| Err(Malformed::Region { region: region.id.0, what });
    let ids = region.peers.iter().map(|peer| peer.id.0).chain([region.id.0]);
    if ids.into_iter().any(|id| !leader_state.may_have_allocated(id)) {
        return wrong("an id that this cluster never gave");
    }
    if region.peers.iter().any(|peer| cluster.stores.get(peer.store).is_none()) {
        return wrong("a peer on a store that this cluster does not know");
    }
    Ok(())
}

/// Checks that the sender of a report leads the region, and has not left the cluster.
pub fn is_senders(
    cluster: &Cluster,
    report: &RegionReport,
    sender: StoreId,
) -> Result<(), Malformed> {
    let wrong = |what| Err(Malformed::Region { region: report.region.id.0, what });
    if report.leader.store != sender {
        return wrong("reported by a store that does not lead it");
    }
    match cluster.stores.get(sender).map(|store| store.descriptor.state) {
        Some(StoreState::Up | StoreState::Offline) => Ok(()),
        Some(StoreState::Tombstone) | None => {
            wrong("reported by a store that is not in the cluster")
        }
    }
}

/// Checks that a store's description of itself is within bounds.
pub fn store(store: &StoreDescriptor) -> Result<(), Malformed> {
    let wrong = |what| Err(Malformed::Store { store: store.id.0, what });
    let texts = [
        &store.address,
        &store.peer_address,
        &store.status_address,
        &store.version,
        &store.git_hash,
        &store.deploy_path,
    ];
    if texts.iter().any(|text| text.len() > MAX_TEXT_BYTES) {
        return wrong("an address, a version or a path that is too long");
    }
    let is_long = |part: &String| part.len() > MAX_LABEL_BYTES;
    if store.labels.len() > MAX_LABELS
        || store.labels.iter().any(|label| is_long(&label.key) || is_long(&label.value))
    {
        return wrong("too many labels, or too long ones");
    }
    let is_twice = |(at, label): (usize, &Label)| {
        store.labels[..at].iter().any(|other| other.key == label.key)
    };
    if store.labels.iter().enumerate().any(is_twice) {
        return wrong("two values for one label");
    }
    if store.stamp.log_sequence > MAX_LOG_SEQUENCE {
        return wrong("a log longer than any");
    }
    Ok(())
}

/// Checks that the figures in a store's heartbeat are plausible.
pub fn stats(store: u64, stats: &StoreStats) -> Result<(), Malformed> {
    let bytes = [stats.capacity, stats.available, stats.used_size];
    let traffic = [stats.bytes_written, stats.bytes_read, stats.keys_written, stats.keys_read];
    if bytes.iter().chain(&traffic).any(|number| *number > MAX_STORE_BYTES) {
        return Err(Malformed::Store { store, what: "more bytes or keys than any disk can hold" });
    }
    if stats.log_sequence > MAX_LOG_SEQUENCE {
        return Err(Malformed::Store { store, what: "a log longer than any" });
    }
    Ok(())
}

/// Counts a refused report, and logs it at a limited rate.
pub fn log_invalid(from: Option<StoreId>, why: &dyn std::fmt::Display) {
    static REFUSALS: Mutex<Repeated<Instant>> = Mutex::new(Repeated::new());
    metrics::counter!("esker_placement_reports_refused_total").increment(1);
    let times = REFUSALS.lock().failed(Instant::now());
    if let Some(times) = times {
        tracing::warn!(from = from.map_or(0, |store| store.0), times, "refused a report: {why}");
    }
}

/// Logs, at a limited rate, a caller that does not belong to this cluster: a client of another
/// cluster, or a store that is not admitted. The caller gets the reason, too.
pub fn log_foreign_caller(why: &dyn std::fmt::Display) {
    static REFUSALS: Mutex<Repeated<Instant>> = Mutex::new(Repeated::new());
    let times = REFUSALS.lock().failed(Instant::now());
    if let Some(times) = times {
        tracing::info!(times, "turned a caller away: {why}");
    }
}

/// Logs, at a limited rate, a refused request from a client or a command of this cluster.
pub fn log_refused(why: &dyn std::fmt::Display) {
    static REFUSALS: Mutex<Repeated<Instant>> = Mutex::new(Repeated::new());
    let times = REFUSALS.lock().failed(Instant::now());
    if let Some(times) = times {
        tracing::info!(times, "declined a request: {why}");
    }
}
