//! The consistency check: a comparison of the checksums of a region's replicas.
//!
//! Replicas apply the same log, so their data must be identical as of any one entry. Data that
//! differs was changed outside the store's control: by a memory fault before it was checksummed, by
//! a tool, or by a bug.
//!
//! 1. The region's leader proposes an entry that changes nothing ([`Body::Checksum`]).
//! 2. Each replica takes a view of its data as of exactly this entry. The store's [`Checker`] reads
//!    the view and computes the checksum.
//! 3. The replicas send each other their checksums, and each compares them ([`Check`]). So a leader
//!    learns if its own data is corrupt, and so does its successor.
//! 4. The majority's checksum is taken as correct. A replica with a different one stops serving,
//!    and the leader removes it from the region (`consistency/peer.rs`). Placement then creates a
//!    new one.
//!
//! Without such a majority, the correct replica is unknown. The leader then reports that the
//! replicas differ, and nothing else happens.
//!
//! [`Body::Checksum`]: crate::command::Body::Checksum

mod checker;
mod peer;

use esker_model::{Peer, Region, Role};
use esker_raft::{LogIndex, PeerId, Time};

use crate::config::{CHECK_POLL_INTERVAL, CHECK_TIMEOUT};
use crate::error::RequestError;
use crate::message::Reply;
use crate::split::size_scan::RegionChecksum;

pub use checker::Checker;
pub(crate) use checker::ChecksumTask;

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionCheck {
    /// The entry as of which the replicas were compared.
    pub index: LogIndex,
    /// The region's replicas when the check began.
    pub replicas: Vec<CheckedReplica>,
}

/// The result of a check for one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedReplica {
    pub peer: Peer,
    pub finding: Finding,
    /// `None` if no checksum arrived.
    pub checksum: Option<RegionChecksum>,
}

/// How a replica compares with the others. Worse findings compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Finding {
    /// Its data matches the others'.
    Same,
    /// The replica's checksum did not arrive in time.
    Missing,
    /// The replicas differ, and there is no majority to decide which is correct.
    Differs,
    /// The replica's data differs from that of a majority.
    Corrupt,
}

impl Finding {
    pub fn name(self) -> &'static str {
        match self {
            Finding::Same => "same",
            Finding::Missing => "missing",
            Finding::Differs => "differs",
            Finding::Corrupt => "damaged",
        }
    }
}

impl RegionCheck {
    /// The worst finding of any replica.
    pub fn worst(&self) -> Finding {
        self.replicas.iter().map(|replica| replica.finding).max().unwrap_or(Finding::Same)
    }
}

/// The checksums of one check that this replica has received so far.
pub(crate) struct Check {
    /// The entry as of which they were computed.
    pub index: LogIndex,
    /// The region's replicas with data when this replica learned of the check. Replicas added later
    /// take no part, and neither does a witness.
    replicas: Vec<Peer>,
    /// The checksums received so far, at most one for each peer of the region.
    found: Vec<(PeerId, RegionChecksum)>,
    /// Replicas that will receive a snapshot instead of the entry, and so compute no checksum. Only
    /// a leader tracks these.
    passed_over: Vec<PeerId>,
    /// The caller that waits for the result. Only the leader that began the check has one.
    reply: Option<Reply<RegionCheck>>,
    /// When that leader stops waiting, set once it has lost its leadership.
    abandon_at: Option<Time>,
    /// When the check ends, even if checksums are missing. Until then this replica can resend its
    /// own.
    pub until: Time,
    /// When this replica next polls the check.
    pub check_at: Time,
}

impl Check {
    pub fn new(
        now: Time,
        index: LogIndex,
        region: &Region,
        reply: Option<Reply<RegionCheck>>,
    ) -> Check {
        let (until, check_at) = (now + CHECK_TIMEOUT, now + CHECK_POLL_INTERVAL);
        let replicas = region.peers.iter().filter(|peer| !peer.witness).copied().collect();
        Check {
            index,
            replicas,
            found: Vec::new(),
            passed_over: Vec::new(),
            reply,
            abandon_at: None,
            until,
            check_at,
        }
    }

    /// Whether a caller waits for the result here.
    pub fn is_awaited(&self) -> bool {
        self.reply.is_some()
    }

    /// Whether a caller waits for the result, or it shows a corrupt replica.
    pub fn is_open(&self) -> bool {
        self.is_awaited() || !self.corrupt().is_empty()
    }

    /// The checksum of `peer`, if it has arrived.
    pub fn of(&self, peer: PeerId) -> Option<RegionChecksum> {
        self.found.iter().find(|(known, _)| *known == peer).map(|(_, sum)| *sum)
    }

    /// Records a replica's checksum. Returns the replicas that are newly found to be corrupt.
    pub fn add(&mut self, of: PeerId, sum: RegionChecksum) -> Vec<Peer> {
        let known = self.corrupt();
        self.found.retain(|(peer, _)| *peer != of);
        self.found.push((of, sum));
        let mut corrupt = self.corrupt();
        corrupt.retain(|peer| !known.contains(peer));
        corrupt
    }

    /// Records that `peer` will receive a snapshot at `index`, which may skip the check's entry.
    pub fn snapshot_taken(&mut self, peer: PeerId, index: LogIndex) {
        if index >= self.index && self.missing().any(|missing| missing.id == peer) {
            self.passed_over.push(peer);
        }
    }

    /// The replicas whose checksums may still arrive.
    pub fn missing(&self) -> impl Iterator<Item = &Peer> {
        let may_come =
            move |peer: PeerId| self.of(peer).is_none() && !self.passed_over.contains(&peer);
        self.replicas.iter().filter(move |peer| may_come(peer.id))
    }

    /// The checksum that a majority of the voters has. A single replica is never a majority,
    /// because there is nothing to compare it with.
    fn right(&self) -> Option<RegionChecksum> {
        let voters = self.replicas.iter().filter(|peer| peer.role != Role::Learner);
        let needed = (voters.clone().count() / 2 + 1).max(2);
        let sums: Vec<_> = voters.filter_map(|peer| self.of(peer.id)).collect();
        let is_right =
            |sum: &&RegionChecksum| sums.iter().filter(|other| other == sum).count() >= needed;
        sums.iter().find(is_right).copied()
    }

    /// The replicas that differ from a majority.
    pub fn corrupt(&self) -> Vec<Peer> {
        let Some(right) = self.right() else { return Vec::new() };
        let differs = |peer: &&Peer| self.of(peer.id).is_some_and(|sum| sum != right);
        self.replicas.iter().filter(differs).copied().collect()
    }

    fn result(&self) -> RegionCheck {
        let right = self.right();
        let are_equal = self.found.windows(2).all(|pair| pair[0].1 == pair[1].1);
        let replicas = self.replicas.iter().map(|peer| {
            let checksum = self.of(peer.id);
            let finding = match (checksum, right) {
                (None, _) => Finding::Missing,
                (Some(sum), Some(right)) if sum != right => Finding::Corrupt,
                (Some(_), None) if !are_equal => Finding::Differs,
                (Some(_), _) => Finding::Same,
            };
            CheckedReplica { peer: *peer, finding, checksum }
        });
        RegionCheck { index: self.index, replicas: replicas.collect() }
    }

    /// The waiting caller and its result. Returned only once.
    pub fn conclude(&mut self) -> Option<(Reply<RegionCheck>, RegionCheck)> {
        let reply = self.reply.take()?;
        Some((reply, self.result()))
    }

    /// Fails the waiting caller, because this replica will produce no result.
    pub fn fail(&mut self, error: &RequestError) {
        if let Some(reply) = self.reply.take() {
            let _ = reply.send(Err(error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{RegionId, StoreId};

    use super::*;

    /// The findings for replicas whose data is given as one letter each. `-` is a silent replica.
    fn found(voters: &str, learners: &str) -> Vec<Finding> {
        let ids = || (1..).map(PeerId);
        let data: Vec<char> = voters.chars().chain(learners.chars()).collect();
        let peers = data.iter().zip(ids()).enumerate().map(|(number, (_, id))| {
            let role = if number < voters.len() { Role::Voter } else { Role::Learner };
            Peer { role, ..Peer::voter(id, StoreId(id.0)) }
        });
        let peers = peers.collect();
        let region = Region { peers, ..Region::uninitialized(RegionId(7)) };
        let mut check = Check::new(Time(0), LogIndex(9), &region, None);
        for (letter, id) in data.iter().zip(ids()).filter(|(letter, _)| **letter != '-') {
            check
                .add(id, RegionChecksum { crc32: u32::from(*letter), ..RegionChecksum::default() });
        }
        check.result().replicas.iter().map(|replica| replica.finding).collect()
    }

    #[test]
    fn only_a_majority_of_voters_declares_a_replica_corrupt() {
        use Finding::{Corrupt, Differs, Missing, Same};
        assert_eq!(found("aaa", ""), [Same, Same, Same]);
        assert_eq!(found("aba", ""), [Same, Corrupt, Same]);
        assert_eq!(found("baa", ""), [Corrupt, Same, Same]);
        assert_eq!(found("aa-", ""), [Same, Same, Missing]);
        assert_eq!(found("ab-", ""), [Differs, Differs, Missing]);
        assert_eq!(found("abc", ""), [Differs, Differs, Differs]);
        assert_eq!(found("a--", ""), [Same, Missing, Missing]);
        assert_eq!(found("aabab", ""), [Same, Same, Corrupt, Same, Corrupt]);
        assert_eq!(found("aab--", ""), [Differs, Differs, Differs, Missing, Missing]);
        assert_eq!(found("aa", "b"), [Same, Same, Corrupt]);
        // The learner copied its data from the voter, and may be the one that still has the
        // original.
        assert_eq!(found("a", "b"), [Differs, Differs]);
        assert_eq!(found("ab", ""), [Differs, Differs]);
        assert_eq!(found("a", ""), [Same]);
    }

    #[test]
    fn a_witness_has_nothing_to_compare_and_is_not_missed() {
        let mut peers = [1, 2, 3].map(|id| Peer::voter(PeerId(id), StoreId(id))).to_vec();
        peers[1].witness = true;
        let region = Region { peers, ..Region::uninitialized(RegionId(7)) };
        let mut check = Check::new(Time(0), LogIndex(9), &region, None);
        for id in [1, 3] {
            assert_eq!(check.add(PeerId(id), RegionChecksum::default()), []);
        }
        assert_eq!(check.missing().count(), 0);
        assert_eq!(check.result().worst(), Finding::Same);
    }

    #[test]
    fn a_replica_is_found_corrupt_once() {
        let peers = [1, 2, 3].map(|id| Peer::voter(PeerId(id), StoreId(id))).to_vec();
        let region = Region { peers, ..Region::uninitialized(RegionId(7)) };
        let mut check = Check::new(Time(0), LogIndex(9), &region, None);
        let sum = |crc32| RegionChecksum { crc32, ..RegionChecksum::default() };
        assert_eq!(check.add(PeerId(1), sum(1)), []);
        assert_eq!(check.add(PeerId(2), sum(2)), []);
        let corrupt = check.add(PeerId(3), sum(1));
        assert_eq!(corrupt, [Peer::voter(PeerId(2), StoreId(2))]);
        assert_eq!(check.add(PeerId(3), sum(1)), []);
    }
}
