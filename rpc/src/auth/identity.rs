//! Identities: the names of a certificate, with the grant that it states or that the role table gives it.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use bytes::Bytes;
use esker_common::text::Inert;

use super::grant::{Grant, GrantError, Role, SCHEME, Tenant, unescape};

/// The names in a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateNames {
    /// The subject's common name; empty if it has none.
    pub common_name: String,
    /// The serial number in lower-case hexadecimal digits.
    pub serial: String,
    /// The DNS names and IP addresses among the subject alternative names.
    pub hosts: Vec<String>,
    /// The URIs among the subject alternative names.
    pub uris: Vec<String>,
}

impl CertificateNames {
    /// Reads the names of a certificate, without verifying it.
    ///
    /// # Errors
    /// When the bytes are not an X.509 certificate in DER.
    #[cfg(feature = "tls")]
    pub fn from_der(der: &[u8]) -> Result<CertificateNames, IdentityError> {
        use x509_parser::extensions::GeneralName;

        let unreadable =
            |why: String| IdentityError(format!("the certificate is malformed: {why}"));
        let (_, certificate) =
            x509_parser::parse_x509_certificate(der).map_err(|it| unreadable(it.to_string()))?;
        let common_name = certificate.subject().iter_common_name().last();
        let mut names = CertificateNames {
            common_name: common_name.and_then(|it| it.as_str().ok()).unwrap_or_default().to_owned(),
            serial: certificate.tbs_certificate.serial.to_str_radix(16),
            ..CertificateNames::default()
        };
        let alternatives =
            certificate.subject_alternative_name().map_err(|it| unreadable(it.to_string()))?;
        for name in alternatives.iter().flat_map(|extension| &extension.value.general_names) {
            match name {
                GeneralName::DNSName(host) => names.hosts.push((*host).to_owned()),
                GeneralName::URI(uri) => names.uris.push((*uri).to_owned()),
                GeneralName::IPAddress(octets) => {
                    let v4 = <[u8; 4]>::try_from(*octets).map(IpAddr::from);
                    let address = v4.or_else(|_| <[u8; 16]>::try_from(*octets).map(IpAddr::from));
                    names.hosts.extend(address.ok().map(|address| address.to_string()));
                }
                _ => {}
            }
        }
        Ok(names)
    }

    /// All names, the common name first.
    fn all(&self) -> impl Iterator<Item = &String> {
        let names = std::iter::once(&self.common_name).chain(&self.hosts).chain(&self.uris);
        names.filter(|name| !name.is_empty())
    }
}

/// Why a certificate has no identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct IdentityError(String);

/// The holder of a verified certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    name: String,
    serial: String,
    hosts: Vec<String>,
    grant: Grant,
}

impl Identity {
    /// The identity of a certificate with these names. A row of `table` takes precedence over the grant
    /// that the certificate states.
    ///
    /// # Errors
    /// When the certificate has no role, or more than one.
    pub fn new(names: CertificateNames, table: &RoleTable) -> Result<Identity, IdentityError> {
        let name = names.all().next().cloned().unwrap_or_default();
        let refuse = |why: String| {
            IdentityError(format!("certificate `{}` (serial {}) {why}", Inert(&name), names.serial))
        };
        let mut grants: Vec<Grant> =
            names.all().filter_map(|name| table.grants.get(name)).cloned().collect();
        if grants.is_empty() {
            let stated = names.uris.iter().filter(|uri| uri.starts_with(SCHEME));
            grants = stated
                .map(|uri| Grant::from_uri(uri))
                .collect::<Result<_, _>>()
                .map_err(|error| refuse(format!("has an invalid role: {error}")))?;
        }
        grants.dedup();
        let grant = match grants.as_slice() {
            [grant] => grant.clone(),
            [] => {
                return Err(refuse(
                    "has no role: issue it with `esker cert`, or add its name to the role table"
                        .to_owned(),
                ));
            }
            [first, second, ..] => {
                return Err(refuse(format!("has more than one role: {first}; {second}")));
            }
        };
        Ok(Identity { name, serial: names.serial, hosts: names.hosts, grant })
    }

    /// The identity of a certificate that the caller has verified.
    ///
    /// # Errors
    /// When the certificate is malformed, or as for [`new`](Self::new).
    #[cfg(feature = "tls")]
    pub fn from_der(der: &[u8], table: &RoleTable) -> Result<Identity, IdentityError> {
        Identity::new(CertificateNames::from_der(der)?, table)
    }

    /// The common name, or else the first subject alternative name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The certificate's serial number in lower-case hexadecimal digits.
    pub fn serial(&self) -> &str {
        &self.serial
    }

    /// The DNS names and IP addresses that the certificate is for.
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// What the holder may do.
    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    /// The role of its grant.
    pub fn role(&self) -> Role {
        self.grant.role()
    }

    /// Whether a client that dials `address` (`host:port`) would accept this certificate.
    pub fn is_valid_for(&self, address: &str) -> bool {
        let address = address.split_once("://").map_or(address, |(_, address)| address);
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_matches(['[', ']']).trim_end_matches('.');
        if let Ok(ip) = host.parse::<IpAddr>() {
            return self.hosts.iter().any(|own| own.parse() == Ok(ip));
        }
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.hosts.iter().any(|own| match own.strip_prefix("*.") {
            Some(domain) => parent.is_some_and(|parent| parent.eq_ignore_ascii_case(domain)),
            None => own.eq_ignore_ascii_case(host),
        })
    }
}

/// Why a role table cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RoleTableError(String);

/// The roles of certificates that state none, by their common name or any subject alternative name.
/// Names match whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleTable {
    grants: HashMap<String, Grant>,
}

impl RoleTable {
    /// Reads a table in TOML:
    ///
    /// ```toml
    /// "db-1.example.com" = "node"
    /// billing = { role = "client", prefix = 'billing/' }
    /// shop = { role = "read-only", keyspace = "shop" }
    /// collector = { role = "client", safe-point = true }
    /// ```
    ///
    /// # Errors
    /// At the first mistake, with its line or the name of its row.
    pub fn parse(file: &[u8]) -> Result<RoleTable, RoleTableError> {
        let text = str::from_utf8(file).map_err(|_| {
            RoleTableError("the role table is not UTF-8 text: save it as UTF-8".to_owned())
        })?;
        let rows: BTreeMap<String, toml::Value> = toml::from_str(text).map_err(|error| {
            let before = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(before).filter(|byte| *byte == b'\n').count();
            RoleTableError(format!("line {line} of the role table: {}", Inert(error.message())))
        })?;
        let mut table = RoleTable::default();
        for (name, row) in rows {
            let grant = grant_of(&row).map_err(|why| {
                RoleTableError(format!("`{}` in the role table: {why}", Inert(&name)))
            })?;
            table.insert(name, grant);
        }
        Ok(table)
    }

    /// Gives the certificates with this name a grant.
    pub fn insert(&mut self, name: impl Into<String>, grant: Grant) {
        self.grants.insert(name.into(), grant);
    }
}

fn grant_of(row: &toml::Value) -> Result<Grant, String> {
    use toml::Value;

    let why = |error: GrantError| error.to_string();
    let fields = match row {
        Value::String(role) => return role.parse::<Role>().map(Grant::from).map_err(why),
        Value::Table(fields) => fields,
        _ => return Err("expected a role, such as \"client\"".to_owned()),
    };
    let Some(Value::String(role)) = fields.get("role") else {
        return Err("expected a field `role`; a name with dots needs quotes".to_owned());
    };
    let (mut tenant, mut safe_point) = (None, false);
    for (field, value) in fields {
        let named = match (field.as_str(), value) {
            ("role", _) => continue,
            ("safe-point", Value::Boolean(value)) => {
                safe_point = *value;
                continue;
            }
            ("keyspace", Value::String(name)) => Tenant::Keyspace(name.clone()),
            ("prefix", Value::String(prefix)) => Tenant::Prefix(
                printable_bytes(prefix)
                    .ok_or("a backslash in a prefix begins `\\xNN` or `\\\\`")?,
            ),
            _ => {
                return Err(format!(
                    "unexpected `{}`: the fields are role, keyspace and prefix, which are strings, and \
                     safe-point, which is true or false",
                    Inert(field)
                ));
            }
        };
        if tenant.replace(named).is_some() {
            return Err("a client has a keyspace or a prefix, not both".to_owned());
        }
    }
    Grant::new(role.parse().map_err(why)?, tenant, safe_point).map_err(why)
}

/// Reads the form of [`esker_common::text::Printable`].
fn printable_bytes(text: &str) -> Option<Bytes> {
    let text = text.replace("\\\\", "\\x5C");
    (text.matches('\\').count() == text.matches("\\x").count()).then(|| unescape(&text, "\\x"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(common_name: &str, hosts: &[&str], uris: &[&str]) -> CertificateNames {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        CertificateNames {
            common_name: common_name.to_owned(),
            serial: "1f".to_owned(),
            hosts: owned(hosts),
            uris: owned(uris),
        }
    }

    const TABLE: &str = r#"
        "db-1.example.com" = "node"
        "spiffe://example.com/ops" = "admin"
        files = { role = "client", prefix = 'jfs\xFD\\' }
    "#;

    #[test]
    fn the_table_matches_whole_names_and_overrides_the_certificate() {
        let table = RoleTable::parse(TABLE.as_bytes()).unwrap();
        let uri = |names| Identity::new(names, &table).map(|it| it.grant().to_uri()).ok();
        assert_eq!(uri(names("", &["db-1.example.com"], &[])).unwrap(), "esker:node");
        assert_eq!(uri(names("a", &[], &["spiffe://example.com/ops"])).unwrap(), "esker:admin");
        let files = uri(names("files", &[], &["esker:admin"]));
        assert_eq!(files.unwrap(), "esker:client?prefix=jfs%FD%5C");
        assert_eq!(uri(names("other", &[], &["esker:monitor"])).unwrap(), "esker:monitor");
        assert_eq!(uri(names("file", &["db-1.example.com.evil"], &[])), None);
    }

    #[test]
    fn a_certificate_with_two_roles_has_none() {
        let table = RoleTable::parse(TABLE.as_bytes()).unwrap();
        let stated = names("a", &[], &["esker:client", "esker:admin"]);
        for names in [stated, names("files", &["db-1.example.com"], &[])] {
            let error = Identity::new(names, &table).unwrap_err().to_string();
            assert!(error.contains("more than one role"), "{error}");
        }
    }

    #[test]
    fn a_mistake_in_the_table_is_named() {
        let mistakes = [
            ("a = \"root\"", "`root` is not a role"),
            ("db.example.com = \"node\"", "needs quotes"),
            ("\na = node", "line 2"),
            ("a = { role = \"client\", prefx = \"a\" }", "unexpected `prefx`"),
            ("a = { role = \"client\", prefix = 'a\\n' }", "a backslash"),
            ("a = { role = \"client\", prefix = \"a\", keyspace = \"b\" }", "not both"),
        ];
        for (table, expected) in mistakes {
            let error = RoleTable::parse(table.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(RoleTable::parse("\u{FEFF}# roles\r\na = \"admin\"\r\n".as_bytes()).is_ok());
        let utf16 = RoleTable::parse(b"\xFF\xFEa\0").unwrap_err().to_string();
        assert!(utf16.contains("save it as UTF-8"), "{utf16}");
    }

    #[test]
    fn a_certificate_is_valid_for_the_addresses_of_its_hosts() {
        let names = names("node", &["DB-1", "*.db.example", "10.0.0.1", "::1"], &["esker:node"]);
        let node = Identity::new(names, &RoleTable::default()).unwrap();
        for own in ["db-1:1", "a.db.example.:1", "10.0.0.1:1", "[0::1]:1", "https://db-1:1"] {
            assert!(node.is_valid_for(own), "{own}");
        }
        for other in ["db-10:1", "db.example:1", "a.b.db.example:1", "10.0.0.11:1", ""] {
            assert!(!node.is_valid_for(other), "{other}");
        }
    }
}
