//! Tests of a leader that contradicts a committed entry.

use esker_model::{StoreId, Term};
use esker_raft::{CommitPoint, GroupId, LogIndex, Message, MessageBody, Stamp};
use esker_raftstore::envelope::{Address, Consensus, Content};

use crate::cluster::Cluster;

/// Delivers a message from store `from` to store 3.
fn send(cluster: &Cluster, from: u64, term: Term, body: MessageBody) {
    let region = cluster.region_on(3, 1).unwrap();
    let [from, to] = [from, 3].map(|store| *region.peer_on(StoreId(store)).unwrap());
    let message = Message { group: GroupId(1), from: from.id, to: to.id, term, body };
    let consensus = Consensus { message, applied: LogIndex(0), creates: None, short_timeout: None };
    let address = Address { region: region.id, from, to, epoch: region.epoch };
    cluster.store(3).handle.raft_message(address.with(Content::Consensus(Box::new(consensus))));
}

/// Tells store 3, by the message that `announce` builds, that its last entry is committed. The
/// store then stops, because a later leader has a different entry there. Returns the divergence
/// that it reports.
fn contradict(announce: fn(CommitPoint) -> MessageBody) -> Option<String> {
    let mut cluster = Cluster::seeded();
    let region = cluster.region_on(1, 1).unwrap();
    let _response = cluster.start_put(1, &region, "b", "2").unwrap();
    cluster.step();
    cluster.step();
    cluster.isolate(3);
    let status = cluster.status(3, 1).unwrap();
    assert!(status.last > status.commit, "{status:?}");
    let (index, term) = (status.last, status.term);
    send(&cluster, 1, term, announce(CommitPoint { index, term }));
    assert_eq!(cluster.status(3, 1).unwrap().commit, index);

    let append = MessageBody::Append {
        prev_index: index,
        prev_term: term.next(),
        entries: Vec::new().into(),
        commit: LogIndex(0),
        stamp: Stamp::default(),
    };
    send(&cluster, 2, term.next(), append);
    let machine = cluster.machines.get_mut(&StoreId(3)).unwrap();
    let mut workers = machine.store.as_mut().unwrap().workers.iter_mut();
    let error = workers.find_map(|worker| worker.turn(&*cluster.clock).err()).expect("it stops");
    assert!(error.to_string().contains("has another entry"), "{error}");
    machine.sent.divergence.lock().take()
}

#[test]
fn a_contradiction_of_what_a_leader_has_committed_is_recorded() {
    let finding = contradict(|commit| MessageBody::Commit { commit }).expect("it is recorded");
    assert!(finding.starts_with("in region 1, leader "), "{finding}");
}

#[test]
fn a_contradiction_of_a_commit_point_from_an_election_proves_no_loss() {
    assert_eq!(contradict(|commit| MessageBody::PreVoteReply { granted: false, commit }), None);
}
