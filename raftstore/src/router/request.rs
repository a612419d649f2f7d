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
use super::retry::{RetainedWrite, Retry};
use crate::command::{Keys, Mutation};
use crate::consistency::RegionCheck;
use crate::error::{RequestError, Transient};
use crate::message::{
    Admin, AdminRequest, AdminResult, Guard, Input, ReadRequest, RegionStatus, Reply,
    RequestContext, ResponseReceiver, WriteRequest, WriteResult,
};
use crate::read::RegionSnapshot;
use crate::router::validation::check_request;

/// Kept, because a lookup in the registry of the metrics costs more than the rest of a short read.
pub(super) static LEASE_READS: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!("esker_reads_total", "path" => "lease"));

/// Something that a region can be asked.
pub trait Call: Unpin {
    type Response;
    /// Whether the region may be another afterwards: then the outcome is unknown where no response
    /// comes.
    const CHANGES: bool;
    /// Whether the request is held and sent again while its refusal is one that is over soon.
    const IS_RETRIED: bool;

    /// What can be served on the caller's thread, without the region's worker.
    fn serve_locally(&self, _store: &StoreHandle, _region: RegionId) -> Option<Self::Response> {
        None
    }

    /// What is kept of it to be sent again, where that is large.
    fn kept(&self) -> Option<&Arc<RetainedWrite>> {
        None
    }

    /// The message to the region's worker, if it is one that may be sent, and if there is capacity
    /// for it in the store.
    fn input(
        &self,
        store: &StoreHandle,
        region: RegionId,
        reply: Reply<Self::Response>,
    ) -> Result<Input, RequestError>;
}

/// A request that is not sent yet. It is sent when it is awaited, and again for as long as it is
/// held. [`Request::start`] sends it once, for callers without an executor.
#[must_use = "a request is sent when it is awaited or started"]
pub struct Request<'a, C: Call> {
    store: &'a StoreHandle,
    region: RegionId,
    call: C,
    retry: Retry,
    at: At<C::Response>,
    guard: Option<Guard>,
}

/// Where a request is that is awaited.
enum At<T> {
    /// Here, and new.
    New,
    /// Here, to be sent.
    Due,
    /// With the region's worker.
    Sent(ResponseReceiver<T>),
    /// Refused, and held.
    Held(Pin<Box<Sleep>>),
}

impl<'a, C: Call> Request<'a, C> {
    pub(super) fn new(store: &'a StoreHandle, region: RegionId, call: C) -> Self {
        Request { store, region, call, retry: Retry::default(), at: At::New, guard: None }
    }

    /// Keeps `guard` alive while the request can still take effect on this store: until the region
    /// has responded, also if the caller is cancelled before.
    pub fn with_guard(self, guard: impl Send + Sync + 'static) -> Self {
        let guard: Guard = Arc::new(guard);
        Request { guard: Some(guard), ..self }
    }

    /// Sends the request once. The response comes through the channel, which the store closes when
    /// it stops.
    ///
    /// # Errors
    /// When the request cannot be sent. It has had no effect then.
    pub fn start(self) -> Result<ResponseReceiver<C::Response>, RequestError> {
        match self.call.serve_locally(self.store, self.region) {
            Some(response) => {
                let (reply, receiver) = oneshot::channel();
                let _ = reply.send(Ok(response));
                Ok(receiver)
            }
            None => self.send(),
        }
    }

    fn send(&self) -> Result<ResponseReceiver<C::Response>, RequestError> {
        let (store, region, kept) = (self.store, self.region, self.call.kept());
        let (reply, response) = oneshot::channel();
        let reply = Reply::new(reply, kept, self.guard.clone());
        let input = self.call.input(store, region, reply);
        match input.and_then(|input| store.deliver(region, input)) {
            Ok(()) => Ok(response),
            Err(refused) => {
                if let Some(kept) = kept {
                    kept.on_response(Some(&refused));
                }
                Err(refused)
            }
        }
    }

    /// How long to wait before a request that was refused so is sent again; nothing when its client
    /// is to be told.
    fn hold(&mut self, refused: &RequestError) -> Option<Duration> {
        if !C::IS_RETRIED || self.call.kept().is_some_and(|kept| !kept.is_here()) {
            return None;
        }
        // A store that is about to stop may not hear of the next leader any more.
        if self.store.disk.is_stopping() && refused.transient() == Some(Transient::Leaderless) {
            return None;
        }
        // What is held has had no effect, as every error but an unknown outcome promises.
        self.retry.next_wait(&self.store.held, refused)
    }

    /// The worker drops a reply only when the store stops.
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
            let outcome = match &mut this.at {
                At::New => match this.call.serve_locally(this.store, this.region) {
                    Some(response) => Ok(response),
                    None => {
                        this.at = At::Due;
                        continue;
                    }
                },
                At::Due => match this.send() {
                    Ok(response) => {
                        this.at = At::Sent(response);
                        continue;
                    }
                    Err(refused) => Err(refused),
                },
                At::Sent(response) => match ready!(Pin::new(response).poll(cx)) {
                    Ok(response) => response,
                    Err(_) => Err(this.no_response()),
                },
                At::Held(sleep) => {
                    ready!(sleep.as_mut().poll(cx));
                    this.at = At::Due;
                    continue;
                }
            };
            match outcome.as_ref().err().and_then(|refused| this.hold(refused)) {
                Some(wait) => this.at = At::Held(Box::pin(tokio::time::sleep(wait))),
                None => return Poll::Ready(outcome),
            }
        }
    }
}

/// See [`StoreHandle::write`].
pub struct Write {
    context: RequestContext,
    /// What the write takes in an entry, or why no store takes it.
    bytes: Result<usize, RequestError>,
    kept: Arc<RetainedWrite>,
}

impl Write {
    pub(super) fn new(
        store: &StoreHandle,
        region: RegionId,
        context: RequestContext,
        mutations: Vec<Mutation>,
    ) -> Write {
        /// What a tag adds to its entry.
        const TAG_BYTES: usize = 40;
        let tag = context.tag.map_or(0, |_| TAG_BYTES);
        let bytes = check_mutations(region, &mutations).map(|bytes| bytes + tag);
        let mutations = mutations.into_iter().map(Mutation::with_own_keys).collect();
        let kept = RetainedWrite::new(store.held.clone(), *bytes.as_ref().unwrap_or(&0), mutations);
        Write { context, bytes, kept: Arc::new(kept) }
    }
}

impl Call for Write {
    type Response = WriteResult;
    const CHANGES: bool = true;
    const IS_RETRIED: bool = true;

    fn kept(&self) -> Option<&Arc<RetainedWrite>> {
        Some(&self.kept)
    }

    fn input(
        &self,
        store: &StoreHandle,
        region: RegionId,
        reply: Reply<WriteResult>,
    ) -> Result<Input, RequestError> {
        let (context, bytes) = (self.context, self.bytes.clone()?);
        let taken = store.writes.try_acquire(bytes).ok_or_else(|| store.is_busy())?;
        let mutations = self.kept.mutations().ok_or_else(|| store.is_busy())?;
        Ok(Input::Write(WriteRequest { region, context, mutations, bytes, taken, reply }))
    }
}

/// See [`StoreHandle::snapshot`].
pub struct Read {
    pub(super) context: RequestContext,
}

impl Call for Read {
    type Response = RegionSnapshot;
    const CHANGES: bool = false;
    const IS_RETRIED: bool = true;

    fn serve_locally(&self, store: &StoreHandle, region: RegionId) -> Option<RegionSnapshot> {
        let now = store.clock.now();
        let snapshot = store.delegates.lease_read(&store.kv, region, &self.context, now);
        match snapshot {
            Some(_) => LEASE_READS.increment(1),
            None => metrics::counter!("esker_reads_total", "path" => "confirmed").increment(1),
        }
        snapshot
    }

    fn input(
        &self,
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
        &self,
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
        &self,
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
        &self,
        _: &StoreHandle,
        region: RegionId,
        reply: Reply<RegionCheck>,
    ) -> Result<Input, RequestError> {
        Ok(Input::Check { region, reply })
    }
}

/// What other stores would refuse to take into their logs must not get into this one's.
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
    // What an entry needs for each mutation besides its keys and values: without
    // it a great many small ones would make an entry too large to be sent.
    const MUTATION_BYTES: usize = 32;
    let mut bytes = mutations.len() * MUTATION_BYTES;
    for mutation in mutations {
        // A range may end where the last region begins, above all keys.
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
