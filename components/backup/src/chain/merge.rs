//! Merges the sections of a chain into one ascending sequence of values.
//!
//! A source reads an index, a header or a block only when its first key is the lowest of all. So
//! memory holds one block of each backup, and a large value only while it is next.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use esker_client::bulk::Entry;
use esker_model::{KeyRange, Timestamp};

use crate::format::data::{Block, RECORD_OVERHEAD_BYTES, read_blocks, size_of};
use crate::format::{DataFile, Manifest, Section};
use crate::{Location, Result};

/// The most stored bytes that one request fetches, and that all sources of a merge hold together.
const MAX_FETCH_BYTES: u64 = 4 << 20;
const READ_AHEAD_BYTES: u64 = 8 << 20;
/// A batch ends once this many bytes have been decoded for it, because its records keep their whole
/// blocks in memory.
const BATCH_BYTES: usize = 2 << 20;

/// The records of one section of one backup, within some ranges.
pub(super) struct Source {
    layer: Arc<Manifest>,
    section: Section,
    /// The ranges to read, sorted and disjoint.
    visible: Vec<KeyRange>,
    hull: KeyRange,
    /// What remains to be read at each level. Parts are positions in the manifest.
    parts: VecDeque<usize>,
    files: VecDeque<DataFile>,
    blocks: VecDeque<Block>,
    records: VecDeque<Entry>,
    /// The part that `files` belong to, and the path of the file that `blocks` belong to.
    part: usize,
    path: String,
    /// The stored bytes of the first few of `blocks`.
    fetched: Bytes,
}

impl Source {
    /// `None` if the backup has no such records.
    pub fn new(layer: &Arc<Manifest>, section: Section, visible: &[KeyRange]) -> Option<Source> {
        let hull = visible.first()?.spanning(visible.last()?);
        let has_records = |number: &usize| {
            let part = &layer.parts[*number];
            part.sections.contains(&section) && part.range.0.overlaps(&hull)
        };
        let parts: VecDeque<usize> = (0..layer.parts.len()).filter(has_records).collect();
        Some(Source {
            part: *parts.front()?,
            layer: Arc::clone(layer),
            section,
            visible: visible.to_vec(),
            hull,
            parts,
            files: VecDeque::new(),
            blocks: VecDeque::new(),
            records: VecDeque::new(),
            path: String::new(),
            fetched: Bytes::new(),
        })
    }

    /// A lower bound of the next record's key. `None` at the end.
    fn floor(&self) -> Option<&Bytes> {
        (self.records.front().map(|record| &record.key))
            .or_else(|| self.blocks.front().map(|block| &block.first_key))
            .or_else(|| self.files.front().map(|file| &file.first_key))
            .or_else(|| self.parts.front().map(|part| self.layer.parts[*part].range.0.start()))
    }

    /// Reads the next block, or else the next header, or else the next index. Returns the weight of
    /// what it decoded.
    async fn load(&mut self, location: &Location, fetch_bytes: u64) -> Result<usize> {
        if let Some(block) = self.blocks.pop_front() {
            if self.fetched.is_empty() {
                let end = fetch_end(&block, &self.blocks, fetch_bytes);
                self.fetched = location.read_range(&self.path, block.offset..end).await?;
            }
            let stored = self.fetched.split_to(block.size as usize);
            if self.fetched.is_empty() {
                // An empty slice would keep its buffer.
                self.fetched = Bytes::new();
            }
            let mut records = block.decode(location, &self.path, &stored)?;
            let weight = records.iter().map(|record| size_of(record) + RECORD_OVERHEAD_BYTES).sum();
            records.retain(|record| contains(&self.visible, &record.key));
            self.records = records.into();
            return Ok(weight);
        }
        if let Some(file) = self.files.pop_front() {
            self.path = self.layer.header.path(&self.layer.parts[self.part].folder, &file.name);
            self.blocks = read_blocks(location, &self.path, &file).await?.into();
            // The versions of a block's first key may begin in the block before it.
            while self.blocks.get(1).is_some_and(|next| next.first_key < *self.hull.start()) {
                self.blocks.pop_front();
            }
            self.blocks.retain(|block| self.hull.is_above(&block.first_key));
        } else if let Some(part) = self.parts.pop_front() {
            self.part = part;
            self.files =
                self.layer.parts[part].index(location, &self.layer.header).await?.files.into();
            self.files.retain(|file| file.section == self.section && file.overlaps(&self.hull));
        }
        Ok(0)
    }
}

/// The end offset of one request that fetches `first`, and as many of the following blocks as fit.
fn fetch_end(first: &Block, following: &VecDeque<Block>, fetch_bytes: u64) -> u64 {
    let ends = following.iter().map(|block| block.offset + block.size);
    let fitting = ends.take_while(|end| end - first.offset <= fetch_bytes);
    fitting.last().unwrap_or(first.offset + first.size)
}

fn contains(sorted: &[KeyRange], key: &[u8]) -> bool {
    let at = sorted.partition_point(|range| !range.is_above(key));
    sorted.get(at).is_some_and(|range| range.contains(key))
}

/// The values of a range at one timestamp, in ascending order.
pub(crate) struct Merged {
    location: Location,
    /// The sources, newest first. If two have a record of the same key, the one earlier in this list
    /// wins.
    sources: Vec<Source>,
    /// Each unfinished source's floor.
    floors: BinaryHeap<Reverse<(Bytes, usize)>>,
    at: Timestamp,
    fetch_bytes: u64,
    /// The last key whose value, or deletion, was found.
    decided: Option<Bytes>,
    ready: VecDeque<Entry>,
}

impl Merged {
    pub(super) fn new(location: Location, sources: Vec<Source>, at: Timestamp) -> Self {
        let floor = |(number, source): (usize, &Source)| {
            source.floor().map(|floor| Reverse((floor.clone(), number)))
        };
        Merged {
            location,
            floors: sources.iter().enumerate().filter_map(floor).collect(),
            fetch_bytes: MAX_FETCH_BYTES.min(READ_AHEAD_BYTES / sources.len().max(1) as u64),
            sources,
            at,
            decided: None,
            ready: VecDeque::new(),
        }
    }

    /// The next values, without commit timestamps. A batch may be empty. `None` at the end.
    pub async fn next_batch(&mut self) -> Result<Option<Vec<Entry>>> {
        if self.floors.is_empty() {
            return Ok(None);
        }
        let (mut batch, mut decoded) = (Vec::new(), 0);
        while let Some(Reverse((floor, number))) = self.floors.pop() {
            let source = &mut self.sources[number];
            match source.records.pop_front() {
                Some(mut record) => {
                    if record.commit_ts <= self.at && self.decided.as_ref() != Some(&floor) {
                        self.decided = Some(floor);
                        record.commit_ts = Timestamp::ZERO;
                        batch.extend(record.value.is_some().then_some(record));
                    }
                }
                None if decoded >= BATCH_BYTES => {
                    self.floors.push(Reverse((floor, number)));
                    break;
                }
                None => decoded += source.load(&self.location, self.fetch_bytes).await?,
            }
            self.floors.extend(source.floor().map(|floor| Reverse((floor.clone(), number))));
        }
        Ok(Some(batch))
    }

    /// Takes the next value, unless its key is above `limit`.
    pub async fn next_up_to(&mut self, limit: Option<&[u8]>) -> Result<Option<Entry>> {
        while self.ready.is_empty() {
            let Some(batch) = self.next_batch().await? else { return Ok(None) };
            self.ready = batch.into();
        }
        let is_due = limit.is_none_or(|limit| self.ready[0].key[..] <= *limit);
        Ok(if is_due { self.ready.pop_front() } else { None })
    }
}
