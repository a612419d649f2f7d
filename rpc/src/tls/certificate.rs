//! The content of an X.509 certificate, as plain data.

use std::net::IpAddr;
use std::time::SystemTime;

/// The fields of a certificate that identify its holder.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certificate {
    /// The subject, for messages, such as `O=Esker, CN=node`. Control characters are escaped.
    pub subject: String,
    /// The subject of the CA that signed it.
    pub issuer: String,
    /// The subject alternative names that are host names.
    pub dns_names: Vec<String>,
    /// The subject alternative names that are IP addresses.
    pub ip_addresses: Vec<IpAddr>,
    /// The serial number in lower-case hexadecimal, two digits a byte.
    pub serial: String,
    /// The start of its validity.
    pub not_before: SystemTime,
    /// The end of its validity.
    pub not_after: SystemTime,
    /// Whether it may sign others.
    pub is_ca: bool,
    /// The X.509 version, 1 to 3. TLS needs 3.
    pub version: u32,
}

impl Certificate {
    /// The host names and IP addresses that it is valid for.
    pub fn hosts(&self) -> Vec<String> {
        let names = self.dns_names.iter().map(|name| name.escape_debug().to_string());
        names.chain(self.ip_addresses.iter().map(IpAddr::to_string)).collect()
    }
}
