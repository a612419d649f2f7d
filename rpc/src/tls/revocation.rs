//! Revocations: the entries of all lists (CRLs) that a process has read.
//!
//! The set only grows. So a list that is replaced by an older one, or deleted, admits nobody again.
//! A node also saves the set in its data directory, and adds it to what it reads at the next start.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use esker_common::text::without_bom;
use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate, X509Error};

use super::TlsError;
use super::trust::Authorities;
use super::x509::{self, Issuer, Parsed};

/// The prefix of the organizational unit that states a [`Holder`]'s generation.
const GENERATION_PREFIX: &str = "generation ";

/// The longest serial number that RFC 5280 allows.
const MAX_SERIAL_BYTES: usize = 20;

/// The version of the file of saved revocations.
const FORMAT_VERSION: u32 = 1;

/// The holder to whom a certificate is issued.
///
/// A CA may have no record of the certificates of a name, so it revokes the name itself: its list
/// gets an entry whose serial number is a hash of the holder. That is a standard list, and other
/// programs take the entry for a certificate that they never see. A name that is used again after
/// its revocation has the next generation, so no clock has to tell old certificates from new ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The subject's common name.
    pub name: String,
    /// How often the name had been revoked when the certificate was issued.
    pub generation: u16,
}

impl Holder {
    /// The holder that a certificate names.
    pub fn of(certificate: &X509Certificate<'_>) -> Holder {
        let subject = certificate.subject();
        let name = subject.iter_common_name().last().and_then(|name| name.as_str().ok());
        let generation = subject
            .iter_organizational_unit()
            .find_map(|unit| unit.as_str().ok()?.strip_prefix(GENERATION_PREFIX)?.parse().ok());
        Holder { name: name.unwrap_or_default().to_owned(), generation: generation.unwrap_or(0) }
    }

    /// The organizational unit that the subject of its certificates needs.
    pub fn organizational_unit(&self) -> Option<String> {
        (self.generation > 0).then(|| format!("{GENERATION_PREFIX}{}", self.generation))
    }

    /// The serial number, in big-endian bytes, that revokes all its certificates.
    pub fn revocation_serial(&self) -> Vec<u8> {
        let text = format!("esker holder {} {}", self.generation, self.name);
        let mut serial = digest(&SHA256, text.as_bytes()).as_ref()[..MAX_SERIAL_BYTES].to_vec();
        // Positive, and without a leading zero.
        serial[0] = (serial[0] >> 2) | 0x40;
        serial
    }
}

/// The serial numbers that one CA has revoked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Revoked {
    issuer: Issuer,
    serials: BTreeSet<String>,
}

/// All revocations, with one element for each CA.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Revocations(Vec<Revoked>);

#[derive(Serialize, Deserialize)]
struct Saved<T> {
    version: u32,
    revoked: T,
}

impl Revocations {
    /// Whether the certificate is revoked, by its serial number or by its holder's name.
    pub(super) fn contains(&self, parsed: &Parsed) -> bool {
        self.0.iter().filter(|of_ca| of_ca.issuer.is_same(&parsed.issuer)).any(|of_ca| {
            of_ca.serials.contains(&parsed.certificate.serial)
                || of_ca.serials.contains(&x509::serial(&parsed.holder.revocation_serial()))
        })
    }

    pub(super) fn merge(&mut self, other: Revocations) {
        other.0.into_iter().for_each(|revoked| self.insert(revoked));
    }

    fn insert(&mut self, revoked: Revoked) {
        match self.0.iter_mut().find(|known| known.issuer == revoked.issuer) {
            Some(known) => known.serials.extend(revoked.serials),
            None => self.0.push(revoked),
        }
    }

    /// The entries of a file of lists in PEM or DER. A list stays in effect after its `nextUpdate`,
    /// too. An error continues a sentence about the file.
    pub(super) fn parse(bytes: &[u8], authorities: &Authorities) -> Result<Self, String> {
        let blocks: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(without_bom(bytes)).collect();
        let blocks = blocks.map_err(|_| "is malformed or incomplete PEM".to_owned())?;
        let decoded: Vec<u8> = blocks.iter().flat_map(|der| der.iter().copied()).collect();
        let mut remainder = if blocks.is_empty() { bytes } else { &decoded[..] };
        let mut all = Revocations::default();
        while all.0.is_empty() || !remainder.is_empty() {
            let (after, list) = CertificateRevocationList::from_der(remainder).map_err(|_| {
                "is not a certificate revocation list (CRL) in PEM or DER; save PEM as UTF-8"
                    .to_owned()
            })?;
            let issuer = Issuer::of(list.issuer(), list.extensions());
            if has_wrong_signature(&list, &issuer, authorities) {
                return Err("has a revocation list with a wrong signature; copy it again".into());
            }
            let entries = list.iter_revoked_certificates();
            let serials = entries.map(|entry| x509::serial(entry.raw_serial())).collect();
            all.insert(Revoked { issuer, serials });
            remainder = after;
        }
        Ok(all)
    }

    /// Reads what [`save`](Self::save) has written. Without the file, nothing is revoked.
    pub(super) fn load(path: &Path) -> Result<Revocations, TlsError> {
        let failed = |why: String| {
            TlsError(format!(
                "cannot read the saved revocations in {}: {why}; put every CA's newest list into \
                 the folder of certificates, and delete that file",
                path.display()
            ))
        };
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read.map_err(|error| failed(error.to_string()))?,
        };
        let Saved::<Revocations> { version, revoked } =
            serde_json::from_slice(&bytes).map_err(|error| failed(error.to_string()))?;
        if version != FORMAT_VERSION {
            return Err(failed(format!("it has the unknown format {version}")));
        }
        Ok(revoked)
    }

    /// Replaces a private file, atomically and durably.
    pub(super) fn save(&self, path: &Path) -> Result<(), TlsError> {
        let write = || -> io::Result<()> {
            let new = path.with_extension("new");
            let mut file =
                File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
            file.write_all(&serde_json::to_vec(&Saved {
                version: FORMAT_VERSION,
                revoked: self,
            })?)?;
            file.sync_all()?;
            fs::rename(new, path)?;
            path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
        };
        write().map_err(|error| {
            TlsError(format!("cannot save the revocations in {}: {error}", path.display()))
        })
    }
}

/// Whether the list names a CA in the bundle as its issuer, but is not signed by that CA.
///
/// The list of an intermediate CA that only clients present cannot be checked, and neither can an
/// unknown algorithm. Such a list is trusted as the bundle beside it is: it can only shut callers out.
fn has_wrong_signature(
    list: &CertificateRevocationList<'_>,
    issuer: &Issuer,
    authorities: &Authorities,
) -> bool {
    let is_claimed = |ca: &Parsed| ca.subject.is_same(issuer) || ca.subject.has_same_key(issuer);
    let claimed = authorities.all.iter().filter(|(_, ca)| is_claimed(ca));
    let mut claimed = claimed.filter_map(|(der, _)| X509Certificate::from_der(der).ok()).peekable();
    claimed.peek().is_some()
        && claimed.all(|(_, ca)| {
            list.verify_signature(ca.public_key()) == Err(X509Error::SignatureVerificationError)
        })
}
