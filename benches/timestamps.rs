//! The throughput of the timestamp oracle on one placement leader.
//!
//! The clients behave like the published ones: each has one stream, and sends requests on it
//! without waiting for earlier responses. Each request asks for as many timestamps as the client's
//! callers need at that moment. Clients and members run in this one process.

use std::time::{Duration, Instant};

use esker::{Cluster, ClusterOptions};
use esker_rpc::channel;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{RequestHeader, TsoRequest};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

const CLIENTS: usize = 16;
/// Requests of one client that wait for their responses.
const IN_FLIGHT_PER_CLIENT: usize = 256;
/// Timestamps in one request.
const COUNTS: [u32; 3] = [1, 16, 256];
const DURATION: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() {
    let options = ClusterOptions { stores: 3, placements: 3, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await.expect("a cluster on this machine");
    let (address, cluster_id) =
        (cluster.placement().leader_address(), cluster.placement().cluster_id());
    println!(
        "{CLIENTS} clients, each with {IN_FLIGHT_PER_CLIENT} requests in flight, for \
         {DURATION:?}\n"
    );
    println!("{:>22} {:>12} {:>14}", "timestamps a request", "requests/s", "timestamps/s");
    for count in COUNTS {
        let began = Instant::now();
        let clients = (0..CLIENTS).map(|_| {
            tokio::spawn(run_client(address.clone(), cluster_id, count, began + DURATION))
        });
        let completed = join_all(clients).await.into_iter();
        let completed: u64 = completed.map(|client| client.expect("every client is served")).sum();
        let requests = completed as f64 / began.elapsed().as_secs_f64();
        println!("{count:>22} {requests:>12.0} {:>14.0}", requests * f64::from(count));
    }
    cluster.stop().await;
}

/// Keeps a stream full of requests until `until`, and returns how many completed.
async fn run_client(address: String, cluster_id: u64, count: u32, until: Instant) -> u64 {
    let header = RequestHeader { cluster_id, ..RequestHeader::default() };
    let request = TsoRequest { header: Some(header), count, ..TsoRequest::default() };
    let (requests, outgoing) = mpsc::channel(IN_FLIGHT_PER_CLIENT);
    for _ in 0..IN_FLIGHT_PER_CLIENT {
        requests.send(request.clone()).await.expect("there is capacity");
    }
    let channel = channel::connect(&address).await.expect("the leader answers");
    let responses = PdClient::new(channel).tso(ReceiverStream::new(outgoing)).await;
    let mut responses = responses.expect("a stream").into_inner();
    let (mut completed, mut last) = (0, (0, 0));
    while Instant::now() < until {
        let response = responses.next().await.expect("the stream goes on").expect("timestamps");
        assert_eq!(response.count, count, "{response:?}");
        let given = response.timestamp.map(|given| (given.physical, given.logical));
        last = given.filter(|given| *given > last).expect("timestamps grow");
        completed += 1;
        requests.send(request.clone()).await.expect("the stream goes on");
    }
    completed
}
