//! Requests to one region: their kinds, and the future that yields the response.

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use esker_model::limits::{MAX_BOUND_BYTES, MAX_COMMAND_BYTES, MAX_STORED_KEY_BYTES};
use esker_model::{Epoch, RegionId};
use metrics::Counter;
use tokio::sync::oneshot;
use tokio::time::Sleep;

use super::StoreHandle;
use super::retry::{Retry, UnsentWrite};
use crate::command::{Keys, Mutation};
use crate::consistency::RegionCheck;
use crate::error::{RequestError, Transient};
use crate::message::{
    Admin, AdminRequest, AdminResult, Guard, Input, ReadRequest, Recipient, RegionStatus, Reply,
    RequestContext, Response, ResponseReceiver, WriteRequest, WriteResult,
};
use crate::read::{ReadMode, RegionSnapshot};
use crate::router::validation::check_request;

/// Counts a read that needed no ReadIndex.
pub(super) fn count_read(mode: ReadMode) {
    // Cache the counters, because a lookup in the metrics registry costs more than the rest of a
    // short read.
    static BY_LEASE: LazyLock<Counter> =
        LazyLock::new(|| metrics::counter!("esker_reads_total", "path" => "lease"));
    static BY_QUORUM: LazyLock<Counter> =
        LazyLock::new(|| metrics::counter!("esker_reads_total", "path" => "quorum"));
    match mode {
        ReadMode::Lease => BY_LEASE.increment(1),
        ReadMode::Quorum => BY_QUORUM.increment(1),
    }
}

/// A kind of request to a region.
pub trait Call: Unpin {
    type Response;
    /// Whether the request may change the region. If so, a missing response means that its outcome
    /// is unknown.
    const CHANGES: bool;
    /// Whether the request is held and sent again after a transient refusal.
    const IS_RETRIED: bool;

    /// Serves the request on the caller's thread if that is possible, without the region's worker.
    fn serve_locally(&self, _store: &StoreHandle, _region: RegionId) -> Option<Self::Response> {
        None
    }

    /// Takes back the write that a refusal returned. Returns whether the request can still be sent
    /// again.
    fn on_refusal(&mut self, _: &StoreHandle, _: &RequestError, _: Option<UnsentWrite>) -> bool {
        true
    }

    /// Builds the input for the region's worker. Fails if the request is invalid, or the store has
    /// no capacity for it.
    fn input(
        &mut self,
        store: &StoreHandle,
        region: RegionId,
        reply: Reply<Self::Response>,
    ) -> Result<Input, RequestError>;
}

/// A request that has not been sent yet. Awaiting it sends it, and retries it after transient
/// refusals. [`Request::start`] sends it once, for callers without an executor.
#[must_use = "a request is sent when it is awaited or started"]
pub struct Request<'a, C: Call> {
    store: &'a StoreHandle,
    region: RegionId,
    call: C,
    retry: Retry,
    at: At<C::Response>,
    /// `None` while the request is with the region's worker. Otherwise a stalled caller would keep
    /// the guard alive.
    guard: Option<Guard>,
}

/// The state of a request that is being awaited.
enum At<T> {
    /// The request has not been polled yet.
    New,
    /// The request is ready to be sent.
    Due,
    /// The request is with the region's worker.
    Sent(oneshot::Receiver<Response<T>>),
    /// The request was refused, and is waiting for its retry.
    Held(Pin<Box<Sleep>>),
}

impl<'a, C: Call> Request<'a, C> {
    pub(super) fn new(store: &'a StoreHandle, region: RegionId, call: C) -> Self {
        Request { store, region, call, retry: Retry::default(), at: At::New, guard: None }
    }

    /// Keeps `guard` alive for as long as the request can still take effect on this store, which is
    /// until the region has responded, even if the caller is cancelled first.
    pub fn with_guard(self, guard: impl Send + Sync + 'static) -> Self {
        let guard: Guard = Arc::new(guard);
        Request { guard: Some(guard), ..self }
    }

    /// Sends the request once. The response comes through the channel, which the store closes when
    /// it stops.
    ///
    /// # Errors
    /// If the request cannot be sent. It has then had no effect.
    pub fn start(mut self) -> Result<ResponseReceiver<C::Response>, RequestError> {
        let (reply, receiver) = oneshot::channel();
        match self.call.serve_locally(self.store, self.region) {
            Some(response) => _ = reply.send(Ok(response)),
            None => self.send(Recipient::Once(reply))?,
        }
        Ok(receiver)
    }

    fn send(&mut self, to: Recipient<C::Response>) -> Result<(), RequestError> {
        let (store, region) = (self.store, self.region);
        if store.failure.is_set() {
            return Err(store.stopped(region));
        }
        let input = self.call.input(store, region, Reply::new(to, self.guard.clone()))?;
        store.deliver(region, input)?;
        self.guard = None;
        Ok(())
    }

    /// The delay before retrying a refused request, or `None` if the client should get the error.
    fn hold(&mut self, refused: &RequestError, retained: Option<UnsentWrite>) -> Option<Duration> {
        if !C::IS_RETRIED || !self.call.on_refusal(self.store, refused, retained) {
            return None;
        }
        // Do not wait for a leader on a store that is about to stop, because it may never hear of
        // one.
        if self.store.disk.is_stopping() && refused.transient() == Some(Transient::Leaderless) {
            return None;
        }
        // A retry is safe, because every error except an unknown outcome promises that the request
        // had no effect.
        self.retry.next_wait(&self.store.held, refused)
    }

    /// The error of a request that was with its worker when the store stopped or failed.
    fn no_response(&self) -> RequestError {
        if C::CHANGES {
            RequestError::Undetermined(self.region)
        } else {
            self.store.stopped(self.region)
        }
    }
}

impl<C: Call> Future for Request<'_, C> {
    type Output = Result<C::Response, RequestError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        loop {
            let (refused, retained) = match &mut this.at {
                At::New if this.store.failure.is_set() => (this.store.stopped(this.region), None),
                At::New => match this.call.serve_locally(this.store, this.region) {
                    Some(response) => return Poll::Ready(Ok(response)),
                    None => {
                        this.at = At::Due;
                        continue;
                    }
                },
                At::Due => {
                    let (reply, response) = oneshot::channel();
                    match this.send(Recipient::Retrying(reply)) {
                        Ok(()) => {
                            this.at = At::Sent(response);
                            continue;
                        }
                        Err(refused) => (refused, None),
                    }
                }
                At::Sent(response) => match ready!(Pin::new(response).poll(cx)) {
                    Ok(Response { result: Ok(_), .. }) if this.store.failure.is_set() => {
                        (this.no_response(), None)
                    }
                    Ok(Response { result: Ok(response), .. }) => return Poll::Ready(Ok(response)),
                    Ok(Response { result: Err(refused), retained, guard }) => {
                        this.guard = guard;
                        (refused, retained)
                    }
                    Err(_) => (this.no_response(), None),
                },
                At::Held(sleep) => {
                    ready!(sleep.as_mut().poll(cx));
                    this.at = At::Due;
                    continue;
                }
            };
            match this.hold(&refused, retained.map(|write| *write)) {
                Some(wait) => this.at = At::Held(Box::pin(tokio::time::sleep(wait))),
                None => return Poll::Ready(Err(refused)),
            }
        }
    }
}

/// See [`StoreHandle::write`].
pub struct Write {
    context: RequestContext,
    /// The write's size in an entry, or the reason why it is invalid.
    bytes: Result<usize, Box<RequestError>>,
    /// `None` while the write is with the region's worker, and once it will not be retried.
    unsent: Option<UnsentWrite>,
}

impl Write {
    pub(super) fn new(
        region: RegionId,
        context: RequestContext,
        mutations: Vec<Mutation>,
    ) -> Write {
        /// The bytes that a tag adds to its entry.
        const TAG_BYTES: usize = 40;
        let tag = context.tag.map_or(0, |_| TAG_BYTES);
        let bytes = check_mutations(region, &mutations).map(|bytes| bytes + tag).map_err(Box::new);
        let mutations = mutations.into_iter().map(Mutation::with_own_keys).collect();
        let unsent = Some(UnsentWrite::new(mutations, *bytes.as_ref().unwrap_or(&0)));
        Write { context, bytes, unsent }
    }
}

impl Call for Write {
    type Response = WriteResult;
    const CHANGES: bool = true;
    const IS_RETRIED: bool = true;

    fn on_refusal(
        &mut self,
        store: &StoreHandle,
        error: &RequestError,
        retained: Option<UnsentWrite>,
    ) -> bool {
        // If the store's quota refused the write, it was never sent, and is still in `unsent`.
        self.unsent = retained.or_else(|| store.held.retain(self.unsent.take()?, error));
        self.unsent.is_some()
    }

    fn input(
        &mut self,
        store: &StoreHandle,
        region: RegionId,
        reply: Reply<WriteResult>,
    ) -> Result<Input, RequestError> {
        let (context, bytes) = (self.context, self.bytes.clone().map_err(|error| *error)?);
        let taken = store.writes.try_acquire(bytes).ok_or_else(|| store.is_busy())?;
        let mutations = self.unsent.take().ok_or_else(|| store.is_busy())?.into_mutations();
        Ok(Input::Write(WriteRequest { region, context, mutations, bytes, taken, reply }))
    }
}

/// See [`StoreHandle::snapshot`].
pub struct Read {
    pub(super) context: RequestContext,
    pub(super) may_use_lease: bool,
}

impl Call for Read {
    type Response = RegionSnapshot;
    const CHANGES: bool = false;
    const IS_RETRIED: bool = true;

    fn serve_locally(&self, store: &StoreHandle, region: RegionId) -> Option<RegionSnapshot> {
        let start = store.read_start();
        let leased = self.may_use_lease.then(|| store.lease_snapshot(region, &self.context));
        let leased = leased.flatten().filter(|(_, holder)| store.has_confirmed(holder, start));
        match leased {
            Some(_) => count_read(start.mode),
            None => metrics::counter!("esker_reads_total", "path" => "confirmed").increment(1),
        }
        leased.map(|(view, _)| view)
    }

    fn input(
        &mut self,
        _: &StoreHandle,
        region: RegionId,
        reply: Reply<RegionSnapshot>,
    ) -> Result<Input, RequestError> {
        Ok(Input::Read(ReadRequest { region, context: self.context, reply }))
    }
}

/// See [`StoreHandle::admin`].
pub struct Administer {
    pub(super) epoch: Epoch,
    pub(super) admin: Admin,
}

impl Call for Administer {
    type Response = AdminResult;
    const CHANGES: bool = true;
    const IS_RETRIED: bool = false;

    fn input(
        &mut self,
        _: &StoreHandle,
        region: RegionId,
        reply: Reply<AdminResult>,
    ) -> Result<Input, RequestError> {
        let (epoch, admin) = (self.epoch, self.admin.clone());
        check_admin(region, &admin)?;
        Ok(Input::Admin(AdminRequest { region, epoch, admin, reply }))
    }
}

/// See [`StoreHandle::status`].
pub struct Status;

impl Call for Status {
    type Response = RegionStatus;
    const CHANGES: bool = false;
    const IS_RETRIED: bool = true;

    fn input(
        &mut self,
        _: &StoreHandle,
        region: RegionId,
        reply: Reply<RegionStatus>,
    ) -> Result<Input, RequestError> {
        Ok(Input::Status { region, reply })
    }
}

/// See [`StoreHandle::check_region`].
pub struct Check;

impl Call for Check {
    type Response = RegionCheck;
    const CHANGES: bool = false;
    const IS_RETRIED: bool = false;

    fn input(
        &mut self,
        _: &StoreHandle,
        region: RegionId,
        reply: Reply<RegionCheck>,
    ) -> Result<Input, RequestError> {
        Ok(Input::Check { region, reply })
    }
}

/// Validates an admin request, so that this store's log gets no entry that other stores would
/// refuse.
fn check_admin(region: RegionId, admin: &Admin) -> Result<(), RequestError> {
    check_request(admin).map_err(|fault| match admin {
        Admin::Split { .. } => RequestError::Split { region, reason: fault.to_string() },
        _ => RequestError::Malformed { region, reason: fault.to_string() },
    })
}

fn check_mutations(region: RegionId, mutations: &[Mutation]) -> Result<usize, RequestError> {
    assert!(
        mutations.len() == 1 || !mutations.iter().any(Mutation::is_swap),
        "a compare-and-swap must be alone in its write"
    );
    // The overhead of each mutation in an entry. Without counting it, very many small mutations
    // would make an entry too large to be sent.
    const MUTATION_BYTES: usize = 32;
    let mut bytes = mutations.len() * MUTATION_BYTES;
    for mutation in mutations {
        // A range bound has a higher limit, because it may be the start of the last region, which
        // lies above all keys.
        let (limit, longest) = match mutation.keys() {
            Keys::One(key) if key.is_empty() => return Err(RequestError::EmptyKey),
            Keys::One(key) => (MAX_STORED_KEY_BYTES, key.len()),
            Keys::Range(range) => {
                let end = range.end().map_or(0, |end| end.len());
                (MAX_BOUND_BYTES, range.start().len().max(end))
            }
        };
        if longest > limit {
            return Err(RequestError::KeyTooLarge { size: longest, limit });
        }
        bytes += mutation.bytes();
    }
    if bytes > MAX_COMMAND_BYTES {
        return Err(RequestError::EntryTooLarge {
            region,
            size: bytes as u64,
            limit: MAX_COMMAND_BYTES as u64,
        });
    }
    Ok(bytes)
}
