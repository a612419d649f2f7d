//! The errors of calls. etcd's clients recognise errors by their messages, so those match etcd's.

use esker_client::ClientError;
use tonic::{Code, Status};

use crate::layout::MAX_KEY_BYTES;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: value is provided")]
    ValueProvided,
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    #[error("etcdserver: no leader")]
    NoLeader,
    /// The request has had no effect, and another sequencer may serve it.
    #[error("etcdserver: leader changed")]
    LeaderChanged,
    /// A write may have happened.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// As with `Timeout`, a write may have happened.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    LeaderFailed,
    #[error("mutex: session is expired")]
    SessionExpired,
    #[error("election: not leader")]
    NotElected,
    #[error("election: no leader")]
    NobodyElected,
    #[error("\"leader\" field must be provided")]
    MissingLeaderKey,
    #[error("grpc: received message larger than max ({size} vs. {max})")]
    MessageTooLarge { size: usize, max: usize },
    #[error("a key of {0} bytes is too long: Esker keeps etcd keys of up to {MAX_KEY_BYTES} bytes")]
    KeyTooLong(usize),
    #[error("the client has stopped reading, and other calls need the memory of its response")]
    Stalled,
    #[error("a restore of these keys has not finished: see `esker status`")]
    Restoring,
    #[error("the transaction is committed, but one of its ranges could not be read: {0}")]
    RangeUnread(Box<Error>),
    /// A limit that etcd does not have.
    #[error("{0}")]
    Limit(String),
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Precondition(String),
    #[error("the request is malformed: {0}")]
    Malformed(String),
    #[error("the stores do not serve etcd's keys: {0}")]
    Storage(String),
    /// A commit may have happened.
    #[error("the outcome of a commit is unknown: {0}")]
    OutcomeUnknown(String),
    #[error("etcd's keyspace is corrupt: {0}; restore it from a backup")]
    Corrupt(String),
}

impl Error {
    pub fn code(&self) -> Code {
        match self {
            Error::EmptyKey
            | Error::KeyNotFound
            | Error::ValueProvided
            | Error::LeaseProvided
            | Error::TooManyOps
            | Error::DuplicateKey
            | Error::InvalidSortOption
            | Error::RequestTooLarge
            | Error::KeyTooLong(_) => Code::InvalidArgument,
            Error::Compacted | Error::FutureRevision | Error::LeaseTtlTooLarge => Code::OutOfRange,
            Error::LeaseNotFound => Code::NotFound,
            Error::LeaseExists | Error::Precondition(_) => Code::FailedPrecondition,
            Error::TooManyRequests | Error::MessageTooLarge { .. } | Error::Limit(_) => {
                Code::ResourceExhausted
            }
            Error::PermissionDenied => Code::PermissionDenied,
            Error::NoLeader
            | Error::LeaderChanged
            | Error::Timeout
            | Error::LeaderFailed
            | Error::Stalled
            | Error::Restoring
            | Error::RangeUnread(_)
            | Error::Storage(_)
            | Error::OutcomeUnknown(_) => Code::Unavailable,
            Error::SessionExpired
            | Error::NotElected
            | Error::NobodyElected
            | Error::MissingLeaderKey => Code::Unknown,
            Error::Unsupported(_) => Code::Unimplemented,
            Error::Malformed(_) => Code::Internal,
            Error::Corrupt(_) => Code::DataLoss,
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        Status::new(error.code(), error.to_string())
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        match error {
            ClientError::OutcomeUnknown { .. } => Error::OutcomeUnknown(error.to_string()),
            _ => Error::Storage(error.to_string()),
        }
    }
}
