//! Compatibility with TiKV's Go and Java clients: the parts of PD's responses that they rely on, and forwarding.

use esker_model::memcomparable::is_encoded;
use esker_rpc::proto::etcdserverpb::RangeRequest;
use esker_rpc::proto::meta_storagepb::meta_storage_client::MetaStorageClient;
use esker_rpc::proto::meta_storagepb::{GetRequest, PutRequest, RequestHeader};
use esker_rpc::proto::{esker as wire, metapb, pdpb};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Code, Request};

use crate::server::{error_of, region_message, store_message};
use crate::{bootstrapped, pair, report, split_at_keys};

#[tokio::test]
async fn clients_are_told_the_protocol_level_of_a_store_and_operators_its_release() {
    let (_, _, mut pd) = bootstrapped().await;
    let release = metapb::Store { version: "0.3.1".to_owned(), ..store_message(1) };
    assert_eq!(pd.put_store(release).await, None);
    let one = pdpb::GetStoreRequest { header: pd.header(), store_id: 1 };
    let store = pd.client.get_store(one).await.unwrap().into_inner().store.unwrap();
    assert_eq!(store.version, "7.5.0-esker-0.3.1");
    // A store that is read and put back keeps its release.
    assert_eq!(pd.put_store(store.clone()).await, None);
    let all = pdpb::GetAllStoresRequest { header: pd.header(), ..Default::default() };
    assert_eq!(pd.client.get_all_stores(all).await.unwrap().into_inner().stores, [store]);

    let states = wire::StoreStatesRequest { header: pd.header() };
    let states = pd.admin.store_states(states).await.unwrap().into_inner().stores;
    assert_eq!(states[0].store.as_ref().unwrap().version, "0.3.1");
    assert_eq!(pd.json("/pd/api/v1/store/1").await["store"]["version"], "0.3.1");
}

#[tokio::test]
async fn an_unknown_store_or_region_gets_the_response_that_go_clients_take_as_final() {
    let (_, _, mut pd) = bootstrapped().await;
    let store = pdpb::GetStoreRequest { header: pd.header(), store_id: 77 };
    let store = pd.client.get_store(store).await.unwrap().into_inner();
    let wording = "invalid store ID 77, not found".to_owned();
    assert_eq!(error_of(&store.header), Some((pdpb::ErrorType::EntryNotFound, wording)));

    let by_id =
        pdpb::GetRegionByIdRequest { header: pd.header(), region_id: 77, ..Default::default() };
    let in_gap = pd.client.get_region_by_id(by_id.clone()).await.unwrap().into_inner();
    assert_eq!(error_of(&in_gap.header).expect("it may exist").0, pdpb::ErrorType::RegionNotFound);
    let _streams = report(&mut pd, &region_message(2, &[(3, 1)], 1)).await;
    assert!(pd.region_of(b"").await.region.is_some());
    let absent = pd.client.get_region_by_id(by_id).await.unwrap().into_inner();
    assert_eq!((error_of(&absent.header), absent.region), (None, None));
}

#[tokio::test]
async fn meta_storage_has_the_pairs_of_etcd_at_every_member() {
    let (_, _, mut leader, follower) = pair().await;
    let get = |cluster_id| GetRequest {
        header: Some(RequestHeader { cluster_id }),
        key: "/ms/registry/".into(),
        range_end: "/ms/registry0".into(),
        ..Default::default()
    };
    let connect = |address| MetaStorageClient::connect(format!("http://{address}"));
    let mut at_follower = connect(follower.address).await.unwrap();
    let empty = at_follower.get(get(0)).await.unwrap().into_inner();
    assert_eq!((empty.count, empty.header.unwrap().revision), (0, 1));

    let put = PutRequest { key: "/ms/registry/a".into(), value: "1".into(), ..Default::default() };
    at_follower.put(put.clone()).await.unwrap();
    let cluster_id = leader.server.cluster_id().unwrap();
    let mut at_leader = connect(leader.address).await.unwrap();
    let found = at_leader.get(get(cluster_id)).await.unwrap().into_inner().kvs;
    assert_eq!((&found[0].key, &found[0].value), (&put.key, &put.value));
    let by_etcd = leader.etcd.range(RangeRequest { key: put.key, ..Default::default() }).await;
    assert_eq!(by_etcd.unwrap().into_inner().kvs, found);
    let foreign = at_leader.get(get(cluster_id ^ 1)).await.unwrap_err();
    assert_eq!(foreign.code(), Code::FailedPrecondition);
}

/// A request that asks to be forwarded. Only the leader gets it, whatever it names.
fn forwarded<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("pd-forwarded-host", "the-leader".parse().unwrap());
    request
}

#[tokio::test]
async fn a_follower_forwards_calls_and_streams_on_request_and_only_once() {
    let (group, _, mut leader, follower) = pair().await;
    let mut client = follower.client.clone().send_compressed(Gzip);
    let alloc = pdpb::AllocIdRequest { header: leader.header(), count: 1 };
    assert_eq!(client.alloc_id(alloc.clone()).await.unwrap_err().code(), Code::Unavailable);
    let id = client.alloc_id(forwarded(alloc.clone())).await.unwrap().into_inner().id;
    assert_eq!(leader.alloc(1).await, id + 1);

    let tso = pdpb::TsoRequest { header: leader.header(), count: 1, ..Default::default() };
    let requests = tokio_stream::iter([tso.clone(), tso]);
    let mut responses = client.tso(forwarded(requests)).await.unwrap().into_inner();
    for _ in 0..2 {
        assert!(responses.message().await.unwrap().expect("a response").timestamp.is_some());
    }

    let mut again = forwarded(alloc.clone());
    again.metadata_mut().insert("esker-passed-on", "1".parse().unwrap());
    assert_eq!(client.alloc_id(again).await.unwrap_err().code(), Code::Unavailable);
    group.elect_silently(2);
    let deposed = client.alloc_id(forwarded(alloc)).await.unwrap_err();
    assert_eq!(deposed.code(), Code::Unavailable);
}

#[tokio::test]
async fn a_forwarded_lookup_without_a_key_gets_boundaries_that_decode() {
    let (_, _, mut leader, mut follower) = pair().await;
    leader.alloc(100).await;
    assert_eq!(error_of(&leader.bootstrap(1, 2, 3).await.header), None);
    let parts = split_at_keys(&region_message(2, &[(3, 1)], 1), &["eu/".into()], 10);
    let _streams = report(&mut leader, &parts[0]).await;
    assert_eq!(leader.region_of(b"a").await.region.unwrap().end_key, "eu/");
    let header = leader.header();
    let by_id = pdpb::GetRegionByIdRequest { header, region_id: 10, ..Default::default() };
    let found = follower.client.get_region_by_id(forwarded(by_id)).await.unwrap().into_inner();
    assert!(is_encoded(&found.region.unwrap().end_key));
}
