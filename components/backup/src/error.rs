//! The error of every operation of this crate: a kind, and one line that names the cause.

use std::fmt::Display;
use std::io;

use esker_client::bulk::BulkError;
use esker_client::{ClientError, ErrorKind};

/// The result of an operation of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a backup, restore, import or export failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster failed or refused a request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster cannot export or ingest as it was asked to.
    #[doc(hidden)]
    #[error(transparent)]
    Bulk(BulkError),
    /// Anything else. The message names the file or line.
    #[doc(hidden)]
    #[error("{message}")]
    Other { kind: ErrorKind, message: String },
}

impl Error {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Client(error) => error.kind(),
            Error::Bulk(BulkError::ViewLost { .. }) => ErrorKind::Unavailable,
            Error::Bulk(BulkError::Unsupported { .. }) => ErrorKind::IncompatibleVersion,
            Error::Bulk(_) => ErrorKind::Refused,
            Error::Other { kind, .. } => *kind,
        }
    }

    /// An error of this kind, whose message says what failed and what to do.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Error::Other { kind, message: message.into() }
    }

    /// A failure of the operating system. `action` completes "cannot …", as in `read data.csv`.
    pub fn io(action: impl Display, error: &io::Error) -> Self {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => ErrorKind::NotFound,
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::NoSpace,
            _ => ErrorKind::Io,
        };
        Error::new(kind, format!("cannot {action}: {error}"))
    }

    /// An error of kind [`ErrorKind::InvalidInput`].
    pub fn invalid(message: impl Into<String>) -> Self {
        Error::new(ErrorKind::InvalidInput, message)
    }

    /// Whether another attempt may succeed, as after the failure of a store.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self.kind(),
            ErrorKind::Unavailable | ErrorKind::OutcomeUnknown | ErrorKind::Conflict
        )
    }

    /// Whether a file itself is at fault, and not the connection or the storage service.
    pub(crate) fn is_about_a_file(&self) -> bool {
        matches!(self.kind(), ErrorKind::NotFound | ErrorKind::Corruption | ErrorKind::NewerFormat)
    }
}

impl From<BulkError> for Error {
    fn from(error: BulkError) -> Self {
        match error {
            BulkError::Client(error) => Error::Client(error),
            error => Error::Bulk(error),
        }
    }
}
