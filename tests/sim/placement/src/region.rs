//! The true state of a simulated region. Placement learns it from heartbeats, a little later.

use esker_model::{
    DownPeer, Epoch, KeyRange, Peer, PeerChange, PeerId, PeerLocation, RegionId, RegionReport,
    Role, Term, Traffic,
};

use crate::event_queue::Millis;
use crate::heartbeats::HeartbeatTimer;

/// The bytes that each request reads or writes.
const REQUEST_BYTES: u64 = 1 << 10;
/// How long a leader's heartbeats name a region that was merged into its own.
const MERGE_REPORT_MS: Millis = 960_000;

/// The load on a region, in requests a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub reads: u64,
    /// Writes that replace values, and so take no further space.
    pub writes: u64,
    /// Writes that add keys at the region's end.
    pub appends: u64,
}

impl Load {
    pub fn requests(&self) -> u64 {
        self.reads + self.writes + self.appends
    }

    /// The load on the first `part` bytes of a region of `whole` bytes. That part gets no appends,
    /// because they go to the region's end.
    pub fn of_first(&self, part: u64, whole: u64) -> Load {
        let share = |requests: u64| requests * part / whole.max(1);
        Load { reads: share(self.reads), writes: share(self.writes), appends: 0 }
    }

    pub fn without(&self, other: Load) -> Load {
        Load {
            reads: self.reads.saturating_sub(other.reads),
            writes: self.writes.saturating_sub(other.writes),
            appends: self.appends.saturating_sub(other.appends),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Region {
    pub descriptor: esker_model::Region,
    /// `None` during an election, or while the region has no quorum.
    pub leader: Option<Peer>,
    pub term: u64,
    /// The replicas that wait for their snapshot.
    pub filling: Vec<PeerId>,
    pub bytes: u64,
    pub load: Load,
    pub heartbeat_timer: HeartbeatTimer,
    /// When it was last split.
    pub split_at_ms: Millis,
    /// The traffic since the last heartbeat.
    used: Traffic,
    /// The time up to which `used` has been counted.
    counted: Millis,
    /// Regions that were merged into it, and when.
    merged: Vec<(Millis, RegionId)>,
}

impl Region {
    pub fn new(
        descriptor: esker_model::Region,
        leader: Peer,
        bytes: u64,
        load: Load,
        now: Millis,
    ) -> Region {
        Region {
            descriptor,
            leader: Some(leader),
            term: 6,
            filling: Vec::new(),
            bytes,
            load,
            heartbeat_timer: HeartbeatTimer::at(now),
            split_at_ms: now,
            used: Traffic::default(),
            counted: now,
            merged: Vec::new(),
        }
    }

    /// An initial region, which the first of `peers` leads.
    pub fn bootstrap(id: RegionId, range: KeyRange, peers: Vec<Peer>, bytes: u64) -> Region {
        let leader = peers[0];
        let descriptor = esker_model::Region { id, range, epoch: Epoch::FIRST, peers };
        Region::new(descriptor, leader, bytes, Load::default(), 0)
    }

    /// Adds the traffic up to `now` to the counters.
    pub fn pass(&mut self, now: Millis) {
        let millis = now.saturating_sub(std::mem::replace(&mut self.counted, now));
        let count = |a_second: u64| a_second * millis / 1_000;
        let (reads, appends) = (count(self.load.reads), count(self.load.appends));
        let writes = count(self.load.writes) + appends;
        self.used.keys_read += reads;
        self.used.bytes_read += reads * REQUEST_BYTES;
        self.used.keys_written += writes;
        self.used.bytes_written += writes * REQUEST_BYTES;
        self.bytes += appends * REQUEST_BYTES;
    }

    /// Builds the leader's heartbeat, and resets the traffic counters.
    pub fn report(&mut self, now: Millis, leader: Peer, down: Vec<DownPeer>) -> RegionReport {
        self.pass(now);
        let is_idle = self.load.requests() == 0 && self.filling.is_empty();
        self.heartbeat_timer.report(now, self.descriptor.id, is_idle);
        self.merged.retain(|(at, _)| now - at < MERGE_REPORT_MS);
        let traffic = Traffic {
            requests_per_second: Some(self.load.requests()),
            ..std::mem::take(&mut self.used)
        };
        RegionReport {
            region: self.descriptor.clone(),
            leader,
            term: Some(Term(self.term)),
            down,
            pending: self.filling.clone(),
            traffic,
            approximate_size: self.bytes,
            approximate_keys: 0,
            absorbed: self.merged.iter().map(|(_, region)| *region).collect(),
            rests: self.heartbeat_timer.is_quiescent(),
        }
    }

    pub fn lead(&mut self, leader: Peer) {
        self.leader = Some(leader);
        self.term += 1;
    }

    /// Applies a membership change as the region's Raft group would. Returns the new replicas that
    /// need a snapshot.
    pub fn change(&mut self, changes: &[PeerChange]) -> Vec<PeerLocation> {
        let peers = &mut self.descriptor.peers;
        let votes = |change: &&PeerChange| match change {
            PeerChange::AddVoter(_) | PeerChange::AddWitness(_) => true,
            PeerChange::AddLearner(location) | PeerChange::Remove(location) => {
                peers.iter().any(|peer| peer.id == location.peer && peer.role == Role::Voter)
            }
        };
        let is_joint = changes.iter().filter(votes).count() > 1;
        let voting = if is_joint { Role::IncomingVoter } else { Role::Voter };
        let leaving = if is_joint { Role::DemotingVoter } else { Role::Learner };
        let mut new = Vec::new();
        for change in changes {
            let location = change.location();
            let known = peers.iter().position(|peer| peer.id == location.peer);
            match (change, known) {
                (PeerChange::AddVoter(_), Some(at)) => peers[at].role = voting,
                (PeerChange::AddLearner(_), Some(at)) => peers[at].role = leaving,
                (PeerChange::AddVoter(_), None) => {
                    peers.push(location.with(voting));
                    new.push(location);
                }
                (PeerChange::AddLearner(_), None) => {
                    peers.push(location.with(Role::Learner));
                    new.push(location);
                }
                (PeerChange::AddWitness(_), None) => {
                    peers.push(Peer { witness: true, ..location.with(voting) });
                }
                (PeerChange::Remove(_), Some(at)) if is_joint && peers[at].witness => {
                    peers[at].role = leaving;
                }
                (PeerChange::Remove(_), Some(at)) => {
                    peers.remove(at);
                }
                (PeerChange::AddWitness(_), Some(_)) | (PeerChange::Remove(_), None) => {}
            }
        }
        self.descriptor.epoch.conf_ver += changes.len() as u64;
        self.forget_removed_peers();
        new
    }

    /// Leaves a joint configuration.
    pub fn settle(&mut self) {
        let peers = &mut self.descriptor.peers;
        let changed = peers.iter().filter(|peer| peer.role.is_joint()).count();
        peers.retain(|peer| !(peer.witness && peer.role == Role::DemotingVoter));
        for peer in peers {
            peer.role = match peer.role {
                Role::IncomingVoter => Role::Voter,
                Role::DemotingVoter => Role::Learner,
                role => role,
            };
        }
        self.descriptor.epoch.conf_ver += changed as u64;
        self.forget_removed_peers();
    }

    fn forget_removed_peers(&mut self) {
        let region = &self.descriptor;
        self.filling.retain(|filling| region.peer(*filling).is_some());
    }

    /// Merges the neighbour `source` into this region.
    pub fn commit_merge(&mut self, source: Region, now: Millis) {
        self.pass(now);
        let (ours, theirs) = (&mut self.descriptor, &source.descriptor);
        ours.range = ours.range.spanning(&theirs.range);
        ours.epoch.version = ours.epoch.version.max(theirs.epoch.version) + 1;
        self.bytes += source.bytes;
        self.load.reads += source.load.reads;
        self.load.writes += source.load.writes;
        self.load.appends += source.load.appends;
        self.merged.push((now, theirs.id));
    }
}
