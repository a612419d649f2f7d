//! Tests of request admission, over bodies that a test feeds part by part.

use std::convert::Infallible;
use std::io::Write;

use axum::http::HeaderValue;
use esker_model::StoreId;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::{pending, poll_fn};
use futures_util::{FutureExt, StreamExt, stream};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::task::{unconstrained, yield_now};

use super::*;
use crate::procedures::{Batched, BatchedReply};
use crate::proto::kvrpcpb::{RawBatchGetRequest, RawPutRequest, RawScanRequest};
use crate::proto::tikvpb::batch_commands_request::Request as Command;
use crate::proto::tikvpb::tikv_server::Tikv as _;
use crate::proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use crate::server::batch::Responses;
use crate::server::unserved::Batch;
use crate::server::{DecodeQuota, TikvService};
use crate::service::{self, Caller, ResponseFuture, StoreService};

const LARGE: usize = MIN_REQUEST_QUOTA_BYTES / 2;

/// What a client sends, part by part.
struct Sent(mpsc::UnboundedReceiver<Bytes>);

impl HttpBody for Sent {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|part| part.map(|part| Ok(Frame::data(part))))
    }
}

struct Client {
    sends: mpsc::UnboundedSender<Bytes>,
    slot: AdmissionSlot,
    body: AdmissionBody<Sent>,
    /// Messages that hold a permit and have no response yet.
    admitted: Vec<Admitted>,
}

impl Client {
    fn call(quota: &RequestQuota, batched: bool) -> Client {
        let (sends, sent) = mpsc::unbounded_channel();
        let slot = AdmissionSlot::default();
        let call = Call {
            quota: quota.clone(),
            connection: Arc::default(),
            slot: slot.clone(),
            batched,
            gzip: true,
            request: None,
            max_wait: UNARY_ADMISSION_TIMEOUT,
        };
        let body = AdmissionBody::new(Sent(sent), call);
        Client { sends, slot, body, admitted: Vec::new() }
    }

    fn send(&self, bytes: impl Into<Bytes>) {
        self.sends.send(bytes.into()).expect("the call is open");
    }

    async fn next(&mut self) -> Option<Result<Bytes, Error>> {
        let frame = poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await?;
        Some(frame.map(|frame| frame.into_data().expect("data")))
    }

    /// The messages that the reader has now, or parts of them.
    fn passed(&mut self) -> Vec<u8> {
        let mut passed = Vec::new();
        while let Some(Some(part)) = unconstrained(self.next()).now_or_never() {
            let part = part.expect("no error");
            let (admitted, batch) = self.slot.take();
            if batch.is_empty() {
                passed.extend_from_slice(&part);
            } else {
                assert_eq!(part, message(0), "a large batch is beside the stream");
                passed.extend_from_slice(&head(batch.len()));
                passed.extend_from_slice(&batch);
            }
            self.admitted.push(admitted);
        }
        passed
    }
}

fn head(length: usize) -> Vec<u8> {
    [&[0], &u32::try_from(length).unwrap().to_be_bytes()[..]].concat()
}

fn message(length: usize) -> Vec<u8> {
    let mut message = head(length);
    message.extend((0..length).map(|at| at as u8));
    message
}

#[tokio::test]
async fn messages_are_passed_on_unchanged_however_they_are_framed() {
    let quota = RequestQuota::default();
    let lengths = [0, 3, SMALL_REQUEST_BYTES, SMALL_REQUEST_BYTES + 1, 0, 100_000, 1];
    let all: Vec<u8> = lengths.into_iter().flat_map(message).collect();
    for size in [1, 2, 3, 4, 5, 7, 1_000, 16 << 10, all.len()] {
        let mut call = Client::call(&quota, true);
        let mut passed = Vec::new();
        for part in all.chunks(size) {
            call.send(part.to_vec());
            passed.extend(call.passed());
        }
        assert!(passed == all, "in parts of {size} bytes");
    }
    assert_eq!(quota.bytes.available(), DEFAULT_REQUEST_QUOTA_BYTES, "all was released");
}

#[tokio::test(start_paused = true)]
async fn a_large_message_waits_for_a_permit_and_holds_it_until_its_response() {
    let quota = RequestQuota::new(MIN_REQUEST_QUOTA_BYTES);
    let mut calls = [true, false, true].map(|batched| Client::call(&quota, batched));
    for call in &mut calls {
        call.send(message(LARGE));
    }
    let [first, second, third] = &mut calls;
    assert_eq!(first.passed().len(), HEAD_BYTES + LARGE);
    assert_eq!(second.passed().len(), HEAD_BYTES + LARGE);
    assert!(third.passed().is_empty());
    yield_now().await;
    assert!(third.passed().is_empty(), "the others have no response yet");
    first.admitted.clear();
    third.next().await.expect("a message").expect("the quota suffices");
    assert_eq!(third.slot.take().1.len(), LARGE);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waits_in_vain_gets_an_empty_message_and_is_refused() {
    let quota = RequestQuota::new(MIN_REQUEST_QUOTA_BYTES);
    let mut holder = Client::call(&quota, true);
    holder.send(message(MIN_REQUEST_QUOTA_BYTES));
    holder.passed();
    let mut call = Client::call(&quota, false);
    let all = message(LARGE);
    call.send(all[..100].to_vec());
    let began = Instant::now();
    assert_eq!(call.next().await.unwrap().unwrap(), message(0));
    assert_eq!(began.elapsed(), UNARY_ADMISSION_TIMEOUT);
    assert!(matches!(call.slot.take().0, Admitted::Refused));
    call.send(all[100..].to_vec());
    call.send(message(3));
    assert_eq!(call.passed(), message(3), "nothing of the refused message is kept");

    let mut batches = Client::call(&quota, true);
    batches.send(message(LARGE));
    let error = batches.next().await.expect("an error").expect_err("the quota is exhausted");
    let status = error.downcast::<Status>().expect("a status");
    assert_eq!(status.code(), tonic::Code::Unavailable, "so that the client sends it again");
}

#[tokio::test(start_paused = true)]
async fn one_connection_leaves_quota_to_others_and_few_of_its_messages_wait() {
    let quota = RequestQuota::new(2 * MIN_REQUEST_QUOTA_BYTES);
    let connection: Arc<RequestShare> = Arc::default();
    let take = || quota.acquire(&connection, LARGE, false, UNARY_ADMISSION_TIMEOUT);
    let held = [take(), take()];
    assert!(held.iter().all(|it| matches!(it, Some(Acquisition::Granted(_)))));
    let mut waiting: Vec<_> = (0..MAX_WAITING_PER_CONNECTION).map(|_| take()).collect();
    assert!(waiting.iter().all(|it| matches!(it, Some(Acquisition::Waiting(_)))));
    assert!(take().is_none(), "too many wait");
    let other = quota.acquire(&Arc::default(), LARGE, false, UNARY_ADMISSION_TIMEOUT);
    assert!(matches!(other, Some(Acquisition::Granted(_))), "others have quota");
    drop(held);
    let Some(Some(Acquisition::Waiting(mut first))) = waiting.drain(..1).next() else { return };
    assert!((&mut first.0).await.expect("no panic").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_message_with_many_elements_waits_until_there_is_memory_to_decode_it() {
    let quota = RequestQuota::default().with_decode_quota(DecodeQuota::new(4 << 20));
    let keys = RawBatchGetRequest { keys: vec!["key".into(); 100_000], ..Default::default() };
    let content = keys.encode_to_vec();
    let plain = [head(content.len()), content.clone()].concat();
    let call = |message: &[u8]| {
        let mut client = Client::call(&quota, false);
        client.body.call.request = schema::method("/tikvpb.Tikv/RawBatchGet").map(|it| it.request);
        client.send(message.to_vec());
        client
    };
    let mut first = call(&plain);
    assert_eq!(first.passed(), plain);
    for sent in [plain.clone(), gzipped(&content)] {
        let mut refused = call(&sent);
        assert_eq!(refused.next().await.unwrap().unwrap(), message(0));
        assert!(matches!(refused.slot.take().0, Admitted::Refused));
    }
    let mut waiting = call(&plain);
    assert!(waiting.passed().is_empty());
    drop(first);
    assert_eq!(waiting.next().await.unwrap().unwrap(), plain);
}

/// A message with this content, compressed.
fn gzipped(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content).expect("it is in memory");
    let compressed = encoder.finish().expect("it is in memory");
    [&[1], &head(compressed.len())[1..], &compressed[..]].concat()
}

/// Bytes that compress to about a half.
fn hex_digits(length: usize) -> Vec<u8> {
    (0..length).map(|_| rand::random_range(0..16)).collect()
}

#[tokio::test]
async fn compressed_messages_are_decompressed_however_they_are_framed() {
    let quota = RequestQuota::default();
    let contents = [0, 3, SMALL_REQUEST_BYTES + 1, 1, 50_000, 2].map(hex_digits);
    let plain = |content: &Vec<u8>| [head(content.len()), content.clone()].concat();
    let sent: Vec<u8> = contents.iter().flat_map(|it| [gzipped(it), plain(it)].concat()).collect();
    let all: Vec<u8> = contents.iter().flat_map(|it| plain(it).repeat(2)).collect();
    for size in [1, 3, 1_000, sent.len()] {
        let mut call = Client::call(&quota, true);
        let mut passed = Vec::new();
        for part in sent.chunks(size) {
            call.send(part.to_vec());
            passed.extend(call.passed());
        }
        assert!(passed == all, "in parts of {size} bytes");
    }
    assert_eq!(quota.bytes.available(), DEFAULT_REQUEST_QUOTA_BYTES, "all was released");
}

#[tokio::test(start_paused = true)]
async fn a_compressed_message_needs_a_permit_for_its_content_and_is_refused_without_it() {
    const CONTENT: usize = 100_000;
    for content in [vec![0; CONTENT], hex_digits(CONTENT)] {
        let quota = RequestQuota::new(MIN_REQUEST_QUOTA_BYTES);
        let mut call = Client::call(&quota, false);
        call.send(gzipped(&content));
        assert_eq!(call.passed().len(), HEAD_BYTES + CONTENT);
        assert_eq!(quota.bytes.available(), MIN_REQUEST_QUOTA_BYTES - CONTENT);

        // The remaining quota covers the compressed message, but not its content.
        let remainder = MIN_REQUEST_QUOTA_BYTES - 2 * CONTENT + 1;
        let _held = quota.acquire(&Arc::default(), remainder, false, UNARY_ADMISSION_TIMEOUT);
        let mut refused = Client::call(&quota, false);
        refused.send(gzipped(&content));
        assert_eq!(refused.next().await.unwrap().unwrap(), message(0));
        assert!(matches!(refused.slot.take().0, Admitted::Refused));
        assert_eq!(quota.bytes.available(), CONTENT - 1);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_are_still_compressed_leave_quota_to_decompress_them() {
    let quota = RequestQuota::default();
    let take = |bytes, is_compressed| {
        quota.acquire(&Arc::default(), bytes, is_compressed, UNARY_ADMISSION_TIMEOUT)
    };
    let Some(Acquisition::Granted(first)) = take(LARGE, true) else { panic!("the quota suffices") };
    let Some(Acquisition::Waiting(mut second)) = take(LARGE, true) else {
        panic!("it has to wait")
    };
    let Some(Acquisition::Granted(growth)) = take(LARGE, false) else {
        panic!("the quota suffices")
    };
    let _first = first.grown(Some(growth));
    assert!((&mut second.0).await.expect("no panic").is_some());
}

#[tokio::test]
async fn gzip_that_is_corrupt_or_declares_a_wrong_length_is_refused() {
    let quota = RequestQuota::default();
    let good = gzipped(&[7; 100_000]);
    let declaring = |length: u32| [&good[..good.len() - 4], &length.to_le_bytes()].concat();
    let mut wrong_checksum = good.clone();
    wrong_checksum[good.len() - 5] ^= 1;
    for (sent, why) in [
        (declaring(10), "longer than it declares"),
        (declaring(1 << 20), "not valid gzip"),
        (declaring(MAX_MESSAGE_BYTES as u32 + 1), "the limit is"),
        (wrong_checksum, "not valid gzip"),
        (vec![1, 0, 0, 0, 0], "truncated"),
    ] {
        let mut call = Client::call(&quota, true);
        call.send(sent);
        let error = call.next().await.expect("an error").expect_err(why);
        assert!(error.to_string().contains(why), "{error}");
        assert_eq!(quota.bytes.available(), DEFAULT_REQUEST_QUOTA_BYTES);
    }
}

/// A store whose regions do not respond.
struct Silent;

impl StoreService for Silent {
    fn store_id(&self) -> StoreId {
        StoreId(1)
    }

    fn handle(&self, _: service::Request, _: Caller) -> ResponseFuture {
        pending().boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_write_that_times_out_releases_its_permit_with_an_unknown_outcome() {
    let (quota, slot) = (RequestQuota::default(), AdmissionSlot::default());
    let Some(Acquisition::Granted(permit)) =
        quota.acquire(&Arc::default(), LARGE, false, UNARY_ADMISSION_TIMEOUT)
    else {
        panic!("the quota suffices");
    };
    slot.0.lock().0 = Admitted::Large(Arc::new(permit));
    let put = Command { cmd: Some(Batched::RawPut(RawPutRequest::default())) };
    let (requests, request_ids) = (vec![put], vec![7]);
    let batch = BatchCommandsRequest { requests, request_ids, ..Default::default() };
    let batch = Batch::decode(&batch.encode_to_vec()[..]).expect("a batch");
    let sent = stream::iter([Ok(batch)]).chain(stream::pending());
    let mut responses =
        Responses::new(Arc::new(Silent), crate::auth::Access::default(), None, slot, sent);
    let began = Instant::now();
    let mut response = responses.next().await.expect("a response").expect("no error");
    assert_eq!(began.elapsed(), RESPONSE_TIMEOUT);
    assert_eq!(quota.bytes.available(), DEFAULT_REQUEST_QUOTA_BYTES);
    let bytes = response.next_chunk().expect("a message").split_off(HEAD_BYTES);
    let batch = BatchCommandsResponse::decode(bytes).expect("a batch");
    let Some(BatchedReply::RawPut(put)) = &batch.responses[0].cmd else { panic!("{batch:?}") };
    let error = put.region_error.as_ref().expect("it has no response");
    assert!(error.undetermined_result.is_some(), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_large_unary_call_that_times_out_is_an_error_to_every_client() {
    let service = TikvService::new(Arc::new(Silent));
    let quota = RequestQuota::default();
    let scan = |client: &'static str| {
        let mut request = tonic::Request::new(RawScanRequest::default());
        let Some(Acquisition::Granted(permit)) =
            quota.acquire(&Arc::default(), LARGE, false, UNARY_ADMISSION_TIMEOUT)
        else {
            panic!("the quota suffices");
        };
        let slot = AdmissionSlot::default();
        slot.0.lock().0 = Admitted::Large(Arc::new(permit));
        request.extensions_mut().insert(slot);
        request.metadata_mut().insert("user-agent", client.parse().expect("a name"));
        service.raw_scan(request)
    };
    let response = scan("grpc-go/1.63.2").await.expect("a response").into_inner();
    let error = response.region_error.expect("it is unknown");
    assert!(error.undetermined_result.is_some(), "{error:?}");
    // The client in a published package takes region errors for an end of the data.
    let status = scan("tonic/0.10.2").await.expect_err("it is unknown");
    assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
    assert_eq!(quota.bytes.available(), DEFAULT_REQUEST_QUOTA_BYTES);
}

#[tokio::test]
async fn one_permit_that_is_held_too_long_makes_its_connection_stuck() {
    let (quota, connection) = (RequestQuota::default(), Arc::<RequestShare>::default());
    let later = || Instant::now().into_std() + permits::max_hold_time(LARGE);
    assert!(!connection.is_stuck(later()), "it has none");
    let permit = quota.acquire(&connection, LARGE, false, UNARY_ADMISSION_TIMEOUT);
    let until = later();
    assert!(!connection.is_stuck(until - RESPONSE_TIMEOUT));
    drop(quota.acquire(&connection, 1, false, UNARY_ADMISSION_TIMEOUT));
    assert!(connection.is_stuck(until), "another that was served does not matter");
    drop(permit);
    assert!(!connection.is_stuck(later()));
}

/// Sends two messages in a row, neither of which gets a permit at first. Returns how long the second
/// one waits, after the first has waited for three quarters of the timeout.
async fn wait_of_second_message(between: usize) -> Duration {
    const PART: usize = 16 << 10;
    let quota = RequestQuota::new(MIN_REQUEST_QUOTA_BYTES);
    let mut call = Client::call(&quota, true);
    let mut holder = Client::call(&quota, true);
    holder.send(message(MIN_REQUEST_QUOTA_BYTES));
    holder.passed();
    call.send(message(PART));
    for _ in 0..between / SMALL_REQUEST_BYTES {
        call.send(message(SMALL_REQUEST_BYTES));
    }
    call.send(message(PART));
    assert!(call.passed().is_empty());
    sleep(UNARY_ADMISSION_TIMEOUT * 3 / 4).await;
    holder.admitted.clear();
    call.next().await.expect("a message").expect("the quota suffices");
    holder.send(message(MIN_REQUEST_QUOTA_BYTES - PART));
    holder.passed();
    let began = Instant::now();
    while call.next().await.expect("a message, or an error").is_ok() {}
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn messages_queued_behind_a_waiting_one_share_its_timeout() {
    assert_eq!(wait_of_second_message(0).await, UNARY_ADMISSION_TIMEOUT / 4);
    let window = STREAM_WINDOW_BYTES as usize;
    assert_eq!(
        wait_of_second_message(2 * window).await,
        UNARY_ADMISSION_TIMEOUT,
        "it was sent later"
    );
}

#[tokio::test(start_paused = true)]
async fn a_wait_of_long_ago_does_not_shorten_the_next_one() {
    const PART: usize = 16 << 10;
    let quota = RequestQuota::new(MIN_REQUEST_QUOTA_BYTES);
    let (mut call, mut holder) = (Client::call(&quota, true), Client::call(&quota, true));
    for _ in 0..2 {
        holder.send(message(MIN_REQUEST_QUOTA_BYTES));
        holder.passed();
        call.send(message(PART));
        assert!(call.passed().is_empty());
        sleep(UNARY_ADMISSION_TIMEOUT * 3 / 4).await;
        holder.admitted.clear();
        call.next().await.expect("a message").expect("the quota suffices");
        drop(call.slot.take());
        sleep(RESPONSE_TIMEOUT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_half_of_a_message_holds_its_permit_for_a_bounded_time() {
    let quota = RequestQuota::default();
    let mut call = Client::call(&quota, true);
    call.send(message(LARGE)[..LARGE].to_vec());
    let began = Instant::now();
    let error = call.next().await.expect("an error").expect_err("the rest does not come");
    assert_eq!(began.elapsed(), MESSAGE_IDLE_TIMEOUT);
    let status = error.downcast::<Status>().expect("a status");
    assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
}

#[test]
fn a_call_waits_for_half_of_its_deadline() {
    let wait_for = |deadline: &str| {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", HeaderValue::from_str(deadline).unwrap());
        unary_max_wait(&headers)
    };
    assert_eq!(wait_for("2S"), Duration::from_secs(1));
    assert_eq!(wait_for("2000000u"), Duration::from_secs(1));
    assert_eq!(wait_for("99999999H"), UNARY_ADMISSION_TIMEOUT);
    for unreadable in ["", "S", "2", "2X", "-1S"] {
        assert_eq!(wait_for(unreadable), UNARY_ADMISSION_TIMEOUT, "{unreadable}");
    }
}
