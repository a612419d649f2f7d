//! The GC worker of placement's leader: the only code that moves the safe point on which stores act.
//!
//! Flows in: the safe point that clients have requested, and the goal of [`gc::AutoGc`]. Flows out: the
//! published safe point. A round resolves the locks up to its target in all regions, whatever their
//! keyspace, and then publishes. It guarantees that **no transaction that commits at or before the
//! published point has a lock left**, so no lock depends on a commit record that stores may remove.
//!
//! Stores need no fence against locks that arrive behind the scan, because a scan is a read at its target:
//!
//! - A two-phase commit takes its timestamp after its last prewrite. If that is at or before the target,
//!   which is in the past, all its locks existed before the scan began.
//! - An async commit's lock that the scan has missed forces a commit after the target, also across leader
//!   changes, splits and merges. A later round finds that lock.
//! - A rollback record may go: no record means the same, and a region that has collected refuses the prewrite.
//!
//! A round leaves no state behind until it publishes, so the next leader simply begins again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use esker_common::repeat::Repeated;
use esker_model::Timestamp;
use esker_mutants::bug;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};

use super::first_barrier;
use crate::gc::{self, MAX_LOCK_AGE_MS, TICK};
use crate::leader::{Facts, LeaderError, LeaderState, WriteGuard};
use crate::server::Shared;
use crate::state::Fact;

/// How the worker reaches the stores.
pub trait LockResolver: Send + Sync + 'static {
    /// Resolves the locks of all transactions that began at `up_to` or before, in every region. Live
    /// transactions are left alone, unless they began before `evict_before`. Returns the start of the
    /// oldest that was left. `placement` is the address of this member.
    fn resolve(
        &self,
        placement: String,
        up_to: Timestamp,
        evict_before: Timestamp,
    ) -> BoxFuture<'_, Result<Option<Timestamp>, String>>;
}

/// How long a request waits for its point to be published. Clients abandon an attempt after two
/// seconds.
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Persists a requested safe point. Returns when the point is published, or after
/// [`PUBLICATION_TIMEOUT`]; the worker continues either way.
pub(super) async fn submit(
    leader_state: &LeaderState,
    mut facts: WriteGuard,
    requested: u64,
) -> Result<(), LeaderError> {
    // Without stores there are no locks.
    if requested <= facts.gc_safe_point || !leader_state.is_bootstrapped() {
        return publish(facts, requested).await;
    }
    if requested > facts.gc_requested {
        let writes = vec![Fact::GcRequested(requested)];
        facts = facts.commit(writes, move |_, facts| facts.gc_requested = requested).await?;
    }
    drop(facts);
    leader_state.gc.requested.notify_one();
    let mut published = leader_state.gc.published.subscribe();
    let _ = timeout(PUBLICATION_TIMEOUT, published.wait_for(|point| *point >= requested)).await;
    Ok(())
}

async fn publish(facts: WriteGuard, point: u64) -> Result<(), LeaderError> {
    if point > facts.gc_safe_point {
        let show = move |leader_state: &LeaderState, facts: &mut Facts| {
            facts.gc_safe_point = point;
            leader_state.gc.published.send_replace(point);
        };
        facts.commit(vec![Fact::GcSafePoint(point)], show).await?;
    }
    Ok(())
}

pub(super) fn life_time_ms(leader_state: &LeaderState) -> u64 {
    leader_state.cluster.read().config.gc_life_time_ms
}

/// The safe point to aim for now, and what keeps automatic collection from going further.
pub(super) fn target(leader_state: &LeaderState, facts: &Facts) -> (u64, Option<String>) {
    let (life_time_ms, now_s) = (life_time_ms(leader_state), leader_state.time_s());
    let automatic = leader_state.gc.automatic.lock();
    let (mut point, mut held_by) = (automatic.goal(life_time_ms).unwrap_or_default().0, None);
    if point > 0 && leader_state.time_ms() < leader_state.gc.paused_until_ms {
        (point, held_by) = (0, Some("the day's pause after an unsafe recovery".to_owned()));
    } else if let Some(oldest) = automatic.oldest_hold().filter(|oldest| oldest.0 <= point) {
        // A transaction that began exactly at the safe point could not write.
        point = oldest.previous().0;
        held_by = Some(format!("a client's transaction or snapshot at {}", oldest.0));
    }
    point = point.max(facts.gc_requested);
    if let Some((barrier, description)) = first_barrier(facts, point, now_s) {
        (point, held_by) = (barrier, Some(description));
    }
    (point, held_by)
}

/// Runs the worker during each of this member's leader terms.
pub(in crate::server) async fn run(shared: Arc<Shared>, resolver: impl LockResolver) {
    let mut leads = shared.leader_state.subscribe();
    loop {
        let leader_state = leads.borrow_and_update().clone();
        let term = async {
            let Some(leader_state) = leader_state else { return std::future::pending().await };
            tokio::select! {
                never = tick(&leader_state) => never,
                never = work(&shared, &leader_state, &resolver) => never,
            }
        };
        tokio::select! {
            biased;
            // The sender is a field of `shared`, so the wait ends only with a change.
            _ = leads.changed() => {}
            never = term => match never {},
        }
    }
}

async fn tick(leader_state: &LeaderState) -> Infallible {
    loop {
        sleep(TICK).await;
        if leader_state.is_current() {
            let (now_ms, life_time_ms) = (leader_state.time_ms(), life_time_ms(leader_state));
            leader_state.gc.automatic.lock().tick(now_ms, life_time_ms);
        }
    }
}

async fn work(
    shared: &Shared,
    leader_state: &LeaderState,
    resolver: &impl LockResolver,
) -> Infallible {
    let mut failures = Repeated::new();
    let (mut backoff, mut retry_pause) = (gc::retry_backoff(), None);
    // The last round's end, its duration, and the requested safe point that it saw.
    let mut last: Option<(Instant, Duration, u64)> = None;
    loop {
        let _ = timeout(TICK, leader_state.gc.requested.notified()).await;
        let (target, published, requested) = {
            let facts = leader_state.facts.lock().await;
            (target(leader_state, &facts).0, facts.gc_safe_point, facts.gc_requested)
        };
        if target <= published {
            *leader_state.gc.obstacle.lock() = None;
            continue;
        }
        if let Some((ended, took, known)) = last {
            let pause = retry_pause.unwrap_or_else(|| {
                gc::pause(life_time_ms(leader_state), took, requested > published)
            });
            if requested == known && ended.elapsed() < pause {
                continue;
            }
        }
        let began = Instant::now();
        let outcome = round(shared, leader_state, resolver, Timestamp(target)).await;
        last = Some((Instant::now(), began.elapsed(), requested));
        if outcome.is_ok() {
            backoff.reset();
        }
        retry_pause = outcome.is_err().then(|| backoff.step_exact());
        *leader_state.gc.obstacle.lock() = match outcome {
            Ok(live) => live.map(|start| format!("a lock of the live transaction {}", start.0)),
            Err(error) => {
                if let Some(times) = failures.failed(std::time::Instant::now()) {
                    tracing::warn!(
                        times,
                        "the GC safe point waits for locks to be resolved: {error}"
                    );
                }
                Some(format!("locks that could not be resolved: {error}"))
            }
        };
    }
}

/// Resolves locks and publishes. Returns the start of the live transaction at which it stopped.
async fn round(
    shared: &Shared,
    leader_state: &LeaderState,
    resolver: &impl LockResolver,
    up_to: Timestamp,
) -> Result<Option<Timestamp>, String> {
    let now = leader_state.timestamps(1).await.map_err(|error| error.to_string())?;
    let up_to = up_to.min(now);
    let evict_before = Timestamp::new(now.physical().saturating_sub(MAX_LOCK_AGE_MS), 0);
    let me = shared.state.members().into_iter().find(|member| member.id == shared.state.me());
    let me = me.ok_or("this member has left placement")?;
    if bug!(CollectWithoutResolvingLocks) {
        let facts = leader_state.lock_facts().await;
        let point = up_to.0.min(target(leader_state, &facts).0);
        return publish(facts, point).await.map(|_| None).map_err(|error| error.to_string());
    }
    let live = resolver.resolve(me.address, up_to, evict_before).await?;
    let resolved = live.map_or(up_to, |start| start.previous().min(up_to));
    let facts = leader_state.lock_facts().await;
    // A barrier, a hold or a longer life time may have been set during the scan.
    let point = resolved.0.min(target(leader_state, &facts).0);
    publish(facts, point).await.map_err(|error| error.to_string())?;
    Ok(live)
}
