//! [`Tls`]: loaded credentials, and the thread that reloads them and verifies open connections again.
//!
//! It is a thread and not a task, because it reads files, and because the connections of one
//! [`Tls`] may live on several runtimes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;

use super::credentials::Contents;
use super::material::{Material, Pair};
use super::trust::{Usage, Valid};
use super::{Certificate, Credentials, Peer, TlsError};
use crate::channel::host;
use crate::repeat::Repeated;

/// How often the files are read, and the certificates of open connections checked.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The certificate of a process, and whom it trusts. Cheap to clone.
///
/// Changed files take effect within seconds, for as long as a clone or a connection lives.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    material: ArcSwap<Material>,
    /// Held while `material` is replaced.
    source: Mutex<Source>,
    /// Whether something in the files is not in effect.
    is_failing: AtomicBool,
    /// The connections that the thread has not seen yet.
    opened: Mutex<Vec<Watched>>,
    /// Dropping it ends the thread.
    _stop: mpsc::Sender<Infallible>,
}

struct Source {
    credentials: Credentials,
    /// The latest reading.
    contents: Contents,
    /// Whether `contents` were tried, and whether they were valid.
    tried: Option<Result<(), TlsError>>,
    /// The hosts of the nodes that use the certificate.
    hosts: BTreeSet<String>,
    failures: Repeated,
    attempts: u32,
}

/// Intervals between two attempts with the same files, which the passing of time may make valid.
const RETRY_AFTER_INTERVALS: u32 = 10;

/// An open connection, and how its peer was last verified.
struct Watched {
    peer: Weak<Peer>,
    chain: Vec<CertificateDer<'static>>,
    usage: Usage,
    by: Arc<Material>,
    until: SystemTime,
    /// What this side has presented.
    pair: Arc<Pair>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.material().pair.certificate().subject).finish()
    }
}

impl Tls {
    /// Reads the credentials. Blocks for that.
    ///
    /// # Errors
    /// When a file is unreadable or malformed, the certificate is of X.509 version 1, or the key
    /// does not match it.
    pub fn load(credentials: Credentials) -> Result<Tls, TlsError> {
        let contents = credentials.read();
        let material = ArcSwap::from_pointee(Material::new(&contents)?);
        let source = Source {
            credentials,
            contents,
            tried: Some(Ok(())),
            hosts: BTreeSet::new(),
            failures: Repeated::new(),
            attempts: 0,
        };
        let (stop, stopped) = mpsc::channel();
        let shared = Arc::new(Shared {
            material,
            source: Mutex::new(source),
            is_failing: AtomicBool::new(false),
            opened: Mutex::default(),
            _stop: stop,
        });
        let weak = Arc::downgrade(&shared);
        let follow = move || {
            let mut connections: Vec<Watched> = Vec::new();
            while stopped.recv_timeout(RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let Some(shared) = weak.upgrade() else { return };
                shared.reload();
                connections.append(&mut shared.opened.lock());
                let (material, now) = (shared.material.load_full(), SystemTime::now());
                connections.retain_mut(|connection| connection.verify(&material, now));
                shared.close_outdated(&mut connections, &material, now);
            }
        };
        std::thread::Builder::new()
            .name("esker-tls".into())
            .spawn(follow)
            .map_err(|error| TlsError(format!("cannot start the thread for reloading: {error}")))?;
        Ok(Tls(shared))
    }

    /// Uses other credentials from now on, in all clones. This is how bytes are rotated.
    ///
    /// # Errors
    /// As [`load`](Self::load); also when the certificate is out of date, or unfit for a node that
    /// uses it. Nothing changes then.
    pub fn replace(&self, credentials: Credentials) -> Result<(), TlsError> {
        let contents = credentials.read();
        let material = Material::new(&contents)?;
        let mut source = self.0.source.lock();
        material.check(&source.hosts, SystemTime::now())?;
        (source.credentials, source.contents, source.tried) = (credentials, contents, Some(Ok(())));
        self.0.material.store(Arc::new(material));
        self.0.is_failing.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that a node which others dial at `address` can use the certificate, as a server and as
    /// a client. Later certificates and bundles must pass the same check.
    ///
    /// # Errors
    /// When it is out of date or revoked, is not of a CA in the bundle, lacks one of the two
    /// usages or the role of a node, or does not name the host.
    pub fn check_node(&self, address: &str) -> Result<(), TlsError> {
        let mut source = self.0.source.lock();
        let hosts = BTreeSet::from([host(address).to_owned()]);
        self.material().check(&hosts, SystemTime::now())?;
        source.hosts.extend(hosts);
        Ok(())
    }

    /// The certificate that new connections present.
    pub fn certificate(&self) -> Certificate {
        self.material().pair.certificate().clone()
    }

    /// When that certificate expires, or a CA above it.
    pub fn valid_until(&self) -> SystemTime {
        let material = self.material();
        let own = material.pair.certificate().not_after;
        material.ca_expiry().map_or(own, |ca| ca.min(own))
    }

    /// Whether something in the files is not in effect. The log has the cause.
    pub fn is_reload_failing(&self) -> bool {
        self.0.is_failing.load(Ordering::Relaxed)
    }

    /// Sets the gauges of the node in whose scope it is called.
    pub(crate) fn record_metrics(&self) {
        let seconds = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
        };
        let material = self.material();
        metrics::gauge!("esker_tls_expiry_timestamp_seconds", "certificate" => "node")
            .set(seconds(material.pair.certificate().not_after));
        metrics::gauge!("esker_tls_expiry_timestamp_seconds", "certificate" => "ca")
            .set(material.ca_expiry().map_or(0.0, seconds));
        metrics::gauge!("esker_tls_reload_failing").set(u8::from(self.is_reload_failing()));
    }

    pub(super) fn material(&self) -> Arc<Material> {
        self.0.material.load_full()
    }

    /// The peer of a new connection, whose `chain` was found `valid` by some material. It is marked
    /// when the chain is no longer valid.
    pub(super) fn watch(
        &self,
        chain: Vec<CertificateDer<'static>>,
        usage: Usage,
        by: Arc<Material>,
        valid: Valid,
    ) -> Arc<Peer> {
        let Valid { identity, until } = valid;
        let peer = Arc::new(Peer { identity, invalid: OnceLock::new() });
        let pair = Arc::clone(&by.pair);
        let watched = Watched { peer: Arc::downgrade(&peer), chain, usage, by, until, pair };
        self.0.opened.lock().push(watched);
        peer
    }
}

impl Shared {
    /// Closes a node's connections with an earlier certificate, if its present one is invalid. They
    /// would let it lead regions that no new client can reach.
    fn close_outdated(&self, connections: &mut Vec<Watched>, material: &Material, now: SystemTime) {
        let is_outdated = |connection: &Watched| !Arc::ptr_eq(&connection.pair, &material.pair);
        let hosts = self.source.lock().hosts.clone();
        if hosts.is_empty() || !connections.iter().any(is_outdated) {
            return;
        }
        let Err(fault) = material.check(&hosts, now) else { return };
        let outdated = connections.extract_if(.., |connection| is_outdated(connection));
        for peer in outdated.filter_map(|connection| connection.peer.upgrade()) {
            let _ = peer.invalid.set(fault.to_string());
        }
    }

    fn reload(&self) {
        let mut source = self.source.lock();
        let contents = source.credentials.read();
        if contents != source.contents {
            // They may be half written. They count once two readings agree.
            (source.contents, source.tried) = (contents, None);
            return;
        }
        source.attempts = source.attempts.wrapping_add(1);
        match source.tried {
            None => source.failures = Repeated::new(),
            Some(Err(_)) if source.attempts.is_multiple_of(RETRY_AFTER_INTERVALS) => {}
            Some(_) => return,
        }
        let before = self.material.load_full();
        let (material, fault) = before.updated(&contents, &source.hosts, SystemTime::now());
        let certificate = material.pair.certificate().clone();
        // Every new material has all connections verified again, so a futile retry makes none.
        let is_renewed = certificate.serial != before.pair.certificate().serial;
        if is_renewed || source.tried.is_none() || source.tried != fault.clone().map(Err) {
            self.material.store(Arc::new(material));
        }
        self.is_failing.store(fault.is_some(), Ordering::Relaxed);
        let Certificate { serial, not_after, .. } = certificate;
        let expires = humantime::format_rfc3339_seconds(not_after);
        match &fault {
            None => tracing::info!(serial, %expires, "the TLS files are reloaded"),
            Some(error) if source.failures.failed(Instant::now()).is_some() => {
                tracing::warn!(serial, %expires, "a TLS file is not reloaded, and its last version stays in use: {error}");
            }
            Some(_) => {}
        }
        source.tried = Some(fault.map_or(Ok(()), Err));
    }
}

impl Watched {
    /// Verifies the peer again if anything has changed. Returns whether the connection goes on.
    fn verify(&mut self, material: &Arc<Material>, now: SystemTime) -> bool {
        let Some(peer) = self.peer.upgrade() else { return false };
        if Arc::ptr_eq(&self.by, material) && now <= self.until {
            return true;
        }
        match material.trust.verify(&self.chain, &self.usage, now) {
            Ok(valid) if valid.identity != peer.identity => {
                let name = peer.identity.as_ref().map_or("", |identity| identity.name());
                let _ =
                    peer.invalid.set(format!("the role of `{}` has changed", name.escape_debug()));
                false
            }
            Ok(valid) => {
                (self.by, self.until) = (material.clone(), valid.until);
                true
            }
            Err(invalid) => {
                let _ = peer.invalid.set(invalid.refused.cause);
                false
            }
        }
    }
}
