//! Atomic, durable replacement of a small file: write, sync, rename, sync the folder.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use crate::private;

/// The extension of a file that is not yet complete.
const NEW: &str = "new";

/// Writes a private file, which is durable when this returns. A crash leaves the old file or the
/// whole new one, because the new name is made durable only after the content.
///
/// # Errors
/// When the disk fails.
pub fn replace_file(folder: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let new = folder.join(name).with_extension(NEW);
    let mut file = private::file().truncate(true).open(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&new, folder.join(name))?;
    File::open(folder)?.sync_all()
}
