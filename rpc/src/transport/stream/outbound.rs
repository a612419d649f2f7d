//! The sending end of the peer streams to one store.
//!
//! The thread that sends messages encodes them into a frame and writes it to the socket. If another
//! thread is writing, it only adds them to the next frame, and that thread writes it. What the
//! socket does not take is left to the link's task, so a stalled store delays no sender.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use esker_common::quota::Quota;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, timeout};

use super::frame::{FrameBuilder, Outgoing};
use super::hello::Hello;
use super::{ByteStream, KEEPALIVE_INTERVAL};
use crate::channel::{self, Dialer};
use crate::tls::Protocol;
use crate::transport::queue::{Overflow, has_capacity};

/// Keepalive intervals without a confirmation after which a ping is sent. They are counted and not
/// timed, so that a pause of this process is not held against the other store.
const PING_AFTER_INTERVALS: u32 = 2;

/// Keepalive intervals without a confirmation after which the connection counts as dead.
const DEAD_AFTER_INTERVALS: u32 = 5;

/// How long a store may take to respond to a hello.
const HELLO_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(DEAD_AFTER_INTERVALS);

/// Frames that a thread writes before it leaves the others to the link's task.
const MAX_FRAMES_PER_WRITE: usize = 4;

/// The connections to one store. They break together.
pub(crate) struct Lanes {
    lanes: Box<[Lane]>,
    /// The messages in frames that are not written completely, and their bytes.
    messages: AtomicUsize,
    bytes: AtomicUsize,
    /// Counts these bytes together with those for other stores.
    total: Arc<Quota>,
}

impl Drop for Lanes {
    fn drop(&mut self) {
        self.total.release(*self.bytes.get_mut());
    }
}

struct Lane {
    /// For the link's task to wait on. Bytes go through the writer.
    socket: Arc<TcpStream>,
    pending: Mutex<Pending>,
    /// Locked before `pending`.
    writer: Mutex<Writer>,
    /// Wakes the link's task, which takes over the right to write (`is_claimed`).
    backlogged: Notify,
}

#[derive(Default)]
struct Pending {
    frames: VecDeque<FrameBuilder>,
    /// A frame that was written, kept in order to reuse its buffer.
    spare: Option<FrameBuilder>,
    /// Whether a thread or the link's task has claimed the right to write. It writes until no frame is
    /// left.
    is_claimed: bool,
}

struct Writer {
    socket: Box<dyn ByteStream>,
    /// The frame that is being written, and how many of its bytes the socket has taken.
    current: Option<(FrameBuilder, usize)>,
}

/// A socket of the runtime that any thread may read and write.
struct Plain(Arc<TcpStream>);

impl Read for Plain {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }
}

impl Write for Plain {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(buffers)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for Plain {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl ByteStream for Plain {}

impl Lane {
    /// Connects to `target`, which is `address` or one of its resolved addresses, and sends the hello.
    /// Also returns the address that it has reached.
    async fn open(
        dialer: &Dialer,
        address: &str,
        target: impl ToSocketAddrs,
        hello: Hello,
    ) -> Result<(Lane, SocketAddr), String> {
        let opened = dialer.open(address, target, Protocol::PeerStream).await;
        let (mut socket, reached) = opened.map_err(|error| error.to_string())?;
        let response = timeout(HELLO_TIMEOUT, hello.send(&mut socket)).await;
        response.map_err(|_| format!("no response within {HELLO_TIMEOUT:?}"))??;
        let (socket, resume) = socket.into_parts();
        let socket = Arc::new(socket);
        let writer = Writer { socket: resume(Box::new(Plain(Arc::clone(&socket)))), current: None };
        let (pending, backlogged) = (Mutex::default(), Notify::new());
        Ok((Lane { socket, pending, writer: Mutex::new(writer), backlogged }, reached))
    }
}

impl Pending {
    /// The frame for the next message.
    fn frame_for(&mut self, payload_bytes: usize) -> &mut FrameBuilder {
        if !self.frames.back().is_some_and(|frame| frame.fits(payload_bytes)) {
            self.frames.push_back(self.spare.take().unwrap_or_default());
        }
        self.frames.back_mut().expect("there is a frame")
    }
}

impl Lanes {
    /// Opens the lanes that `first`, the hello of lane 0, announces.
    pub(crate) async fn connect(
        dialer: &Dialer,
        address: &str,
        first: Hello,
        total: &Arc<Quota>,
    ) -> Result<Lanes, String> {
        dialer.endpoint(address).map_err(|it| it.to_string())?;
        let (lane, reached) = Lane::open(dialer, address, channel::bare(address), first).await?;
        // A name may have several addresses, and all lanes must reach one process.
        let open = |lane| Lane::open(dialer, address, reached, Hello { lane, ..first });
        let others = try_join_all((1..first.lanes).map(open)).await?;
        let lanes = [lane].into_iter().chain(others.into_iter().map(|(lane, _)| lane)).collect();
        Ok(Lanes { lanes, messages: 0.into(), bytes: 0.into(), total: Arc::clone(total) })
    }

    /// The messages that no socket has taken.
    pub(crate) fn unsent(&self) -> usize {
        self.messages.load(Relaxed)
    }

    /// Sends the messages that fit, with one write for each lane that they use. Never blocks.
    pub(crate) fn send<M: Outgoing>(
        &self,
        messages: impl Iterator<Item = M>,
        lane_key: &dyn Fn(u64) -> usize,
        limit: usize,
    ) -> Result<(), Overflow> {
        let with_lane = |message: M| (lane_key(message.region()) % self.lanes.len(), message);
        let mut messages = messages.map(with_lane).peekable();
        let (mut used, mut outcome) = (0_u32, Ok(()));
        while let Some(&(lane, _)) = messages.peek() {
            used |= 1 << lane;
            let mut pending = self.lanes[lane].pending.lock();
            let before = (self.messages.load(Relaxed), self.bytes.load(Relaxed));
            let (mut count, mut bytes) = before;
            while let Some((_, message)) = messages.next_if(|(next, _)| *next == lane) {
                let payload_bytes = message.payload_bytes();
                if has_capacity(count, bytes, payload_bytes, limit) {
                    bytes += pending.frame_for(payload_bytes).push(message);
                    count += 1;
                } else {
                    outcome = Err(Overflow::after(outcome, count, bytes));
                }
            }
            // Under the lock, so that they are added before a writer subtracts them.
            self.messages.fetch_add(count - before.0, Relaxed);
            self.bytes.fetch_add(bytes - before.1, Relaxed);
            self.total.charge(bytes - before.1);
        }
        for (number, lane) in self.lanes.iter().enumerate() {
            if used & (1 << number) != 0 {
                self.flush(lane);
            }
        }
        outcome
    }

    /// Writes the lane's frames, unless somebody else does.
    fn flush(&self, lane: &Lane) {
        if std::mem::replace(&mut lane.pending.lock().is_claimed, true) {
            return;
        }
        // After an error the task writes again, and so learns of it.
        if !matches!(self.write(lane), Ok(true)) {
            lane.backlogged.notify_one();
        }
    }

    /// Writes some frames, for the holder of the claim. Returns true if none is left, which ends the
    /// claim.
    fn write(&self, lane: &Lane) -> io::Result<bool> {
        let mut writer = lane.writer.lock();
        let Writer { socket, current } = &mut *writer;
        for _ in 0..=MAX_FRAMES_PER_WRITE {
            if let Some((frame, written)) = current {
                while *written < frame.as_bytes().len() {
                    match socket.write(&frame.as_bytes()[*written..]) {
                        Ok(0) => return Err(ErrorKind::WriteZero.into()),
                        Ok(count) => *written += count,
                        Err(error) if error.kind() == ErrorKind::Interrupted => {}
                        Err(error) => return Err(error),
                    }
                }
                socket.flush()?;
            }
            let spare = current.take().map(|(frame, _)| self.on_written(frame));
            let mut pending = lane.pending.lock();
            if spare.is_some() {
                pending.spare = spare;
            }
            let Some(mut frame) = pending.frames.pop_front() else {
                pending.is_claimed = false;
                return Ok(true);
            };
            drop(pending);
            frame.seal();
            *current = Some((frame, 0));
        }
        Ok(false)
    }

    /// Counts a frame as sent, and empties it.
    fn on_written(&self, mut frame: FrameBuilder) -> FrameBuilder {
        let (messages, bytes) = frame.size();
        if messages > 0 {
            self.messages.fetch_sub(messages, Relaxed);
            self.bytes.fetch_sub(bytes, Relaxed);
            self.total.release(bytes);
            metrics::histogram!("esker_transport_batch_messages").record(messages as f64);
        }
        frame.clear();
        frame
    }

    /// Writes backlogs and watches the connections, until one of them breaks.
    pub(crate) async fn run(&self) -> io::Result<()> {
        let lanes = self.lanes.iter().map(|lane| async move {
            tokio::select! {
                broken = self.write_backlogs(lane) => broken,
                broken = self.keep_alive(lane) => broken,
            }
        });
        try_join_all(lanes).await.map(drop)
    }

    async fn write_backlogs(&self, lane: &Lane) -> io::Result<()> {
        loop {
            lane.backlogged.notified().await;
            while !lane.socket.async_io(Interest::WRITABLE, || self.write(lane)).await? {
                tokio::task::yield_now().await;
            }
        }
    }

    async fn keep_alive(&self, lane: &Lane) -> io::Result<()> {
        let mut ticks = tokio::time::interval(KEEPALIVE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        let mut silent_intervals = 0;
        loop {
            let read = || lane.writer.lock().socket.read(&mut [0; 64]);
            tokio::select! {
                biased;
                count = lane.socket.async_io(Interest::READABLE, read) => {
                    if count? == 0 {
                        return Err(io::Error::other("the store ended the stream"));
                    }
                    silent_intervals = 0;
                    continue;
                }
                _ = ticks.tick() => silent_intervals += 1,
            }
            if silent_intervals >= DEAD_AFTER_INTERVALS {
                let silence = KEEPALIVE_INTERVAL * silent_intervals;
                return Err(io::Error::other(format!(
                    "the store has read nothing for {silence:?}"
                )));
            }
            // A buffer that a burst has enlarged is not kept for long.
            lane.pending.lock().spare = None;
            if silent_intervals >= PING_AFTER_INTERVALS {
                lane.pending.lock().frame_for(0);
                self.flush(lane);
            }
        }
    }
}
