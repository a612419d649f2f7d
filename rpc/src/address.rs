//! `HOST:PORT` addresses: their syntax and their canonical spelling. Every address that an operator,
//! a program or another node supplies is parsed here.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

/// The longest host name, and the longest label in one (RFC 1035).
const MAX_NAME_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// A host and a port, in canonical spelling: a name is lower case and has no trailing dot, and an IP
/// address is written as the standard library prints it. Names are not resolved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    host: Host,
    port: u16,
}

/// The host of an [`Address`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    Name(String),
    Ip(IpAddr),
}

/// Why a text is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not an address: {reason}; write HOST:PORT")]
pub struct AddressError {
    text: String,
    reason: String,
}

impl Address {
    /// Parses an address to listen on. Unlike [`FromStr`], it accepts port 0, which means any free port.
    ///
    /// # Errors
    /// When the text is not an address.
    pub fn to_listen_on(text: &str) -> Result<Self, AddressError> {
        Address::parse(text, 0).map_err(|reason| AddressError { text: text.into(), reason })
    }

    fn parse(text: &str, min_port: u16) -> Result<Self, String> {
        let text = text.trim();
        if text.is_empty() {
            return Err("it is empty".into());
        }
        let text = match text.split_once("://") {
            Some((scheme, address)) if scheme.eq_ignore_ascii_case("http") => address,
            Some((scheme, _)) => {
                return Err(format!(
                    "leave out the scheme `{scheme}://`, because certificates turn on TLS"
                ));
            }
            None => text,
        };
        let (host, port) =
            text.trim_end_matches('/').rsplit_once(':').ok_or("the port is missing")?;
        let host = Host::parse(host)?;
        // `u16::from_str` would accept a plus sign.
        let is_digits = port.bytes().all(|byte| byte.is_ascii_digit());
        match port.parse::<u16>() {
            Ok(port) if is_digits && port >= min_port => Ok(Address { host, port }),
            _ => Err(format!("`{port}` is not a port from 1 to 65535")),
        }
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// This address with another port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        Address { host: self.host.clone(), port }
    }

    /// Whether the host is `0.0.0.0` or `[::]`, which stand for every address of a machine.
    pub fn is_unspecified(&self) -> bool {
        matches!(self.host, Host::Ip(ip) if ip.is_unspecified())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Name(name) => write!(f, "{name}:{}", self.port),
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(f),
        }
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        Address::parse(text, 1).map_err(|reason| AddressError { text: text.into(), reason })
    }
}

impl Host {
    fn parse(text: &str) -> Result<Self, String> {
        let refused = || {
            format!("`{text}` is not a host name, an IPv4 address or an IPv6 address in brackets")
        };
        if let Some(tail) = text.strip_prefix('[') {
            let inner = tail.strip_suffix(']').ok_or_else(refused)?;
            let ip: Ipv6Addr = inner.parse().map_err(|_| refused())?;
            // ::ffff:10.0.0.1 is another name for 10.0.0.1.
            return Ok(Host::Ip(ip.to_canonical()));
        }
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        if name.is_empty() {
            return Err("the host is missing".into());
        }
        let is_label = |label: &str| {
            let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
            (1..=MAX_LABEL_BYTES).contains(&label.len())
                && label.bytes().all(allowed)
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        if name.len() > MAX_NAME_BYTES || !name.split('.').all(is_label) {
            return Err(refused());
        }
        // Resolvers read a name that ends in a number, such as `127.1`, as an IPv4 address. That
        // would give one address several spellings.
        let last = name.rsplit('.').next().unwrap_or_default();
        let is_number = last.bytes().all(|byte| byte.is_ascii_digit())
            || last
                .strip_prefix("0x")
                .is_some_and(|tail| tail.bytes().all(|byte| byte.is_ascii_hexdigit()));
        if is_number {
            let refused =
                |_| format!("`{text}` is not an IPv4 address of four numbers from 0 to 255");
            return name.parse().map(|ip| Host::Ip(IpAddr::V4(ip))).map_err(refused);
        }
        Ok(Host::Name(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Address {
        text.parse().expect("an address")
    }

    #[test]
    fn names_and_addresses_with_a_port_are_accepted() {
        for text in ["127.0.0.1:2379", "localhost:1", "db-1.example_net:65535", "[::1]:20160"] {
            assert_eq!(
                text.parse::<Address>().map(|address| address.to_string()),
                Ok(text.to_owned())
            );
        }
    }

    #[test]
    fn an_address_has_one_spelling() {
        for (one, other) in [
            ("LocalHost:1", "localhost:1"),
            ("db.example.:1", "db.example:1"),
            (" a:1 ", "a:1"),
            ("[0:0:0:0:0:0:0:1]:1", "[::1]:1"),
            ("[FE80::A]:1", "[fe80::a]:1"),
            ("[::ffff:10.0.0.1]:1", "10.0.0.1:1"),
            ("a:0001", "a:1"),
        ] {
            assert_eq!(address(one), address(other));
            assert_eq!(address(one).to_string(), other);
        }
    }

    #[test]
    fn each_fault_is_named() {
        let assert_fault = |text: &str, fault: &str| {
            let error = text.parse::<Address>().expect_err(text).to_string();
            assert!(error.contains(text) && error.contains(fault), "{error}");
        };
        assert_fault("https://a:1", "leave out the scheme `https://`");
        assert_eq!(address(" HTTP://a:1/"), address("a:1"));
        assert_fault("localhost", "the port is missing");
        assert_fault("", "it is empty");
        assert_fault(" ", "it is empty");
        assert_fault(":2379", "the host is missing");
        assert_fault(".:2379", "the host is missing");
        for port in ["", "0", "65536", "+1", "x", " 1"] {
            assert_fault(&format!("a:{port}"), &format!("`{port}` is not a port"));
        }
        let long = "a".repeat(MAX_LABEL_BYTES + 1);
        let ipv6 = ["::1", "::", "[::1", "[zone]", "[fe80::1%lo]"];
        for host in ["a b", "a/b", "a,b", "a..b", "-a", &long].into_iter().chain(ipv6) {
            assert_fault(&format!("{host}:1"), &format!("`{host}` is not a host"));
        }
        for host in ["256.0.0.1", "1.2.3.4.5", "08.0.0.1", "a.1", "127.1", "0", "0x7f000001"] {
            assert_fault(&format!("{host}:1"), &format!("`{host}` is not an IPv4 address"));
        }
    }
}
