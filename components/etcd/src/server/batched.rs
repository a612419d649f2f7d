//! Batched forwarding: single-key gets and plain puts are sent to the leader together.
//!
//! Forwarding a call on its own costs both members more than serving a cached key does. So calls
//! that are ready at the same moment share one request, and none waits for others to arrive. Gets
//! also gather while the previous batch is in flight, for at most a millisecond.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::transport::Channel;

use super::calls::{self, Call, Stamp};
use super::{Incoming, Leading, Shared, forward, grpc};
use crate::election::Caller;
use crate::error::{Error, Result};
use crate::proto::etcdforwardpb::batch_response::{Refusal, Reply, reply};
use crate::proto::etcdforwardpb::forward_client::ForwardClient;
use crate::proto::etcdforwardpb::{BatchRequest, BatchResponse, batch_request};
use crate::proto::etcdserverpb::request_op::Request;
use crate::quotas::SMALL_MESSAGE_BYTES;
use crate::rights::Rights;

pub const BATCH_PATH: &str = "/etcdforwardpb.Forward/Batch";

const MAX_BATCH_CALLS: usize = 64;

/// How long gets wait for the response to the previous batch.
const GATHER_TIME: Duration = Duration::from_millis(1);

/// Whether a call is a put, or `None` if it cannot be batched. A put's response must be small,
/// because it cannot be fetched again.
fn is_put(call: &Call, message: &Bytes) -> Option<bool> {
    match call {
        _ if message.len() > SMALL_MESSAGE_BYTES => None,
        Call::Kv(Request::RequestRange(get)) if get.range_end.is_empty() && get.revision == 0 => {
            Some(false)
        }
        Call::Kv(Request::RequestPut(put)) if !put.prev_kv => Some(true),
        _ => None,
    }
}

struct Waiting {
    call: batch_request::Call,
    /// Dropped without a reply if the call may have reached the leader but got no response.
    reply: oneshot::Sender<Result<Reply>>,
}

/// The calls of one kind that wait for a batch. It is `None` while no task is sending them.
#[derive(Default)]
pub struct Queue(Mutex<Option<Vec<Waiting>>>);

impl Queue {
    /// Returns whether a task must be started to send the calls.
    fn push(&self, waiting: Waiting) -> bool {
        let mut queue = self.0.lock();
        let is_idle = queue.is_none();
        queue.get_or_insert_default().push(waiting);
        is_idle
    }

    fn take(&self) -> Option<Vec<Waiting>> {
        let mut queue = self.0.lock();
        queue.take_if(|waiting| waiting.is_empty());
        queue.as_mut().map(|waiting| waiting.drain(..waiting.len().min(MAX_BATCH_CALLS)).collect())
    }
}

/// Forwards a client's call in a batch. Returns `None` if the call had no effect, and must be
/// served another way.
pub async fn forward(shared: &Arc<Shared>, incoming: &mut Incoming) -> Option<Result<Response>> {
    let is_put =
        is_put(&incoming.call, &incoming.message).filter(|_| incoming.forwarder.is_none())?;
    if shared.member.leadership().borrow().is_self {
        return None;
    }
    let (message, prefix) = (incoming.message.clone(), incoming.rights.prefix.clone());
    let (call, (reply, replied)) = (batch_request::Call { message, prefix }, oneshot::channel());
    if shared.queues[usize::from(is_put)].push(Waiting { call, reply }) {
        tokio::spawn(send_all(Arc::clone(shared), is_put));
    }
    let reply = match replied.await.unwrap_or(Err(Error::LeaderFailed)) {
        Ok(reply) => reply,
        Err(error) => return Some(Err(error)),
    };
    Some(Ok(match reply.result? {
        // Copy the message: a slice would keep the whole batch in memory for a client that does not
        // read.
        reply::Result::Message(message) => {
            grpc::respond(stream::iter([Ok(Bytes::copy_from_slice(&message))]))
        }
        reply::Result::Refusal(refusal) => {
            Status::new(refusal.code.into(), refusal.message).into_http()
        }
    }))
}

async fn send_all(shared: Arc<Shared>, are_puts: bool) {
    while let Some(batch) = shared.queues[usize::from(are_puts)].take() {
        let is_full = batch.len() == MAX_BATCH_CALLS;
        let sent = tokio::spawn(send(Arc::clone(&shared), batch, are_puts));
        if !are_puts && !is_full {
            let _ = tokio::time::timeout(GATHER_TIME, sent).await;
        }
    }
}

/// Completes when all callers have gone, so that a batch does not outlive them while the leader is
/// unresponsive.
async fn abandoned(callers: Vec<&mut oneshot::Sender<Result<Reply>>>) {
    for caller in callers {
        caller.closed().await;
    }
}

async fn send(shared: Arc<Shared>, mut batch: Vec<Waiting>, are_puts: bool) {
    let leader = tokio::select! {
        biased;
        leader = shared.connect_leader(false) => leader,
        () = abandoned(batch.iter_mut().map(|it| &mut it.reply).collect()) => return,
    };
    let Some((channel, deposed)) = leader else {
        return batch.into_iter().for_each(|it| _ = it.reply.send(Err(Error::LeaderChanged)));
    };
    let request = BatchRequest { member: shared.member.me().0, are_puts, calls: Vec::new() };
    call_leader(channel, deposed, request, batch).await;
}

/// Sends the calls of `batch` in `request`, and passes each reply to its caller.
async fn call_leader(
    channel: Channel,
    deposed: impl Future<Output = ()>,
    request: BatchRequest,
    batch: Vec<Waiting>,
) {
    let wanted = batch.into_iter().filter(|it| !it.reply.is_closed());
    let (calls, mut callers): (Vec<_>, Vec<_>) = wanted.map(|it| (it.call, it.reply)).unzip();
    let mut client = ForwardClient::new(channel);
    let sent = tokio::select! {
        biased;
        sent = client.batch(BatchRequest { calls, ..request }) => sent,
        () = deposed => return,
        () = abandoned(callers.iter_mut().collect()) => return,
    };
    let replies = match sent {
        Ok(response) => response.into_inner().replies,
        Err(status) if forward::is_unsent(&status) => {
            vec![Reply::default(); callers.len()]
        }
        Err(_) => return,
    };
    for (caller, reply) in callers.into_iter().zip(replies) {
        let _ = caller.send(Ok(reply));
    }
}

/// Serves a batch on the leader.
pub async fn serve(leading: Option<Leading>, request: BatchRequest) -> Result<BatchResponse> {
    let BatchRequest { member, are_puts, calls } = request;
    if calls.len() > MAX_BATCH_CALLS {
        return Err(Error::Malformed(format!("a batch has at most {MAX_BATCH_CALLS} calls")));
    }
    let Some(leading) = leading else {
        return Ok(BatchResponse { replies: vec![Reply::default(); calls.len()] });
    };
    let stamp = leading.stamp(member);
    let replies = calls.iter().map(|call| serve_one(&leading, stamp, call, are_puts));
    let reply = |served: Result<Bytes>| {
        let result = match served {
            Ok(message) if message.len() <= SMALL_MESSAGE_BYTES => {
                Some(reply::Result::Message(message))
            }
            Ok(_) | Err(Error::LeaderChanged) => None,
            Err(error) => Some(reply::Result::Refusal(Refusal {
                code: error.code().into(),
                message: error.to_string(),
            })),
        };
        Reply { result }
    };
    Ok(BatchResponse { replies: join_all(replies).await.into_iter().map(reply).collect() })
}

async fn serve_one(
    leading: &Leading,
    stamp: Stamp,
    call: &batch_request::Call,
    are_puts: bool,
) -> Result<Bytes> {
    let (message, rights) = (&call.message, Rights::confined(&call.prefix));
    let call = Call::Kv(if are_puts {
        Request::RequestPut(grpc::decode(message)?)
    } else {
        Request::RequestRange(grpc::decode(message)?)
    });
    if is_put(&call, message).is_none() {
        return Err(Error::Malformed("the call cannot be batched".to_owned()));
    }
    call.check(&rights)?;
    calls::unary(&Caller { sequencer: Arc::clone(&leading.sequencer), rights }, &call, stamp).await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_batch_for_a_frozen_leader_ends_with_its_last_caller() {
        let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", frozen.local_addr().unwrap());
        let channel = Channel::from_shared(address).unwrap().connect_lazy();
        let (batch, mut callers): (Vec<_>, Vec<_>) = (0..2)
            .map(|_| oneshot::channel())
            .map(|(reply, caller)| (Waiting { call: Default::default(), reply }, caller))
            .unzip();
        let sent = call_leader(channel, std::future::pending(), BatchRequest::default(), batch);
        let mut sent = std::pin::pin!(sent);
        let _connection = tokio::select! {
            () = &mut sent => panic!("its callers wait"),
            connection = frozen.accept() => connection.unwrap(),
        };
        callers.pop();
        assert!(futures_util::FutureExt::now_or_never(&mut sent).is_none(), "one caller waits");
        callers.pop();
        assert!(futures_util::FutureExt::now_or_never(&mut sent).is_some());
    }
}
