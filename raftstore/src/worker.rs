//! A worker: the event loop that owns some of a store's regions and drives their peers.
//!
//! One iteration of the loop is called a *turn*. It handles the queued inputs, events and due
//! timers, and collects the output of each peer that they touched. It then submits all appends as
//! one task to the log writer, the committed entries to the apply workers (or applies them itself,
//! if that is quick), and the messages to the outbox. In production a thread calls
//! [`Worker::turn`], and in a test the test's own loop does. There is no other difference.
//!
//! Under load, writes wait for the next of the worker's [`rounds`].

pub(crate) mod backlog;
pub(crate) mod backpressure;
pub(crate) mod balance;
pub(crate) mod campaigns;
pub(crate) mod deadlines;
mod inbox;
pub(crate) mod interest;
mod lifecycle;
mod linger;
mod peers;
pub(crate) mod range_index;
mod removal_notices;
pub(crate) mod rounds;
pub(crate) mod routing;
mod tombstones;
mod touched;
pub(crate) mod wakeup;

use std::sync::Arc;

use esker_model::{Clock, Region, RegionId};
use esker_raft::Time;

use crate::apply::SharedApplier;
use crate::config::MAX_TIMERS_PER_TURN;
use crate::error::StoreError;
use crate::health::{shed_leaders, stalls};
use crate::merge::cleanup::MergedLogs;
use crate::message::{Adopted, ApplyResult, ApplyTask, Durable, Effect, Event, Input};
use crate::peer::{Outputs, Peer};
use crate::quiesce::elections;
use crate::quiesce::worker::LivenessTimer;
use crate::read::confirm::RoundDriver;
use crate::store::shared::Shared;

use self::backpressure::Backpressure;
use self::balance::Balancer;
use self::campaigns::Campaigns;
use self::deadlines::Deadlines;
use self::inbox::Inbox;
pub(crate) use self::inbox::Queues;
use self::peers::Peers;
use self::removal_notices::RemovalNotices;
use self::rounds::Rounds;
use self::tombstones::Tombstones;
pub(crate) use self::tombstones::{Tombstone, load_tombstones};
use self::touched::Touched;

pub struct Worker {
    pub(crate) shared: Arc<Shared>,
    appliers: Arc<[SharedApplier]>,
    pub(crate) number: usize,
    inbox: Inbox,
    pub(crate) peers: Peers,
    /// The record of regions that have no peer here.
    tombstones: Tombstones,
    pub(crate) deadlines: Deadlines,
    backpressure: Backpressure,
    balancer: Balancer,
    pub(crate) liveness_timer: LivenessTimer,
    /// Drives the store's read confirmation rounds. Only the first worker has one.
    pub(crate) read_rounds: Option<RoundDriver>,
    pub(crate) merged_logs: MergedLogs,
    pub(crate) stalls: stalls::Stalls,
    pub(crate) elections: elections::ElectionPacer,
    pub(crate) campaigns: Campaigns,
    removal_notices: RemovalNotices,
    /// The regions that had an input, event or timer in this turn.
    pub(crate) touched: Touched,
    rounds: Rounds,
    pub(crate) out: Outputs,
    stopping: bool,
    /// Whether the store's data is corrupt. If so, no peer of this worker serves requests.
    is_corrupt: bool,
    /// Present while the store sheds its leaders.
    pub(crate) shedding: Option<shed_leaders::LeaderShedding>,
}

impl Worker {
    pub(crate) fn new(
        shared: Arc<Shared>,
        appliers: Arc<[SharedApplier]>,
        number: usize,
        queues: Queues,
    ) -> Self {
        Worker {
            rounds: Rounds::new(&shared.config),
            removal_notices: RemovalNotices::new(shared.config.election_timeout),
            shared,
            appliers,
            number,
            inbox: Inbox::new(queues),
            peers: Peers::new(number),
            tombstones: Tombstones::default(),
            deadlines: Deadlines::default(),
            backpressure: Backpressure::default(),
            balancer: Balancer::default(),
            liveness_timer: LivenessTimer::default(),
            read_rounds: None,
            merged_logs: MergedLogs::default(),
            stalls: stalls::Stalls::default(),
            elections: elections::ElectionPacer::default(),
            campaigns: Campaigns::default(),
            touched: Touched::default(),
            out: Outputs::default(),
            stopping: false,
            is_corrupt: false,
            shedding: None,
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping
    }

    /// When the next turn is due if no input arrives.
    pub fn next_deadline(&self) -> Option<Time> {
        let regions = self.deadlines.first();
        let shedding = self.shedding.as_ref().map(shed_leaders::LeaderShedding::deadline);
        let heartbeat = self.begins_heartbeats().then_some(self.liveness_timer.deadline());
        let (elections, events) = (self.elections.deadline(), self.removal_notices.deadline());
        let (campaigns, rounds) = (self.campaigns.deadline(), self.rounds.deadline());
        let reads = self.read_rounds.as_ref().and_then(RoundDriver::deadline);
        [regions, shedding, heartbeat, elections, campaigns, events, rounds, reads]
            .into_iter()
            .flatten()
            .min()
    }

    /// Runs one iteration of the event loop. Returns whether it did any work, or more is waiting.
    ///
    /// # Errors
    /// If the disk fails or holds corrupt data. The store must then stop.
    pub fn turn(&mut self, clock: &dyn Clock) -> Result<bool, StoreError> {
        let (mut inputs, mut events) = self.inbox.take();
        let mut taken = events.len() + inputs.len();
        // Read the clock only after taking the messages. A follower promises its leader not to vote
        // for another candidate for a period that starts when it hears from the leader. If that
        // period started before the message was received, and this thread were delayed in between,
        // the leader's lease could outlive the promise.
        let now = clock.now();
        // Check for a stall first, while the store's state still reflects the time before it.
        self.detect_stall(now);
        if let Some(read_rounds) = &mut self.read_rounds {
            read_rounds.tick(now);
        }
        self.prefetch(now, &inputs, &events);
        for event in events.drain(..) {
            self.on_event(now, event)?;
        }
        for input in inputs.drain(..) {
            self.on_input(now, input)?;
        }
        self.inbox.recycle(inputs, events);
        let mut timers = 0;
        while timers < MAX_TIMERS_PER_TURN
            && let Some(peer) = self.deadlines.pop_due(now, &mut self.peers)
        {
            if peer.next_deadline().is_some_and(|later| later > now) {
                self.deadlines.schedule(peer);
                continue;
            }
            if !self.campaigns.enqueue_if_due(now, peer, self.shared.quiescence.liveness()) {
                let region = peer.id();
                self.on_timer(now, region);
                timers += 1;
            }
            taken += 1;
        }
        self.watch_disk(now);
        self.tick_liveness(now);
        self.step_elections(now);
        self.admit_campaigns(now);
        let liveness = self.shared.quiescence.liveness();
        self.removal_notices.send_due(now, liveness, &mut self.out.messages);
        self.drop_merged_logs();
        self.collect(now)?;
        self.hand_over(now)?;
        self.balance(now);
        // Another turn is due at once if capacity has become free for work that was held back.
        Ok(taken > 0 || self.inbox.has_missed_input() || self.wait_for_capacity())
    }

    /// Runs a turn only if the worker's thread would: it was woken, or its deadline has come. Tests
    /// and the simulator use this, so that they expose a missing wake-up.
    ///
    /// # Errors
    /// See [`Worker::turn`].
    pub fn turn_if_due(&mut self, clock: &dyn Clock) -> Result<bool, StoreError> {
        let wakeup = self.shared.events[self.number].wakeup().clone();
        if wakeup.is_asleep() && self.next_deadline().is_none_or(|due| clock.now() < due) {
            return Ok(false);
        }
        wakeup.clear();
        let is_busy = self.turn(clock)?;
        Ok(is_busy || !wakeup.try_sleep())
    }

    /// Prefetches the peers that have a synced write, an input or a due timer.
    fn prefetch(&self, now: Time, inputs: &[Input], events: &[Event]) {
        let synced = events.iter().flat_map(|event| match event {
            Event::Persisted(durable) => durable.as_slice(),
            _ => &[],
        });
        let regions = synced.map(|done| done.region).chain(inputs.iter().filter_map(Input::region));
        self.peers.prefetch(regions.chain(self.deadlines.due(now).take(MAX_TIMERS_PER_TURN)));
    }

    /// Runs a region's due timers.
    fn on_timer(&mut self, now: Time, region: RegionId) {
        let Some(peer) = self.peers.get_mut(&region) else { return };
        peer.tick_unless_quiescent(now, self.shared.quiescence.liveness());
        if let Some(report) = peer.housekeep(now, &self.shared, &mut self.out) {
            self.shared.outbox.report_region(report);
        }
        self.touched.insert(region);
    }

    /// Collects the output of the touched regions, and begins a round if writes need not wait.
    fn collect(&mut self, now: Time) -> Result<(), StoreError> {
        self.take_up_held();
        self.rounds.end(now, self.out.round.committed.take());
        let mut proposes = self.rounds.release(&mut self.touched);
        if !proposes {
            // This turn's inputs may commit an entry, and so end the current round.
            self.collect_touched(now, false)?;
            self.rounds.end(now, self.out.round.committed.take());
            proposes = self.rounds.release(&mut self.touched);
        }
        if proposes {
            // The writes may have been gathered on another core, or long enough ago to have left
            // its caches.
            self.peers.prefetch(self.touched.sorted().iter().copied());
            self.collect_touched(now, true)?;
            self.rounds.end(now, self.out.round.committed.take());
            let sync_time = || self.shared.health.disk().latency(now).unwrap_or_default();
            self.rounds.begin(now, std::mem::take(&mut self.out.round.proposed), sync_time);
        }
        self.shared.routing.interest(self.number).set_round_capacity(self.rounds.capacity());
        for region in std::mem::take(&mut self.out.leadership) {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            self.deadlines.schedule(peer);
        }
        Ok(())
    }

    /// Collects the output of each touched region once. Unless `proposes` is set, their writes wait
    /// for the next round.
    fn collect_touched(&mut self, now: Time, proposes: bool) -> Result<(), StoreError> {
        let touched = self.touched.sorted();
        let first = if proposes { self.backpressure.first_in_line(touched) } else { None };
        let first = first.or(self.out.first_to_apply).unwrap_or(RegionId(0));
        let (later, sooner) = touched.split_at(touched.partition_point(|region| *region < first));
        for &region in sooner.iter().chain(later) {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            if self.elections.are_waiting() {
                // Check a requested region at once, ahead of those that wait for paced elections.
                peer.check_support(now);
            }
            let waiting = peer.writes.waiting_bytes();
            if proposes || !peer.leads() {
                peer.propose_waiting(now, &self.shared, &mut self.out);
            }
            let has_proposed = peer.writes.waiting_bytes() < waiting;
            peer.collect(now, &self.shared, self.number, &mut self.out)?;
            self.balancer.count_turn(region, &mut peer.load);
            let mut held = peer.held(&self.shared.config);
            if !proposes && peer.writes.is_waiting() {
                self.rounds.gather(region);
                held.for_log = false;
            }
            self.backpressure.record(region, held, has_proposed);
            self.deadlines.schedule(peer);
        }
        self.touched.clear();
        Ok(())
    }

    /// Submits the turn's outputs to the outbox, the log writer and the apply workers.
    fn hand_over(&mut self, now: Time) -> Result<(), StoreError> {
        self.backpressure.end_turn();
        for request in self.out.admin.drain(..) {
            let owner = self.shared.routing.of(request.region);
            let input = Box::new(Input::Admin(request));
            let _ = self.shared.events[owner].send(Event::PassedOn(input));
        }
        // Send messages first, so that followers write in parallel with this store.
        if !self.out.messages.is_empty() {
            self.shared.outbox.send_all(&mut self.out.messages);
        }
        let has_appends = !self.out.log.batch.is_empty();
        if has_appends {
            self.shared.health.disk().on_write_queued(now);
        }
        if has_appends || !self.out.log.durable.is_empty() {
            self.shared.logs.append(&mut self.out.log);
        }
        if self.out.apply.is_empty() {
            return Ok(());
        }
        let queues = self.shared.apply.senders();
        let mut tasks: Vec<Vec<ApplyTask>> = queues.iter().map(|_| Vec::new()).collect();
        for task in self.out.apply.drain(..) {
            tasks[self.shared.routing.applier_of(self.number, task.region())].push(task);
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

    fn on_event(&mut self, now: Time, event: Event) -> Result<(), StoreError> {
        let Some(event) = self.pass_on(event) else { return Ok(()) };
        match event {
            Event::Persisted(durable) => {
                for done @ Durable { region, generation, number } in durable {
                    if let Some(peer) = self.current(region, generation) {
                        let was_quiescent = peer.is_quiescent();
                        peer.on_persisted(now, number);
                        if peer.wants_turn() || was_quiescent && !peer.is_quiescent() {
                            self.touched.insert(region);
                        }
                    } else if let Some(worker) = self.elsewhere(region) {
                        let _ = self.shared.events[worker].send(Event::Persisted(vec![done]));
                    }
                }
            }
            Event::Adopt(Adopted(peer)) => self.adopt(now, peer),
            Event::PassedOn(input) => self.on_input(now, *input)?,
            Event::Applied(applied) => {
                for applied in applied {
                    self.on_applied(now, applied)?;
                }
            }
            Event::Fetched { region, generation, fetch, entries, slot: _slot } => {
                if let Some(peer) = self.current(region, generation) {
                    peer.on_fetched(&fetch, entries)?;
                    self.touched.insert(region);
                }
            }
            Event::Checksum { region, generation, sum } => {
                let is_current = |peer: &&mut Peer| peer.generation() == generation;
                if let Some(peer) = self.peers.get_mut(&region).filter(is_current) {
                    peer.on_checksum(now, sum, &mut self.out);
                    self.touched.insert(region);
                }
            }
            Event::SnapshotTaken { region, generation, to, mut taken } => {
                if let Some(peer) = self.current(region, generation)
                    && let Some(message) = peer.snapshot_message(now, to, &mut taken)
                {
                    self.shared.outbox.send_snapshot(message, *taken);
                }
            }
            Event::Installed { region, generation, descriptor, meta, merged_sources } => {
                if self.current(region, generation).is_some() {
                    for source in &merged_sources {
                        self.shared.ranges.release(*source);
                    }
                    self.on_installed(now, region, descriptor, &meta);
                }
                self.notify_merged(&merged_sources);
            }
            Event::MergeChecked { region, generation, is_refused } => {
                if let Some(peer) = self.current(region, generation) {
                    peer.on_merge_checked(now, is_refused);
                    self.touched.insert(region);
                }
            }
            Event::MergeCommitted { region } => self.destroy_merged(region),
            Event::Destroyed { region, generation } => {
                if self.current(region, generation).is_some() {
                    self.forget(region);
                    self.shared.ranges.release(region);
                    self.shared.ranges.settle(region);
                    tracing::info!(%region, store = %self.shared.store, "region removed");
                }
            }
            Event::RangeConflict { region } => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.on_range_conflict(now, &*self.shared.outbox, &mut self.out);
                }
            }
            Event::AskPeers { region, others } => {
                if let Some(peer) = self.peers.get(&region) {
                    peer.ask_peers_for_membership(&others, &mut self.out);
                }
            }
            Event::Cleared { range } => self.shared.ranges.cleared(&range),
            Event::SnapshotSent { region, to, delivered } => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.snapshot_sent(now, to, delivered);
                    self.touched.insert(region);
                }
            }
            Event::Create { descriptor, campaign } => self.create(now, descriptor, campaign)?,
            Event::Used { region } => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.on_activity(now);
                    self.deadlines.schedule(peer);
                }
            }
            Event::ReportAll => self.report_all(now),
            Event::Wake => {}
            Event::LivenessHeartbeat(began) => self.pass_heartbeat(began),
            Event::SupportChanged(store) => self.on_support_changed(now, store),
            Event::Corruption => {
                self.is_corrupt = true;
                for (region, peer) in self.peers.iter_mut() {
                    peer.mark_corrupt(now);
                    self.touched.insert(*region);
                }
            }
            Event::Stop => {
                self.stopping = true;
                self.read_rounds = None;
                self.peers.values_mut().for_each(Peer::stop);
            }
        }
        Ok(())
    }

    fn current(&mut self, region: RegionId, generation: u64) -> Option<&mut Peer> {
        self.peers.get_mut(&region).filter(|peer| peer.generation() == generation)
    }

    fn on_applied(&mut self, now: Time, event: ApplyResult) -> Result<(), StoreError> {
        let region = event.region;
        let Some(peer) =
            self.peers.get_mut(&region).filter(|peer| peer.generation() == event.generation)
        else {
            if let Some(worker) = self.elsewhere(region) {
                let _ = self.shared.events[worker].send(Event::Applied(vec![event]));
            }
            return Ok(());
        };
        let (mut created, mut absorbed) = (Vec::new(), Vec::new());
        let mut removed = false;
        for effect in &event.effects {
            match effect {
                Effect::Split { index, parent, children, left } => {
                    let range = |region: &Region| (region.id, region.range.clone());
                    let parts = children.iter().chain([parent]).map(range);
                    let unowned = left.iter().map(|region| region.range.clone());
                    self.shared.ranges.replace(region, parts, unowned);
                    peer.on_split(*index, parent.clone(), children);
                    for region in left {
                        tracing::info!(
                            region = %region.id, store = %self.shared.store,
                            "a split that was applied late creates no replica on this store"
                        );
                    }
                    for left in left {
                        self.out.apply.push(ApplyTask::Clear { region, range: left.range.clone() });
                    }
                    if peer.leads() {
                        let regions = children.iter().chain(left).chain([parent]);
                        self.shared.outbox.report_split(regions.cloned().collect());
                    }
                    created.extend(children.iter().map(|child| (child.clone(), peer.leads())));
                }
                Effect::Changed { change, descriptor } => {
                    peer.notify_removed(descriptor, event.applied.index, &mut self.out);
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
                Effect::MergeCommitted { descriptor, source } => {
                    self.shared.ranges.commit_merge(region, &descriptor.range, *source);
                    peer.on_merge_committed(now, descriptor.clone(), *source);
                    absorbed.push(*source);
                }
                Effect::MergeRefused { descriptor } => {
                    self.shared.ranges.merges(region, None);
                    peer.on_merge_refused(now, descriptor.clone());
                }
                Effect::MayTruncate { .. } | Effect::SplitRefused { .. } => {}
            }
        }
        // These applied entries may give a new leader its lease.
        let wanted_turn = peer.is_leader() && !peer.is_settled_leader();
        peer.on_applied(&event);
        peer.watch_growth(&self.shared);
        if removed {
            let conf_ver = peer.descriptor().epoch.conf_ver;
            // Collect once more, so that a removed leader still tells its followers that the
            // removal is committed.
            peer.collect(now, &self.shared, self.number, &mut self.out)?;
            self.destroy(region, conf_ver);
        }
        if wanted_turn
            || !event.effects.is_empty()
            || self.peers.get(&region).is_some_and(Peer::wants_turn)
        {
            self.touched.insert(region);
        }
        self.notify_merged(&absorbed);
        for (descriptor, campaign) in created {
            let owner = self.shared.routing.of(descriptor.id);
            if owner == self.number {
                self.create(now, descriptor, campaign)?;
            } else {
                let _ = self.shared.events[owner].send(Event::Create { descriptor, campaign });
            }
        }
        Ok(())
    }
}
