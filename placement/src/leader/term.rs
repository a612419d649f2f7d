//! The leader term: how it begins, what runs during it, and how it ends. This is the background task of a member.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use esker_common::repeat::Repeated;
use esker_model::{FeatureGate, StoreId, Time, Timestamp};
use parking_lot::{Mutex, RwLock};
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};

use super::gauges::Publisher;
use super::gc_state::GcState;
use super::upgrade_state::UpgradeState;
use super::{Counters, Facts, LeaderState, clocks, region_cache, tombstones};
use crate::backup::BackupState;
use crate::cluster::Cluster;
use crate::etcd::EtcdPairs;
use crate::gc::AutoGc;
use crate::global_config::GlobalConfig;
use crate::ids::IdAllocator;
use crate::keyspaces::Keyspaces;
use crate::map::StoreMap;
use crate::server::gc::{extend_barriers, upgrade};
use crate::server::ownership::{self, OwnershipState};
use crate::server::upgrade as cluster_version;
use crate::server::{Shared, convert};
use crate::state::{
    CLUSTER_ID_PREFIX, CorruptState, DurableState, Fact, Leadership, PREFIX, StateError,
};
use crate::tso::clock_guard::{ClockGuard, Reading, is_shared, is_time_of_stores, usual};
use crate::tso::oracle::TimestampOracle;

/// How often the windows are checked. It is far below the low mark of the timestamp window, so that
/// requests hardly ever wait for a window. The clock and the lease are checked at the same
/// interval, so that an idle member wakes once for all three.
const WINDOW_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before retrying something that failed for an unknown reason.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often the clock is compared with the time of the timestamps.
const CLOCK_INTERVAL: Duration = WINDOW_INTERVAL;
/// How long a clock that has jumped is considered wrong before the other members are asked again.
const CLOCK_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a jump must persist before a member without peers believes it. Clock synchronisation
/// soon reverts a wrong time.
const LONE_JUMP_CONFIRM_MS: u64 = 10_000;
/// How often the lease is checked, and how long a leader may lack one before it transfers
/// leadership. That timeout is longer than a membership change or a late heartbeat takes.
const LEASE_INTERVAL: Duration = WINDOW_INTERVAL;
const LEASE_LOSS_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a leader term did not begin.
#[derive(Debug, Error)]
enum TermError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Corrupt(#[from] CorruptState),
}

/// Follows the elections of placement's Raft group, and serves exactly while this member leads.
/// Returns only when the group itself ends, or with an error if the stored state cannot be read.
pub(crate) async fn run(shared: Arc<Shared>) -> Result<(), CorruptState> {
    let mut leadership = shared.state.leadership();
    let mut last_leader = None;
    loop {
        let seen = *leadership.borrow_and_update();
        if let Some(leader) = seen.leader
            && last_leader.replace(leader).is_some_and(|last| last != leader)
        {
            metrics::counter!("esker_placement_leader_changes_total").increment(1);
        }
        if seen.is_self {
            match begin_term(&shared, seen.term).await {
                Ok(leader_state) => {
                    info!(
                        term = seen.term,
                        cluster_id = leader_state.cluster_id,
                        "placement leads"
                    );
                    shared.leader_state.send_replace(Some(Arc::clone(&leader_state)));
                    serve_term(&shared, &leader_state, &mut leadership, seen).await;
                    shared.leader_state.send_replace(None);
                    leader_state.end();
                    info!(term = seen.term, "this placement member is no longer the leader");
                    // If the leader term ended although this member still leads, begin another.
                    if *leadership.borrow() == seen {
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                }
                Err(TermError::Corrupt(corrupt)) => return Err(corrupt),
                Err(TermError::State(error)) => {
                    debug!(term = seen.term, %error, "could not begin a leader term yet");
                    // Retry after a delay, or at the next change of leadership.
                    let _ = tokio::time::timeout(RETRY_DELAY, leadership.changed()).await;
                    if leadership.has_changed().is_err() {
                        return Ok(());
                    }
                    continue;
                }
            }
        } else if shared.cluster_id().is_none() {
            learn_cluster_id(&shared).await?;
            if shared.cluster_id().is_none() {
                let _ = tokio::time::timeout(RETRY_DELAY, leadership.changed()).await;
                if leadership.has_changed().is_err() {
                    return Ok(());
                }
                continue;
            }
        }
        if *leadership.borrow() == seen && leadership.changed().await.is_err() {
            return Ok(());
        }
    }
}

/// Reads the cluster's id from this member's applied state. Every member serves the id to clients,
/// even one that has never led.
async fn learn_cluster_id(shared: &Shared) -> Result<(), CorruptState> {
    match shared.state.scan_stale(CLUSTER_ID_PREFIX.to_vec()).await {
        Ok(pairs) => {
            if let Some(id) = DurableState::decode(pairs)?.cluster_id {
                shared.set_cluster_id(id);
            }
        }
        Err(error) => debug!(%error, "the cluster's id is not known yet"),
    }
    Ok(())
}

/// Loads the durable state, and secures windows beyond everything that earlier leaders may have
/// issued. Only then does it return a leader state to serve with.
async fn begin_term(shared: &Shared, term: u64) -> Result<Arc<LeaderState>, TermError> {
    let known = DurableState::decode(shared.state.scan(PREFIX.to_vec()).await?)?;
    let mut facts = Vec::new();
    let cluster_id = known.cluster_id.unwrap_or_else(|| {
        // The first leader's first write gives the cluster its id.
        let id = loop {
            let id = rand::random::<u64>();
            if id != 0 {
                break id;
            }
        };
        facts.push(Fact::ClusterId(id));
        id
    });
    let timestamp_bound = upgrade::timestamp_bound(&known);
    let begin_ms = match timestamp_bound {
        Some(bound) => bound,
        None => usual(shared.clock.wall_ms(), &shared.clocks().await),
    };
    facts.extend(upgrade::corrections(&known, begin_ms));
    facts.extend(cluster_version::initial_raise(known.versions));
    let mut counters = Counters {
        timestamps: TimestampOracle::resume(timestamp_bound),
        clock_guard: ClockGuard::resume(begin_ms, Reading::of(&*shared.clock)),
        ids: IdAllocator::resume(known.id_bound),
    };
    let windows = wanted_windows(&mut counters, Reading::of(&*shared.clock));
    facts.extend(windows.facts());
    shared.state.write(facts.into_iter().map(Fact::into_write).collect(), term).await?;
    windows.are_durable(&mut counters);
    shared.set_cluster_id(cluster_id);
    // Read the state again. An earlier leader term that ended by itself, within this same Raft
    // term, may have left writes in flight. Writes are applied in order, so by now they are done or
    // never will be.
    let durable = DurableState::decode(shared.state.scan(PREFIX.to_vec()).await?)?;

    let now = shared.clock.awake();
    let time_ms = counters.clock_guard.time(Reading::of(&*shared.clock));
    let mut stores = StoreMap::default();
    let newest_ms = durable.stores.iter().map(convert::last_heartbeat_ms).max().unwrap_or_default();
    for store in durable.stores {
        let heartbeat_ms = convert::last_heartbeat_ms(&store);
        match convert::stored_descriptor(store) {
            Ok(descriptor) => stores.resume(descriptor, heartbeat_ms, newest_ms, now),
            // Skipping the store would let another store take its address and its id.
            Err(error) => {
                let (key, why) = (b"pd/store/".to_vec(), error.to_string());
                return Err(CorruptState { key, why }.into());
            }
        }
    }
    let chosen = convert::chosen_replicas(durable.chosen_replicas).map_err(|error| {
        let (key, why) = (b"pd/chosen_replicas".to_vec(), error.to_string());
        CorruptState { key, why }
    })?;
    let tuning = convert::tuning(durable.tuning, now, time_ms);
    let (schedule, limits) = (shared.config.schedule.clone(), shared.config.limits.clone());
    let mut cluster = Cluster::new(stores, schedule, limits);
    cluster.config.chosen = chosen.clone();
    if let Some(count) = durable.max_replicas.and_then(|count| usize::try_from(count).ok()) {
        cluster.config.max_replicas = count;
    }
    cluster.restore_tuning(tuning.clone());
    for (store, settings) in durable.store_settings {
        cluster.stores.set(StoreId(store), convert::rules::settings(settings), now);
    }
    let layers = convert::rules::restore(durable.rules, &mut cluster, now).map_err(|error| {
        let (key, why) = (b"pd/rules".to_vec(), error.to_string());
        CorruptState { key, why }
    })?;
    let history_start = Timestamp(durable.gc_history_start.unwrap_or_default());
    Ok(Arc::new_cyclic(|me| LeaderState {
        me: me.clone(),
        term,
        cluster_id,
        state: Arc::clone(&shared.state),
        clock: Arc::clone(&shared.clock),
        began: now,
        lease_reads: false.into(),
        missed_stores: Mutex::default(),
        counters: Mutex::new(counters),
        timekeeper: Mutex::default(),
        windows: watch::Sender::new(0),
        window_wanted: Notify::new(),
        cluster: RwLock::new(cluster),
        heard: watch::Sender::new(0),
        bootstrapped: AtomicBool::new(durable.bootstrapped),
        facts: Arc::new(tokio::sync::Mutex::new(Facts {
            gc_safe_point: durable.gc_safe_point,
            gc_requested: durable.gc_requested,
            services: durable.services.into_iter().collect(),
            chosen,
            tuning,
            layers,
            external_timestamp: durable.external_timestamp,
            keyspaces: Keyspaces::resume(durable.keyspaces).with_min_id(durable.min_keyspace_id),
            global_config: GlobalConfig::resume(durable.global_config, durable.config_revision),
            backup: BackupState::resume(durable.backup),
            changes: watch::Sender::new(0),
        })),
        etcd: Arc::new(EtcdPairs::resume(durable.etcd).into()),
        splitting: tokio::sync::Mutex::default(),
        gc: GcState::new(
            AutoGc::new(history_start, !durable.bootstrapped),
            durable.gc_paused_until_ms,
        ),
        features: FeatureGate::new(durable.versions.current),
        upgrade: UpgradeState::new(durable.versions.floor),
        ownership: OwnershipState::new(shared),
        streams: Mutex::default(),
        disconnected: Mutex::default(),
        ended: watch::Sender::new(false),
    }))
}

/// The next bounds to persist.
#[derive(Clone, Copy, Debug, Default)]
struct Windows {
    timestamps: Option<u64>,
    ids: Option<u64>,
}

fn wanted_windows(counters: &mut Counters, at: Reading) -> Windows {
    let now_ms = counters.clock_guard.time(at);
    Windows {
        timestamps: counters.timestamps.wanted_bound(now_ms),
        ids: counters.ids.wanted_bound(),
    }
}

impl Windows {
    fn facts(self) -> Vec<Fact> {
        let timestamps = self.timestamps.map(Fact::TimestampBound);
        let ids = self.ids.map(Fact::IdBound);
        timestamps.into_iter().chain(ids).collect()
    }

    fn are_durable(self, counters: &mut Counters) {
        if let Some(bound) = self.timestamps {
            counters.timestamps.bound_is_durable(bound);
        }
        if let Some(bound) = self.ids {
            counters.ids.bound_is_durable(bound);
        }
    }
}

/// Serves until leadership changes or the leader term ends by itself.
async fn serve_term(
    shared: &Shared,
    leader_state: &LeaderState,
    leadership: &mut watch::Receiver<Leadership>,
    seen: Leadership,
) {
    let lost = async {
        // An error means that the group is gone, and then the leader term is over, too.
        let _ = leadership.wait_for(|now| !now.is_self || now.term != seen.term).await;
    };
    tokio::select! {
        () = lost => {}
        () = leader_state.ended() => {}
        () = keep_windows(leader_state) => {}
        () = schedule(shared, leader_state) => {}
        never = watch_clock(shared, leader_state) => match never {},
        never = clocks::read_members(shared, leader_state) => match never {},
        never = watch_lease(shared, leader_state) => match never {},
        never = cluster_version::run(shared, leader_state) => match never {},
        never = ownership::run(leader_state) => match never {},
        () = region_cache::keep(leader_state) => {}
    }
}

/// Keeps the windows of both sequences ahead, until the leader term ends.
async fn keep_windows(leader_state: &LeaderState) {
    let mut interval = tokio::time::interval(WINDOW_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let at = Reading::of(&*leader_state.clock);
        let windows = wanted_windows(&mut leader_state.counters.lock(), at);
        let facts = windows.facts();
        if !facts.is_empty() {
            if leader_state.write(facts).await.is_err() {
                return;
            }
            windows.are_durable(&mut leader_state.counters.lock());
            leader_state.windows.send_modify(|count| *count += 1);
        }
        tokio::select! {
            _ = interval.tick() => {}
            () = leader_state.window_wanted.notified() => {}
        }
    }
}

/// Checks whether a clock that has jumped ahead is correct after all. Until that is known,
/// timestamps advance without it, so the check never delays the start of a term.
async fn watch_clock(shared: &Shared, leader_state: &LeaderState) -> Infallible {
    let mut interval = tokio::time::interval(CLOCK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut jumped_at, mut wrong): (Option<Time>, _) = (None, Repeated::new());
    loop {
        interval.tick().await;
        let at = Reading::of(&*leader_state.clock);
        let jump = {
            let guard = &mut leader_state.counters.lock().clock_guard;
            // Advance the guard's time in small steps, even while no timestamps are requested.
            guard.time(at);
            guard.jump(at)
        };
        let Some(ahead_ms) = jump else {
            jumped_at = None;
            continue;
        };
        let since = *jumped_at.get_or_insert(at.now);
        let members = shared.state.members().len();
        let others = if members > 1 { shared.clocks().await } else { Vec::new() };
        // The only other member may be a learner that is gone.
        let is_alone = members <= 2 && others.is_empty();
        if is_alone && at.now.millis_since(since) < LONE_JUMP_CONFIRM_MS {
            continue;
        }
        let is_right = if is_alone {
            is_time_of_stores(at.wall_ms, &clocks_of_stores(leader_state))
        } else {
            is_shared(at.wall_ms, &others, members)
        };
        let seconds = ahead_ms / 1_000;
        if is_right {
            follow_clock(leader_state, at).await;
            continue;
        }
        if let Some(times) = wrong.failed(Instant::now()) {
            warn!(
                times,
                seconds,
                "the clock of this placement member is ahead of those of most others, and \
                 timestamps do not follow it: correct the clock"
            );
        }
        tokio::time::sleep(CLOCK_RECHECK_INTERVAL).await;
    }
}

/// Moves the time forward to a clock that has jumped, and has been confirmed.
async fn follow_clock(leader_state: &LeaderState, at: Reading) {
    // Hold the lock, so that no barrier is set by the old time meanwhile, and no tool moves the
    // time. A tool may have done so since `at`.
    let facts = leader_state.lock_facts().await;
    let Some(ahead_ms) = leader_state.counters.lock().clock_guard.jump(at) else { return };
    // After a failure the leader term is over.
    if let Ok(_facts) = extend_barriers(leader_state, facts, ahead_ms).await {
        info!(seconds = ahead_ms / 1_000, "timestamps follow the clock, which is ahead of them");
        leader_state.counters.lock().clock_guard.follow(at);
    }
}

fn clocks_of_stores(leader_state: &LeaderState) -> Vec<u64> {
    let cluster = leader_state.cluster.read();
    cluster.stores.clocks(&cluster.config.stores, leader_state.clock.awake())
}

/// Transfers leadership if this member's lease does not return. A leader that has asked another
/// member to take over has no lease from then on. If that request failed, it would keep leading and
/// serve nothing.
async fn watch_lease(shared: &Shared, leader_state: &LeaderState) -> Infallible {
    let mut interval = tokio::time::interval(LEASE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut missed, mut failed) = (None, Repeated::new());
    loop {
        interval.tick().await;
        let lease_reads = leader_state.cluster.read().config.lease_reads;
        leader_state.lease_reads.store(lease_reads, std::sync::atomic::Ordering::Relaxed);
        if leader_state.is_current() {
            missed = None;
            continue;
        }
        let now = tokio::time::Instant::now();
        if now.duration_since(*missed.get_or_insert(now)) < LEASE_LOSS_TIMEOUT {
            continue;
        }
        if let Some(times) = failed.failed(Instant::now()) {
            warn!(
                term = leader_state.term,
                times, "this placement member leads without a lease, and asks another one to lead"
            );
        }
        shared.state.transfer_leadership().await;
    }
}

/// Runs the schedulers at their interval, under a lease.
async fn schedule(shared: &Shared, leader_state: &LeaderState) {
    let mut interval = tokio::time::interval(shared.config.schedule_interval);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let gauges = Publisher;
    loop {
        interval.tick().await;
        if !leader_state.is_bootstrapped() || !leader_state.is_current() {
            continue;
        }
        let (now, began) = (leader_state.clock.awake(), Instant::now());
        let commands = leader_state.cluster.write().tick(now, &mut || leader_state.fresh_peer());
        metrics::histogram!("esker_placement_round_duration_seconds").record(began.elapsed());
        leader_state.send_commands(commands);
        let saved = async {
            leader_state.save_chosen().await?;
            leader_state.save_tuning().await?;
            tombstones::tombstone_drained_stores(leader_state).await
        };
        if saved.await.is_err() {
            return;
        }
        gauges.publish(leader_state);
    }
}
