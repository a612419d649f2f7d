//! One thing happens in a cluster that is otherwise at peace. So it can be said exactly what must come of
//! it, and by when.

use std::time::Duration;

use esker_model::Role;
use esker_raftstore::state::applied;
use tokio::time::{Instant, sleep};

use crate::fault::Fault;
use crate::settle::REPLICAS;
use crate::world::World;
use crate::{corruption, fault_isolation, full_disk, placement_failover, quorum_loss};

/// How long a cluster may take to be whole again after the last thing that happened.
const WHOLE_WITHIN: Duration = Duration::from_secs(60);
/// How often it is looked.
const LOOK: Duration = Duration::from_millis(200);
/// Entries that a replica may have yet to apply while clients write.
const LAG: u64 = 20;

/// Has it happen, and returns when it is over.
pub async fn undergo(world: &mut World, fault: Fault) {
    match fault {
        Fault::StallDisk { .. } | Fault::StallApply { .. } | Fault::Flood { .. } => {
            fault_isolation::withstand(world, fault).await;
        }
        Fault::FillLeader { place } => full_disk::withstand(world, place).await,
        Fault::AlterReplica { place, choice } => corruption::find(world, place, choice).await,
        Fault::LoseMajority { place, choice } => quorum_loss::recover(world, place, choice).await,
        Fault::Office(ordeal) => placement_failover::endure(world, ordeal).await,
        _ => world.happen(fault),
    }
}

/// Waits until every region has a leader and all its replicas, and these have what it has. Returns false
/// if that takes too long, which is a violation.
pub async fn is_whole(world: &mut World) -> bool {
    let until = Instant::now() + WHOLE_WITHIN;
    loop {
        let Err(reason) = look(world) else { return true };
        if Instant::now() >= until {
            let what = format!("{reason}\n{}", world.describe().await);
            world.around.journal.violated("a cluster at peace is whole", what);
            return false;
        }
        world.drive(sleep(LOOK)).await;
    }
}

/// What is missing.
fn look(world: &World) -> Result<(), String> {
    let (reigns, regions) = (world.around.leaders.lock().newest(), world.regions());
    if regions.is_empty() {
        return Err("there are no regions yet".into());
    }
    for (id, region) in regions {
        let voters = region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        if (region.peers.len(), voters) != (REPLICAS, REPLICAS) || !reigns.contains_key(&id) {
            return Err(format!("region {id} has no leader, or the peers {:?}", region.peers));
        }
        let mut ends = Vec::new();
        for (_, store) in
            world.running().filter(|(_, store)| region.peer_on(store.store_id()).is_some())
        {
            let end = applied(store.engine(), id).map_err(|error| error.to_string())?;
            ends.extend(end.map(|end| end.index.0));
        }
        let (least, most) = (ends.iter().min(), ends.iter().max());
        if ends.len() != REPLICAS || least.map(|least| least + LAG) < most.copied() {
            return Err(format!("the replicas of region {id} are at {ends:?}"));
        }
    }
    Ok(())
}
