//! An external sort. Rows flow in, in any order, and the last row of each key flows out, ascending.
//!
//! Rows are gathered in memory and written as sorted runs to temporary files, which have no name and
//! so vanish with the process. Input that is in order already makes one run.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::PathBuf;

use bytes::Bytes;
use tempfile::{SpooledTempFile, spooled_tempfile_in};

use super::Row;

/// The most memory for buffered rows, including their index.
pub(super) const MAX_BUFFER_BYTES: usize = 64 << 20;

/// The number of runs of one level that are merged into one run of the next. It bounds open files and
/// buffers.
const MAX_RUNS_PER_LEVEL: usize = 128;

/// A run up to this size needs no file.
const MAX_SPOOLED_BYTES: usize = 1 << 20;

const IO_BUFFER_BYTES: usize = 128 << 10;

/// The lengths of the key and the value, and the expiry or zero. The key and the value follow.
const HEADER_BYTES: usize = 16;

fn header(row: &Row) -> [u8; HEADER_BYTES] {
    let lengths = row.key.len() as u128 | (row.value.len() as u128) << 32;
    // Store at least 1, because zero means never.
    let expiry = row.expires_at_s.map_or(0, |seconds| seconds.max(1));
    (lengths | u128::from(expiry) << 64).to_le_bytes()
}

fn parse_header(header: &[u8; HEADER_BYTES]) -> (usize, usize, Option<u64>) {
    let bits = u128::from_le_bytes(*header);
    let expiry = Some((bits >> 64) as u64).filter(|seconds| *seconds > 0);
    (bits as u32 as usize, (bits >> 32) as u32 as usize, expiry)
}

/// The key of the record at `offset`, and the whole record.
fn record_at(buffer: &[u8], offset: u32) -> (&[u8], &[u8]) {
    let record = &buffer[offset as usize..];
    let (key, value, _) = parse_header(record.first_chunk().expect("a record has a header"));
    (&record[HEADER_BYTES..][..key], &record[..HEADER_BYTES + key + value])
}

struct Run {
    file: SpooledTempFile,
    last_key: Vec<u8>,
    /// How many merges made it.
    level: u32,
}

pub(super) struct Sorter {
    directory: PathBuf,
    max_buffer_bytes: usize,
    buffer: Vec<u8>,
    offsets: Vec<u32>,
    /// Oldest first.
    runs: Vec<Run>,
}

impl Sorter {
    pub fn new(directory: PathBuf, max_buffer_bytes: usize) -> Self {
        let buffer = Vec::with_capacity(max_buffer_bytes);
        Sorter { directory, max_buffer_bytes, buffer, offsets: Vec::new(), runs: Vec::new() }
    }

    pub fn push(&mut self, row: &Row) -> io::Result<()> {
        let used = self.buffer.len() + size_of_val(&self.offsets[..]);
        if used + HEADER_BYTES + row.bytes() as usize > self.max_buffer_bytes {
            self.spill()?;
        }
        self.offsets.push(self.buffer.len() as u32);
        for part in [&header(row)[..], &row.key[..], &row.value[..]] {
            self.buffer.extend_from_slice(part);
        }
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<Sorted> {
        self.spill()?;
        Sorted::of(self.runs)
    }

    fn new_run(&self, level: u32) -> Run {
        let file = spooled_tempfile_in(MAX_SPOOLED_BYTES, &self.directory);
        Run { file, last_key: Vec::new(), level }
    }

    fn spill(&mut self) -> io::Result<()> {
        let buffer = &self.buffer;
        let key = |offset: &u32| record_at(buffer, *offset).0;
        // The last row of a key comes first, and is the one that stays.
        self.offsets.sort_unstable_by(|a, b| key(a).cmp(key(b)).then(b.cmp(a)));
        self.offsets.dedup_by(|later, kept| key(later) == key(kept));
        let (Some(first), Some(last)) = (self.offsets.first(), self.offsets.last()) else {
            return Ok(());
        };
        let continued = self.runs.pop_if(|run| run.last_key[..] < *key(first));
        let mut run = continued.unwrap_or_else(|| self.new_run(0));
        run.last_key = key(last).to_vec();
        let mut file = BufWriter::with_capacity(IO_BUFFER_BYTES, &mut run.file);
        for offset in &self.offsets {
            file.write_all(record_at(buffer, *offset).1)?;
        }
        file.flush()?;
        drop(file);
        self.runs.push(run);
        self.buffer.clear();
        self.offsets.clear();
        self.merge_full_levels()
    }

    fn merge_full_levels(&mut self) -> io::Result<()> {
        while let Some(from) = self.runs.len().checked_sub(MAX_RUNS_PER_LEVEL)
            && self.runs[from..].iter().all(|run| run.level == self.runs[from].level)
        {
            let mut run = self.new_run(self.runs[from].level + 1);
            let mut rows = Sorted::of(self.runs.split_off(from))?;
            let mut file = BufWriter::with_capacity(IO_BUFFER_BYTES, &mut run.file);
            while let Some(row) = rows.pop()? {
                for part in [&header(&row)[..], &row.key[..], &row.value[..]] {
                    file.write_all(part)?;
                }
                run.last_key = row.key.into();
            }
            file.flush()?;
            drop(file);
            self.runs.push(run);
        }
        Ok(())
    }
}

/// A run's next row without its value, which stays in the file until it is needed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    key: Vec<u8>,
    /// Of equal keys, that of the latest run comes first.
    run: Reverse<usize>,
    value_bytes: usize,
    expires_at_s: Option<u64>,
}

pub(super) struct Sorted {
    runs: Vec<BufReader<SpooledTempFile>>,
    heads: BinaryHeap<Reverse<Head>>,
}

impl Sorted {
    fn of(runs: Vec<Run>) -> io::Result<Self> {
        let mut sorted = Sorted { runs: Vec::new(), heads: BinaryHeap::new() };
        for (index, mut run) in runs.into_iter().enumerate() {
            run.file.rewind()?;
            sorted.runs.push(BufReader::with_capacity(IO_BUFFER_BYTES, run.file));
            sorted.read_head(index)?;
        }
        Ok(sorted)
    }

    /// Takes the row with the lowest key.
    pub fn pop(&mut self) -> io::Result<Option<Row>> {
        let Some(row) = self.pop_head()? else { return Ok(None) };
        while self.heads.peek().is_some_and(|Reverse(head)| head.key[..] == row.key[..]) {
            self.pop_head()?;
        }
        Ok(Some(row))
    }

    fn pop_head(&mut self) -> io::Result<Option<Row>> {
        let Some(Reverse(head)) = self.heads.pop() else { return Ok(None) };
        let mut value = vec![0; head.value_bytes];
        self.runs[head.run.0].read_exact(&mut value)?;
        self.read_head(head.run.0)?;
        let (key, value) = (Bytes::from(head.key), Bytes::from(value));
        Ok(Some(Row { key, value, expires_at_s: head.expires_at_s }))
    }

    fn read_head(&mut self, run: usize) -> io::Result<()> {
        let file = &mut self.runs[run];
        if file.fill_buf()?.is_empty() {
            return Ok(());
        }
        let mut header = [0; HEADER_BYTES];
        file.read_exact(&mut header)?;
        let (key_bytes, value_bytes, expires_at_s) = parse_header(&header);
        let mut key = vec![0; key_bytes];
        file.read_exact(&mut key)?;
        self.heads.push(Reverse(Head { key, run: Reverse(run), value_bytes, expires_at_s }));
        Ok(())
    }
}

/// Keys that divide the input into parts of about equal size, from a sample of bounded size.
pub(super) struct Sample {
    keys: Vec<Bytes>,
    /// The bytes of input that one sampled key represents, and the bytes seen since the last one.
    stride: u64,
    passed: u64,
}

impl Sample {
    const MAX_KEYS: usize = 32_768;
    /// The bytes that are kept of a key. Its beginning divides the input as well as the whole key.
    const MAX_KEY_BYTES: usize = 256;

    pub fn new() -> Self {
        Sample { keys: Vec::new(), stride: 256 << 10, passed: 0 }
    }

    pub fn push(&mut self, row: &Row) {
        self.passed += row.bytes();
        while self.passed >= self.stride {
            self.passed -= self.stride;
            let length = row.key.len().min(Self::MAX_KEY_BYTES);
            self.keys.push(Bytes::copy_from_slice(&row.key[..length]));
        }
        if self.keys.len() >= Self::MAX_KEYS {
            self.keys = self.keys.iter().step_by(2).cloned().collect();
            self.stride *= 2;
        }
    }

    pub fn split_keys(mut self, part_bytes: u64) -> Vec<Bytes> {
        self.keys.sort_unstable();
        let step = (part_bytes / self.stride).max(1) as usize;
        let mut keys: Vec<Bytes> = self.keys.into_iter().step_by(step).skip(1).collect();
        keys.retain(|key| !key.is_empty());
        keys.dedup();
        keys
    }
}
