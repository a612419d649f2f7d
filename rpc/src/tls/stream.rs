//! Connections after their handshake: one for tasks, and one for threads that poll a descriptor.
//!
//! A write of up to 16 KiB becomes one record, and the records of a write leave in one system call.
//! Ciphertext is read through a buffer, because rustls alone asks for 4 KiB at a time. Reads and writes
//! fail once the peer's certificate is no longer valid. Keepalives ensure that an idle connection
//! notices.

use std::io::{self, BufRead, ErrorKind, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustls::Connection;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio::net::TcpStream;

use super::handshake::invalid;
use super::{Peer, Resume, Socket, Tls};
use crate::transport::ByteStream;

/// The ciphertext that a task reads at once. Every connection has such a buffer.
pub(super) const READ_BUFFER_BYTES: usize = 32 << 10;

/// The ciphertext that a peer stream reads at once. Its buffer can be larger, because there are few
/// such streams.
const PEER_READ_BUFFER_BYTES: usize = 128 << 10;

/// The ciphertext that a peer stream holds for a socket that is full: more than a usual frame.
const MAX_PEER_WRITE_BUFFER_BYTES: usize = 320 << 10;

/// How every HTTP/2 client begins.
const HTTP2_MAGIC: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The peer of a connection, and the [`Tls`] that must live to verify it again.
struct Verified {
    peer: Arc<Peer>,
    _tls: Tls,
}

impl Verified {
    fn check(&self) -> io::Result<()> {
        let Some(cause) = self.peer.invalid.get() else { return Ok(()) };
        // Not `InvalidData`, which the reader of a peer stream counts as corruption.
        Err(io::Error::new(ErrorKind::PermissionDenied, cause.as_str()))
    }
}

/// A TLS connection of a runtime.
pub(super) struct TlsStream {
    stream: tokio_rustls::TlsStream<BufReader<TcpStream>>,
    verified: Verified,
    /// This many of the next bytes to be written have been sent already.
    sent_ahead: usize,
}

impl TlsStream {
    pub(super) fn new(
        stream: tokio_rustls::TlsStream<BufReader<TcpStream>>,
        peer: Arc<Peer>,
        tls: Tls,
    ) -> Self {
        TlsStream { stream, verified: Verified { peer, _tls: tls }, sent_ahead: 0 }
    }

    /// Begins HTTP/2, and waits until the server has sent something.
    ///
    /// In TLS 1.3 a client's handshake ends before the server has seen the client's certificate. A
    /// refusal would otherwise fail the first call, as a broken connection without a cause.
    pub(super) async fn await_acceptance(&mut self) -> io::Result<()> {
        self.stream.write_all(HTTP2_MAGIC).await?;
        self.stream.flush().await?;
        self.sent_ahead = HTTP2_MAGIC.len();
        if self.stream.fill_buf().await?.is_empty() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.verified.check()?;
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(context, buffer)) {
            // Many clients close without `close_notify`. HTTP notices a message that breaks off.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
            read => read,
        })
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(buffer)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.verified.check()?;
        if self.sent_ahead > 0 {
            let offered: usize = buffers.iter().map(|buffer| buffer.len()).sum();
            let skipped = offered.min(self.sent_ahead);
            self.sent_ahead -= skipped;
            return Poll::Ready(Ok(skipped));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.verified.check()?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.verified.check()?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Socket for TlsStream {
    fn into_parts(self: Box<Self>) -> (TcpStream, Resume) {
        let TlsStream { stream, verified, .. } = *self;
        let (reader, mut connection) = match stream {
            tokio_rustls::TlsStream::Client(stream) => {
                let (reader, connection) = stream.into_inner();
                (reader, Connection::Client(connection))
            }
            tokio_rustls::TlsStream::Server(stream) => {
                let (reader, connection) = stream.into_inner();
                (reader, Connection::Server(connection))
            }
        };
        connection.set_buffer_limit(Some(MAX_PEER_WRITE_BUFFER_BYTES));
        let mut ciphertext = vec![0; PEER_READ_BUFFER_BYTES].into_boxed_slice();
        let unread = 0..reader.buffer().len();
        ciphertext[unread.clone()].copy_from_slice(reader.buffer());
        let resume = move |socket: Box<dyn ByteStream>| -> Box<dyn ByteStream> {
            Box::new(Session { socket, connection, verified, ciphertext, unread })
        };
        (reader.into_inner(), Box::new(resume))
    }
}

/// A TLS connection on a non-blocking socket, which needs no runtime.
struct Session {
    socket: Box<dyn ByteStream>,
    connection: Connection,
    verified: Verified,
    ciphertext: Box<[u8]>,
    /// The part of `ciphertext` that `connection` has not taken.
    unread: std::ops::Range<usize>,
}

impl Read for Session {
    /// Returns less than was asked for only if the socket had no more.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.verified.check()?;
        let (mut filled, mut is_drained) = (0, false);
        while filled < buffer.len() {
            let mut reader = self.connection.reader();
            match reader.fill_buf() {
                // The peer has closed the session.
                Ok([]) => break,
                Ok(plaintext) => {
                    let count = plaintext.len().min(buffer.len() - filled);
                    buffer[filled..][..count].copy_from_slice(&plaintext[..count]);
                    reader.consume(count);
                    filled += count;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if self.unread.is_empty() {
                if is_drained && filled > 0 {
                    break;
                }
                match self.socket.read(&mut self.ciphertext) {
                    Ok(0) => break,
                    Ok(count) => {
                        (self.unread, is_drained) = (0..count, count < self.ciphertext.len());
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    Err(error) if error.kind() == ErrorKind::WouldBlock && filled > 0 => break,
                    Err(error) => return Err(error),
                }
            }
            let mut ciphertext = &self.ciphertext[self.unread.clone()];
            self.unread.start += self.connection.read_tls(&mut ciphertext)?;
            self.connection.process_new_packets().map_err(|error| invalid(error.to_string()))?;
        }
        Ok(filled)
    }
}

impl Write for Session {
    /// Encrypts. The records leave at the next write or flush.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        self.connection.writer().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.verified.check()?;
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut self.socket) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

impl AsFd for Session {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl ByteStream for Session {
    fn is_unbuffered(&self) -> bool {
        self.socket.is_unbuffered()
    }
}
