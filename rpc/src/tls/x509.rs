//! Parsing of certificates. Nothing here checks a signature.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use esker_common::text::without_bom;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{
    ASN1Time, FromDer, GeneralName, ParsedExtension, X509Certificate, X509Extension, X509Name,
};

use super::{Certificate, Holder, TlsError};

/// The most characters of a name that a message shows. Anybody can present a certificate.
const MAX_NAME_CHARS: usize = 256;

/// The last second that RFC 3339 can write.
const MAX_TIME_SECONDS: i64 = 253_402_300_799;

/// A CA, as certificates and revocation lists refer to it. A new CA may have the old one's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Issuer {
    /// The DER of its name, in hexadecimal.
    name: String,
    /// In hexadecimal.
    key_id: Option<String>,
}

impl Issuer {
    pub(super) fn of(name: &X509Name<'_>, extensions: &[X509Extension<'_>]) -> Issuer {
        let key_id = extensions.iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => {
                authority.key_identifier.as_ref().map(|id| hex(id.0))
            }
            _ => None,
        });
        Issuer { name: hex(name.as_raw()), key_id }
    }

    pub(super) fn is_same(&self, other: &Issuer) -> bool {
        let key_ids = self.key_id.as_ref().zip(other.key_id.as_ref());
        self.name == other.name && key_ids.is_none_or(|(ours, theirs)| ours == theirs)
    }

    pub(super) fn has_same_key(&self, other: &Issuer) -> bool {
        self.key_id.is_some() && self.key_id == other.key_id
    }
}

/// A certificate, and what links it to others.
#[derive(Debug)]
pub(super) struct Parsed {
    pub(super) certificate: Certificate,
    pub(super) issuer: Issuer,
    /// How the certificates that it signs refer to it.
    pub(super) subject: Issuer,
    pub(super) holder: Holder,
    /// Whether it may sign certificates. RFC 5280, 6.1.4 (k) and (n).
    pub(super) may_sign: bool,
}

impl Parsed {
    pub(super) fn new(der: &[u8]) -> Result<Parsed, String> {
        let (_, x509) = X509Certificate::from_der(der)
            .map_err(|error| format!("is no X.509 certificate ({error})"))?;
        let mut certificate = Certificate {
            subject: printable(x509.subject()),
            issuer: printable(x509.issuer()),
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            serial: serial(x509.raw_serial()),
            not_before: time(x509.validity().not_before),
            not_after: time(x509.validity().not_after),
            is_ca: x509.is_ca(),
            version: x509.version().0.saturating_add(1),
        };
        let mut subject = Issuer { name: hex(x509.subject().as_raw()), key_id: None };
        for extension in x509.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => subject.key_id = Some(hex(id.0)),
                ParsedExtension::SubjectAlternativeName(names) => {
                    names.general_names.iter().for_each(|name| certificate.add_name(name));
                }
                _ => {}
            }
        }
        // A root of version 1 has no extensions in which it could say that it is a CA.
        let is_old_root = certificate.version == 1 && x509.subject() == x509.issuer();
        let may_sign = (certificate.is_ca || is_old_root)
            && x509.key_usage().is_ok_and(|usage| usage.is_none_or(|it| it.value.key_cert_sign()));
        let issuer = Issuer::of(x509.issuer(), x509.extensions());
        Ok(Parsed { certificate, issuer, subject, holder: Holder::of(&x509), may_sign })
    }
}

impl Certificate {
    /// Reads a certificate in DER, without verifying it.
    ///
    /// # Errors
    /// When the bytes are not a certificate.
    pub fn parse(der: &[u8]) -> Result<Certificate, TlsError> {
        Parsed::new(der)
            .map(|parsed| parsed.certificate)
            .map_err(|why| TlsError(format!("it {why}")))
    }

    /// Reads all certificates of a PEM file, without verifying them.
    ///
    /// # Errors
    /// When it has none, or a malformed one.
    pub fn parse_pem(pem: &[u8]) -> Result<Vec<Certificate>, TlsError> {
        let all = certificates(pem).map_err(|why| TlsError(format!("it {why}")))?;
        Ok(all.into_iter().map(|(_, parsed)| parsed.certificate).collect())
    }

    fn add_name(&mut self, name: &GeneralName<'_>) {
        match *name {
            GeneralName::DNSName(name) => self.dns_names.push(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                self.ip_addresses.extend(ip);
            }
            _ => {}
        }
    }
}

/// The certificates of a PEM file: at least one. An error continues a sentence about the file.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<(CertificateDer<'static>, Parsed)>, String> {
    let mut all = Vec::new();
    for der in CertificateDer::pem_slice_iter(without_bom(pem)) {
        let der = der.map_err(|_| "is malformed or incomplete PEM".to_owned())?;
        let parsed = Parsed::new(&der)?;
        all.push((der, parsed));
    }
    if all.is_empty() {
        return Err(
            "has no certificate in PEM (`-----BEGIN CERTIFICATE-----`, saved as UTF-8)".into()
        );
    }
    Ok(all)
}

/// A serial number in hexadecimal, without the leading zeros that DER adds to keep it positive.
pub(super) fn serial(bytes: &[u8]) -> String {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    hex(&bytes[zeros.min(bytes.len().saturating_sub(1))..])
}

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xF]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

fn time(time: ASN1Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(time.timestamp().clamp(0, MAX_TIME_SECONDS) as u64)
}

fn printable(name: &X509Name<'_>) -> String {
    let mut text = String::new();
    for character in name.to_string().chars().take(MAX_NAME_CHARS) {
        if character.is_control() {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text
}
