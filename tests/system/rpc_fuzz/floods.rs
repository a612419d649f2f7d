//! Messages within the limit on their size that would take gigabytes when they are decoded.

use bytes::Bytes;
use tonic::codec::CompressionEncoding;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request};

use super::{Raw, channel};
use crate::common::operator::Operator;
use crate::common::process::{MAX_WAIT, free_address, spawn_node};

/// How much a node's peak memory may grow.
const MAX_GROWTH_BYTES: u64 = 128 << 20;

fn field(number: u32, content: Vec<u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content, &mut encoded);
    encoded
}

#[tokio::test(flavor = "multi_thread")]
async fn millions_of_empty_elements_are_refused_before_they_are_decoded() {
    let (folder, address) = (tempfile::tempdir().expect("a folder"), free_address());
    let node = spawn_node(folder.path(), &address, std::slice::from_ref(&address));
    let operator = Operator::connect(std::slice::from_ref(&address)).await;
    operator.whole(1, MAX_WAIT).await;
    node.forget_peak();
    let (_, before) = node.memory();
    let empty = |number, count| field(number, Vec::new()).repeat(count);
    let floods = [
        ("/tikvpb.Tikv/BatchCommands", empty(1, 20_000_000), false),
        ("/tikvpb.Tikv/BatchCommands", field(1, field(3, empty(2, 20_000_000))), false),
        ("/tikvpb.Tikv/RawBatchPut", empty(2, 20_000_000), false),
        ("/tikvpb.Tikv/RawBatchPut", empty(2, 1_000_000), true),
        ("/esker.Transport/Raft", empty(4, 20_000_000), false),
        ("/pdpb.PD/ReportBatchSplit", empty(2, 2_000_000), false),
        ("/pdpb.PD/ReportBatchSplit", empty(2, 2_000_000), true),
    ];
    for (path, message, is_compressed) in floods {
        let mut client = tonic::client::Grpc::new(channel(&address));
        if is_compressed {
            client = client.send_compressed(CompressionEncoding::Gzip);
        }
        client.ready().await.expect("a connection");
        let call =
            client.unary(Request::new(Bytes::from(message)), PathAndQuery::from_static(path), Raw);
        let status = call.await.map(drop).expect_err(path);
        assert_eq!(status.code(), Code::InvalidArgument, "{path}: {status}");
        assert!(status.message().contains("too many elements"), "{path}: {status}");
    }
    let (_, peak) = node.memory();
    assert!(peak < before + MAX_GROWTH_BYTES, "the peak grew from {before} to {peak} bytes");
    operator.kv().put("works", "still").await.expect("a write");
}
