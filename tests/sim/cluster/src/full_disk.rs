//! Simulated full disks, and the checks of a store that runs on one.
//!
//! Only the reported free space is simulated. The store sees a full disk, but its writes still
//! succeed, as they do while its reserve lasts. A disk that is full to the last byte blocks the
//! engine's writing thread, and all simulated stores share one thread, so only
//! `tests/system/full_disk.rs` can test that case.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use esker_model::{RegionId, Term};
use esker_node::store::http::DiskSpace;
use esker_raftstore::state::raft_state;
use esker_rpc::proto::kvrpcpb::{Context, RawDeleteRequest, RawPutRequest};
use esker_rpc::service::{Caller, Reply, Request, StoreResponse, StoreService as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::fault::Fault;
use crate::history::{Operation, encode, text};
use crate::machine::Machine;
use crate::network::Host;
use crate::run::serve;
use crate::scenario;
use crate::world::{Environment, World};

/// The size of a disk, and its free space when it is full and when it is not.
const TOTAL_BYTES: u64 = 100 << 30;
const AVAILABLE_WHEN_FULL_BYTES: u64 = 1 << 30;
const AVAILABLE_BYTES: u64 = 60 << 30;

/// The pause between two requests to a store whose disk is full.
const PAUSE: Duration = Duration::from_millis(150);
/// How long such a request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Longer than the full-disk scenario lasts. The scenario frees the space itself.
const FULL_MS: u64 = 60_000;
/// How long it takes until all stores know that the disk is full.
const DISK_FULL_DETECTION_TIME: Duration = Duration::from_secs(2);
/// How long a key may then take to be served, while placement learns of the disk and moves the
/// leaders.
const SERVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the clients keep writing after that.
const EXTRA_LOAD_TIME: Duration = Duration::from_secs(2);
/// How long it takes until the other stores know that there is space again, and resume replication.
const FREE_SPACE_NOTICE_TIME: Duration = Duration::from_secs(7);
/// The fewest new entries from which one can tell whether a follower receives them.
const MIN_ENTRIES: u64 = 8;

/// The simulated free space of a machine's disk.
#[derive(Default)]
pub struct Space(Mutex<Option<Full>>);

/// A period during which the disk is full.
#[derive(Clone, Copy)]
struct Full {
    since: Instant,
    until: Instant,
}

impl Space {
    /// Makes the disk full until `until`.
    pub fn fill(&self, until: Instant) {
        let since = self.full_since().unwrap_or_else(Instant::now);
        *self.0.lock() = Some(Full { since, until });
    }

    pub fn free_space(&self) {
        *self.0.lock() = None;
    }

    /// When the disk became full, or `None` if it is not full.
    pub fn full_since(&self) -> Option<Instant> {
        let full = *self.0.lock();
        full.filter(|full| Instant::now() < full.until).map(|full| full.since)
    }

    pub fn now(&self) -> DiskSpace {
        let available =
            if self.full_since().is_some() { AVAILABLE_WHEN_FULL_BYTES } else { AVAILABLE_BYTES };
        DiskSpace { total: TOTAL_BYTES, available, id: 0 }
    }
}

/// Sends writes to a machine's store for as long as its disk is full. In the regions that it leads,
/// the store must refuse every put and accept every delete.
pub async fn ask(env: Environment, host: Host, space: Arc<Space>) {
    let Some(since) = space.full_since() else { return };
    for turn in 0_usize.. {
        sleep(PAUSE).await;
        if space.full_since() != Some(since) {
            return;
        }
        let Some(store_slot) = env.store_slots.lock().get(&host).cloned() else { continue };
        let Some(store) = store_slot.get().map(|storage| storage.store().clone()) else { continue };
        let key = {
            let mut history = env.history.lock();
            let positions = history.positions();
            history.key(turn % positions)
        };
        let regions = store.delegates().descriptors();
        let Some(region) = regions.iter().find(|region| region.contains(&key)) else { continue };
        // The store checks its disk twice a second.
        if !store.is_full() || !store.holds_lease(region.id) {
            continue;
        }
        let context = Some(Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            ..Context::default()
        });
        let deletes = turn.is_multiple_of(3);
        let (operation, request) = if deletes {
            let request =
                RawDeleteRequest { context, key: key.clone(), ..RawDeleteRequest::default() };
            (Operation::Write(None), Request::RawDelete(request))
        } else {
            let value = env.history.lock().fresh_value();
            let (key, bytes) = (key.clone(), encode(value));
            let request = RawPutRequest { context, key, value: bytes, ..RawPutRequest::default() };
            (Operation::Write(Some(value)), Request::RawPut(request))
        };
        let Some(ticket) = env.history.lock().begin(&key, operation.clone()) else { continue };
        let response =
            timeout(REQUEST_TIMEOUT, store_slot.handle(request, Caller::default())).await;
        let was_full = store.is_full() && space.full_since() == Some(since);
        let (error, refusal) = match response {
            Ok(Ok(StoreResponse { reply: Reply::RawPut(response), .. })) => {
                (response.region_error, response.error)
            }
            Ok(Ok(StoreResponse { reply: Reply::RawDelete(response), .. })) => {
                (response.region_error, response.error)
            }
            // The store has stopped, or does not respond.
            _ => {
                env.history.lock().mark_unknown(ticket, operation);
                continue;
            }
        };
        let what = format!("{operation:?} of {} on {host}", text(&key));
        let violated = |invariant| env.journal.violated(invariant, what.clone());
        let is_refused = error.as_ref().is_some_and(|error| error.disk_full.is_some());
        if error.as_ref().is_some_and(|error| error.undetermined_result.is_some()) {
            env.history.lock().mark_unknown(ticket, operation);
        } else if error.is_some() || !refusal.is_empty() {
            env.history.lock().fail(ticket);
        } else {
            env.history.lock().finish(ticket, operation);
            if was_full && !deletes {
                violated("a store whose disk is full takes no data");
            }
        }
        if is_refused && deletes {
            violated("a store whose disk is full takes deletes");
        } else if is_refused {
            env.journal.count("writes refused by full disks");
        }
    }
}

/// The last index of a region's log, on its leader and on the machine with the full disk.
struct Ends {
    leader_term: (Term, Host),
    leader: u64,
    full: u64,
}

/// Fills the disk of a region's leader. Every key must stay writable, because the other replicas
/// take over and form a quorum by themselves. The full store must not receive their entries.
pub async fn verify(world: &mut World, position: usize) {
    let env = world.env.clone();
    if !scenario::await_healthy(world).await {
        return;
    }
    let Some(region) = world.region_at(position) else { return };
    let leader = env.leaders.lock().of(region.id).first().copied();
    let Some(host) = leader else { return };
    world.inject(Fault::FillDisk { host, ms: FULL_MS });
    world.drive(sleep(DISK_FULL_DETECTION_TIME)).await;
    let before = ends(world, host);
    serve(world, &env.journal, SERVE_TIMEOUT).await;
    world.drive(sleep(EXTRA_LOAD_TIME)).await;
    let after = ends(world, host);
    for (region, then) in before {
        let Some(now) = after.get(&region).filter(|now| now.leader_term == then.leader_term) else {
            continue;
        };
        let (written, got) =
            (now.leader.saturating_sub(then.leader), now.full.saturating_sub(then.full));
        if written >= MIN_ENTRIES && got * 2 > written {
            let what = format!("{host} got {got} of {written} entries of region {region}");
            env.journal.violated("replication pauses to a store whose disk is full", what);
        }
    }
    if let Some(machine) = world.machines.get(&host) {
        machine.space.free_space();
    }
    world.drive(sleep(FREE_SPACE_NOTICE_TIME)).await;
}

/// The log ends of each region that `host` has a replica of, but does not lead.
fn ends(world: &World, host: Host) -> BTreeMap<RegionId, Ends> {
    let end = |host: Host, region: RegionId| {
        let on = world.machines.get(&host).and_then(Machine::on)?;
        Some(raft_state(&on.log, region).ok()??.last.0)
    };
    let leader_terms = world.env.leaders.lock().newest().into_iter();
    let others = leader_terms.filter(|(_, (_, leader))| *leader != host);
    others
        .filter_map(|(region, leader_term)| {
            let (leader, full) = (end(leader_term.1, region)?, end(host, region)?);
            Some((region, Ends { leader_term, leader, full }))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_full_until_its_time_is_over_or_space_is_freed() {
        let (space, second) = (Space::default(), Duration::from_secs(1));
        assert_eq!(space.now().available, AVAILABLE_BYTES);
        let began = Instant::now();
        space.fill(began + second);
        sleep(second / 2).await;
        space.fill(began + 2 * second);
        assert_eq!(
            (space.full_since(), space.now().available),
            (Some(began), AVAILABLE_WHEN_FULL_BYTES)
        );
        sleep(2 * second).await;
        assert_eq!((space.full_since(), space.now().available), (None, AVAILABLE_BYTES));
        space.fill(Instant::now() + second);
        space.free_space();
        assert_eq!(space.full_since(), None);
    }
}
