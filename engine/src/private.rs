//! Files and folders that only their owner may use, whatever the process's umask is.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The bits of a mode that give rights to the group and to other users.
const NON_OWNER_BITS: u32 = 0o077;

/// Options that open a file for writing, and create it with mode 0600.
pub(crate) fn file() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).mode(0o600);
    options
}

/// Creates a folder with mode 0700.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

pub(crate) fn restrict(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.mode();
    if mode & NON_OWNER_BITS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !NON_OWNER_BITS))
}

/// Removes the permissions of the group and of other users from a folder and its regular files.
/// Releases up to 0.2.0 left the modes to the umask.
///
/// # Errors
/// When another user owns one of them, or the file system has no modes.
pub fn make_private(folder: &Path) -> io::Result<()> {
    // Continue after an error: a volume's root may belong to another user, and its files must still
    // become private.
    let mut outcome = restrict(folder);
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            outcome = outcome.and(restrict(&entry.path()));
        }
    }
    outcome
}
