//! The [`Ready`], the only output of a [`crate::Group`]. It lists what the driver must write, send
//! and apply.

use bytes::Bytes;

use crate::entries::Entries;
use crate::log::LogReadError;
use crate::message::Message;
use crate::snapshot::SnapshotMeta;
use crate::types::{HardState, LogIndex, PeerId, Term};

/// The maximum number of Readies that need no sync but carry [`Ready::messages_after_persist`],
/// counted until the next Ready is reported durable. Further such messages are dropped, and their
/// recipients ask again. Otherwise the messages would pile up behind a hung disk.
pub const MAX_REPLY_READIES: u8 = 32;

/// Readies are numbered from 1, without gaps, for as long as the group lives.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ReadyNumber(pub u64);

crate::impl_prefetch!(ReadyNumber);

/// The role of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RoleKind {
    /// Follows a leader, or waits for one. Learners stay followers.
    Follower,
    /// Asks for pre-votes, to learn whether it could win an election.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
}

/// The peer's role, term and leader. A Ready carries them when they differ from those in the
/// previous Ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RoleChange {
    /// The new role.
    pub role: RoleKind,
    /// The term of that role.
    pub term: Term,
    /// The leader that the peer knows, if any.
    pub leader: Option<PeerId>,
}

/// A batch of work for the driver. Handle `role` first: a leader that has stepped down or is
/// transferring leadership must not serve lease reads once its messages are sent. Then do
/// everything else. `messages` need not wait for the write.
///
/// The driver must write Readies in order, and each one atomically. After a crash, no Ready may be
/// on disk in part, or without all earlier ones.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ready {
    /// The number to report to [`crate::Group::persisted`]; 0 if there is nothing to do.
    pub number: ReadyNumber,
    /// Write this, together with `entries`.
    pub hard_state: Option<HardState>,
    /// Whether the write must be synced before the Ready is reported as persisted. If not, the
    /// driver may report the Ready as soon as all earlier Readies are durable, and leave the write
    /// to a later sync. A crash can then lose only a commit index, which the group learns again.
    pub must_sync: bool,
    /// Append these entries. If the first one is not beyond the end of the log, truncate the log
    /// from its index first, including any entries beyond the last of these.
    pub entries: Entries,
    /// Replace the whole log and the state machine with this snapshot, but only after this Ready
    /// and all earlier ones are written and their committed entries are applied. Then call
    /// [`crate::Group::snapshot_installed`].
    pub snapshot: Option<(SnapshotMeta, Bytes)>,
    /// Send these messages immediately.
    pub messages: Vec<Message>,
    /// Send these messages when this Ready and all earlier ones are durable, even if this one has
    /// nothing to write. They promise the state that those Readies contain.
    pub messages_after_persist: Vec<Message>,
    /// Apply these entries in order. They are all durable on this peer, and each is delivered only
    /// once.
    pub committed: Entries,
    /// The ids of confirmed reads, each with the index that must be applied before the read is
    /// served.
    pub reads: Vec<(u64, LogIndex)>,
    /// The ids of reads that failed. They can be retried, possibly on another peer.
    pub failed_reads: Vec<u64>,
    /// The peers that need a snapshot, each reported once. Generate and send the snapshot, then
    /// call [`crate::Group::snapshot_sent`].
    pub snapshots_wanted: Vec<PeerId>,
    /// This peer's role, term and leader, if one of them changed.
    pub role: Option<RoleChange>,
    /// The log could not be read. The driver must stop the store.
    pub log_failure: Option<LogReadError>,
}

impl Ready {
    /// Empties the Ready but keeps its allocations.
    pub(crate) fn clear(&mut self) {
        self.number = ReadyNumber(0);
        self.hard_state = None;
        self.must_sync = false;
        self.entries = Entries::default();
        self.snapshot = None;
        self.messages.clear();
        self.messages_after_persist.clear();
        self.committed = Entries::default();
        self.reads.clear();
        self.failed_reads.clear();
        self.snapshots_wanted.clear();
        self.role = None;
        self.log_failure = None;
    }
}
