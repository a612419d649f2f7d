//! `Ready` handling: passes each part of the group's output to its component, in the order that
//! Raft's guarantees require.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::KvEngine;
use esker_mutants::bug;
use esker_raft::{MessageBody, Ready, RoleChange, RoleKind, SnapshotMeta, Time};

use super::{Outputs, Peer};
use crate::config::{PROPOSAL_ELECTION_TIMEOUTS, StoreConfig};
use crate::error::StoreError;
use crate::log::fetcher::FetchTask;
use crate::message::{ApplyTask, Durable};
use crate::snapshot::limiter::SnapshotLimiter;
use crate::store::shared::Shared;
use crate::worker::backlog::Backlog;
use crate::worker::backpressure::Held;
use crate::worker::interest::AwaitsSync;

impl Peer {
    /// Moves all of the group's pending output to `out`.
    pub fn collect(
        &mut self,
        now: Time,
        shared: &Shared,
        worker: usize,
        out: &mut Outputs,
    ) -> Result<(), StoreError> {
        if self.is_destroying() {
            return Ok(());
        }
        let backlog = shared.apply_backlog(worker, self.id);
        if bug!(StallOnApplyBacklog) && !backlog.has_capacity_for(0) {
            return Ok(());
        }
        self.pause_full_followers(now, shared.health.space());
        self.writes.end_throttling(now);
        self.confirm_waiting_reads(now);
        self.drive_merge(now, &shared.delegates, out);
        // Fetched entries are applied now even without capacity, or they would have to be read
        // again.
        let mut has_arrived = self.group.reader().has_arrived();
        let mut is_first = out.first_to_apply.take_if(|first| *first == self.id).is_some();
        let mut ready = std::mem::take(&mut out.ready);
        loop {
            let has_capacity = std::mem::take(&mut is_first)
                || backlog.has_capacity_for(0)
                || std::mem::take(&mut has_arrived);
            let defers = self.defer_apply(now, shared.config.heartbeat_interval);
            self.group.hold_committed(!has_capacity || self.load.is_moving() || defers);
            if self.group.ready_into(&mut ready) {
                self.take_ready(now, shared, backlog, &mut ready, out)?;
                continue;
            }
            self.serve_confirmed(&shared.kv);
            let Some(number) = self.reads.next_round_for_views(self.applied.index) else { break };
            // A refusal can be ignored, because the leader's next heartbeat carries the same
            // information.
            let _ = self.group.read_index(now, number);
        }
        out.ready = ready;
        self.begin_snapshots(now, shared.snapshots.limiter(), out);
        for fetch in self.group.reader().take_wanted() {
            let (region, generation) = (self.id, self.generation);
            shared.logs.fetch(FetchTask { region, generation, fetch });
        }
        self.log.trim_cache(&mut self.group);
        self.watch_disk(now, out);
        self.forget_failed_transfer();
        self.delegate.set_committed(self.group.commit_index());
        // Update the lease before this turn's messages are sent, because one of them may make
        // another peer the leader.
        self.publish_lease(&shared.config);
        self.expire_proposals(now, &shared.config);
        self.track_quiescence(now, shared.quiescence.counts());
        let awaits_sync = self.is_blocked_on_sync(&shared.config);
        if awaits_sync != self.awaits_sync.is_some() {
            self.awaits_sync =
                awaits_sync.then(|| AwaitsSync::begin(shared.routing.interest(worker)));
        }
        Ok(())
    }

    /// Releases the resources of a deposed leader's proposals, which a region without a majority
    /// may never decide. Their memory and write quota go first. Later their callers are failed,
    /// which frees stream slots and other quotas.
    ///
    /// Callers then release their latches. So the lease must already be withdrawn, or a read could
    /// miss a write that is committed later.
    fn expire_proposals(&mut self, now: Time, config: &StoreConfig) {
        let Some(proposed_at) = self.writes.oldest_proposed_at() else { return };
        let has_waited = |timeouts| proposed_at + config.election_timeout * timeouts <= now;
        if has_waited(1) && self.group.clear_cache() {
            self.writes.release_quota();
            if has_waited(PROPOSAL_ELECTION_TIMEOUTS) {
                self.writes.abandon_proposals();
            }
        }
    }

    /// Whether this peer has work to do as soon as its log is synced.
    fn is_blocked_on_sync(&self, config: &StoreConfig) -> bool {
        self.group.commit_index() > self.group.persisted_index() && !self.deferral.is_active()
            || self.group.needs_own_log_to_commit()
            || matches!(self.group.role(), RoleKind::Candidate | RoleKind::PreCandidate)
            || !self.log.has_capacity_for(0, config)
    }

    /// The work that this peer holds back until a backlog has capacity.
    pub fn held(&self, config: &StoreConfig) -> Held {
        if self.is_destroying() {
            return Held::default();
        }
        Held {
            // A region that is at its own limit is not held here. It gets a turn when its own
            // writes are durable.
            for_log: self.writes.is_waiting()
                && self.writes.slowed_until().is_none()
                && self.log.has_capacity_for(0, config),
            // A peer that is moving continues on its new worker.
            for_apply: self.group.has_held_committed()
                && !self.load.is_moving()
                && !self.deferral.is_active(),
        }
    }

    fn take_ready(
        &mut self,
        now: Time,
        shared: &Shared,
        backlog: &Backlog,
        ready: &mut Ready,
        out: &mut Outputs,
    ) -> Result<(), StoreError> {
        if let Some(failure) = &ready.log_failure {
            return Err(StoreError::Corrupt {
                what: format!("the log of region {}", self.id),
                why: failure.to_string(),
            });
        }
        if let Some(role) = &ready.role {
            self.take_role(now, role, shared, out);
        }
        for message in ready.messages.drain(..) {
            if let MessageBody::ReadIndexReply { index, .. } = message.body
                && index > self.applied.index
            {
                self.reads.replied_ahead(index);
            }
            out.messages.extend(self.address(message));
        }
        self.deferral.on_append(&ready.entries, self.is_leader());
        self.log.write(
            ready.number,
            &ready.entries,
            ready.hard_state,
            ready.must_sync,
            &mut out.log.batch,
        );
        if ready.snapshot.is_some()
            || ready.must_sync
            || !ready.entries.is_empty()
            || !ready.messages_after_persist.is_empty()
        {
            let promises = ready.messages_after_persist.drain(..);
            out.log.messages.extend(promises.filter_map(|message| self.address(message)));
            let (region, generation) = (self.id, self.generation);
            out.log.durable.push(Durable { region, generation, number: ready.number });
        }
        if let Some((meta, data)) = ready.snapshot.take() {
            shared.delegates.installs_snapshot();
            self.install(meta, data, out)?;
        }
        if let Some(last) = ready.committed.last() {
            self.reads.given_to_apply(last.index);
            let entries = std::mem::take(&mut ready.committed);
            let proposals = self.writes.take_committed(&entries);
            let newest = proposals.last().map(|proposal| proposal.proposed_at);
            out.round.committed = out.round.committed.max(newest);
            backlog.add(entries.bytes());
            let (region, generation) = (self.id, self.generation);
            out.apply.push(ApplyTask::Entries { region, generation, entries, proposals });
        }
        for (number, index) in ready.reads.drain(..) {
            self.reads.confirmed(number, index);
        }
        self.serve_confirmed(&shared.kv);
        for number in ready.failed_reads.drain(..) {
            if let Some(reads) = self.reads.take_failed(number) {
                self.refuse_reads(reads);
            }
        }
        for to in ready.snapshots_wanted.drain(..) {
            self.snapshot_targets.want(now, to);
        }
        Ok(())
    }

    /// Requests snapshots for the followers that are due one, as far as the limiter has permits.
    fn begin_snapshots(&mut self, now: Time, limiter: &Arc<SnapshotLimiter>, out: &mut Outputs) {
        while let Some(to) = self.snapshot_targets.next_due(now) {
            let store = self.meta_of(to).map(|peer| peer.store);
            let Some(transfer) = store.and_then(|store| limiter.begin(store)) else {
                self.snapshot_targets.postpone(now, to);
                continue;
            };
            let (region, generation) = (self.id, self.generation);
            let state = transfer.state().clone();
            self.snapshot_targets.begin(now, to, transfer);
            let task = ApplyTask::TakeSnapshot { region, generation, to, transfer: state };
            out.apply.push(task);
        }
    }

    fn take_role(&mut self, now: Time, role: &RoleChange, shared: &Shared, out: &mut Outputs) {
        let leads = self.leads();
        if !self.is_leader() {
            self.shortest_promise = shared.config.max_lease;
        }
        if leads {
            self.witness.on_elected(&self.group, self.log.pending_truncation());
        }
        self.on_leader_changed();
        self.count_log();
        if leads != self.health.is_counted_as_leader() {
            self.health.count_as_leader(leads, shared.health.leaders());
            self.delegate.set_leads(leads);
            self.writes.forget_split();
            out.leadership.push(self.id);
            self.reports.report_soon();
            if leads {
                // Reset the counters, because traffic under earlier leaders is not this leader's to
                // report.
                self.reports.begin_to_lead();
                for peer in &self.descriptor.peers {
                    if shared.quiescence.liveness().has_fallen_silent(peer.store) {
                        self.group.mark_silent(peer.id);
                    }
                }
                self.delegate.take_read_load();
                self.delegate.load().forget();
            } else {
                self.abandon_check_soon(now);
                self.snapshot_targets.forget();
            }
            tracing::info!(
                region = %self.id, store = %self.me.store, term = %role.term,
                "{}", if leads { "leads" } else { "no longer leads" }
            );
        }
        if !leads && role.leader.is_none() {
            // Without a leader, nothing could release these reads.
            let waiting = self.reads.take_confirmed();
            self.refuse_reads(waiting);
        }
        let leader = self.leader();
        let store = self.health.on_leader_changed(leader.map(|leader| leader.store));
        self.delegate.set_leader(store);
        shared.outbox.leadership(self.id, role.term, leader, leads);
    }

    /// Starts to replace this peer's data by the received snapshot.
    fn install(
        &mut self,
        meta: SnapshotMeta,
        data: Bytes,
        out: &mut Outputs,
    ) -> Result<(), StoreError> {
        let (index, term) = (meta.index, meta.term);
        let task = self.snapshots.install(self.generation, meta, data)?;
        // Withdraw the lease before the task is submitted, or a lease read could see partial data.
        self.delegate.withdraw_lease();
        self.delegate.position().withdraw();
        self.writes.replaced_up_to(index, term);
        out.apply.push(task);
        Ok(())
    }

    /// Serves the confirmed reads whose index both this replica and its leader have applied.
    fn serve_confirmed(&mut self, kv: &KvEngine) {
        if !self.is_installing() {
            self.reads.take_views(kv, self.applied.index);
        }
        self.reads.respond(self.is_leader(), &self.descriptor, &self.delegate);
    }
}
