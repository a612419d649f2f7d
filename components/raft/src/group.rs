//! [`Group`], the Raft state machine of one peer. It is the centre of this crate.
//!
//! Inputs are method calls that never block. Their effects accumulate until [`Group::ready`]
//! returns them. Each submodule implements one part: `step` dispatches messages by term, `election`
//! campaigns and votes, `follower` handles a leader's messages, and `leader` replicates and
//! commits. `membership` changes the members, `transfer` moves leadership, `reads` serves
//! ReadIndex, `quiesce` silences an idle group, `timing` owns the deadlines, `output` builds the
//! Ready, and `invariants` checks the state.

mod election;
mod follower;
mod invariants;
mod leader;
mod membership;
mod output;
mod quiesce;
mod reads;
mod role;
mod step;
mod timing;
mod transfer;

use std::sync::Arc;

use bytes::Bytes;
use esker_mutants::bug;

pub use leader::ProposeError;
pub use quiesce::QuiescentLease;
pub use step::StepError;
pub use transfer::TransferError;

use self::output::Outbox;
use self::quiesce::SupportedLeader;
use self::role::{Follower, Role};
use crate::config::Config;
use crate::configuration::{ConfigError, Configuration};
use crate::liveness::SharedLiveness;
use crate::log::{Log, LogReader};
use crate::message::{Message, MessageBody};
use crate::progress::{Progress, ProgressState};
use crate::random::Random;
use crate::ready::{ReadyNumber, RoleChange, RoleKind};
use crate::snapshot::SnapshotMeta;
use crate::types::{HardState, Identity, LogIndex, PeerId, Term, Time};

/// The durable state that the driver has read from disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Restored {
    /// The hard state that was written last.
    pub hard_state: HardState,
    /// The members as of `applied`.
    pub configuration: Configuration,
    /// The index and term of the last compacted entry.
    pub compacted: (LogIndex, Term),
    /// The index and term of the last entry. They equal `compacted` if the log is empty.
    pub last: (LogIndex, Term),
    /// The last index that the state machine has applied.
    pub applied: LogIndex,
}

/// The outcome of sending a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotOutcome {
    /// The receiver has the whole snapshot, and will reply when it is installed.
    Delivered,
    /// The snapshot was lost. The group will request another one.
    Failed,
}

/// A snapshot that the driver is installing. The log is frozen until that is done.
#[derive(Debug)]
struct Installing {
    meta: Box<SnapshotMeta>,
    /// The snapshot's data, until a Ready hands it to the driver.
    data: Option<Bytes>,
}

/// One peer of one group. See the crate's documentation for how to drive it.
#[derive(Debug)]
pub struct Group<R> {
    me: Identity,
    config: Arc<Config>,
    priority: i32,
    log: Log<R>,
    /// The configuration as of the applied index.
    configuration: Configuration,
    term: Term,
    vote: Option<PeerId>,
    role: Role,
    /// The time of the latest input.
    now: Time,
    /// The end of this peer's promise to a live leader not to vote for another peer. That leader's
    /// lease relies on the promise. The field is not part of `role`, so that the promise survives
    /// every change of role.
    in_lease_until: Time,
    /// The source of store liveness. Without it the group never quiesces.
    liveness: Option<SharedLiveness>,
    /// The leader that this peer supports, which allows that leader to quiesce.
    supported: Option<Box<SupportedLeader>>,
    random: Random,
    /// The number of pre-vote rounds that this peer has started since it last heard from a leader.
    attempts: u8,
    /// The counter that numbers the batches of reads forwarded to a leader.
    next_batch: u64,
    /// The snapshot that is being installed. It is boxed because it is rare and large.
    installing: Option<Box<Installing>>,
    outbox: Outbox,
    last_ready: ReadyNumber,
    persisted_ready: ReadyNumber,
    /// The number of Readies since the last durable one that count towards
    /// [`crate::MAX_REPLY_READIES`].
    reply_readies: u8,
    reported_state: HardState,
    /// The Ready that carried the term and vote of `reported_state`.
    vote_ready: ReadyNumber,
    reported_role: RoleChange,
    /// Whether any entry was written or applied since the last check for idleness.
    busy: bool,
    /// Whether the driver is applying backpressure and accepts no more committed entries.
    holds_committed: bool,
}

crate::impl_prefetch!(Group<R>: log, configuration, role, supported, outbox);

impl<R: LogReader> Group<R> {
    /// Restores a peer that has run before. It may have promised a leader not to vote for another
    /// peer before it stopped, so it withholds its vote for one election timeout.
    ///
    /// # Errors
    /// If the settings are invalid, the restored state is inconsistent, or the log cannot be read.
    pub fn new(
        me: Identity,
        config: Arc<Config>,
        reader: R,
        mut restored: Restored,
        now: Time,
    ) -> Result<Self, ConfigError> {
        if bug!(ForgetVoteOnRestart) {
            restored.hard_state.vote = None;
        }
        let has_applied_all = restored.applied == restored.last.0;
        bug!(AssumeSoleVoterBeforeApply, has_applied_all = true);
        // A peer is not bound by such a promise if it is the only voter and has no unapplied entry
        // that could add another. A leader of the previous configuration gave up its lease when it
        // proposed the change that left this peer as the only voter.
        let alone = restored.configuration.voters.len() == 1
            && restored.configuration.is_voter(me.peer)
            && !restored.configuration.is_joint()
            && has_applied_all;
        let mut group = Self::create(me, config, reader, restored, now)?;
        if bug!(ForgetLeaseOnRestart) && !alone {
            return Ok(group);
        }
        if !alone {
            group.in_lease_until =
                now + group.config.election_timeout.max(group.config.restart_promise);
        } else if let Role::Follower(follower) = &mut group.role {
            follower.deadline = now;
        }
        Ok(group)
    }

    /// Creates a peer that has never run, on this disk or any other. It has made no promises, so it
    /// may vote and campaign immediately.
    ///
    /// # Errors
    /// If the settings are invalid, the restored state is inconsistent, or the log cannot be read.
    pub fn create(
        me: Identity,
        config: Arc<Config>,
        reader: R,
        restored: Restored,
        now: Time,
    ) -> Result<Self, ConfigError> {
        config.validate()?;
        let Restored { hard_state, configuration, compacted, last, applied } = restored;
        let peer = me.peer;
        if peer.0 == 0 {
            return Err(ConfigError::InvalidPeer);
        }
        if !configuration.is_empty() {
            configuration.validate()?;
        }
        let beyond = [
            ("applied index", applied),
            ("commit index", hard_state.commit),
            ("compacted index", compacted.0),
        ];
        for (what, index) in beyond {
            if index > last.0 {
                return Err(ConfigError::BeyondLog { peer, what, index, last: last.0 });
            }
        }
        if applied < compacted.0 {
            return Err(ConfigError::AppliedBehindLog { peer, applied, compacted: compacted.0 });
        }
        if hard_state.term < last.1 {
            let term = hard_state.term;
            return Err(ConfigError::TermBehindLog { peer, term, last: last.1 });
        }
        // A change of only the commit index is not synced, so the stored commit index may be behind
        // the applied index.
        let commit = hard_state.commit.max(applied);
        let log = Log::new(reader, compacted, last, commit, applied, config.max_entry_cache_bytes)?;
        let seed = config.seed ^ peer.0.rotate_left(32) ^ now.0.rotate_left(17);
        let mut random = Random::new(seed);
        // Start at a random batch number, so that a reply that was in flight when this peer stopped
        // is not mistaken for the reply to a new batch.
        let next_batch = random.next() >> 1;
        let HardState { term, vote, .. } = hard_state;
        let mut group = Group {
            me,
            priority: 0,
            log,
            configuration,
            term,
            vote,
            role: Role::Follower(Follower::new(None, now)),
            now,
            in_lease_until: now,
            liveness: None,
            supported: None,
            random,
            attempts: 0,
            next_batch,
            installing: None,
            outbox: Outbox::default(),
            last_ready: ReadyNumber(0),
            persisted_ready: ReadyNumber(0),
            reply_readies: 0,
            reported_state: hard_state,
            vote_ready: ReadyNumber(0),
            reported_role: RoleChange { role: RoleKind::Follower, term, leader: None },
            busy: false,
            holds_committed: false,
            config,
        };
        let deadline = group.election_deadline();
        group.role = Role::Follower(Follower::new(None, deadline));
        Ok(group)
    }

    /// Sets this peer's election priority. At zero, the default, or above, the peer campaigns as
    /// usual. A negative priority delays its campaign by that many election timeouts, up to
    /// [`MAX_PRIORITY_DELAY_TIMEOUTS`], so that other peers go first. Without [`Config::pre_vote`],
    /// a peer that has a shorter timeout but cannot win may keep raising the term and so keep out a
    /// peer that could.
    ///
    /// [`MAX_PRIORITY_DELAY_TIMEOUTS`]: crate::MAX_PRIORITY_DELAY_TIMEOUTS
    pub fn set_priority(&mut self, priority: i32) {
        if priority == self.priority {
            return;
        }
        self.priority = priority;
        let deadline = self.election_deadline();
        if let Role::Follower(follower) = &mut self.role {
            follower.deadline = deadline;
        }
    }

    /// Reports that Ready `ready` and all Readies before it are durable.
    ///
    /// # Panics
    /// If no Ready with this number was issued. A driver that miscounts its Readies would lose
    /// data.
    pub fn persisted(&mut self, now: Time, ready: ReadyNumber) {
        assert!(
            ready <= self.last_ready,
            "Ready {} of peer {} is reported durable, but the last was {}",
            ready.0,
            self.me.peer,
            self.last_ready.0
        );
        self.advance(now);
        if ready > self.persisted_ready {
            (self.persisted_ready, self.reply_readies) = (ready, 0);
        }
        self.log.write_finished(ready.0);
        self.count_own_vote();
        self.count_own_log();
    }

    /// Reports that the driver has applied everything up to `index`.
    pub fn applied(&mut self, index: LogIndex) {
        self.log.applied_to(index);
        self.leave_joint_if_due();
        self.campaign_if_asked();
    }

    /// Whether the driver has committed entries that it has not reported as applied.
    #[must_use]
    pub fn is_applying(&self) -> bool {
        self.log.is_applying()
    }

    /// Sets whether committed entries are withheld from Readies. The driver uses this for
    /// backpressure. The entries are delivered when the hold is released.
    pub fn hold_committed(&mut self, hold: bool) {
        self.holds_committed = hold;
    }

    /// Whether [`Group::hold_committed`] is withholding committed entries that a Ready would
    /// otherwise carry.
    #[must_use]
    pub fn has_held_committed(&self) -> bool {
        self.holds_committed && self.installing.is_none() && self.log.has_emittable()
    }

    /// Reports that the entries for which the [`LogReader`] returned
    /// [`LogReadError::Pending`](crate::LogReadError::Pending) are now available.
    pub fn fetched(&mut self) {
        self.log.fetched();
        if let Role::Leader(leader) = &mut self.role {
            leader.replicate = true;
        }
    }

    /// The term of the entry at `index`; `None` if the log does not have it.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term(index)
    }

    /// Reports that the driver has compacted the log up to `index`. `term` is the term of the entry
    /// at `index`.
    pub fn compacted(&mut self, index: LogIndex, term: Term) {
        self.log.compact(index, term);
    }

    /// This peer's id.
    #[must_use]
    pub fn id(&self) -> PeerId {
        self.me.peer
    }

    /// The ids of this peer and its group.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.me
    }

    /// This peer's role.
    #[must_use]
    pub fn role(&self) -> RoleKind {
        self.role.kind()
    }

    /// The latest term that this peer has seen.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// The leader of the current term, if this peer knows it.
    #[must_use]
    pub fn leader(&self) -> Option<PeerId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.me.peer),
        }
    }

    /// The highest index that this peer knows to be committed.
    #[must_use]
    pub fn commit_index(&self) -> LogIndex {
        self.log.commit()
    }

    /// The highest index reported as applied.
    #[must_use]
    pub fn applied_index(&self) -> LogIndex {
        self.log.applied()
    }

    /// The highest index that is known to be durable on this peer.
    #[must_use]
    pub fn persisted_index(&self) -> LogIndex {
        self.log.persisted()
    }

    /// The index of the last entry, whether or not it is durable.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.log.last_index()
    }

    /// The first index that the log still has.
    #[must_use]
    pub fn first_index(&self) -> LogIndex {
        self.log.first_index()
    }

    /// The members as of the applied index.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// The log reader that the driver supplied.
    #[must_use]
    pub fn reader(&self) -> &R {
        self.log.reader()
    }

    /// The current hard state, durable or not.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.commit() }
    }

    /// The replication progress of every member, including this peer. It is empty unless this peer
    /// is the leader.
    pub fn progress(&self) -> impl Iterator<Item = (PeerId, Progress)> + '_ {
        let trackers = match &self.role {
            Role::Leader(leader) => leader.trackers.as_slice(),
            _ => &[],
        };
        trackers.iter().map(|(peer, tracker)| {
            let own = *peer == self.me.peer;
            let last_ack = if own { self.now } else { tracker.last_ack() };
            let progress = Progress {
                match_index: tracker.match_index(),
                next_index: tracker.next_index(),
                state: if own { ProgressState::Replicate } else { tracker.state() },
                last_ack,
                acked_sent: tracker.acked_sent(),
                recently_active: self.now - last_ack < self.config.election_timeout,
            };
            (*peer, progress)
        })
    }

    /// The total size of the cached entries that can be evicted, because they are committed and
    /// durable on this peer and so can be read back.
    #[must_use]
    pub fn evictable_bytes(&self) -> usize {
        self.log.evictable_bytes()
    }

    /// Evicts the oldest entries from the cache until at most `bytes` evictable bytes remain. A
    /// driver uses this to bound the total cache size of all its groups.
    pub fn trim_cache(&mut self, bytes: usize) {
        self.log.trim(bytes);
    }

    /// Evicts all entries from the cache, including uncommitted ones. They are read back on demand,
    /// as after a restart. Returns false and evicts nothing if this peer is the leader or has
    /// entries that are not written yet.
    pub fn clear_cache(&mut self) -> bool {
        !matches!(self.role, Role::Leader(_)) && self.log.clear_cache()
    }

    /// Frees memory that an idle group does not need. A group does this automatically after a
    /// heartbeat interval without work.
    pub fn shrink(&mut self) {
        self.log.shrink();
        self.outbox.shrink();
        match &mut self.role {
            Role::Follower(follower) => follower.reads.shrink(),
            Role::Candidate(_) => {}
            Role::Leader(leader) => {
                leader.reads.shrink();
                leader.trackers.iter_mut().for_each(|(_, tracker)| tracker.shrink());
            }
        }
    }

    /// Frees memory if nothing happened since the last call. Called with every heartbeat.
    fn shrink_if_idle(&mut self) {
        if !std::mem::take(&mut self.busy) {
            self.shrink();
        }
    }

    fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
        if bug!(KeepSupportAfterWake) {
            return self.poll_liveness();
        }
        if self.is_quiescent() || self.supported.is_some() {
            self.poll_liveness();
        }
    }

    fn message(&self, to: PeerId, body: MessageBody) -> Message {
        let Identity { group, peer: from } = self.me;
        Message { group, from, to, term: self.term, body }
    }
}
