//! The [`ErrorKind`] of each error of a start.

use std::io;

use esker_raftstore::Failure;

use super::{Cause, ClientError, DirError, EngineError, Error, ErrorKind, StoreError};

impl From<Cause> for Error {
    /// For a cause that concerns no file. One that does goes into the source of [`Error::File`].
    fn from(cause: Cause) -> Self {
        Error::Client(cause.into())
    }
}

impl From<&Failure> for Error {
    fn from(failure: &Failure) -> Self {
        let cause = &*failure.cause;
        let kind = (cause.downcast_ref().map(of_store))
            .or_else(|| cause.downcast_ref().map(Error::kind))
            .or_else(|| cause.downcast_ref().map(ClientError::kind))
            .or_else(|| cause.downcast_ref().map(|cause: &Cause| cause.kind));
        Error::Failed(Cause::new(kind.unwrap_or(ErrorKind::Internal), failure.to_string()))
    }
}

impl Error {
    /// The class of this error. Prefer it to the variants: one variant may carry several kinds.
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
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Listen { source, .. } | Error::File { source, .. } | Error::Runtime(source) => {
                of_io(source)
            }
            Error::Directory(error) => of_directory(error),
            Error::Engine(error) => of_engine(error),
            Error::Store(error) => of_store(error),
            Error::Failed(cause) => cause.kind,
            Error::Client(error) => error.kind(),
            Error::Config(_)
            | Error::Setting(_)
            | Error::Addresses(_)
            | Error::NoRole
            | Error::NoDataDir
            | Error::Stores { .. }
            | Error::Placements { .. } => ErrorKind::InvalidInput,
            Error::OtherCluster { .. }
            | Error::OtherMembers { .. }
            | Error::OtherMember { .. }
            | Error::OtherSize { .. }
            | Error::Playground { .. }
            | Error::SingleNode { .. } => ErrorKind::IdentityMismatch,
            Error::OlderCopy { .. }
            | Error::OlderMember { .. }
            | Error::AddressTaken { .. }
            | Error::MemberLost { .. }
            | Error::ClusterLost { .. }
            | Error::PlaygroundPart { .. } => ErrorKind::DataLoss,
            Error::Record { .. } | Error::Damaged { .. } => ErrorKind::Corruption,
            Error::MemberGivenUp { .. } => ErrorKind::Removed,
            Error::FewDescriptors { .. } => ErrorKind::Io,
            Error::Slow { .. } => ErrorKind::Unavailable,
            Error::Internal { .. } => ErrorKind::Internal,
        }
    }
}

fn of_directory(error: &DirError) -> ErrorKind {
    match error {
        DirError::NotWhole { .. } | DirError::NoIdent { .. } => ErrorKind::DataLoss,
        DirError::Damaged { .. } | DirError::BadIdent { .. } => ErrorKind::Corruption,
        DirError::Engine(error) => of_engine(error),
        DirError::Io { source, .. } | DirError::NotWritable { source, .. } => of_io(source),
        DirError::NotADirectory { .. } => ErrorKind::InvalidInput,
        DirError::Locked { .. } => ErrorKind::InUse,
        DirError::UnknownFormat { .. } => ErrorKind::NewerFormat,
        DirError::OtherOwner { .. } => ErrorKind::IdentityMismatch,
    }
}

fn of_store(error: &StoreError) -> ErrorKind {
    match error {
        StoreError::Engine(error) => of_engine(error),
        StoreError::Corrupt { .. } => ErrorKind::Corruption,
        StoreError::Format { .. } => ErrorKind::NewerFormat,
        StoreError::Thread(source) => of_io(source),
    }
}

fn of_engine(error: &EngineError) -> ErrorKind {
    match error {
        _ if error.is_no_space() => ErrorKind::NoSpace,
        EngineError::Corruption { .. } | EngineError::Gap { .. } => ErrorKind::Corruption,
        EngineError::Open { .. } | EngineError::Storage { .. } | EngineError::Sst { .. } => {
            ErrorKind::Io
        }
        EngineError::TooManyDeleted => ErrorKind::Internal,
    }
}

fn of_io(error: &io::Error) -> ErrorKind {
    if let Some(cause) = error.get_ref().and_then(|inner| inner.downcast_ref::<Cause>()) {
        return cause.kind;
    }
    match error.kind() {
        io::ErrorKind::StorageFull => ErrorKind::NoSpace,
        io::ErrorKind::AddrInUse => ErrorKind::InUse,
        _ => ErrorKind::Io,
    }
}
