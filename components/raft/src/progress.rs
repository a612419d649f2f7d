//! Replication progress and flow control. A leader keeps a record of each peer's log, updates it
//! from the peer's replies, and consults it to decide what to send next. The match index never
//! decreases.
//!
//! A peer is *probed* with one append at a time until the leader finds where their logs match. Then
//! entries are *replicated* in a pipeline, without waiting for replies, up to a limit on messages
//! and bytes. A peer that needs compacted entries waits for a *snapshot*.

use std::collections::VecDeque;

use esker_mutants::bug;

use crate::message::Stamp;
use crate::types::{LogIndex, Time};

/// A leader's view of one peer's replication, for the driver and for diagnostics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The end of the prefix that is durable at the peer and equal to the leader's log.
    pub match_index: LogIndex,
    /// The next index to send.
    pub next_index: LogIndex,
    /// The replication mode of the peer.
    pub state: ProgressState,
    /// The last time that the leader heard from the peer in this term, or else the start of the
    /// term.
    pub last_ack: Time,
    /// The send time of the latest message that the peer has replied to. It is zero if the peer has
    /// not replied yet.
    pub acked_sent: Time,
    /// Whether `last_ack` is less than an election timeout ago.
    pub recently_active: bool,
}

/// The replication mode of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProgressState {
    /// The leader sends one append at a time, to find where the logs match.
    Probe,
    /// The leader pipelines appends without waiting for replies.
    Replicate,
    /// The peer is waiting for a snapshot.
    Snapshot,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Probe { waiting: bool },
    Replicate,
    Snapshot { delivered: bool },
}

/// Appends that have not been acknowledged: their last indexes and sizes.
#[derive(Clone, Debug, Default)]
struct Inflight {
    messages: VecDeque<(LogIndex, usize)>,
    bytes: usize,
}

crate::impl_prefetch!(Inflight: messages);

/// The limits on the appends in flight to one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlowLimits {
    pub messages: usize,
    pub bytes: usize,
}

/// The leader's record of one peer's progress. The leader also has one for itself.
#[derive(Clone, Debug)]
pub(crate) struct Tracker {
    /// The index up to which the peer durably holds the leader's log. It never decreases, and is
    /// below `next_index`.
    match_index: LogIndex,
    /// The next entry to send. At most one past the end of the leader's log.
    next_index: LogIndex,
    state: State,
    /// The appends in the pipeline, which end between `match_index` and `next_index`. The field is
    /// meaningful only in the `Replicate` state. It is boxed because most peers are idle.
    inflight: Option<Box<Inflight>>,
    /// The highest commit index that was sent to the peer in the pipeline.
    commit_sent: LogIndex,
    /// The last time that the peer was heard from. It is never earlier than `acked_sent`.
    last_ack: Time,
    /// The last time that `match_index` advanced.
    matched_at: Time,
    /// The send time of the latest message that the peer replied to, which leases count from. Zero
    /// if it replied to none.
    acked_sent: Time,
    /// The ReadIndex round of the latest message that the peer replied to. It confirms the reads of
    /// that round.
    acked_round: u64,
    /// Whether an empty append is due. Its reply reveals whether earlier appends were lost.
    ping: bool,
    /// Whether replication to the peer is paused. See
    /// [`Group::pause_replication`](crate::Group::pause_replication).
    paused: bool,
}

crate::impl_prefetch!(Tracker: inflight);

impl Tracker {
    pub fn new(next_index: LogIndex, now: Time) -> Self {
        Tracker {
            match_index: LogIndex(0),
            next_index,
            state: State::Probe { waiting: false },
            inflight: None,
            commit_sent: LogIndex(0),
            last_ack: now,
            matched_at: now,
            acked_sent: Time(0),
            acked_round: 0,
            ping: false,
            paused: false,
        }
    }

    /// Checks the invariants that the fields' comments state, given the leader's last index and
    /// commit index.
    pub fn check_invariants(&self, last: LogIndex, commit: LogIndex, limits: FlowLimits) {
        let Tracker { match_index, next_index, .. } = *self;
        assert!(match_index < next_index, "match {match_index} is below next {next_index}");
        assert!(next_index <= last.next(), "the next index is at most one past the log's end");
        assert!(self.commit_sent <= commit, "a peer is told only of commits that happened");
        assert!(self.acked_sent <= self.last_ack, "a lease counts from no later than the reply");
        let (State::Replicate, Some(inflight)) = (self.state, &self.inflight) else { return };
        let Inflight { messages, bytes } = &**inflight;
        assert!(messages.len() <= limits.messages, "the inflight window is within its limit");
        assert_eq!(*bytes == 0, messages.is_empty(), "appends in flight count as bytes");
        if let (Some((oldest, _)), Some((newest, _))) = (messages.front(), messages.back()) {
            assert!(*oldest > match_index, "an acknowledged append has left the inflight window");
            assert!(*newest < next_index, "an append in flight has been sent");
        }
    }

    pub fn match_index(&self) -> LogIndex {
        self.match_index
    }

    pub fn next_index(&self) -> LogIndex {
        self.next_index
    }

    pub fn last_ack(&self) -> Time {
        self.last_ack
    }

    /// Records that the peer has been silent since `since`, unless it has already replied in this
    /// term.
    pub fn mark_silent_since(&mut self, since: Time) {
        if self.acked_sent == Time(0) && self.match_index == LogIndex(0) {
            self.last_ack = self.last_ack.min(since);
        }
    }

    pub fn acked_sent(&self) -> Time {
        self.acked_sent
    }

    pub fn acked_round(&self) -> u64 {
        self.acked_round
    }

    pub fn state(&self) -> ProgressState {
        match self.state {
            State::Probe { .. } => ProgressState::Probe,
            State::Replicate => ProgressState::Replicate,
            State::Snapshot { .. } => ProgressState::Snapshot,
        }
    }

    /// Records a reply to a message with this stamp. A reply that echoes no particular message has
    /// the default stamp, which proves nothing about its age.
    #[inline]
    pub fn on_reply(&mut self, now: Time, round: u64, stamp: Stamp) {
        self.last_ack = self.last_ack.max(now);
        if stamp != Stamp::default() {
            // Clamp the echoed stamp, which cannot validly be later than now or name a future
            // round.
            self.acked_sent = self.acked_sent.max(stamp.sent.min(now));
            self.acked_round = self.acked_round.max(stamp.round.min(round));
        } else if bug!(RenewLeaseOnUnstampedAck) {
            self.acked_sent = now;
            self.acked_round = round;
        }
    }

    /// Records that the node of a peer that supports this quiescent leader has acknowledged a
    /// liveness heartbeat sent at `sent`.
    pub fn on_liveness_ack(&mut self, sent: Time) {
        self.last_ack = self.last_ack.max(sent);
        self.acked_sent = self.acked_sent.max(sent);
    }

    /// Records how much of the leader's own log is durable. It counts towards the quorum like any
    /// other log.
    pub fn update_own_log(&mut self, persisted: LogIndex, last: LogIndex) {
        self.match_index = self.match_index.max(persisted);
        self.next_index = last.next();
    }

    #[inline]
    pub fn may_send(&self, limits: FlowLimits) -> bool {
        match &self.state {
            State::Probe { waiting } => !waiting,
            State::Replicate => !self.is_full(limits),
            State::Snapshot { .. } => false,
        }
    }

    fn is_full(&self, limits: FlowLimits) -> bool {
        self.inflight.as_ref().is_some_and(|inflight| {
            inflight.messages.len() >= limits.messages || inflight.bytes >= limits.bytes
        })
    }

    /// Records that an append with the entries up to `last` was sent. `last` is `None` for an empty
    /// append.
    #[inline]
    pub fn sent(&mut self, last: Option<LogIndex>, bytes: usize, commit: LogIndex) {
        match &mut self.state {
            State::Probe { waiting } => *waiting = true,
            State::Replicate => {
                if let Some(last) = last {
                    assert!(last >= self.next_index, "the pipeline sends each entry once");
                    let inflight = self.inflight.get_or_insert_default();
                    inflight.messages.push_back((last, bytes));
                    inflight.bytes += bytes;
                    self.next_index = last.next();
                }
                // Record the commit index only in the pipeline. A probe may be rejected, and then
                // its commit index has no effect.
                self.record_commit_sent(commit.min(self.next_index.prev()));
            }
            State::Snapshot { .. } => panic!("no append is sent to a peer that awaits a snapshot"),
        }
    }

    pub fn record_commit_sent(&mut self, commit: LogIndex) {
        self.commit_sent = self.commit_sent.max(commit);
    }

    /// Whether a peer in the pipeline has been sent the entries up to `commit`, but not that they
    /// are committed.
    #[inline]
    pub fn lacks_commit(&self, commit: LogIndex) -> bool {
        // A peer that has not been sent the entry learns of the commit with the entries.
        matches!(self.state, State::Replicate)
            && commit > self.commit_sent
            && commit < self.next_index
    }

    /// Records that the peer's log matches up to `index`. Returns whether the match index advanced.
    #[inline]
    pub fn accepted(&mut self, now: Time, index: LogIndex, first_index: LogIndex) -> bool {
        let advanced = index > self.match_index;
        if advanced {
            self.match_index = index;
            self.matched_at = now;
        }
        self.next_index = self.next_index.max(self.match_index.next());
        match self.state {
            State::Probe { .. } => {
                self.next_index = self.match_index.next();
                self.become_replicate();
            }
            State::Replicate => {
                if let Some(inflight) = &mut self.inflight {
                    inflight.free_to(index);
                }
            }
            State::Snapshot { .. } => {
                // If the leader's log still reaches back to the peer's match index, replication can
                // resume, no matter how the peer got its entries.
                if self.match_index.next() >= first_index {
                    self.next_index = self.match_index.next();
                    self.become_replicate();
                }
            }
        }
        advanced
    }

    fn become_replicate(&mut self) {
        self.state = State::Replicate;
        self.inflight = None;
    }

    /// Returns the peer's match index if its rejection of an append after `prev` proves that it has
    /// lost acknowledged entries. That is proved only if the append was sent after the
    /// acknowledgement had arrived.
    pub fn lost_entries(&self, prev: LogIndex, stamp: Stamp) -> Option<LogIndex> {
        let lost = prev <= self.match_index && stamp.sent > self.matched_at;
        lost.then_some(self.match_index)
    }

    /// Records that the peer rejected an append after `prev`, and that the logs may match at
    /// `hint`. Returns `false` if the rejection is stale.
    pub fn rejected(&mut self, prev: LogIndex, hint: LogIndex) -> bool {
        match &mut self.state {
            State::Replicate if prev <= self.match_index => return false,
            State::Probe { .. } if prev != self.next_index.prev() => return false,
            State::Snapshot { .. } => return false,
            _ => {}
        }
        let lower = prev.min(hint.next());
        self.next_index = lower.max(self.match_index.next());
        self.state = State::Probe { waiting: false };
        true
    }

    /// Handles a heartbeat reply. The peer is reachable, so a reply that the leader still awaits
    /// may have been lost, and sending resumes.
    pub fn on_heartbeat_reply(
        &mut self,
        first_index: LogIndex,
        last: LogIndex,
        limits: FlowLimits,
    ) {
        match &mut self.state {
            State::Probe { waiting } => *waiting = false,
            State::Replicate => {
                if self.is_full(limits)
                    && let Some(inflight) = &mut self.inflight
                {
                    inflight.free_first();
                }
                self.ping = self.match_index < last;
            }
            State::Snapshot { delivered: true } => self.become_probe(first_index),
            State::Snapshot { delivered: false } => {}
        }
    }

    /// Returns whether an empty append is due, and clears the flag.
    pub fn take_ping(&mut self) -> bool {
        std::mem::take(&mut self.ping) && matches!(self.state, State::Replicate)
    }

    pub fn is_paused(&self) -> bool {
        self.paused
    }

    pub fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Falls back to probing, because an append was lost or the peer is unreachable.
    pub fn on_unreachable(&mut self) {
        if matches!(self.state, State::Replicate) {
            self.next_index = self.match_index.next();
            self.state = State::Probe { waiting: false };
        }
    }

    pub fn become_snapshot(&mut self) {
        self.state = State::Snapshot { delivered: false };
    }

    /// Records that the snapshot arrived. Once the peer has installed it, the peer acknowledges it
    /// like an append.
    pub fn snapshot_delivered(&mut self) {
        if let State::Snapshot { delivered } = &mut self.state {
            *delivered = true;
        }
    }

    /// Records that the snapshot was lost. The next heartbeat reply starts another attempt, so a
    /// peer that cannot accept a snapshot costs at most one attempt per heartbeat.
    pub fn snapshot_failed(&mut self) {
        if matches!(self.state, State::Snapshot { .. }) {
            self.next_index = self.match_index.next();
            self.state = State::Probe { waiting: true };
        }
    }

    fn become_probe(&mut self, first_index: LogIndex) {
        self.next_index = self.match_index.next().max(first_index);
        self.state = State::Probe { waiting: false };
    }

    pub fn shrink(&mut self) {
        self.inflight = self.inflight.take().filter(|inflight| !inflight.messages.is_empty());
    }
}

impl Inflight {
    fn free_to(&mut self, index: LogIndex) {
        while self.messages.front().is_some_and(|(last, _)| *last <= index) {
            self.free_first();
        }
    }

    fn free_first(&mut self) {
        if let Some((_, bytes)) = self.messages.pop_front() {
            self.bytes -= bytes;
        }
    }
}
