//! The retry loop of a request to one region. A request flows in, and its response or a final error
//! flows out. Region errors update the region cache and decide whether and when to retry.

pub(super) mod feed;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::MAX_COMMAND_BYTES;
use esker_model::{Region, StoreId};
use esker_mutants::bug;
use esker_rpc::convert::optional_peer;
use esker_rpc::proto::errorpb;
use esker_rpc::proto::kvrpcpb::{ApiVersion, Context, WriteTag};
use esker_rpc::service::{Reply, Request, StoreService};
use futures_util::FutureExt;
use futures_util::future::Either;
use tokio::time::Instant;
use tonic::Code;

use super::cache::Route;
use super::connections::Connection;
use super::deadline::Timeout;
use super::dedup::WriteState;
use super::keyspace::{HasKeys, Keyspace, Rewrite};
use super::lookup::At;
use super::request::{Effect, RegionRequest};
use super::send_error::SendError;
use super::{Attempts, Failure, KvClient, Retry, Wait, local};
use crate::error::{ClientError, ErrorKind, show};

impl KvClient {
    /// Sends the request to the region that holds `key`, until it gets a response.
    pub(crate) async fn call_region<R: RegionRequest>(
        &self,
        key: &Bytes,
        request: R,
    ) -> Result<R::Response, ClientError> {
        self.call_region_at(At::Key, key, |_| request.clone()).await.map(|(_, response)| response)
    }

    /// Sends the request built by `make` to the region `at` a key, and retries until there is a
    /// response. Returns the region's route and the response.
    pub(crate) async fn call_region_at<R: RegionRequest>(
        &self,
        at: At,
        key: &Bytes,
        make: impl Fn(&Route) -> R,
    ) -> Result<(Arc<Route>, R::Response), ClientError> {
        let mut write_state = WriteState::default();
        let asked = self
            .call_region_with_state(at, &self.routing_key::<R>(key), key, make, &mut write_state)
            .await;
        // A lost step of a transaction is not reported as `OutcomeUnknown`. Only the transaction
        // decides whether its outcome is unknown.
        asked.map_err(|error| match R::EFFECT {
            Effect::Step => error,
            _ => write_state.final_error(R::CALL, key, error),
        })
    }

    /// Like [`call_region_at`](Self::call_region_at), with a separate routing key. Errors name
    /// `key`. `write_state`, and not the error, records whether an attempt may have been applied.
    pub(crate) async fn call_region_with_state<R: RegionRequest>(
        &self,
        at: At,
        routing_key: &Bytes,
        key: &Bytes,
        make: impl Fn(&Route) -> R,
        write_state: &mut WriteState,
    ) -> Result<(Arc<Route>, R::Response), ClientError> {
        let _timer = self.time_request(R::CALL);
        let mut attempts = self.attempts(R::CALL, key.clone());
        loop {
            match self.try_region(at, routing_key, key, &make, &mut attempts, write_state).await {
                Ok(done) => return Ok(done),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Again(retry)) => self.prepare_retry(&mut attempts, retry).await?,
            }
        }
    }

    /// One attempt, with a lookup of the region before it.
    async fn try_region<R: RegionRequest>(
        &self,
        at: At,
        routing_key: &Bytes,
        key: &Bytes,
        make: &impl Fn(&Route) -> R,
        attempts: &mut Attempts,
        write_state: &mut WriteState,
    ) -> Result<(Arc<Route>, R::Response), Failure> {
        let route = match self.cached_route(at, routing_key) {
            Some(route) => route,
            // Boxed, because a rare lookup would make every request's future as large.
            None => Box::pin(attempts.with_lookup_deadline(self.look_up(at, routing_key))).await?,
        };
        let request = Box::new(make(&route));
        let timeout = attempts.timeout_for(request.encoded_len() + R::RESPONSE_BYTES);
        let response = self.attempt(&route, key, request, timeout, write_state).await?;
        Ok((route, response))
    }

    /// The region to which a request for this key would go.
    pub(crate) async fn locate<R: RegionRequest>(
        &self,
        key: &Bytes,
    ) -> Result<Arc<Route>, ClientError> {
        let routing_key = self.routing_key::<R>(key);
        let mut attempts = self.attempts(R::CALL, key.clone());
        loop {
            match attempts.with_lookup_deadline(self.route(&routing_key)).await {
                Ok(route) => return Ok(route),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Again(retry)) => self.prepare_retry(&mut attempts, retry).await?,
            }
        }
    }

    /// Sends one request to the region's leader. If the request's context allows a replica read,
    /// another replica is tried first. The request is boxed, because each nested future would
    /// otherwise hold two copies of it.
    pub(super) async fn attempt<R: RegionRequest>(
        &self,
        route: &Arc<Route>,
        key: &[u8],
        mut request: Box<R>,
        mut timeout: Timeout,
        write_state: &mut WriteState,
    ) -> Result<R::Response, Failure> {
        if request.context().as_ref().is_some_and(|asked| asked.stale_read || asked.replica_read) {
            let started = Instant::now();
            let asked = Box::pin(self.try_replica_read(route, key, &mut *request, timeout));
            if let Some(response) = asked.await {
                return Ok(response);
            }
            timeout = timeout.after(started.elapsed());
        }
        self.send(route, key, request, timeout, write_state).await
    }

    /// Sends one request along `route`, without retrying. Nothing is sent if `timeout` is zero. All
    /// attempts of one write share its `write_state`.
    pub(super) async fn send<R: RegionRequest>(
        &self,
        route: &Arc<Route>,
        key: &[u8],
        mut request: Box<R>,
        mut timeout: Timeout,
        write_state: &mut WriteState,
    ) -> Result<R::Response, Failure> {
        if let Some(prefix) = self.prefix(R::FORM) {
            request.rewrite(Rewrite::outgoing(prefix));
            request.context().rewrite(Rewrite::outgoing(prefix));
        }
        let silence = timeout.silence;
        let (region, store) = (route.region.id, route.leader.store);
        check_size(R::CALL, route, request.encoded_len())?;
        if silence.is_zero() {
            let reason = format!("there was no time left to ask store {store}");
            return Err(Failure::Again(Retry { wait: Wait::Backoff, reason }));
        }
        let failed = |kind: ErrorKind, message: String| {
            let (call, shown) = (R::CALL, show(key));
            let message = format!(
                "store {store} refused {call} of key {shown} in region {region}: {message}"
            );
            let key = Some(Bytes::copy_from_slice(key));
            Failure::Final(ClientError::Other { kind, message, key })
        };
        let refused = |message: String| failed(ErrorKind::Refused, message);
        let opened = match self.open_transport(store) {
            Some(transport) => Ok(Ok(transport)),
            None => {
                let started = Instant::now();
                let connecting = tokio::time::timeout(silence, self.connect_transport(store));
                let opened = Box::pin(connecting).await;
                timeout = timeout.after(started.elapsed());
                opened
            }
        };
        let transport = match opened {
            Ok(Ok(transport)) => transport,
            Ok(Err(SendError::Final(error))) => return Err(Failure::Final(error)),
            Ok(Err(SendError::Refused(message, _))) => return Err(refused(message)),
            Ok(Err(SendError::NotSent(reason) | SendError::Unknown(reason))) => {
                return Err(self.retry_on_next_peer(route, reason));
            }
            Err(_) => {
                let reason = format!("no connection to store {store} within {silence:?}");
                return Err(self.retry_on_next_peer(route, reason));
            }
        };
        let mut tag = None;
        if R::EFFECT == Effect::Write {
            if transport.deduplicates_writes() {
                tag = write_state.tag(&self.shared.tags, region);
            }
            if tag.is_none()
                && let Some(reason) = write_state.unknown()
            {
                // This store could apply the write a second time.
                return Err(outcome_unknown::<R>(key, reason.to_owned()));
            }
        }
        let may_repeat = match R::EFFECT {
            Effect::Read | Effect::Idempotent | Effect::Step => true,
            Effect::Write => tag.is_some(),
            Effect::Swap => false,
        };
        bug!(RetryCompareAndSwap, may_repeat = true);
        let seen = AtomicBool::new(false);
        let is_retry = write_state.unknown().is_some();
        let sent = transport.send(self.address(request, route, tag, is_retry), &seen, timeout);
        let sent = sent.await.unwrap_or_else(|| {
            let reason = format!("store {store}: no response within {silence:?}");
            if bug!(TreatTimeoutAsNotSent) {
                return Err(SendError::NotSent(reason));
            }
            Err(if seen.load(Ordering::Relaxed) {
                SendError::Unknown(reason)
            } else {
                SendError::NotSent(reason)
            })
        });
        let reply = match sent {
            Ok(reply) => reply,
            Err(SendError::Refused(message, Code::InvalidArgument)) => {
                return Err(failed(R::INVALID_ARGUMENT, message));
            }
            Err(SendError::Refused(message, _)) => return Err(refused(message)),
            Err(SendError::Final(error)) => return Err(Failure::Final(error)),
            Err(SendError::Unknown(reason)) if !may_repeat => {
                return Err(outcome_unknown::<R>(key, reason));
            }
            Err(SendError::Unknown(reason)) => {
                note_ambiguous::<R>(write_state, &reason);
                return Err(self.retry_on_next_peer(route, reason));
            }
            Err(SendError::NotSent(reason)) => return Err(self.retry_on_next_peer(route, reason)),
        };
        let Some(mut response) = R::response(reply) else {
            let mismatch = refused("the store's response is for another kind of request".into());
            note_ambiguous::<R>(write_state, "the store's response is for another kind of request");
            return Err(mismatch);
        };
        if let Some(error) = R::region_error(&mut response) {
            if let Some(forgotten) = error.forgotten {
                self.shared.tags.reset_horizon(region, forgotten.applied_index);
                if write_state.unknown().is_some() {
                    return Err(outcome_unknown::<R>(key, error.message));
                }
                write_state.discard_horizon();
                let reason = format!(
                    "region {region} has trimmed its deduplication table past the write's horizon"
                );
                return Err(Failure::Again(Retry { wait: Wait::None, reason }));
            }
            if let Some(undetermined) = &error.undetermined_result {
                let message =
                    if error.message.is_empty() { &undetermined.message } else { &error.message };
                let reason = format!("store {store}: {message}");
                if !may_repeat {
                    return Err(outcome_unknown::<R>(key, reason));
                }
                note_ambiguous::<R>(write_state, &reason);
            }
            // A size of zero marks the refusal of a batched request whose response has no other
            // field for it.
            if error.raft_entry_too_large.is_some_and(|error| error.entry_size == 0) {
                return Err(refused(error.message));
            }
            return Err(self.handle_region_error(R::CALL, route, error));
        }
        if let Some(prefix) = self.prefix(R::FORM) {
            response.rewrite(Rewrite::incoming(prefix));
        }
        if let Some(index) = R::applied_index(&response) {
            self.shared.tags.advance_horizon(region, index);
        }
        match R::error_message(&response) {
            Some(message) => Err(refused(message)),
            None => Ok(response),
        }
    }

    /// Adds the route and the write tag to the request's context.
    #[allow(clippy::boxed_local, reason = "the caller would keep the box while it waits")]
    fn address<R: RegionRequest>(
        &self,
        mut request: Box<R>,
        route: &Route,
        write_tag: Option<WriteTag>,
        is_retry: bool,
    ) -> Request {
        let asked = request.context().take().unwrap_or_default();
        request.set_context(Context {
            region_id: route.region.id.0,
            region_epoch: Some(route.region.epoch.into()),
            peer: Some(route.leader.into()),
            api_version: self.keyspace.map_or(ApiVersion::V1, |_| ApiVersion::V2).into(),
            keyspace_id: self.keyspace.map(Keyspace::id),
            requester: self.requester.into(),
            cluster_id: self.shared.placement.cluster_id(),
            write_tag,
            is_retry_request: asked.is_retry_request || is_retry,
            ..asked
        });
        (*request).into()
    }

    /// Handles a store that could not be reached by turning to the region's next peer. The leader
    /// has probably moved, and the peers know that before placement does.
    fn retry_on_next_peer(&self, route: &Arc<Route>, reason: String) -> Failure {
        if self.shared.cache.try_next_peer(route, |store| self.poll_unreachable(store)) {
            self.refresh_route(route);
        }
        Failure::Again(Retry { wait: Wait::Search, reason })
    }

    /// Whether a store is known to be unreachable. Starts a reconnect to it when one is due.
    pub(super) fn poll_unreachable(&self, store: StoreId) -> bool {
        self.shared.remote.poll_unreachable(store).is_some()
    }

    /// The transport to a store that is in this process or already connected.
    fn open_transport(&self, store: StoreId) -> Option<Transport<'_>> {
        // A store that has closed may have been started again, and is then behind its port.
        match self.shared.local.get(&store).filter(|service| service.store_id() == store) {
            Some(service) => Some(Transport::Local(service)),
            None => self.shared.remote.open(store).map(Transport::Remote),
        }
    }

    /// The transport to a store in another process.
    async fn connect_transport(&self, store: StoreId) -> Result<Transport<'_>, SendError> {
        self.shared.remote.connection(store).await.map(Transport::Remote)
    }

    /// Corrects the cached view of a region, and decides whether and when to retry.
    fn handle_region_error(
        &self,
        call: &'static str,
        route: &Arc<Route>,
        error: errorpb::Error,
    ) -> Failure {
        let cache = &self.shared.cache;
        let region = route.region.id;
        metrics::counter!("esker_client_region_errors_total").increment(1);
        let again = |wait, reason: String| {
            let reason = format!("region {region}: {reason}");
            Failure::Again(Retry { wait, reason })
        };
        if let Some(too_large) = error.raft_entry_too_large {
            return Failure::Final(ClientError::TooLarge {
                call,
                region,
                size: too_large.entry_size,
            });
        }
        if let Some(not_leader) = error.not_leader {
            // Ignore a malformed leader hint.
            let hint = optional_peer(not_leader.leader).ok().flatten();
            let hint = hint.filter(|leader| leader.id != route.leader.id);
            // The peers have yet to find out that their leader is gone.
            let lost = hint.and_then(|leader| self.shared.remote.poll_unreachable(leader.store));
            return match hint {
                Some(leader) if lost.is_none() => {
                    let reason = format!("store {} leads it now", leader.store);
                    cache.set_leader(route, leader);
                    again(Wait::None, reason)
                }
                _ => {
                    if cache
                        .await_leader(route, Instant::now(), |store| self.poll_unreachable(store))
                    {
                        self.refresh_route(route);
                    }
                    again(Wait::Search, lost.unwrap_or_else(|| "it has no leader".into()))
                }
            };
        }
        if let Some(mismatch) = error.epoch_not_match {
            cache.remove(route);
            let mut newer = false;
            // Ignore malformed regions, as if the store had left them out.
            let current = mismatch.current_regions.into_iter();
            for current in current.filter_map(|current| Region::try_from(current).ok()) {
                // The store that responded most likely still leads the parts. If not, it says so.
                let leader = current.peer_on(route.leader.store).copied();
                // If the store's view is older than the cached one, ask placement instead.
                let ahead = current.id != route.region.id || is_newer(&current, &route.region);
                if let Some(leader) = leader.filter(|_| ahead) {
                    newer = true;
                    self.insert_route(Route::new(current, leader));
                }
            }
            let wait = if newer { Wait::None } else { Wait::Backoff };
            return again(wait, "it was split, merged or moved".into());
        }
        if let Some(mismatch) = error.store_not_match {
            // Another store has taken over the address. The route may still be right, so only the connection is dropped.
            let (store, actual) = (route.leader.store, mismatch.actual_store_id);
            let reason = format!("store {actual} is at the address of store {store}");
            self.shared.remote.disconnect(store, reason.clone());
            return self.retry_on_next_peer(route, reason);
        }
        if let Some(busy) = error.server_is_busy {
            let asked = Duration::from_millis(busy.backoff_ms);
            let reason = format!("store {} is busy: {}", route.leader.store, busy.reason);
            return again(Wait::AtLeast(asked), reason);
        }
        let stays = error.read_index_not_ready.is_some()
            || error.stale_command.is_some()
            || error.proposal_in_merging_mode.is_some()
            || error.max_timestamp_not_synced.is_some()
            || error.disk_full.is_some()
            || error.undetermined_result.is_some();
        if !stays {
            // The region, the key or the peer did not match, so the route is wrong.
            cache.remove(route);
        }
        let reason = if error.message.is_empty() { "not served now".into() } else { error.message };
        again(Wait::Backoff, reason)
    }
}

/// The transport to one store.
enum Transport<'a> {
    Local(&'a Arc<dyn StoreService>),
    Remote(Arc<Connection>),
}

impl Transport<'_> {
    fn deduplicates_writes(&self) -> bool {
        match self {
            Transport::Local(service) => service.remembers_writes(),
            Transport::Remote(connection) => connection.deduplicates_writes(),
        }
    }

    /// Sends a request, by a function call if the store is in this process. See
    /// [`Connection::send`].
    fn send<'a>(
        &'a self,
        request: Request,
        seen: &'a AtomicBool,
        timeout: Timeout,
    ) -> impl Future<Output = Option<Result<Reply, SendError>>> + Send + 'a {
        match self {
            Transport::Local(service) => {
                let response = local::send(service.as_ref(), Box::new(request), seen);
                Either::Left(tokio::time::timeout(timeout.silence, response).map(Result::ok))
            }
            Transport::Remote(connection) => Either::Right(connection.send(request, seen, timeout)),
        }
    }
}

/// Refuses a write that every store would refuse as too large. Sending it could also end the stream
/// that it shares with other requests. `size` may include the protocol's framing, which is less
/// than the 32 bytes that a store counts for each mutation. Reads are far smaller than the limit.
pub(super) fn check_size(call: &'static str, route: &Route, size: usize) -> Result<(), Failure> {
    if size <= MAX_COMMAND_BYTES {
        return Ok(());
    }
    let (region, size) = (route.region.id, size as u64);
    Err(Failure::Final(ClientError::TooLarge { call, region, size }))
}

fn is_newer(a: &Region, b: &Region) -> bool {
    let (a, b) = (a.epoch, b.epoch);
    a.version > b.version || a.conf_ver > b.conf_ver
}

/// Notes that an attempt may have been applied, if the request changes a region.
fn note_ambiguous<R: RegionRequest>(write_state: &mut WriteState, reason: &str) {
    if R::EFFECT != Effect::Read {
        write_state.mark_ambiguous(reason.to_owned());
    }
}

/// The failure of a request that may have been applied and is not sent again.
fn outcome_unknown<R: RegionRequest>(key: &[u8], reason: String) -> Failure {
    Failure::Final(ClientError::OutcomeUnknown {
        call: R::CALL,
        key: Bytes::copy_from_slice(key),
        reason,
    })
}
