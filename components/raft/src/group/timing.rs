//! A peer's timers: the deadlines that expire without any message arriving.

use super::Group;
use super::role::Role;
use crate::log::LogReader;
use crate::types::Time;

impl<R: LogReader> Group<R> {
    /// Moves the group's clock to `now`, and acts on the deadlines that have passed. It may be
    /// called at any rate.
    pub fn tick(&mut self, now: Time) {
        self.advance(now);
        match &self.role {
            Role::Follower(_) => self.tick_follower(),
            Role::Candidate(candidate) => {
                if self.now >= candidate.deadline {
                    self.become_follower(self.term, None);
                    self.campaign_or_wait();
                }
            }
            Role::Leader(_) => self.tick_leader(),
        }
        self.debug_check_invariants();
    }

    /// When [`Group::tick`] will next have something to do; `None` if only an
    /// input can change anything.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        match &self.role {
            Role::Follower(follower) => {
                [self.election_due(), follower.reads.deadline()].into_iter().flatten().min()
            }
            Role::Candidate(candidate) => Some(candidate.deadline),
            Role::Leader(leader) if leader.is_quiescent() => None,
            Role::Leader(leader) => {
                let transfer = leader.transfer.as_ref().map(|transfer| transfer.deadline);
                let quorum = self.config.check_quorum.then_some(leader.quorum_due);
                let heartbeat = Some(leader.heartbeat_due);
                let waits = self.is_witness() && leader.transfer.is_none();
                let witness_deadline = waits.then_some(leader.transfer_by);
                [transfer, quorum, heartbeat, witness_deadline].into_iter().flatten().min()
            }
        }
    }

    /// The time from which [`Group::tick`] starts a campaign, if this peer is eligible then. A
    /// driver of many groups may delay that tick to limit the number of concurrent elections.
    #[must_use]
    pub fn election_due(&self) -> Option<Time> {
        match &self.role {
            Role::Follower(follower) => {
                (self.is_promotable() && self.supported.is_none()).then_some(follower.deadline)
            }
            Role::Candidate(candidate) => Some(candidate.deadline),
            Role::Leader(_) => None,
        }
    }

    fn tick_follower(&mut self) {
        let Role::Follower(follower) = &mut self.role else { return };
        if follower.reads.deadline().is_some_and(|deadline| deadline <= self.now) {
            self.outbox.fail_reads(follower.reads.expired(self.now).into_iter());
        }
        if self.now >= follower.deadline && self.is_promotable() && self.supported.is_none() {
            self.campaign_or_wait();
        }
    }

    fn campaign_or_wait(&mut self) {
        // Do not campaign again while the previous vote is still being written. With a hung disk,
        // each campaign would only raise the term and disrupt the campaigns of other peers.
        let is_writing_own_vote = self.vote == Some(self.me.peer) && !self.is_vote_durable();
        let deadline = if self.is_in_lease() {
            self.in_lease_until
        } else if self.is_electable() && !is_writing_own_vote {
            return self.start_campaign();
        } else {
            // A membership change or a snapshot is being applied, or the vote is being written. Try
            // again soon.
            self.now + self.config.heartbeat_interval
        };
        if let Role::Follower(follower) = &mut self.role {
            follower.deadline = deadline;
        }
    }

    fn tick_leader(&mut self) {
        if self.stay_quiescent_or_wake() {
            return;
        }
        // This check comes first, so that a leader that was suspended sends nothing as a leader.
        if !self.check_quorum() {
            return;
        }
        let witness = self.is_witness();
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.transfer.as_ref().is_some_and(|transfer| transfer.deadline <= self.now) {
            leader.transfer = None;
        }
        if witness && leader.transfer.is_none() && self.now >= leader.transfer_by {
            // This witness cannot reach any peer that it could bring up to date, or no peer took
            // over. It steps down to give a peer with data a chance.
            return self.become_follower(self.term, None);
        }
        if self.now < leader.heartbeat_due {
            return;
        }
        // Any message that a follower has acknowledged counts as a heartbeat, so the next heartbeat
        // can be postponed.
        let followers = leader.trackers.iter().filter(|(peer, _)| *peer != self.me.peer);
        let acked = followers.map(|(_, tracker)| tracker.acked_sent()).min();
        let (interval, is_awaited) =
            (self.config.heartbeat_interval, std::mem::take(&mut leader.is_heartbeat_awaited));
        match acked.filter(|sent| !is_awaited && *sent > Time(0) && self.now < *sent + interval) {
            Some(sent) => leader.heartbeat_due = sent + interval,
            None => {
                leader.heartbeat_due = self.now + interval;
                self.send_heartbeats();
            }
        }
    }

    /// Steps down if no quorum was heard from for an election timeout. Clients then look for
    /// another leader instead of waiting for one that cannot commit anything (dissertation §6.2).
    /// Returns whether this peer is still the leader.
    fn check_quorum(&mut self) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        if !self.config.check_quorum || self.now < leader.quorum_due {
            return true;
        }
        let heard = leader.quorum_heard_at(&self.configuration, self.me.peer, self.now);
        let due = heard + self.config.election_timeout;
        if due <= self.now {
            self.become_follower(self.term, None);
            return false;
        }
        leader.quorum_due = due;
        true
    }
}
