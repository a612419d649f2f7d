//! Disks that are full, and what a store on one still does.
//!
//! How much is free is what the world says. Then the store knows, and there is room for what it writes
//! all the same: as on a disk of which a reserve is left. A disk that is full to the last byte makes the
//! engines' writes wait on their thread. Here all stores share one, so that `tests/full_disk.rs` alone
//! can show what comes of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use esker::parts::DiskSpace;
use esker_model::{RegionId, Term};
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
use crate::world::{Surroundings, World};

/// The size of a disk, and what is free of one that is full and of any other.
const TOTAL: u64 = 100 << 30;
const LEFT: u64 = 1 << 30;
const FREE: u64 = 60 << 30;

/// Between two requests to a store whose disk is full.
const PAUSE: Duration = Duration::from_millis(150);
/// How long one may take.
const PATIENCE: Duration = Duration::from_secs(3);

/// Longer than the leader's disk is full when nothing else happens. Then it is given room.
const LASTS_MS: u64 = 60_000;
/// Until the store and all others know that its disk is full.
const KNOWN_WITHIN: Duration = Duration::from_secs(2);
/// How long a key may take to be served then: placement hears of the disk, and moves the leaders.
const SERVED_WITHIN: Duration = Duration::from_secs(20);
/// How long clients go on after that.
const GOES_ON: Duration = Duration::from_secs(2);
/// Until all others know that there is room again, and send what they have kept back.
const ROOM_KNOWN_WITHIN: Duration = Duration::from_secs(7);
/// Entries of a region that show whether a follower gets them.
const SOME: u64 = 8;

/// How much is free on a machine's disk.
#[derive(Default)]
pub struct Space(Mutex<Option<Full>>);

/// A time in which there is nothing.
#[derive(Clone, Copy)]
struct Full {
    since: Instant,
    until: Instant,
}

impl Space {
    /// The disk is full until then.
    pub fn fill(&self, until: Instant) {
        let since = self.full_since().unwrap_or_else(Instant::now);
        *self.0.lock() = Some(Full { since, until });
    }

    pub fn make_room(&self) {
        *self.0.lock() = None;
    }

    /// Since when the disk is full, if it is.
    pub fn full_since(&self) -> Option<Instant> {
        let full = *self.0.lock();
        full.filter(|full| Instant::now() < full.until).map(|full| full.since)
    }

    pub fn now(&self) -> DiskSpace {
        let available = if self.full_since().is_some() { LEFT } else { FREE };
        DiskSpace { total: TOTAL, available }
    }
}

/// Asks the store of a machine to write for as long as its disk is full. It must refuse whatever adds
/// data to a region that it leads, and take every delete.
pub async fn ask(around: Surroundings, host: Host, space: Arc<Space>) {
    let Some(since) = space.full_since() else { return };
    for turn in 0_usize.. {
        sleep(PAUSE).await;
        if space.full_since() != Some(since) {
            return;
        }
        let Some(door) = around.doors.lock().get(&host).cloned() else { continue };
        let Some(store) = door.get().map(|storage| storage.store().clone()) else { continue };
        let key = {
            let mut history = around.history.lock();
            let places = history.places();
            history.key(turn % places)
        };
        let regions = store.delegates().descriptors();
        let Some(region) = regions.iter().find(|region| region.contains(&key)) else { continue };
        // The store looks at its disk twice a second.
        if !store.is_full() || !store.holds_lease(region.id) {
            continue;
        }
        let context = Some(Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            ..Context::default()
        });
        let deletes = turn.is_multiple_of(3);
        let (operation, request) = match deletes {
            true => {
                let request =
                    RawDeleteRequest { context, key: key.clone(), ..RawDeleteRequest::default() };
                (Operation::Write(None), Request::RawDelete(request))
            }
            false => {
                let value = around.history.lock().fresh_value();
                let (key, bytes) = (key.clone(), encode(value));
                let request =
                    RawPutRequest { context, key, value: bytes, ..RawPutRequest::default() };
                (Operation::Write(Some(value)), Request::RawPut(request))
            }
        };
        let Some(ticket) = around.history.lock().begin(&key, operation.clone()) else { continue };
        let answer = timeout(PATIENCE, door.handle(request, Caller::default())).await;
        let was_full = store.is_full() && space.full_since() == Some(since);
        let (error, refusal) = match answer {
            Ok(Ok(StoreResponse { reply: Reply::RawPut(answer), .. })) => {
                (answer.region_error, answer.error)
            }
            Ok(Ok(StoreResponse { reply: Reply::RawDelete(answer), .. })) => {
                (answer.region_error, answer.error)
            }
            // The store has ended, or does not answer.
            _ => {
                around.history.lock().lose_sight(ticket, operation);
                continue;
            }
        };
        let what = format!("{operation:?} of {} on {host}", text(&key));
        let violated = |promise| around.journal.violated(promise, what.clone());
        let is_refused = error.as_ref().is_some_and(|error| error.disk_full.is_some());
        if error.as_ref().is_some_and(|error| error.undetermined_result.is_some()) {
            around.history.lock().lose_sight(ticket, operation);
        } else if error.is_some() || !refusal.is_empty() {
            around.history.lock().fail(ticket);
        } else {
            around.history.lock().finish(ticket, operation);
            if was_full && !deletes {
                violated("a store whose disk is full takes no data");
            }
        }
        if is_refused && deletes {
            violated("a store whose disk is full takes deletes");
        } else if is_refused {
            around.journal.count("writes refused by full disks");
        }
    }
}

/// The end of a region's log at its leader, and on the machine with the full disk.
struct Ends {
    reign: (Term, Host),
    leader: u64,
    full: u64,
}

/// The disk of the store that leads a region is full. Every key can be written all the same, because the
/// others lead soon, and decide alone. The store gets nothing of what they write.
pub async fn withstand(world: &mut World, place: usize) {
    let around = world.around.clone();
    if !scenario::is_whole(world).await {
        return;
    }
    let Some(region) = world.region_at(place) else { return };
    let leader = around.leaders.lock().of(region.id).first().copied();
    let Some(host) = leader else { return };
    world.happen(Fault::FillDisk { host, ms: LASTS_MS });
    world.drive(sleep(KNOWN_WITHIN)).await;
    let before = ends(world, host);
    serve(world, &around.journal, SERVED_WITHIN).await;
    world.drive(sleep(GOES_ON)).await;
    let after = ends(world, host);
    for (region, then) in before {
        let Some(now) = after.get(&region).filter(|now| now.reign == then.reign) else { continue };
        let (written, got) =
            (now.leader.saturating_sub(then.leader), now.full.saturating_sub(then.full));
        if written >= SOME && got * 2 > written {
            let what = format!("{host} got {got} of {written} entries of region {region}");
            around.journal.violated("others spare a store whose disk is full", what);
        }
    }
    if let Some(machine) = world.machines.get(&host) {
        machine.space.make_room();
    }
    world.drive(sleep(ROOM_KNOWN_WITHIN)).await;
}

/// For each region that another machine leads and this one has.
fn ends(world: &World, host: Host) -> BTreeMap<RegionId, Ends> {
    let end = |host: Host, region: RegionId| {
        let on = world.machines.get(&host).and_then(Machine::on)?;
        Some(raft_state(&on.log, region).ok()??.last.0)
    };
    let reigns = world.around.leaders.lock().newest().into_iter();
    let others = reigns.filter(|(_, (_, leader))| *leader != host);
    others
        .filter_map(|(region, reign)| {
            let (leader, full) = (end(reign.1, region)?, end(host, region)?);
            Some((region, Ends { reign, leader, full }))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_full_until_its_time_is_over_or_somebody_makes_room() {
        let (space, second) = (Space::default(), Duration::from_secs(1));
        assert_eq!(space.now().available, FREE);
        let began = Instant::now();
        space.fill(began + second);
        sleep(second / 2).await;
        space.fill(began + 2 * second);
        assert_eq!((space.full_since(), space.now().available), (Some(began), LEFT));
        sleep(2 * second).await;
        assert_eq!((space.full_since(), space.now().available), (None, FREE));
        space.fill(Instant::now() + second);
        space.make_room();
        assert_eq!(space.full_since(), None);
    }
}
