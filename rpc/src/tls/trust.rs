//! Decides whether a certificate is valid, and explains why if it is not.

use std::sync::Arc;
use std::time::SystemTime;

use humantime::format_rfc3339_seconds;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error, RootCertStore};

use super::credentials::Content;
use super::revocation::Revocations;
use super::x509::{self, Parsed};
use super::{Certificate, Refused, TlsError};
use crate::auth::{Identity, RoleTable};

/// What is wrong with a version 1 certificate.
pub(super) const VERSION_1: &str = "is an X.509 version 1 certificate; issue it again as version 3, \
                                    with extensions (`openssl x509 -req` needs `-extfile`)";

/// Intermediate CAs of a bundle that are followed upwards. They may have signed each other.
const MAX_CA_DEPTH: u32 = 6;

/// The CAs of a bundle.
#[derive(Debug)]
pub(super) struct Authorities {
    /// The bundle's name, for messages.
    name: String,
    pub(super) all: Vec<(CertificateDer<'static>, Parsed)>,
    /// Only for the signatures of a handshake, because it also trusts CAs that have expired.
    pub(super) signatures: Arc<dyn ClientCertVerifier>,
    provider: Arc<CryptoProvider>,
}

impl Authorities {
    pub(super) fn new(bundle: &Content, provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let name = bundle.name.clone();
        let unusable = |why: String| TlsError(format!("{name} {why}"));
        let no_ca = |error: &dyn std::error::Error| unusable(format!("has no usable CA: {error}"));
        let pem = bundle.bytes.as_ref().map_err(TlsError::clone)?;
        let (mut roots, all) = (RootCertStore::empty(), x509::certificates(pem).map_err(unusable)?);
        for (der, _) in &all {
            roots.add(der.clone()).map_err(|error| no_ca(&error))?;
        }
        let signatures =
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let signatures = signatures.build().map_err(|error| no_ca(&error))?;
        Ok(Authorities { name, all, signatures, provider: provider.clone() })
    }

    /// The certificates of the bundle that one of these names as its issuer.
    pub(super) fn issuers_of(&self, chain: &[Parsed]) -> impl Iterator<Item = &Parsed> {
        let all = self.all.iter().map(|(_, ca)| ca);
        all.filter(move |ca| chain.iter().any(|link| link.issuer.is_same(&ca.subject)))
    }

    /// Checks that a chain leads to a CA that is valid now. webpki accepts any certificate as a trust
    /// anchor, whatever its dates and constraints, so it is given only those that qualify.
    fn verify_path(
        &self,
        first: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: &Usage,
        now: SystemTime,
    ) -> Result<(), Error> {
        let anchors = self.all.iter().filter(|(_, ca)| anchor_fault(ca, now).is_none());
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(anchors.map(|(der, _)| der.clone()));
        let (roots, provider) = (Arc::new(roots), self.provider.clone());
        let no_anchor = |_| Error::from(CertificateError::UnknownIssuer);
        let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = UnixTime::since_unix_epoch(since_1970);
        match usage {
            Usage::Client => {
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
                verifier.map_err(no_anchor)?.verify_client_cert(first, intermediates, time)?;
            }
            Usage::Server(name) => {
                let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
                let verifier = verifier.map_err(no_anchor)?;
                verifier.verify_server_cert(first, intermediates, name, &[], time)?;
            }
        }
        Ok(())
    }

    /// Whether a certificate is revoked, or an intermediate CA above it that is in the bundle. Verification ends at
    /// such a CA, and the other side need not send it.
    fn is_revoked_above(
        &self,
        link: &Parsed,
        is_revoked: &impl Fn(&Parsed) -> bool,
        depth: u32,
    ) -> bool {
        let mut issuers = self.issuers_of(std::slice::from_ref(link)).peekable();
        let is_revoked_above = |ca: &Parsed| {
            depth > 0
                && !ca.issuer.is_same(&ca.subject)
                && self.is_revoked_above(ca, is_revoked, depth - 1)
        };
        // A CA that was renewed with its key may be in the bundle twice.
        is_revoked(link) || issuers.peek().is_some() && issuers.all(is_revoked_above)
    }
}

/// Why a certificate of the bundle cannot vouch for others, to continue a sentence about it.
fn anchor_fault(ca: &Parsed, now: SystemTime) -> Option<String> {
    if ca.may_sign { out_of_date(&ca.certificate, now) } else { Some("is not a CA".to_owned()) }
}

/// The CAs, revocations and roles that a process currently trusts.
#[derive(Clone, Debug)]
pub(super) struct Trust {
    pub(super) authorities: Arc<Authorities>,
    pub(super) revocations: Arc<Revocations>,
    pub(super) roles: Arc<RoleTable>,
}

/// The role in which a certificate is presented.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Usage {
    Client,
    /// A server, with the host name that was dialled.
    Server(ServerName<'static>),
}

/// A chain that was found valid.
#[derive(Debug)]
pub(super) struct Valid {
    /// The client's identity; `None` for a server.
    pub(super) identity: Option<Arc<Identity>>,
    /// When its first certificate became valid.
    pub(super) since: SystemTime,
    /// When the first of its certificates expires, its CA's included.
    pub(super) until: SystemTime,
}

/// A chain that was found invalid.
#[derive(Debug)]
pub(super) struct Invalid {
    /// Decides the alert that the other side gets.
    pub(super) error: Error,
    pub(super) refused: Refused,
}

impl Trust {
    /// Verifies a certificate, which intermediate CAs may follow.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        usage: &Usage,
        now: SystemTime,
    ) -> Result<Valid, Box<Invalid>> {
        let invalid = |error: Error, reason: &'static str, cause: String| {
            Box::new(Invalid { error, refused: Refused { reason, cause } })
        };
        let parsed: Result<Vec<_>, _> = chain.iter().map(|der| Parsed::new(der)).collect();
        let parsed = parsed.map_err(|why| {
            let error = CertificateError::BadEncoding.into();
            invalid(error, "certificate", format!("what was presented {why}"))
        })?;
        let (Some((first, intermediates)), Some(leaf)) = (chain.split_first(), parsed.first())
        else {
            let cause = "no certificate was presented".to_owned();
            return Err(invalid(Error::NoCertificatesPresented, "no_certificate", cause));
        };
        let certificate = &leaf.certificate;
        let about = |why: &str| format!("{} {why}", named(certificate));
        let authorities = &*self.authorities;
        if let Err(error) = authorities.verify_path(first, intermediates, usage, now) {
            let (reason, why) = explain(&error, &parsed, usage, authorities, now);
            return Err(invalid(error, reason, about(&why)));
        }
        let is_revoked = |link: &Parsed| self.revocations.contains(link);
        if parsed.iter().any(|link| authorities.is_revoked_above(link, &is_revoked, MAX_CA_DEPTH)) {
            let why =
                if is_revoked(leaf) { "is revoked" } else { "comes from a CA that is revoked" };
            return Err(invalid(CertificateError::Revoked.into(), "revoked", about(why)));
        }
        // A chain may have an expired certificate that it does not need.
        let links = parsed.iter().chain(authorities.issuers_of(&parsed));
        let ends = links.map(|link| link.certificate.not_after).filter(|end| *end >= now);
        let until = ends.fold(certificate.not_after, SystemTime::min);
        let identity =
            matches!(usage, Usage::Client).then(|| Identity::from_der(first, &self.roles));
        let identity = identity.transpose().map_err(|why| {
            let error = CertificateError::ApplicationVerificationFailure.into();
            invalid(error, "no_role", why.to_string())
        })?;
        Ok(Valid { identity: identity.map(Arc::new), since: certificate.not_before, until })
    }
}

/// A certificate as the subject of a sentence.
pub(super) fn named(certificate: &Certificate) -> String {
    let serial: String = certificate.serial.chars().take(40).collect();
    format!("the certificate `{}` (serial {serial})", certificate.subject)
}

/// Why a certificate is not valid at this time, to continue a sentence about it.
pub(super) fn out_of_date(certificate: &Certificate, now: SystemTime) -> Option<String> {
    if now < certificate.not_before {
        let start = format_rfc3339_seconds(certificate.not_before);
        Some(format!("is not valid before {start}; check the clocks"))
    } else if now > certificate.not_after {
        Some(format!("expired at {}; renew it", format_rfc3339_seconds(certificate.not_after)))
    } else {
        None
    }
}

/// The label of the metric, and the words that continue a sentence about the certificate.
fn explain(
    error: &Error,
    chain: &[Parsed],
    usage: &Usage,
    authorities: &Authorities,
    now: SystemTime,
) -> (&'static str, String) {
    use CertificateError as Fault;
    let (certificate, bundle) = (&chain[0].certificate, &authorities.name);
    if certificate.version < 3 {
        return ("certificate", VERSION_1.into());
    }
    if let Some(why) = out_of_date(certificate, now) {
        return ("expired", why);
    }
    let Error::InvalidCertificate(fault) = error else {
        return ("certificate", format!("is not valid: {error}"));
    };
    match (fault, usage) {
        // The signature is wrong if the bundle has another CA of the same name.
        (Fault::UnknownIssuer | Fault::BadSignature, _) => {
            let issuer = &certificate.issuer;
            let why = match authorities.issuers_of(chain).find_map(|ca| anchor_fault(ca, now)) {
                Some(why) => format!("has an issuer in {bundle} that {why}"),
                None => format!("is signed by an unknown CA, `{issuer}`, which is not in {bundle}"),
            };
            ("unknown_ca", why)
        }
        (Fault::ExpiredContext { .. } | Fault::NotValidYetContext { .. }, _) => {
            ("expired", "comes from an intermediate CA that has expired or is not valid yet".into())
        }
        (Fault::NotValidForName | Fault::NotValidForNameContext { .. }, Usage::Server(name)) => {
            let (name, hosts) = (name.to_str(), certificate.hosts().join(", "));
            let hosts = if hosts.is_empty() { "none" } else { &hosts };
            let why = format!(
                "is not valid for the host name {name} (its subject alternative names: {hosts})"
            );
            ("certificate", why)
        }
        (Fault::InvalidPurpose | Fault::InvalidPurposeContext { .. }, _) => {
            let needed = if matches!(usage, Usage::Client) { "clientAuth" } else { "serverAuth" };
            ("certificate", format!("lacks the extended key usage {needed}"))
        }
        _ if certificate.is_ca => {
            ("certificate", "is a CA certificate, which can only sign others".into())
        }
        _ => ("certificate", format!("is not valid: {fault}")),
    }
}
