//! The leader state: everything that placement's leader holds during one term.
//!
//! [`term`] starts a term: it loads the durable state and secures fresh windows before anything is
//! served. It then keeps the windows ahead, runs the schedulers, and finally ends the term. In
//! between, the services work with a [`LeaderState`]. That belongs to one Raft term, and is never
//! reused.
//!
//! Every response follows one rule: first read from memory, then check that
//! [`ReplicatedState::lease`] still names this very term, and only then respond. If it does, no
//! other member could have served anything newer at that moment.

mod clocks;
mod gauges;
mod gc_state;
mod region_cache;
pub mod term;
mod tombstones;
pub(crate) mod upgrade_state;
mod write_lock;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use esker_model::{
    Action, Clock, Feature, FeatureGate, PeerId, RegionReport, SchedulingCommand, StoreId, Time,
    Timestamp,
};
use esker_rpc::proto::pdpb;
use metrics::Counter;
use parking_lot::{Mutex, RwLock};
use thiserror::Error;
use tokio::sync::{Notify, mpsc, watch};
use tonic::Status;
use tracing::debug;

use self::gc_state::GcState;
use self::upgrade_state::UpgradeState;
pub use self::write_lock::WriteGuard;
use crate::backup::BackupState;
use crate::cluster::Cluster;
use crate::etcd::EtcdPairs;
use crate::global_config::GlobalConfig;
use crate::ids::{IdAllocator, IdError};
use crate::keyspaces::Keyspaces;
use crate::rules::ChosenReplicas;
use crate::rules::layers::Layers;
use crate::schedule::tuning::Tuning;
use crate::server::convert;
use crate::server::ownership::OwnershipState;

use crate::state::{Fact, ReplicatedState, ServiceSafePoint};
use crate::tso::clock_guard::{ClockGuard, Reading};
use crate::tso::oracle::{TimestampError, TimestampOracle};

/// How long a request waits for ids or timestamps to be reserved, for a lease, or for a leader. It is
/// less than the two seconds after which published clients give up an attempt.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often a missing lease is polled, because its return is not announced.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before a retry when the timestamps of the current moment are exhausted.
const TIMESTAMP_RETRY_DELAY: Duration = Duration::from_millis(1);

static TIMESTAMPS: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!("esker_placement_timestamps_total"));

/// The stream on which a store receives the commands for its leaders.
pub type CommandStream = mpsc::Sender<Result<pdpb::RegionHeartbeatResponse, Status>>;

/// Why the leader could not serve a request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LeaderError {
    #[error("this member does not lead the placement driver in term {term} any more")]
    Deposed { term: u64 },
    #[error("the placement driver could not reserve more ids or timestamps in time; ask again")]
    Slow,
    #[error(transparent)]
    Ids(IdError),
    #[error(transparent)]
    Timestamps(TimestampError),
}

/// Why an allocation failed.
enum AllocFailure {
    /// The window is used up, and the next one is being written.
    Window,
    /// The timestamps are too far ahead of the time, so the request must wait.
    Time,
    /// The request can never succeed.
    Never(LeaderError),
}

/// How many stores without a record have their heartbeats tracked. It is more than a cluster has.
const MAX_MISSED_STORES: usize = 4_096;

/// The timestamp and id sequences. They share a lock, because both hold it only for a little
/// arithmetic.
pub(crate) struct Counters {
    pub(crate) timestamps: TimestampOracle,
    pub(crate) clock_guard: ClockGuard,
    pub(crate) ids: IdAllocator,
}

/// Durable facts other than stores and windows, as they were last written.
#[derive(Debug, Default)]
pub struct Facts {
    /// The point up to which stores collect garbage. Only the GC worker moves it.
    pub gc_safe_point: u64,
    /// The safe point that clients have requested.
    pub gc_requested: u64,
    pub services: HashMap<Vec<u8>, ServiceSafePoint>,
    pub chosen: ChosenReplicas,
    pub tuning: Tuning,
    /// The rules in the form that PD's tools set. If there is no layer, all rules are native.
    pub layers: Layers,
    pub external_timestamp: u64,
    pub keyspaces: Keyspaces,
    pub global_config: GlobalConfig,
    pub backup: BackupState,
    /// Counts changes of the keyspaces and the settings, to wake their watchers.
    pub changes: watch::Sender<u64>,
}

/// The state of one leader term.
pub struct LeaderState {
    /// A reference to itself, for changes that continue after their callers are gone.
    me: Weak<LeaderState>,
    pub term: u64,
    pub cluster_id: u64,
    state: Arc<dyn ReplicatedState>,
    pub clock: Arc<dyn Clock>,
    /// When this leader began to listen for stores.
    began: Time,
    /// When each store without a record last sent a heartbeat. At most [`MAX_MISSED_STORES`].
    missed_stores: Mutex<HashMap<StoreId, Time>>,
    pub(crate) counters: Mutex<Counters>,
    timekeeper: Mutex<clocks::Timekeeper>,
    /// Counts the windows that became durable.
    pub(crate) windows: watch::Sender<u64>,
    pub(crate) window_wanted: Notify,
    /// The cluster map. The lock is never held across an await.
    pub cluster: RwLock<Cluster>,
    /// Counts the changes of the map. Lookups in a gap wait for the next one.
    heard: watch::Sender<u64>,
    bootstrapped: AtomicBool,
    /// A copy of the setting `lease-reads`, so that timestamps never wait for the cluster map's lock.
    pub(crate) lease_reads: AtomicBool,
    /// The durable facts. They are read under the lock, and changed through a [`WriteGuard`].
    pub facts: Arc<tokio::sync::Mutex<Facts>>,
    /// The pairs of etcd's protocol. They are read under the lock, and changed through a
    /// [`WriteGuard`].
    pub etcd: Arc<tokio::sync::Mutex<EtcdPairs>>,
    /// Held by the task that splits regions at keyspace boundaries, because other tasks would
    /// request the same splits.
    pub splitting: tokio::sync::Mutex<()>,
    pub(crate) gc: GcState,
    /// The features that the cluster version allows.
    pub features: FeatureGate,
    pub(crate) upgrade: UpgradeState,
    pub(crate) ownership: OwnershipState,
    streams: Mutex<HashMap<StoreId, CommandStream>>,
    /// When each store's stream closed. The entry is removed when the store opens another.
    disconnected: Mutex<HashMap<StoreId, tokio::time::Instant>>,
    ended: watch::Sender<bool>,
}

impl LeaderState {
    /// Whether this member holds the lease of this term right now. A paused machine may be wrong about that,
    /// so a response needs [`confirm`](Self::confirm).
    pub fn is_current(&self) -> bool {
        !*self.ended.borrow() && self.state.lease() == Some(self.term)
    }

    /// Waits briefly for a lease that is late. Fails when the leader term is over.
    pub async fn current(&self) -> Result<(), LeaderError> {
        let deadline = tokio::time::Instant::now() + REQUEST_TIMEOUT;
        while !self.is_current() {
            if *self.ended.borrow() || tokio::time::Instant::now() >= deadline {
                return Err(self.deposed());
            }
            tokio::time::sleep(LEASE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Succeeds if no other member had been elected when this call began.
    pub async fn confirm(&self) -> Result<(), LeaderError> {
        self.current().await?;
        let trusts_lease =
            self.lease_reads.load(Ordering::Relaxed) || !self.features.allows(Feature::QuorumReads);
        if self.state.confirm(self.term, trusts_lease).await { Ok(()) } else { Err(self.deposed()) }
    }

    pub(crate) fn deposed(&self) -> LeaderError {
        LeaderError::Deposed { term: self.term }
    }

    /// Ends the leader term. All waits on it fail, and all streams close.
    pub(crate) fn end(&self) {
        self.ended.send_replace(true);
        self.streams.lock().clear();
    }

    /// Completes when the leader term is over.
    pub async fn ended(&self) {
        // The sender is a field of `self`, so the wait ends only with a value.
        let _ = self.ended.subscribe().wait_for(|ended| *ended).await;
    }

    /// Allocates `count` timestamps, and returns the last.
    pub async fn timestamps(&self, count: u32) -> Result<Timestamp, LeaderError> {
        Ok(self.timestamps_for(&[count]).await?[0])
    }

    /// Allocates timestamps for several requests, in order, and returns the last of each. The whole
    /// batch costs one reading of the clocks, and one confirmation.
    pub async fn timestamps_for(&self, counts: &[u32]) -> Result<Vec<Timestamp>, LeaderError> {
        let mut given = Vec::with_capacity(counts.len());
        self.draw(|counters| {
            let now_ms = counters.clock_guard.time(Reading::of(&*self.clock));
            while let Some(count) = counts.get(given.len()) {
                match counters.timestamps.allocate(*count, now_ms) {
                    Ok(last) => given.push(last),
                    Err(TimestampError::WindowExhausted) => return Err(AllocFailure::Window),
                    Err(TimestampError::TimeExhausted) => return Err(AllocFailure::Time),
                    Err(error) => return Err(AllocFailure::Never(LeaderError::Timestamps(error))),
                }
            }
            Ok(())
        })
        .await?;
        self.confirm().await?;
        TIMESTAMPS.increment(counts.iter().map(|count| u64::from(*count)).sum());
        Ok(given)
    }

    /// The current physical time of timestamps, in milliseconds since 1970. It may differ from the
    /// wall clock: see [`crate::tso::clock_guard`].
    pub fn time_ms(&self) -> u64 {
        self.counters.lock().clock_guard.time(Reading::of(&*self.clock))
    }

    /// The current physical time of timestamps, in seconds. Expiry is measured by it, so a jump of
    /// the clock ends nothing early.
    pub fn time_s(&self) -> i64 {
        i64::try_from(self.time_ms() / 1_000).unwrap_or(i64::MAX)
    }

    /// Allocates `count` consecutive ids, and returns the last.
    pub async fn ids(&self, count: u32) -> Result<u64, LeaderError> {
        self.draw(|counters| {
            counters.ids.allocate(count).map_err(|error| match error {
                IdError::WindowExhausted => AllocFailure::Window,
                other => AllocFailure::Never(LeaderError::Ids(other)),
            })
        })
        .await
    }

    /// Allocates from the counters, and checks the lease before it returns the result. If a window
    /// or more time is needed, it waits briefly.
    async fn draw<T>(
        &self,
        mut take: impl FnMut(&mut Counters) -> Result<T, AllocFailure>,
    ) -> Result<T, LeaderError> {
        let deadline = tokio::time::Instant::now() + REQUEST_TIMEOUT;
        let mut windows = self.windows.subscribe();
        loop {
            windows.mark_unchanged();
            let taken = take(&mut self.counters.lock());
            let again = match taken {
                Ok(value) => {
                    self.current().await?;
                    return Ok(value);
                }
                Err(AllocFailure::Never(error)) => return Err(error),
                Err(AllocFailure::Window) => {
                    self.window_wanted.notify_one();
                    deadline
                }
                Err(AllocFailure::Time) => {
                    deadline.min(tokio::time::Instant::now() + TIMESTAMP_RETRY_DELAY)
                }
            };
            tokio::select! {
                changed = tokio::time::timeout_at(again, windows.changed()) => {
                    if changed.is_err() && again == deadline {
                        return Err(LeaderError::Slow);
                    }
                }
                () = self.ended() => return Err(self.deposed()),
            }
        }
    }

    /// An id for a new replica, if one is available without waiting.
    pub fn fresh_peer(&self) -> Option<PeerId> {
        match self.counters.lock().ids.allocate(1) {
            Ok(id) => Some(PeerId(id)),
            Err(_) => {
                self.window_wanted.notify_one();
                None
            }
        }
    }

    /// Whether this cluster may have handed out `id`.
    pub fn may_have_allocated(&self, id: u64) -> bool {
        self.counters.lock().ids.may_have_allocated(id)
    }

    /// Whether a store with this id may exist without a record. That requires that the id may have
    /// been allocated, and that ids were skipped, as they are when a member recovers alone.
    pub(crate) fn may_have_missed(&self, store: StoreId) -> bool {
        self.may_have_allocated(store.0) && self.may_have_allocated(crate::state::LOST_WINDOW_IDS)
    }

    /// Records a heartbeat from a store that has no record.
    pub(crate) fn heard_of_unknown(&self, store: StoreId, now: Time) {
        let may_exist = self.may_have_missed(store);
        let mut missed = self.missed_stores.lock();
        if may_exist && (missed.len() < MAX_MISSED_STORES || missed.contains_key(&store)) {
            missed.insert(store, now);
        }
    }

    /// How long a store that has no record has been silent, in milliseconds.
    pub(crate) fn silence_of_unknown(&self, store: StoreId, now: Time) -> u64 {
        now.millis_since(self.missed_stores.lock().get(&store).copied().unwrap_or(self.began))
    }

    /// Whether the first store and region exist.
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrapped.load(Ordering::Acquire)
    }

    pub(crate) fn set_bootstrapped(&self) {
        self.bootstrapped.store(true, Ordering::Release);
    }

    /// Persists users' overrides of replica counts, if they have changed. A user is told of success
    /// only after this, so no later leader undoes the change.
    pub async fn save_chosen(&self) -> Result<(), LeaderError> {
        let facts = self.lock_facts().await;
        let chosen = {
            let cluster = self.cluster.read();
            if cluster.config.chosen == facts.chosen {
                return Ok(());
            }
            cluster.config.chosen.clone()
        };
        let fact = Fact::ChosenReplicas(convert::chosen_message(&chosen));
        facts.commit(vec![fact], |_, facts| facts.chosen = chosen).await?;
        Ok(())
    }

    /// Persists users' scheduling decisions and the slow-store marks, if they have changed. A user
    /// is told of success only after this.
    pub async fn save_tuning(&self) -> Result<(), LeaderError> {
        let facts = self.lock_facts().await;
        let tuning = {
            let cluster = self.cluster.read();
            if cluster.config.tuning == facts.tuning {
                return Ok(());
            }
            cluster.config.tuning.clone()
        };
        let (now, time_ms) = (self.clock.awake(), self.time_ms());
        let fact = Fact::Tuning(convert::tuning_message(&tuning, now, time_ms));
        facts.commit(vec![fact], |_, facts| facts.tuning = tuning).await?;
        Ok(())
    }

    /// Wakes all lookups that wait for the map to change.
    pub fn map_changed(&self) {
        self.heard.send_modify(|count| *count += 1);
    }

    /// A receiver that is notified of every change of the map.
    pub fn map_changes(&self) -> watch::Receiver<u64> {
        self.heard.subscribe()
    }

    /// Sends the commands for `store` to this stream from now on.
    pub fn connect(&self, store: StoreId, stream: CommandStream) {
        let replaced = self.streams.lock().insert(store, stream);
        self.disconnected.lock().remove(&store);
        debug!(%store, again = replaced.is_some(), "a store reports its regions");
        // The end of the leader term clears the streams only once, so remove a stream that
        // connected at that moment.
        if *self.ended.borrow() {
            self.streams.lock().clear();
        }
    }

    /// Like [`LeaderState::connect`], but only if `store` has no open stream. Another stream may
    /// have sent a report in the store's name and then closed, which must not leave the store
    /// without commands.
    pub fn stay_connected(&self, store: StoreId, stream: &CommandStream) {
        let is_open = |known: &CommandStream| !known.is_closed();
        if !self.streams.lock().get(&store).is_some_and(is_open) {
            self.connect(store, stream.clone());
        }
    }

    /// Forgets a closed stream, unless a newer stream has replaced it.
    pub fn disconnect(&self, store: StoreId, stream: &CommandStream) {
        let mut streams = self.streams.lock();
        if streams.get(&store).is_some_and(|known| known.same_channel(stream)) {
            streams.remove(&store);
            self.disconnected.lock().insert(store, tokio::time::Instant::now());
        }
    }

    /// Whether the stream of `store` closed less than `period` ago, and it has not opened another.
    pub fn disconnected_within(&self, store: StoreId, period: Duration) -> bool {
        self.disconnected.lock().get(&store).is_some_and(|since| since.elapsed() < period)
    }

    /// Asks a region's leader to split it at `keys`, or in the middle if there are none. As with
    /// [`LeaderState::send_commands`], the command may be lost, so the caller checks the map and
    /// asks again.
    pub fn ask_split(&self, report: &RegionReport, keys: Vec<Bytes>) {
        let RegionReport { region, leader, .. } = report;
        let action = if keys.is_empty() { Action::Halve } else { Action::Split(keys) };
        self.send_commands([SchedulingCommand {
            region: region.id,
            epoch: region.epoch,
            leader: *leader,
            action,
        }]);
    }

    /// Sends commands to their regions' leaders. A command that cannot be sent is dropped, and the
    /// region's next report produces it again.
    pub fn send_commands(&self, commands: impl IntoIterator<Item = SchedulingCommand>) {
        let streams = self.streams.lock();
        for command in commands {
            let Some(stream) = streams.get(&command.leader.store) else {
                debug!(region = %command.region, store = %command.leader.store, "no stream to its store");
                continue;
            };
            let response = convert::command(self.cluster_id, &command);
            if stream.try_send(Ok(response)).is_err() {
                debug!(region = %command.region, store = %command.leader.store, "its stream is full or closed");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{KeyRange, MemberId, ReplicaCounts, ReplicaKind, SystemClock};
    use esker_rpc::proto::esker as wire;
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::cluster::Decision;
    use crate::map::StoreMap;
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::schedule::registry::Scheduler;
    use crate::server::rules;
    use crate::state::{DurableState, Leadership, MemberInfo, Pairs, StateError, StateWrite};
    use crate::testing::{rule, stores};
    use crate::tso::oracle::{LOGICAL_LIMIT, MAX_USED_UP_MS};

    const TERM: u64 = 5;

    /// A mock group member, whose lease the test controls.
    struct Member {
        lease: Mutex<Option<u64>>,
        written: Mutex<Vec<StateWrite>>,
    }

    impl Member {
        fn leading() -> Arc<Self> {
            Arc::new(Member { lease: Mutex::new(Some(TERM)), written: Mutex::default() })
        }

        /// The writes since the last call.
        fn take_written(&self) -> Pairs {
            let pair = |write: StateWrite| match write {
                StateWrite::Put { key, value } => (key, value),
                StateWrite::Delete { .. } => unreachable!("nothing is to be forgotten"),
            };
            self.written.lock().drain(..).map(pair).collect()
        }
    }

    impl ReplicatedState for Member {
        fn write(
            &self,
            writes: Vec<StateWrite>,
            _: u64,
        ) -> BoxFuture<'static, Result<(), StateError>> {
            self.written.lock().extend(writes);
            Box::pin(async { Ok(()) })
        }

        fn scan(&self, _: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>> {
            unreachable!("everything is at hand")
        }

        fn scan_stale(&self, _: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>> {
            unreachable!("everything is at hand")
        }

        fn leadership(&self) -> watch::Receiver<Leadership> {
            unreachable!("nobody follows the elections")
        }

        fn me(&self) -> MemberId {
            MemberId(1)
        }

        fn members(&self) -> Vec<MemberInfo> {
            Vec::new()
        }

        fn confirm(&self, term: u64, _: bool) -> BoxFuture<'static, bool> {
            Box::pin(std::future::ready(self.lease() == Some(term)))
        }

        fn lease(&self) -> Option<u64> {
            *self.lease.lock()
        }

        fn transfer_leadership(&self) -> BoxFuture<'static, ()> {
            unreachable!("nobody checks the lease")
        }
    }

    /// A leader state whose windows are durable.
    fn leader_state(state: Arc<Member>) -> Arc<LeaderState> {
        let clock = Arc::new(SystemClock::new());
        let mut timestamps = TimestampOracle::resume(None);
        timestamps.bound_is_durable(timestamps.wanted_bound(clock.wall_ms()).expect("the first"));
        let clock_guard = ClockGuard::resume(clock.wall_ms(), Reading::of(&*clock));
        let mut ids = IdAllocator::resume(None);
        ids.bound_is_durable(ids.wanted_bound().expect("the first"));
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        Arc::new_cyclic(|me| LeaderState {
            me: me.clone(),
            term: TERM,
            cluster_id: 7,
            state,
            began: clock.awake(),
            lease_reads: AtomicBool::new(false),
            missed_stores: Mutex::default(),
            clock,
            counters: Mutex::new(Counters { timestamps, clock_guard, ids }),
            timekeeper: Mutex::default(),
            windows: watch::Sender::new(0),
            window_wanted: Notify::new(),
            cluster: RwLock::new(Cluster::new(StoreMap::default(), config, limits)),
            heard: watch::Sender::new(0),
            bootstrapped: AtomicBool::new(true),
            facts: Arc::default(),
            etcd: Arc::new(EtcdPairs::resume(Vec::new()).into()),
            splitting: tokio::sync::Mutex::default(),
            gc: GcState::default(),
            features: FeatureGate::new(esker_model::ClusterVersion::LATEST),
            upgrade: UpgradeState::new(esker_model::ClusterVersion::LATEST),
            ownership: OwnershipState::default(),
            streams: Mutex::default(),
            disconnected: Mutex::default(),
            ended: watch::Sender::new(false),
        })
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_handed_out_without_the_lease_of_this_term() {
        let state = Member::leading();
        let leader_state = leader_state(state.clone());
        assert!(leader_state.ids(1).await.is_ok() && leader_state.timestamps(1).await.is_ok());
        for lease in [None, Some(TERM + 2)] {
            *state.lease.lock() = lease;
            let deposed = LeaderError::Deposed { term: TERM };
            assert_eq!(leader_state.ids(1).await, Err(deposed.clone()), "{lease:?}");
            assert_eq!(leader_state.timestamps(1).await, Err(deposed), "{lease:?}");
        }
    }

    #[tokio::test]
    async fn requests_for_all_timestamps_of_a_second_wait_for_the_next_ones() {
        let leader_state = leader_state(Member::leading());
        let mut last = Timestamp::default();
        for _ in 0..MAX_USED_UP_MS + 50 {
            let given = leader_state
                .timestamps(LOGICAL_LIMIT as u32)
                .await
                .expect("they come by themselves");
            assert!(given.physical() > last.physical(), "{given} after {last}");
            assert!(given.physical() <= leader_state.clock.wall_ms() + MAX_USED_UP_MS, "{given}");
            last = given;
        }
    }

    #[tokio::test]
    async fn the_next_leader_knows_how_many_replicas_an_operator_has_chosen() {
        let state = Member::leading();
        let leader_state = leader_state(state.clone());
        leader_state.save_chosen().await.expect("nothing is to be written");
        let wanted = ReplicaCounts { voters: 4, learners: 1, witnesses: 0 };
        leader_state.cluster.write().config.choose(&KeyRange::all(), wanted);
        for _ in 0..2 {
            leader_state.save_chosen().await.expect("it leads");
        }
        let pairs = state.take_written();
        assert_eq!(pairs.len(), 1, "it is written once");
        let durable = DurableState::decode(pairs).expect("it was written just now");
        let chosen = convert::chosen_replicas(durable.chosen_replicas).expect("as above");
        assert_eq!(chosen, leader_state.cluster.read().config.chosen);
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_leader_knows_what_users_have_decided() {
        let state = Member::leading();
        let leader_state = leader_state(state.clone());
        let (now, wall_ms) = (leader_state.clock.awake(), leader_state.clock.wall_ms());
        let decisions = [
            Decision::Pause { name: "balance-region".to_owned(), for_ms: Some(60_000) },
            Decision::Pause { name: "merge".to_owned(), for_ms: None },
            Decision::Set { name: "hot-tolerance-percent".to_owned(), value: "20".to_owned() },
        ];
        for decision in &decisions {
            leader_state.cluster.write().decide(decision, now).expect("it makes sense");
        }
        leader_state.save_tuning().await.expect("it leads");
        assert_eq!(rules::set_voters(&leader_state, "5").await.expect("it leads"), None);
        let durable = DurableState::decode(state.take_written()).expect("it was written just now");
        assert_eq!(durable.max_replicas, Some(5));
        // The next leader's monotonic clock has another origin, while the wall clock continues.
        let later = Time::from_millis(7);
        let tuning = convert::tuning(durable.tuning, later, wall_ms + 20_000);
        let is_paused = |scheduler, after| tuning.is_paused(scheduler, later.plus_millis(after));
        assert!(is_paused(Scheduler::BalanceRegion, 39_000));
        assert!(!is_paused(Scheduler::BalanceRegion, 41_000));
        assert!(is_paused(Scheduler::Merge, 1 << 40));
        let set: Vec<_> = tuning.set.into_iter().collect();
        assert_eq!(set, [("hot-tolerance-percent".to_owned(), 20)]);
    }

    #[tokio::test]
    async fn the_next_leader_knows_the_rules() {
        let state = Member::leading();
        let leader_state = leader_state(state.clone());
        leader_state.cluster.write().stores = stores(3, leader_state.clock.awake());
        let rule = rule("eu", "a", "", &[(ReplicaKind::Voter, 3, vec![])]);
        let rule = Some(convert::rules::rule_message(&rule));
        let request = wire::SetRuleRequest { rule, ..Default::default() };
        let response = rules::set_rule(leader_state.clone(), request).await.expect("it leads");
        assert_eq!(response.refusal, "");
        let durable = DurableState::decode(state.take_written()).expect("it was written just now");
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        let mut next = Cluster::new(StoreMap::default(), config, limits);
        convert::rules::restore(durable.rules, &mut next, Time::default()).expect("as above");
        assert_eq!(next.config.rules, leader_state.cluster.read().config.rules);
        assert_eq!(next.config.rules.iter().count(), 1);
    }
}
