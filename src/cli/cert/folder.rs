//! The folder of certificates: the names of its files, how they are written, and which of them a
//! client command uses.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use esker_node::node::MANAGED_STEM;
use esker_rpc::auth::Role;
use tempfile::NamedTempFile;

use super::{failure, list};
use crate::cli::error::CliError;

/// The stems of files, before `.crt` and `.key`.
pub const CA: &str = "ca";
pub(super) const NODE: &str = "node";
const CLIENT_PREFIX: &str = "client.";

pub(super) const CA_KEY: &str = "ca.key";
pub(super) const REVOCATIONS: &str = "ca.crl";
pub(super) const RECORD: &str = "issued.pem";
pub(super) const ROLES: &str = "roles.toml";

/// The client that is preferred when a folder has several.
pub(super) const ADMIN: &str = "admin";

/// The modes of new files.
pub(super) const PRIVATE: u32 = 0o600;
pub(super) const PUBLIC: u32 = 0o644;

#[derive(Clone, Debug)]
pub struct Folder(PathBuf);

impl Folder {
    pub fn new(path: &Path) -> Self {
        Folder(path.to_owned())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub fn certificate(&self, stem: &str) -> PathBuf {
        self.file(&format!("{stem}.crt"))
    }

    pub fn private_key(&self, stem: &str) -> PathBuf {
        self.file(&format!("{stem}.key"))
    }

    /// The stems of the files with this extension, in order.
    pub(super) fn stems(&self, extension: &str) -> Result<Vec<String>, CliError> {
        let entries = fs::read_dir(&self.0).map_err(|error| self.unreadable(&error))?;
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let stems = names.filter_map(|name| Some(name.strip_suffix(extension)?.to_owned()));
        // Hidden files belong to editors and other programs.
        let mut stems: Vec<_> = stems.filter(|stem| !stem.starts_with('.')).collect();
        stems.sort_unstable();
        Ok(stems)
    }

    /// Keeps other commands from changing the folder, until the result is dropped.
    pub(super) fn lock(&self) -> Result<File, CliError> {
        let folder = File::open(&self.0).map_err(|error| self.unreadable(&error))?;
        // Some network file systems have no locks for folders.
        let _ = folder.lock();
        Ok(folder)
    }

    fn unreadable(&self, error: &io::Error) -> CliError {
        failure(format!(
            "cannot read the folder {}: {error}; `esker cert create-ca` makes one",
            self.0.display()
        ))
    }

    /// The stem of the certificate that a client command presents. Without `user`, that is the only
    /// client's, or `admin`, or that of the only administrator, or else the node's.
    pub fn choose(&self, user: Option<&str>) -> Result<String, CliError> {
        let stems = self.stems(".crt")?;
        let has = |stem: &str| stems.iter().any(|known| known == stem);
        let clients: Vec<_> =
            stems.iter().filter_map(|it| it.strip_prefix(CLIENT_PREFIX)).collect();
        let is_admin = |name: &&&str| {
            let views = list::of(self, &stem_of(name)).unwrap_or_default();
            views.iter().any(|view| view.is_usable() && view.role == Some(Role::Admin.name()))
        };
        let chosen = match (user, clients.as_slice()) {
            (Some(name), _) => Some(stem_of(name)),
            (None, []) => [NODE, MANAGED_STEM].into_iter().find(|it| has(it)).map(str::to_owned),
            (None, [only]) => Some(stem_of(only)),
            (None, _) if clients.contains(&ADMIN) => Some(stem_of(ADMIN)),
            (None, _) => match clients.iter().filter(is_admin).collect::<Vec<_>>().as_slice() {
                [only] => Some(stem_of(only)),
                _ => None,
            },
        };
        chosen.filter(|stem| has(stem)).ok_or_else(|| {
            let (path, names) = (self.0.display(), clients.join(", "));
            let make = "make one with `esker cert create-client`";
            failure(match user {
                Some(name) if clients.is_empty() => {
                    format!("{path} has no {}.crt: {make}", stem_of(name))
                }
                Some(name) => format!("{path} has no {}.crt: it has {names}", stem_of(name)),
                None if clients.is_empty() => format!("{path} has no client.NAME.crt: {make}"),
                None => format!("{path} has several clients: choose one of {names} with --user"),
            })
        })
    }
}

/// The stem of a client's files, or of the node's.
pub(super) fn stem_of(name: &str) -> String {
    if name == NODE { NODE.to_owned() } else { format!("{CLIENT_PREFIX}{name}") }
}

/// Creates a folder that only its owner can enter, unless it exists.
pub(super) fn create(path: &Path) -> Result<(), CliError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| failure(format!("cannot make the folder {}: {error}", path.display())))
}

/// Writes a file durably and atomically, so that a node that reloads it never sees a partial file.
/// A replaced file keeps its owner and mode, so that the node can still read it.
pub(super) fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), CliError> {
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create(folder)?;
    let written = || {
        // Only the error's kind is kept, because its text would name the temporary file.
        let mut file = NamedTempFile::new_in(folder).map_err(|it| io::Error::from(it.kind()))?;
        let old = fs::metadata(path).ok();
        if let Some(old) = &old {
            // This may fail, because only root can change a file's owner.
            let _ = fchown(file.as_file(), Some(old.uid()), Some(old.gid()));
        }
        let allowed = if mode == PRIVATE { 0o660 } else { 0o666 };
        let mode = old.map_or(mode, |old| old.mode() & allowed);
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        file.persist(path).map_err(|error| error.error)?;
        File::open(folder)?.sync_all()
    };
    written().map_err(|error| failure(format!("cannot write {}: {error}", path.display())))
}
