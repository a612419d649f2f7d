//! What a caller may do with etcd's keys: its role, and the prefix to which it is confined.

use axum::http::{Extensions, HeaderMap};
use bytes::Bytes;
use esker_common::text::display_key;
use esker_rpc::auth::{Access, Tenant};

use crate::error::{Error, Result};
use crate::eval::validate::{is_read_only, visit_keys};
use crate::proto::etcdserverpb::request_op::Request;
use crate::span::Span;

/// A caller's rights. The default has all of them.
#[derive(Clone, Debug, Default)]
pub struct Rights {
    access: Access,
    /// The prefix to which the caller is confined. It is empty if the caller may use all keys.
    pub prefix: Bytes,
}

impl Rights {
    /// Fails for a caller that may use none of etcd's keys.
    pub fn of(call: &Extensions) -> Result<Rights> {
        let rights = Rights { access: Access::of(call), prefix: Bytes::new() };
        match rights.access.identity().and_then(|identity| identity.grant().tenant()).cloned() {
            None => Ok(rights),
            Some(Tenant::Prefix(prefix)) => Ok(Rights { prefix, ..rights }),
            Some(_) => {
                Err(rights.deny("may not use etcd's keys, which are in no tenant's keyspace"))
            }
        }
    }

    /// The rights of a caller whose call another member has checked.
    pub fn confined(prefix: &[u8]) -> Rights {
        Rights { access: Access::default(), prefix: Bytes::copy_from_slice(prefix) }
    }

    /// Names the caller in the headers of a call that is forwarded.
    pub fn pass_on(&self, headers: &mut HeaderMap) {
        self.access.forward(headers);
    }

    /// Counts and audits a refusal. The caller sees only etcd's error message.
    fn deny(&self, why: &str) -> Error {
        self.access.deny(why);
        Error::PermissionDenied
    }

    pub fn check_write(&self) -> Result<()> {
        if self.access.may_write() { Ok(()) } else { Err(self.deny("may not write")) }
    }

    /// Checks a `key` and `range_end`.
    pub fn check_keys(&self, key: &[u8], range_end: &[u8]) -> Result<()> {
        let is_inside = || Span::prefix(&self.prefix).covers(&Span::new(key, range_end));
        if self.prefix.is_empty() || is_inside() {
            return Ok(());
        }
        let what = if range_end.is_empty() { "the etcd key" } else { "the etcd keys from" };
        Err(self.deny(&format!("may not use {what} {}", display_key(key))))
    }

    /// Checks both branches of a transaction, whichever will run.
    pub fn check_request(&self, request: &Request) -> Result<()> {
        let mut checked = if is_read_only(request) { Ok(()) } else { self.check_write() };
        visit_keys(request, &mut |key, range_end| {
            if checked.is_ok() {
                checked = self.check_keys(key, range_end);
            }
        });
        checked
    }

    /// Checks that the caller may compact, which removes history from all keys.
    pub fn check_compact(&self) -> Result<()> {
        self.check_write()?;
        if self.prefix.is_empty() { Ok(()) } else { Err(self.deny("may not compact etcd's keys")) }
    }
}
