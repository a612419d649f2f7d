//! The rights of one call, for the checks that need its message: keys, ranges and stores.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use axum::http::{Extensions, HeaderMap};
use esker_common::text::{Inert, display_key};
use esker_model::StoreId;
use esker_model::limits::KEYS_TOP;
use tonic::Status;

use super::audit::Entry;
use super::forwarding::{CALLER_HEADER, caller_header};
use super::grant::Role;
use super::guard::Guard;
use super::identity::Identity;
use super::scope::{KeyKind, KeyScope};
use super::table::Need;

/// A refusal. It has been counted and audited.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("permission denied: {0}")]
pub struct Denied(String);

impl Denied {
    /// Whether the text of an error reports a refusal. It may have come inside a response, with no code.
    pub fn is_in(text: &str) -> bool {
        text.contains("permission denied: ")
    }
}

impl From<Denied> for Status {
    fn from(denied: Denied) -> Status {
        Status::permission_denied(denied.to_string())
    }
}

/// What the caller of one call may do. The default has all rights. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Access(Option<Arc<Call>>);

/// One call.
#[derive(Debug)]
pub(super) struct Call {
    pub guard: Arc<Guard>,
    /// `None` without TLS.
    pub identity: Option<Arc<Identity>>,
    pub address: Option<SocketAddr>,
    /// The node that forwarded the call.
    pub via: Option<SocketAddr>,
    /// The gRPC method or HTTP route.
    pub action: String,
    /// `Some` if and only if the identity has a tenant.
    pub keys: Option<KeyScope>,
    is_forwarded: AtomicBool,
}

impl Call {
    /// A call that has no tenant's key scope yet.
    pub fn new(
        guard: &Arc<Guard>,
        identity: Option<Arc<Identity>>,
        address: Option<SocketAddr>,
        action: String,
    ) -> Call {
        let (guard, is_forwarded) = (Arc::clone(guard), AtomicBool::new(false));
        Call { guard, identity, address, via: None, action, keys: None, is_forwarded }
    }

    /// Whether this node has forwarded the call.
    pub fn is_forwarded(&self) -> bool {
        self.is_forwarded.load(Relaxed)
    }

    /// The first fields of the call's line in the audit log.
    pub fn entry(&self) -> Entry {
        let entry = Entry::new(self.identity.as_deref(), self.address, &self.action);
        match self.via {
            Some(via) => entry.with("via", via.to_string()),
            None => entry,
        }
    }

    /// As [`Access::deny`].
    pub fn deny(&self, why: &str) -> Denied {
        let Some(identity) = &self.identity else { return Denied(format!("the caller {why}")) };
        let reason = format!("{} ({}) {why}", Inert(identity.name()), identity.grant());
        metrics::counter!("esker_auth_denied_total", "role" => identity.role().name()).increment(1);
        self.guard.audit().refused(|| self.entry().with("reason", &*reason));
        Denied(reason)
    }

    /// Checks a right that `what` needs.
    pub fn check(&self, need: Need, what: &str) -> Result<(), Denied> {
        if self.identity.as_ref().is_none_or(|identity| need.is_met_by(identity.grant())) {
            return Ok(());
        }
        Err(self.deny(&format!("may not call {}, which needs {}", Inert(what), need.holders())))
    }
}

impl Access {
    pub(super) fn new(call: Arc<Call>) -> Access {
        let tenant = call.identity.as_ref().and_then(|identity| identity.grant().tenant());
        assert_eq!(call.keys.is_some(), tenant.is_some(), "exactly the tenants are confined");
        Access(Some(call))
    }

    /// The rights of the call with these extensions. Its method or route has been checked already.
    pub fn of(call: &Extensions) -> Access {
        call.get::<Access>().cloned().unwrap_or_default()
    }

    /// The caller; `None` without TLS, and within the process.
    pub fn identity(&self) -> Option<&Identity> {
        self.0.as_ref()?.identity.as_deref()
    }

    /// Names the caller in the headers of a request that this node passes on to another, which then
    /// serves it with the caller's rights, and audits it.
    pub fn forward(&self, headers: &mut HeaderMap) {
        headers.remove(CALLER_HEADER);
        if let Some(call) = &self.0 {
            call.is_forwarded.store(true, Relaxed);
            headers.insert(CALLER_HEADER, caller_header(call.identity.as_deref(), call.address));
        }
    }

    /// Whether the caller has a right.
    pub fn has(&self, need: Need) -> bool {
        self.identity().is_none_or(|identity| need.is_met_by(identity.grant()))
    }

    /// Checks a right that only some requests of a method need. `what` names them.
    ///
    /// # Errors
    /// When the caller lacks it.
    pub fn check_named(&self, need: Need, what: &str) -> Result<(), Denied> {
        self.0.as_ref().map_or(Ok(()), |call| call.check(need, what))
    }

    /// The keys to which the caller is confined; `None` if it may use all.
    pub fn keys(&self) -> Option<&KeyScope> {
        self.0.as_ref()?.keys.as_ref()
    }

    /// Whether the caller may change data.
    pub fn may_write(&self) -> bool {
        self.has(Need::Write)
    }

    /// Checks that the caller may change data, in a method that need not do so.
    ///
    /// # Errors
    /// For the roles that only read.
    pub fn check_write(&self) -> Result<(), Denied> {
        if self.may_write() { Ok(()) } else { Err(self.deny("may not write")) }
    }

    /// Checks a key, as the client wrote it.
    ///
    /// # Errors
    /// When it is outside the caller's keyspace or prefix.
    pub fn check_key(&self, kind: KeyKind, key: &[u8]) -> Result<(), Denied> {
        match self.keys() {
            Some(keys) if !keys.contains(kind, key) => {
                Err(self.deny_keys(kind, &format!("the key {}", display_key(key))))
            }
            _ => Ok(()),
        }
    }

    /// Checks the keys from `start` up to `end`, as the client wrote them. An empty end is no end.
    ///
    /// # Errors
    /// When any is outside the caller's keyspace or prefix.
    pub fn check_range(&self, kind: KeyKind, start: &[u8], end: &[u8]) -> Result<(), Denied> {
        match self.keys() {
            Some(keys) if !keys.contains_range(kind, start, end) => {
                let bound = |key: &[u8], none: &str| match key {
                    _ if key.is_empty() || *key == KEYS_TOP[..] => none.to_owned(),
                    key => display_key(key),
                };
                let (start, end) = (bound(start, "the first"), bound(end, "the last"));
                Err(self.deny_keys(
                    kind,
                    &format!("the keys from {start} to {end}: give a range within its own"),
                ))
            }
            _ => Ok(()),
        }
    }

    fn deny_keys(&self, kind: KeyKind, what: &str) -> Denied {
        match (self.keys().and_then(|keys| keys.range(kind)), kind) {
            (Some(_), _) => self.deny(&format!("may not use {what}")),
            (None, KeyKind::Raw) => self.deny("must use API version 2"),
            (None, _) => self.deny("must use API version 1"),
        }
    }

    /// Checks that the caller is the node that listens on `address`.
    ///
    /// # Errors
    /// When the caller is not a node, or its certificate is not valid for that host.
    pub fn check_address(&self, address: &str) -> Result<(), Denied> {
        match self.identity() {
            Some(it) if it.role() != Role::Node || !it.is_valid_for(address) => {
                let address = Inert(address);
                Err(self.deny(&format!(
                    "may not speak for the node at {address}: its certificate is not for that host"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the caller may speak as a store, which may be that of a placement member: its
    /// certificate must be valid for the store's registered address.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` when it is not, and `UNAVAILABLE` while the address is not known.
    pub async fn check_store(&self, store: StoreId) -> Result<(), Status> {
        let (Some(call), Some(identity)) = (&self.0, self.identity()) else { return Ok(()) };
        if identity.role() != Role::Node {
            return Err(self.deny(&format!("may not speak as store {}", store.0)).into());
        }
        let directory = call.guard.directory()?;
        let mut address = String::new();
        // A store may have moved since its address was cached.
        for is_fresh in [false, true] {
            address = directory.store_address(store, is_fresh).await?;
            if identity.is_valid_for(&address) {
                return Ok(());
            }
        }
        let why = format!("may not speak as store {}, which is at {}", store.0, Inert(&address));
        Err(self.deny(&why).into())
    }

    /// Refuses the call, counts that and audits it. `why` follows the caller's name, as in "may not
    /// write". It must not contain stored values.
    pub fn deny(&self, why: &str) -> Denied {
        match &self.0 {
            Some(call) => call.deny(why),
            None => Denied(format!("the caller {why}")),
        }
    }
}
