//! Tests that each deprecated name and its standard successor agree.

#![allow(deprecated)]

use std::any::TypeId;

use esker::client::proto::esker::Retirement;
use esker::client::{AdminClient, Dialer, admin};
use esker::model::{self, PeerChange, PeerId, PeerLocation, StoreId};
use esker::{ClientError, Node, NodeSettings, PlacementClient};

use crate::common::process::{MAX_WAIT, run};

/// Makes the same call under two names, and compares the results, errors included.
macro_rules! assert_agree {
    ($client:expr, $old:ident, $new:ident, $($argument:expr),*) => {
        assert_eq!(
            format!("{:?}", $client.$old($($argument),*).await),
            format!("{:?}", $client.$new($($argument),*).await),
            stringify!($old),
        )
    };
}

async fn start_node() -> (Node, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    (Node::builder().data_dir(directory.path()).start().await.unwrap(), directory)
}

#[test]
fn old_types_and_constants_are_the_new_ones() {
    assert_eq!(TypeId::of::<model::Seat>(), TypeId::of::<PeerLocation>());
    assert_eq!(TypeId::of::<model::order::Order>(), TypeId::of::<model::SchedulingCommand>());
    assert_eq!(TypeId::of::<model::order::Action>(), TypeId::of::<model::scheduling::Action>());
    assert_eq!(TypeId::of::<admin::Losses>(), TypeId::of::<admin::UnsafeRecoveryPlan>());
    assert_eq!(model::RESTING_CLAIM_MS, model::QUIESCENT_REPORT_TTL_MS);
    assert_eq!(model::limits::MAX_EPOCH_LEAP, model::limits::MAX_EPOCH_JUMP);
    let change = PeerChange::Remove(model::Seat { peer: PeerId(1), store: StoreId(2) });
    assert_eq!(change.seat(), change.location());
}

#[test]
fn old_and_new_node_settings_set_the_same_field() {
    let with = |name: &str, value: &str| {
        let mut settings = NodeSettings::default();
        settings.set(name, value).unwrap();
        assert_ne!(settings.config, NodeSettings::default().config, "{name}");
        settings.config
    };
    assert_eq!(with("unread-answers-mib", "1024"), with("response-quota-mib", "1GiB"));
    assert_eq!(with("idle-regions-rest", "0"), with("quiesce-idle-regions", "false"));
}

#[tokio::test(flavor = "multi_thread")]
async fn old_and_new_cluster_settings_share_their_value() {
    let (node, _directory) = start_node().await;
    let address = node.client().await.unwrap().placement().leader_address();
    let config = async |words: &[&str]| {
        let finished = run(&[&["config", "--placement", &address, "--json"], words].concat()).await;
        assert!(finished.status.success(), "{finished:?}");
        finished.output
    };
    for (old, new) in
        [("region-rest-ms", "region-cooldown-ms"), ("merge-rest-ms", "merge-cooldown-ms")]
    {
        for (written, read, value) in [(old, new, "71234"), (new, old, "85678")] {
            config(&["set", written, value]).await;
            let shown = config(&["show", read]).await;
            assert!(shown.contains(value), "{read}: {shown}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_and_new_client_methods_return_the_same() -> Result<(), ClientError> {
    let (node, _directory) = start_node().await;
    let kv = node.client().await.unwrap();
    kv.put("a", "1").await?;
    kv.put("b", "2").await?;
    assert_eq!(kv.reverse_scan("c", "a", 9).await?[0].0, "b");
    assert_agree!(kv, reverse_scan, scan_reverse, "c", "a", 9);

    let (placement, cluster) = (kv.placement(), Some(kv.placement().cluster_id()));
    let endpoints = vec![placement.leader_address()];
    let old =
        PlacementClient::connect_as_of(Dialer::default(), endpoints, cluster, MAX_WAIT).await?;
    assert_eq!(old.beside([]).cluster_id(), placement.with_local_oracles([]).cluster_id());
    assert_eq!(old.map_faults().await?.disputes, placement.check_region_map().await?.disputes);
    let (before, after) =
        (old.scheduling(None).await?, placement.configure_scheduling(None).await?);
    assert!(!before.settings.is_empty() && before.settings == after.settings);

    // These calls name a store that does not exist, so that the first changes nothing for the second.
    let (admin, unknown) = (AdminClient::new(placement.clone()), StoreId(999));
    let region = placement.region_by_key(esker::Bytes::from("a")).await?.unwrap().region.id;
    assert_agree!(placement, retire_store, decommission_store, unknown, Retirement::Drain, None);
    assert_agree!(placement, set_store, set_store_labels, unknown, Vec::new(), true);
    assert_agree!(admin, retire_store, decommission_store, unknown, Retirement::Drain, None);
    assert_agree!(admin, set_store, set_store_labels, unknown, Vec::new(), true);
    assert_agree!(admin, losses, plan_unsafe_recovery, &[unknown]);
    assert_agree!(admin, give_up_stores, remove_failed_stores, &[unknown]);
    assert_agree!(admin, moves, plan_moves, region, &[(unknown, unknown)]);
    node.stop().await;
    Ok(())
}
