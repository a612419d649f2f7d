//! Boundary rounding for requests and responses. Every request passes through here, so that its
//! client receives region boundaries that it can decode, and a response that matches the boundaries
//! it knows. The rules are in `esker_rpc::boundaries`.

use std::future::ready;

use esker_model::{Region, RegionId};
use esker_raftstore::RequestError;
use esker_rpc::boundaries::{self, Route};
use esker_rpc::service::{Caller, Reply, Request, ResponseFuture, unimplemented};

use crate::Storage;
use crate::error::apply_scan_quirk;
use crate::keys::KeyLayout;
use crate::relay::{Relay, depends_on_boundaries};

/// Whether the request's client decodes region boundaries. All clients do, except raw clients
/// without a keyspace.
fn decodes_boundaries(request: &Request) -> bool {
    let is_raw = match request {
        Request::SplitRegion(split) => split.is_raw_kv,
        other => other.name().starts_with("Raw"),
    };
    !is_raw || KeyLayout::of(boundaries::context(request)) == KeyLayout::Memcomparable
}

impl Storage {
    pub(crate) fn serve_admitted(self, request: Request, caller: Caller) -> ResponseFuture {
        let (name, decodes) = (request.name(), decodes_boundaries(&request));
        let mut route = Route::Stored;
        if let Some(context) = boundaries::context(&request).filter(|of| Route::may_be_rounded(of))
            && self.target(Some(context)).is_ok()
        {
            let replica = self.store().delegates().get(RegionId(context.region_id));
            let region = replica.map(|replica| replica.descriptor());
            // A replica that is still waiting for its data has no descriptor, but may know its
            // leader.
            route = region.as_ref().map_or(Route::Unknown, |region| Route::of(context, region));
            if let Some(region) = region.filter(|_| !decodes && depends_on_boundaries(&request)) {
                match (route, boundaries::rounded(&region, None)) {
                    (Route::Stored, _) => {}
                    // Only client-java sends replica reads to a learner, and its learners are
                    // marked.
                    (Route::Unmarked, _) if context.replica_read => {}
                    (Route::Unmarked, _) => {
                        let error = RequestError::NotLeader { region: region.id, leader: None };
                        return refuse(&request, &error, &caller);
                    }
                    (Route::Rounded, Some(rounded)) => {
                        let (stored, rounded) = (Region::clone(&region), rounded.range.clone());
                        let relay = Relay::new(self.clone(), stored, rounded, caller.clone());
                        if relay.is_needed(&request) {
                            // Do not relay a tagged write: only its own region can deduplicate it.
                            if context.write_tag.is_some() {
                                return epoch_not_match(&request, &region, &caller);
                            }
                            return Box::pin(relay.run(request));
                        }
                    }
                    (Route::Rounded | Route::Unknown, _) => {
                        return epoch_not_match(&request, &region, &caller);
                    }
                }
            }
        }
        let quirk = caller.scans;
        let pending = self.dispatch(request, caller).unwrap_or_else(|| unimplemented(name));
        if route == Route::Stored && !decodes {
            return pending;
        }
        Box::pin(async move {
            let mut response = pending.await?;
            if decodes {
                boundaries::round_reply(&mut response.reply, quirk);
            }
            if let Some(error) = boundaries::region_error(&mut response.reply) {
                route.keep_in(error, !decodes);
            }
            Ok(response)
        })
    }
}

/// Refuses a raw client's request, and tells the client the region's stored boundaries.
fn epoch_not_match(request: &Request, region: &Region, caller: &Caller) -> ResponseFuture {
    let error = RequestError::EpochNotMatch { region: region.id, current: vec![region.clone()] };
    refuse(request, &error, caller)
}

pub(crate) fn refuse(request: &Request, error: &RequestError, caller: &Caller) -> ResponseFuture {
    let reply = match boundaries::refusal(request, error.to_proto()) {
        Reply::RawScan(scan) => apply_scan_quirk(Ok(scan), caller.scans).map(Reply::RawScan),
        reply => Ok(reply),
    };
    Box::pin(ready(reply.map(Into::into)))
}
