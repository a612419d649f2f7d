//! One store under force, in a cluster that is otherwise at peace: which leaders change.
//!
//! A store whose disk does not answer hands over the regions that it leads, soon and once. Nothing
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
const GIVES_WAY_WITHIN: Duration = Duration::from_secs(2);
/// How long every other kind of force lasts: two election timeouts, and some more.
const LASTS: Duration = Duration::from_millis(2_500);
/// In which placement would move leaders, had it a reason to.
const AFTERWARDS: Duration = Duration::from_millis(1_200);
/// How long placement may take to spread the leaders before.
const SPREAD_WITHIN: Duration = Duration::from_secs(3);
/// How long it may take until somebody writes to a region that a store leads.
const WRITTEN_WITHIN: Duration = Duration::from_secs(5);
/// How often it is looked.
const LOOK: Duration = Duration::from_millis(50);

/// Who leads each region, and in which term.
type Reigns = BTreeMap<RegionId, (Term, Host)>;

/// Lets something happen to one store, and watches the leaders until it is over.
pub async fn withstand(world: &mut World, fault: Fault) {
    let (host, is_disk) = match fault {
        Fault::StallDisk { host, .. } => (host, true),
        Fault::StallApply { host, .. } | Fault::Flood { host, .. } => (host, false),
        _ => return world.happen(fault),
    };
    let Some(before) = spread(world).await else {
        return world.around.journal.note("strain", "the leaders are not spread");
    };
    world.happen(fault);
    if is_disk {
        let until = Instant::now() + WRITTEN_WITHIN;
        while !lacks_something(world, host, &before) {
            if Instant::now() >= until {
                return world.around.journal.note("strain", "nobody writes what the disk misses");
            }
            world.drive(sleep(LOOK)).await;
        }
    }
    world.around.journal.count("stores under force");
    world.drive(sleep(if is_disk { GIVES_WAY_WITHIN } else { LASTS })).await;
    let from = is_disk.then_some(host);
    check(world, fault, &before, from);
    if let Some(machine) = world.machines.get_mut(&host) {
        machine.stalls = Stalls::none();
    }
    world.drive(sleep(AFTERWARDS)).await;
    check(world, fault, &before, from);
}

/// Whether another store has applied something of a region that this one leads, and this one does not
/// have it in its log.
fn lacks_something(world: &World, host: Host, reigns: &Reigns) -> bool {
    let Some(leader) = world.machines.get(&host).and_then(Machine::on) else { return false };
    let Some((_, other)) = world.running().find(|(other, _)| *other != host) else { return false };
    reigns.iter().filter(|(_, (_, led_by))| *led_by == host).any(|(region, _)| {
        let applied = state::applied(other.engine(), *region).ok().flatten();
        let stored = state::raft_state(&leader.log, *region).ok().flatten();
        applied.zip(stored).is_some_and(|(applied, stored)| applied.index > stored.last)
    })
}

/// Each region has the leader that it had, in the same term; those that `from` led have another one,
/// the next.
fn check(world: &World, fault: Fault, before: &Reigns, from: Option<Host>) {
    let now = world.around.leaders.lock().newest();
    for (region, (term, host)) in before {
        let is_right = match now.get(region) {
            Some((later, other)) if from == Some(*host) => other != host && *later == term.next(),
            reign => reign == Some(&(*term, *host)),
        };
        if !is_right {
            let now = now.get(region);
            let what = format!("{fault}: region {region} was led by {host} in {term}, now {now:?}");
            world.around.journal.violated("only a bad disk moves leaders, and only its own", what);
        }
    }
}

/// Waits until placement has no reason to move a leader. Returns who leads then, if that comes in time.
async fn spread(world: &mut World) -> Option<Reigns> {
    let until = Instant::now() + SPREAD_WITHIN;
    while Instant::now() < until {
        let reigns = world.around.leaders.lock().newest();
        let led = |host| reigns.values().filter(|(_, leader)| *leader == host).count();
        let least = world.running().map(|(host, _)| led(host)).min();
        let most = world.running().map(|(host, _)| led(host)).max();
        if most <= least.map(|least| least + 1) {
            return Some(reigns);
        }
        world.drive(sleep(LOOK)).await;
    }
    None
}
