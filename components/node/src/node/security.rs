//! The security settings of a node: its folder of certificates, role table, audit log and probe
//! port.
//!
//! This module turns the settings into the node's TLS identity and audit log. A node without
//! certificates listens beyond loopback only if `insecure` is set. A setting that has no effect
//! without certificates is refused, so that nobody mistakes a plain node for a secure one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use esker_rpc::auth::AuditLog;
use esker_rpc::channel::Dialer;
use esker_rpc::tls::{Credentials, Tls, TlsError, TlsMode};

use super::{NodeBuilder, PLACEMENT_FOLDER, STORE_FOLDER};
use crate::cluster::PORT_FILE;
use crate::error::ErrorKind;
use crate::{Error, NodeSettings};

/// The stem of the files that cert-manager and Kubernetes write: `tls.crt` and `tls.key`.
pub const MANAGED_STEM: &str = "tls";

/// The audit log in a node's data directory.
const AUDIT_FILE: &str = "audit.log";

/// The revocations that a node has read, in its data directory.
const REVOCATIONS_FILE: &str = "REVOKED";

/// The value of `audit-log` that turns it off.
pub(crate) const OFF: &str = "off";

impl NodeBuilder {
    /// Turns on mutual TLS with the files that `esker cert` makes in this folder: `ca.crt`,
    /// `node.crt` and `node.key`, and if present `*.crl` and `roles.toml`. They are reloaded when
    /// they change. [`tls`](Self::tls) takes other files or bytes, and overrides this.
    pub fn certs_dir(mut self, folder: impl Into<PathBuf>) -> Self {
        self.settings.certs_dir = Some(folder.into());
        self
    }

    /// Lets a node without certificates listen beyond loopback. Whoever reaches its port can then
    /// read, change and delete everything. Without this, such a node does not start.
    pub fn insecure(mut self, insecure: bool) -> Self {
        self.settings.insecure = insecure;
        self
    }

    /// The file to which administrative changes and refusals are appended, or `off`. By default a
    /// node with certificates writes `audit.log` in its data directory, and one without has none.
    pub fn audit_log(mut self, file: impl Into<PathBuf>) -> Self {
        self.settings.audit_log = Some(file.into());
        self
    }

    /// `host:port` of a second port, which serves `/healthz`, `/readyz` and `/metrics` over plain
    /// HTTP to anybody, and nothing else.
    pub fn probe_listen(mut self, address: impl Into<String>) -> Self {
        self.settings.probe_listen = Some(address.into());
        self
    }

    /// Loads the certificates from `certs-dir`, unless the builder was given its own.
    pub(super) fn load_certificates(&mut self) -> Result<(), Error> {
        if self.tls.is_none() {
            self.tls = self.settings.load_tls()?;
        } else if self.settings.role_table.is_some() {
            let advice = "role-table goes with certs-dir: give `Credentials` their own table";
            return Err(invalid(advice.to_owned()));
        }
        Ok(())
    }

    /// Refuses a socket that would serve other machines without certificates, unless `insecure` is
    /// set.
    pub(super) fn check_exposure(&self, bound: SocketAddr) -> Result<(), Error> {
        if self.tls.is_some() || bound.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        if !self.settings.insecure {
            return Err(invalid(format!(
                "{bound} is open to other machines, and this node has no certificates: add \
                 --certs-dir (see `esker cert --help`), or --insecure to let in anybody who reaches it"
            )));
        }
        tracing::warn!("listening on {bound} without TLS: anybody who can reach it is served");
        Ok(())
    }

    /// Checks the node's certificate and the socket that it has bound, and returns its dialer.
    pub(super) fn secure(&self, address: &str, bound: SocketAddr) -> Result<Dialer, Error> {
        self.check_exposure(bound)?;
        let Some(tls) = &self.tls else { return Ok(Dialer::default()) };
        tls.check_node(address).map_err(|error| invalid(error.to_string()))?;
        let mode = self.tls_mode;
        if mode.allows_plain() {
            tracing::warn!("tls-mode is {mode}: callers without TLS are served, with all rights");
        } else if self.settings.insecure {
            // A forgotten `--insecure` would silently expose the node if its certificates were ever
            // left out.
            let advice =
                "--insecure contradicts certificates, which are required: remove one of the two";
            return Err(invalid(advice.to_owned()));
        }
        Ok(if mode == TlsMode::Accept { Dialer::default() } else { Dialer::with_tls(tls.clone()) })
    }

    /// Makes the data directory private, and keeps revocations in it. The node must have locked it.
    pub(super) fn secure_directory(&self, directory: &Path) -> Result<(), Error> {
        let own = [STORE_FOLDER, PLACEMENT_FOLDER, AUDIT_FILE, REVOCATIONS_FILE, PORT_FILE];
        make_private_if_dedicated(directory, |name| own.contains(&name));
        // A part that this node does not run now may have data from an earlier start.
        for part in [STORE_FOLDER, PLACEMENT_FOLDER] {
            let _ = esker_engine::make_private(&directory.join(part));
        }
        let Some(tls) = &self.tls else { return Ok(()) };
        let kept = tls.keep_revocations_in(&directory.join(REVOCATIONS_FILE));
        kept.map_err(|error| invalid(error.to_string()))
    }

    /// The dialer for a client that presents this node's certificate.
    pub(crate) fn client_dialer(&self) -> Result<Dialer, Error> {
        let tls = self.tls.clone().map_or_else(|| self.settings.load_tls(), |tls| Ok(Some(tls)))?;
        Ok(tls.map_or_else(Dialer::default, Dialer::with_tls))
    }

    pub(super) fn open_audit_log(&self, directory: &Path) -> Result<AuditLog, Error> {
        let Some(path) = self.audit_path(directory) else { return Ok(AuditLog::default()) };
        let what = "cannot open the audit log";
        AuditLog::open(&path).map_err(|source| Error::file(what, path, source))
    }

    fn audit_path(&self, directory: &Path) -> Option<PathBuf> {
        let by_default = self.tls.as_ref().map(|_| directory.join(AUDIT_FILE));
        self.settings.audit_log.clone().or(by_default).filter(|path| path != Path::new(OFF))
    }

    /// The security settings in effect, for the log and the debug bundle. They include the paths of
    /// files, but never their contents.
    pub(super) fn effective_security(&self, directory: &Path) -> BTreeMap<String, String> {
        let settings = NodeSettings {
            tls_mode: self.tls.as_ref().map(|_| self.tls_mode),
            audit_log: self.audit_path(directory),
            ..self.settings.clone()
        };
        let values = settings.values().into_iter();
        let texts = values.filter_map(|(name, value)| Some((name, value.as_str()?.to_owned())));
        texts.chain(settings.insecure.then(|| ("insecure".to_owned(), true.to_string()))).collect()
    }
}

impl NodeSettings {
    fn load_tls(&self) -> Result<Option<Tls>, Error> {
        let Some(folder) = &self.certs_dir else {
            let given =
                [("tls-mode", self.tls_mode.is_some()), ("role-table", self.role_table.is_some())];
            return match given.into_iter().find(|(_, is_given)| *is_given) {
                Some((name, _)) => {
                    Err(invalid(format!("{name} needs certificates: add --certs-dir")))
                }
                None => Ok(None),
            };
        };
        let has = |stem: &str| folder.join(format!("{stem}.crt")).exists();
        let stem = if has(MANAGED_STEM) && !has("node") { MANAGED_STEM } else { "node" };
        let mut credentials = Credentials::in_dir(folder, stem);
        if let Some(path) = &self.role_table {
            credentials = credentials.with_role_file(path);
        }
        let advice =
            if has(stem) { "" } else { "; `esker cert --help` shows how to make the files" };
        let failed = |error: TlsError| invalid(format!("{error}{advice}"));
        Tls::load(credentials).map(Some).map_err(failed)
    }
}

/// Makes a folder private, unless it also holds files that are not Esker's, as a home directory
/// would. A failure is ignored, because the root of a volume often belongs to another user, and the
/// data folders inside are private anyway.
pub(crate) fn make_private_if_dedicated(folder: &Path, is_own: impl Fn(&str) -> bool) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    let mut names = entries.flatten().map(|entry| entry.file_name());
    if names.all(|name| name == "lost+found" || name.to_str().is_some_and(&is_own)) {
        let _ = esker_engine::make_private(folder);
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("invalid input: {message}"))
}
