//! Tests of a poller on socket pairs. The store answers liveness heartbeats without a worker's
//! turn, which shows what was read.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use esker_engine::{EngineOptions, KvEngine, LogEngine, MemoryEnv};
use esker_model::{Peer, Region, RegionId, RegionReport, SystemClock, Term};
use esker_raft::Time;
use esker_rpc::proto::esker::{Consensus, RaftMessage, raft_message};
use esker_rpc::transport::{ByteStream, FrameBuilder, Outgoing};
use parking_lot::Mutex;

use super::*;
use crate::envelope::{Address, Content, Envelope};
use crate::quiesce::liveness::LivenessMessage;
use crate::{Outbox, Parts, RegionSnapshotSource, Store, StoreConfig};

const STORE: StoreId = StoreId(99);

/// The stores to which something was sent.
#[derive(Default)]
struct Responses(Mutex<Vec<u64>>);

impl Outbox for Responses {
    fn send(&self, message: Envelope) {
        self.0.lock().push(message.address.to.store.0);
    }
    fn send_snapshot(&self, _: Envelope, _: RegionSnapshotSource) {}
    fn report_region(&self, _: RegionReport) {}
    fn report_split(&self, _: Vec<Region>) {}
    fn leadership(&self, _: RegionId, _: Term, _: Option<Peer>, _: bool) {}
}

/// A socket. If `flood` is not empty, reads return those bytes endlessly.
struct Socket {
    socket: UnixStream,
    flood: io::Cursor<Vec<u8>>,
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.flood.get_ref().len() as u64 {
            0 => self.socket.read(buffer),
            length => {
                self.flood.set_position(self.flood.position() % length);
                self.flood.read(buffer)
            }
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl ByteStream for Socket {
    fn is_unbuffered(&self) -> bool {
        self.flood.get_ref().is_empty()
    }
}

struct Bench {
    _store: Store,
    poller: Poller,
    ingress: StreamIngress,
    responses: Arc<Responses>,
}

impl Bench {
    fn new() -> Bench {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let responses = Arc::new(Responses::default());
        let store = Store::open(Parts {
            store: STORE,
            kv: KvEngine::open(Path::new("/kv"), &options).expect("an engine"),
            log: LogEngine::open(Path::new("/log"), &options).expect("an engine"),
            snapshots: "/snap".into(),
            config: StoreConfig { workers: 1, ..StoreConfig::default() },
            outbox: responses.clone(),
            clock: Arc::new(SystemClock::new()),
        })
        .expect("the store opens");
        let (mut pollers, ingress) = Poller::all(&store.handle).expect("descriptors");
        Bench { _store: store, poller: pollers.remove(0), ingress, responses }
    }

    /// Accepts a stream of a store, and returns the sender's end.
    fn connect(&self, from_store: u64, flood: Vec<u8>) -> UnixStream {
        let (socket, sender) = UnixStream::pair().expect("descriptors");
        socket.set_nonblocking(true).expect("it is open");
        let socket = Box::new(Socket { socket, flood: io::Cursor::new(flood) });
        self.ingress.accept(InboundStream::new(hello(from_store, 0, 1), socket));
        sender
    }

    /// Waits as an idle worker does, and returns the stores that got a response.
    fn wait(&mut self) -> Vec<u64> {
        self.poller.wait(Some(Duration::from_secs(30))).expect("it can wait");
        std::mem::take(&mut *self.responses.0.lock())
    }
}

fn frame(message: impl Outgoing) -> Vec<u8> {
    let mut frame = FrameBuilder::default();
    frame.push(message);
    frame.seal();
    frame.as_bytes().to_vec()
}

fn heartbeat(from: u64) -> Vec<u8> {
    let content = Content::Liveness(LivenessMessage::Alive { start: 1, sent: Time(1) });
    frame(Envelope { address: Address::of_stores(StoreId(from), STORE), content })
}

/// Whether the store closes the stream. A test that waits for the timeout has failed.
fn is_closed(mut sender: UnixStream) -> bool {
    // This fails on some systems if the other end is closed.
    let _ = sender.set_read_timeout(Some(Duration::from_secs(30)));
    match sender.read_to_end(&mut Vec::new()) {
        Ok(_) => true,
        Err(error) => error.kind() == io::ErrorKind::ConnectionReset,
    }
}

#[test]
fn bytes_on_a_stream_end_the_sleep_and_are_read_before_its_end() {
    let mut bench = Bench::new();
    let mut sender = bench.connect(1, Vec::new());
    assert_eq!(bench.wait(), [0; 0]);
    sender.write_all(&heartbeat(1)).expect("it is open");
    assert_eq!(bench.wait(), [1]);
    sender.write_all(&heartbeat(1)).expect("it is open");
    sender.shutdown(std::net::Shutdown::Write).expect("it is open");
    assert_eq!(bench.wait(), [1]);
    assert!(is_closed(sender));
}

#[test]
fn a_worker_that_is_busy_after_a_sleep_checks_its_sockets_again() {
    let mut bench = Bench::new();
    let mut sender = bench.connect(1, Vec::new());
    assert_eq!(bench.wait(), [0; 0]);
    sender.write_all(&heartbeat(1)).expect("it is open");
    assert_eq!(bench.wait(), [1]);
    sender.write_all(&heartbeat(1)).expect("it is open");
    // After these turns, the shorter interval applies.
    for _ in 0..WOKEN_TURNS {
        bench.poller.polled_at -= BUSY_POLL_INTERVAL;
        bench.poller.wait(Some(Duration::ZERO)).expect("it can wait");
    }
    assert_eq!(*bench.responses.0.lock(), [1]);
}

#[test]
fn neither_a_flood_nor_huge_frames_hold_up_the_turn_or_the_heartbeat_of_another_store() {
    let consensus = Consensus { message: vec![0; 16 << 20].into(), ..Default::default() };
    let content = Some(raft_message::Content::Consensus(consensus));
    let huge = frame(RaftMessage { content, ..Default::default() });
    let mut ping = FrameBuilder::default();
    ping.seal();
    for flood in [heartbeat(1), ping.as_bytes().to_vec(), huge] {
        let mut bench = Bench::new();
        let _flooding = bench.connect(1, flood);
        let mut other = bench.connect(2, Vec::new());
        other.write_all(&heartbeat(2)).expect("it is open");
        let responses = bench.wait();
        assert!(responses.contains(&2) && responses.len() <= MAX_INPUTS_PER_TURN);
    }
}

#[test]
fn a_corrupt_frame_closes_its_stream_and_no_other() {
    let mut bench = Bench::new();
    let (mut corrupt, mut other) = (bench.connect(1, Vec::new()), bench.connect(2, Vec::new()));
    let mut bytes = heartbeat(1);
    *bytes.last_mut().expect("it has bytes") ^= 1;
    corrupt.write_all(&[bytes, heartbeat(1)].concat()).expect("it is open");
    other.write_all(&heartbeat(2)).expect("it is open");
    assert_eq!(bench.wait(), [2]);
    assert!(is_closed(corrupt));
}

#[test]
fn a_message_that_names_another_sender_is_dropped_and_the_stream_goes_on() {
    let mut bench = Bench::new();
    let mut sender = bench.connect(1, Vec::new());
    sender.write_all(&[heartbeat(3), heartbeat(1)].concat()).expect("it is open");
    assert_eq!(bench.wait(), [1]);
}

#[test]
fn a_new_stream_of_a_lane_closes_the_earlier_one() {
    let mut bench = Bench::new();
    let (mut earlier, mut later) = (bench.connect(1, Vec::new()), bench.connect(1, Vec::new()));
    earlier.write_all(&heartbeat(1).repeat(2)).expect("it is open");
    later.write_all(&heartbeat(1)).expect("it is open");
    assert_eq!(bench.wait(), [1]);
    assert!(is_closed(earlier));
}

fn hello(from_store: u64, lane: u8, lanes: u8) -> Hello {
    Hello { cluster_id: 1, from_store, to_store: STORE.0, lane, lanes }
}

#[test]
fn a_lane_is_read_by_a_worker_that_owns_its_regions_and_every_worker_reads() {
    for (workers, lanes) in [(1, 1), (2, 2), (3, 2), (8, 8), (12, 8), (64, 8)] {
        let mut readers = BTreeSet::new();
        for (store, lane) in (1..=8).flat_map(|store| (0..lanes).map(move |lane| (store, lane))) {
            let reader = reader_of(&hello(store, lane, lanes), workers);
            assert_eq!(reader % usize::from(lanes), usize::from(lane));
            readers.insert(reader);
        }
        assert!(readers.into_iter().eq(0..workers), "{workers} workers, {lanes} lanes");
    }
}

#[test]
fn a_store_with_fewer_workers_than_lanes_reads_them_all() {
    let readers = (0..8).map(|lane| reader_of(&hello(5, lane, 8), 3));
    assert!(readers.eq([0, 1, 2, 0, 1, 2, 0, 1]));
}
