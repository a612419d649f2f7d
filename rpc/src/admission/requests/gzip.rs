//! Decompression of one gzip message into a buffer whose size is known beforehand.
//!
//! A gzip stream ends with the length of its content. The caller takes its quota for that length, and
//! [`decompress`] never produces more, so a message cannot take memory that was not accounted for.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use tonic::Status;

use super::HEAD_BYTES;
use crate::limits::MAX_MESSAGE_BYTES;

fn corrupt(why: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("a compressed request is not valid gzip: {why}"))
}

/// The length that the message declares for its content.
pub(super) fn declared_length(compressed: &[u8]) -> Result<usize, Status> {
    let length = compressed.last_chunk().ok_or_else(|| corrupt("it is truncated"))?;
    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_MESSAGE_BYTES {
        return Err(Status::out_of_range(format!(
            "a request of {length} bytes after decompression: the limit is {MAX_MESSAGE_BYTES}"
        )));
    }
    Ok(length)
}

/// The content as an uncompressed gRPC message, with its head.
pub(super) fn decompress(compressed: &[u8]) -> Result<Bytes, Status> {
    let length = declared_length(compressed)?;
    let mut message = vec![0; HEAD_BYTES + length];
    message[1..HEAD_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    let mut decoder = GzDecoder::new(compressed);
    decoder.read_exact(&mut message[HEAD_BYTES..]).map_err(corrupt)?;
    // Reading the end verifies the checksum.
    if decoder.read(&mut [0]).map_err(corrupt)? > 0 || !decoder.into_inner().is_empty() {
        return Err(corrupt("it is longer than it declares"));
    }
    Ok(message.into())
}
