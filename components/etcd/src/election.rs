//! etcd's `Lock` and `Election` services, for clients that have no locking algorithm of their own.
//! They run the one in [`recipe`] on the sequencer.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tonic::async_trait;

use crate::error::{Error, Result};
use crate::eval::batch::{Command, Outcome};
use crate::eval::validate::validate;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::proto::mvccpb::KeyValue;
use crate::proto::v3electionpb::LeaderKey;
use crate::recipe::{self, Keys};
use crate::rights::Rights;
use crate::sequencer::Sequencer;
use crate::span::Span;
use crate::watch::Watches;

/// The TTL of the lease that a candidate without one gets, as in etcd.
const DEFAULT_TTL_SECONDS: i64 = 60;

/// The sequencer, with the rights of one caller.
#[derive(Clone)]
pub struct Caller {
    pub sequencer: Arc<Sequencer>,
    pub rights: Rights,
}

#[async_trait]
impl Keys for Caller {
    type Error = Error;

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        let request = Request::RequestTxn(request);
        validate(&request)?;
        self.rights.check_request(&request)?;
        match self.sequencer.kv(&request, &self.rights.prefix).await? {
            (Response::ResponseTxn(response), _) => Ok(response),
            (other, _) => unreachable!("{other:?} is no response to a transaction"),
        }
    }

    async fn changed(&self, spans: &[Span], from: i64) -> Result<()> {
        let mut watches = Watches::of_spans(Arc::clone(&self.sequencer), spans, from)?;
        loop {
            let response = watches.next().await?;
            match (response.created, response.canceled) {
                (true, true) => return Err(Error::Limit(response.cancel_reason)),
                (true, false) => {}
                (false, _) => return Ok(()),
            }
        }
    }
}

/// A call that waits for its turn. If it is cancelled, it deletes its key, unless a later call has
/// the same key. That call may be the same client's retry on another connection.
struct Candidate<'a> {
    sequencer: &'a Sequencer,
    key: Bytes,
    ticket: Arc<()>,
    /// The revision of its key, while it waits.
    waiting: Option<i64>,
}

impl Drop for Candidate<'_> {
    fn drop(&mut self) {
        let mut candidates = self.sequencer.candidates.lock();
        if candidates.get(&self.key).is_some_and(|latest| Arc::ptr_eq(latest, &self.ticket)) {
            candidates.remove(&self.key);
            if self.waiting.is_some() {
                // A closed sequencer refuses this request, so the retried call keeps its place.
                let resign = Request::RequestTxn(recipe::resign(&self.key, self.waiting));
                let _ = self.sequencer.submit_detached(resign);
            }
        }
    }
}

impl Caller {
    /// Waits until the lease holds the name. Returns its key, and the revision at which it was seen
    /// to hold the name. For a lock, `value` is `None`.
    pub async fn campaign(
        &self,
        name: &Bytes,
        mut lease: i64,
        value: Option<&Bytes>,
    ) -> Result<(LeaderKey, i64)> {
        let queue = recipe::queue(name);
        self.rights.check_write()?;
        self.rights.check_keys(&queue.start, &queue.range_end())?;
        if lease == 0 {
            let grant = Command::Grant { id: 0, ttl: DEFAULT_TTL_SECONDS };
            if let Outcome::Lease { id, .. } =
                self.sequencer.submit(grant, &self.rights.prefix).await?.outcome
            {
                lease = id;
            }
        }
        let sign = if lease < 0 { "-" } else { "" };
        let suffix = format!("{sign}{:x}", lease.unsigned_abs());
        let key = Bytes::from([&queue.start[..], suffix.as_bytes()].concat());
        let ticket = Arc::new(());
        self.sequencer.candidates.lock().insert(key.clone(), Arc::clone(&ticket));
        let mut candidate =
            Candidate { sequencer: &self.sequencer, key: key.clone(), ticket, waiting: None };

        let joined =
            recipe::join(self, &queue, &key, value.cloned().unwrap_or_default(), lease).await?;
        let joined = joined.ok_or(Error::SessionExpired)?;
        let leader = LeaderKey { name: name.clone(), key, rev: joined.pair.create_revision, lease };
        let mut revision = joined.revision;
        if let Some(value) = value.filter(|value| **value != joined.pair.value) {
            revision = self.proclaim(&leader, value.clone()).await?;
        }
        if !joined.is_first {
            candidate.waiting = Some(leader.rev);
            let turn = recipe::await_turn(self, &queue, &joined.pair).await;
            // Keep the key if the call will be retried, so that it keeps its place. After any other
            // error, the key would hold the name for nobody.
            if matches!(turn, Ok(_) | Err(Error::LeaderChanged | Error::LeaderFailed)) {
                candidate.waiting = None;
            }
            revision = turn?.ok_or(Error::SessionExpired)?;
        }
        Ok((leader, revision))
    }

    pub async fn proclaim(&self, leader: &LeaderKey, value: Bytes) -> Result<i64> {
        let response =
            self.txn(recipe::proclaim(&leader.key, leader.rev, value, leader.lease)).await?;
        if response.succeeded { Ok(recipe::revision(&response)) } else { Err(Error::NotElected) }
    }

    pub async fn resign(&self, key: &Bytes, created: Option<i64>) -> Result<i64> {
        Ok(recipe::revision(&self.txn(recipe::resign(key, created)).await?))
    }
}

/// A stream of an election's leaders and their values.
pub struct Observer {
    caller: Caller,
    queue: Span,
    /// The watch on the current leader's key.
    watches: Option<Watches>,
    values: VecDeque<KeyValue>,
}

impl Observer {
    pub fn new(caller: Caller, name: &[u8]) -> Observer {
        Observer { caller, queue: recipe::queue(name), watches: None, values: VecDeque::new() }
    }

    /// The next leader or value, and a revision at which it was current.
    pub async fn next(&mut self) -> Result<(KeyValue, i64)> {
        loop {
            if let Some(pair) = self.values.pop_front() {
                let revision = pair.mod_revision;
                return Ok((pair, revision));
            }
            let Some(watches) = &mut self.watches else {
                let (leader, revision) = recipe::leader(&self.caller, &self.queue).await?;
                let Some(leader) = leader else {
                    self.caller.changed(std::slice::from_ref(&self.queue), revision + 1).await?;
                    continue;
                };
                let (sequencer, key) =
                    (Arc::clone(&self.caller.sequencer), Span::new(&leader.key, b""));
                self.watches = Some(Watches::of_spans(sequencer, &[key], revision + 1)?);
                return Ok((leader, revision));
            };
            let response = watches.next().await?;
            if response.created && response.canceled {
                return Err(Error::Limit(response.cancel_reason));
            }
            let events = response.events.len();
            let pairs = response.events.into_iter().filter_map(|event| event.kv);
            self.values.extend(pairs.take_while(|pair| pair.version > 0));
            if response.canceled || self.values.len() < events {
                self.watches = None;
            }
        }
    }
}
