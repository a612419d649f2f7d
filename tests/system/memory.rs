//! Large requests, large responses and long reads: what they cost a node, and the other clients of that
//! node.
//!
//! `ESKER_TEST_SCALE` multiplies the unread scans, the duration of the writes and the expired pairs.
//! Above 1, the node also has its default memory quotas, and requests and responses are larger.
#![cfg(target_os = "linux")]

use std::time::{Duration, Instant};

use crate::common::clock;
use crate::common::cluster::Nodes;
use crate::common::http::metric;
use crate::common::operator::Operator;
use crate::common::process::{MAX_WAIT, Process, run};
use crate::common::{alone, eventually, undisturbed};
use bytes::Bytes;
use esker_client::RegionInfo;
use esker_model::limits::MAX_COMMAND_BYTES;
use esker_rpc::proto::errorpb;
use esker_rpc::proto::kvrpcpb::{
    BatchGetRequest, Context, KvPair, Mutation, PrewriteRequest, RawBatchGetRequest,
    RawBatchPutRequest, RawPutRequest, RawScanRequest, RawScanResponse,
};
use esker_rpc::proto::tikvpb::batch_commands_request::Request;
use esker_rpc::proto::tikvpb::batch_commands_request::request::Cmd;
use esker_rpc::proto::tikvpb::batch_commands_response::response::Cmd as Reply;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use esker_rpc::server::MAX_MESSAGE_BYTES;
use futures_util::future::join_all;
use futures_util::stream;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

const MIB: u64 = 1 << 20;

/// The longest that a client with a small request waits.
const MAX_LATENCY: Duration = Duration::from_secs(1);

/// How long a client waits after a refusal.
const BACK_OFF: Duration = Duration::from_millis(100);

/// How soon a node has its memory back when nobody wants its responses any more.
const MEMORY_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

const VALUE_BYTES: usize = 128 << 10;

/// What is asked for and not read.
struct Scale {
    scans: usize,
    /// Of one response, and of the node's memory for responses.
    reply: u64,
    memory: u64,
}

impl Scale {
    fn chosen() -> Scale {
        let scans = esker_testing::scaled(60);
        if esker_testing::scale() > 1 {
            Scale { scans, reply: 40 * MIB, memory: 256 * MIB }
        } else {
            Scale { scans, reply: 10 * MIB, memory: 64 * MIB }
        }
    }
}

/// A cluster of one node, and clients of it.
struct SingleNode {
    process: Process,
    address: String,
    operator: Operator,
    nodes: Nodes,
}

impl SingleNode {
    async fn start(settings: &str) -> SingleNode {
        SingleNode::of(Nodes::new(1, 1).with_settings(settings)).await
    }

    async fn of(nodes: Nodes) -> SingleNode {
        let mut process = nodes[0].spawn(&[]);
        process.line_after("ready: node at ").await;
        let operator = nodes.connect().await;
        operator.whole(1, MAX_WAIT).await;
        SingleNode { process, address: nodes[0].address.clone(), operator, nodes }
    }

    /// Stops the node, and starts it with a clock that is so many seconds ahead.
    async fn start_later(self, seconds: i64) -> SingleNode {
        let SingleNode { process, mut nodes, .. } = self;
        process.terminate().await;
        clock::install(&mut nodes, 1).await[0].set(seconds);
        SingleNode::of(nodes).await
    }

    /// The context of a request to the node's only region.
    async fn context(&self) -> Context {
        let RegionInfo { region, leader, .. } = self.operator.regions().await.remove(0);
        Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            peer: leader.map(Into::into),
            ..Context::default()
        }
    }

    /// A connection that takes as little as HTTP/2 allows before its client reads.
    async fn connect(&self) -> Channel {
        const MIN_WINDOW_BYTES: u32 = 65_535;
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).expect("a URL");
        let endpoint = endpoint.initial_stream_window_size(MIN_WINDOW_BYTES);
        let endpoint = endpoint.initial_connection_window_size(MIN_WINDOW_BYTES);
        endpoint.connect().await.expect("the node listens")
    }

    async fn metric(&self, name: &str) -> u64 {
        metric(&self.address, name).await.unwrap_or_default() as u64
    }

    /// How long small requests of a new client take: a write, a read and a short scan.
    async fn small_requests(&self) -> Duration {
        let began = Instant::now();
        let new_operator = Operator::connect(std::slice::from_ref(&self.address)).await;
        let kv = new_operator.kv();
        kv.put("small", "value").await.expect("a write");
        assert_eq!(kv.get("small").await.expect("a read").as_deref(), Some(&b"value"[..]));
        let pairs = kv.scan("small", "", 100).await.expect("a short scan");
        assert_eq!(pairs.len(), 1);
        began.elapsed()
    }
}

/// A response that has begun to come, and of which nobody has read anything.
enum Unread {
    SingleNode(Streaming<RawScanResponse>),
    Batched(Streaming<BatchCommandsResponse>),
}

impl Unread {
    async fn alone(channel: Channel, request: RawScanRequest) -> Unread {
        let mut client = Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        client.ready().await.expect("it is connected");
        let path = PathAndQuery::from_static("/tikvpb.Tikv/RawScan");
        // As if there could be several responses: each is read when it is asked for.
        let call =
            client.server_streaming(tonic::Request::new(request), path, ProstCodec::default());
        Unread::SingleNode(call.await.expect("a response").into_inner())
    }

    async fn batched(channel: Channel, request: RawScanRequest) -> Unread {
        let batch = BatchCommandsRequest {
            requests: vec![Request { cmd: Some(Cmd::RawScan(request)) }],
            request_ids: vec![1],
            ..Default::default()
        };
        let mut client = TikvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let call = client.batch_commands(stream::iter([batch])).await;
        Unread::Batched(call.expect("a stream").into_inner())
    }

    async fn read(self) -> RawScanResponse {
        let response = async {
            match self {
                Unread::SingleNode(mut responses) => responses.message().await,
                Unread::Batched(mut responses) => {
                    let batch = responses.message().await.map(|batch| batch?.responses.pop()?.cmd);
                    batch.map(|reply| match reply? {
                        Reply::RawScan(response) => Some(response),
                        other => panic!("{other:?}"),
                    })
                }
            }
        };
        let response = timeout(MAX_WAIT, response).await.expect("it comes");
        response.expect("no error").expect("one response")
    }
}

async fn unread_responses(batched: bool) {
    let _lock = undisturbed().await;
    let Scale { scans, reply, memory } = Scale::chosen();
    let node = SingleNode::start(&format!("response-quota-mib = {}\n", memory / MIB)).await;
    let values = reply as usize / VALUE_BYTES;
    for number in 0..values {
        let value = vec![b'v'; VALUE_BYTES];
        node.operator.kv().put(format!("large/{number:04}"), value).await.expect("written");
    }
    let context = node.context().await;
    let request = RawScanRequest {
        context: Some(context),
        start_key: "large/".into(),
        end_key: "large0".into(),
        limit: 10_000,
        ..RawScanRequest::default()
    };
    node.small_requests().await;
    node.process.forget_peak();
    let (before, _) = node.process.memory();

    let channels = join_all((0..scans).map(|_| node.connect())).await;
    // Connections that stay when their responses are not wanted any more, and others that vanish.
    let staying = if batched { Vec::new() } else { channels.clone() };
    let asking = channels.into_iter().map(async |channel| {
        if batched {
            Unread::batched(channel, request.clone()).await
        } else {
            Unread::alone(channel, request.clone()).await
        }
    });
    let mut unread = join_all(asking).await;
    let (refused, taken) =
        ("esker_reads_refused_total{reason=\"answers\"}", "esker_responses_unread_bytes");
    eventually("every scan is served", MAX_WAIT, async || {
        let (refused, taken) = (node.metric(refused).await, node.metric(taken).await);
        if refused + taken / reply == scans as u64 {
            Ok(())
        } else {
            Err(format!("{refused} of {scans} are refused, {taken} bytes are taken"))
        }
    })
    .await;
    let small = node.small_requests().await;
    let (held, peak) = node.process.memory();

    // Some turn out to be read, and are whole, or a refusal.
    let (mut whole, mut busy) = (0, 0);
    for reply in unread.drain(..scans / 2) {
        let response = reply.read().await;
        match response.region_error {
            Some(error) => {
                assert!(error.server_is_busy.is_some() && response.kvs.is_empty(), "{error:?}");
                busy += 1;
            }
            None => {
                assert_eq!(response.kvs.len(), values);
                assert!(response.kvs.iter().all(|pair| pair.value.len() == VALUE_BYTES));
                whole += 1;
            }
        }
    }
    drop(unread);
    let left = eventually("the memory is free again", MEMORY_RELEASE_TIMEOUT, async || {
        let ((now, _), taken) = (node.process.memory(), node.metric(taken).await);
        if now <= before + memory / 4 && taken == 0 {
            Ok(now)
        } else {
            Err(format!("{} MiB, {} before, {taken} taken", now / MIB, before / MIB))
        }
    })
    .await;
    drop(staying);
    println!(
        "{scans} unread scans of {} MiB, batched: {batched}. Of {} read, {whole} were whole and {busy} \
         refused. MiB of the node: {} before, {} held, {} at most, {} after. Small requests took {small:?}",
        reply / MIB,
        scans / 2,
        before / MIB,
        held / MIB,
        peak / MIB,
        left / MIB,
    );
    // A response that was dropped because it exceeded the quota counts until the allocator gives its memory
    // back, a second later.
    assert!(peak <= before + memory * 2, "{} MiB more", (peak - before) / MIB);
    assert!(small <= MAX_LATENCY, "small requests took {small:?}");
    let pairs =
        node.operator.kv().scan("large/", "large0", 10_000).await.expect("the quota has capacity");
    assert_eq!(pairs.len(), values);
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_stay_within_their_memory_quota() {
    unread_responses(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_stream_responses_stay_within_their_memory_quota() {
    unread_responses(true).await;
}

/// Sends a request from several clients at once. Returns the region errors of those that were not refused as busy.
async fn from_several_clients(
    node: &SingleNode,
    call: impl AsyncFn(TikvClient<Channel>) -> Option<Box<errorpb::Error>>,
) -> Vec<Option<Box<errorpb::Error>>> {
    let calls = (0..4).map(async |_| call(TikvClient::new(node.connect().await)).await);
    let mut errors = join_all(calls).await;
    errors.retain(|error| error.as_ref().is_none_or(|error| error.server_is_busy.is_none()));
    assert!(!errors.is_empty(), "all were refused as busy");
    errors
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn requests_with_very_many_small_elements_stay_within_the_least_budget() {
    const KEYS: u32 = 2_000_000;
    let _alone = alone().await;
    let node = SingleNode::start("memory-mib = 512\n").await;
    let context = Some(node.context().await);
    let key = |number: u32| Bytes::from((0x6100_0000 + number).to_be_bytes().to_vec());
    let keys: Vec<Bytes> = (0..KEYS).map(key).collect();
    node.operator.kv().put(key(KEYS - 1), "found").await.expect("a write");
    let version = esker_client::TxnClient::new(node.operator.kv().clone())
        .timestamp()
        .await
        .expect("a timestamp")
        .0;

    let get =
        RawBatchGetRequest { context: context.clone(), keys: keys.clone(), ..Default::default() };
    let errors = from_several_clients(&node, async |mut client| {
        let response = client.raw_batch_get(get.clone()).await.expect("a response").into_inner();
        assert_eq!(response.pairs.len(), usize::from(response.region_error.is_none()));
        response.region_error
    });
    assert!(errors.await.iter().all(Option::is_none));
    let get = BatchGetRequest { context: context.clone(), keys, version, ..Default::default() };
    let errors = from_several_clients(&node, async |mut client| {
        client.kv_batch_get(get.clone()).await.expect("a response").into_inner().region_error
    });
    assert!(errors.await.iter().all(Option::is_none));

    let pairs = get.keys.iter().map(|key| KvPair { key: key.clone(), ..Default::default() });
    let put = RawBatchPutRequest {
        context: context.clone(),
        pairs: pairs.collect(),
        ..Default::default()
    };
    let mut errors = from_several_clients(&node, async |mut client| {
        client.raw_batch_put(put.clone()).await.expect("a response").into_inner().region_error
    })
    .await;
    let mutations =
        get.keys.into_iter().map(|key| Mutation { key, ..Default::default() }).collect();
    let prewrite =
        PrewriteRequest { context, mutations, start_version: version, ..Default::default() };
    let prewrites = from_several_clients(&node, async |mut client| {
        client.kv_prewrite(prewrite.clone()).await.expect("a response").into_inner().region_error
    });
    errors.extend(prewrites.await);
    for error in errors {
        assert!(error.expect("it is refused").raft_entry_too_large.is_some());
    }
    let (_, peak) = node.process.memory();
    assert!(peak <= 512 * MIB, "{} MiB", peak / MIB);
}

/// What became of the writes of one client.
#[derive(Default)]
struct Written {
    done: usize,
    refused: usize,
}

/// Writes the same large value again and again, by a connection of its own.
async fn write(
    node: &SingleNode,
    mut request: RawPutRequest,
    number: usize,
    until: Instant,
) -> Written {
    let mut client = TikvClient::new(node.connect().await);
    request.key = format!("large/{number}").into();
    let mut written = Written::default();
    while Instant::now() < until {
        let reply = client.raw_put(request.clone()).await.expect("a response").into_inner();
        match reply.region_error {
            None => written.done += 1,
            Some(error) => {
                assert!(error.server_is_busy.is_some(), "{error:?}");
                written.refused += 1;
                sleep(BACK_OFF).await;
            }
        }
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn clients_that_write_more_than_there_is_memory_for_wait_or_are_refused() {
    let _alone = alone().await;
    let scale = esker_testing::scale();
    // In MiB: a value, and the memory of the node.
    let (rounds, memory) =
        if scale > 1 { ([(2_000, 1), (200, 8)], 2_048) } else { ([(400, 1), (100, 7)], 512) };
    // The writers know the region as it is now: it is not to be split.
    let settings = format!(
        "memory-mib = {memory}\nregion-max-mib = 1048576\nhot-region-requests = 1000000000\n"
    );
    let node = SingleNode::start(&settings).await;
    let context = Some(node.context().await);
    node.small_requests().await;
    let (before, _) = node.process.memory();
    for (clients, value) in rounds {
        node.process.forget_peak();
        let value_bytes = (value * MIB as usize).min(MAX_COMMAND_BYTES - (4 << 10));
        let value = Bytes::from(vec![b'v'; value_bytes]);
        let request = RawPutRequest { context: context.clone(), value, ..Default::default() };
        let until = Instant::now() + Duration::from_secs(3 * scale);
        let writing =
            join_all((0..clients).map(|number| write(&node, request.clone(), number, until)));
        // By a process of its own: this one is busy with its many clients.
        let others = async {
            let mut longest = Duration::ZERO;
            while Instant::now() < until {
                let began = Instant::now();
                let get = ["kv", "get", "small", "--placement", &node.address];
                let finished = run(&get).await;
                assert_eq!(finished.output, "value\n", "{}", finished.errors);
                longest = longest.max(began.elapsed());
                sleep(BACK_OFF).await;
            }
            longest
        };
        let (written, small) = tokio::join!(writing, others);
        let (_, peak) = node.process.memory();
        let left = eventually("the memory is free again", MEMORY_RELEASE_TIMEOUT, async || {
            let (now, _) = node.process.memory();
            // Caches and memtables stay full.
            if now <= before + memory * MIB * 5 / 8 {
                Ok(now)
            } else {
                Err(format!("{} MiB, {} before", now / MIB, before / MIB))
            }
        })
        .await;
        let done: usize = written.iter().map(|written| written.done).sum();
        let refused: usize = written.iter().map(|written| written.refused).sum();
        println!(
            "{clients} clients with values of {} KiB: {done} written, {refused} refused. MiB of the node: \
             {} before, {} at most, {} after. `esker kv get` took {small:?} at most",
            value_bytes >> 10,
            before / MIB,
            peak / MIB,
            left / MIB,
        );
        assert!(done > 0);
        assert!(small <= MAX_LATENCY, "a read took {small:?}");
        assert!(peak <= memory * MIB * 5 / 4, "{} MiB", peak / MIB);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn scans_over_very_many_expired_pairs_hold_up_nobody() {
    const PAIRS_PER_BATCH: usize = 10_000;
    const SCANS: usize = 8;
    const TTL_S: u64 = 3_600;
    let _alone = alone().await;
    let expired = esker_testing::scaled(200_000);
    let node = SingleNode::start("").await;
    let context = Some(node.context().await);
    let mut client = TikvClient::new(node.connect().await);
    for first in (0..expired).step_by(PAIRS_PER_BATCH) {
        let key = |number| Bytes::from(format!("expired/{number:08}"));
        let pair = |number| KvPair { key: key(number), value: "v".into(), ..KvPair::default() };
        let pairs = (first..expired.min(first + PAIRS_PER_BATCH)).map(pair).collect();
        let request = RawBatchPutRequest {
            context: context.clone(),
            pairs,
            ttl: TTL_S,
            ..Default::default()
        };
        let written = client.raw_batch_put(request).await.expect("a response").into_inner();
        assert_eq!((written.region_error, written.error.as_str()), (None, ""));
    }
    // A node removes the pairs that it wrote as soon as they expire, and there would be none to pass over.
    // After a start it searches for them only when it has led for ten minutes.
    drop(client);
    let node = node.start_later(2 * TTL_S as i64).await;
    let (context, client) = (Some(node.context().await), TikvClient::new(node.connect().await));

    let request = RawScanRequest {
        context,
        start_key: "expired/".into(),
        end_key: "expired0".into(),
        limit: 1,
        ..RawScanRequest::default()
    };
    let scans = (0..SCANS).map(|_| {
        let (mut client, request) = (client.clone(), request.clone());
        tokio::spawn(
            async move { client.raw_scan(request).await.expect("a response").into_inner() },
        )
    });
    let began = Instant::now();
    let scans = tokio::spawn(join_all(scans.collect::<Vec<_>>()));
    let (mut small, mut longest) = (0, Duration::ZERO);
    while !scans.is_finished() {
        longest = longest.max(node.small_requests().await);
        small += 1;
    }
    let took = began.elapsed();
    for scan in scans.await.expect("no panic") {
        let response = scan.expect("no panic");
        assert_eq!((response.region_error, response.kvs), (None, Vec::new()));
    }
    let passed = node.metric("esker_reads_passed_pairs_total{reason=\"expired\"}").await;
    println!(
        "{SCANS} scans over {expired} expired pairs took {took:?}. Meanwhile {small} small requests \
         took {longest:?} at most"
    );
    assert!(passed >= (SCANS * expired) as u64, "{passed} pairs were counted");
    assert!(longest <= MAX_LATENCY, "a small request took {longest:?}");
}
