//! A socket that reads more than it is asked for.
//!
//! HTTP/2 reads into what is left of a small buffer, so a batch of requests would take several
//! system calls.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The least that one read requests from the socket, and so the most that one connection buffers.
const READ_BYTES: usize = 32 << 10;

pub(super) struct ReadAhead<S> {
    socket: S,
    /// Holds no memory while it is empty.
    unread: Bytes,
}

impl<S> ReadAhead<S> {
    pub fn new(socket: S) -> Self {
        ReadAhead { socket, unread: Bytes::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let wanted = buffer.remaining();
        if self.unread.len() > wanted {
            buffer.put_slice(&self.unread.split_to(wanted));
        } else if !self.unread.is_empty() {
            buffer.put_slice(&std::mem::take(&mut self.unread));
        } else if wanted >= READ_BYTES {
            return Pin::new(&mut self.socket).poll_read(context, buffer);
        } else {
            let mut memory = [MaybeUninit::uninit(); READ_BYTES];
            let mut read = ReadBuf::uninit(&mut memory);
            ready!(Pin::new(&mut self.socket).poll_read(context, &mut read))?;
            let (now, later) = read.filled().split_at(wanted.min(read.filled().len()));
            buffer.put_slice(now);
            self.unread = Bytes::copy_from_slice(later);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn reads_of_any_size_get_all_bytes_in_order() {
        let sent: Vec<u8> = (0..5 * READ_BYTES).map(|number| (number % 251) as u8).collect();
        let (mut socket, mut received) = (ReadAhead::new(&sent[..]), Vec::new());
        assert_eq!(socket.read_u8().await.unwrap(), sent[0]);
        assert_eq!(socket.socket.len(), sent.len() - READ_BYTES);
        for size in [1_000, READ_BYTES, 2 * READ_BYTES, READ_BYTES - 1].into_iter().cycle() {
            let mut buffer = vec![0; size];
            match socket.read(&mut buffer).await.unwrap() {
                0 => break,
                count => received.extend_from_slice(&buffer[..count]),
            }
        }
        assert_eq!(received, sent[1..]);
    }
}
