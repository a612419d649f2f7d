//! The receiving end of a peer stream. Its owner waits for the descriptor, and reads in steps of
//! bounded size, so that one thread can serve many streams and other work.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use super::frame::{Frame, FrameReader};
use super::hello::Hello;
use super::{ByteStream, KEEPALIVE_INTERVAL};

/// An accepted peer stream. Dropping it closes the connection.
pub struct InboundStream {
    hello: Hello,
    socket: Box<dyn ByteStream>,
    frames: FrameReader,
    /// The socket may have bytes for which no further readiness event comes.
    is_readable: bool,
    /// The stream ends after those bytes, and no further event will report that.
    is_closing: bool,
    confirmed_at: Instant,
}

/// The outcome of one step of reading.
#[derive(Debug)]
pub enum Received {
    Frame(Frame),
    /// This many bytes were read. The next steps return the frames that they complete.
    Bytes(usize),
    /// Nothing, until [`InboundStream::on_readable`] is called.
    Nothing,
}

impl InboundStream {
    /// A stream whose handshake is complete.
    pub fn new(hello: Hello, socket: Box<dyn ByteStream>) -> Self {
        InboundStream {
            hello,
            socket,
            frames: FrameReader::default(),
            is_readable: true,
            is_closing: false,
            confirmed_at: Instant::now(),
        }
    }

    pub fn hello(&self) -> &Hello {
        &self.hello
    }

    /// Takes an edge-triggered readiness event, which may also report an end or an error.
    pub fn on_readable(&mut self, is_closed: bool) {
        self.is_readable = true;
        self.is_closing |= is_closed;
    }

    /// Returns the next frame, or else reads once. Never blocks.
    ///
    /// # Errors
    /// Why the stream has ended. The kind is `InvalidData` if it is corrupt.
    pub fn receive(&mut self, now: Instant) -> io::Result<Received> {
        let frame = self.frames.next_frame();
        if let Some(frame) = frame.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))? {
            return Ok(Received::Frame(frame));
        }
        if !self.is_readable {
            return Ok(Received::Nothing);
        }
        let mut wanted = 0;
        let read = self.frames.fill(|space| {
            wanted = space.len();
            self.socket.read(space)
        });
        match read {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                self.is_readable =
                    count == wanted || self.is_closing || !self.socket.is_unbuffered();
                self.confirm(now);
                Ok(Received::Bytes(count))
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(Received::Bytes(0)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.is_readable = false;
                Ok(Received::Nothing)
            }
            Err(error) => Err(error),
        }
    }

    /// Tells the sender that its bytes are read, if that is due.
    fn confirm(&mut self, now: Instant) {
        if now.saturating_duration_since(self.confirmed_at) < KEEPALIVE_INTERVAL {
            return;
        }
        self.confirmed_at = now;
        self.frames.trim();
        // Ignore errors: a full socket already holds earlier confirmations, and a broken one fails a
        // later read.
        let _ = self.socket.write_all(&[0]).and_then(|()| self.socket.flush());
    }
}

impl AsFd for InboundStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
