//! Workarounds for the Java client, which sends only unary calls. Requests that would delete or hide
//! data are restricted, and errors are rewritten into forms that it recovers from or shows.

use esker_model::StoreId;
use tonic::{Code, Status};

use crate::boundaries;
use crate::procedures::final_error;
use crate::proto::errorpb::{self, NotLeader};
use crate::proto::kvrpcpb::ApiVersion;
use crate::service::{Reply, Request, StoreResponse, is_refusal};

/// The facts about a request that are needed to rewrite its error.
pub(super) struct JavaCall {
    is_raw: bool,
    /// Whether it scans transactional keys.
    is_scan: bool,
    has_keyspace: bool,
    /// The region and the peer that a misdirected request names.
    redirect: Option<NotLeader>,
    reply_with: fn(errorpb::Error) -> Reply,
}

impl JavaCall {
    /// Prepares a request that has reached the store `here`. `None` for the call of another client.
    pub fn begin(user_agent: &str, request: &mut Request, here: StoreId) -> Option<Self> {
        if !user_agent.contains("grpc-java") {
            return None;
        }
        let redirect = misdirected(request, here);
        // After `NotLeader` the lock resolver repeats its request unchanged, so a redirect to a former
        // leader would bounce back and forth. Without a peer, the current leader serves the request.
        if redirect.is_some()
            && let Request::ResolveLock(resolve) = request
            && let Some(context) = &mut resolve.context
        {
            context.peer = None;
        }
        // After a merge, the client may begin a part of a deletion before the range that its caller named.
        if let Request::RawDeleteRange(deletion) = request {
            deletion.esker_is_inner_only = true;
        }
        let context = boundaries::context(request);
        Some(JavaCall {
            is_scan: matches!(request, Request::Scan(_)),
            is_raw: request.name().starts_with("Raw"),
            has_keyspace: context.is_some_and(|context| context.api_version() == ApiVersion::V2),
            redirect,
            reply_with: request.region_error(),
        })
    }

    /// The reply to a request that must not be served.
    pub fn refusal(&self) -> Option<Reply> {
        // The client leaves the keyspace's prefix on the scanned keys, and then drops them as out of range.
        let why = "this client loses the keys of a transactional scan with API v2: use API v1, or batchGet";
        (self.is_scan && self.has_keyspace).then(|| (self.reply_with)(final_error(why)))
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
            let names_no_leader = error.store_not_match.is_some()
                || error.region_not_found.is_some()
                || error.not_leader.is_some_and(|not_leader| not_leader.leader.is_none());
            if names_no_leader && self.redirect.is_some() {
                (error.store_not_match, error.region_not_found) = (None, None);
                error.not_leader = self.redirect;
            }
        }
        Ok(served)
    }
}

/// The target of a scan or lock resolution that names another store than `here`. For these two the client
/// looks its region up again, but stays connected to the same store. Only `NotLeader` makes it connect to another.
fn misdirected(request: &Request, here: StoreId) -> Option<NotLeader> {
    let context = boundaries::context(request)?;
    let peer = context.peer.filter(|peer| ![0, here.0].contains(&peer.store_id))?;
    matches!(request, Request::Scan(_) | Request::ResolveLock(_))
        .then_some(NotLeader { region_id: context.region_id, leader: Some(peer) })
}
