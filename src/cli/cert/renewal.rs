//! The rule that a new certificate gives a client no rights that its last one lacked.

use esker_rpc::auth::{Grant, Identity, Role, RoleTable, Tenant};

use super::failure;
use super::pem::Block;
use crate::cli::error::CliError;

/// Refuses a grant that allows something which the `previous` certificate of this name did not.
pub(super) fn check(name: &str, previous: &Block, grant: &Grant) -> Result<(), CliError> {
    let had = match Identity::from_der(&previous.der, &RoleTable::default()) {
        Ok(identity) if covers(identity.grant(), grant) => return Ok(()),
        Ok(identity) => format!("is for `{}`", identity.grant()),
        Err(_) => "states no valid role".to_owned(),
    };
    Err(failure(format!(
        "the last certificate of {name} {had}, and this one would be for `{grant}`: repeat its \
         --role, --prefix or --keyspace, or add --widen to grant more"
    )))
}

/// Whether `old` allows all that `new` does.
fn covers(old: &Grant, new: &Grant) -> bool {
    let has_role = old.role() == new.role()
        || matches!(
            (old.role(), new.role()),
            (Role::Node | Role::Admin, _) | (Role::Client, Role::ReadOnly)
        );
    let has_keys = match (old.tenant(), new.tenant()) {
        (None, _) => true,
        (Some(Tenant::Prefix(old)), Some(Tenant::Prefix(new))) => new.starts_with(old),
        (old, new) => old == new,
    };
    has_role && has_keys && (old.may_move_safe_point() || !new.may_move_safe_point())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_covers_only_itself_and_narrower_ones() {
        let grant = |uri: &str| Grant::from_uri(&format!("esker:{uri}")).expect(uri);
        for (wide, narrow) in [
            ("admin", "monitor"),
            ("admin", "client?safe-point"),
            ("client?safe-point", "client"),
            ("client", "read-only"),
            ("client", "client?keyspace=a"),
            ("client?prefix=a", "client?prefix=ab"),
            ("client?keyspace=a", "read-only?keyspace=a"),
        ] {
            let (wide, narrow) = (grant(wide), grant(narrow));
            assert!(covers(&wide, &wide) && covers(&wide, &narrow), "{wide}; {narrow}");
            assert!(!covers(&narrow, &wide), "{wide}; {narrow}");
        }
        for (one, other) in [
            ("client", "monitor"),
            ("client?prefix=a", "client?prefix=b"),
            ("client?prefix=a", "client?keyspace=a"),
            ("client?keyspace=a", "client?keyspace=b"),
            ("client?prefix=a", "read-only"),
        ] {
            let (one, other) = (grant(one), grant(other));
            assert!(!covers(&one, &other) && !covers(&other, &one), "{one}; {other}");
        }
    }
}
