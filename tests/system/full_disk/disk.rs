//! A small file system in memory, and another program that takes its space.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

const SIZE: &str = "size=300m";

/// How often it is tried to take the last bytes, while nodes write and delete.
const ATTEMPTS: usize = 1_000;

/// Unmounted when it is dropped.
pub struct SmallDisk {
    folder: tempfile::TempDir,
}

impl SmallDisk {
    /// Fails the test where this process may not mount.
    pub fn mount() -> SmallDisk {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", SIZE, "tmpfs"]).arg(folder.path());
        let mounted = mount.output().expect("`mount` is installed");
        assert!(mounted.status.success(), "no tmpfs can be mounted here: {mounted:?}");
        SmallDisk { folder }
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The other program takes all but so many bytes.
    pub fn leave(&self, bytes: u64) {
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).write(true);
        let file = options.open(self.path().join("filler")).expect("a file");
        let mut taken = file.metadata().expect("it has a size").len();
        for _ in 0..ATTEMPTS {
            let space = statvfs(self.path()).expect("it is mounted");
            let free = space.f_bavail * space.f_frsize;
            if free <= bytes {
                return;
            }
            if fallocate(&file, FallocateFlags::empty(), taken, free - bytes).is_ok() {
                taken += free - bytes;
            }
        }
    }

    /// The other program gives everything back.
    pub fn free_space(&self) {
        fs::remove_file(self.path().join("filler")).expect("it is there");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: the nodes on it may not have ended yet.
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}
