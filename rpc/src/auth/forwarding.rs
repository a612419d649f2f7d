//! The header by which a node that forwards a call names its caller.
//!
//! It is trusted only from callers that have all rights, so it can only take rights away. It carries no
//! hosts, so a forwarded call never speaks as a store.

use std::net::SocketAddr;

use axum::http::HeaderValue;

use super::grant::{escape, unescape};
use super::identity::{CertificateNames, Identity, RoleTable};

/// Its value is the caller's address, and with TLS its grant, serial number and name, with commas between.
pub(super) const CALLER_HEADER: &str = "esker-caller";

pub(super) fn caller_header(
    identity: Option<&Identity>,
    address: Option<SocketAddr>,
) -> HeaderValue {
    let mut parts = vec![address.map(|address| address.to_string()).unwrap_or_default()];
    if let Some(it) = identity {
        parts.extend([
            it.grant().to_uri(),
            escape(it.serial().as_bytes()),
            escape(it.name().as_bytes()),
        ]);
    }
    HeaderValue::try_from(parts.join(",")).expect("every part is printable ASCII")
}

/// The caller that a header names; `None` if it is malformed.
pub(super) fn caller(header: &HeaderValue) -> Option<(Option<Identity>, Option<SocketAddr>)> {
    let text = |part: &str| String::from_utf8(unescape(part, "%")?.into()).ok();
    match header.to_str().ok()?.split(',').collect::<Vec<_>>()[..] {
        [address] => Some((None, address.parse().ok())),
        [address, grant, serial, name] => {
            let names = CertificateNames {
                common_name: text(name)?,
                serial: text(serial)?,
                hosts: Vec::new(),
                uris: vec![grant.to_owned()],
            };
            Some((Some(Identity::new(names, &RoleTable::default()).ok()?), address.parse().ok()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_caller_keeps_its_name_and_grant_but_no_host() {
        let names = |hosts| CertificateNames {
            common_name: "Zo\u{EB}, 100 %\n".to_owned(),
            serial: "1f".to_owned(),
            hosts,
            uris: vec!["esker:client?prefix=%2C".to_owned()],
        };
        let identity = |hosts| Identity::new(names(hosts), &RoleTable::default()).ok();
        let address = "[::1]:7".parse().ok();
        let header = caller_header(identity(vec!["db-1".to_owned()]).as_ref(), address);
        assert_eq!(caller(&header), Some((identity(Vec::new()), address)));
        assert_eq!(caller(&caller_header(None, address)), Some((None, address)));
        assert_eq!(caller(&HeaderValue::from_static(",esker:root,1,a")), None);
    }
}
