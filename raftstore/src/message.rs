//! The messages between the components of a store.
//!
//! [`Input`]s come from outside (clients, the network, placement) through a bounded inbox that
//! refuses them when it is full. [`Event`]s come from the store's own log writer and apply workers,
//! at most one for each task that a worker submitted. Messages from one component to another are
//! sent in batches, so that a thread is woken once for all regions of a turn. The number of tasks
//! is not bounded, but their bytes are: see `backlog.rs`.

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

/// What a client knew about the region when it made a request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RequestContext {
    pub epoch: Epoch,
    /// The peer that the client addressed, if it named one.
    pub peer: Option<PeerId>,
    /// The term in which a write must be proposed and committed. `None` allows any term.
    pub term: Option<Term>,
    /// Whether a follower may serve the read, after asking the leader for the index to wait for.
    pub replica_read: bool,
    /// The tag by which the region deduplicates a write that may be retried.
    pub tag: Option<WriteTag>,
    /// Whether the write is accepted on a full disk although it adds data, because it finishes
    /// earlier work or eventually frees space.
    pub uses_reserve: bool,
}

/// Identifies a write to its region, so that it takes effect once however often it is sent. All
/// attempts of one write have the same client, sequence and horizon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteTag {
    pub client: u64,
    pub sequence: u64,
    /// An index that this region had applied before the first attempt was sent, or 0.
    pub horizon: LogIndex,
    /// The time at the receiving store, in seconds since 1970.
    pub now_s: u64,
}

/// The result of a write.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WriteResult {
    /// Set if the write was a compare-and-swap.
    pub swap: Option<SwapResult>,
    /// The index of the write's entry. It is applied, so it can serve as the horizon of later
    /// writes.
    pub index: LogIndex,
}

/// The result of a compare-and-swap.
#[derive(Clone, Debug, PartialEq)]
pub struct SwapResult {
    pub swapped: bool,
    /// The live value that it found.
    pub previous: Option<RawValue>,
}

/// A value that lives until a request is served: see
/// [`Request::with_guard`](crate::Request::with_guard).
pub(crate) type Guard = Arc<dyn Any + Send + Sync>;

/// The sender of a request's response.
#[derive(Debug)]
pub struct Reply<T> {
    to: Recipient<T>,
    guard: Option<Guard>,
}

#[derive(Debug)]
pub(crate) enum Recipient<T> {
    /// A caller that sends its request once.
    Once(oneshot::Sender<Result<T, RequestError>>),
    /// A caller that retries after a transient refusal.
    Retrying(oneshot::Sender<Response<T>>),
}

/// A response to a retrying caller. After a transient refusal it also returns the write and its
/// guard, for the retry.
#[derive(Debug)]
pub(crate) struct Response<T> {
    pub result: Result<T, RequestError>,
    pub retained: Option<Box<UnsentWrite>>,
    pub guard: Option<Guard>,
}

/// The receiver of a response. It can be awaited or polled.
pub type ResponseReceiver<T> = oneshot::Receiver<Result<T, RequestError>>;

impl<T> Reply<T> {
    pub(crate) fn new(to: Recipient<T>, guard: Option<Guard>) -> Reply<T> {
        Reply { to, guard }
    }

    /// Sends the response. A write that will be retried must be refused through
    /// `RetryPools::refuse` instead.
    ///
    /// # Errors
    /// The response, if the caller has gone.
    pub fn send(self, response: Result<T, RequestError>) -> Result<(), Result<T, RequestError>> {
        self.send_with(response, None)
    }

    pub(crate) fn is_retried(&self) -> bool {
        matches!(self.to, Recipient::Retrying(_))
    }

    /// Responds with an error, and gives the caller its write back.
    pub(crate) fn refuse(self, error: RequestError, retained: Option<UnsentWrite>) {
        // A caller that has gone needs no response.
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
    /// A reply for a caller that does not retry.
    fn from(to: oneshot::Sender<Result<T, RequestError>>) -> Reply<T> {
        Reply::new(Recipient::Once(to), None)
    }
}

/// An atomic write to one region.
#[derive(Debug)]
pub struct WriteRequest {
    pub region: RegionId,
    pub context: RequestContext,
    pub mutations: Vec<Mutation>,
    /// Size of the mutations' keys and values.
    pub bytes: usize,
    /// The write's part of the store's memory quota, held until it is served.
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

/// A request from a user or from placement to change a region.
#[derive(Clone, Debug, PartialEq)]
pub enum Admin {
    /// Splits the region at `keys`. `regions` has one new region for each key: its id, and its
    /// peers' ids in the order of this region's peers.
    Split {
        keys: Vec<Bytes>,
        regions: Vec<NewRegion>,
    },
    ChangePeers(Vec<PeerChange>),
    /// Transfers leadership to the given peer, or else to the best candidate.
    TransferLeader(Option<PeerId>),
    /// Merges the region into this neighbour, whose replicas are on the same stores, and whose
    /// leader is on this store.
    Merge {
        into: RegionId,
    },
    /// Asks this region to commit or refuse a merge. It comes from the source's leader.
    EndMerge(MergeStep),
}

#[derive(Debug)]
pub struct AdminRequest {
    pub region: RegionId,
    pub epoch: Epoch,
    pub admin: Admin,
    pub reply: Reply<AdminResult>,
}

/// The resulting regions of an [`Admin`] request. A split yields several.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AdminResult {
    pub regions: Vec<Region>,
}

/// The state of a region as one of its replicas sees it, for users.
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
    /// The progress of each peer. Empty unless this replica leads.
    pub progress: Vec<PeerProgress>,
}

/// A replica's current role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRole {
    Leader,
    Candidate,
    Follower,
    /// A follower without a vote.
    Learner,
}

impl ReplicaRole {
    /// The role's standard Raft name.
    pub fn name(self) -> &'static str {
        match self {
            ReplicaRole::Leader => "leader",
            ReplicaRole::Candidate => "candidate",
            ReplicaRole::Follower => "follower",
            ReplicaRole::Learner => "learner",
        }
    }
}

/// A peer's replication progress, as its leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProgress {
    pub peer: PeerId,
    pub matched: LogIndex,
    pub next: LogIndex,
    /// How the leader is replicating to it.
    pub state: ProgressState,
    pub recently_active: bool,
    /// The progress of the snapshot that it is receiving, if any.
    pub snapshot: Option<SnapshotProgress>,
}

/// An input to a worker from outside the store.
#[derive(Debug)]
pub enum Input {
    Write(WriteRequest),
    Read(ReadRequest),
    Admin(AdminRequest),
    /// A Raft message, with its part of the store's memory quota until the worker has handled it.
    Raft(Box<ValidatedMessage>, Permit),
    /// A snapshot that has been received completely.
    Snapshot(Box<ValidatedMessage>, ReceivedSnapshot),
    /// A store did not respond.
    Unreachable(StoreId),
    Status {
        region: RegionId,
        reply: Reply<RegionStatus>,
    },
    /// Checks whether the region's replicas are identical.
    Check {
        region: RegionId,
        reply: Reply<RegionCheck>,
    },
}

impl Input {
    /// The input's region, if it concerns exactly one.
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

/// A notification to a worker from one of the store's own components.
#[derive(Debug)]
pub enum Event {
    /// One write of the log is durable.
    Persisted(Vec<Durable>),
    /// One write of the key-value engine is complete.
    Applied(Vec<ApplyResult>),
    /// Entries that the region's group requested have been read back.
    Fetched {
        region: RegionId,
        generation: u64,
        fetch: Fetch,
        entries: Result<Vec<Entry>, StoreError>,
        slot: Slot,
    },
    /// The local replica's checksum, as of the entry that requested it.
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
        /// The regions that this one has taken over, whose local replicas must be destroyed.
        merged_sources: Vec<RegionId>,
    },
    /// Whether this store can prove that the region's merge was refused.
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
    /// The data of an unowned range has been deleted.
    Cleared {
        range: KeyRange,
    },
    /// The outcome of sending a snapshot. There is exactly one for each snapshot that was
    /// requested.
    SnapshotSent {
        region: RegionId,
        to: PeerId,
        delivered: bool,
    },
    /// A split in another worker's region has created this region.
    Create {
        descriptor: Region,
        campaign: bool,
    },
    /// The log writer or an apply worker has capacity again.
    Wake,
    /// Placement has a new leader, which needs a heartbeat from every region that is led here.
    ReportAll,
    /// A store-liveness heartbeat that passes through all workers, with the time at which it began.
    LivenessHeartbeat(Time),
    /// Support from or for that store was withdrawn or restored: see `quiesce/liveness.rs`.
    SupportChanged(StoreId),
    /// This region has requests again after a long idle period.
    Used {
        region: RegionId,
    },
    /// Another worker moves a region here.
    Adopt(Adopted),
    /// This region overlaps the range of another region that is waiting to be created here.
    RangeConflict {
        region: RegionId,
    },
    /// Asks these peers whether the local peer is still a member.
    AskPeers {
        region: RegionId,
        others: Vec<esker_model::Peer>,
    },
    /// An input that reached the region's previous worker, and was forwarded.
    PassedOn(Box<Input>),
    /// The store's data was found to be corrupt. The store transfers its leaders and stops serving.
    Corruption,
    Stop,
}

impl Event {
    /// The event's region, if it concerns exactly one.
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

/// A peer in transit between two workers.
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
    /// The bytes that the entries wrote, for the load reports to placement.
    pub written_bytes: u64,
    pub written_keys: u64,
    /// The lowest horizon that the region accepts for a new write. Zero if no entry had a tag.
    pub min_horizon: LogIndex,
}

/// An applied entry's effect on anything other than data.
#[derive(Clone, Debug)]
pub enum Effect {
    Split {
        index: LogIndex,
        parent: Region,
        /// The new regions whose data and descriptors are here.
        children: Vec<Region>,
        /// The new regions that get no replica here, because their peer left, or a later one was
        /// created, before the split was applied. Their data has yet to be deleted.
        left: Vec<Region>,
    },
    Changed {
        change: esker_raft::ConfChange,
        descriptor: Region,
    },
    /// The change no longer fitted the region, and had no effect.
    ChangeRefused {
        change: esker_raft::ConfChange,
    },
    MayTruncate {
        index: LogIndex,
        term: Term,
    },
    /// The region serves no requests until its merge is decided.
    MergePrepared {
        descriptor: Region,
        merge: Merge,
    },
    /// The region has taken over a neighbour.
    MergeCommitted {
        descriptor: Region,
        source: RegionId,
    },
    /// A merge was refused, which changed the region's epoch and nothing else.
    MergeRefused {
        descriptor: Region,
    },
    /// A split had no effect.
    SplitRefused {
        index: LogIndex,
    },
}

/// The appends of all of one worker's regions in one turn.
#[derive(Debug, Default)]
pub struct LogTask {
    pub batch: LogBatch,
    /// The notifications for the groups once the batch is durable.
    pub durable: Vec<Durable>,
    /// The messages that may be sent only once the batch is durable: votes and acknowledgements.
    pub messages: Vec<Envelope>,
}

/// Tells a region's group that its writes up to this Ready are durable.
#[derive(Clone, Copy, Debug)]
pub struct Durable {
    pub region: RegionId,
    pub generation: u64,
    pub number: ReadyNumber,
}

/// The callers that wait for an entry.
#[derive(Debug)]
pub enum Waiters {
    Write(Vec<Waiter>),
    Admin(Reply<AdminResult>),
}

/// The caller that waits for one of an entry's commands.
#[derive(Debug)]
pub struct Waiter {
    pub reply: Reply<WriteResult>,
    /// The command's index among the entry's tagged commands, if it has a tag.
    pub tagged: Option<usize>,
    /// The command's part of the store's memory quota.
    pub taken: Permit,
}

impl Waiters {
    pub fn fail(self, error: &RequestError) {
        match self {
            // A caller that has gone needs no response.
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

/// A proposal whose outcome a caller waits for.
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
    /// Registers a region, whose tasks will come from the peer of this generation.
    Register {
        region: Region,
        generation: u64,
        applied: Applied,
    },
    /// Unregisters a region that has moved to another apply worker.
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
    /// Checks whether this store can prove that the region's merge was refused.
    CheckMerge {
        region: RegionId,
        generation: u64,
    },
    /// Destroys a region whose data a neighbour has taken over.
    DestroyMerged {
        region: RegionId,
        generation: u64,
    },
    /// Deletes the data of a range that a split of this region left unowned on this store.
    Clear {
        region: RegionId,
        range: KeyRange,
    },
    /// Destroys a peer. Its tombstone refuses messages up to and including `tombstone_conf_ver`.
    Destroy {
        region: RegionId,
        generation: u64,
        peer: PeerId,
        tombstone_conf_ver: u64,
    },
    /// The installer returns a region that this apply worker handed to it.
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

/// A region that the installer returns to its apply worker.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it travels in a box")]
pub enum Returned {
    /// A snapshot has been installed.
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
