//! The error of every operation of this crate: a kind, and one line that names the cause.

use std::fmt::Display;
use std::io;

use esker_client::error::Cause;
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
    /// Anything else. The message names the file or line.
    #[error(transparent)]
    Other(#[from] Cause),
}

impl Error {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Client(error) => error.kind(),
            Error::Other(cause) => cause.kind,
        }
    }

    /// An error of this kind, whose message says what failed and what to do.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Error::Other(Cause::new(kind, message))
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
}
