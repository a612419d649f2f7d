//! Peer streams with TLS.

use std::sync::Arc;

use esker_model::StoreId;
use esker_rpc::auth::{Directory, Guard};
use esker_rpc::channel::Dialer;
use esker_rpc::server::PortOptions;
use esker_rpc::tls::{Tls, TlsMode};
use futures_util::future::BoxFuture;
use tonic::Status;

use super::{Options, Pair, USUAL, batch, message, read};
use crate::pki::Ca;
use crate::support::soon;

/// Every store is on loopback.
struct Loopback;

impl Directory for Loopback {
    fn keyspace_id<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Option<u32>, Status>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    fn store_address(&self, _: StoreId, _: bool) -> BoxFuture<'_, Result<String, Status>> {
        Box::pin(std::future::ready(Ok("127.0.0.1:1".to_owned())))
    }
}

async fn start(options: Options, dialer: Dialer, receiver: &Tls) -> Pair {
    let guard = Arc::new(Guard::default());
    guard.set_directory(Loopback);
    let tls = Some((receiver.clone(), TlsMode::Require));
    Pair::start_with(options, dialer, PortOptions { tls, guard, ..Default::default() }).await
}

#[tokio::test]
async fn messages_of_every_size_arrive_in_order_also_after_a_backlog() {
    let ca = Ca::new("ca");
    let node = ca.node().tls(&ca);
    let mut pair = start(USUAL, Dialer::with_tls(node.clone()), &node).await;
    let mut stream = pair.connect(2).await;
    // Around the sizes of a record, of the buffers and of a frame. No socket holds all of them.
    let sizes = [0, 1, 4_090, 16_350, 16_384, 131_050, 262_144, 330_000, 1 << 20, 7];
    for (region, size) in (0..60).zip(sizes.into_iter().cycle()) {
        pair.transport.send(2, [message(region, size)]).expect("the queue is not full");
    }
    assert!(read(&mut stream, 60).await.into_iter().eq(0..60));
    assert!(pair.by_grpc.is_empty() && pair.unreachable.is_empty());
    pair.server.stop().await;
}

#[tokio::test]
async fn either_end_closes_an_idle_stream_when_the_other_is_revoked() {
    let ca = Ca::new("ca");
    let nodes = [ca.node(), ca.node()];
    for (revoking, revoked) in [(0, 1), (1, 0)] {
        let ends = [nodes[0].tls(&ca), nodes[1].tls(&ca)];
        let mut pair = start(USUAL, Dialer::with_tls(ends[0].clone()), &ends[1]).await;
        let mut stream = pair.connect(2).await;
        let list = ca.revoking(&[&nodes[revoked]]).der().to_vec();
        let credentials = nodes[revoking].credentials(&ca).with_revocation_list(list);
        ends[revoking].replace(credentials).expect("they are valid");
        assert_eq!(read(&mut stream, 1).await, [0; 0], "the stream ends");
        drop(stream);
        assert_eq!(soon("a break", pair.unreachable.recv()).await, Some(2));
        pair.send(2, 1..2);
        assert_eq!(soon("a refusal", pair.unreachable.recv()).await, Some(2));
        assert!(pair.streams.is_empty() && pair.by_grpc.is_empty());
        pair.server.stop().await;
    }
}

#[tokio::test]
async fn only_the_node_at_a_stores_address_speaks_as_it_by_stream_or_grpc() {
    let ca = Ca::new("ca");
    let node = ca.node().tls(&ca);
    let impostors = [
        Dialer::default(),
        Dialer::with_tls(ca.issue("ops", "admin", &["127.0.0.1"], |_| {}).tls(&ca)),
        Dialer::with_tls(ca.issue("node", "node", &["db-2"], |_| {}).tls(&ca)),
    ];
    for dialer in &impostors {
        let mut pair = start(USUAL, dialer.clone(), &node).await;
        pair.send(2, 0..1);
        assert_eq!(soon("a refusal", pair.unreachable.recv()).await, Some(2));
        pair.send_by_grpc(dialer, batch(0..1)).await.expect_err("a refusal");
        assert!(pair.streams.is_empty() && pair.by_grpc.is_empty(), "{dialer:?}");
        pair.server.stop().await;
    }
    let dialer = Dialer::with_tls(node.clone());
    let mut pair = start(USUAL, dialer.clone(), &node).await;
    pair.send_by_grpc(&dialer, batch(7..8)).await.expect("it is the store's node");
    assert_eq!(soon("a message", pair.by_grpc.recv()).await, Some(7));
    pair.server.stop().await;
}
