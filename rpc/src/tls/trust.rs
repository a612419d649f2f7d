//! The decision whether a certificate is valid, and the cause in words if it is not.

use std::collections::BTreeMap;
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
use super::x509::{self, Parsed, RevocationList};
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
    pub(super) all: Vec<Parsed>,
    pub(super) clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
}

impl Authorities {
    pub(super) fn new(bundle: &Content, provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let name = bundle.name.clone();
        let unusable = |why: String| TlsError(format!("{name} {why}"));
        let no_ca = |error: &dyn std::error::Error| unusable(format!("has no usable CA: {error}"));
        let pem = bundle.bytes.as_ref().map_err(TlsError::clone)?;
        let (mut roots, mut all) = (RootCertStore::empty(), Vec::new());
        for (der, parsed) in x509::certificates(pem).map_err(unusable)? {
            roots.add(der).map_err(|error| no_ca(&error))?;
            all.push(parsed);
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let clients = clients.build().map_err(|error| no_ca(&error))?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
        let servers = servers.build().map_err(|error| no_ca(&error))?;
        Ok(Authorities { name, all, clients, servers })
    }

    /// Whether a certificate is revoked, or an intermediate CA above it that is in the bundle. Verification ends at
    /// such a CA, and the other side need not send it.
    fn is_revoked_above(
        &self,
        link: &Parsed,
        is_revoked: &impl Fn(&Parsed) -> bool,
        depth: u32,
    ) -> bool {
        let mut issuers = self.all.iter().filter(|ca| link.issuer.is_same(&ca.subject)).peekable();
        let is_revoked_above = |ca: &Parsed| {
            depth > 0
                && !ca.issuer.is_same(&ca.subject)
                && self.is_revoked_above(ca, is_revoked, depth - 1)
        };
        // A CA that was renewed with its key may be in the bundle twice.
        is_revoked(link) || issuers.peek().is_some() && issuers.all(is_revoked_above)
    }
}

/// Revocation lists, by the name of their file.
pub(super) type Revocations = BTreeMap<String, Arc<[RevocationList]>>;

/// Whom a process trusts at one time.
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) authorities: Arc<Authorities>,
    pub(super) revocations: Revocations,
    pub(super) roles: Arc<RoleTable>,
}

/// What a certificate is presented as.
#[derive(Clone, Debug)]
pub(super) enum Usage {
    Client,
    /// By the host that was dialled.
    Server(ServerName<'static>),
}

/// A chain that was found valid.
#[derive(Debug)]
pub(super) struct Valid {
    /// Of a client.
    pub(super) identity: Option<Arc<Identity>>,
    /// When the first of its certificates expires.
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
        let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = UnixTime::since_unix_epoch(since_1970);
        let Authorities { clients, servers, name: bundle, .. } = &*self.authorities;
        let verified = match usage {
            Usage::Client => clients.verify_client_cert(first, intermediates, time).map(drop),
            Usage::Server(name) => {
                servers.verify_server_cert(first, intermediates, name, &[], time).map(drop)
            }
        };
        if let Err(error) = verified {
            let (reason, why) = explain(&error, certificate, usage, bundle, now);
            return Err(invalid(error, reason, about(&why)));
        }
        for (file, lists) in &self.revocations {
            let is_revoked = |link: &Parsed| lists.iter().any(|list| list.revokes(link));
            let is_revoked_above =
                |link| self.authorities.is_revoked_above(link, &is_revoked, MAX_CA_DEPTH);
            if parsed.iter().any(is_revoked_above) {
                let what =
                    if is_revoked(leaf) { "is revoked" } else { "is of a CA that is revoked" };
                let cause = about(&format!("{what} by {file}"));
                return Err(invalid(CertificateError::Revoked.into(), "revoked", cause));
            }
        }
        // A chain may have an expired certificate that it does not need.
        let ends = parsed.iter().map(|link| link.certificate.not_after).filter(|end| *end > now);
        let until = ends.fold(certificate.not_after, SystemTime::min);
        let identity =
            matches!(usage, Usage::Client).then(|| Identity::from_der(first, &self.roles));
        let identity = identity.transpose().map_err(|why| {
            let error = CertificateError::ApplicationVerificationFailure.into();
            invalid(error, "no_role", why.to_string())
        })?;
        Ok(Valid { identity: identity.map(Arc::new), until })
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
    certificate: &Certificate,
    usage: &Usage,
    bundle: &str,
    now: SystemTime,
) -> (&'static str, String) {
    use CertificateError as Fault;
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
            (
                "unknown_ca",
                format!("is signed by an unknown CA, `{issuer}`, which is not in {bundle}"),
            )
        }
        (Fault::ExpiredContext { .. } | Fault::NotValidYetContext { .. }, _) => {
            ("expired", "is of an intermediate CA that has expired or is not valid yet".into())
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
        _ if certificate.is_ca => ("certificate", "is a CA's, which can only sign others".into()),
        _ => ("certificate", format!("is not valid: {fault}")),
    }
}
