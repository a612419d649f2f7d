//! Requests of backup tools, and of clients that share settings and key spaces.

use bytes::Bytes;
use esker_client::RegionInfo;
use esker_rpc::proto::esker as wire;
use esker_rpc::proto::keyspacepb::{
    CreateKeyspaceRequest, LookupKeyspaceRequest, UpdateKeyspaceStateRequest,
};
use esker_rpc::proto::metapb::StoreLabel;
use esker_rpc::proto::pdpb::*;

use super::{Call, UNKNOWN_STORE, one};

/// What is asked of stores and rules.
fn placement(cluster_id: u64, region: &RegionInfo) -> Vec<Call> {
    let header = || Some(RequestHeader { cluster_id, ..Default::default() });
    let range = &region.region.range;
    let (start_key, end_key) = (range.start().clone(), range.end().cloned().unwrap_or_default());
    // No store has this label, so the rule is refused unless it has lost that.
    let nowhere = wire::LabelConstraint {
        key: "zone".into(),
        test: wire::LabelTest::In.into(),
        values: vec!["nowhere".into()],
    };
    let rule = wire::PlacementRule {
        name: "odd".into(),
        keys: Some(wire::KeyBounds { start_key, end_key }),
        parts: vec![wire::RulePart { kind: 0, count: 3, on: vec![nowhere] }],
        ..Default::default()
    };
    vec![
        one("/esker.PlacementAdmin/GcStatus", wire::GcStatusRequest { header: header() }),
        one(
            "/esker.PlacementAdmin/HoldSnapshots",
            wire::HoldSnapshotsRequest { header: header(), client_id: 1, oldest_ts: Some(7) },
        ),
        one("/esker.PlacementAdmin/MapFaults", wire::MapFaultsRequest { header: header() }),
        one(
            "/esker.PlacementAdmin/Rules",
            wire::RulesRequest { header: header(), with_regions: true },
        ),
        one(
            "/esker.PlacementAdmin/SetRule",
            wire::SetRuleRequest { header: header(), rule: Some(rule), ..Default::default() },
        ),
        one(
            "/esker.PlacementAdmin/RemoveRule",
            wire::RemoveRuleRequest { header: header(), name: "odd".into() },
        ),
        one(
            "/esker.PlacementAdmin/SetStore",
            wire::SetStoreRequest {
                header: header(),
                store_id: UNKNOWN_STORE,
                labels: vec![StoreLabel { key: "zone".into(), value: "a".into() }],
                ..Default::default()
            },
        ),
        one(
            "/esker.PlacementAdmin/RetireStore",
            wire::RetireStoreRequest {
                header: header(),
                store_id: UNKNOWN_STORE,
                how: wire::Retirement::Cancel.into(),
                ..Default::default()
            },
        ),
    ]
}

pub fn calls(cluster_id: u64, region: &RegionInfo) -> Vec<Call> {
    let header = || Some(RequestHeader { cluster_id, ..Default::default() });
    // Regions with acknowledged writes are split, too, which does not hurt these.
    let keys = || vec![Bytes::from([&region.region.range.start()[..], b"y-cut"].concat())];
    let scope = || Some(KeyspaceScope { keyspace_id: Some(u32::MAX) });
    let path = || "/shared".to_owned();
    let item = GlobalConfigItem { name: "a".into(), payload: "1".into(), ..Default::default() };
    let mut calls = placement(cluster_id, region);
    calls.extend([
        one(
            "/pdpb.PD/SplitRegions",
            SplitRegionsRequest { header: header(), split_keys: keys(), ..Default::default() },
        ),
        one(
            "/pdpb.PD/SplitAndScatterRegions",
            SplitAndScatterRegionsRequest {
                header: header(),
                split_keys: keys(),
                ..Default::default()
            },
        ),
        one(
            "/pdpb.PD/StoreGlobalConfig",
            StoreGlobalConfigRequest { changes: vec![item], config_path: path() },
        ),
        one(
            "/pdpb.PD/LoadGlobalConfig",
            LoadGlobalConfigRequest { names: vec!["a".into()], config_path: path() },
        ),
        one(
            "/pdpb.PD/WatchGlobalConfig",
            WatchGlobalConfigRequest { config_path: path(), revision: 1 },
        ),
        one(
            "/pdpb.PD/AdvanceTxnSafePoint",
            AdvanceTxnSafePointRequest { header: header(), keyspace_scope: scope(), target: 7 },
        ),
        one(
            "/pdpb.PD/AdvanceGCSafePoint",
            AdvanceGcSafePointRequest { header: header(), keyspace_scope: scope(), target: 7 },
        ),
        one(
            "/pdpb.PD/SetGCBarrier",
            SetGcBarrierRequest {
                header: header(),
                keyspace_scope: scope(),
                barrier_id: "backup".into(),
                barrier_ts: 7,
                ttl_seconds: 1,
            },
        ),
        one(
            "/pdpb.PD/DeleteGCBarrier",
            DeleteGcBarrierRequest {
                header: header(),
                keyspace_scope: scope(),
                barrier_id: "backup".into(),
            },
        ),
        one(
            "/pdpb.PD/GetGCState",
            GetGcStateRequest { header: header(), keyspace_scope: scope(), ..Default::default() },
        ),
        one(
            "/pdpb.PD/SetExternalTimestamp",
            SetExternalTimestampRequest { header: header(), timestamp: 7 },
        ),
        one("/pdpb.PD/GetExternalTimestamp", GetExternalTimestampRequest { header: header() }),
        one(
            "/keyspacepb.Keyspace/LookupKeyspace",
            LookupKeyspaceRequest { header: header(), name: "DEFAULT".into() },
        ),
        one(
            "/keyspacepb.Keyspace/CreateKeyspace",
            CreateKeyspaceRequest { header: header(), name: "DEFAULT".into() },
        ),
        one(
            "/keyspacepb.Keyspace/UpdateKeyspaceState",
            UpdateKeyspaceStateRequest { header: header(), id: Some(0), state: 1 },
        ),
    ]);
    calls
}
