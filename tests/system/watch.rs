//! Watches of raw and transactional keys, by Esker's client and by `esker watch`, against real
//! clusters. The cluster simulator has them under every fault.

mod command;
mod limits;
mod range_deletion;
mod raw;
mod transactions;

use esker::watch::{Change, Event, Watch};
use esker::{AdminClient, Bytes, Cluster, ClusterOptions, PlacementClient};
use esker_model::{KeyRange, StoreId};
use tokio::time::timeout;

use crate::common::eventually;
use crate::common::http::metric;
use crate::common::process::MAX_WAIT;

async fn start(stores: u32) -> Cluster {
    let options = ClusterOptions { stores, placements: 1, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await.expect("the cluster starts");
    cluster.ready().await.expect("its regions have their replicas");
    cluster
}

async fn await_metric(address: &str, name: &str, is_due: impl Fn(f64) -> bool) {
    eventually(name, MAX_WAIT, async || match metric(address, name).await {
        Some(value) if is_due(value) => Ok(()),
        value => Err(format!("{value:?}")),
    })
    .await;
}

async fn next(watch: &mut Watch) -> Event {
    timeout(MAX_WAIT, watch.next()).await.expect("an event comes").expect("the watch goes on")
}

/// The next event that is no resolved timestamp, which must be a change.
async fn next_change(watch: &mut Watch) -> Change {
    loop {
        match next(watch).await {
            Event::Change(change) => return change,
            Event::Resolved(_) => {}
            other => panic!("a change was due, and {other:?} came"),
        }
    }
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::new(start.into(), Some(end.into())).expect("the end is above the start")
}

/// Has another store lead the region of this stored key.
async fn move_leader(placement: &PlacementClient, key: Bytes) {
    let admin = AdminClient::new(placement.clone());
    eventually("the leader moves", MAX_WAIT, async || {
        let found = placement
            .calls()
            .region_by_key(key.clone())
            .await
            .map_err(|error| error.to_string())?;
        let found = found.ok_or("there is no region")?;
        let leader = found.leader.ok_or("it has no leader")?.store;
        let mut stores = found.region.peers.iter().map(|peer| peer.store);
        let to: StoreId = stores.find(|store| *store != leader).ok_or("it has one replica")?;
        let moved = admin.transfer_leader(found.region.id, to, MAX_WAIT).await;
        moved.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

/// Merges the region of one stored key into that of another.
async fn merge(placement: &PlacementClient, source: Bytes, target: Bytes) {
    let admin = AdminClient::new(placement.clone());
    eventually("the regions merge", MAX_WAIT, async || {
        let mut ids = Vec::new();
        for key in [&source, &target] {
            let found =
                placement.calls().region_by_key(key.clone()).await.map_err(|it| it.to_string())?;
            ids.push(found.ok_or("there is no region")?.region.id);
        }
        let merged = admin.merge_region(ids[0], ids[1], MAX_WAIT).await;
        merged.map(drop).map_err(|error| error.to_string())
    })
    .await;
}
