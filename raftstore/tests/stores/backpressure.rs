//! Tests of backpressure: with slow disks and apply workers, every queue stays bounded and no lease
//! is lost.

use std::time::Duration;

use esker_model::{NewRegion, PeerId, Region, RegionId, StoreId};
use esker_raft::MessageBody;
use esker_raftstore::config::{MAX_TIMERS_PER_TURN, PROPOSAL_ELECTION_TIMEOUTS};
use esker_raftstore::envelope::Content;
use esker_raftstore::{Admin, RequestError, ResponseReceiver, StoreConfig, WriteResult};

use crate::cluster::{self, Cluster, bytes};

/// The size of a value in these tests. `ENTRY` adds the overhead of its log entry.
const VALUE: usize = 1 << 20;
const ENTRY: usize = VALUE + (1 << 10);

/// Disables slow-disk detection, because these tests are about the queues behind a hung disk.
fn config() -> StoreConfig {
    const LONG: Duration = Duration::from_secs(3600);
    StoreConfig { slow_disk: LONG, stalled_disk: LONG, ..cluster::config() }
}

type Writing = Result<ResponseReceiver<WriteResult>, RequestError>;

fn stick_disk(cluster: &mut Cluster, store: u64, stuck: bool) {
    cluster.machines.get_mut(&StoreId(store)).unwrap().stuck_disk = stuck;
}

fn stick_apply(cluster: &mut Cluster, store: u64, stuck: bool) {
    cluster.machines.get_mut(&StoreId(store)).unwrap().stuck_apply = stuck;
}

/// Starts `count` large writes on store 1 to the region of the key `a`, and lets the workers accept
/// them.
fn write_large(cluster: &mut Cluster, count: usize) -> Vec<Writing> {
    let region = cluster.region_of(b"a");
    write_large_to(cluster, &region, count)
}

/// Like `write_large`, with the caller's possibly stale descriptor of the region.
fn write_large_to(cluster: &mut Cluster, region: &Region, count: usize) -> Vec<Writing> {
    let value = "v".repeat(VALUE);
    let mut writing = Vec::new();
    for n in 0..count {
        writing.push(cluster.start_put(1, region, &format!("a{n:04}"), &value));
        cluster.settle();
    }
    writing
}

/// How many were acknowledged, and how many refused because the store was busy.
fn outcomes(writing: Vec<Writing>) -> (usize, usize) {
    let (mut done, mut busy) = (0, 0);
    for one in writing {
        match one.and_then(|mut response| response.try_recv().expect("it is served")) {
            Ok(_) => done += 1,
            Err(RequestError::ServerIsBusy { .. }) => busy += 1,
            Err(other) => panic!("{other}"),
        }
    }
    (done, busy)
}

#[test]
fn overdue_heartbeats_leave_over_several_turns() {
    let mut cluster = Cluster::replicated_with(StoreConfig {
        workers: 1,
        quiesce_idle_regions: false,
        ..config()
    });
    cluster.transfer(1, 1);
    let keys: Vec<String> = (0..MAX_TIMERS_PER_TURN + 49).map(|n| format!("{n:04}")).collect();
    cluster.split(1, &keys.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.run(cluster.config.heartbeat_interval);
    cluster.machines.get_mut(&StoreId(1)).unwrap().frozen = true;
    cluster.run(cluster.config.heartbeat_interval * 2);

    let machine = cluster.machines.get_mut(&StoreId(1)).unwrap();
    let worker = &mut machine.store.as_mut().unwrap().workers[0];
    let sent = [(); 3].map(|()| {
        worker.turn_if_due(&*cluster.clock).unwrap();
        machine.sent.take_messages().len()
    });
    assert_eq!(sent, [2 * MAX_TIMERS_PER_TURN, 2 * 50, 0]);
}

#[test]
fn a_leader_whose_disk_hangs_keeps_its_lease_and_its_backlog_limit() {
    let mut cluster = Cluster::replicated_with(config());
    cluster.transfer(1, 1);
    cluster.put("b", "1");
    stick_disk(&mut cluster, 1, true);
    let writing = write_large(&mut cluster, 40);
    let (log, _) = cluster.store(1).backlog_bytes();
    assert!(log > VALUE, "it waits for the disk");
    assert!(log <= config().region_log_backlog + ENTRY, "{log} bytes of one region");
    cluster.run(Duration::from_secs(10));
    assert_eq!(cluster.leader(1), Some(1));
    assert!(cluster.store(1).handle.holds_lease(RegionId(1)), "the worker did not wait");
    stick_disk(&mut cluster, 1, false);
    cluster.settle();
    let (done, busy) = outcomes(writing);
    assert_eq!((done, busy), (40, 0));
    assert_eq!(cluster.store(1).backlog_bytes(), (0, 0));
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn writes_that_wait_for_a_disk_that_hangs_are_refused_when_their_leader_is_deposed() {
    let mut cluster = Cluster::replicated_with(config());
    cluster.transfer(1, 1);
    stick_disk(&mut cluster, 1, true);
    let mut writing = write_large(&mut cluster, config().region_log_backlog / VALUE + 3);
    cluster.isolate(1);
    cluster.run(Duration::from_secs(5));
    // The outcome of the proposed writes is unknown. The last write was never proposed.
    let proposed = writing.first_mut().unwrap().as_mut().unwrap();
    assert!(proposed.try_recv().is_err(), "it may still happen");
    let held = writing.last_mut().unwrap().as_mut().unwrap();
    let refused = held.try_recv().expect("it is served").expect_err("nobody leads here");
    assert!(matches!(refused, RequestError::NotLeader { .. }), "{refused}");
}

#[test]
fn waiting_writes_leave_capacity_for_the_entries_of_other_stores() {
    let limits = StoreConfig { log_backlog: 8 * VALUE, region_log_backlog: 64 * VALUE, ..config() };
    let mut cluster = Cluster::replicated_with(limits);
    let parts = cluster.split(1, &["m"]);
    let (own, others) = (parts[0].id.0, parts[1].id.0);
    for (region, store) in [(own, 1), (others, 2)] {
        cluster.await_leader(region);
        cluster.transfer(region, store);
    }
    cluster.run(Duration::from_secs(1));
    stick_disk(&mut cluster, 1, true);
    let writing = write_large(&mut cluster, 20);
    let (log, _) = cluster.store(1).backlog_bytes();
    assert!(log < 8 * VALUE, "there is quota for others: {log} bytes");
    let before = cluster.status(1, others).unwrap().last;
    cluster.put("z", "of the other store's region");
    assert_eq!(cluster.status(1, others).unwrap().last, before.next());
    stick_disk(&mut cluster, 1, false);
    cluster.settle();
    assert_eq!(outcomes(writing), (20, 0));
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_region_that_fills_the_log_backlog_takes_turns_with_another() {
    let limits = StoreConfig { log_backlog: 4 * VALUE, region_log_backlog: 64 * VALUE, ..config() };
    let mut cluster = Cluster::replicated_with(StoreConfig { workers: 1, ..limits });
    for part in cluster.split(1, &["m"]) {
        cluster.await_leader(part.id.0);
        cluster.transfer(part.id.0, 1);
    }
    cluster.run(Duration::from_secs(1));
    stick_disk(&mut cluster, 1, true);
    let _large = write_large(&mut cluster, 40);
    let other = cluster.region_of(b"z");
    let mut small = cluster.start_put(1, &other, "z", "small").unwrap();
    cluster.settle();
    stick_disk(&mut cluster, 1, false);
    // The large writes fill the backlog for more turns than these.
    for _ in 0..10 {
        cluster.step();
    }
    small.try_recv().expect("it has had its turn").expect("it is written");
}

#[test]
fn writes_beyond_the_quota_are_refused_until_others_complete() {
    let quota = 8 * VALUE;
    let mut cluster = Cluster::replicated_with(StoreConfig { write_quota: quota, ..config() });
    cluster.transfer(1, 1);
    stick_disk(&mut cluster, 1, true);
    let writing = write_large(&mut cluster, 20);
    let refused = writing.iter().filter(|one| one.is_err()).count();
    assert!((12..=14).contains(&refused), "{refused} of 20 refused");
    stick_disk(&mut cluster, 1, false);
    cluster.settle();
    let (done, busy) = outcomes(writing);
    assert_eq!(done + busy, 20);
    assert_eq!(busy, refused);
    let (again, _) = outcomes({
        let writing = write_large(&mut cluster, 7);
        cluster.settle();
        writing
    });
    assert_eq!(again, 7, "there is capacity again");
}

#[test]
fn a_follower_whose_disk_hangs_keeps_its_backlog_limit_and_catches_up_later() {
    let mut cluster = Cluster::replicated_with(config());
    cluster.transfer(1, 1);
    stick_disk(&mut cluster, 2, true);
    let writing = write_large(&mut cluster, 90);
    let (done, busy) = outcomes(writing);
    assert_eq!((done, busy), (90, 0), "the other two are a majority");
    let (log, _) = cluster.store(2).backlog_bytes();
    assert!(log <= config().log_backlog + ENTRY, "{log} bytes");
    stick_disk(&mut cluster, 2, false);
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_store_without_message_quota_gets_entries_singly_and_keeps_its_leader() {
    let mut cluster = Cluster::replicated_with(StoreConfig { message_quota: 1, ..config() });
    cluster.transfer(1, 1);
    let region = cluster.region_of(b"a");
    let value = "v".repeat(VALUE / 16);
    let writing: Vec<_> = (0..40)
        .map(|n| {
            let writing = cluster.start_put(1, &region, &format!("a{n:04}"), &value);
            // More than one message is sent before the others take any.
            let leader = cluster.machines.get_mut(&StoreId(1)).unwrap().store.as_mut().unwrap();
            for worker in &mut leader.workers {
                worker.turn(&*cluster.clock).unwrap();
            }
            writing
        })
        .collect();
    let term = cluster.status(1, 1).unwrap().term;
    cluster.run(Duration::from_secs(5));
    assert_eq!(outcomes(writing), (40, 0));
    cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(cluster.status(1, 1).unwrap().term, term, "there was an election");
}

#[test]
fn a_heartbeat_is_accepted_when_the_message_quota_is_exhausted() {
    let mut cluster = Cluster::replicated_with(StoreConfig { message_quota: 1, ..config() });
    cluster.transfer(1, 1);
    cluster.carried = Some(Vec::new());
    cluster.put("a", &"v".repeat(VALUE / 16));
    cluster.run(Duration::from_secs(1));
    let carried = cluster.carried.take().unwrap();
    let to_store_2 = |is_meant: fn(&MessageBody) -> bool| {
        let found = carried.iter().rev().find(|message| match &message.content {
            Content::Consensus(consensus) => {
                message.address.to.store == StoreId(2) && is_meant(&consensus.message.body)
            }
            _ => false,
        });
        found.expect("it was sent").clone()
    };
    let entries = to_store_2(
        |body| matches!(body, MessageBody::Append { entries, .. } if !entries.is_empty()),
    );
    let heartbeat = to_store_2(|body| {
        matches!(body, MessageBody::Heartbeat { .. } | MessageBody::Quiesce { .. })
    });
    // The entries arrive twice before the worker has taken the first copy.
    let machine = cluster.machines.get_mut(&StoreId(2)).unwrap();
    let store = machine.store.as_mut().unwrap();
    store.handle.raft_message(entries.clone().into_wire());
    store.handle.raft_message(entries.into_wire());
    store.handle.raft_message(heartbeat.into_wire());
    for worker in &mut store.workers {
        worker.turn(&*cluster.clock).unwrap();
    }
    store.log_writer.turn().unwrap();
    let sent = machine.sent.take_messages();
    let replies = |is_meant: fn(&MessageBody) -> bool| {
        let meant = sent.iter().filter(|message| match &message.content {
            Content::Consensus(consensus) => is_meant(&consensus.message.body),
            _ => false,
        });
        meant.count()
    };
    let is_reply = |body: &MessageBody| {
        matches!(body, MessageBody::HeartbeatReply { .. } | MessageBody::QuiesceReply { .. })
    };
    assert_eq!(replies(is_reply), 1);
    assert_eq!(replies(|body| matches!(body, MessageBody::AppendReply { .. })), 1);
}

#[test]
fn entries_beyond_the_apply_backlog_stay_in_the_log() {
    let mut cluster = Cluster::replicated_with(config());
    cluster.transfer(1, 1);
    stick_apply(&mut cluster, 2, true);
    let writing = write_large(&mut cluster, 90);
    assert_eq!(outcomes(writing), (90, 0));
    cluster.run(Duration::from_secs(2));
    let (_, apply) = cluster.store(2).backlog_bytes();
    assert!(apply > config().apply_backlog / 2, "it waits: {apply} bytes");
    assert!(apply <= config().apply_backlog + ENTRY, "{apply} bytes");
    stick_apply(&mut cluster, 2, false);
    cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(cluster.store(2).backlog_bytes(), (0, 0));
}

#[test]
fn a_region_that_fills_the_apply_backlog_takes_turns_with_all_others() {
    const OTHERS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let limits = StoreConfig { apply_backlog: 2 * VALUE, workers: 1, apply_workers: 1, ..config() };
    let mut cluster = Cluster::replicated_with(limits);
    for part in cluster.split(1, &[&OTHERS[1..], &["a"]].concat()) {
        cluster.await_leader(part.id.0);
        cluster.transfer(part.id.0, 1);
    }
    cluster.run(Duration::from_secs(1));
    let others = OTHERS.map(|key| (key, cluster.region_of(key.as_bytes())));
    let busy = cluster.region_of(b"a").id;
    assert!(others.iter().all(|(_, other)| busy < other.id), "the busy region is collected first");
    stick_apply(&mut cluster, 1, true);
    // Few enough to stay in memory: a region that waits for a fetch lets the others go anyway.
    let mut large = write_large(&mut cluster, 5);
    let small = others.map(|(key, other)| cluster.start_put(1, &other, key, "small").unwrap());
    cluster.settle();
    for _ in 0..6 {
        // Apply empties the backlog once, and as many new writes come.
        let store = cluster.machines.get_mut(&StoreId(1)).unwrap().store.as_mut().unwrap();
        store.appliers[0].turn().unwrap();
        cluster.settle();
        large.extend(write_large(&mut cluster, 2));
    }
    for mut write in small {
        write.try_recv().expect("it has had its turn").expect("it is written");
    }
}

#[test]
fn regions_keep_little_of_their_logs_in_memory_when_they_are_many() {
    const LIMIT: usize = 2 << 20;
    const PART: usize = 100 << 10;
    let config = StoreConfig { log_cache: LIMIT, apply_backlog: LIMIT, ..config() };
    let appliers = config.apply_workers;
    let mut cluster = Cluster::replicated_with(config);
    let keys = ["b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m"];
    let regions = cluster.split(1, &keys);
    for region in &regions {
        cluster.await_leader(region.id.0);
        cluster.transfer(region.id.0, 1);
    }
    // Without a limit, the cache would keep the entries that store 3 lacks and those that store 2
    // cannot apply.
    cluster.isolate(3);
    stick_apply(&mut cluster, 2, true);
    let value = "v".repeat(PART);
    for _ in 0..9 {
        for key in keys {
            cluster.put(key, &value);
        }
    }
    for store in [1, 2] {
        let bytes = cluster.store(store).log_cache_bytes() as usize;
        assert!(bytes <= LIMIT + PART, "store {store} has {bytes} bytes of logs in memory");
    }
    let (_, apply) = cluster.store(2).backlog_bytes();
    assert!(apply <= appliers * (LIMIT + 2 * PART), "{apply} bytes wait for {appliers} workers");
    stick_apply(&mut cluster, 2, false);
    cluster.heal();
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_write_held_back_across_a_split_does_not_land_in_another_region() {
    let mut cluster = Cluster::replicated_with(config());
    cluster.transfer(1, 1);
    let before = cluster.region_of(b"z");
    stick_apply(&mut cluster, 1, true);
    // The parent keeps its id and the keys from `m` on.
    let new = NewRegion { id: RegionId(77), peers: [71, 72, 73].map(PeerId).to_vec() };
    let split = Admin::Split { keys: vec![bytes("m")], regions: vec![new] };
    let mut split = cluster.store(1).handle.admin(before.id, before.epoch, split).start().unwrap();
    cluster.settle();
    // The split is committed. The next writes are held back before they reach the log.
    stick_disk(&mut cluster, 1, true);
    let count = config().region_log_backlog / VALUE + 2;
    let writing = write_large_to(&mut cluster, &before, count);
    let held = cluster.start_put(1, &before, "b", "of the region that was");
    cluster.settle();
    stick_apply(&mut cluster, 1, false);
    cluster.settle();
    assert!(split.try_recv().unwrap().is_ok(), "it is split");
    stick_disk(&mut cluster, 1, false);
    cluster.settle();
    for one in writing.into_iter().chain([held]) {
        let refused = one.unwrap().try_recv().expect("it is served").expect_err("it was split");
        assert!(matches!(refused, RequestError::EpochNotMatch { .. }), "{refused}");
    }
    cluster.await_leader(77);
    assert_eq!(cluster.get("b"), None);
    assert_eq!(cluster.contents(1).len(), 0);
}

#[test]
fn logs_keep_their_quota_while_a_follower_is_down_and_it_recovers() {
    const QUOTA_BYTES: usize = 16 * VALUE;
    const ROUND: usize = 10;
    // Disable truncation by the number of entries.
    let (log_gc_threshold, log_gc_max_lag) = (1_000_000, 2_000_000);
    let log_bytes = QUOTA_BYTES as u64;
    let limits = StoreConfig { log_bytes, log_gc_threshold, log_gc_max_lag, ..config() };
    let mut cluster = Cluster::replicated_with(limits);
    cluster.transfer(1, 1);
    cluster.isolate(3);
    for _ in 0..8 {
        let writing = write_large(&mut cluster, ROUND);
        cluster.run(Duration::from_secs(5));
        assert_eq!(outcomes(writing), (ROUND, 0));
        for store in [1, 2] {
            let log = cluster.status(store, 1).unwrap();
            let kept = (log.last.next().0 - log.first.0) as usize * VALUE;
            assert!(kept <= QUOTA_BYTES + ROUND * VALUE, "store {store} keeps {kept} bytes");
        }
    }
    let before = cluster.snapshots_carried;
    cluster.heal();
    cluster.await_agreement(&[1, 2, 3]);
    assert!(cluster.snapshots_carried > before, "what store 3 needs had to go");
}

#[test]
fn a_throttled_region_leaves_write_quota_for_the_others() {
    let (log_bytes, write_quota) = (16 * VALUE as u64, 32 * VALUE);
    let mut cluster = Cluster::replicated_with(StoreConfig { log_bytes, write_quota, ..config() });
    for part in cluster.split(1, &["m"]) {
        cluster.await_leader(part.id.0);
        cluster.transfer(part.id.0, 1);
    }
    // Its log has used up the quota after a dozen of them. The others wait.
    let _pending = write_large(&mut cluster, 60);
    let other = cluster.region_of(b"z");
    let value = "v".repeat(VALUE);
    let mut response = cluster.start_put(1, &other, "z", &value).expect("the store has capacity");
    cluster.settle();
    assert!(matches!(response.try_recv(), Ok(Ok(_))));
}

#[test]
fn a_region_without_a_majority_gives_its_write_quota_back_and_commits_its_writes_later() {
    const WRITES: usize = 8;
    let write_quota = WRITES * ENTRY;
    let mut cluster = Cluster::replicated_with(StoreConfig { write_quota, ..config() });
    for part in cluster.split(1, &["m"]) {
        cluster.await_leader(part.id.0);
        cluster.transfer(part.id.0, 1);
    }
    let (stuck, other) = (cluster.region_of(b"a").id, cluster.region_of(b"z"));
    cluster.lose(move |envelope| envelope.address.region == stuck);
    let writing = write_large(&mut cluster, WRITES);
    let value = "v".repeat(VALUE);
    let refused = cluster.start_put(1, &other, "z", &value).err();
    assert!(matches!(refused, Some(RequestError::ServerIsBusy { .. })), "{refused:?}");

    cluster.run(3 * cluster.config.election_timeout);
    let mut response = cluster.start_put(1, &other, "z", &value).expect("the store has capacity");
    cluster.settle();
    assert!(matches!(response.try_recv(), Ok(Ok(_))));

    // Store 2 lacks the entries, so store 1 is elected again, and has to read them back.
    cluster.crash(3);
    cluster.heal();
    cluster.run_until("the writes are applied", |cluster| cluster.local(2, "a0007").is_some());
    cluster.await_agreement(&[1, 2]);
    assert_eq!(outcomes(writing), (WRITES, 0));
}

#[test]
fn a_deposed_leader_reports_undecided_writes_as_undetermined_and_may_still_commit_them() {
    let mut cluster = Cluster::replicated_with(config());
    cluster.transfer(1, 1);
    cluster.isolate(1);
    let mut response = write_large(&mut cluster, 1).remove(0).unwrap();
    cluster.crash(3);
    let timeout = cluster.config.election_timeout;
    cluster.run((PROPOSAL_ELECTION_TIMEOUTS - 1) * timeout);
    assert!(response.try_recv().is_err(), "a short outage may still decide it");
    cluster.run(3 * timeout);
    assert_eq!(response.try_recv(), Ok(Err(RequestError::Undetermined(RegionId(1)))));

    cluster.heal();
    cluster.run_until("the write is applied", |cluster| cluster.local(2, "a0000").is_some());
    cluster.await_agreement(&[1, 2]);
}

#[test]
fn a_log_full_of_what_nobody_committed_takes_the_entries_of_the_next_leader() {
    let limits = StoreConfig { log_bytes: 16 * VALUE as u64, ..config() };
    let mut cluster = Cluster::replicated_with(limits);
    cluster.transfer(1, 1);
    cluster.isolate(1);
    let _pending = write_large(&mut cluster, 14);
    let log = cluster.status(1, 1).unwrap();
    assert!(log.last.0 - log.commit.0 > 10, "it takes so much of the quota that writes are slowed");
    cluster.run(Duration::from_secs(3));
    cluster.heal();
    cluster.put("b", "2");
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_log_over_its_quota_is_truncated_though_little_is_written() {
    const QUOTA_BYTES: usize = 16 * VALUE;
    // Flush applied data only when the log has grown, not on a timer.
    let flush_after = Duration::from_secs(3600);
    let limits = StoreConfig { log_bytes: QUOTA_BYTES as u64, flush_after, ..config() };
    let mut cluster = Cluster::replicated_with(limits);
    cluster.transfer(1, 1);
    // A flush comes when the log has grown enough since the oldest write that is not durable. So all of them
    // are durable first.
    cluster.run(Duration::from_secs(2));
    for store in 1..=3 {
        cluster.store(store).handle.engine().persist().unwrap();
    }
    cluster.run(Duration::from_secs(2));
    // Most of these writes enter the log at once, and then the region is throttled. The remainder
    // is too small to trigger a flush.
    let writing = write_large(&mut cluster, 14);
    cluster.run(Duration::from_secs(20));
    assert_eq!(outcomes(writing), (14, 0));
    for store in 1..=3 {
        let log = cluster.status(store, 1).unwrap();
        // This estimate counts the truncation entries as if they were large too.
        let kept = (log.last.next().0 - log.first.0) as usize * VALUE;
        assert!(kept <= QUOTA_BYTES / 4 * 3, "store {store} keeps {kept} bytes");
    }
    let writing = write_large(&mut cluster, 2);
    assert_eq!(outcomes(writing), (2, 0), "the region is not slowed any more");
}

#[test]
fn the_log_of_a_follower_that_applies_nothing_stays_within_bounds_and_it_comes_back() {
    const QUOTA_BYTES: usize = 16 * VALUE;
    let (log_gc_threshold, log_gc_max_lag) = (1_000_000, 2_000_000);
    let log_bytes = QUOTA_BYTES as u64;
    let limits = StoreConfig { log_bytes, log_gc_threshold, log_gc_max_lag, ..config() };
    let mut cluster = Cluster::replicated_with(limits);
    cluster.transfer(1, 1);
    stick_apply(&mut cluster, 2, true);
    for _ in 0..6 {
        let writing = write_large(&mut cluster, 10);
        cluster.run(Duration::from_secs(20));
        assert_eq!(outcomes(writing), (10, 0), "the other two are a majority");
        let log = cluster.status(2, 1).unwrap();
        let kept = (log.last.next().0 - log.first.0) as usize * VALUE;
        assert!(kept <= 2 * QUOTA_BYTES, "store 2 keeps {kept} bytes");
    }
    stick_apply(&mut cluster, 2, false);
    cluster.await_agreement(&[1, 2, 3]);
}
