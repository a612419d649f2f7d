//! The frames of a peer stream, and their codec, which does no I/O.
//!
//! | part | bytes, little-endian |
//! |---|---|
//! | the length of the records | 4 |
//! | the CRC32C of the records | 4 |
//! | the CRC32C of the 8 bytes above | 4 |
//! | records: a length whose top bit marks the compact form, and one message | 4 and the length, each |
//!
//! The header has its own checksum, because a corrupt length would make the reader wait for bytes
//! that never come. A reader's buffer grows with the bytes that arrive, not with what they claim.

use bytes::{Buf, Bytes, BytesMut};
use crc32c::crc32c;
use prost::Message;

use crate::limits::MAX_MESSAGE_BYTES;
use crate::proto::esker::RaftMessage;
use crate::transport::MAX_BATCH_MESSAGES;

const HEADER_BYTES: usize = 12;
const RECORD_HEADER_BYTES: usize = 4;
const COMPACT: u32 = 1 << 31;

/// Bytes of a frame, unless one message alone is larger. Also the most that one read takes.
const MAX_FRAME_BYTES: usize = 256 << 10;

/// The size of a reader's buffer on a quiet stream.
const MIN_BUFFER_BYTES: usize = 4 << 10;

/// A message that is about to be sent, in whichever form its connection needs.
pub trait Outgoing {
    /// The region, which decides the lane. 0 for a message between stores.
    fn region(&self) -> u64;

    /// Its size, apart from headers.
    fn payload_bytes(&self) -> usize;

    /// Appends its compact form to `out`. Returns false, and appends nothing, if it has none.
    fn encode_compact(&self, out: &mut Vec<u8>) -> bool;

    fn into_message(self) -> RaftMessage;
}

impl Outgoing for RaftMessage {
    fn region(&self) -> u64 {
        self.region_id
    }

    fn payload_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn encode_compact(&self, _: &mut Vec<u8>) -> bool {
        false
    }

    fn into_message(self) -> RaftMessage {
        self
    }
}

/// Why bytes are not a valid frame. Nothing after them can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("a frame's header has the wrong checksum")]
    HeaderChecksum,
    #[error("a frame of {0} bytes has the wrong checksum")]
    Checksum(usize),
    #[error("a frame has {0} bytes, and {MAX_MESSAGE_BYTES} are possible")]
    TooLarge(usize),
    #[error("a frame has more than {MAX_BATCH_MESSAGES} messages")]
    TooManyMessages,
    #[error("a frame ends within a message")]
    Truncated,
}

/// A frame that is being filled. Its buffer can be reused.
#[derive(Debug)]
pub struct FrameBuilder {
    bytes: Vec<u8>,
    messages: usize,
}

impl Default for FrameBuilder {
    fn default() -> Self {
        FrameBuilder { bytes: vec![0; HEADER_BYTES], messages: 0 }
    }
}

impl FrameBuilder {
    /// Whether a message with this payload may be pushed. An empty frame takes any.
    pub fn fits(&self, payload_bytes: usize) -> bool {
        self.messages == 0
            || (self.messages < MAX_BATCH_MESSAGES
                && self.bytes.len() + payload_bytes <= MAX_FRAME_BYTES)
    }

    /// Encodes a message into the frame, and returns the bytes that it took.
    pub fn push(&mut self, message: impl Outgoing) -> usize {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; RECORD_HEADER_BYTES]);
        let form = if message.encode_compact(&mut self.bytes) {
            COMPACT
        } else {
            message.into_message().encode(&mut self.bytes).expect("a vector grows");
            0
        };
        let header = (self.bytes.len() - start - RECORD_HEADER_BYTES) as u32 | form;
        self.bytes[start..][..RECORD_HEADER_BYTES].copy_from_slice(&header.to_le_bytes());
        self.messages += 1;
        self.bytes.len() - start
    }

    /// Writes the header, after the last message.
    pub fn seal(&mut self) {
        let (header, records) = self.bytes.split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&(records.len() as u32).to_le_bytes());
        header[4..8].copy_from_slice(&crc32c(records).to_le_bytes());
        let sum = crc32c(&header[..8]);
        header[8..].copy_from_slice(&sum.to_le_bytes());
    }

    /// The frame, if it is sealed.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The messages that were pushed, and the bytes that they took.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.messages, self.bytes.len() - HEADER_BYTES)
    }

    /// Empties the frame, and keeps its buffer.
    pub(super) fn clear(&mut self) {
        self.bytes.truncate(HEADER_BYTES);
        self.messages = 0;
    }
}

/// One message of a frame, still encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A [`RaftMessage`].
    Protobuf(Bytes),
    /// What [`Outgoing::encode_compact`] wrote.
    Compact(Bytes),
}

/// The records of a frame whose checksums and lengths are right. They are slices of the reader's
/// buffer, which is copied instead of reused if one of them is alive at the next read.
#[derive(Debug)]
pub struct Frame {
    records: Bytes,
    messages: usize,
}

impl Frame {
    fn new(records: Bytes) -> Result<Frame, FrameError> {
        let (mut remainder, mut messages) = (&records[..], 0);
        while !remainder.is_empty() {
            let header = remainder.try_get_u32_le().map_err(|_| FrameError::Truncated)?;
            remainder =
                remainder.get((header & !COMPACT) as usize..).ok_or(FrameError::Truncated)?;
            messages += 1;
            if messages > MAX_BATCH_MESSAGES {
                return Err(FrameError::TooManyMessages);
            }
        }
        Ok(Frame { records, messages })
    }

    /// The records that are left.
    pub fn messages(&self) -> usize {
        self.messages
    }

    /// Their size.
    pub fn bytes(&self) -> usize {
        self.records.len()
    }
}

impl Iterator for Frame {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        self.messages = self.messages.checked_sub(1)?;
        let header = self.records.get_u32_le();
        let message = self.records.split_to((header & !COMPACT) as usize);
        Some(if header & COMPACT == 0 {
            Record::Protobuf(message)
        } else {
            Record::Compact(message)
        })
    }
}

/// Finds frames in bytes that arrive in pieces.
#[derive(Debug, Default)]
pub struct FrameReader {
    /// The bytes in `start..end` have arrived, and are in no frame that was returned.
    buffer: Bytes,
    start: usize,
    end: usize,
    /// The size of the frame that is incomplete, if its header has arrived; otherwise 0.
    awaited: usize,
    /// The highest `end` since the last trim.
    peak: usize,
}

impl FrameReader {
    /// Lets `read` put bytes at the start of a slice, and returns its count. The slice is not empty
    /// if [`FrameReader::next_frame`] has returned every complete frame.
    ///
    /// # Errors
    /// The error of `read`.
    pub fn fill<E>(
        &mut self,
        read: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<usize, E> {
        let mut buffer = BytesMut::from(std::mem::take(&mut self.buffer));
        let limit = self.awaited.max(MAX_FRAME_BYTES);
        if self.end == buffer.len() && buffer.len() < limit {
            buffer.resize((buffer.len() * 2).clamp(MIN_BUFFER_BYTES, limit), 0);
        }
        if self.start > 0 {
            buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let window = self.end..buffer.len().min(self.end + MAX_FRAME_BYTES);
        let count = read(&mut buffer[window]);
        self.buffer = buffer.freeze();
        self.end += count.as_ref().unwrap_or(&0);
        self.peak = self.peak.max(self.end);
        count
    }

    /// The next frame, if all of it has arrived.
    ///
    /// # Errors
    /// Why the bytes are not a valid frame.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let arrived = &self.buffer[self.start..self.end];
        let Some(mut header) = arrived.get(..HEADER_BYTES) else { return Ok(None) };
        let (length, sum) = (header.get_u32_le() as usize, header.get_u32_le());
        if header.get_u32_le() != crc32c(&arrived[..8]) {
            return Err(FrameError::HeaderChecksum);
        }
        if length > MAX_MESSAGE_BYTES {
            return Err(FrameError::TooLarge(length));
        }
        self.awaited = HEADER_BYTES + length;
        let Some(records) = arrived.get(HEADER_BYTES..self.awaited) else { return Ok(None) };
        if crc32c(records) != sum {
            return Err(FrameError::Checksum(length));
        }
        let frame = Frame::new(self.buffer.slice_ref(records))?;
        self.start += std::mem::take(&mut self.awaited);
        Ok(Some(frame))
    }

    /// Frees a buffer that is far larger than what was needed since the last call.
    pub(super) fn trim(&mut self) {
        if self.buffer.len() > MIN_BUFFER_BYTES.max(self.peak * 4) {
            self.buffer = Bytes::copy_from_slice(&self.buffer[self.start..self.end]);
            (self.start, self.end) = (0, self.buffer.len());
        }
        self.peak = self.end;
    }
}

#[cfg(test)]
mod tests;
