//! Peer streams between a transport and a port: order, backlog and failures. Also messages that come by gRPC.

#[cfg(feature = "tls")]
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::transport_client::TransportClient;
use esker_rpc::proto::esker::{Consensus, RaftBatch, RaftMessage, SnapshotHead, raft_message};
use esker_rpc::server::{ConnectionLimits, PortOptions};
use esker_rpc::transport::{
    AddressResolver, InboundStream, MAX_QUEUED_BYTES, RaftHandler, RaftTransport, Received, Record,
    SentSnapshot, SnapshotError, SnapshotOutcome, SnapshotSink, StreamHandler, StreamOptions,
    TransportEvents, TransportService, checked,
};
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tonic::Status;
use tonic::service::Routes;

use crate::support::{Server, soon};

const CLUSTER: u64 = 77;

/// Stores 2 and 3. It passes on the streams, and the messages that come by gRPC.
struct Stores {
    streams: UnboundedSender<InboundStream>,
    by_grpc: UnboundedSender<u64>,
}

impl RaftHandler for Stores {
    fn cluster_id(&self, store: u64) -> Option<u64> {
        [2, 3].contains(&store).then_some(CLUSTER)
    }

    fn on_raft(&self, _: u64, _: u64, messages: Vec<RaftMessage>) {
        for message in messages {
            let _ = self.by_grpc.send(message.region_id);
        }
    }

    fn begin_snapshot(&self, _: SnapshotHead) -> Result<Box<dyn SnapshotSink>, SnapshotError> {
        Err("these stores take no snapshots".into())
    }
}

impl StreamHandler for Stores {
    fn take_stream(&self, stream: InboundStream) {
        let _ = self.streams.send(stream);
    }
}

/// The sending store's address resolver, and the receiver of its events.
struct Sender {
    address: SocketAddr,
    dialer: Dialer,
    unreachable: UnboundedSender<u64>,
}

impl AddressResolver for Sender {
    fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    fn address(&self, _: u64) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(std::future::ready(Ok(self.address.to_string())))
    }
}

impl TransportEvents for Sender {
    fn unreachable(&self, store: u64) {
        let _ = self.unreachable.send(store);
    }

    fn snapshot_outcome(&self, _: SentSnapshot, _: SnapshotOutcome) {}
}

struct Options {
    cluster: u64,
    lanes: usize,
    port_speaks_streams: bool,
    connections: usize,
}

const USUAL: Options =
    Options { cluster: CLUSTER, lanes: 1, port_speaks_streams: true, connections: 16 };

/// The transport of store 1, and the port of the others.
struct Pair {
    server: Server,
    transport: RaftTransport,
    streams: UnboundedReceiver<InboundStream>,
    by_grpc: UnboundedReceiver<u64>,
    unreachable: UnboundedReceiver<u64>,
}

impl Pair {
    async fn start(options: Options) -> Pair {
        Pair::start_with(options, Dialer::default(), PortOptions::default()).await
    }

    async fn start_with(options: Options, dialer: Dialer, port: PortOptions) -> Pair {
        let ((to_streams, streams), (to_grpc, by_grpc)) =
            (unbounded_channel(), unbounded_channel());
        let stores = Arc::new(Stores { streams: to_streams, by_grpc: to_grpc });
        let routes = Routes::new(TransportService::new(stores.clone()).into_server());
        let limits = ConnectionLimits { connections: options.connections, ..Default::default() };
        let peers = options.port_speaks_streams.then_some(stores as Arc<dyn StreamHandler>);
        let server = Server::start_with(PortOptions { limits, peers, ..port }, routes).await;
        let (to_unreachable, unreachable) = unbounded_channel();
        let sender =
            Arc::new(Sender { address: server.address, dialer, unreachable: to_unreachable });
        let lanes =
            StreamOptions { lanes: options.lanes, lane_key: Box::new(|region| region as usize) };
        let transport = RaftTransport::new(
            sender.clone(),
            1,
            options.cluster,
            Handle::current(),
            sender,
            lanes,
        );
        Pair { server, transport, streams, by_grpc, unreachable }
    }

    fn send(&self, to: u64, regions: impl Iterator<Item = u64>) {
        let messages = regions.map(|region| message(region, 0));
        self.transport.send(to, messages).expect("the queue is not full");
    }

    /// Sends to store 2 as a placement member of release 0.2.0 does.
    async fn send_by_grpc(&self, dialer: &Dialer, batch: RaftBatch) -> Result<(), Status> {
        let address = self.server.address.to_string();
        let channel = dialer.connect(&address).await.map_err(Status::unavailable)?;
        soon("a response", checked::raft(channel, tokio_stream::once(batch))).await.map(drop)
    }

    async fn stream(&mut self) -> InboundStream {
        soon("a stream", self.streams.recv()).await.expect("the port is open")
    }

    /// A stream to a store, on which a first message has arrived.
    async fn connect(&mut self, to: u64) -> InboundStream {
        self.send(to, 0..1);
        let mut stream = self.stream().await;
        assert_eq!(read(&mut stream, 1).await, [0]);
        stream
    }
}

fn message(region_id: u64, size: usize) -> RaftMessage {
    let consensus = Consensus { message: vec![1; size].into(), ..Default::default() };
    let content = Some(raft_message::Content::Consensus(consensus));
    RaftMessage { region_id, content, ..Default::default() }
}

fn batch(regions: std::ops::Range<u64>) -> RaftBatch {
    let messages = regions.map(|region| message(region, 0)).collect();
    RaftBatch { cluster_id: CLUSTER, from_store: 1, to_store: 2, messages }
}

/// The regions of the next messages, or of those before the stream's end.
pub async fn read(stream: &mut InboundStream, count: usize) -> Vec<u64> {
    let mut regions = Vec::new();
    let reading = async {
        while regions.len() < count {
            match stream.receive(Instant::now()) {
                Ok(Received::Frame(frame)) => regions.extend(frame.map(|record| match record {
                    Record::Protobuf(bytes) => RaftMessage::decode(bytes).expect("valid").region_id,
                    Record::Compact(_) => panic!("a protobuf message has no compact form"),
                })),
                Ok(Received::Bytes(_)) => {}
                Ok(Received::Nothing) => {
                    // In place of a poller.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    stream.on_readable(false);
                }
                Err(_) => return,
            }
        }
    };
    soon("messages arrive", reading).await;
    regions
}

#[tokio::test]
async fn each_lane_carries_its_regions_in_order_from_before_the_connection_on() {
    let mut pair = Pair::start(Options { lanes: 2, ..USUAL }).await;
    pair.send(2, 0..3_000);
    let lanes = [pair.stream().await, pair.stream().await];
    (3_000..6_000).for_each(|region| pair.send(2, region..=region));
    for mut stream in lanes {
        let hello = *stream.hello();
        assert_eq!((hello.from_store, hello.to_store, hello.lanes), (1, 2, 2));
        let expected = (u64::from(hello.lane)..6_000).step_by(2);
        assert!(read(&mut stream, 3_000).await.into_iter().eq(expected));
    }
    assert!(pair.by_grpc.is_empty());
    pair.server.stop().await;
}

#[tokio::test]
async fn the_sending_thread_writes_to_the_socket_without_the_runtime() {
    let mut pair = Pair::start(USUAL).await;
    let mut stream = pair.connect(2).await;
    // This runtime has one thread, so none of its tasks runs before the next `await`.
    pair.send(2, 1..4);
    let began = Instant::now();
    let frame = loop {
        assert!(began.elapsed() < crate::support::TIMEOUT, "nothing was written");
        stream.on_readable(false);
        match stream.receive(Instant::now()).expect("it is open") {
            Received::Frame(frame) if frame.messages() > 0 => break frame,
            _ => {}
        }
    };
    assert_eq!(frame.messages(), 3);
    pair.server.stop().await;
}

#[tokio::test]
async fn threads_that_share_a_lane_lose_nothing_and_keep_their_own_order() {
    const EACH: u64 = 3_000;
    let mut pair = Pair::start(USUAL).await;
    let mut stream = pair.connect(2).await;
    let threads = [0, 1, 2, 3].map(|thread| {
        let transport = pair.transport.clone();
        std::thread::spawn(move || {
            for region in thread * EACH..(thread + 1) * EACH {
                transport.send(2, [message(region, 100)]).expect("the queue is not full");
            }
        })
    });
    let mut regions = read(&mut stream, 4 * EACH as usize).await;
    regions.sort_by_key(|region| region / EACH);
    assert!(regions.into_iter().eq(0..4 * EACH));
    for thread in threads {
        thread.join().expect("no panic");
    }
    pair.server.stop().await;
}

#[tokio::test]
async fn a_stalled_store_has_a_bounded_backlog_delays_no_other_and_catches_up() {
    const SIZE: usize = 1 << 20;
    let mut pair = Pair::start(USUAL).await;
    let (mut stalled, mut other) = (pair.connect(2).await, pair.connect(3).await);
    let mut accepted = 0;
    let full = loop {
        match pair.transport.send(2, [message(accepted, SIZE)]) {
            Ok(()) => accepted += 1,
            Err(full) => break full,
        }
        assert!(accepted < 1_000, "there is no bound");
    };
    assert!((MAX_QUEUED_BYTES - 2 * SIZE..=MAX_QUEUED_BYTES).contains(&full.bytes), "{full}");
    // A heartbeat still fits.
    pair.send(2, accepted..=accepted);
    pair.send(3, 7..8);
    assert_eq!(read(&mut other, 1).await, [7]);
    assert!(read(&mut stalled, accepted as usize + 1).await.into_iter().eq(0..=accepted));
    pair.server.stop().await;
}

#[tokio::test]
async fn a_store_that_reads_nothing_is_unreachable_and_an_idle_one_is_not() {
    let mut pair = Pair::start(USUAL).await;
    let (mut idle, _frozen) = (pair.connect(3).await, pair.connect(2).await);
    tokio::select! {
        store = soon("an event", pair.unreachable.recv()) => assert_eq!(store, Some(2)),
        regions = read(&mut idle, 1) => panic!("the idle stream has ended, or has {regions:?}"),
    }
    pair.send(3, 5..6);
    assert_eq!(read(&mut idle, 1).await, [5]);
    assert!(pair.unreachable.is_empty());
    pair.server.stop().await;
}

#[tokio::test]
async fn a_closed_stream_is_reported_and_opened_again() {
    let mut pair = Pair::start(USUAL).await;
    drop(pair.connect(2).await);
    assert_eq!(soon("an event", pair.unreachable.recv()).await, Some(2));
    let mut stream = pair.connect(2).await;
    pair.transport.disconnect(2);
    assert_eq!(read(&mut stream, 1).await, [0; 0]);
    pair.server.stop().await;
}

#[tokio::test]
async fn a_stream_holds_a_place_in_the_port_and_ends_with_the_server() {
    let mut pair = Pair::start(Options { connections: 1, ..USUAL }).await;
    let mut stream = pair.connect(2).await;
    pair.send(3, 0..1);
    assert_eq!(soon("the port is full", pair.unreachable.recv()).await, Some(3));
    pair.send(2, 1..2);
    assert_eq!(read(&mut stream, 1).await, [1]);
    pair.server.stop().await;
    assert_eq!(soon("an event", pair.unreachable.recv()).await, Some(2));
    assert_eq!(read(&mut stream, 1).await, [0; 0]);
}

#[tokio::test]
async fn a_stream_for_another_cluster_or_store_is_refused() {
    for (cluster, store) in [(CLUSTER + 1, 2), (CLUSTER, 9)] {
        let mut pair = Pair::start(Options { cluster, ..USUAL }).await;
        pair.send(store, 0..1);
        assert_eq!(soon("an event", pair.unreachable.recv()).await, Some(store));
        assert!(pair.streams.is_empty() && pair.by_grpc.is_empty());
        pair.server.stop().await;
    }
}

#[tokio::test]
async fn an_unfinished_or_malformed_hello_keeps_nobody_out() {
    let mut pair = Pair::start(USUAL).await;
    let mut unfinished = TcpStream::connect(pair.server.address).await.expect("it listens");
    unfinished.write_all(b"\xe5sk").await.expect("it is open");
    let mut malformed = TcpStream::connect(pair.server.address).await.expect("it listens");
    malformed.write_all(&[0xe5; 64]).await.expect("it is open");
    // A reset is as good as an end.
    let _ = soon("it is closed", malformed.read_to_end(&mut Vec::new())).await;
    pair.connect(2).await;
    pair.server.stop().await;
}

#[tokio::test]
async fn a_port_without_peer_streams_is_unreachable() {
    let mut pair = Pair::start(Options { port_speaks_streams: false, ..USUAL }).await;
    pair.send(2, 0..1);
    assert_eq!(soon("an event", pair.unreachable.recv()).await, Some(2));
    assert!(pair.by_grpc.is_empty());
    pair.server.stop().await;
}

#[tokio::test]
async fn messages_by_grpc_arrive_in_order_but_not_without_a_checksum() {
    let mut pair = Pair::start(USUAL).await;
    let mut unchecked = TransportClient::connect(pair.server.url()).await.expect("it listens");
    let refusal = unchecked.raft(tokio_stream::once(batch(7..8))).await.expect_err("a refusal");
    assert!(refusal.message().contains("Esker 0.1.0, stop all nodes"), "{refusal}");
    pair.send_by_grpc(&Dialer::default(), batch(0..100)).await.expect("it has a checksum");
    for region in 0..100 {
        assert_eq!(soon("a message", pair.by_grpc.recv()).await, Some(region));
    }
    pair.server.stop().await;
}
