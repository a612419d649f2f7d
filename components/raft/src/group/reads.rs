//! ReadIndex handling on leaders and followers. See [`crate::read`] for the protocol.

use esker_mutants::bug;

use super::Group;
use super::role::{Leader, Role};
use crate::log::LogReader;
use crate::message::MessageBody;
use crate::progress::Tracker;
use crate::quorum;
use crate::read::{ReadError, Reader};
use crate::types::{Identity, LogIndex, PeerId, Time};

impl<R: LogReader> Group<R> {
    /// Requests the index that a linearizable read must wait for. The index is returned in
    /// [`crate::Ready::reads`] under `id`. If leadership is lost, the id is returned in
    /// [`crate::Ready::failed_reads`] instead. With [`crate::Config::check_quorum`], that happens
    /// soon after a quorum stops replying.
    ///
    /// # Errors
    /// If no leader is known, too many reads are pending, or this peer is a witness.
    pub fn read_index(&mut self, now: Time, id: u64) -> Result<(), ReadError> {
        self.advance(now);
        self.wake();
        let peer = self.me.peer;
        if self.is_witness() {
            return Err(ReadError::Witness { peer });
        }
        match &mut self.role {
            Role::Leader(leader) if leader.reads.is_full() => Err(ReadError::TooMany { peer }),
            Role::Leader(leader) => {
                leader.reads.add(Reader::Local(id));
                Ok(())
            }
            Role::Follower(follower) if follower.leader.is_some() => {
                if follower.reads.is_full() {
                    return Err(ReadError::TooMany { peer });
                }
                follower.reads.add(id);
                Ok(())
            }
            Role::Follower(_) | Role::Candidate(_) => Err(ReadError::NoLeader { peer }),
        }
    }

    pub(super) fn on_read_index(&mut self, peer: PeerId, batch: u64) {
        if let Role::Leader(leader) = &mut self.role
            && !leader.reads.is_full()
        {
            leader.reads.add(Reader::Forwarded { peer, batch });
            leader.is_heartbeat_awaited = true;
        }
    }

    pub(super) fn on_read_index_reply(&mut self, from: PeerId, batch: u64, index: LogIndex) {
        let Role::Follower(follower) = &mut self.role else { return };
        if follower.leader == Some(from) {
            for id in follower.reads.take_batch(batch) {
                self.outbox.complete_read(id, index);
            }
        }
    }

    /// Fails this peer's reads, because it has become a witness and has no data.
    pub(super) fn fail_own_reads(&mut self) {
        match &mut self.role {
            Role::Follower(follower) => {
                self.outbox.fail_reads(std::mem::take(&mut follower.reads).into_ids());
            }
            Role::Candidate(_) => {}
            Role::Leader(leader) => {
                self.outbox.fail_reads(std::mem::take(&mut leader.reads).into_ids());
            }
        }
    }

    /// On a leader, starts a confirmation round for the waiting reads. On a follower, forwards them
    /// to the leader. This is called once per Ready, so that reads that arrive together share a
    /// round.
    pub(super) fn serve_reads(&mut self) {
        match &mut self.role {
            Role::Leader(leader) => {
                // Before its own first entry is committed, a leader's commit index
                // may be behind what earlier leaders acknowledged (Raft §8).
                let knows_commits = self.log.commit() >= leader.term_start;
                bug!(ReadIndexBeforeTermCommit, knows_commits = true);
                if !leader.reads.may_begin() || !knows_commits {
                    return;
                }
                leader.round += 1;
                if bug!(ReadIndexJoinsSentRound) && leader.round > 1 {
                    leader.round -= 1;
                }
                leader.reads.begin(leader.round, self.log.commit());
                self.send_heartbeats();
                self.confirm_reads();
            }
            Role::Follower(follower) => {
                let Some(leader) = follower.leader.filter(|_| follower.reads.has_waiting()) else {
                    return;
                };
                self.next_batch += 1;
                let batch = self.next_batch;
                follower.reads.begin(batch, self.now + self.config.election_timeout);
                let request = self.message(leader, MessageBody::ReadIndex { batch });
                self.outbox.send(request);
            }
            Role::Candidate(_) => {}
        }
    }

    /// Completes the reads of the rounds that a quorum has confirmed.
    pub(super) fn confirm_reads(&mut self) {
        let Identity { group, peer: own } = self.me;
        let term = self.term;
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.reads.is_idle() {
            return;
        }
        let round = leader.round;
        let confirmed = quorum::reached(&self.configuration, |peer| {
            if bug!(ReadIndexWithoutQuorum) {
                return round;
            }
            if peer == own { round } else { leader.tracker(peer).map_or(0, Tracker::acked_round) }
        });
        let outbox = &mut self.outbox;
        let Leader { reads, announced, replicate, .. } = &mut **leader;
        reads.confirmed(confirmed, |reader, index| match reader {
            Reader::Local(id) => outbox.complete_read(id, index),
            Reader::Forwarded { peer, batch } => {
                // The follower's read waits until the follower has applied this index, so announce
                // the commit immediately.
                if *announced < index {
                    (*announced, *replicate) = (index, true);
                }
                let body = MessageBody::ReadIndexReply { batch, index };
                outbox.send(crate::Message { group, from: own, to: peer, term, body });
            }
        });
    }
}
