//! One of a store's workers: it owns some of the regions and drives their peers.
//!
//! A turn takes what waits in the inbox and among the notices, lets each touched
//! peer say what it wants, and then hands over the appends of all of them as one
//! task for the log writer, the committed entries to the apply workers (or applies
//! them itself, where that is quick), and the messages to the outbox. The production
//! shell calls [`Worker::turn`] from a thread, a test from its own loop: there is no
//! other difference.

pub(crate) mod backlog;
pub(crate) mod backpressure;
pub(crate) mod balance;
mod deadlines;
mod inbox;
mod lifecycle;
mod peers;
pub(crate) mod range_index;
mod removal_notices;
pub(crate) mod routing;
mod tombstones;

use std::collections::BTreeSet;
use std::sync::Arc;

use esker_model::{Clock, Region, RegionId};
use esker_raft::Time;

use crate::apply::SharedApplier;
use crate::error::{RequestError, StoreError};
use crate::health::{shed_leaders, stalls};
use crate::merge::cleanup::AbsorbedLogs;
use crate::message::{Adopted, AppliedNotice, ApplyTask, Durable, Effect, Input, Notice};
use crate::peer::{Outputs, Peer};
use crate::quiesce::elections;
use crate::quiesce::worker::LivenessTimer;
use crate::store::shared::Shared;

use self::backpressure::Backpressure;
use self::balance::Balancer;
use self::deadlines::Deadlines;
use self::inbox::Inbox;
pub(crate) use self::inbox::Queues;
use self::peers::Peers;
use self::removal_notices::RemovalNotices;
use self::tombstones::Departed;
pub(crate) use self::tombstones::{Tombstone, recall};

pub struct Worker {
    pub(crate) shared: Arc<Shared>,
    appliers: Arc<[SharedApplier]>,
    pub(crate) number: usize,
    inbox: Inbox,
    pub(crate) peers: Peers,
    /// What is known of regions that are not among them.
    departed: Departed,
    pub(crate) deadlines: Deadlines,
    backpressure: Backpressure,
    balancer: Balancer,
    pub(crate) liveness_timer: LivenessTimer,
    pub(crate) absorbed_logs: AbsorbedLogs,
    pub(crate) stalls: stalls::Stalls,
    pub(crate) campaigns: elections::Campaigns,
    removal_notices: RemovalNotices,
    /// Regions that something happened to in this turn.
    pub(crate) touched: BTreeSet<RegionId>,
    pub(crate) out: Outputs,
    stopping: bool,
    /// The store's data is damaged: no peer of this worker serves any more.
    retired: bool,
    /// While the store gives way to others, because its disk is slow.
    pub(crate) giving_way: Option<shed_leaders::GivingWay>,
}

impl Worker {
    pub(crate) fn new(
        shared: Arc<Shared>,
        appliers: Arc<[SharedApplier]>,
        number: usize,
        queues: Queues,
    ) -> Self {
        Worker {
            removal_notices: RemovalNotices::new(shared.config.election_timeout),
            shared,
            appliers,
            number,
            inbox: Inbox::new(queues),
            peers: Peers::new(number),
            departed: Departed::default(),
            deadlines: Deadlines::default(),
            backpressure: Backpressure::default(),
            balancer: Balancer::default(),
            liveness_timer: LivenessTimer::default(),
            absorbed_logs: AbsorbedLogs::default(),
            stalls: stalls::Stalls::default(),
            campaigns: elections::Campaigns::default(),
            touched: BTreeSet::new(),
            out: Outputs::default(),
            stopping: false,
            retired: false,
            giving_way: None,
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping
    }

    pub(crate) fn queues(&self) -> &Queues {
        self.inbox.queues()
    }

    /// When the next turn is due even if nothing comes in.
    pub fn next_deadline(&self) -> Option<Time> {
        let regions = self.deadlines.first();
        let giving_way = self.giving_way.as_ref().map(shed_leaders::GivingWay::deadline);
        let beat = self.begins_beats().then_some(self.liveness_timer.deadline());
        let (campaigns, notices) = (self.campaigns.deadline(), self.removal_notices.deadline());
        [regions, giving_way, beat, campaigns, notices].into_iter().flatten().min()
    }

    /// Takes what waits, and lets go of what follows; tells whether there was anything.
    ///
    /// # Errors
    /// When the disk fails or holds what cannot be: the store must stop.
    pub fn turn(&mut self, clock: &dyn Clock) -> Result<bool, StoreError> {
        let (mut inputs, mut notices) = self.inbox.take();
        let mut taken = notices.len() + inputs.len();
        // The time is taken when the messages are here. A follower promises its
        // leader not to vote for another for a while from when it heard of it; were
        // that counted from before the message was received, and this thread held
        // up in between, the leader's lease could outlive the promise.
        let now = clock.now();
        // Before anything shows what has happened meanwhile.
        self.notice_stall(now);
        for notice in notices.drain(..) {
            self.on_notice(now, notice)?;
        }
        for input in inputs.drain(..) {
            self.on_input(now, input)?;
        }
        self.inbox.recycle(inputs, notices);
        while let Some(region) = self.deadlines.pop_due(now) {
            if let Some(peer) = self.peers.get_mut(&region) {
                if let Some(later) = peer.next_deadline().filter(|later| *later > now) {
                    self.deadlines.schedule(region, Some(later));
                    continue;
                }
                peer.look_after(now, self.shared.quiescence.liveness());
                if let Some(report) = peer.housekeep(now, &self.shared, &mut self.out) {
                    self.shared.outbox.report_region(report);
                }
                self.touched.insert(region);
            }
            taken += 1;
        }
        self.watch_disk(now);
        self.beat(now);
        self.pace_campaigns(now);
        self.removal_notices.send_due(now, &mut self.out.messages);
        self.drop_absorbed_logs();
        self.collect(now)?;
        self.balance(now);
        // Something is to be done at once if there is room by now for what was held.
        Ok(taken > 0 || self.wait_for_room())
    }

    fn collect(&mut self, now: Time) -> Result<(), StoreError> {
        self.take_up_held();
        // Collecting may destroy peers, and destroying touches none.
        let touched = std::mem::take(&mut self.touched);
        let first = self.backpressure.begin_round(&touched);
        for &region in touched.range(first..).chain(touched.range(..first)) {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            if self.campaigns.are_waiting() {
                // A region that somebody asks for goes first.
                peer.look_at_bond(now);
            }
            peer.collect(now, &self.shared, self.number, &mut self.out)?;
            self.balancer.count_turn(region, &mut peer.load);
            self.backpressure.record(region, peer.held(&self.shared.config));
            let deadline = peer.next_deadline();
            self.deadlines.schedule(region, deadline);
        }
        for region in std::mem::take(&mut self.out.leadership) {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            let deadline = peer.next_deadline();
            self.deadlines.schedule(region, deadline);
        }
        self.hand_over(now)
    }

    fn hand_over(&mut self, now: Time) -> Result<(), StoreError> {
        self.backpressure.end_turn();
        for request in self.out.admin.drain(..) {
            let owner = self.shared.places.of(request.region);
            let input = Box::new(Input::Admin(request));
            let _ = self.shared.notices[owner].send(Notice::PassedOn(input));
        }
        // Messages first: followers write while this store does.
        if !self.out.messages.is_empty() {
            self.shared.outbox.send_all(&mut self.out.messages);
        }
        if !self.out.log.batch.is_empty() || !self.out.log.persisted.is_empty() {
            let task = std::mem::take(&mut self.out.log);
            if !task.batch.is_empty() {
                self.shared.health.disk().handed(now);
            }
            self.shared.logs.append(task);
        }
        if self.out.apply.is_empty() {
            return Ok(());
        }
        let queues = self.shared.apply.senders();
        let mut tasks: Vec<Vec<ApplyTask>> = queues.iter().map(|_| Vec::new()).collect();
        for (region, task) in self.out.apply.drain(..) {
            tasks[self.shared.places.applier_beside(self.number, region)].push(task);
        }
        let limit = self.shared.config.inline_apply;
        for ((applier, queue), tasks) in self.appliers.iter().zip(queues).zip(tasks) {
            if !tasks.is_empty()
                && let Some(left) = applier.apply_inline(tasks, limit)?
            {
                let _ = queue.send(left);
            }
        }
        Ok(())
    }

    fn on_notice(&mut self, now: Time, notice: Notice) -> Result<(), StoreError> {
        let Some(notice) = self.pass_on(notice) else { return Ok(()) };
        match notice {
            Notice::Persisted(durable) => {
                for done @ Durable { region, generation, number } in durable {
                    if let Some(peer) = self.current(region, generation) {
                        let rested = peer.rests();
                        peer.on_persisted(now, number);
                        if peer.wants_turn() || rested && !peer.rests() {
                            self.touched.insert(region);
                        }
                    } else if let Some(worker) = self.elsewhere(region) {
                        let _ = self.shared.notices[worker].send(Notice::Persisted(vec![done]));
                    }
                }
            }
            Notice::Adopt(Adopted(peer)) => self.adopt(now, peer),
            Notice::PassedOn(input) => self.on_input(now, *input)?,
            Notice::Applied(applied) => {
                for applied in applied {
                    self.on_applied(now, applied)?;
                }
            }
            Notice::Fetched { region, generation, fetch, entries, slot: _slot } => {
                if let Some(peer) = self.current(region, generation) {
                    peer.on_fetched(&fetch, entries)?;
                    self.touched.insert(region);
                }
            }
            Notice::Checksum { region, generation, sum } => {
                let is_current = |peer: &&mut Peer| peer.generation() == generation;
                if let Some(peer) = self.peers.get_mut(&region).filter(is_current) {
                    peer.on_checksum(now, sum, &mut self.out);
                    self.touched.insert(region);
                }
            }
            Notice::SnapshotTaken { region, generation, to, mut taken } => {
                if let Some(peer) = self.current(region, generation)
                    && let Some(message) = peer.snapshot_message(now, to, &mut taken)
                {
                    self.shared.outbox.send_snapshot(message, *taken);
                }
            }
            Notice::Installed { region, generation, descriptor, meta, overtaken } => {
                if self.current(region, generation).is_some() {
                    for source in &overtaken {
                        self.shared.ranges.release(*source);
                    }
                    self.on_installed(now, region, descriptor, &meta);
                }
                self.tell_absorbed(&overtaken);
            }
            Notice::MergeLooked { region, generation, is_refused } => {
                if let Some(peer) = self.current(region, generation) {
                    peer.on_merge_looked(now, is_refused);
                    self.touched.insert(region);
                }
            }
            Notice::Absorbed { region } => self.end_absorbed(region),
            Notice::Destroyed { region, generation } => {
                if self.current(region, generation).is_some() {
                    self.forget(region);
                    self.shared.ranges.release(region);
                    self.shared.ranges.settle(region);
                    self.deadlines.schedule(region, None);
                    tracing::info!(%region, store = %self.shared.store, "region removed");
                }
            }
            Notice::InTheWay { region } => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.is_in_the_way(now, &*self.shared.outbox, &mut self.out);
                }
            }
            Notice::AskStrangers { region, strangers } => {
                if let Some(peer) = self.peers.get(&region) {
                    peer.ask_strangers_for_membership(&strangers, &mut self.out);
                }
            }
            Notice::Cleared { range } => self.shared.ranges.cleared(&range),
            Notice::SnapshotSent { region, to, delivered } => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.snapshot_sent(now, to, delivered);
                    self.touched.insert(region);
                }
            }
            Notice::Create { descriptor, campaign } => self.create(now, descriptor, campaign)?,
            Notice::Used { region } => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.is_used(now);
                    let deadline = peer.next_deadline();
                    self.deadlines.schedule(region, deadline);
                }
            }
            Notice::ReportAll => self.report_all(now),
            Notice::Room => {}
            Notice::Beat(began) => self.pass_beat(began),
            Notice::Changed(store) => self.look_at_rest(now, store),
            Notice::Retire => {
                self.retired = true;
                for (region, peer) in self.peers.iter_mut() {
                    peer.retire(now);
                    self.touched.insert(*region);
                }
            }
            Notice::Stop => {
                self.stopping = true;
                let store = self.shared.store;
                for (region, peer) in self.peers.iter_mut() {
                    peer.fail_all(&RequestError::Stopped { store, region: *region });
                }
            }
        }
        Ok(())
    }

    fn current(&mut self, region: RegionId, generation: u64) -> Option<&mut Peer> {
        self.peers.get_mut(&region).filter(|peer| peer.generation() == generation)
    }

    fn on_applied(&mut self, now: Time, notice: AppliedNotice) -> Result<(), StoreError> {
        let region = notice.region;
        let Some(peer) =
            self.peers.get_mut(&region).filter(|peer| peer.generation() == notice.generation)
        else {
            if let Some(worker) = self.elsewhere(region) {
                let _ = self.shared.notices[worker].send(Notice::Applied(vec![notice]));
            }
            return Ok(());
        };
        let (mut created, mut absorbed) = (Vec::new(), Vec::new());
        let mut removed = false;
        for effect in &notice.effects {
            match effect {
                Effect::Split { index, parent, children, left } => {
                    let range = |region: &Region| (region.id, region.range.clone());
                    let parts = children.iter().chain([parent]).map(range);
                    let nobodys = left.iter().map(|region| region.range.clone());
                    self.shared.ranges.replace(region, parts, nobodys);
                    peer.on_split(*index, parent.clone(), children);
                    for region in left {
                        tracing::info!(
                            region = %region.id, store = %self.shared.store,
                            "a split that came late creates no replica here"
                        );
                    }
                    let clear = |left: &Region| {
                        (region, ApplyTask::Clear { region, range: left.range.clone() })
                    };
                    self.out.apply.extend(left.iter().map(clear));
                    if peer.leads() {
                        let regions = children.iter().chain(left).chain([parent]);
                        self.shared.outbox.report_split(regions.cloned().collect());
                    }
                    created.extend(children.iter().map(|child| (child.clone(), peer.leads())));
                }
                Effect::Changed { change, descriptor } => {
                    peer.say_farewell(descriptor, notice.applied.index, &mut self.out);
                    if self.shared.config.quiesce_idle_regions {
                        self.removal_notices.schedule(
                            now,
                            peer.me(),
                            peer.descriptor(),
                            descriptor,
                        );
                    }
                    removed |= !peer.on_changed(now, change, descriptor.clone())?;
                }
                Effect::ChangeRefused { .. } => peer.on_change_refused(),
                Effect::MergePrepared { descriptor, merge } => {
                    self.shared.ranges.merges(region, Some(merge.into));
                    peer.on_merge_prepared(now, descriptor.clone(), *merge);
                }
                Effect::Absorbed { descriptor, source } => {
                    self.shared.ranges.absorb(region, &descriptor.range, *source);
                    peer.on_absorbed(now, descriptor.clone(), *source);
                    absorbed.push(*source);
                }
                Effect::Renewed { descriptor } => {
                    self.shared.ranges.merges(region, None);
                    peer.on_renewed(now, descriptor.clone());
                }
                Effect::MayTruncate { .. } | Effect::SplitRefused { .. } => {}
            }
        }
        peer.on_applied(&notice);
        peer.watch_growth(&self.shared);
        if removed {
            let conf_ver = peer.descriptor().epoch.conf_ver;
            // A leader's last words: that its removal is committed.
            peer.collect(now, &self.shared, self.number, &mut self.out)?;
            self.destroy(region, conf_ver);
        }
        if !notice.effects.is_empty() || self.peers.get(&region).is_some_and(Peer::wants_turn) {
            self.touched.insert(region);
        }
        self.tell_absorbed(&absorbed);
        for (descriptor, campaign) in created {
            let owner = self.shared.places.of(descriptor.id);
            if owner == self.number {
                self.create(now, descriptor, campaign)?;
            } else {
                let _ = self.shared.notices[owner].send(Notice::Create { descriptor, campaign });
            }
        }
        Ok(())
    }
}
