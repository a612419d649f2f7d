//! Deferred apply: a follower that gets a stream of small writes applies several entries at once.
//!
//! With many regions, an entry has only one or two writes, and much of the cost of applying it is
//! per region: the applied index, the lookups, and the report to the worker. No write waits for a
//! follower's apply, so a follower can pay that cost once for up to [`MAX_DEFERRED_ENTRIES`]. A
//! follower read ends the deferral. A stale read does not, and may find an older closed timestamp.
//!
//! A deferral ends with the first turn after a heartbeat interval. It needs no timer: the log has an
//! uncommitted entry, so the leader sends a message in every such interval, or the election timer fires.

use std::time::Duration;

use esker_raft::{Entries, Entry, LogIndex, Payload, RoleKind, Time};

use crate::command::PlainWrite;
use crate::config::{MAX_DEFERRED_APPEND_BYTES, MAX_DEFERRED_ENTRIES};
use crate::peer::Peer;

/// The most bytes that one peer defers.
const MAX_DEFERRED_BYTES: u64 = MAX_DEFERRED_ENTRIES * MAX_DEFERRED_APPEND_BYTES as u64;

/// The deferral of one peer.
pub(crate) struct Deferral {
    /// No entry up to this one is deferred. All later ones are small plain writes.
    prompt_until: LogIndex,
    /// Since when committed entries have been deferred, as of the peer's last turn.
    since: Option<Time>,
}

impl Deferral {
    /// The initial state for a log that ends at `last`. Its existing entries are unknown, and so
    /// are not deferred.
    pub fn new(last: LogIndex) -> Self {
        Deferral { prompt_until: last, since: None }
    }

    pub fn is_active(&self) -> bool {
        self.since.is_some()
    }

    /// Inspects appended entries before they can be applied. A leader's entries are never deferred.
    pub fn on_append(&mut self, entries: &Entries, is_leader: bool) {
        let Some(last) = entries.last() else { return };
        let is_plain = |entry: &Entry| match &entry.payload {
            Payload::Command(command) => PlainWrite::of(command).is_some(),
            Payload::Noop | Payload::Change(_) => false,
        };
        if is_leader || entries.bytes() > MAX_DEFERRED_APPEND_BYTES || !entries.iter().all(is_plain)
        {
            self.prompt_until = self.prompt_until.max(last.index);
        }
    }
}

impl Peer {
    /// Decides whether to defer the committed entries, and returns true if so. The first turn after
    /// `max_delay` ends the deferral.
    pub(crate) fn defer_apply(&mut self, now: Time, max_delay: Duration) -> bool {
        let (given, commit) = (self.given_to_apply(), self.group.commit_index());
        let since = self.deferral.since.unwrap_or(now);
        let defers = (self.deferral.prompt_until..commit).contains(&given)
            && commit < self.group.last_index()
            && commit.0 - given.0 < MAX_DEFERRED_ENTRIES
            && now < since + max_delay
            && self.group.role() == RoleKind::Follower
            && !self.reads.is_waiting()
            && self.log.may_retain(MAX_DEFERRED_BYTES)
            // A learner has no election timer that would end the deferral.
            && !self.is_learner();
        self.deferral.since = defers.then_some(since);
        if !defers {
            // Never defer these entries again. They may have to be synced or read back before they
            // are applied.
            self.deferral.prompt_until = self.deferral.prompt_until.max(commit);
        }
        defers
    }
}
