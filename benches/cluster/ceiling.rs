//! The ceiling: what this machine allows a replicated store that has Esker's protocol and engines, and
//! nothing else.
//!
//! Three processes run one thread each, beside RocksDB's, and serve raw puts and gets by Esker's gRPC
//! server. In each round a process sends all waiting writes as one frame to both others, syncs it together
//! with the frames that it has received, and responds when another process has synced it too. All three
//! apply the frame afterwards, and truncate the log behind the flushed data.
//!
//! Regions only tell clients which process to ask. There are no terms, elections, deduplication or
//! recovery: it is no store to keep data in.

mod log;
mod placement;

use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use esker_engine::{Cf, DataDir, EngineError, EngineOptions, Kind, KvBatch, KvEngine};
use esker_model::StoreId;
use esker_rpc::proto::kvrpcpb::RawGetResponse;
use esker_rpc::proto::pdpb::pd_server::PdServer;
use esker_rpc::server::{self, ConnectionLimits, TikvService};
use esker_rpc::service::{self, Caller, Reply, Request, ResponseFuture, StoreService};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, oneshot};
use tonic::Status;
use tonic::service::Routes;

use self::log::{Log, put_field, take_field};
use self::placement::Placement;
use crate::driver::{Outcome, POLL_INTERVAL, TIMEOUT};
use crate::regions::split_keys;
use crate::systems::NODES;

const READ_BUFFER_BYTES: usize = 1 << 20;
/// An empty frame acknowledges one that has writes.
const ACKNOWLEDGEMENT: [u8; 4] = [0; 4];

/// Runs process `number` until SIGTERM. `addresses` are the three for clients, and then the three for peers.
pub fn main(directory: &Path, number: usize, regions: usize, addresses: &[String]) -> Outcome<()> {
    let options = EngineOptions::default();
    let log_directory = directory.join("log");
    if log_directory.exists() {
        std::fs::remove_dir_all(&log_directory)?;
    }
    std::fs::create_dir_all(directory)?;
    let kv = KvEngine::open(&directory.join("kv"), &options)?;
    // Only the log of a data directory recycles its WALs.
    let data = DataDir::open(&log_directory, Kind::Store)?;
    let log = Log::new(data.open_engines(&options)?.log, kv.clone());
    log.reset_applied()?;
    let store = Arc::new(Store {
        id: StoreId(number as u64 + 1),
        next_round: Mutex::default(),
        arrived: Notify::new(),
        unapplied: Mutex::default(),
        kv: kv.clone(),
    });
    let (for_clients, for_peers) = addresses.split_at(NODES);
    let placement = Placement { addresses: for_clients.to_vec(), split_keys: split_keys(regions) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let listener = server::listen(&for_clients[number]).await?;
        let peers = tokio::time::timeout(TIMEOUT, Peer::connect_all(number, for_peers)).await??;
        let routes = Routes::new(TikvService::new(store.clone()).into_server())
            .add_service(PdServer::new(placement));
        let (limits, never) = (ConnectionLimits::default(), std::future::pending());
        tokio::select! {
            served = server::serve(listener, limits, routes, axum::Router::new(), never) => Ok(served?),
            replicated = tokio::spawn(store.replicate(log, peers)) => replicated?,
            _ = terminate.recv() => Ok(()),
        }
    })?;
    Ok(kv.persist()?)
}

/// The connection to another process.
struct Peer {
    socket: TcpStream,
    received: BytesMut,
    /// How many of this process's rounds it has synced.
    acknowledged: u64,
}

impl Peer {
    /// Connects to the processes with lower numbers, and accepts the others.
    async fn connect_all(number: usize, addresses: &[String]) -> Outcome<[Peer; 2]> {
        let listener = server::listen(&addresses[number]).await?;
        let mut peers = Vec::new();
        while peers.len() < NODES - 1 {
            let socket = match addresses[..number].get(peers.len()) {
                Some(address) => TcpStream::connect(address).await,
                None => Ok(listener.accept().await?.0),
            };
            let Ok(socket) = socket else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            socket.set_nodelay(true)?;
            peers.push(Peer { socket, received: BytesMut::new(), acknowledged: 0 });
        }
        Ok(peers.try_into().map_err(|_| "a process has two peers")?)
    }

    /// Takes what has arrived without waiting, and returns the frames with writes. `None` if the peer has ended.
    fn receive(&mut self) -> Option<Vec<Bytes>> {
        // A buffer whose frames are dropped is used again.
        if self.received.capacity() - self.received.len() < READ_BUFFER_BYTES / 2 {
            self.received.reserve(READ_BUFFER_BYTES);
        }
        // Unlike `try_read_buf`, it knows from a short read that the socket is empty.
        let read = self.socket.read_buf(&mut self.received).now_or_never();
        if read.is_some_and(|read| read.unwrap_or(0) == 0) {
            return None;
        }
        let mut frames = Vec::new();
        while let Some(length) = take_field(&mut &self.received[..]).map(<[u8]>::len) {
            self.received.advance(ACKNOWLEDGEMENT.len());
            match length {
                0 => self.acknowledged += 1,
                _ => frames.push(self.received.split_to(length).freeze()),
            }
        }
        Some(frames)
    }
}

/// The writes of one round. A client has one request in flight, which bounds them.
#[derive(Default)]
struct Round {
    /// Keys and values in turn.
    frame: Vec<u8>,
    waiting: Vec<oneshot::Sender<()>>,
}

struct Store {
    id: StoreId,
    next_round: Mutex<Round>,
    arrived: Notify,
    /// Acknowledged writes that the KV engine does not have yet.
    unapplied: Mutex<KvBatch>,
    kv: KvEngine,
}

impl Store {
    /// Keeps one round in flight, and follows those of the peers, until one of them ends.
    async fn replicate(self: Arc<Self>, mut log: Log, mut peers: [Peer; 2]) -> Outcome<()> {
        let (mut round, mut rounds) = (Round::default(), 0);
        loop {
            let [one, two] = &mut peers;
            tokio::select! {
                () = self.arrived.notified(), if round.waiting.is_empty() => {}
                ready = one.socket.readable() => ready?,
                ready = two.socket.readable() => ready?,
            }
            let (Some(first), Some(second)) = (one.receive(), two.receive()) else {
                return Ok(());
            };
            if !round.waiting.is_empty() && one.acknowledged.max(two.acknowledged) == rounds {
                self.respond(&log, &mut round).await?;
            }
            let mut own = None;
            if round.waiting.is_empty() {
                std::mem::swap(&mut round, &mut *self.next_round.lock());
                own = Some(&round.frame[..]).filter(|frame| !frame.is_empty());
            }
            if let Some(frame) = own {
                rounds += 1;
                let length = (frame.len() as u32).to_be_bytes();
                for peer in [&mut *one, &mut *two] {
                    peer.socket.write_all_buf(&mut Buf::chain(&length[..], frame)).await?;
                }
            }
            let received = || first.iter().chain(&second).map(|frame| &frame[..]);
            if own.is_none() && received().next().is_none() {
                continue;
            }
            log.append(own.into_iter().chain(received()))?;
            for (peer, frames) in [(one, &first), (two, &second)] {
                if peer.socket.write_all(&ACKNOWLEDGEMENT.repeat(frames.len())).await.is_err() {
                    return Ok(());
                }
            }
            if received().next().is_some() {
                log.decode(received(), &mut self.unapplied.lock());
                self.apply()?;
            }
        }
    }

    async fn respond(&self, log: &Log, round: &mut Round) -> Result<(), EngineError> {
        log.decode([&round.frame[..]], &mut self.unapplied.lock());
        round.frame.clear();
        for client in round.waiting.drain(..) {
            // A client that has gone needs no response.
            let _ = client.send(());
        }
        // The responses leave first, so that the clients work while this thread applies.
        tokio::task::yield_now().await;
        self.apply()
    }

    fn apply(&self) -> Result<(), EngineError> {
        let mut batch = self.unapplied.lock();
        if !batch.is_empty() {
            self.kv.write(&batch)?;
            batch.clear();
        }
        Ok(())
    }

    fn write<'a>(
        &self,
        pairs: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>,
        reply: fn() -> Reply,
    ) -> ResponseFuture {
        let (done, committed) = oneshot::channel();
        let mut round = self.next_round.lock();
        for (key, value) in pairs {
            put_field(&mut round.frame, key);
            put_field(&mut round.frame, value);
        }
        round.waiting.push(done);
        self.arrived.notify_one();
        Box::pin(async move {
            committed.await.map_err(|_| Status::unavailable("the ceiling stops"))?;
            Ok(reply().into())
        })
    }

    fn read(&self, key: &[u8]) -> Result<Reply, EngineError> {
        self.apply()?;
        let value = self.kv.get(Cf::Default, key)?;
        let (not_found, value) = (value.is_none(), value.unwrap_or_default().into());
        Ok(Reply::RawGet(RawGetResponse { value, not_found, ..RawGetResponse::default() }))
    }
}

impl StoreService for Store {
    fn store_id(&self) -> StoreId {
        self.id
    }

    fn handle(&self, request: Request, _: Caller) -> ResponseFuture {
        match request {
            Request::RawPut(put) => {
                self.write([(&put.key, &put.value)], || Reply::RawPut(Default::default()))
            }
            Request::RawBatchPut(put) => {
                let pairs = put.pairs.iter().map(|pair| (&pair.key, &pair.value));
                self.write(pairs, || Reply::RawBatchPut(Default::default()))
            }
            Request::RawGet(get) => {
                let read = self.read(&get.key).map_err(|error| Status::internal(error.to_string()));
                Box::pin(std::future::ready(read.map(Into::into)))
            }
            other => service::unimplemented(other.name()),
        }
    }
}
