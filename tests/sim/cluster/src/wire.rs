//! The simulated transport between stores: packets in flight, and each store's outbox.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use esker_engine::{KvEngine, LogEngine};
use esker_model::{Peer, Region, RegionId, RegionReport, StoreId, Term};
use esker_node::store::outbox::{RegionLeader, ReportSink};
use esker_raft::{AppendOutcome, Message, MessageBody};
use esker_raftstore::envelope::Content;
use esker_raftstore::state::{RegionState, raft_state, region_state};
use esker_raftstore::{Envelope, HotRegion, Outbox, RegionSnapshotSource};
use esker_rpc::proto::esker::RaftMessage;
use esker_rpc::transport::{Frame, FrameBuilder, FrameReader};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::actors::hot_keys::HotKeys;
use crate::journal::Journal;
use crate::network::{Host, Network};

/// A packet in flight from one store to another.
pub struct Packet {
    pub from: Host,
    /// The sending machine's start count when it sent the packet.
    pub life: u64,
    pub sender: StoreId,
    pub to: StoreId,
    pub content: PacketContent,
}

pub enum PacketContent {
    /// A Raft message in the form that gRPC carries.
    Message(RaftMessage),
    /// A Raft message in the form that a peer stream carries.
    Frame(FrameBuilder),
    Snapshot(RaftMessage, Box<RegionSnapshotSource>),
}

/// Reads a frame as the receiver of a peer stream does.
pub fn read_frame(sent: &FrameBuilder) -> Frame {
    let (mut reader, mut bytes) = (FrameReader::default(), sent.as_bytes());
    loop {
        let count = reader.fill(|space| bytes.read(space)).expect("a slice can be read");
        assert!(count > 0, "the frame is complete");
        if let Some(frame) = reader.next_frame().expect("the network corrupts nothing") {
            return frame;
        }
    }
}

/// All packets in flight, ordered by arrival time.
#[derive(Default)]
pub struct Wire {
    packets: BTreeMap<(Instant, u64), Packet>,
    sent: u64,
}

impl Wire {
    /// Queues a packet to arrive at `at`.
    pub fn put(&mut self, at: Instant, packet: Packet) {
        self.sent += 1;
        self.packets.insert((at, self.sent), packet);
    }

    /// Removes and returns the packets that have arrived by `now`.
    pub fn due(&mut self, now: Instant) -> Vec<Packet> {
        let later = self.packets.split_off(&(now, u64::MAX));
        std::mem::replace(&mut self.packets, later).into_values().collect()
    }
}

/// The stores that claim to lead each region.
#[derive(Default)]
pub struct Leaders(BTreeMap<RegionId, BTreeMap<Host, Term>>);

impl Leaders {
    fn heard(&mut self, region: RegionId, term: Term, host: Host, leads: bool) {
        let leaders = self.0.entry(region).or_default();
        if leads {
            leaders.insert(host, term);
        } else {
            leaders.remove(&host);
        }
    }

    /// Forgets the leaderships of a host that has stopped.
    pub fn end(&mut self, host: Host) {
        for leaders in self.0.values_mut() {
            leaders.remove(&host);
        }
    }

    /// The newest term and leader of each region.
    pub fn newest(&self) -> BTreeMap<RegionId, (Term, Host)> {
        let newest = |leaders: &BTreeMap<Host, Term>| {
            leaders.iter().map(|(host, term)| (*term, *host)).max()
        };
        self.0.iter().filter_map(|(region, leaders)| Some((*region, newest(leaders)?))).collect()
    }

    /// The hosts that claim to lead a region, newest first. There are several until deposed leaders
    /// learn of it.
    pub fn of(&self, region: RegionId) -> Vec<Host> {
        let mut leaders: Vec<(Term, Host)> = self
            .0
            .get(&region)
            .map(|leaders| leaders.iter().map(|(host, term)| (*term, *host)).collect())
            .unwrap_or_default();
        leaders.sort_by(|a, b| b.cmp(a));
        leaders.into_iter().map(|(_, host)| host).collect()
    }
}

/// The outbox of one store.
pub struct SimulatedOutbox {
    pub host: Host,
    pub life: u64,
    pub store: StoreId,
    pub report_sink: ReportSink,
    pub wire: Arc<Mutex<Wire>>,
    pub network: Network,
    /// The host of each store.
    pub hosts: Arc<Mutex<BTreeMap<StoreId, Host>>>,
    pub leaders: Arc<Mutex<Leaders>>,
    pub kv: KvEngine,
    pub log: LogEngine,
    pub journal: Journal,
}

impl SimulatedOutbox {
    fn put(&self, to: StoreId, content: PacketContent) -> bool {
        let Some(there) = self.hosts.lock().get(&to).copied() else { return false };
        let Some(delay) = self.network.delivery_delay(self.host, there) else { return false };
        let (from, life, sender) = (self.host, self.life, self.store);
        let packet = Packet { from, life, sender, to, content };
        self.wire.lock().put(Instant::now() + delay, packet);
        true
    }

    /// Checks that a vote or an acknowledgement is in the log before its message is sent.
    fn check_durability(&self, region: RegionId, message: &Message) {
        let broken = |what: String| {
            // A removed peer has deleted its log, but may still send messages that it queued
            // before.
            if let Ok(Some(RegionState::Tombstone { peer, .. })) = region_state(&self.kv, region)
                && peer == message.from
            {
                return;
            }
            let what = format!("{} to {}: {what}", self.host, message.to);
            self.journal.violated("what a message promises is in the log", what);
        };
        let stored = match raft_state(&self.log, region) {
            Ok(stored) => stored,
            Err(error) => return broken(error.to_string()),
        };
        match message.body {
            MessageBody::VoteReply { granted: true, .. } => {
                let kept = stored.is_some_and(|stored| {
                    let known = stored.hard_state;
                    known.term > message.term
                        || known.term == message.term && known.vote == Some(message.to)
                });
                if !kept {
                    broken(format!("region {region}: a vote in {} over {stored:?}", message.term));
                }
            }
            MessageBody::AppendReply {
                outcome: AppendOutcome::Accepted { match_index }, ..
            } => {
                let kept = stored.is_some_and(|stored| {
                    stored.hard_state.term > message.term
                        || stored.hard_state.term == message.term && stored.last >= match_index
                });
                if !kept {
                    broken(format!(
                        "region {region}: index {match_index} in {} over {stored:?}",
                        message.term
                    ));
                }
            }
            MessageBody::Vote { .. } => {
                let kept = stored.is_some_and(|stored| stored.hard_state.term >= message.term);
                if !kept {
                    broken(format!(
                        "region {region}: a candidate of {} over {stored:?}",
                        message.term
                    ));
                }
            }
            _ => {}
        }
    }
}

impl Outbox for SimulatedOutbox {
    fn send(&self, message: Envelope) {
        if let Content::Consensus(consensus) = &message.content {
            self.check_durability(message.address.region, &consensus.message);
        }
        let to = message.address.to.store;
        // Every run uses both forms, so that the receiver's code for each is tested.
        let content = if (self.store.0 ^ to.0 ^ self.life).is_multiple_of(4) {
            PacketContent::Message(message.into_wire())
        } else {
            let mut frame = FrameBuilder::default();
            frame.push(message);
            frame.seal();
            PacketContent::Frame(frame)
        };
        self.put(to, content);
    }

    fn send_snapshot(&self, message: Envelope, source: RegionSnapshotSource) {
        let (to, region) = (message.address.to.store, message.address.region);
        self.journal.trace(self.host, format_args!("sends {to} a snapshot of region {region}"));
        self.journal.count("snapshots sent");
        // The sender learns the outcome from `Machine::snapshot_sent`, also if the snapshot is
        // lost.
        let (from, life, sender) = (self.host, self.life, self.store);
        let there = self.hosts.lock().get(&to).copied();
        let delivery_delay = there.and_then(|there| self.network.delivery_delay(self.host, there));
        let content = PacketContent::Snapshot(message.into_wire(), Box::new(source));
        let packet = Packet { from, life, sender, to, content };
        // A lost snapshot is addressed to no store and arrives late, so that its sender learns of
        // the failure.
        let to = if delivery_delay.is_some() { packet.to } else { StoreId(0) };
        let delay = delivery_delay.unwrap_or(std::time::Duration::from_millis(500)) * 4;
        self.wire.lock().put(Instant::now() + delay, Packet { to, ..packet });
    }

    fn report_region(&self, report: RegionReport) {
        self.report_sink.report_region(report);
    }

    fn report_split(&self, regions: Vec<Region>) {
        self.report_sink.report_split(regions);
    }

    fn region_oversized(&self, region: RegionId) {
        self.journal.count("regions outgrown");
        self.report_sink.region_oversized(region);
    }

    fn region_hot(&self, hot: HotRegion) {
        self.journal.count("regions hot");
        if !HotKeys::may_split_at(&hot.key) {
            let what = format!("{}: {hot:?}", self.host);
            self.journal.violated("load that cannot be split is left alone", what);
        }
        self.report_sink.region_hot(hot);
    }

    fn replica_may_be_stale(&self, region: RegionId) {
        self.journal.count("stale peers");
        self.report_sink.replica_may_be_stale(region);
    }

    fn leadership(&self, region: RegionId, term: Term, leader: Option<Peer>, here: bool) {
        if here {
            self.journal.trace(self.host, format_args!("leads region {region} in term {term}"));
        }
        self.leaders.lock().heard(region, term, self.host, here);
        self.report_sink.leadership(RegionLeader { term, leader, here });
    }

    fn knows_store(&self, store: StoreId) -> bool {
        self.report_sink.knows_store(store)
    }
}
