//! Callers that hang up when their change is durable, and before the leader has heard of that.

use std::fmt::Debug;

use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::{metapb, pdpb};

use crate::group::Group;
use crate::server::store_message;
use crate::{alone, bootstrapped};

/// Drops a call as soon as it has stored one more key that begins like this. The call must go to the service
/// without a connection, so that its handler is dropped in the same moment.
async fn hang_up(group: &Group, prefix: &[u8], call: impl Future<Output: Debug>) {
    let before = group.count(prefix);
    group.hold_responses(true);
    tokio::select! {
        response = call => panic!("responded before the write was: {response:?}"),
        () = group.has_more(prefix, before) => {}
    }
    group.hold_responses(false);
}

#[tokio::test]
async fn a_barrier_holds_although_its_caller_has_hung_up() {
    let (group, _, mut pd) = alone().await;
    let mut caller = PdClient::new(pd.server.pd_service());
    let barrier = pdpb::SetGcBarrierRequest {
        header: pd.header(),
        barrier_id: "backup".to_owned(),
        barrier_ts: 20,
        ttl_seconds: 100,
        ..Default::default()
    };
    hang_up(&group, b"pd/gc/service/", caller.set_gc_barrier(barrier)).await;
    let to_30 =
        pdpb::AdvanceTxnSafePointRequest { header: pd.header(), target: 30, ..Default::default() };
    let moved = pd.client.advance_txn_safe_point(to_30).await.unwrap().into_inner();
    assert_eq!(moved.new_txn_safe_point, 20, "{moved:?}");
}

#[tokio::test]
async fn a_safe_point_does_not_go_back_after_its_caller_has_hung_up() {
    let (group, _, mut pd) = alone().await;
    let mut caller = PdClient::new(pd.server.pd_service());
    let header = pd.header();
    let to = |safe_point| pdpb::UpdateGcSafePointRequest { header: header.clone(), safe_point };
    hang_up(&group, b"pd/gc/safe_point", caller.update_gc_safe_point(to(30))).await;
    let holds = pd.client.update_gc_safe_point(to(10)).await.unwrap().into_inner();
    assert_eq!(holds.new_safe_point, 30);
}

#[tokio::test]
async fn a_store_that_has_hung_up_keeps_its_address() {
    let (group, _, mut pd) = bootstrapped().await;
    let mut caller = PdClient::new(pd.server.pd_service());
    let store = store_message(pd.alloc(1).await);
    let other = metapb::Store { id: pd.alloc(1).await, ..store.clone() };
    let put =
        pdpb::PutStoreRequest { header: pd.header(), store: Some(store), ..Default::default() };
    hang_up(&group, b"pd/store/", caller.put_store(put)).await;
    let (kind, why) = pd.put_store(other).await.expect("the address is taken");
    assert_eq!(kind, pdpb::ErrorType::DuplicatedEntry, "{why}");
}
