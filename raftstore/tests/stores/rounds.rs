//! Tests of rounds: writes share entries, frames and syncs under load, and neither a lone write nor
//! a healthy region waits for that.

use std::time::Duration;

use esker_model::{Region, RegionId, StoreId};
use esker_raftstore::{Admin, RequestError, ResponseReceiver, StoreConfig, WriteResult};

use crate::cluster::{self, Cluster, Machine, TICK};

const ROUND_WRITES: usize = 4;
const ROUND_TIMEOUT: Duration = TICK;

type Writing = Vec<ResponseReceiver<WriteResult>>;

/// Two regions that one worker of store 1 leads. The first has the keys before `m`.
fn two_regions() -> (Cluster, Region, Region) {
    two_regions_that_linger(Duration::ZERO)
}

fn two_regions_that_linger(round_linger: Duration) -> (Cluster, Region, Region) {
    let mut cluster = Cluster::replicated_with(StoreConfig {
        workers: 1,
        round_writes: ROUND_WRITES,
        round_timeout: ROUND_TIMEOUT,
        round_linger,
        ..cluster::config()
    });
    for region in cluster.split(1, &["m"]) {
        cluster.await_leader(region.id.0);
        cluster.transfer(region.id.0, 1);
    }
    cluster.run(Duration::from_secs(1));
    let (left, right) = (cluster.region_of(b"a"), cluster.region_of(b"z"));
    (cluster, left, right)
}

fn machine(cluster: &mut Cluster, store: u64) -> &mut Machine {
    cluster.machines.get_mut(&StoreId(store)).unwrap()
}

/// Starts `count` writes of one key at store 1.
fn start(cluster: &Cluster, region: &Region, key: &str, count: usize) -> Writing {
    (0..count).map(|_| cluster.start_put(1, region, key, "v").unwrap()).collect()
}

/// The log indexes of the writes, which must all have been acknowledged.
#[track_caller]
fn entries(writing: Writing) -> Vec<u64> {
    let index = |mut response: ResponseReceiver<WriteResult>| {
        response.try_recv().expect("it is served").expect("it is written").index.0
    };
    writing.into_iter().map(index).collect()
}

/// Lets store 1's worker alone run until it would sleep. Returns how many messages it has sent.
fn run_leader(cluster: &mut Cluster) -> usize {
    let clock = cluster.clock.clone();
    let leader = machine(cluster, 1);
    let before = leader.sent.waiting();
    while leader.store.as_mut().unwrap().workers[0].turn_if_due(&*clock).unwrap() {}
    leader.sent.waiting() - before
}

fn lose_messages_of(cluster: &mut Cluster, region: RegionId) {
    cluster.lose(move |message| message.address.region == region);
}

#[test]
fn a_few_writes_in_flight_delay_no_other() {
    let (mut cluster, left, _) = two_regions();
    for _ in 0..ROUND_WRITES {
        let _writing = start(&cluster, &left, "a", 1);
        assert_eq!(run_leader(&mut cluster), 2, "it goes to both followers at once");
    }
}

#[test]
fn the_writes_that_come_during_a_round_share_the_next_one() {
    let (mut cluster, left, right) = two_regions();
    let first = start(&cluster, &left, "a", ROUND_WRITES);
    assert_eq!(run_leader(&mut cluster), 2);
    let (mut to_left, mut to_right) = (Writing::new(), Writing::new());
    for _ in 0..10 {
        to_left.extend(start(&cluster, &left, "a", 1));
        to_right.extend(start(&cluster, &right, "z", 1));
        assert_eq!(run_leader(&mut cluster), 0);
    }
    // No time passes.
    cluster.settle();
    assert_eq!(entries(to_left), [entries(first)[0] + 1; 10]);
    let to_right = entries(to_right);
    assert_eq!(to_right, [to_right[0]; 10]);
}

#[test]
fn the_writes_that_follow_responses_join_those_that_gathered() {
    let (mut cluster, left, _) = two_regions_that_linger(TICK);
    let first = start(&cluster, &left, "a", ROUND_WRITES);
    assert_eq!(run_leader(&mut cluster), 2);
    let mut second = start(&cluster, &left, "a", 1);
    cluster.settle();
    let first = entries(first)[0];
    second.extend(start(&cluster, &left, "a", ROUND_WRITES * 3 / 4));
    // No time passes.
    cluster.settle();
    assert_eq!(entries(second), [first + 1; 1 + ROUND_WRITES * 3 / 4]);
}

#[test]
fn a_write_that_no_other_joins_leaves_after_the_linger() {
    let (mut cluster, left, right) = two_regions_that_linger(TICK);
    let first = start(&cluster, &left, "a", ROUND_WRITES);
    cluster.settle();
    assert_eq!(entries(first).len(), ROUND_WRITES);
    let writing = start(&cluster, &right, "z", 1);
    assert_eq!(run_leader(&mut cluster), 0);
    cluster.run(TICK);
    assert_eq!(entries(writing).len(), 1);
}

#[test]
fn writes_that_fill_a_round_leave_while_another_is_in_flight() {
    let (mut cluster, left, _) = two_regions();
    let _first = start(&cluster, &left, "a", ROUND_WRITES);
    assert_eq!(run_leader(&mut cluster), 2);
    let large = "v".repeat(cluster.config.round_bytes);
    let _large = cluster.start_put(1, &left, "a", &large).unwrap();
    assert_eq!(run_leader(&mut cluster), 2);
}

#[test]
fn a_region_without_a_quorum_does_not_hold_up_a_round_that_it_shares() {
    let (mut cluster, left, right) = two_regions();
    lose_messages_of(&mut cluster, left.id);
    for _ in 0..10 {
        let _stuck = start(&cluster, &left, "a", ROUND_WRITES);
        let writing = start(&cluster, &right, "z", 1);
        cluster.settle();
        assert_eq!(entries(writing).len(), 1);
    }
}

#[test]
fn a_region_without_a_quorum_delays_others_by_one_timeout_at_most_and_soon_not_at_all() {
    let (mut cluster, left, right) = two_regions();
    lose_messages_of(&mut cluster, left.id);
    let _stuck = start(&cluster, &left, "a", ROUND_WRITES);
    cluster.settle();
    let writing = start(&cluster, &right, "z", 1);
    cluster.run(ROUND_TIMEOUT);
    assert_eq!(entries(writing).len(), 1);

    cluster.run(10 * ROUND_TIMEOUT);
    let _stuck = start(&cluster, &left, "a", ROUND_WRITES);
    cluster.settle();
    assert_eq!(cluster.leader(left.id.0), Some(1), "it still takes writes");
    let writing = start(&cluster, &right, "z", 1);
    cluster.settle();
    assert_eq!(entries(writing).len(), 1);
}

#[test]
fn a_follower_with_a_stalled_disk_holds_up_no_round() {
    let (mut cluster, left, _) = two_regions();
    machine(&mut cluster, 3).stuck_disk = true;
    for _ in 0..10 {
        let writing = start(&cluster, &left, "a", ROUND_WRITES);
        cluster.settle();
        assert_eq!(entries(writing).len(), ROUND_WRITES);
    }
}

#[test]
fn a_leader_with_a_stalled_disk_goes_on_replicating_and_responds_when_it_is_back() {
    let (mut cluster, left, right) = two_regions();
    machine(&mut cluster, 1).stuck_disk = true;
    let before = cluster.status(2, right.id.0).unwrap().last;
    let mut writing = start(&cluster, &left, "a", ROUND_WRITES);
    cluster.settle();
    writing.extend(start(&cluster, &right, "z", 1));
    cluster.run(ROUND_TIMEOUT);
    assert_eq!(cluster.status(2, right.id.0).unwrap().last, before.next());

    machine(&mut cluster, 1).stuck_disk = false;
    cluster.settle();
    assert_eq!(entries(writing).len(), ROUND_WRITES + 1);
}

#[test]
fn writes_that_wait_for_a_round_are_refused_when_their_leader_is_deposed() {
    let (mut cluster, left, right) = two_regions();
    lose_messages_of(&mut cluster, left.id);
    let _stuck = start(&cluster, &left, "a", ROUND_WRITES);
    cluster.settle();
    let mut waiting = start(&cluster, &right, "z", 1);
    let target = right.peer_on(StoreId(2)).unwrap().id;
    let transfer = Admin::TransferLeader(Some(target));
    let _transfer = cluster.store(1).handle.admin(right.id, right.epoch, transfer).start();
    cluster.settle();
    let refused = waiting[0].try_recv().expect("it is served");
    assert!(matches!(refused, Err(RequestError::NotLeader { .. })), "{refused:?}");
}

#[test]
fn a_followers_sync_does_not_wake_its_worker() {
    let (mut cluster, left, _) = two_regions();
    machine(&mut cluster, 3).stuck_disk = true;
    let _writing = start(&cluster, &left, "a", 1);
    cluster.settle();
    let clock = cluster.clock.clone();
    let follower = machine(&mut cluster, 3);
    let store = follower.store.as_mut().unwrap();
    assert!(store.log_writer.turn().unwrap());
    assert_eq!(follower.sent.waiting(), 1, "the log writer acknowledges");
    assert!(!store.workers[0].turn_if_due(&*clock).unwrap());
}
