//! Tests of unsafe recovery.

use std::pin::pin;
use std::time::Duration;

use esker_model::{
    Epoch, KeyRange, NewRegion, Peer, PeerChange, PeerId, Region, RegionId, Role, StoreId,
};
use esker_raft::MessageBody;
use esker_raftstore::envelope::Content;
use esker_raftstore::{Admin, RecoverError};

use crate::cluster::{Cluster, bytes, peer};

/// More turns than any command needs.
const TIMEOUT: usize = 1_000;

/// Gives the stores up to `turns` turns while a recovery command runs. Returns the command's
/// outcome, or `None` if it had not finished and was dropped.
fn drive<T>(cluster: &mut Cluster, turns: usize, command: impl Future<Output = T>) -> Option<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let mut command = pin!(command);
        for _ in 0..turns {
            tokio::select! {
                outcome = &mut command => return Some(outcome),
                () = tokio::time::sleep(Duration::from_millis(1)) => {}
            }
            cluster.step();
        }
        None
    })
}

fn recover_for(
    cluster: &mut Cluster,
    turns: usize,
    region: u64,
    survivors: &[u64],
) -> Option<Region> {
    let handle = cluster.store(survivors[0]).handle.clone();
    let survivors: Vec<StoreId> = survivors.iter().copied().map(StoreId).collect();
    let command = handle.recover_region(RegionId(region), &survivors, &survivors, &[]);
    drive(cluster, turns, command).map(Result::unwrap)
}

/// Recovers a region from the first of the survivors.
#[track_caller]
fn recover(cluster: &mut Cluster, region: u64, survivors: &[u64]) -> Region {
    recover_for(cluster, TIMEOUT, region, survivors).expect("the command ends")
}

/// Replicates and commits store 1's pending proposal. `store` receives the entry but does not learn
/// that it is committed.
#[track_caller]
fn commit_without_telling(cluster: &mut Cluster, store: u64) {
    cluster.step();
    cluster.step();
    cluster.isolate(store);
    cluster.settle();
    let status = cluster.status(store, 1).unwrap();
    assert!(status.last > status.commit, "store {store} knows more or less: {status:?}");
}

/// Region 1 on three stores, which store 1 leads.
fn three() -> Cluster {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    cluster.put("z", "1");
    cluster.await_agreement(&[1, 2, 3]);
    cluster
}

/// Asks store 1 for a change of region 1.
fn ask(cluster: &Cluster, change: Admin) {
    let epoch = cluster.region_on(1, 1).unwrap().epoch;
    let _asked = cluster.store(1).handle.admin(RegionId(1), epoch, change).start().unwrap();
}

/// Only store 3 is left. A write of `b` was acknowledged, and store 3 does not know that.
fn survivor() -> Cluster {
    let mut cluster = three();
    let region = cluster.region_on(1, 1).unwrap();
    let mut response = cluster.start_put(1, &region, "b", "2").unwrap();
    commit_without_telling(&mut cluster, 3);
    assert!(matches!(response.try_recv(), Ok(Ok(_))), "the write is acknowledged");
    assert_eq!(cluster.local(3, "b"), None);
    lose(&mut cluster, &[1, 2]);
    cluster
}

fn lose(cluster: &mut Cluster, stores: &[u64]) {
    for store in stores {
        cluster.crash(*store);
    }
    cluster.heal();
}

#[test]
fn a_survivor_keeps_what_was_acknowledged_before_it_heard_that_it_is_committed() {
    let mut cluster = survivor();
    let region = recover(&mut cluster, 1, &[3]);
    assert_eq!(region.peers.len(), 1);
    assert_eq!(cluster.get("b").as_deref(), Some("2"));
    cluster.put("c", "3");
    assert_eq!(cluster.contents(3).len(), 4);
}

#[test]
fn a_recovery_that_a_crash_interrupts_is_finished_by_the_next() {
    for turns in (1..=25).step_by(2) {
        let mut cluster = survivor();
        recover_for(&mut cluster, turns, 1, &[3]);
        cluster.restart(3);
        recover(&mut cluster, 1, &[3]);
        assert_eq!(cluster.get("b").as_deref(), Some("2"), "after {turns} turns");
        assert_eq!(cluster.region_on(3, 1).unwrap().peers.len(), 1);
    }
}

#[test]
fn a_lost_replica_that_comes_back_after_all_learns_that_it_was_removed() {
    let mut cluster = survivor();
    recover(&mut cluster, 1, &[3]);
    cluster.start(StoreId(1));
    cluster.run_until("store 1 holds nothing", |cluster| {
        cluster.region_on(1, 1).is_none() && cluster.contents(1).is_empty()
    });
    assert_eq!(cluster.await_leader(1), 3);
    // It may hold the region again, as any store may.
    cluster.add_replica(1, 1);
    cluster.await_agreement(&[1, 3]);
    assert_eq!(cluster.local(1, "b").as_deref(), Some("2"));
}

#[test]
fn two_survivors_end_with_the_more_complete_log() {
    let mut cluster = Cluster::with_replicas(5, 5);
    cluster.transfer(1, 1);
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2, 3, 4, 5]);
    cluster.isolate(5);
    cluster.put("b", "2");
    lose(&mut cluster, &[1, 2, 3]);
    let [long, short] = [4, 5].map(|store| {
        let status = cluster.status(store, 1).unwrap();
        cluster.store(store).handle.log_end(&status).unwrap()
    });
    assert!(long > short, "{long:?} {short:?}");
    recover(&mut cluster, 1, &[4, 5]);
    assert_eq!(cluster.get("b").as_deref(), Some("2"));
    cluster.await_agreement(&[4, 5]);
    let members = |region: Region| region.peers.iter().map(|peer| peer.store.0).collect::<Vec<_>>();
    cluster.run_until("both know the members", |cluster| {
        [4, 5].iter().all(|store| members(cluster.region_on(*store, 1).unwrap()) == [4, 5])
    });
}

#[test]
fn the_log_of_the_source_replaces_one_that_ends_in_a_later_term() {
    let mut cluster = Cluster::with_replicas(5, 5);
    cluster.transfer(1, 1);
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2, 3, 4, 5]);
    // Store 2 alone gets the write. One of the last three is elected, and replicates nothing.
    cluster.lose(|sent| {
        let Content::Consensus(consensus) = &sent.content else { return false };
        matches!(consensus.message.body, MessageBody::Append { .. }) && sent.address.to.store.0 != 2
    });
    let region = cluster.region_on(1, 1).unwrap();
    let _response = cluster.start_put(1, &region, "b", "2").unwrap();
    cluster.settle();
    cluster.crash(1);
    cluster.isolate(2);
    cluster.run_until("another leads", |cluster| cluster.leader(1).is_some_and(|store| store > 2));
    let deposed = cluster.await_leader(1);
    let others: Vec<u64> = (3..=5).filter(|store| *store != deposed).collect();
    others.iter().for_each(|store| cluster.crash(*store));
    cluster.run_until("it steps down", |cluster| cluster.leader(1).is_none());
    cluster.heal();

    let index = cluster.status(2, 1).unwrap().last;
    let [older, later] = [2, deposed]
        .map(|store| cluster.store(store).handle.log_term(RegionId(1), index).unwrap().unwrap());
    assert!(older < later, "{older} {later}");
    recover(&mut cluster, 1, &[2, deposed]);
    assert_eq!(cluster.get("b").as_deref(), Some("2"));
    cluster.await_agreement(&[2, deposed]);
}

#[test]
fn a_learner_that_is_left_becomes_the_only_voter() {
    let mut cluster = Cluster::new(2);
    cluster.await_leader(1);
    let learner = Peer { role: Role::Learner, ..peer(cluster.allocate(), 2) };
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::AddLearner(learner.into())]));
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2]);
    lose(&mut cluster, &[1]);
    let region = recover(&mut cluster, 1, &[2]);
    assert_eq!(region.peers, [Peer { role: Role::Voter, ..learner }]);
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

#[test]
fn a_survivor_in_the_middle_of_a_joint_change_leaves_it() {
    let mut cluster = Cluster::with_replicas(4, 3);
    cluster.transfer(1, 1);
    let learner = Peer { role: Role::Learner, ..peer(cluster.allocate(), 4) };
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::AddLearner(learner.into())]));
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2, 3, 4]);
    // Store 4 replaces store 2 as a voter.
    let old = *cluster.region_on(1, 1).unwrap().peer_on(StoreId(2)).unwrap();
    let change = vec![PeerChange::AddVoter(learner.into()), PeerChange::AddLearner(old.into())];
    ask(&cluster, Admin::ChangePeers(change));
    commit_without_telling(&mut cluster, 4);
    lose(&mut cluster, &[1, 2, 3]);
    let region = recover(&mut cluster, 1, &[4]);
    assert_eq!(region.peers, [Peer { role: Role::Voter, ..learner }]);
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

#[test]
fn a_split_in_flight_takes_effect_and_both_parts_recover() {
    let mut cluster = three();
    let child = cluster.allocate();
    let peers = (0..3).map(|_| PeerId(cluster.allocate())).collect();
    let regions = vec![NewRegion { id: RegionId(child), peers }];
    ask(&cluster, Admin::Split { keys: vec![bytes("m")], regions });
    commit_without_telling(&mut cluster, 3);
    lose(&mut cluster, &[1, 2]);
    recover(&mut cluster, 1, &[3]);
    // The new region has shown up meanwhile, and has lost its majority, too.
    recover(&mut cluster, child, &[3]);
    for key in ["a", "z"] {
        assert_eq!(cluster.get(key).as_deref(), Some("1"));
        cluster.put(key, "2");
    }
}

#[test]
fn a_survivor_that_was_being_removed_keeps_its_data() {
    let mut cluster = three();
    let me = *cluster.region_on(1, 1).unwrap().peer_on(StoreId(3)).unwrap();
    ask(&cluster, Admin::ChangePeers(vec![PeerChange::Remove(me.into())]));
    commit_without_telling(&mut cluster, 3);
    lose(&mut cluster, &[1, 2]);
    recover(&mut cluster, 1, &[3]);
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

#[test]
fn a_region_that_has_a_leader_is_left_alone() {
    let mut cluster = three();
    let handle = cluster.store(2).handle.clone();
    let survivors = [1, 2].map(StoreId);
    let command = handle.recover_region(RegionId(1), &survivors, &survivors, &[]);
    let outcome = drive(&mut cluster, TIMEOUT, command).expect("the command ends");
    assert!(matches!(outcome, Err(RecoverError::Led { store: StoreId(1), .. })), "{outcome:?}");
    assert_eq!(cluster.region_on(2, 1).unwrap().peers.len(), 3);
}

#[test]
fn keys_of_which_nothing_is_left_get_an_empty_region() {
    let mut cluster = Cluster::new(2);
    cluster.await_leader(1);
    cluster.put("a", "1");
    lose(&mut cluster, &[1]);
    let region = Region {
        id: RegionId(50),
        range: KeyRange::all(),
        epoch: Epoch::FIRST,
        peers: vec![peer(52, 2)],
    };
    let create = |cluster: &mut Cluster, region: &Region| {
        let handle = cluster.store(2).handle.clone();
        let command = handle.create_region(region, PeerId(51));
        drive(cluster, TIMEOUT, command).expect("the command ends")
    };
    create(&mut cluster, &region).unwrap();
    assert_eq!(cluster.get("a"), None);
    cluster.put("a", "2");
    cluster.restart(2);
    assert_eq!(cluster.get("a").as_deref(), Some("2"));
    let other = Region { id: RegionId(60), ..region };
    let outcome = create(&mut cluster, &other);
    assert!(matches!(outcome, Err(RecoverError::Taken { .. })), "{outcome:?}");
}

#[test]
fn a_witness_with_the_most_complete_log_gives_it_to_a_survivor_with_data() {
    let mut cluster = Cluster::with_replicas(5, 3);
    cluster.add_replica(1, 5);
    cluster.add_witness(1, 4);
    cluster.transfer(1, 1);
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2, 3]);
    cluster.isolate(3);
    cluster.put("b", "2");
    lose(&mut cluster, &[1, 2, 5]);
    let region = recover(&mut cluster, 1, &[4, 3]);
    assert_eq!(region.peers.len(), 2);
    assert_eq!(cluster.get("b").as_deref(), Some("2"));
    cluster.put("c", "3");
    assert!(cluster.contents(4).is_empty());
}

/// Region 1 on four stores, and a fifth store for a witness.
fn four_of_five() -> Cluster {
    let mut cluster = Cluster::new(5);
    cluster.await_leader(1);
    for store in 2..=4 {
        cluster.add_replica(1, store);
    }
    cluster
}

/// Removes the witness on store 5, and checks that the region is recovered from store 4 with its
/// data.
#[track_caller]
fn recover_without_the_witness(cluster: &mut Cluster) {
    let handle = cluster.store(5).handle.clone();
    let removed = drive(cluster, TIMEOUT, handle.remove_witnesses(&[RegionId(1)]));
    removed.expect("the command ends").unwrap();
    recover(cluster, 1, &[4]);
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    cluster.add_replica(1, 5);
    cluster.put("b", "after");
    cluster.await_agreement(&[4, 5]);
}

#[test]
fn a_survivor_that_lacks_what_the_witness_has_forgotten_goes_on_without_the_witness() {
    let mut cluster = four_of_five();
    cluster.add_witness(1, 5);
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2, 3, 4]);
    cluster.isolate(4);
    for n in 0..100 {
        cluster.put("b", &n.to_string());
    }
    cluster.run_until("the witness has forgotten what store 4 lacks", |cluster| {
        cluster.status(5, 1).unwrap().first > cluster.status(4, 1).unwrap().last.next()
    });
    lose(&mut cluster, &[1, 2, 3]);
    recover_without_the_witness(&mut cluster);
}

#[test]
fn a_new_witness_shows_that_it_is_ahead_of_its_log_and_the_region_goes_on_without_it() {
    let mut cluster = four_of_five();
    cluster.put("a", "1");
    cluster.await_agreement(&[1, 2, 3, 4]);
    cluster.slow_snapshots.insert(RegionId(1));
    cluster.isolate(4);
    cluster.add_witness(1, 5);
    cluster.run(Duration::from_secs(1));
    cluster.lose(|message| {
        let Content::Consensus(consensus) = &message.content else { return false };
        let is_append = matches!(consensus.message.body, MessageBody::Append { .. });
        is_append && message.address.to.store == StoreId(5)
    });
    cluster.slow_snapshots.clear();
    cluster.run_until("store 5 has the witness", |cluster| cluster.region_on(5, 1).is_some());
    lose(&mut cluster, &[1, 2, 3]);
    let [is_data_ahead, is_witness_ahead] = [4, 5].map(|store| {
        let (status, handle) = (cluster.status(store, 1).unwrap(), &cluster.store(store).handle);
        handle.last_effective_index(&status).unwrap() > handle.log_end(&status).unwrap().index
    });
    assert!(is_witness_ahead && !is_data_ahead);

    recover_without_the_witness(&mut cluster);
}

#[test]
fn a_witness_gives_its_log_to_a_learner_where_no_other_data_is_left() {
    let mut cluster = Cluster::with_replicas(4, 2);
    cluster.add_witness(1, 3);
    cluster.transfer(1, 1);
    cluster.put("a", "1");
    let learner = PeerChange::AddLearner(peer(cluster.allocate(), 4).into());
    cluster.admin(1, &Admin::ChangePeers(vec![learner]));
    cluster.await_agreement(&[1, 2, 4]);
    cluster.isolate(4);
    cluster.put("b", "2");
    lose(&mut cluster, &[1, 2]);
    let region = recover(&mut cluster, 1, &[3, 4]);
    assert_eq!(region.peers.len(), 2);
    assert_eq!(cluster.get("b").as_deref(), Some("2"));
    cluster.put("c", "3");
}

#[test]
fn a_witness_gives_its_log_to_a_learner_where_the_other_voter_is_too_far_behind() {
    let mut cluster = Cluster::new(6);
    cluster.await_leader(1);
    for store in 2..=4 {
        cluster.add_replica(1, store);
    }
    cluster.add_witness(1, 5);
    let learner = PeerChange::AddLearner(peer(cluster.allocate(), 6).into());
    cluster.admin(1, &Admin::ChangePeers(vec![learner]));
    cluster.await_agreement(&[1, 2, 3, 4, 6]);
    cluster.isolate(4);
    for n in 0..100 {
        cluster.put("a", &n.to_string());
    }
    cluster.run_until("the witness has forgotten what store 4 lacks", |cluster| {
        cluster.status(5, 1).unwrap().first > cluster.status(4, 1).unwrap().last.next()
    });
    cluster.await_agreement(&[1, 6]);
    cluster.isolate(6);
    cluster.put("b", "2");
    cluster.settle();
    lose(&mut cluster, &[1, 2, 3]);
    recover(&mut cluster, 1, &[5, 4, 6]);
    assert_eq!(cluster.get("b").as_deref(), Some("2"));
    cluster.put("c", "3");
    cluster.await_agreement(&[4, 6]);
}

#[test]
fn a_witness_that_is_left_alone_makes_place_for_an_empty_region() {
    let mut cluster = Cluster::with_replicas(3, 2);
    cluster.add_witness(1, 3);
    cluster.put("a", "1");
    cluster.run_until("store 3 has the witness", |cluster| cluster.region_on(3, 1).is_some());
    lose(&mut cluster, &[1, 2]);
    let region = Region {
        id: RegionId(50),
        range: KeyRange::all(),
        epoch: Epoch::FIRST,
        peers: vec![peer(52, 3)],
    };
    let handle = cluster.store(3).handle.clone();
    let outcome = drive(&mut cluster, TIMEOUT, handle.create_region(&region, PeerId(51)));
    assert!(matches!(outcome, Some(Err(RecoverError::Taken { .. }))), "{outcome:?}");
    let removed = drive(&mut cluster, TIMEOUT, handle.remove_witnesses(&[RegionId(1)]));
    removed.expect("the command ends").unwrap();
    let outcome = drive(&mut cluster, TIMEOUT, handle.create_region(&region, PeerId(51)));
    outcome.expect("the command ends").unwrap();
    assert_eq!(cluster.get("a"), None);
    cluster.put("a", "2");
    drop(handle);
    cluster.restart(3);
    assert_eq!(cluster.get("a").as_deref(), Some("2"));
}

/// Store 4 removes the lost members of the source and then commits the merge, so its messages to
/// store 5 name a later membership.
#[test]
fn a_survivor_keeps_the_source_of_a_merge_that_a_recovery_commits() {
    let mut cluster = Cluster::with_replicas(5, 5);
    cluster.put("a", "1");
    let parts = cluster.split(1, &["m"]);
    let (source, target) = (parts[0].id, parts[1].id);
    for region in [source, target] {
        cluster.transfer(region.0, 1);
    }
    cluster.await_agreement(&[1, 2, 3, 4, 5]);
    let last = cluster.status(4, target.0).unwrap().last;
    cluster.lose(move |message| {
        (message.address.region, message.address.to.store) == (target, StoreId(1))
    });
    cluster.admin(source.0, &Admin::Merge { into: target });
    cluster.run_until("the commit is appended", |cluster| {
        cluster.status(4, target.0).unwrap().last > last
    });
    lose(&mut cluster, &[1, 2, 3]);
    cluster.lose(|message| {
        message.address.to.store == StoreId(5) && !matches!(message.content, Content::Gone)
    });
    recover(&mut cluster, source.0, &[4, 5]);
    assert!(recover(&mut cluster, target.0, &[4, 5]).contains(b"a"));
    cluster.run(Duration::from_secs(10));
    assert_eq!(cluster.local(5, "a").as_deref(), Some("1"));
    cluster.heal();
    cluster.put("a", "2");
    cluster.await_agreement(&[4, 5]);
}
