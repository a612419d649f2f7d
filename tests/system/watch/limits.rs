//! What watches may cost a store, and whose keys they may have.

use std::collections::BTreeMap;

use esker::watch::{self, Event};
use esker::{Bytes, ErrorKind, KvClient, TxnClient};
use esker_model::KeyRange;
use esker_rpc::proto::esker::StoreDetailRequest;
use esker_rpc::proto::esker::admin_client::AdminClient;
use esker_rpc::proto::feedpb::feed_client::FeedClient;
use esker_rpc::proto::feedpb::feed_request::Step;
use esker_rpc::proto::feedpb::{FeedRequest, FeedResponse, Open, Poll, Subscribe};
use esker_rpc::proto::kvrpcpb::Context;
use futures_util::{StreamExt, stream};
use tonic::Code;

use super::raw::replay_until;
use super::{await_metric, next, next_change, range, start};
use crate::common::certs::Certs;
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_does_not_read_is_dropped_and_told_of_the_gap() {
    let cluster = start(1).await;
    let (client, address) = (cluster.client().await.unwrap(), cluster.placement_address());
    let mut stalled = client.watch(KeyRange::all()).await.unwrap();
    let mut reading = client.watch(KeyRange::all()).await.unwrap();
    assert_eq!(next(&mut reading).await, Event::Synced);
    for count in 0..24_u8 {
        client.put("large", vec![count; 1 << 20]).await.unwrap();
        assert_eq!(next_change(&mut reading).await.value.unwrap()[0], count);
    }
    await_metric(address, "esker_feed_overflows_total", |count| count == 1.0).await;
    await_metric(address, "esker_feed_queued_bytes", |bytes| bytes == 0.0).await;
    client.put("small", "last").await.unwrap();
    let mut copy = BTreeMap::new();
    assert_eq!(replay_until(&mut stalled, &mut copy, ("small", "last")).await, 1);
    assert_eq!(copy[&b"large"[..]][0], 23);
    drop((stalled, reading));
    await_metric(address, "esker_feed_sessions", |count| count == 0.0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn watches_beyond_a_connections_limit_are_refused_and_the_others_go_on() {
    let cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    let options = watch::WatchOptions::new().snapshot(false);
    let open = |number: usize| client.watch_with(watch::key(format!("k{number}")), options);
    let opened: Vec<_> = stream::iter(0..1_024).map(open).buffered(32).collect().await;
    let mut watches: Vec<_> = opened.into_iter().map(Result::unwrap).collect();
    let error = open(0).await.unwrap_err();
    assert!(error.to_string().contains("the connection has 1024 watches"), "{error}");
    client.put("k7", "1").await.unwrap();
    assert_eq!(next_change(&mut watches[7]).await.key, "k7");
    watches.truncate(1);
    eventually("a watch is admitted", MAX_WAIT, async || {
        open(0).await.map_err(|it| it.to_string())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watched_regions_stay_quiescent_while_they_are_resolved() {
    let cluster = start(3).await;
    let client = cluster.txn_client().await.unwrap();
    client.kv().split_region(["m"]).await.unwrap();
    let _raw = client.kv().watch(KeyRange::all()).await.unwrap();
    let options = watch::WatchOptions::new().commit_order(true);
    let mut watch = client.watch_with(KeyRange::all(), options).await.unwrap();
    let are_quiescent = async || {
        for node in cluster.nodes() {
            let mut store =
                AdminClient::connect(format!("http://{}", node.address())).await.unwrap();
            let detail = store.store_detail(StoreDetailRequest {}).await.unwrap().into_inner();
            if detail.resting_count != detail.region_count {
                return Err(format!("{detail:?}"));
            }
        }
        Ok(())
    };
    // Placement may wake a region to balance leaders, but not for as long as a watch that did would.
    eventually("regions are quiescent through five rounds", MAX_WAIT, async || {
        for _ in 0..5 {
            are_quiescent().await?;
            let now = client.timestamp().await.unwrap();
            while !matches!(next(&mut watch).await, Event::Resolved(at) if at >= now) {}
        }
        are_quiescent().await
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_steps_are_refused_one_by_one() {
    let cluster = start(1).await;
    let store = cluster.placement().calls().get_stores(true).await.unwrap().remove(0);
    let feed = FeedClient::connect(format!("http://{}", store.address)).await.unwrap();
    let name = FeedRequest {
        cluster_id: cluster.placement().cluster_id(),
        store_id: store.id,
        session: 7,
        start_key: "a".into(),
        end_key: "m".into(),
        ..FeedRequest::default()
    };
    let step = |step: Step| FeedRequest { step: Some(step), ..name.clone() };
    let (open, poll) = (step(Step::Open(Open::default())), step(Step::Poll(Poll::default())));
    let outside = Subscribe { start_key: "a".into(), end_key: "z".into(), ..Subscribe::default() };
    for (request, expected) in [
        (name.clone(), Code::InvalidArgument),
        (poll.clone(), Code::NotFound),
        (FeedRequest { end_key: "a".into(), ..open.clone() }, Code::InvalidArgument),
        (FeedRequest { end_key: vec![b'z'; 20_000].into(), ..open.clone() }, Code::InvalidArgument),
        (FeedRequest { store_id: store.id + 1, ..open.clone() }, Code::Unavailable),
        (open.clone(), Code::Ok),
        (open, Code::AlreadyExists),
        (step(Step::Subscribe(outside)), Code::InvalidArgument),
        (FeedRequest { end_key: "b".into(), ..poll.clone() }, Code::NotFound),
        (poll, Code::Ok),
    ] {
        let code =
            feed.clone().step(request.clone()).await.map_or_else(|it| it.code(), |_| Code::Ok);
        assert_eq!(code, expected, "{:?}", request.step);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poll_is_repeated_until_it_has_sent_a_mebibyte_or_sixteen_responses() {
    let cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    let store = cluster.placement().calls().get_stores(true).await.unwrap().remove(0);
    let mut feed = FeedClient::connect(format!("http://{}", store.address)).await.unwrap();
    let step = |step: Step| FeedRequest {
        keyspace_id: None,
        cluster_id: cluster.placement().cluster_id(),
        store_id: store.id,
        session: 7,
        is_raw: true,
        start_key: "a".into(),
        end_key: "b".into(),
        step: Some(step),
    };
    let region =
        cluster.placement().calls().region_by_key(Bytes::from("a")).await.unwrap().unwrap().region;
    let (region_id, region_epoch) = (region.id.0, Some(region.epoch.into()));
    let subscribe = Subscribe {
        context: Some(Context { region_id, region_epoch, ..Context::default() }),
        start_key: "a".into(),
        end_key: "b".into(),
        ..Subscribe::default()
    };
    for first in [Step::Open(Open::default()), Step::Subscribe(subscribe)] {
        let mut responses = feed.step(step(first)).await.unwrap().into_inner();
        assert_eq!(responses.message().await.unwrap(), Some(FeedResponse::default()));
        assert_eq!(responses.message().await.unwrap(), None);
    }
    let poll = step(Step::Poll(Poll { is_repeated: true, ..Poll::default() }));
    let (mut call, mut sent, mut has_repeated) = (None, Vec::new(), false);
    for count in 0..48 {
        let bytes = if count < 8 { 400 << 10 } else { 1 };
        client.put("a", vec![count; bytes]).await.unwrap();
        let change = loop {
            let mut responses = match call.take() {
                Some(responses) => responses,
                None => feed.step(poll.clone()).await.unwrap().into_inner(),
            };
            let response = responses.message().await.unwrap().expect("one was announced");
            let change = response.updates.into_iter().flat_map(|update| update.changes).next();
            sent.push(change.as_ref().map_or(0, |change| change.value.len()));
            if response.has_more {
                assert!(sent.len() < 16 && sent.iter().sum::<usize>() < 1 << 20, "{sent:?}");
                (call, has_repeated) = (Some(responses), true);
            } else {
                assert_eq!(responses.message().await.unwrap(), None);
                sent.clear();
            }
            if let Some(change) = change {
                break change;
            }
        };
        assert_eq!(change.value[0], count);
    }
    assert!(has_repeated);
    drop(call);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_watches_its_own_keys_and_no_others() {
    let certs = Certs::new().await;
    certs.client("shop", &["--role", "read-only", "--prefix", "a/"]).await;
    let cluster = certs.embedded(1).await;
    let members = [cluster.placement_address().to_owned()];
    let tenant = TxnClient::new(KvClient::new(certs.placement("shop", &members).await, []));
    for others in [KeyRange::all(), watch::prefix("b/"), range("a/", "b")] {
        for refused in [tenant.watch(others.clone()).await, tenant.kv().watch(others).await] {
            let error = refused.unwrap_err();
            let is_denied = error.to_string().contains("permission denied");
            assert!(is_denied && error.kind() != ErrorKind::Unavailable, "{error}");
        }
    }
    let owner = cluster.txn_client().await.unwrap();
    let options = watch::WatchOptions::new().since(owner.timestamp().await.unwrap()).snapshot(true);
    let mut commits = tenant.watch_with(watch::prefix("a/"), options).await.unwrap();
    let mut raw = tenant.kv().watch(watch::prefix("a/")).await.unwrap();
    owner.put("b/1", "secret").await.unwrap();
    owner.put("a/1", "own").await.unwrap();
    assert_eq!(next_change(&mut commits).await.key, "a/1");
    for key in ["a/1", "b/1"] {
        owner.delete(key).await.unwrap();
    }
    owner.kv().delete_range("0".."z").await.unwrap();
    assert_eq!(next(&mut raw).await, Event::Synced);
    assert_eq!(next(&mut raw).await, Event::RangeDeleted(watch::prefix("a/")));
    cluster.stop().await;
}
