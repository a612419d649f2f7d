//! The store service: the single entry point for a store's requests, between the sockets and the layer
//! that executes them.
//!
//! Requests flow in as wire types, from a unary call, from a `BatchCommands` stream, or from a
//! client in the same process. Replies flow out as wire types. An implementation promises that a
//! returned future may be dropped at any time. Dropping it abandons the reply, but not a write that
//! has already been proposed.

use std::sync::Arc;

use esker_model::StoreId;
use futures_util::future::BoxFuture;
use tonic::{Code, Status};

use crate::admission::responses::{ConnectionQuota, ResponsePermit};
use crate::auth::Access;
use crate::feed::FeedFuture;
pub use crate::procedures::{Procedure, Reply, Request};
use crate::proto::feedpb::FeedRequest;

/// A get or a transactional command with more keys than this runs in its own task, so that it does not
/// block its stream.
pub const MAX_INLINE_KEYS: usize = 8;

/// The future of a store's response. A `Status` is for three cases:
///
/// - a procedure that the store does not serve at all (`UNIMPLEMENTED`);
/// - a store that stops (`UNAVAILABLE`), which also ends the stream that a batched command came by;
/// - a refusal for which the response has no error field that every client recognizes
///   (`INVALID_ARGUMENT` and the like).
///
/// Everything else about a region or a key is inside the reply.
pub type ResponseFuture = BoxFuture<'static, Result<StoreResponse, Status>>;

/// A reply, with the permit that it holds until its client has it.
#[derive(Debug)]
pub struct StoreResponse {
    pub reply: Reply,
    /// To be dropped when the last byte of the reply has left this process.
    pub permit: ResponsePermit,
}

impl From<Reply> for StoreResponse {
    /// A reply that is small.
    fn from(reply: Reply) -> Self {
        StoreResponse { reply, permit: ResponsePermit::default() }
    }
}

/// What is known of the client that sent a request.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// Always the default for a request that came in a batch.
    pub scans: ScanQuirk,
    /// The connection by which the response leaves; `None` for a client in the same process.
    pub connection: Option<Arc<ConnectionQuota>>,
    /// For a lock request of a tenant: a hash of its keys. Otherwise zero.
    pub tenant: u64,
}

/// How a client treats the response to one raw scan that is not batched, as far as the headers of its
/// request show. Some published clients need other responses than most. `docs/clients.md` lists
/// them with the reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScanQuirk {
    /// Continues at the end of each region, until there are no more regions or the range ends.
    #[default]
    Walks,
    /// `tikv-client` 0.4. Without an end of the range, it stops where the first region ends. With an
    /// end, it mistakes a region without an end for one that wraps around to the first key.
    StopsOrWraps,
    /// The client in the Python package `tikv-client` 0.0.4. It takes a region error for an empty
    /// region.
    IgnoresRegionErrors,
}

/// A store that serves requests.
///
/// A reply to a write with a `region_error` other than `UndeterminedResult` promises that the write
/// has not been applied and never will be. Clients rely on that when they repeat the write.
pub trait StoreService: Send + Sync + 'static {
    /// The id of the store.
    fn store_id(&self) -> StoreId;

    /// The id of the store's cluster; 0 if it serves callers of any.
    fn cluster_id(&self) -> u64 {
        0
    }

    /// Whether the store's regions deduplicate tagged writes (`kvrpcpb.WriteTag`), so that a write
    /// which is sent twice takes effect once. Clients in the same process call this, others send
    /// the command `Empty`.
    fn remembers_writes(&self) -> bool {
        false
    }

    /// Serves a request. The reply's variant is named like the request's.
    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture;

    /// Serves one step of a session of the change feed.
    fn feed(&self, _request: FeedRequest, _caller: Caller) -> FeedFuture {
        let status = Status::unimplemented("this store has no change feed");
        Box::pin(std::future::ready(Err(status)))
    }

    /// Serves a request of a tenant or of a read-only client. Its role and the keys that it names have
    /// been checked. The store must confine scans and requests without keys to a tenant's keys, and let a
    /// read-only client end only the locks of transactions that are over.
    fn handle_restricted(&self, _: Request, _: Caller, access: &Access) -> ResponseFuture {
        Box::pin(std::future::ready(Err(access.deny("is not served by this store").into())))
    }
}

/// Whether a status is about one request: the store has seen the request, has not carried it out,
/// and would refuse it again. Any other status is about the store as a whole.
pub fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unimplemented
            | Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::DataLoss
            | Code::PermissionDenied
    )
}

/// The response of a store that does not serve a procedure.
pub fn unimplemented(procedure: &str) -> ResponseFuture {
    let status = Status::unimplemented(format!("{procedure} is not served by this store"));
    Box::pin(std::future::ready(Err(status)))
}
