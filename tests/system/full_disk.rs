//! Three real nodes, some of them on a small disk that another program fills. What they cannot take they
//! refuse, the others go on, and all is well again when there is room.
#![cfg(target_os = "linux")]

mod disk;

use crate::common::load::{self, Load};
use crate::common::operator::Operator;
use crate::common::process::{PATIENCE, Process, free_address, run};
use crate::common::{alone, eventually};
use disk::SmallDisk;
use esker_client::RegionInfo;
use tikv_client::{Backoff, RawClient};

const NODES: usize = 3;
const REGIONS: u64 = 4;
const WRITERS: u64 = 4;
const SOME_WRITES: u64 = 100;

/// Small memtables, and a reserve for a small disk.
const SETTINGS: &str = "memory-mib = 512\nreserve-space-mib = 64\n";

/// What is left of a disk that is full, but for the reserve.
const LEFT: u64 = 32 << 20;

struct Nodes {
    addresses: Vec<String>,
    processes: Vec<Process>,
    operator: Operator,
    /// Where the last nodes live.
    disk: SmallDisk,
    _root: tempfile::TempDir,
}

impl Nodes {
    /// Starts the nodes, so many of them on the small disk. The first, which is not among them, runs the
    /// placement driver.
    async fn start(disk: SmallDisk, on_disk: usize) -> Nodes {
        let root = tempfile::tempdir().expect("a temporary directory");
        let config = root.path().join("settings");
        std::fs::write(&config, SETTINGS).expect("they are written");
        let more = ["--config", config.to_str().expect("a plain name")];
        let addresses: Vec<String> = (0..NODES).map(|_| free_address()).collect();
        let join = addresses[..1].to_vec();
        let start = |(node, address): (usize, &String)| {
            let folder = if node + on_disk < NODES { root.path() } else { disk.path() };
            Process::node_with(&folder.join(node.to_string()), address, &join, &more)
        };
        let processes = addresses.iter().enumerate().map(start).collect();
        let operator = Operator::connect(&join).await;
        operator.whole(NODES, PATIENCE).await;
        operator.split(load::split_keys(REGIONS), NODES, PATIENCE).await;
        Nodes { addresses, processes, operator, disk, _root: root }
    }

    /// Waits until the node leads as many regions as `is_meant`.
    async fn leads(&self, node: usize, is_meant: impl Fn(usize) -> bool) {
        let store = self.operator.store_at(&self.addresses[node]).await;
        eventually("the leaders move", PATIENCE, async || {
            let regions = self.operator.regions().await;
            let is_its =
                |region: &&RegionInfo| region.leader.is_some_and(|leader| leader.store.0 == store);
            let led = regions.iter().filter(is_its).count();
            if is_meant(led) { Ok(()) } else { Err(format!("it leads {led}")) }
        })
        .await;
    }

    /// Has the node lead the region of a key.
    async fn let_lead(&self, node: usize, key: &'static str) {
        let store = self.operator.store_at(&self.addresses[node]).await;
        eventually("the node leads the region", PATIENCE, async || {
            let found = self.operator.placement().region_by_key(key.into()).await;
            let region = found.map_err(|error| error.to_string())?.ok_or("no region")?;
            if region.leader.is_some_and(|leader| leader.store.0 == store) {
                return Ok(());
            }
            self.operator.transfer_leader(&region, store).await?;
            Err(format!("another leads: {region:?}"))
        })
        .await;
    }

    /// Waits until an operator sees that so many disks are full.
    async fn lists_full(&self, wanted: usize) {
        eventually("the list of stores says so", PATIENCE, async || {
            let listed = run(&["store", "list", "--placement", &self.addresses[0]]).await;
            match listed.output.matches("disk full").count() == wanted {
                true => Ok(()),
                false => Err(format!("{listed:?}")),
            }
        })
        .await;
    }

    /// Demands that nobody has given up, and that every replica has everything.
    async fn are_well(&mut self) {
        self.lists_full(0).await;
        self.operator.replicas_are_equal(NODES, PATIENCE).await;
        for process in &mut self.processes {
            assert!(process.is_running(), "{}", process.log());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_disk_is_full_gives_its_leaders_away_and_catches_up_when_there_is_room() {
    let Some(disk) = SmallDisk::mount() else { return };
    let _alone = alone().await;
    let mut nodes = Nodes::start(disk, 1).await;
    let full = NODES - 1;
    nodes.leads(full, |led| led > 0).await;
    let client = nodes.operator.kv().clone();
    let load = Load::start(&client, WRITERS);
    load.acknowledges(SOME_WRITES).await;

    nodes.disk.leave(LEFT);
    nodes.lists_full(1).await;
    nodes.leads(full, |led| led == 0).await;
    load.acknowledges(SOME_WRITES).await;
    // To the last byte: what the store itself has to write waits.
    nodes.disk.leave(0);
    load.acknowledges(SOME_WRITES).await;

    nodes.disk.make_room();
    load.acknowledges(SOME_WRITES).await;
    let outcome = load.stop().await;
    assert_eq!(outcome.errors, [""; 0], "an error reached a writer");
    outcome.assert_kept(&client).await;
    nodes.are_well().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn where_two_of_three_disks_are_full_published_clients_are_told_so_and_can_still_delete() {
    let Some(disk) = SmallDisk::mount() else { return };
    let _alone = alone().await;
    let mut nodes = Nodes::start(disk, 2).await;
    let client = RawClient::new(vec![nodes.addresses[0].clone()]).await.expect("it connects");
    let put = async |client: &RawClient, key: &str| {
        client.put(key.to_owned(), "value".to_owned()).await.map_err(|error| format!("{error:?}"))
    };
    let get = async |key: &str| client.get(key.to_owned()).await.expect("it is read");
    for key in ["kept", "deleted"] {
        put(&client, key).await.expect("there is room");
    }

    nodes.disk.leave(LEFT);
    nodes.lists_full(2).await;
    let impatient = client.with_backoff(Backoff::no_backoff());
    eventually("a write is refused", PATIENCE, async || match put(&impatient, "refused").await {
        Err(error) if error.contains("disk_full: Some") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(get("kept").await.as_deref(), Some(&b"value"[..]));
    client.delete("deleted".to_owned()).await.expect("that needs no room");
    assert_eq!(get("deleted").await, None);
    for node in 0..NODES {
        nodes.let_lead(node, "kept").await;
    }

    nodes.disk.make_room();
    eventually("there is room", PATIENCE, async || put(&client, "later").await).await;
    for (key, is_there) in [("kept", true), ("deleted", false), ("later", true)] {
        assert_eq!(get(key).await.is_some(), is_there, "{key}");
    }
    nodes.are_well().await;
}
