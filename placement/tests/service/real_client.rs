//! An unmodified TiKV client against the placement driver.

use std::time::Duration;

use esker_rpc::proto::pdpb::AllocIdRequest;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use tikv_client::TimestampExt;
use tikv_client::{Config, TransactionClient};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use super::group::{Group, TestClock};
use super::server::{Served, listeners};
use super::{NOON, pair};

#[tokio::test]
async fn the_tikv_client_gets_growing_timestamps_across_a_change_of_leader() {
    let (group, _, first, second) = pair().await;
    let endpoints = [&first, &second].map(|pd| pd.address.to_string());
    let config = Config::default().with_timeout(Duration::from_secs(5));
    // The follower learns the cluster's id from what it applied.
    let client = loop {
        match TransactionClient::new_with_config(endpoints.to_vec(), config.clone()).await {
            Ok(client) => break client,
            Err(error) => println!("not yet: {error}"),
        }
    };
    let before = client.current_timestamp().await.unwrap().version();
    group.elect(2);
    let after = client.current_timestamp().await.unwrap().version();
    assert!(after > before, "{after} after {before}");
    group.elect(1);
    assert!(client.current_timestamp().await.unwrap().version() > after);
}

#[tokio::test]
async fn a_former_leader_relays_for_the_tikv_client_while_a_member_is_frozen() {
    let (group, clock) = (Group::default(), TestClock::new(NOON));
    let (mut listening, members) = listeners(3).await;
    group.introduce(members);
    let first = Served::start(listening.remove(0), 1, group.member(1), clock.clone()).await;
    let second = Served::start(listening.remove(0), 2, group.member(2), clock.clone()).await;
    let third = Served::start(listening.remove(0), 3, group.member(3), clock).await;
    group.elect(1);
    first.server.serving().await;
    let client = TransactionClient::new(vec![first.address.to_string()]).await.unwrap();
    let mut last = client.current_timestamp().await.unwrap().version();

    // After a refusal the client would ask the second member first.
    second.freeze();
    group.elect(3);
    third.server.serving().await;
    let request = AllocIdRequest { header: third.header(), count: 1 };
    first.client.clone().alloc_id(request.clone()).await.expect_err("its term has ended");
    let go_on = async {
        for _ in 0..3 {
            let next = client.current_timestamp().await.unwrap().version();
            assert!(next > last, "{next} after {last}");
            last = next;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), go_on).await.expect("the client hangs");

    // Its unary calls are relayed as well.
    assert_ne!(as_tikv_client(&first).await.alloc_id(request).await.unwrap().into_inner().id, 0);
}

#[tokio::test]
async fn an_idle_timestamp_stream_of_the_tikv_client_ends_with_the_term_while_all_members_respond()
{
    let (group, _, first, _second) = pair().await;
    let (_requests, idle) = mpsc::channel(1);
    let opened = as_tikv_client(&first).await.tso(ReceiverStream::new(idle)).await;
    let mut responses = opened.unwrap().into_inner();
    group.elect(2);
    let end = tokio::time::timeout(Duration::from_secs(30), responses.message()).await;
    assert_eq!(end.expect("it stays open").unwrap_err().code(), Code::Unavailable);
}

/// A connection with the `user-agent` of the tikv-client.
async fn as_tikv_client(member: &Served) -> PdClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", member.address)).unwrap();
    PdClient::new(endpoint.user_agent("tonic/0.10.2").unwrap().connect().await.unwrap())
}
