//! A store's outbox. Messages leave through the transport, and reports through a channel.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use esker_client::PlacementClient;
use esker_model::{Peer, PeerId, Region, RegionId, RegionReport, StoreId, Term};
use esker_raftstore::{
    Envelope, FailureLatch, HotRegion, Outbox, RegionSnapshotSource, StoreHandle,
};
use esker_rpc::transport::{
    RaftTransport, SentSnapshot, SnapshotError, SnapshotOutcome, SnapshotPart, SnapshotSource,
    TransportEvents,
};
use tokio::sync::{mpsc, watch};

use super::divergence;
use super::known_stores::KnownStores;
use super::local_transport::LocalTransport;
use super::split_checker::SplitCause;

/// The capacity of the report queue. A report that does not fit is dropped, and repeated later.
pub const MAX_WAITING_REPORTS: usize = 16 << 10;

/// A store's report to placement.
#[derive(Debug)]
pub enum Report {
    Region(Box<RegionReport>),
    Split(Vec<Region>),
    /// A request for the store's own [`SplitChecker`](super::split_checker::SplitChecker). It does
    /// not go to placement.
    SplitCheck(SplitCause),
    /// A replica that may be stale, whose region is to be looked up in placement.
    StalePeer(RegionId),
}

/// The peer that leads a region, for tasks that wait for it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RegionLeader {
    pub term: Term,
    pub leader: Option<Peer>,
    pub here: bool,
}

/// The receiver of a store's reports.
pub enum ReportSink {
    /// A data store reports to placement, which knows all other stores.
    Placement(mpsc::Sender<Report>, KnownStores),
    /// The placement driver's own store reports the leader to its member.
    Member(watch::Sender<RegionLeader>),
}

impl ReportSink {
    /// The sink of a data store, and the queue from which its heartbeat task takes the reports.
    pub fn for_placement(placement: &PlacementClient) -> (ReportSink, mpsc::Receiver<Report>) {
        let (reports, waiting) = mpsc::channel(MAX_WAITING_REPORTS);
        (ReportSink::Placement(reports, KnownStores::of(placement.clone())), waiting)
    }

    pub fn report_region(&self, report: RegionReport) {
        if let ReportSink::Placement(reports, _) = self {
            let _ = reports.try_send(Report::Region(Box::new(report)));
        }
    }

    pub fn report_split(&self, regions: Vec<Region>) {
        if let ReportSink::Placement(reports, _) = self {
            let _ = reports.try_send(Report::Split(regions));
        }
    }

    pub fn region_oversized(&self, region: RegionId) {
        self.request_split_check(SplitCause::Size(region));
    }

    pub fn region_hot(&self, hot: HotRegion) {
        self.request_split_check(SplitCause::Load(hot));
    }

    /// Queues a split check. It does nothing for the placement driver's own region, which is never
    /// split.
    fn request_split_check(&self, cause: SplitCause) {
        if let ReportSink::Placement(reports, _) = self {
            let _ = reports.try_send(Report::SplitCheck(cause));
        }
    }

    pub fn replica_may_be_stale(&self, region: RegionId) {
        if let ReportSink::Placement(reports, _) = self {
            let _ = reports.try_send(Report::StalePeer(region));
        }
    }

    pub fn leadership(&self, leader: RegionLeader) {
        if let ReportSink::Member(leaders) = self {
            leaders.send_replace(leader);
        }
    }

    pub fn knows_store(&self, store: StoreId) -> bool {
        match self {
            ReportSink::Placement(_, stores) => stores.check_known(store),
            ReportSink::Member(_) => crate::placement_member::ids::is_member_store(store),
        }
    }

    /// Whether the store is known not to belong to this cluster or group.
    pub fn is_confirmed_unknown(&self, store: StoreId) -> bool {
        match self {
            ReportSink::Placement(_, stores) => stores.is_confirmed_unknown(store),
            ReportSink::Member(_) => !crate::placement_member::ids::is_member_store(store),
        }
    }
}

/// The outbox of a store that runs on this node.
pub struct NodeOutbox {
    pub cluster: u64,
    /// The transport to stores in this process.
    pub local_transport: LocalTransport,
    /// The transport to all other stores, and for all snapshots.
    pub transport: RaftTransport,
    pub report_sink: ReportSink,
    /// The store's directory.
    pub directory: PathBuf,
    /// A node that has failed sends nothing, as if it had crashed.
    pub failure: FailureLatch,
}

impl Outbox for NodeOutbox {
    fn send(&self, message: Envelope) {
        self.send_all(&mut vec![message]);
    }

    fn send_all(&self, messages: &mut Vec<Envelope>) {
        if self.failure.is_set() {
            return messages.clear();
        }
        let to = |message: &Envelope| message.address.to.store;
        // The sort is stable, so each region's messages stay in order.
        messages.sort_by_key(to);
        let mut waiting = messages.drain(..).peekable();
        while let Some(store) = waiting.peek().map(to) {
            let batch = std::iter::from_fn(|| waiting.next_if(|next| to(next) == store));
            match self.local_transport.find(self.cluster, store) {
                Some(local) => local.local_raft_messages(batch.collect()),
                // A full queue means that the other store cannot keep up. The excess messages are
                // dropped, and Raft resends them.
                None => _ = self.transport.send(store.0, batch),
            }
        }
    }

    fn send_snapshot(&self, message: Envelope, source: RegionSnapshotSource) {
        let to = message.address.to.store.0;
        if !self.failure.is_set() {
            self.transport.send_snapshot(to, message.into_wire(), Box::new(Outgoing(source)));
        }
    }

    fn report_region(&self, report: RegionReport) {
        self.report_sink.report_region(report);
    }

    fn report_split(&self, regions: Vec<Region>) {
        self.report_sink.report_split(regions);
    }

    fn log_diverged(&self, finding: &str) {
        divergence::record(&self.directory, finding);
    }

    fn region_oversized(&self, region: RegionId) {
        self.report_sink.region_oversized(region);
    }

    fn region_hot(&self, hot: HotRegion) {
        self.report_sink.region_hot(hot);
    }

    fn replica_may_be_stale(&self, region: RegionId) {
        self.report_sink.replica_may_be_stale(region);
    }

    fn leadership(&self, _region: RegionId, term: Term, leader: Option<Peer>, here: bool) {
        self.report_sink.leadership(RegionLeader { term, leader, here });
    }

    fn knows_store(&self, store: StoreId) -> bool {
        // Stores in this process are known at once, without waiting for a lookup.
        self.local_transport.has(self.cluster, store) || self.report_sink.knows_store(store)
    }

    fn is_confirmed_unknown(&self, store: StoreId) -> bool {
        self.report_sink.is_confirmed_unknown(store)
    }
}

struct Outgoing(RegionSnapshotSource);

impl SnapshotSource for Outgoing {
    fn next_part(&mut self) -> Result<Option<SnapshotPart>, SnapshotError> {
        Ok(self.0.next_block()?.map(|block| SnapshotPart {
            cf: u32::from(block.cf.number()),
            pairs: block.pairs,
            count: block.count,
        }))
    }
}

/// Tells a store about unreachable stores and the outcomes of its snapshots. It is created first
/// and connected later, because the store needs the transport, and the transport needs this.
#[derive(Default)]
pub struct Events {
    store: ArcSwapOption<StoreHandle>,
}

impl Events {
    pub fn connect(&self, store: StoreHandle) {
        self.store.store(Some(Arc::new(store)));
    }

    /// Releases the store. Connections to other stores end a little later than the store, and must
    /// not keep its directory in use until then.
    pub fn disconnect(&self) {
        self.store.store(None);
    }
}

impl TransportEvents for Events {
    fn unreachable(&self, store: u64) {
        if let Some(handle) = &*self.store.load() {
            handle.unreachable(StoreId(store));
        }
    }

    fn snapshot_outcome(&self, snapshot: SentSnapshot, outcome: SnapshotOutcome) {
        if let Some(handle) = &*self.store.load() {
            let delivered = outcome == SnapshotOutcome::Delivered;
            handle.snapshot_sent(RegionId(snapshot.region), PeerId(snapshot.to_peer), delivered);
        }
    }
}
