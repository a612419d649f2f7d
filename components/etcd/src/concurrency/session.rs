//! Sessions: a lease, and the task that renews it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use esker_client::{ClientError, ErrorKind, PlacementClient};
use futures_util::stream;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Response, Status};

use super::client::{ATTEMPT_TIMEOUT, Client, RETRY_DELAY, failure};
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use crate::state::leases::{MAX_TTL_SECONDS, MIN_TTL_SECONDS};

/// A lease that is renewed for as long as this value, a clone of it or one of its locks exists. It
/// is revoked afterwards.
///
/// The session counts as expired when its TTL has passed since it *sent* its last successful renewal. That
/// is before the cluster gives its locks to others, unless this process's clock runs slow.
#[derive(Clone, Debug)]
pub struct Session(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    client: Client,
    lease: i64,
    /// `None` once the session has expired.
    deadline: watch::Sender<Option<Instant>>,
    names: AtomicU64,
    runtime: Handle,
    /// Dropping it ends the renewal task.
    _owner: oneshot::Sender<()>,
}

impl Session {
    /// Begins a session. `ttl` is how long its locks outlive its process. It is rounded up to whole seconds, and
    /// to at least two. Choose 5 s or more for a session that is to outlive a failure of placement's leader.
    pub async fn new(placement: &PlacementClient, ttl: Duration) -> Result<Session, ClientError> {
        let seconds = (ttl.as_secs_f64().ceil() as i64).max(MIN_TTL_SECONDS);
        if seconds > MAX_TTL_SECONDS {
            let why = format!("a session's TTL is at most {MAX_TTL_SECONDS} seconds");
            return Err(failure(ErrorKind::InvalidInput, why));
        }
        let client = Client::new(placement.clone());
        // Each attempt grants its own lease. A lease whose response is lost has no keys, and
        // expires.
        let grant = |channel| async move {
            let (sent, request) = (Instant::now(), LeaseGrantRequest { id: 0, ttl: seconds });
            let granted = LeaseClient::new(channel).lease_grant(request).await?;
            Ok::<_, Status>(granted.map(|granted| (granted.id, sent)))
        };
        let (lease, sent) = client.call(ATTEMPT_TIMEOUT, grant).await?;
        let ttl = Duration::from_secs(seconds.unsigned_abs());
        let (deadline, (owner, dropped)) =
            (watch::Sender::new(Some(sent + ttl)), oneshot::channel());
        tokio::spawn(run(client.clone(), lease, ttl, deadline.clone(), dropped));
        Ok(Session(Arc::new(Inner {
            client,
            lease,
            deadline,
            names: AtomicU64::new(0),
            runtime: Handle::current(),
            _owner: owner,
        })))
    }

    /// The id of its lease, to which etcd's clients can attach keys.
    pub fn lease(&self) -> i64 {
        self.0.lease
    }

    /// Whether it has expired or was closed. That is final: begin a new session.
    pub fn is_expired(&self) -> bool {
        is_past(*self.0.deadline.borrow())
    }

    /// Completes when it has expired or was closed.
    pub async fn expired(&self) {
        expiry(&self.0.deadline).await;
    }

    /// Ends the session and all its clones, and waits until its locks are released.
    pub async fn close(self) -> Result<(), ClientError> {
        self.0.deadline.send_replace(None);
        revoke(&self.0.client, self.0.lease).await
    }

    pub(super) fn client(&self) -> &Client {
        &self.0.client
    }

    /// The runtime that renews the lease. Locks may be dropped outside of it.
    pub(super) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    /// A key suffix that no other candidate has.
    pub(super) fn unique_name(&self) -> String {
        format!("{:x}-{}", self.0.lease, self.0.names.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs a call, and fails if the session has expired by its end.
    pub(super) async fn while_alive<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let result = tokio::select! {
            biased;
            () = self.expired() => None,
            result = call => Some(result),
        };
        let expired =
            || Err(failure(ErrorKind::NotFound, "the session has expired: begin a new one"));
        result.filter(|_| !self.is_expired()).unwrap_or_else(expired)
    }
}

fn is_past(deadline: Option<Instant>) -> bool {
    deadline.is_none_or(|deadline| deadline <= Instant::now())
}

async fn expiry(deadline: &watch::Sender<Option<Instant>>) {
    let mut changes = deadline.subscribe();
    loop {
        let current = *changes.borrow_and_update();
        let Some(deadline) = current.filter(|_| !is_past(current)) else { return };
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep_until(deadline) => {}
        }
    }
}

async fn run(
    client: Client,
    lease: i64,
    ttl: Duration,
    deadline: watch::Sender<Option<Instant>>,
    dropped: oneshot::Receiver<()>,
) {
    tokio::select! {
        () = renew(&client, lease, ttl, &deadline) => {}
        () = expiry(&deadline) => {}
        _ = dropped => {}
    }
    deadline.send_replace(None);
    // The lease would expire anyway. Revoking it lets the next candidates proceed sooner.
    let _ = revoke(&client, lease).await;
}

/// Renews the lease, and returns when the cluster reports that it is gone.
async fn renew(client: &Client, id: i64, ttl: Duration, deadline: &watch::Sender<Option<Instant>>) {
    let attempt = |channel| async move {
        let (sent, request) = (Instant::now(), stream::iter([LeaseKeepAliveRequest { id }]));
        let mut responses = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
        let response =
            responses.message().await?.ok_or_else(|| Status::unavailable("no response"))?;
        Ok::<_, Status>(Response::new((response.ttl > 0).then_some(sent)))
    };
    loop {
        match client.call((ttl / 3).min(ATTEMPT_TIMEOUT), attempt).await {
            Ok(Some(sent)) => {
                deadline.send_modify(|deadline| {
                    *deadline = (!is_past(*deadline)).then_some(sent + ttl)
                });
                sleep_until(sent + ttl / 3).await;
            }
            Ok(None) => return,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

async fn revoke(client: &Client, id: i64) -> Result<(), ClientError> {
    let attempt = |channel| async move {
        match LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(Response::new(())),
        }
    };
    client.call(ATTEMPT_TIMEOUT, attempt).await
}
