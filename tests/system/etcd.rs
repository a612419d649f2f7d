//! etcd's API on whole clusters. `components/etcd/src/tests` has the meaning of requests, and `tests/external/etcd` has etcd's own
//! clients.

mod backup;
mod concurrency;
mod roles;

use std::time::Duration;

use esker::{AdminClient, Bytes, ClusterOptions, Node, Roles};
use esker_etcd::proto::etcdserverpb::kv_client::KvClient;
use esker_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use esker_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use esker_etcd::proto::etcdserverpb::watch_client::WatchClient;
use esker_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use esker_etcd::proto::etcdserverpb::*;
use esker_model::memcomparable;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::etcdserverpb::MemberListRequest;
use esker_rpc::proto::etcdserverpb::cluster_client::ClusterClient;
use futures_util::future::try_join_all;
use futures_util::stream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::common::cluster::{Cluster, Nodes};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

const SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";

/// A client of one member.
#[derive(Clone)]
struct Etcd(Channel);

fn range(key: &str, range_end: &str) -> RangeRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

impl Etcd {
    async fn connect(address: &str) -> Etcd {
        Etcd(Dialer::default().connect(address).await.expect("it listens"))
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone())
    }

    fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.0.clone())
    }

    /// Returns the revision.
    async fn put(&self, key: &str, value: &str, lease: i64) -> Result<i64, Status> {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        let response =
            self.kv().put(PutRequest { key, value, lease, ..Default::default() }).await?;
        Ok(response.into_inner().header.expect("a header").revision)
    }

    async fn values(&self, request: RangeRequest) -> Result<Vec<Bytes>, Status> {
        let response = self.kv().range(request).await?.into_inner();
        Ok(response.kvs.into_iter().map(|pair| pair.value).collect())
    }

    async fn grant(&self, ttl: i64) -> Result<i64, Status> {
        Ok(self.leases().lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner().id)
    }

    /// A watch, and the response to its creation.
    async fn watch(
        &self,
        span: RangeRequest,
        start_revision: i64,
    ) -> (Streaming<WatchResponse>, WatchResponse) {
        let RangeRequest { key, range_end, .. } = span;
        let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let opened = WatchClient::new(self.0.clone()).watch(stream::iter([request])).await;
        let mut responses = opened.expect("a stream").into_inner();
        let created = responses.message().await.expect("a response").expect("it goes on");
        (responses, created)
    }
}

/// The revisions of the next events.
async fn revisions(responses: &mut Streaming<WatchResponse>, count: usize) -> Vec<i64> {
    let mut found = Vec::new();
    while found.len() < count {
        let response = tokio::time::timeout(MAX_WAIT, responses.message()).await.expect("an event");
        let events = response.expect("a response").expect("it goes on").events;
        found.extend(events.into_iter().map(|event| event.kv.expect("a pair").mod_revision));
    }
    found
}

async fn embedded(stores: u32) -> esker::Cluster {
    esker::Cluster::start(ClusterOptions { stores, ..ClusterOptions::default() })
        .await
        .expect("it starts")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_keys_watches_and_leases_across_the_death_of_the_leader() {
    let mut cluster = Cluster::of(Nodes::new(3, 3)).await;
    let leader = cluster.placement_leader();
    let etcd = Etcd::connect(&cluster.nodes[(leader + 1) % 3].address).await;
    let status =
        MaintenanceClient::new(etcd.0.clone()).status(StatusRequest {}).await.unwrap().into_inner();
    assert!(
        status.errors.is_empty() && status.header.unwrap().member_id != status.leader,
        "{status:?}"
    );
    let (mut watch, _) = etcd.watch(range("a", "b"), 0).await;
    let lease = etcd.grant(5).await.unwrap();
    let first = etcd.put("a1", "leased", lease).await.unwrap();
    let second = etcd.put("a2", "kept", 0).await.unwrap();
    assert_eq!(revisions(&mut watch, 2).await, [first, second]);

    cluster.nodes[leader].kill().await;
    assert_eq!(watch.message().await.unwrap_err().code(), Code::Unavailable);
    let read = async || etcd.values(range("a2", "")).await.map_err(|status| status.to_string());
    assert_eq!(eventually("another member leads", MAX_WAIT, read).await, ["kept"]);
    let (mut watch, _) = etcd.watch(range("a", "b"), second).await;
    assert_eq!(revisions(&mut watch, 2).await, [second, second + 1], "the lease expires");
    assert_eq!(etcd.values(range("a", "b")).await.unwrap(), ["kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_quorum_lists_the_members_and_says_at_once_that_it_has_no_leader() {
    let mut cluster = Cluster::of(Nodes::new(3, 3)).await;
    let etcd = Etcd::connect(&cluster.nodes[0].address).await;
    etcd.put("key", "value", 0).await.unwrap();
    cluster.nodes[1].kill().await;
    cluster.nodes[2].kill().await;
    eventually("the refusal comes sooner than an election could", MAX_WAIT, async || {
        let mut request = tonic::Request::new(range("key", ""));
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        match tokio::time::timeout(Duration::from_secs(2), etcd.kv().range(request)).await {
            Ok(Err(status)) if status.message() == "etcdserver: no leader" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let mut members = ClusterClient::new(etcd.0.clone());
    let listed = members.member_list(MemberListRequest { linearizable: false }).await.unwrap();
    assert_eq!(listed.get_ref().members.len(), 3);
    let refused = members.member_list(MemberListRequest { linearizable: true }).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn revisions_are_unique_and_history_is_whole_when_the_keyspace_has_many_regions() {
    let cluster = embedded(1).await;
    let etcd = Etcd::connect(cluster.placement_address()).await;
    etcd.put("first", "", 0).await.unwrap();
    let bound = |row: &str| memcomparable::encode(&[b"x\xff\xff\xfd", row.as_bytes()].concat());
    let bounds = ["k", "kkey/3", "kkey/6", "l", "m"].map(bound).to_vec();
    assert_eq!(cluster.client().await.unwrap().split_region(bounds).await.unwrap().len(), 6);
    let mut all = Vec::new();
    for value in ["old", "new"] {
        let (etcd, keys) = (&etcd, (0..200).map(|key| format!("key/{key}")));
        all.extend(
            try_join_all(keys.map(|key| async move { etcd.put(&key, value, 0).await }))
                .await
                .unwrap(),
        );
    }
    all.sort_unstable();
    assert_eq!(all, (3..403).collect::<Vec<_>>());
    let past = RangeRequest { revision: 202, ..range("key/", "key0") };
    assert_eq!(etcd.values(past.clone()).await.unwrap(), ["old"; 200]);
    let limited =
        etcd.kv().range(RangeRequest { limit: 5, ..range("key/", "key0") }).await.unwrap();
    assert_eq!((limited.get_ref().count, limited.get_ref().more), (200, true));
    etcd.kv().compact(CompactionRequest { revision: 402, physical: true }).await.unwrap();
    let refused = etcd.values(past).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(etcd.values(range("key/", "key0")).await.unwrap(), ["new"; 200]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_keeps_its_regions_until_the_first_write() {
    let cluster = embedded(1).await;
    let etcd = Etcd::connect(cluster.placement_address()).await;
    etcd.put(SAFE_POINT, "42", 0).await.unwrap();
    assert_eq!(etcd.values(range(SAFE_POINT, "")).await.unwrap(), ["42"]);
    assert!(etcd.values(range("key", "")).await.unwrap().is_empty());
    let regions = AdminClient::new(cluster.placement().clone()).regions().await.unwrap();
    assert!(
        !regions.iter().any(|found| found.region.range.start().starts_with(b"x")),
        "{regions:?}"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pairs_that_are_put_before_any_store_has_started_are_kept() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let builder =
        |number: usize| Node::builder().data_dir(folders[number].path()).listen("127.0.0.1:0");
    let member = builder(0).roles(Roles { placement: true, store: false }).start().await.unwrap();
    let etcd = Etcd::connect(member.address()).await;
    etcd.put(SAFE_POINT, "42", 0).await.unwrap();
    let early = etcd.put("early", "kept", 0).await.unwrap();
    assert_eq!(etcd.values(range("early", "")).await.unwrap(), ["kept"]);

    let store = builder(1).join([member.address()]).roles(Roles { placement: false, store: true });
    let store = store.start().await.unwrap();
    assert_eq!(etcd.put("late", "new", etcd.grant(60).await.unwrap()).await.unwrap(), early + 1);
    assert_eq!(etcd.values(range("a", "z")).await.unwrap(), ["kept", "new"]);
    assert_eq!(etcd.values(range(SAFE_POINT, "")).await.unwrap(), ["42"]);
    store.stop().await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_and_other_calls_are_refused_in_words() {
    let cluster = embedded(1).await;
    let etcd = Etcd::connect(cluster.placement_address()).await;
    let refusal = async |bytes: usize| etcd.put("key", &"x".repeat(bytes), 0).await.unwrap_err();
    assert_eq!(refusal(3 << 19).await.message(), "etcdserver: request is too large");
    assert_eq!(refusal(3 << 20).await.code(), Code::ResourceExhausted);
    let longest = "k".repeat(7 << 10);
    for _ in 0..2 {
        etcd.put(&longest, &"x".repeat(1_500_000), 0).await.unwrap();
    }
    assert_eq!(
        etcd.values(RangeRequest { revision: 2, ..range("k", "l") }).await.unwrap().len(),
        1
    );

    let nested = |depth: usize| {
        let txn = |request| TxnRequest {
            success: vec![RequestOp { request: Some(request) }],
            ..TxnRequest::default()
        };
        let innermost = txn(request_op::Request::RequestRange(range("none", "")));
        (0..depth).fold(innermost, |inner, _| txn(request_op::Request::RequestTxn(inner)))
    };
    // This client could not decode the response to 49 levels.
    let mut untaken = nested(49);
    untaken.failure = std::mem::take(&mut untaken.success);
    etcd.kv().txn(untaken).await.unwrap();
    let too_deep = etcd.kv().txn(nested(50)).await.unwrap_err();
    assert_eq!(too_deep.message(), "transactions nest at most 49 deep");

    let mut client = tonic::client::Grpc::new(etcd.0.clone());
    client.ready().await.unwrap();
    let path = "/etcdserverpb.Maintenance/Defragment".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<StatusRequest, StatusResponse>::default();
    let refused =
        client.unary(tonic::Request::new(StatusRequest {}), path, codec).await.unwrap_err();
    assert!(
        refused.code() == Code::Unimplemented && refused.message().contains("Defragment"),
        "{refused}"
    );
    cluster.stop().await;
}
