//! The router: the entry point of a store. It finds the worker that owns a region, and refuses
//! requests for which the store has no capacity.
//!
//! `request` sends a request and awaits its response. `retry` holds it and sends it again while it
//! is refused for a transient reason.

pub mod envelope;
mod ingress;
pub(crate) mod outbox;
mod reads;
mod request;
mod retry;
pub mod validation;
mod validation_error;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::TrySendError;
use esker_common::quota::Quota;
use esker_engine::{KvEngine, LogEngine};
use esker_model::{Clock, Epoch, FeatureGate, KeyRange, Peer, RegionId, StoreId};
use esker_raft::{PeerId, Term};
use esker_rpc::proto::esker::RaftMessage;
use tokio::sync::SetOnce;

use self::request::{Administer, Check, Read, Status, Write};
use crate::command::Mutation;
use crate::config::{MAX_RECEIVED_SNAPSHOTS, RegionSizes};
use crate::error::RequestError;
use crate::health::disk_full::{Change, DiskFullTracker, DiskSpace};
use crate::health::slow_disk::SlowDiskDetector;
use crate::message::{Admin, Event, Input, RequestContext, WriteRequest};
use crate::quiesce::count::QuiesceCounts;
use crate::quiesce::liveness::{LivenessMessage, StoreLiveness};
use crate::read::confirm::Confirmer;
use crate::read::{ReadDelegate, ReadDelegates};
use crate::router::validation::{Checked, ValidatedMessage, ValidationError};
use crate::snapshot::{ReceivedSnapshot, SnapshotReceiver};
use crate::store::failure::FailureLatch;
use crate::worker::range_index::RangeIndex;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

pub use reads::{Confirmation, Leaseholder};
pub use request::{Call, Request};
pub(crate) use retry::{RetryPools, UnsentWrite};

/// The rest of the node's handle on a store. It is cheap to clone.
#[derive(Clone)]
pub struct StoreHandle {
    pub(crate) store: StoreId,
    /// Each worker's queue for requests.
    pub(crate) inboxes: Arc<[WorkerSender<Input>]>,
    /// Each worker's queue for other stores' messages. It is separate, so that a flood of requests
    /// cannot cost a heartbeat.
    pub(crate) raft_inboxes: Arc<[WorkerSender<Input>]>,
    pub(crate) events: Arc<[WorkerSender<Event>]>,
    pub(crate) ranges: Arc<RangeIndex>,
    pub(crate) routing: Arc<WorkerRouting>,
    pub(crate) delegates: Arc<ReadDelegates>,
    pub(crate) kv: KvEngine,
    pub(crate) log: LogEngine,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) stopped: Arc<AtomicBool>,
    pub(crate) failure: FailureLatch,
    /// A description of the corruption that was found, if any.
    pub(crate) corruption: Arc<SetOnce<String>>,
    pub(crate) held: Arc<RetryPools>,
    /// The memory quotas for unfinished writes, and for messages that no worker has handled yet.
    pub(crate) writes: Arc<Quota>,
    pub(crate) messages: Arc<Quota>,
    /// The permits for incoming snapshots.
    pub(crate) receiving: Arc<Quota>,
    pub(crate) disk: Arc<SlowDiskDetector>,
    pub(crate) space: Arc<DiskFullTracker>,
    pub(crate) liveness: Arc<StoreLiveness>,
    pub(crate) confirmer: Arc<Confirmer>,
    pub(crate) lease_reads: Arc<AtomicBool>,
    pub(crate) quiesce_counts: Arc<QuiesceCounts>,
    pub(crate) region_sizes: RegionSizes,
    pub(crate) features: FeatureGate,
}

impl std::fmt::Debug for StoreHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "store {}", self.store)
    }
}

impl StoreHandle {
    pub fn store_id(&self) -> StoreId {
        self.store
    }

    pub fn engine(&self) -> &KvEngine {
        &self.kv
    }

    /// The engine of the Raft logs, for its statistics.
    pub fn log_engine(&self) -> &LogEngine {
        &self.log
    }

    /// The features that the cluster version allows.
    pub fn features(&self) -> &FeatureGate {
        &self.features
    }

    /// The store's clock.
    pub fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    /// The latch that ends the store's service, and that of its whole node.
    pub fn failure(&self) -> &FailureLatch {
        &self.failure
    }

    /// The region's delegate, for a read under its lease. A store that has failed has no leases.
    pub(crate) fn lease_delegate(&self, region: RegionId) -> Option<Arc<ReadDelegate>> {
        self.delegates.get(region).filter(|_| !self.failure.is_set())
    }

    /// The file or entry that was found to be corrupt, if any. Such a store transfers its leaders
    /// and serves no requests, and its node should stop it soon.
    pub fn corruption(&self) -> Option<&str> {
        self.corruption.get().map(String::as_str)
    }

    /// Completes when corruption is found. The future does not keep the store's directory in use.
    pub fn wait_for_corruption(&self) -> impl Future<Output = String> + Send + use<> {
        let corruption = self.corruption.clone();
        async move { corruption.wait().await.clone() }
    }

    /// Whether this store is transferring its leaders away and avoiding leadership, because its log
    /// disk is slower than other stores', or because it is about to stop.
    pub fn is_shedding_leaders(&self) -> bool {
        self.disk.is_shedding_leaders()
    }

    /// Whether this store should be given no leaders, because it [sheds its
    /// leaders](Self::is_shedding_leaders), or because it was paused and may be about to.
    pub fn wants_no_leaders(&self) -> bool {
        self.disk.wants_no_leaders()
    }

    /// The average latency of this store's log writes over the last seconds. `None` if nothing was
    /// written recently.
    pub fn log_latency(&self) -> Option<Duration> {
        self.disk.latency(self.clock.now())
    }

    /// Asks a region that this store leads to split at a key that balances its requests, if there
    /// is one. Finding that key takes some seconds. Does nothing if the region is not here, or its
    /// epoch has changed.
    pub fn request_load_split(&self, region: RegionId, epoch: Epoch) {
        let known = self.delegates.get(region);
        if let Some(known) = known.filter(|known| known.descriptor().epoch == epoch) {
            known.load().request_split();
        }
    }

    /// Transfers this store's leaders away, and avoids leadership from now on. Returns when no
    /// transferable leader is left and all writes have been served, or after two seconds.
    pub async fn prepare_shutdown(&self) {
        /// The total timeout, and the timeout without any progress. Both allow for a slow disk.
        const TIMEOUT: Duration = Duration::from_secs(2);
        const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
        const POLL_INTERVAL: Duration = Duration::from_millis(2);
        self.disk.begin_shutdown();
        for worker in &*self.events {
            // A worker checks for shedding in every turn.
            let _ = worker.send(Event::Wake);
        }
        let began = Instant::now();
        let (mut least, mut since) = (usize::MAX, began);
        loop {
            let led = self.delegates.transferable_leaders();
            if led < least {
                (least, since) = (led, Instant::now());
            }
            // Wait for pending writes too. Their outcomes arrive from the next leader.
            let is_done = led == 0 && self.writes.used() == 0;
            if is_done || since.elapsed() > PROGRESS_TIMEOUT || began.elapsed() > TIMEOUT {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Completes when [`wants_no_leaders`](Self::wants_no_leaders) may have changed. It supports
    /// only one caller.
    pub async fn disk_changed(&self) {
        self.disk.changed().await;
    }

    /// Records the disk's free space. Call this about twice a second, because it also keeps
    /// announcing a full disk to the other stores.
    pub fn observe_space(&self, disk: DiskSpace) {
        let (store, left) = (self.store, disk.available >> 20);
        match self.space.observe(disk) {
            Some(Change::Full { reserve }) => tracing::warn!(
                %store,
                "the disk is full but for {left} MiB, and {} MiB are kept: this store takes deletes and no \
                 more data; free some space, enlarge the disk, or delete data",
                reserve >> 20
            ),
            Some(Change::Recovered) => tracing::warn!(
                %store, "the disk has free space again, {left} MiB: this store takes data"
            ),
            None => {}
        }
        if self.space.take_announcement(self.clock.now()) {
            self.broadcast(LivenessMessage::Full);
        }
    }

    /// Asks the other stores for their liveness heartbeats, once this store has started and is
    /// reachable. That tells them at once that it is back. They may have backed off from contacting
    /// it, and if another store stops next, this one is needed for a majority.
    pub fn announce_start(&self) {
        self.broadcast(LivenessMessage::Missed);
    }

    /// Sends a liveness message to each store that shares a region with this one.
    fn broadcast(&self, heartbeat: LivenessMessage) {
        let regions = self.delegates.descriptors();
        let stores = regions.iter().flat_map(|region| region.peers.iter().map(|peer| peer.store));
        for other in stores.filter(|other| *other != self.store).collect::<BTreeSet<_>>() {
            self.liveness.send(other, heartbeat);
        }
    }

    /// Sets whether the engines' writes wait for space when the disk is full.
    pub(crate) fn await_space(&self, is_awaited: bool) {
        self.kv.disk_full_policy().set_wait_for_space(is_awaited);
        self.log.disk_full_policy().set_wait_for_space(is_awaited);
    }

    /// Whether the store refuses new data because its disk is full.
    pub fn is_full(&self) -> bool {
        self.space.is_full()
    }

    /// The log engine's durable sequence number. It only grows.
    pub fn log_sequence(&self) -> u64 {
        self.log.sequence()
    }

    /// The index of the worker that owns the region.
    pub fn worker_of(&self, region: RegionId) -> usize {
        self.routing.of(region)
    }

    /// How many of the store's regions are quiescent.
    pub fn quiesce_counts(&self) -> &QuiesceCounts {
        &self.quiesce_counts
    }

    pub fn delegates(&self) -> &ReadDelegates {
        &self.delegates
    }

    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Whether this store leads the region under a lease right now.
    pub fn holds_lease(&self, region: RegionId) -> bool {
        let now = self.clock.now();
        self.lease_delegate(region).is_some_and(|delegate| delegate.holds_lease(now))
    }

    /// How many regions this store leads under a lease right now.
    pub fn leases(&self) -> usize {
        let (now, mut count) = (self.clock.now(), 0);
        self.delegates.for_each(|region| {
            count += usize::from(region.leads() && region.holds_lease(now));
        });
        count
    }

    /// The term in which this store leads the region under a lease right now.
    pub fn lease_term(&self, region: RegionId) -> Option<Term> {
        let now = self.clock.now();
        self.lease_delegate(region)?.lease_term(now)
    }

    fn deliver(&self, region: RegionId, input: Input) -> Result<(), RequestError> {
        let Input::Write(WriteRequest { bytes, .. }) = input else {
            return self.deliver_to(&self.inboxes, region, input);
        };
        let worker = self.routing.of(region);
        match self.inboxes[worker].try_send_quietly(input) {
            Ok(()) if self.routing.interest(worker).offer_write(bytes) => {
                self.inboxes[worker].wake()
            }
            Ok(()) => {}
            // Refuse through the reply, which returns the mutations to the caller for a retry.
            Err(TrySendError::Full(Input::Write(request))) if request.reply.is_retried() => {
                self.held.refuse(request, self.is_busy());
            }
            Err(TrySendError::Full(_)) => return Err(self.is_busy()),
            Err(TrySendError::Disconnected(_)) => return Err(self.stopped(region)),
        }
        Ok(())
    }

    fn deliver_to(
        &self,
        inboxes: &[WorkerSender<Input>],
        region: RegionId,
        input: Input,
    ) -> Result<(), RequestError> {
        let worker = self.routing.of(region);
        inboxes[worker].try_send(input).map_err(|refused| match refused {
            TrySendError::Full(_) => self.is_busy(),
            TrySendError::Disconnected(_) => self.stopped(region),
        })
    }

    fn is_busy(&self) -> RequestError {
        metrics::counter!("esker_store_busy_total").increment(1);
        let reason = format!("too many requests wait in store {}", self.store);
        RequestError::ServerIsBusy { reason }
    }

    fn stopped(&self, region: RegionId) -> RequestError {
        RequestError::Stopped { store: self.store, region }
    }

    /// Applies `mutations` to one region atomically. When the response arrives, they are durable in
    /// a majority's logs and visible here.
    ///
    /// # Errors
    /// [`RequestError::Undetermined`] when the outcome is unknown; any other error
    /// means that nothing was changed.
    pub fn write(
        &self,
        region: RegionId,
        context: RequestContext,
        mutations: Vec<Mutation>,
    ) -> Request<'_, Write> {
        Request::new(self, region, Write::new(region, context, mutations))
    }

    /// A linearizable view of the region's data. It is served at once if that needs no message, and
    /// otherwise by ReadIndex, which wakes the region. [`lease_snapshot`](Self::lease_snapshot) is
    /// faster.
    pub fn snapshot(&self, region: RegionId, context: RequestContext) -> Request<'_, Read> {
        Request::new(self, region, Read { context, may_use_lease: true })
    }

    /// Runs an admin request, such as a split, a membership change or a leader transfer. Completes
    /// when it has taken effect here, or for a transfer when it has begun.
    pub fn admin(&self, region: RegionId, epoch: Epoch, admin: Admin) -> Request<'_, Administer> {
        Request::new(self, region, Administer { epoch, admin })
    }

    /// The region as its replica here sees it.
    pub fn status(&self, region: RegionId) -> Request<'_, Status> {
        Request::new(self, region, Status)
    }

    /// Compares the data of the region's replicas, if this store leads it. Completes when all live
    /// replicas have computed their checksums, or after 5 minutes.
    pub fn check_region(&self, region: RegionId) -> Request<'_, Check> {
        Request::new(self, region, Check)
    }

    /// Validates the first part of a snapshot, and begins to receive it into `directory`. `stem`
    /// names its files, and must be unique.
    ///
    /// # Errors
    /// If no correct store could have sent the message, or too many snapshots are being received.
    pub fn receive_snapshot(
        &self,
        from: StoreId,
        message: &RaftMessage,
        directory: &Path,
        stem: String,
    ) -> Result<SnapshotReceiver, ValidationError> {
        let said = StoreId(message.from.map_or(0, |from| from.store_id));
        if said != from {
            return Err(ValidationError::OtherSender { said, from });
        }
        let arrived = ValidatedMessage::check_snapshot(self.store, message.clone())?;
        let Checked::Snapshot(_, region) = arrived.content else {
            return Err(ValidationError::Missing("snapshot"));
        };
        let (store, limit) = (self.store, MAX_RECEIVED_SNAPSHOTS);
        let permit = self
            .receiving
            .try_acquire(1)
            .ok_or(ValidationError::TooManySnapshots { store, limit })?;
        let receiver = SnapshotReceiver::new(self.kv.clone(), directory, stem);
        Ok(receiver.within(region.range).holding(permit))
    }

    /// Passes a completely received snapshot to its region's worker. Fails if the worker is too
    /// busy.
    pub fn snapshot_received(
        &self,
        message: RaftMessage,
        files: ReceivedSnapshot,
    ) -> Result<(), RequestError> {
        let region = RegionId(message.region_id);
        let arrived = ValidatedMessage::check_snapshot(self.store, message)
            .map_err(|fault| RequestError::Malformed { region, reason: fault.to_string() })?;
        if let Checked::Snapshot(_, descriptor) = &arrived.content
            && descriptor.has_witness_on(self.store)
            && files.pairs() > 0
        {
            let reason = "a witness holds no data, and its snapshot has some".into();
            return Err(RequestError::Malformed { region, reason });
        }
        let input = Input::Snapshot(Box::new(arrived), files);
        self.deliver_to(&self.raft_inboxes, region, input)
    }

    /// Whether another region of this store overlaps `range`, so that a snapshot of that range
    /// could not be installed now.
    pub fn overlaps_other_region(&self, region: RegionId, range: &KeyRange) -> bool {
        self.ranges.overlaps(range, region)
    }

    pub fn snapshot_sent(&self, region: RegionId, to: PeerId, delivered: bool) {
        // Send an event, because the inbox may be full, and a leader that missed this would wait
        // forever.
        let worker = self.routing.of(region);
        let _ = self.events[worker].send(Event::SnapshotSent { region, to, delivered });
    }

    /// Reports that another store did not respond, so that leaders probe their followers there
    /// instead of streaming entries.
    pub fn unreachable(&self, store: StoreId) {
        for inbox in self.raft_inboxes.iter() {
            let _ = inbox.try_send(Input::Unreachable(store));
        }
    }

    /// Makes a region's replica ask these peers whether it is still a member. This is the response
    /// to [`Outbox::replica_may_be_stale`](crate::Outbox::replica_may_be_stale). It is safe to name
    /// any peers.
    pub fn ask_for_membership(&self, region: RegionId, others: Vec<Peer>) {
        let _ = self.events[self.routing.of(region)].send(Event::AskPeers { region, others });
    }

    /// Makes all leaders report soon, because placement is new or has a new leader, and knows no
    /// regions.
    pub fn report_all(&self) {
        for worker in &*self.events {
            // Send an event, which is never dropped under load. Quiescent regions would otherwise
            // report only after minutes.
            let _ = worker.send(Event::ReportAll);
        }
    }
}
