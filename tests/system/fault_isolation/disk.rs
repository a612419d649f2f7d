//! A real disk that can be held up: a small library stands before the C library's `fsync` in a node's
//! process, and waits when it is told to. The node is the one that is shipped.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// Whether this platform lets a library stand before another one in the way that this needs.
pub const CAN_BE_HELD_UP: bool = cfg!(all(target_os = "linux", target_env = "gnu"));

/// The names of the threads on which RocksDB compacts, and of those on which it flushes.
const COMPACTIONS: &str = "rocksdb:low";
const FLUSHES: &str = "rocksdb:high";

/// The disk of one node.
pub struct Disk {
    /// While this file exists, syncs wait: see `disk.c`.
    order: PathBuf,
}

impl Disk {
    pub fn new(order: PathBuf) -> Self {
        Disk { order }
    }

    /// What a node's process needs in its environment.
    pub fn environment(&self, library: &Path) -> [(&'static str, PathBuf); 2] {
        [("LD_PRELOAD", library.to_owned()), ("SLOW_DISK_FILE", self.order.clone())]
    }

    /// Syncs do not return any more. Waits until the node feels it.
    pub async fn stall(&self) {
        self.tell("0").await;
    }

    /// Each sync takes so much longer. Waits until the node feels it.
    pub async fn slow_down(&self, by: Duration) {
        self.tell(&by.as_millis().to_string()).await;
    }

    /// Compactions do not end any more, and everything else goes on. The node feels it when there is
    /// something to compact.
    pub fn stall_compactions(&self) {
        self.order(&format!("0 {COMPACTIONS}"));
    }

    /// The same for flushes.
    pub fn stall_flushes(&self) {
        self.order(&format!("0 {FLUSHES}"));
    }

    /// The disk is well again.
    pub fn release(&self) {
        fs::remove_file(&self.order).expect("it is held up");
    }

    async fn tell(&self, order: &str) {
        let felt = self.order.with_extension("felt");
        let _ = fs::remove_file(&felt);
        self.order(order);
        eventually("the disk is held up", MAX_WAIT, async || {
            if felt.exists() { Ok(()) } else { Err("nothing was synced".to_owned()) }
        })
        .await;
    }

    fn order(&self, order: &str) {
        // Nobody reads half of it.
        let draft = self.order.with_extension("draft");
        fs::write(&draft, order).expect("it is written");
        fs::rename(&draft, &self.order).expect("it is renamed");
    }
}
