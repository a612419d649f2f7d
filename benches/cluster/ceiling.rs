//! The ceiling: what this machine allows a replicated store that has Esker's protocol and engines, and
//! nothing else.
//!
//! Three processes run one thread each, beside RocksDB's. The first serves raw puts and gets by Esker's
//! gRPC server, and enough of placement for Esker's client to find it. In each round it sends all waiting
//! writes as one frame to both followers, syncs the frame to its log, and responds when a follower has
//! synced it too. All three apply the frame afterwards, and truncate the log behind the flushed data.
//!
//! There are no terms, elections, regions, deduplication or recovery: it is no store to keep data in.

use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use esker_engine::{Cf, EngineError, EngineOptions, KvBatch, KvEngine, LogBatch, LogEngine};
use esker_model::StoreId;
use esker_rpc::proto::kvrpcpb::RawGetResponse;
use esker_rpc::proto::pdpb::pd_server::{Pd, PdServer};
use esker_rpc::proto::{metapb, pdpb};
use esker_rpc::server::{self, ConnectionLimits, TikvService};
use esker_rpc::service::{self, Caller, Reply, Request, ResponseFuture, StoreService};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, oneshot};
use tonic::service::Routes;
use tonic::{Response, Status};

use crate::driver::{Outcome, POLL_INTERVAL, TIMEOUT};

/// The id of the only cluster, member, store, region and peer.
const ID: u64 = 1;
/// Where the KV engine has the index of the last frame in it.
const APPLIED_KEY: &[u8] = b"applied";
/// Frames between two truncations of the log.
const TRUNCATION_INTERVAL_FRAMES: u64 = 1_024;
/// Frames, keys and values each begin with their length.
const LENGTH_BYTES: usize = 4;
const READ_BUFFER_BYTES: usize = 1 << 20;

/// Runs process `number` of the three at `addresses`, until SIGTERM.
pub fn main(directory: &Path, number: usize, addresses: &[String]) -> Outcome<()> {
    let options = EngineOptions::default();
    let log_directory = directory.join("log");
    if log_directory.exists() {
        std::fs::remove_dir_all(&log_directory)?;
    }
    std::fs::create_dir_all(directory)?;
    let kv = KvEngine::open(&directory.join("kv"), &options)?;
    let log = Log::new(LogEngine::open(&log_directory, &options)?, kv.clone());
    log.reset_applied()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            ended = lead(log.clone(), addresses), if number == 0 => ended,
            ended = follow(log.clone(), &addresses[number]), if number > 0 => ended,
            _ = terminate.recv() => Ok(()),
        }
    })?;
    Ok(kv.persist()?)
}

/// The log of one process, and the KV engine that it is applied to.
#[derive(Clone)]
struct Log {
    engine: LogEngine,
    kv: KvEngine,
    batch: LogBatch,
    first: u64,
    last: u64,
    next_truncation: u64,
}

impl Log {
    fn new(engine: LogEngine, kv: KvEngine) -> Log {
        let (batch, next_truncation) = (LogBatch::new(), TRUNCATION_INTERVAL_FRAMES);
        Log { engine, kv, batch, first: 1, last: 0, next_truncation }
    }

    /// The log begins anew with every start.
    fn reset_applied(&self) -> Result<(), EngineError> {
        let mut batch = KvBatch::new();
        batch.put(Cf::Meta, APPLIED_KEY, &0_u64.to_be_bytes());
        self.kv.write(&batch)?;
        self.kv.persist()
    }

    /// Makes the frames durable with one sync.
    fn append<'a>(&mut self, frames: impl IntoIterator<Item = &'a [u8]>) -> Outcome<()> {
        self.batch.clear();
        for frame in frames {
            self.last += 1;
            self.batch.append(ID, self.last, frame);
        }
        self.engine.write(&self.batch)?;
        if self.last >= self.next_truncation {
            self.next_truncation = self.last + TRUNCATION_INTERVAL_FRAMES;
            let flushed = self.kv.get_durable(Cf::Meta, APPLIED_KEY)?;
            let flushed = flushed.map_or(0, |index| index.as_slice().get_u64());
            if flushed > self.first {
                self.engine.compact(ID, self.first, flushed)?;
                self.first = flushed;
            }
        }
        Ok(())
    }

    /// Adds the writes of the frames that were appended last to `batch`.
    fn decode<'a>(&self, frames: impl IntoIterator<Item = &'a [u8]>, batch: &mut KvBatch) {
        for mut frame in frames {
            while let Some((key, value)) = take_field(&mut frame).zip(take_field(&mut frame)) {
                batch.put(Cf::Default, key, value);
            }
        }
        batch.put(Cf::Meta, APPLIED_KEY, &self.last.to_be_bytes());
    }
}

fn put_field(buffer: &mut Vec<u8>, field: &[u8]) {
    buffer.put_u32(field.len() as u32);
    buffer.put_slice(field);
}

/// Takes the next field, if all of it is there.
fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, tail) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    let (field, tail) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *bytes = tail;
    Some(field)
}

/// Syncs whatever frames have arrived, acknowledges each with one byte, and applies them.
async fn follow(mut log: Log, address: &str) -> Outcome<()> {
    let (mut leader, _) = server::listen(address).await?.accept().await?;
    leader.set_nodelay(true)?;
    let (mut received, mut batch) = (BytesMut::new(), KvBatch::new());
    loop {
        received.reserve(READ_BUFFER_BYTES);
        if leader.read_buf(&mut received).await.unwrap_or(0) == 0 {
            return Ok(());
        }
        let mut unread = &received[..];
        let frames: Vec<_> = std::iter::from_fn(|| take_field(&mut unread)).collect();
        if frames.is_empty() {
            continue;
        }
        log.append(frames.iter().copied())?;
        if leader.write_all(&vec![0; frames.len()]).await.is_err() {
            return Ok(());
        }
        batch.clear();
        log.decode(frames, &mut batch);
        log.kv.write(&batch)?;
        let consumed = received.len() - unread.len();
        received.advance(consumed);
    }
}

/// The writes of one round. A client has one request in flight, which bounds them.
#[derive(Default)]
struct Round {
    /// Keys and values in turn.
    frame: Vec<u8>,
    waiting: Vec<oneshot::Sender<()>>,
}

struct Leader {
    next_round: Mutex<Round>,
    arrived: Notify,
    /// Acknowledged writes that the KV engine does not have yet.
    unapplied: Mutex<KvBatch>,
    kv: KvEngine,
}

async fn lead(log: Log, addresses: &[String]) -> Outcome<()> {
    let followers = [connect(&addresses[1]).await?, connect(&addresses[2]).await?];
    let leader = Arc::new(Leader {
        next_round: Mutex::default(),
        arrived: Notify::new(),
        unapplied: Mutex::default(),
        kv: log.kv.clone(),
    });
    let routes = Routes::new(TikvService::new(leader.clone()).into_server())
        .add_service(PdServer::new(Placement { address: addresses[0].clone() }));
    let listener = server::listen(&addresses[0]).await?;
    let (limits, never) = (ConnectionLimits::default(), std::future::pending());
    tokio::select! {
        served = server::serve(listener, limits, routes, axum::Router::new(), never) => Ok(served?),
        replicated = tokio::spawn(leader.replicate(log, followers)) => replicated?,
    }
}

async fn connect(address: &str) -> Outcome<TcpStream> {
    let connecting = async {
        loop {
            match TcpStream::connect(address).await {
                Ok(follower) => return follower,
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let follower = tokio::time::timeout(TIMEOUT, connecting).await?;
    follower.set_nodelay(true)?;
    Ok(follower)
}

impl Leader {
    async fn replicate(self: Arc<Self>, mut log: Log, followers: [TcpStream; 2]) -> Outcome<()> {
        let [mut one, mut two] = followers;
        let (mut acknowledged, mut acks) = ([0_u64; 2], [[0; 256]; 2]);
        let mut round = Round::default();
        loop {
            self.arrived.notified().await;
            std::mem::swap(&mut round, &mut *self.next_round.lock());
            if round.waiting.is_empty() {
                continue;
            }
            let length = (round.frame.len() as u32).to_be_bytes();
            for follower in [&mut one, &mut two] {
                follower.write_all_buf(&mut Buf::chain(&length[..], &round.frame[..])).await?;
            }
            log.append([&round.frame[..]])?;
            while acknowledged.iter().all(|index| *index < log.last) {
                let [first, second] = &mut acks;
                let (follower, count) = tokio::select! {
                    count = one.read(first) => (0, count?),
                    count = two.read(second) => (1, count?),
                };
                if count == 0 {
                    return Err("a follower of the ceiling has ended".into());
                }
                acknowledged[follower] += count as u64;
            }
            log.decode([&round.frame[..]], &mut self.unapplied.lock());
            round.frame.clear();
            for client in round.waiting.drain(..) {
                // A client that has gone needs no response.
                let _ = client.send(());
            }
            // The responses leave first, so that the clients work while this thread applies.
            tokio::task::yield_now().await;
            self.apply()?;
        }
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

impl StoreService for Leader {
    fn store_id(&self) -> StoreId {
        StoreId(ID)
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

/// Tells clients of one region, which the store at this address leads.
struct Placement {
    address: String,
}

fn header() -> Option<pdpb::ResponseHeader> {
    Some(pdpb::ResponseHeader { cluster_id: ID, ..Default::default() })
}

#[tonic::async_trait]
impl Pd for Placement {
    async fn get_members(
        &self,
        _: tonic::Request<pdpb::GetMembersRequest>,
    ) -> Result<Response<pdpb::GetMembersResponse>, Status> {
        let client_urls = vec![format!("http://{}", self.address)];
        let member = pdpb::Member { member_id: ID, client_urls, ..Default::default() };
        Ok(Response::new(pdpb::GetMembersResponse {
            header: header(),
            members: vec![member.clone()],
            leader: Some(member),
            ..Default::default()
        }))
    }

    async fn get_region(
        &self,
        _: tonic::Request<pdpb::GetRegionRequest>,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        let peer = metapb::Peer { id: ID, store_id: ID, ..Default::default() };
        let region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 1 });
        let region =
            metapb::Region { id: ID, region_epoch, peers: vec![peer], ..Default::default() };
        Ok(Response::new(pdpb::GetRegionResponse {
            header: header(),
            region: Some(region),
            leader: Some(peer),
            ..Default::default()
        }))
    }

    async fn get_store(
        &self,
        _: tonic::Request<pdpb::GetStoreRequest>,
    ) -> Result<Response<pdpb::GetStoreResponse>, Status> {
        let store = metapb::Store { id: ID, address: self.address.clone(), ..Default::default() };
        Ok(Response::new(pdpb::GetStoreResponse {
            header: header(),
            store: Some(store),
            stats: None,
        }))
    }
}
