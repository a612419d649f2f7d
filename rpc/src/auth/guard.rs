//! A node's guard: the check of every call's method or route, before its body is read.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Json;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use esker_model::StoreId;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use serde_json::json;
use tonic::{Code, Status};

use super::access::{Access, Call};
use super::audit::{AuditLog, Entry};
use super::change;
use super::forwarding::{self, CALLER_HEADER};
use super::grant::{Role, Tenant};
use super::identity::Identity;
use super::scope::KeyScope;
use super::table::{Audit, Need, Rule, method_rule, route_rule, routes_matching};
use crate::schema;

/// Characters of a request's target that errors and the audit log show.
const MAX_ACTION_CHARS: usize = 256;

/// The facts that a guard must look up in the cluster.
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

/// The handler that serves a request after the guard.
pub(crate) trait Next: FnOnce(Request) -> BoxFuture<'static, Response> {}

impl<F: FnOnce(Request) -> BoxFuture<'static, Response>> Next for F {}

/// The authorization of one node.
#[derive(Default)]
pub struct Guard {
    audit: AuditLog,
    directory: OnceLock<Box<dyn Directory>>,
    /// The ids of keyspaces, which never change. Placement bounds their number.
    keyspaces: RwLock<HashMap<String, u32>>,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard").finish_non_exhaustive()
    }
}

impl Guard {
    /// A guard that writes to this log.
    pub fn new(audit: AuditLog) -> Guard {
        Guard { audit, ..Guard::default() }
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
        let call = Call::new(self, identity, address, "peer stream".to_owned());
        call.check(Need::Node, "a peer stream")?;
        Access::new(Arc::new(call)).check_store(store).await
    }

    /// Passes a request to `next`, if its caller has the right to make it.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        identity: Option<Arc<Identity>>,
        address: Option<SocketAddr>,
        request: Request,
        next: impl Next,
    ) -> Response {
        let is_unchecked = identity.is_none()
            && !self.audit.is_enabled()
            && !request.headers().contains_key(CALLER_HEADER);
        if is_unchecked {
            return next(request).await;
        }
        Box::pin(self.serve_checked(identity, address, request, next)).await
    }

    async fn serve_checked(
        self: &Arc<Self>,
        identity: Option<Arc<Identity>>,
        address: Option<SocketAddr>,
        mut request: Request,
        next: impl Next,
    ) -> Response {
        let (path, verb) = (request.uri().path(), request.method().as_str());
        let of_method = method_rule(path);
        let is_grpc = of_method.is_some() || crate::channel::is_grpc(request.headers());
        let rule = of_method.or_else(|| route_rule(verb, path));
        let mut action = if is_grpc {
            path.to_owned()
        } else {
            format!("{verb} {}", request.uri().path_and_query().map_or(path, |it| it.as_str()))
        };
        if let Some((end, _)) = action.char_indices().nth(MAX_ACTION_CHARS) {
            action.truncate(end);
        }
        let mut call = Call::new(self, identity, address, action);
        let is_trusted = call.identity.as_ref().is_none_or(|it| it.role() == Role::Node);
        if let Some(header) = request.headers_mut().remove(CALLER_HEADER).filter(|_| is_trusted) {
            let Some((identity, origin)) = forwarding::caller(&header) else {
                return refusal(
                    call.deny("forwards a call without a valid caller").into(),
                    is_grpc,
                );
            };
            // A forwarded caller without TLS has all rights, like the node that admitted it.
            call.identity = identity.map(Arc::new).or(call.identity.take());
            (call.address, call.via) = (origin, address);
        }
        let Some(rule) = rule else {
            if call.identity.is_none() {
                return next(request).await;
            }
            return unknown(&call, request.uri().path(), is_grpc);
        };
        if let Err(status) = self.admit(&mut call, rule).await {
            return refusal(status, is_grpc);
        }
        let call = Arc::new(call);
        request.extensions_mut().insert(Access::new(Arc::clone(&call)));
        if rule.audit == Audit::Never || !self.audit.is_enabled() {
            return next(request).await;
        }
        change::serve(call, rule.audit, request, next).await
    }

    /// Checks a call's rule, and gives a tenant's call its keys.
    async fn admit(&self, call: &mut Call, rule: Rule) -> Result<(), Status> {
        call.check(rule.need, &call.action)?;
        let Some(tenant) = call.identity.as_ref().and_then(|it| it.grant().tenant()) else {
            return Ok(());
        };
        let keys = match tenant {
            Tenant::Prefix(prefix) => KeyScope::of_prefix(prefix),
            // These need no keys, and must work without placement.
            Tenant::Keyspace(_) if rule.need == Need::Any => KeyScope::empty(),
            Tenant::Keyspace(name) => match self.keyspace_id(name).await? {
                Some(id) => KeyScope::of_keyspace(id),
                None => {
                    return Err(call.deny("is confined to a keyspace that does not exist").into());
                }
            },
        };
        call.keys = Some(keys);
        Ok(())
    }

    async fn keyspace_id(&self, name: &str) -> Result<Option<u32>, Status> {
        let known = self.keyspaces.read().get(name).copied();
        if known.is_some() {
            return Ok(known);
        }
        let found = self.directory()?.keyspace_id(name).await?;
        self.keyspaces.write().extend(found.map(|id| (name.to_owned(), id)));
        Ok(found)
    }

    /// Audits a connection that was refused or closed for its certificate.
    pub fn on_connection_refused(&self, address: Option<SocketAddr>, reason: &str) {
        self.audit.refused(|| Entry::new(None, address, "connect").with("reason", reason));
    }
}

/// The response to a call that is not in the table. Clients try methods that Esker does not have, and
/// rely on `UNIMPLEMENTED`.
fn unknown(call: &Call, path: &str, is_grpc: bool) -> Response {
    if schema::method(path).is_some() {
        refusal(call.deny("may not call a method that no role has").into(), true)
    } else if is_grpc {
        Status::unimplemented(format!("{} is not served", call.action)).into_http()
    } else if routes_matching(path).next().is_some() {
        StatusCode::METHOD_NOT_ALLOWED.into_response()
    } else {
        StatusCode::NOT_FOUND.into_response()
    }
}

fn refusal(status: Status, is_grpc: bool) -> Response {
    let (code, kind) = match status.code() {
        _ if is_grpc => return status.into_http(),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, "FORBIDDEN"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
    };
    (code, Json(json!({ "error": status.message(), "type": kind }))).into_response()
}
