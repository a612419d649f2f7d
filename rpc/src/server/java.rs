//! Errors in the forms that the Java client recovers from, or shows. It sends only unary calls.

use tonic::{Code, Status};

use crate::boundaries;
use crate::procedures::final_error;
use crate::proto::errorpb::{self, NotLeader};
use crate::proto::kvrpcpb::ApiVersion;
use crate::service::{Reply, Request, StoreResponse, is_refusal};

/// What has to be kept of a request to rewrite its error.
pub(super) struct JavaCall {
    is_raw: bool,
    has_keyspace: bool,
    /// For a scan of a transaction: the region and the peer that the client means.
    scan_target: Option<NotLeader>,
    reply_with: fn(errorpb::Error) -> Reply,
}

impl JavaCall {
    /// `None` for the call of another client.
    pub fn of(user_agent: &str, request: &Request) -> Option<Self> {
        if !user_agent.contains("grpc-java") {
            return None;
        }
        let context = boundaries::context(request);
        let scan_context = context.filter(|_| matches!(request, Request::Scan(_)));
        Some(JavaCall {
            is_raw: request.name().starts_with("Raw"),
            has_keyspace: context.is_some_and(|context| context.api_version() == ApiVersion::V2),
            scan_target: scan_context
                .map(|context| NotLeader { region_id: context.region_id, leader: context.peer }),
            reply_with: request.region_error(),
        })
    }

    pub fn rewrite(self, served: Result<StoreResponse, Status>) -> Result<StoreResponse, Status> {
        // The client retries a raw request after an error text and after any status, until its timeout.
        // It even starts with a get of the empty key.
        let refusal = match &served {
            Ok(served) => served.reply.raw_error(),
            Err(status) => is_refusal(status).then(|| status.message()),
        };
        let is_denied = served.as_ref().is_err_and(|it| it.code() == Code::PermissionDenied);
        if let Some(why) = refusal.filter(|_| self.is_raw || is_denied) {
            return Ok((self.reply_with)(final_error(why)).into());
        }
        let mut served = served?;
        if let Some(error) = boundaries::region_error(&mut served.reply) {
            // It throws on a region outside its keyspace. Without any regions it asks placement.
            if let Some(mismatch) = error.epoch_not_match.as_mut().filter(|_| self.has_keyspace) {
                mismatch.current_regions.clear();
            }
            // A scan looks its region up again after an error, but stays connected to the same store.
            // Only `NotLeader` makes it connect to another.
            if error.store_not_match.is_some() && self.scan_target.is_some() {
                error.store_not_match = None;
                error.not_leader = self.scan_target;
            }
        }
        Ok(served)
    }
}
