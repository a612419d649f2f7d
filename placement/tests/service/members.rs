//! The member list and the leader, as any member reports them.

use std::time::{Duration, Instant};

use esker_rpc::proto::pdpb;
use tonic::Code;

use crate::group::{Group, TestClock};
use crate::server::{Served, error_of, listeners};
use crate::{NOON, pair};

#[tokio::test]
async fn every_member_names_the_cluster_and_its_leader() {
    let (group, _, mut first, mut second) = pair().await;
    for (elected, name) in [(1, "pd-1"), (2, "pd-2")] {
        if elected == 2 {
            group.elect(2);
        }
        let mut cluster_ids = Vec::new();
        for pd in [&mut first, &mut second] {
            // The follower learns the cluster's id from what it applied.
            let response = loop {
                match pd.client.get_members(pdpb::GetMembersRequest::default()).await {
                    Ok(response) => break response.into_inner(),
                    Err(status) => assert_eq!(status.code(), Code::Unavailable),
                }
            };
            assert_eq!(error_of(&response.header), None);
            cluster_ids.push(response.header.unwrap().cluster_id);
            let leader = response.leader.expect("a leader");
            assert_eq!(leader.name, name);
            assert!(leader.client_urls[0].starts_with("http://127.0.0.1:"));
            assert_eq!(response.members.len(), 2);
            assert!(response.members.contains(&leader));
        }
        assert_ne!(cluster_ids[0], 0);
        assert_eq!(cluster_ids[0], cluster_ids[1]);
    }
}

#[tokio::test]
async fn a_member_that_does_not_lead_refuses_and_names_the_leader() {
    let (_, _, first, mut second) = pair().await;
    let request = pdpb::AllocIdRequest { header: first.header(), count: 1 };
    let refused = second.client.alloc_id(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("pd-1"), "{}", refused.message());
}

#[tokio::test]
async fn a_member_that_stops_keeps_nobody_waiting_for_its_refusal() {
    let (_, _, first, mut second) = pair().await;
    second.task.shutdown().await;
    let request = || pdpb::AllocIdRequest { header: first.header(), count: 1 };
    let mut quickest = Duration::MAX;
    // A busy machine may hold some of them up.
    for _ in 0..10 {
        let began = Instant::now();
        let refused = second.client.alloc_id(request()).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable);
        quickest = quickest.min(began.elapsed());
    }
    assert!(quickest < Duration::from_millis(200), "{quickest:?}");
}

async fn get_members(pd: &mut Served) -> pdpb::GetMembersResponse {
    loop {
        match pd.client.get_members(pdpb::GetMembersRequest::default()).await {
            Ok(response) => return response.into_inner(),
            // The cluster's id is learned in a moment.
            Err(status) => assert_eq!(status.code(), Code::Unavailable),
        }
    }
}

fn names(response: &pdpb::GetMembersResponse) -> Vec<&str> {
    response.members.iter().map(|member| member.name.as_str()).collect()
}

/// Three members, of which the second is frozen. The system accepts connections for it, but there
/// is no response.
async fn with_a_frozen_one() -> (Group, Served, tokio::net::TcpListener, Served) {
    let group = Group::default();
    let clock = TestClock::new(NOON);
    let (mut listening, members) = listeners(3).await;
    group.introduce(members);
    // The first leader of a cluster would ask the others for the time.
    group.damage(b"pd/timestamp_bound", &[&[1][..], &NOON.to_be_bytes()].concat());
    let (third, frozen, first) = (listening.remove(2), listening.remove(1), listening.remove(0));
    let first = Served::start(first, 1, group.member(1), clock.clone()).await;
    let third = Served::start(third, 3, group.member(3), clock.clone()).await;
    (group, first, frozen, third)
}

#[tokio::test]
async fn the_leader_is_listed_first_and_a_frozen_member_last() {
    let (group, mut first, _frozen, mut third) = with_a_frozen_one().await;
    group.elect(3);
    third.server.serving().await;
    for pd in [&mut first, &mut third] {
        let response = get_members(pd).await;
        assert_eq!(names(&response), ["pd-3", "pd-1", "pd-2"]);
        assert_eq!(response.leader.expect("a leader").name, "pd-3");
    }
    let health = first.json("/pd/api/v1/health").await;
    let healths = health.as_array().expect("a list").iter();
    let healthy: Vec<_> =
        healths.map(|member| (member["name"].as_str().unwrap(), &member["health"])).collect();
    assert_eq!(
        healthy.iter().filter(|(_, health)| health.as_bool() == Some(true)).count(),
        2,
        "{healthy:?}"
    );
    assert!(
        healthy.iter().any(|(name, health)| *name == "pd-2" && health.as_bool() == Some(false))
    );
}

#[tokio::test]
async fn a_leader_that_is_silent_is_not_named_and_the_next_one_is_waited_for() {
    let (group, mut first, frozen, _third) = with_a_frozen_one().await;
    // So that the cluster has an id.
    group.elect(1);
    first.server.serving().await;
    group.elect(2);
    let asked = tokio::select! {
        biased;
        response = get_members(&mut first) => panic!("pd-2 says nothing: {response:?}"),
        asked = frozen.accept() => asked,
    };
    assert!(asked.is_ok(), "the silent leader was asked");
    group.elect(3);
    let response = get_members(&mut first).await;
    assert_eq!(names(&response), ["pd-3", "pd-1", "pd-2"]);
}

#[tokio::test]
async fn a_leader_that_has_slept_does_not_name_itself_before_its_lease_is_back() {
    let (group, mut first, frozen, _third) = with_a_frozen_one().await;
    group.elect(1);
    first.server.serving().await;
    group.set_lease(false);
    let asked = tokio::select! {
        biased;
        response = get_members(&mut first) => panic!("who knows who leads by now: {response:?}"),
        asked = frozen.accept() => asked,
    };
    assert!(asked.is_ok(), "the others were asked");
    group.set_lease(true);
    assert_eq!(get_members(&mut first).await.leader.expect("a leader").name, "pd-1");
}

#[tokio::test]
async fn without_a_leader_that_responds_none_is_named() {
    let (group, mut first, _frozen, _third) = with_a_frozen_one().await;
    group.elect(1);
    first.server.serving().await;
    group.elect(2);
    let response = get_members(&mut first).await;
    assert_eq!(response.leader, None);
    assert_eq!(response.members.last().expect("three members").name, "pd-2");
}
