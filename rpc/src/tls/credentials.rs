//! Where certificates, keys and revocation lists come from: files or bytes.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::TlsError;
use crate::auth::RoleTable;

/// The largest file that is read. A revocation list of this size has some 100,000 entries.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The CAs that a process trusts, its own certificate and key, and revocation lists.
///
/// Certificates and keys are PEM. A certificate may be followed by intermediate CAs. A key is
/// PKCS#8, PKCS#1 or SEC1, and not encrypted. Revocation lists (CRLs) are PEM or DER.
#[derive(Clone, Debug)]
pub struct Credentials {
    ca: Source,
    certificate: Source,
    key: Source,
    lists: Vec<Source>,
    /// A folder in which every `*.crl` is a revocation list, too.
    folder: Option<PathBuf>,
    roles: Roles,
}

/// The source of the roles of certificates that state none.
#[derive(Clone, Debug)]
enum Roles {
    Table(RoleTable),
    File { path: PathBuf, is_optional: bool },
}

#[derive(Clone)]
enum Source {
    File(PathBuf),
    Bytes(Vec<u8>),
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::File(path) => path.fmt(f),
            Source::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
        }
    }
}

/// The content of one source when it was read.
#[derive(PartialEq)]
pub(super) struct Content {
    /// The source's name, for messages.
    pub(super) name: String,
    pub(super) bytes: Result<Vec<u8>, TlsError>,
}

/// One reading of all sources.
#[derive(PartialEq)]
pub(super) struct Contents {
    pub(super) ca: Content,
    pub(super) certificate: Content,
    pub(super) key: Content,
    /// The revocation lists by name, or an error if the folder cannot be listed.
    pub(super) lists: Result<BTreeMap<String, Content>, TlsError>,
    pub(super) roles: Result<RoleTable, TlsError>,
}

impl Credentials {
    /// A node's files in a folder: `ca.crt`, `node.crt`, `node.key`, every `*.crl`, and
    /// `roles.toml` if there is one.
    pub fn node(folder: impl AsRef<Path>) -> Self {
        Self::in_dir(folder, "node")
    }

    /// A client's files in a folder: `ca.crt`, `client.NAME.crt`, `client.NAME.key` and every `*.crl`.
    pub fn client(folder: impl AsRef<Path>, name: &str) -> Self {
        Self::in_dir(folder, &format!("client.{name}")).with_role_table(RoleTable::default())
    }

    /// As [`node`](Self::node), with `STEM.crt` and `STEM.key`. The stem of a Kubernetes secret is `tls`.
    pub fn in_dir(folder: impl AsRef<Path>, stem: &str) -> Self {
        let folder = absolute(folder.as_ref().to_owned());
        let roles = Roles::File { path: folder.join("roles.toml"), is_optional: true };
        let file = |ending| folder.join(format!("{stem}.{ending}"));
        let files = Self::files(folder.join("ca.crt"), file("crt"), file("key"));
        Credentials { folder: Some(folder), roles, ..files }
    }

    /// Files with any names.
    pub fn files(
        ca: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        let paths = [ca.into(), certificate.into(), key.into()];
        Self::of(paths.map(|path| Source::File(absolute(path))))
    }

    /// The contents of such files. [`Tls::replace`](super::Tls::replace) rotates them.
    pub fn pem(
        ca: impl Into<Vec<u8>>,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        Self::of([ca.into(), certificate.into(), key.into()].map(Source::Bytes))
    }

    fn of([ca, certificate, key]: [Source; 3]) -> Self {
        let roles = Roles::Table(RoleTable::default());
        Credentials { ca, certificate, key, lists: Vec::new(), folder: None, roles }
    }

    /// For a node: takes the roles of certificates from this table.
    #[must_use]
    #[doc(hidden)]
    pub fn with_role_table(self, table: RoleTable) -> Self {
        Credentials { roles: Roles::Table(table), ..self }
    }

    /// For a node: takes the roles of certificates from this file.
    #[must_use]
    pub fn with_role_file(self, path: impl Into<PathBuf>) -> Self {
        let roles = Roles::File { path: absolute(path.into()), is_optional: false };
        Credentials { roles, ..self }
    }

    /// Also refuses the certificates that this file revokes.
    #[must_use]
    pub fn with_revocation_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.lists.push(Source::File(absolute(path.into())));
        self
    }

    /// Also refuses the certificates that this list revokes.
    #[must_use]
    pub fn with_revocation_list(mut self, list: impl Into<Vec<u8>>) -> Self {
        self.lists.push(Source::Bytes(list.into()));
        self
    }

    /// Reads everything. Blocks.
    pub(super) fn read(&self) -> Contents {
        let found = self.folder.as_deref().map_or(Ok(Vec::new()), |folder| {
            lists_in(folder).map_err(|error| unreadable(folder, &error))
        });
        let lists = found.map(|found| {
            let lists = self.lists.iter().chain(&found).zip(1..);
            let lists = lists.map(|(list, number)| list.read(&format!("revocation list {number}")));
            lists.map(|list| (list.name.clone(), list)).collect()
        });
        Contents {
            ca: self.ca.read("the CA bundle"),
            certificate: self.certificate.read("the certificate"),
            key: self.key.read("the key"),
            lists,
            roles: self.roles.read(),
        }
    }
}

impl Roles {
    fn read(&self) -> Result<RoleTable, TlsError> {
        match self {
            Roles::Table(table) => Ok(table.clone()),
            Roles::File { path, is_optional } => match read_file(path) {
                Ok(bytes) => RoleTable::parse(&bytes)
                    .map_err(|error| TlsError(format!("{}: {error}", path.display()))),
                Err(error) if *is_optional && error.kind() == io::ErrorKind::NotFound => {
                    Ok(RoleTable::default())
                }
                Err(error) => Err(unreadable(path, &error)),
            },
        }
    }
}

impl Source {
    fn read(&self, what: &str) -> Content {
        match self {
            Source::File(path) => Content {
                name: path.display().to_string(),
                bytes: read_file(path).map_err(|error| unreadable(path, &error)),
            },
            Source::Bytes(bytes) => Content { name: what.to_owned(), bytes: Ok(bytes.clone()) },
        }
    }
}

/// Makes a path absolute, so that a later change of the working directory does not affect it.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

fn unreadable(path: &Path, error: &io::Error) -> TlsError {
    TlsError(format!("cannot read {}: {error}", path.display()))
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it has more than {MAX_FILE_BYTES} bytes")));
    }
    Ok(bytes)
}

/// The revocation lists in a folder. Hidden files are those of editors and of unfinished writes.
fn lists_in(folder: &Path) -> io::Result<Vec<Source>> {
    let mut lists = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let bytes = name.as_encoded_bytes();
        if bytes.ends_with(b".crl") && !bytes.starts_with(b".") {
            lists.push(Source::File(folder.join(name)));
        }
    }
    Ok(lists)
}
