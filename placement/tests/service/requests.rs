//! Requests of clients and backup tools beside lookups: shared settings, key spaces, pre-splitting, and versions
//! that are to be kept.

use bytes::Bytes;
use esker_rpc::proto::{keyspacepb, pdpb};
use serde_json::json;
use tonic::{Code, Streaming};

use crate::server::{Served, error_of, region_message};
use crate::{NOON, alone, bootstrapped, heartbeat, next_command, pair, report, split_at_keys};

/// Where the settings of these tests are.
const PATH: &str = "/shared";

fn item(name: &str, value: &str) -> pdpb::GlobalConfigItem {
    let payload = Bytes::copy_from_slice(value.as_bytes());
    pdpb::GlobalConfigItem { name: name.to_owned(), payload, ..Default::default() }
}

async fn store(pd: &mut Served, changes: Vec<pdpb::GlobalConfigItem>) -> Result<(), tonic::Status> {
    let request = pdpb::StoreGlobalConfigRequest { changes, config_path: PATH.to_owned() };
    pd.client.store_global_config(request).await.map(|_| ())
}

/// All settings, as `name=value`, and their revision.
async fn load(pd: &mut Served) -> (Vec<String>, i64) {
    let request = pdpb::LoadGlobalConfigRequest { names: Vec::new(), config_path: PATH.to_owned() };
    let known = pd.client.load_global_config(request).await.expect("settings").into_inner();
    (shown(&known.items), known.revision)
}

fn shown(items: &[pdpb::GlobalConfigItem]) -> Vec<String> {
    let shown = |item: &pdpb::GlobalConfigItem| {
        format!("{}={}", item.name, String::from_utf8_lossy(&item.payload))
    };
    items.iter().map(shown).collect()
}

async fn watch(pd: &mut Served, revision: i64) -> Streaming<pdpb::WatchGlobalConfigResponse> {
    let request = pdpb::WatchGlobalConfigRequest { config_path: PATH.to_owned(), revision };
    pd.client.watch_global_config(request).await.expect("a stream").into_inner()
}

#[tokio::test]
async fn settings_outlive_the_leader_and_who_watches_them_hears_of_every_change() {
    let (group, _, mut first, mut second) = pair().await;
    store(&mut first, vec![item("a", "1"), item("b", "2")]).await.unwrap();
    let (known, revision) = load(&mut first).await;
    assert_eq!(known, ["/shared/a=1", "/shared/b=2"]);
    // The change comes between the look and the watch.
    store(&mut first, vec![item("a", "3")]).await.unwrap();
    let mut changes = watch(&mut first, revision + 1).await;
    let news = changes.message().await.unwrap().expect("a change");
    assert_eq!(
        (shown(&news.changes), news.revision),
        (vec!["/shared/a=3".to_owned()], revision + 1)
    );
    let refused = store(&mut first, vec![item("c", "4"), item("..", "5")]).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);

    group.elect(2);
    second.server.serving().await;
    assert_eq!(changes.message().await.unwrap_err().code(), Code::Unavailable);
    // The next leader does not know what has changed since then, and says so.
    let mut changes = watch(&mut second, revision + 1).await;
    let received = changes.message().await.unwrap().expect("a response");
    let (kind, why) = error_of(&received.header).expect("an error");
    assert_eq!(kind, pdpb::ErrorType::DataCompacted, "{why}");
    let (known, revision) = load(&mut second).await;
    assert_eq!(known, ["/shared/a=3", "/shared/b=2"]);
    let mut changes = watch(&mut second, revision).await;
    let gone = pdpb::GlobalConfigItem { kind: pdpb::EventType::Delete.into(), ..item("b", "") };
    store(&mut second, vec![gone]).await.unwrap();
    let news = changes.message().await.unwrap().expect("a change").changes;
    assert_eq!((news[0].name.as_str(), news[0].kind()), ("/shared/b", pdpb::EventType::Delete));
    assert_eq!(load(&mut second).await.0, ["/shared/a=3"]);
}

fn states(keyspaces: &[keyspacepb::KeyspaceMeta]) -> Vec<(u32, &str, &str)> {
    let state = |known: &keyspacepb::KeyspaceMeta| known.state().as_str_name();
    keyspaces.iter().map(|known| (known.id.unwrap(), known.name.as_str(), state(known))).collect()
}

#[tokio::test]
async fn key_spaces_are_made_and_disabled_and_the_next_leader_knows_them() {
    let (group, _, mut first, mut second) = pair().await;
    let request = keyspacepb::WatchKeyspacesRequest { header: first.header() };
    let mut changes = first.keyspaces.watch_keyspaces(request).await.unwrap().into_inner();
    let known = changes.message().await.unwrap().expect("all of them").keyspaces;
    assert_eq!(states(&known), [(0, "DEFAULT", "ENABLED")]);
    let body = json!({ "name": "shop", "config": { "owner": "sales" } });
    let (status, made) = first.send("POST", "/pd/api/v2/keyspaces", body.clone()).await;
    assert_eq!((status, made["id"].as_u64()), (200, Some(1)), "{made}");
    let (status, again) = first.send("POST", "/pd/api/v2/keyspaces", body).await;
    assert_eq!((status, &again["type"]), (409, &json!("DUPLICATED_ENTRY")), "{again}");
    let news = changes.message().await.unwrap().expect("a change").keyspaces;
    assert_eq!(states(&news), [(1, "shop", "ENABLED")]);

    let disable = keyspacepb::UpdateKeyspaceStateRequest {
        header: first.header(),
        id: Some(1),
        state: keyspacepb::KeyspaceState::Disabled.into(),
    };
    let response = first.keyspaces.update_keyspace_state(disable).await.unwrap().into_inner();
    assert_eq!(error_of(&response.header), None);
    let news = changes.message().await.unwrap().expect("a change").keyspaces;
    assert_eq!(states(&news), [(1, "shop", "DISABLED")]);

    group.elect(2);
    second.server.serving().await;
    let request =
        keyspacepb::GetAllKeyspacesRequest { header: second.header(), ..Default::default() };
    let known = second.keyspaces.get_all_keyspaces(request).await.unwrap().into_inner().keyspaces;
    assert_eq!(states(&known), [(0, "DEFAULT", "ENABLED"), (1, "shop", "DISABLED")]);
    assert_eq!(known[1].config["owner"], "sales");
}

#[tokio::test]
async fn regions_are_split_at_keys_before_a_load_comes() {
    let (_, _, mut pd) = bootstrapped().await;
    // The parts below have ids that were given.
    pd.alloc(100).await;
    let whole = region_message(2, &[(3, 1)], 1);
    let (reports, mut commands) = report(&mut pd, &whole).await;
    assert_eq!(error_of(&pd.region_of(b"a").await.header), None);
    let header = pd.header();
    let at = |split_keys: Vec<Bytes>| pdpb::SplitRegionsRequest {
        header: header.clone(),
        split_keys,
        ..Default::default()
    };
    for keys in [Vec::new(), vec![Bytes::new()], vec!["k".into(); 4_097]] {
        let refused = pd.client.split_regions(at(keys)).await.unwrap().into_inner();
        let (kind, _) = error_of(&refused.header).expect("an error");
        assert_eq!(kind, pdpb::ErrorType::InvalidValue);
    }
    let mut client = pd.client.clone();
    let request = at(["m", "c", "m"].map(Bytes::from).to_vec());
    let asked = tokio::spawn(async move { client.split_regions(request).await });
    let command = next_command(&mut commands).await.unwrap();
    let keys = command.split_region.expect("a split").keys;
    assert_eq!(keys, ["c", "m"]);
    for part in &split_at_keys(&whole, &keys, 10) {
        reports.send(heartbeat(&pd, part, 0)).await.unwrap();
    }
    let done = asked.await.unwrap().expect("a response").into_inner();
    assert_eq!((done.finished_percentage, done.regions_id), (100, vec![11, 2]));
}

#[tokio::test]
async fn regions_are_split_and_scattered_in_one_request() {
    let (_, _, mut pd) = bootstrapped().await;
    // The parts below have ids that were given.
    pd.alloc(100).await;
    // A region that lacks a replica is not scattered.
    let (status, body) = pd.send("POST", "/pd/api/v1/config", json!({ "max-replicas": 1 })).await;
    assert_eq!(status, 200, "{body}");
    let whole = region_message(2, &[(3, 1)], 1);
    let (reports, mut commands) = report(&mut pd, &whole).await;
    assert_eq!(error_of(&pd.region_of(b"a").await.header), None);
    let mut client = pd.client.clone();
    let request = pdpb::SplitAndScatterRegionsRequest {
        header: pd.header(),
        split_keys: vec!["m".into()],
        ..Default::default()
    };
    let asked = tokio::spawn(async move { client.split_and_scatter_regions(request).await });
    let keys = next_command(&mut commands).await.unwrap().split_region.expect("a split").keys;
    assert_eq!(keys, ["m"]);
    for part in &split_at_keys(&whole, &keys, 10) {
        reports.send(heartbeat(&pd, part, 0)).await.unwrap();
    }
    let done = asked.await.unwrap().expect("a response").into_inner();
    let percentages = (done.split_finished_percentage, done.scatter_finished_percentage);
    assert_eq!((percentages, done.regions_id), ((100, 100), vec![2]));
}

#[tokio::test]
async fn nothing_is_collected_that_a_barrier_keeps() {
    let (group, _, mut first, mut second) = pair().await;
    let header = first.header();
    let barrier = pdpb::SetGcBarrierRequest {
        header: header.clone(),
        barrier_id: "backup".to_owned(),
        barrier_ts: 20,
        ttl_seconds: 100,
        ..Default::default()
    };
    let response = first.client.set_gc_barrier(barrier).await.unwrap().into_inner();
    assert_eq!(error_of(&response.header), None);
    let to_30 = pdpb::AdvanceTxnSafePointRequest {
        header: header.clone(),
        target: 30,
        ..Default::default()
    };
    let moved = first.client.advance_txn_safe_point(to_30.clone()).await.unwrap().into_inner();
    assert_eq!((moved.old_txn_safe_point, moved.new_txn_safe_point), (0, 20));
    assert!(moved.blocker_description.contains("backup"), "{moved:?}");
    // Older clients have another name for the same point. It stops there, too, and stays.
    for (ttl, safe_point, is_refused) in [(i64::MAX, 30, false), (i64::MAX, 5, false), (0, 0, true)]
    {
        let request = pdpb::UpdateServiceGcSafePointRequest {
            header: header.clone(),
            service_id: "gc_worker".into(),
            ttl,
            safe_point,
        };
        let response =
            first.client.update_service_gc_safe_point(request).await.unwrap().into_inner();
        assert_eq!(error_of(&response.header).is_some(), is_refused, "{response:?}");
        assert!(is_refused || response.min_safe_point == 20, "{response:?}");
    }
    for (target, is_refused) in [(20, false), (21, true)] {
        let request = pdpb::AdvanceGcSafePointRequest {
            header: header.clone(),
            target,
            ..Default::default()
        };
        let response = first.client.advance_gc_safe_point(request).await.unwrap().into_inner();
        assert_eq!(error_of(&response.header).is_some(), is_refused, "{response:?}");
    }

    group.elect(2);
    second.server.serving().await;
    let request = pdpb::GetGcStateRequest { header: header.clone(), ..Default::default() };
    let state = second.client.get_gc_state(request).await.unwrap().into_inner().gc_state.unwrap();
    assert_eq!((state.txn_safe_point, state.gc_safe_point), (20, 20));
    assert_eq!((state.gc_barriers.len(), state.gc_barriers[0].barrier_ts), (1, 20));
    let body = second.json("/pd/api/v1/gc/safepoint").await;
    assert_eq!(body["service_gc_safe_points"][0]["service_id"], "backup");
    assert_eq!(body["gc_safe_point"], 20);
    let request = pdpb::DeleteGcBarrierRequest {
        header,
        barrier_id: "backup".to_owned(),
        ..Default::default()
    };
    let gone = second.client.delete_gc_barrier(request).await.unwrap().into_inner();
    assert_eq!(gone.deleted_barrier_info.expect("it was there").barrier_ts, 20);
    let moved = second.client.advance_txn_safe_point(to_30).await.unwrap().into_inner();
    assert_eq!(moved.new_txn_safe_point, 30);
}

/// Asks for a service's safe point, and returns the smallest of all.
async fn hold(pd: &mut Served, service: &'static str, ttl: i64, safe_point: u64) -> u64 {
    let (header, service_id) = (pd.header(), service.into());
    let request = pdpb::UpdateServiceGcSafePointRequest { header, service_id, ttl, safe_point };
    pd.client.update_service_gc_safe_point(request).await.unwrap().into_inner().min_safe_point
}

/// Asks for the GC safe point as older clients do, and returns the one that holds.
async fn collect(pd: &mut Served, safe_point: u64) -> u64 {
    let request = pdpb::UpdateGcSafePointRequest { header: pd.header(), safe_point };
    pd.client.update_gc_safe_point(request).await.unwrap().into_inner().new_safe_point
}

#[tokio::test]
async fn a_client_that_asks_no_service_collects_nothing_that_one_keeps_until_its_time_is_over() {
    let (_, clock, mut pd) = alone().await;
    assert_eq!(hold(&mut pd, "backup", 100, 20).await, 20);
    for (seconds, passed, safe_point) in [(99, 99, 20), (2, 101, 30)] {
        clock.advance_moment(seconds * 1_000);
        clock.set_wall_ms(NOON + passed * 1_000);
        assert_eq!(collect(&mut pd, 30).await, safe_point, "after {passed} s");
    }
}

#[tokio::test]
async fn no_service_is_promised_what_may_be_collected_already() {
    let (group, _, mut pd) = alone().await;
    assert_eq!(hold(&mut pd, "gc_worker", i64::MAX, 10).await, 10);
    assert_eq!(collect(&mut pd, 30).await, 30);
    assert_eq!(hold(&mut pd, "backup", 100, 20).await, 30);
    assert_eq!(group.count(b"pd/gc/service/backup"), 0);
}

#[tokio::test]
async fn a_clock_that_jumps_ends_no_barrier() {
    const YEAR: u64 = 365 * 24 * 3_600_000;
    let (_, clock, mut pd) = alone().await;
    let header = pd.header();
    let barrier = pdpb::SetGcBarrierRequest {
        header: header.clone(),
        barrier_id: "backup".to_owned(),
        barrier_ts: 20,
        ttl_seconds: 24 * 3_600,
        ..Default::default()
    };
    let response = pd.client.set_gc_barrier(barrier).await.unwrap().into_inner();
    assert_eq!(error_of(&response.header), None);
    clock.set_wall_ms(NOON + YEAR);
    let request = pdpb::AdvanceTxnSafePointRequest { header, target: 30, ..Default::default() };
    let moved = pd.client.advance_txn_safe_point(request.clone()).await.unwrap().into_inner();
    assert_eq!(moved.new_txn_safe_point, 20, "{moved:?}");

    // Nor when the timestamps follow it.
    while pd.timestamp(1).await.unwrap() >> 18 < NOON + YEAR {
        clock.advance_moment(10);
        tokio::task::yield_now().await;
    }
    let moved = pd.client.advance_txn_safe_point(request).await.unwrap().into_inner();
    assert_eq!(moved.new_txn_safe_point, 20, "{moved:?}");
}

#[tokio::test]
async fn the_external_timestamp_moves_forward_up_to_the_present() {
    let (group, _, mut first, mut second) = pair().await;
    let header = first.header();
    let past = (NOON - 1_000) << 18;
    for (timestamp, is_refused) in
        [(past, false), (past, false), (past - 1, true), ((NOON + 60_000) << 18, true)]
    {
        let request = pdpb::SetExternalTimestampRequest { header: header.clone(), timestamp };
        let response = first.client.set_external_timestamp(request).await.unwrap().into_inner();
        assert_eq!(error_of(&response.header).is_some(), is_refused, "{timestamp}: {response:?}");
    }
    group.elect(2);
    second.server.serving().await;
    let request = pdpb::GetExternalTimestampRequest { header };
    let known = second.client.get_external_timestamp(request).await.unwrap().into_inner();
    assert_eq!(known.timestamp, past);
}
