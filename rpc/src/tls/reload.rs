//! [`Tls`]: loaded credentials, and the thread that reloads them and verifies open connections again.
//!
//! It is a thread and not a task, because it reads files, and because the connections of one
//! [`Tls`] may live on several runtimes.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use esker_common::repeat::Repeated;
use parking_lot::Mutex;

use super::credentials::Contents;
use super::material::Material;
use super::revocation::Revocations;
use super::watched::{Connections, Opened};
use super::{Certificate, Credentials, TlsError};
use crate::channel::host;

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
    opened: Mutex<Vec<Opened>>,
    /// Dropping it ends the thread.
    _stop: mpsc::Sender<Infallible>,
}

struct Source {
    credentials: Credentials,
    /// The latest reading.
    contents: Contents,
    /// The result of trying `contents`; `None` if they have not been tried yet.
    tried: Option<Result<(), TlsError>>,
    /// The hosts of the nodes that use the certificate.
    hosts: BTreeSet<String>,
    /// The files in which those nodes keep revocations, and the revocations that each file holds.
    saved: BTreeMap<PathBuf, Arc<Revocations>>,
    failures: Repeated,
    attempts: u32,
}

/// The reload intervals between two attempts with unchanged files, which may become valid as time
/// passes.
const RETRY_AFTER_INTERVALS: u32 = 10;

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.material().pair.certificate().subject).finish()
    }
}

impl Tls {
    /// Reads the credentials. It blocks while it reads files.
    ///
    /// # Errors
    /// When a file is unreadable or malformed, the certificate is of X.509 version 1, or the key
    /// does not match it.
    pub fn load(credentials: Credentials) -> Result<Tls, TlsError> {
        let contents = credentials.read();
        let material = ArcSwap::from_pointee(Material::new(&contents, &Revocations::default())?);
        let source = Source {
            credentials,
            contents,
            tried: Some(Ok(())),
            hosts: BTreeSet::new(),
            saved: BTreeMap::new(),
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
            let mut connections = Connections::default();
            while stopped.recv_timeout(RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let Some(shared) = weak.upgrade() else { return };
                shared.reload();
                connections.extend(std::mem::take(&mut *shared.opened.lock()));
                let hosts = shared.source.lock().hosts.clone();
                connections.check(&Tls(shared), &hosts, SystemTime::now());
            }
        };
        std::thread::Builder::new()
            .name("esker-tls".into())
            .spawn(follow)
            .map_err(|error| TlsError(format!("cannot start the thread for reloading: {error}")))?;
        Ok(Tls(shared))
    }

    /// Uses other credentials from now on, in all clones. This is how credentials that were given as
    /// bytes are rotated. Earlier revocations stay in effect.
    ///
    /// # Errors
    /// As [`load`](Self::load); also when the certificate is out of date, or unfit for a node that
    /// uses it, or when a node cannot save new revocations. The old credentials stay in use then.
    pub fn replace(&self, credentials: Credentials) -> Result<(), TlsError> {
        let contents = credentials.read();
        let mut source = self.0.source.lock();
        let material = Material::new(&contents, &self.material().trust.revocations)?;
        material.check(&source.hosts, SystemTime::now())?;
        source.save(&material.trust.revocations)?;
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
    #[doc(hidden)]
    pub fn check_node(&self, address: &str) -> Result<(), TlsError> {
        let mut source = self.0.source.lock();
        let hosts = BTreeSet::from([host(address).to_owned()]);
        self.material().check(&hosts, SystemTime::now())?;
        source.hosts.extend(hosts);
        Ok(())
    }

    /// Makes revocations outlast the process. Adds those in the file, and saves all revocations to it
    /// now and after every change. It blocks. The file's folder must exist.
    ///
    /// # Errors
    /// When the file cannot be read, or revokes the certificate of a node that uses it.
    #[doc(hidden)]
    pub fn keep_revocations_in(&self, file: &Path) -> Result<(), TlsError> {
        let saved = Revocations::load(file)?;
        let mut source = self.0.source.lock();
        let mut material = Material::clone(&self.material());
        Arc::make_mut(&mut material.trust.revocations).merge(saved.clone());
        material.check(&source.hosts, SystemTime::now())?;
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        source.saved.insert(file, Arc::new(saved));
        if source.save(&material.trust.revocations).is_err() {
            // A full disk must not keep a node from starting. The next reload reports it, and retries.
            source.tried = None;
        }
        self.0.material.store(Arc::new(material));
        Ok(())
    }

    /// The certificate that new connections present.
    #[doc(hidden)]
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

    /// Verifies the peer of a new connection periodically from now on, and marks it when it is no
    /// longer valid.
    pub(super) fn watch(&self, opened: Opened) {
        self.0.opened.lock().push(opened);
    }
}

impl Source {
    /// Brings the files of saved revocations up to date. A file whose folder is gone belonged to a
    /// node that is gone, too.
    fn save(&mut self, revocations: &Arc<Revocations>) -> Result<(), TlsError> {
        self.saved.retain(|path, _| path.parent().is_some_and(Path::exists));
        for (path, saved) in self.saved.iter_mut().filter(|(_, saved)| **saved != *revocations) {
            revocations.save(path)?;
            *saved = Arc::clone(revocations);
        }
        Ok(())
    }
}

impl Shared {
    fn reload(&self) {
        let mut source = self.source.lock();
        let contents = source.credentials.read();
        if contents != source.contents {
            // The files may be half written, so they count only once two readings agree.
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
        // Save revocations first, so that a restart cannot undo a refusal. They take effect even if
        // saving fails.
        let fault = fault.or(source.save(&material.trust.revocations).err());
        let certificate = material.pair.certificate().clone();
        // New material makes all connections be verified again, so do not replace it after a retry that
        // has changed nothing.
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
