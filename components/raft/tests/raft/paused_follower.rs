//! Paused replication: a peer whose node has no space for entries gets none, and catches up when it
//! is resumed.

use std::sync::Arc;

use bytes::Bytes;
use esker_raft::{
    AppendOutcome, CommitPoint, Config, Configuration, Group, HardState, Identity, LogIndex,
    Message, MessageBody, PeerId, Restored, RoleKind, Stamp, Term, Time,
};
use esker_raft_simulator::driver::{Borrowed, Disk, GROUP, Machine};

const NOW: Time = Time(1_000_000_000);
const STAMP: Stamp = Stamp { round: 0, sent: NOW };

/// Peer 1 of a group of three. The test plays the other two peers.
struct Leader(Group<Borrowed>);

impl Leader {
    /// Creates a leader whose first entry, at index 6, is on every peer.
    fn new() -> Leader {
        let restored = Restored {
            hard_state: HardState { term: Term(4), vote: None, commit: LogIndex(5) },
            configuration: Configuration::of_voters([1, 2, 3].map(PeerId)),
            compacted: (LogIndex(5), Term(2)),
            last: (LogIndex(5), Term(2)),
            applied: LogIndex(5),
        };
        let config = Config { pre_vote: false, ..Config::default() };
        let reader = Borrowed(Disk { machine: Machine::default(), ..Disk::default() }.shared());
        let me = Identity { group: GROUP, peer: PeerId(1) };
        let group = Group::create(me, Arc::new(config), reader, restored, NOW);
        let mut leader = Leader(group.expect("a sensible group"));
        leader.0.campaign(NOW);
        leader.appends();
        leader.receive(2, MessageBody::VoteReply { granted: true, commit: CommitPoint::default() });
        assert_eq!(leader.0.role(), RoleKind::Leader);
        assert_eq!(leader.appends(), [(2, 1), (3, 1)]);
        leader.accepts(2, 6);
        leader.accepts(3, 6);
        assert!(leader.appends().is_empty());
        leader
    }

    fn receive(&mut self, from: u64, body: MessageBody) {
        let message =
            Message { group: GROUP, from: PeerId(from), to: PeerId(1), term: Term(5), body };
        self.0.step(NOW, message).expect("it is taken");
    }

    fn accepts(&mut self, peer: u64, index: u64) {
        let outcome = AppendOutcome::Accepted { match_index: LogIndex(index) };
        self.receive(peer, MessageBody::AppendReply { outcome, stamp: STAMP });
    }

    /// Processes all Readies. Returns the recipient and the number of entries of each append.
    fn appends(&mut self) -> Vec<(u64, usize)> {
        let mut appends = Vec::new();
        while let Some(ready) = self.0.ready() {
            for message in &ready.messages {
                if let MessageBody::Append { entries, .. } = &message.body {
                    appends.push((message.to.0, entries.len()));
                }
            }
            self.0.persisted(NOW, ready.number);
            if let Some(entry) = ready.committed.last() {
                self.0.applied(entry.index);
            }
        }
        appends
    }
}

#[test]
fn a_paused_follower_gets_no_entries_and_catches_up_when_resumed() {
    let mut leader = Leader::new();
    leader.0.pause_replication(&[PeerId(3)]);
    for index in 7..10 {
        leader.0.propose(NOW, Bytes::from_static(b"x")).expect("a leader proposes");
        assert_eq!(leader.appends(), [(2, 1)]);
        leader.accepts(2, index);
        assert!(leader.appends().is_empty());
    }
    assert_eq!(leader.0.commit_index(), LogIndex(9), "the others decide");
    leader.receive(3, MessageBody::HeartbeatReply { stamp: STAMP });
    assert_eq!(leader.appends(), [(3, 0)], "it is asked, and gets nothing");
    leader.0.pause_replication(&[]);
    assert_eq!(leader.appends(), [(3, 3)]);
}
