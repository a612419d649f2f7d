//! The cluster version: when it advances, and what it allows and refuses.

use std::time::Duration;

use esker_model::ClusterVersion;
use esker_rpc::proto::upgradepb::upgrade_client::UpgradeClient;
use esker_rpc::proto::upgradepb::{
    GetClusterVersionRequest, GetClusterVersionResponse, SyncStoreRequest,
};
use esker_rpc::proto::{metapb, pdpb};
use esker_rpc::version::{HOLD_NAME, HOLD_PATH};
use prost::Message;
use tonic::transport::Channel;

use crate::server::{Served, error_of, region_message, store_message};
use crate::{alone, bootstrapped, pair};

const OLD: u32 = ClusterVersion::V0_2.to_bits();
const LATEST: u32 = ClusterVersion::LATEST.to_bits();
const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// Reports that span several of the leader's attempts to advance.
const MANY_REPORTS: usize = 20;

fn store(id: u64, release: &str) -> metapb::Store {
    metapb::Store { version: release.to_owned(), ..store_message(id) }
}

/// Bootstraps with store 1 of release 0.2.0.
async fn bootstrap_old(pd: &mut Served) {
    assert_eq!(pd.alloc(3).await, 3);
    let (store, region) = (Some(store(1, "0.2.0")), Some(region_message(2, &[(3, 1)], 1)));
    let request = pdpb::BootstrapRequest { header: pd.header(), store, region };
    assert_eq!(error_of(&pd.client.bootstrap(request).await.unwrap().into_inner().header), None);
}

async fn client(pd: &Served) -> UpgradeClient<Channel> {
    UpgradeClient::connect(format!("http://{}", pd.address)).await.unwrap()
}

async fn status(pd: &Served) -> GetClusterVersionResponse {
    let request = GetClusterVersionRequest { header: pd.header() };
    client(pd).await.get_cluster_version(request).await.unwrap().into_inner()
}

/// Reports as a store does. Returns the version and the floor.
async fn sync(pd: &Served, store_id: u64, sealed: u32) -> (u32, u32) {
    tokio::time::sleep(REPORT_INTERVAL).await;
    let request = SyncStoreRequest { header: pd.header(), store_id, sealed };
    let response = client(pd).await.sync_store(request).await.unwrap().into_inner();
    assert_eq!(error_of(&response.header), None);
    (response.version, response.floor)
}

async fn assert_stays(pd: &Served, expected: (u32, u32)) {
    for _ in 0..MANY_REPORTS {
        assert_eq!(sync(pd, 1, OLD).await, expected);
    }
}

/// Reports for store 1 until the version and the floor are as expected.
async fn sync_until(pd: &Served, sealed: u32, expected: (u32, u32)) {
    let reached = async { while sync(pd, 1, sealed).await != expected {} };
    tokio::time::timeout(Duration::from_secs(30), reached).await.expect("the version advances");
}

/// Upgrades store 1, and waits until the version has advanced.
async fn upgrade(pd: &mut Served) {
    assert_eq!(pd.put_store(store(1, THIS_RELEASE)).await, None);
    sync_until(pd, OLD, (OLD, LATEST)).await;
    sync_until(pd, LATEST, (LATEST, LATEST)).await;
}

async fn hold(pd: &mut Served, kind: pdpb::EventType) {
    let name = HOLD_NAME.to_owned();
    let changes = vec![pdpb::GlobalConfigItem { name, kind: kind.into(), ..Default::default() }];
    let request = pdpb::StoreGlobalConfigRequest { changes, config_path: HOLD_PATH.to_owned() };
    pd.client.store_global_config(request).await.unwrap();
}

#[tokio::test]
async fn a_new_cluster_starts_at_the_latest_version_and_refuses_an_older_store() {
    let (_, _, mut pd) = bootstrapped().await;
    assert_eq!(status(&pd).await.version, LATEST);
    let id = pd.alloc(1).await;
    let (kind, why) = pd.put_store(store(id, "0.2.0")).await.expect("a refusal");
    assert_eq!(kind, pdpb::ErrorType::IncompatibleVersion);
    assert!(why.contains("runs Esker 0.2.0") && why.ends_with("or later"), "{why}");
}

#[tokio::test]
async fn the_version_follows_the_floor_when_all_have_sealed_and_outlives_the_leader() {
    let (group, _, mut first, mut second) = pair().await;
    bootstrap_old(&mut first).await;
    assert_stays(&first, (OLD, OLD)).await;
    assert!(status(&first).await.waiting_for[0].contains("store 1 at store-1:20160 runs 0.2.0"));
    assert_eq!(first.put_store(store(1, THIS_RELEASE)).await, None);
    sync_until(&first, OLD, (OLD, LATEST)).await;

    group.elect(2);
    second.server.serving().await;
    assert_stays(&second, (OLD, LATEST)).await;
    assert!(status(&second).await.waiting_for[0].contains("has not sealed"));
    assert!(second.put_store(store(1, "0.2.0")).await.is_some(), "too late for a rollback");
    sync_until(&second, LATEST, (LATEST, LATEST)).await;

    group.elect(1);
    first.server.serving().await;
    let shown = first.json("/pd/api/v1/config/cluster-version").await;
    assert_eq!(shown, ClusterVersion::LATEST.to_string());
}

#[tokio::test]
async fn a_store_that_is_down_blocks_the_version_until_it_is_a_tombstone() {
    let (_, clock, mut pd) = alone().await;
    bootstrap_old(&mut pd).await;
    let down = pd.alloc(1).await;
    assert_eq!(pd.put_store(store(down, THIS_RELEASE)).await, None);
    assert_eq!(pd.put_store(store(1, THIS_RELEASE)).await, None);
    assert_stays(&pd, (OLD, OLD)).await;
    assert!(status(&pd).await.waiting_for[0].starts_with(&format!("store {down} ")));
    clock.advance_moment(10_000);
    assert_eq!(crate::remove_stores(&mut pd, &[down]).await, None);
    upgrade(&mut pd).await;
}

#[tokio::test]
async fn a_member_that_does_not_respond_blocks_the_version() {
    let (_, _, mut first, second) = pair().await;
    bootstrap_old(&mut first).await;
    second.freeze();
    assert_eq!(first.put_store(store(1, THIS_RELEASE)).await, None);
    for _ in 0..3 {
        assert_stays(&first, (OLD, OLD)).await;
    }
    assert!(status(&first).await.waiting_for[0].starts_with("placement member pd-2 "));
}

#[tokio::test]
async fn a_hold_keeps_the_rollback_open_until_it_is_released() {
    let (_, _, mut pd) = alone().await;
    bootstrap_old(&mut pd).await;
    hold(&mut pd, pdpb::EventType::Put).await;
    assert_eq!(pd.put_store(store(1, THIS_RELEASE)).await, None);
    assert_stays(&pd, (OLD, OLD)).await;
    assert_eq!(pd.put_store(store(1, "0.2.0")).await, None);
    hold(&mut pd, pdpb::EventType::Delete).await;
    upgrade(&mut pd).await;
}

#[tokio::test]
async fn a_store_of_release_0_1_is_refused_even_during_a_hold() {
    let (_, _, mut pd) = alone().await;
    bootstrap_old(&mut pd).await;
    hold(&mut pd, pdpb::EventType::Put).await;
    let (kind, why) = pd.put_store(store(1, "0.1.0")).await.expect("a refusal");
    assert_eq!(kind, pdpb::ErrorType::IncompatibleVersion);
    assert!(why.contains("runs Esker 0.1.0") && why.ends_with("or later"), "{why}");
}

#[tokio::test]
async fn a_store_of_release_0_1_that_still_runs_does_not_count_as_up() {
    let (group, _, mut first, mut second) = pair().await;
    bootstrap_old(&mut first).await;
    let key = [&b"pd/store/"[..], &1_u64.to_be_bytes()].concat();
    group.damage(&key, &[vec![1], store(1, "0.1.0").encode_to_vec()].concat());
    group.elect(2);
    second.server.serving().await;
    for refusal in [Some(pdpb::ErrorType::IncompatibleVersion), None] {
        let stats = Some(pdpb::StoreStats { store_id: 1, ..Default::default() });
        let request = pdpb::StoreHeartbeatRequest { header: second.header(), stats };
        let response = second.client.store_heartbeat(request).await.unwrap().into_inner();
        assert_eq!(error_of(&response.header).map(|(kind, _)| kind), refusal);
        assert_eq!(second.put_store(store(1, THIS_RELEASE)).await, None);
    }
}
