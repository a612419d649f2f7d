//! A follower whose disk hangs: the replies that wait for it are bounded, and it replies again afterwards.

use std::sync::Arc;

use esker_raft::{
    Config, Configuration, Entries, Group, HardState, Identity, LogIndex, MAX_REPLY_READIES,
    Message, MessageBody, PeerId, Ready, Restored, Stamp, Term, Time,
};
use esker_raft_simulator::driver::{Borrowed, Disk, GROUP};

const NOW: Time = Time(1_000_000_000);
const STAMP: Stamp = Stamp { round: 0, sent: NOW };
const LAST: LogIndex = LogIndex(5);

/// Peer 1 of 1, 2 and 3, in term 4.
fn follower() -> Group<Borrowed> {
    let restored = Restored {
        hard_state: HardState { term: Term(4), vote: None, commit: LAST },
        configuration: Configuration::of_voters([1, 2, 3].map(PeerId)),
        compacted: (LAST, Term(2)),
        last: (LAST, Term(2)),
        applied: LAST,
    };
    let me = Identity { group: GROUP, peer: PeerId(1) };
    let reader = Borrowed(Disk::default().shared());
    Group::new(me, Arc::new(Config::default()), reader, restored, NOW).expect("a sensible group")
}

/// Delivers a message of peer 2, which leads in `term`.
fn receive(group: &mut Group<Borrowed>, term: u64, body: &MessageBody) -> Option<Ready> {
    let (term, body) = (Term(term), body.clone());
    let message = Message { group: GROUP, from: PeerId(2), to: PeerId(1), term, body };
    group.step(NOW, message).expect("it is taken");
    group.ready()
}

#[test]
fn replies_do_not_pile_up_behind_a_write_that_hangs() {
    let probe = |prev_index| MessageBody::Append {
        prev_index,
        prev_term: Term(2),
        entries: Entries::default(),
        commit: LAST,
        stamp: STAMP,
    };
    let heartbeat = MessageBody::Heartbeat { commit: LAST, stamp: STAMP };
    for body in [heartbeat, probe(LAST), probe(LAST.next())] {
        let mut group = follower();
        assert!(receive(&mut group, 5, &body).expect("a new term").must_sync);
        let replies: usize = (0..1_000)
            .filter_map(|_| receive(&mut group, 5, &body))
            .map(|ready| ready.messages.len() + ready.messages_after_persist.len())
            .sum();
        assert_eq!(replies, usize::from(MAX_REPLY_READIES), "{body:?}");

        let write = receive(&mut group, 6, &body).expect("a new term");
        assert_eq!(write.messages_after_persist.len(), 1, "a write keeps its reply: {body:?}");
        group.persisted(NOW, write.number);
        let ready = receive(&mut group, 6, &body).expect("a reply");
        assert_eq!(ready.messages.len() + ready.messages_after_persist.len(), 1, "{body:?}");
    }
}
