//! Tests of reads, on a real in-memory store with one region.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use esker_engine::{Cf, EngineOptions, KvEngine, LogEngine, MemoryEnv};
use esker_model::{
    Epoch, KeyRange, NewRegion, Peer, PeerId, Region, RegionId, RegionReport, StoreId, SystemClock,
    Term,
};
use esker_raftstore::raw_value::RawValue;
use esker_raftstore::state::bootstrap_region;
use esker_raftstore::{
    Envelope, Mutation, Outbox, Parts, RegionSnapshotSource, RequestContext, RunningStore, Store,
    StoreConfig,
};
use esker_rpc::admission::responses::MIN_RESPONSE_QUOTA_BYTES;
use esker_rpc::proto::kvrpcpb::{
    CheckTxnStatusRequest, CheckTxnStatusResponse, Context, RawScanRequest, RawScanResponse,
};
use esker_rpc::proto::metapb;
use esker_rpc::proto::ownershippb::GetOwnershipResponse;
use esker_rpc::service::{Caller, Reply, StoreResponse, StoreService as _};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rustix::time::{ClockId, clock_gettime};

use super::*;
use crate::cluster::{Cluster, ClusterFuture};

const REGION: RegionId = RegionId(7);

/// More pairs than an engine can skip in a few milliseconds.
const VERY_MANY: u32 = 300_000;

/// Much longer than one read may run on its caller's thread, and much shorter than reading
/// [`VERY_MANY`] pairs takes.
const BRIEF: Duration = Duration::from_millis(12);

/// A cluster that drops this store's messages and fails its calls.
struct NoCluster;

impl Outbox for NoCluster {
    fn send(&self, _: Envelope) {}
    fn send_snapshot(&self, _: Envelope, _: RegionSnapshotSource) {}
    fn report_region(&self, _: RegionReport) {}
    fn report_split(&self, _: Vec<Region>) {}
    fn leadership(&self, _: RegionId, _: Term, _: Option<Peer>, _: bool) {}
}

fn unavailable<T: Send + 'static>() -> ClusterFuture<'static, T> {
    Box::pin(std::future::ready(Err("there is nobody to ask".to_owned())))
}

impl Cluster for NoCluster {
    fn ownership(&self, _: bool) -> ClusterFuture<'_, GetOwnershipResponse> {
        let table = Some(Default::default());
        Box::pin(std::future::ready(Ok(GetOwnershipResponse { table, ..Default::default() })))
    }

    fn resolve_abandoned(&self, _: bytes::Bytes) -> ClusterFuture<'_, ()> {
        unavailable()
    }

    fn split_ids(&self, _: Region, _: u32) -> ClusterFuture<'_, Vec<NewRegion>> {
        unavailable()
    }

    fn locate(
        &self,
        _: bytes::Bytes,
        _: bool,
    ) -> ClusterFuture<'_, (Region, esker_model::StoreId)> {
        unavailable()
    }

    fn timestamps(&self, _: u32) -> ClusterFuture<'_, esker_model::Timestamp> {
        unavailable()
    }

    fn check_txn_status(
        &self,
        _: CheckTxnStatusRequest,
    ) -> ClusterFuture<'_, CheckTxnStatusResponse> {
        unavailable()
    }

    fn safe_point(&self) -> ClusterFuture<'_, esker_model::Timestamp> {
        unavailable()
    }

    fn request_safe_point(&self, _: esker_model::Timestamp) -> ClusterFuture<'_, ()> {
        unavailable()
    }

    fn stores(&self) -> ClusterFuture<'_, Vec<StoreId>> {
        unavailable()
    }

    fn end_async_commit(&self, _: esker_rpc::proto::kvrpcpb::LockInfo) -> ClusterFuture<'_, ()> {
        unavailable()
    }

    fn record_bypass(&self, _: esker_rpc::proto::bulkpb::Bypass) -> ClusterFuture<'_, ()> {
        unavailable()
    }

    fn bypasses(
        &self,
        _: esker_model::Timestamp,
    ) -> ClusterFuture<'_, Vec<esker_rpc::proto::bulkpb::Bypass>> {
        unavailable()
    }

    fn call_store(
        &self,
        _: StoreId,
        _: esker_rpc::service::Request,
    ) -> ClusterFuture<'_, esker_rpc::service::Reply> {
        unavailable()
    }
}

/// A store that leads its one region.
struct Fixture {
    running: RunningStore,
    storage: Storage,
}

impl Fixture {
    async fn start() -> Fixture {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let kv = KvEngine::open(Path::new("/kv"), &options).expect("an engine");
        let log = LogEngine::open(Path::new("/log"), &options).expect("an engine");
        let store = StoreId(1);
        let peers = vec![Peer::voter(PeerId(1), store)];
        let region = Region { id: REGION, range: KeyRange::all(), epoch: Epoch::FIRST, peers };
        bootstrap_region(&kv, &log, store, &region).expect("it is written");
        let opened = Store::open(Parts {
            store,
            kv,
            log,
            snapshots: "/snap".into(),
            config: StoreConfig {
                election_timeout: Duration::from_millis(200),
                heartbeat_interval: Duration::from_millis(20),
                ..StoreConfig::default()
            },
            outbox: Arc::new(NoCluster),
            clock: Arc::new(SystemClock::new()),
        });
        let running = opened.expect("the store opens").start().expect("threads");
        let limits =
            ReadLimits { response_bytes: MIN_RESPONSE_QUOTA_BYTES, ..ReadLimits::default() };
        let storage = Storage::new(running.handle().clone(), 1, Arc::new(NoCluster), limits);
        storage.observe_time(running.handle().clock().wall_ms(), running.handle().clock().now());
        let fixture = Fixture { running, storage };
        // The first request waits until the region has a leader.
        fixture.write(vec![Mutation::Delete { cf: Cf::Default, key: "a".into() }]).await;
        fixture
    }

    async fn write(&self, mutations: Vec<Mutation>) {
        let context = RequestContext { epoch: Epoch::FIRST, ..RequestContext::default() };
        let written = self.running.handle().write(REGION, context, mutations).await;
        written.expect("it is written");
    }

    /// Applies `mutation` to each of `pairs` keys.
    async fn fill(&self, pairs: u32, mutation: impl Fn(Bytes) -> Mutation) {
        const BATCH_PAIRS: usize = 10_000;
        let numbers: Vec<u32> = (0..pairs).collect();
        for some in numbers.chunks(BATCH_PAIRS) {
            let key = |number: &u32| Bytes::from(format!("k{number:08}"));
            self.write(some.iter().map(|number| mutation(key(number))).collect()).await;
        }
    }

    /// Scans up to the given number of pairs.
    fn scan(
        &self,
        limit: u32,
        reverse: bool,
        connection: Option<&Arc<ConnectionQuota>>,
    ) -> BoxFuture<'static, (RawScanResponse, ResponsePermit)> {
        let epoch = Epoch::FIRST;
        let context = Context {
            region_id: REGION.0,
            region_epoch: Some(metapb::RegionEpoch::from(epoch)),
            ..Context::default()
        };
        let request =
            RawScanRequest { context: Some(context), limit, reverse, ..Default::default() };
        let caller = Caller { connection: connection.cloned(), ..Caller::default() };
        let result = self.storage.handle(request.into(), caller);
        let scanned = |result| match result {
            Ok(StoreResponse { reply: Reply::RawScan(response), permit }) => (response, permit),
            other => panic!("{other:?}"),
        };
        result.map(scanned).boxed()
    }
}

fn put(key: Bytes, value: impl Into<Bytes>, expires_at: Option<u64>) -> Mutation {
    Mutation::Put { cf: Cf::Default, key, value: RawValue::new(value.into(), expires_at).encode() }
}

/// The processor time of this thread. It does not advance while other threads have the core.
fn worked() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[tokio::test]
async fn a_short_scan_completes_on_its_callers_thread() {
    let fixture = Fixture::start().await;
    fixture.fill(1_000, |key| put(key, vec![b'v'; 1_000], None)).await;
    let connection = Arc::default();
    for reverse in [false, true] {
        // Try several times: the lease may have expired, or other threads may hold the core for a
        // whole time slice.
        let mut attempts =
            (0..100).map(|_| fixture.scan(100, reverse, Some(&connection)).now_or_never());
        let (response, permit) = attempts.find_map(|result| result).expect("it goes nowhere else");
        assert_eq!(response.kvs.len(), 100, "{:?}", response.region_error);
        assert!(permit.bytes() > 100 * 1_000);
    }
    fixture.running.stop();
}

#[tokio::test]
async fn a_scan_over_many_dead_pairs_does_not_block_its_callers_thread() {
    let fixture = Fixture::start().await;
    for gone in ["expired", "deleted"] {
        fixture
            .fill(VERY_MANY, |key| match gone {
                "expired" => put(key, "", Some(1)),
                _ => Mutation::Delete { cf: Cf::Default, key },
            })
            .await;
        fixture.write(vec![put("a".into(), "first", None), put("z".into(), "last", None)]).await;
        for reverse in [false, true] {
            let before = worked();
            let (response, _) = fixture.scan(10, reverse, None).await;
            let here = worked() - before;
            let mut found: Vec<_> = response.kvs.iter().map(|pair| &pair.value[..]).collect();
            found.sort();
            assert_eq!(found, [&b"first"[..], b"last"], "{gone}");
            assert!(here < BRIEF, "{gone}: its caller's thread worked for {here:?}");
        }
    }
    fixture.running.stop();
}

#[tokio::test]
async fn an_unread_response_holds_quota_but_no_snapshot() {
    const PAIRS: u32 = 30;
    let fixture = Fixture::start().await;
    for number in 0..PAIRS {
        fixture.write(vec![put(number.to_string().into(), vec![b'v'; 1 << 20], None)]).await;
    }
    let engine = fixture.running.handle().engine();
    let holders = engine.holders();
    let [one, other] = [(); 2].map(|()| Arc::default());

    let (response, unread) = fixture.scan(PAIRS, false, Some(&one)).await;
    assert_eq!(response.kvs.len() as u32, PAIRS);
    assert!(unread.bytes() >= PAIRS as usize * (1 << 20));
    let released = async {
        while engine.holders() != holders {
            tokio::task::yield_now().await;
        }
    };
    timeout(RETRY_TIMEOUT, released).await.expect("it keeps a view of the engine");

    // The quota suffices for one such response.
    let (response, _) = fixture.scan(PAIRS, false, Some(&other)).await;
    let busy = response.region_error.expect("no quota, and no data").server_is_busy;
    assert!(busy.is_some() && response.kvs.is_empty());
    let (small, _) = fixture.scan(1, false, None).await;
    assert_eq!(small.kvs.len(), 1, "a caller in the same process takes no quota");

    let waiting = fixture.scan(PAIRS, true, Some(&other));
    let (result, ()) = futures_util::join!(waiting, async { drop(unread) });
    assert_eq!(result.0.kvs.len() as u32, PAIRS, "{:?}", result.0.region_error);
    fixture.running.stop();
}
