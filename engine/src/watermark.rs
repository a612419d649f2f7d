//! The log's durable high-water mark: the last sequence number that is known to be synced.
//!
//! A WAL cannot show that its own end is missing, so the number is kept in a file of its own. It is
//! written after each fsync of the log has returned, and before anything is acknowledged. So it is
//! never ahead of what was synced, and a log that ends before it has lost synced writes.
//!
//! The write path does not sync the file. After a crash of the process the number is exact. After a
//! power loss it may be as old as the last [`Watermark::sync`].
//!
//! The file has two slots, which are written in turn. A torn or corrupt slot leaves the other.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut};
use parking_lot::Mutex;

use crate::atomic_file::replace_file;

/// The name of the file in a data directory.
pub const WATERMARK: &str = "WATERMARK";

const FORMAT: u8 = 1;
/// The format, three numbers, and a CRC-32C of those.
const SLOT_BYTES: usize = 1 + 3 * 8 + 4;
/// From one slot to the next, so that they share no sector.
const SLOT_STRIDE_BYTES: usize = 4 << 10;

/// The content of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    /// The directory's lineage: see [`Stamp`](crate::Stamp).
    pub lineage: u64,
    /// The start that wrote the slot. A release without a watermark may have run since.
    pub generation: u64,
    /// Every change of the log up to this one was synced.
    pub sequence: u64,
}

impl Slot {
    /// The later of the intact slots in `directory`; `None` if there is none.
    pub fn read(directory: &Path) -> io::Result<Option<Slot>> {
        let stored = match fs::read(directory.join(WATERMARK)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            stored => stored?,
        };
        let slots = stored.chunks(SLOT_STRIDE_BYTES).take(2).filter_map(Slot::decode);
        Ok(slots.max_by_key(|slot| slot.sequence))
    }

    fn encode(self) -> [u8; SLOT_BYTES] {
        let mut stored = [0; SLOT_BYTES];
        let (fields, checksum) = stored.split_at_mut(SLOT_BYTES - 4);
        let mut tail = &mut *fields;
        tail.put_u8(FORMAT);
        for field in [self.lineage, self.generation, self.sequence] {
            tail.put_u64(field);
        }
        checksum.copy_from_slice(&crc32c::crc32c(fields).to_be_bytes());
        stored
    }

    fn decode(stored: &[u8]) -> Option<Slot> {
        let (mut fields, mut checksum) = stored.get(..SLOT_BYTES)?.split_at(SLOT_BYTES - 4);
        if crc32c::crc32c(fields) != checksum.get_u32() || fields.get_u8() != FORMAT {
            return None;
        }
        let mut next = || fields.get_u64();
        Some(Slot { lineage: next(), generation: next(), sequence: next() })
    }
}

/// The open file of a running store.
pub(crate) struct Watermark {
    file: File,
    path: PathBuf,
    writer: Mutex<Writer>,
    /// The lowest sequence number that the file could show after a power loss.
    durable: AtomicU64,
}

struct Writer {
    /// The slot that was written last.
    slot: Slot,
    /// The slot that is written next: 0 or 1.
    next: usize,
    is_failing: bool,
}

impl Watermark {
    /// Replaces the file in `directory`, atomically and durably.
    pub fn create(directory: &Path, slot: Slot) -> io::Result<Watermark> {
        let mut content = slot.encode().to_vec();
        content.resize(SLOT_STRIDE_BYTES, 0);
        content.extend_from_slice(&slot.encode());
        replace_file(directory, WATERMARK, &content)?;
        let path = directory.join(WATERMARK);
        Ok(Watermark {
            file: OpenOptions::new().write(true).open(&path)?,
            path,
            writer: Mutex::new(Writer { slot, next: 0, is_failing: false }),
            durable: AtomicU64::new(slot.sequence),
        })
    }

    /// Records that the log is synced up to `sequence`. Does not wait for the disk.
    ///
    /// A failure is logged and stops nothing: the log has the write, and a stale watermark is still
    /// true. A full copy-on-write file system refuses even an overwrite.
    pub fn advance(&self, sequence: u64) {
        let mut writer = self.writer.lock();
        debug_assert!(
            self.durable.load(Ordering::Relaxed) <= writer.slot.sequence,
            "the watermark is durable beyond what was written"
        );
        if sequence <= writer.slot.sequence {
            return;
        }
        let slot = Slot { sequence, ..writer.slot };
        match self.file.write_all_at(&slot.encode(), (writer.next * SLOT_STRIDE_BYTES) as u64) {
            Ok(()) => *writer = Writer { slot, next: 1 - writer.next, is_failing: false },
            Err(error) => self.report(&mut writer, &error),
        }
    }

    /// Makes the last [`advance`](Self::advance) durable, unless it is already.
    pub fn sync(&self) {
        let written = self.writer.lock().slot.sequence;
        if written <= self.durable.load(Ordering::Relaxed) {
            return;
        }
        match self.file.sync_data() {
            Ok(()) => _ = self.durable.fetch_max(written, Ordering::Relaxed),
            Err(error) => self.report(&mut self.writer.lock(), &error),
        }
    }

    fn report(&self, writer: &mut Writer, error: &io::Error) {
        if !std::mem::replace(&mut writer.is_failing, true) {
            tracing::error!(
                path = %self.path.display(), %error,
                "the watermark cannot be written: a loss of the log's newest writes may go undetected"
            );
        }
    }
}
