//! Both sides of the TLS handshake, and readable messages for its failures.
//!
//! Each connection gets a configuration of its own. It has the material of that moment, resumes no
//! session, and keeps the verdict on the other side's certificate.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName,
    Error, ServerConfig, SignatureScheme,
};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::material::Material;
use super::stream::{READ_BUFFER_BYTES, TlsStream};
use super::trust::{self, Usage, Valid};
use super::watched::{Handshake, Opened};
use super::{ABANDONED, Accepted, Certificate, Peer, Protocol, Refused, Socket, Tls};

const HTTP2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";
const PEER_STREAM: &[u8] = b"esker-peer";

const HAS_VERSIONS: &str = "ring has cipher suites for TLS 1.2 and 1.3";

impl Tls {
    /// The server's side. A failure returns the socket, on which the alert has been sent.
    pub(crate) async fn accept(&self, socket: TcpStream) -> Result<Accepted, (Refused, TcpStream)> {
        let remote = match socket.peer_addr() {
            Ok(remote) => remote,
            Err(error) => return Err((server_failure(&error), socket)),
        };
        let verifier = Verifier::new(self, Usage::Client, remote);
        let Material { provider, pair, .. } = &*verifier.material;
        let mut config = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .expect(HAS_VERSIONS)
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(pair.key.clone())));
        config.alpn_protocols = [HTTP2, HTTP1, PEER_STREAM].map(Vec::from).into();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        let socket = BufReader::with_capacity(READ_BUFFER_BYTES, socket);
        let accepted = TlsAcceptor::from(Arc::new(config)).accept(socket).into_fallible().await;
        let stream = accepted.map_err(|(error, socket)| {
            (verifier.refused().unwrap_or_else(|| server_failure(&error)), socket.into_inner())
        })?;
        let is_peer_stream = stream.get_ref().1.alpn_protocol() == Some(PEER_STREAM);
        let protocol = if is_peer_stream { Protocol::PeerStream } else { Protocol::Http };
        let Some((peer, handshake)) = verifier.finish() else {
            let refused = server_failure(&io::Error::other(Error::NoCertificatesPresented));
            return Err((refused, stream.into_inner().0.into_inner()));
        };
        self.watch(Opened::new(&peer, handshake, false));
        let socket = Box::new(TlsStream::new(stream.into(), peer.clone(), self.clone()));
        Ok(Accepted { socket, peer, protocol })
    }

    /// The client's side, towards the server that was dialled as `host`.
    pub(crate) async fn connect(
        &self,
        socket: TcpStream,
        host: &str,
        protocol: Protocol,
    ) -> io::Result<Box<dyn Socket>> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| io::Error::other(format!("no certificate can name the host `{host}`")))?;
        let verifier = Verifier::new(self, Usage::Server(name.clone()), socket.peer_addr()?);
        let Material { provider, pair, .. } = &*verifier.material;
        let mut config = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .expect(HAS_VERSIONS)
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair.key.clone())));
        let offered = if protocol == Protocol::PeerStream { PEER_STREAM } else { HTTP2 };
        config.alpn_protocols = vec![offered.to_vec()];
        config.resumption = Resumption::disabled();
        let socket = BufReader::with_capacity(READ_BUFFER_BYTES, socket);
        let failed = |error: io::Error| match verifier.refused() {
            Some(Refused { cause, .. }) => invalid(format!("{}{cause}", super::UNTRUSTED_SERVER)),
            None => client_failure(error, pair.certificate()),
        };
        let stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await;
        let stream = stream.map_err(failed)?;
        let (peer, handshake) =
            verifier.finish().ok_or_else(|| invalid("the server has no certificate"))?;
        let mut stream = TlsStream::new(stream.into(), peer.clone(), self.clone());
        if protocol == Protocol::Http {
            stream.await_acceptance().await.map_err(failed)?;
        }
        self.watch(Opened::new(&peer, handshake, protocol == Protocol::Http));
        Ok(Box::new(stream))
    }
}

pub(super) fn invalid(cause: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.into())
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Explains a failed handshake on the server's side, unless the cause is its verdict on a certificate.
fn server_failure(error: &io::Error) -> Refused {
    let (reason, cause) = match tls_error(error) {
        Some(Error::NoCertificatesPresented) => {
            ("no_certificate", "the client presented no certificate".to_owned())
        }
        Some(Error::InvalidCertificate(CertificateError::BadSignature)) => {
            ("certificate", "the client's key does not match its certificate".to_owned())
        }
        Some(Error::AlertReceived(alert)) => {
            let why = match alert {
                AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                    "it is signed by an unknown CA"
                }
                AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
                AlertDescription::CertificateRevoked => "it is revoked",
                _ => "it may lack the host name that was dialled, or come from another CA",
            };
            ("alert", format!("the client refused this node's certificate ({alert:?}): {why}"))
        }
        Some(Error::PeerIncompatible(why)) => {
            ("handshake", format!("the client does not speak TLS 1.2 or 1.3 as needed ({why:?})"))
        }
        Some(error) => ("handshake", format!("the TLS handshake failed: {error}")),
        None => (ABANDONED, "the client left during the TLS handshake".to_owned()),
    };
    Refused { reason, cause }
}

/// Explains a failed handshake on the client's side, unless the cause is its verdict on the server's
/// certificate. `own` is the client's certificate. If the server refused that, the kind is `PermissionDenied`.
fn client_failure(error: io::Error, own: &Certificate) -> io::Error {
    let alert = match tls_error(&error) {
        Some(Error::AlertReceived(alert)) => alert,
        Some(Error::InvalidMessage(_)) => {
            return invalid("the server does not speak TLS; connect without certificates");
        }
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            return invalid("the server closed the connection during the TLS handshake");
        }
        _ => return invalid(format!("the TLS handshake failed: {error}")),
    };
    let why = match alert {
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            format!("it is signed by an unknown CA, `{}`", own.issuer)
        }
        AlertDescription::CertificateExpired => match trust::out_of_date(own, SystemTime::now()) {
            Some(why) => format!("it {why}"),
            None => "by the server's clock, it or its CA has expired or is not valid yet".into(),
        },
        AlertDescription::CertificateRevoked => "it is revoked".into(),
        AlertDescription::AccessDenied => {
            "it has no role; issue it with `esker cert`, or name it in the nodes' roles.toml".into()
        }
        AlertDescription::UnsupportedCertificate => {
            "it lacks the extended key usage clientAuth".into()
        }
        alert => format!("TLS alert {alert:?}; the server's log has the cause"),
    };
    let cause = format!("the server refused {}: {why}", trust::named(own));
    io::Error::new(io::ErrorKind::PermissionDenied, cause)
}

/// Verifies the other side of one handshake.
#[derive(Debug)]
struct Verifier {
    material: Arc<Material>,
    usage: Usage,
    remote: SocketAddr,
    verdict: Mutex<Option<Verdict>>,
}

type Verdict = Result<(Vec<CertificateDer<'static>>, Valid), Refused>;

impl Verifier {
    fn new(tls: &Tls, usage: Usage, remote: SocketAddr) -> Arc<Self> {
        Arc::new(Verifier { material: tls.material(), usage, remote, verdict: Mutex::default() })
    }

    fn verify(
        &self,
        first: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let chain: Vec<CertificateDer<'static>> = std::iter::once(first.clone().into_owned())
            .chain(intermediates.iter().map(|der| der.clone().into_owned()))
            .collect();
        let (verdict, outcome) =
            match self.material.trust.verify(&chain, &self.usage, SystemTime::now()) {
                Ok(valid) => (Ok((chain, valid)), Ok(())),
                Err(invalid) => (Err(invalid.refused), Err(invalid.error)),
            };
        *self.verdict.lock() = Some(verdict);
        outcome
    }

    fn refused(&self) -> Option<Refused> {
        self.verdict.lock().take()?.err()
    }

    /// The peer and what it has shown, after a handshake that has succeeded.
    fn finish(&self) -> Option<(Arc<Peer>, Handshake)> {
        let (chain, valid) = self.verdict.lock().take()?.ok()?;
        let peer = Arc::new(Peer { identity: valid.identity.clone(), invalid: OnceLock::new() });
        let (usage, by) = (self.usage.clone(), self.material.clone());
        Some((peer, Handshake { remote: self.remote, chain, usage, by, valid }))
    }

    /// Checks the signatures of a handshake, which is the same for both sides.
    fn signatures(&self) -> &dyn ClientCertVerifier {
        &*self.material.trust.authorities.signatures
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no CA names. Given those, Go and Java withhold a certificate from another CA, and the
        // log could only say that none was presented.
        &[]
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(first, intermediates).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures().supported_verify_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(first, intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures().supported_verify_schemes()
    }
}
