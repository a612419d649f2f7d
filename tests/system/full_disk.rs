//! Three real nodes, some of them on a small disk that another program fills. What they cannot take they
//! refuse, the others go on, and all is well again when there is space.
#![cfg(target_os = "linux")]

pub mod disk;

use crate::common::cluster::{Cluster, Node, Nodes};
use crate::common::load::{self, Load};
use crate::common::process::{MAX_WAIT, run};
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
const AVAILABLE_BYTES: u64 = 32 << 20;

/// Starts the nodes, the last `on_disk` of them on the small disk. The first node, which is not among
/// them, is the placement member.
async fn start(disk: &SmallDisk, on_disk: usize) -> Cluster {
    let mut nodes = Nodes::new(NODES, 1).with_settings(SETTINGS);
    for (number, node) in nodes.iter_mut().enumerate().skip(NODES - on_disk) {
        node.data_dir = disk.path().join(number.to_string());
    }
    let cluster = Cluster::of(nodes).await;
    cluster.operator.split(load::split_keys(REGIONS), NODES, MAX_WAIT).await;
    cluster
}

/// Waits until the node leads as many regions as `is_meant`.
async fn leads(cluster: &Cluster, node: usize, is_meant: impl Fn(usize) -> bool) {
    let store = cluster.stores[node];
    eventually("the leaders move", MAX_WAIT, async || {
        let regions = cluster.operator.regions().await;
        let is_its =
            |region: &&RegionInfo| region.leader.is_some_and(|leader| leader.store.0 == store);
        let led = regions.iter().filter(is_its).count();
        if is_meant(led) { Ok(()) } else { Err(format!("it leads {led}")) }
    })
    .await;
}

/// Has the node lead the region of a key.
async fn let_lead(cluster: &Cluster, node: usize, key: &'static str) {
    let store = cluster.stores[node];
    eventually("the node leads the region", MAX_WAIT, async || {
        let found = cluster.operator.placement().calls().region_by_key(key.into()).await;
        let region = found.map_err(|error| error.to_string())?.ok_or("no region")?;
        if region.leader.is_some_and(|leader| leader.store.0 == store) {
            return Ok(());
        }
        cluster.operator.transfer_leader(&region, store).await?;
        Err(format!("another leads: {region:?}"))
    })
    .await;
}

/// Waits until an operator sees that so many disks are full.
async fn lists_full(cluster: &Cluster, wanted: usize) {
    eventually("the list of stores says so", MAX_WAIT, async || {
        let listed = run(&["store", "list", "--placement", &cluster.nodes[0].address]).await;
        if listed.output.matches("disk full").count() == wanted {
            Ok(())
        } else {
            Err(format!("{listed:?}"))
        }
    })
    .await;
}

/// Demands that no node has stopped, and that every replica has everything.
async fn are_well(cluster: &mut Cluster) {
    lists_full(cluster, 0).await;
    cluster.operator.replicas_are_equal(NODES, MAX_WAIT).await;
    cluster.nodes.iter_mut().for_each(Node::assert_running);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces: mounts a tmpfs"]
async fn a_store_with_a_full_disk_sheds_its_leaders_and_catches_up_when_space_is_free() {
    let _alone = alone().await;
    let disk = SmallDisk::mount();
    let mut cluster = start(&disk, 1).await;
    let full = NODES - 1;
    leads(&cluster, full, |led| led > 0).await;
    let client = cluster.operator.kv().clone();
    let load = Load::start(&client, WRITERS);
    load.acknowledges(SOME_WRITES).await;

    disk.leave(AVAILABLE_BYTES);
    lists_full(&cluster, 1).await;
    leads(&cluster, full, |led| led == 0).await;
    load.acknowledges(SOME_WRITES).await;
    // To the last byte: what the store itself has to write waits.
    disk.leave(0);
    load.acknowledges(SOME_WRITES).await;

    disk.free_space();
    load.acknowledges(SOME_WRITES).await;
    let outcome = load.stop().await;
    assert_eq!(outcome.errors, [""; 0], "an error reached a writer");
    outcome.assert_kept(&client).await;
    are_well(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces: mounts a tmpfs"]
async fn where_two_of_three_disks_are_full_published_clients_are_told_so_and_can_still_delete() {
    let _alone = alone().await;
    let disk = SmallDisk::mount();
    let mut cluster = start(&disk, 2).await;
    let client = RawClient::new(vec![cluster.nodes[0].address.clone()]).await.expect("it connects");
    let put = async |client: &RawClient, key: &str| {
        client.put(key.to_owned(), "value".to_owned()).await.map_err(|error| format!("{error:?}"))
    };
    let get = async |key: &str| client.get(key.to_owned()).await.expect("it is read");
    for key in ["kept", "deleted"] {
        put(&client, key).await.expect("there is space");
    }

    disk.leave(AVAILABLE_BYTES);
    lists_full(&cluster, 2).await;
    let few_retries = client.with_backoff(Backoff::no_backoff());
    eventually("a write is refused", MAX_WAIT, async || match put(&few_retries, "refused").await {
        Err(error) if error.contains("disk_full: Some") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(get("kept").await.as_deref(), Some(&b"value"[..]));
    client.delete("deleted".to_owned()).await.expect("that needs no space");
    assert_eq!(get("deleted").await, None);
    for node in 0..NODES {
        let_lead(&cluster, node, "kept").await;
    }

    disk.free_space();
    eventually("there is space", MAX_WAIT, async || put(&client, "later").await).await;
    for (key, is_there) in [("kept", true), ("deleted", false), ("later", true)] {
        assert_eq!(get(key).await.is_some(), is_there, "{key}");
    }
    are_well(&mut cluster).await;
}
