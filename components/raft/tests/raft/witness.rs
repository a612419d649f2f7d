//! Witness leadership: a witness leads for as long as it brings a voter with data closer to taking
//! over.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_raft::{
    AppendOutcome, CommitPoint, Config, Configuration, Entry, Group, HardState, Identity, LogIndex,
    Message, MessageBody, Payload, PeerId, Restored, RoleKind, Stamp, Term, Time,
};
use esker_raft_simulator::driver::{Borrowed, Disk, GROUP, Machine};

const START: Time = Time(1_000_000_000);
/// More than half an election timeout.
const STEP: Duration = Duration::from_millis(600);

/// Peer 1 of a group of three, which is a witness. The test plays the other two peers.
struct Witness {
    group: Group<Borrowed>,
    now: Time,
}

impl Witness {
    /// Creates a witness that has twenty entries from a failed leader, and leads in term 5.
    fn new() -> Witness {
        let witnesses = [PeerId(1)].into_iter().collect();
        let voters = Configuration::of_voters([1, 2, 3].map(PeerId));
        let restored = Restored {
            hard_state: HardState { term: Term(4), vote: None, commit: LogIndex(5) },
            configuration: Configuration { witnesses, ..voters },
            compacted: (LogIndex(5), Term(2)),
            last: (LogIndex(5), Term(2)),
            applied: LogIndex(5),
        };
        let config = Config { pre_vote: false, ..Config::default() };
        let reader = Borrowed(Disk { machine: Machine::default(), ..Disk::default() }.shared());
        let me = Identity { group: GROUP, peer: PeerId(1) };
        let group = Group::create(me, Arc::new(config), reader, restored, START);
        let mut witness = Witness { group: group.expect("a sensible group"), now: START };
        let payload = Payload::Command(Bytes::from_static(b"x"));
        let entry =
            |index| Entry { term: Term(4), index: LogIndex(index), payload: payload.clone() };
        let entries: Vec<Entry> = (6..26).map(entry).collect();
        let append = MessageBody::Append {
            prev_index: LogIndex(5),
            prev_term: Term(2),
            entries: entries.into(),
            commit: LogIndex(5),
            stamp: Stamp::default(),
        };
        witness.receive(3, 4, append);
        // The promise to that leader has run out.
        witness.now = START + STEP + STEP;
        witness.group.campaign(witness.now);
        witness.carry_out();
        let commit = CommitPoint::default();
        witness.receive(2, 5, MessageBody::VoteReply { granted: true, commit });
        assert!(witness.leads());
        witness
    }

    fn receive(&mut self, from: u64, term: u64, body: MessageBody) {
        let (from, to) = (PeerId(from), PeerId(1));
        let message = Message { group: GROUP, from, to, term: Term(term), body };
        self.group.step(self.now, message).expect("it is taken");
        self.carry_out();
    }

    fn carry_out(&mut self) {
        while let Some(ready) = self.group.ready() {
            self.group.persisted(self.now, ready.number);
        }
    }

    /// Advances the time by one step, and delivers a message from peer 2.
    fn receive_later(&mut self, body: impl FnOnce(Stamp) -> MessageBody) {
        self.now = self.now + STEP;
        self.receive(2, 5, body(Stamp { round: 0, sent: self.now }));
        self.group.tick(self.now);
        self.carry_out();
    }

    fn leads(&self) -> bool {
        self.group.role() == RoleKind::Leader
    }
}

#[test]
fn a_witness_leads_only_while_a_voter_with_data_catches_up() {
    let mut witness = Witness::new();
    for index in 6..16 {
        let outcome = AppendOutcome::Accepted { match_index: LogIndex(index) };
        witness.receive_later(|stamp| MessageBody::AppendReply { outcome, stamp });
        assert!(witness.leads(), "peer 2 has everything up to {index} and gets the rest");
    }
    witness.receive_later(|stamp| MessageBody::HeartbeatReply { stamp });
    assert!(witness.leads());
    witness.receive_later(|stamp| MessageBody::HeartbeatReply { stamp });
    assert!(!witness.leads(), "nobody comes closer");
}
