//! A node's guard: the check of every call's method or route, before its body is read.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use esker_model::StoreId;
use futures_util::future::BoxFuture;
use tonic::Status;

use super::access::{Access, Call, refuse};
use super::audit::{AuditLog, Entry};
use super::grant::Role;
use super::identity::Identity;

/// What a guard must look up in the cluster.
pub trait Directory: Send + Sync + 'static {
    /// The id of the keyspace with this name; `None` if there is none.
    fn keyspace_id<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u32>, Status>>;

    /// The registered address of a store, which may be that of a placement member. Unless `is_fresh`,
    /// it may be a former one.
    fn store_address(
        &self,
        store: StoreId,
        is_fresh: bool,
    ) -> BoxFuture<'_, Result<String, Status>>;
}

/// The authorization of one node.
#[derive(Default)]
pub struct Guard {
    audit: AuditLog,
    directory: OnceLock<Box<dyn Directory>>,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard").finish_non_exhaustive()
    }
}

impl Guard {
    /// A guard that writes to this log.
    pub fn new(audit: AuditLog) -> Guard {
        Guard { audit, directory: OnceLock::new() }
    }

    /// Sets the directory, once. Until then, calls that need it get `UNAVAILABLE`.
    pub fn set_directory(&self, directory: impl Directory) {
        let is_first = self.directory.set(Box::new(directory)).is_ok();
        debug_assert!(is_first, "a guard has one directory");
    }

    pub(super) fn directory(&self) -> Result<&dyn Directory, Status> {
        let directory = self.directory.get().map(|directory| &**directory);
        directory.ok_or_else(|| Status::unavailable("the node is starting"))
    }

    pub(super) fn audit(&self) -> &AuditLog {
        &self.audit
    }

    /// Checks that the other end of a peer stream may speak as `store`.
    ///
    /// # Errors
    /// As for [`Access::check_store`].
    pub async fn check_peer_stream(
        self: &Arc<Self>,
        identity: Option<Arc<Identity>>,
        address: Option<SocketAddr>,
        store: StoreId,
    ) -> Result<(), Status> {
        const ACTION: &str = "peer stream";
        let Some(identity) = identity else { return Ok(()) };
        if identity.role() != Role::Node {
            return Err(refuse(self, &identity, address, ACTION, "is not a node").into());
        }
        let (guard, action) = (Arc::clone(self), ACTION.to_owned());
        Access::new(Call { guard, identity, address, action, keys: None }).check_store(store).await
    }

    /// Audits a connection that was refused or closed for its certificate.
    pub fn on_connection_refused(&self, address: Option<SocketAddr>, reason: &str) {
        self.audit.refused(|| Entry::new(None, address, "connect").with("reason", reason));
    }
}
