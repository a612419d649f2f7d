//! The invariants of a group's state, checked as a whole.
//!
//! The invariants hold between any two inputs, whatever messages have arrived, so a violation is a
//! bug in this crate. Debug builds check them after each message, tick and Ready, and the simulator
//! checks them after each of its steps. The check allocates nothing, and its cost does not grow
//! with the log. The log, the trackers and the read queues check their own fields. Cheap
//! preconditions are asserted in every build, at the place where the state changes.

use super::Group;
use super::role::{Follower, Leader, Role};
use crate::log::LogReader;
use crate::quorum::{self, Tally};

impl<R: LogReader> Group<R> {
    /// Checks the invariants of this peer's state.
    ///
    /// # Panics
    /// If an invariant is violated. The panic message names it.
    pub fn check_invariants(&self) {
        // A planted bug tests the simulator's own checks, so those must be the first to detect it.
        if esker_mutants::is_any_planted() {
            return;
        }
        self.log.check_invariants();
        self.check_hard_state();
        if let Some(installing) = &self.installing {
            assert!(matches!(self.role, Role::Follower(_)), "only a follower installs a snapshot");
            assert!(installing.meta.index > self.log.commit(), "a snapshot is ahead of the commit");
        }
        if let Some(supported) = &self.supported {
            assert!(self.liveness.is_some(), "support needs store liveness");
            assert!(supported.term <= self.term, "the supported leader is of no future term");
        }
        match &self.role {
            Role::Follower(follower) => self.check_follower(follower),
            Role::Candidate(candidate) => {
                let has_own_vote = self.vote == Some(self.me.peer);
                assert!(candidate.pre || has_own_vote, "a candidate has voted for itself");
            }
            Role::Leader(leader) => {
                self.check_leader(leader);
                self.check_trackers(leader);
                self.check_quiescence(leader);
            }
        }
    }

    /// Checks the invariants in a debug build.
    #[inline]
    pub(super) fn debug_check_invariants(&self) {
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    fn check_hard_state(&self) {
        let reported = self.reported_state;
        assert!(self.term >= self.log.last().1, "the log has no entry of a future term");
        assert!(self.term >= reported.term, "the term never falls");
        assert!(self.log.commit() >= reported.commit, "the commit index never falls");
        if self.term == reported.term && reported.vote.is_some() {
            assert_eq!(self.vote, reported.vote, "a vote never changes within its term");
        }
        assert!(self.vote_ready <= self.last_ready, "the vote is in a Ready that exists");
        assert!(self.persisted_ready <= self.last_ready, "only a Ready that exists is durable");
    }

    fn check_follower(&self, follower: &Follower) {
        assert_ne!(follower.leader, Some(self.me.peer), "a peer does not follow itself");
        follower.reads.check_invariants();
        if follower.leader.is_none() {
            assert!(follower.reads.is_idle(), "forwarded reads have a leader to ask");
            assert!(!follower.asked_to_campaign, "a TimeoutNow counts only while its sender leads");
        }
    }

    fn check_leader(&self, leader: &Leader) {
        let (own, commit, (last, last_term)) = (self.me.peer, self.log.commit(), self.log.last());
        assert_eq!(self.vote, Some(own), "a leader has voted for itself");
        assert!(self.configuration.is_voter(own), "a leader is a voter");
        assert!(self.supported.is_none(), "a leader supports no other leader");
        assert_eq!(last_term, self.term, "a leader's log ends in its own term");
        assert!(leader.term_start <= last, "a leader's term begins with an entry");
        assert!(leader.pending_change <= last, "a pending change is in the log");
        assert_eq!(
            leader.uncommitted_bytes == 0,
            commit == last,
            "uncommitted bytes are those of uncommitted entries"
        );
        if let Some(transfer) = &leader.transfer {
            assert_ne!(transfer.target, own, "a leader does not transfer to itself");
            assert!(self.configuration.is_voter(transfer.target), "a transferee is a voter");
            assert!(leader.lease_void || !transfer.timeout_now_sent, "TimeoutNow voids the lease");
        }
        leader.reads.check_invariants(leader.round, leader.term_start..=commit);
    }

    fn check_trackers(&self, leader: &Leader) {
        let members = self.configuration.peers().count();
        assert_eq!(leader.trackers.len(), members, "a leader has one tracker for each member");
        let (last, commit) = (self.log.last_index(), self.log.commit());
        for (peer, tracker) in &leader.trackers {
            assert!(self.configuration.contains(*peer), "a leader tracks only members");
            tracker.check_invariants(last, commit, self.flow_limits());
            assert!(tracker.acked_round() <= leader.round, "no peer confirms a future round");
            if *peer == self.me.peer {
                let is_durable = tracker.match_index() <= self.log.persisted();
                assert!(is_durable, "a leader counts its own log only as far as it is durable");
            }
        }
    }

    /// Checks the conditions under which store liveness may renew a lease.
    fn check_quiescence(&self, leader: &Leader) {
        let Some(quiesce) = &leader.quiesce else { return };
        assert!(self.liveness.is_some(), "quiescence needs store liveness");
        assert_eq!(self.log.applied(), self.log.last_index(), "a new entry wakes the leader");
        assert!(leader.reads.is_idle(), "a ReadIndex wakes the leader");
        assert!(leader.transfer.is_none(), "a transfer wakes the leader");
        assert!(!leader.lease_void, "a leader whose lease is void does not quiesce");
        assert!(!self.configuration.is_joint(), "a joint configuration does not quiesce");
        if quiesce.is_complete {
            let supports = |peer| Some(peer == self.me.peer || quiesce.support(peer).is_some());
            let tally = quorum::tally(&self.configuration, supports);
            assert_eq!(tally, Tally::Won, "a majority supports a quiescent leader");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::group::role::Role;
    use crate::{
        Config, Configuration, Entry, Group, GroupId, Identity, LogIndex, LogReadError, LogReader,
        PeerId, Restored, RoleKind, Term, Time,
    };

    struct NoLog;

    impl LogReader for NoLog {
        fn entries(
            &self,
            low: LogIndex,
            _: LogIndex,
            _: usize,
        ) -> Result<Vec<Entry>, LogReadError> {
            Err(LogReadError::Compacted { index: low })
        }

        fn term(&self, _: LogIndex) -> Result<Option<Term>, LogReadError> {
            Ok(None)
        }
    }

    /// The leader of a group of one, with its first entry committed.
    fn leader() -> Group<NoLog> {
        let me = Identity { group: GroupId(1), peer: PeerId(1) };
        let configuration = Configuration::of_voters([me.peer]);
        let restored = Restored { configuration, ..Restored::default() };
        let group = Group::create(me, Arc::new(Config::default()), NoLog, restored, Time(1));
        let mut group = group.expect("a valid group");
        group.campaign(Time(1));
        while let Some(ready) = group.ready() {
            group.persisted(Time(1), ready.number);
        }
        assert_eq!((group.role(), group.commit_index()), (RoleKind::Leader, LogIndex(1)));
        group.check_invariants();
        group
    }

    #[test]
    #[should_panic(expected = "a vote never changes within its term")]
    fn a_second_vote_in_a_term_is_detected() {
        let mut group = leader();
        group.vote = Some(PeerId(2));
        group.check_invariants();
    }

    #[test]
    #[should_panic(expected = "a leader has one tracker for each member")]
    fn a_member_without_a_tracker_is_detected() {
        let mut group = leader();
        group.configuration.learners.insert(PeerId(2));
        group.check_invariants();
    }

    #[test]
    #[should_panic(expected = "the next index is at most one past the log's end")]
    fn progress_beyond_the_log_is_detected() {
        let mut group = leader();
        let Role::Leader(state) = &mut group.role else { unreachable!("it leads") };
        state.trackers[0].1.update_own_log(LogIndex(2), LogIndex(2));
        group.check_invariants();
    }
}
