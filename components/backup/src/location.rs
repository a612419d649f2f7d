//! Where backups are kept: a folder, a prefix in an S3 bucket, or any [`ObjectStore`].
//!
//! Every read and write of a backup passes here, and every error that leaves names its file. A write
//! is atomic, and durable when it returns.

mod folder;
mod s3;

use std::fmt;
use std::fs::DirBuilder;
use std::io;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use esker_client::ErrorKind;
use futures_util::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
pub use s3::{S3Keys, S3Options};

use crate::{Error, Result};

/// The largest file that is read whole. Data files are smaller, and are read in parts.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// A place that holds backups, any number of them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Location {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// The location's name in messages. It holds no credentials.
    name: Arc<str>,
    folder: Option<PathBuf>,
    lacks_conditional_writes: Arc<AtomicBool>,
}

/// The names directly under one folder of a location, sorted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listing {
    pub folders: Vec<String>,
    pub files: Vec<ListedFile>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListedFile {
    pub name: String,
    pub size: u64,
    /// When the file was written, in milliseconds since 1970.
    pub written_ms: u64,
}

impl ListedFile {
    fn new(file: &ObjectMeta) -> Self {
        ListedFile {
            name: file.location.filename().unwrap_or_default().to_owned(),
            size: file.size,
            written_ms: file.last_modified.timestamp_millis().max(0) as u64,
        }
    }
}

impl Listing {
    pub fn size_of(&self, name: &str) -> Option<u64> {
        let at = self.files.binary_search_by(|file| file.name.as_str().cmp(name)).ok()?;
        Some(self.files[at].size)
    }
}

impl Location {
    /// The root of a store. Messages call it `name`. Failed requests are retried only as far as the
    /// store does that itself.
    pub fn new(store: Arc<dyn ObjectStore>, name: &str) -> Self {
        Location {
            store,
            prefix: Path::default(),
            name: name.into(),
            folder: None,
            lacks_conditional_writes: Arc::default(),
        }
    }

    /// The location at a URL: the path of an existing folder, `file:///PATH`, or `s3://BUCKET/PREFIX`.
    /// Only the last uses `s3`. No request is sent yet.
    pub fn open(url: &str, s3: &S3Options) -> Result<Self> {
        Self::at(url, s3, false)
    }

    /// As [`open`](Self::open), but makes a missing folder, which only its owner can read.
    pub fn create(url: &str, s3: &S3Options) -> Result<Self> {
        Self::at(url, s3, true)
    }

    fn at(url: &str, s3: &S3Options, makes_folder: bool) -> Result<Self> {
        let scheme = url.split_once("://").map(|(scheme, rest)| (scheme.to_lowercase(), rest));
        let folder = match &scheme {
            None if url.trim().is_empty() => {
                return Err(Error::invalid("name a folder, or s3://BUCKET/PREFIX"));
            }
            None => url.to_owned(),
            Some((scheme, rest)) if scheme == "s3" => return s3::open(rest, s3),
            Some((scheme, rest)) if scheme == "file" || scheme == "local" => {
                let path = rest.strip_prefix("localhost").unwrap_or(rest);
                if !path.starts_with('/') {
                    return Err(Error::invalid(format!(
                        "`{url}` names no folder: write file:///PATH with three slashes, or only the path"
                    )));
                }
                decode(path)
            }
            Some((scheme, _)) => {
                return Err(Error::invalid(format!(
                    "backups cannot be kept at `{scheme}://`: name a folder, or s3://BUCKET/PREFIX"
                )));
            }
        };
        if makes_folder {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
            made.map_err(|error| Error::io(format_args!("make the folder {folder}"), &error))?;
        }
        let unusable =
            |error: io::Error| Error::io(format_args!("open the folder {folder}"), &error);
        let path = std::fs::canonicalize(&folder).map_err(unusable)?;
        std::fs::read_dir(&path).map_err(unusable)?;
        let store = LocalFileSystem::new_with_prefix(&path)
            .map_err(|error| unusable(io::Error::other(error)))?;
        let location = Location::new(Arc::new(store), &path.to_string_lossy());
        Ok(Location { folder: Some(path), ..location })
    }

    fn path(&self, file: &str) -> Path {
        self.prefix.parts().chain(Path::from(file).parts()).collect()
    }

    /// The full name of a file, for messages.
    pub(crate) fn describe(&self, file: &str) -> String {
        format!("{}/{file}", self.name.trim_end_matches('/'))
    }

    /// The error for a file whose content is wrong. `fault` completes "FILE …".
    pub(crate) fn corrupt(&self, file: &str, fault: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Corruption, format!("{} {fault}", self.describe(file)))
    }

    pub(crate) fn missing(&self, file: &str) -> Error {
        Error::new(ErrorKind::NotFound, format!("{} is missing", self.describe(file)))
    }

    fn failure(&self, action: &str, file: &str, error: object_store::Error) -> Error {
        let action = format!("{action} {}", self.describe(file));
        match &error {
            object_store::Error::NotFound { .. } if action.starts_with("read") => {
                self.missing(file)
            }
            _ => match io_cause(&error) {
                Some(cause) if self.folder.is_some() || is_full(cause) => Error::io(action, cause),
                _ => s3::failure(&action, &error),
            },
        }
    }

    pub(crate) async fn read(&self, file: &str) -> Result<Bytes> {
        let failure = |error| self.failure("read", file, error);
        let found = self.store.get(&self.path(file)).await.map_err(failure)?;
        if found.meta.size > MAX_FILE_BYTES {
            return Err(self.corrupt(file, "is larger than any file of a backup"));
        }
        found.bytes().await.map_err(failure)
    }

    /// Exactly these bytes of a file.
    pub(crate) async fn read_range(&self, file: &str, range: Range<u64>) -> Result<Bytes> {
        let path = self.path(file);
        let read = self.store.get_range(&path, range.clone()).await;
        match read {
            Ok(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
            Ok(_) => Err(self.corrupt(file, "is truncated")),
            Err(error) => Err(self.failure("read", file, error)),
        }
    }

    pub(crate) async fn write(&self, file: &str, content: impl Into<Bytes>) -> Result<()> {
        let put = self.put(file, content.into(), PutMode::Overwrite).await;
        put.map_err(|error| self.failure("write", file, error))
    }

    /// Writes a file unless it exists with other content, which is an error of kind
    /// [`ErrorKind::AlreadyExists`].
    pub(crate) async fn write_new(&self, file: &str, content: Bytes) -> Result<()> {
        if !self.lacks_conditional_writes() {
            match self.put(file, content.clone(), PutMode::Create).await {
                // The file may come from this very write, if its response was lost and it was repeated.
                Err(object_store::Error::AlreadyExists { .. }) => {}
                Err(error) if s3::is_unimplemented(&error) => {
                    self.lacks_conditional_writes.store(true, Relaxed);
                }
                put => return put.map_err(|error| self.failure("write", file, error)),
            }
        }
        match self.read(file).await {
            Ok(found) if found == content => Ok(()),
            Ok(_) => {
                let message = format!("cannot write {}: it exists", self.describe(file));
                Err(Error::new(ErrorKind::AlreadyExists, message))
            }
            Err(error)
                if error.kind() == ErrorKind::NotFound && self.lacks_conditional_writes() =>
            {
                self.write(file, content).await
            }
            Err(error) => Err(error),
        }
    }

    /// Whether the store has refused a conditional write. [`write_new`](Self::write_new) then looks
    /// for the file and writes it in two steps, so two writers at once may both succeed.
    pub(crate) fn lacks_conditional_writes(&self) -> bool {
        self.lacks_conditional_writes.load(Relaxed)
    }

    async fn put(&self, file: &str, content: Bytes, mode: PutMode) -> object_store::Result<()> {
        match &self.folder {
            Some(root) => folder::put(root.clone(), file.to_owned(), content, mode).await,
            None => {
                self.store.put_opts(&self.path(file), content.into(), mode.into()).await.map(drop)
            }
        }
    }

    /// Lists the entries directly under a folder. A folder that does not exist is empty.
    pub(crate) async fn list(&self, folder: &str) -> Result<Listing> {
        let found = self.store.list_with_delimiter(Some(&self.path(folder))).await;
        let found = found.map_err(|error| self.failure("list", folder, error))?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        let mut listing = Listing {
            folders: found.common_prefixes.iter().map(name).collect(),
            files: found.objects.iter().map(ListedFile::new).collect(),
        };
        listing.folders.sort();
        listing.files.sort();
        Ok(listing)
    }

    /// When the newest file anywhere under a folder was written, in milliseconds since 1970.
    pub(crate) async fn last_written_ms(&self, folder: &str) -> Result<Option<u64>> {
        let (mut files, mut newest) = (self.store.list(Some(&self.path(folder))), None);
        while let Some(file) = files.next().await {
            let file = file.map_err(|error| self.failure("list", folder, error))?;
            newest = newest.max(Some(ListedFile::new(&file).written_ms));
        }
        Ok(newest)
    }

    /// Removes a file, if it exists.
    pub(crate) async fn remove(&self, file: &str) -> Result<()> {
        match self.store.delete(&self.path(file)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failure("remove", file, error)),
        }
    }

    /// Removes everything under a folder.
    pub(crate) async fn remove_folder(&self, folder: &str) -> Result<()> {
        // Remove a local folder directly: the object store lists neither empty folders nor the
        // temporary files of a killed write.
        if let Some(path) = self.folder.as_ref().map(|root| root.join(folder)) {
            let removed = tokio::task::spawn_blocking(move || std::fs::remove_dir_all(path)).await;
            return match removed.unwrap_or_else(|error| Err(error.into())) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    Err(Error::io(format_args!("remove {}", self.describe(folder)), &error))
                }
                _ => Ok(()),
            };
        }
        let files = self.store.list(Some(&self.path(folder))).map_ok(|file| file.location);
        let mut removed = self.store.delete_stream(files.boxed());
        while let Some(result) = removed.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failure("remove", folder, error)),
            }
        }
        Ok(())
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// An error and all its sources.
fn causes<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

fn io_cause(error: &object_store::Error) -> Option<&io::Error> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Replaces each `%NN` of a URL by its byte.
fn decode(text: &str) -> String {
    let (mut bytes, mut remainder) = (Vec::new(), text.as_bytes());
    while let Some((&first, after)) = remainder.split_first() {
        match after.get(..2).filter(|_| first == b'%').and_then(|digits| hex::decode(digits).ok()) {
            Some(byte) => {
                bytes.extend(byte);
                remainder = &after[2..];
            }
            None => {
                bytes.push(first);
                remainder = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
