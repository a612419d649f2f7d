//! A client of the placement driver.
//!
//! Each call goes to the leader, which the client finds by asking the members that it knows. It
//! searches again when a call fails or the leader is silent. A call ends within [`CALL_DEADLINE`],
//! and never reaches another cluster than the one that the client connected to. A call whose
//! outcome is unknown is retried, because every call is a read or is harmless to repeat: at worst
//! an id or a timestamp goes unused.

mod calls;
mod heartbeat;
mod leader;
mod route;
mod store_cache;
mod timestamps;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_rpc::channel::{self, Dialer};
use esker_rpc::proto::pdpb::{self, ErrorType};
use esker_rpc::tls::Tls;
use leader::Current;
use route::Route;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use crate::error::{ClientError, waited_since};
use crate::{AdminClient, KvClient, TxnClient};

pub use calls::{ClusterClock, ClusterVersionStatus, GcStatus, RegionInfo};
pub use timestamps::{LocalOracle, MAX_TIMESTAMPS_PER_REQUEST};

/// How long one call may take, retries included.
pub const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// The timeout of one attempt, even if no other member is known to lead, because the connection may
/// be dead at one end. It is a little longer than the leader lets a lookup wait.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest time that an attempt gets. A shorter one would only time out, and hide the reason
/// for which the earlier attempts failed.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long `connect` searches for a leader.
pub const CONNECT_DEADLINE: Duration = Duration::from_secs(5);

const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The prefix of the error with which a follower refuses a call, in a response header or a gRPC
/// status.
pub const NOT_LEADER: &str = "not leader";

/// A client of one cluster's placement driver. Cheap to clone: clones share connections.
///
/// A program connects with it to a remote cluster, and makes the other clients from it. It also hands
/// out ids and timestamps.
///
/// ```no_run
/// # use esker_client::{ClientError, PlacementClient};
/// # async fn example() -> Result<(), ClientError> {
/// let placement = PlacementClient::connect(vec!["127.0.0.1:2379".into()]).await?;
/// let id = placement.alloc_id(1).await?.start;
/// placement.txn_client().put(format!("order/{id}"), "open").await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// Every call ends within [`CALL_DEADLINE`]. It fails with [`ClientError::PlacementUnreachable`] if
/// no leader has responded by then. A refusal that a retry would not change is returned at once.
/// Methods name their other errors.
#[derive(Clone)]
pub struct PlacementClient {
    calls: PlacementCalls,
    /// The members in this process.
    local: Arc<[Arc<dyn LocalOracle>]>,
}

/// The calls that stores, operators' tools and the other clients make to placement. Many take or return
/// protobuf messages, so the crate `esker` does not export this type. They end and fail as those of
/// [`PlacementClient`] do.
#[doc(hidden)]
#[derive(Clone)]
pub struct PlacementCalls {
    shared: Arc<Shared>,
}

struct Shared {
    cluster_id: u64,
    leader: Arc<leader::Leader>,
    timestamps: timestamps::Oracle,
    stores: store_cache::StoreCache,
    version: calls::KnownVersion,
    txn_clients: crate::txn::TxnClients,
}

impl PlacementClient {
    /// Finds the leader by asking `endpoints` (`host:port`), within [`CONNECT_DEADLINE`]. One
    /// address of a member that runs is enough, because it names the others.
    ///
    /// # Errors
    /// `InvalidInput` if an endpoint is malformed or none is a placement member, `IdentityMismatch`
    /// if the endpoints belong to different clusters, and [`ClientError::PlacementUnreachable`] if
    /// no leader is found in time.
    pub async fn connect(endpoints: Vec<String>) -> Result<Self, ClientError> {
        Self::connect_within(endpoints, CONNECT_DEADLINE).await
    }

    /// As [`connect`](Self::connect), over mutual TLS. Every client that is made from this one uses
    /// the same certificate.
    ///
    /// ```no_run
    /// # use esker_client::{Credentials, PlacementClient, Tls};
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let tls = Tls::load(Credentials::client("certs", "billing"))?;
    /// let placement = PlacementClient::connect_with(vec!["db-1:2379".into()], tls).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`connect`](Self::connect). If a certificate is refused,
    /// [`ClientError::PlacementUnreachable`] says why.
    pub async fn connect_with(endpoints: Vec<String>, tls: Tls) -> Result<Self, ClientError> {
        Self::connect_with_dialer(Dialer::with_tls(tls), endpoints, None, CONNECT_DEADLINE).await
    }

    /// Like [`connect`](Self::connect), with the caller's deadline.
    pub async fn connect_within(
        endpoints: Vec<String>,
        deadline: Duration,
    ) -> Result<Self, ClientError> {
        Self::connect_with_dialer(Dialer::default(), endpoints, None, deadline).await
    }

    /// Like [`connect_within`](Self::connect_within), for a caller that already belongs to a
    /// cluster. It sends that cluster's id, so a member that has lost its durable state learns that
    /// a cluster existed. The caller must still check the id, because the members may belong to
    /// another cluster.
    #[doc(hidden)]
    pub async fn connect_with_dialer(
        dialer: Dialer,
        endpoints: Vec<String>,
        cluster: Option<u64>,
        deadline: Duration,
    ) -> Result<Self, ClientError> {
        let leader = leader::Leader::find(dialer, endpoints, cluster, deadline).await?;
        let shared = Arc::new_cyclic(|shared| Shared {
            cluster_id: leader.cluster_id(),
            leader: Arc::new(leader),
            timestamps: timestamps::Oracle::new(shared.clone()),
            stores: Default::default(),
            version: Default::default(),
            txn_clients: Default::default(),
        });
        tokio::spawn(leader::Leader::refresh_members_loop(Arc::downgrade(&shared.leader)));
        Ok(PlacementClient { calls: PlacementCalls { shared }, local: Arc::default() })
    }

    /// A clone that gets its timestamps by a function call while one of these members leads.
    #[must_use]
    #[doc(hidden)]
    pub fn with_local_oracles(
        &self,
        members: impl IntoIterator<Item = Arc<dyn LocalOracle>>,
    ) -> Self {
        PlacementClient { calls: self.calls.clone(), local: members.into_iter().collect() }
    }

    /// The transaction clients that were made from this client or its clones.
    pub(crate) fn txn_clients(&self) -> &crate::txn::TxnClients {
        &self.calls.shared.txn_clients
    }

    /// The calls for Esker's own crates.
    #[doc(hidden)]
    pub fn calls(&self) -> &PlacementCalls {
        &self.calls
    }

    /// The dialer with which the client opens connections.
    #[doc(hidden)]
    pub fn dialer(&self) -> &Dialer {
        self.calls.shared.leader.dialer()
    }

    /// A new client for raw keys, which reaches all stores over the network. It has its own
    /// connections and region cache, so clone it instead of making another.
    pub fn client(&self) -> KvClient {
        KvClient::new(self.clone(), [])
    }

    /// A new client for transactions, which reaches the stores as [`client`](Self::client) does.
    pub fn txn_client(&self) -> TxnClient {
        TxnClient::new(self.client())
    }

    /// A client that splits, merges and moves regions.
    pub fn admin_client(&self) -> AdminClient {
        AdminClient::new(self.clone())
    }

    /// The id of the cluster that the client is connected to. It never changes. It was drawn when
    /// the cluster was bootstrapped, and distinguishes it from other clusters.
    pub fn cluster_id(&self) -> u64 {
        self.calls.shared.cluster_id
    }

    /// The address of the member that leads (`host:port`), as far as this client knows.
    pub fn leader_address(&self) -> String {
        self.calls.shared.leader.address()
    }

    /// The leader's address after checking that it still leads, for a caller that connects to the
    /// leader itself.
    #[doc(hidden)]
    pub async fn find_leader(&self) -> Result<String, ClientError> {
        self.tso(1).await?;
        // A forwarded call succeeds whichever member leads, so it does not confirm the address.
        let current = self.calls.shared.leader.current();
        if current.has_forwarder() {
            self.calls.shared.leader.probe(current.generation).await;
        }
        Ok(self.leader_address())
    }

    /// Why the latest search for the leader found none, if it ended after `since`.
    pub(crate) fn search_failure_since(&self, since: Instant) -> Option<String> {
        self.calls.shared.leader.search_failure_since(since)
    }
}

/// A response with the header that every response has.
trait HasHeader {
    fn header(&self) -> Option<&pdpb::ResponseHeader>;
}

/// What a failed attempt means for the next one.
enum AttemptError {
    /// Rediscover the leader and try again.
    Again(String),
    /// A repeated attempt would fail again.
    Final(ClientError),
}

impl Shared {
    fn header(&self) -> pdpb::RequestHeader {
        let caller_component = esker_rpc::boundaries::OWN_CLIENT.to_owned();
        pdpb::RequestHeader { cluster_id: self.cluster_id, caller_component, ..Default::default() }
    }

    /// Makes a call on the leader until it succeeds or is refused, or the deadline has passed.
    async fn call<T, F, Fut>(&self, call: &'static str, make: F) -> Result<T, ClientError>
    where
        T: HasHeader,
        F: Fn(Route, pdpb::RequestHeader) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let started = Instant::now();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let current = self.leader.current();
            let attempt = async {
                match make(self.leader.route(&current, call), self.header()).await {
                    Ok(response) => {
                        let response = response.into_inner();
                        self.check_header(call, response.header()).map(|()| response)
                    }
                    Err(status) => Err(classify_status(call, &status)),
                }
            };
            let reason = match self.attempt(&current, started, attempt).await {
                Ok(response) => return Ok(response),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Again(reason)) => reason,
            };
            tracing::debug!(call, leader = %current.address, reason, "a placement call failed");
            self.prepare_retry(call, started, &mut backoff, &current, reason).await?;
        }
    }

    /// One attempt on the leader. It ends when it takes too long, and as soon as another member is
    /// found to lead, because a frozen leader never responds and never hangs up.
    async fn attempt<T>(
        &self,
        current: &Current,
        started: Instant,
        attempt: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        let within = ATTEMPT_TIMEOUT.min(CALL_DEADLINE.saturating_sub(started.elapsed()));
        let pending_call = self.leader.begin_call(current);
        let ended = tokio::select! {
            biased;
            outcome = tokio::time::timeout(within, attempt) => match outcome {
                Ok(response) => {
                    self.leader.record_response(response.is_ok());
                    response
                }
                Err(_) => {
                    let reason = format!("{}: no response within {within:?}", current.address);
                    Err(AttemptError::Again(reason))
                }
            },
            () = self.leader.probe_until_changed(current) => {
                Err(AttemptError::Again(format!("{} does not lead any more", current.address)))
            }
        };
        pending_call.ended();
        ended
    }

    /// Waits a moment and rediscovers the leader, or returns why there will be no further attempt.
    async fn prepare_retry(
        &self,
        call: &'static str,
        started: Instant,
        backoff: &mut Backoff,
        failed: &Current,
        reason: String,
    ) -> Result<(), ClientError> {
        let wait = backoff.step();
        let left = CALL_DEADLINE.saturating_sub(started.elapsed() + MIN_ATTEMPT_TIMEOUT);
        let searched = async {
            tokio::time::sleep(wait).await;
            self.leader.reroute(failed, call).await;
        };
        match tokio::time::timeout(left, searched).await {
            Ok(()) => Ok(()),
            Err(_) => Err(ClientError::PlacementUnreachable {
                endpoints: self.leader.known(),
                waited: waited_since(started),
                reason: format!("{call}: {reason}"),
            }),
        }
    }

    /// Whether a response's header means success.
    fn check_header(
        &self,
        call: &'static str,
        header: Option<&pdpb::ResponseHeader>,
    ) -> Result<(), AttemptError> {
        let problem = "no header: it is not a placement driver";
        let header =
            header.ok_or_else(|| AttemptError::Final(ClientError::malformed(call, problem)))?;
        match &header.error {
            None => Ok(()),
            Some(error) if error.message.starts_with(NOT_LEADER) => {
                Err(AttemptError::Again(error.message.clone()))
            }
            Some(error) => Err(AttemptError::Final(ClientError::PlacementRefused {
                call,
                kind: error.r#type(),
                message: error.message.clone(),
            })),
        }
    }
}

fn classify_status(call: &'static str, status: &Status) -> AttemptError {
    match status.code() {
        Code::Unimplemented | Code::InvalidArgument | Code::PermissionDenied => {
            AttemptError::Final(ClientError::PlacementRefused {
                call,
                kind: ErrorType::Unknown,
                message: channel::describe(status),
            })
        }
        _ => AttemptError::Again(channel::describe(status)),
    }
}
