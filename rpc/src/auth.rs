//! Authorization: who a caller is, and what it may do. `docs/operations/access-control.md` describes
//! it for operators.
//!
//! The names of a verified certificate flow in, and become an [`Identity`]. A node's [`Guard`] checks
//! every call against the table of methods and routes, and gives its handler an [`Access`], which checks
//! keys and stores. Administrative changes and refusals flow out to the [`AuditLog`].
//!
//! A call that the table does not list is refused. A connection without TLS has no identity and all
//! rights, and so does a call within the process.

mod access;
mod audit;
mod change;
mod forwarding;
mod grant;
mod guard;
mod identity;
mod requests;
mod scope;
mod table;

pub use access::{Access, Denied};
pub use audit::AuditLog;
pub use grant::{Grant, GrantError, Role, Tenant};
pub use guard::{Directory, Guard};
pub use identity::{CertificateNames, Identity, IdentityError, RoleTable, RoleTableError};
pub(crate) use requests::handle;
pub use scope::{KeyKind, KeyScope};
pub use table::{Need, Rule, method_rule, route_rule};
