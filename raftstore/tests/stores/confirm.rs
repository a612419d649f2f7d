//! Tests of quorum confirmation: no read trusts a clock unless the cluster has chosen lease reads.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use esker_model::{Region, RegionId, StoreId};
use esker_raftstore::envelope::{Content, Envelope};
use esker_raftstore::{LeaderWatch, ReadStart, RequestError, StoreConfig};

use crate::cluster::{Cluster, config, value};

type Read = Pin<Box<dyn Future<Output = Result<Option<String>, RequestError>>>>;

fn poll<T>(future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Three stores. The first leads regions with the keys `a`, `b` and `c`, which are quiescent.
fn quiescent() -> (Cluster, Vec<Region>) {
    let mut cluster = Cluster::replicated_with(StoreConfig { lease_reads: false, ..config() });
    cluster.split(1, &["b", "c"]);
    let regions = ["a", "b", "c"].map(|key| {
        cluster.transfer(cluster.region_of(key.as_bytes()).id.0, 1);
        cluster.put(key, "old");
        cluster.region_of(key.as_bytes())
    });
    cluster.run(Duration::from_secs(3));
    (cluster, regions.into())
}

/// Reads a key under the first store's lease, and begins to confirm that.
fn read_since(cluster: &Cluster, key: &'static str, start: ReadStart) -> Read {
    let (store, region) =
        (cluster.store(1).handle.clone(), cluster.region_on(1, region_id(cluster, key)).unwrap());
    let (view, holder) = store.lease_snapshot(region.id, &Cluster::context(&region)).unwrap();
    let confirmation = store.confirm(holder, start);
    Box::pin(async move { confirmation.wait(&store).await.map(|()| value(&view, key)) })
}

fn region_id(cluster: &Cluster, key: &str) -> u64 {
    cluster.region_of(key.as_bytes()).id.0
}

fn read(cluster: &Cluster, key: &'static str) -> Read {
    read_since(cluster, key, cluster.store(1).handle.read_start())
}

fn is_served(read: &mut Read) -> bool {
    matches!(poll(read.as_mut()), Poll::Ready(Ok(Some(value))) if value == "old")
}

/// The messages that stores exchange until nothing is left to do, while no time passes.
fn messages(cluster: &mut Cluster) -> Vec<Envelope> {
    cluster.carried = Some(Vec::new());
    cluster.settle();
    cluster.carried.take().unwrap()
}

#[test]
fn one_round_trip_confirms_all_waiting_reads_and_wakes_no_region() {
    let (mut cluster, _) = quiescent();
    let mut warm_up = read(&cluster, "a");
    cluster.settle();
    assert!(is_served(&mut warm_up));

    let mut reads: Vec<_> = ["a", "b", "c", "a", "b"].map(|key| read(&cluster, key)).into();
    assert!(reads.iter_mut().all(|read| poll(read.as_mut()).is_pending()));
    let sent = messages(&mut cluster);
    assert!(reads.iter_mut().all(is_served));
    assert_eq!(sent.len(), 2, "a request to one follower, and its reply: {sent:?}");
    assert!(sent.iter().all(|message| matches!(message.content, Content::Confirm(_))));
}

#[test]
fn under_load_a_round_waits_a_millisecond_for_more_reads() {
    let (mut cluster, _) = quiescent();
    let serves_at_once = |cluster: &mut Cluster, count: usize| {
        let mut reads: Vec<_> = (0..count).map(|_| read(cluster, "a")).collect();
        cluster.settle();
        reads.iter_mut().all(is_served)
    };
    assert!(serves_at_once(&mut cluster, 64));
    assert!(serves_at_once(&mut cluster, 32), "half of the peak fills a round");

    let mut alone = read(&cluster, "a");
    assert!(messages(&mut cluster).is_empty());
    cluster.run(Duration::from_millis(10));
    assert!(is_served(&mut alone));
}

#[test]
fn a_read_needs_no_round_if_the_store_was_confirmed_after_its_start() {
    let (mut cluster, _) = quiescent();
    let start = cluster.store(1).handle.read_start();
    cluster.run(2 * config().heartbeat_interval);
    for key in ["a", "b", "c"] {
        assert!(is_served(&mut read_since(&cluster, key, start)));
    }
    assert!(messages(&mut cluster).is_empty());
}

#[test]
fn a_round_that_was_sent_before_a_read_began_does_not_confirm_it() {
    let (mut cluster, _) = quiescent();
    let followers = [2, 3].map(StoreId);
    followers.iter().for_each(|id| cluster.machines.get_mut(id).unwrap().frozen = true);
    let mut earlier = read(&cluster, "a");
    cluster.settle();
    let mut later = read(&cluster, "a");
    for id in followers {
        let follower = cluster.machines.get_mut(&id).unwrap();
        follower.frozen = false;
        let handle = follower.store.as_ref().unwrap().handle.clone();
        follower.unread.drain(..).for_each(|request| handle.raft_message(request.into_wire()));
    }
    cluster.step();
    assert!(is_served(&mut earlier));
    assert!(poll(later.as_mut()).is_pending());
    cluster.settle();
    assert!(is_served(&mut later));
}

#[test]
fn a_round_asks_the_other_follower_when_one_is_silent() {
    for silent in [2, 3] {
        let (mut cluster, _) = quiescent();
        cluster.isolate(silent);
        for _ in 0..5 {
            let mut read = read(&cluster, "b");
            cluster.run(Duration::from_millis(20));
            assert!(is_served(&mut read));
        }
    }
}

#[test]
fn a_leader_whose_clock_stopped_during_a_pause_serves_no_read_and_closes_nothing() {
    let (mut cluster, regions) = quiescent();
    let (store, mut watch) = (cluster.store(1).handle.clone(), LeaderWatch::default());
    let mut led = |cluster: &mut Cluster| {
        let mut confirming = pin!(store.confirm_leaders(watch.awake_leaders(store.delegates())));
        assert!(poll(confirming.as_mut()).is_pending());
        cluster.settle();
        let Poll::Ready(start) = poll(confirming) else { panic!("the round has not ended") };
        let changes = watch.poll(&store, start, &[]).into_iter();
        changes.map(|(_, led)| led.is_some()).collect::<Vec<_>>()
    };
    assert_eq!(led(&mut cluster), [true; 3]);
    assert!(led(&mut cluster).is_empty(), "quiescent leaders are not checked one by one");

    cluster.pause_machine(1, Duration::from_secs(5));
    assert!(regions.iter().all(|region| store.holds_lease(region.id)), "it has not noticed");
    // Only the rounds pass, so nothing else tells the old leader that it is deposed.
    cluster.lose(|message| !matches!(message.content, Content::Confirm(_)));
    let mut stale = read(&cluster, "a");
    assert_eq!(led(&mut cluster), [false; 3]);
    assert!(poll(stale.as_mut()).is_pending());
}

#[test]
fn a_stopped_store_releases_the_reads_that_wait() {
    let (mut cluster, _) = quiescent();
    let mut confirming = Box::pin({
        let store = cluster.store(1).handle.clone();
        async move { store.confirm_leaders(Vec::new()).await }
    });
    assert!(poll(confirming.as_mut()).is_pending());
    drop(cluster.machines.get_mut(&StoreId(1)).unwrap().store.take());
    assert!(poll(confirming.as_mut()).is_ready());
}

#[test]
fn a_lease_read_relies_on_no_promise_beyond_the_shortest_election_timeout() {
    for (leader_ms, follower_ms, lease_ms) in [(10_000, 1_000, 950), (1_000, 400, 380)] {
        let with_timeout = |ms| StoreConfig {
            election_timeout: Duration::from_millis(ms),
            heartbeat_interval: Duration::from_millis(100),
            ..config()
        };
        let mut cluster = Cluster::replicated_with(with_timeout(follower_ms));
        cluster.crash(1);
        cluster.config = with_timeout(leader_ms);
        cluster.start(StoreId(1));
        cluster.run(Duration::from_secs(11));
        cluster.transfer(1, 1);
        cluster.put("a", "old");
        assert!(is_served(&mut read(&cluster, "a")), "a lease read needs no message");

        cluster.isolate(1);
        cluster.run(Duration::from_millis(lease_ms));
        assert!(cluster.store(1).handle.holds_lease(RegionId(1)), "by its own timeout");
        assert!(poll(read(&cluster, "a").as_mut()).is_pending());
    }
}
