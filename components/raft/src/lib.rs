//! Raft for one group of peers: the consensus core of Esker, without a clock, a
//! disk, a socket or a thread.
//!
//! This page describes the protocol as it is implemented. Citations of "Raft" refer to Ongaro and
//! Ousterhout, "In Search of an Understandable Consensus Algorithm" (the extended version).
//! Citations of the "dissertation" refer to Ongaro, "Consensus: Bridging Theory and Practice".
//! `docs/design/raft.md` lists the classic hazards of the protocol, with the defence against each
//! and the test that covers it.
//!
//! # The protocol
//!
//! Peers agree on a **log** of commands. Each peer applies the log, in order, to its own state
//! machine, so all machines go through the same states.
//!
//! **Terms and leaders** (Raft §5.1, §5.2). Time is divided into numbered *terms*. Each term has at
//! most one *leader*, because a peer gives one vote in a term and a leader needs the votes of a
//! majority. Every message carries its sender's term. A peer that sees a newer term has been out of
//! touch, and moves to that term. A peer campaigns when it has not heard from a leader for one to
//! one and a half *election timeouts*. The exact time is random, so that peers rarely campaign
//! together and split the vote.
//!
//! Three refinements keep elections from disrupting a healthy group. Before a peer raises the term,
//! it asks in a *pre-vote* whether it could win (dissertation §9.6), so a peer that could not win
//! has no effect on the others. A follower that hears from its leader is *in lease* (leader
//! stickiness): for one election timeout it votes for no other peer, and it ignores even the term
//! of a vote request (§4.2.3). And a leader that does not hear from a majority for an election
//! timeout steps down (§6.2). See [`Group::tick`], [`Group::campaign`].
//!
//! **Replication** (Raft §5.3). Only the leader appends. It sends its entries with the index and
//! term of the preceding entry, and a follower accepts them only if it has that entry. By
//! induction, two logs with one entry in common are equal up to that entry (*log matching*). A
//! follower that rejects an append replies with the index and term at which its log may still
//! match, so that each round trip skips a whole term. Once a match is found, appends are pipelined,
//! with limits on the messages and bytes in flight. A follower that needs compacted entries gets a
//! snapshot, while replication to the others continues. See [`ProgressState`].
//!
//! **Commit** (Raft §5.4). An entry is *committed* when a majority holds it durably *and it is from
//! the leader's own term*. All earlier entries are committed with it. A voter never votes for a
//! peer whose log is behind its own, so every later leader has the entry (*leader completeness*).
//! Figure 8 of the paper shows why the leader's own term is required: an older entry can still be
//! replaced even if a majority holds it. Each leader begins its term with an empty entry, so that
//! it can commit older entries without waiting for a client's proposal.
//!
//! **Members** (Raft §6). A change of one voter takes effect at once. Any other set of changes goes
//! through a *joint* configuration, in which elections and commits need a majority of the old
//! voters and a majority of the new. Learners receive the log and have no vote. Witnesses vote and
//! keep the log, but have no data. See [`Group::propose_change`]. A configuration takes effect when
//! it is *applied*; the module `group::membership` has the rules that make that safe.
//!
//! **Reads** (dissertation §6.4). A read needs no log entry. It waits for the commit index of a
//! leader that a majority has confirmed *since* the read began ([`Group::read_index`]). A read
//! needs no messages at all while the leader holds a *lease*: a majority that has replied to
//! messages sent at time T elects no other leader until one election timeout after T. The lease
//! allows for a configured bound on clock drift ([`Group::lease_until`]).
//!
//! **Quiescence.** An idle group sends nothing, if the driver's nodes exchange liveness heartbeats
//! ([`Group::enable_quiescence`]). Its leader keeps its lease.
//!
//! **Durability.** A vote, an acknowledgement and a vote request are promises, so they are sent
//! only when the state that they promise is on disk. Replication does not wait for the leader's
//! disk: a leader sends entries while it writes them. It counts itself among the peers that hold
//! the entries only when its own write has completed. Many writes may be in flight.
//!
//! # Inputs and outputs
//!
//! A [`Group`] is one peer's part in that protocol. A *driver* feeds it messages ([`Group::step`]),
//! the time ([`Group::tick`]), proposals, reads, and reports that something was written
//! ([`Group::persisted`]) or applied ([`Group::applied`]). The driver collects one [`Ready`] after
//! another. Each is a list of things to write, send and apply. The driver is free in how it carries
//! them out, as long as it keeps the order that [`Ready`] states. Many Readies may be on their way
//! to the disk at once. The group reads entries that it no longer holds in memory back through a
//! [`LogReader`].
//!
//! ```text
//!   messages, proposals, time            ┌───────┐   Ready: entries, hard state,
//!   persisted(n), applied(i)   ────────▶ │ Group │ ────▶   messages now / after the
//!                                        └───┬───┘         write, committed, reads
//!                              LogReader ◀───┘
//! ```
//!
//! A group of one, driven by hand:
//!
//! ```
//! use std::sync::Arc;
//! use esker_raft::*;
//!
//! /// Everything is in the group's own cache, so nothing is ever read back.
//! struct NoLog;
//! impl LogReader for NoLog {
//!     fn entries(&self, low: LogIndex, _: LogIndex, _: usize) -> Result<Vec<Entry>, LogReadError> {
//!         Err(LogReadError::Compacted { index: low })
//!     }
//!     fn term(&self, _: LogIndex) -> Result<Option<Term>, LogReadError> {
//!         Ok(None)
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let me = Identity { group: GroupId(1), peer: PeerId(1) };
//! let configuration = Configuration::of_voters([me.peer]);
//! let restored = Restored { configuration, ..Restored::default() };
//! let mut now = Time(0);
//! let mut group = Group::create(me, Arc::new(Config::default()), NoLog, restored, now)?;
//! let (mut log, mut machine) = (Vec::new(), Vec::new());
//!
//! let mut work = |group: &mut Group<NoLog>, now| {
//!     while let Some(ready) = group.ready() {
//!         // 1. Send ready.messages. 2. Write these, with ready.hard_state, and sync:
//!         log.extend(ready.entries.iter().cloned());
//!         group.persisted(now, ready.number);
//!         // 3. Send ready.messages_after_persist. 4. Apply what is committed:
//!         for entry in &ready.committed {
//!             if let Payload::Command(command) = &entry.payload {
//!                 machine.push(command.clone());
//!             }
//!             group.applied(entry.index);
//!         }
//!     }
//! };
//!
//! group.campaign(now);
//! work(&mut group, now);
//! assert_eq!(group.role(), RoleKind::Leader);
//! let (index, term) = group.propose(now, "hello".into())?;
//! work(&mut group, now);
//! // An entry that is applied with this index and this term is this proposal.
//! assert_eq!((index, term), (LogIndex(2), Term(1)));
//! now = group.next_deadline().expect("a leader has heartbeats to send");
//! group.tick(now);
//! assert_eq!(machine, ["hello"]);
//! # Ok(())
//! # }
//! ```
//!
//! # What it guarantees
//!
//! - The same inputs and the same seed give the same outputs.
//! - Votes and acknowledgements are sent only when what they promise is durable. A leader
//!   replicates without waiting for its own disk, and counts itself only for what that disk holds.
//! - Committed entries come out once, in order, when they are durable on this peer.
//! - No message from another peer makes a group panic: a message that no correct peer sends is
//!   refused with a [`StepError`]. A violated invariant of the group itself panics, with a sentence
//!   that names it, because carrying on would lose data. See [`Group::check_invariants`].
//! - A group with nothing to do allocates nothing and costs under a kibibyte.
//!
//! # What it leaves to the driver
//!
//! The driver is responsible for the contents of snapshots, the meaning of commands, and retries of
//! proposals and reads. It provides the clock, which must never go back. For leases, the clock's
//! speed must stay within [`Config::max_clock_drift`], which rules out a clock that stops while the
//! machine sleeps. The driver also replies on behalf of peers that were removed and destroyed, for
//! as long as others may count on their votes.
//!
//! The driver's disk must keep what it has synced. Lost data is detected where that is possible
//! ([`StepError::LostEntries`]), but no protocol of this kind tolerates a peer that forgets its
//! durable state. Such a peer must be replaced under a new [`PeerId`], which is why ids are never
//! reused.
//!
//! # The modules
//!
//! `group` is the state machine, with a file for each part of the protocol. `log` is the core's
//! view of the log. `progress` holds what a leader knows about one follower. `configuration` and
//! `quorum` define the members and their majorities. `liveness` tells quiescent groups which nodes
//! are alive. `read` has the ReadIndex queues, and `codec` has the binary encodings. [`mix`] hashes
//! integers, and `prefetch` overlaps the cache misses of many groups. `bug!` marks a deliberate
//! bug, which only tests can plant: see `esker_mutants`.

mod codec;
mod config;
mod configuration;
mod entries;
mod group;
mod liveness;
mod log;
mod message;
pub mod mix;
mod peer_set;
#[doc(hidden)]
pub mod prefetch;
mod progress;
pub mod quorum;
mod random;
mod read;
mod ready;
mod snapshot;
mod types;

pub use codec::DecodeError;
pub use config::{Config, MAX_PRIORITY_DELAY_TIMEOUTS, WITNESS_DELAY_TIMEOUTS};
pub use configuration::{ConfigError, Configuration, MAX_PEERS};
pub use entries::{Entries, Iter};
pub use group::{
    Group, ProposeError, QuiescentLease, Restored, SnapshotOutcome, StepError, TransferError,
};
pub use liveness::{
    Liveness, LivenessChanges, SharedLiveness, Support, SupportStatus, SupportTracker,
};
pub use log::{
    LogReadError, LogReader, MAX_APPLYING_BYTES, MAX_COMMITTED_BYTES, MAX_UNAPPLIED_CACHE_FACTOR,
};
pub use message::{AppendOutcome, CommitPoint, Message, MessageBody, Stamp};
pub use peer_set::PeerSet;
pub use progress::{Progress, ProgressState};
pub use read::{MAX_PENDING_READS, MAX_READ_ROUNDS, ReadError};
pub use ready::{MAX_REPLY_READIES, Ready, ReadyNumber, RoleChange, RoleKind};
pub use snapshot::SnapshotMeta;
pub use types::{
    ChangeStep, ConfChange, Entry, GroupId, HardState, Identity, LeaveJoint, LogIndex,
    MAX_INDEX_JUMP, MAX_TERM_JUMP, Payload, PeerId, Term, Time,
};
