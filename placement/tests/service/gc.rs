//! Safe points: what is refused, what the GC worker publishes and when, and what a leader makes of the state
//! of an earlier release. The test plays the stores.

use std::time::Duration;

use esker_model::Timestamp;
use esker_placement::LockResolver;
use esker_rpc::proto::etcdserverpb::PutRequest;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::*;

const HOUR_MS: u64 = 3_600_000;

/// A scan for locks up to a timestamp, and the way to end it.
type Scan = (u64, oneshot::Sender<Result<Option<Timestamp>, String>>);

struct Scripted(mpsc::Sender<Scan>);

impl LockResolver for Scripted {
    fn resolve(
        &self,
        _: String,
        up_to: Timestamp,
        _: Timestamp,
    ) -> BoxFuture<'_, Result<Option<Timestamp>, String>> {
        Box::pin(async move {
            let (end, ended) = oneshot::channel();
            self.0.send((up_to.0, end)).await.map_err(|error| error.to_string())?;
            ended.await.map_err(|error| error.to_string())?
        })
    }
}

/// The GC worker of one member.
struct Worker {
    scans: mpsc::Receiver<Scan>,
    _task: JoinSet<()>,
}

impl Worker {
    fn of(pd: &Served) -> Worker {
        let ((sender, scans), mut task) = (mpsc::channel(1), JoinSet::new());
        task.spawn(pd.server.collect_garbage(Scripted(sender)));
        Worker { scans, _task: task }
    }

    async fn scan(&mut self) -> Scan {
        let next = tokio::time::timeout(Duration::from_secs(60), self.scans.recv());
        next.await.expect("a round begins").expect("the worker runs")
    }
}

async fn request(pd: &mut Served, safe_point: u64) -> pdpb::UpdateGcSafePointResponse {
    let request = pdpb::UpdateGcSafePointRequest { header: pd.header(), safe_point };
    pd.client.update_gc_safe_point(request).await.unwrap().into_inner()
}

/// The safe point that stores receive.
async fn published(pd: &mut Served) -> u64 {
    let request = pdpb::GetGcSafePointRequest { header: pd.header() };
    pd.client.get_gc_safe_point(request).await.unwrap().into_inner().safe_point
}

async fn status(pd: &mut Served) -> wire::GcStatusResponse {
    pd.admin.gc_status(wire::GcStatusRequest { header: pd.header() }).await.unwrap().into_inner()
}

async fn state(pd: &mut Served) -> pdpb::GcState {
    let request = pdpb::GetGcStateRequest { header: pd.header(), ..Default::default() };
    pd.client.get_gc_state(request).await.unwrap().into_inner().gc_state.unwrap()
}

/// The headers of the responses of the calls that take a keyspace, all for one point.
async fn scoped_calls(
    pd: &mut Served,
    keyspace: u32,
    target: u64,
) -> [Option<pdpb::ResponseHeader>; 3] {
    let keyspace_scope = Some(pdpb::KeyspaceScope { keyspace_id: Some(keyspace) });
    let txn = pdpb::AdvanceTxnSafePointRequest { header: pd.header(), keyspace_scope, target };
    let gc = pdpb::AdvanceGcSafePointRequest { header: pd.header(), keyspace_scope, target };
    let barrier = pdpb::SetGcBarrierRequest {
        header: pd.header(),
        keyspace_scope,
        barrier_id: "backup".to_owned(),
        barrier_ts: target,
        ttl_seconds: 100,
    };
    [
        pd.client.advance_txn_safe_point(txn).await.unwrap().into_inner().header,
        pd.client.advance_gc_safe_point(gc).await.unwrap().into_inner().header,
        pd.client.set_gc_barrier(barrier).await.unwrap().into_inner().header,
    ]
}

#[tokio::test]
async fn every_call_refuses_a_safe_point_in_the_future() {
    let (_, _, mut pd) = alone().await;
    for ahead_ms in [1, HOUR_MS] {
        let future = pd.timestamp(1).await.unwrap() + Timestamp::new(ahead_ms, 0).0;
        let mut headers = scoped_calls(&mut pd, u32::MAX, future).await.to_vec();
        headers.push(request(&mut pd, future).await.header);
        for service in ["gc_worker", "backup"] {
            let request = pdpb::UpdateServiceGcSafePointRequest {
                header: pd.header(),
                service_id: service.into(),
                ttl: i64::MAX,
                safe_point: future,
            };
            let response = pd.client.update_service_gc_safe_point(request).await.unwrap();
            headers.push(response.into_inner().header);
        }
        for header in headers {
            assert!(error_of(&header).is_some_and(|(_, why)| why.contains("future")), "{header:?}");
        }
        let key = "/tidb/store/gcworker/saved_safe_point".into();
        let put = pd.etcd.put(PutRequest { key, value: future.to_string().into(), lease: 0 }).await;
        assert_eq!(put.unwrap_err().code(), Code::InvalidArgument);
    }
    assert_eq!(state(&mut pd).await, pdpb::GcState::default());
    let now = pd.timestamp(1).await.unwrap();
    assert_eq!(request(&mut pd, now).await.new_safe_point, now);
}

#[tokio::test]
async fn a_change_for_one_keyspace_is_refused() {
    let (_, _, mut pd) = alone().await;
    for header in scoped_calls(&mut pd, 1, 20).await {
        assert!(error_of(&header).is_some_and(|(_, why)| why.contains("keyspace 1")), "{header:?}");
    }
    assert_eq!(state(&mut pd).await, pdpb::GcState::default());
    for header in scoped_calls(&mut pd, u32::MAX, 20).await {
        assert_eq!(error_of(&header), None);
    }
    let delete = pdpb::DeleteGcBarrierRequest {
        header: pd.header(),
        keyspace_scope: Some(pdpb::KeyspaceScope { keyspace_id: Some(1) }),
        barrier_id: "backup".to_owned(),
    };
    assert!(
        error_of(&pd.client.delete_gc_barrier(delete).await.unwrap().get_ref().header).is_some()
    );
    assert_eq!(state(&mut pd).await.gc_barriers.len(), 1);
}

#[tokio::test]
async fn stores_learn_a_requested_point_only_as_far_as_locks_are_resolved_under_any_leader() {
    let (group, _, mut first, mut second) = pair().await;
    assert_eq!(first.alloc(3).await, 3);
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    let (mut worker, mut successor) = (Worker::of(&first), Worker::of(&second));
    assert_eq!(request(&mut first, 30).await.new_safe_point, 30);

    let (up_to, end) = worker.scan().await;
    assert_eq!((up_to, published(&mut first).await), (30, 0));
    end.send(Err("a region has no leader".to_owned())).unwrap();
    let (_, end) = worker.scan().await;
    assert_eq!(published(&mut first).await, 0);
    assert!(status(&mut first).await.held_by.contains("a region has no leader"));
    end.send(Ok(Some(Timestamp(20)))).unwrap();
    let _unfinished = worker.scan().await;
    assert_eq!(published(&mut first).await, 19);

    group.elect(2);
    second.server.serving().await;
    let (up_to, end) = successor.scan().await;
    assert_eq!((up_to, published(&mut second).await), (30, 19));
    end.send(Ok(None)).unwrap();
    request(&mut second, 40).await;
    let _next = successor.scan().await;
    assert_eq!(published(&mut second).await, 30);
}

#[tokio::test]
async fn a_barrier_that_is_set_during_an_automatic_round_holds() {
    let (_, clock, mut pd) = bootstrapped().await;
    let mut worker = Worker::of(&pd);
    let advance = |ms| {
        clock.advance_moment(ms);
        clock.set_wall_ms(NOON + ms);
    };
    let kept = Timestamp::new(NOON + 1_000, 0).0;
    advance(HOUR_MS);
    assert_eq!(published(&mut pd).await, 0);
    let (up_to, end) = worker.scan().await;
    assert_eq!(Timestamp(up_to).physical(), NOON + HOUR_MS - 600_000);
    let barrier = pdpb::SetGcBarrierRequest {
        header: pd.header(),
        barrier_id: "backup".to_owned(),
        barrier_ts: kept,
        ttl_seconds: 100,
        ..Default::default()
    };
    assert_eq!(error_of(&pd.client.set_gc_barrier(barrier).await.unwrap().get_ref().header), None);
    end.send(Ok(None)).unwrap();
    while published(&mut pd).await == 0 {
        tokio::task::yield_now().await;
    }
    let status = status(&mut pd).await;
    assert_eq!((status.safe_point, status.held_by), (kept, format!("barrier backup at {kept}")));
}

#[tokio::test]
async fn automatic_collection_waits_for_the_pause_after_an_unsafe_recovery() {
    let (group, clock) = (Group::default(), TestClock::new(NOON));
    let until = [&[1][..], &(NOON + 2 * HOUR_MS).to_be_bytes()].concat();
    group.damage(b"pd/gc/paused_until", &until);
    let (mut listening, members) = listeners(1).await;
    group.introduce(members);
    let mut pd = Served::start(listening.remove(0), 1, group.member(1), clock.clone()).await;
    group.elect(1);
    pd.server.serving().await;
    assert_eq!(pd.alloc(3).await, 3);
    assert_eq!(error_of(&pd.bootstrap(1, 2, 3).await.header), None);
    let mut worker = Worker::of(&pd);
    clock.advance_moment(HOUR_MS);
    clock.set_wall_ms(NOON + HOUR_MS);
    assert_eq!(published(&mut pd).await, 0);
    while !status(&mut pd).await.held_by.contains("unsafe recovery") {
        assert!(worker.scans.is_empty(), "a round has begun");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    clock.advance_moment(HOUR_MS);
    clock.set_wall_ms(NOON + 2 * HOUR_MS);
    assert!(Timestamp(worker.scan().await.0).physical() >= NOON + HOUR_MS - 600_000);
}

/// Two members over the state that an earlier release has left, with these numbers under these keys.
async fn upgraded(stored: &[(&str, &[u64])]) -> (Group, Served, Served) {
    let (group, clock) = (Group::default(), TestClock::new(NOON));
    let usual: [(&str, &[u64]); 3] =
        [("pd/cluster_id", &[7]), ("pd/bootstrapped", &[]), ("pd/timestamp_bound", &[NOON])];
    for (key, numbers) in usual.iter().chain(stored) {
        let value: Vec<u8> =
            [1].into_iter().chain(numbers.iter().flat_map(|number| number.to_be_bytes())).collect();
        group.damage(key.as_bytes(), &value);
    }
    let (mut listening, members) = listeners(2).await;
    group.introduce(members);
    let first = Served::start(listening.remove(0), 1, group.member(1), clock.clone()).await;
    let second = Served::start(listening.remove(0), 2, group.member(2), clock).await;
    group.elect(1);
    first.server.serving().await;
    (group, first, second)
}

#[tokio::test]
async fn an_upgraded_cluster_keeps_its_history_until_an_operator_says_otherwise() {
    let (group, mut first, mut second) = upgraded(&[]).await;
    assert_eq!(status(&mut first).await.life_time_ms, 0);
    assert_eq!(first.json("/pd/api/v1/config/schedule").await["gc-life-time"], "off");
    let set = wire::ChangeSetting { name: "gc-life-time".to_owned(), value: "default".to_owned() };
    let change = Some(wire::scheduling_request::Change::Set(set));
    first
        .admin
        .scheduling(wire::SchedulingRequest { header: first.header(), change })
        .await
        .unwrap();
    group.elect(2);
    second.server.serving().await;
    assert_eq!(status(&mut second).await.life_time_ms, 600_000);
}

#[tokio::test]
async fn a_stored_safe_point_in_the_future_stops_no_transaction() {
    let future = Timestamp::new(NOON + HOUR_MS, 9).0;
    // Stores may have collected up to this one, so timestamps pass it.
    let (_, mut pd, _) = upgraded(&[("pd/gc/safe_point", &[future])]).await;
    assert!(pd.timestamp(1).await.unwrap() > future);
    assert_eq!(published(&mut pd).await, future);
    // This one has removed nothing, and moves back.
    let (_, mut pd, _) = upgraded(&[("pd/gc/service/gc_worker", &[future, i64::MAX as u64])]).await;
    assert_eq!(Timestamp(pd.timestamp(1).await.unwrap()).physical(), NOON);
    assert_eq!(state(&mut pd).await.txn_safe_point, 0);
}
