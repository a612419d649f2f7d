//! The audit of one administrative call: its parameters, without values, and its outcome.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use bytes::{Buf as _, Bytes};
use esker_common::text::{display_key, without_bom};
use flate2::bufread::GzDecoder;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde_json::{Map, Value, json};
use tonic::{Code, Status};

use super::access::Call;
use super::guard::Next;
use super::table::Audit;
use crate::schema::{self, Kind, MessageType};

/// How much of a request, and of a response, is read for the log.
const MAX_QUOTED_BYTES: usize = 4 << 10;

/// The deepest nesting of messages that is quoted.
const MAX_QUOTED_DEPTH: usize = 8;

/// The head of a gRPC message: a compression flag, and the length in four bytes.
const HEAD_BYTES: usize = 5;

/// Serves a call, and writes its line before its response leaves.
pub(super) async fn serve(
    call: Arc<Call>,
    audit: Audit,
    request: Request,
    next: impl Next,
) -> Response {
    let method = schema::method(request.uri().path());
    let quoted = Arc::<Mutex<Vec<u8>>>::default();
    let request = request.map(|body| Body::new(Quoted { body, bytes: Arc::clone(&quoted) }));
    let mut change = Change { call, audit, method, quoted, is_pending: true };
    let (head, mut body) = next(request).await.into_parts();
    let (mut frames, mut bytes) = (VecDeque::new(), Vec::new());
    let mut status = Status::from_header_map(&head.headers);
    while bytes.len() < MAX_QUOTED_BYTES
        && !body.is_end_stream()
        && let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        if let Ok(frame) = &frame {
            bytes.extend(frame.data_ref().into_iter().flatten().take(MAX_QUOTED_BYTES));
            status = status.or_else(|| Status::from_header_map(frame.trailers_ref()?));
        }
        let is_broken = frame.is_err();
        frames.push_back(frame);
        if is_broken {
            break;
        }
    }
    let is_denied = status.as_ref().is_some_and(|status| status.code() == Code::PermissionDenied);
    let error = match (method, status) {
        (_, Some(status)) if status.code() != Code::Ok => Some(status.message().to_owned()),
        (Some(method), _) => error_in(&quote_message(method.response, &bytes)),
        (None, _) => http_error(head.status, &bytes),
    };
    // A refusal has its own line.
    change.is_pending = !is_denied;
    if let Some(written) = change.finish(if error.is_some() { "failed" } else { "ok" }, error) {
        written.await;
    }
    Response::from_parts(head, Body::new(Replayed { frames, body }))
}

/// A call whose audit line is not written yet. A change may continue after its caller hangs up, so the
/// line is also written when this is dropped.
struct Change {
    call: Arc<Call>,
    audit: Audit,
    /// `None` for an HTTP request.
    method: Option<schema::Method>,
    quoted: Arc<Mutex<Vec<u8>>>,
    is_pending: bool,
}

impl Change {
    fn finish(
        &mut self,
        outcome: &str,
        error: Option<String>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        // A forwarded call is audited by the leader that receives it.
        if !std::mem::take(&mut self.is_pending) || self.call.is_forwarded() {
            return None;
        }
        let mut quoted = self.quoted.lock();
        let mut is_truncated = quoted.len() == MAX_QUOTED_BYTES;
        let parameters = match self.method {
            Some(method) => {
                decompress(&mut quoted);
                is_truncated |= quoted.len() == MAX_QUOTED_BYTES;
                let mut fields = quote_message(method.request, &quoted);
                fields.retain(|name, _| name != "header" && name != "context");
                (!fields.is_empty()).then_some(Value::Object(fields))
            }
            None => quote_json(&quoted, error.is_none()),
        };
        let mut entry = self.call.entry().with("outcome", outcome);
        match (self.audit, parameters) {
            // A call without parameters only reads. A truncated one is logged anyway, so that padding
            // cannot hide a change.
            (Audit::WithParameters, None) if !is_truncated => return None,
            (Audit::Unquoted, _) | (_, None) => {}
            (_, Some(parameters)) => entry = entry.with("parameters", parameters),
        }
        if is_truncated {
            entry = entry.with("truncated", true);
        }
        if let Some(error) = error {
            entry = entry.with("reason", error);
        }
        Some(self.call.guard.audit().changed(entry))
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        drop(self.finish("unknown", None));
    }
}

/// The parameters in an HTTP body. A body that was truncated for the log is not valid JSON, so it is
/// quoted as text if the request may have changed something.
fn quote_json(body: &[u8], may_have_effect: bool) -> Option<Value> {
    let body = without_bom(body);
    let as_text = || json!({ "body": String::from_utf8_lossy(body) });
    serde_json::from_slice(body)
        .ok()
        .or_else(|| (may_have_effect && !body.is_empty()).then(as_text))
}

fn http_error(status: StatusCode, body: &[u8]) -> Option<String> {
    let stated = || Some(serde_json::from_slice::<Value>(body).ok()?["error"].as_str()?.to_owned());
    (!status.is_success()).then(|| stated().unwrap_or_else(|| status.to_string()))
}

/// The error that a response has in one of its fields.
fn error_in(response: &Map<String, Value>) -> Option<String> {
    let in_header = response.get("header").and_then(|header| header.get("error"));
    let named =
        ["refusal", "error", "region_error"].into_iter().find_map(|name| response.get(name));
    let error = in_header.or(named)?;
    let text = error.as_str().or_else(|| error.get("message")?.as_str());
    Some(text.map_or_else(|| error.to_string(), str::to_owned))
}

/// Replaces the beginning of a gzip message with that of its content, up to [`MAX_QUOTED_BYTES`].
fn decompress(body: &mut Vec<u8>) {
    if let Some(([1, ..], compressed)) = body.split_first_chunk::<HEAD_BYTES>() {
        let mut plain = vec![0; HEAD_BYTES];
        // The message may be truncated. Keep what was decompressed before the error.
        let mut content = GzDecoder::new(compressed).take((MAX_QUOTED_BYTES - HEAD_BYTES) as u64);
        let _ = content.read_to_end(&mut plain);
        *body = plain;
    }
}

/// The fields of the first message of a gRPC body, as far as they are in `body`.
fn quote_message(message: MessageType, body: &[u8]) -> Map<String, Value> {
    let mut fields = Map::new();
    if let Some(([0, ..], bytes)) = body.split_first_chunk::<HEAD_BYTES>() {
        quote_fields(message, bytes, MAX_QUOTED_DEPTH, &mut fields);
    }
    fields
}

/// Adds fields to `quoted` until one cannot be read. Among fields of bytes, it adds only keys and ids.
fn quote_fields(
    message: MessageType,
    mut bytes: &[u8],
    depth: usize,
    quoted: &mut Map<String, Value>,
) -> Option<()> {
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let (scalar, mut content) = match wire_type {
            WireType::Varint => (Some(decode_varint(&mut bytes).ok()?), &[][..]),
            WireType::SixtyFourBit => (Some(bytes.try_get_u64_le().ok()?), &[][..]),
            WireType::ThirtyTwoBit => (Some(bytes.try_get_u32_le().ok()?.into()), &[][..]),
            WireType::LengthDelimited => {
                let length = decode_varint(&mut bytes).ok()?.min(bytes.len() as u64);
                (None, bytes.split_off(..length as usize)?)
            }
            // Skip a group as the call's decoder does, so that it hides no later field.
            WireType::StartGroup | WireType::EndGroup => {
                skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
                continue;
            }
        };
        let Some(field) = message.field(number.into()) else { continue };
        let is_key = ["key", "keys", "_id"].iter().any(|ending| field.name.ends_with(ending));
        let values: Vec<Value> = match (field.kind, scalar) {
            (Kind::Bool, Some(scalar)) => vec![(scalar != 0).into()],
            (_, Some(scalar)) => vec![scalar.into()],
            (Kind::Bool | Kind::Number, None) => {
                std::iter::from_fn(|| decode_varint(&mut content).ok().map(Value::from)).collect()
            }
            (Kind::String, None) => vec![String::from_utf8_lossy(content).into()],
            (Kind::Bytes, None) if is_key => vec![display_key(content).into()],
            (Kind::Bytes, None) => continue,
            (Kind::Message(inner), None) => {
                // A message that comes in several parts is merged.
                let mut fields = match quoted.get_mut(field.name.as_str()) {
                    Some(Value::Object(earlier)) => std::mem::take(earlier),
                    _ => Map::new(),
                };
                quote_fields(inner, content, depth.checked_sub(1)?, &mut fields);
                vec![fields.into()]
            }
        };
        let slot = quoted.entry(field.name.as_str()).or_insert(Value::Array(Vec::new()));
        match slot {
            Value::Array(all) if field.is_repeated => all.extend(values),
            _ => *slot = values.into_iter().next_back().unwrap_or_default(),
        }
    }
    Some(())
}

/// A request's body, of which the beginning is copied as it is read.
struct Quoted {
    body: Body,
    bytes: Arc<Mutex<Vec<u8>>>,
}

impl HttpBody for Quoted {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            let mut bytes = self.bytes.lock();
            let count = data.len().min(MAX_QUOTED_BYTES - bytes.len());
            bytes.extend_from_slice(&data[..count]);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// A response's body, of which the first frames were read already.
struct Replayed {
    frames: VecDeque<Result<Frame<Bytes>, axum::Error>>,
    body: Body,
}

impl HttpBody for Replayed {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        match self.frames.pop_front() {
            Some(frame) => Poll::Ready(Some(frame)),
            None => Pin::new(&mut self.body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let read =
            self.frames.iter().flatten().filter_map(Frame::data_ref).map(Bytes::len).sum::<usize>();
        let unread = self.body.size_hint().exact();
        unread.map_or_else(SizeHint::default, |unread| SizeHint::with_exact(read as u64 + unread))
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::bufread::GzEncoder;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::proto::{esker, meta_storagepb, metapb, pdpb};

    fn quote(path: &str, message: &[u8]) -> Value {
        let request = schema::method(path).unwrap().request;
        quote_message(request, &[&[0; HEAD_BYTES], message].concat()).into()
    }

    #[test]
    fn ids_and_keys_are_quoted_and_values_are_not() {
        let remove = esker::RemoveStoresRequest { store_ids: vec![4, 300], ..Default::default() };
        let quoted = quote("/esker.PlacementAdmin/RemoveStores", &remove.encode_to_vec());
        assert_eq!(quoted, json!({ "store_ids": [4, 300] }));
        let (key, value) = (Bytes::from("k\n"), Bytes::from("secret"));
        let put = meta_storagepb::PutRequest { key, value, ..Default::default() };
        let quoted = quote("/meta_storagepb.MetaStorage/Put", &put.encode_to_vec());
        assert_eq!(quoted, json!({ "key": "k\\x0A" }));
    }

    #[test]
    fn an_unusual_encoding_is_quoted_as_it_is_decoded() {
        const EMPTY_GROUP: [u8; 2] = [0x7B, 0x7C];
        let part = |store| {
            pdpb::PutStoreRequest { store: Some(store), ..Default::default() }.encode_to_vec()
        };
        let id = part(metapb::Store { id: 4, ..Default::default() });
        let address = part(metapb::Store { address: "a:1".into(), ..Default::default() });
        let message = [&EMPTY_GROUP[..], &id, &address].concat();
        let decoded = pdpb::PutStoreRequest::decode(&message[..]).unwrap().store.unwrap();
        let expected = json!({ "store": { "id": decoded.id, "address": decoded.address } });
        assert_eq!(quote("/pdpb.PD/PutStore", &message), expected);
    }

    #[test]
    fn a_compressed_request_is_quoted_up_to_the_bound() {
        let (key, value) = (Bytes::from("k"), Bytes::from(vec![0; 100_000]));
        let put = meta_storagepb::PutRequest { key, value, ..Default::default() }.encode_to_vec();
        let mut body = vec![1, 0, 0, 0, 0];
        GzEncoder::new(&put[..], Compression::fast()).read_to_end(&mut body).unwrap();
        decompress(&mut body);
        let request = schema::method("/meta_storagepb.MetaStorage/Put").unwrap().request;
        assert_eq!(Value::from(quote_message(request, &body)), json!({ "key": "k" }));
        assert_eq!(body.len(), MAX_QUOTED_BYTES);
    }

    #[test]
    fn a_body_that_is_not_strict_json_is_quoted_if_it_may_have_had_an_effect() {
        let sent = "\u{FEFF}{\"max-replicas\":1}";
        assert_eq!(quote_json(sent.as_bytes(), true), Some(json!({ "max-replicas": 1 })));
        for body in ["{\"max-replicas\":\u{A0}1}", "[{\"id\":\"trunc"] {
            assert_eq!(quote_json(body.as_bytes(), true), Some(json!({ "body": body })));
            assert_eq!(quote_json(body.as_bytes(), false), None);
        }
        assert_eq!(quote_json(b"", true), None);
    }

    proptest! {
        #[test]
        fn any_bytes_can_be_quoted(bytes in prop::collection::vec(0..40u8, 0..60)) {
            prop_assert!(quote("/pdpb.PD/Bootstrap", &bytes).is_object());
        }
    }
}
