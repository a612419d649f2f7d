//! The messages between the parts of a store.
//!
//! [`Input`]s come from outside (clients, the network, placement) through a bounded
//! inbox that refuses when full. [`Event`]s come from the store's own log writer
//! and apply workers; there is at most one for each task that a worker handed out.
//! What one part has for another leaves together, so that a thread is woken once for
//! all regions of a turn.
//! Tasks have no bound of their own in number: their bytes have one, see
//! `backlog.rs`.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use esker_common::quota::Permit;
use esker_engine::LogBatch;
use esker_model::{Epoch, KeyRange, NewRegion, Peer, PeerChange, Region, RegionId, StoreId};
use esker_raft::{
    Entries, Entry, LogIndex, PeerId, ProgressState, ReadyNumber, SnapshotMeta, Term, Time,
};
use esker_rpc::proto::esker::command::RegionSnapshot as SnapshotData;
use tokio::sync::oneshot;

use crate::command::{MergeStep, Mutation};
use crate::consistency::RegionCheck;
use crate::envelope::Envelope;
use crate::error::{RequestError, StoreError};
use crate::log::fetcher::Slot;
use crate::log::reader::Fetch;
use crate::merge::Merge;
use crate::peer::Peer as RegionPeer;
use crate::raw_value::RawValue;
use crate::read::RegionSnapshot;
use crate::router::UnsentWrite;
use crate::router::validation::ValidatedMessage;
use crate::snapshot::ReceivedSnapshot;
use crate::snapshot::limiter::{SnapshotProgress, TransferState};
use crate::split::size_scan::RegionChecksum;
use crate::state::Applied;

/// What a client knew of the region when it made a request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RequestContext {
    pub epoch: Epoch,
    /// The peer asked, where the client named one.
    pub peer: Option<PeerId>,
    /// The term in which a write must be proposed and committed; any, where none is named.
    pub term: Option<Term>,
    /// A follower may respond too, after asking the leader for the index to wait for.
    pub replica_read: bool,
    /// For a write that may be sent again: what the region shall know it by.
    pub tag: Option<WriteTag>,
    /// The write is taken on a full disk, although it adds data: it ends what was begun before, or
    /// frees space in the end.
    pub uses_reserve: bool,
}

/// What a region knows a write by, so that it takes effect once however often it is sent. All
/// attempts of one write have the same client, sequence and horizon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteTag {
    pub client: u64,
    pub sequence: u64,
    /// An index that this region had applied before the first attempt was sent, or 0.
    pub horizon: LogIndex,
    /// The time at the store that is asked, in seconds since 1970.
    pub now_s: u64,
}

/// What became of a write.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WriteResult {
    /// For a compare-and-swap.
    pub swap: Option<SwapResult>,
    /// The entry in which the write was, which is applied: a horizon for later ones.
    pub index: LogIndex,
}

/// What became of one compare-and-swap.
#[derive(Clone, Debug, PartialEq)]
pub struct SwapResult {
    pub swapped: bool,
    /// The live value found.
    pub previous: Option<RawValue>,
}

/// A value that lives until a request is served: see
/// [`Request::with_guard`](crate::Request::with_guard).
pub(crate) type Guard = Arc<dyn Any + Send + Sync>;

/// Where the response to a request goes.
#[derive(Debug)]
pub struct Reply<T> {
    to: Recipient<T>,
    guard: Option<Guard>,
}

#[derive(Debug)]
pub(crate) enum Recipient<T> {
    /// A caller that sends its request once.
    Once(oneshot::Sender<Result<T, RequestError>>),
    /// A caller that sends it again after a transient refusal.
    Retrying(oneshot::Sender<Response<T>>),
}

/// A response, and what a request takes back after a transient refusal, to be sent again.
#[derive(Debug)]
pub(crate) struct Response<T> {
    pub result: Result<T, RequestError>,
    pub retained: Option<Box<UnsentWrite>>,
    pub guard: Option<Guard>,
}

/// Where it comes out: to be awaited, or checked from time to time.
pub type ResponseReceiver<T> = oneshot::Receiver<Result<T, RequestError>>;

impl<T> Reply<T> {
    pub(crate) fn new(to: Recipient<T>, guard: Option<Guard>) -> Reply<T> {
        Reply { to, guard }
    }

    /// Responds. A write that is to be retried must be refused through `RetryPools::refuse` instead.
    ///
    /// # Errors
    /// The response, when the caller has gone.
    pub fn send(self, response: Result<T, RequestError>) -> Result<(), Result<T, RequestError>> {
        self.send_with(response, None)
    }

    pub(crate) fn is_retried(&self) -> bool {
        matches!(self.to, Recipient::Retrying(_))
    }

    /// Responds with an error, and gives the caller its write back.
    pub(crate) fn refuse(self, error: RequestError, retained: Option<UnsentWrite>) {
        // A caller that is gone needs no response.
        let _ = self.send_with(Err(error), retained.map(Box::new));
    }

    fn send_with(
        self,
        result: Result<T, RequestError>,
        retained: Option<Box<UnsentWrite>>,
    ) -> Result<(), Result<T, RequestError>> {
        match self.to {
            Recipient::Once(to) => to.send(result),
            Recipient::Retrying(to) => {
                let is_transient = result.as_ref().is_err_and(|error| error.transient().is_some());
                let guard = self.guard.filter(|_| is_transient);
                to.send(Response { result, retained, guard }).map_err(|response| response.result)
            }
        }
    }
}

impl<T> From<oneshot::Sender<Result<T, RequestError>>> for Reply<T> {
    /// For a request that its caller does not send again.
    fn from(to: oneshot::Sender<Result<T, RequestError>>) -> Reply<T> {
        Reply::new(Recipient::Once(to), None)
    }
}

/// A write of one region, all or nothing.
#[derive(Debug)]
pub struct WriteRequest {
    pub region: RegionId,
    pub context: RequestContext,
    pub mutations: Vec<Mutation>,
    /// Size of the mutations' keys and values.
    pub bytes: usize,
    /// What it has of the store's quota, until it is served.
    pub taken: Permit,
    pub reply: Reply<WriteResult>,
}

/// A read that cannot be served under a lease on the caller's thread.
#[derive(Debug)]
pub struct ReadRequest {
    pub region: RegionId,
    pub context: RequestContext,
    pub reply: Reply<RegionSnapshot>,
}

/// What an operator or placement asks of a region.
#[derive(Clone, Debug, PartialEq)]
pub enum Admin {
    /// Splits the region at `keys`; one new region (its id, its peers' ids in the order of the
    /// region's peers) for each key.
    Split {
        keys: Vec<Bytes>,
        regions: Vec<NewRegion>,
    },
    ChangePeers(Vec<PeerChange>),
    /// To the named peer, or to the best target.
    TransferLeader(Option<PeerId>),
    /// Into this neighbour, whose replicas are on the same stores, and whose leader is on this one.
    Merge {
        into: RegionId,
    },
    /// From the leader of a region that waits to be merged into this one: take it over, or refuse.
    EndMerge(MergeStep),
}

#[derive(Debug)]
pub struct AdminRequest {
    pub region: RegionId,
    pub epoch: Epoch,
    pub admin: Admin,
    pub reply: Reply<AdminResult>,
}

/// The regions as they are after an [`Admin`] request: several after a split.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AdminResult {
    pub regions: Vec<Region>,
}

/// A region seen from one of its replicas, for operators.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionStatus {
    pub region: Region,
    pub peer: Peer,
    pub role: ReplicaRole,
    pub term: Term,
    pub leader: Option<PeerId>,
    pub first: LogIndex,
    pub last: LogIndex,
    pub commit: LogIndex,
    pub applied: LogIndex,
    /// For a leader: how far each peer is.
    pub progress: Vec<PeerProgress>,
}

/// What a replica is doing in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRole {
    Leader,
    Candidate,
    Follower,
    /// A follower without a vote.
    Learner,
}

impl ReplicaRole {
    /// The field's name for it.
    pub fn name(self) -> &'static str {
        match self {
            ReplicaRole::Leader => "leader",
            ReplicaRole::Candidate => "candidate",
            ReplicaRole::Follower => "follower",
            ReplicaRole::Learner => "learner",
        }
    }
}

/// How far a peer is, as its leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProgress {
    pub peer: PeerId,
    pub matched: LogIndex,
    pub next: LogIndex,
    /// How its leader serves it.
    pub state: ProgressState,
    pub recently_active: bool,
    /// How far the snapshot is that it gets.
    pub snapshot: Option<SnapshotProgress>,
}

/// What comes to a worker from outside.
#[derive(Debug)]
pub enum Input {
    Write(WriteRequest),
    Read(ReadRequest),
    Admin(AdminRequest),
    /// With what the message has of the store's quota until the worker has taken it.
    Raft(Box<ValidatedMessage>, Permit),
    /// A snapshot whose blocks are all here.
    Snapshot(Box<ValidatedMessage>, ReceivedSnapshot),
    /// A store did not respond.
    Unreachable(StoreId),
    Status {
        region: RegionId,
        reply: Reply<RegionStatus>,
    },
    /// Are the region's replicas equal?
    Check {
        region: RegionId,
        reply: Reply<RegionCheck>,
    },
}

impl Input {
    /// The region of what is for one alone.
    pub(crate) fn region(&self) -> Option<RegionId> {
        match self {
            Input::Write(request) => Some(request.region),
            Input::Read(request) => Some(request.region),
            Input::Admin(request) => Some(request.region),
            Input::Raft(message, _) | Input::Snapshot(message, _) => Some(message.region()),
            Input::Status { region, .. } | Input::Check { region, .. } => Some(*region),
            Input::Unreachable(_) => None,
        }
    }
}

/// What the store's own parts tell a worker.
#[derive(Debug)]
pub enum Event {
    /// Of one write of the log.
    Persisted(Vec<Durable>),
    /// Of one write of the key-value engine.
    Applied(Vec<ApplyResult>),
    /// Entries that the region's group wanted to have again.
    Fetched {
        region: RegionId,
        generation: u64,
        fetch: Fetch,
        entries: Result<Vec<Entry>, StoreError>,
        slot: Slot,
    },
    /// What the replica here holds, as of the entry that asked for it.
    Checksum {
        region: RegionId,
        generation: u64,
        sum: RegionChecksum,
    },
    SnapshotTaken {
        region: RegionId,
        generation: u64,
        to: PeerId,
        taken: Box<crate::snapshot::RegionSnapshotSource>,
    },
    Installed {
        region: RegionId,
        generation: u64,
        descriptor: Region,
        meta: SnapshotMeta,
        /// Regions that this one has taken over, and whose replicas here end.
        merged_sources: Vec<RegionId>,
    },
    /// Whether this store knows that the region's merge was refused.
    MergeChecked {
        region: RegionId,
        generation: u64,
        is_refused: bool,
    },
    /// A neighbour has taken this region over.
    MergeCommitted {
        region: RegionId,
    },
    Destroyed {
        region: RegionId,
        generation: u64,
    },
    /// The data of a range that is no region's here is gone.
    Cleared {
        range: KeyRange,
    },
    /// What became of a snapshot that was asked for: one for each.
    SnapshotSent {
        region: RegionId,
        to: PeerId,
        delivered: bool,
    },
    /// A split that another worker's region applied created this region.
    Create {
        descriptor: Region,
        campaign: bool,
    },
    /// The log writer or an apply worker has capacity again.
    Wake,
    /// Placement knows nothing yet, and is to hear of all regions that are led here.
    ReportAll,
    /// A store-liveness heartbeat on its way through all workers, from when it began.
    LivenessHeartbeat(Time),
    /// Support from or for that store was withdrawn, or it is back: see `quiesce/liveness.rs`.
    SupportChanged(StoreId),
    /// This region had no requests for long, and has some again.
    Used {
        region: RegionId,
    },
    /// Another worker moves a region here.
    Adopt(Adopted),
    /// This region has a part of the range of another, which is to come.
    RangeConflict {
        region: RegionId,
    },
    /// These peers may know whether the one here still is a member.
    AskPeers {
        region: RegionId,
        others: Vec<esker_model::Peer>,
    },
    /// What came to another worker for a region that this one has by now.
    PassedOn(Box<Input>),
    /// The store's data was found corrupt: its leaders are transferred, and it serves no more.
    Corruption,
    Stop,
}

impl Event {
    /// The region of an event that is about one alone.
    pub(crate) fn region(&self) -> Option<RegionId> {
        match self {
            Event::Fetched { region, .. }
            | Event::Checksum { region, .. }
            | Event::SnapshotTaken { region, .. }
            | Event::Installed { region, .. }
            | Event::Destroyed { region, .. }
            | Event::RangeConflict { region }
            | Event::AskPeers { region, .. }
            | Event::MergeChecked { region, .. }
            | Event::MergeCommitted { region }
            | Event::Used { region }
            | Event::SnapshotSent { region, .. } => Some(*region),
            Event::Create { descriptor, .. } => Some(descriptor.id),
            _ => None,
        }
    }
}

/// A peer between two workers.
pub struct Adopted(pub(crate) Box<RegionPeer>);

impl std::fmt::Debug for Adopted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the peer of region {}", self.0.id())
    }
}

#[derive(Debug)]
pub struct ApplyResult {
    pub region: RegionId,
    pub generation: u64,
    pub applied: Applied,
    pub effects: Vec<Effect>,
    /// Bytes that the entries wrote, for placement's picture of the load.
    pub written_bytes: u64,
    pub written_keys: u64,
    /// No write with a lower horizon is new to the region. It is 0 where no entry had a tag.
    pub min_horizon: LogIndex,
}

/// What an applied entry changes besides data.
#[derive(Clone, Debug)]
pub enum Effect {
    Split {
        index: LogIndex,
        parent: Region,
        /// The new regions whose data and descriptors are here.
        children: Vec<Region>,
        /// The new regions that have no place here any more: their peer has left, or a later one
        /// has come, before the split was applied. Their data is still here.
        left: Vec<Region>,
    },
    Changed {
        change: esker_raft::ConfChange,
        descriptor: Region,
    },
    /// The change did not fit the region any more: it took no effect.
    ChangeRefused {
        change: esker_raft::ConfChange,
    },
    MayTruncate {
        index: LogIndex,
        term: Term,
    },
    /// The region takes no requests until it is decided whether it is merged.
    MergePrepared {
        descriptor: Region,
        merge: Merge,
    },
    /// The region has taken over a neighbour.
    MergeCommitted {
        descriptor: Region,
        source: RegionId,
    },
    /// The region's epoch has changed, and nothing else: a merge was refused.
    MergeRefused {
        descriptor: Region,
    },
    /// A split that took no effect.
    SplitRefused {
        index: LogIndex,
    },
}

/// One worker's appends of one turn, of all its regions.
#[derive(Debug, Default)]
pub struct LogTask {
    pub batch: LogBatch,
    /// What the groups are told when the batch is durable.
    pub durable: Vec<Durable>,
    /// Promises that only a durable log may make: votes and acknowledgements.
    pub messages: Vec<Envelope>,
}

/// What a region's group wanted to be written up to this Ready.
#[derive(Clone, Copy, Debug)]
pub struct Durable {
    pub region: RegionId,
    pub generation: u64,
    pub number: ReadyNumber,
}

/// Who waits for an entry.
#[derive(Debug)]
pub enum Waiters {
    Write(Vec<Waiter>),
    Admin(Reply<AdminResult>),
}

/// Who waits for one of an entry's commands.
#[derive(Debug)]
pub struct Waiter {
    pub reply: Reply<WriteResult>,
    /// Which of the entry's tagged commands it is.
    pub tagged: Option<usize>,
    /// What the command has of the store's quota.
    pub taken: Permit,
}

impl Waiters {
    pub fn fail(self, error: &RequestError) {
        match self {
            // A caller that is gone needs no response.
            Waiters::Write(waiters) => {
                for waiter in waiters {
                    let _ = waiter.reply.send(Err(error.clone()));
                }
            }
            Waiters::Admin(reply) => {
                let _ = reply.send(Err(error.clone()));
            }
        }
    }
}

/// A proposal whose outcome somebody waits for.
#[derive(Debug)]
pub struct Proposal {
    pub index: LogIndex,
    pub term: Term,
    pub proposed_at: Time,
    pub waiters: Waiters,
}

esker_raft::impl_prefetch!(Proposal);

impl Proposal {
    pub fn fail(self, error: &RequestError) {
        self.waiters.fail(error);
    }
}

/// Work for an apply worker.
#[derive(Debug)]
pub enum ApplyTask {
    /// From now on tasks of this region will come, from a peer of this generation.
    Register {
        region: Region,
        generation: u64,
        applied: Applied,
    },
    /// No more tasks will come, because another apply worker has the region.
    Leave {
        region: RegionId,
        generation: u64,
    },
    Entries {
        region: RegionId,
        generation: u64,
        entries: Entries,
        proposals: Vec<Proposal>,
    },
    TakeSnapshot {
        region: RegionId,
        generation: u64,
        to: PeerId,
        transfer: Arc<TransferState>,
    },
    Install {
        region: RegionId,
        generation: u64,
        meta: SnapshotMeta,
        descriptor: Region,
        /// The tagged commands in the region's deduplication table.
        dedup: Box<SnapshotData>,
        files: ReceivedSnapshot,
    },
    /// Does this store know that the region's merge was refused?
    CheckMerge {
        region: RegionId,
        generation: u64,
    },
    /// A neighbour has taken over the region with its data.
    DestroyMerged {
        region: RegionId,
        generation: u64,
    },
    /// Removes the data of a range that a split of this region left to nobody here.
    Clear {
        region: RegionId,
        range: KeyRange,
    },
    /// The tombstone refuses messages of this membership and all before it.
    Destroy {
        region: RegionId,
        generation: u64,
        peer: PeerId,
        tombstone_conf_ver: u64,
    },
    /// The installer is done with a region that this apply worker gave it.
    Return(Box<Returned>),
}

impl ApplyTask {
    pub(crate) fn region(&self) -> RegionId {
        match self {
            ApplyTask::Register { region, .. } => region.id,
            ApplyTask::Leave { region, .. }
            | ApplyTask::Entries { region, .. }
            | ApplyTask::TakeSnapshot { region, .. }
            | ApplyTask::Install { region, .. }
            | ApplyTask::CheckMerge { region, .. }
            | ApplyTask::DestroyMerged { region, .. }
            | ApplyTask::Clear { region, .. }
            | ApplyTask::Destroy { region, .. } => *region,
            ApplyTask::Return(returned) => returned.region(),
        }
    }
}

/// A region that comes back from the installer to its apply worker.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it travels in a box")]
pub enum Returned {
    /// With the data of a snapshot.
    Installed {
        generation: u64,
        descriptor: Region,
        meta: SnapshotMeta,
        /// See [`Event::Installed`].
        merged_sources: Vec<RegionId>,
    },
    /// Its peer has left the store.
    Destroyed { region: RegionId, generation: u64 },
}

impl Returned {
    pub(crate) fn region(&self) -> RegionId {
        match self {
            Returned::Installed { descriptor, .. } => descriptor.id,
            Returned::Destroyed { region, .. } => *region,
        }
    }
}
