//! A peer's timers: elections and heartbeats, reports, log truncation and membership queries.

use esker_model::RegionReport;
use esker_raft::{LogIndex, PeerId, Progress, ProgressState, Time};

use super::heartbeat::LeaderView;
use super::{Outputs, Peer};
use crate::command::Body;
use crate::config::StoreConfig;
use crate::log::stored_log;
use crate::quiesce::timers::next_leader_tick;
use crate::store::shared::Shared;

impl Peer {
    /// When this peer's next timer is due.
    pub fn next_deadline(&self) -> Option<Time> {
        if self.is_destroying() {
            return None;
        }
        let (leads, is_quiescent) = (self.leads(), self.group.is_quiescent());
        let awaits_log_check =
            self.witness.has_truncated_alone() || !self.snapshot_targets.is_empty();
        let periodic = [
            self.group.next_deadline(),
            leads.then(|| self.reports.deadline()),
            self.log.deadline(leads, is_quiescent, awaits_log_check),
        ];
        let periodic = periodic.into_iter().flatten().min();
        let deadlines = [
            // Round only a leader's deadlines, so that election timeouts stay random.
            if leads { periodic.map(next_leader_tick) } else { periodic },
            self.writes.slowed_until(),
            self.snapshot_targets.deadline(),
            (!leads && (is_quiescent || self.is_learner()))
                .then(|| self.members.deadline(self.is_quiescent_voter())),
            self.check.as_ref().map(|check| check.check_at),
            self.merge_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    pub fn tick(&mut self, now: Time) {
        self.group.tick(now);
    }

    pub fn campaign(&mut self, now: Time) {
        self.group.campaign(now);
    }

    /// Makes a leader report its region by `time` at the latest.
    pub fn report_by(&mut self, time: Time) {
        self.reports.report_by(time);
    }

    /// Makes a leader report its region by `time` at the latest, and once more after that.
    pub fn report_twice_by(&mut self, time: Time) {
        self.reports.report_twice_by(time);
    }

    /// Makes a leader check by `time` at the latest whether it has something to report.
    pub fn check_by(&mut self, time: Time) {
        self.reports.check_by(time);
    }

    /// Records that the region is in use again, through reads that bypass its worker.
    pub fn on_activity(&mut self, now: Time) {
        self.reports.on_activity(now);
    }

    /// Does the periodic work that is due, such as log truncation. Returns a region heartbeat if
    /// one is due.
    pub fn housekeep(
        &mut self,
        now: Time,
        shared: &Shared,
        out: &mut Outputs,
    ) -> Option<RegionReport> {
        let Shared { config, size_scans, .. } = shared;
        let (watermarks, liveness) = (shared.logs.watermarks(), shared.quiescence.liveness());
        if self.is_destroying() {
            return None;
        }
        self.poll_check(now, out);
        if self.log.take_due(now, config) {
            self.count_log();
            if self.leads() {
                self.check_snapshot_targets(now, config);
            }
            // A merge source sends no snapshots, so its log must stay for any replica that has to
            // catch up.
            if self.merging.is_none() {
                if self.leads() {
                    self.propose_truncation(now, config);
                } else if self.may_truncate_alone() {
                    self.log.enforce_quota(self.applied);
                }
                if let Some((index, term)) =
                    self.log.truncate(watermarks, self.applied, &mut out.log.batch)
                {
                    self.group.compacted(index, term);
                }
            }
        }
        let asks = self.group.is_quiescent() || self.is_learner();
        if asks && self.members.must_ask(now, self.is_quiescent_voter()) {
            self.ask_for_membership(out);
        }
        if self.leads() || self.is_quiescent_voter() || !self.is_initialized() {
            self.members.on_leader_contact();
        } else if self.members.poll_stale(now) {
            shared.outbox.replica_may_be_stale(self.id);
        }
        if !self.leads() {
            return None;
        }
        let region = LeaderView {
            group: &self.group,
            descriptor: &self.descriptor,
            applied: self.applied.index,
            requests_per_second: self.delegate.load().per_second(),
            requests_served: self.delegate.load().served(),
            stays_quiescent: self.stays_quiescent(now, liveness),
        };
        if !self.reports.take_due(now, &region, config.region_report_interval) {
            return None;
        }
        self.delegate.load().set_reported_seldom(self.reports.is_quiescent());
        // Measuring the size may read the disk, so it is done in the background, for the next
        // report. If the scanner's queue is full, that report asks again.
        let (read, size) = (self.delegate.take_read_load(), self.delegate.size());
        if self.reports.take_size_scan(size, &config.region_sizes) {
            let _ = size_scans.try_send(self.delegate.clone());
        }
        Some(self.reports.report(now, &region, self.me, read, size))
    }

    /// Requests a size check if the region is led here and has been written to heavily.
    pub fn watch_growth(&mut self, shared: &Shared) {
        if self.leads() && self.reports.take_growth(shared.config.region_sizes.growth()) {
            // If the scanner's queue is full, the region's next report asks again.
            let _ = shared.size_scans.try_send(self.delegate.clone());
        }
    }

    /// Stops retaining the log for snapshot recipients that have caught up, or that exceed the
    /// quota.
    fn check_snapshot_targets(&mut self, now: Time, config: &StoreConfig) {
        let (group, stored) = (&self.group, &self.log);
        let of =
            |peer: PeerId| group.progress().find(|(other, _)| *other == peer).map(|(_, at)| at);
        let has_caught_up = |peer| {
            // A follower that got its snapshot and then fell silent is treated like any other
            // silent follower.
            let is_there = |at: Progress| {
                at.state == ProgressState::Replicate
                    && (!at.recently_active || stored_log::is_close(group, stored, &at))
            };
            of(peer).is_some_and(is_there)
        };
        let is_given_up = |peer| {
            let is_silent = of(peer).is_none_or(|at| !at.recently_active);
            stored.exceeds_quota(is_silent)
        };
        self.snapshot_targets.poll(now, config.log_kept_for_snapshot, has_caught_up, is_given_up);
    }

    /// Proposes to truncate all replicas' logs up to what all useful followers hold. If a witness
    /// must keep more, this leader may still truncate its own log.
    fn propose_truncation(&mut self, now: Time, config: &StoreConfig) {
        if self.group.has_pending_change() {
            // The entries that a witness must keep depend on the members, so wait for the change.
            return;
        }
        let (stored, snapshot_targets) = (&self.log, &self.snapshot_targets);
        let applied = self.applied.index;
        let truncation_point = |limit| {
            stored_log::truncation_point(
                &self.group,
                stored,
                snapshot_targets,
                applied,
                limit,
                config,
            )
        };
        let limit = self.truncation_limit();
        // The witness's log may be long even if this one is short.
        let overdue = || {
            let index = self.witness.overdue_truncation(limit)?;
            Some((index, self.group.term_at(index)?))
        };
        let for_all = truncation_point(limit).or_else(overdue);
        let alone = || truncation_point(LogIndex::MAX).filter(|_| self.may_truncate_alone());
        let Some((index, term)) = for_all.or_else(alone) else { return };
        if for_all.is_none() {
            self.witness.on_truncation(index, true);
            self.log.may_truncate(index, term);
            return;
        }
        let command = self.command(Body::Compact { index, term });
        // No caller waits for this entry. If it is refused, the next check repeats it.
        if self.group.propose(now, command.encode()).is_ok() {
            self.witness.on_truncation(index, false);
        }
    }
}
