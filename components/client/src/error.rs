//! The client's errors, and the kinds that classify every error of Esker.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use esker_common::text::Printable;
use esker_common::text::display_key;
use esker_model::limits::MAX_KEY_BYTES;
use esker_model::{RegionId, StoreId, Timestamp};
use esker_rpc::address::AddressError;
use esker_rpc::proto::pdpb::ErrorType;
use tokio::time::Instant;

use crate::txn::FunctionFailure;

/// The class of an error, for a program that decides how to handle it.
///
/// Later releases add kinds, and may give an error a more specific kind than it has now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An address, a setting, an option or an argument is wrong. Correct it.
    InvalidInput,
    /// The store, region, replica or keyspace does not exist.
    NotFound,
    /// The key or object to be created exists already.
    AlreadyExists,
    /// The cluster refuses the request, for the reason in the message.
    Refused,
    /// No leader or quorum responded in time. Try again later.
    Unavailable,
    /// The transaction conflicted with another one. Run it again.
    Conflict,
    /// The write or the change may have happened, or may still happen.
    OutcomeUnknown,
    /// The client's runtime has shut down.
    Closed,
    /// Another process is using the port or the data directory.
    InUse,
    /// The directory or the address belongs to another cluster, node or playground.
    IdentityMismatch,
    /// The store or the placement member was removed from its cluster.
    Removed,
    /// A directory, or a part of it, is missing or is an older copy.
    DataLoss,
    /// Stored data is corrupt.
    Corruption,
    /// A later release wrote the data. Use that release.
    NewerFormat,
    /// The migration of a directory from an earlier format failed.
    Migration,
    /// The node's release cannot run at the cluster's version.
    IncompatibleVersion,
    /// The disk is full.
    NoSpace,
    /// The operating system refuses a file, a socket or a thread.
    Io,
    /// A bug in Esker, or a server that is not Esker's.
    Internal,
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InvalidInput => "invalid input",
            Self::NotFound => "not found",
            Self::AlreadyExists => "already exists",
            Self::Refused => "refused",
            Self::Unavailable => "unavailable",
            Self::Conflict => "transaction conflict",
            Self::OutcomeUnknown => "outcome unknown",
            Self::Closed => "closed",
            Self::InUse => "in use",
            Self::IdentityMismatch => "identity mismatch",
            Self::Removed => "removed from the cluster",
            Self::DataLoss => "data loss",
            Self::Corruption => "corruption",
            Self::NewerFormat => "newer format",
            Self::Migration => "migration failed",
            Self::IncompatibleVersion => "incompatible version",
            Self::NoSpace => "no space",
            Self::Io => "system error",
            Self::Internal => "internal error",
        })
    }
}

/// Why a request failed. Each message is one line that names what to check.
///
/// A write of keys that fails with any variant but [`OutcomeUnknown`](Self::OutcomeUnknown) has not
/// happened and never will, so it is safe to repeat. The client has already retried whatever it
/// could, until the call's deadline.
///
/// Only errors whose details matter to a program have a variant. Classify the others with
/// [`kind`](Self::kind):
///
/// | kind | what to do |
/// |---|---|
/// | `Conflict` | run the whole transaction again: see [`is_retryable`](Self::is_retryable) |
/// | `OutcomeUnknown` | find out what happened, then decide |
/// | `Unavailable` | try again later, and check the cluster if that does not help |
/// | `InvalidInput`, `NotFound`, `AlreadyExists`, `Refused` | correct the request, as the message says |
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// A write may have happened, in part or as a whole, or may still happen. Expect this when a
    /// store dies or hangs while it has the request.
    ///
    /// Reading the key does not settle the outcome, because the write may land after the read.
    /// [`TxnClient::resolve_outcome`](crate::TxnClient::resolve_outcome) settles a commit. To settle
    /// a raw write, write a value that is right in either case, or use compare-and-swap between
    /// values that are each written only once:
    /// [`KvClient::compare_and_swap`](crate::KvClient::compare_and_swap) has an example.
    #[error(
        "{call} of key {shown} may or may not have happened ({reason}): it can still happen after \
         a read, so repeat it only if it is safe to apply twice", shown = show(.key))]
    OutcomeUnknown {
        /// The operation, such as `put`.
        call: &'static str,
        /// The operation's first key.
        key: Bytes,
        /// Why the outcome is not known.
        reason: String,
    },

    /// Another transaction has written or locked the key since this one began. This one has read,
    /// written or locked the key, or has scanned a range that holds it.
    #[error(
        "key {shown} was written or locked by transaction {} after this one began: run the \
         transaction again",
        other.0, shown = show(.key))]
    Conflict {
        /// The contended key.
        key: Bytes,
        /// The start timestamp of the other transaction, or zero if it is not known.
        other: Timestamp,
    },

    /// Transactions wait for each other's locks in a cycle. This one was rolled back, so that the
    /// others can proceed.
    #[error(
        "deadlock: key {shown} is locked by transaction {}, which waits for this one: run the \
         transaction again",
        other.0, shown = show(.key))]
    Deadlock {
        /// The key that this transaction tried to lock.
        key: Bytes,
        /// The start timestamp of the transaction that holds the lock.
        other: Timestamp,
    },

    /// A live transaction held a lock for longer than the caller would wait.
    #[error("key {shown} is still locked by transaction {} after {waited:?}: try again", other.0, shown = show(.key))]
    LockWaitTimeout {
        /// The locked key.
        key: Bytes,
        /// The start timestamp of the transaction that holds the lock.
        other: Timestamp,
        /// How long the client waited.
        waited: Duration,
    },

    /// The transaction can no longer commit. Usually its locks expired, and another client removed
    /// them.
    #[error("the transaction was rolled back at key {shown} ({reason}): run it again", shown = show(.key))]
    RolledBack {
        /// The key at which the client noticed the rollback.
        key: Bytes,
        /// What happened.
        reason: String,
    },

    /// A key that a transaction inserts already has a value.
    #[error("key {shown} exists already: put it to replace its value", shown = show(.key))]
    AlreadyExists {
        /// The key.
        key: Bytes,
    },

    /// A key's value is not a decimal 64-bit integer, and a call needs one.
    #[error("the value of key {shown} is not a decimal 64-bit integer: put one, or delete the key", shown = show(.key))]
    NotAnInteger {
        /// The key.
        key: Bytes,
    },

    /// An addition would take a key's value out of the range of a 64-bit integer. The additions of
    /// other transactions that are committing count too.
    #[error("the value of key {shown} would overflow a 64-bit integer: add less", shown = show(.key))]
    Overflow {
        /// The key.
        key: Bytes,
    },

    /// A store refuses a transaction's request, and would refuse it again. For example, the
    /// timestamp is below the safe point, or the key holds a raw value.
    #[error("{call} of key {shown} was refused: {reason}", shown = show(.key))]
    TxnRefused {
        /// The request, such as `prewrite`.
        call: &'static str,
        /// The request's first key.
        key: Bytes,
        /// The store's reason.
        reason: String,
    },

    /// A function that a node runs has failed, and its call has ended.
    #[error("the function {name:?} failed on the rows from key {shown}: {failure}", shown = show(.key))]
    Function {
        /// The function's name.
        name: String,
        /// The key at which the failed run began.
        key: Bytes,
        /// What happened.
        failure: FunctionFailure,
    },

    /// A request is too large for a store. A write must fit in one log entry, which holds up to
    /// 8 MiB of keys and values, counting 32 more bytes for each pair.
    #[error("{call} is too large for region {region} ({size} bytes): send less at once")]
    TooLarge {
        /// The operation, such as `put`.
        call: &'static str,
        /// The region that holds the keys.
        region: RegionId,
        /// The size of the request, or of its log entry, in bytes.
        size: u64,
    },

    /// The deadline of an operation on keys has passed, and nothing was written. Expect this while
    /// a region has no quorum, or while the cluster is overloaded.
    #[error("{call} of key {shown} gave up after {waited:?}: {reason}", shown = show(.key))]
    Deadline {
        /// The operation, such as `put`.
        call: &'static str,
        /// The operation's first key.
        key: Bytes,
        /// How long the client tried.
        waited: Duration,
        /// Why the last attempt failed.
        reason: String,
    },

    /// No placement leader was found, or none responded in time. Expect this while a majority of
    /// the members is down or partitioned.
    #[error("no placement leader found at {endpoints} within {waited:?}: {reason}")]
    PlacementUnreachable {
        /// The addresses that were tried, separated by commas.
        endpoints: String,
        /// How long the client tried.
        waited: Duration,
        /// What the members returned.
        reason: String,
    },

    // Esker's own crates match on the hidden variants. Programs use `kind()`.
    /// The placement leader refuses the request, and would refuse it again.
    #[doc(hidden)]
    #[error("placement refused {call}: {message} ({kind:?})")]
    PlacementRefused { call: &'static str, kind: ErrorType, message: String },

    /// Placement knows no store with this id. It still knows the stores that have left the cluster.
    #[doc(hidden)]
    #[error("store {store} is not known to placement")]
    NoStore { store: StoreId },

    /// Placement knows no region with this id. It learns of a new region from that region's leader.
    #[doc(hidden)]
    #[error("there is no region {region}")]
    NoSuchRegion { region: RegionId },

    /// A split key is not strictly inside its region. `end` is empty for the last region.
    #[doc(hidden)]
    #[error(
        "key {} does not split region {region}, which goes from {} to {}",
        show(key),
        display_key(start),
        display_key(end)
    )]
    KeyOutside { region: RegionId, key: Bytes, start: Bytes, end: Bytes },

    /// A store did not respond to an admin request. A requested change may have been made.
    #[doc(hidden)]
    #[error("store {store} at {address} did not answer: {reason}")]
    StoreUnreachable { store: StoreId, address: String, reason: String },

    /// A replica refuses an admin request. The reason says whether trying again can help.
    #[doc(hidden)]
    #[error("region {region} refused: {reason}")]
    RegionRefused { region: RegionId, reason: String },

    /// Any other failure.
    #[doc(hidden)]
    #[error("{message}")]
    Other { kind: ErrorKind, message: String, key: Option<Bytes> },
}

impl ClientError {
    /// An error without a variant of its own. The message says what failed, and what to do.
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self::Other { kind, message: message.into(), key: None }
    }

    /// Like [`new`](Self::new), with a message that names the kind, as in "invalid input: …".
    #[doc(hidden)]
    pub fn labelled(kind: ErrorKind, reason: impl fmt::Display) -> Self {
        Self::new(kind, format!("{kind}: {reason}"))
    }

    /// A refusal that has changed nothing. `outcome` is, for example, "the rule was not set".
    pub(crate) fn refused(outcome: impl fmt::Display, reason: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Refused, format!("{outcome}: {reason}"))
    }

    /// The error of a request that the client can no longer send, because its runtime has shut down.
    pub(crate) fn closed() -> Self {
        Self::new(ErrorKind::Closed, "the client has been shut down")
    }

    /// The error for an empty list of placement addresses.
    pub(crate) fn no_endpoints() -> Self {
        let message = "no placement address was given; write HOST:PORT[,HOST:PORT...]";
        Self::new(ErrorKind::InvalidInput, message)
    }

    /// The error for a malformed response from placement.
    pub(crate) fn malformed(call: &str, problem: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Internal, format!("placement responded to {call} with {problem}"))
    }

    /// The error for an admin change, such as "the split", that may or may not have been made.
    pub(crate) fn change_unknown(change: &str, region: RegionId, reason: &str) -> Self {
        let message = format!(
            "{change} of region {region} may or may not have happened ({reason}): check the region \
             before trying again"
        );
        Self::new(ErrorKind::OutcomeUnknown, message)
    }

    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::OutcomeUnknown { .. } | Self::StoreUnreachable { .. } => {
                ErrorKind::OutcomeUnknown
            }
            Self::Conflict { .. }
            | Self::Deadlock { .. }
            | Self::LockWaitTimeout { .. }
            | Self::RolledBack { .. } => ErrorKind::Conflict,
            Self::AlreadyExists { .. } => ErrorKind::AlreadyExists,
            Self::TxnRefused { .. } | Self::RegionRefused { .. } => ErrorKind::Refused,
            Self::Function { failure: FunctionFailure::Unknown, .. } => ErrorKind::NotFound,
            Self::Function { .. } => ErrorKind::Refused,
            Self::TooLarge { .. }
            | Self::KeyOutside { .. }
            | Self::NotAnInteger { .. }
            | Self::Overflow { .. } => ErrorKind::InvalidInput,
            Self::Deadline { .. } | Self::PlacementUnreachable { .. } => ErrorKind::Unavailable,
            Self::NoStore { .. } | Self::NoSuchRegion { .. } => ErrorKind::NotFound,
            Self::PlacementRefused { kind, .. } => match kind {
                ErrorType::InvalidValue => ErrorKind::InvalidInput,
                ErrorType::RegionNotFound
                | ErrorType::EntryNotFound
                | ErrorType::GlobalConfigNotFound => ErrorKind::NotFound,
                ErrorType::AlreadyBootstrapped => ErrorKind::AlreadyExists,
                ErrorType::NotBootstrapped => ErrorKind::Unavailable,
                ErrorType::StoreTombstone => ErrorKind::Removed,
                ErrorType::IncompatibleVersion => ErrorKind::IncompatibleVersion,
                _ => ErrorKind::Refused,
            },
            Self::Other { kind, .. } => *kind,
        }
    }

    /// The whole key that the error concerns, if there is one. For a conflict or a failed insert it
    /// is the key at fault, and otherwise the first key of the request.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Deadline { key, .. }
            | Self::OutcomeUnknown { key, .. }
            | Self::Conflict { key, .. }
            | Self::Deadlock { key, .. }
            | Self::LockWaitTimeout { key, .. }
            | Self::RolledBack { key, .. }
            | Self::AlreadyExists { key }
            | Self::NotAnInteger { key }
            | Self::Overflow { key }
            | Self::TxnRefused { key, .. }
            | Self::Function { key, .. }
            | Self::KeyOutside { key, .. } => Some(key),
            Self::Other { key, .. } => key.as_ref(),
            _ => None,
        }
    }

    /// Whether a transaction failed because of other transactions. It has not committed and never
    /// will. A new transaction that repeats all its work, including the reads, may succeed.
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

// `ClientError` implements `From` for no other type, so that the compiler can infer the error type of a
// closure in `TxnClient::run`.
impl ClientError {
    /// The error for a malformed address.
    #[doc(hidden)]
    pub fn bad_address(error: AddressError) -> Self {
        Self::new(ErrorKind::InvalidInput, error.to_string())
    }
}

/// A key as text. Keys with a long common prefix differ only at their ends, so a key is shortened
/// only if it is too long to be stored.
pub(crate) fn show(key: &[u8]) -> String {
    if (1..=MAX_KEY_BYTES).contains(&key.len()) {
        Printable(key).to_string()
    } else {
        display_key(key)
    }
}

/// The time since `started`, in whole milliseconds.
pub(crate) fn waited_since(started: Instant) -> Duration {
    Duration::from_millis(u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX))
}
