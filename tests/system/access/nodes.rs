//! A node speaks only for the stores on its own hosts.

use esker::{Credentials, Tls};
use esker_model::StoreId;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::snapshot_chunk::Part;
use esker_rpc::proto::esker::{RaftBatch, SnapshotChunk, SnapshotHead};
use esker_rpc::proto::kvrpcpb::ClosedTimestampsRequest;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::proto::upgradepb::SyncStoreRequest;
use esker_rpc::proto::upgradepb::upgrade_client::UpgradeClient;
use esker_rpc::proto::{metapb, pdpb};
use esker_rpc::transport::checked;
use tokio_stream::iter;

use super::{Secure, assert_denied};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_host_cannot_speak_as_a_store() {
    let secure = Secure::start(&[]).await;
    let folder = tempfile::tempdir().expect("a folder");
    let out = folder.path().to_str().expect("UTF-8");
    secure.certs.run(&["create-node", "db-9.invalid", "--out", out]).await;
    let [ca, ..] = secure.certs.files("node");
    let files =
        Credentials::files(ca, folder.path().join("node.crt"), folder.path().join("node.key"));
    let dialer = Dialer::with_tls(Tls::load(files).expect("it was issued"));
    let other = dialer.connect(secure.address()).await.expect("a connection");

    let placement = secure.admin.placement();
    let (cluster_id, store_id) =
        (placement.cluster_id(), secure.admin.store_at(secure.address()).await);
    let (from_store, to_store) = (store_id, store_id);
    let batch = RaftBatch { cluster_id, from_store, to_store, messages: Vec::new() };
    checked::raft(secure.channel("node").await, iter([batch.clone()]))
        .await
        .expect("its own store");
    assert_denied(checked::raft(other.clone(), iter([batch.clone()])).await);
    let member = placement.calls().get_members().await.expect("the members").members[0].member_id;
    assert_denied(
        checked::raft(other.clone(), iter([RaftBatch { from_store: 1 << 63 | member, ..batch }]))
            .await,
    );
    let head = SnapshotHead { cluster_id, from_store, to_store, message: None };
    assert_denied(
        checked::snapshot(other.clone(), iter([SnapshotChunk { part: Some(Part::Head(head)) }]))
            .await,
    );
    let closed = ClosedTimestampsRequest { store_id, ..Default::default() };
    assert_denied(TikvClient::new(other.clone()).get_closed_timestamps(closed).await);

    let header = || Some(pdpb::RequestHeader { cluster_id, ..Default::default() });
    let sync = SyncStoreRequest { header: header(), store_id, sealed: 0 };
    assert_denied(UpgradeClient::new(other.clone()).sync_store(sync).await);
    let mut pd = PdClient::new(other);
    let stats = Some(pdpb::StoreStats { store_id, ..Default::default() });
    let heartbeat = pdpb::StoreHeartbeatRequest { header: header(), stats };
    assert_denied(pd.store_heartbeat(heartbeat).await);
    let (store, _) = placement.calls().get_store(StoreId(store_id)).await.expect("the store");
    let moved = metapb::Store { address: "db-9.invalid:1".to_owned(), ..store.clone() };
    let replacing =
        metapb::Store { id: placement.alloc_id(1).await.expect("an id").start, ..store };
    for store in [moved, replacing] {
        let put =
            pdpb::PutStoreRequest { header: header(), store: Some(store), esker_replace: true };
        assert_denied(pd.put_store(put).await);
    }
    let info = secure.admin.regions().await.remove(0);
    let region = metapb::Region::from(&info.region);
    let split = pdpb::ReportBatchSplitRequest { header: header(), regions: vec![region.clone()] };
    assert_denied(pd.report_batch_split(split).await);
    let report = pdpb::RegionHeartbeatRequest {
        header: header(),
        region: Some(region),
        leader: info.leader.map(Into::into),
        term: 100,
        ..Default::default()
    };
    let mut responses = pd.region_heartbeat(iter([report])).await.expect("a stream").into_inner();
    let mut next = responses.message().await;
    while next.as_ref().is_ok_and(Option::is_some) {
        next = responses.message().await;
    }
    assert_denied(next);
    secure.cluster.stop().await;
}
