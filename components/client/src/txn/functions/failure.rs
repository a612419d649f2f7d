//! The ways in which a function fails its call.

use esker_rpc::limits::{MAX_RUN_RESULT_BYTES, RUN_TIME_LIMIT};
use esker_rpc::proto::functionpb::Failure;
use esker_rpc::proto::functionpb::failure::Cause;

/// Why a function failed: see [`ClientError::Function`](crate::ClientError::Function).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FunctionFailure {
    /// A node that holds some of the range has no function of this name.
    #[error("a node does not have it: register it with every node's builder")]
    Unknown,
    /// The function returned an error with this text.
    #[error("it returned the error {0:?}")]
    Error(String),
    /// The function panicked with this message.
    #[error("it panicked with {0:?}")]
    Panic(String),
    /// One run of the function took too long.
    #[error("it did not return within {RUN_TIME_LIMIT:?}")]
    TimeLimit,
    /// One run of the function emitted too much.
    #[error("one run emitted more than {} MiB: emit less for each row", MAX_RUN_RESULT_BYTES >> 20)]
    ResultTooLarge,
    /// All threads that a node allows this function are in runs that have exceeded the time limit.
    #[error(
        "too many of its earlier runs have never returned: correct it, and restart the process"
    )]
    Stuck,
}

impl FunctionFailure {
    pub(super) fn of(failure: Failure) -> Self {
        match failure.cause() {
            Cause::Unknown => Self::Unknown,
            Cause::Error => Self::Error(failure.message),
            Cause::Panic => Self::Panic(failure.message),
            Cause::TimeLimit => Self::TimeLimit,
            Cause::ResultTooLarge => Self::ResultTooLarge,
            Cause::Stuck => Self::Stuck,
        }
    }
}
