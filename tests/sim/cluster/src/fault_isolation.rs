//! The fault-isolation scenarios: one store of a healthy cluster gets a fault, and the leader
//! changes are checked.
//!
//! A store whose disk stalls must shed its leaders, promptly and only once. No other fault of one
//! store may move a leader: neither stalled applying, as when the data engine throttles writes, nor
//! overload. Regions that other stores lead must never change their leader.

use std::collections::BTreeMap;
use std::time::Duration;

use esker_model::{RegionId, Term};
use esker_raftstore::state;
use tokio::time::{Instant, sleep};

use crate::fault::Fault;
use crate::machine::{Machine, Stalls};
use crate::network::Host;
use crate::world::World;

/// How long a store may keep leading once the other replicas have entries that its disk has not
/// taken.
const SHED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long every other kind of fault lasts: a little more than two election timeouts.
const FAULT_TIME: Duration = Duration::from_millis(2_500);
/// Long enough for placement to move leaders, if it had a reason to.
const OBSERVATION_TIME: Duration = Duration::from_millis(1_200);
/// How long placement may take to balance the leaders before the fault.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a client to write to a region that the faulty store leads.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The term and the leader of each region.
type LeaderTerms = BTreeMap<RegionId, (Term, Host)>;

/// Injects a fault into one store, and checks the leaders during and after it.
pub async fn verify(world: &mut World, fault: Fault) {
    let (host, is_disk) = match fault {
        Fault::StallDisk { host, .. } => (host, true),
        Fault::StallApply { host, .. } | Fault::Flood { host, .. } => (host, false),
        _ => return world.inject(fault),
    };
    let Some(before) = spread(world).await else {
        return world.env.journal.trace("isolate", "the leaders are not spread");
    };
    world.inject(fault);
    if is_disk {
        let until = Instant::now() + WRITE_TIMEOUT;
        while !lacks_something(world, host, &before) {
            if Instant::now() >= until {
                return world.env.journal.trace("isolate", "nobody writes what the disk misses");
            }
            world.drive(sleep(POLL_INTERVAL)).await;
        }
    }
    world.env.journal.count("stores with an injected fault");
    world.drive(sleep(if is_disk { SHED_TIMEOUT } else { FAULT_TIME })).await;
    let from = is_disk.then_some(host);
    check(world, fault, &before, from);
    if let Some(machine) = world.machines.get_mut(&host) {
        machine.stalls = Stalls::none();
    }
    world.drive(sleep(OBSERVATION_TIME)).await;
    check(world, fault, &before, from);
}

/// Whether another store has applied an entry that is missing from this store's log, in a region
/// that this store leads.
fn lacks_something(world: &World, host: Host, leader_terms: &LeaderTerms) -> bool {
    let Some(leader) = world.machines.get(&host).and_then(Machine::on) else { return false };
    let Some((_, other)) = world.running().find(|(other, _)| *other != host) else { return false };
    leader_terms.iter().filter(|(_, (_, led_by))| *led_by == host).any(|(region, _)| {
        let applied = state::applied(other.engine(), *region).ok().flatten();
        let stored = state::raft_state(&leader.log, *region).ok().flatten();
        applied.zip(stored).is_some_and(|(applied, stored)| applied.index > stored.last)
    })
}

/// Checks that each region has the same leader and term as before. Regions that `from` led must
/// instead have another leader, in the next term.
fn check(world: &World, fault: Fault, before: &LeaderTerms, from: Option<Host>) {
    let now = world.env.leaders.lock().newest();
    for (region, (term, host)) in before {
        let is_right = match now.get(region) {
            Some((later, other)) if from == Some(*host) => other != host && *later == term.next(),
            leader_term => leader_term == Some(&(*term, *host)),
        };
        if !is_right {
            let now = now.get(region);
            let what = format!("{fault}: region {region} was led by {host} in {term}, now {now:?}");
            world.env.journal.violated("only a bad disk moves leaders, and only its own", what);
        }
    }
}

/// Waits until the leaders are balanced, and returns them. Returns `None` after a timeout.
async fn spread(world: &mut World) -> Option<LeaderTerms> {
    let until = Instant::now() + BALANCE_TIMEOUT;
    while Instant::now() < until {
        let leader_terms = world.env.leaders.lock().newest();
        let led = |host| leader_terms.values().filter(|(_, leader)| *leader == host).count();
        let least = world.running().map(|(host, _)| led(host)).min();
        let most = world.running().map(|(host, _)| led(host)).max();
        if most <= least.map(|least| least + 1) {
            return Some(leader_terms);
        }
        world.drive(sleep(POLL_INTERVAL)).await;
    }
    None
}
