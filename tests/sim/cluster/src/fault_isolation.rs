//! The fault-isolation scenarios: one store of a healthy cluster gets a fault, and the leader
//! changes are checked.
//!
//! A store whose disk does not respond sheds its leaders, soon and once. Nothing
//! else that happens to one store is a reason for a leader to change: not that it applies nothing, as
//! when its data engine holds up writes, and not that more requests come than it can take. And no
//! region of another store ever changes its leader for it.

use std::collections::BTreeMap;
use std::time::Duration;

use esker_model::{RegionId, Term};
use esker_raftstore::state;
use tokio::time::{Instant, sleep};

use crate::fault::Fault;
use crate::machine::{Machine, Stalls};
use crate::network::Host;
use crate::world::World;

/// How long a store leads after others have something that its disk does not take.
const SHED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long every other kind of fault lasts: two election timeouts, and some more.
const FAULT_TIME: Duration = Duration::from_millis(2_500);
/// In which placement would move leaders, had it a reason to.
const OBSERVATION_TIME: Duration = Duration::from_millis(1_200);
/// How long placement may take to spread the leaders before.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it may take until somebody writes to a region that a store leads.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Who leads each region, and in which term.
type LeaderTerms = BTreeMap<RegionId, (Term, Host)>;

/// Lets something happen to one store, and watches the leaders until it is over.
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

/// Whether another store has applied something of a region that this one leads, and this one does not
/// have it in its log.
fn lacks_something(world: &World, host: Host, leader_terms: &LeaderTerms) -> bool {
    let Some(leader) = world.machines.get(&host).and_then(Machine::on) else { return false };
    let Some((_, other)) = world.running().find(|(other, _)| *other != host) else { return false };
    leader_terms.iter().filter(|(_, (_, led_by))| *led_by == host).any(|(region, _)| {
        let applied = state::applied(other.engine(), *region).ok().flatten();
        let stored = state::raft_state(&leader.log, *region).ok().flatten();
        applied.zip(stored).is_some_and(|(applied, stored)| applied.index > stored.last)
    })
}

/// Each region has the leader that it had, in the same term; those that `from` led have another one,
/// the next.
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

/// Waits until placement has no reason to move a leader. Returns who leads then, if that comes in time.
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
