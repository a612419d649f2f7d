//! Requests that their client compresses. The tests of `admission::requests` cover the quota and
//! corrupt input.

use bytes::Bytes;
use esker_rpc::procedures::{Batched, BatchedReply};
use esker_rpc::proto::kvrpcpb::RawGetRequest;
use esker_rpc::proto::tikvpb::BatchCommandsRequest;
use esker_rpc::proto::tikvpb::batch_commands_request::Request;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use rand::RngExt;
use tonic::codec::CompressionEncoding::Gzip;

use crate::support::{Server, echo, soon};

#[tokio::test]
async fn compressed_requests_of_every_size_are_served_alone_and_in_batches() {
    let server = Server::start(echo()).await;
    let client = TikvClient::connect(server.url()).await.expect("it listens");
    let mut client = client.send_compressed(Gzip);
    let mut keys: Vec<Bytes> = Vec::new();
    for length in [0, 100, 20_000, 400_000, 1] {
        // Fully random bytes do not compress, four random bits compress to a half, and zeros to almost
        // nothing.
        for mask in [0xff, 0x0f, 0] {
            keys.push(rand::rng().random_iter().map(|byte: u8| byte & mask).take(length).collect());
        }
    }
    let get = |key: &Bytes| RawGetRequest { key: key.clone(), ..Default::default() };
    for key in &keys {
        let response = soon("a response", client.raw_get(get(key))).await.expect("served");
        assert!(response.into_inner().value == key, "{} bytes", key.len());
    }

    let batches = keys.iter().zip(0..).map(|(key, id)| BatchCommandsRequest {
        requests: vec![Request { cmd: Some(Batched::RawGet(get(key))) }],
        request_ids: vec![id],
        ..Default::default()
    });
    let batches = tokio_stream::iter(batches.collect::<Vec<_>>());
    let mut responses = client.batch_commands(batches).await.expect("a stream").into_inner();
    let mut values = vec![None; keys.len()];
    while let Some(batch) = soon("responses", responses.message()).await.expect("no error") {
        for (id, response) in batch.request_ids.into_iter().zip(batch.responses) {
            let Some(BatchedReply::RawGet(got)) = response.cmd else { panic!("{response:?}") };
            values[id as usize] = Some(got.value);
        }
    }
    assert!(values.into_iter().eq(keys.into_iter().map(Some)));
    server.stop().await;
}
