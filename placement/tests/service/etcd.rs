//! etcd's protocol on placement's port, as TiKV's Go clients speak it.

use bytes::Bytes;
use esker_placement::etcd::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use esker_rpc::proto::etcdserverpb::{MemberListRequest, PutRequest, RangeRequest, TxnRequest};
use esker_rpc::proto::mvccpb::KeyValue;
use tonic::{Code, Request, Status};

use crate::group::Fault;
use crate::server::Served;
use crate::{alone, pair};

const SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";

fn writing(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), lease: 0 }
}

fn reading(key: &'static str, end: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

/// Returns the put's revision.
async fn put(pd: &mut Served, key: &str, value: &str) -> Result<i64, Status> {
    let response = pd.etcd.put(writing(key, value)).await?.into_inner();
    Ok(response.header.expect("a header").revision)
}

/// The pair of the safe point, and the revision of all pairs.
async fn safe_point(pd: &mut Served) -> Result<(Option<KeyValue>, i64), Status> {
    let mut response = pd.etcd.range(reading(SAFE_POINT, "")).await?.into_inner();
    Ok((response.kvs.pop(), response.header.expect("a header").revision))
}

#[tokio::test]
async fn a_pair_is_put_and_read_at_any_member_and_outlives_the_leader_with_its_revisions() {
    let (group, _, mut first, mut second) = pair().await;
    assert_eq!(safe_point(&mut second).await.unwrap(), (None, 1));
    assert_eq!(put(&mut second, SAFE_POINT, "10").await.unwrap(), 2);
    assert_eq!(put(&mut first, SAFE_POINT, "20").await.unwrap(), 3);
    group.inject(&[Fault::LostResponse]);
    assert_eq!(put(&mut first, "/other", "").await.unwrap(), 4);
    let kept = KeyValue {
        key: SAFE_POINT.into(),
        value: "20".into(),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        lease: 0,
    };
    assert_eq!(safe_point(&mut second).await.unwrap(), (Some(kept.clone()), 4));

    group.elect(2);
    second.server.serving().await;
    assert_eq!(safe_point(&mut first).await.unwrap(), (Some(kept), 4));
    assert_eq!(put(&mut first, SAFE_POINT, "30").await.unwrap(), 5);
}

#[tokio::test]
async fn a_range_has_its_keys_in_order_and_as_much_of_them_as_is_asked_for() {
    let (_, _, mut pd) = alone().await;
    for key in ["b/2", "a", "b/1", "b0", "c"] {
        put(&mut pd, key, "v").await.unwrap();
    }
    let prefix = || reading("b/", "b0");
    for (request, pairs, count, more) in [
        (reading("a", ""), "a=v", 1, false),
        (reading("b", ""), "", 0, false),
        (prefix(), "b/1=v b/2=v", 2, false),
        (reading("b0", "\0"), "b0=v c=v", 2, false),
        (reading("c", "a"), "", 0, false),
        (RangeRequest { limit: 2, ..reading("\0", "\0") }, "a=v b/1=v", 5, true),
        (RangeRequest { limit: 2, revision: 6, ..prefix() }, "b/1=v b/2=v", 2, false),
        (RangeRequest { keys_only: true, ..prefix() }, "b/1= b/2=", 2, false),
        (RangeRequest { count_only: true, ..prefix() }, "", 2, false),
    ] {
        let response = pd.etcd.range(request.clone()).await.unwrap().into_inner();
        let shown =
            |pair: &KeyValue| format!("{}={}", pair.key.escape_ascii(), pair.value.escape_ascii());
        let found = response.kvs.iter().map(shown).collect::<Vec<_>>().join(" ");
        assert_eq!(
            (&found[..], response.count, response.more),
            (pairs, count, more),
            "{request:?}"
        );
    }
}

#[tokio::test]
async fn what_placement_does_not_have_of_etcd_is_refused_with_the_reason_and_changes_nothing() {
    let (group, _, _first, mut pd) = pair().await;
    assert_eq!(put(&mut pd, "a", "1").await.unwrap(), 2);
    let as_of = |revision| RangeRequest { revision, ..reading("a", "") };
    let leased = PutRequest { lease: 7, ..writing("b", "") };
    let long = PutRequest { key: Bytes::from(vec![1; MAX_KEY_BYTES + 1]), ..writing("", "") };
    let large = writing("b", &"v".repeat(MAX_VALUE_BYTES + 1));
    for (refused, code, why) in [
        (pd.etcd.range(as_of(1)).await.err(), Code::OutOfRange, "has been compacted"),
        (pd.etcd.range(as_of(3)).await.err(), Code::OutOfRange, "is a future revision"),
        (pd.etcd.range(reading("", "")).await.err(), Code::InvalidArgument, "key is not provided"),
        (pd.etcd.put(writing("", "")).await.err(), Code::InvalidArgument, "key is not provided"),
        (pd.etcd.put(long).await.err(), Code::InvalidArgument, "the key has 1025 bytes"),
        (pd.etcd.put(large).await.err(), Code::InvalidArgument, "the value has 65537 bytes"),
        (pd.etcd.put(leased).await.err(), Code::Unimplemented, "no leases"),
        (pd.etcd.txn(TxnRequest::default()).await.err(), Code::Unimplemented, "use Range and Put"),
    ] {
        let refused = refused.expect(why);
        assert!(refused.code() == code && refused.message().contains(why), "{refused}");
    }
    assert_eq!((safe_point(&mut pd).await.unwrap().1, group.count(b"pd/etcd/")), (2, 1));
}

#[tokio::test]
async fn a_call_is_forwarded_once_and_a_deposed_leader_does_not_serve_it() {
    let (group, _, mut first, mut second) = pair().await;
    let mut passed_on = Request::new(reading(SAFE_POINT, ""));
    passed_on.metadata_mut().insert("esker-passed-on", "1".parse().unwrap());
    assert_eq!(second.etcd.range(passed_on).await.unwrap_err().code(), Code::Unavailable);
    group.elect_silently(2);
    assert_eq!(safe_point(&mut second).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(put(&mut first, SAFE_POINT, "10").await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(group.count(b"pd/etcd/"), 0);
}

#[tokio::test]
async fn every_member_lists_all_members_as_endpoints() {
    let (_, _, mut first, mut second) = pair().await;
    let expected = [("pd-1", first.address), ("pd-2", second.address)]
        .map(|(name, address)| (name.to_owned(), vec![format!("http://{address}")], false));
    let cluster_id = first.server.cluster_id();
    for pd in [&mut first, &mut second] {
        let request = MemberListRequest { linearizable: true };
        let response = pd.etcd_members.member_list(request).await.unwrap().into_inner();
        assert_eq!(response.header.map(|header| header.cluster_id), cluster_id);
        let members = response.members.into_iter();
        let listed: Vec<_> =
            members.map(|member| (member.name, member.client_ur_ls, member.is_learner)).collect();
        assert_eq!(listed, expected);
    }
}
