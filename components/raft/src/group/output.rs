//! The outbox, which collects a group's outputs until they leave as one [`Ready`].

use super::Group;
use crate::log::{LogReadError, LogReader};
use crate::message::{AppendOutcome, Message, MessageBody, Stamp};
use crate::ready::{MAX_REPLY_READIES, Ready, ReadyNumber, RoleChange};
use crate::snapshot::SnapshotMeta;
use crate::types::{LogIndex, PeerId};

/// The outputs since the last Ready. They are boxed because an idle group has none.
#[derive(Debug, Default)]
pub(super) struct Outbox(Option<Box<Pending>>);

#[derive(Debug, Default)]
struct Pending {
    messages: Vec<Message>,
    after_persist: Vec<Message>,
    reads: Vec<(u64, LogIndex)>,
    failed_reads: Vec<u64>,
    snapshots_wanted: Vec<PeerId>,
    log_failure: Option<LogReadError>,
}

crate::impl_prefetch!(Pending: messages, after_persist);

crate::impl_prefetch!(Outbox: 0);

impl Outbox {
    #[inline]
    fn pending(&mut self) -> &mut Pending {
        self.0.get_or_insert_default()
    }

    #[inline(always)]
    pub fn send(&mut self, message: Message) {
        self.pending().messages.push(message);
    }

    pub fn send_after_persist(&mut self, message: Message) {
        self.pending().after_persist.push(message);
    }

    /// Queues an acknowledgement. Consecutive acknowledgements to the same leader in one Ready are
    /// merged into the highest, so a burst of appends gets a single reply.
    #[inline]
    pub fn acknowledge(&mut self, reply: Message) {
        let after_persist = &mut self.pending().after_persist;
        if let Some(earlier) = after_persist.last_mut()
            && (earlier.to, earlier.term) == (reply.to, reply.term)
            && let (Some(old), Some(new)) = (accepted(&mut earlier.body), accepted_in(&reply.body))
        {
            *old.0 = (*old.0).max(new.0);
            *old.1 = if new.1.sent >= old.1.sent { new.1 } else { *old.1 };
            return;
        }
        after_persist.push(reply);
    }

    pub fn complete_read(&mut self, id: u64, index: LogIndex) {
        self.pending().reads.push((id, index));
    }

    pub fn fail_reads(&mut self, ids: impl Iterator<Item = u64>) {
        let mut ids = ids.peekable();
        if ids.peek().is_some() {
            self.pending().failed_reads.extend(ids);
        }
    }

    pub fn want_snapshot(&mut self, peer: PeerId) {
        self.pending().snapshots_wanted.push(peer);
    }

    pub fn log_failed(&mut self, failure: LogReadError) {
        self.pending().log_failure = Some(failure);
    }

    /// Bounds the replies that wait for the disk. If the next Ready has such replies, it is counted
    /// in `readies`. Once `readies` is at the limit, the replies are dropped instead.
    fn limit_replies(&mut self, readies: &mut u8) {
        match &mut self.0 {
            Some(pending) if *readies == MAX_REPLY_READIES => pending.after_persist.clear(),
            Some(pending) if !pending.after_persist.is_empty() => *readies += 1,
            _ => {}
        }
    }

    fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|pending| pending.is_empty())
    }

    /// Moves all outputs into `ready`. If `keep` is set, the outbox keeps the empty vectors of
    /// `ready` for reuse, because more output is expected soon.
    fn drain_into(&mut self, ready: &mut Ready, keep: bool) {
        let Some(pending) = self.0.as_deref_mut() else { return };
        std::mem::swap(&mut ready.messages, &mut pending.messages);
        std::mem::swap(&mut ready.messages_after_persist, &mut pending.after_persist);
        if pending.has_rare() {
            std::mem::swap(&mut ready.reads, &mut pending.reads);
            std::mem::swap(&mut ready.failed_reads, &mut pending.failed_reads);
            std::mem::swap(&mut ready.snapshots_wanted, &mut pending.snapshots_wanted);
            ready.log_failure = pending.log_failure.take();
        }
        if !keep {
            self.0 = None;
        }
    }

    pub fn shrink(&mut self) {
        self.0 = self.0.take().filter(|pending| !pending.is_empty());
    }
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.after_persist.is_empty() && !self.has_rare()
    }

    fn has_rare(&self) -> bool {
        !(self.reads.is_empty()
            && self.failed_reads.is_empty()
            && self.snapshots_wanted.is_empty()
            && self.log_failure.is_none())
    }
}

fn accepted(body: &mut MessageBody) -> Option<(&mut LogIndex, &mut Stamp)> {
    match body {
        MessageBody::AppendReply { outcome: AppendOutcome::Accepted { match_index }, stamp } => {
            Some((match_index, stamp))
        }
        _ => None,
    }
}

fn accepted_in(body: &MessageBody) -> Option<(LogIndex, Stamp)> {
    match body {
        MessageBody::AppendReply { outcome: AppendOutcome::Accepted { match_index }, stamp } => {
            Some((*match_index, *stamp))
        }
        _ => None,
    }
}

impl<R: LogReader> Group<R> {
    /// Returns the pending work, if there is any, and otherwise allocates nothing. It may be called
    /// again before the previous Ready is durable.
    pub fn ready(&mut self) -> Option<Ready> {
        let mut ready = Ready::default();
        self.ready_into(&mut ready).then_some(ready)
    }

    /// Like [`Group::ready`], but refills a Ready that the driver has finished with. Reusing its
    /// memory matters because, for small and frequent Readies, allocation would cost more than the
    /// work itself. Returns whether there is any work. If not, `ready` is left empty.
    pub fn ready_into(&mut self, ready: &mut Ready) -> bool {
        if ready.number != ReadyNumber(0) {
            ready.clear();
        }
        self.log.seal();
        self.serve_reads();
        self.replicate();
        let hard_state = self.hard_state();
        let state_changed = hard_state != self.reported_state;
        let role = RoleChange { role: self.role(), term: self.term, leader: self.leader() };
        let role_changed = role != self.reported_role;
        let frozen = self.installing.is_some();
        let snapshot_due = self.installing.as_ref().is_some_and(|one| one.data.is_some());
        let unwritten = self.log.has_unwritten();
        let emittable = !frozen && !self.holds_committed && self.log.has_emittable();
        let reported = self.reported_state;
        let vote_changed = (self.term, self.vote) != (reported.term, reported.vote);
        if !(unwritten || vote_changed) {
            self.outbox.limit_replies(&mut self.reply_readies);
        }
        if !(state_changed || role_changed || snapshot_due || unwritten || emittable)
            && self.outbox.is_empty()
        {
            return false;
        }

        let number = ReadyNumber(self.last_ready.0 + 1);
        self.last_ready = number;
        ready.number = number;
        if unwritten {
            self.log.write_begun(number.0);
            self.log.take_unwritten(&mut ready.entries);
        }
        if state_changed {
            assert!(
                hard_state.term >= reported.term && hard_state.commit >= reported.commit,
                "the term and the commit index never fall: {reported:?} to {hard_state:?}"
            );
            if vote_changed {
                self.vote_ready = number;
            }
            ready.must_sync = vote_changed;
            ready.hard_state = Some(hard_state);
            self.reported_state = hard_state;
        }
        ready.must_sync |= unwritten;
        if role_changed {
            ready.role = Some(role);
            self.reported_role = role;
        }
        // A Ready never has both entries to append and a snapshot that replaces the log, because
        // their order would be ambiguous. The snapshot waits for the next Ready.
        if let Some(installing) = &mut self.installing
            && !unwritten
        {
            let data = installing.data.take();
            ready.snapshot = data.map(|data| (SnapshotMeta::clone(&installing.meta), data));
        }
        if emittable && let Err(failure) = self.log.take_committed(&mut ready.committed) {
            self.outbox.log_failed(failure);
        }
        self.outbox.drain_into(ready, self.busy);
        self.busy |= unwritten || emittable;
        self.debug_check_invariants();
        true
    }
}
