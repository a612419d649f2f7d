//! Regression tests on a whole simulated cluster, with fault sequences that no plan generates.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use esker_client::{KvClient, PlacementClient};
use esker_simulator::disk::Crash;
use esker_simulator::entropy;
use esker_simulator::journal::Journal;
use esker_simulator::network::{CLIENTS, Host, Quality};
use esker_simulator::operator::connect;
use esker_simulator::plan::Plan;
use esker_simulator::world::World;
use tokio::time::{Instant, sleep, timeout};

use crate::copy;

/// How long the cluster gets to start.
const START: Duration = Duration::from_secs(8);
/// How long a machine is down.
const DOWN: Duration = Duration::from_secs(2);
/// How long an operation may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs a test on a started cluster of three stores and one placement member. Call it on a fresh
/// thread.
fn within<T>(test: impl AsyncFnOnce(&mut World) -> T) -> T {
    entropy::seed_thread(1);
    let root = tempfile::tempdir().expect("a directory");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let plan = Plan {
            members: 1,
            stores: 3,
            quality: Quality { delay_ms: 2, loss_percent: 0 },
            actors: Vec::new(),
            faults: Vec::new(),
            ..Plan::of(0)
        };
        let journal = Journal::new(Instant::now(), false);
        let mut world = World::new(&plan, root.path(), journal).expect("the machines are made");
        world.drive(sleep(START)).await;
        test(&mut world).await
    })
}

/// Connects to placement from the client host with this number.
async fn placement(world: &mut World, position: u32) -> PlacementClient {
    let env = world.env.clone();
    world.drive(connect(&env, Host(CLIENTS + 50 + position))).await
}

/// Stalls the host's disk permanently, so that no further write becomes durable.
fn stall(world: &mut World, host: Host) {
    const FOR_EVER: Duration = Duration::from_secs(3_600);
    let machine = world.machines.get_mut(&host).expect("it is there");
    machine.stalls.disk = Instant::now() + FOR_EVER;
}

#[test]
fn an_epoch_error_corrects_the_clients_region_cache() {
    within(async |world: &mut World| {
        let placement = placement(world, 0).await;
        let asking = async {
            let client = || KvClient::new(placement.clone(), []).with_deadline(REQUEST_TIMEOUT);
            let old = client();
            while old.put("k", "1").await.is_err() {
                sleep(PAUSE).await;
            }
            while client().split_region(["g"]).await.is_err() {
                sleep(PAUSE).await;
            }
            old.put("k", "2").await.expect("the client learns of the split");
        };
        world.drive(asking).await
    })
}

/// More than half of the ids that placement reserves at once.
const MANY: u32 = 600;

/// Allocates ids. Returns `None` after an error or a timeout.
async fn ids(world: &mut World, placement: &PlacementClient) -> Option<Range<u64>> {
    let drawn = world.drive(timeout(REQUEST_TIMEOUT, placement.alloc_id(MANY))).await;
    world.drive(sleep(PAUSE)).await;
    drawn.ok()?.ok()
}

#[test]
fn ids_are_not_reused_after_power_loss_on_a_stalled_disk() {
    within(async |world: &mut World| {
        let (member, before) = (Host::member(0), placement(world, 0).await);
        stall(world, member);
        let mut drawn: Vec<Range<u64>> = Vec::new();
        for _ in 0..3 {
            drawn.extend(ids(world, &before).await);
        }
        world.crash(member, Crash::Power, DOWN);
        let after = placement(world, 1).await;
        let again = ids(world, &after).await.expect("the member serves again");
        assert!(drawn.iter().all(|range| again.end <= range.start || range.end <= again.start));
    })
}

/// Gets a timestamp. Returns `None` after an error or a timeout.
async fn timestamp(world: &mut World, placement: &PlacementClient) -> Option<u64> {
    let drawn = world.drive(timeout(REQUEST_TIMEOUT, placement.tso(1))).await;
    Some(drawn.ok()?.ok()?.0)
}

#[test]
fn timestamps_advance_after_power_loss_on_a_stalled_disk_and_a_clock_set_back() {
    within(async |world: &mut World| {
        let (member, before) = (Host::member(0), placement(world, 0).await);
        stall(world, member);
        // Long enough to pass the durable timestamp limit, but not the window after it.
        world.drive(sleep(Duration::from_secs(4))).await;
        let earlier = timestamp(world, &before).await;
        world.crash(member, Crash::Power, DOWN);
        world.machines[&member].clock.set_ahead_ms(-60_000);
        let after = placement(world, 1).await;
        let later = timestamp(world, &after).await.expect("the member serves again");
        assert!(earlier.is_none_or(|earlier| earlier < later));
    })
}

fn disk(world: &World, host: Host) -> PathBuf {
    world.machines[&host].disk().path()
}

#[test]
fn a_store_does_not_start_from_an_older_copy_of_its_directory() {
    within(async |world: &mut World| {
        let host = Host::store(1);
        let aside = world.env.root.join("aside");
        assert!(world.machines[&host].on().is_some(), "it has started");
        world.crash(host, Crash::Process, DOWN);
        copy(&disk(world, host), &aside).expect("it is copied");
        world.drive(sleep(START)).await;
        assert!(world.machines[&host].on().is_some(), "it has started again");
        world.crash(host, Crash::Process, DOWN);
        let directory = disk(world, host);
        fs::remove_dir_all(&directory).expect("it is removed");
        copy(&aside, &directory).expect("it is put back");
        // Poll often: a store that did start might soon stop again, when others reveal that it has
        // lost data.
        let until = Instant::now() + DOWN + START;
        while Instant::now() < until {
            world.drive(sleep(Duration::from_millis(10))).await;
            assert!(world.machines[&host].on().is_none(), "it started from the older copy");
        }
    })
}
