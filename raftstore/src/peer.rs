//! One replica of one region: its Raft group, the requests that wait for it, and the region's
//! descriptor.
//!
//! The worker that owns the peer passes it requests, messages and events. All its outputs gather in
//! the [`Outputs`] of the worker's turn. A peer touches no socket, and reads the disk only when it
//! is created. The time is an argument; only the rate limit of a log line reads the clock. Log
//! entries that the group no longer holds in memory are read by the store's fetcher
//! (`log/reader.rs`).
//!
//! Each component owns its part of a peer's state in a struct with private fields, which states its
//! invariants. The component's `impl Peer` decides what happens, and in which order:
//!
//! ```text
//!  propose, admin    requests, validated against the current region
//!  batch             the writes that share an entry
//!  messages          Raft messages from and to the region's other peers
//!  ready, events     what the group wants after a turn, and what was done of it
//!  tick              timers
//!  witness           the rules of a region with witnesses
//!  apply/deferral    when a follower applies
//!  split/propose     splits
//!  merge/leader      merges
//!  quiesce/peer      quiescing and waking
//!  health/peer       slow and full disks
//!  consistency/peer  the consistency check
//! ```

mod admin;
mod batch;
mod events;
pub(crate) mod heartbeat;
pub(crate) mod membership;
mod messages;
mod outputs;
mod propose;
mod ready;
mod tick;
pub(crate) mod witness;
pub(crate) mod writes;

use std::sync::Arc;
use std::time::Duration;

use esker_model::{Peer as PeerMeta, Region, RegionId};
use esker_raft::{
    Group, GroupId, Identity, LogIndex, PeerId, ProgressState, Restored, RoleKind, Term, Time,
};

use self::heartbeat::Reports;
use self::membership::Members;
use self::witness::WitnessState;
use self::writes::Writes;
use crate::apply::deferral::Deferral;
use crate::config::StoreConfig;
use crate::consistency::Check;
use crate::error::{RequestError, StoreError};
use crate::health::peer::PeerHealth;
use crate::log::quota::LogUsage;
use crate::log::reader::GroupLog;
use crate::log::stored_log::StoredLog;
use crate::merge::Merge;
use crate::merge::leader::Merging;
use crate::message::{ApplyTask, PeerProgress, RegionStatus, ReplicaRole};
use crate::quiesce::count::QuiescentGuard;
use crate::read::ReadDelegate;
use crate::read::read_index::Reads;
use crate::region::configuration;
use crate::snapshot::incoming::IncomingSnapshot;
use crate::snapshot::targets::SnapshotTargets;
use crate::state::{Applied, RaftState};
use crate::store::shared::Shared;
use crate::worker::Tombstone;
use crate::worker::balance::PeerLoad;
use crate::worker::deadlines::Timer;
use crate::worker::interest::AwaitsSync;

pub use outputs::Outputs;

/// The initial state from which a peer is built.
pub struct PeerSeed {
    pub descriptor: Region,
    pub me: PeerMeta,
    pub raft_state: RaftState,
    pub last_term: Term,
    pub applied: Applied,
    /// Distinguishes events for this peer from events for an earlier peer of the same region.
    pub generation: u64,
    /// Whether the peer has never run before, here or anywhere.
    pub fresh: bool,
    /// The merge that its region is waiting for.
    pub merge: Option<Merge>,
}

/// The election priority of a corrupt peer, below that of every healthy one.
const CORRUPT_PRIORITY: i32 = i32::MIN;
/// The stage of a peer's life. It only advances, in the order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lifecycle {
    /// The peer serves requests as its role allows.
    Serving,
    /// The peer serves no requests, because its data may be corrupt. It still takes part in its
    /// group, so that the others can serve: see [`Peer::mark_corrupt`].
    Corrupt,
    /// The peer's data is being deleted: see [`Peer::begin_destroy`]. Its group is no longer
    /// driven, and all requests are told that the region is not here. The worker drops it once the
    /// data is gone. Its tombstone refuses messages up to and including `tombstone_conf_ver`.
    Destroying { tombstone_conf_ver: u64 },
    /// Like `Destroying`, but the data stays, because a neighbour has taken the region over.
    MergeCommitted,
}

pub struct Peer {
    pub(crate) id: RegionId,
    pub(crate) generation: u64,
    /// This peer as the descriptor names it, or as its leader named it if there is no descriptor
    /// yet. The id never changes.
    pub(crate) me: PeerMeta,
    /// The region as of the last entry that changed it and whose effects the worker has carried
    /// out. The delegate holds the same descriptor until the peer is destroyed. Its members always
    /// match the group's configuration.
    pub(crate) descriptor: Arc<Region>,
    pub(crate) group: Group<GroupLog>,
    /// The applied position that the apply worker last reported. The data may be further ahead.
    pub(crate) applied: Applied,
    /// The highest [`ApplyResult::min_horizon`](crate::message::ApplyResult::min_horizon) so far.
    min_horizon: LogIndex,
    /// The state shared with readers on other threads. It holds a lease only from a
    /// [`Peer::publish_lease`] that found one until the lease ends, and the lease is then withdrawn
    /// before any message is sent.
    pub(crate) delegate: Arc<ReadDelegate>,

    pub(crate) lifecycle: Lifecycle,
    /// Whether the store is stopping, and the peer has abandoned its proposals.
    is_stopped: bool,
    /// The last commit index that was learned from an election message. A tombstone may have sent
    /// it without the term that committed it. A deposed leader's late append can then contradict
    /// it, although nothing is lost.
    commit_from_vote: LogIndex,
    /// The shortest election timeout that a follower has announced since the last change of leader,
    /// capped at the longest lease.
    shortest_promise: Duration,
    /// This peer's own election timeout, if it is short enough that it must be announced.
    short_timeout: Option<Duration>,

    pub(crate) health: PeerHealth,
    pub(crate) witness: WitnessState,
    pub(crate) load: PeerLoad,
    pub(crate) timer: Timer,
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) deferral: Deferral,
    pub(crate) log: StoredLog,
    pub(crate) snapshots: IncomingSnapshot,
    pub(crate) snapshot_targets: SnapshotTargets,
    pub(crate) reports: Reports,
    pub(crate) members: Members,
    /// The latest consistency check, until it ends. It is boxed, because it is rare.
    pub(crate) check: Option<Box<Check>>,
    /// Present while the region is waiting to be merged.
    pub(crate) merging: Option<Box<Merging>>,
    /// Present if this peer was quiescent at the end of its last turn.
    pub(crate) quiescent: Option<QuiescentGuard>,
    /// Present if this peer was blocked on a sync of its log at the end of its last turn.
    pub(crate) awaits_sync: Option<AwaitsSync>,
}

esker_raft::impl_prefetch!(Peer: descriptor, group, delegate, writes, log);

impl Peer {
    pub fn new(seed: PeerSeed, shared: &Shared, now: Time) -> Result<Self, StoreError> {
        let PeerSeed { descriptor, me, raft_state, last_term, applied, generation, fresh, merge } =
            seed;
        let id = descriptor.id;
        let identity = Identity { group: GroupId(id.0), peer: me.id };
        let restored = Restored {
            hard_state: raft_state.hard_state,
            configuration: configuration(&descriptor),
            compacted: raft_state.truncated,
            last: (raft_state.last, last_term),
            applied: applied.index,
        };
        let log = GroupLog::new(shared.log.clone(), id);
        // A peer that has run before may have promised a leader not to vote for another candidate.
        let make = if fresh { Group::create } else { Group::new };
        let group = make(identity, shared.raft.clone(), log, restored, now);
        let mut group = group.map_err(|e| StoreError::Corrupt {
            what: format!("the state of region {id}"),
            why: e.to_string(),
        })?;
        if shared.config.quiesce_idle_regions {
            group.enable_quiescence(shared.quiescence.raft_liveness().clone());
        }
        // Only a peer that is restored at start-up has entries.
        let has_entries = raft_state.last > raft_state.truncated.0;
        let bytes = if has_entries { shared.log.size_of(id.0)? } else { 0 };
        let part = LogUsage::new(shared.logs.disk_quota().clone(), bytes);
        let cached = LogUsage::new(shared.logs.cache_quota().clone(), 0);
        let descriptor = Arc::new(descriptor);
        let delegate = Arc::new(ReadDelegate::new(descriptor.clone(), me.id));

        let mut reports = Reports::new(id, now);
        if merge.is_some() {
            // See `on_merge_prepared`.
            reports.record_merge(now, id);
        }
        let mut peer = Peer {
            id,

            generation,
            me,
            descriptor,
            group,
            applied,
            min_horizon: LogIndex(0),
            delegate,
            lifecycle: Lifecycle::Serving,
            is_stopped: false,
            commit_from_vote: LogIndex(0),
            shortest_promise: shared.config.max_lease,
            short_timeout: Some(shared.config.election_timeout)
                .filter(|it| *it < shared.config.max_lease),
            health: PeerHealth::default(),
            witness: WitnessState::new(fresh, raft_state.last),
            load: PeerLoad::default(),
            timer: Timer::default(),
            writes: Writes::new(id),
            reads: Reads::new(),
            deferral: Deferral::new(raft_state.last),
            log: StoredLog::new(id, raft_state, part, cached, &shared.config, now),
            snapshots: IncomingSnapshot::new(id),
            snapshot_targets: SnapshotTargets::default(),
            reports,
            members: Members::new(id, now),
            check: None,
            merging: merge.map(|merge| Box::new(Merging::new(merge, now))),
            quiescent: None,
            awaits_sync: None,
        };
        peer.count_log();
        peer.publish_applied();
        peer.delegate.publish_term(peer.term());
        Ok(peer)
    }

    pub fn id(&self) -> RegionId {
        self.id
    }

    pub fn me(&self) -> PeerMeta {
        self.me
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn descriptor(&self) -> &Arc<Region> {
        &self.descriptor
    }

    pub fn delegate(&self) -> &Arc<ReadDelegate> {
        &self.delegate
    }

    pub fn raft_state(&self) -> &RaftState {
        self.log.state()
    }

    pub fn is_initialized(&self) -> bool {
        self.descriptor.is_initialized()
    }

    pub fn is_installing(&self) -> bool {
        self.snapshots.is_installing()
    }

    /// See [`StoredLog::is_behind`]. Deferred entries do not count, because the next append would
    /// release them.
    pub fn is_behind_its_log(&self) -> bool {
        !self.deferral.is_active()
            && self.log.is_behind(self.applied.index, self.group.commit_index())
    }

    pub fn is_destroying(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Destroying { .. } | Lifecycle::MergeCommitted)
    }

    /// The task that registers this peer with an apply worker. It must precede the peer's other
    /// tasks.
    pub fn registration(&self) -> ApplyTask {
        let (region, applied) = ((*self.descriptor).clone(), self.applied);
        ApplyTask::Register { region, generation: self.generation, applied }
    }

    /// Whether this peer is a leader that has applied an entry of its term, and is only replicating
    /// writes.
    pub fn is_settled_leader(&self) -> bool {
        self.leads()
            && self.lifecycle == Lifecycle::Serving
            && self.applied.term == self.group.term()
            && self.merging.is_none()
            && self.check.is_none()
            && !self.writes.is_splitting()
            && !self.group.has_pending_change()
    }

    /// Whether this peer has work to do after learning that entries are durable or applied. A
    /// follower or a settled leader rarely has.
    pub fn wants_turn(&self) -> bool {
        let durable = self.group.commit_index().min(self.group.persisted_index());
        self.group.role() != RoleKind::Follower && !self.is_settled_leader()
            || self.awaits_sync.is_some()
            || self.load.is_moving()
            || self.is_installing()
            || durable > self.given_to_apply() && !self.deferral.is_active()
            || self.reads.is_waiting()
    }

    /// The last entry that is applied, or has been submitted to the apply worker.
    pub(crate) fn given_to_apply(&self) -> LogIndex {
        self.applied.index.max(self.reads.given())
    }

    pub fn term(&self) -> Term {
        self.group.term()
    }

    pub fn is_leader(&self) -> bool {
        self.group.role() == RoleKind::Leader
    }

    /// Whether this peer acts as the leader towards clients and placement. A witness does not,
    /// because it leads only until it has transferred leadership.
    pub fn leads(&self) -> bool {
        self.is_leader() && !self.me.witness
    }

    /// The term in which this peer leads, if it does.
    pub fn leader_term(&self) -> Option<Term> {
        self.health.is_counted_as_leader().then(|| self.term())
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.is_initialized() && !self.group.configuration().is_voter(self.group.id())
    }

    /// The region's leader, as far as this peer knows. `None` if the leader is a witness, which
    /// serves no requests.
    pub(crate) fn leader(&self) -> Option<PeerMeta> {
        let leader = self.group.leader().and_then(|leader| self.meta_of(leader));
        leader.filter(|leader| !leader.witness)
    }

    pub(crate) fn meta_of(&self, peer: PeerId) -> Option<PeerMeta> {
        if peer == self.me.id {
            return Some(self.me);
        }
        self.descriptor.peer(peer).or_else(|| self.members.sender(peer)).copied()
    }

    pub(crate) fn set_descriptor(&mut self, descriptor: Region) {
        self.descriptor = Arc::new(descriptor);
        if !self.is_destroying() {
            self.delegate.set_descriptor(self.descriptor.clone());
        }
        self.reports.report_soon();
    }

    /// Publishes the lease to readers on other threads, or withdraws it.
    fn publish_lease(&self, config: &StoreConfig) {
        self.delegate.publish_term(self.group.term());
        let lease = self.group.quorum_acked_at();
        let is_splitting = self.writes.is_splitting();
        // Until an entry of this term is applied, earlier leaders' commits may not be visible here.
        let sees_commits = self.applied.term == self.group.term();
        match lease {
            Some(acked_at)
                if !is_splitting
                    && self.merging.is_none()
                    && !self.is_installing()
                    && self.lifecycle == Lifecycle::Serving
                    && !self.is_stopped
                    && sees_commits =>
            {
                debug_assert!(self.is_leader(), "only a leader holds a lease");
                let lease = |timeout: Duration| timeout.mul_f64(1.0 - config.max_clock_drift);
                self.delegate
                    .publish_lease(self.applied.term, acked_at + lease(config.election_timeout));
                let members = self.group.configuration();
                let is_sole_voter = members.voters.len() == 1 && !members.is_joint();
                let promise = self.shortest_promise.min(config.election_timeout);
                let acked_at = if is_sole_voter { Time(u64::MAX) } else { acked_at };
                self.delegate.publish_acks(acked_at, lease(promise));
                self.delegate.set_quiescent_lease(self.group.quiescent_lease());
            }
            _ => self.delegate.withdraw_lease(),
        }
    }

    /// Publishes the applied index to readers on other threads, if this replica may be read at all.
    fn publish_applied(&self) {
        if self.lifecycle == Lifecycle::Serving && !self.me.witness && !self.is_installing() {
            self.delegate.position().set_applied(self.applied.index);
        }
    }

    /// Stops this peer from serving, because its data may be corrupt. It transfers its leadership
    /// if it leads, and does not seek to lead again.
    pub fn mark_corrupt(&mut self, now: Time) {
        self.lifecycle = self.lifecycle.max(Lifecycle::Corrupt);
        self.delegate.withdraw_lease();
        self.delegate.position().withdraw();
        self.group.set_priority(CORRUPT_PRIORITY);
        // The clients of the waiting reads will ask another replica.
        let error = self.not_leader();
        self.reads.fail_all(&error);
        if self.is_leader() {
            // If there is no transferee, no other replica could serve either.
            let _ = self.group.transfer_leader(now, None);
        }
    }

    /// Begins to destroy a peer whose region leaves the store, and fails all its waiting requests.
    pub fn begin_destroy(&mut self, tombstone_conf_ver: u64) {
        self.end(Lifecycle::Destroying { tombstone_conf_ver });
    }

    /// Begins to destroy a peer whose region a neighbour has taken over, and fails all its waiting
    /// requests.
    pub fn begin_destroy_merged(&mut self) {
        self.end(Lifecycle::MergeCommitted);
    }

    fn end(&mut self, lifecycle: Lifecycle) {
        self.lifecycle = lifecycle;
        self.delegate.withdraw_lease();
        self.delegate.position().withdraw();
        // Readers that hold the delegate must see that the range is gone before its data is
        // deleted.
        self.delegate.set_descriptor(Arc::new(Region::uninitialized(self.id)));
        self.fail_all(&RequestError::RegionNotFound(self.id));
    }

    /// Whether this peer is being destroyed because a neighbour has taken over its region.
    pub fn is_merged(&self) -> bool {
        self.lifecycle == Lifecycle::MergeCommitted
    }

    /// The tombstone that this peer leaves. The apply worker writes an identical one.
    pub fn tombstone(&self) -> Tombstone {
        let mut tombstone = Tombstone::new(&self.descriptor, self.me.id, self.applied);
        tombstone.term = self.term();
        if let Lifecycle::Destroying { tombstone_conf_ver } = self.lifecycle {
            let members = tombstone.members.iter().copied();
            // The region continues without this peer.
            tombstone.members = members.filter(|member| *member != self.me.id).collect();
            if tombstone.epoch.conf_ver < tombstone_conf_ver {
                // The removal was reported by other stores, so the members at that version are
                // unknown here.
                tombstone.epoch.conf_ver = tombstone_conf_ver;
                tombstone.members = Box::default();
            }
        }
        tombstone
    }

    /// Stops the peer because its store is stopping. The lease is withdrawn first. Writers release
    /// their in-memory locks when they are failed, and a read that was waiting for such a lock
    /// would otherwise miss a write that the next leader commits.
    pub fn stop(&mut self) {
        self.is_stopped = true;
        self.delegate.withdraw_lease();
        self.fail_all(&RequestError::Stopped { store: self.me.store, region: self.id });
    }

    /// Fails all waiting requests. Their proposals may still be committed by another leader.
    pub fn fail_all(&mut self, error: &RequestError) {
        self.writes.fail_all(error);
        self.reads.fail_all(error);
        if let Some(check) = &mut self.check {
            check.fail(error);
        }
    }

    /// # Errors
    /// If the region is not initialized here, or is being destroyed.
    pub fn status(&self) -> Result<RegionStatus, RequestError> {
        self.check_here()?;
        let role = match self.group.role() {
            RoleKind::Leader => ReplicaRole::Leader,
            RoleKind::Candidate | RoleKind::PreCandidate => ReplicaRole::Candidate,
            RoleKind::Follower if self.group.configuration().is_learner(self.group.id()) => {
                ReplicaRole::Learner
            }
            RoleKind::Follower => ReplicaRole::Follower,
        };
        let progress = if self.is_leader() {
            self.group
                .progress()
                .map(|(peer, progress)| PeerProgress {
                    peer,
                    matched: progress.match_index,
                    next: progress.next_index,
                    state: progress.state,
                    recently_active: progress.recently_active,
                    snapshot: (progress.state == ProgressState::Snapshot)
                        .then(|| self.snapshot_targets.progress(peer))
                        .flatten(),
                })
                .collect()
        } else {
            Vec::new()
        };
        Ok(RegionStatus {
            region: (*self.descriptor).clone(),
            peer: self.me,
            role,
            term: self.group.term(),
            leader: self.group.leader(),
            first: self.group.first_index(),
            last: self.group.last_index(),
            commit: self.group.commit_index(),
            applied: self.applied.index,
            progress,
        })
    }
}
