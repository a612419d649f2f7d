//! What a leader does while the disk of its own store, or of others of its region, is full: see
//! [`crate::health::disk_full`].

use std::time::Duration;

use esker_model::Peer as PeerMeta;
use esker_mutants::bug;
use esker_raft::quorum::{self, Tally};
use esker_raft::{LogIndex, PeerId, Progress, Time};

use crate::command::Mutation;
use crate::error::RequestError;
use crate::health::disk_full::Space;
use crate::peer::Peer;

/// Where a leader takes no data, a follower on a full disk gets what it lacks if that is no more than so
/// many entries. They take little room, and the follower may then be made the leader.
const FEW: u64 = 128;

/// So does a follower of a region to which nobody writes any more: then the region can rest.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// A follower that lacks more is needed only when others have been away for this long. It would have to get
/// all that it lacks first, which its disk has no room for, and they may be back sooner.
const ABSENT_AFTER: Duration = Duration::from_secs(60);
/// The same where it lacks little.
const SILENT_AFTER: Duration = Duration::from_secs(1);

impl Peer {
    /// Whether there is room for what the mutations add: on this store, and on enough others to commit
    /// it without those that are full.
    ///
    /// # Errors
    /// Which stores have none.
    pub(crate) fn check_room(
        &self,
        now: Time,
        space: &Space,
        mutations: &[Mutation],
    ) -> Result<(), RequestError> {
        let full = self.on_full_disks(now, space);
        let adds_data = !full.is_empty() && mutations.iter().any(Mutation::adds_data);
        bug!(RefuseDeletesOnFullDisk, adds_data = !full.is_empty() && !mutations.is_empty());
        bug!(AcceptDataOnFullDisk, adds_data = false);
        if !adds_data {
            return Ok(());
        }
        if self.takes_data(&full) {
            return Ok(());
        }
        let stores = full.iter().map(|peer| peer.store).collect();
        Err(RequestError::DiskFull { region: self.id, stores })
    }

    /// Sends no entries to followers on full disks, as far as the others decide without them.
    pub(crate) fn spare_full_disks(&mut self, now: Time, space: &Space) {
        let full = match self.is_leader() && space.is_any_other_full(now) {
            true => self.on_full_disks(now, space),
            false => Vec::new(),
        };
        if full.is_empty() && self.spared.is_empty() {
            return;
        }
        let (takes_data, commit) = (self.takes_data(&full), self.group.commit_index());
        let takes_data = takes_data && now - self.wrote_at < QUIET_AFTER;
        let lacks_much = |progress: &Progress| progress.match_index.0 + FEW < commit.0;
        let mut followers: Vec<(LogIndex, PeerId)> = self
            .group
            .progress()
            .filter(|(peer, _)| *peer != self.me.id && full.iter().any(|other| other.id == *peer))
            .filter(|(_, progress)| takes_data || lacks_much(progress))
            .map(|(peer, progress)| (progress.match_index, peer))
            .collect();
        // Where some of them are needed, it is those that lack least.
        followers.sort_unstable();
        let mut spared = Vec::new();
        for (index, peer) in followers {
            let silence = if index.0 + FEW < commit.0 { ABSENT_AFTER } else { SILENT_AFTER };
            spared.push(peer);
            if !self.decides_without(&spared, |progress| now - progress.last_ack < silence) {
                spared.pop();
            }
        }
        self.group.pause_replication(&spared);
        if bug!(ReplicateToFullDisk) {
            self.group.pause_replication(&[]);
        }
        self.spared = spared.into();
    }

    /// The region's peers whose stores have a full disk.
    fn on_full_disks(&self, now: Time, space: &Space) -> Vec<PeerMeta> {
        if !space.is_full() && !space.is_any_other_full(now) {
            return Vec::new();
        }
        let is_full = |peer: &&PeerMeta| match peer.store == self.store {
            true => space.is_full(),
            false => space.is_other_full(peer.store, now),
        };
        self.descriptor.peers.iter().filter(is_full).copied().collect()
    }

    /// Whether this leader takes data although the disks of these peers are full.
    fn takes_data(&self, full: &[PeerMeta]) -> bool {
        let full: Vec<PeerId> = full.iter().map(|peer| peer.id).collect();
        !full.contains(&self.me.id)
            && self.decides_without(&full, |progress| progress.recently_active)
    }

    /// Whether this leader and the followers that answer are a majority without these peers.
    fn decides_without(&self, left_out: &[PeerId], answers: impl Fn(&Progress) -> bool) -> bool {
        let answers = |peer: PeerId| {
            let mut all = self.group.progress();
            peer == self.me.id || all.any(|(other, progress)| other == peer && answers(&progress))
        };
        let takes_part = |peer: PeerId| Some(answers(peer) && !left_out.contains(&peer));
        quorum::tally(self.group.configuration(), takes_part) == Tally::Won
    }
}
