//! The environment of the stores: their clock, their network, and placement.

use std::collections::BTreeMap;
use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use esker_model::{
    Clock, NewRegion, Peer, PeerId, Region, RegionId, RegionReport, StoreId, SystemClock, Term,
    Time, Timestamp, memcomparable,
};
use esker_raftstore::envelope::Content;
use esker_raftstore::{Envelope, Outbox, RegionSnapshotSource, SnapshotReceiver};
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::kvrpcpb::{CheckTxnStatusRequest, CheckTxnStatusResponse, Context, LockInfo};
use esker_rpc::proto::ownershippb::GetOwnershipResponse;
use esker_rpc::service::{Caller, Procedure, Reply, Request, StoreService};
use esker_storage::Storage;
use esker_storage::cluster::{Cluster, ClusterFuture};
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;

/// Placement's first timestamp, and the gap between two. A test can name timestamps in the gaps.
const FIRST_MS: u64 = 1_700_000_000_000;
const GAP: u64 = 10;

/// The system's clock, and the time that a test has skipped.
pub struct SkippingClock(SystemClock, AtomicU64);

impl Default for SkippingClock {
    fn default() -> Self {
        SkippingClock(SystemClock::new(), AtomicU64::new(0))
    }
}

impl SkippingClock {
    pub fn skip(&self, time: Duration) {
        self.1.fetch_add(time.as_millis() as u64, SeqCst);
    }
}

impl Clock for SkippingClock {
    fn now(&self) -> Time {
        Time(self.0.now().0 + self.1.load(SeqCst) * 1_000_000)
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms() + self.1.load(SeqCst)
    }
}

/// The fault on the Raft messages from one store to another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// The messages arrive when the network heals. Requests between stores pass, and so do read
    /// confirmations.
    Held,
    /// The messages are lost, and so are requests.
    Lost,
}

#[derive(Default)]
struct Network {
    faults: BTreeMap<(u64, u64), LinkFault>,
    held: Vec<Envelope>,
}

#[derive(Default)]
pub struct Environment {
    pub clock: Arc<SkippingClock>,
    pub(super) storages: RwLock<BTreeMap<u64, Storage>>,
    network: Mutex<Network>,
    /// Placement's time since its first timestamp. It passes only when a test says so.
    passed: AtomicU64,
    safe_point: AtomicU64,
    ids: AtomicU64,
    pub placement_is_down: AtomicBool,
    /// Whether read confirmations pass while everything else is lost, as if the fault began just
    /// after them.
    pub spares_confirmations: AtomicBool,
    /// Delays the response to the next store that asks for a timestamp.
    pub delay: Mutex<Option<oneshot::Receiver<()>>>,
    /// Delays the ids for the last round of a split at many keys.
    pub second_split: Mutex<Option<oneshot::Receiver<()>>>,
    /// The lock of an async commit that a store has asked to resolve, and the channel that tells
    /// the store it is done.
    pub to_end: Mutex<Option<(LockInfo, oneshot::Sender<()>)>>,
    /// The numbers of requests that stores have sent each other, and of snapshots that have
    /// arrived.
    pub asked: AtomicU64,
    pub snapshots: AtomicU64,
    /// The stores' reports of deleted ranges.
    pub bypasses: Mutex<Vec<Bypass>>,
}

impl Environment {
    pub(super) fn storage(&self, store: u64) -> Option<Storage> {
        self.storages.read().get(&store).cloned()
    }

    pub(super) fn timestamp(&self) -> u64 {
        Timestamp::new(FIRST_MS, 0).0 + self.passed.fetch_add(GAP, SeqCst) + GAP
    }

    /// Moves placement's time.
    pub fn pass_ms(&self, ms: u64) {
        self.passed.fetch_add(Timestamp::new(ms, 0).0, SeqCst);
    }

    pub fn safe_point(&self) -> u64 {
        self.safe_point.load(SeqCst)
    }

    pub fn set_safe_point(&self, ts: u64) {
        self.safe_point.store(ts, SeqCst);
    }

    pub fn set_fault(&self, from: u64, to: u64, fault: LinkFault) {
        self.network.lock().faults.insert((from, to), fault);
    }

    /// Holds the messages from and to this store. A leader's proposals are then not applied, and a
    /// follower lags.
    pub fn hold(&self, store: u64) {
        self.isolate(store, LinkFault::Held);
    }

    pub fn partition(&self, store: u64) {
        self.isolate(store, LinkFault::Lost);
    }

    fn isolate(&self, store: u64, fault: LinkFault) {
        let others = (1..=3).filter(|other| *other != store);
        let links = others.flat_map(|other| [((store, other), fault), ((other, store), fault)]);
        self.network.lock().faults.extend(links);
    }

    pub fn heal(&self) {
        self.network.lock().faults.retain(|_, fault| *fault == LinkFault::Held);
        self.release();
    }

    /// Delivers the held messages. Lost ones stay lost.
    pub fn release(&self) {
        let mut network = self.network.lock();
        network.faults.retain(|_, fault| *fault == LinkFault::Lost);
        let held = std::mem::take(&mut network.held);
        drop(network);
        held.into_iter().for_each(|message| self.deliver(message));
    }

    /// The stores that run and are not partitioned.
    pub(super) fn reachable(&self) -> Vec<u64> {
        self.stores_but(|fault| fault == LinkFault::Lost)
    }

    /// The stores that run and get messages.
    pub(super) fn listening(&self) -> Vec<u64> {
        self.stores_but(|_| true)
    }

    fn stores_but(&self, is_meant: fn(LinkFault) -> bool) -> Vec<u64> {
        let faults = self.network.lock().faults.clone();
        let is_alone = |store: u64| {
            faults.iter().filter(|((_, to), fault)| *to == store && is_meant(**fault)).count() == 2
        };
        self.storages.read().keys().copied().filter(|store| !is_alone(*store)).collect()
    }

    /// The reachable store that leads a region, and the region as that store has it.
    fn leader(&self, is_wanted: impl Fn(&Region) -> bool) -> Option<(StoreId, Arc<Region>)> {
        self.reachable().into_iter().find_map(|store| {
            let storage = self.storage(store)?;
            let regions = storage.store().delegates().descriptors();
            let region = regions.into_iter().find(|region| is_wanted(region))?;
            storage.store().holds_lease(region.id).then_some((StoreId(store), region))
        })
    }

    fn fault(&self, from: u64, to: u64) -> Option<LinkFault> {
        self.network.lock().faults.get(&(from, to)).copied()
    }

    fn deliver(&self, message: Envelope) {
        if let Some(storage) = self.storage(message.address.to.store.0) {
            storage.store().raft_message(message.into_wire());
        }
    }

    fn carry(&self, message: Envelope, mut source: RegionSnapshotSource) -> Option<()> {
        let (from, to) = (message.address.from.store.0, message.address.to.store.0);
        let storage = self.storage(to).filter(|_| self.fault(from, to).is_none())?;
        let (kv, stem) = (storage.store().engine().clone(), self.id().to_string());
        let mut receiver = SnapshotReceiver::new(kv, Path::new("/snap"), stem);
        while let Some(block) = source.next_block().ok()? {
            receiver.block(block.cf, block.pairs).ok()?;
        }
        storage.store().snapshot_received(message.into_wire(), receiver.finish().ok()?).ok()?;
        self.snapshots.fetch_add(1, SeqCst);
        Some(())
    }

    fn id(&self) -> u64 {
        100 + self.ids.fetch_add(1, SeqCst)
    }

    fn placement(&self) -> Result<(), String> {
        if self.placement_is_down.load(SeqCst) { Err("placement is down".into()) } else { Ok(()) }
    }
}

/// One store's connection to the environment.
pub(super) struct Link {
    pub env: Arc<Environment>,
    pub store: u64,
}

impl Outbox for Link {
    fn send(&self, message: Envelope) {
        let mut network = self.env.network.lock();
        let passes = |fault: &LinkFault| {
            matches!(message.content, Content::Confirm(_))
                && (*fault == LinkFault::Held || self.env.spares_confirmations.load(SeqCst))
        };
        let fault = network.faults.get(&(self.store, message.address.to.store.0));
        match fault.filter(|fault| !passes(fault)) {
            None => {
                // The receiver may respond on this thread.
                drop(network);
                self.env.deliver(message);
            }
            Some(LinkFault::Held) => network.held.push(message),
            Some(LinkFault::Lost) => {}
        }
    }

    fn send_snapshot(&self, message: Envelope, source: RegionSnapshotSource) {
        let (env, store, address) = (self.env.clone(), self.store, message.address);
        std::thread::spawn(move || {
            let is_delivered = env.carry(message, source).is_some();
            if let Some(sender) = env.storage(store) {
                sender.store().snapshot_sent(address.region, address.to.id, is_delivered);
            }
        });
    }

    fn report_region(&self, _: RegionReport) {}
    fn report_split(&self, _: Vec<Region>) {}
    fn leadership(&self, _: RegionId, _: Term, _: Option<Peer>, _: bool) {}
}

impl Cluster for Link {
    /// A table that is not enforced. Tests of ownership send their own.
    fn ownership(&self, _: bool) -> ClusterFuture<'_, GetOwnershipResponse> {
        let table = Some(Default::default());
        Box::pin(ready(Ok(GetOwnershipResponse { table, ..Default::default() })))
    }

    fn resolve_abandoned(&self, _: bytes::Bytes) -> ClusterFuture<'_, ()> {
        Box::pin(ready(Err("these stores have no client".to_owned())))
    }

    fn split_ids(&self, region: Region, count: u32) -> ClusterFuture<'_, Vec<NewRegion>> {
        let new = |_| NewRegion {
            id: RegionId(self.env.id()),
            peers: region.peers.iter().map(|_| PeerId(self.env.id())).collect(),
        };
        let ids = (0..count).map(new).collect();
        let is_rest = (count as usize) < esker_model::limits::MAX_SPLIT_KEYS;
        let delay = self.env.second_split.lock().take_if(|_| is_rest);
        Box::pin(async move {
            if let Some(delay) = delay {
                let _ = delay.await;
            }
            Ok(ids)
        })
    }

    fn locate(&self, key: bytes::Bytes, below: bool) -> ClusterFuture<'_, (Region, StoreId)> {
        let leader = self.env.leader(|region| {
            if below { region.range.contains_below(Some(&key)) } else { region.contains(&key) }
        });
        let found = leader.map(|(store, region)| (Region::clone(&region), store));
        Box::pin(ready(found.ok_or_else(|| "the key has no leader".to_owned())))
    }

    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> ClusterFuture<'_, CheckTxnStatusResponse> {
        let key = memcomparable::encode(&request.primary_key);
        let leader = self.env.leader(|region| region.contains(&key));
        Box::pin(async move {
            let (store, region) = leader.ok_or("the primary has no leader")?;
            let (region_id, region_epoch) = (region.id.0, Some(region.epoch.into()));
            let context = Some(Context { region_id, region_epoch, ..Context::default() });
            let reply =
                self.call_store(store, CheckTxnStatusRequest { context, ..request }.into()).await?;
            let response = CheckTxnStatusRequest::response(reply);
            Ok(response
                .filter(|response| response.region_error.is_none())
                .ok_or("it is refused")?)
        })
    }

    fn timestamps(&self, count: u32) -> ClusterFuture<'_, Timestamp> {
        self.env.passed.fetch_add(u64::from(count - 1), SeqCst);
        let ts = self.env.placement().map(|()| Timestamp(self.env.timestamp()));
        let delay = self.env.delay.lock().take();
        Box::pin(async move {
            if let Some(delay) = delay {
                let _ = delay.await;
            }
            ts
        })
    }

    fn safe_point(&self) -> ClusterFuture<'_, Timestamp> {
        let safe_point = Timestamp(self.env.safe_point.load(SeqCst));
        Box::pin(ready(self.env.placement().map(|()| safe_point)))
    }

    fn request_safe_point(&self, safe_point: Timestamp) -> ClusterFuture<'_, ()> {
        let raise = |()| {
            self.env.safe_point.fetch_max(safe_point.0, SeqCst);
        };
        Box::pin(ready(self.env.placement().map(raise)))
    }

    fn stores(&self) -> ClusterFuture<'_, Vec<StoreId>> {
        Box::pin(ready(Ok(self.env.storages.read().keys().copied().map(StoreId).collect())))
    }

    fn end_async_commit(&self, lock: LockInfo) -> ClusterFuture<'_, ()> {
        let (done, ended) = oneshot::channel();
        *self.env.to_end.lock() = Some((lock, done));
        Box::pin(async { ended.await.map_err(|_| "nobody has ended it".into()) })
    }

    fn record_bypass(&self, bypass: Bypass) -> ClusterFuture<'_, ()> {
        Box::pin(ready(self.env.placement().map(|()| self.env.bypasses.lock().push(bypass))))
    }

    fn bypasses(&self, _: Timestamp) -> ClusterFuture<'_, Vec<Bypass>> {
        let mut reports = self.env.bypasses.lock().clone();
        // The report of a deletion's end replaces that of its beginning.
        reports.reverse();
        reports.dedup_by_key(|report| report.began_ts);
        reports.iter_mut().for_each(|report| report.ended_ts = report.began_ts + 1);
        Box::pin(ready(self.env.placement().map(|()| reports)))
    }

    fn call_store(&self, store: StoreId, request: Request) -> ClusterFuture<'_, Reply> {
        self.env.asked.fetch_add(1, SeqCst);
        let is_lost = self.env.fault(self.store, store.0) == Some(LinkFault::Lost);
        let storage = self.env.storage(store.0).filter(|_| !is_lost);
        Box::pin(async move {
            let Some(storage) = storage else { return std::future::pending().await };
            let response = storage.handle(request, Caller::default()).await;
            response.map(|response| response.reply).map_err(|status| status.to_string())
        })
    }
}
