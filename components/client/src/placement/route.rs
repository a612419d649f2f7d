//! The route of a call to placement's leader: direct, or forwarded by a follower while this client
//! cannot reach the leader itself. Without forwarding, one broken link between a store and the
//! leader would stop all transactions in the regions that the store leads.

use esker_rpc::channel::Dialer;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

/// Asks a follower to forward the call. Esker ignores its value, and PD takes it for the leader's URL.
const FORWARDED_HOST: &str = "pd-forwarded-host";

/// The connection for one attempt.
pub(super) struct Route {
    pub(super) channel: Channel,
    /// The leader's URL, if the channel goes to a follower.
    pub(super) forward_to: Option<AsciiMetadataValue>,
}

impl Route {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(leader) = &self.forward_to {
            request.metadata_mut().insert(FORWARDED_HOST, leader.clone());
        }
        request
    }
}

/// Whether a follower may forward this call. Calls that serve reads and writes may be forwarded,
/// and admin calls may not.
pub(super) fn may_forward(call: &str, dialer: &Dialer) -> bool {
    match call {
        "tso" | "alloc_id" | "get_gc_safe_point" | "get_gc_state" | "hold_snapshots"
        | "get_ownership" | "load_keyspace" | "get_store" | "get_all_stores" | "get_region"
        | "get_prev_region" | "get_region_by_id" | "scan_regions" => true,
        // With TLS these need the store's own certificate, which a follower cannot present.
        "store_heartbeat" | "region_heartbeat" | "ask_batch_split" | "report_batch_split" => {
            dialer.scheme() == "http"
        }
        _ => false,
    }
}
