//! Memory use of a group. An idle group holds next to nothing, because a node may have a hundred
//! thousand groups. A group that applies slowly holds a bounded amount.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_raft::{
    AppendOutcome, Config, Configuration, Entry, Group, HardState, Identity, LogIndex,
    MAX_APPLYING_BYTES, MAX_UNAPPLIED_CACHE_FACTOR, Message, MessageBody, Payload, PeerId,
    Restored, RoleKind, Stamp, Term, Time,
};
use esker_raft_simulator::driver::{Borrowed, Disk, GROUP, Machine};
use esker_testing::heap;

#[global_allocator]
static ALLOCATOR: heap::Counting = &heap::INSTRUMENTED_SYSTEM;

const TERM: Term = Term(3);

/// The bytes that an idle peer may hold, on the heap and in the `Group` itself.
const MAX_IDLE_BYTES: usize = 1024;

struct Bench {
    /// The log reader, which all groups of a node share, as they share the settings.
    reader: Borrowed,
    config: Arc<Config>,
}

impl Bench {
    fn group(&self, now: Time) -> Group<Borrowed> {
        self.group_of(Configuration::of_voters([1, 2, 3].map(PeerId)), now)
    }

    fn alone(&self, now: Time) -> Group<Borrowed> {
        self.group_of(Configuration::of_voters([PeerId(1)]), now)
    }

    fn group_of(&self, configuration: Configuration, now: Time) -> Group<Borrowed> {
        let restored = Restored {
            hard_state: HardState { term: TERM, vote: None, commit: LogIndex(1) },
            configuration,
            compacted: (LogIndex(1), Term(1)),
            last: (LogIndex(1), Term(1)),
            applied: LogIndex(1),
        };
        let me = Identity { group: GROUP, peer: PeerId(1) };
        let (config, reader) = (Arc::clone(&self.config), self.reader.clone());
        Group::create(me, config, reader, restored, now).expect("a sensible group")
    }
}

fn from(peer: u64, term: Term, body: MessageBody) -> Message {
    Message { group: GROUP, from: PeerId(peer), to: PeerId(1), term, body }
}

/// Carries out every Ready at once. Returns the stamps that were sent.
fn work(group: &mut Group<Borrowed>, now: Time) -> Vec<Stamp> {
    let mut stamps = Vec::new();
    while let Some(ready) = group.ready() {
        for message in &ready.messages {
            if let MessageBody::Heartbeat { stamp, .. } | MessageBody::Append { stamp, .. } =
                message.body
            {
                stamps.push(stamp);
            }
        }
        group.persisted(now, ready.number);
        if let Some(entry) = ready.committed.last() {
            group.applied(entry.index);
        }
    }
    stamps
}

/// Makes the peer the leader of a group of three, and does some work until every peer has every
/// entry.
fn lead(group: &mut Group<Borrowed>, mut now: Time) -> Time {
    let taken = "a reply is accepted";
    group.campaign(now);
    work(group, now);
    let vote = MessageBody::VoteReply { granted: true, commit: Default::default() };
    group.step(now, from(2, TERM.next(), vote)).expect(taken);
    assert_eq!(group.role(), RoleKind::Leader);
    for _ in 0..50 {
        group.propose(now, Bytes::from_static(&[7; 1000])).expect("a leader proposes");
        let stamps = work(group, now);
        for peer in [2, 3] {
            let outcome = AppendOutcome::Accepted { match_index: group.last_index() };
            for &stamp in &stamps {
                let reply = MessageBody::AppendReply { outcome, stamp };
                group.step(now, from(peer, TERM.next(), reply)).expect(taken);
            }
        }
        work(group, now);
        now = now + Duration::from_millis(1);
    }
    assert_eq!(group.applied_index(), group.last_index());
    now
}

/// The counters belong to the process, so the parts of this test run one after the other.
#[test]
fn a_group_holds_little_when_it_is_idle_and_not_much_more_when_it_applies_slowly() {
    an_idle_group_of_three_costs_at_most_a_kibibyte_for_each_peer_and_allocates_nothing();
    the_cache_of_unapplied_entries_is_bounded();
    a_small_entry_does_not_hold_the_batch_that_it_came_in();
}

/// A follower gets one small entry with each of many large batches, whose other messages are for
/// other groups.
fn a_small_entry_does_not_hold_the_batch_that_it_came_in() {
    const BATCH: usize = 1 << 20;
    const BATCHES: u64 = 500;
    let bench = Bench {
        reader: Borrowed(Disk { machine: Machine::default(), ..Disk::default() }.shared()),
        config: Arc::new(Config { pre_vote: false, ..Config::default() }),
    };
    let held = heap::held_bytes();
    let mut follower = bench.group(Time(1));
    let mut last = (LogIndex(1), Term(1));
    for _ in 0..BATCHES {
        let ((prev_index, prev_term), stamp) = (last, Stamp::default());
        last = (prev_index.next(), TERM);
        let payload = Payload::Command(Bytes::from_static(&[7; 100]));
        let entries = vec![Entry { index: last.0, term: last.1, payload }].into();
        let body = MessageBody::Append { prev_index, prev_term, entries, commit: last.0, stamp };
        let mut batch = Vec::with_capacity(BATCH);
        from(2, TERM, body).encode(&mut batch);
        let length = batch.len();
        batch.resize(BATCH, 0);
        let append = Message::decode(Bytes::from(batch).slice(..length)).expect("it was encoded");
        follower.step(Time(1), append).expect("it is taken");
        work(&mut follower, Time(1));
    }
    assert_eq!(follower.applied_index(), last.0);
    let kept = heap::held_bytes() - held;
    println!("of {BATCHES} small entries in batches of a mebibyte, {} KiB are kept", kept >> 10);
    assert!(kept < BATCH, "{kept} bytes are kept");
}

/// Proposes a gibibyte without applying any of it, and checks that durable entries are evicted from
/// memory.
fn the_cache_of_unapplied_entries_is_bounded() {
    const ENTRY: usize = 1 << 20;
    let bench = Bench {
        reader: Borrowed(Disk { machine: Machine::default(), ..Disk::default() }.shared()),
        config: Arc::new(Config { pre_vote: false, ..Config::default() }),
    };
    let held = heap::held_bytes();
    let mut alone = bench.alone(Time(1));
    alone.campaign(Time(1));
    let mut handed_out = 0;
    for _ in 0..1024 {
        while let Some(ready) = alone.ready() {
            alone.persisted(Time(1), ready.number);
            handed_out += ready.committed.bytes();
        }
        alone.propose(Time(1), Bytes::from(vec![7; ENTRY])).expect("it leads, and commits");
    }
    let kept = heap::held_bytes() - held;
    let limit = bench.config.max_entry_cache_bytes * MAX_UNAPPLIED_CACHE_FACTOR + 4 * ENTRY;
    println!("of 1024 MiB, {} MiB were handed out and {} MiB kept", handed_out >> 20, kept >> 20);
    assert!(handed_out <= MAX_APPLYING_BYTES + 2 * ENTRY, "{handed_out} bytes were handed out");
    assert!(kept <= limit, "{kept} bytes are kept");
}

fn an_idle_group_of_three_costs_at_most_a_kibibyte_for_each_peer_and_allocates_nothing() {
    let bench = Bench {
        reader: Borrowed(Disk { machine: Machine::default(), ..Disk::default() }.shared()),
        config: Arc::new(Config { pre_vote: false, ..Config::default() }),
    };
    let held = heap::held_bytes();
    let mut follower = bench.group(Time(1));
    let cost = heap::held_bytes() - held + size_of::<Group<Borrowed>>();
    println!("an idle follower of three costs {cost} bytes");
    assert!(cost <= MAX_IDLE_BYTES, "an idle follower costs {cost} bytes");

    let allocations = heap::allocations();
    for millisecond in 0..900 {
        follower.tick(Time(1) + Duration::from_millis(millisecond));
        assert_eq!(follower.ready(), None);
    }
    assert_eq!(heap::allocations(), allocations, "an idle follower allocated");

    let now = Time(0) + Duration::from_secs(60);
    let held = heap::held_bytes();
    let mut leader = bench.group(now);
    let now = lead(&mut leader, now);
    let busy = heap::held_bytes() - held + size_of::<Group<Borrowed>>();
    // Without being asked, the group frees memory after a heartbeat interval without work.
    let mut later = now;
    for _ in 0..3 {
        later = later + Duration::from_millis(100);
        leader.tick(later);
        for stamp in work(&mut leader, later) {
            let reply = MessageBody::HeartbeatReply { stamp };
            leader.step(later, from(2, TERM.next(), reply.clone())).expect("it is taken");
            leader.step(later, from(3, TERM.next(), reply)).expect("it is taken");
        }
        assert_eq!(leader.ready(), None);
    }
    let cost = heap::held_bytes() - held + size_of::<Group<Borrowed>>();
    println!("a busy leader of three costs {busy} bytes, an idle one {cost} bytes");
    assert!(cost <= MAX_IDLE_BYTES, "an idle leader of three costs {cost} bytes");

    let allocations = heap::allocations();
    for millisecond in 0..90 {
        leader.tick(later + Duration::from_millis(millisecond));
        assert_eq!(leader.ready(), None);
    }
    assert_eq!(heap::allocations(), allocations, "an idle leader allocated");
}
