//! Tests of durability: a store keeps its votes and entries, whichever peer it held before.

use std::time::Duration;

use esker_model::{Epoch, KeyRange, LogIndex, Peer, PeerChange, RegionId, Role, StoreId, Term};
use esker_raft::{CommitPoint, GroupId, Message, MessageBody};
use esker_raftstore::Admin;
use esker_raftstore::envelope::{Address, Consensus, Content};
use esker_raftstore::state::raft_state;
use esker_rpc::proto::esker::RaftMessage;

use crate::cluster::{Cluster, peer};

/// Store 3 had a peer of region 1 and lost it; store 2 is not cut off.
fn with_a_tombstone_on_store_3() -> Cluster {
    let mut cluster = Cluster::seeded();
    let gone = *cluster.region_on(1, 1).unwrap().peer_on(StoreId(3)).unwrap();
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::Remove(gone.into())]));
    cluster.run_until("store 3 holds nothing", |cluster| {
        cluster.region_on(3, 1).is_none() && cluster.contents(3).is_empty()
    });
    cluster
}

/// A request for the vote of `to`, from a member of region 1 with a full log.
fn vote_request(cluster: &Cluster, from: Peer, to: Peer, term: u64) -> RaftMessage {
    let region = cluster.region_on(1, 1).unwrap();
    // Use the epoch of a member that has applied the new peer's addition.
    let epoch = Epoch { conf_ver: region.epoch.conf_ver + 1, ..region.epoch };
    let message = Message {
        group: GroupId(1),
        from: from.id,
        to: to.id,
        term: Term(term),
        body: MessageBody::Vote {
            last_index: LogIndex(1000),
            last_term: Term(term - 1),
            transfer: false,
            commit: CommitPoint::default(),
        },
    };
    let consensus = Consensus {
        message,
        applied: LogIndex(0),
        creates: Some(KeyRange::all()),
        short_timeout: None,
    };
    let address = Address { region: RegionId(1), from, to, epoch };
    address.with(Content::Consensus(Box::new(consensus)))
}

/// Sends a vote request to store 3 only, and returns whether it grants the vote.
fn asks(cluster: &mut Cluster, request: RaftMessage) -> Option<bool> {
    let sent = cluster.machines[&StoreId(3)].sent.clone();
    sent.listen();
    cluster.store(3).handle.raft_message(request);
    cluster.settle();
    sent.listen().iter().find_map(|reply| {
        let Content::Consensus(reply) = &reply.content else { return None };
        match reply.message.body {
            MessageBody::VoteReply { granted, .. } => Some(granted),
            _ => None,
        }
    })
}

#[test]
fn a_voter_that_nobody_has_filled_yet_keeps_its_vote_over_a_restart() {
    let mut cluster = with_a_tombstone_on_store_3();
    let region = cluster.region_on(1, 1).unwrap();
    let on = |store| *region.peer_on(StoreId(store)).unwrap();
    let new_peer = peer(cluster.allocate(), 3);
    // From here on only the requests below reach it.
    cluster.isolate(3);
    let first = vote_request(&cluster, on(1), new_peer, 50);
    assert_eq!(asks(&mut cluster, first), Some(true), "an empty voter votes");
    cluster.restart(3);
    // It stays in lease for an election timeout after a start.
    cluster.run(Duration::from_secs(3));
    let second = vote_request(&cluster, on(2), new_peer, 50);
    assert_eq!(asks(&mut cluster, second), Some(false), "it voted twice in term 50");
    let again = vote_request(&cluster, on(1), new_peer, 50);
    assert_eq!(asks(&mut cluster, again), Some(true), "it forgot whom it voted for");
}

#[test]
fn a_removal_and_an_addition_on_one_store_in_one_change_admit_the_new_peer() {
    let mut cluster = Cluster::led_by(1);
    cluster.put("a", "1");
    let old = *cluster.region_on(1, 1).unwrap().peer_on(StoreId(3)).unwrap();
    let learner = Peer { role: Role::Learner, ..old };
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::AddLearner(learner.into())]));
    cluster.await_agreement(&[1, 2, 3]);
    let new_peer = Peer { role: Role::Learner, ..peer(cluster.allocate(), 3) };
    let both = vec![PeerChange::Remove(learner.into()), PeerChange::AddLearner(new_peer.into())];
    cluster.admin(1, &Admin::ChangePeers(both));
    cluster.run_until("the new peer holds the data", |cluster| {
        let here = cluster.region_on(3, 1).and_then(|region| region.peer_on(StoreId(3)).copied());
        here.is_some_and(|here| here.id == new_peer.id) && cluster.local(3, "a").is_some()
    });
    // It is a member like any other: it can be promoted, and outlives a restart.
    let voter = Peer { role: Role::Voter, ..new_peer };
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::AddVoter(voter.into())]));
    cluster.restart(3);
    cluster.put("b", "2");
    cluster.await_agreement(&[1, 2, 3]);
}

/// The end of a log is derived from its stored entries, so entries that a new leader has replaced
/// must not reappear.
#[test]
fn a_truncated_log_suffix_stays_truncated_after_restart() {
    let mut cluster = Cluster::seeded();
    let region = cluster.region_on(1, 1).unwrap();
    cluster.isolate(1);
    for _ in 0..8 {
        drop(cluster.start_put(1, &region, "lost", "1").unwrap());
        cluster.settle();
    }
    let before = cluster.status(1, 1).unwrap().last;
    cluster.run_until("another store leads", |cluster| cluster.leader(1).is_some_and(|on| on != 1));
    cluster.put("b", "2");
    cluster.heal();
    cluster.run_until("store 1 has caught up", |cluster| cluster.local(1, "b").is_some());
    let last = cluster.status(1, 1).unwrap().last;
    assert!(last < before, "{last} entries came in the place of {before}");
    cluster.crash(1);
    let (kv, log) = cluster.engines(StoreId(1));
    let stored = raft_state(&log, RegionId(1)).unwrap().expect("the peer has voted");
    kv.close_like_a_crash();
    drop(log);
    assert_eq!(stored.last, last);
    cluster.start(StoreId(1));
    cluster.put("c", "3");
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
#[should_panic(expected = "claims to lead term")]
fn a_store_that_sees_two_leaders_of_one_term_stops() {
    let mut cluster = Cluster::seeded();
    let region = cluster.region_on(1, 1).unwrap();
    let on = |store| *region.peer_on(StoreId(store)).unwrap();
    let term = cluster.status(3, 1).unwrap().term;
    let (liar, to) = (on(2), on(3));
    let message = Message {
        group: GroupId(1),
        from: liar.id,
        to: to.id,
        term,
        body: MessageBody::Heartbeat { commit: LogIndex(0), stamp: Default::default() },
    };
    let consensus = Consensus { message, applied: LogIndex(0), creates: None, short_timeout: None };
    let address = Address { region: RegionId(1), from: liar, to, epoch: region.epoch };
    let message = address.with(Content::Consensus(Box::new(consensus)));
    cluster.store(3).handle.raft_message(message);
    cluster.settle();
}
