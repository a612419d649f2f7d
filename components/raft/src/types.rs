//! The basic types of the protocol: ids, terms, indexes, instants, log entries, and the hard state
//! that a peer must keep across a crash.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use bytes::Bytes;

/// The id of a Raft group. Every message carries it, so that a message that is misrouted to another
/// group, or to a cluster with a different id, is rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct GroupId(pub u64);

/// The id of one replica of a group. It is never reused: a replica that is removed and added again
/// gets a new id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PeerId(pub u64);

/// The identity of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Identity {
    /// The group that the peer belongs to.
    pub group: GroupId,
    /// The peer's id, which is never 0.
    pub peer: PeerId,
}

/// A period with at most one leader (Raft §5.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Term(pub u64);

/// A position in the log. The first entry has index 1, and index 0 stands for the position before
/// it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogIndex(pub u64);

const NANOS_PER_MILLI: u64 = 1_000_000;

/// An instant in nanoseconds on the caller's monotonic clock. Only differences
/// between instants of the same process mean anything.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(pub u64);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// How far ahead of its own term a peer accepts another peer's term. Each term is an election, and
/// even one election every 100 ms for 13 years stays below this limit. If a corrupt message moves a
/// peer this far ahead, its group still follows it, because the others accept its replies. A
/// message with a higher term is rejected, which loses nothing.
pub const MAX_TERM_JUMP: u64 = 1 << 32;

/// How far beyond the end of its log a peer accepts an index. Even 100,000 entries per second for
/// 89 years stay below this limit.
pub const MAX_INDEX_JUMP: u64 = 1 << 48;

impl Term {
    /// The highest term that is accepted from another peer at all; see also [`MAX_TERM_JUMP`].
    /// Adding to it does not overflow.
    pub const MAX: Term = Term(u64::MAX >> 1);

    /// The term after this one.
    #[must_use]
    pub fn next(self) -> Term {
        Term(self.0.saturating_add(1))
    }

    /// The term before this one.
    #[must_use]
    pub fn prev(self) -> Term {
        Term(self.0.saturating_sub(1))
    }
}

impl LogIndex {
    /// The highest index that is accepted from another peer at all: see [`MAX_INDEX_JUMP`].
    pub const MAX: LogIndex = LogIndex(u64::MAX >> 1);

    /// The index after this one.
    #[must_use]
    pub fn next(self) -> LogIndex {
        LogIndex(self.0.saturating_add(1))
    }

    /// The index before this one.
    #[must_use]
    pub fn prev(self) -> LogIndex {
        LogIndex(self.0.saturating_sub(1))
    }
}

impl Time {
    /// The instant `millis` milliseconds after the clock's origin.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Time {
        Time(millis.saturating_mul(NANOS_PER_MILLI))
    }

    /// Whole milliseconds from `earlier` to this instant; zero when `earlier` is in fact later.
    #[must_use]
    pub const fn millis_since(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0) / NANOS_PER_MILLI
    }

    /// The instant `millis` milliseconds later.
    #[must_use]
    pub const fn plus_millis(self, millis: u64) -> Time {
        Time(self.0.saturating_add(Time::from_millis(millis).0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;

    fn add(self, duration: Duration) -> Time {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Time(self.0.saturating_add(nanos))
    }
}

impl Sub for Time {
    type Output = Duration;

    /// The time since `earlier`; zero when `earlier` is in fact later.
    fn sub(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// One slot of the replicated log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: Term,
    /// The entry's position in the log.
    pub index: LogIndex,
    /// The entry's content.
    pub payload: Payload,
}

/// The approximate overhead of an entry beyond its payload, in bytes.
const ENTRY_HEADER_BYTES: usize = 32;

impl Payload {
    /// The size that an entry with this payload is charged in messages, in the cache and against
    /// the limit on uncommitted bytes. It is the size of the payload plus a fixed overhead for the
    /// entry's header.
    #[must_use]
    pub fn bytes(&self) -> usize {
        ENTRY_HEADER_BYTES
            + match self {
                Payload::Noop => 0,
                Payload::Command(command) => command.len(),
                Payload::Change(change) => change.steps.len() * 16 + change.context.len(),
            }
    }
}

impl Entry {
    /// The size that the entry is charged. See [`Payload::bytes`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.payload.bytes()
    }
}

/// The content of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Payload {
    /// The first entry of every new leader. Committing it commits everything before it (Raft §8).
    Noop,
    /// A command from the driver. It is opaque to Raft.
    Command(Bytes),
    /// A change of the group's members. Boxed, because it is large and rare.
    Change(Box<ConfChange>),
}

crate::impl_prefetch!(Entry);
crate::impl_prefetch!(LogIndex);
crate::impl_prefetch!(PeerId);
crate::impl_prefetch!(Term);

/// A membership change. A change that affects at most one voter takes effect directly, and anything
/// larger goes through a joint configuration (dissertation §4.3). A change without steps *leaves*
/// the joint configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfChange {
    /// The steps, which are applied atomically.
    pub steps: Vec<ChangeStep>,
    /// How the group leaves the joint configuration, if these steps enter one.
    pub leave: LeaveJoint,
    /// Opaque data that the driver attaches to the change.
    pub context: Bytes,
}

/// One step of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeStep {
    /// Adds a voter, which votes and may campaign, or promotes a learner to one.
    AddVoter(PeerId),
    /// Adds a learner, which only receives the log, or demotes a voter to one.
    AddLearner(PeerId),
    /// Adds a witness, which votes and keeps the log but stores no data. It leads only until it has
    /// brought a voter with data up to date.
    AddWitness(PeerId),
    /// Removes a peer, whatever its role.
    Remove(PeerId),
}

/// Whether the leader or the driver proposes the end of a joint configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LeaveJoint {
    /// The leader proposes it as soon as it has applied the joint configuration.
    #[default]
    Auto,
    /// The driver proposes it, as a [`ConfChange`] without steps.
    Explicit,
}

/// The state that a peer must never lose. It is written atomically with the entries of the same
/// [`crate::Ready`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The latest term that this peer has seen.
    pub term: Term,
    /// The peer that it voted for in that term.
    pub vote: Option<PeerId>,
    /// The highest index that this peer knows to be committed.
    pub commit: LogIndex,
}
