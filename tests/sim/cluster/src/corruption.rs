//! The corruption scenario: the data of one replica is changed without its store's knowledge.
//!
//! The consistency check must find this replica and no other. From then on the replica must serve
//! no reads, and another one must replace it. At the end of the run, [`crate::settle`] checks that
//! all replicas are equal.

use std::sync::Arc;
use std::time::Duration;

use esker_client::AdminClient;
use esker_engine::{Cf, KvBatch};
use esker_model::{Peer, Region, RegionId, Role};
use esker_raftstore::RequestContext;
use esker_rpc::proto::esker::{CheckRegionResponse, Finding};
use tokio::time::{Instant, sleep, timeout};

use crate::machine::Machine;
use crate::network::{CLIENTS, Host};
use crate::operator::connect;
use crate::scenario;
use crate::settle::REPLICAS;
use crate::world::{Environment, World};

/// The host of the operator who runs the consistency check.
const HOST: Host = Host(CLIENTS + 94);
/// How long the check may take, including retries while the leader is busy.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for the verdict to reach the replica: longer than any message delay.
const VERDICT_DELAY: Duration = Duration::from_millis(300);
/// How long a read on the corrupt replica may take to be refused.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the replacement of the replica may take.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts or checks.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Alters a replica of the region at `position`, and checks the outcome. Choice 0 alters the
/// leader.
pub async fn find(world: &mut World, position: usize, choice: usize) {
    let env = world.env.clone();
    if !scenario::await_healthy(world).await {
        return;
    }
    let Some(region) = world.region_at(position) else { return };
    let Some(peer) = choose(world, &region, choice) else { return };
    let host = env.hosts.lock().get(&peer.store).copied();
    let on = host.and_then(|host| world.machines.get(&host)).and_then(Machine::on);
    let Some(store) = on.map(|on| on.store.handle.clone()) else { return };
    let key = env.history.lock().key(position);
    let mut batch = KvBatch::new();
    // No client reads this column family here, so only the check sees the difference.
    batch.put(Cf::Write, &key, b"altered");
    if let Err(error) = store.engine().write(&batch) {
        return env.journal.violated("the simulation works", error.to_string());
    }
    env.journal.count("replicas altered");
    let comparing = compare(&env, region.id);
    let found = world.drive(timeout(CHECK_TIMEOUT, comparing)).await;
    let corrupt = found.as_ref().map(corrupt);
    // A leader that has since been deposed may have found it first. In that case the replica is
    // already gone.
    let has_left = |region: &Arc<Region>| region.peer(peer.id).is_none();
    let was_found_before = corrupt.as_ref().is_ok_and(Vec::is_empty)
        && world.regions().get(&region.id).is_some_and(has_left);
    if !was_found_before && !corrupt.as_ref().is_ok_and(|corrupt| *corrupt == [peer.id.0]) {
        let what = format!("{peer} of region {} was altered, found was {corrupt:?}", region.id);
        return env.journal.violated("what was altered is found, and nothing else", what);
    }
    env.journal.count("corrupt replicas found");
    world.drive(sleep(VERDICT_DELAY)).await;
    let (epoch, asked) = (region.epoch, Some(peer.id));
    let context =
        RequestContext { epoch, peer: asked, replica_read: true, ..RequestContext::default() };
    let read = world.drive(timeout(REFUSAL_TIMEOUT, store.snapshot(region.id, context))).await;
    if matches!(read, Ok(Ok(_))) {
        let what = format!("{peer} of region {}", region.id);
        return env.journal.violated("a corrupt replica serves nobody", what);
    }
    let until = Instant::now() + REPLACEMENT_TIMEOUT;
    while !is_replaced(world, region.id, &peer) {
        if Instant::now() >= until {
            let what = format!("{peer} of region {}\n{}", region.id, world.describe().await);
            return env.journal.violated("a corrupt replica is replaced", what);
        }
        world.drive(sleep(RETRY_INTERVAL)).await;
    }
}

fn choose(world: &World, region: &Region, choice: usize) -> Option<Peer> {
    if choice > 0 {
        return region.peers.get(choice % region.peers.len()).copied();
    }
    let leader = world.env.leaders.lock().of(region.id).first().copied()?;
    let hosts = world.env.hosts.lock();
    region.peers.iter().find(|peer| hosts.get(&peer.store) == Some(&leader)).copied()
}

/// Retries the consistency check until the region's leader completes it.
async fn compare(env: &Environment, region: RegionId) -> CheckRegionResponse {
    let admin = AdminClient::new(connect(env, HOST).await);
    loop {
        match admin.check_region(region).await {
            Ok(found) => return found,
            Err(error) => {
                env.journal.trace("operator", format_args!("region {region}: {error}"));
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// The replicas that were found corrupt.
fn corrupt(found: &CheckRegionResponse) -> Vec<u64> {
    let corrupt = found.replicas.iter().filter(|replica| replica.finding() == Finding::Damaged);
    corrupt.filter_map(|replica| Some(replica.peer.as_ref()?.id)).collect()
}

fn is_replaced(world: &World, region: RegionId, corrupt: &Peer) -> bool {
    world.regions().get(&region).is_some_and(|region| {
        let voters = region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        region.peer(corrupt.id).is_none() && voters == REPLICAS
    })
}
