//! The witness log rule, by which a leader ensures that every majority of its voters can go on
//! alone.
//!
//! A witness has the log and no data, so it can bring a replica up to date only by entries. Say
//! that one of two replicas with data is behind, and the other one is lost. Then the witness must
//! have every entry that the first one lacks. So the logs of such a region are truncated only as
//! far as each majority has a replica with data that is as far (`held_by_every_majority`). The log
//! of a new witness begins where its leader's does. And the members change only while that leaves
//! each majority such a replica.
//!
//! A replica that is behind may be given a snapshot instead, but none that skips a split. It would
//! take away the data with which that replica is to begin the new region. If the other one was lost
//! then, the witness's log of the new region would help nobody. So either this leader's log is
//! truncated behind what a replica has, or the region is split (`Missed`). For the same reason its
//! voters do not change meanwhile (`check_parts`).
//!
//! A region has one witness at most. Only while one takes the place of another are there two.
//!
//! The argument is in `docs/design/witnesses.md`.

use std::collections::BTreeSet;

use esker_model::{Peer as PeerMeta, PeerChange, Region, RegionId, Role, StoreId};
use esker_raft::quorum::{self, Tally};
use esker_raft::{Configuration, Group, LogIndex, PeerId, PeerSet};

use super::Peer;
use crate::config::INITIAL_INDEX;
use crate::log::reader::GroupLog;
use crate::read::ReadDelegates;
use crate::region::{ChangeError, changed, configuration};
use crate::snapshot::RegionSnapshotSource;

/// What has happened to a region, and a replica with data may have missed. Only its leader asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missed {
    Nothing,
    /// Entries up to this one, which are not in this leader's log any more.
    Entries(LogIndex),
    /// Splits up to this entry. The log has everything that leads there.
    Splits(LogIndex),
    /// One or the other up to this entry: this peer does not know what happened before.
    Either(LogIndex),
}

/// The last entry that every majority of these voters has in a replica with data. `matched` returns how far
/// a peer's log is known to be.
fn held_by_every_majority(
    voters: &PeerSet,
    witnesses: &PeerSet,
    matched: impl Fn(PeerId) -> LogIndex,
) -> LogIndex {
    let with_data = voters.iter().filter(|peer| !witnesses.contains(peer));
    let mut logs: Vec<LogIndex> = with_data.map(|peer| matched(*peer)).collect();
    logs.sort_unstable();
    // So many replicas with data are in a majority at least. In the worst one they are those that are
    // furthest behind.
    let least = (voters.len() / 2 + 1).saturating_sub(voters.len() - logs.len());
    least.checked_sub(1).and_then(|at| logs.get(at)).copied().unwrap_or_default()
}

/// The stores on which a region has voters, old or new, and whether each is a witness.
fn votes(region: &Region) -> BTreeSet<(StoreId, bool)> {
    let voters = region.peers.iter().filter(|peer| peer.role != Role::Learner);
    voters.map(|peer| (peer.store, peer.witness)).collect()
}

/// What a peer tracks so that a witness can always bring a lagging replica up to date.
pub struct WitnessState {
    /// No witness has a log that begins behind this entry, as far as a leader can know: where its
    /// log ended when it was elected, or where the logs were truncated since.
    logs_begin_by: LogIndex,
    /// What a witness could not make up for if another replica got a snapshot now.
    missed: Missed,
    /// The regions that were made by the splits which are missed, unless another replica with data led then.
    split_off: Box<[RegionId]>,
    /// This leader has truncated its own log up to here, and the witness may not have been told to.
    truncated_alone: Option<LogIndex>,
}

impl WitnessState {
    /// For a peer whose log ends at `last`. A `fresh` one never ran before.
    pub fn new(fresh: bool, last: LogIndex) -> Self {
        let missed = if fresh { Missed::Nothing } else { Missed::Either(last) };
        WitnessState {
            logs_begin_by: LogIndex(0),
            missed,
            split_off: Box::default(),
            truncated_alone: None,
        }
    }

    /// This peer became the leader of its group. It does not know whether an earlier leader told the witness
    /// to truncate as far as its own log. A `pending` truncation of that waits for a flush.
    pub fn on_elected(&mut self, group: &Group<GroupLog>, pending: Option<LogIndex>) {
        self.logs_begin_by = group.last_index();
        let truncated = group.first_index().prev().max(pending.unwrap_or_default());
        let has_witness = !group.configuration().witnesses.is_empty();
        self.truncated_alone = (has_witness && truncated.0 > INITIAL_INDEX).then_some(truncated);
    }

    /// This leader truncates the log up to `index`: on all replicas, or only its own if `alone`.
    pub fn on_truncation(&mut self, index: LogIndex, alone: bool) {
        self.logs_begin_by = self.logs_begin_by.max(index);
        if alone {
            self.truncated_alone = self.truncated_alone.max(Some(index));
            self.missed = Missed::Entries(index);
        } else {
            self.truncated_alone.take_if(|alone| *alone <= index);
        }
    }

    pub fn has_truncated_alone(&self) -> bool {
        self.truncated_alone.is_some()
    }

    /// Up to where only this leader has truncated its log, if all may do so up to `limit` by now.
    pub fn overdue_truncation(&self, limit: LogIndex) -> Option<LogIndex> {
        self.truncated_alone.filter(|index| *index <= limit)
    }
}

impl Peer {
    fn matched(&self, peer: PeerId) -> LogIndex {
        let mut progress = self.group.progress();
        let known = progress.find(|(known, _)| *known == peer);
        known.map_or(LogIndex(0), |(_, progress)| progress.match_index)
    }

    /// How far the logs of the region may be truncated: no witness may need to help a replica with
    /// what is gone.
    pub(crate) fn truncation_limit(&self) -> LogIndex {
        let members = self.group.configuration();
        if members.witnesses.is_empty() {
            return LogIndex::MAX;
        }
        let held_by = |voters: &PeerSet| {
            held_by_every_majority(voters, &members.witnesses, |peer| self.matched(peer))
        };
        if members.is_joint() {
            held_by(&members.voters).min(held_by(&members.voters_outgoing))
        } else {
            held_by(&members.voters)
        }
    }

    /// Whether this replica may forget more of its log than the others, where its store has no
    /// quota. Whoever needs that of it gets a snapshot, which a witness cannot give. And a witness
    /// that got one would lose its own log, which only another witness could make up for.
    pub(crate) fn may_truncate_alone(&self) -> bool {
        let may_skip = || {
            !self.writes.is_splitting()
                && matches!(self.missed(), Missed::Nothing | Missed::Entries(_))
        };
        match self.group.configuration().witnesses.len() {
            0 => !self.me.witness,
            // Another leader handles who is behind. Without one, this replica may lead next.
            1 => !self.me.witness && (self.follows_replica_with_data() || may_skip()),
            _ => false,
        }
    }

    fn follows_replica_with_data(&self) -> bool {
        self.leader().is_some_and(|leader| leader.id != self.me.id)
    }

    /// Whether the region may be split, although a replica with data may be behind.
    pub(crate) fn may_be_split(&self) -> bool {
        matches!(self.missed(), Missed::Nothing | Missed::Splits(_))
    }

    /// What of it is missed by now.
    fn missed(&self) -> Missed {
        let (Missed::Entries(end) | Missed::Splits(end) | Missed::Either(end)) =
            self.witness.missed
        else {
            return Missed::Nothing;
        };
        if self.truncation_limit() >= end { Missed::Nothing } else { self.witness.missed }
    }

    /// These regions were split off with this entry.
    pub(crate) fn was_split(&mut self, index: LogIndex, children: &[Region]) {
        // A split that was proposed here may be committed by a witness, which then transfers
        // leadership to this peer.
        if !self.me.witness && !self.follows_replica_with_data() {
            let earlier = std::mem::take(&mut self.witness.split_off);
            if !self.group.configuration().witnesses.is_empty() {
                let earlier = earlier.iter().copied().filter(|_| self.missed() != Missed::Nothing);
                self.witness.split_off =
                    earlier.chain(children.iter().map(|child| child.id)).collect();
            }
            self.witness.missed =
                if self.may_be_split() { Missed::Splits(index) } else { Missed::Either(index) };
        }
    }

    /// Who leads has changed.
    pub(crate) fn on_leader_changed(&mut self) {
        let Configuration { voters, witnesses, .. } = self.group.configuration();
        let with_data = voters.iter().filter(|peer| !witnesses.contains(peer)).count();
        match self.leader() {
            // That one has all that is committed, and handles the others.
            Some(leader) if leader.id != self.me.id => {
                (self.witness.missed, self.witness.split_off) = (Missed::Nothing, Box::default());
            }
            // So had the leader before. But of more than two replicas another one may lack something.
            Some(_) if with_data > 2 => {
                self.witness.missed = Missed::Either(self.group.last_index())
            }
            _ => {}
        }
    }

    /// Has the log count as one that only the disk bounds, if this replica may not truncate it
    /// alone. Otherwise the other regions of the store would pay for it.
    pub(crate) fn count_log(&mut self) {
        let is_kept = !self.may_truncate_alone();
        self.log.keep(is_kept);
    }

    /// Checks that no region that was split off counts on the voters as they are. A replica that has missed the
    /// split has the data with which the new region begins, and gets to it only by this region's log. With other
    /// voters that replica would be removed, or get a snapshot. Then the new region would have its oldest data on
    /// one store alone. A new region whose own voters have changed counts on nothing here any more: its leader
    /// has seen to that.
    ///
    /// # Errors
    /// Which replica is to catch up, or to be replaced in which region first.
    pub(crate) fn check_parts(
        &self,
        changes: &[PeerChange],
        delegates: &ReadDelegates,
    ) -> Result<(), ChangeError> {
        let (Missed::Splits(end) | Missed::Either(end)) = self.missed() else { return Ok(()) };
        let now = votes(&self.descriptor);
        let next = changed(&self.descriptor, changes);
        let voters_change =
            next.is_ok_and(|next| configuration(&next).voters != self.group.configuration().voters);
        if !voters_change {
            return Ok(());
        }
        let counts_on_them = |part: &&RegionId| {
            delegates.get(**part).is_some_and(|here| votes(&here.descriptor()) == now)
        };
        let is_behind = |peer: &&PeerMeta| {
            peer.role != Role::Learner && !peer.witness && self.matched(peer.id) < end
        };
        let behind = self.descriptor.peers.iter().find(is_behind);
        match behind.zip(self.witness.split_off.iter().find(counts_on_them)) {
            Some((peer, part)) => {
                Err(ChangeError::MissedSplit { region: self.id, store: peer.store, part: *part })
            }
            None => Ok(()),
        }
    }

    /// Checks that each majority of the new voters could go on alone, if there is a witness among them, and that
    /// no second one comes, nor one that replaces a replica with data on its store, or the reverse.
    ///
    /// # Errors
    /// Which replica is to catch up first, or which store has to wait.
    pub(crate) fn check_witnesses(
        &self,
        next: &Region,
        changes: &[PeerChange],
    ) -> Result<(), ChangeError> {
        let region = self.id;
        let (before, members) = (self.group.configuration(), configuration(next));
        let Configuration { voters, witnesses, .. } = &members;
        let among_voters = |members: &Configuration| {
            members.voters.iter().filter(|peer| members.witnesses.contains(peer)).count()
        };
        if among_voters(&members) > among_voters(before).max(1) {
            return Err(ChangeError::SecondWitness(region));
        }
        // After a crash in that change, the new peer would start with what the old one holds.
        let changes_kind =
            |old: &&PeerMeta| next.peer_on(old.store).is_some_and(|new| new.witness != old.witness);
        if let Some(old) = self.descriptor.peers.iter().find(changes_kind) {
            return Err(ChangeError::StoreTaken { region, store: old.store, peer: old.id });
        }
        let is_concerned =
            *voters != before.voters && voters.iter().any(|peer| witnesses.contains(peer));
        // One that does not lead any more is told so by its group.
        if !is_concerned || !self.is_leader() {
            return Ok(());
        }
        let held = held_by_every_majority(voters, witnesses, |peer| self.matched(peer));
        if held < self.witness.logs_begin_by {
            let is_behind = |peer: &&PeerMeta| {
                matches!(peer.role, Role::Voter | Role::IncomingVoter)
                    && !peer.witness
                    && self.matched(peer.id) < self.witness.logs_begin_by
            };
            let behind = next.peers.iter().find(is_behind).unwrap_or(&self.me);
            return Err(ChangeError::DataBehind { region, store: behind.store });
        }
        // It has no log yet, and its store may not respond.
        let added = changes.iter().find_map(|change| match change {
            PeerChange::AddWitness(location) => Some(location.store),
            _ => None,
        });
        let responds = |peer: PeerId| {
            let mut progress = self.group.progress();
            peer == self.me.id
                || progress.any(|(known, progress)| known == peer && progress.recently_active)
        };
        let decides = quorum::tally(&members, |peer| Some(responds(peer))) == Tally::Won;
        match added {
            Some(store) if !decides => Err(ChangeError::NeedsNewWitness { region, store }),
            _ => Ok(()),
        }
    }

    /// Has the log of a witness begin where this leader's does, and not with the entry as of which the
    /// snapshot shows the region: a replica that is behind may need what lies in between.
    pub(crate) fn begin_log_of_witness(&self, taken: &mut RegionSnapshotSource) {
        let before = self.group.first_index().prev();
        if before < taken.meta.index
            && let Some(term) = self.group.term_at(before)
        {
            (taken.meta.index, taken.meta.term) = (before, term);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_data_replicas_bound_what_every_majority_holds() {
        let set = |ids: &[u64]| ids.iter().copied().map(PeerId).collect::<PeerSet>();
        // Peer 1 has the entries up to 10, peer 2 those up to 20, and so on.
        let held = |voters: &[u64], witnesses: &[u64]| {
            let matched = |peer: PeerId| LogIndex(10 * peer.0);
            held_by_every_majority(&set(voters), &set(witnesses), matched).0
        };
        assert_eq!(held(&[1, 2, 3], &[3]), 10, "1 may be left with the witness");
        assert_eq!(held(&[1, 2, 3], &[1]), 20);
        assert_eq!(held(&[1, 2], &[2]), 10);
        assert_eq!(held(&[1, 2, 3, 4], &[4]), 20, "two of three are in every majority");
        assert_eq!(held(&[1, 2, 3, 4, 5], &[5]), 20);
        assert_eq!(held(&[1, 2, 3, 4, 5], &[4, 5]), 10);
        assert_eq!(held(&[1, 2, 3, 4], &[3, 4]), 10);
        assert_eq!(held(&[1, 2, 3], &[]), 20, "without any, it is what a majority has");
    }
}
