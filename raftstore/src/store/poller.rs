//! The poller: what a worker's thread does between two turns. It sleeps, and reads its peer
//! streams.
//!
//! The inputs are the streams that the port has accepted for this worker. Their validated messages
//! go to the inboxes of the regions' workers, which is usually this one. Streams are read in
//! rotation and within a budget, so neither a flood nor a huge frame delays the next turn or
//! another store's heartbeats.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::task::Wake;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, unbounded};
use esker_model::StoreId;
use esker_rpc::transport::{Hello, InboundStream, MAX_BATCH_MESSAGES, Received};
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use crate::config::MAX_INPUTS_PER_TURN;
use crate::router::StoreHandle;
use crate::worker::wakeup::{Wakeup, WorkerSender};

/// The bytes that may be read or decoded between two turns. The last frame is always decoded in
/// full.
const MAX_BYTES_PER_POLL: usize = 2 << 20;

/// The messages that may be read between two turns. Together with the last frame, they fit in one
/// turn.
const MAX_MESSAGES_PER_POLL: usize = MAX_INPUTS_PER_TURN - MAX_BATCH_MESSAGES;

/// How many readiness events one system call returns. The next call returns the rest.
const MAX_EVENTS: usize = 256;

/// How long a busy worker goes without checking its sockets, which costs a system call.
const BUSY_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// The longer interval that applies for the first [`WOKEN_TURNS`] after a sleep.
const WOKEN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A woken worker typically takes three turns: one for what woke it, one for what it has applied,
/// and an empty one before it sleeps.
const WOKEN_TURNS: usize = 3;

const WAKER: Token = Token(usize::MAX);

/// Hands accepted peer streams to a store's workers. It is cheap to clone.
#[derive(Clone)]
pub struct StreamIngress {
    /// These queues are bounded by the port's connection limit.
    workers: Arc<[WorkerSender<InboundStream>]>,
}

impl StreamIngress {
    /// Assigns the stream to a worker. If the store has stopped, the stream is closed.
    pub fn accept(&self, stream: InboundStream) {
        let _ = self.workers[reader_of(stream.hello(), self.workers.len())].send(stream);
    }
}

/// The worker that reads a lane. If both stores have the same number of workers, that worker owns
/// the lane's regions. If several workers share a lane number, each reads the lanes of different
/// stores.
fn reader_of(hello: &Hello, workers: usize) -> usize {
    let (first, lanes) = (usize::from(hello.lane) % workers, usize::from(hello.lanes));
    let candidates = (workers - first).div_ceil(lanes);
    first + lanes * (hello.from_store % candidates as u64) as usize
}

struct PollWaker(mio::Waker);

impl Wake for PollWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if let Err(error) = self.0.wake() {
            tracing::error!("a worker cannot be woken, and waits for its next timer: {error}");
        }
    }
}

struct Slot {
    stream: InboundStream,
    /// Whether its token is in [`Poller::ready`].
    is_ready: bool,
}

/// Waits on one worker's sockets and wake-ups.
pub(super) struct Poller {
    store: StoreHandle,
    wakeup: Arc<Wakeup>,
    poll: Poll,
    events: Events,
    polled_at: Instant,
    /// The number of turns since the last sleep.
    turns: usize,
    accepted: Receiver<InboundStream>,
    /// The streams, indexed by token.
    slots: Vec<Option<Slot>>,
    /// The streams that may have more to read, in the order in which they are read.
    ready: VecDeque<usize>,
}

impl Poller {
    /// Creates a poller for each of the store's workers, and the handle that passes streams to
    /// them.
    pub fn all(store: &StoreHandle) -> io::Result<(Vec<Poller>, StreamIngress)> {
        let wakeups: Vec<_> = store.events.iter().map(|events| events.wakeup().clone()).collect();
        let (mut pollers, mut senders) = (Vec::new(), Vec::new());
        for wakeup in &wakeups {
            let poll = Poll::new()?;
            wakeup.set_waker(Arc::new(PollWaker(mio::Waker::new(poll.registry(), WAKER)?)).into());
            let (sender, accepted) = unbounded();
            senders.push(sender);
            pollers.push(Poller {
                store: store.clone(),
                wakeup: wakeup.clone(),
                poll,
                events: Events::with_capacity(MAX_EVENTS),
                polled_at: Instant::now(),
                turns: WOKEN_TURNS,
                accepted,
                slots: Vec::new(),
                ready: VecDeque::new(),
            });
        }
        Ok((pollers, StreamIngress { workers: WorkerSender::all(senders, &wakeups).into() }))
    }

    /// Sleeps until a sender wakes the worker, a stream has bytes, or the timeout has passed, which
    /// is rounded up to milliseconds. Then reads the streams. A turn must follow.
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        self.turns = self.turns.saturating_add(1);
        let interval =
            if self.turns < WOKEN_TURNS { WOKEN_POLL_INTERVAL } else { BUSY_POLL_INTERVAL };
        if timeout != Some(Duration::ZERO) && self.ready.is_empty() && self.wakeup.try_sleep() {
            self.poll(timeout)?;
            self.turns = 0;
        } else if !self.slots.is_empty() && self.polled_at.elapsed() >= interval {
            self.poll(Some(Duration::ZERO))?;
        }
        self.wakeup.clear();
        while let Ok(stream) = self.accepted.try_recv() {
            self.add(stream);
        }
        self.read();
        Ok(())
    }

    fn poll(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        let polled = self.poll.poll(&mut self.events, timeout);
        self.polled_at = Instant::now();
        match polled {
            // The process was paused. Poll again, so that messages which arrived meanwhile are
            // handled before the overdue timers.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                return if timeout == Some(Duration::ZERO) {
                    Ok(())
                } else {
                    self.poll(Some(Duration::ZERO))
                };
            }
            polled => polled?,
        }
        for event in &self.events {
            let Token(token) = event.token();
            let Some(Some(slot)) = self.slots.get_mut(token) else { continue };
            slot.stream.on_readable(event.is_read_closed() || event.is_error());
            if !std::mem::replace(&mut slot.is_ready, true) {
                self.ready.push_back(token);
            }
        }
        Ok(())
    }

    /// Adds a stream. It replaces an earlier stream of its lane, whose remaining messages would be
    /// out of order.
    fn add(&mut self, stream: InboundStream) {
        let lane_of = |stream: &InboundStream| (stream.hello().from_store, stream.hello().lane);
        let is_earlier = |slot: &Option<Slot>| {
            slot.as_ref().is_some_and(|it| lane_of(&it.stream) == lane_of(&stream))
        };
        let earlier = self.slots.iter().position(is_earlier);
        let free = || self.slots.iter().position(Option::is_none);
        let token = earlier.or_else(free).unwrap_or(self.slots.len());
        let socket = stream.as_fd().as_raw_fd();
        let registry = self.poll.registry();
        if let Err(error) =
            registry.register(&mut SourceFd(&socket), Token(token), Interest::READABLE)
        {
            let from_store = stream.hello().from_store;
            tracing::warn!(
                from_store,
                "a store's stream cannot be watched, and is closed: {error}"
            );
            return;
        }
        if token == self.slots.len() {
            self.slots.push(None);
        }
        // Closing a socket ends its registration.
        let replaced = self.slots[token].replace(Slot { stream, is_ready: true });
        if !replaced.is_some_and(|slot| slot.is_ready) {
            self.ready.push_back(token);
        }
    }

    fn read(&mut self) {
        let (mut bytes, mut messages) = (0, 0);
        while bytes < MAX_BYTES_PER_POLL
            && messages < MAX_MESSAGES_PER_POLL
            && let Some(token) = self.ready.pop_front()
        {
            let slot = self.slots[token].as_mut().expect("a ready stream has a slot");
            let from = StoreId(slot.stream.hello().from_store);
            match slot.stream.receive(self.polled_at) {
                Ok(Received::Bytes(count)) => bytes += count,
                Ok(Received::Frame(frame)) => {
                    bytes += frame.bytes();
                    messages += frame.messages().max(1);
                    self.store.raft_frame(from, frame);
                }
                Ok(Received::Nothing) => {
                    slot.is_ready = false;
                    continue;
                }
                Err(error) => {
                    self.store.on_stream_error(from, &error);
                    self.slots[token] = None;
                    continue;
                }
            }
            self.ready.push_back(token);
        }
    }
}

#[cfg(test)]
mod tests;
