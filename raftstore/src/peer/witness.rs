//! The witness log rule, by which a leader ensures that every majority of its voters can continue
//! on its own.
//!
//! A witness has the log and no data, so it can catch up another replica only by sending entries.
//! Suppose that one of two replicas with data lags, and the other one is lost. The witness must
//! then have every entry that the first one lacks. So such a region's logs are truncated only up to
//! an entry that a replica with data holds in every majority (`held_by_every_majority`). A new
//! witness's log begins where its leader's does. And the members change only if every new majority
//! still has such a replica.
//!
//! A lagging replica may be sent a snapshot instead, but not one that skips a split. That would
//! delete the data from which the replica must start the new region. If the other replica with data
//! were then lost, the witness's log of the new region would be useless. So while a replica lags,
//! the leader may truncate its own log past that replica or split the region, but not both
//! (`Missed`). For the same reason, the voters do not change after a missed split (`check_parts`).
//!
//! A region has at most one witness, except while one is replacing another.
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

/// The events that a lagging replica with data may have missed. Only a leader uses this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missed {
    Nothing,
    /// Entries up to this index, which this leader has truncated from its own log.
    Entries(LogIndex),
    /// Splits up to this index. The log still has all the entries that lead to them.
    Splits(LogIndex),
    /// Entries or splits up to this index. This peer does not know which, because it lacks the
    /// earlier history.
    Either(LogIndex),
}

/// The last entry that a replica with data holds in every majority of these voters. `matched`
/// returns the known end of a peer's log.
fn held_by_every_majority(
    voters: &PeerSet,
    witnesses: &PeerSet,
    matched: impl Fn(PeerId) -> LogIndex,
) -> LogIndex {
    let with_data = voters.iter().filter(|peer| !witnesses.contains(peer));
    let mut logs: Vec<LogIndex> = with_data.map(|peer| matched(*peer)).collect();
    logs.sort_unstable();
    // Every majority has at least this many replicas with data. In the worst case, they are the
    // ones that lag most.
    let least = (voters.len() / 2 + 1).saturating_sub(voters.len() - logs.len());
    least.checked_sub(1).and_then(|at| logs.get(at)).copied().unwrap_or_default()
}

/// The stores of a region's voters, old and new, each with whether that voter is a witness.
fn votes(region: &Region) -> BTreeSet<(StoreId, bool)> {
    let voters = region.peers.iter().filter(|peer| peer.role != Role::Learner);
    voters.map(|peer| (peer.store, peer.witness)).collect()
}

/// What a peer tracks so that a witness can always bring a lagging replica up to date.
pub struct WitnessState {
    /// An upper bound on where any witness's log begins, as far as a leader can know: the end of
    /// its own log when it was elected, or the latest truncation since.
    logs_begin_by: LogIndex,
    /// The events that a lagging replica may have missed. They decide whether it may be sent a
    /// snapshot.
    missed: Missed,
    /// The regions created by the missed splits, unless another replica with data led at the time.
    split_off: Box<[RegionId]>,
    /// The index up to which this leader has truncated its own log, if the witness may not have
    /// been told to do the same.
    truncated_alone: Option<LogIndex>,
}

impl WitnessState {
    /// The initial state of a peer whose log ends at `last`. A `fresh` peer has never run before.
    pub fn new(fresh: bool, last: LogIndex) -> Self {
        let missed = if fresh { Missed::Nothing } else { Missed::Either(last) };
        WitnessState {
            logs_begin_by: LogIndex(0),
            missed,
            split_off: Box::default(),
            truncated_alone: None,
        }
    }

    /// Records that this peer became the leader. It cannot know whether an earlier leader told the
    /// witness to truncate as far as this peer has. `pending` is a local truncation that is still
    /// waiting for a flush.
    pub fn on_elected(&mut self, group: &Group<GroupLog>, pending: Option<LogIndex>) {
        self.logs_begin_by = group.last_index();
        let truncated = group.first_index().prev().max(pending.unwrap_or_default());
        let has_witness = !group.configuration().witnesses.is_empty();
        self.truncated_alone = (has_witness && truncated.0 > INITIAL_INDEX).then_some(truncated);
    }

    /// Records that this leader truncates the log up to `index`: on all replicas, or only its own
    /// if `alone`.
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

    /// The index up to which only this leader has truncated, if `limit` now allows all replicas to
    /// follow.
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

    /// The highest index up to which all of the region's logs may be truncated, without losing
    /// entries that a witness may need to catch up a replica.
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

    /// Whether this replica may truncate its log further than the others, when its store is short
    /// of quota. A replica that needs the truncated entries must then get a snapshot, which a
    /// witness cannot send. And a witness that got a snapshot would lose its own log, which only
    /// another witness could restore.
    pub(crate) fn may_truncate_alone(&self) -> bool {
        let may_skip = || {
            !self.writes.is_splitting()
                && matches!(self.missed(), Missed::Nothing | Missed::Entries(_))
        };
        match self.group.configuration().witnesses.len() {
            0 => !self.me.witness,
            // If another replica with data leads, it looks after lagging replicas. Otherwise this
            // replica may lead next.
            1 => !self.me.witness && (self.follows_replica_with_data() || may_skip()),
            _ => false,
        }
    }

    fn follows_replica_with_data(&self) -> bool {
        self.leader().is_some_and(|leader| leader.id != self.me.id)
    }

    /// Whether the region may be split now, even if a replica with data lags.
    pub(crate) fn may_be_split(&self) -> bool {
        matches!(self.missed(), Missed::Nothing | Missed::Splits(_))
    }

    /// The events that are still missed, given how far the replicas have caught up.
    fn missed(&self) -> Missed {
        let (Missed::Entries(end) | Missed::Splits(end) | Missed::Either(end)) =
            self.witness.missed
        else {
            return Missed::Nothing;
        };
        if self.truncation_limit() >= end { Missed::Nothing } else { self.witness.missed }
    }

    /// Records that the entry at `index` split off these regions.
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

    /// Updates the missed events after a change of leader.
    pub(crate) fn on_leader_changed(&mut self) {
        let Configuration { voters, witnesses, .. } = self.group.configuration();
        let with_data = voters.iter().filter(|peer| !witnesses.contains(peer)).count();
        match self.leader() {
            // That leader has all committed entries, and looks after the other replicas.
            Some(leader) if leader.id != self.me.id => {
                (self.witness.missed, self.witness.split_off) = (Missed::Nothing, Box::default());
            }
            // This peer leads now. The previous leader had all committed entries too, but with more
            // than two replicas with data, a third may lag.
            Some(_) if with_data > 2 => {
                self.witness.missed = Missed::Either(self.group.last_index())
            }
            _ => {}
        }
    }

    /// Exempts the log from the store's quota if this replica may not truncate it alone. Otherwise
    /// the store's other regions would be penalised for its size.
    pub(crate) fn count_log(&mut self) {
        let is_kept = !self.may_truncate_alone();
        self.log.keep(is_kept);
    }

    /// Checks that no split-off region depends on the current voters. A replica that missed the
    /// split holds the data from which the new region starts, and can reach that point only through
    /// this region's log. With other voters, that replica would be removed or get a snapshot, and
    /// the new region's initial data would exist on only one store. A new region whose own voters
    /// have changed no longer depends on this one, because its leader has checked that change.
    ///
    /// # Errors
    /// `MissedSplit`, naming the replica that must catch up, or else be replaced in the new region
    /// first.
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

    /// Checks a membership change against the witness rules. If the new voters include a witness,
    /// each of their majorities must be able to continue on its own. No second witness may be
    /// added. A witness may not replace a replica with data on the same store, or the reverse.
    ///
    /// # Errors
    /// The replica that must catch up first, or the store that must wait.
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
        // After a crash during such a change, the new peer would start with the old peer's data.
        let changes_kind =
            |old: &&PeerMeta| next.peer_on(old.store).is_some_and(|new| new.witness != old.witness);
        if let Some(old) = self.descriptor.peers.iter().find(changes_kind) {
            return Err(ChangeError::StoreTaken { region, store: old.store, peer: old.id });
        }
        let is_concerned =
            *voters != before.voters && voters.iter().any(|peer| witnesses.contains(peer));
        // A peer that no longer leads is refused by its Raft group instead.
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
        // A new witness has no log yet and its store may not respond, so the others must form a
        // quorum without it.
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

    /// Makes a witness's log begin where this leader's does, rather than at the snapshot's index,
    /// because a lagging replica may need the entries in between.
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
