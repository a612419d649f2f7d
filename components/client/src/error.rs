//! The errors of a client of a cluster.

mod kind;

use std::time::Duration;

use bytes::Bytes;
use esker_common::text::Printable;
use esker_common::text::display_key;
use esker_model::limits::MAX_KEY_BYTES;
use esker_model::{RegionId, StoreId, Timestamp};
use esker_rpc::channel::AddressError;
use esker_rpc::proto::pdpb::ErrorType;
use tokio::time::Instant;

pub use kind::{Cause, ErrorKind};

/// Why a request did not succeed. Each message is one line that names what to check.
///
/// A write of keys that ends with any variant but [`OutcomeUnknown`](ClientError::OutcomeUnknown)
/// has not happened and never will. So a caller may repeat it whenever it likes. The clients have
/// repeated by themselves what can be repeated, until the deadline of the call.
///
/// [`kind`](Self::kind) classifies an error, and also tells apart causes that have no variant.
///
/// | what to do | variants |
/// |---|---|
/// | correct the addresses | [`Address`](Self::Address), [`NoEndpoints`](Self::NoEndpoints), [`NoPlacement`](Self::NoPlacement), [`ClusterMismatch`](Self::ClusterMismatch) |
/// | correct the request | [`Refused`](Self::Refused), [`TooLarge`](Self::TooLarge), [`AlreadyExists`](Self::AlreadyExists), [`TxnRefused`](Self::TxnRefused), [`NoStore`](Self::NoStore), [`NoSuchRegion`](Self::NoSuchRegion), [`NoReplica`](Self::NoReplica), [`KeyOutside`](Self::KeyOutside), [`TopRegion`](Self::TopRegion), [`StoreLives`](Self::StoreLives), and, as the reason in it says, [`RegionRefused`](Self::RegionRefused), [`NotMerged`](Self::NotMerged), [`NotChanged`](Self::NotChanged), [`Misplaced`](Self::Misplaced), [`Declined`](Self::Declined), [`MemberNotChanged`](Self::MemberNotChanged), [`NotRecovered`](Self::NotRecovered) and [`PlacementRefused`](Self::PlacementRefused) |
/// | try again later, and check the cluster if that does not help | [`PlacementUnreachable`](Self::PlacementUnreachable), [`ReplicaDown`](Self::ReplicaDown), [`Deadline`](Self::Deadline), [`NoRegion`](Self::NoRegion), [`NoLeader`](Self::NoLeader) |
/// | run the whole transaction again: see [`is_retryable`](Self::is_retryable) | [`Conflict`](Self::Conflict), [`Deadlock`](Self::Deadlock), [`LockWaitTimeout`](Self::LockWaitTimeout), [`RolledBack`](Self::RolledBack) |
/// | find out what happened, then decide | [`OutcomeUnknown`](Self::OutcomeUnknown), and after a change by an operator [`NoAnswer`](Self::NoAnswer), [`ChangeUnknown`](Self::ChangeUnknown), [`NotTransferred`](Self::NotTransferred), [`MemberUnknown`](Self::MemberUnknown) |
/// | report a bug, or look for a server that is not Esker's | [`PlacementAnswer`](Self::PlacementAnswer) |
///
/// An error that concerns a key has all of it, as bytes: see [`key`](Self::key).
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// Something that was given as an address is not one. Nothing was asked.
    #[error(transparent)]
    Address(#[from] AddressError),

    /// The list of placement addresses is empty. Nothing was asked.
    #[error("no placement address was given; write HOST:PORT[,HOST:PORT...]")]
    NoEndpoints,

    /// No leading member was found, or no leader that was found responded to the call in time. To
    /// be expected while a majority of the members is down or partitioned.
    #[error("no placement leader found at {endpoints} within {waited:?}: {reason}")]
    PlacementUnreachable {
        /// The addresses that were asked, with commas between them.
        endpoints: String,
        /// For how long the client tried.
        waited: Duration,
        /// What the members returned.
        reason: String,
    },

    /// There is a response from every address, and none from a placement member. Only
    /// [`PlacementClient::connect`](crate::PlacementClient::connect) and its variants return this.
    #[error(
        "no placement driver at {endpoints}: the server there is a node that runs no placement \
         member, or another program; give the addresses of the placement members"
    )]
    NoPlacement {
        /// The addresses that were asked, with commas between them.
        endpoints: String,
    },

    /// The placement leader refuses the request, and would refuse it again. The methods of
    /// [`PlacementClient`](crate::PlacementClient) name the kinds that their callers should expect.
    #[error("placement refused {call}: {message} ({kind:?})")]
    PlacementRefused {
        /// The method of the protocol that was called.
        call: &'static str,
        /// The reason, for programs.
        kind: ErrorType,
        /// The reason, as text.
        message: String,
    },

    /// The placement leader's response is malformed.
    #[error("placement responded to {call} with {problem}")]
    PlacementAnswer {
        /// The method of the protocol that was called.
        call: &'static str,
        /// What is wrong with the response.
        problem: String,
    },

    /// The addresses belong to members of different clusters: one member named a leader which
    /// responds that it belongs to another cluster. A client that is connected never turns to
    /// another cluster, and reports [`PlacementUnreachable`](Self::PlacementUnreachable) instead.
    #[error(
        "{address} belongs to cluster {actual}, not to {expected}: check the placement addresses"
    )]
    ClusterMismatch {
        /// The member's address.
        address: String,
        /// The id of the cluster of the member that was asked first.
        expected: u64,
        /// The id of the member's cluster.
        actual: u64,
    },

    /// The cluster has no regions yet, because no store has started in it. Esker's own placement
    /// driver responds with [`PlacementRefused`](Self::PlacementRefused) and
    /// [`ErrorType::NotBootstrapped`] instead.
    #[error("no region holds key {shown}: the cluster is not bootstrapped yet", shown = show(.key))]
    NoRegion {
        /// The key that was looked up.
        key: Bytes,
    },

    /// Placement knows no store with this id. A store that has left the cluster is still known.
    #[error("store {store} is not known to placement")]
    NoStore {
        /// The id that was looked up.
        store: StoreId,
    },

    /// The deadline of an operation on keys has passed, and nothing was written. To be expected
    /// while a region has no majority, or while the cluster is overloaded.
    #[error("{call} of key {shown} gave up after {waited:?}: {reason}", shown = show(.key))]
    Deadline {
        /// The operation, such as `put`.
        call: &'static str,
        /// Its first key.
        key: Bytes,
        /// For how long the client tried.
        waited: Duration,
        /// Why the last attempt failed.
        reason: String,
    },

    /// A write may have happened, in part or as a whole, or may happen yet. To be expected when a
    /// store dies, or stops responding, while it has the request.
    ///
    /// A read of the key does not settle it, because the write may come after the read.
    /// [`TxnClient::resolve_outcome`](crate::TxnClient::resolve_outcome) settles the commit of a
    /// transaction. What settles a raw write is a write that is right in either case, or a
    /// compare-and-swap between values that are written only once:
    /// [`KvClient::compare_and_swap`](crate::KvClient::compare_and_swap) has an example.
    #[error(
        "{call} of key {shown} may or may not have happened ({reason}): it can still happen after \
         a read, so repeat it only if it is safe to apply twice", shown = show(.key))]
    OutcomeUnknown {
        /// The operation, such as `put`.
        call: &'static str,
        /// Its first key.
        key: Bytes,
        /// Why the outcome is not known.
        reason: String,
    },

    /// A store refuses the request, and would refuse it again: for an empty key, a key of more than
    /// 8 KiB, or a response that exceeds the store's memory quota for responses.
    #[error("store {store} refused {call} of key {shown} in region {region}: {message}", shown = show(.key))]
    Refused {
        /// The operation, such as `put`.
        call: &'static str,
        /// Its first key.
        key: Bytes,
        /// The id of the region that the key is in.
        region: RegionId,
        /// The id of the store that was asked.
        store: StoreId,
        /// The store's reason.
        message: String,
    },

    /// A request is larger than a store takes. A write has to fit in one entry of a log, which
    /// holds up to 8 MiB of keys and values, with 32 bytes for each pair. Send smaller values.
    #[error("{call} is too large for region {region} ({size} bytes): send less at once")]
    TooLarge {
        /// The operation, such as `put`.
        call: &'static str,
        /// The id of the region that the keys are in.
        region: RegionId,
        /// The size of the request, or of its entry, in bytes.
        size: u64,
    },

    /// Another transaction has written or locked the key since this one began.
    #[error(
        "key {shown} was written or locked by transaction {} after this one began: run the \
         transaction again",
        other.0, shown = show(.key))]
    Conflict {
        /// The key that both want.
        key: Bytes,
        /// The start timestamp of the other transaction.
        other: Timestamp,
    },

    /// Transactions wait for each other's locks in a circle. This one was rolled back, so that the
    /// others go on.
    #[error(
        "deadlock: key {shown} is locked by transaction {}, which waits for this one: run the \
         transaction again",
        other.0, shown = show(.key))]
    Deadlock {
        /// The key that this transaction asked for.
        key: Bytes,
        /// The start timestamp of the transaction that holds its lock.
        other: Timestamp,
    },

    /// A transaction that is still alive held a lock for longer than the caller would wait.
    #[error("key {shown} is still locked by transaction {} after {waited:?}: try again", other.0, shown = show(.key))]
    LockWaitTimeout {
        /// The key that is locked.
        key: Bytes,
        /// The start timestamp of the transaction that holds the lock.
        other: Timestamp,
        /// For how long the client waited.
        waited: Duration,
    },

    /// The transaction cannot commit any more. Most often its locks had expired, and another client
    /// has removed them.
    #[error("the transaction was rolled back at key {shown} ({reason}): run it again", shown = show(.key))]
    RolledBack {
        /// The key at which that was found.
        key: Bytes,
        /// What happened.
        reason: String,
    },

    /// A key that a transaction inserts has a value.
    #[error("key {shown} exists already: put it to replace its value", shown = show(.key))]
    AlreadyExists {
        /// The key.
        key: Bytes,
    },

    /// A store refuses a request of a transaction, and would refuse it again: for a timestamp below
    /// the safe point, say, or for a key that holds a raw value.
    #[error("{call} of key {shown} was refused: {reason}", shown = show(.key))]
    TxnRefused {
        /// The request, such as `prewrite`.
        call: &'static str,
        /// Its first key.
        key: Bytes,
        /// The store's reason.
        reason: String,
    },

    /// The client's task has ended, because the runtime in which the client was made has ended.
    #[error("the client has been shut down")]
    Closed,

    /// Placement knows no region with this id. A region that a split has just made is known when
    /// its leader has reported it.
    #[error("there is no region {region}")]
    NoSuchRegion {
        /// The id that was looked up.
        region: RegionId,
    },

    /// Placement never named a leader of a region that took a change, in all attempts.
    #[error(
        "region {region} has no leader that the placement driver knows of: wait for an election, \
         or start more stores"
    )]
    NoLeader {
        /// The id of the region.
        region: RegionId,
    },

    /// A region cannot be led by a store that has no replica of it, and none can move from there.
    #[error("store {store} has no replica of region {region}: choose one of {}", list(.replicas))]
    NoReplica {
        /// The id of the region.
        region: RegionId,
        /// The id of the store that was named.
        store: StoreId,
        /// The ids of the stores that have replicas, in ascending order.
        replicas: Vec<StoreId>,
    },

    /// A leader agreed to transfer its leadership, or could not be asked, and the other replica did
    /// not lead in time. It may still become the leader.
    #[error("leadership of region {region} did not come to store {store} within {waited:?}")]
    NotTransferred {
        /// The id of the region.
        region: RegionId,
        /// The id of the store that was to lead it.
        store: StoreId,
        /// For how long the client waited.
        waited: Duration,
    },

    /// A replica that its region's leader does not hear of cannot become the leader. Nothing was
    /// asked.
    #[error(
        "the leader of region {region} has not heard of the replica on store {store} for {silent:?}: \
         it cannot lead"
    )]
    ReplicaDown {
        /// The id of the region.
        region: RegionId,
        /// The id of the store that was to lead it.
        store: StoreId,
        /// For how long the leader has not heard of the replica.
        silent: Duration,
    },

    /// A store that was declared permanently lost was heard of a moment ago. Nothing was changed.
    #[error(
        "store {store} is not lost: it was heard of {silent:?} ago; stop it if it runs, and try again \
         when it has been silent for 10 s"
    )]
    StoreLives {
        /// The id of the store.
        store: StoreId,
        /// For how long placement has not heard of it.
        silent: Duration,
    },

    /// The region above all keys is not split.
    #[error("region {region} lies above all keys and stays empty: it cannot be split")]
    TopRegion {
        /// The id of the region.
        region: RegionId,
    },

    /// A region is not split by a key at or before its start, or at or behind its end.
    #[error(
        "key {} does not split region {region}, which goes from {} to {}",
        show(key),
        display_key(start),
        display_key(end)
    )]
    KeyOutside {
        /// The id of the region.
        region: RegionId,
        /// The first of the given keys that does not split the region.
        key: Bytes,
        /// The region's first key.
        start: Bytes,
        /// The first key behind the region; empty if there is none.
        end: Bytes,
    },

    /// A store could not be reached, or did not respond in time. If it was to change something, the
    /// change may have been made.
    #[error("store {store} at {address} did not answer: {reason}")]
    NoAnswer {
        /// The id of the store.
        store: StoreId,
        /// Where the store listens, as placement knows it.
        address: String,
        /// What happened instead of a response.
        reason: String,
    },

    /// A region's replica refuses the request of an operator. The reason says whether the request
    /// is impossible, or came at a bad moment. A leader that is busy was asked several times.
    #[error("region {region} refused: {reason}")]
    RegionRefused {
        /// The id of the region.
        region: RegionId,
        /// The reason that the store gave.
        reason: String,
    },

    /// A change of a region may have been made, or may be made yet.
    #[error(
        "{change} of region {region} may or may not have happened ({reason}): check the region \
         before trying again"
    )]
    ChangeUnknown {
        /// The change: "the split", "the merge", "the change of the replicas" or "the transfer of
        /// leadership".
        change: &'static str,
        /// The region, as it was called before the change.
        region: RegionId,
        /// Why the outcome is not known.
        reason: String,
    },

    /// A region was not merged into another: that is not possible, or something came in between, as the
    /// reason says. The regions are as they were, but the replicas of the first may have moved.
    #[error("region {region} was not merged into region {into}: {reason}")]
    NotMerged {
        /// The id of the region that was to go.
        region: RegionId,
        /// The id of the region that was to take it over.
        into: RegionId,
        /// Placement's reason.
        reason: String,
    },

    /// The replicas of a region were not changed as they were to be: that is not possible, or something
    /// came in between, as the reason says. What was done until then stays, unless placement has no use
    /// for it.
    #[error("the replicas of region {region} were not changed: {reason}")]
    NotChanged {
        /// The id of the region.
        region: RegionId,
        /// Placement's reason.
        reason: String,
    },

    /// The replicas of a region were not changed, because placement would move one of them again: rules or the labels
    /// of the stores want it elsewhere. Nothing has changed.
    #[error("the replicas of region {region} were not changed: {reason}")]
    Misplaced {
        /// The id of the region.
        region: RegionId,
        /// Placement's reason, which names a better store or the rule.
        reason: String,
    },

    /// Placement does not do what an operator asks, for a reason that names what to do. Nothing has changed.
    #[error("{what}: {reason}")]
    Declined {
        /// What does not happen, such as "the rule `eu` was not set".
        what: String,
        /// Placement's reason.
        reason: String,
    },

    /// A placement member was not added, removed, replaced or made the leader. If the leader's reason is that
    /// something is not finished, the call may be repeated, and goes on from there.
    #[error("the member was not {change}: {reason}")]
    MemberNotChanged {
        /// What was to become of it: "added", "removed", "replaced" or "made the leader".
        change: &'static str,
        /// The leader's reason, or why it could not be asked.
        reason: String,
    },

    /// The placement driver does not go on with the member that was asked. The call may be
    /// repeated.
    #[error("the placement driver was not recovered: {reason}")]
    NotRecovered {
        /// The member's reason, or why it could not be asked.
        reason: String,
    },

    /// It is not known whether a placement member was added, removed or replaced: a leader was
    /// asked, and no response arrived.
    #[error(
        "{name} may or may not have been {change} ({reason}): check the members before trying \
         again"
    )]
    MemberUnknown {
        /// The member's name.
        name: String,
        /// What was to become of it: "added", "removed" or "replaced".
        change: &'static str,
        /// What was said last.
        reason: String,
    },
}

impl ClientError {
    /// The key that the error concerns, if there is one. For a conflict or a failed insert it is the
    /// key at fault, and otherwise the first key of the request.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::NoRegion { key }
            | Self::Deadline { key, .. }
            | Self::OutcomeUnknown { key, .. }
            | Self::Refused { key, .. }
            | Self::Conflict { key, .. }
            | Self::Deadlock { key, .. }
            | Self::LockWaitTimeout { key, .. }
            | Self::RolledBack { key, .. }
            | Self::AlreadyExists { key }
            | Self::TxnRefused { key, .. }
            | Self::KeyOutside { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Whether a transaction failed because of other transactions. It has not committed and never
    /// will. A new transaction that does everything again, the reads too, may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Conflict { .. }
                | Self::Deadlock { .. }
                | Self::LockWaitTimeout { .. }
                | Self::RolledBack { .. }
        )
    }
}

/// A key as text. It is shortened only if it is too long to be stored, because keys that share a long
/// prefix differ at their ends.
fn show(key: &[u8]) -> String {
    if (1..=MAX_KEY_BYTES).contains(&key.len()) {
        Printable(key).to_string()
    } else {
        display_key(key)
    }
}

/// Ids as a human-readable list.
fn list(ids: &[StoreId]) -> String {
    let names: Vec<_> = ids.iter().map(StoreId::to_string).collect();
    names.join(", ")
}

/// The time since `started`, in whole milliseconds.
pub(crate) fn waited_since(started: Instant) -> Duration {
    Duration::from_millis(u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX))
}
