//! What a peer does without being asked, when it is time: elections and heartbeats, reports,
//! shortening the log, asking whether it is still a member.

use esker_model::RegionReport;
use esker_raft::{LogIndex, PeerId, Progress, ProgressState, Time};

use super::heartbeat::Led;
use super::{Outputs, Peer};
use crate::command::Body;
use crate::config::StoreConfig;
use crate::log::stored_log;
use crate::store::shared::Shared;

impl Peer {
    /// When this peer next has something to do without being asked.
    pub fn next_deadline(&self) -> Option<Time> {
        if self.is_destroying() {
            return None;
        }
        let (leads, rests) = (self.leads(), self.group.is_quiescent());
        let deadlines = [
            self.group.next_deadline(),
            leads.then(|| self.reports.deadline()),
            self.log.deadline(leads, rests),
            self.writes.slowed_until(),
            self.recipients.deadline(),
            (!leads && (rests || self.is_learner()))
                .then(|| self.members.deadline(self.is_patient())),
            self.check.as_ref().map(|check| check.look_at),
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

    /// Has a leader report its region by then at the latest.
    pub fn report_by(&mut self, time: Time) {
        self.reports.report_by(time);
    }

    /// Has a leader report its region by then at the latest, and once more after that.
    pub fn report_twice_by(&mut self, time: Time) {
        self.reports.report_twice_by(time);
    }

    /// Has a leader look by then at the latest whether it has something to report.
    pub fn look_by(&mut self, time: Time) {
        self.reports.look_by(time);
    }

    /// Somebody uses the region again, without a turn of its worker.
    pub fn is_used(&mut self, now: Time) {
        self.reports.is_used(now);
    }

    /// Reports and shortens the log when it is time.
    pub fn housekeep(
        &mut self,
        now: Time,
        shared: &Shared,
        out: &mut Outputs,
    ) -> Option<RegionReport> {
        let Shared { config, surveys, .. } = shared;
        let (points, beats) = (shared.logs.points(), shared.quiescence.liveness());
        if self.is_destroying() {
            return None;
        }
        self.look_at_check(now, out);
        if self.log.is_due(now, config) {
            self.count_log();
            if self.leads() {
                self.look_at_recipients(now, config);
                self.propose_truncation(now, config);
            } else if self.may_cut_alone() {
                self.log.keep_to_room(self.applied);
            }
            if let Some((index, term)) = self.log.truncate(points, self.applied, &mut out.log.batch)
            {
                self.group.compacted(index, term);
            }
        }
        let asks = self.group.is_quiescent() || self.is_learner();
        if asks && self.members.must_ask(now, self.is_patient()) {
            self.ask_for_membership(out);
        }
        if self.leads() || self.is_patient() || !self.is_initialized() {
            self.members.is_led();
        } else if self.members.is_stray(now) {
            shared.outbox.replica_may_be_stale(self.id);
        }
        if !self.leads() {
            return None;
        }
        let region = Led {
            group: &self.group,
            descriptor: &self.descriptor,
            applied: self.applied.index,
            requests_per_second: self.delegate.load().per_second(),
            sleeps: self.sleeps(now, beats),
        };
        if !self.reports.is_due(now, &region, config.region_report_interval) {
            return None;
        }
        self.delegate.load().is_reported_seldom(self.reports.rests());
        // To find the region's size may take a read of the disk. It is for the next report. Where too
        // many are to be found already, that one asks again.
        let _ = surveys.try_send(self.delegate.clone());
        let (read, size) = (self.delegate.take_read_load(), self.delegate.size());
        Some(self.reports.report(now, &region, self.me, read, size))
    }

    /// Has the region's size looked at when it is led here and much was written to it.
    pub fn watch_growth(&mut self, shared: &Shared) {
        if self.leads() && self.reports.has_grown(shared.config.region_sizes.growth()) {
            // Where too many are to be looked at already, its next report asks again.
            let _ = shared.surveys.try_send(self.delegate.clone());
        }
    }

    /// Looks which followers have caught up that got a snapshot, and for which the log is kept no longer.
    fn look_at_recipients(&mut self, now: Time, config: &StoreConfig) {
        let (group, stored) = (&self.group, &self.log);
        let of =
            |peer: PeerId| group.progress().find(|(other, _)| *other == peer).map(|(_, at)| at);
        let has_caught_up = |peer| {
            // One that has its snapshot and went away is waited for like any other that is away.
            let is_there = |at: Progress| {
                at.state == ProgressState::Replicate
                    && (!at.recently_active || stored_log::is_close(group, stored, &at))
            };
            of(peer).is_some_and(is_there)
        };
        let is_given_up = |peer| {
            let is_silent = of(peer).is_none_or(|at| !at.recently_active);
            stored.lacks_room(is_silent)
        };
        self.recipients.look(now, config.log_kept_for_snapshot, has_caught_up, is_given_up);
    }

    /// Proposes that everybody may forget the log up to what all useful followers hold. Where witnesses need
    /// more of it, this leader may still forget its own.
    fn propose_truncation(&mut self, now: Time, config: &StoreConfig) {
        if self.group.has_pending_change() {
            // Which of it witnesses need depends on the members.
            return;
        }
        let (stored, recipients) = (&self.log, &self.recipients);
        let applied = self.applied.index;
        let dispensable = |limit| {
            stored_log::dispensable(&self.group, stored, recipients, applied, limit, config)
        };
        let for_all = dispensable(self.may_be_cut());
        let alone = || dispensable(LogIndex::MAX).filter(|_| self.may_cut_alone());
        let Some((index, term)) = for_all.or_else(alone) else { return };
        self.witness.on_truncation(index, for_all.is_none());
        if for_all.is_none() {
            self.log.may_truncate(index, term);
            return;
        }
        let command = self.command(Body::Compact { index, term });
        // Nobody waits for it; a refusal is made good at the next look.
        let _ = self.group.propose(now, command.encode());
    }
}
