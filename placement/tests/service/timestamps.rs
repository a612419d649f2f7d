//! Timestamps, over changes of leaders and clocks that jump.

use std::time::Duration;

use esker_placement::tso::oracle::WINDOW_MS;
use esker_rpc::proto::pdpb;
use serde_json::json;
use tonic::Code;

use crate::group::{Group, TestClock};
use crate::server::{Served, error_of, listeners, store_message};
use crate::{NOON, alone, bootstrapped, pair};

const YEAR: u64 = 365 * 24 * 3_600_000;

#[tokio::test]
async fn timestamps_grow_over_a_change_of_leader_whose_clock_is_behind() {
    let (group, clock, mut first, mut second) = pair().await;
    let mut last = 0;
    for count in [1, 100, 1] {
        let given = first.timestamp(count).await.unwrap();
        assert!(given >= last + u64::from(count));
        last = given;
    }
    clock.set_wall_ms(NOON - 3_600_000);
    group.elect(2);
    second.server.serving().await;
    let given = second.timestamp(1).await.unwrap();
    assert!(given > last, "{given} after {last}");
    assert!(given >> 18 >= NOON + WINDOW_MS, "behind the whole window of the first");
    // Leadership goes back to the first member, which uses nothing from its first term.
    group.elect(1);
    first.server.serving().await;
    assert!(first.timestamp(1).await.unwrap() > given);
}

#[tokio::test]
async fn requests_that_arrive_together_are_served_in_order_and_each_for_itself() {
    let (_, _, mut pd) = alone().await;
    let wrong = Some(pdpb::RequestHeader {
        cluster_id: pd.header().unwrap().cluster_id ^ 1,
        ..Default::default()
    });
    // More than are served at once. Some cannot be met.
    let counts: Vec<u32> = (0..1_000).map(|at| [1, 300, 0, 7, u32::MAX][at % 5]).collect();
    let requests: Vec<_> = counts
        .iter()
        .map(|count| {
            let header = if *count == 7 { wrong.clone() } else { pd.header() };
            pdpb::TsoRequest { header, count: *count, ..Default::default() }
        })
        .collect();
    let mut responses = pd.client.tso(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let mut last = 0;
    for count in counts {
        let response = responses.message().await.unwrap().expect("one response for each");
        let refused = error_of(&response.header).map(|(_, why)| why);
        let Some(given) = response.timestamp else {
            let why = refused.expect("a reason");
            let expected = match count {
                0 => "no timestamps",
                7 => "is for cluster",
                _ => "at most",
            };
            assert!(why.contains(expected), "{count}: {why}");
            continue;
        };
        assert_eq!((refused, response.count), (None, count));
        let given = (given.physical as u64) << 18 | given.logical as u64;
        assert!(given >= last + u64::from(count), "{given} after {last}, for {count}");
        last = given;
    }
    assert_eq!(responses.message().await.unwrap(), None);
}

#[tokio::test]
async fn timestamps_follow_a_clock_jump_only_on_most_members() {
    let group = Group::default();
    let clocks = [(); 3].map(|()| TestClock::new(NOON));
    let (listening, members) = listeners(3).await;
    group.introduce(members);
    let mut served = Vec::new();
    for ((id, listener), clock) in (1..).zip(listening).zip(&clocks) {
        served.push(Served::start(listener, id, group.member(id), clock.clone()).await);
    }
    group.elect(1);
    served[0].server.serving().await;
    let mut last = served[0].timestamp(1).await.unwrap();
    clocks[0].set_wall_ms(NOON + YEAR);
    clocks[1].set_wall_ms(NOON - 3_600_000);
    for leader in [2, 1] {
        let at = leader as usize - 1;
        group.elect(leader);
        served[at].server.serving().await;
        for _ in 0..20 {
            let given = served[at].timestamp(1).await.unwrap();
            assert!(given > last && given >> 18 < NOON + 60_000, "{given} after {last}");
            last = given;
        }
    }
    // All were switched off for a year.
    clocks[1].set_wall_ms(NOON + YEAR);
    group.elect(2);
    served[1].server.serving().await;
    while served[1].timestamp(1).await.unwrap() >> 18 < NOON + YEAR {}
}

#[tokio::test]
async fn a_new_cluster_does_not_begin_with_the_wild_clock_of_its_first_leader() {
    let group = Group::default();
    let clocks = [NOON + YEAR, NOON, NOON].map(TestClock::new);
    let (listening, members) = listeners(3).await;
    group.introduce(members);
    let mut served = Vec::new();
    for ((id, listener), clock) in (1..).zip(listening).zip(&clocks) {
        served.push(Served::start(listener, id, group.member(id), clock.clone()).await);
    }
    group.elect(1);
    served[0].server.serving().await;
    let given = served[0].timestamp(1).await.unwrap();
    assert_eq!(given >> 18, NOON);
}

#[tokio::test]
async fn a_lone_member_follows_its_clock_when_most_stores_have_the_same_time() {
    let (_, clock, mut pd) = bootstrapped().await;
    let ids = [1, pd.alloc(1).await, pd.alloc(1).await];
    for id in &ids[1..] {
        assert_eq!(pd.put_store(store_message(*id)).await, None);
    }
    clock.set_wall_ms(NOON + YEAR);
    let early = pd.timestamp(1).await.unwrap();
    assert_eq!(early >> 18, NOON);
    for (store_id, clock_ms) in ids.into_iter().zip([NOON + YEAR, NOON, NOON + YEAR]) {
        let interval = pdpb::TimeInterval { start_timestamp: 0, end_timestamp: clock_ms / 1_000 };
        let stats = pdpb::StoreStats { store_id, interval: Some(interval), ..Default::default() };
        let request = pdpb::StoreHeartbeatRequest { header: pd.header(), stats: Some(stats) };
        let response = pd.client.store_heartbeat(request).await.unwrap().into_inner();
        assert_eq!(error_of(&response.header), None);
    }
    // It is examined from when the jump was seen, so the time has to pass after that.
    while pd.timestamp(1).await.unwrap() >> 18 < NOON + YEAR {
        clock.advance_moment(10);
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_leader_whose_lease_does_not_come_back_has_another_member_lead() {
    let (group, _, mut first, mut second) = pair().await;
    let last = first.timestamp(1).await.unwrap();
    group.may_succeed(2);
    group.set_lease(false);
    let succeeded = tokio::time::timeout(Duration::from_secs(10), second.server.serving()).await;
    assert!(succeeded.is_ok(), "nobody is served any more");
    assert!(second.timestamp(1).await.unwrap() > last);
}

#[tokio::test]
async fn timestamps_and_ids_that_a_tool_moves_ahead_stay_there_under_the_next_leader() {
    let (group, _, mut first, mut second) = pair().await;
    let (later, far) = ((NOON + 3_600_000) << 18 | 7, u64::MAX);
    let (timestamps, ids) = ("/pd/api/v1/admin/reset-ts", "/pd/api/v1/admin/base-alloc-id");
    for (path, sent, expected) in [
        (timestamps, json!({ "tso": later.to_string() }), 200),
        // They are behind it by now.
        (timestamps, json!({ "tso": later.to_string() }), 403),
        (timestamps, json!({ "tso": later.to_string(), "force-use-larger": true }), 200),
        (timestamps, json!({ "tso": far.to_string(), "force-use-larger": true }), 403),
        (timestamps, json!({ "tso": "soon" }), 400),
        (ids, json!({ "id": "5000000" }), 200),
        (ids, json!({ "id": "7" }), 200),
        (ids, json!({ "id": far.to_string() }), 403),
    ] {
        let (status, body) = first.send("POST", path, sent.clone()).await;
        assert_eq!(status, expected, "{sent}: {body}");
    }
    let (timestamp, id) = (first.timestamp(1).await.unwrap(), first.alloc(1).await);
    assert!(timestamp > later && id > 5_000_000, "{timestamp}, {id}");
    group.elect(2);
    second.server.serving().await;
    assert!(second.timestamp(1).await.unwrap() > timestamp && second.alloc(1).await > id);
}

#[tokio::test]
async fn a_deposed_leader_that_has_not_heard_of_it_gives_no_timestamp() {
    let (group, _, mut first, mut second) = pair().await;
    let last = first.timestamp(1).await.unwrap();
    group.elect_silently(2);
    let refused = first.timestamp(1).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    // The first member is elected again, in a third term, before it heard of the second term. Its
    // state from the first term is void, although it has a lease.
    group.elect_silently(1);
    let refused = first.timestamp(1).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    group.announce();
    // It begins the new leader term, and only then serves.
    let given = loop {
        if let Ok(given) = first.timestamp(1).await {
            break given;
        }
    };
    assert!(given >> 18 >= (last >> 18) + WINDOW_MS);
    assert_eq!(second.timestamp(1).await.unwrap_err().code(), Code::Unavailable);
}
