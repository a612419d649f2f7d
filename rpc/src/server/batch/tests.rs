//! Tests of one stream, without a socket.

use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use esker_model::StoreId;
use futures_util::stream;
use http_body::Body as _;

use super::*;
use crate::admission::requests::{RequestQuota, admit_call};
use crate::proto::kvrpcpb::{Context as Region, RawPutRequest, RawPutResponse};
use crate::proto::tikvpb::BatchCommandsRequest;
use crate::proto::tikvpb::batch_commands_request::Request as Command;

/// A batch of writes that each name a region, as clients send them.
fn batch(requests: usize) -> BatchCommandsRequest {
    let context = Some(Region { region_id: 7, ..Region::default() });
    let put = RawPutRequest {
        context,
        key: "key".into(),
        value: "value".into(),
        ..RawPutRequest::default()
    };
    let command = Command { cmd: Some(Batched::RawPut(put)) };
    BatchCommandsRequest {
        requests: vec![command; requests],
        request_ids: (0..requests as u64).map(|id| id << 20).collect(),
        ..BatchCommandsRequest::default()
    }
}

#[test]
fn a_large_message_has_a_bounded_number_of_requests_and_ids() {
    let decoded = |batch: &BatchCommandsRequest| decode_large(batch.encode_to_vec().into());
    let full = batch(MAX_REQUESTS_PER_MESSAGE);
    assert_eq!(decoded(&full).expect("as many as allowed").encode_to_vec(), full.encode_to_vec());
    assert!(decoded(&batch(MAX_REQUESTS_PER_MESSAGE + 1)).is_err());
    let empty = BatchCommandsRequest {
        requests: vec![Command::default(); 10_000],
        ..BatchCommandsRequest::default()
    };
    assert!(decoded(&empty).is_err(), "two bytes each");
    let ids = BatchCommandsRequest { request_ids: vec![1; 1 << 20], ..batch(10) };
    assert!(decoded(&ids).is_err());
}

/// Responds to every request at once, or to none.
struct Store {
    responds: bool,
}

impl StoreService for Store {
    fn store_id(&self) -> StoreId {
        StoreId(1)
    }

    fn handle(&self, _: Request, _: Caller) -> ResponseFuture {
        let reply = Reply::RawPut(RawPutResponse::default());
        if self.responds { ready(Ok(reply.into())).boxed() } else { pending().boxed() }
    }
}

/// The messages in response to one that has passed admission.
async fn respond(store: Store, requests: BatchCommandsRequest) -> Vec<BatchCommandsResponse> {
    let length = (requests.encoded_len() as u32).to_be_bytes();
    let body = axum::body::Body::from([&[0], &length[..], &requests.encode_to_vec()].concat());
    let call = axum::http::Request::new(body);
    let mut call = admit_call(call, RequestQuota::default(), Arc::default(), true);
    let frame = poll_fn(|context| Pin::new(call.body_mut()).poll_frame(context)).await;
    let passed = frame.expect("a frame").expect("admitted").into_data().expect("data");
    let incoming = stream::iter([Ok(Batch::decode(passed.slice(5..)).expect("a batch"))]);
    let slot = call.extensions().get::<AdmissionSlot>().cloned().expect("a slot");
    let decode = |message: Result<Message, Status>| {
        let bytes = message.expect("no error").next_chunk().expect("a chunk");
        BatchCommandsResponse::decode(bytes.slice(5..)).expect("a response")
    };
    Responses::new(Arc::new(store), Access::default(), None, slot, incoming)
        .map(decode)
        .collect()
        .await
}

#[tokio::test]
async fn the_first_half_of_a_long_message_leaves_early() {
    for (requests, expected) in [(40, vec![40]), (64, vec![32, 32]), (100, vec![50, 32, 18])] {
        let messages = respond(Store { responds: true }, batch(requests)).await;
        let sizes: Vec<usize> = messages.iter().map(|message| message.responses.len()).collect();
        assert_eq!(sizes, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_of_a_large_message_end_undetermined_after_the_response_timeout() {
    let began = time::Instant::now();
    let messages = respond(Store { responds: false }, batch(1_000)).await;
    assert_eq!(began.elapsed(), RESPONSE_TIMEOUT);
    let region_error = Some(Box::new(undetermined()));
    let cmd = Some(BatchedReply::RawPut(RawPutResponse { region_error, ..Default::default() }));
    let responses: Vec<_> = messages.into_iter().flat_map(|message| message.responses).collect();
    assert_eq!(responses, vec![Response { cmd }; 1_000]);
}

/// Responds to every request after a moment, with a message's worth of bytes, and counts that.
#[derive(Default)]
struct Verbose(Arc<AtomicUsize>);

impl StoreService for Verbose {
    fn store_id(&self) -> StoreId {
        StoreId(1)
    }

    fn handle(&self, _: Request, _: Caller) -> ResponseFuture {
        let (ended, moment) = (Arc::clone(&self.0), sleep(Duration::from_millis(1)));
        Box::pin(async move {
            moment.await;
            ended.fetch_add(1, SeqCst);
            let error = "x".repeat(MAX_RESPONSE_BATCH_BYTES);
            Ok(Reply::RawPut(RawPutResponse { error, ..Default::default() }).into())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_a_slow_reader_end_within_a_second() {
    let store = Arc::new(Verbose::default());
    let requests = Batch::decode(&batch(100).encode_to_vec()[..]).expect("a batch");
    let (incoming, slot) = (stream::iter([Ok(requests)]), AdmissionSlot::default());
    let responses = Responses::new(Arc::clone(&store), Access::default(), None, slot, incoming);
    let mut responses = WithWatchdog::new(responses);
    for _ in 0..20 {
        assert!(responses.next().await.is_some_and(|message| message.is_ok()));
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(store.0.load(SeqCst), 100);
    assert_eq!(responses.count().await, 80);
}
