//! Data files: a header that lists the blocks, then the blocks. A block is one Zstandard frame of
//! sorted records, and can be fetched, checked and decoded alone.

use bytes::{Buf, BufMut, Bytes};
use esker_client::bulk::Entry;
use esker_model::Timestamp;
use object_store::PutPayload;
use prost::encoding::{decode_varint, encode_varint};
use zstd::bulk::Compressor;

use super::{ALTERED, DataFile, Section, sha256};
use crate::{Error, Location, Result};

const MAGIC: &[u8] = b"ESKERBK\x01";
/// A block ends at this weight, which is the memory that its records take when decoded. A larger record
/// is alone in its block.
const BLOCK_BYTES: usize = 128 << 10;
/// The memory that a decoded record takes besides its key and value.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = 96;
/// The most that a reader allocates for a block. It is above the largest record.
const MAX_BLOCK_BYTES: u64 = 32 << 20;
const COMPRESSION_LEVEL: i32 = 1;

const HAS_VALUE: u8 = 1;
const HAS_COMMIT_TS: u8 = 2;
const HAS_EXPIRY: u8 = 4;
/// Only in a part of [`FORMAT`](super::FORMAT) 2.
const HAS_EXPIRY_MS: u8 = 8;

/// The bytes of a record's key and value.
pub(crate) fn size_of(entry: &Entry) -> usize {
    entry.key.len() + entry.value.as_ref().map_or(0, Bytes::len)
}

fn crc64(bytes: &[u8]) -> u64 {
    let mut digest = crc64fast::Digest::new();
    digest.write(bytes);
    digest.sum64()
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn take_bytes(input: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(decode_varint(input).ok()?).ok()?;
    (length <= input.len()).then(|| input.split_to(length))
}

/// Builds the files of one section in memory, one after another.
pub(crate) struct FileBuilder {
    compressor: Compressor<'static>,
    block: Vec<u8>,
    block_weight: usize,
    block_first_key: Vec<u8>,
    last_key: Vec<u8>,
    file: OpenFile,
}

#[derive(Default)]
struct OpenFile {
    /// The header's entries.
    table: Vec<u8>,
    blocks: Vec<Bytes>,
    first_key: Bytes,
    records: u64,
    bytes: u64,
    weight: usize,
}

impl FileBuilder {
    pub fn new() -> Result<Self> {
        Ok(FileBuilder {
            compressor: Compressor::new(COMPRESSION_LEVEL)
                .map_err(|error| Error::io("start compression", &error))?,
            block: Vec::new(),
            block_weight: 0,
            block_first_key: Vec::new(),
            last_key: Vec::new(),
            file: OpenFile::default(),
        })
    }

    /// The memory that the open file's records take when they are decoded.
    pub fn weight(&self) -> usize {
        self.file.weight
    }

    /// Appends a record, whose key is not below the last one's.
    pub fn push(&mut self, entry: &Entry) -> Result<()> {
        assert!(entry.key[..] >= self.last_key[..], "the records of a section ascend");
        let weight = size_of(entry) + RECORD_OVERHEAD_BYTES;
        if self.block_weight + weight > BLOCK_BYTES {
            self.end_block()?;
        }
        if self.block.is_empty() {
            self.block_first_key = entry.key.to_vec();
        }
        if self.file.records == 0 {
            self.file.first_key = Bytes::copy_from_slice(&entry.key);
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(&entry.key);

        let commit_ts = Some(entry.commit_ts.0).filter(|ts| *ts != 0);
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        self.block.push(
            flag(HAS_VALUE, entry.value.is_some())
                | flag(HAS_COMMIT_TS, commit_ts.is_some())
                | flag(HAS_EXPIRY, entry.expires_at_s.is_some())
                | flag(HAS_EXPIRY_MS, entry.expires_at_ms.is_some()),
        );
        put_bytes(&mut self.block, &entry.key);
        for number in commit_ts.into_iter().chain(entry.expires_at_s).chain(entry.expires_at_ms) {
            encode_varint(number, &mut self.block);
        }
        if let Some(value) = &entry.value {
            put_bytes(&mut self.block, value);
        }
        self.block_weight += weight;
        self.file.weight += weight;
        self.file.records += 1;
        self.file.bytes += size_of(entry) as u64;
        Ok(())
    }

    fn end_block(&mut self) -> Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let stored = self.compressor.compress(&self.block);
        let stored = stored.map_err(|error| Error::io("compress a block", &error))?;
        let table = &mut self.file.table;
        put_bytes(table, &self.block_first_key);
        encode_varint(stored.len() as u64, table);
        encode_varint(self.block.len() as u64, table);
        table.put_u64_le(crc64(&stored));
        self.file.blocks.push(stored.into());
        self.block.clear();
        self.block_weight = 0;
        Ok(())
    }

    /// Ends the open file, and returns its entry in the index and its content. `None` if it is empty.
    pub fn finish(
        &mut self,
        name: String,
        section: Section,
    ) -> Result<Option<(DataFile, PutPayload)>> {
        self.end_block()?;
        let OpenFile { table, blocks, first_key, records, bytes, .. } =
            std::mem::take(&mut self.file);
        if records == 0 {
            return Ok(None);
        }
        let header = Bytes::from([MAGIC, &table[..]].concat());
        let (header_size, header_sha256) = (header.len() as u64, sha256(&header));
        let content: PutPayload = std::iter::once(header).chain(blocks).collect();
        let file = DataFile {
            name,
            section,
            size: content.content_length() as u64,
            header_size,
            header_sha256,
            first_key,
            last_key: Bytes::copy_from_slice(&self.last_key),
            records,
            bytes,
        };
        Ok(Some((file, content)))
    }
}

/// A block's entry in its file's header.
#[derive(Debug)]
pub(crate) struct Block {
    pub first_key: Bytes,
    pub offset: u64,
    pub size: u64,
    plain_size: u64,
    crc64: u64,
}

/// Fetches and checks a file's header, and returns its blocks.
pub(crate) async fn read_blocks(
    location: &Location,
    path: &str,
    file: &DataFile,
) -> Result<Vec<Block>> {
    let header = location.read_range(path, 0..file.header_size.min(MAX_BLOCK_BYTES)).await?;
    if sha256(&header) != file.header_sha256 {
        return Err(location.corrupt(path, ALTERED));
    }
    parse_header(header, file.size).ok_or_else(|| location.corrupt(path, "has a malformed header"))
}

fn parse_header(mut header: Bytes, file_size: u64) -> Option<Vec<Block>> {
    let (mut blocks, mut offset) = (Vec::new(), header.len() as u64);
    header.starts_with(MAGIC).then(|| header.advance(MAGIC.len()))?;
    while !header.is_empty() {
        let first_key = take_bytes(&mut header)?;
        let mut length = || decode_varint(&mut header).ok().filter(|size| *size <= MAX_BLOCK_BYTES);
        let (size, plain_size) = (length()?, length()?);
        let crc64 = header.try_get_u64_le().ok()?;
        blocks.push(Block { first_key, offset, size, plain_size, crc64 });
        offset += size;
    }
    (offset == file_size).then_some(blocks)
}

impl Block {
    /// Checks and decodes the block's stored bytes.
    pub fn decode(&self, location: &Location, path: &str, stored: &[u8]) -> Result<Vec<Entry>> {
        let at = self.offset;
        if crc64(stored) != self.crc64 {
            let fault = format!("was altered: the block at byte {at} has a wrong checksum");
            return Err(location.corrupt(path, fault));
        }
        let plain = zstd::bulk::decompress(stored, self.plain_size as usize).ok();
        plain
            .and_then(|plain| parse_records(plain.into()))
            .filter(|records| records.first().is_some_and(|first| first.key == self.first_key))
            .ok_or_else(|| location.corrupt(path, format!("has a malformed block at byte {at}")))
    }
}

fn parse_records(mut plain: Bytes) -> Option<Vec<Entry>> {
    let mut records: Vec<Entry> = Vec::new();
    while let Ok(flags) = plain.try_get_u8() {
        let mut entry = Entry::delete(take_bytes(&mut plain)?);
        let is_sorted = records.last().is_none_or(|last| last.key <= entry.key);
        if flags > (HAS_VALUE | HAS_COMMIT_TS | HAS_EXPIRY | HAS_EXPIRY_MS) || !is_sorted {
            return None;
        }
        if flags & HAS_COMMIT_TS != 0 {
            entry.commit_ts = Timestamp(decode_varint(&mut plain).ok()?);
        }
        if flags & HAS_EXPIRY != 0 {
            entry.expires_at_s = Some(decode_varint(&mut plain).ok()?);
        }
        if flags & HAS_EXPIRY_MS != 0 {
            entry.expires_at_ms = Some(decode_varint(&mut plain).ok()?);
        }
        if flags & HAS_VALUE != 0 {
            entry.value = Some(take_bytes(&mut plain)?);
        }
        records.push(entry);
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_never_make_a_parser_panic(bytes: Vec<u8>) {
            parse_header([MAGIC, &bytes[..]].concat().into(), 100);
            parse_records(bytes.into());
        }
    }
}
