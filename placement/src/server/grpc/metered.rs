//! The metrics of placement's requests: their rate, errors and latency, by method.
//!
//! A call counts at the member that serves or refuses it, not at one that forwards it. On the streams
//! of timestamps and lookups each message is a request.

use std::convert::Infallible;
use std::sync::LazyLock;

use axum::http::Response;
use metrics::Scope;
use metrics::request::{Failure, Method, Service, Timer};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::{Code, Status};

use crate::server::Refusal;

const SERVICE: Service = Service {
    requests: "esker_placement_requests_total",
    errors: "esker_placement_request_errors_total",
    duration: "esker_placement_request_duration_seconds",
    failures: &[Failure::Refused, Failure::Unavailable, Failure::Cancelled],
};

/// The methods on the path of clients' requests and of stores' heartbeats. The last stands for all others.
const NAMES: [&str; 14] = [
    "Tso",
    "QueryRegion",
    "GetRegion",
    "GetPrevRegion",
    "GetRegionByID",
    "ScanRegions",
    "BatchScanRegions",
    "GetStore",
    "GetAllStores",
    "GetMembers",
    "AllocID",
    "AskBatchSplit",
    "StoreHeartbeat",
    "other",
];

static METHODS: LazyLock<[Method; NAMES.len()]> =
    LazyLock::new(|| NAMES.map(|name| Method::new(SERVICE, name)));

/// Marks a response that has the status `OK`, but an error in its header.
#[derive(Clone, Copy)]
pub(in crate::server) struct HeaderError;

/// Registers all methods in the current metrics scope, so that each is exported before its first
/// call.
pub(in crate::server) fn declare() {
    METHODS.iter().for_each(Method::declare);
}

/// The method with this name.
pub(in crate::server) fn method(name: &str) -> &'static Method {
    let at = NAMES.iter().position(|known| *known == name);
    &METHODS[at.unwrap_or(NAMES.len() - 1)]
}

fn failure_of_code(code: Code) -> Option<Failure> {
    match code {
        Code::Ok => None,
        Code::Unavailable | Code::DeadlineExceeded => Some(Failure::Unavailable),
        _ => Some(Failure::Refused),
    }
}

/// How one message of a stream failed.
pub(in crate::server) fn failure<T>(outcome: &Result<T, Refusal>) -> Option<Failure> {
    match outcome.as_ref().err()? {
        Refusal::Header(_) => Some(Failure::Refused),
        Refusal::Status(status) => failure_of_code(status.code()),
    }
}

/// The timer of a call, which ends when its response begins.
pub(super) struct CallTimer {
    timer: Timer,
    counts_messages: bool,
}

impl CallTimer {
    pub fn begin(path: &str, scope: Scope) -> CallTimer {
        let name = path.strip_prefix("/pdpb.PD/").unwrap_or_default();
        CallTimer {
            timer: method(name).begin(scope),
            counts_messages: matches!(name, "Tso" | "QueryRegion"),
        }
    }

    pub fn observe(
        self,
        call: BoxFuture<Response<Body>, Infallible>,
    ) -> BoxFuture<Response<Body>, Infallible> {
        let CallTimer { mut timer, counts_messages } = self;
        Box::pin(async move {
            let response = call.await?;
            let status = response.headers().get(Status::GRPC_STATUS);
            let failure = match status {
                Some(status) => failure_of_code(Code::from_bytes(status.as_bytes())),
                None => response.extensions().get::<HeaderError>().map(|_| Failure::Refused),
            };
            if counts_messages && failure.is_none() {
                timer.set_requests(0);
            }
            timer.finish(failure);
            Ok(response)
        })
    }
}
