//! Tests of sequencers on rows in memory, with paused time.

mod deferred;
mod failures;
mod journal;
mod leases;
mod memory;
mod model;
mod outages;
mod restores;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tonic::async_trait;

use self::memory::Memory;
use crate::election::Caller;
use crate::error::Result;
use crate::eval::batch::{Command, Outcome};
use crate::eval::validate::validate;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::*;
use crate::proto::mvccpb::KeyValue;
use crate::quotas::Quotas;
use crate::rights::Rights;
use crate::sequencer::{self, Sequencer, Term};
use crate::watch::Watches;

/// A term whose lease a test can take away. A partitioned member does not learn that its term has
/// ended.
#[derive(Default)]
struct TestTerm {
    has_lost_lease: watch::Sender<bool>,
    has_ended: watch::Sender<bool>,
    other_cluster: Option<u64>,
    is_restoring: bool,
    pairs: Vec<KeyValue>,
    revision: i64,
}

#[async_trait]
impl Term for TestTerm {
    fn is_current(&self) -> bool {
        !*self.has_lost_lease.borrow()
    }

    async fn confirm(&self) -> bool {
        self.is_current()
    }

    async fn ended(&self) {
        let _ = self.has_ended.subscribe().wait_for(|has_ended| *has_ended).await;
    }

    fn cluster(&self) -> u64 {
        self.other_cluster.unwrap_or(1)
    }

    async fn is_restoring(&self) -> bool {
        self.is_restoring
    }

    async fn earlier_pairs(&self) -> Vec<KeyValue> {
        self.pairs.clone()
    }

    async fn earlier_revision(&self) -> i64 {
        self.revision
    }
}

/// A running sequencer. Dropping it simulates a crash.
struct Leader {
    sequencer: Arc<Sequencer>,
    term: Arc<TestTerm>,
    task: JoinHandle<Result<()>>,
}

impl Drop for Leader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn put(key: &str, value: &str, lease: i64) -> Request {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
}

fn span(key: &str, range_end: &str) -> RangeRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> Request {
    let success =
        requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    Request::RequestTxn(TxnRequest { success, ..TxnRequest::default() })
}

fn delete(key: &str, range_end: &str) -> Request {
    let RangeRequest { key, range_end, .. } = span(key, range_end);
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

impl Leader {
    async fn start(memory: &Memory) -> Leader {
        // As much memory as a node with the standard budget has for etcd.
        Leader::start_with(memory, TestTerm::default(), Quotas::new(768 << 20)).await
    }

    async fn start_with(memory: &Memory, term: TestTerm, quotas: Quotas) -> Leader {
        let term = Arc::new(term);
        let started = sequencer::start(Arc::new(memory.clone()), term.clone(), Arc::new(quotas));
        let (sequencer, task) = started.await.expect("the rows can be read");
        Leader { sequencer, term, task: tokio::spawn(task.run()) }
    }

    fn lose_lease(&self) {
        self.term.has_lost_lease.send_replace(true);
    }

    fn caller(&self) -> Caller {
        Caller { sequencer: Arc::clone(&self.sequencer), rights: Rights::default() }
    }

    async fn kv(&self, request: Request) -> Result<Response> {
        validate(&request)?;
        Ok(self.sequencer.kv(&request, &Bytes::new()).await?.0)
    }

    /// Returns the revision after the write.
    async fn write(&self, request: Request) -> i64 {
        self.kv(request).await.expect("it is written");
        self.sequencer.revision().await.expect("it leads")
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        match self.kv(Request::RequestRange(request)).await? {
            Response::ResponseRange(response) => Ok(response),
            other => panic!("{other:?} is no range"),
        }
    }

    async fn get(&self, key: &str) -> Option<KeyValue> {
        self.range(span(key, "")).await.expect("it is read").kvs.pop()
    }

    async fn command(&self, command: Command) -> Result<Outcome> {
        Ok(self.sequencer.submit(command, &Bytes::new()).await?.outcome)
    }

    /// Compacts, and waits until the rows are deleted.
    async fn compact(&self, revision: i64) {
        self.command(Command::Compact(revision)).await.expect("it is not compacted yet");
        self.sequencer.reclaimed(revision).await.expect("it leads");
    }

    async fn grant(&self, id: i64, ttl: i64) {
        self.command(Command::Grant { id, ttl }).await.expect("the id is free");
    }

    fn stream(&self) -> WatchStream {
        let (requests, mut received) = mpsc::unbounded_channel();
        let received = stream::poll_fn(move |context| received.poll_recv(context)).map(Ok).boxed();
        let watches = Watches::new(Arc::clone(&self.sequencer), Rights::default(), received);
        WatchStream { requests, watches: watches.expect("there is memory") }
    }
}

struct WatchStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    watches: Watches,
}

impl WatchStream {
    fn send(&self, request: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(request) }).expect("it is open");
    }

    fn ask_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// Creates a watch with previous values, and returns the response to that.
    async fn create(&mut self, key: &str, range_end: &str, start_revision: i64) -> WatchResponse {
        let RangeRequest { key, range_end, .. } = span(key, range_end);
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        self.send(RequestUnion::CreateRequest(request));
        let response = self.watches.next().await.expect("it leads");
        assert!(response.created, "{response:?}");
        response
    }

    /// The responses until the stream is idle.
    async fn drain(&mut self) -> Vec<WatchResponse> {
        let mut responses = Vec::new();
        while let Ok(response) =
            tokio::time::timeout(Duration::from_millis(100), self.watches.next()).await
        {
            responses.push(response.expect("it leads"));
        }
        responses
    }
}

fn revisions(responses: &[WatchResponse]) -> Vec<i64> {
    let events = responses.iter().flat_map(|response| &response.events);
    events.map(|event| event.kv.as_ref().expect("an event has a pair").mod_revision).collect()
}
