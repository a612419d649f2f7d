//! A client whose link to placement's leader is broken, while the other members reach both.

use std::io;

use esker_client::PlacementClient;
use esker_client::placement::CONNECT_DEADLINE;
use esker_rpc::channel::{Dial, Dialer, Stream};
use esker_rpc::proto::pdpb::StoreStats;
use futures_util::future::BoxFuture;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::Placed;
use crate::common::process::MAX_WAIT;
use crate::common::undisturbed;

/// TCP, except that connections to the address in the channel carry nothing, and stay open.
struct BlackHole(watch::Receiver<Option<String>>);

impl Dial for BlackHole {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let (mut broken, address) = (self.0.clone(), address.to_owned());
        Box::pin(async move {
            let mut server = TcpStream::connect(&address).await?;
            let (client, mut wire) = tokio::io::duplex(1 << 16);
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = broken.wait_for(|broken| broken.as_ref() == Some(&address)) => {}
                    _ = tokio::io::copy_bidirectional(&mut wire, &mut server) => return,
                }
                let _ = tokio::io::copy(&mut wire, &mut tokio::io::sink()).await;
            });
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_forwards_the_calls_of_a_client_that_cannot_reach_the_leader() {
    let _lock = undisturbed().await;
    let placed = Placed::start().await;
    let (broken, link) = watch::channel(None);
    let (dialer, members) = (Dialer::new(BlackHole(link)), placed.members().to_vec());
    let client = PlacementClient::connect_with_dialer(dialer, members, None, CONNECT_DEADLINE);
    let client = client.await.expect("nothing is broken yet");
    let (_reports, outgoing) = mpsc::channel(1);
    let (opened, mut streams) = mpsc::unbounded_channel();
    let _commands = client.calls().region_heartbeats(outgoing, move || _ = opened.send(()));
    let mut next_stream = async || timeout(MAX_WAIT, streams.recv()).await;
    next_stream().await.expect("a direct stream");
    let (leader, before) = (client.leader_address(), client.tso(1).await.expect("a timestamp"));

    broken.send_replace(Some(leader.clone()));
    let forwarded = client.tso(1).await.expect("a forwarded timestamp");
    let direct = placed.cluster.operator.placement().tso(1).await.expect("a timestamp");
    assert!(before < forwarded && forwarded < direct);
    client.calls().gc_safe_point().await.expect("the safe point");
    client.calls().gc_state().await.expect("the barriers");
    assert!(client.calls().region_by_key("a".into()).await.expect("a lookup").is_some());
    let store_id = client.calls().get_stores(true).await.expect("the stores")[0].id;
    client
        .calls()
        .store_heartbeat(StoreStats { store_id, ..Default::default() })
        .await
        .expect("taken");
    next_stream().await.expect("a forwarded stream");
    assert_eq!(placed.cluster.nodes[placed.leader().0].address, leader, "the leader has stayed");

    broken.send_replace(None);
    client.calls().store_states().await.expect("a call that is never forwarded");
    assert!(client.tso(1).await.expect("a direct timestamp") > direct);
    next_stream().await.expect("a direct stream again");
}
