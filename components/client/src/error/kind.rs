//! Error classification: [`ErrorKind`] classifies errors, and [`Cause`] carries a new one.
//!
//! The error enums are exhaustive, so a new variant would break every `match` on them. A new
//! failure travels inside an existing variant instead, and `kind()` tells it apart.

use std::fmt;

use esker_rpc::proto::pdpb::ErrorType;

use super::ClientError;

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $label:literal,)*) => {
        /// The class of an error, for a program that decides what to do about it.
        ///
        /// Later releases add kinds, and may give an error a more specific kind than it has now.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorKind {
            $($(#[$doc])* $kind,)*
        }

        impl ErrorKind {
            const ALL: &[ErrorKind] = &[$(ErrorKind::$kind,)*];

            fn label(self) -> &'static str {
                match self {
                    $(ErrorKind::$kind => $label,)*
                }
            }
        }
    };
}

kinds! {
    /// An address, a setting, an option or an argument is wrong. Correct it.
    InvalidInput = "invalid input",
    /// The store, region, replica or key space does not exist.
    NotFound = "not found",
    /// What was to be created exists.
    AlreadyExists = "already exists",
    /// The cluster refuses the request, for the reason in the message.
    Refused = "refused",
    /// No leader or quorum responded in time. Try again later.
    Unavailable = "unavailable",
    /// The transaction lost against another one. Run it again.
    Conflict = "transaction conflict",
    /// The write or the change may have happened, or may happen yet.
    OutcomeUnknown = "outcome unknown",
    /// The client's runtime has ended.
    Closed = "closed",
    /// Another process has the port or the data directory.
    InUse = "in use",
    /// The directory or the address belongs to another cluster, node or playground.
    IdentityMismatch = "identity mismatch",
    /// The store or the placement member was removed from its cluster.
    Removed = "removed from the cluster",
    /// A directory, or a part of it, is missing or is an older copy.
    DataLoss = "data loss",
    /// Stored data is corrupt.
    Corruption = "corruption",
    /// A later release wrote the data. Use that release.
    NewerFormat = "newer format",
    /// The migration of a directory from an earlier format failed.
    Migration = "migration failed",
    /// The node's release cannot run at the cluster's version.
    IncompatibleVersion = "incompatible version",
    /// The disk is full.
    NoSpace = "no space",
    /// The operating system refuses a file, a socket or a thread.
    Io = "system error",
    /// A bug in Esker, or a server that is not Esker's.
    Internal = "internal error",
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

/// A failure that has no variant of its own: a kind, and one line that says what to do.
///
/// It converts into [`ClientError::Declined`]. `esker::Error` also finds it in the
/// [`std::io::Error`] of any variant that has one. Either way, `kind()` returns its kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Cause {
    /// What `kind()` returns for the error that carries this cause.
    pub kind: ErrorKind,
    /// What failed, and what to do.
    pub message: String,
}

impl Cause {
    /// A cause of this kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Cause { kind, message: message.into() }
    }
}

impl From<Cause> for ClientError {
    /// Only for a failure that has changed nothing, as [`ClientError::Declined`] promises.
    fn from(cause: Cause) -> Self {
        ClientError::Declined { what: cause.kind.label().to_owned(), reason: cause.message }
    }
}

impl ClientError {
    /// The class of this error. Prefer it to the variants: one variant may carry several kinds.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Address(_)
            | Self::NoEndpoints
            | Self::NoPlacement { .. }
            | Self::TooLarge { .. }
            | Self::TopRegion { .. }
            | Self::KeyOutside { .. } => ErrorKind::InvalidInput,
            Self::NoStore { .. } | Self::NoSuchRegion { .. } | Self::NoReplica { .. } => {
                ErrorKind::NotFound
            }
            Self::AlreadyExists { .. } => ErrorKind::AlreadyExists,
            Self::Refused { .. }
            | Self::TxnRefused { .. }
            | Self::StoreLives { .. }
            | Self::RegionRefused { .. }
            | Self::NotMerged { .. }
            | Self::NotChanged { .. }
            | Self::Misplaced { .. }
            | Self::MemberNotChanged { .. }
            | Self::NotRecovered { .. } => ErrorKind::Refused,
            Self::PlacementUnreachable { .. }
            | Self::NoRegion { .. }
            | Self::Deadline { .. }
            | Self::NoLeader { .. }
            | Self::ReplicaDown { .. } => ErrorKind::Unavailable,
            Self::Conflict { .. }
            | Self::Deadlock { .. }
            | Self::LockWaitTimeout { .. }
            | Self::RolledBack { .. } => ErrorKind::Conflict,
            Self::OutcomeUnknown { .. }
            | Self::NoAnswer { .. }
            | Self::ChangeUnknown { .. }
            | Self::NotTransferred { .. }
            | Self::MemberUnknown { .. } => ErrorKind::OutcomeUnknown,
            Self::Closed => ErrorKind::Closed,
            Self::ClusterMismatch { .. } => ErrorKind::IdentityMismatch,
            Self::PlacementAnswer { .. } => ErrorKind::Internal,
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
            Self::Declined { what, .. } => {
                let carried = ErrorKind::ALL.iter().find(|kind| kind.label() == what);
                carried.copied().unwrap_or(ErrorKind::Refused)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_survives_the_variant_that_carries_it() {
        for &kind in ErrorKind::ALL {
            let error = ClientError::from(Cause::new(kind, "do this"));
            assert_eq!((error.kind(), error.to_string()), (kind, format!("{kind}: do this")));
        }
    }
}
