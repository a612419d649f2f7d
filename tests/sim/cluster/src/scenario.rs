//! Single-fault scenarios. One fault strikes an otherwise healthy cluster, so that its outcome and
//! its deadline can be stated exactly.

use std::time::Duration;

use esker_model::Role;
use esker_raftstore::state::applied;
use tokio::time::{Instant, sleep};

use crate::fault::Fault;
use crate::settle::REPLICAS;
use crate::world::World;
use crate::{corruption, fault_isolation, full_disk, placement_failover, quorum_loss};

/// How long a cluster may take to become healthy after the previous fault.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How many entries a healthy replica may lag behind while clients write.
const MAX_APPLY_LAG: u64 = 20;

/// Injects the fault, checks its outcome, and returns when it is over.
pub async fn run_scenario(world: &mut World, fault: Fault) {
    match fault {
        Fault::StallDisk { .. } | Fault::StallApply { .. } | Fault::Flood { .. } => {
            fault_isolation::verify(world, fault).await;
        }
        Fault::FillLeader { position } => full_disk::verify(world, position).await,
        Fault::AlterReplica { position, choice } => corruption::find(world, position, choice).await,
        Fault::LoseMajority { position, choice } => {
            quorum_loss::recover(world, position, choice).await
        }
        Fault::PlacementLeader(leader_fault) => {
            placement_failover::verify(world, leader_fault).await
        }
        _ => world.inject(fault),
    }
}

/// Waits until every region has a leader and a full set of replicas that have caught up. After a
/// timeout, it reports a violation and returns `false`.
pub async fn await_healthy(world: &mut World) -> bool {
    let until = Instant::now() + HEALTH_TIMEOUT;
    loop {
        let Err(reason) = check_health(world) else { return true };
        if Instant::now() >= until {
            let what = format!("{reason}\n{}", world.describe().await);
            world.env.journal.violated("a cluster without faults is healthy", what);
            return false;
        }
        world.drive(sleep(POLL_INTERVAL)).await;
    }
}

/// Returns the first reason why the cluster is not healthy.
fn check_health(world: &World) -> Result<(), String> {
    let (leader_terms, regions) = (world.env.leaders.lock().newest(), world.regions());
    if regions.is_empty() {
        return Err("there are no regions yet".into());
    }
    for (id, region) in regions {
        let voters = region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        if (region.peers.len(), voters) != (REPLICAS, REPLICAS) || !leader_terms.contains_key(&id) {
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
        if ends.len() != REPLICAS || least.map(|least| least + MAX_APPLY_LAG) < most.copied() {
            return Err(format!("the replicas of region {id} are at {ends:?}"));
        }
    }
    Ok(())
}
