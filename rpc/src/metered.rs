//! The metrics of a store's requests: their rate, errors and latency, by procedure.
//!
//! [`Metered`] wraps a [`StoreService`], so it sees unary, batched and embedded requests alike, and the
//! region errors that travel inside replies. It also runs each request in its node's [`Scope`].

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use esker_model::StoreId;
use metrics::request::{Failure, Method, Service, Snapshot, Timer};
use metrics::{Distribution, Scope};
use tonic::Status;

use crate::auth::Access;
use crate::feed::FeedFuture;
use crate::procedures::with_procedures;
use crate::proto::errorpb;
use crate::proto::feedpb::FeedRequest;
use crate::service::{
    Caller, Reply, Request, ResponseFuture, StoreResponse, StoreService, is_refusal,
};

const SERVICE: Service = Service {
    requests: "esker_requests_total",
    errors: "esker_request_errors_total",
    duration: "esker_request_duration_seconds",
    failures: &Failure::ALL,
};

/// In the order of the table of procedures.
static METHODS: LazyLock<Vec<Method>> =
    LazyLock::new(|| NAMES.iter().map(|name| Method::new(SERVICE, name)).collect());

macro_rules! accessors {
    ($($group:ident { $($name:ident($request:ident) -> $response:ident = $method:ident,)* })*) => {
        const NAMES: &[&str] = &[$($(stringify!($name),)*)*];

        fn method_of(request: &Request) -> &'static Method {
            #[allow(clippy::enum_variant_names, reason = "the names of the protocol")]
            enum Index {
                $($($name,)*)*
            }
            let index = match request {
                $($(Request::$name(_) => Index::$name,)*)*
            };
            &METHODS[index as usize]
        }

        fn region_error(reply: &Reply) -> Option<&errorpb::Error> {
            match reply {
                $($(Reply::$name(response) => response.region_error.as_deref(),)*)*
            }
        }
    };
}

with_procedures!(accessors);

/// Classifies a failed request. A lock or a conflict in a reply is a transaction's result, and not a
/// failure of the store.
fn failure(outcome: &Result<StoreResponse, Status>) -> Option<Failure> {
    let reply = match outcome {
        Ok(response) => &response.reply,
        Err(status) if is_refusal(status) => return Some(Failure::Refused),
        Err(_) => return Some(Failure::Unavailable),
    };
    let Some(error) = region_error(reply) else {
        return reply.raw_error().map(|_| Failure::Refused);
    };
    let is_stale = error.region_not_found.is_some()
        || error.key_not_in_region.is_some()
        || error.epoch_not_match.is_some()
        || error.stale_command.is_some()
        || error.store_not_match.is_some()
        || error.mismatch_peer_id.is_some()
        || error.is_witness.is_some();
    let is_early = error.max_timestamp_not_synced.is_some()
        || error.read_index_not_ready.is_some()
        || error.proposal_in_merging_mode.is_some()
        || error.data_is_not_ready.is_some()
        || error.region_not_initialized.is_some();
    let cases = [
        (error.undetermined_result.is_some(), Failure::Undetermined),
        (error.disk_full.is_some(), Failure::DiskFull),
        (error.server_is_busy.is_some(), Failure::Busy),
        // Without a leader to turn to, the client can only wait.
        (error.not_leader.as_ref().is_some_and(|it| it.leader.is_none()), Failure::Unavailable),
        (error.not_leader.is_some(), Failure::NotLeader),
        (is_stale, Failure::StaleRoute),
        (is_early, Failure::NotReady),
    ];
    Some(cases.iter().find(|(applies, _)| *applies).map_or(Failure::Refused, |case| case.1))
}

/// A store whose requests are counted and timed.
#[derive(Debug)]
pub struct Metered<S> {
    store: Arc<S>,
    scope: Scope,
}

impl<S> Metered<S> {
    /// Counts in the current scope, where all procedures begin at zero.
    pub fn new(store: Arc<S>) -> Metered<S> {
        METHODS.iter().for_each(Method::declare);
        Metered { store, scope: Scope::current() }
    }
}

impl<S: StoreService> StoreService for Metered<S> {
    fn store_id(&self) -> StoreId {
        self.store.store_id()
    }

    fn cluster_id(&self) -> u64 {
        self.store.cluster_id()
    }

    fn remembers_writes(&self) -> bool {
        self.store.remembers_writes()
    }

    /// It is not timed, because a poll waits by design.
    fn feed(&self, request: FeedRequest, caller: Caller) -> FeedFuture {
        Box::pin(self.scope.wrap(self.store.feed(request, caller)))
    }

    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture {
        let timer = method_of(&request).begin(self.scope);
        let response = self.scope.run(|| self.store.handle(request, caller));
        Box::pin(Timed { response, timer })
    }

    fn handle_restricted(
        &self,
        request: Request,
        caller: Caller,
        access: &Access,
    ) -> ResponseFuture {
        let timer = method_of(&request).begin(self.scope);
        let response = self.scope.run(|| self.store.handle_restricted(request, caller, access));
        Box::pin(Timed { response, timer })
    }
}

struct Timed {
    response: ResponseFuture,
    timer: Timer,
}

impl Future for Timed {
    type Output = Result<StoreResponse, Status>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Timed { response, timer } = self.get_mut();
        let outcome = ready!(timer.scope().run(|| response.as_mut().poll(context)));
        timer.finish(failure(&outcome));
        Poll::Ready(outcome)
    }
}

/// The requests for data that a store has completed since its node started.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RequestTotals {
    pub reads: Distribution,
    pub writes: Distribution,
    /// Reads and writes that failed, not counting the redirects that clients follow at once.
    pub errors: u64,
}

/// The totals of the node of `scope`. It renders the node's metrics, which may take milliseconds.
pub fn totals(scope: Scope) -> RequestTotals {
    let (snapshot, mut totals) = (Snapshot::of(SERVICE, scope), RequestTotals::default());
    for method in METHODS.iter() {
        let latencies = match method.name {
            "Get" | "BatchGet" | "Scan" | "RawGet" | "RawBatchGet" | "RawScan" | "RawBatchScan"
            | "RawGetKeyTtl" | "RawChecksum" | "Validate" => &mut totals.reads,
            "Prewrite"
            | "Commit"
            | "BatchRollback"
            | "PessimisticLock"
            | "PessimisticRollback"
            | "DeleteRange"
            | "RawPut"
            | "RawBatchPut"
            | "RawDelete"
            | "RawBatchDelete"
            | "RawDeleteRange"
            | "RawCompareAndSwap" => &mut totals.writes,
            _ => continue,
        };
        latencies.merge(&snapshot.latencies(method));
        for failure in Failure::ALL {
            if !matches!(failure, Failure::NotLeader | Failure::StaleRoute) {
                totals.errors += snapshot.errors(method, failure);
            }
        }
    }
    totals
}
