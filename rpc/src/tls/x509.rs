//! Parsing of certificates and revocation lists. Nothing here checks a signature.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{
    ASN1Time, CertificateRevocationList, FromDer, GeneralName, ParsedExtension, X509Certificate,
    X509Extension, X509Name,
};

use super::{Certificate, TlsError};
use crate::text::to_utf8;

/// The most characters of a name that a message shows. Anybody can present a certificate.
const MAX_NAME_CHARS: usize = 256;

/// The last second that RFC 3339 can write.
const MAX_TIME_SECONDS: i64 = 253_402_300_799;

/// A CA, as certificates and revocation lists refer to it. A new CA may have the old one's name.
#[derive(Debug)]
pub(super) struct Issuer {
    name: Vec<u8>,
    key_id: Option<Vec<u8>>,
}

impl Issuer {
    fn of(name: &X509Name<'_>, extensions: &[X509Extension<'_>]) -> Issuer {
        let key_id = extensions.iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => {
                authority.key_identifier.as_ref().map(|id| id.0.to_vec())
            }
            _ => None,
        });
        Issuer { name: name.as_raw().to_vec(), key_id }
    }

    pub(super) fn is_same(&self, other: &Issuer) -> bool {
        let key_ids = self.key_id.as_ref().zip(other.key_id.as_ref());
        self.name == other.name && key_ids.is_none_or(|(ours, theirs)| ours == theirs)
    }
}

/// A certificate, and what links it to others.
#[derive(Debug)]
pub(super) struct Parsed {
    pub(super) certificate: Certificate,
    pub(super) issuer: Issuer,
    /// How the certificates that it signs refer to it.
    pub(super) subject: Issuer,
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
        let mut subject = Issuer { name: x509.subject().as_raw().to_vec(), key_id: None };
        for extension in x509.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => subject.key_id = Some(id.0.to_vec()),
                ParsedExtension::SubjectAlternativeName(names) => {
                    names.general_names.iter().for_each(|name| certificate.add_name(name));
                }
                _ => {}
            }
        }
        Ok(Parsed { certificate, issuer: Issuer::of(x509.issuer(), x509.extensions()), subject })
    }
}

impl Certificate {
    /// Reads a certificate in DER, without verifying it.
    ///
    /// # Errors
    /// When the bytes are none.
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
    for der in CertificateDer::pem_slice_iter(&to_utf8(pem)) {
        let der = der.map_err(|_| "is malformed or incomplete PEM".to_owned())?;
        let parsed = Parsed::new(&der)?;
        all.push((der, parsed));
    }
    if all.is_empty() {
        return Err("has no certificate in PEM (`-----BEGIN CERTIFICATE-----`)".into());
    }
    Ok(all)
}

/// The certificates that one CA has revoked. A list is as trusted as the CA bundle beside it, and
/// holds after its `nextUpdate`, too.
#[derive(Debug)]
pub(super) struct RevocationList {
    issuer: Issuer,
    serials: HashSet<String>,
}

impl RevocationList {
    /// The lists of a file in PEM or DER. An error continues a sentence about the file.
    pub(super) fn parse_all(bytes: &[u8]) -> Result<Vec<RevocationList>, String> {
        let lists: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(&to_utf8(bytes)).collect();
        let lists = lists.map_err(|_| "is malformed or incomplete PEM".to_owned())?;
        if !lists.is_empty() {
            return lists.iter().map(|der| Self::parse(der).map(|(list, _)| list)).collect();
        }
        let (mut lists, mut remainder) = (Vec::new(), bytes);
        while lists.is_empty() || !remainder.is_empty() {
            let (list, after) = Self::parse(remainder)?;
            lists.push(list);
            remainder = after;
        }
        Ok(lists)
    }

    fn parse(der: &[u8]) -> Result<(RevocationList, &[u8]), String> {
        let (remainder, list) = CertificateRevocationList::from_der(der)
            .map_err(|_| "is no certificate revocation list (CRL) in PEM or DER".to_owned())?;
        let serials = list.iter_revoked_certificates().map(|it| serial(it.raw_serial())).collect();
        let issuer = Issuer::of(list.issuer(), list.extensions());
        Ok((RevocationList { issuer, serials }, remainder))
    }

    pub(super) fn revokes(&self, parsed: &Parsed) -> bool {
        self.serials.contains(&parsed.certificate.serial) && self.issuer.is_same(&parsed.issuer)
    }
}

/// Without the zeros that DER puts first to keep a number positive.
fn serial(bytes: &[u8]) -> String {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    let digits = &bytes[zeros.min(bytes.len().saturating_sub(1))..];
    digits.iter().map(|byte| format!("{byte:02x}")).collect()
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
