//! An outbox that keeps a store's messages until the test's network carries them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use esker_model::{Peer, Region, RegionId, RegionReport, StoreId, Term};
use esker_raftstore::{Envelope, HotRegion, Outbox, RegionSnapshotSource};
use parking_lot::Mutex;

/// A store's output that the network has not carried yet.
#[derive(Default)]
pub struct Sent {
    messages: Mutex<VecDeque<Envelope>>,
    snapshots: Mutex<VecDeque<(Envelope, RegionSnapshotSource)>>,
    pub reports: Mutex<BTreeMap<u64, RegionReport>>,
    /// The regions that the store wants split because of their load.
    pub hot: Mutex<Vec<HotRegion>>,
    /// The regions whose replicas here have long had no leader, with one item for each report.
    pub stale: Mutex<Vec<RegionId>>,
    /// What the store found when a leader contradicted a committed entry.
    pub divergence: Mutex<Option<String>>,
    /// The messages sent since a test called `listen`.
    heard: Mutex<Option<Vec<Envelope>>>,
    /// Stores that the cluster does not know.
    pub unknown_stores: Mutex<BTreeSet<StoreId>>,
}

impl Sent {
    /// The number of messages that the network has not carried yet.
    pub fn waiting(&self) -> usize {
        self.messages.lock().len()
    }

    /// Takes the messages for the network to carry.
    pub fn take_messages(&self) -> VecDeque<Envelope> {
        std::mem::take(&mut *self.messages.lock())
    }

    /// Takes the snapshots for the network to carry, except those of the `slow` regions.
    pub fn take_snapshots(
        &self,
        slow: &BTreeSet<RegionId>,
    ) -> VecDeque<(Envelope, RegionSnapshotSource)> {
        let mut waiting = self.snapshots.lock();
        let is_slow = |sent: &(Envelope, _)| slow.contains(&sent.0.address.region);
        let (stay, go) = std::mem::take(&mut *waiting).into_iter().partition(is_slow);
        *waiting = stay;
        go
    }

    /// Whether a snapshot waits for the network.
    pub fn has_snapshot_of(&self, region: u64) -> bool {
        self.snapshots.lock().iter().any(|(sent, _)| sent.address.region == RegionId(region))
    }

    /// Returns the messages sent since the last call, whether or not they were carried. The first
    /// call returns none.
    pub fn listen(&self) -> Vec<Envelope> {
        self.heard.lock().replace(Vec::new()).unwrap_or_default()
    }
}

impl Outbox for Sent {
    fn send(&self, message: Envelope) {
        if let Some(heard) = &mut *self.heard.lock() {
            heard.push(message.clone());
        }
        self.messages.lock().push_back(message);
    }

    fn send_snapshot(&self, message: Envelope, source: RegionSnapshotSource) {
        self.snapshots.lock().push_back((message, source));
    }

    fn report_region(&self, report: RegionReport) {
        self.reports.lock().insert(report.region.id.0, report);
    }

    fn report_split(&self, _: Vec<Region>) {}

    fn region_hot(&self, hot: HotRegion) {
        self.hot.lock().push(hot);
    }

    fn replica_may_be_stale(&self, region: RegionId) {
        self.stale.lock().push(region);
    }

    fn log_diverged(&self, finding: &str) {
        *self.divergence.lock() = Some(finding.to_owned());
    }

    fn leadership(&self, _: RegionId, _: Term, _: Option<Peer>, _: bool) {}

    fn knows_store(&self, store: StoreId) -> bool {
        !self.unknown_stores.lock().contains(&store)
    }
}
