//! Requests that are not served or are refused, as the Go and Java clients see them.

use std::collections::HashMap;

use esker_rpc::proto::errorpb;
use esker_rpc::proto::kvrpcpb::{
    ApiVersion, Context, KeyError, RawGetRequest, RawGetResponse, RawScanRequest, ScanRequest,
};
use esker_rpc::proto::metapb::Peer;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Response};
use tonic_prost::ProstCodec;

use crate::support::{Server, echo, soon};

/// Stands for any request. The server must not care what is in it.
#[derive(Clone, PartialEq, Message)]
struct Payload {
    #[prost(bytes = "vec", tag = "2")]
    bytes: Vec<u8>,
}

/// The response to `Flush`, and in the same encoding that to `BufferBatchGet`.
#[derive(Clone, PartialEq, Message)]
struct FlushResponse {
    #[prost(message, optional, tag = "1")]
    region_error: Option<errorpb::Error>,
    #[prost(message, repeated, tag = "2")]
    errors: Vec<KeyError>,
}

#[derive(Clone, PartialEq, Message)]
struct CoprocessorResponse {
    #[prost(bytes = "vec", tag = "1")]
    data: Vec<u8>,
    #[prost(string, tag = "4")]
    other_error: String,
}

#[derive(Clone, PartialEq, Message)]
struct BatchRequest {
    #[prost(bytes = "vec", repeated, tag = "1")]
    requests: Vec<Vec<u8>>,
    #[prost(uint64, repeated, tag = "2")]
    ids: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct BatchResponse {
    #[prost(message, repeated, tag = "1")]
    responses: Vec<Reply>,
    #[prost(uint64, repeated, tag = "2")]
    ids: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct Reply {
    #[prost(message, optional, tag = "13")]
    raw_get: Option<RawGetResponse>,
    #[prost(message, optional, tag = "22")]
    coprocessor: Option<CoprocessorResponse>,
    #[prost(message, optional, tag = "37")]
    flush: Option<FlushResponse>,
    #[prost(message, optional, tag = "38")]
    buffer_batch_get: Option<FlushResponse>,
    #[prost(message, optional, tag = "40")]
    broadcast: Option<()>,
    #[prost(message, optional, tag = "99")]
    of_a_later_client: Option<FlushResponse>,
}

async fn connect(server: &Server) -> Grpc<Channel> {
    let channel = Channel::from_shared(server.url()).expect("an address").connect().await;
    let mut client = Grpc::new(channel.expect("it listens"));
    client.ready().await.expect("it is connected");
    client
}

async fn as_java(server: &Server) -> TikvClient<Channel> {
    let endpoint = Channel::from_shared(server.url()).expect("an address");
    let endpoint = endpoint.user_agent("grpc-java-netty/1.48.0").expect("a name");
    TikvClient::new(endpoint.connect().await.expect("it listens"))
}

fn assert_aborts(response: &FlushResponse) {
    assert_eq!(response.region_error, None);
    assert!(response.errors[0].abort.contains("pipelined transactions"), "{response:?}");
}

#[tokio::test]
async fn an_unserved_command_in_a_batch_gets_a_response_of_its_type_and_the_others_go_on() {
    let server = Server::start(echo()).await;
    // Large batches are decoded in another place than small ones.
    for size in [0, 100_000] {
        let numbers = [22, 37, 38, 40, 99, 13];
        let requests = numbers.map(|number| {
            let mut command = Vec::new();
            if number == 13 {
                let get = RawGetRequest { key: "key".into(), ..Default::default() };
                prost::encoding::message::encode(number, &get, &mut command);
            } else {
                let payload = Payload { bytes: vec![7; size] };
                prost::encoding::message::encode(number, &payload, &mut command);
            }
            command
        });
        let batch = BatchRequest { requests: requests.into(), ids: numbers.map(u64::from).into() };
        let path = "/tikvpb.Tikv/BatchCommands".parse().expect("a path");
        let codec = ProstCodec::<BatchRequest, BatchResponse>::default();
        let mut client = connect(&server).await;
        let opened = client.streaming(Request::new(tokio_stream::once(batch)), path, codec).await;
        let mut responses = opened.expect("a stream").into_inner();
        let mut replies = HashMap::<u64, Reply>::new();
        while let Some(batch) = soon("responses", responses.message()).await.expect("no error") {
            replies.extend(batch.ids.into_iter().zip(batch.responses));
        }
        assert_eq!(replies[&13].raw_get.as_ref().expect("a get").value, "key");
        assert_aborts(replies[&37].flush.as_ref().expect("a flush"));
        assert_aborts(replies[&38].buffer_batch_get.as_ref().expect("a read"));
        let coprocessor = replies[&22].coprocessor.as_ref().expect("a response");
        assert!(coprocessor.data.is_empty() && coprocessor.other_error.contains("no coprocessor"));
        assert_eq!(replies[&40].broadcast, Some(()));
        let unknown = replies[&99].of_a_later_client.clone().expect("a response");
        let error = unknown.region_error.expect("an error");
        assert!(error.raft_entry_too_large.is_some() && error.message.contains("command 99"));
    }
    server.stop().await;
}

#[tokio::test]
async fn an_unserved_unary_call_that_clients_would_retry_gets_its_error_in_the_response() {
    async fn call<R: Message + Default + 'static>(server: &Server, method: &str) -> R {
        let path = format!("/tikvpb.Tikv/{method}").parse().expect("a path");
        let request = Request::new(Payload { bytes: vec![7; 100_000] });
        let response = connect(server).await.unary(request, path, ProstCodec::default()).await;
        response.map(Response::into_inner).expect("a response, and no status")
    }
    let server = Server::start(echo()).await;
    assert_aborts(&call(&server, "KvFlush").await);
    assert_aborts(&call(&server, "KvBufferBatchGet").await);
    call::<()>(&server, "BroadcastTxnStatus").await;
    let coprocessor: CoprocessorResponse = call(&server, "Coprocessor").await;
    assert!(coprocessor.other_error.contains("no coprocessor"), "{coprocessor:?}");
    let flashback: FlushResponse = call(&server, "KvPrepareFlashbackToVersion").await;
    assert!(flashback.region_error.expect("an error").message.contains("flashback"));
    server.stop().await;
}

#[tokio::test]
async fn a_refused_raw_request_of_the_java_client_gets_the_one_error_that_it_does_not_retry() {
    let server = Server::start(echo()).await;
    let get = |key: &'static str| RawGetRequest { key: key.into(), ..Default::default() };
    let mut other = TikvClient::connect(server.url()).await.expect("it listens");
    assert_eq!(other.raw_get(get("refused")).await.unwrap().into_inner().error, "a bad key");

    let mut java = as_java(&server).await;
    assert_eq!(java.raw_get(get("good")).await.unwrap().into_inner().value, "good");
    let by_text = java.raw_get(get("refused")).await.unwrap().into_inner().region_error;
    let by_status =
        java.raw_scan(RawScanRequest::default()).await.unwrap().into_inner().region_error;
    for (error, why) in [(by_text, "a bad key"), (by_status, "RawScan is not served")] {
        let error = error.expect(why);
        assert!(error.raft_entry_too_large.is_some() && error.message.contains(why), "{error:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn the_java_client_gets_no_regions_that_may_lie_outside_its_keyspace() {
    let server = Server::start(echo()).await;
    let mut java = as_java(&server).await;
    for (api, regions) in [(ApiVersion::V1, 1), (ApiVersion::V2, 0)] {
        let context = Some(Context { api_version: api.into(), ..Default::default() });
        let get = RawGetRequest { context, key: "moved".into(), ..Default::default() };
        let error = java.raw_get(get).await.unwrap().into_inner().region_error.expect("an error");
        assert_eq!(error.epoch_not_match.expect("a mismatch").current_regions.len(), regions);
    }
    server.stop().await;
}

#[tokio::test]
async fn a_call_that_is_meant_for_another_store_gets_a_status_and_no_response() {
    let server = Server::start(echo()).await;
    let mut get = Request::new(RawGetRequest::default());
    get.metadata_mut().insert("tikv-forwarded-host", "another-store".parse().expect("a name"));
    let status = as_java(&server).await.raw_get(get).await.expect_err("it is not forwarded");
    assert_eq!(status.code(), tonic::Code::Unavailable);
    server.stop().await;
}

#[tokio::test]
async fn a_scan_of_the_java_client_at_the_wrong_store_is_sent_on_to_the_right_one() {
    let server = Server::start(echo()).await;
    let peer = Some(Peer { id: 8, store_id: 2, ..Default::default() });
    let context = Some(Context { region_id: 7, peer, ..Default::default() });
    let scan = ScanRequest { context, ..Default::default() };
    let response = as_java(&server).await.kv_scan(scan).await.unwrap().into_inner();
    let error = response.region_error.expect("an error");
    assert_eq!(error.store_not_match, None);
    assert_eq!(error.not_leader, Some(errorpb::NotLeader { region_id: 7, leader: peer }));
    server.stop().await;
}
