//! Batched forwarding: gets of one key and plain puts go to the leader together.
//!
//! A call of its own costs both members more than serving a cached key does. Calls that are ready at the same
//! moment share one, and none waits for others to come. Gets also gather while the batch before them is in
//! flight, for a millisecond at most.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Code;
use tonic::transport::Channel;

use super::calls::{self, Call, Stamp};
use super::{Leading, forward, grpc};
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

/// How long gets wait for the response to the batch before them.
const GATHER_TIME: Duration = Duration::from_millis(1);

/// What became of a call. `None` if it has had no effect, and is to be forwarded alone.
pub type Outcome = Option<reply::Result>;

/// Whether a call is a put; `None` if it is not batched. A put's response must be small, because it cannot be
/// fetched again.
pub fn is_put(call: &Call, message: &Bytes) -> Option<bool> {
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
    channel: Channel,
    call: batch_request::Call,
    outcome: oneshot::Sender<Result<Outcome>>,
}

/// The calls of one kind that wait for a batch. `None` while no task sends them.
#[derive(Clone, Default)]
pub struct Queue(Arc<Mutex<Option<Vec<Waiting>>>>);

impl Queue {
    /// Has a call forwarded. It fails if the call may have reached the leader and has no response.
    pub async fn forward(
        &self,
        channel: Channel,
        call: batch_request::Call,
        member: u64,
        are_puts: bool,
    ) -> Result<Outcome> {
        let (outcome, received) = oneshot::channel();
        let is_idle = {
            let mut queue = self.0.lock();
            let is_idle = queue.is_none();
            queue.get_or_insert_default().push(Waiting { channel, call, outcome });
            is_idle
        };
        if is_idle {
            tokio::spawn(self.clone().send_all(member, are_puts));
        }
        received.await.unwrap_or(Err(Error::LeaderFailed))
    }

    async fn send_all(self, member: u64, are_puts: bool) {
        while let Some(batch) = self.take() {
            let is_full = batch.len() == MAX_BATCH_CALLS;
            let sent = tokio::spawn(send(batch, member, are_puts));
            if are_puts || is_full {
                tokio::task::yield_now().await;
            } else {
                let _ = tokio::time::timeout(GATHER_TIME, sent).await;
            }
        }
    }

    fn take(&self) -> Option<Vec<Waiting>> {
        let mut queue = self.0.lock();
        queue.take_if(|waiting| waiting.is_empty());
        queue.as_mut().map(|waiting| waiting.drain(..waiting.len().min(MAX_BATCH_CALLS)).collect())
    }
}

async fn send(batch: Vec<Waiting>, member: u64, are_puts: bool) {
    let Some(channel) = batch.last().map(|last| last.channel.clone()) else { return };
    let (calls, outcomes): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|it| (it.call, it.outcome)).unzip();
    let replies =
        match ForwardClient::new(channel).batch(BatchRequest { member, are_puts, calls }).await {
            Ok(response) => response.into_inner().replies,
            // A leader of an earlier release does not know the method.
            Err(status) if forward::is_unsent(&status) || status.code() == Code::Unimplemented => {
                vec![Reply::default(); outcomes.len()]
            }
            Err(_) => return,
        };
    for (outcome, reply) in outcomes.into_iter().zip(replies) {
        let _ = outcome.send(Ok(reply.result));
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
