//! Discovery of placement's leader, and the connection to it.
//!
//! A member can be silent without being gone: a frozen process keeps its sockets, and the system
//! still accepts connections for it. So the client never waits for one member alone. A search asks
//! the members one after another without waiting for their responses ([`HEDGE_DELAY`]), and ends as
//! soon as a named leader confirms that it leads. While a call waits on a silent leader, the client
//! probes the other members ([`LEADER_PROBE_INTERVAL`]), and moves the call if another member
//! leads. If a follower names a leader that this client cannot reach, the follower becomes the
//! [forwarder](super::route) until a search reaches a leader.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_common::repeat::Repeated;
use esker_rpc::channel::{self, Dialer, bare};
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{
    GetMembersRequest, GetMembersResponse, Member, RequestHeader, ResponseHeader,
};
use futures_util::FutureExt as _;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::Channel;

use super::route::{Route, may_forward};
use super::{MAX_RETRY_DELAY, MIN_RETRY_DELAY};
use crate::error::{ClientError, ErrorKind, waited_since};

/// How long one member may take to name the leader. A member that knows no leader waits for an
/// election, and its response must not time out. So this is a little longer than the longest such
/// wait.
const GET_MEMBERS_TIMEOUT: Duration = Duration::from_millis(3_500);

/// How long a search waits for one member before it asks the next one as well.
const HEDGE_DELAY: Duration = Duration::from_millis(100);

/// How long a leader may be silent before the client asks another member who leads, and the
/// interval at which it asks again. A lookup may legitimately take longer, so the call itself
/// continues.
const LEADER_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How often the client refreshes the member list. If all members that it knows were gone, it could
/// not find their successors.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The most endpoints that are kept. A placement driver has a handful of members.
const MAX_ENDPOINTS: usize = 32;

/// The leader as far as it is known, shared by all calls.
pub(super) struct Leader {
    dialer: Dialer,
    cluster_id: u64,
    known: watch::Sender<Known>,
    /// When the latest completed search began. The searching task holds this lock, so that a
    /// hundred failed calls share one search.
    last_search: tokio::sync::Mutex<Option<Instant>>,
    /// When the leader last responded to a call.
    last_response: Mutex<Option<Instant>>,
    /// When the latest search ended, and why, if it found no leader and no call has succeeded since.
    failed_search: Mutex<Option<(Instant, String)>>,
    /// Whether a task waits to find out if the leader is silent: see [`PendingCall`].
    watching: AtomicBool,
}

/// A call that waits for the leader's response. Its caller may give up before the leader is
/// suspected. The leader is then probed anyway, unless another call completes meanwhile. Otherwise
/// a client with short deadlines would stay with a frozen leader forever.
pub(super) struct PendingCall<'a> {
    leader: &'a Arc<Leader>,
    generation: u64,
    since: Instant,
    is_over: bool,
}

impl PendingCall<'_> {
    /// Records that the attempt completed, and was not dropped.
    pub(super) fn ended(mut self) {
        self.is_over = true;
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else { return };
        if self.is_over || self.leader.watching.swap(true, Ordering::Relaxed) {
            return;
        }
        let (leader, generation, since) = (self.leader.clone(), self.generation, self.since);
        runtime.spawn(async move {
            tokio::time::sleep_until(since + LEADER_PROBE_INTERVAL).await;
            let is_silent =
                leader.last_response.lock().is_none_or(|last_response| last_response < since);
            if is_silent {
                leader.probe(generation).await;
            }
            leader.watching.store(false, Ordering::Relaxed);
        });
    }
}

struct Known {
    endpoints: Vec<String>,
    current: Current,
}

/// A connection to the member that led when it was found.
#[derive(Clone)]
pub(super) struct Current {
    pub(super) address: String,
    /// The member's id, because a member may be reached under more than one address.
    /// `None` if the placement driver gives its members no ids.
    member: Option<u64>,
    channel: Channel,
    /// A follower that named an unreachable leader in the last search, and when that search began.
    forwarder: Option<(Channel, Instant)>,
    /// Grows with every connection, so that a caller can name the connection that failed.
    pub(super) generation: u64,
}

impl Current {
    pub(super) fn has_forwarder(&self) -> bool {
        self.forwarder.is_some()
    }

    fn forwarder_found_at(&self) -> Option<Instant> {
        self.forwarder.as_ref().map(|(_, at)| *at)
    }

    fn is_same_member(&self, member: Option<u64>, address: &str) -> bool {
        match self.member.zip(member) {
            Some((known, member)) => known == member,
            None => self.address == address,
        }
    }
}

/// The response of one member.
struct Found {
    cluster_id: u64,
    member: Option<u64>,
    address: String,
    channel: Channel,
    endpoints: Vec<String>,
}

/// The cluster that a search accepts.
#[derive(Clone, Copy)]
enum ClusterFilter {
    /// Any cluster. The id of the cluster known from before, if there is one, is sent along.
    Any(Option<u64>),
    Only(u64),
}

impl ClusterFilter {
    fn named(self) -> Option<u64> {
        match self {
            ClusterFilter::Any(cluster) => cluster,
            ClusterFilter::Only(cluster) => Some(cluster),
        }
    }
}

impl Leader {
    /// Finds the leader. `known` is the id of the caller's cluster, which is sent to the members.
    pub(super) async fn find(
        dialer: Dialer,
        endpoints: Vec<String>,
        known: Option<u64>,
        deadline: Duration,
    ) -> Result<Self, ClientError> {
        if endpoints.is_empty() {
            return Err(ClientError::no_endpoints());
        }
        for address in &endpoints {
            dialer.endpoint(address).map_err(ClientError::bad_address)?;
        }
        let started = Instant::now();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut reason = None;
        loop {
            let left = deadline.saturating_sub(started.elapsed());
            let discovery =
                discover_leader(&dialer, &endpoints, ClusterFilter::Any(known), &mut reason);
            match tokio::time::timeout(left, discovery).await {
                Ok(Ok(found)) => {
                    let current = Current {
                        address: found.address,
                        member: found.member,
                        channel: found.channel,
                        forwarder: None,
                        generation: 0,
                    };
                    let endpoints = merge(found.endpoints, endpoints);
                    return Ok(Leader {
                        dialer,
                        cluster_id: found.cluster_id,
                        known: watch::Sender::new(Known { endpoints, current }),
                        last_search: tokio::sync::Mutex::default(),
                        last_response: Mutex::default(),
                        failed_search: Mutex::default(),
                        watching: AtomicBool::new(false),
                    });
                }
                Ok(Err(SearchError::Fatal(error))) => return Err(error),
                Ok(Err(SearchError::Again { .. })) | Err(_) => {}
            }
            let wait = backoff.step();
            if started.elapsed() + wait >= deadline {
                return Err(ClientError::PlacementUnreachable {
                    endpoints: endpoints.join(","),
                    waited: waited_since(started),
                    reason: reason.unwrap_or_else(|| format!("no response within {deadline:?}")),
                });
            }
            tokio::time::sleep(wait).await;
        }
    }

    pub(super) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    pub(super) fn current(&self) -> Current {
        self.known.borrow().current.clone()
    }

    /// The route of an attempt at `call`.
    pub(super) fn route(&self, current: &Current, call: &str) -> Route {
        let forwarder = current.forwarder.as_ref().filter(|_| may_forward(call, &self.dialer));
        let channel = forwarder.map_or(&current.channel, |(channel, _)| channel).clone();
        let url = |_| format!("{}://{}", self.dialer.scheme(), bare(&current.address)).parse().ok();
        Route { channel, forward_to: forwarder.and_then(url) }
    }

    /// As [`refresh`](Self::refresh), before another attempt at `call`. A search takes seconds
    /// behind a broken link, so a call that may be forwarded continues as soon as any search finds
    /// a forwarder.
    pub(super) async fn reroute(&self, failed: &Current, call: &str) {
        let mut known = self.known.subscribe();
        let forwarder_found = async {
            // The sender is a field of `self`, so the wait ends only with a value.
            let _ = known
                .wait_for(|known| known.current.forwarder_found_at() > failed.forwarder_found_at())
                .await;
        };
        tokio::select! {
            biased;
            () = forwarder_found, if may_forward(call, &self.dialer) => {}
            () = self.refresh(failed.generation) => {}
        }
    }

    /// Completes when a search has reached the leader directly since `current` was handed out.
    pub(super) async fn reconnected(&self, current: &Current) {
        let mut known = self.known.subscribe();
        let _ = known.wait_for(|known| known.current.generation > current.generation).await;
    }

    pub(super) fn address(&self) -> String {
        self.known.borrow().current.address.clone()
    }

    /// The endpoints that would be asked, for error messages.
    pub(super) fn known(&self) -> String {
        self.known.borrow().endpoints.join(",")
    }

    /// Why the latest search found no leader, if it ended after `since`.
    pub(super) fn search_failure_since(&self, since: Instant) -> Option<String> {
        let (_, reason) = self.failed_search.lock().clone().filter(|(at, _)| *at >= since)?;
        Some(format!("no placement leader found at {}: {reason}", self.known()))
    }

    /// Searches for the leader once, unless another task has searched since the connection of this
    /// generation was handed out. If no leader is reached, only the forwarder changes.
    pub(super) async fn refresh(&self, failed_generation: u64) {
        self.search(failed_generation, true).boxed().await;
    }

    /// As [`refresh`](Self::refresh), for a connection that has not failed but is silent. The
    /// connection stays if its member still leads.
    pub(super) async fn probe(&self, generation: u64) {
        self.search(generation, false).boxed().await;
    }

    /// Searches for the leader if a response has `named` a leader other than the member that was
    /// `asked`. Returns whether the connection has changed since.
    pub(super) async fn redirect(&self, asked: &Current, named: &Member) -> bool {
        let member = Some(named.member_id).filter(|id| *id != 0);
        if named.client_urls.iter().any(|url| asked.is_same_member(member, bare(url))) {
            return false;
        }
        self.probe(asked.generation).await;
        self.current().generation != asked.generation
    }

    /// Callers erase this future's type, which is too deep for the compiler's recursion limit once a
    /// program has nested its own calls around it.
    async fn search(&self, generation: u64, failed: bool) {
        let wanted = Instant::now();
        let mut last_search = self.last_search.lock().await;
        let (endpoints, current) = {
            let known = self.known.borrow();
            (known.endpoints.clone(), known.current.clone())
        };
        let searched = last_search.is_some_and(|began| began >= wanted);
        if current.generation != generation || searched {
            return;
        }
        let (began, mut reason) = (Instant::now(), None);
        let filter = ClusterFilter::Only(self.cluster_id);
        let found = discover_leader(&self.dialer, &endpoints, filter, &mut reason).await;
        *last_search = Some(began);
        let is_leaderless = matches!(found, Err(SearchError::Again { forwarder: None }));
        *self.failed_search.lock() =
            reason.clone().filter(|_| is_leaderless).map(|reason| (Instant::now(), reason));
        match found {
            Ok(found)
                if !failed
                    && !current.has_forwarder()
                    && current.is_same_member(found.member, &found.address) => {}
            Ok(found) => self.known.send_modify(|known| {
                assert_eq!(known.current.generation, generation, "searches run one at a time");
                known.endpoints = merge(found.endpoints, endpoints);
                known.current = Current {
                    address: found.address,
                    member: found.member,
                    channel: found.channel,
                    forwarder: None,
                    generation: generation + 1,
                };
            }),
            Err(SearchError::Again { forwarder }) => {
                if forwarder.is_some() && !current.has_forwarder() {
                    tracing::warn!(
                        reason,
                        "placement's leader is unreachable: a follower forwards calls"
                    );
                } else {
                    tracing::debug!(?reason, "no placement leader found");
                }
                let forwarder = forwarder.map(|channel| (channel, began));
                self.known.send_modify(|known| known.current.forwarder = forwarder);
            }
            Err(SearchError::Fatal(error)) => {
                warn_rate_limited("no placement leader found", &error)
            }
        }
    }

    /// Periodically learns of new members, and notices when the direct link to the leader works
    /// again. Ends with the client.
    pub(super) async fn refresh_members_loop(leader: Weak<Leader>) {
        loop {
            tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
            let Some(leader) = leader.upgrade() else { return };
            let current = leader.current();
            if current.has_forwarder() {
                leader.probe(current.generation).await;
            } else {
                leader.refresh_members().await;
            }
        }
    }

    async fn refresh_members(&self) {
        let header = RequestHeader { cluster_id: self.cluster_id, ..Default::default() };
        let request = GetMembersRequest { header: Some(header) };
        let mut client = PdClient::new(self.current().channel);
        let asked = tokio::time::timeout(GET_MEMBERS_TIMEOUT, client.get_members(request)).await;
        let Ok(Ok(response)) = asked else { return };
        let response = response.into_inner();
        let is_ours = |header: &ResponseHeader| {
            header.cluster_id == self.cluster_id && header.error.is_none()
        };
        if response.header.as_ref().is_some_and(is_ours) {
            let found = urls(&response.members);
            // No task waits for this change, so none is notified.
            self.known.send_if_modified(|known| {
                known.endpoints = merge(found, std::mem::take(&mut known.endpoints));
                false
            });
        }
    }

    /// Registers a call on the leader.
    pub(super) fn begin_call(self: &Arc<Self>, current: &Current) -> PendingCall<'_> {
        let (generation, since) = (current.generation, Instant::now());
        PendingCall { leader: self, generation, since, is_over: false }
    }

    /// Records that the leader has responded to a call.
    pub(super) fn record_response(&self, is_success: bool) {
        *self.last_response.lock() = Some(Instant::now());
        if is_success {
            *self.failed_search.lock() = None;
        }
    }

    /// Completes when another member than that of `current` is known to lead.
    pub(super) async fn changed(&self, current: &Current) {
        let mut known = self.known.subscribe();
        // The sender is a field of `self`, so the wait ends only with a value.
        let _ = known
            .wait_for(|known| !current.is_same_member(known.current.member, &known.current.address))
            .await;
    }

    /// As [`changed`](Self::changed), for a caller that waits for a response from `current`. Probes
    /// for another leader while the wait lasts.
    pub(super) async fn probe_until_changed(&self, current: &Current) {
        let probing = async {
            loop {
                tokio::time::sleep(LEADER_PROBE_INTERVAL).await;
                self.probe(current.generation).await;
            }
        };
        tokio::select! {
            () = self.changed(current) => {}
            () = probing => {}
        }
    }
}

enum SearchError {
    /// No member leads now, or no leader was reached. The reason is returned separately.
    Again {
        /// A follower that named a leader.
        forwarder: Option<Channel>,
    },
    Fatal(ClientError),
}

/// Asks the endpoints until one names a leader that responds. The next endpoint is asked as soon as
/// one fails or is briefly silent. `reason` is set to why the endpoints failed. An existing reason
/// is replaced only after all endpoints have responded again.
async fn discover_leader(
    dialer: &Dialer,
    endpoints: &[String],
    filter: ClusterFilter,
    reason: &mut Option<String>,
) -> Result<Found, SearchError> {
    let mut asked = FuturesUnordered::new();
    let mut others = endpoints.iter();
    // The failure of each endpoint, because the last one may make no sense without the others.
    let mut reasons = BTreeSet::new();
    let (mut non_members, mut forwarder) = (0, None);
    let is_first = reason.is_none();
    loop {
        if let Some(address) = others.next() {
            asked.push(probe_endpoint(dialer, address, filter));
        } else if asked.is_empty() {
            if non_members == endpoints.len() {
                let message = format!(
                    "no placement driver at {}: the server there is a node that runs no placement \
                     member, or another program; give the addresses of the placement members",
                    endpoints.join(",")
                );
                return Err(SearchError::Fatal(ClientError::new(ErrorKind::InvalidInput, message)));
            }
            return Err(SearchError::Again { forwarder });
        }
        tokio::select! {
            Some(response) = asked.next() => match response {
                Ok(found) => return Ok(found),
                Err(ProbeError::Fatal(error)) => return Err(SearchError::Fatal(error)),
                Err(error) => {
                    non_members += usize::from(matches!(error, ProbeError::NoMember(_)));
                    if let ProbeError::LeaderUnreachable { follower, .. } = &error {
                        forwarder.get_or_insert_with(|| follower.clone());
                    }
                    reasons.insert(error.reason());
                    if is_first || asked.is_empty() && others.len() == 0 {
                        let description: Vec<&str> = reasons.iter().map(String::as_str).collect();
                        *reason = Some(description.join("; "));
                    }
                }
            },
            () = tokio::time::sleep(HEDGE_DELAY), if others.len() > 0 => {}
        }
    }
}

/// Why an endpoint did not yield a leader.
enum ProbeError {
    Failed(String),
    /// There is a response from this address, but not from a placement member.
    NoMember(String),
    /// The member names a leader that does not respond here.
    LeaderUnreachable {
        follower: Channel,
        reason: String,
    },
    Fatal(ClientError),
}

/// Logs an error at a limited rate, because every search may meet the same one, such as a member of
/// another cluster.
fn warn_rate_limited(what: &str, error: &ClientError) {
    static WARNINGS: Mutex<Repeated> = Mutex::new(Repeated::new());
    if let Some(times) = WARNINGS.lock().failed(std::time::Instant::now()) {
        tracing::warn!(times, %error, "{what}");
    }
}

impl ProbeError {
    fn reason(self) -> String {
        match self {
            ProbeError::Failed(reason) | ProbeError::LeaderUnreachable { reason, .. } => reason,
            ProbeError::NoMember(address) => format!("{address} runs no placement member"),
            ProbeError::Fatal(error) => error.to_string(),
        }
    }
}

/// Asks one endpoint for the leader, and then asks the named member whether it leads.
async fn probe_endpoint(
    dialer: &Dialer,
    address: &str,
    filter: ClusterFilter,
) -> Result<Found, ProbeError> {
    let (channel, members) = get_members(dialer, address, filter.named()).await?;
    let cluster_id = members.header.as_ref().map_or(0, |header| header.cluster_id);
    if let ClusterFilter::Only(expected) = filter
        && expected != cluster_id
    {
        let error = cluster_mismatch(address, expected, cluster_id);
        warn_rate_limited("a placement member was replaced", &error);
        // Another endpoint may still belong to this cluster.
        return Err(ProbeError::Failed(error.to_string()));
    }
    let Some(leader) = members.leader.clone() else {
        return Err(ProbeError::Failed(format!("{address} knows of no leader")));
    };
    let endpoints = urls(&members.members);
    let member = Some(leader.member_id).filter(|id| *id != 0);
    // The member that was asked may itself be the leader, reached under another of its names.
    if leader.client_urls.iter().any(|url| bare(url) == bare(address)) {
        return Ok(Found { cluster_id, member, address: address.to_owned(), channel, endpoints });
    }
    let mut error = ProbeError::Failed(format!("{address} names a leader without an address"));
    for url in &leader.client_urls {
        let (direct, response) = match get_members(dialer, url, filter.named()).await {
            Ok(reached) => reached,
            Err(why) => {
                let (follower, reason) = (channel.clone(), why.reason());
                error = ProbeError::LeaderUnreachable { follower, reason };
                continue;
            }
        };
        let actual = response.header.as_ref().map_or(0, |header| header.cluster_id);
        if actual != cluster_id {
            return Err(ProbeError::Fatal(cluster_mismatch(url, cluster_id, actual)));
        }
        if response.leader.is_none_or(|named| named.member_id != leader.member_id) {
            error = ProbeError::Failed(format!("{url} does not lead, though {address} says so"));
            continue;
        }
        return Ok(Found {
            cluster_id,
            member,
            address: bare(url).into(),
            channel: direct,
            endpoints,
        });
    }
    Err(error)
}

/// One member's view of the group.
async fn get_members(
    dialer: &Dialer,
    address: &str,
    cluster: Option<u64>,
) -> Result<(Channel, GetMembersResponse), ProbeError> {
    // A member that lost its durable state learns from this header that there was a cluster.
    let header = cluster.map(|cluster_id| RequestHeader { cluster_id, ..Default::default() });
    let request = async {
        let channel = dialer.connect(address).await.map_err(ProbeError::Failed)?;
        let mut client = PdClient::new(channel.clone());
        let members = client
            .get_members(GetMembersRequest { header })
            .await
            .map_err(|status| match status.code() {
                Code::Unimplemented => ProbeError::NoMember(bare(address).to_owned()),
                _ => ProbeError::Failed(format!("{address}: {}", channel::describe(&status))),
            })?
            .into_inner();
        match members.header.as_ref() {
            None => return Err(ProbeError::NoMember(bare(address).to_owned())),
            Some(header) => {
                if let Some(error) = &header.error {
                    return Err(ProbeError::Failed(format!("{address}: {}", error.message)));
                }
            }
        }
        Ok((channel, members))
    };
    tokio::time::timeout(GET_MEMBERS_TIMEOUT, request).await.unwrap_or_else(|_| {
        Err(ProbeError::Failed(format!("{address}: no response within {GET_MEMBERS_TIMEOUT:?}")))
    })
}

fn urls(members: &[Member]) -> Vec<String> {
    members.iter().flat_map(|m| &m.client_urls).map(|url| bare(url).into()).collect()
}

/// The addresses that the members report, followed by the given ones. The given addresses may be
/// the only ones that work from here.
fn merge(found: Vec<String>, given: Vec<String>) -> Vec<String> {
    let mut merged: Vec<String> = Vec::new();
    for address in found.into_iter().chain(given) {
        if merged.len() < MAX_ENDPOINTS && !merged.iter().any(|known| bare(known) == bare(&address))
        {
            merged.push(address);
        }
    }
    merged
}

fn cluster_mismatch(address: &str, expected: u64, actual: u64) -> ClientError {
    let message = format!(
        "{address} belongs to cluster {actual}, not to {expected}: check the placement addresses"
    );
    ClientError::new(ErrorKind::IdentityMismatch, message)
}
