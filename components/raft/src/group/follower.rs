//! The follower's side of replication. A follower receives appends, heartbeats and snapshots, and
//! replies to them. It acknowledges only durable entries, and never replaces a committed entry.

use bytes::Bytes;
use esker_mutants::bug;

use super::role::Role;
use super::{Group, Installing, StepError};
use crate::entries::Entries;
use crate::log::LogReader;
use crate::message::{AppendOutcome, CommitPoint, MessageBody, Stamp};
use crate::snapshot::SnapshotMeta;
use crate::types::{LogIndex, Payload, PeerId, Term, Time};

impl<R: LogReader> Group<R> {
    /// Follows `from`, which sent a message as leader of the current term.
    pub(super) fn follow_leader(&mut self, from: PeerId) -> Result<(), StepError> {
        if let Some(leader) = self.leader()
            && leader != from
        {
            return Err(StepError::TwoLeaders { from, leader, term: self.term });
        }
        self.become_follower(self.term, Some(from));
        self.end_support_of_older_term();
        self.reset_election_timer();
        Ok(())
    }

    /// Handles an append (Raft §5.3). The acknowledgement covers the prefix that this message has
    /// verified against the leader, and nothing else in the log. It is sent when that prefix is
    /// durable.
    pub(super) fn on_append(
        &mut self,
        from: PeerId,
        (mut prev_index, prev_term): (LogIndex, Term),
        mut entries: Entries,
        commit: LogIndex,
        stamp: Stamp,
    ) -> Result<(), StepError> {
        let change = self.check_entries(from, (prev_index, prev_term), &entries)?;
        if self.installing.is_some() {
            // The snapshot is about to replace the log, so the log's content is irrelevant. A
            // rejection would only make the leader send another snapshot.
            return Ok(());
        }
        let end = LogIndex(prev_index.0.saturating_add(entries.len() as u64));
        let committed = self.log.commit();
        if prev_index < committed {
            let edge = entries.iter().take_while(|entry| entry.index <= committed).last();
            let edge = edge.map_or((prev_index, prev_term), |entry| (entry.index, entry.term));
            self.check_committed(from, edge)?;
            entries = entries.since(committed.next());
            prev_index = committed;
        } else if prev_index > self.log.last_index()
            || !self.has_previous_entry(prev_index, prev_term)
        {
            if prev_index == committed {
                self.check_committed(from, (prev_index, prev_term))?;
            }
            let (hint_index, hint_term) = self.log.last_at_most(prev_index, prev_term);
            let outcome = AppendOutcome::Rejected { prev_index, hint_index, hint_term };
            self.reply_as_follower(from, MessageBody::AppendReply { outcome, stamp });
            return Ok(());
        }
        self.take_entries(entries, change);
        let match_index = end.max(prev_index);
        assert!(match_index <= self.log.last_index(), "only entries in the log are acknowledged");
        let verified = match_index;
        bug!(CommitUnverifiedEntries, verified = self.log.last_index());
        self.log.commit_to(commit.min(verified));
        let outcome = AppendOutcome::Accepted { match_index };
        let reply = self.message(from, MessageBody::AppendReply { outcome, stamp });
        if bug!(AcknowledgeBeforeSync) {
            self.outbox.send(reply);
            return Ok(());
        }
        self.outbox.acknowledge(reply);
        Ok(())
    }

    /// Checks the term of the leader's entry at an index that this peer has committed. Every
    /// leader's log matches ours up to our commit index, unless a voter has lost durable state. For
    /// a compacted entry, we can check only that its term does not exceed the term of the last
    /// compacted entry.
    fn check_committed(
        &self,
        from: PeerId,
        (index, term): (LogIndex, Term),
    ) -> Result<(), StepError> {
        let agrees = match self.log.term(index) {
            Some(ours) => term == ours,
            None => Some(term) <= self.log.term(self.log.first_index().prev()),
        };
        if agrees {
            Ok(())
        } else {
            Err(StepError::CommittedConflict { here: self.me.peer, from, index })
        }
    }

    /// Appends the entries that the log does not have yet, after truncating any conflicting suffix.
    fn take_entries(&mut self, entries: Entries, change: Option<LogIndex>) {
        let last = self.log.last_index();
        let mut new = last.next();
        if entries.first().is_none_or(|first| first.index == new) {
            self.log.extend(entries, change);
            return;
        }
        for entry in entries.iter().take_while(|entry| entry.index <= last) {
            let conflicts = !self.log.matches(entry.index, entry.term);
            bug!(TruncateOnEveryAppend, conflicts = true);
            if conflicts {
                new = entry.index;
                self.log.truncate(new);
                break;
            }
        }
        self.log.extend(entries.since(new), change);
    }

    /// Checks that the entries follow `prev` without gaps and that their terms never decrease.
    /// Returns the index of the last membership change among them.
    fn check_entries(
        &self,
        from: PeerId,
        prev: (LogIndex, Term),
        entries: &Entries,
    ) -> Result<Option<LogIndex>, StepError> {
        let ((mut index, mut term), mut change) = (prev, None);
        for entry in entries.iter() {
            if entry.index != index.next() || entry.term < term {
                return Err(StepError::Malformed { from, what: "append" });
            }
            (index, term) = (entry.index, entry.term);
            if matches!(entry.payload, Payload::Change(_)) {
                change = Some(index);
            }
        }
        if term > self.term {
            return Err(StepError::Malformed { from, what: "append" });
        }
        Ok(change)
    }

    pub(super) fn on_heartbeat(
        &mut self,
        from: PeerId,
        commit: LogIndex,
        stamp: Stamp,
    ) -> Result<(), StepError> {
        self.learn_from_heartbeat(from, commit)?;
        self.shrink_if_idle();
        self.reply_as_follower(from, MessageBody::HeartbeatReply { stamp });
        Ok(())
    }

    /// Adopts the commit index from a heartbeat. The leader has capped it at this peer's match
    /// index.
    pub(super) fn learn_from_heartbeat(
        &mut self,
        from: PeerId,
        commit: LogIndex,
    ) -> Result<(), StepError> {
        if self.installing.is_none() {
            let last = self.log.last_index();
            let is_beyond_log = commit > last;
            bug!(CommitPastMatchIndex, is_beyond_log = false);
            if is_beyond_log {
                // The leader never sends a commit index beyond what this peer has acknowledged, so
                // this peer's disk has lost entries. It may have lost votes too, so the peer must
                // stop.
                return Err(StepError::LostEntries { here: self.me.peer, from, commit, last });
            }
            self.log.commit_to(commit.min(last));
        }
        Ok(())
    }

    /// Sends a reply to the leader. A reply is a promise not to vote for another peer for a while.
    /// A peer with no durable record of having run would not know after a restart that it may have
    /// made such a promise. The reply therefore waits until the hard state is durable.
    pub(super) fn reply_as_follower(&mut self, to: PeerId, body: MessageBody) {
        let reply = self.message(to, body);
        if bug!(RespondBeforeFirstSync) {
            return self.outbox.send(reply);
        }
        if self.is_vote_durable() {
            self.outbox.send(reply);
        } else {
            self.outbox.send_after_persist(reply);
        }
    }

    /// Commits up to `commit` if our log has that entry. Otherwise the next append or heartbeat
    /// carries the commit index again.
    pub(super) fn on_commit(&mut self, commit: CommitPoint) {
        self.learn_commit(commit);
    }

    /// Handles a snapshot whose data has already arrived (Raft §7). The next Ready asks the driver
    /// to install it, unless the log already covers it.
    pub(super) fn on_install_snapshot(
        &mut self,
        from: PeerId,
        meta: Box<SnapshotMeta>,
        data: Bytes,
    ) -> Result<(), StepError> {
        if meta.configuration.validate().is_err() || meta.index.0 == 0 || meta.term > self.term {
            return Err(StepError::Malformed { from, what: "snapshot" });
        }
        if self.installing.is_some() {
            // One snapshot is installed at a time. The leader gets a reply when the current one is
            // installed, and sends another if that was not enough.
            return Ok(());
        }
        if meta.index <= self.log.commit() {
            self.check_committed(from, (meta.index, meta.term))?;
            self.acknowledge_snapshot(from, self.log.commit());
            return Ok(());
        }
        if self.log.matches(meta.index, meta.term) {
            // Everything in a snapshot is committed.
            self.log.commit_to(meta.index);
            self.acknowledge_snapshot(from, meta.index);
            return Ok(());
        }
        if bug!(AcknowledgeSnapshotBeforeInstall) {
            self.acknowledge_snapshot(from, meta.index);
        }
        self.installing = Some(Box::new(Installing { meta, data: Some(data) }));
        Ok(())
    }

    /// Reports that the driver has durably replaced its log and its state machine with the snapshot
    /// at `index` from [`crate::Ready::snapshot`].
    pub fn snapshot_installed(&mut self, now: Time, index: LogIndex) {
        self.advance(now);
        if self.installing.as_ref().is_none_or(|installing| installing.meta.index != index) {
            return;
        }
        let Some(installed) = self.installing.take() else { return };
        let meta = installed.meta;
        self.log.reset(meta.index, meta.term);
        self.configuration = meta.configuration;
        if let Role::Follower(follower) = &self.role
            && let Some(leader) = follower.leader
        {
            self.acknowledge_snapshot(leader, index);
        }
    }

    fn acknowledge_snapshot(&mut self, to: PeerId, match_index: LogIndex) {
        let outcome = AppendOutcome::Accepted { match_index };
        let stamp = Stamp::default();
        let reply = self.message(to, MessageBody::AppendReply { outcome, stamp });
        self.outbox.acknowledge(reply);
    }

    /// The consistency check of an append (Raft §5.3).
    fn has_previous_entry(&self, index: LogIndex, term: Term) -> bool {
        if bug!(SkipLogMatchCheck) {
            return true;
        }
        self.log.matches(index, term)
    }
}
