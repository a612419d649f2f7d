//! The placement driver's services over real connections, on a group that the tests elect, depose and corrupt.

mod cancellation;
mod compatibility;
mod etcd;
mod gc;
mod group;
mod http;
mod members;
mod real_client;
mod regions;
mod requests;
mod server;
mod stores;
mod timestamps;
mod upgrade;
mod validation;

use std::sync::Arc;

use bytes::Bytes;
use esker_rpc::proto::{esker as wire, keyspacepb, metapb, pdpb};
use group::{Fault, Group, TestClock};
use server::{Served, error_of, listeners, region_message, store_message};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

const NOON: u64 = 1_700_000_000_000;

/// One member that leads.
async fn alone() -> (Group, Arc<TestClock>, Served) {
    let group = Group::default();
    let clock = TestClock::new(NOON);
    let (mut listening, members) = listeners(1).await;
    group.introduce(members);
    let listener = listening.remove(0);
    let served = Served::start(listener, 1, group.member(1), clock.clone()).await;
    group.elect(1);
    served.server.serving().await;
    (group, clock, served)
}

/// Two members, of which the first leads.
async fn pair() -> (Group, Arc<TestClock>, Served, Served) {
    let group = Group::default();
    let clock = TestClock::new(NOON);
    let (mut listening, members) = listeners(2).await;
    group.introduce(members);
    let (second, first) = (listening.remove(1), listening.remove(0));
    let first = Served::start(first, 1, group.member(1), clock.clone()).await;
    let second = Served::start(second, 2, group.member(2), clock.clone()).await;
    group.elect(1);
    first.server.serving().await;
    (group, clock, first, second)
}

/// A bootstrapped cluster: store 1, region 2, peer 3.
async fn bootstrapped() -> (Group, Arc<TestClock>, Served) {
    let (group, clock, mut pd) = alone().await;
    assert_eq!(pd.alloc(3).await, 3);
    assert_eq!(error_of(&pd.bootstrap(1, 2, 3).await.header), None);
    (group, clock, pd)
}

fn heartbeat(pd: &Served, region: &metapb::Region, leader: usize) -> pdpb::RegionHeartbeatRequest {
    pdpb::RegionHeartbeatRequest {
        header: pd.header(),
        region: Some(region.clone()),
        leader: Some(region.peers[leader]),
        term: 5,
        approximate_size: 1 << 20,
        ..Default::default()
    }
}

/// Opens a heartbeat stream and reports `region` on it.
async fn report(
    pd: &mut Served,
    region: &metapb::Region,
) -> (mpsc::Sender<pdpb::RegionHeartbeatRequest>, tonic::Streaming<pdpb::RegionHeartbeatResponse>) {
    let (reports, outgoing) = mpsc::channel(8);
    reports.send(heartbeat(pd, region, 0)).await.unwrap();
    let commands = pd
        .client
        .region_heartbeat(ReceiverStream::new(outgoing))
        .await
        .expect("a stream")
        .into_inner();
    (reports, commands)
}

/// The next command, or the end of the stream. Skips the signs of life.
async fn next_command(
    commands: &mut tonic::Streaming<pdpb::RegionHeartbeatResponse>,
) -> Result<pdpb::RegionHeartbeatResponse, tonic::Status> {
    loop {
        let command = commands.message().await?.expect("a command");
        if command.region_id != 0 {
            return Ok(command);
        }
    }
}

#[tokio::test]
async fn the_first_bootstrap_wins_and_a_second_is_told_so() {
    let (_, _, mut pd) = bootstrapped().await;
    let again = pd.bootstrap(1, 2, 3).await;
    let (kind, _) = error_of(&again.header).expect("an error");
    assert_eq!(kind, pdpb::ErrorType::AlreadyBootstrapped);
    let request = pdpb::IsBootstrappedRequest { header: pd.header() };
    let response = pd.client.is_bootstrapped(request).await.unwrap();
    assert!(response.into_inner().bootstrapped);
}

#[tokio::test]
async fn before_the_bootstrap_lookups_and_stores_are_refused_with_the_reason() {
    let (_, _, mut pd) = alone().await;
    let (kind, _) = error_of(&pd.region_of(b"a").await.header).expect("an error");
    assert_eq!(kind, pdpb::ErrorType::NotBootstrapped);
    let id = pd.alloc(1).await;
    let (kind, _) = pd.put_store(store_message(id)).await.expect("an error");
    assert_eq!(kind, pdpb::ErrorType::NotBootstrapped);
    // A first region that is not on the first store.
    let request = pdpb::BootstrapRequest {
        header: pd.header(),
        store: Some(store_message(id)),
        region: Some(region_message(7, &[(8, 99)], 1)),
    };
    let response = pd.client.bootstrap(request).await.unwrap().into_inner();
    let (kind, _) = error_of(&response.header).expect("an error");
    assert_eq!(kind, pdpb::ErrorType::InvalidValue);
}

#[tokio::test]
async fn a_store_needs_an_id_of_this_cluster_and_an_address_of_its_own() {
    let (_, _, mut pd) = bootstrapped().await;
    let second = pd.alloc(1).await;
    let same_address =
        metapb::Store { address: "store-1:20160".to_owned(), ..store_message(second) };
    let (kind, why) = pd.put_store(same_address).await.expect("an error");
    assert_eq!(kind, pdpb::ErrorType::DuplicatedEntry);
    assert!(why.contains("belongs to store 1"), "{why}");
    let (kind, why) = pd.put_store(store_message(5_000_000)).await.expect("an error");
    assert_eq!(kind, pdpb::ErrorType::InvalidValue);
    assert!(why.contains("never handed out"), "{why}");
    assert_eq!(pd.put_store(store_message(second)).await, None);

    let header = pd.header();
    let request = |store_id| pdpb::GetStoreRequest { header: header.clone(), store_id };
    let known = pd.client.get_store(request(second)).await.unwrap();
    assert_eq!(
        known.into_inner().store,
        Some(metapb::Store {
            node_state: metapb::NodeState::Serving.into(),
            version: esker_rpc::version::advertised(""),
            ..store_message(second)
        })
    );
    let unknown = pd.client.get_store(request(77)).await.unwrap().into_inner();
    assert!(error_of(&unknown.header).is_some());
}

async fn remove_stores(pd: &mut Served, stores: &[u64]) -> Option<(pdpb::ErrorType, String)> {
    let request = wire::RemoveStoresRequest { header: pd.header(), store_ids: stores.to_vec() };
    error_of(&pd.admin.remove_stores(request).await.expect("a response").into_inner().header)
}

#[tokio::test]
async fn only_a_lost_store_that_is_not_the_last_is_removed_permanently() {
    let (_, clock, mut pd) = bootstrapped().await;
    let second = pd.alloc(1).await;
    assert_eq!(pd.put_store(store_message(second)).await, None);
    clock.advance_moment(9_999);
    let (kind, why) = remove_stores(&mut pd, &[second]).await.expect("it may live");
    assert_eq!(kind, pdpb::ErrorType::DuplicatedEntry, "{why}");
    clock.advance_moment(1);
    let (kind, why) = remove_stores(&mut pd, &[1, second]).await.expect("none would be left");
    assert_eq!(kind, pdpb::ErrorType::InvalidValue, "{why}");
    for _ in 0..2 {
        assert_eq!(remove_stores(&mut pd, &[second]).await, None);
        let (kind, _) = pd.put_store(store_message(second)).await.expect("it was removed");
        assert_eq!(kind, pdpb::ErrorType::StoreTombstone);
    }
    // Another one may have its address.
    let third = pd.alloc(1).await;
    let address = store_message(second).address;
    assert_eq!(pd.put_store(metapb::Store { address, ..store_message(third) }).await, None);
}

#[tokio::test]
async fn a_store_without_a_record_is_removed_only_after_ids_were_skipped_and_if_it_is_silent() {
    let (_, clock, mut pd) = bootstrapped().await;
    let missed = pd.alloc(1).await;
    clock.advance_moment(10_000);
    let refusal = async |pd: &mut Served| remove_stores(pd, &[missed]).await.map(|(kind, _)| kind);
    assert_eq!(refusal(&mut pd).await, Some(pdpb::ErrorType::EntryNotFound));
    let skip = serde_json::json!({ "id": "1000000001" });
    assert_eq!(pd.send("POST", "/pd/api/v1/admin/base-alloc-id", skip).await.0, 200);
    let stats = Some(pdpb::StoreStats { store_id: missed, ..Default::default() });
    let heartbeat = pdpb::StoreHeartbeatRequest { header: pd.header(), stats };
    pd.client.store_heartbeat(heartbeat).await.expect("a response");
    assert_eq!(refusal(&mut pd).await, Some(pdpb::ErrorType::DuplicatedEntry), "it lives");
    clock.advance_moment(10_000);
    assert_eq!(refusal(&mut pd).await, None);
    let (kind, _) = pd.put_store(store_message(missed)).await.expect("it was removed");
    assert_eq!(kind, pdpb::ErrorType::StoreTombstone);
}

#[tokio::test]
async fn a_request_for_another_cluster_is_an_error_on_a_connection_that_stays() {
    let (_, _, mut pd) = bootstrapped().await;
    let wrong = Some(pdpb::RequestHeader {
        cluster_id: pd.header().unwrap().cluster_id ^ 1,
        ..Default::default()
    });
    let request = pdpb::GetAllStoresRequest { header: wrong.clone(), ..Default::default() };
    let refused = pd.client.get_all_stores(request).await.unwrap().into_inner();
    let (_, why) = error_of(&refused.header).expect("an error");
    assert!(why.contains("is for cluster"), "{why}");
    // On one stream: a wrong request, then a right one.
    let requests = [wrong, pd.header()].map(|header| pdpb::TsoRequest {
        header,
        count: 1,
        ..Default::default()
    });
    let stream = pd.client.tso(tokio_stream::iter(requests)).await.unwrap();
    let mut responses = stream.into_inner();
    let first = responses.message().await.unwrap().unwrap();
    assert!(error_of(&first.header).is_some() && first.timestamp.is_none());
    let second = responses.message().await.unwrap().unwrap();
    assert!(error_of(&second.header).is_none() && second.timestamp.is_some());
}

#[tokio::test]
async fn requests_are_served_only_under_a_lease() {
    let (group, _, mut pd) = bootstrapped().await;
    group.set_lease(false);
    assert_eq!(pd.timestamp(1).await.unwrap_err().code(), Code::Unavailable);
    let request = pdpb::GetAllStoresRequest { header: pd.header(), ..Default::default() };
    let refused = pd.client.get_all_stores(request.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    group.set_lease(true);
    assert!(pd.timestamp(1).await.is_ok());
    assert!(pd.client.get_all_stores(request).await.is_ok());
}

#[tokio::test]
async fn a_restart_repeats_no_id_and_remembers_the_stores() {
    let (group, clock, mut pd) = bootstrapped().await;
    let last = pd.alloc(10).await;
    let timestamp = pd.timestamp(1).await.unwrap();
    drop(pd);
    let (mut listening, members) = listeners(1).await;
    group.introduce(members);
    let state = group.member(1);
    let mut pd = Served::start(listening.remove(0), 1, state, clock).await;
    group.elect(1);
    pd.server.serving().await;
    assert!(pd.alloc(1).await > last);
    assert!(pd.timestamp(1).await.unwrap() > timestamp);
    let again = pd.bootstrap(1, 2, 3).await;
    let (kind, _) = error_of(&again.header).expect("an error");
    assert_eq!(kind, pdpb::ErrorType::AlreadyBootstrapped);
    assert_eq!(pd.json("/pd/api/v1/stores").await["count"], 1);
}

#[tokio::test]
async fn writes_without_a_known_outcome_neither_lose_nor_repeat_anything() {
    let (group, _, mut pd) = bootstrapped().await;
    let mut last = pd.alloc(1).await;
    for faults in [
        vec![Fault::LostResponse],
        vec![Fault::LostRequest, Fault::LostResponse],
        // More faults than there are attempts. The leader term ends and begins again.
        vec![Fault::LostRequest; 5],
    ] {
        group.inject(&faults);
        while !group.has_met_all_faults() {
            let request = pdpb::AllocIdRequest { header: pd.header(), count: 900 };
            if let Ok(response) = pd.client.alloc_id(request).await {
                let id = response.into_inner().id;
                assert!(id >= last + 900, "{id} after {last}");
                last = id;
            }
        }
    }
    assert!(pd.alloc(1).await > last);
}

#[tokio::test]
async fn a_leader_that_loads_its_state_again_knows_of_writes_that_were_still_on_their_way() {
    let (group, _, mut pd) = bootstrapped().await;
    let store = store_message(pd.alloc(1).await);
    // As many as there are attempts.
    group.inject(&[Fault::LateRequest; 3]);
    let put = pdpb::PutStoreRequest {
        header: pd.header(),
        store: Some(store.clone()),
        ..Default::default()
    };
    let refused = pd.client.put_store(put).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    let known = loop {
        let request = pdpb::GetStoreRequest { header: pd.header(), store_id: store.id };
        if let Ok(known) = pd.client.get_store(request).await {
            break known.into_inner();
        }
    };
    assert_eq!(error_of(&known.header), None);
    assert_eq!(known.store.expect("it is known").address, store.address);
}

#[tokio::test]
async fn a_corrupt_state_stops_the_member_with_the_key_that_is_corrupt() {
    let group = Group::default();
    group.damage(b"pd/id_bound", b"\x01short");
    let (mut listening, members) = listeners(1).await;
    group.introduce(members);
    let clock = TestClock::new(NOON);
    let state = group.member(1);
    let mut pd = Served::start(listening.remove(0), 1, state, clock).await;
    group.elect(1);
    let stopped = pd.task.join_next().await.unwrap().unwrap();
    assert!(stopped.unwrap_err().to_string().contains("pd/id_bound"));
}

#[tokio::test]
async fn gc_safe_points_only_move_forward_and_outlive_the_leader() {
    let (group, _, mut first, mut second) = pair().await;
    let update = |header, safe_point| pdpb::UpdateGcSafePointRequest { header, safe_point };
    let header = first.header();
    for (asked, holds) in [(10, 10), (5, 10), (12, 12)] {
        let request = update(header.clone(), asked);
        let response = first.client.update_gc_safe_point(request).await.unwrap();
        assert_eq!(response.into_inner().new_safe_point, holds);
    }
    let service = |id: &'static str, ttl, safe_point| pdpb::UpdateServiceGcSafePointRequest {
        header: header.clone(),
        service_id: id.into(),
        ttl,
        safe_point,
    };
    for (request, smallest) in [
        (service("backup", 100, 20), 20),
        (service("worker", i64::MAX, 30), 20),
        // A safe point below what is promised to be kept is not accepted.
        (service("late", 100, 15), 20),
        (service("backup", 0, 0), 30),
    ] {
        let response = first.client.update_service_gc_safe_point(request).await.unwrap();
        let response = response.into_inner();
        assert_eq!(response.min_safe_point, smallest);
    }
    group.elect(2);
    second.server.serving().await;
    let request = pdpb::GetGcSafePointRequest { header: header.clone() };
    let response = second.client.get_gc_safe_point(request).await.unwrap();
    assert_eq!(response.into_inner().safe_point, 12);
}

fn load_key_space(pd: &Served, name: &str) -> keyspacepb::LoadKeyspaceRequest {
    keyspacepb::LoadKeyspaceRequest { header: pd.header(), name: name.to_owned() }
}

/// The regions that a region becomes when it is split at keys; the last one keeps its id.
fn split_at_keys(whole: &metapb::Region, keys: &[Bytes], first_id: u64) -> Vec<metapb::Region> {
    let starts = [std::slice::from_ref(&whole.start_key), keys].concat();
    let ends = [keys, std::slice::from_ref(&whole.end_key)].concat();
    let version = whole.region_epoch.unwrap().version + keys.len() as u64;
    let parts = starts.into_iter().zip(ends).zip(first_id..);
    let mut parts: Vec<_> = parts
        .map(|((start_key, end_key), id)| metapb::Region {
            id,
            start_key,
            end_key,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            ..whole.clone()
        })
        .collect();
    parts.last_mut().expect("there is one").id = whole.id;
    parts
}

#[tokio::test]
async fn a_key_space_is_loaded_once_the_regions_are_split_at_its_bounds() {
    let (_, _, mut pd) = bootstrapped().await;
    // The parts below have ids that were given.
    pd.alloc(100).await;
    let whole = region_message(2, &[(3, 1)], 1);
    let (reports, mut commands) = report(&mut pd, &whole).await;

    // No leader splits. The client gets an error after which it asks again, and the regions stay
    // whole.
    let late = pd.keyspaces.load_keyspace(load_key_space(&pd, "DEFAULT")).await;
    assert_eq!(late.expect_err("nothing was split").code(), tonic::Code::Unavailable);

    let mut keyspaces = pd.keyspaces.clone();
    let request = load_key_space(&pd, "DEFAULT");
    let loading = tokio::spawn(async move { keyspaces.load_keyspace(request).await });
    let command = next_command(&mut commands).await.unwrap();
    assert_eq!((command.region_id, command.region_epoch), (2, whole.region_epoch));
    assert_eq!(command.target_peer.unwrap().id, 3);
    let split = command.split_region.expect("a split");
    assert_eq!(split.policy(), pdpb::CheckPolicy::Usekey);
    assert_eq!(split.keys.len(), 4, "the bounds of raw and of transactional keys: {split:?}");
    assert!(split.keys.is_sorted(), "{split:?}");

    // Two splits come first, as if the leader had died halfway. The remainder is asked for again.
    let parts = split_at_keys(&whole, &split.keys[..2], 10);
    for part in &parts {
        reports.send(heartbeat(&pd, part, 0)).await.unwrap();
    }
    let rest = loop {
        let command = next_command(&mut commands).await.unwrap();
        let keys = command.split_region.expect("a split").keys;
        if command.region_epoch == parts[2].region_epoch {
            break keys;
        }
    };
    assert_eq!(rest, split.keys[2..]);
    for part in &split_at_keys(&parts[2], &rest, 20) {
        reports.send(heartbeat(&pd, part, 0)).await.unwrap();
    }
    let found = loading.await.unwrap().expect("a response").into_inner();
    assert_eq!(error_of(&found.header), None);
    assert_eq!(found.keyspace.expect("the key space").id, Some(0));
}

#[tokio::test]
async fn the_default_key_space_exists_and_no_other() {
    let (_, _, mut pd) = bootstrapped().await;
    // The parts below have ids that were given.
    pd.alloc(100).await;
    let bounds = [&b"r\0\0\0"[..], b"r\0\0\x01", b"x\0\0\0", b"x\0\0\x01"]
        .map(|bound| Bytes::from([bound, b"\0\0\0\0\xfb"].concat()));
    let parts = split_at_keys(&region_message(2, &[(3, 1)], 1), &bounds, 10);
    let (reports, _commands) = report(&mut pd, &parts[0]).await;
    for part in &parts[1..] {
        reports.send(heartbeat(&pd, part, 0)).await.unwrap();
    }
    let found = pd.keyspaces.load_keyspace(load_key_space(&pd, "DEFAULT")).await.unwrap();
    let found = found.into_inner();
    assert_eq!(error_of(&found.header), None);
    let keyspace = found.keyspace.unwrap();
    assert_eq!(keyspace.id, Some(0));
    assert_eq!(keyspace.state(), keyspacepb::KeyspaceState::Enabled);
    let unknown = pd.keyspaces.load_keyspace(load_key_space(&pd, "OTHER")).await.unwrap();
    let unknown = unknown.into_inner();
    assert!(error_of(&unknown.header).is_some() && unknown.keyspace.is_none());
}

#[tokio::test]
async fn a_silent_store_is_disconnected_and_then_down_with_its_age_by_the_leaders_own_clock() {
    use wire::StoreLiveness::{Alive, Disconnected, Down};
    let (group, clock, mut pd) = bootstrapped().await;
    let request = wire::StoreStatesRequest { header: pd.header() };
    let unheard = pd.admin.store_states(request.clone()).await.unwrap().into_inner();
    assert_eq!(error_of(&unheard.header), None);
    assert!(!unheard.stores[0].is_heard, "it has only introduced itself: {unheard:?}");

    let stats = Some(pdpb::StoreStats { store_id: 1, ..Default::default() });
    let heartbeat = pdpb::StoreHeartbeatRequest { header: pd.header(), stats };
    pd.client.store_heartbeat(heartbeat).await.unwrap();
    // The wall clock does not matter.
    clock.set_wall_ms(NOON - 3_600_000);
    let mut age = 0;
    for (later, liveness, name) in
        [(19_999, Alive, "Up"), (20_000, Disconnected, "Disconnected"), (1_800_000, Down, "Down")]
    {
        clock.advance_moment(later - age);
        age = later;
        let known = pd.admin.store_states(request.clone()).await.unwrap().into_inner();
        let store = &known.stores[0];
        assert_eq!((store.liveness(), store.silent_ms, store.is_heard), (liveness, age, true));
        let body = pd.json("/pd/api/v1/stores").await;
        assert_eq!(body["stores"][0]["store"]["state_name"], name);
        assert_eq!(body["stores"][0]["status"]["silent_ms"], age);
    }

    let of_another = Some(pdpb::RequestHeader { cluster_id: 1, ..Default::default() });
    let refused = pd.admin.store_states(wire::StoreStatesRequest { header: of_another }).await;
    assert!(error_of(&refused.unwrap().into_inner().header).is_some());
    group.elect(2);
    let refused = pd.admin.store_states(request.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "only the leader knows");
    // A leader that has just begun says that it has heard of nobody, whatever was recorded before.
    group.elect(1);
    pd.server.serving().await;
    let again = pd.admin.store_states(request).await.unwrap().into_inner().stores.remove(0);
    assert!(!again.is_heard, "{again:?}");
}

#[tokio::test]
async fn the_http_api_shows_regions_stores_members_and_health() {
    let (_, clock, mut pd) = bootstrapped().await;
    let request = pdpb::StoreHeartbeatRequest {
        header: pd.header(),
        stats: Some(pdpb::StoreStats {
            store_id: 1,
            capacity: 4 << 30,
            available: 2 << 30,
            ..Default::default()
        }),
    };
    let response = pd.client.store_heartbeat(request).await.unwrap().into_inner();
    assert_eq!(response.state(), metapb::NodeState::Serving);
    let mut region = region_message(2, &[(3, 1)], 1);
    region.start_key = "\u{1}k".into();
    let (_reports, _commands) = report(&mut pd, &region).await;
    assert_eq!(error_of(&pd.region_of(b"z").await.header), None);

    let regions = pd.json("/pd/api/v1/regions").await;
    assert_eq!(regions["count"], 1);
    assert_eq!(regions["regions"][0]["start_key"], "016B");
    assert_eq!(regions["regions"][0]["leader"]["store_id"], 1);
    let stores = pd.json("/pd/api/v1/stores").await;
    assert_eq!(stores["stores"][0]["store"]["state_name"], "Up");
    assert_eq!(stores["stores"][0]["status"]["capacity"], "4.0000GiB");
    assert_eq!(stores["stores"][0]["status"]["leader_count"], 1);
    clock.advance_moment(60_000);
    let stores = pd.json("/pd/api/v1/stores").await;
    assert_eq!(stores["stores"][0]["store"]["state_name"], "Disconnected");
    let members = pd.json("/pd/api/v1/members").await;
    assert_eq!(members["leader"]["name"], "pd-1");
    assert_eq!(members["header"]["cluster_id"], pd.header().unwrap().cluster_id);
    assert_eq!(pd.json("/pd/api/v1/health").await[0]["health"], true);
}
