//! Counts the elements of a gzip message as its bytes arrive, for calls where tonic decompresses. The
//! content is not kept.

use std::io::{self, Write};

use flate2::write::GzDecoder;
use tonic::Status;

use super::{Counter, MAX_UNCOUNTED_CONTENT_BYTES};
use crate::schema::MessageType;

/// The largest content of such a message. It is gRPC's default limit, which placement's services use.
const MAX_CONTENT_BYTES: u64 = 4 << 20;

/// The most bytes that one byte of DEFLATE can expand to.
const MAX_COMPRESSION_RATIO: u64 = 1032;

#[derive(Debug)]
pub(super) struct GzipCounter(GzDecoder<Content>);

#[derive(Debug)]
struct Content(Counter);

impl GzipCounter {
    /// `None` if a message of this compressed length cannot have too many elements.
    pub fn new(request: MessageType, length: u64) -> Option<Box<Self>> {
        (length * MAX_COMPRESSION_RATIO > MAX_UNCOUNTED_CONTENT_BYTES).then(|| {
            let mut counter = Counter::new(request);
            // The length is not known before the end.
            counter.begin_message(u64::from(u32::MAX));
            Box::new(GzipCounter(GzDecoder::new(Content(counter))))
        })
    }

    pub fn decoded_bytes(&self) -> usize {
        self.0.get_ref().0.decoded_bytes
    }

    pub fn feed(&mut self, compressed: &[u8]) -> Result<(), Status> {
        self.0.write_all(compressed).and_then(|()| self.0.flush()).map_err(|error| {
            error.downcast().unwrap_or_else(|error| {
                Status::invalid_argument(format!("a compressed request is not valid gzip: {error}"))
            })
        })
    }
}

impl Write for Content {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let counted = if self.0.position + bytes.len() as u64 > MAX_CONTENT_BYTES {
            Err(too_large())
        } else {
            self.0.feed(bytes)
        };
        counted.map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn too_large() -> Status {
    Status::resource_exhausted(format!(
        "a request is too large after decompression: the limit is {MAX_CONTENT_BYTES} bytes"
    ))
}
