//! etcd's recipe for locks and elections, for the services and for [`crate::concurrency`].
//!
//! Each candidate puts a key under the name, attached to its lease. The key that was created first
//! holds the lock. Every other candidate waits for the deletion of the key before its own. The
//! creation revision rises from holder to holder, which makes it a fencing token.

use bytes::Bytes;
use tonic::async_trait;

use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use crate::proto::mvccpb::KeyValue;
use crate::span::Span;

/// What the recipe needs of etcd's API.
#[async_trait]
pub trait Keys: Sync {
    type Error: Send;

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Self::Error>;

    /// Waits for a change in the spans from a revision on. It may return without one.
    async fn changed(&self, spans: &[Span], from: i64) -> Result<(), Self::Error>;
}

/// The keys of a name's candidates.
pub fn queue(name: &[u8]) -> Span {
    Span::prefix(&[name, b"/"].concat())
}

pub fn revision(response: &TxnResponse) -> i64 {
    response.header.map_or(0, |header| header.revision)
}

fn ops<const N: usize>(requests: [Request; N]) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

fn get(key: &Bytes) -> Request {
    Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() })
}

/// A request for the first or last candidate that was created up to a revision. Zero means no
/// limit.
fn by_age(queue: &Span, order: SortOrder, max_create_revision: i64) -> Request {
    Request::RequestRange(RangeRequest {
        key: queue.start.clone(),
        range_end: queue.range_end(),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision,
        ..RangeRequest::default()
    })
}

/// The first pair in the response to the operation at `index`.
fn pair(response: &TxnResponse, index: usize) -> Option<&KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

fn if_created_at(key: &Bytes, revision: i64, success: Vec<RequestOp>) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    };
    TxnRequest { compare: vec![compare], success, failure: Vec::new() }
}

/// Changes a candidate's value. Fails unless its key was created at the revision `created`.
pub fn proclaim(key: &Bytes, created: i64, value: Bytes, lease: i64) -> TxnRequest {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    if_created_at(key, created, ops([Request::RequestPut(put)]))
}

/// Deletes a candidate's key. With `created`, it fails unless the key was created at that revision.
pub fn resign(key: &Bytes, created: Option<i64>) -> TxnRequest {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    let success = ops([Request::RequestDeleteRange(delete)]);
    match created {
        Some(created) => if_created_at(key, created, success),
        None => TxnRequest { success, ..TxnRequest::default() },
    }
}

/// A candidate that has joined its queue.
pub struct Joined {
    pub pair: KeyValue,
    pub is_first: bool,
    pub revision: i64,
}

/// Puts a candidate's key unless it exists, so that a call which is repeated keeps its place.
pub async fn join<K: Keys>(
    keys: &K,
    queue: &Span,
    key: &Bytes,
    value: Bytes,
    lease: i64,
) -> Result<Option<Joined>, K::Error> {
    let reads = ops([get(key), by_age(queue, SortOrder::Ascend, 0)]);
    let mut request = proclaim(key, 0, value, lease);
    request.success.extend(reads.clone());
    let response = keys.txn(TxnRequest { failure: reads, ..request }).await?;
    let own = usize::from(response.succeeded);
    let is_first = pair(&response, own + 1).is_some_and(|first| first.key == *key);
    let revision = revision(&response);
    Ok(pair(&response, own).map(|pair| Joined { pair: pair.clone(), is_first, revision }))
}

/// Waits until no earlier candidate is left, and returns the revision at which that was seen.
/// Returns `None` if the candidate's own key is gone. Both are read at one revision, so a candidate
/// whose lease has expired never wins.
pub async fn await_turn<K: Keys>(
    keys: &K,
    queue: &Span,
    own: &KeyValue,
) -> Result<Option<i64>, K::Error> {
    loop {
        let earlier = by_age(queue, SortOrder::Descend, own.create_revision - 1);
        let response =
            keys.txn(if_created_at(&own.key, own.create_revision, ops([earlier]))).await?;
        let Some(before) = pair(&response, 0) else {
            return Ok(response.succeeded.then_some(revision(&response)));
        };
        let spans = [Span::new(&before.key, b""), Span::new(&own.key, b"")];
        keys.changed(&spans, revision(&response) + 1).await?;
    }
}

/// Completes when a candidate's key has gone.
pub async fn await_loss<K: Keys>(keys: &K, key: &Bytes, created: i64) -> Result<(), K::Error> {
    loop {
        let response = keys.txn(if_created_at(key, created, Vec::new())).await?;
        if !response.succeeded {
            return Ok(());
        }
        keys.changed(&[Span::new(key, b"")], revision(&response) + 1).await?;
    }
}

/// The first candidate, and the revision at which it was read.
pub async fn leader<K: Keys>(keys: &K, queue: &Span) -> Result<(Option<KeyValue>, i64), K::Error> {
    let success = ops([by_age(queue, SortOrder::Ascend, 0)]);
    let response = keys.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
    Ok((pair(&response, 0).cloned(), revision(&response)))
}
