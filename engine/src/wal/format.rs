//! RocksDB's format of a WAL file.
//!
//! A file consists of blocks of 32 KiB. A write batch is stored as one fragment, or as several if it
//! crosses blocks. Numbers are little-endian.
//!
//! ```text
//! fragment             masked CRC-32C of all from the type on (4), length (2), type (1), payload
//! recyclable fragment  the same, with the low bits of the WAL's number (4) behind the type
//! batch                first sequence number (8), count of changes (4), optional salt (10), changes
//! ```
//!
//! A file has one kind of fragment. After its last batch it may have [padding](crate::file_system) of
//! zeros. A recycled file has zeros up to the end of a page, and then stale fragments of earlier WALs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Buf;

use crate::log::STAMP;
use crate::stamp::Stamp;

const BLOCK_BYTES: usize = 32 << 10;
/// `kPageBytes` in `file_system.cc`.
const PAGE_BYTES: usize = 4 << 10;
const TYPE_OFFSET: usize = 6;
const HEADER_BYTES: usize = 7;
const RECYCLABLE_HEADER_BYTES: usize = 11;
const BATCH_HEADER_BYTES: usize = 12;
/// How much of a batch is read: enough for one that holds the directory's stamp.
const BATCH_PREFIX_BYTES: usize = 128;
/// A bad fragment that ends in this many zeros comes from a write that only partly reached the disk.
const MIN_UNWRITTEN_BYTES: usize = 32;

/// The types of fragments.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// The amount that is added to the type of a recyclable fragment.
const RECYCLABLE: u8 = 4;
/// The tag of a put in a batch.
const PUT: u8 = 1;
/// The tag of bytes in a batch that RocksDB logs and does not apply.
const LOG_DATA: u8 = 3;

/// Random bytes that begin every batch of a recycling log, until the log is closed. Without them a user
/// could guess all of a record, and store it in a value that later lies in the stale end of a recycled
/// file.
pub(crate) type Salt = [u8; 8];

/// The content of a WAL file, from the beginning of a block on.
#[derive(Clone, Copy)]
pub(super) struct Wal<'a> {
    data: &'a [u8],
    /// The WAL number in its fragments, if they are recyclable.
    number: Option<u32>,
    /// The salt that its batches must begin with, taken from the file's first fragment. No user's value
    /// can lie at that offset.
    salt: Option<Salt>,
}

/// Why there is no batch at an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    /// The file ends inside the batch.
    Truncated,
    /// A fragment is bad. If the cause is an interrupted write, nothing was written from
    /// `unwritten_from` on.
    Invalid { unwritten_from: usize },
}

/// A fragment, unverified.
struct Fragment<'a> {
    /// Its type; `None` if it belongs to another WAL.
    kind: Option<u8>,
    payload: &'a [u8],
    /// What the checksum covers.
    checked: &'a [u8],
    masked_checksum: u32,
    /// The offset just after the fragment.
    end: usize,
}

pub(super) struct Batch {
    pub first: u64,
    count: u32,
    /// The beginning of its changes.
    changes: Vec<u8>,
    /// The offset just after the batch.
    pub end: usize,
}

impl<'a> Wal<'a> {
    /// Wraps the whole content of the WAL file `number`, whose batches should follow sequence number
    /// `end`.
    pub fn new(data: &'a [u8], number: u64, end: u64) -> Self {
        let plain = Wal { data, number: None, salt: None };
        let recyclable = Wal { number: Some(number as u32), ..plain };
        // A stale first fragment has the right salt too: RocksDB recycles no file from before it was opened.
        let first = recyclable.fragment(0).ok().filter(Fragment::is_intact);
        let salt = first.and_then(|it| split_salt(it.payload.get(BATCH_HEADER_BYTES..)?).0);
        let recyclable = Wal { salt, ..recyclable };
        if first_number(data) == recyclable.number {
            return recyclable;
        }
        let kinds =
            if first_number(data).is_some() { [recyclable, plain] } else { [plain, recyclable] };
        // A first header that names another kind or WAL may be corrupt, so it decides the kind only if
        // no checksum does.
        (0..data.len())
            .step_by(BLOCK_BYTES)
            .find_map(|at| kinds.into_iter().find(|wal| wal.has_own_kind_at(at)))
            .or_else(|| kinds.into_iter().find(|wal| wal.find_later_batch(0, end).is_some()))
            .unwrap_or(kinds[0])
    }

    /// Whether an intact fragment of this file's kind, from any WAL, is at `at`. The checksum alone
    /// would also match a fragment of the other kind whose length is off by four.
    fn has_own_kind_at(&self, at: usize) -> bool {
        self.fragment(at).is_ok_and(|fragment| {
            (fragment.checked[0] > LAST) == self.number.is_some() && fragment.is_intact()
        })
    }

    /// The fragment at `at`, or in the next block if this one is too short for a header.
    fn fragment(&self, at: usize) -> Result<Fragment<'a>, Flaw> {
        let header_bytes = self.number.map_or(HEADER_BYTES, |_| RECYCLABLE_HEADER_BYTES);
        let left = BLOCK_BYTES - at % BLOCK_BYTES;
        // RocksDB would mistake a block trailer of this length for a header.
        let is_read = (HEADER_BYTES..header_bytes).contains(&left);
        if is_read && self.data.get(at..at + left).is_some_and(|trailer| !is_zeros(trailer)) {
            return Err(Flaw::Invalid { unwritten_from: at });
        }
        let (at, left) = if left < header_bytes { (at + left, BLOCK_BYTES) } else { (at, left) };
        let start = at + header_bytes;
        let mut header = self.data.get(at..start).ok_or(Flaw::Truncated)?;
        let (masked_checksum, length) = (header.get_u32_le(), usize::from(header.get_u16_le()));
        if header_bytes + length > left {
            return Err(Flaw::Invalid { unwritten_from: at + TYPE_OFFSET });
        }
        let end = start + length;
        let checked = self.data.get(at + TYPE_OFFSET..end).ok_or(Flaw::Truncated)?;
        let kind = header.get_u8();
        let kind = match self.number {
            None => Some(kind),
            Some(number) => kind.checked_sub(RECYCLABLE).filter(|_| header.get_u32_le() == number),
        };
        let kind = kind.filter(|kind| (FULL..=LAST).contains(kind));
        Ok(Fragment { kind, payload: &self.data[start..end], checked, masked_checksum, end })
    }

    pub fn batch(&self, start: usize) -> Result<Batch, Flaw> {
        let mut prefix = Vec::with_capacity(BATCH_PREFIX_BYTES);
        let mut at = start;
        loop {
            let fragment = self.fragment(at)?;
            let expected = if at == start { [FULL, FIRST] } else { [MIDDLE, LAST] };
            if !expected.map(Some).contains(&fragment.kind) || !fragment.is_intact() {
                let bytes = MIN_UNWRITTEN_BYTES.min(fragment.checked.len());
                return Err(Flaw::Invalid { unwritten_from: fragment.end - bytes });
            }
            prefix.extend(fragment.payload.iter().take(BATCH_PREFIX_BYTES - prefix.len()));
            at = fragment.end;
            if matches!(fragment.kind, Some(FULL | LAST)) {
                break;
            }
        }
        let invalid = Flaw::Invalid { unwritten_from: start };
        let (mut header, body) = prefix.split_at_checked(BATCH_HEADER_BYTES).ok_or(invalid)?;
        let (first, count) = (header.get_u64_le(), header.get_u32_le());
        let (salt, changes) = split_salt(body);
        if self.salt.is_some() && salt != self.salt {
            return Err(invalid);
        }
        Ok(Batch { first, count, changes: changes.to_vec(), end: at })
    }

    /// Finds the first intact batch after offset `flaw` whose sequence number is above `end`, and
    /// returns its offset. The flaw may be in a length field, so every offset that may belong to this
    /// WAL is tried.
    pub fn find_later_batch(&self, flaw: usize, end: u64) -> Option<usize> {
        let added = self.number.map_or(0, |_| RECYCLABLE);
        let blocks = (flaw - flaw % BLOCK_BYTES..self.data.len()).step_by(BLOCK_BYTES);
        let mut candidates = blocks.flat_map(|block| {
            let from = self.skip_stale(block).max(flaw + 1);
            let to = (block + BLOCK_BYTES).min(self.data.len());
            let types = self.data.get(from + TYPE_OFFSET..to).unwrap_or_default();
            memchr::memchr2_iter(FULL + added, FIRST + added, types).map(move |at| from + at)
        });
        candidates.find(|&at| {
            // Each change takes more than a byte. The bound keeps out a WAL that a user stored as a value.
            let possible = end + 1..=end + (at - flaw) as u64;
            let Ok(Fragment { kind: Some(FULL | FIRST), payload, .. }) = self.fragment(at) else {
                return false;
            };
            // The number is cheaper to check than the checksum.
            payload.first_chunk().is_none_or(|first| possible.contains(&u64::from_le_bytes(*first)))
                && self.batch(at).is_ok_and(|batch| possible.contains(&batch.first))
        })
    }

    /// Skips the intact fragments of other WALs at the start of a block, and returns the offset after
    /// them.
    fn skip_stale(&self, block: usize) -> usize {
        let mut at = block;
        while at < block + BLOCK_BYTES
            && let Ok(fragment @ Fragment { kind: None, .. }) = self.fragment(at)
            && fragment.is_intact()
        {
            at = fragment.end;
        }
        at
    }

    /// Whether nothing of this WAL was written from `at` on.
    pub fn is_unwritten(&self, at: usize) -> bool {
        if self.number.is_none() {
            return is_zeros(&self.data[at..]);
        }
        let page_end = (at + 1).next_multiple_of(PAGE_BYTES).min(self.data.len());
        // A file that was recycled a moment ago.
        let is_stale = at == 0 && self.skip_stale(0) > 0;
        let mut blocks = (at.next_multiple_of(BLOCK_BYTES)..self.data.len()).step_by(BLOCK_BYTES);
        (is_stale || is_zeros(&self.data[at..page_end]))
            && !blocks.any(|at| self.fragment(at).is_ok_and(|fragment| fragment.kind.is_some()))
    }

    /// Whether the flaw of the batch at `at` looks like an interrupted write. Zeros after a complete
    /// fragment prove nothing, because they may be padding.
    pub fn looks_torn(&self, at: usize, flaw: Flaw) -> bool {
        match flaw {
            Flaw::Truncated => true,
            Flaw::Invalid { unwritten_from } => {
                self.is_unwritten(unwritten_from) || at == 0 && self.is_unwritten(0)
            }
        }
    }
}

impl Fragment<'_> {
    fn is_intact(&self) -> bool {
        const MASK_DELTA: u32 = 0xa282_ead8;
        let checksum = crc32c::crc32c(self.checked);
        checksum.rotate_right(15).wrapping_add(MASK_DELTA) == self.masked_checksum
    }
}

impl Batch {
    pub fn last(&self) -> u64 {
        (self.first + u64::from(self.count)).saturating_sub(1)
    }

    /// Whether it was certainly written with a sync: the log's unsynced writes only delete.
    pub fn is_synced(&self) -> bool {
        self.changes.first() == Some(&PUT)
    }

    /// The directory's stamp, which is always written alone.
    pub fn stamp(&self) -> Option<Stamp> {
        match self.changes.as_slice() {
            [PUT, 1, STAMP, _length, value @ ..] => Stamp::decode(value),
            _ => None,
        }
    }
}

/// Splits the body of a batch into its salt and its changes.
fn split_salt(body: &[u8]) -> (Option<Salt>, &[u8]) {
    let data = body.strip_prefix(&[LOG_DATA, size_of::<Salt>() as u8]);
    data.and_then(<[u8]>::split_first_chunk)
        .map_or((None, body), |(salt, rest)| (Some(*salt), rest))
}

/// The WAL's number in a file's first fragment, if that is recyclable.
fn first_number(data: &[u8]) -> Option<u32> {
    let mut header = data.get(TYPE_OFFSET..RECYCLABLE_HEADER_BYTES)?;
    matches!(header.get_u8().wrapping_sub(RECYCLABLE), FULL | FIRST).then(|| header.get_u32_le())
}

fn is_zeros(data: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    data.chunks(BLOCK_BYTES).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// The length of a WAL without its padding and stale fragments, for tests and simulations that model a
/// crash. `known` is 0, or what an earlier call returned for this WAL.
///
/// # Errors
/// When the file cannot be read.
pub fn wal_bytes(file: &File, known: u64) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let read = |start: u64, end: u64| {
        let mut data = vec![0; (end - start) as usize];
        file.read_exact_at(&mut data, start).map(|()| data)
    };
    let number = first_number(&read(0, length.min(RECYCLABLE_HEADER_BYTES as u64))?);
    let known = known.min(length);
    let start = known - known % BLOCK_BYTES as u64;
    let wal = Wal { data: &read(start, length)?, number, salt: None };
    let mut at = (known - start) as usize;
    while let Ok(Fragment { kind: Some(_), end, .. }) = wal.fragment(at) {
        at = end;
    }
    Ok(if wal.is_unwritten(at) { start + at as u64 } else { length })
}
