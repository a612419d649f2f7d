//! A socket whose small writes can be held back, to leave together.
//!
//! HTTP/2 flushes after every payload of 256 bytes or more. While the cork is set, such writes gather in a
//! buffer. The first flush after its release sends them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most bytes that one connection holds back.
const MAX_BUFFER_BYTES: usize = 16 << 10;

/// A larger write is not copied.
const MAX_COPIED_BYTES: usize = 4 << 10;

/// The flag that holds a socket's writes back. Only the connection's task uses it.
#[derive(Default)]
pub(super) struct Cork {
    is_set: AtomicBool,
    has_skipped_flush: AtomicBool,
}

impl Cork {
    pub fn set(&self, is_set: bool) {
        self.is_set.store(is_set, Relaxed);
    }

    /// Returns whether the socket must be flushed again.
    pub fn release(&self) -> bool {
        self.set(false);
        self.has_skipped_flush.swap(false, Relaxed)
    }
}

pub(super) struct Corked<S> {
    socket: S,
    cork: Arc<Cork>,
    /// Holds no memory while it is empty.
    buffer: BytesMut,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    pub fn new(socket: S, cork: Arc<Cork>) -> Self {
        Corked { socket, cork, buffer: BytesMut::new() }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent if sent == self.buffer.len() => self.buffer = BytesMut::new(),
                sent => self.buffer.advance(sent),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let is_held = bytes <= MAX_COPIED_BYTES && self.cork.is_set.load(Relaxed);
        if !is_held || self.buffer.len() + bytes > MAX_BUFFER_BYTES {
            ready!(self.poll_send(context))?;
        }
        if !is_held {
            return Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        }
        if self.buffer.is_empty() {
            self.buffer.reserve(MAX_COPIED_BYTES);
        }
        slices.iter().for_each(|slice| self.buffer.extend_from_slice(slice));
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.cork.is_set.load(Relaxed) && !self.buffer.is_empty() {
            self.cork.has_skipped_flush.store(true, Relaxed);
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn small_writes_wait_for_the_release() {
        let cork = Arc::new(Cork::default());
        let mut corked = Corked::new(Vec::new(), Arc::clone(&cork));
        cork.set(true);
        corked.write_all(b"one").await.unwrap();
        corked.flush().await.unwrap();
        assert_eq!(corked.socket, b"");
        assert!(cork.release());
        corked.flush().await.unwrap();
        assert_eq!((&corked.socket[..], corked.buffer.capacity()), (&b"one"[..], 0));
        assert!(!cork.release());
    }

    #[tokio::test]
    async fn bytes_keep_their_order_and_the_buffer_its_bound_on_a_slow_socket() {
        let (cork, (near, mut far)) = (Arc::new(Cork::default()), tokio::io::duplex(1000));
        let mut corked = Corked::new(near, Arc::clone(&cork));
        cork.set(true);
        let sizes = [[3000; 20], [MAX_COPIED_BYTES + 1; 20], [7; 20]].concat();
        let writes: Vec<_> = (0..).zip(sizes).map(|(byte, size)| vec![byte; size]).collect();
        let writing = async {
            for write in &writes {
                corked.write_all(write).await.unwrap();
                assert!(corked.buffer.len() <= MAX_BUFFER_BYTES);
            }
            corked.shutdown().await.unwrap();
        };
        let mut read = Vec::new();
        tokio::join!(writing, far.read_to_end(&mut read).map(Result::unwrap));
        assert_eq!(read, writes.concat());
    }
}
