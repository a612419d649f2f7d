//! Tests of regions with a witness: two replicas hold the data, and the third keeps the log and
//! votes.

use std::time::Duration;

use esker_model::{LogIndex, NewRegion, Peer, PeerChange, PeerId, PeerLocation, RegionId, StoreId};
use esker_raft::MessageBody;
use esker_raftstore::envelope::{Address, Content, Envelope};
use esker_raftstore::{
    Admin, Finding, RequestContext, RequestError, StoreConfig, dedup_records, state,
};

use crate::cluster::{Cluster, TICK, bytes, config};

const REGION: RegionId = RegionId(1);

/// Region 1 has its data on stores 1 and 2, and store 1 leads it.
fn pair(stores: u64) -> Cluster {
    pair_with(stores, config())
}

fn pair_with(stores: u64, config: StoreConfig) -> Cluster {
    let mut cluster = Cluster::with(stores, config);
    cluster.await_leader(1);
    cluster.add_replica(1, 2);
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2]);
    cluster
}

/// Region 1 has its data on stores 1 and 2, and a witness on store 3. Store 1 leads it.
fn with_witness(stores: u64) -> Cluster {
    let mut cluster = pair(stores);
    cluster.add_witness(1, 3);
    await_log(&mut cluster, 1, 3);
    cluster
}

/// Runs until the replica on `store` has its region's whole log.
#[track_caller]
fn await_log(cluster: &mut Cluster, region: u64, store: u64) {
    cluster.run_until("the witness has the whole log", |cluster| {
        let Some(leader) = cluster.leader(region) else { return false };
        let last = cluster.status(leader, region).map(|leader| leader.last);
        last.is_some() && cluster.status(store, region).map(|witness| witness.applied) == last
    });
}

/// Checks that a witness holds no pairs and no deduplication records.
#[track_caller]
fn is_bare(cluster: &Cluster, store: u64) {
    let pairs = cluster.contents(store);
    assert!(pairs.is_empty(), "the witness holds {pairs:?}");
    let kv = cluster.store(store).handle.engine().clone();
    assert!(dedup_records(&kv, REGION).unwrap().is_empty(), "it has a deduplication table");
}

fn location(cluster: &Cluster, region: u64, store: u64) -> PeerLocation {
    let descriptor = cluster.region_on(1, region).unwrap();
    descriptor.peer_on(StoreId(store)).unwrap().into()
}

/// The reason for which the leader on store 1 refuses an admin command.
#[track_caller]
fn refusal(cluster: &mut Cluster, region: u64, asked: Admin) -> String {
    let epoch = cluster.region_on(1, region).unwrap().epoch;
    let handle = cluster.store(1).handle.clone();
    let mut response = handle.admin(RegionId(region), epoch, asked).start().unwrap();
    cluster.settle();
    response.try_recv().expect("it is served at once").expect_err("it is refused").to_string()
}

/// Replaces the witness on store `from` with a new witness on store `to`.
#[track_caller]
fn exchange(cluster: &mut Cluster, from: u64, to: u64) {
    let gone = location(cluster, 1, from);
    let next = Peer::witness(PeerId(cluster.allocate()), StoreId(to));
    let changes = vec![PeerChange::AddWitness(next.into()), PeerChange::Remove(gone)];
    cluster.admin(1, &Admin::ChangePeers(changes));
    cluster.run_until("the joint configuration is left", |cluster| {
        let region = cluster.region_on(1, 1).unwrap();
        region.peer(next.id) == Some(&next) && region.peer(gone.peer).is_none()
    });
}

/// Isolates store 2 until the leader on store 1 has truncated the entries that store 2 lacks.
/// Returns the index of the first of them.
fn leave_behind(cluster: &mut Cluster) -> LogIndex {
    cluster.isolate(2);
    for n in 0..200 {
        cluster.put("a", &n.to_string());
    }
    let lacks = cluster.status(2, 1).unwrap().last.next();
    cluster.run_until("the leader has forgotten what store 2 lacks", |cluster| {
        cluster.status(1, 1).unwrap().first > lacks
    });
    lacks
}

/// Two regions that meet at `m`, both led by store 1.
fn halves(cluster: &mut Cluster) -> [u64; 2] {
    cluster.put("z", "1");
    let parts = cluster.split(1, &["m"]);
    let ids = [parts[0].id.0, parts[1].id.0];
    for region in ids {
        cluster.await_leader(region);
        cluster.transfer(region, 1);
    }
    ids
}

#[test]
fn each_of_the_three_stores_may_be_lost_in_turn_and_nothing_that_was_acknowledged_is() {
    let mut cluster = with_witness(3);
    for (round, lost) in [1, 2, 3, 2, 1].into_iter().enumerate() {
        cluster.crash(lost);
        let value = round.to_string();
        for key in ["a", "b"] {
            cluster.put(key, &value);
        }
        assert_eq!(cluster.get("a"), Some(value), "without store {lost}");
        cluster.start(StoreId(lost));
        cluster.await_agreement(&[1, 2]);
        await_log(&mut cluster, 1, 3);
        is_bare(&cluster, 3);
    }
}

#[test]
fn an_entry_that_only_the_witness_has_left_reaches_the_other_replica() {
    let mut cluster = with_witness(3);
    cluster.isolate(2);
    cluster.put("a", "2");
    cluster.crash(1);
    cluster.heal();
    assert_eq!(cluster.get("a").as_deref(), Some("2"));
    assert_eq!(cluster.leader(1), Some(2));
    cluster.start(StoreId(1));
    cluster.put("b", "3");
    cluster.await_agreement(&[1, 2]);
}

#[test]
fn a_replica_that_was_away_for_long_needs_nothing_that_the_witness_has_forgotten() {
    let mut cluster = with_witness(3);
    let lacks = leave_behind(&mut cluster);
    // Wait long enough for all stores to truncate as much as they may.
    cluster.run(Duration::from_secs(10));
    assert!(cluster.status(3, 1).unwrap().first <= lacks, "the witness has forgotten it, too");
    cluster.crash(1);
    cluster.heal();
    assert_eq!(cluster.get("a").as_deref(), Some("199"));
    cluster.put("a", "after");
    // Once all replicas have the entries, the witness truncates them.
    cluster.start(StoreId(1));
    cluster.await_agreement(&[1, 2]);
    cluster.put("a", "later");
    cluster.run_until("the witness forgets what all have", |cluster| {
        cluster.status(3, 1).unwrap().first > LogIndex(lacks.0 + 100)
    });
}

#[test]
fn a_new_leader_has_the_witness_forget_what_an_earlier_one_truncated_alone() {
    let mut cluster = with_witness(3);
    let lacks = leave_behind(&mut cluster);
    cluster.run(Duration::from_secs(10));
    cluster.restart(1);
    cluster.run_until("store 1 leads again", |cluster| cluster.leader(1) == Some(1));
    cluster.run(Duration::from_secs(10));
    assert!(cluster.status(3, 1).unwrap().first <= lacks, "store 2 may still need it");
    cluster.heal();
    cluster.await_agreement(&[1, 2]);
    cluster.run_until("the witness forgets what all have", |cluster| {
        cluster.status(3, 1).unwrap().first > LogIndex(lacks.0 + 100)
    });
}

#[test]
fn a_truncation_that_waits_for_a_flush_during_an_election_reaches_the_witness() {
    let flush_after = Duration::from_secs(20);
    let mut cluster = pair_with(3, StoreConfig { flush_after, ..config() });
    cluster.add_witness(1, 3);
    await_log(&mut cluster, 1, 3);
    cluster.isolate(2);
    let lacks = cluster.status(2, 1).unwrap().last.next();
    for n in 0..200 {
        cluster.put("a", &n.to_string());
    }
    cluster.run(2 * cluster.config.log_gc_interval);
    cluster.isolate(3);
    cluster.run_until("store 1 steps down", |cluster| cluster.leader(1).is_none());
    cluster.heal();
    cluster.isolate(2);
    cluster.run_until("store 1 leads again", |cluster| cluster.leader(1) == Some(1));
    assert!(cluster.status(1, 1).unwrap().first <= lacks, "the flush is still to come");
    cluster.run(2 * flush_after);
    assert!(cluster.status(1, 1).unwrap().first > LogIndex(lacks.0 + 100));
    cluster.heal();
    cluster.run_until("the witness forgets what all have", |cluster| {
        cluster.status(3, 1).unwrap().first > LogIndex(lacks.0 + 100)
    });
}

#[test]
fn the_log_of_a_new_witness_has_what_a_replica_lacks_that_is_away() {
    let mut cluster = with_witness(4);
    cluster.put("a", "2");
    cluster.isolate(2);
    for n in 0..10 {
        cluster.put("a", &n.to_string());
    }
    exchange(&mut cluster, 3, 4);
    await_log(&mut cluster, 1, 4);
    is_bare(&cluster, 4);
    cluster.crash(1);
    cluster.heal();
    assert_eq!(cluster.get("a").as_deref(), Some("9"));
    cluster.put("a", "after");
}

#[test]
fn a_change_that_could_leave_a_majority_without_data_is_refused_with_its_reason() {
    let mut cluster = with_witness(4);
    let change = |change| Admin::ChangePeers(vec![change]);
    let (second, witness) = (location(&cluster, 1, 2), location(&cluster, 1, 3));
    let why = refusal(&mut cluster, 1, change(PeerChange::AddWitness(second)));
    assert!(why.contains("holds data and cannot become a witness"), "{why}");
    let why = refusal(&mut cluster, 1, change(PeerChange::AddLearner(witness)));
    assert!(why.contains("is a witness and holds no data"), "{why}");
    leave_behind(&mut cluster);
    let next = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(4) };
    let changes = vec![PeerChange::AddWitness(next), PeerChange::Remove(witness)];
    let why = refusal(&mut cluster, 1, Admin::ChangePeers(changes));
    assert!(why.contains("on store 2 is behind"), "{why}");
    cluster.heal();
    cluster.await_agreement(&[1, 2]);
    exchange(&mut cluster, 3, 4);
}

#[test]
fn a_witness_is_not_added_where_the_others_could_not_decide_without_it() {
    let mut cluster = pair(4);
    cluster.add_replica(1, 3);
    cluster.crash(3);
    cluster.run(Duration::from_secs(2));
    let next = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(4) };
    let change = Admin::ChangePeers(vec![PeerChange::AddWitness(next)]);
    let why = refusal(&mut cluster, 1, change);
    assert!(why.contains("would have no quorum until"), "{why}");
    cluster.start(StoreId(3));
    cluster.await_agreement(&[1, 2, 3]);
    cluster.add_witness(1, 4);
}

#[test]
fn a_witness_gets_the_region_and_no_pairs_and_serves_nobody() {
    let mut cluster = pair(3);
    for n in 0..50 {
        cluster.put(&format!("key-{n:02}"), "value");
    }
    let carried = cluster.snapshots_carried;
    cluster.add_witness(1, 3);
    await_log(&mut cluster, 1, 3);
    assert!(cluster.snapshots_carried > carried, "it came without a snapshot");
    is_bare(&cluster, 3);

    let region = cluster.region_on(3, 1).unwrap();
    assert_eq!(region, cluster.region_on(1, 1).unwrap());
    let context = RequestContext { replica_read: true, ..Cluster::context(&region) };
    let mut read = cluster.start_read(3, &region, context);
    let mut strict = cluster.start_read(3, &region, Cluster::context(&region));
    let mut write = cluster.start_put(3, &region, "a", "2").unwrap();
    cluster.settle();
    assert_eq!(read.try_recv().unwrap().map(|_| ()), Err(RequestError::IsWitness(REGION)));
    let leader = region.peer_on(StoreId(1)).copied();
    let elsewhere = Err(RequestError::NotLeader { region: REGION, leader });
    assert_eq!(strict.try_recv().unwrap().map(|_| ()), elsewhere);
    assert_eq!(write.try_recv().unwrap().map(|_| ()), elsewhere);
    let to = Admin::TransferLeader(region.peer_on(StoreId(3)).map(|witness| witness.id));
    let why = refusal(&mut cluster, 1, to);
    assert!(why.contains("is a witness"), "{why}");
}

#[test]
fn a_write_that_is_sent_again_to_who_has_it_from_the_witness_takes_effect_once() {
    let mut cluster = with_witness(3);
    let region = cluster.region_on(1, 1).unwrap();
    cluster.isolate(2);
    let tag = Some(cluster.tag(1, LogIndex(0)));
    let context = RequestContext { tag, ..Cluster::context(&region) };
    let mut first = cluster.start_put_with(1, &region, context, "a", "first").unwrap();
    cluster.settle();
    assert!(first.try_recv().unwrap().is_ok());
    cluster.put("a", "later");
    cluster.crash(1);
    cluster.heal();
    assert_eq!(cluster.get("a").as_deref(), Some("later"));
    let mut again = cluster.start_put_with(2, &region, context, "a", "first").unwrap();
    cluster.settle();
    assert!(again.try_recv().unwrap().is_ok());
    assert_eq!(cluster.get("a").as_deref(), Some("later"));
}

#[test]
fn both_parts_of_a_split_region_have_their_witness_and_are_merged_with_it() {
    let mut cluster = with_witness(3);
    let [left, right] = halves(&mut cluster);
    for region in [left, right] {
        assert!(cluster.region_on(1, region).unwrap().has_witness_on(StoreId(3)));
        await_log(&mut cluster, region, 3);
    }
    cluster.crash(1);
    for key in ["a", "z"] {
        cluster.put(key, "2");
    }
    cluster.start(StoreId(1));
    cluster.await_agreement(&[1, 2]);
    for region in [left, right] {
        cluster.transfer(region, 1);
    }
    cluster.admin(left, &Admin::Merge { into: RegionId(right) });
    cluster.run_until("the left part is gone everywhere", |cluster| {
        (1..=3).all(|store| cluster.region_on(store, left).is_none())
    });
    cluster.crash(1);
    for key in ["a", "z"] {
        assert_eq!(cluster.get(key).as_deref(), Some("2"));
        cluster.put(key, "3");
    }
    is_bare(&cluster, 3);
}

#[test]
fn a_witness_that_missed_a_split_gets_both_parts_and_can_help_each() {
    let mut cluster = with_witness(3);
    cluster.isolate(3);
    for n in 0..200 {
        cluster.put("a", &n.to_string());
    }
    let lacks = cluster.status(3, 1).unwrap().last.next();
    cluster.run_until("the leader has forgotten what the witness lacks", |cluster| {
        cluster.status(1, 1).unwrap().first > lacks
    });
    let parts = halves(&mut cluster);
    cluster.heal();
    for region in parts {
        await_log(&mut cluster, region, 3);
    }
    cluster.isolate(2);
    for key in ["a", "z"] {
        cluster.put(key, "newest");
    }
    cluster.crash(1);
    cluster.heal();
    for key in ["a", "z"] {
        assert_eq!(cluster.get(key).as_deref(), Some("newest"));
    }
    is_bare(&cluster, 3);
}

#[test]
fn a_replica_that_missed_a_split_can_do_without_the_other_one_at_any_time() {
    let mut cluster = with_witness(3);
    cluster.isolate(2);
    let [left, _] = halves(&mut cluster);
    does_without_the_first(&mut cluster, left);
}

#[test]
fn a_leader_that_steps_down_keeps_the_log_of_a_missed_split_beyond_its_quota() {
    const PART: usize = 1 << 20;
    let mut cluster = pair_with(3, StoreConfig { log_bytes: 16 * PART as u64, ..config() });
    cluster.add_witness(1, 3);
    await_log(&mut cluster, 1, 3);
    cluster.isolate(2);
    let [left, _] = halves(&mut cluster);
    for _ in 0..20 {
        cluster.put("z", &"v".repeat(PART));
    }
    cluster.isolate(3);
    cluster.run(Duration::from_secs(10));
    assert_eq!(cluster.leader(1), None);
    cluster.heal();
    cluster.isolate(2);
    does_without_the_first(&mut cluster, left);
}

#[test]
fn a_leader_knows_that_a_split_is_missed_although_the_witness_has_committed_it() {
    let mut cluster = with_witness(3);
    // First make store 1 follow another leader. A peer that has not done so since its start assumes
    // anyway that every split was missed.
    cluster.transfer(1, 2);
    cluster.transfer(1, 1);
    cluster.run(Duration::from_secs(1));
    cluster.isolate(2);
    cluster.put("z", "1");
    cluster.lose(|message| message.address.from.store == StoreId(3));
    let left = cluster.allocate();
    let peers = (0..3).map(|_| PeerId(cluster.allocate())).collect();
    let regions = vec![NewRegion { id: RegionId(left), peers }];
    let (epoch, keys) = (cluster.region_on(1, 1).unwrap().epoch, vec![bytes("m")]);
    let split = Admin::Split { keys, regions };
    let _asked = cluster.store(1).handle.admin(REGION, epoch, split).start().unwrap();
    cluster.run_until("store 1 has stepped down", |cluster| cluster.leader(1).is_none());
    // It is elected only when the witness transfers leadership to it, and applies the split before
    // that.
    let is_lost = |message: &Envelope, transfers_leadership: bool| {
        let Content::Consensus(consensus) = &message.content else { return false };
        let Address { region, from, .. } = message.address;
        match consensus.message.body {
            MessageBody::PreVote { .. } => region == REGION && from.store == StoreId(1),
            MessageBody::TimeoutNow => !transfers_leadership,
            _ => false,
        }
    };
    cluster.lose(move |message| is_lost(message, false));
    cluster.run_until("store 1 has split", |cluster| cluster.region_on(1, left).is_some());
    cluster.lose(move |message| is_lost(message, true));
    cluster.run_until("store 1 leads again", |cluster| cluster.leader(1) == Some(1));
    cluster.transfer(left, 1);
    does_without_the_first(&mut cluster, left);
}

/// Continues after store 2 has missed the split that created `left`: writes many entries, and then
/// crashes store 1.
#[track_caller]
fn does_without_the_first(cluster: &mut Cluster, left: u64) {
    for n in 0..200 {
        cluster.put("a", &n.to_string());
        cluster.put("z", &n.to_string());
    }
    // Wait long enough for the leader to truncate as much as it may.
    cluster.run(Duration::from_secs(10));
    // Store 2 is back, and gets no snapshot of the region that is new to it.
    cluster.slow_snapshots.insert(RegionId(left));
    cluster.heal();
    cluster.run(Duration::from_secs(5));
    cluster.crash(1);
    for key in ["a", "z"] {
        assert_eq!(cluster.get(key).as_deref(), Some("199"), "{key}");
        cluster.put(key, "after");
    }
}

/// Store 2 is away, and has missed a split. Store 4 has a learner of region 1. Returns the new region, and the
/// change with which that learner takes the vote of store 2.
fn missed_split(cluster: &mut Cluster) -> (u64, Admin) {
    cluster.isolate(2);
    let [left, _] = halves(cluster);
    (left, successor(cluster, 1))
}

/// Fills a learner on store 4. Returns the change with which it takes the vote of store 2.
fn successor(cluster: &mut Cluster, region: u64) -> Admin {
    let new = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(4) };
    cluster.admin(region, &Admin::ChangePeers(vec![PeerChange::AddLearner(new)]));
    await_log(cluster, region, 4);
    let old = location(cluster, region, 2);
    Admin::ChangePeers(vec![PeerChange::AddVoter(new), PeerChange::AddLearner(old)])
}

#[test]
fn a_replica_that_missed_a_split_stays_while_the_new_region_counts_on_it() {
    let mut cluster = with_witness(4);
    let (left, exchange) = missed_split(&mut cluster);
    let why = refusal(&mut cluster, 1, exchange);
    assert!(why.contains(&format!("has missed a split, and region {left} may need")), "{why}");
    let remove = Admin::ChangePeers(vec![PeerChange::Remove(location(&cluster, 1, 2))]);
    let why = refusal(&mut cluster, 1, remove);
    assert!(why.contains("has missed a split"), "{why}");
    // Store 1 is lost before store 2 has heard anything.
    cluster.crash(1);
    cluster.heal();
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

#[test]
fn a_replica_that_missed_a_split_is_replaced_when_that_is_done_in_the_new_region() {
    let mut cluster = with_witness(4);
    let (left, exchange) = missed_split(&mut cluster);
    let first = successor(&mut cluster, left);
    cluster.admin(left, &first);
    cluster.admin(1, &exchange);
    cluster.run(Duration::from_secs(1));
    cluster.crash(1);
    for key in ["a", "z"] {
        assert_eq!(cluster.get(key).as_deref(), Some("1"), "{key}");
    }
}

#[test]
fn a_region_gets_no_second_witness() {
    let mut cluster = with_witness(5);
    cluster.add_replica(1, 4);
    let second = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(5) };
    let why = refusal(&mut cluster, 1, Admin::ChangePeers(vec![PeerChange::AddWitness(second)]));
    assert!(why.contains("would have several witnesses"), "{why}");
    exchange(&mut cluster, 3, 5);
}

#[test]
fn a_region_is_split_when_who_needs_a_snapshot_of_it_has_got_that() {
    let mut cluster = with_witness(3);
    leave_behind(&mut cluster);
    let id = RegionId(cluster.allocate());
    let peers = (0..3).map(|_| PeerId(cluster.allocate())).collect();
    let regions = vec![NewRegion { id, peers }];
    let why = refusal(&mut cluster, 1, Admin::Split { keys: vec![bytes("m")], regions });
    assert!(why.contains("has to catch up first"), "{why}");
    cluster.heal();
    cluster.await_agreement(&[1, 2]);
    halves(&mut cluster);
}

#[test]
fn a_witness_log_uses_no_quota_of_other_regions() {
    const PART: usize = 1 << 20;
    let config = StoreConfig { log_bytes: 16 * PART as u64, ..config() };
    let mut cluster = pair_with(3, config);
    let [left, right] = halves(&mut cluster);
    cluster.add_replica(left, 3);
    cluster.transfer(left, 3);
    cluster.add_witness(right, 3);
    await_log(&mut cluster, right, 3);
    cluster.isolate(2);
    let value = "v".repeat(PART);
    for _ in 0..20 {
        cluster.put("z", &value);
    }
    cluster.run(Duration::from_secs(5));
    let witness = cluster.status(3, right).unwrap();
    assert!(witness.last.next().0 - witness.first.0 >= 20, "it has forgotten some of them");
    // More than its share of the quota, at once.
    let region = cluster.region_on(3, left).unwrap();
    for n in 0..6 {
        let mut response = cluster.start_put(3, &region, &format!("a{n}"), &value).unwrap();
        cluster.settle();
        let response = response.try_recv().expect("it does not wait");
        assert!(response.is_ok(), "{response:?}");
    }
}

#[test]
fn a_region_is_not_merged_where_a_witness_would_meet_data() {
    let mut cluster = with_witness(3);
    let [left, right] = halves(&mut cluster);
    // The left part gets data on store 3, too.
    let witness = location(&cluster, left, 3);
    cluster.admin(left, &Admin::ChangePeers(vec![PeerChange::Remove(witness)]));
    cluster.run_until("it has left", |cluster| cluster.region_on(3, left).is_none());
    cluster.add_replica(left, 3);
    cluster.transfer(left, 1);
    for (source, into) in [(left, right), (right, left)] {
        let why = refusal(&mut cluster, source, Admin::Merge { into: RegionId(into) });
        assert!(why.contains("has a witness on a store where the other has"), "{why}");
    }
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

#[test]
fn a_witness_moves_and_a_replica_with_data_may_take_its_place() {
    let mut cluster = pair(4);
    let before = cluster.status(1, 1).unwrap().applied;
    cluster.add_witness(1, 3);
    await_log(&mut cluster, 1, 3);
    exchange(&mut cluster, 3, 4);
    cluster.run_until("the first has left", |cluster| cluster.region_on(3, 1).is_none());
    // The store got the region as of a later entry than the start of its log. So the source of a
    // merge that was aborted in between cannot learn the outcome here.
    let kv = cluster.store(3).handle.engine().clone();
    assert!(state::brought(&kv, REGION).unwrap() > Some(before));
    cluster.add_replica(1, 3);
    cluster.await_agreement(&[1, 2, 3]);
    await_log(&mut cluster, 1, 4);
    is_bare(&cluster, 4);
    cluster.crash(1);
    cluster.put("a", "2");
}

#[test]
fn a_witness_that_crashes_at_any_point_of_its_beginning_goes_on() {
    for steps in (0..24).step_by(3) {
        for is_flushed in [false, true] {
            let mut cluster = pair(3);
            let epoch = cluster.region_on(1, 1).unwrap().epoch;
            let witness = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(3) };
            let change = Admin::ChangePeers(vec![PeerChange::AddWitness(witness)]);
            let _asked = cluster.store(1).handle.admin(REGION, epoch, change).start().unwrap();
            for _ in 0..steps {
                if !cluster.step() {
                    cluster.run(TICK);
                }
            }
            if is_flushed {
                cluster.store(3).handle.engine().persist().unwrap();
            }
            cluster.restart(3);
            await_log(&mut cluster, 1, 3);
            cluster.crash(1);
            cluster.put("a", "2");
            assert_eq!(cluster.get("a").as_deref(), Some("2"), "after {steps} steps");
        }
    }
}

#[test]
fn a_witness_whose_store_flushed_nothing_has_its_regions_after_a_crash() {
    let never = Duration::from_secs(3600);
    let config = StoreConfig { flush_after: never, flush_files_after: never, ..config() };
    let mut cluster = pair_with(4, config);
    cluster.store(3).handle.engine().persist().unwrap();
    cluster.add_witness(1, 3);
    await_log(&mut cluster, 1, 3);
    let parts = halves(&mut cluster);
    for region in parts {
        await_log(&mut cluster, region, 3);
    }
    // Region 1 leaves store 3 before the crash, and the other part stays.
    exchange(&mut cluster, 3, 4);
    cluster.run_until("it has left", |cluster| cluster.region_on(3, 1).is_none());
    cluster.restart(3);
    assert_eq!(cluster.region_on(3, 1), None);
    let other = parts.into_iter().find(|region| *region != 1).unwrap();
    assert!(cluster.region_on(3, other).unwrap().has_witness_on(StoreId(3)));
    await_log(&mut cluster, other, 3);
    is_bare(&cluster, 3);
    cluster.crash(1);
    for key in ["a", "z"] {
        cluster.put(key, "2");
    }
}

#[test]
fn a_witness_whose_log_began_anew_before_a_crash_starts_again() {
    let never = Duration::from_secs(3600);
    let config = StoreConfig { flush_after: never, flush_files_after: never, ..config() };
    let mut cluster = pair_with(3, config);
    cluster.store(3).handle.engine().persist().unwrap();
    for n in 0..50 {
        cluster.put("a", &n.to_string());
    }
    // The group agrees to truncate these entries. The leader keeps them until its data is durable.
    cluster.run(Duration::from_secs(3));
    cluster.slow_snapshots.insert(REGION);
    cluster.add_witness(1, 3);
    cluster.run_until("a snapshot is in flight", |cluster| {
        cluster.machines[&StoreId(1)].sent.has_snapshot_of(1)
    });
    cluster.slow_snapshots.clear();
    for _ in 0..100 {
        if cluster.region_on(3, 1).is_some() {
            break;
        }
        cluster.step();
    }
    // The witness has the region, and none of the entries.
    cluster.isolate(3);
    let before = cluster.status(1, 1).unwrap().applied;
    cluster.run_until("the leader has forgotten what the witness lacks", |cluster| {
        cluster.store(1).handle.engine().persist().unwrap();
        let lacks = cluster.status(3, 1).unwrap().last.next();
        cluster.status(1, 1).unwrap().first > lacks
    });
    let carried = cluster.snapshots_carried;
    cluster.heal();
    await_log(&mut cluster, 1, 3);
    assert!(cluster.snapshots_carried > carried, "it came without a second snapshot");
    assert_eq!(cluster.status(1, 1).unwrap().applied, before, "the region is another by now");
    cluster.restart(3);
    await_log(&mut cluster, 1, 3);
    cluster.crash(1);
    cluster.put("a", "2");
}

#[test]
fn replicas_are_compared_without_the_witness() {
    let mut cluster = with_witness(3);
    let mut response = cluster.store(1).handle.check_region(REGION).start().unwrap();
    cluster.run(Duration::from_secs(1));
    let found = response.try_recv().expect("the check is over").unwrap();
    let found: Vec<_> = found.replicas.iter().map(|one| (one.peer.store.0, one.finding)).collect();
    assert_eq!(found, [(1, Finding::Same), (2, Finding::Same)]);
}

#[test]
fn a_region_with_a_witness_quiesces_and_wakes_when_its_leader_is_lost() {
    let config = StoreConfig { quiesce_idle_regions: true, ..config() };
    let mut cluster = pair_with(3, config);
    cluster.add_witness(1, 3);
    await_log(&mut cluster, 1, 3);
    cluster.run(Duration::from_secs(3));
    cluster.carried = Some(Vec::new());
    cluster.run(Duration::from_secs(20));
    let carried = cluster.carried.take().unwrap();
    let is_liveness = |content: &Content| matches!(content, Content::Liveness(_));
    assert!(carried.iter().all(|message| is_liveness(&message.content)), "it does not quiesce");
    cluster.crash(1);
    cluster.put("a", "2");
    assert_eq!(cluster.leader(1), Some(2));
}

#[test]
fn a_witness_is_not_replaced_by_a_replica_with_data_on_its_store_in_one_change() {
    let mut cluster = with_witness(3);
    let region = cluster.region_on(1, 1).unwrap();
    let old = *region.peer_on(StoreId(3)).unwrap();
    let new = PeerLocation { peer: PeerId(cluster.allocate()), store: StoreId(3) };
    let both =
        Admin::ChangePeers(vec![PeerChange::Remove(old.into()), PeerChange::AddLearner(new)]);
    let mut response = cluster.store(1).handle.admin(REGION, region.epoch, both).start().unwrap();
    cluster.settle();
    let refusal = response.try_recv().unwrap().unwrap_err().to_string();
    assert!(refusal.contains("already has peer"), "{refusal}");
}
