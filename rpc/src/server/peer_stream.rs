//! Peer streams on the port: they leave the runtime
//! after their handshake. They stay in the connection registry, which counts and severs them.

use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};
use std::time::Instant;

use esker_model::StoreId;

use super::connections::Registration;
use super::socket::Severable;
use crate::auth::Guard;
use crate::transport::{ByteStream, Hello, InboundStream, StreamHandler};

/// Gives a peer stream to the handler, unless its hello is refused.
pub(super) async fn accept(
    mut socket: Severable,
    handler: &dyn StreamHandler,
    guard: &Arc<Guard>,
) -> Option<()> {
    let (identity, remote) = (socket.connection().identity(), socket.connection().remote());
    let check_sender = |store: u64| async move {
        let checked = guard.check_peer_stream(identity, remote, StoreId(store)).await;
        checked.map_err(|status| status.message().to_owned())
    };
    let hello = Hello::accept(&mut socket, handler, check_sender).await?;
    let (socket, registration) = socket.into_parts();
    let (socket, resume) = socket.into_parts();
    let socket = Arc::new(socket.into_std().ok()?);
    registration.connection.on_peer_stream(Instant::now());
    let on_severed = Waker::from(Arc::new(ShutDown(Arc::downgrade(&socket))));
    if registration.connection.poll_severed_read(&Context::from_waker(&on_severed)) {
        return None;
    }
    if hello.lane == 0 {
        handler.on_stream(hello.from_store, hello.to_store);
    }
    let socket = resume(Box::new(Accepted { socket, registration }));
    handler.take_stream(InboundStream::new(hello, socket));
    Some(())
}

/// Shuts a severed socket down. Its reader then finds the end of the stream.
struct ShutDown(Weak<TcpStream>);

impl Wake for ShutDown {
    fn wake(self: Arc<Self>) {
        if let Some(socket) = self.0.upgrade() {
            // It fails if the other end has closed it.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// The non-blocking socket of an accepted peer stream.
struct Accepted {
    socket: Arc<TcpStream>,
    registration: Registration,
}

impl Read for Accepted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self.socket).read(buffer)
    }
}

impl Write for Accepted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        // A receiver writes only to confirm that bytes arrive.
        self.registration.connection.on_peer_stream(Instant::now());
        (&*self.socket).write_vectored(buffers)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for Accepted {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl ByteStream for Accepted {
    fn is_unbuffered(&self) -> bool {
        true
    }
}
