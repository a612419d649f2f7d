//! The WAL scanner, which reads the log's WAL files before RocksDB recovers them.
//!
//! RocksDB's recovery cannot be the judge of a WAL. It takes a corrupt length in the last block for
//! the end of the file, replays a file whose predecessor is missing, refuses a torn record that was
//! never acknowledged, and then deletes the evidence. [`scan`] changes nothing. It returns how far
//! the sequence numbers run without a gap, and what lies behind that point.
//!
//! # RocksDB's format
//!
//! A file consists of blocks of 32 KiB. A write batch is stored as one fragment, or as several if it
//! crosses blocks. Numbers are little-endian.
//!
//! ```text
//! fragment   masked CRC-32C of type and payload (4), length (2), type (1), payload
//! batch      first sequence number (8), count of changes (4), changes
//! ```
//!
//! A file that was not closed may end in [padding](crate::file_system): zeros behind its last batch.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Buf;

use crate::log::STAMP;
use crate::stamp::Stamp;

const BLOCK_BYTES: usize = 32 << 10;
const FRAGMENT_HEADER_BYTES: usize = 7;
const BATCH_HEADER_BYTES: usize = 12;
/// How much of a batch is read: enough for one that holds the directory's stamp.
const BATCH_PREFIX_BYTES: usize = 64;
/// A bad fragment that ends in so many zeros is of a write whose data did not all reach the disk.
const MIN_UNWRITTEN_BYTES: usize = 32;

/// The types of fragments.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// The tag of a put in a batch.
const PUT: u8 = 1;

/// What the WAL files hold.
#[derive(Debug)]
pub(crate) struct Scan {
    /// The last sequence number before the first gap or flaw.
    pub end: u64,
    /// The last stamp of the directory up to there.
    pub stamp: Option<Stamp>,
    pub tail: Tail,
    /// RocksDB always leaves at least one file.
    pub has_files: bool,
    /// The files that hold anything behind `end`.
    excess: Vec<Excess>,
}

#[derive(Debug)]
struct Excess {
    file: PathBuf,
    intact_bytes: u64,
    /// Whether only zeros follow those.
    is_padding: bool,
}

/// What lies behind the intact prefix.
#[derive(Debug)]
pub(crate) enum Tail {
    /// Nothing, or a batch that is truncated or ends in zeros.
    Torn,
    /// Writes that a power loss tore, or corrupt last ones: the bytes do not say which.
    Ambiguous(Position),
    /// A flaw or a gap with a completed sync behind it. No power loss leaves that.
    Corrupt(Position),
}

#[derive(Debug)]
pub(crate) struct Position {
    pub file: PathBuf,
    pub offset: usize,
}

impl Scan {
    /// Removes what lies behind the intact prefix, so that RocksDB recovers exactly that prefix. It
    /// need not be durable: after a crash the next scan finds the same.
    pub fn truncate(&self) -> io::Result<()> {
        for Excess { file, intact_bytes, is_padding } in &self.excess {
            if !is_padding {
                tracing::warn!(file = %file.display(), offset = intact_bytes, "dropping the torn tail of a WAL");
            }
            OpenOptions::new().write(true).open(file)?.set_len(*intact_bytes)?;
        }
        Ok(())
    }
}

/// Scans the WAL files in `directory`, whose SST files hold the changes up to `flushed`. Holds one
/// file in memory at a time, which is about the size of a memtable.
pub(crate) fn scan(directory: &Path, flushed: u64) -> io::Result<Scan> {
    let files = files(directory)?;
    let has_files = !files.is_empty();
    let mut scan =
        Scan { end: flushed, stamp: None, tail: Tail::Torn, has_files, excess: Vec::new() };
    // Set behind a flaw or a gap: whether the last batch there was certainly synced. A power loss may
    // take some unsynced writes and leave later ones. But a sync covers all earlier writes, and ends
    // before the next one begins. So a batch behind a synced one proves that the gap was synced.
    let mut orphan_was_synced: Option<bool> = None;
    for file in files {
        let data = fs::read(&file)?;
        let position = |offset| Position { file: file.clone(), offset };
        let (mut at, mut intact) = (0, 0);
        while at < data.len() {
            let batch = match Batch::read(&data, at) {
                Ok(batch) => batch,
                Err(_) if orphan_was_synced.is_some() => break,
                Err(flaw) => {
                    if let Some(later) = find_later_batch(&data, at, scan.end) {
                        scan.tail = Tail::Ambiguous(position(at));
                        (at, orphan_was_synced) = (later, Some(false));
                        continue;
                    }
                    if !flaw.looks_torn(&data) {
                        scan.tail = Tail::Ambiguous(position(at));
                    }
                    break;
                }
            };
            match orphan_was_synced {
                // A file that was flushed and not yet deleted has lower numbers.
                None if batch.first <= scan.end + 1 => {
                    if batch.last() > scan.end {
                        (scan.end, scan.tail) = (batch.last(), Tail::Torn);
                        scan.stamp = batch.stamp().or(scan.stamp);
                    }
                    intact = batch.end;
                }
                None if at == 0 => {
                    scan.tail = Tail::Ambiguous(position(at));
                    orphan_was_synced = Some(batch.is_synced());
                }
                Some(false) => orphan_was_synced = Some(batch.is_synced()),
                None | Some(true) => return Ok(Scan { tail: Tail::Corrupt(position(at)), ..scan }),
            }
            at = batch.end;
        }
        if intact < data.len() {
            let is_padding = is_zeros(&data[intact..]);
            scan.excess.push(Excess { file, intact_bytes: intact as u64, is_padding });
        }
    }
    Ok(scan)
}

/// The length of a WAL without its padding, for tests and simulations that model a crash. `known` is 0, or
/// what an earlier call returned for this file.
///
/// # Errors
/// When the file cannot be read.
pub fn wal_bytes(file: &File, known: u64) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let known = known.min(length);
    let start = known - known % BLOCK_BYTES as u64;
    let mut data = vec![0; (length - start) as usize];
    file.read_exact_at(&mut data, start)?;
    let mut at = (known - start) as usize;
    while let Ok(Fragment { kind: FULL..=LAST, end, .. }) = Fragment::locate(&data, at) {
        at = end;
    }
    Ok(if is_zeros(&data[at..]) { start + at as u64 } else { length })
}

fn is_zeros(data: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    data.chunks(BLOCK_BYTES).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// The WAL files, oldest first.
fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut numbered = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok());
        numbered.extend(number.map(|number| (number, entry.path())));
    }
    numbered.sort();
    Ok(numbered.into_iter().map(|(_, path)| path).collect())
}

/// The offset of the first intact batch behind the flaw at `flaw` that comes after sequence number `end`.
/// The flaw may be in a length, so every offset is tried.
fn find_later_batch(data: &[u8], flaw: usize, end: u64) -> Option<usize> {
    (flaw + 1..data.len()).find(|&at| {
        // Each change takes more than a byte. The bound keeps out a WAL that a user stored as a value.
        let possible = end + 1..=end + (at - flaw) as u64;
        let Ok(Fragment { kind: FULL | FIRST, payload, .. }) = Fragment::locate(data, at) else {
            return false;
        };
        // The number is cheaper to check than the checksum.
        payload.first_chunk().is_none_or(|first| possible.contains(&u64::from_le_bytes(*first)))
            && Batch::read(data, at).is_ok_and(|batch| possible.contains(&batch.first))
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// The file ends inside the batch.
    Truncated,
    /// A fragment is bad. Only zeros would follow this offset if its write had been interrupted.
    Invalid { unwritten_from: usize },
}

impl Flaw {
    /// Zeros behind a complete fragment say nothing: they may be padding.
    fn looks_torn(self, data: &[u8]) -> bool {
        match self {
            Flaw::Truncated => true,
            Flaw::Invalid { unwritten_from } => is_zeros(&data[unwritten_from..]),
        }
    }
}

struct Fragment<'a> {
    kind: u8,
    payload: &'a [u8],
    masked_checksum: u32,
    /// The offset behind it.
    end: usize,
}

impl Fragment<'_> {
    /// The fragment at `at`, or in the next block if this one is too short for a header.
    /// Unverified.
    fn locate(data: &[u8], at: usize) -> Result<Fragment<'_>, Flaw> {
        let left = BLOCK_BYTES - at % BLOCK_BYTES;
        let (at, left) =
            if left < FRAGMENT_HEADER_BYTES { (at + left, BLOCK_BYTES) } else { (at, left) };
        let start = at + FRAGMENT_HEADER_BYTES;
        let mut header = data.get(at..start).ok_or(Flaw::Truncated)?;
        let (masked_checksum, length) = (header.get_u32_le(), usize::from(header.get_u16_le()));
        if FRAGMENT_HEADER_BYTES + length > left {
            return Err(Flaw::Invalid { unwritten_from: start - 1 });
        }
        let payload = data.get(start..start + length).ok_or(Flaw::Truncated)?;
        Ok(Fragment { kind: header.get_u8(), payload, masked_checksum, end: start + length })
    }

    fn is_intact(&self) -> bool {
        const MASK_DELTA: u32 = 0xa282_ead8;
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[self.kind]), self.payload);
        checksum.rotate_right(15).wrapping_add(MASK_DELTA) == self.masked_checksum
    }
}

struct Batch {
    first: u64,
    count: u32,
    /// The beginning of its changes.
    changes: Vec<u8>,
    /// The offset behind it.
    end: usize,
}

impl Batch {
    fn read(data: &[u8], start: usize) -> Result<Batch, Flaw> {
        let mut prefix = Vec::with_capacity(BATCH_PREFIX_BYTES);
        let mut at = start;
        loop {
            let fragment = Fragment::locate(data, at)?;
            let expected = if at == start { [FULL, FIRST] } else { [MIDDLE, LAST] };
            if !expected.contains(&fragment.kind) || !fragment.is_intact() {
                // From its type on, if it is short.
                let bytes = MIN_UNWRITTEN_BYTES.min(fragment.payload.len() + 1);
                return Err(Flaw::Invalid { unwritten_from: fragment.end - bytes });
            }
            prefix.extend(fragment.payload.iter().take(BATCH_PREFIX_BYTES - prefix.len()));
            at = fragment.end;
            if matches!(fragment.kind, FULL | LAST) {
                break;
            }
        }
        let mut header =
            prefix.get(..BATCH_HEADER_BYTES).ok_or(Flaw::Invalid { unwritten_from: start })?;
        let (first, count) = (header.get_u64_le(), header.get_u32_le());
        prefix.drain(..BATCH_HEADER_BYTES);
        Ok(Batch { first, count, changes: prefix, end: at })
    }

    fn last(&self) -> u64 {
        (self.first + u64::from(self.count)).saturating_sub(1)
    }

    /// Whether it was certainly written with a sync: the log's unsynced writes only delete.
    fn is_synced(&self) -> bool {
        self.changes.first() == Some(&PUT)
    }

    /// The directory's stamp, which is always written alone.
    fn stamp(&self) -> Option<Stamp> {
        match self.changes.as_slice() {
            [PUT, 1, STAMP, _length, value @ ..] => Stamp::decode(value),
            _ => None,
        }
    }
}
