//! Requests as TiKV's Java client sends them, in cases that `tests/external/clients/java` cannot arrange.

use esker::{Cluster, ClusterOptions};
use esker_model::Region;
use esker_rpc::proto::errorpb::{self, NotLeader};
use esker_rpc::proto::kvrpcpb::{
    ApiVersion, Context, RawDeleteRangeRequest, ResolveLockRequest, ScanRequest,
};
use esker_rpc::proto::metapb::Peer;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Channel;

use crate::common::cluster::REPLICAS;
use crate::common::eventually;
use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;

const JAVA: &str = "grpc-java-netty/1.48.0";
const UNKNOWN: u64 = 987_654;

/// The context of a request that is meant for another store.
fn misdirected(region: &Region) -> Context {
    Context {
        region_id: region.id.0,
        region_epoch: Some(region.epoch.into()),
        peer: Some(Peer { id: UNKNOWN, store_id: UNKNOWN, ..Default::default() }),
        ..Default::default()
    }
}

async fn connect(address: &str, agent: &str) -> TikvClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    TikvClient::new(endpoint.user_agent(agent).unwrap().connect().await.unwrap())
}

/// The region error of a lock resolution by a client with this user agent.
async fn resolve(address: &str, agent: &str, context: Context) -> Option<Box<errorpb::Error>> {
    let request =
        ResolveLockRequest { context: Some(context), start_version: 1, ..Default::default() };
    let response =
        connect(address, agent).await.kv_resolve_lock(request).await.unwrap().into_inner();
    assert_eq!(response.error, None);
    response.region_error
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misdirected_lock_resolution_is_served_by_the_leader_and_redirected_without_a_replica() {
    let cluster = Cluster::start(ClusterOptions { stores: 1, ..Default::default() }).await.unwrap();
    let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
    let info = operator.whole(1, MAX_WAIT).await.remove(0);
    let address = operator.address(info.leader.unwrap().store.0).await.unwrap();
    let context = misdirected(&info.region);

    assert_eq!(resolve(&address, JAVA, context.clone()).await, None);
    let error = resolve(&address, "grpc-go/1.63.2", context.clone()).await.unwrap();
    assert!(error.store_not_match.is_some(), "{error:?}");

    let absent = Context { region_id: UNKNOWN, ..context };
    let error = resolve(&address, JAVA, absent.clone()).await.unwrap();
    assert_eq!(error.not_leader, Some(NotLeader { region_id: UNKNOWN, leader: absent.peer }));
    assert_eq!(error.region_not_found, None);

    // A redirect to this very store would keep the client from looking the region up again.
    let here = Context { peer: info.leader.map(Into::into), ..absent };
    let error = resolve(&address, JAVA, here).await.unwrap();
    assert!(error.region_not_found.is_some() && error.not_leader.is_none(), "{error:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_knows_no_leader_redirects_a_misdirected_lock_resolution() {
    let mut cluster = Cluster::start(ClusterOptions::default()).await.unwrap();
    let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
    let context = misdirected(&operator.whole(REPLICAS, MAX_WAIT).await[0].region);
    let address = operator.address(cluster.nodes()[0].store_id().unwrap().0).await.unwrap();
    for number in (1..REPLICAS).rev() {
        cluster.take_node(number).stop().await;
    }
    let redirect = NotLeader { region_id: context.region_id, leader: context.peer };
    eventually("the store has lost its leader", MAX_WAIT, async || {
        let error = resolve(&address, JAVA, context.clone()).await;
        let found = error.as_ref().and_then(|error| error.not_leader);
        if found == Some(redirect) { Ok(()) } else { Err(format!("{error:?}")) }
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_by_which_the_client_would_delete_or_hide_keys_get_a_final_error() {
    let cluster = Cluster::start(ClusterOptions { stores: 1, ..Default::default() }).await.unwrap();
    let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
    let kv = operator.kv();
    kv.batch_put(["b", "k", "n"].map(|key| (key, "1"))).await.unwrap();
    let region = kv.split_region(["a", "p"]).await.unwrap().remove(1);
    let address = operator.address(region.peers[0].store.0).await.unwrap();
    let context = Context { peer: None, ..misdirected(&region) };
    let mut java = connect(&address, JAVA).await;
    let mut delete = async |start: &'static str, end: &'static str| {
        let (context, start_key, end_key) = (Some(context.clone()), start.into(), end.into());
        let request = RawDeleteRangeRequest { context, start_key, end_key, ..Default::default() };
        java.raw_delete_range(request).await.unwrap().into_inner().region_error
    };
    for (start, end) in [("a", "o"), ("k", "p")] {
        let error = delete(start, end).await.expect("it is refused");
        assert!(error.raft_entry_too_large.is_some(), "{error:?}");
    }
    assert_eq!(kv.scan("a", "p", 9).await.unwrap().len(), 3);
    assert_eq!(delete("k", "o").await, None);
    assert_eq!(kv.scan("a", "p", 9).await.unwrap(), [("b".into(), "1".into())]);

    let context = Some(Context { api_version: ApiVersion::V2.into(), ..context });
    let scan = ScanRequest { context, limit: 9, version: u64::MAX, ..Default::default() };
    let error = java.kv_scan(scan).await.unwrap().into_inner().region_error.expect("it is refused");
    assert!(error.raft_entry_too_large.is_some() && error.message.contains("API v2"), "{error:?}");
    cluster.stop().await;
}
