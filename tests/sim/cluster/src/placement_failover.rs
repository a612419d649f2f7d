//! The failover scenarios: placement's leader crashes, is paused, has a wrong clock, loses its
//! disk, or leaves.
//!
//! In each case, clients must soon get timestamps and find regions again, and the timestamps must
//! stay close to the true time. The [`actors`](crate::actors) check that timestamps are unique and
//! increasing.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use esker_client::{AdminClient, ClientError, PlacementClient};
use esker_model::{Clock as _, RegionId, Timestamp};
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, sleep, timeout};

use crate::disk::Crash;
use crate::fault::Fault;
use crate::network::{CLIENTS, Host};
use crate::operator::connect;
use crate::wal_fault::WalFault;
use crate::world::{World, member_address};

/// The hosts of a client that connected before the fault, and of one that connects after it.
const CONNECTED: Host = Host(CLIENTS + 97);
const NEW: Host = Host(CLIENTS + 98);
/// The placement driver's own region.
const REGION: RegionId = RegionId(1);
/// How long clients may go unserved: three seconds, plus the time for a repeated election.
const SERVE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a member is down or paused.
const DOWNTIME_MS: u64 = 5_000;
/// How long a clock stays wrong in each phase: long enough for several comparisons with the other
/// members' clocks.
const WRONG_CLOCK_TIME: Duration = Duration::from_secs(6);
/// How far timestamps may be from the true time. Each new leader starts up to 3 s ahead.
const MAX_TIMESTAMP_OFFSET_MS: u64 = 40_000;
/// How long an operator retries, and how long all members may take to be running.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A fault of placement's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderFault {
    Killed,
    /// The leader is paused, and still believes that it leads when it resumes.
    Paused,
    /// The leader revokes its lease to transfer leadership, but the transferee is paused.
    TransferToPaused,
    /// The member leads with a wrong clock, and does so again after another member has led.
    WrongClock {
        ahead_ms: i64,
    },
    /// The leader loses its disk, and an operator replaces it.
    DiskLost,
    /// The leader's WAL is corrupted. It refuses to start, and an operator empties its directory
    /// and replaces it.
    WalCorrupted(WalFault),
    /// A new member is added, the leader is removed, and the new member becomes the leader.
    Replaced,
}

impl fmt::Display for LeaderFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the placement member that leads ")?;
        match self {
            LeaderFault::Killed => f.write_str("ends"),
            LeaderFault::Paused => f.write_str("is paused"),
            LeaderFault::TransferToPaused => {
                f.write_str("transfers leadership to one that is paused")
            }
            LeaderFault::WrongClock { ahead_ms } => {
                write!(f, "has a clock that is {ahead_ms} ms ahead")
            }
            LeaderFault::DiskLost => f.write_str("loses its disk, and is replaced"),
            LeaderFault::WalCorrupted(fault) => write!(f, "has a WAL that is {fault:?}"),
            LeaderFault::Replaced => f.write_str("leaves, and a new one takes its place"),
        }
    }
}

/// Injects the fault, and checks that placement keeps serving.
pub async fn verify(world: &mut World, leader_fault: LeaderFault) {
    let env = world.env.clone();
    let client = world.drive(connect(&env, CONNECTED)).await;
    let endured = match leader(world).await {
        Ok(leader) => {
            env.journal.trace("fault", format_args!("{leader_fault}: {leader}"));
            apply(world, leader_fault, leader, &client).await
        }
        Err(why) => Err(why),
    };
    match endured {
        Ok(()) => env.journal.count("placement leaders tested"),
        Err(why) => {
            let what = format!("{leader_fault}: {why}\n{}", world.describe().await);
            env.journal.violated("placement goes on without its leader", what);
        }
    }
}

/// Waits until all machines run and placement has a leader, and returns the leader.
async fn leader(world: &mut World) -> Result<Host, String> {
    let until = Instant::now() + OPERATOR_TIMEOUT;
    loop {
        let leader_terms = world.env.member_leaders.lock().newest();
        let leader = leader_terms.get(&REGION).map(|(_, host)| *host);
        let away = world.machines.values().find(|machine| machine.on().is_none());
        let why = match (leader, away) {
            (Some(leader), None) => return Ok(leader),
            (_, Some(away)) => format!("{} is not there", away.host),
            (None, None) => "nobody leads".to_owned(),
        };
        if Instant::now() >= until {
            return Err(why);
        }
        world.drive(sleep(RETRY_INTERVAL)).await;
    }
}

async fn apply(
    world: &mut World,
    leader_fault: LeaderFault,
    leader: Host,
    client: &PlacementClient,
) -> Result<(), String> {
    let (admin, name) = (AdminClient::new(client.clone()), leader.to_string());
    match leader_fault {
        LeaderFault::Killed => {
            world.crash(leader, Crash::Process, Duration::from_millis(DOWNTIME_MS));
            check_service(world, client).await?;
            world.drive(sleep(Duration::from_millis(DOWNTIME_MS))).await;
        }
        LeaderFault::Paused => {
            world.inject(Fault::Suspend { host: leader, ms: DOWNTIME_MS });
            check_service(world, client).await?;
            world.drive(sleep(Duration::from_millis(DOWNTIME_MS))).await;
        }
        LeaderFault::TransferToPaused => {
            let is_transferee =
                |host: &&Host| **host != leader && !world.machines[*host].is_store();
            let transferee = world.machines.keys().find(is_transferee).copied();
            let transferee = transferee.ok_or("there is no other member")?;
            let name = transferee.to_string();
            world.inject(Fault::Suspend { host: transferee, ms: DOWNTIME_MS });
            if let Err(error) = world.drive(admin.transfer_placement_leader(&name)).await {
                world.env.journal.trace("operator", error);
            }
            check_service(world, client).await?;
            world.drive(sleep(Duration::from_millis(DOWNTIME_MS))).await;
        }
        LeaderFault::WrongClock { ahead_ms } => {
            world.inject(Fault::StepClock { host: leader, ahead_ms });
            check_service(world, client).await?;
            world.drive(sleep(WRONG_CLOCK_TIME)).await;
            check_service(world, client).await?;
            world.crash(leader, Crash::Process, Duration::from_millis(DOWNTIME_MS));
            check_service(world, client).await?;
            retry_until_done(world, async || admin.transfer_placement_leader(&name).await).await?;
            check_service(world, client).await?;
            world.drive(sleep(WRONG_CLOCK_TIME)).await;
            check_service(world, client).await?;
            world.inject(Fault::StepClock { host: leader, ahead_ms: 0 });
        }
        LeaderFault::DiskLost => {
            let env = world.env.clone();
            if let Some(machine) = world.machines.get_mut(&leader) {
                machine.lose_disk(&env, Duration::from_millis(DOWNTIME_MS));
            }
            check_service(world, client).await?;
            retry_until_done(world, async || admin.replace_member(&name).await.map(drop)).await?;
        }
        LeaderFault::WalCorrupted(fault) => {
            let env = world.env.clone();
            let rng = &mut ChaCha8Rng::seed_from_u64(0);
            if let Some(machine) = world.machines.get_mut(&leader) {
                machine.corrupt_wal(&env, rng, fault, Duration::from_millis(DOWNTIME_MS));
            }
            check_service(world, client).await?;
            // The member starts normally if the fault hit only unsynced deletions.
            let machine = |world: &World| {
                world.machines.get(&leader).map(|it| (it.on().is_some(), it.is_emptied()))
            };
            while machine(world) == Some((false, false)) && env.journal.violation().is_none() {
                world.drive(sleep(RETRY_INTERVAL)).await;
            }
            if machine(world) == Some((false, true)) {
                retry_until_done(world, async || admin.replace_member(&name).await.map(drop))
                    .await?;
            }
        }
        LeaderFault::Replaced => {
            let new = world.add_member(None).map_err(|error| error.to_string())?;
            let (new, address) = (new.to_string(), member_address(new));
            retry_until_done(world, async || admin.add_member(&new, &address).await.map(drop))
                .await?;
            check_service(world, client).await?;
            retry_until_done(world, async || admin.remove_member(&name).await.map(drop)).await?;
            world.lose(leader);
            check_service(world, client).await?;
            retry_until_done(world, async || admin.transfer_placement_leader(&new).await).await?;
        }
    }
    check_service(world, client).await
}

/// Retries an operator's action until it succeeds or times out.
async fn retry_until_done(
    world: &mut World,
    act: impl AsyncFn() -> Result<(), ClientError>,
) -> Result<(), String> {
    let until = Instant::now() + OPERATOR_TIMEOUT;
    while let Err(error) = world.drive(act()).await {
        world.env.journal.trace("operator", &error);
        if Instant::now() >= until {
            return Err(error.to_string());
        }
        world.drive(sleep(RETRY_INTERVAL)).await;
    }
    Ok(())
}

/// Checks that an old and a new client are served in time, and that their timestamps are close to
/// the true time.
async fn check_service(world: &mut World, connected: &PlacementClient) -> Result<(), String> {
    let env = world.env.clone();
    let new = async { served(&connect(&env, NEW).await).await };
    let both = async { tokio::join!(served(connected), new) };
    let (connected, new) = world
        .drive(timeout(SERVE_TIMEOUT, both))
        .await
        .map_err(|_| format!("somebody is not served within {SERVE_TIMEOUT:?}"))?;
    // The stores' clocks are correct in this scenario.
    let right = world.machines.values().find(|machine| machine.is_store());
    let right_ms = right.map_or(0, |machine| machine.clock.wall_ms());
    for timestamp in [connected, new] {
        let off_ms = timestamp.physical().abs_diff(right_ms);
        if off_ms > MAX_TIMESTAMP_OFFSET_MS {
            return Err(format!("a timestamp's time is {off_ms} ms off"));
        }
    }
    Ok(())
}

/// Retries until placement returns both a region and a timestamp.
async fn served(placement: &PlacementClient) -> Timestamp {
    loop {
        if let Ok(Some(_)) = placement.calls().region_by_key(Bytes::new()).await
            && let Ok(timestamp) = placement.tso(1).await
        {
            return timestamp;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
