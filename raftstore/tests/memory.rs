//! Tests of the memory that a store retains of messages that came in large batches.
//!
//! The fields of a message are slices of the batch that it arrived in, so a single retained field
//! pins the whole batch. The allocation counter is process-wide, so there is only one test.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use esker_engine::{Cf, EngineOptions, KvEngine, LogEngine, MemoryEnv};
use esker_model::{
    Clock, Epoch, KeyRange, LogIndex, NewRegion, Peer, PeerId, Region, RegionId, RegionReport,
    StoreId, Term, Time,
};
use esker_raft::{CommitPoint, Entry, GroupId, Message, MessageBody, Payload, Stamp};
use esker_raftstore::command::{Body, Command, Split, Write};
use esker_raftstore::config::{INITIAL_INDEX, INITIAL_TERM};
use esker_raftstore::envelope::{Address, Consensus, Content};
use esker_raftstore::state::bootstrap_region;
use esker_raftstore::{
    Envelope, Mutation, Outbox, Parts, RegionSnapshotSource, Store, StoreConfig,
};
use esker_rpc::proto::esker::{self, RaftBatch, RaftMessage, raft_message};
use esker_testing::heap;
use prost::Message as _;

#[global_allocator]
static ALLOCATOR: heap::Counting = &heap::INSTRUMENTED_SYSTEM;

/// The size of a batch. `BATCHES` is the number of batches for each kind of message.
const BATCH: usize = 4 << 20;
const BATCHES: u64 = 60;

const REGION: RegionId = RegionId(7);
const EPOCH: Epoch = Epoch::FIRST;
const TERM: Term = Term(INITIAL_TERM + 1);

struct Nowhere;

impl Outbox for Nowhere {
    fn send(&self, _: Envelope) {}
    fn send_snapshot(&self, _: Envelope, _: RegionSnapshotSource) {}
    fn report_region(&self, _: RegionReport) {}
    fn report_split(&self, _: Vec<Region>) {}
    fn leadership(&self, _: RegionId, _: Term, _: Option<Peer>, _: bool) {}
}

/// A stopped clock, so that no peer campaigns.
struct Noon;

impl Clock for Noon {
    fn now(&self) -> Time {
        Time(1_000_000_000)
    }

    fn wall_ms(&self) -> u64 {
        0
    }
}

/// A store with a follower of one region.
struct Follower {
    store: Store,
    last: (LogIndex, Term),
}

impl Follower {
    fn new() -> Follower {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let kv = KvEngine::open(Path::new("/kv"), &options).expect("an engine");
        let log = LogEngine::open(Path::new("/log"), &options).expect("an engine");
        let peers = (1..=3).map(|id| Peer::voter(PeerId(id), StoreId(id))).collect();
        let region = Region { id: REGION, range: KeyRange::all(), epoch: EPOCH, peers };
        bootstrap_region(&kv, &log, StoreId(1), &region).expect("it is written");
        let parts = Parts {
            store: StoreId(1),
            kv,
            log,
            snapshots: "/snap".into(),
            config: StoreConfig { workers: 1, apply_workers: 1, ..StoreConfig::default() },
            outbox: Arc::new(Nowhere),
            clock: Arc::new(Noon),
        };
        let store = Store::open(parts).expect("the store opens");
        Follower { store, last: (LogIndex(INITIAL_INDEX), Term(INITIAL_TERM)) }
    }

    /// Delivers a message as a small part of a large batch.
    fn hear(&mut self, region: RegionId, body: MessageBody, creates: Option<KeyRange>) {
        let (from, to) = (Peer::voter(PeerId(2), StoreId(2)), Peer::voter(PeerId(1), StoreId(1)));
        let group = GroupId(region.0);
        let message = Message { group, from: from.id, to: to.id, term: TERM, body };
        let consensus = Consensus { message, applied: LogIndex(0), creates, short_timeout: None };
        let address = Address { region, from, to, epoch: EPOCH };
        let message = address.with(Content::Consensus(Box::new(consensus)));
        let rest = esker::Consensus { message: vec![0; BATCH].into(), ..Default::default() };
        let content = Some(raft_message::Content::Consensus(rest));
        let messages = vec![message, RaftMessage { content, ..Default::default() }];
        let received = Bytes::from(RaftBatch { messages, ..Default::default() }.encode_to_vec());
        let batch = RaftBatch::decode(received).expect("it was encoded");
        let [message, _] = <[RaftMessage; 2]>::try_from(batch.messages).expect("there are two");
        self.store.handle.raft_message(message);
        self.settle();
    }

    /// The leader sends an entry that is committed.
    fn append(&mut self, body: Body) {
        let ((prev_index, prev_term), stamp) = (self.last, Stamp::default());
        self.last = (prev_index.next(), TERM);
        let payload = Payload::Command(Command { epoch: EPOCH, body }.encode());
        let entries = vec![Entry { index: self.last.0, term: TERM, payload }].into();
        let commit = self.last.0;
        let append = MessageBody::Append { prev_index, prev_term, entries, commit, stamp };
        self.hear(REGION, append, None);
    }

    fn settle(&mut self) {
        let Store { workers, log_writer, appliers, .. } = &mut self.store;
        loop {
            let mut is_busy = workers[0].turn(&Noon).expect("a turn");
            is_busy |= log_writer.turn().expect("a turn");
            is_busy |= appliers[0].turn().expect("a turn");
            if !is_busy {
                return;
            }
        }
    }
}

/// The growth of the heap while `happens` runs.
fn growth(happens: impl FnOnce()) -> usize {
    let before = heap::held_bytes();
    happens();
    heap::held_bytes().saturating_sub(before)
}

#[test]
fn a_retained_message_does_not_pin_its_batch() {
    let mut follower = Follower::new();
    let entries = growth(|| {
        for n in 0..BATCHES {
            let key = format!("key-{n:03}").into();
            let put = Mutation::Put { cf: Cf::Default, key, value: Bytes::from_static(&[7; 100]) };
            follower.append(Body::Write(Write { mutations: vec![put], ..Write::default() }));
        }
    });
    let applied = follower.store.handle.engine().get(Cf::Default, b"key-059").expect("it is read");
    assert!(applied.is_some(), "the entries are applied");
    println!("{BATCHES} entries hold {entries} bytes");

    let early = growth(|| {
        for n in 0..BATCHES {
            let (last_index, last_term) = (LogIndex(INITIAL_INDEX), Term(INITIAL_TERM));
            let commit = CommitPoint::default();
            let vote = MessageBody::Vote { last_index, last_term, transfer: false, commit };
            let range = KeyRange::new("a".into(), Some("m".into())).expect("a range");
            follower.hear(RegionId(100 + n), vote, Some(range));
        }
    });
    println!("{BATCHES} early messages hold {early} bytes");

    let split = growth(|| {
        let new = NewRegion { id: RegionId(99), peers: [91, 92, 93].map(PeerId).to_vec() };
        let (keys, regions) = (vec![Bytes::from_static(b"m")], vec![new]);
        follower.append(Body::Split(Split { keys, regions, right_derive: true }));
        // What is left of the entry itself goes when later entries come, or none.
        follower.store.handle.engine().persist().expect("it is written");
    });
    let region = follower.store.handle.delegates().get(REGION).expect("it is here").descriptor();
    assert_eq!(region.range, KeyRange::from(Bytes::from_static(b"m")));
    println!("a split holds {split} bytes");

    for held in [entries, early, split] {
        assert!(held < BATCH / 4, "{held} bytes are held");
    }
}
