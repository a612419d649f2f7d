//! The admin client against a cluster that agrees, has moved on, or refuses.

mod fake;

use std::time::Duration;

use bytes::Bytes;
use esker_client::admin::{CHANGE_ATTEMPTS, MemberState, SplitAt};
use esker_client::{AdminClient, ClientError};
use esker_model::{RegionId, ReplicaChanges, StoreId};
use esker_rpc::proto::{errorpb, esker as wire, pdpb};
use fake::{MISPLACED, Script, peer, region, serve};

/// Longer than a transfer takes here.
const TIMEOUT: Duration = Duration::from_secs(10);

fn keys(keys: &[&'static str]) -> SplitAt {
    SplitAt::Keys(keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect())
}

fn not_leader() -> errorpb::Error {
    errorpb::Error {
        message: "not leader".to_owned(),
        not_leader: Some(errorpb::NotLeader::default()),
        ..Default::default()
    }
}

fn one_region() -> Script {
    Script { regions: vec![region(2, "g", "")], stores: vec![1, 2, 3, 4], ..Script::default() }
}

#[tokio::test]
async fn more_regions_than_one_page_are_listed_once_and_in_order() {
    let bound = |number: u32| match number {
        0 | 2_500 => String::new(),
        _ => format!("k{number:05}"),
    };
    let regions = (0..2_500)
        .map(|number| region(u64::from(number) + 1, &bound(number), &bound(number + 1)))
        .collect();
    let (admin, script) = serve(Script { regions, ..Script::default() }).await;
    let listed = admin.regions().await.expect("the cluster answers");
    assert!(listed.iter().map(|found| found.region.id.0).eq(1..=2_500));
    assert_eq!(script.lock().scans, 3);
}

#[tokio::test]
async fn a_split_at_keys_returns_the_new_regions() {
    let (admin, _) = serve(one_region()).await;
    let parts =
        admin.split_region(RegionId(2), &keys(&["m", "t"])).await.expect("the leader agrees");
    let starts: Vec<_> = parts.into_iter().map(|region| region.range.start().clone()).collect();
    assert_eq!(starts, ["g", "m", "t"]);
}

#[tokio::test]
async fn after_a_split_placement_finds_the_parts_though_it_hears_of_them_late() {
    let script = Script { unheard: (Vec::new(), 3), ..one_region() };
    let (admin, _) = serve(script).await;
    let parts =
        admin.split_region(RegionId(2), &keys(&["m", "t"])).await.expect("the leader agrees");
    let listed = admin.regions().await.expect("the cluster answers");
    let listed: Vec<_> = listed.into_iter().map(|found| found.region).collect();
    assert_eq!(listed, parts);
}

#[tokio::test]
async fn a_split_is_sent_again_when_the_leader_has_moved_and_not_when_it_is_refused() {
    let script = Script { refusals: [not_leader(), not_leader()].into(), ..one_region() };
    let (admin, script) = serve(script).await;
    admin.split_region(RegionId(2), &keys(&["m"])).await.expect("the third leader agrees");
    assert_eq!(script.lock().changes, 3);

    let full = errorpb::Error { message: "disk full".to_owned(), ..Default::default() };
    script.lock().refusals = [full].into();
    let error = admin.split_region(RegionId(2), &keys(&["t"])).await.expect_err("the disk is full");
    assert_eq!(error.to_string(), "region 2 refused: disk full");
    assert_eq!(script.lock().changes, 4);
}

fn busy() -> errorpb::Error {
    errorpb::Error {
        message: "too many requests wait".to_owned(),
        server_is_busy: Some(errorpb::ServerIsBusy::default()),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_busy_leader_is_asked_again_and_named_as_busy_in_the_end() {
    let script = Script { refusals: [busy(), busy()].into(), ..one_region() };
    let (admin, script) = serve(script).await;
    admin.split_region(RegionId(2), &keys(&["m"])).await.expect("the leader is no longer busy");
    assert_eq!(script.lock().changes, 3);
    script.lock().refusals = [busy()].into();
    admin
        .transfer_leader(RegionId(2), StoreId(3), TIMEOUT)
        .await
        .expect("the leader is no longer busy");
    assert_eq!(script.lock().changes, 5);

    script.lock().refusals = std::iter::repeat_with(busy).take(CHANGE_ATTEMPTS).collect();
    let error = admin.split_region(RegionId(2), &keys(&["t"])).await.expect_err("it stays busy");
    assert_eq!(error.to_string(), "region 2 refused: too many requests wait");
    assert_eq!(script.lock().changes, 5 + CHANGE_ATTEMPTS);
}

#[tokio::test]
async fn a_change_that_may_have_been_made_is_not_reported_as_refused_and_not_sent_again() {
    let lost = |message: &str| errorpb::Error {
        message: message.to_owned(),
        undetermined_result: Some(errorpb::UndeterminedResult { message: "lost track".into() }),
        ..Default::default()
    };
    let script = Script { refusals: [lost("deposed"), lost("")].into(), ..one_region() };
    let (admin, script) = serve(script).await;
    let error = admin.split_region(RegionId(2), &keys(&["m"])).await.expect_err("unknown");
    assert_eq!(
        error.to_string(),
        "the split of region 2 may or may not have happened (deposed): check the region before \
         trying again"
    );
    let error = admin.transfer_leader(RegionId(2), StoreId(3), TIMEOUT).await.expect_err("unknown");
    assert_eq!(error.kind(), esker_client::ErrorKind::OutcomeUnknown, "{error}");
    assert!(error.to_string().starts_with("the transfer of leadership of region 2 "), "{error}");
    assert!(error.to_string().contains("(lost track)"), "{error}");
    assert_eq!(script.lock().changes, 2);
}

fn two_regions() -> Script {
    Script { regions: vec![region(2, "g", "m"), region(3, "m", "")], ..Script::default() }
}

#[tokio::test]
async fn a_region_is_merged_when_nothing_else_is_being_done_to_it() {
    let busy = ("region 2 has an operator already", true);
    let (admin, script) = serve(Script { plan_refusals: [busy].into(), ..two_regions() }).await;
    let merged = admin.merge_region(RegionId(2), RegionId(3), TIMEOUT).await.expect("it is free");
    assert_eq!((merged.region.id, &merged.region.range.start()[..]), (RegionId(3), &b"g"[..]));
    assert_eq!(script.lock().changes, 2);
    let gone = admin.merge_region(RegionId(2), RegionId(3), TIMEOUT).await.expect_err("it is gone");
    assert_eq!(gone.to_string(), "there is no region 2");
}

#[tokio::test]
async fn a_merge_that_is_refused_or_given_up_ends_with_the_reason() {
    let impossible = ("they are not neighbours", false);
    let script = Script { plan_refusals: [impossible].into(), ..two_regions() };
    let (admin, script) = serve(script).await;
    let refused = admin.merge_region(RegionId(2), RegionId(3), TIMEOUT).await.expect_err("no");
    let reason = "region 2 was not merged into region 3: they are not neighbours";
    assert_eq!(refused.to_string(), reason);
    assert_eq!(script.lock().changes, 1, "it would be refused again");

    script.lock().merges_fail = Some("region 3 was split");
    let given_up = admin.merge_region(RegionId(2), RegionId(3), TIMEOUT).await.expect_err("no");
    assert_eq!(given_up.to_string(), "region 2 was not merged into region 3: region 3 was split");
}

async fn stores_of(admin: &AdminClient, region: u64) -> Vec<u64> {
    let region = admin.region(RegionId(region)).await.expect("it is there").region;
    region.peers.iter().map(|peer| peer.store.0).collect()
}

#[tokio::test]
async fn a_replica_moves_when_nothing_else_is_being_done_to_its_region() {
    let busy = ("placement is at work on region 2", true);
    let running = Some((wire::OperatorState::Running, ""));
    let script = Script {
        plan_refusals: [busy].into(),
        operators: [running, running].into(),
        ..one_region()
    };
    let (admin, script) = serve(script).await;
    let moves =
        admin.plan_moves(RegionId(2), &[(StoreId(1), StoreId(4))]).await.expect("it is there");
    admin.change_replicas(RegionId(2), &moves, TIMEOUT).await.expect("it is free at last");
    assert_eq!(stores_of(&admin, 2).await, [2, 3, 4]);
    assert_eq!(script.lock().changes, 2);
    let error =
        admin.plan_moves(RegionId(2), &[(StoreId(1), StoreId(4))]).await.expect_err("it moved");
    assert!(error.to_string().ends_with("choose one of 2, 3, 4"), "{error}");
}

#[tokio::test]
async fn a_change_of_replicas_that_is_refused_or_given_up_ends_with_the_reason() {
    let impossible = ("store 4 is draining: choose another one", false);
    let given_up = Some((wire::OperatorState::GivenUp, "store 4 does not answer"));
    let script =
        Script { plan_refusals: [impossible].into(), operators: [given_up].into(), ..one_region() };
    let (admin, script) = serve(script).await;
    let nothing = ReplicaChanges::default();
    for reason in [impossible.0, "store 4 does not answer"] {
        let error = admin.change_replicas(RegionId(2), &nothing, TIMEOUT).await.expect_err("no");
        let expected = format!("the replicas of region 2 were not changed: {reason}");
        assert_eq!(error.to_string(), expected);
    }
    assert_eq!(script.lock().changes, 2, "neither is asked for again");
    let error = admin.change_replicas(RegionId(9), &nothing, TIMEOUT).await.expect_err("no");
    assert_eq!(error.to_string(), "there is no region 9");
}

#[tokio::test]
async fn decommissioning_retries_only_transient_refusals() {
    let unheard = ("placement has not heard of all regions", true);
    let needed = ("region 2 would have no majority", false);
    let (admin, script) =
        serve(Script { plan_refusals: [unheard, needed].into(), ..one_region() }).await;
    let successor = Some(StoreId(5));
    let replace = || admin.decommission_store(StoreId(4), wire::Retirement::Replace, successor);
    let refused = replace().await.expect_err("the second reason does not pass");
    assert_eq!(refused.to_string(), format!("store 4 stays as it is: {}", needed.0));
    assert_eq!(script.lock().changes, 2);
    assert_eq!(replace().await.expect("nothing is against it"), successor);
}

#[tokio::test]
async fn a_replica_change_resumes_under_a_new_placement_leader() {
    let running = Some((wire::OperatorState::Running, ""));
    let script = Script { operators: [running, None, running].into(), ..one_region() };
    let (admin, script) = serve(script).await;
    admin
        .change_replicas(RegionId(2), &ReplicaChanges::default(), TIMEOUT)
        .await
        .expect("the second leader has it done");
    let script = script.lock();
    assert_eq!((script.changes, script.resumed), (2, 1));
}

/// A change that moves a region's replica from store 1 to another store.
fn moved_to(region_id: u64, store_id: u64) -> wire::RegionChange {
    let changes = wire::ReplicaChanges {
        added: vec![wire::NewReplica { store_id, ..Default::default() }],
        removed: vec![1],
        ..Default::default()
    };
    wire::RegionChange { region_id, changes: Some(changes) }
}

#[tokio::test]
async fn scatter_waits_until_regions_have_their_replicas() {
    let script = Script { scatter: (vec![moved_to(2, 4), moved_to(3, 5)], 2), ..two_regions() };
    let (admin, script) = serve(script).await;
    let regions = [RegionId(2), RegionId(3)];
    let spread = admin.scatter_regions(&regions, false, TIMEOUT).await.expect("there is capacity");
    assert_eq!((spread.regions.len(), spread.failures.len()), (2, 0));
    assert_eq!(spread.moved, regions);
    assert_eq!(stores_of(&admin, 2).await, [2, 3, 4]);
    assert_eq!(stores_of(&admin, 3).await, [2, 3, 5]);
    assert_eq!(script.lock().changes, 2);
}

#[tokio::test]
async fn scatter_skips_a_misplaced_plan_without_failing() {
    let plan_refusals = [(MISPLACED, false), ("store 4 has a full disk", false)].into();
    let script = Script { scatter: (vec![moved_to(2, 4)], 0), plan_refusals, ..one_region() };
    let (admin, _) = serve(script).await;
    for (moved, failures) in [(0, 0), (0, 1), (1, 0)] {
        let spread = admin.scatter_regions(&[RegionId(2)], false, TIMEOUT).await;
        let spread = spread.expect("there is a plan");
        assert_eq!((spread.moved.len(), spread.failures.len()), (moved, failures), "{spread:?}");
    }
}

#[tokio::test]
async fn scatter_skips_an_outdated_plan_without_failing() {
    let lead = wire::ReplicaChanges { leader_store_id: 1, ..Default::default() };
    let lead = wire::RegionChange { region_id: 2, changes: Some(lead) };
    for (planned, stores, refusal) in [
        (moved_to(2, 4), [1, 2, 4], "store 4 has a voter of it already"),
        (moved_to(2, 4), [2, 3, 5], "store 1 has no replica of it"),
        (lead, [2, 3, 5], "store 1 cannot lead it"),
    ] {
        let plan_refusals = [(refusal, false)].into();
        let mut script = Script { scatter: (vec![planned], 0), plan_refusals, ..one_region() };
        script.regions[0].region.as_mut().expect("a region").peers = stores.map(peer).to_vec();
        script.regions[0].leader = Some(peer(2));
        let (admin, _) = serve(script).await;
        let spread = admin.scatter_regions(&[RegionId(2)], false, TIMEOUT).await;
        let spread = spread.expect("there is a plan");
        assert_eq!((spread.moved.len(), spread.failures.len()), (0, 0), "{spread:?}");
    }
}

#[tokio::test]
async fn a_replacement_that_may_have_been_made_is_not_reported_as_refused() {
    let refused = || Some("nothing is to be replaced".to_owned());
    let replacements = [refused(), None, refused()].into();
    let (admin, _) = serve(Script { replacements, ..one_region() }).await;
    let error = admin.replace_member("placement-1").await.expect_err("it is a member");
    assert_eq!(error.to_string(), "the member was not replaced: nothing is to be replaced");
    // The first response is lost, and the first call may have caused the second response.
    let error = admin.replace_member("placement-1").await.expect_err("unknown");
    assert_eq!(
        error.to_string(),
        "placement-1 may or may not have been replaced (nothing is to be replaced): check the \
         members before trying again"
    );
}

#[tokio::test]
async fn a_split_key_outside_the_region_is_refused_with_its_range_before_anything_is_sent() {
    let (admin, script) = serve(one_region()).await;
    for outside in ["a", "g"] {
        let error =
            admin.split_region(RegionId(2), &keys(&[outside])).await.expect_err("not after g");
        let text = error.to_string();
        assert!(text.contains("region 2") && text.contains("from g to"), "{text}");
    }
    assert_eq!(script.lock().changes, 0);
}

#[tokio::test]
async fn errors_name_a_missing_region_store_or_replica() {
    let (admin, _) = serve(one_region()).await;
    let error = admin
        .split_region(RegionId(9), &SplitAt::Parts(2))
        .await
        .expect_err("there is no region 9");
    assert_eq!(error.to_string(), "there is no region 9");
    let error = admin
        .transfer_leader(RegionId(2), StoreId(9), TIMEOUT)
        .await
        .expect_err("there is no store 9");
    assert!(matches!(error, ClientError::NoStore { store: StoreId(9) }), "{error}");
    let error = admin
        .transfer_leader(RegionId(2), StoreId(4), TIMEOUT)
        .await
        .expect_err("store 4 has no replica");
    assert!(error.to_string().ends_with("choose one of 1, 2, 3"), "{error}");
}

#[tokio::test]
async fn a_transfer_ends_when_the_new_leader_is_known() {
    let script = Script { refusals: [not_leader()].into(), ..one_region() };
    let (admin, script) = serve(script).await;
    admin.transfer_leader(RegionId(2), StoreId(3), TIMEOUT).await.expect("store 3 has a replica");
    assert_eq!(script.lock().regions[0].leader, Some(peer(3)));
    let changes = script.lock().changes;
    admin.transfer_leader(RegionId(2), StoreId(3), TIMEOUT).await.expect("it leads already");
    assert_eq!(script.lock().changes, changes, "nothing is asked for twice");
}

#[tokio::test]
async fn a_transfer_that_does_not_happen_is_not_reported_as_done() {
    let (admin, script) = serve(Script { transfers_fail: true, ..one_region() }).await;
    let max_wait = Duration::from_millis(450);
    let error =
        admin.transfer_leader(RegionId(2), StoreId(3), max_wait).await.expect_err("nothing moves");
    assert!(error.to_string().contains("did not come to store 3 within"), "{error}");
    assert!(script.lock().changes > 1, "it was asked for again");
}

#[tokio::test]
async fn leadership_is_not_asked_for_where_the_replica_is_a_witness() {
    let (admin, script) = serve(one_region()).await;
    script.lock().regions[0].region.as_mut().expect("a region").peers[2].is_witness = true;
    let error = admin.transfer_leader(RegionId(2), StoreId(3), TIMEOUT).await.expect_err("never");
    assert_eq!(
        error.to_string(),
        "store 3 cannot lead region 2: its replica is a witness, which holds no data: choose a store \
         with a voter"
    );
    assert_eq!(script.lock().changes, 0);
}

#[tokio::test]
async fn leadership_is_not_asked_for_where_the_replica_is_silent() {
    let (admin, script) = serve(one_region()).await;
    let down = pdpb::PeerStats { peer: Some(peer(3)), down_seconds: 12 };
    script.lock().regions[0].down_peers = vec![down];
    let error =
        admin.transfer_leader(RegionId(2), StoreId(3), TIMEOUT).await.expect_err("it is down");
    assert_eq!(
        error.to_string(),
        "the leader of region 2 has not heard of the replica on store 3 for 12s: it cannot lead; \
         check `esker store list`"
    );
    assert_eq!(script.lock().changes, 0);
    admin.transfer_leader(RegionId(2), StoreId(2), TIMEOUT).await.expect("store 2 is up");
}

#[tokio::test]
async fn replica_detail_comes_from_the_store_or_fails_with_the_cause() {
    let (admin, _) = serve(Script { stores: vec![1, 2], ..one_region() }).await;
    for store in [1, 2] {
        let response = admin.replica(RegionId(2), StoreId(store), false).await.expect("it answers");
        assert_eq!((response.term, response.role), (5, wire::Role::Leader as i32));
        let refused = admin
            .replica(RegionId(9), StoreId(store), false)
            .await
            .expect_err("it has no such replica");
        assert!(
            matches!(refused, ClientError::RegionRefused { region: RegionId(9), .. }),
            "{refused}"
        );
    }
    let silent =
        admin.replica(RegionId(2), StoreId(3), false).await.expect_err("there is no store 3");
    assert!(matches!(silent, ClientError::NoStore { store: StoreId(3) }), "{silent}");
}

#[tokio::test]
async fn members_and_timestamps_come_from_the_cluster() {
    let (admin, _) = serve(Script::default()).await;
    let members = admin.members().await.expect("the cluster answers");
    assert!(members.len() == 1 && members[0].leads, "{members:?}");
    assert_eq!(members[0].state, MemberState::Silent, "it does not say how it is");
    let timestamp = admin.placement().tso(1).await.expect("the cluster answers");
    assert_eq!((timestamp.physical(), timestamp.logical()), (1_000, 9));
}
