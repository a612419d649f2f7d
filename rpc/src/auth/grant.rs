//! Roles and tenants, and their form in a certificate.
//!
//! A certificate states its [`Grant`] as one URI among its subject alternative names, such as
//! `esker:admin`, `esker:read-only?keyspace=shop`, `esker:client?prefix=app%2F` or `esker:client?safe-point`.

use std::fmt::{self, Write as _};
use std::str::FromStr;

use bytes::Bytes;
use esker_common::text::{Inert, display_key};

/// The beginning of a URI that states a grant.
pub(super) const SCHEME: &str = "esker:";

/// The longest prefix of a tenant.
const MAX_PREFIX_BYTES: usize = 256;

/// The longest keyspace name that placement allows.
const MAX_KEYSPACE_CHARS: usize = 64;

/// The kind of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// A process of the cluster.
    Node,
    /// An operator: everything but the services between nodes.
    Admin,
    /// Reads and writes data.
    Client,
    /// Reads data.
    ReadOnly,
    /// Reads metrics and the cluster's state, but no data.
    Monitor,
}

impl Role {
    /// All roles.
    pub const ALL: &[Role] =
        &[Role::Node, Role::Admin, Role::Client, Role::ReadOnly, Role::Monitor];

    /// The name in certificates, flags and logs.
    pub fn name(self) -> &'static str {
        match self {
            Role::Node => "node",
            Role::Admin => "admin",
            Role::Client => "client",
            Role::ReadOnly => "read-only",
            Role::Monitor => "monitor",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = GrantError;

    fn from_str(name: &str) -> Result<Role, GrantError> {
        if ["readonly", "read-only-client"].contains(&name) {
            return Ok(Role::ReadOnly);
        }
        let known = Role::ALL.iter().copied().find(|role| role.name() == name);
        known.ok_or_else(|| {
            GrantError(format!(
                "`{}` is not a role: use node, admin, client, read-only or monitor",
                Inert(name)
            ))
        })
    }
}

/// The part of the keys to which a client is confined.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Tenant {
    /// The keyspace of API version 2 with this name. It need not exist yet.
    Keyspace(String),
    /// The raw and transactional keys of API version 1 that begin with these bytes.
    Prefix(Bytes),
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tenant::Keyspace(name) => write!(f, "keyspace {name}"),
            Tenant::Prefix(prefix) => write!(f, "prefix {}", display_key(prefix)),
        }
    }
}

/// Why a grant is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GrantError(String);

/// What the holder of a certificate may do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Grant {
    role: Role,
    /// Only for the roles `client` and `read-only`.
    tenant: Option<Tenant>,
    /// Only for the role `client` without a tenant.
    safe_point: bool,
}

impl Grant {
    /// A role, with a tenant to confine it to. With `safe_point` a client may collect garbage: move the
    /// cluster's safe point, and hold it back.
    ///
    /// # Errors
    /// When the tenant is malformed, or the parts do not go together.
    pub fn new(role: Role, tenant: Option<Tenant>, safe_point: bool) -> Result<Grant, GrantError> {
        let refuse = |why: String| Err(GrantError(why));
        if tenant.is_some() && !matches!(role, Role::Client | Role::ReadOnly) {
            return refuse(format!(
                "the role {role} cannot be confined to a keyspace or prefix: use client or read-only"
            ));
        }
        if safe_point && tenant.is_some() {
            return refuse(
                "a client that is confined to a keyspace or prefix cannot move the safe point, \
                 which applies to the whole cluster"
                    .to_owned(),
            );
        }
        if safe_point && matches!(role, Role::ReadOnly | Role::Monitor) {
            return refuse(format!("the role {role} cannot move the safe point: use client"));
        }
        match &tenant {
            Some(Tenant::Prefix(prefix)) if !(1..=MAX_PREFIX_BYTES).contains(&prefix.len()) => {
                refuse(format!("a prefix has 1 to {MAX_PREFIX_BYTES} bytes, not {}", prefix.len()))
            }
            Some(Tenant::Keyspace(name)) if !is_keyspace_name(name) => refuse(format!(
                "`{}` is not the name of a keyspace: use 1 to {MAX_KEYSPACE_CHARS} letters, digits, \
                 `-` and `_`",
                Inert(name)
            )),
            _ => Ok(Grant { role, tenant, safe_point: safe_point && role == Role::Client }),
        }
    }

    /// The role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The keys to which the holder is confined; `None` for all keys.
    pub fn tenant(&self) -> Option<&Tenant> {
        self.tenant.as_ref()
    }

    /// Whether the holder may move the cluster's safe point.
    pub fn may_move_safe_point(&self) -> bool {
        self.safe_point || matches!(self.role, Role::Node | Role::Admin)
    }

    /// The subject alternative name that states this grant. It is ASCII.
    pub fn to_uri(&self) -> String {
        let mut uri = format!("{SCHEME}{}", self.role);
        match &self.tenant {
            Some(Tenant::Keyspace(name)) => uri.extend(["?keyspace=", name]),
            Some(Tenant::Prefix(prefix)) => uri.extend(["?prefix=", &escape(prefix)]),
            None if self.safe_point => uri.push_str("?safe-point"),
            None => {}
        }
        uri
    }

    /// Reads what [`to_uri`](Self::to_uri) writes.
    ///
    /// # Errors
    /// For anything else. An unknown option is an error, because it may be a restriction.
    pub fn from_uri(uri: &str) -> Result<Grant, GrantError> {
        let malformed = |why: &str| GrantError(format!("`{}` {why}", Inert(uri)));
        let body =
            uri.strip_prefix(SCHEME).ok_or_else(|| malformed("does not begin with `esker:`"))?;
        let (role, options) = body.split_once('?').unwrap_or((body, ""));
        let (mut tenant, mut safe_point) = (None, false);
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let named = match option.split_once('=') {
                None if option == "safe-point" => {
                    safe_point = true;
                    continue;
                }
                Some(("keyspace", name)) => Tenant::Keyspace(name.to_owned()),
                Some(("prefix", prefix)) => Tenant::Prefix(
                    unescape(prefix, "%").ok_or_else(|| malformed("has a malformed `%` escape"))?,
                ),
                _ => {
                    return Err(malformed(
                        "has an option other than keyspace, prefix and safe-point",
                    ));
                }
            };
            if tenant.replace(named).is_some() {
                return Err(malformed("names more than one keyspace or prefix"));
            }
        }
        Grant::new(role.parse()?, tenant, safe_point)
    }
}

impl From<Role> for Grant {
    /// The role over all keys.
    fn from(role: Role) -> Grant {
        Grant { role, tenant: None, safe_point: false }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.tenant {
            Some(tenant) => write!(f, "{}, {tenant}", self.role),
            None if self.safe_point => write!(f, "{}, safe point", self.role),
            None => self.role.fmt(f),
        }
    }
}

fn is_keyspace_name(name: &str) -> bool {
    (1..=MAX_KEYSPACE_CHARS).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Bytes as they are written in a URI.
pub(super) fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(byte.into());
        } else {
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

/// The bytes of a text in which `escape` and two hexadecimal digits stand for one byte.
pub(super) fn unescape(text: &str, escape: &str) -> Option<Bytes> {
    let mut parts = text.split(escape);
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, plain) = part.split_at_checked(2)?;
        if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(plain.as_bytes());
    }
    Some(bytes.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_prefix_reads_back(prefix in prop::collection::vec(any::<u8>(), 1..40)) {
            let grant = Grant::new(Role::Client, Some(Tenant::Prefix(prefix.into())), false).unwrap();
            prop_assert!(grant.to_uri().is_ascii());
            prop_assert_eq!(Grant::from_uri(&grant.to_uri()), Ok(grant));
        }
    }

    #[test]
    fn grants_have_a_stable_form() {
        let uris = [
            "esker:node",
            "esker:monitor",
            "esker:client?safe-point",
            "esker:client?prefix=app%2F%FD",
            "esker:read-only?keyspace=shop",
        ];
        for uri in uris {
            assert_eq!(Grant::from_uri(uri).unwrap().to_uri(), uri);
        }
    }

    #[test]
    fn a_grant_that_is_not_understood_whole_is_refused() {
        let uris = [
            "esker:",
            "esker:root",
            "esker:Admin",
            "esker:admin?prefix=a",
            "esker:client?prefix=",
            "esker:client?prefix=%F",
            "esker:client?prefix=%+1",
            "esker:client?prefix=a&keyspace=b",
            "esker:client?prefix=a&safe-point",
            "esker:client?keyspace=a/b",
            "esker:client?until=2030",
            "esker:read-only?safe-point",
        ];
        for uri in uris {
            assert!(Grant::from_uri(uri).is_err(), "{uri}");
        }
    }
}
