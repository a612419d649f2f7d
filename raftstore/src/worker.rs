//! One of a store's workers: it owns some of the regions and drives their peers.
//!
//! A turn takes what waits in the inbox and among the notices, lets each touched
//! peer say what it wants, and then hands over the appends of all of them as one
//! task for the log writer, the committed entries to the apply workers (or applies
//! them itself, where that is quick), and the messages to the outbox. The production
//! shell calls [`Worker::turn`] from a thread, a test from its own loop: there is no
//! other difference.

pub(crate) mod backlog;
mod balance;
mod inbox;
mod lifecycle;
mod peers;
pub(crate) mod range_index;
mod removal_notices;
pub(crate) mod routing;
mod tombstones;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use esker_engine::{KvEngine, LogEngine};
use esker_model::{Clock, Region, RegionId, StoreId};
use esker_raft::{SharedLiveness, Time};
use esker_rpc::repeat::Repeated;
use parking_lot::Mutex;

use crate::apply::SharedApplier;
use crate::config::{StoreConfig, WORKER_TURN};
use crate::consistency::ChecksumTask;
use crate::error::{RequestError, StoreError};
use crate::health::disk_full::Space;
use crate::health::leader_count::LeaderCount;
use crate::health::slow_disk::DiskWatch;
use crate::health::{shed_leaders, stalls};
use crate::log::fetcher::FetchTask;
use crate::log::flusher::Points;
use crate::log::quota::LogSpace;
use crate::message::{Adopted, AppliedNotice, ApplyTask, Durable, Effect, Input, LogTask, Notice};
use crate::peer::{Held, Outputs, Peer};
use crate::quiesce::count::QuiesceCounts;
use crate::quiesce::elections;
use crate::quiesce::liveness::Beats;
use crate::read::{ReadDelegate, ReadDelegates};
use crate::router::outbox::Outbox;
use crate::snapshot::installer::Job;
use crate::snapshot::limiter::Sending;
use crate::store::journal::Journal;
use crate::worker::backlog::Backlog;
use crate::worker::range_index::Ranges;
use crate::worker::routing::Places;

use self::peers::Peers;
use self::removal_notices::RemovalNotices;
use self::tombstones::Departed;
pub(crate) use self::tombstones::{Tombstone, recall};

/// What a store's workers have in common.
pub(crate) struct Shared {
    pub store: StoreId,
    pub config: StoreConfig,
    /// The settings of all groups.
    pub raft: Arc<esker_raft::Config>,
    pub kv: KvEngine,
    pub log: LogEngine,
    pub outbox: Arc<dyn Outbox>,
    pub delegates: Arc<ReadDelegates>,
    pub ranges: Arc<Ranges>,
    pub places: Arc<Places>,
    pub log_tasks: Sender<LogTask>,
    pub apply_tasks: Vec<Sender<Vec<ApplyTask>>>,
    /// Regions whose sizes are to be found.
    pub surveys: Sender<Arc<ReadDelegate>>,
    /// Entries that are to be read back.
    pub fetches: Sender<FetchTask>,
    /// Regions whose checksums are to be computed.
    pub checksums: Sender<ChecksumTask>,
    /// Regions that get a snapshot, or leave.
    pub installs: Sender<Job>,
    /// The places of the snapshots that are sent.
    pub sending: Arc<Sending>,
    /// What waits for the log writer, and for each apply worker.
    pub log_backlog: Arc<Backlog>,
    pub apply_backlogs: Vec<Arc<Backlog>>,
    pub notices: Vec<Sender<Notice>>,
    pub journal: Arc<Journal>,
    /// See [`crate::apply::Applier`].
    pub merges: Arc<Mutex<()>>,
    /// How much of the key-value engine is durable.
    pub points: Arc<Points>,
    pub disk: Arc<DiskWatch>,
    pub space: Arc<Space>,
    pub beats: Arc<Beats>,
    /// The same for the regions' groups.
    pub liveness: SharedLiveness,
    pub rests: Arc<QuiesceCounts>,
    pub leaders: Arc<LeaderCount>,
    /// Of the disk.
    pub log_space: Arc<LogSpace>,
    /// Of the memory.
    pub log_memory: Arc<LogSpace>,
}

impl Shared {
    /// What waits for the apply worker of a region that this worker has.
    pub fn apply_backlog(&self, worker: usize, region: RegionId) -> &Backlog {
        &self.apply_backlogs[self.places.applier_beside(worker, region)]
    }
}

/// What comes to a worker.
#[derive(Clone)]
pub(crate) struct Queues {
    /// Requests.
    pub requests: Receiver<Input>,
    /// Other stores' messages.
    pub raft: Receiver<Input>,
    /// From the store's own parts.
    pub notices: Receiver<Notice>,
}

pub struct Worker {
    pub(crate) shared: Arc<Shared>,
    pub(crate) appliers: Arc<[SharedApplier]>,
    pub(crate) number: usize,
    pub(crate) queues: Queues,
    pub(crate) peers: Peers,
    /// What is known of regions that are not among them.
    pub(crate) departed: Departed,
    pub(crate) next_generation: u64,
    /// Where regions have gone that were here, and have not come back.
    pub(crate) moved: HashMap<RegionId, usize>,
    /// Regions that go to another worker as soon as nothing of them is being applied, and which.
    pub(crate) leaving: Vec<(RegionId, usize)>,
    /// Regions that had something to do since the last look at the workers' loads, and the time of the
    /// next.
    pub(crate) worked: Vec<RegionId>,
    pub(crate) balance_at: Time,
    /// When the next beat is due, which the first worker begins.
    pub(crate) beat_at: Time,
    /// When another store will have been silent for too long, if it says nothing until then.
    pub(crate) silent_at: Time,
    pub(crate) stalls: stalls::Stalls,
    pub(crate) campaigns: elections::Campaigns,
    pub(crate) removal_notices: RemovalNotices,
    /// Logs of regions that were merged, and the points that must be durable before they go. In the order
    /// of the points.
    pub(crate) absorbed_logs: VecDeque<(u64, RegionId)>,
    /// Regions that something happened to in this turn.
    pub(crate) touched: BTreeSet<RegionId>,
    /// Regions that keep something until there is room for it.
    pub(crate) held: BTreeMap<RegionId, Held>,
    /// The region that comes first when there is room: the first that found none for its writes.
    pub(crate) begin_with: RegionId,
    /// Bytes of other stores' entries that were taken in this turn.
    pub(crate) appended: usize,
    pub(crate) deadlines: BTreeSet<(Time, RegionId)>,
    pub(crate) scheduled: HashMap<RegionId, Time>,
    pub(crate) out: Outputs,
    pub(crate) stopping: bool,
    /// The store's data is damaged: no peer of this worker serves any more.
    pub(crate) retired: bool,
    /// While the store gives way to others, because its disk is slow.
    pub(crate) giving_way: Option<shed_leaders::GivingWay>,
    /// Snapshots that other regions are in the way of: they may come again and again.
    pub(crate) crowded: Repeated<Time>,
    /// Room for what one turn takes, kept from turn to turn.
    pub(crate) inputs: Vec<Input>,
    pub(crate) taken_notices: Vec<Notice>,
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
            queues,
            peers: Peers::default(),
            departed: Departed::default(),
            next_generation: number as u64,
            moved: HashMap::new(),
            leaving: Vec::new(),
            worked: Vec::new(),
            balance_at: Time(0),
            beat_at: Time(0),
            silent_at: Time(u64::MAX),
            stalls: stalls::Stalls::default(),
            campaigns: elections::Campaigns::default(),
            absorbed_logs: VecDeque::new(),
            touched: BTreeSet::new(),
            held: BTreeMap::new(),
            begin_with: RegionId(0),
            appended: 0,
            deadlines: BTreeSet::new(),
            scheduled: HashMap::new(),
            out: Outputs::default(),
            stopping: false,
            retired: false,
            giving_way: None,
            crowded: Repeated::new(),
            inputs: Vec::new(),
            taken_notices: Vec::new(),
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping
    }

    pub(crate) fn queues(&self) -> &Queues {
        &self.queues
    }

    /// When the next turn is due even if nothing comes in.
    pub fn next_deadline(&self) -> Option<Time> {
        let regions = self.deadlines.first().map(|(time, _)| *time);
        let giving_way = self.giving_way.as_ref().map(|giving| giving.look_at);
        let beat = self.begins_beats().then_some(self.beat_at.min(self.silent_at));
        let (campaigns, notices) = (self.campaigns.deadline(), self.removal_notices.deadline());
        [regions, giving_way, beat, campaigns, notices].into_iter().flatten().min()
    }

    /// Takes what waits, and lets go of what follows; tells whether there was anything.
    ///
    /// # Errors
    /// When the disk fails or holds what cannot be: the store must stop.
    pub fn turn(&mut self, clock: &dyn Clock) -> Result<bool, StoreError> {
        let mut inputs = std::mem::take(&mut self.inputs);
        let mut notices = std::mem::take(&mut self.taken_notices);
        // Each has a share of its own: a flood of one holds up nobody else.
        let Queues { requests, raft, notices: waiting } = &self.queues;
        inputs.extend(raft.try_iter().take(WORKER_TURN));
        inputs.extend(requests.try_iter().take(WORKER_TURN));
        notices.extend(waiting.try_iter().take(WORKER_TURN));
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
        self.inputs = inputs;
        self.taken_notices = notices;
        while let Some(&(deadline, region)) = self.deadlines.first() {
            if deadline > now {
                break;
            }
            self.deadlines.remove(&(deadline, region));
            self.scheduled.remove(&region);
            if let Some(peer) = self.peers.get_mut(&region) {
                if let Some(later) = peer.next_deadline().filter(|later| *later > now) {
                    self.schedule(region, Some(later));
                    continue;
                }
                peer.look_after(now, &self.shared.beats);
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
        let first = self.begin_with;
        // Turns without room, which do not touch it, do not cost it its place.
        if touched.contains(&first) || !self.held.contains_key(&first) {
            self.begin_with = RegionId(0);
        }
        for &region in touched.range(first..).chain(touched.range(..first)) {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            if self.campaigns.are_waiting() {
                // A region that somebody asks for goes first.
                peer.look_at_bond(now);
            }
            peer.collect(now, &self.shared, self.number, &mut self.out)?;
            if peer.count_turn() {
                self.worked.push(region);
            }
            let held = peer.held(&self.shared.config);
            if held == Held::default() {
                self.held.remove(&region);
            } else {
                self.held.insert(region, held);
                if held.for_log && self.begin_with == RegionId(0) {
                    self.begin_with = region;
                }
            }
            let deadline = peer.next_deadline();
            self.schedule(region, deadline);
        }
        for region in std::mem::take(&mut self.out.leadership) {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            let deadline = peer.next_deadline();
            self.schedule(region, deadline);
        }
        self.hand_over(now)
    }

    /// Lets regions go on that had to keep something for which there is room now.
    fn take_up_held(&mut self) {
        for (&region, held) in &self.held {
            let has_room = |backlog: &Backlog| backlog.has_room_beside(0);
            if held.for_log && has_room(&self.shared.log_backlog)
                || held.for_apply && has_room(self.shared.apply_backlog(self.number, region))
            {
                self.touched.insert(region);
            }
        }
    }

    /// Asks to be woken when there is room for what is held. Returns whether there is already.
    fn wait_for_room(&mut self) -> bool {
        // A region that is gone holds nothing.
        self.held.retain(|region, _| self.peers.contains_key(region));
        let mut has_room = false;
        if self.held.values().any(|held| held.for_log) {
            has_room |= self.shared.log_backlog.wait(self.number);
        }
        for (number, backlog) in self.shared.apply_backlogs.iter().enumerate() {
            let applier = |region| self.shared.places.applier_beside(self.number, region);
            let mut held = self.held.iter().filter(|(_, held)| held.for_apply);
            if held.any(|(region, _)| applier(*region) == number) {
                has_room |= backlog.wait(self.number);
            }
        }
        has_room
    }

    /// Looks at the region at its deadline, or before. Most deadlines move away all the time, as a
    /// follower's does with every message of its leader: they are looked at when the former one has
    /// come.
    pub(crate) fn schedule(&mut self, region: RegionId, deadline: Option<Time>) {
        let scheduled = self.scheduled.get(&region).copied();
        if scheduled == deadline || scheduled.zip(deadline).is_some_and(|(is, to)| is <= to) {
            return;
        }
        if let Some(old) = self.scheduled.remove(&region) {
            self.deadlines.remove(&(old, region));
        }
        if let Some(deadline) = deadline {
            self.scheduled.insert(region, deadline);
            self.deadlines.insert((deadline, region));
        }
    }

    fn hand_over(&mut self, now: Time) -> Result<(), StoreError> {
        self.appended = 0;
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
                self.shared.disk.handed(now);
            }
            self.shared.log_backlog.add(task.batch.bytes());
            // The log writer is gone only when the store ends.
            let _ = self.shared.log_tasks.send(task);
        }
        if self.out.apply.is_empty() {
            return Ok(());
        }
        let queues = &self.shared.apply_tasks;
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
                    self.schedule(region, None);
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
                    self.schedule(region, deadline);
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
