//! Writes to a location that is a folder. Each write is atomic and durable, and only the owner can read
//! what it makes. The object store's own writes would follow the umask.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use object_store::PutMode;

pub(super) async fn put(
    root: PathBuf,
    file: String,
    content: Bytes,
    mode: PutMode,
) -> object_store::Result<()> {
    let path = root.join(&file);
    let is_new = mode == PutMode::Create;
    let written = tokio::task::spawn_blocking(move || write(&root, &path, &content, is_new)).await;
    written.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        if is_new && error.kind() == io::ErrorKind::AlreadyExists {
            return object_store::Error::AlreadyExists { path: file, source: error.into() };
        }
        object_store::Error::Generic { store: "folder", source: error.into() }
    })
}

fn write(root: &Path, path: &Path, content: &[u8], is_new: bool) -> io::Result<()> {
    let (folder, name) = (path.parent().unwrap_or(root), path.file_name().unwrap_or_default());
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    // The object store lists no file whose name ends with `#` and digits.
    let staged = format!("{}#{}", name.display(), rand::random::<u64>());
    let mut staged = tempfile::Builder::new().prefix(&staged).rand_bytes(0).tempfile_in(folder)?;
    staged.as_file_mut().write_all(content)?;
    staged.as_file().sync_all()?;
    if is_new { staged.persist_noclobber(path) } else { staged.persist(path) }?;
    // Sync every folder up to the root, because any of them may be new.
    let mut folders = folder.ancestors().take_while(|folder| folder.starts_with(root));
    folders.try_for_each(|folder| File::open(folder)?.sync_all())
}
