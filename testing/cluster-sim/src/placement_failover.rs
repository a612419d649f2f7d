//! The placement member that leads ends, stands still, has a wrong clock, loses its disk, or leaves.
//!
//! Whatever it is, clients get timestamps and find regions soon again, and the time of the timestamps stays
//! right. That none comes twice, and none is smaller than one before, the [`actors`](crate::actors) look at.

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

/// Who was connected before, and who comes afterwards.
const CONNECTED: Host = Host(CLIENTS + 97);
const NEW: Host = Host(CLIENTS + 98);
/// The placement driver's own region.
const REGION: RegionId = RegionId(1);
/// How long nobody may be served: three seconds, and as long as an election takes that has to be repeated.
const SERVED_WITHIN: Duration = Duration::from_secs(4);
/// How long a member is away.
const AWAY_MS: u64 = 5_000;
/// How long a clock is wrong at a time: the other members' are looked at more than once.
const MISLED: Duration = Duration::from_secs(6);
/// How far the time of timestamps may be from the right one. Each new leader begins up to 3 s ahead.
const OFF_MS: u64 = 40_000;
/// How long an operator tries, and how long it may take until all members are there.
const DONE_WITHIN: Duration = Duration::from_secs(60);
const AGAIN: Duration = Duration::from_millis(200);

/// What happens to the member that leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ordeal {
    Killed,
    /// It stands still, and believes afterwards that it leads.
    Frozen,
    /// It has another one take over that stands still, and has given up its lease for that.
    Deserted,
    /// It leads with a wrong clock, and once more after another one has led.
    WrongClock {
        ahead_ms: i64,
    },
    /// An operator has it replaced.
    DiskLost,
    /// It refuses to start, and an operator empties its directory and has it replaced.
    WalDamaged(WalFault),
    /// A new member comes, it leaves, and the new one leads.
    Succeeded,
}

impl fmt::Display for Ordeal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the placement member that leads ")?;
        match self {
            Ordeal::Killed => f.write_str("ends"),
            Ordeal::Frozen => f.write_str("stands still"),
            Ordeal::Deserted => f.write_str("hands over to one that stands still"),
            Ordeal::WrongClock { ahead_ms } => write!(f, "has a clock that is {ahead_ms} ms ahead"),
            Ordeal::DiskLost => f.write_str("loses its disk, and is replaced"),
            Ordeal::WalDamaged(fault) => write!(f, "has a WAL that is {fault:?}"),
            Ordeal::Succeeded => f.write_str("leaves, and a new one takes its place"),
        }
    }
}

/// Has it happen, and looks whether placement goes on.
pub async fn endure(world: &mut World, ordeal: Ordeal) {
    let around = world.around.clone();
    let client = world.drive(connect(&around, CONNECTED)).await;
    let endured = match leader(world).await {
        Ok(leader) => {
            around.journal.note("fault", format_args!("{ordeal}: {leader}"));
            befall(world, ordeal, leader, &client).await
        }
        Err(why) => Err(why),
    };
    match endured {
        Ok(()) => around.journal.count("placement leaders tested"),
        Err(why) => {
            let what = format!("{ordeal}: {why}\n{}", world.describe().await);
            around.journal.violated("placement goes on without its leader", what);
        }
    }
}

/// The member that leads, when all members are there.
async fn leader(world: &mut World) -> Result<Host, String> {
    let until = Instant::now() + DONE_WITHIN;
    loop {
        let reigns = world.around.member_leaders.lock().newest();
        let leader = reigns.get(&REGION).map(|(_, host)| *host);
        let away = world.machines.values().find(|machine| machine.on().is_none());
        let why = match (leader, away) {
            (Some(leader), None) => return Ok(leader),
            (_, Some(away)) => format!("{} is not there", away.host),
            (None, None) => "nobody leads".to_owned(),
        };
        if Instant::now() >= until {
            return Err(why);
        }
        world.drive(sleep(AGAIN)).await;
    }
}

async fn befall(
    world: &mut World,
    ordeal: Ordeal,
    leader: Host,
    client: &PlacementClient,
) -> Result<(), String> {
    let (admin, name) = (AdminClient::new(client.clone()), leader.to_string());
    match ordeal {
        Ordeal::Killed => {
            world.crash(leader, Crash::Process, Duration::from_millis(AWAY_MS));
            goes_on(world, client).await?;
            world.drive(sleep(Duration::from_millis(AWAY_MS))).await;
        }
        Ordeal::Frozen => {
            world.happen(Fault::Suspend { host: leader, ms: AWAY_MS });
            goes_on(world, client).await?;
            world.drive(sleep(Duration::from_millis(AWAY_MS))).await;
        }
        Ordeal::Deserted => {
            let is_heir = |host: &&Host| **host != leader && !world.machines[*host].is_store();
            let heir = world.machines.keys().find(is_heir).copied();
            let heir = heir.ok_or("there is no other member")?;
            let name = heir.to_string();
            world.happen(Fault::Suspend { host: heir, ms: AWAY_MS });
            if let Err(error) = world.drive(admin.transfer_placement_leader(&name)).await {
                world.around.journal.note("operator", error);
            }
            goes_on(world, client).await?;
            world.drive(sleep(Duration::from_millis(AWAY_MS))).await;
        }
        Ordeal::WrongClock { ahead_ms } => {
            world.happen(Fault::StepClock { host: leader, ahead_ms });
            goes_on(world, client).await?;
            world.drive(sleep(MISLED)).await;
            goes_on(world, client).await?;
            world.crash(leader, Crash::Process, Duration::from_millis(AWAY_MS));
            goes_on(world, client).await?;
            insist(world, async || admin.transfer_placement_leader(&name).await).await?;
            goes_on(world, client).await?;
            world.drive(sleep(MISLED)).await;
            goes_on(world, client).await?;
            world.happen(Fault::StepClock { host: leader, ahead_ms: 0 });
        }
        Ordeal::DiskLost => {
            let around = world.around.clone();
            if let Some(machine) = world.machines.get_mut(&leader) {
                machine.lose_disk(&around, Duration::from_millis(AWAY_MS));
            }
            goes_on(world, client).await?;
            insist(world, async || admin.replace_member(&name).await.map(drop)).await?;
        }
        Ordeal::WalDamaged(fault) => {
            let around = world.around.clone();
            let rng = &mut ChaCha8Rng::seed_from_u64(0);
            if let Some(machine) = world.machines.get_mut(&leader) {
                machine.damage_wal(&around, rng, fault, Duration::from_millis(AWAY_MS));
            }
            goes_on(world, client).await?;
            // It starts after all where the fault hit nothing but unsynced deletions.
            let machine = |world: &World| {
                world.machines.get(&leader).map(|it| (it.on().is_some(), it.is_emptied()))
            };
            while machine(world) == Some((false, false)) && around.journal.violation().is_none() {
                world.drive(sleep(AGAIN)).await;
            }
            if machine(world) == Some((false, true)) {
                insist(world, async || admin.replace_member(&name).await.map(drop)).await?;
            }
        }
        Ordeal::Succeeded => {
            let new = world.add_member(None).map_err(|error| error.to_string())?;
            let (new, address) = (new.to_string(), member_address(new));
            insist(world, async || admin.add_member(&new, &address).await.map(drop)).await?;
            goes_on(world, client).await?;
            insist(world, async || admin.remove_member(&name).await.map(drop)).await?;
            world.lose(leader);
            goes_on(world, client).await?;
            insist(world, async || admin.transfer_placement_leader(&new).await).await?;
        }
    }
    goes_on(world, client).await
}

/// Has an operator try until it is done.
async fn insist(
    world: &mut World,
    act: impl AsyncFn() -> Result<(), ClientError>,
) -> Result<(), String> {
    let until = Instant::now() + DONE_WITHIN;
    while let Err(error) = world.drive(act()).await {
        world.around.journal.note("operator", &error);
        if Instant::now() >= until {
            return Err(error.to_string());
        }
        world.drive(sleep(AGAIN)).await;
    }
    Ok(())
}

/// Whether clients are served in time, and with the right time.
async fn goes_on(world: &mut World, connected: &PlacementClient) -> Result<(), String> {
    let around = world.around.clone();
    let new = async { served(&connect(&around, NEW).await).await };
    let both = async { tokio::join!(served(connected), new) };
    let (connected, new) = world
        .drive(timeout(SERVED_WITHIN, both))
        .await
        .map_err(|_| format!("somebody is not served within {SERVED_WITHIN:?}"))?;
    // The clocks of stores are right here.
    let right = world.machines.values().find(|machine| machine.is_store());
    let right_ms = right.map_or(0, |machine| machine.clock.wall_ms());
    for timestamp in [connected, new] {
        let off_ms = timestamp.physical().abs_diff(right_ms);
        if off_ms > OFF_MS {
            return Err(format!("a timestamp's time is {off_ms} ms off"));
        }
    }
    Ok(())
}

/// Asks until there is a region and a timestamp.
async fn served(placement: &PlacementClient) -> Timestamp {
    loop {
        if let Ok(Some(_)) = placement.region_by_key(Bytes::new()).await
            && let Ok(timestamp) = placement.tso(1).await
        {
            return timestamp;
        }
        sleep(AGAIN).await;
    }
}
