//! Tests of transient refusals: which error a client gets, and when.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;
use esker_engine::{Cf, EngineOptions, KvEngine, LogEngine, MemoryEnv};
use esker_model::{
    Epoch, KeyRange, Peer, PeerId, Region, RegionId, RegionReport, StoreId, SystemClock, Term,
};
use esker_raftstore::config::{MAX_INBOX_MESSAGES, RETRY_TIMEOUT};
use esker_raftstore::state::bootstrap_region;
use esker_raftstore::{
    Envelope, Mutation, Outbox, Parts, RegionSnapshotSource, RequestContext, RequestError, Store,
    StoreConfig, StoreHandle, WriteResult,
};

const REGION: RegionId = RegionId(7);

/// An outbox that drops everything.
struct Nowhere;

impl Outbox for Nowhere {
    fn send(&self, _: Envelope) {}
    fn send_snapshot(&self, _: Envelope, _: RegionSnapshotSource) {}
    fn report_region(&self, _: RegionReport) {}
    fn report_split(&self, _: Vec<Region>) {}
    fn leadership(&self, _: RegionId, _: Term, _: Option<Peer>, _: bool) {}
}

/// A store that has not been started, with one region of `peers` peers, each on its own store.
fn store(peers: u64) -> Store {
    store_with(peers, StoreConfig::default())
}

/// Like `store`, with the given limits.
fn store_with(peers: u64, limits: StoreConfig) -> Store {
    let options = EngineOptions::in_memory(MemoryEnv::new());
    let kv = KvEngine::open(Path::new("/kv"), &options).expect("an engine");
    let log = LogEngine::open(Path::new("/log"), &options).expect("an engine");
    if peers > 0 {
        let region = Region {
            id: REGION,
            range: KeyRange::all(),
            epoch: Epoch::FIRST,
            peers: (1..=peers).map(|id| Peer::voter(PeerId(id), StoreId(id))).collect(),
        };
        bootstrap_region(&kv, &log, StoreId(1), &region).expect("it is written");
    }
    Store::open(Parts {
        store: StoreId(1),
        kv,
        log,
        snapshots: "/snap".into(),
        config: StoreConfig {
            workers: 1,
            apply_workers: 1,
            election_timeout: RETRY_TIMEOUT / 5,
            heartbeat_interval: RETRY_TIMEOUT / 50,
            ..limits
        },
        outbox: Arc::new(Nowhere),
        clock: Arc::new(SystemClock::new()),
    })
    .expect("the store opens")
}

/// A store that has not been started, has no regions, and whose worker's inbox is full.
fn full() -> Store {
    let store = store(0);
    for _ in 0..MAX_INBOX_MESSAGES {
        // The request occupies a slot in the inbox even though its response is dropped.
        drop(store.handle.status(REGION).start().expect("there is capacity"));
    }
    store
}

fn ask(store: &Store) -> impl Future<Output = Result<(), RequestError>> + Send + 'static {
    let handle = store.handle.clone();
    async move { handle.write(REGION, RequestContext::default(), Vec::new()).await.map(|_| ()) }
}

#[tokio::test]
async fn a_request_to_a_busy_store_is_retried_until_it_fits() {
    let store = full();
    let refused = store.handle.write(REGION, RequestContext::default(), Vec::new()).start();
    assert!(matches!(refused, Err(RequestError::ServerIsBusy { .. })), "there is capacity");
    let mut asking = Box::pin(ask(&store));
    // It has tried once, and waits.
    assert!(futures_util::poll!(&mut asking).is_pending(), "it was told at once");
    let running = store.start().expect("threads");
    assert_eq!(asking.await, Err(RequestError::RegionNotFound(REGION)), "it was asked at last");
    running.stop();
}

#[tokio::test]
async fn a_request_is_not_held_for_ever() {
    let store = full();
    let began = Instant::now();
    let response = ask(&store).await;
    assert!(matches!(response, Err(RequestError::ServerIsBusy { .. })), "{response:?}");
    let waited = began.elapsed();
    assert!(waited > RETRY_TIMEOUT / 2, "it was told after {waited:?}");
    let error = response.expect_err("checked").to_proto();
    assert!(error.server_is_busy.is_some(), "{error:?}");
}

fn to_the_region() -> RequestContext {
    let epoch = Epoch::FIRST;
    RequestContext { epoch, ..RequestContext::default() }
}

/// A write of one value to the region.
fn put(
    store: &StoreHandle,
    value: Bytes,
) -> Pin<Box<impl Future<Output = Result<WriteResult, RequestError>> + Send + 'static>> {
    let handle = store.clone();
    let put = Mutation::Put { cf: Cf::Default, key: "k".into(), value };
    Box::pin(async move { handle.write(REGION, to_the_region(), vec![put]).await })
}

/// The memory of a value.
struct Memory(Arc<Vec<u8>>);

impl AsRef<[u8]> for Memory {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[tokio::test]
async fn a_completed_write_is_released_although_its_response_is_unread() {
    let running = store(1).start().expect("threads");
    let handle = running.handle();
    assert!(put(handle, Bytes::new()).await.is_ok(), "the region has a leader");
    let memory = Arc::new(vec![7; 10_000]);
    // The store's threads may complete a write within its first poll, which then reads the response.
    let unread = loop {
        let mut writing = put(handle, Bytes::from_owner(Memory(memory.clone())));
        let Poll::Ready(written) = futures_util::poll!(&mut writing) else { break writing };
        assert!(written.is_ok(), "{written:?}");
    };
    assert!(put(handle, Bytes::new()).await.is_ok(), "it is served after the one before");
    assert_eq!(Arc::strong_count(&memory), 1, "the value is held");
    assert!(unread.await.is_ok());
    running.stop();
}

#[tokio::test]
async fn large_writes_are_retried_within_a_quota_and_others_fail_at_once() {
    const VALUE: usize = 7 << 20;
    let limits = StoreConfig { write_quota: 4 * (VALUE + 100), ..StoreConfig::default() };
    let store = store_with(1, limits);
    let value = Bytes::from(vec![7; VALUE]);
    let (mut waiting, mut refused) = (Vec::new(), 0);
    for _ in 0..100 {
        let mut writing = put(&store.handle, value.clone());
        match futures_util::poll!(&mut writing) {
            Poll::Pending => waiting.push(writing),
            Poll::Ready(Err(RequestError::ServerIsBusy { .. })) => refused += 1,
            Poll::Ready(other) => panic!("{other:?}"),
        }
    }
    let held = StoreConfig::default().retry_quota / 2 / VALUE;
    assert_eq!((waiting.len(), refused), (4 + held, 96 - held));
    let running = store.start().expect("threads");
    let written = futures_util::future::join_all(waiting).await;
    assert!(written.iter().any(Result::is_ok), "{written:?}");
    assert!(put(running.handle(), value).await.is_ok(), "there is capacity again");
    running.stop();
}

#[tokio::test]
async fn requests_wait_for_an_election() {
    let running = store(1).start().expect("threads");
    let put = Mutation::Put { cf: Cf::Default, key: "k".into(), value: "v".into() };
    let written = running.handle().write(REGION, to_the_region(), vec![put]).await;
    assert!(written.is_ok(), "{written:?}");
    running.stop();
    let running = store(1).start().expect("threads");
    let read = running.handle().snapshot(REGION, to_the_region()).await;
    assert!(read.is_ok(), "{:?}", read.err());
    running.stop();
}

#[tokio::test]
async fn a_region_that_finds_no_leader_says_so() {
    let running = store(3).start().expect("threads");
    let began = Instant::now();
    let read = running.handle().snapshot(REGION, to_the_region()).await;
    let written = running.handle().write(REGION, to_the_region(), Vec::new()).await;
    assert!(began.elapsed() > RETRY_TIMEOUT, "after {:?}", began.elapsed());
    for error in [read.err(), written.err()] {
        assert_eq!(error, Some(RequestError::NotLeader { region: REGION, leader: None }));
    }
    running.stop();
}

#[tokio::test]
async fn a_guard_lasts_through_the_retries_of_its_write() {
    let running = store(3).start().expect("threads");
    let guard = Arc::new(());
    let write = running.handle().write(REGION, to_the_region(), Vec::new());
    let (mut write, mut polls) = (write.with_guard(Arc::clone(&guard)), 0);
    let written = std::future::poll_fn(|context| {
        assert_eq!(Arc::strong_count(&guard), 2, "after {polls} polls");
        polls += 1;
        Pin::new(&mut write).poll(context)
    })
    .await;
    assert_eq!(written, Err(RequestError::NotLeader { region: REGION, leader: None }));
    assert!(polls > 2, "it was not retried");
    drop(write);
    assert_eq!(Arc::strong_count(&guard), 1);
    running.stop();
}

#[tokio::test]
async fn a_store_that_stops_says_that_it_does_not_lead_and_never_that_it_is_busy() {
    let running = full().start().expect("threads");
    let handle = running.handle().clone();
    running.stop();
    for _ in 0..2 {
        let context = RequestContext::default();
        let written = handle.write(REGION, context, Vec::new()).await.expect_err("it has stopped");
        let read = handle.snapshot(REGION, context).await.expect_err("it has stopped");
        for error in [written.to_proto(), read.to_proto()] {
            assert!(error.server_is_busy.is_none(), "{error:?}");
            let not_leader = error.not_leader.expect("clients look for another leader");
            assert_eq!((not_leader.region_id, not_leader.leader), (REGION.0, None));
        }
    }
}

/// A stopped store has abandoned its proposals, which the next leader may still commit.
#[tokio::test]
async fn a_store_that_has_stopped_serves_no_read_under_its_lease() {
    let running = store(1).start().expect("threads");
    let handle = running.handle().clone();
    let context = RequestContext { epoch: Epoch::FIRST, ..RequestContext::default() };
    while !handle.holds_lease(REGION) {
        handle.snapshot(REGION, context).await.expect("it leads");
    }
    drop(running);
    let error = handle.snapshot(REGION, context).await.expect_err("it has stopped");
    assert!(matches!(error, RequestError::Stopped { .. }), "{error:?}");
}
