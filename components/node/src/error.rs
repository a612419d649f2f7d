//! The error that keeps a node or a cluster from starting, or that makes a node stop itself.

use std::error::Error as StdError;
use std::fmt::Display;
use std::io;
use std::path::Path;

use esker_client::ClientError;
pub use esker_client::ErrorKind;
use esker_engine::{DirError, EngineError};
use esker_raftstore::{Failure, StoreError};

use crate::node::AddressesError;

/// Why a node or a cluster did not start, or why a node has stopped itself.
///
/// The message is one line that says what failed, why, and what to do. It names options as `esker
/// start` spells them. [`NodeBuilder`](crate::NodeBuilder) and
/// [`ClusterOptions`](crate::ClusterOptions) use the same names: `--data-dir` is `data_dir`.
///
/// A node does not repair a directory that has lost data, because it would then break the promises
/// that it has made to other replicas. First make sure that every disk is mounted.
/// `docs/operations/disk-failures.md` says what to do when a directory is permanently lost.
///
/// ```no_run
/// # use esker_node as esker;
/// use esker::{ErrorKind, Node};
///
/// # async fn example() -> Result<(), esker::Error> {
/// match Node::builder().data_dir("data").start().await {
///     Ok(node) => node.stop().await,
///     Err(error) if error.kind() == ErrorKind::InUse => println!("this program runs already"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

impl Error {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

// For Esker's own crates.
#[doc(hidden)]
impl Error {
    /// An error whose message says what failed, and what to do.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Error { kind, message: message.into(), source: None }
    }

    /// An error with the message of `source`.
    pub fn wrap(kind: ErrorKind, source: impl StdError + Send + Sync + 'static) -> Self {
        Error { kind, message: source.to_string(), source: Some(Box::new(source)) }
    }

    /// A file operation has failed. `what` is, for example, "cannot read".
    pub fn file(what: &str, path: impl AsRef<Path>, source: io::Error) -> Self {
        Error::io(format!("{what} {}: {source}", path.as_ref().display()), source)
    }

    /// A port cannot be bound.
    pub fn listen(address: impl Display, source: io::Error) -> Self {
        let message = format!(
            "cannot listen on {address}: {source}; if another process has the port, stop that, or \
             choose another port"
        );
        Error::io(message, source)
    }

    /// The operating system refuses the threads or the signal handlers of a runtime.
    pub fn runtime(source: io::Error) -> Self {
        Error::io(format!("cannot start the runtime: {source}"), source)
    }

    /// A file outside the engines cannot be parsed.
    pub fn corrupt(path: impl AsRef<Path>, reason: impl Display) -> Self {
        Error::new(
            ErrorKind::Corruption,
            format!("{} is corrupt: {reason}", path.as_ref().display()),
        )
    }

    /// A file with a placement member's durable state is missing or invalid.
    pub fn unusable_record(path: impl AsRef<Path>, reason: impl Display) -> Self {
        let message = format!("{} cannot be used: {reason}", path.as_ref().display());
        Error::new(ErrorKind::Corruption, message)
    }

    /// A member's directory was bootstrapped with other addresses than those in `--join`.
    pub fn other_members(directory: &Path) -> Self {
        let message = format!(
            "data directory {} belongs to a placement member of another set of members; start it \
             with the same --join as before, or a playground with the same --placements",
            directory.display()
        );
        Error::new(ErrorKind::IdentityMismatch, message)
    }

    /// An invariant of Esker does not hold.
    pub fn internal(reason: impl Display) -> Self {
        Error::new(
            ErrorKind::Internal,
            format!("this should not happen, please report it: {reason}"),
        )
    }

    fn io(message: String, source: io::Error) -> Self {
        Error { kind: kind_of_io(&source), message, source: Some(Box::new(source)) }
    }

    /// The source, if it has the type `E`.
    pub fn source_as<E: StdError + 'static>(&self) -> Option<&E> {
        self.source.as_deref()?.downcast_ref()
    }

    /// Whether the disk is full. A start may succeed once it has free space.
    pub fn is_no_space(&self) -> bool {
        self.kind == ErrorKind::NoSpace
    }

    /// Whether a store failed to start only because of its own durable state, so that the node's
    /// placement member can run without it.
    pub(crate) fn concerns_one_store(&self) -> bool {
        matches!(self.kind, ErrorKind::NoSpace | ErrorKind::DataLoss)
            || self.source_as::<EngineError>().is_some()
            || self.source_as::<StoreError>().is_some()
            || matches!(
                self.source_as::<DirError>(),
                Some(DirError::Damaged { .. } | DirError::BadIdent { .. } | DirError::Engine(_))
            )
            || matches!(
                self.source_as::<ClientError>(),
                Some(ClientError::PlacementRefused { call: "put_store", .. })
            )
    }
}

/// Implements `From` for errors of lower layers, each with a function that classifies it.
macro_rules! from_lower_layers {
    ($($source:ty => $kind_of:expr,)*) => {
        $(#[doc(hidden)]
        impl From<$source> for Error {
            fn from(source: $source) -> Self {
                let kind_of: fn(&$source) -> ErrorKind = $kind_of;
                Error::wrap(kind_of(&source), source)
            }
        })*
    };
}

from_lower_layers! {
    AddressesError => |_| ErrorKind::InvalidInput,
    DirError => kind_of_directory,
    EngineError => kind_of_engine,
    StoreError => kind_of_store,
}

impl From<ClientError> for Error {
    fn from(source: ClientError) -> Self {
        Error::wrap(source.kind(), source)
    }
}

#[doc(hidden)]
impl From<&Failure> for Error {
    fn from(failure: &Failure) -> Self {
        let cause = &*failure.cause;
        let kind = (cause.downcast_ref().map(kind_of_store))
            .or_else(|| cause.downcast_ref().map(Error::kind))
            .or_else(|| cause.downcast_ref().map(ClientError::kind));
        Error::new(kind.unwrap_or(ErrorKind::Internal), failure.to_string())
    }
}

fn kind_of_directory(error: &DirError) -> ErrorKind {
    match error {
        _ if error.is_no_space() => ErrorKind::NoSpace,
        DirError::NotWhole { .. } | DirError::NoIdent { .. } => ErrorKind::DataLoss,
        DirError::Damaged { .. } | DirError::BadIdent { .. } => ErrorKind::Corruption,
        DirError::Engine(error) => kind_of_engine(error),
        DirError::Io { source, .. } | DirError::NotWritable { source, .. } => kind_of_io(source),
        DirError::NotADirectory { .. } => ErrorKind::InvalidInput,
        DirError::Locked { .. } => ErrorKind::InUse,
        DirError::UnknownFormat { .. } => ErrorKind::NewerFormat,
        DirError::OtherOwner { .. } => ErrorKind::IdentityMismatch,
    }
}

fn kind_of_store(error: &StoreError) -> ErrorKind {
    match error {
        StoreError::Engine(error) => kind_of_engine(error),
        StoreError::Corrupt { .. } => ErrorKind::Corruption,
        StoreError::Format { .. } => ErrorKind::NewerFormat,
        StoreError::Thread(source) => kind_of_io(source),
    }
}

fn kind_of_engine(error: &EngineError) -> ErrorKind {
    match error {
        _ if error.is_no_space() => ErrorKind::NoSpace,
        EngineError::Corruption { .. } | EngineError::Gap { .. } => ErrorKind::Corruption,
        EngineError::Open { .. } | EngineError::Storage { .. } | EngineError::Sst { .. } => {
            ErrorKind::Io
        }
        EngineError::TooManyDeleted => ErrorKind::Internal,
    }
}

fn kind_of_io(error: &io::Error) -> ErrorKind {
    match error.kind() {
        io::ErrorKind::StorageFull => ErrorKind::NoSpace,
        io::ErrorKind::AddrInUse => ErrorKind::InUse,
        _ => ErrorKind::Io,
    }
}
