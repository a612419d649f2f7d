//! A source peer's side of a merge: the state in which it waits, and how its leader drives the
//! merge to a decision. See [`crate::merge`].

use std::collections::BTreeSet;
use std::sync::Arc;

use esker_model::{Peer as PeerMeta, Region, RegionId, StoreId};
use esker_raft::{LogIndex, PeerId, ProgressState, Time};
use tokio::sync::oneshot;

use crate::command::{Body, MergeStep};
use crate::config::{MERGE_POLL_INTERVAL, MERGE_RETRY_INTERVAL, MERGE_TIMEOUT};
use crate::envelope::{Content, Envelope};
use crate::error::RequestError;
use crate::merge::{Merge, is_later};
use crate::message::{Admin, AdminRequest, AdminResult, ApplyTask, Reply, Waiters};
use crate::peer::{Lifecycle, Outputs, Peer};
use crate::read::ReadDelegates;
use crate::region::are_neighbours;
use crate::store::shared::Shared;

/// The state of a merge source while it serves no requests and waits for the decision.
pub struct Merging {
    merge: Merge,
    /// The followers that have applied the entry that prepared the merge. Only the leader tracks
    /// them.
    ready: BTreeSet<PeerId>,
    /// Whether this follower must tell its leader that it has applied that entry.
    must_notify_leader: bool,
    leads: bool,
    /// When this replica began to wait, or won or lost its leadership.
    since: Time,
    /// When the leader next drives the merge.
    check_at: Time,
}

impl Merging {
    pub fn new(merge: Merge, now: Time) -> Merging {
        let (ready, must_notify_leader, leads) = (BTreeSet::new(), true, false);
        Merging { merge, ready, must_notify_leader, leads, since: now, check_at: now }
    }
}

impl Peer {
    /// The merge that the region is waiting for.
    pub fn merge(&self) -> Option<&Merge> {
        self.merging.as_ref().map(|merging| &merging.merge)
    }

    /// When the leader of a merge source next needs a turn.
    pub(crate) fn merge_deadline(&self) -> Option<Time> {
        self.merging.as_ref().filter(|_| self.leads()).map(|merging| merging.check_at)
    }

    /// Begins to merge the region into a neighbour.
    pub(crate) fn begin_merge(
        &mut self,
        now: Time,
        into: RegionId,
        shared: &Shared,
        reply: Reply<AdminResult>,
    ) {
        match self.may_merge(into, shared) {
            Ok(target) => {
                let step = MergeStep::Prepare { into, epoch: target.epoch };
                let command = self.command(Body::Merge(step));
                if let Some(index) = self.propose(now, command, Waiters::Admin(reply)) {
                    self.group.announce_commit(index);
                }
            }
            Err(reason) => {
                let _ = reply.send(Err(RequestError::Merge { region: self.id, reason }));
            }
        }
    }

    /// The target, if the region can be merged into it now.
    fn may_merge(&self, into: RegionId, shared: &Shared) -> Result<Arc<Region>, String> {
        let Some(here) = shared.delegates.get(into) else {
            return Err(format!("region {into} has no replica on store {}", self.me.store));
        };
        // Read the target's epoch first. If the target begins a merge of its own after this, its
        // epoch will no longer match.
        let target = here.descriptor();
        let stores = |region: &Region, is_meant: fn(&PeerMeta) -> bool| -> BTreeSet<StoreId> {
            region.peers.iter().filter(|peer| is_meant(peer)).map(|peer| peer.store).collect()
        };
        let is_same = |is_meant: fn(&PeerMeta) -> bool| {
            stores(&self.descriptor, is_meant) == stores(&target, is_meant)
        };
        let refused = if self.merging.is_some() || self.writes.is_splitting() {
            "it is being merged or split already; try again"
        } else if shared.ranges.is_merging(into) {
            "the target is being merged itself; try again"
        } else if self.check.as_ref().is_some_and(|check| check.is_open()) {
            "its replicas are being compared, or one is corrupt; try again"
        } else if !are_neighbours(&self.descriptor, &target) {
            "they are not neighbours"
        } else if !is_same(|_| true) {
            "their replicas are on different stores"
        } else if !is_same(|peer| peer.witness) {
            "one has a witness on a store where the other has a replica with data"
        } else if self.group.configuration().is_joint() || target.in_joint() {
            "the members of one of them are being changed; try again"
        } else if !here.leads() {
            "they are led by different stores"
        } else if !self.has_all_followers() {
            "one of its replicas is behind, or does not respond"
        } else {
            return Ok(target);
        };
        Err(format!("into region {into}: {refused}"))
    }

    /// Whether all other replicas can catch up from the log. A merge source sends no snapshots, so
    /// it could not follow its target's leader to a replica that needs one.
    fn has_all_followers(&self) -> bool {
        /// More entries than are normally in flight.
        const MAX_LAG_ENTRIES: u64 = 1 << 10;
        if !self.health.paused_followers().is_empty() {
            return false;
        }
        // Other replicas may already have carried out a truncation that is still pending here.
        let agreed = self.log.pending_truncation().map_or(LogIndex(0), LogIndex::next);
        let (first, last) = (self.group.first_index().max(agreed), self.group.last_index());
        self.group.progress().filter(|(peer, _)| *peer != self.me.id).all(|(_, progress)| {
            progress.recently_active
                && progress.state != ProgressState::Snapshot
                && progress.match_index.next() >= first
                && progress.match_index.0 + MAX_LAG_ENTRIES >= last.0
        })
    }

    /// Proposes the target's decision on a merge: to take over the source, or to refuse.
    pub(crate) fn end_merge(&mut self, now: Time, step: MergeStep, reply: Reply<AdminResult>) {
        // A lagging replica may yet get a snapshot from before the merge, and would then need the
        // source's data after that is gone.
        if matches!(step, MergeStep::Commit(_)) && !self.has_all_followers() {
            let reason = "one of its replicas is behind, or does not respond".into();
            let _ = reply.send(Err(RequestError::Merge { region: self.id, reason }));
            return;
        }
        let command = self.command(Body::Merge(step));
        if let Some(index) = self.propose(now, command, Waiters::Admin(reply)) {
            // Announce the commit at once, because the source's clients are waiting.
            self.group.announce_commit(index);
        }
    }

    /// Handles an applied `Prepare`. From now on the region serves no requests.
    pub fn on_merge_prepared(&mut self, now: Time, descriptor: Region, merge: Merge) {
        self.delegate.withdraw_lease();
        self.merging = Some(Box::new(Merging::new(merge, now)));
        // Report the merge, because placement refuses a later version with the same range unless it
        // is told why.
        self.reports.record_merge(now, self.id);
        self.set_descriptor(descriptor);
    }

    /// Handles an applied `Commit`: this region has taken over a neighbour.
    pub fn on_merge_committed(&mut self, now: Time, descriptor: Region, source: RegionId) {
        self.delegate.size().forget();
        self.reports.record_merge(now, source);
        self.set_descriptor(descriptor);
    }

    /// Handles a refused merge, in which this region was either the source or the target.
    pub fn on_merge_refused(&mut self, now: Time, descriptor: Region) {
        if self.merging.take().is_some() {
            self.reports.record_merge(now, self.id);
        }
        self.set_descriptor(descriptor);
    }

    /// Records that a follower has applied the `Prepare` entry at `index`.
    pub fn on_prepared_by(&mut self, now: Time, peer: PeerId, index: LogIndex) {
        if let Some(merging) = &mut self.merging
            && merging.merge.prepared == index
            && merging.ready.insert(peer)
        {
            merging.check_at = merging.check_at.min(now);
        }
    }

    /// Schedules another notice to the leader, which may not know yet that this replica is ready.
    pub(crate) fn resend_merge_prepared(&mut self) {
        if let Some(merging) = &mut self.merging {
            merging.must_notify_leader = true;
        }
    }

    /// Takes the next due step of the merge that the region is waiting for.
    pub(crate) fn drive_merge(&mut self, now: Time, delegates: &ReadDelegates, out: &mut Outputs) {
        let is_leader = self.leads();
        if self.lifecycle == Lifecycle::Corrupt {
            // This replica's data may be corrupt, so the neighbour must not get it.
            return;
        }
        let Some(merging) = &mut self.merging else { return };
        let merge @ Merge { into, epoch, prepared, .. } = merging.merge;
        if merging.leads != is_leader {
            **merging = Merging { leads: is_leader, ..Merging::new(merge, now) };
        }
        if !is_leader {
            if std::mem::take(&mut merging.must_notify_leader)
                && let Some(leader) = self.leader()
            {
                let content = Content::MergePrepared(prepared);
                out.messages.push(Envelope { address: self.address_of(leader), content });
            }
            return;
        }
        if now < merging.check_at {
            return;
        }
        merging.check_at = now + MERGE_POLL_INTERVAL;
        let target = delegates.get(into);
        let Some(target) = target.filter(|here| !is_later(here.descriptor().epoch, epoch)) else {
            // The merge has been decided. It was probably refused, since a commit would have
            // destroyed this replica.
            merging.check_at = now + MERGE_RETRY_INTERVAL;
            let task = ApplyTask::CheckMerge { region: self.id, generation: self.generation };
            out.apply.push(task);
            return;
        };
        if !target.leads() {
            let led_by = target.leader().filter(|store| *store != self.me.store);
            let there = led_by.and_then(|store| self.descriptor.peer_on(store));
            let is_late = now - merging.since >= MERGE_TIMEOUT;
            if there.is_some() || is_late {
                merging.check_at = now + MERGE_RETRY_INTERVAL;
                // Follow the target's leader. If that fails now, it is retried, and after the
                // timeout any other store will do.
                let next = there.filter(|_| !is_late).map(|peer| peer.id);
                let _ = self.group.transfer_leader(now, next);
            }
            return;
        }
        let is_ready = |peer: PeerId| peer == self.me.id || merging.ready.contains(&peer);
        // Time out even if all are ready, because the target proposes no commit while one of its
        // own replicas is silent.
        let step = if now - merging.since >= MERGE_TIMEOUT {
            MergeStep::Refuse
        } else if self.descriptor.peers.iter().all(|peer| is_ready(peer.id)) {
            MergeStep::Commit((*self.descriptor).clone())
        } else {
            return;
        };
        merging.check_at = now + MERGE_RETRY_INTERVAL;
        // No reply is needed, because the outcome shows in the target's epoch.
        let reply = oneshot::channel().0.into();
        out.admin.push(AdminRequest { region: into, epoch, admin: Admin::EndMerge(step), reply });
    }

    /// Handles the result of the local check. A proven refusal is rolled back. Otherwise leadership
    /// moves on, because another store may be able to prove it.
    pub fn on_merge_checked(&mut self, now: Time, is_refused: bool) {
        if self.merging.is_none() || !self.leads() {
            return;
        }
        if is_refused {
            let command = self.command(Body::Merge(MergeStep::RollBack));
            // If the proposal is refused, the next check repeats it.
            if let Ok((index, _)) = self.group.propose(now, command.encode()) {
                self.group.announce_commit(index);
            }
        } else {
            // Go round the peers in order, so that every one that can lead gets a turn.
            let peers = &self.descriptor.peers;
            let own = peers.iter().position(|peer| peer.id == self.me.id).unwrap_or(0);
            let mut others = peers.iter().cycle().skip(own + 1).take(peers.len());
            let responds = |peer: PeerId| {
                self.group.progress().any(|(known, it)| known == peer && it.recently_active)
            };
            let next = others.find(|peer| !peer.witness && responds(peer.id)).map(|peer| peer.id);
            if self.group.transfer_leader(now, next).is_err() {
                let _ = self.group.transfer_leader(now, None);
            }
        }
    }
}
