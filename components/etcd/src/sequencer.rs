//! The sequencer: the only writer of etcd's keyspace, which runs on placement's leader.
//!
//! Commands flow in, and leave in batches as transactions of the stores (`run`, `commit`). Reads do not
//! queue: they are served from the cache or from a view of the last commit.
//!
//! It guarantees that:
//!
//! - a response is linearizable. It is built from committed state, and placement's lease then
//!   confirms that no other sequencer exists;
//! - a sequencer never continues in an uncertain state. When a commit fails, or the stored head is
//!   not its own, it closes, and the next one starts from the stores' data.

mod checkpoint;
mod commit;
mod jobs;
mod reclaim;
mod renewals;
mod restore;
mod run;

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use esker_common::quota::Permit;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::async_trait;

use self::renewals::{Renewal, Renewals};
pub use self::run::start;
use crate::error::{Error, Result};
use crate::eval::batch::{Batch, Command, Outcome};
use crate::eval::deferred;
use crate::eval::range::{self, header};
use crate::eval::validate::is_read_only;
use crate::layout;
use crate::log::pair_bytes;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, RangeRequest, RangeResponse,
};
use crate::proto::mvccpb::KeyValue;
use crate::quotas::{Budget, Quotas};
use crate::span::Span;
use crate::state::State;
use crate::state::leases::Lease;
use crate::storage::{Scan, Storage};
use crate::view::View;

/// The maximum number of commands that wait for a batch. Further ones are refused.
const MAX_QUEUED_COMMANDS: usize = 1 << 14;

/// The maximum number of reads that scan the stores at once. Further ones wait.
const MAX_CONCURRENT_SCANS: usize = 32;

/// One leader term of placement.
#[async_trait]
pub trait Term: Send + Sync {
    /// Whether this member leads under a lease, right now.
    fn is_current(&self) -> bool;

    /// Whether a quorum confirms that no other member had been elected when this call began.
    async fn confirm(&self) -> bool;

    /// Completes when the term is over.
    async fn ended(&self);

    fn cluster(&self) -> u64;

    /// Whether a restore by release 0.2.0 may be writing rows. Later releases restore through the sequencer.
    async fn is_restoring(&self) -> bool;

    /// The pairs that placement kept for etcd's clients before the keyspace was in use.
    async fn earlier_pairs(&self) -> Vec<KeyValue>;

    /// The revision that placement reports. It also counts the puts of the keys that placement
    /// keeps.
    async fn earlier_revision(&self) -> i64;
}

/// The result of a command that is committed.
#[derive(Debug)]
pub struct Reply {
    pub revision: i64,
    pub outcome: Outcome,
    pub permit: Permit,
}

struct Job {
    command: Command,
    /// The prefix to which its caller is confined.
    prefix: Bytes,
    /// `None` if nobody waits for it.
    reply: Option<oneshot::Sender<Result<Reply>>>,
    /// The job holds the renewal, and not its caller. A caller is not polled while its client does
    /// not read, so its lease would never expire.
    _renewal: Option<Renewal>,
}

/// The phase of a sequencer's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The keyspace is empty and has no head, so nothing fences other writers.
    Unclaimed,
    Claimed,
    Closed,
}

pub struct Sequencer {
    storage: Arc<dyn Storage>,
    /// Separate storage for the scans of reads and watches, so that no batch waits behind their
    /// pages on a slow link.
    list_storage: Arc<dyn Storage>,
    term: Arc<dyn Term>,
    pub quotas: Arc<Quotas>,
    pub state: Mutex<State>,
    /// For each key of a lock or an election, the latest call that waits with it.
    pub candidates: Mutex<HashMap<Bytes, Arc<()>>>,
    queue: mpsc::Sender<Job>,
    renewals: Renewals,
    scans: Semaphore,
    phase: watch::Sender<Phase>,
    /// The compacted revision. `reclaimed` is the revision up to which rows have been deleted.
    compacted: watch::Sender<i64>,
    reclaimed: watch::Sender<i64>,
}

impl Sequencer {
    pub fn is_closed(&self) -> bool {
        *self.phase.borrow() == Phase::Closed
    }

    pub async fn closed(&self) {
        // The sender is a field of `self`, so the wait cannot fail.
        let _ = self.phase.subscribe().wait_for(|phase| *phase == Phase::Closed).await;
    }

    /// Waits until the keyspace has a head. `false` if the sequencer has closed.
    pub async fn claimed(&self) -> bool {
        let _ = self.phase.subscribe().wait_for(|phase| *phase != Phase::Unclaimed).await;
        !self.is_closed()
    }

    /// Confirms that what was read from memory before this call is current.
    async fn confirm(&self) -> Result<()> {
        let leads = self.term.confirm().await;
        if leads && !self.is_closed() { Ok(()) } else { Err(Error::LeaderChanged) }
    }

    /// Ensures that the state is as recent as the keyspace. An empty keyspace must be checked,
    /// because nothing fences other writers from it.
    pub async fn sync(&self) -> Result<()> {
        let phase = *self.phase.borrow();
        match phase {
            Phase::Unclaimed => self.submit(Command::Sync, &Bytes::new()).await.map(drop),
            Phase::Claimed => Ok(()),
            Phase::Closed => Err(Error::LeaderChanged),
        }
    }

    /// A view of the last commit, with the permit to scan it.
    pub async fn view(&self) -> (View, Option<SemaphorePermit<'_>>) {
        let permit = self.scans.acquire().await.ok();
        (self.view_of(&self.state.lock()).through(&self.list_storage), permit)
    }

    fn view_of(&self, state: &State) -> View {
        View::of(&self.storage, state.at, state)
    }

    fn enqueue(&self, job: Job) -> Result<()> {
        self.queue.try_send(job).map_err(|refused| match refused {
            mpsc::error::TrySendError::Full(_) => Error::TooManyRequests,
            mpsc::error::TrySendError::Closed(_) => Error::LeaderChanged,
        })
    }

    /// Evaluates and commits a valid command, for a caller that is confined to `prefix`.
    pub async fn submit(&self, command: Command, prefix: &Bytes) -> Result<Reply> {
        self.submit_with(command, prefix, None).await
    }

    async fn submit_with(
        &self,
        command: Command,
        prefix: &Bytes,
        renewal: Option<Renewal>,
    ) -> Result<Reply> {
        let (reply, replied) = oneshot::channel();
        self.enqueue(Job {
            command,
            prefix: prefix.clone(),
            reply: Some(reply),
            _renewal: renewal,
        })?;
        replied.await.unwrap_or(Err(Error::LeaderFailed))
    }

    /// Queues a request without waiting for its result.
    pub fn submit_detached(&self, request: Request) -> Result<()> {
        self.enqueue(Job {
            command: Command::Kv(request),
            prefix: Bytes::new(),
            reply: None,
            _renewal: None,
        })
    }

    /// Serves a valid request of the service `KV`.
    pub async fn kv(&self, request: &Request, prefix: &Bytes) -> Result<(Response, Permit)> {
        if !is_read_only(request) {
            return self.write(request, prefix).await;
        }
        self.sync().await?;
        let mut read = self.read(request, prefix).await;
        if let Err(Error::Storage(_)) = read {
            // An explicitly moved safe point may have passed the view. A batch renews the view.
            self.submit(Command::Sync, prefix).await?;
            read = self.read(request, prefix).await;
        }
        self.confirm().await?;
        read
    }

    async fn write(&self, request: &Request, prefix: &Bytes) -> Result<(Response, Permit)> {
        let Reply { outcome, permit, .. } =
            self.submit(Command::Kv(request.clone()), prefix).await?;
        let Outcome::Kv(mut response, ranges) = outcome else {
            unreachable!("{outcome:?} is no outcome of a request")
        };
        if ranges.is_empty() {
            return Ok((response, permit));
        }
        let _scanning = self.scans.acquire().await;
        let mut budget = Budget::with_permit(&self.quotas, permit);
        let completed = Box::pin(deferred::complete(
            &mut response,
            ranges,
            &self.list_storage,
            &self.state,
            &mut budget,
        ));
        completed.await.map_err(|error| Error::RangeUnread(Box::new(error)))?;
        Ok((response, budget.into_permit()))
    }

    async fn read(&self, request: &Request, prefix: &Bytes) -> Result<(Response, Permit)> {
        let mut budget = Budget::new(&self.quotas);
        if let Request::RequestRange(range) = request
            && range.range_end.is_empty()
            && range.revision <= 0
        {
            let response = self.get(range).await?;
            budget.charge(response.kvs.iter().map(pair_bytes).sum())?;
            return Ok((Response::ResponseRange(response), budget.into_permit()));
        }
        let evaluated = Box::pin(async {
            let (view, _scanning) = self.view().await;
            let mut batch = Batch::new(view, &self.state, Instant::now(), 0);
            batch.kv(request, prefix, &mut budget).await
        });
        let response = evaluated.await?;
        Ok((response, budget.into_permit()))
    }

    /// The current version of one key.
    async fn get(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let (miss, view) = {
            let mut state = self.state.lock();
            state.restores.check_unfenced(&request.key, b"")?;
            match state.cache.get(&request.key) {
                Ok(pair) => return Ok(range::single(request, state.head.revision, pair)),
                Err(miss) => (miss, self.view_of(&state)),
            }
        };
        let pair = view.pair(&request.key).await?;
        self.state.lock().cache.fill(miss, &request.key, pair.clone());
        Ok(range::single(request, view.head.revision, pair))
    }

    /// The current revision.
    pub async fn revision(&self) -> Result<i64> {
        self.sync().await?;
        let revision = self.state.lock().head.revision;
        self.confirm().await.map(|()| revision)
    }

    /// Completes when the versions that a compaction at `revision` has made obsolete are deleted.
    pub async fn reclaimed(&self, revision: i64) -> Result<()> {
        let mut reclaimed = self.reclaimed.subscribe();
        tokio::select! {
            _ = reclaimed.wait_for(|reclaimed| *reclaimed >= revision) => Ok(()),
            () = self.closed() => Err(Error::LeaderFailed),
        }
    }

    /// Revokes a lease, and returns the revision after that.
    pub async fn revoke(&self, id: i64, prefix: &Bytes) -> Result<i64> {
        let reply = self.submit(Command::Revoke(id), prefix).await?;
        if !matches!(reply.outcome, Outcome::Partial) {
            return Ok(reply.revision);
        }
        // Each batch deletes more of the lease's keys, even if this caller goes away.
        while self.state.lock().leases.get(id).is_some_and(|lease| lease.is_revoked) {
            self.submit(Command::Sync, prefix).await.map_err(|_| Error::LeaderFailed)?;
        }
        self.revision().await.map_err(|_| Error::LeaderFailed)
    }

    pub async fn keep_alive(&self, id: i64, prefix: &Bytes) -> Result<LeaseKeepAliveResponse> {
        let (renewed, revision, renewal) = {
            let mut state = self.state.lock();
            let is_known = state.leases.get(id).is_some() || *self.phase.borrow() != Phase::Claimed;
            let renewed =
                if is_known { state.leases.renew(id, prefix, Instant::now()) } else { Some(0) };
            // A renewal that will be refused must not delay the expiry.
            let is_valid = |lease: &Lease| !lease.is_revoked && lease.is_open_to(prefix);
            let waits = renewed.is_none() && state.leases.get(id).is_some_and(is_valid);
            (renewed, state.head.revision, waits.then(|| self.renewals.add(id)))
        };
        let (ttl, revision) = match renewed {
            Some(ttl) => self.confirm().await.map(|()| (ttl, revision))?,
            None => match self.submit_with(Command::Renew(id), prefix, renewal).await {
                Ok(Reply { outcome: Outcome::Lease { ttl, .. }, revision, .. }) => (ttl, revision),
                Ok(other) => unreachable!("{other:?} is no outcome of a renewal"),
                Err(Error::LeaseNotFound) => (0, self.revision().await?),
                Err(error) => return Err(error),
            },
        };
        Ok(LeaseKeepAliveResponse { header: header(revision), id, ttl })
    }

    pub async fn time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
        prefix: &[u8],
    ) -> Result<(LeaseTimeToLiveResponse, Permit)> {
        self.sync().await?;
        let _scanning = self.scans.acquire().await;
        let (lease, view) = {
            let state = self.state.lock();
            (state.leases.get(request.id).cloned(), self.view_of(&state))
        };
        self.confirm().await?;
        let mut budget = Budget::new(&self.quotas);
        let (header, id) = (header(view.head.revision), request.id);
        let mut response = LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() };
        let Some(lease) = lease else { return Ok((response, budget.into_permit())) };
        if !lease.is_open_to(prefix) {
            return Err(Error::PermissionDenied);
        }
        response.ttl = lease.deadline.saturating_duration_since(Instant::now()).as_secs() as i64;
        response.granted_ttl = lease.ttl;
        let mut attached = view.rows(layout::attachment_rows(id), Scan::Keys, usize::MAX);
        let visible = Span::prefix(prefix);
        while request.keys
            && let Some((row, _)) = attached.next().await?
        {
            budget.charge(row.len() + size_of::<Bytes>())?;
            response
                .keys
                .extend(Some(layout::attachment_key(&row)).filter(|key| visible.contains(key)));
        }
        Ok((response, budget.into_permit()))
    }

    /// A caller's leases, in order of expiry.
    pub async fn leases(&self, prefix: &[u8]) -> Result<(LeaseLeasesResponse, Permit)> {
        self.sync().await?;
        let (mut leases, revision) = {
            let state = self.state.lock();
            let open = state.leases.iter().filter(|(_, lease)| lease.is_open_to(prefix));
            (open.map(|(id, lease)| (lease.deadline, *id)).collect::<Vec<_>>(), state.head.revision)
        };
        let mut budget = Budget::new(&self.quotas);
        budget.charge(size_of_val(&leases[..]))?;
        self.confirm().await?;
        leases.sort_unstable();
        let leases = leases.into_iter().map(|(_, id)| LeaseStatus { id }).collect();
        Ok((LeaseLeasesResponse { header: header(revision), leases }, budget.into_permit()))
    }
}
