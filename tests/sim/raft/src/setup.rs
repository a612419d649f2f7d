//! The initial state and the settings of a simulated cluster.

use std::time::Duration;

use esker_raft::{Config, Configuration, HardState, LogIndex, PeerId, PeerSet, Term};

use super::driver::{Disk, EntryLog, Machine, Settings};

/// The rate of an accurate clock, in local nanoseconds per thousand true ones.
pub const TRUE_RATE: u64 = 1000;

/// The initial reading of every peer's clock, before its own offset is added.
pub const EPOCH: u64 = 1_000_000_000;

/// The identity, priority, seed and clock of one peer.
#[derive(Clone, PartialEq, Debug)]
pub struct PeerSetup {
    pub id: PeerId,
    pub priority: i32,
    pub seed: u64,
    /// The rate of its clock, in local nanoseconds per thousand true ones.
    pub rate: u64,
    /// How far its clock is ahead of the epoch at the beginning, in nanoseconds.
    pub ahead: u64,
}

impl PeerSetup {
    /// A peer with the default priority and an accurate clock.
    pub fn plain(id: PeerId) -> Self {
        PeerSetup { id, priority: 0, seed: id.0, rate: TRUE_RATE, ahead: 0 }
    }
}

/// A new cluster of initial members and empty peers. The initial members' logs begin after index 1
/// of term 1, so a new peer can learn the members only from a snapshot. With `fresh`, the initial
/// members have their configuration and nothing else.
#[derive(Clone, Debug)]
pub struct Setup {
    pub members: Configuration,
    /// All peers, in the order of their ids.
    pub peers: Vec<PeerSetup>,
    /// The settings of all peers. The seed is each peer's own.
    pub config: Config,
    pub lazy_sync: bool,
    /// Cores wait for entries that they read back.
    pub slow_reads: bool,
    /// Initial members begin in term 0 before index 1. No other peer can then learn the members, so
    /// no other peer can join.
    pub fresh: bool,
    /// The group may quiesce, relying on store liveness.
    pub quiesce: bool,
}

impl Default for Setup {
    fn default() -> Self {
        let config = Config {
            election_timeout: Duration::from_millis(100),
            heartbeat_interval: Duration::from_millis(20),
            ..Config::default()
        };
        let members = Configuration::default();
        Setup {
            members,
            peers: Vec::new(),
            config,
            lazy_sync: false,
            slow_reads: false,
            fresh: false,
            quiesce: false,
        }
    }
}

impl Setup {
    /// The disk that a peer begins with.
    pub fn disk(&self, id: PeerId) -> Disk {
        let reads_later = self.slow_reads;
        if !self.members.contains(id) {
            return Disk { reads_later, ..Disk::default() };
        }
        let start = if self.fresh { (LogIndex(0), Term(0)) } else { (LogIndex(1), Term(1)) };
        let machine = Machine {
            index: start.0,
            term: start.1,
            digest: 0,
            has_data: !self.members.is_witness(id),
            configuration: self.members.clone(),
        };
        let hard_state = HardState { term: start.1, vote: None, commit: start.0 };
        Disk { hard_state, log: EntryLog::after(start), machine, reads_later, ..Disk::default() }
    }

    /// A peer's settings.
    pub fn settings(&self, peer: &PeerSetup) -> Settings {
        Settings {
            config: self.config.clone(),
            priority: peer.priority,
            seed: peer.seed,
            lazy_sync: self.lazy_sync,
            quiesce: self.quiesce,
        }
    }
}

fn format_peers(peers: &PeerSet) -> String {
    let peers: Vec<_> = peers.iter().map(PeerId::to_string).collect();
    peers.join(" ")
}

/// The members of a configuration, as text.
pub fn format_members(members: &Configuration) -> String {
    let mut text = format!("voters {}", format_peers(&members.voters));
    let more = [
        (" and ", format_peers(&members.voters_outgoing)),
        (", learners ", format_peers(&members.learners)),
        (", learners next ", format_peers(&members.learners_next)),
        (", witnesses ", format_peers(&members.witnesses)),
    ];
    for (label, peers) in more.into_iter().filter(|(_, peers)| !peers.is_empty()) {
        text += label;
        text += &peers;
    }
    text
}
